//! Reads blocks from packs, through caches of their sizes, tables and pieces.

use super::cache::{self, Cache};
use crate::error::Error;
use crate::format::Fault;
use crate::format::name;
use crate::format::pack::{PACK_BLOCKS, PIECE_BLOCKS, PackTable, TABLE_END};
use crate::index::Senders;
use crate::packs::BEHIND;
use crate::repository::{self, Repository, SMALL_AT_ONCE};
use futures::future::{try_join, try_join_all};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use xsan_env::Mutex;
use xsan_types::BLOCK_BYTES;

/// Packs whose sizes are listed and cached together: those of one [`name::shelf`].
const SHELF_PACKS: u32 = 256;

/// Blocks of a read that lie one behind the other in one piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slice {
    pack: Pack,
    piece: usize,
    /// The first block, counted in the piece.
    from: u64,
    /// The same, counted in the read.
    to: u64,
    count: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Pack {
    sender: u32,
    number: u32,
}

impl Slice {
    /// Cuts `count` blocks at a sender's `position`, which belong at block `to` of the read.
    pub fn all(sender: u32, position: u64, to: u64, count: u64) -> impl Iterator<Item = Self> {
        let end = position + count;
        (position / PIECE_BLOCKS..end.div_ceil(PIECE_BLOCKS)).map(move |piece| {
            let start = position.max(piece * PIECE_BLOCKS);
            Self {
                pack: Pack { sender, number: u32::try_from(start / PACK_BLOCKS).unwrap_or(u32::MAX) },
                piece: (start % PACK_BLOCKS / PIECE_BLOCKS) as usize,
                from: start % PIECE_BLOCKS,
                to: to + start - position,
                count: end.min((piece + 1) * PIECE_BLOCKS) - start,
            }
        })
    }
}

/// The sizes of packs, by their numbers.
type Shelf = BTreeMap<u32, u64>;

pub struct Pieces {
    repository: Repository,
    senders: Senders,
    /// By sender, and the number of the pack divided by [`SHELF_PACKS`]. A pack's name contains its size.
    shelves: Cache<(u32, u32), Shelf>,
    tables: Cache<Pack, PackTable>,
    pieces: Cache<(Pack, usize), Vec<u8>>,
}

impl Pieces {
    pub fn new(repository: &Repository, senders: Senders) -> Self {
        Self {
            repository: repository.clone(),
            senders,
            shelves: cache::new(4, 512, |shelf| shelf.len() * 24),
            tables: cache::new(4, 1024, |table| 1024 + table.pieces() * 16),
            pieces: cache::new(44, 352, Vec::capacity),
        }
    }

    /// So many blocks: `slices`, and zeroes between them.
    pub async fn read(&self, mut slices: Vec<Slice>, blocks: u64) -> Result<Vec<u8>, Error> {
        slices.sort_unstable();
        let output = Mutex::new(vec![0; (blocks * BLOCK_BYTES) as usize]);
        let packs = slices.chunk_by(|one, next| one.pack == next.pack);
        let packs: Vec<_> = packs.map(|slices| self.read_pack(slices, &output)).collect();
        stream::iter(packs).buffer_unordered(SMALL_AT_ONCE).try_collect::<()>().await?;
        Ok(output.into_inner())
    }

    /// Claims the pieces that nobody has or fetches, and fetches neighbours with one request. The fetches do not wait
    /// for the pieces that other reads have claimed, so two reads cannot block each other.
    async fn read_pack(&self, slices: &[Slice], output: &Mutex<Vec<u8>>) -> Result<(), Error> {
        let pack = slices[0].pack;
        let copy = |piece: usize, blocks: &[u8]| copy(slices, piece, blocks, output).map_err(self.damaged(pack));
        let (mut claimed, mut awaited) = (Vec::<(Range<usize>, Vec<_>)>::new(), Vec::new());
        for piece in
            slices.chunk_by(|one, next| one.piece == next.piece).map(|slices| slices[0].piece).collect::<Vec<_>>()
        {
            match (self.pieces.get_value_or_guard_async(&(pack, piece)).now_or_never(), claimed.last_mut()) {
                (Some(Ok(blocks)), _) => copy(piece, &blocks)?,
                (Some(Err(claim)), Some((pieces, claims))) if pieces.end == piece => {
                    pieces.end += 1;
                    claims.push(claim);
                }
                (Some(Err(claim)), _) => claimed.push((piece..piece + 1, vec![claim])),
                (None, _) => awaited.push(piece),
            }
        }
        let copy = &copy;
        let claimed = try_join_all(claimed.into_iter().map(|(pieces, claims)| async move {
            let fetched = self.fetch(pack, pieces.clone()).await?;
            for ((piece, blocks), claim) in pieces.zip(fetched).zip(claims) {
                copy(piece, &blocks)?;
                drop(claim.insert(blocks));
            }
            Ok::<_, Error>(())
        }));
        let awaited = try_join_all(awaited.into_iter().map(|piece| async move {
            // This runs only if the other read fails or is cancelled.
            let fetch = async { Ok::<_, Error>(self.fetch(pack, piece..piece + 1).await?.remove(0)) };
            copy(piece, &self.pieces.get_or_insert_async(&(pack, piece), fetch).await?)
        }));
        try_join(claimed, awaited).await.map(drop)
    }

