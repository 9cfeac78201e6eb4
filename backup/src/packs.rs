//! Packs that are there, and how pieces of them are read.

use crate::error::Error;
use crate::format::Fault;
use crate::format::name::{self, BackupId};
use crate::format::pack::{PACK_BLOCKS, PIECE_BLOCKS, PackTable, STORED_PACK_BYTES_MAX, TABLE_END};
use crate::index::needs::Need;
use crate::repository::{self, Repository, SMALL_AT_ONCE};
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use xsan_objects::Listed;

/// What lies between two pieces is read with them if it is less than this: a request costs more.
const GAP_BYTES_MAX: u64 = 256 << 10;

/// Where objects of several sizes claim to be one pack, keeps those whose table confirms their name, if there are any.
pub async fn without_impostors(repository: &Repository, mut listed: Vec<Listed>) -> Result<Vec<Listed>, Error> {
    let pack = |object: &Listed| name::parse_pack(&object.name).map(|(sender, number, _)| (sender, number));
    listed.retain(|object| pack(object).is_some());
    listed.sort_unstable_by(|one, other| one.name.cmp(&other.name));
    let groups = || listed.chunk_by(|one, next| pack(one) == pack(next));
    let rivals: Vec<String> = groups().filter(|group| group.len() > 1).flatten().map(|it| it.name.clone()).collect();
    let confirm = |rival: String| async move {
        let (sender, number, bytes) = name::parse_pack(&rival).expect("the name of a pack");
        let table = |start: Vec<u8>| table_of(repository, (sender, number), bytes, &start);
        let read = repository::read(&*repository.objects, rival.clone(), Some(0..TABLE_END), TABLE_END, table).await?;
        Ok::<_, Error>(read.is_ok().then_some(rival))
    };
    let confirmed: BTreeSet<Option<String>> =
        stream::iter(rivals).map(confirm).buffered(SMALL_AT_ONCE).try_collect().await?;
    let confirmed: BTreeSet<String> = confirmed.into_iter().flatten().collect();
    let kept = groups().flat_map(|group| {
        let (is_confirmed, group) = (|it: &&Listed| confirmed.contains(&it.name), group.iter());
        let has_any = group.clone().any(|it| is_confirmed(&it));
        group.filter(move |it| !has_any || is_confirmed(it))
    });
    Ok(kept.cloned().collect())
}

/// The table at the start of a pack that is named as having `bytes`.
pub fn table_of(
    repository: &Repository,
    (sender, number): (BackupId, u32),
    bytes: u64,
    start: &[u8],
) -> Result<PackTable, Fault> {
    Some(PackTable::read(&repository.key, sender, number, start)?).filter(|it| it.bytes() == bytes).ok_or(Fault::Size)
}

/// Packs as the store lists them.
#[derive(Default)]
pub struct Listing(BTreeMap<(BackupId, u32), Pack>);

#[derive(Clone, Copy)]
struct Pack {
    /// By its name.
    bytes: u64,
    is_intact: bool,
}

impl Listing {
    /// All packs that these backups have sent.
    pub async fn of(repository: &Repository, senders: BTreeSet<BackupId>) -> Result<Self, Error> {
        let lists = stream::iter(senders).map(|sender| repository.objects.list(name::packs(sender)));
        let lists: Vec<Vec<Listed>> = lists.buffer_unordered(SMALL_AT_ONCE).try_collect().await?;
        let pack = |Listed { name, bytes, .. }| {
            let (sender, number, named) = name::parse_pack(&name)?;
            let is_intact = named == bytes && (TABLE_END..=STORED_PACK_BYTES_MAX).contains(&bytes);
            Some(((sender, number), Pack { bytes: named, is_intact }))
        };
        Ok(Self(without_impostors(repository, lists.concat()).await?.into_iter().filter_map(pack).collect()))
    }

    /// Size of a pack.
    pub fn bytes(&self, sender: BackupId, number: u32) -> Result<u64, Fault> {
        match self.0.get(&(sender, number)) {
            None => Err(Fault::Missing),
            Some(pack) if !pack.is_intact => Err(Fault::Size),
            Some(pack) => Ok(pack.bytes),
        }
    }

    /// Packs that are needed and intact, with their sizes.
    pub fn there(&self, need: &Need) -> impl Iterator<Item = ((BackupId, u32), u64)> {
        let sender = need.sender;
        let listed =
            need.packs.ranges().iter().flat_map(move |&(first, last)| self.0.range((sender, first)..=(sender, last)));
        listed.filter(|(_, pack)| pack.is_intact).map(|(&id, pack)| (id, pack.bytes))
    }