    async fn fetch(&self, pack: Pack, pieces: Range<usize>) -> Result<Vec<Arc<Vec<u8>>>, Error> {
        let table = self.tables.get_or_insert_async(&pack, self.fetch_table(pack)).await?;
        if pieces.end > table.pieces() {
            return Err(self.damaged(pack)(BEHIND));
        }
        let range = table.range(pieces.clone());
        let open = |mut stored: Vec<u8>| {
            let open = |piece: usize| {
                let Range { start, end } = table.range(piece..piece + 1);
                let stored = stored.get_mut((start - range.start) as usize..(end - range.start) as usize);
                table.piece(piece, stored.ok_or(Fault::Short)?).map(Arc::new)
            };
            pieces.clone().map(open).collect()
        };
        self.get(pack, table.bytes(), range.clone(), open).await
    }

    async fn fetch_table(&self, pack: Pack) -> Result<Arc<PackTable>, Error> {
        let bytes = self.size(pack).await?;
        let which = (self.senders.id(pack.sender), pack.number);
        let open = |start: Vec<u8>| crate::packs::table_of(&self.repository, which, bytes, &start).map(Arc::new);
        self.get(pack, bytes, 0..TABLE_END, open).await
    }

    /// Reads a range of a pack that has `bytes`.
    async fn get<T>(
        &self,
        pack: Pack,
        bytes: u64,
        range: Range<u64>,
        open: impl Fn(Vec<u8>) -> Result<T, Fault>,
    ) -> Result<T, Error> {
        let (name, length) = (name::pack(self.senders.id(pack.sender), pack.number, bytes), range.end - range.start);
        repository::read(&*self.repository.objects, name.clone(), Some(range), length, open)
            .await?
            .map_err(Error::damaged(name))
    }

    async fn size(&self, pack: Pack) -> Result<u64, Error> {
        let key = (pack.sender, pack.number / SHELF_PACKS);
        // The first answer may be from the cache, and from a listing that was cut short.
        for _ in 0..2 {
            match self.shelves.get_or_insert_async(&key, self.list(key)).await?.get(&pack.number) {
                Some(&bytes) => return Ok(bytes),
                None => drop(self.shelves.remove(&key)),
            }
        }
        Err(self.damaged(pack)(Fault::Missing))
    }

    /// Lists one shelf, and caches the others that the answer contains.
    async fn list(&self, (sender, shelf): (u32, u32)) -> Result<Arc<Shelf>, Error> {
        let id = self.senders.id(sender);
        let start = name::shelf(name::pack_stem(id, shelf * SHELF_PACKS));
        let mut shelves = BTreeMap::<u32, Shelf>::new();
        let listed = self.repository.objects.list_starting_with(name::packs(id), start).await?;
        for object in crate::packs::without_impostors(&self.repository, listed).await? {
            // A completion mark has the name of an empty pack.
            if let Some((_, number, bytes @ 1..)) = name::parse_pack(&object.name) {
                shelves.entry(number / SHELF_PACKS).or_default().insert(number, bytes);
            }
        }
        let wanted = shelves.remove(&shelf).unwrap_or_default();
        shelves.into_iter().for_each(|(other, sizes)| self.shelves.insert((sender, other), Arc::new(sizes)));
        Ok(Arc::new(wanted))
    }

    fn damaged(&self, pack: Pack) -> impl FnOnce(Fault) -> Error {
        move |fault| Error::Damaged { name: name::pack_stem(self.senders.id(pack.sender), pack.number), fault }
    }
}

/// Copies the slices of a pack that lie in `piece`.
fn copy(slices: &[Slice], piece: usize, blocks: &[u8], output: &Mutex<Vec<u8>>) -> Result<(), Fault> {
    let bytes = |first: u64, count: u64| (first * BLOCK_BYTES) as usize..((first + count) * BLOCK_BYTES) as usize;
    let mut output = output.lock();
    let first = slices.partition_point(|slice| slice.piece < piece);
    for slice in slices[first..].iter().take_while(|slice| slice.piece == piece) {
        output[bytes(slice.to, slice.count)].copy_from_slice(blocks.get(bytes(slice.from, slice.count)).ok_or(BEHIND)?);
    }
    Ok(())
}