    /// Ranges of packs (first, last) that are needed and not intact. Takes no longer for ranges that are absurdly long.
    pub fn missing(&self, need: &Need) -> Vec<(u32, u32)> {
        let mut missing = Vec::new();
        for &(first, last) in need.packs.ranges() {
            let mut next = u64::from(first);
            let end = u64::from(last) + 1;
            let there = self.0.range((need.sender, first)..=(need.sender, last)).filter(|(_, pack)| pack.is_intact);
            for number in there.map(|(&(_, number), _)| u64::from(number)).chain([end]) {
                if next < number {
                    missing.push((next as u32, (number - 1) as u32));
                }
                next = number + 1;
            }
        }
        missing
    }
}

/// The fault of pieces that a pack does not have, since it is not full.
pub const BEHIND: Fault = Fault::Value("extents beyond its end");

/// A piece of a pack: its number and its blocks, if they are what was written.
pub type Piece = (usize, Result<Vec<u8>, Fault>);

/// Reads the table of a pack and the `wanted` pieces, in order, and hands them to `each`.
pub async fn read<F: Future<Output = Result<(), Error>>>(
    repository: &Repository,
    listing: &Listing,
    (sender, number): (BackupId, u32),
    wanted: &[usize],
    mut each: impl FnMut(Piece) -> F,
) -> Result<(), Error> {
    let bytes = match listing.bytes(sender, number) {
        Ok(bytes) => bytes,
        Err(fault) => return all_faulty(wanted, fault, each).await,
    };
    let name = name::pack(sender, number, bytes);
    // Half of the pack: reading all of it saves a request and little is in vain.
    let is_most = wanted.len() as u64 * 2 >= PACK_BLOCKS / PIECE_BLOCKS;
    let end = if is_most { bytes } else { TABLE_END };
    let table = |start: Vec<u8>| Ok((table_of(repository, (sender, number), bytes, &start)?, start));
    let (table, start) = match repository::read(&*repository.objects, name.clone(), Some(0..end), end, table).await? {
        Ok(read) => read,
        Err(fault) => return all_faulty(wanted, fault, each).await,
    };
    for group in groups(wanted, &table) {
        let range = table.range(group[0]..group[group.len() - 1] + 1);
        let fetched = if is_most { None } else { Some(fetch(repository, &name, range.clone()).await?) };
        let (stored, offset) = fetched.as_ref().map_or((&start, 0), |fetched| (fetched, range.start));
        for &piece in group {
            let range = table.range(piece..piece + 1);
            let stored = stored.get((range.start - offset) as usize..(range.end - offset) as usize);
            let mut blocks = stored.ok_or(Fault::Short).and_then(|stored| table.piece(piece, &mut stored.to_vec()));
            if blocks.is_err() {
                let (length, open) = (range.end - range.start, |mut stored: Vec<u8>| table.piece(piece, &mut stored));
                blocks = repository::read(&*repository.objects, name.clone(), Some(range), length, open).await?;
            }
            each((piece, blocks)).await?;
        }
    }
    // Pieces behind the end of the table.
    let behind: Vec<usize> = wanted.iter().copied().filter(|&piece| piece >= table.pieces()).collect();
    all_faulty(&behind, BEHIND, each).await
}

async fn fetch(repository: &Repository, name: &str, range: Range<u64>) -> Result<Vec<u8>, Error> {
    let bytes = range.end - range.start;
    // Pruned since it was listed: no piece of it will be believed.
    Ok(repository.objects.get(name.to_owned(), Some(range), bytes).await?.unwrap_or_default())
}

async fn all_faulty<F: Future<Output = Result<(), Error>>>(
    pieces: &[usize],
    fault: Fault,
    mut each: impl FnMut(Piece) -> F,
) -> Result<(), Error> {
    for &piece in pieces {
        each((piece, Err(fault))).await?;
    }
    Ok(())
}

/// Numbers of the pieces that hold blocks at `positions` in their pack, in order.
pub fn pieces_of(positions: impl Iterator<Item = Range<u64>>) -> Vec<usize> {
    let pieces = positions.flat_map(|range| range.start / PIECE_BLOCKS..range.end.div_ceil(PIECE_BLOCKS));
    pieces.map(|piece| piece as usize).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Pieces that are there, in groups of which each is one read.
fn groups<'a>(pieces: &'a [usize], table: &PackTable) -> Vec<&'a [usize]> {
    let there = &pieces[..pieces.partition_point(|&piece| piece < table.pieces())];
    let is_near = |&one: &usize, &next: &usize| table.range(one + 1..next).end - table.range(one + 1..next).start;
    there.chunk_by(|one, next| is_near(one, next) <= GAP_BYTES_MAX).collect()
}
