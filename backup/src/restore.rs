//! Restoring: the blocks of a window of the volume, pack by pack, each piece read once.

use crate::error::Error;
use crate::format::Fault;
use crate::format::name::{self, BackupId};
use crate::format::pack::{PACK_BLOCKS, PIECE_BLOCKS};
use crate::format::record::{Backup, Run};
use crate::index::{Extent, Place, Senders};
use crate::packs::{self, Listing};
use crate::repository::Repository;
use crate::view::{OnDamage, View};
use crate::volume::{OnProgress, Progress, Target};
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeSet;
use std::sync::Arc;
use xsan_types::{BLOCK_BYTES, BlockRange, Lba};

/// Packs that are read at a time: each takes up to 32 MiB.
const PACKS_AT_ONCE: usize = 4;
/// Writes to the volume at a time, for each pack.
const WRITES_AT_ONCE: usize = 8;
/// Slices that are sorted at a time, 32 bytes each. Changes of one backup lie in the order of the volume, so a window needs
/// neighbouring pieces of each.
const SLICES_MAX: usize = 256 << 10;

/// Blocks of the volume that lie one behind the other in a pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Slice {
    sender: u32,
    pack: u32,
    /// In the pack.
    position: u64,
    lba: u64,
    count: u64,
}

impl Repository {
    /// A backup, and the [traits](crate::Source::traits) of its volume, which are empty if it is of an earlier release.
    ///
    /// # Errors
    /// When it does not exist, its root is damaged, or the store fails.
    pub async fn traits(&self, id: BackupId) -> Result<(Backup, Vec<u8>), Error> {
        let record = self.backup(id).await?;
        Ok((record.backup.clone(), record.traits()))
    }

    /// How many bytes of data a backup holds: those of the volume that do not read as zeroes. Reads its index.
    ///
    /// # Errors
    /// When it does not exist, its root is damaged, or the store fails.
    pub async fn data_bytes(&self, id: BackupId) -> Result<u64, Error> {
        let record = self.backup(id).await?;
        let (mut senders, end) = (Senders::default(), record.backup.bytes / BLOCK_BYTES);
        let mut extents = View::of(self, &record.runs, &mut senders, OnDamage::Report);
        let mut blocks = 0;
        while let Some(extent) = extents.next().await?.filter(|extent| extent.first < end) {
            let has_data = matches!(extent.place, Place::Packs { .. });
            blocks += if has_data { extent.end().min(end) - extent.first } else { 0 };
        }
        Ok(blocks * BLOCK_BYTES)
    }

    /// Writes what a backup holds to `target`. With `skip_damaged` it goes on behind what is damaged, and returns the ranges that it has left as they were.
    ///
    /// # Errors
    /// When the store or the volume fails, and without `skip_damaged` when anything is damaged.
    pub async fn restore(
        &self,
        id: BackupId,
        target: Arc<dyn Target>,
        skip_damaged: bool,
        on_progress: OnProgress,
    ) -> Result<Vec<BlockRange>, Error> {
        let record = self.backup(id).await?;
        let listing = Listing::of(self, senders_of(&record.runs)).await?;
        let restore = Restore { repository: self, listing, target, skip_damaged };
        let on_damage = if skip_damaged { OnDamage::Report } else { OnDamage::Fail };
        let mut senders = Senders::default();
        let view = View::of(self, &record.runs, &mut senders, on_damage);
        let mut slices = Slices { view, blocks: record.backup.bytes / BLOCK_BYTES, rest: None, lost: Vec::new() };
        let (mut lost, mut start, total) = (Vec::new(), 0, record.backup.bytes);
        while let Some((window, end)) = slices.window().await? {
            // One window can be the entire volume. Its packs are not in the order of the blocks, so each counts as an equal part.
            let (from, until) =
                (std::mem::replace(&mut start, end), if window.len() < SLICES_MAX { slices.blocks } else { end });
            let on_pack = |done: usize, packs: usize| {
                let blocks = (until.saturating_sub(from) as f64 * done as f64 / packs as f64) as u64;
                on_progress(Progress { done: ((from + blocks) * BLOCK_BYTES).min(total), total });
            };
            lost.extend(restore.window(window, &senders, on_pack).await?);
        }
        lost.append(&mut slices.lost);
        on_progress(Progress { done: record.backup.bytes, total: record.backup.bytes });
        Ok(joined(lost))
    }
}

/// Everybody who has sent something that runs need.
pub(crate) fn senders_of(runs: &[Run]) -> BTreeSet<BackupId> {
    runs.iter().flat_map(|run| &run.needs).map(|need| need.sender).collect()
}

/// Ranges in order, those that touch joined.
pub(crate) fn joined(mut ranges: Vec<BlockRange>) -> Vec<BlockRange> {
    ranges.sort_unstable_by_key(|range| range.start);
    let mut joined: Vec<BlockRange> = Vec::new();
    for range in ranges {
        match joined.last_mut() {
            Some(last) if last.end() >= range.start => last.count = last.count.max(range.end().0 - last.start.0),
            _ => joined.push(range),
        }
    }
    joined
}

/// The data of a volume, cut by packs.
struct Slices {
    view: View,
    blocks: u64,
    rest: Option<Extent>,
    lost: Vec<BlockRange>,
}

impl Slices {
    /// The next slices in order of their packs, and the block behind the last; `None` at the end.
    async fn window(&mut self) -> Result<Option<(Vec<Slice>, u64)>, Error> {
        let (mut slices, mut at) = (Vec::new(), 0);
        while slices.len() < SLICES_MAX {
            let next = match self.rest.take() {
                Some(extent) => Some(extent),
                None => self.view.next().await?,
            };
            // Blocks behind the end are of an earlier, larger size.
            let Some(extent) = next.filter(|extent| extent.first < self.blocks) else { break };
            let extent = extent.cut(extent.first, extent.end().min(self.blocks));
            at = extent.end();
            match extent.place {
                Place::Zeroes => {}
                Place::Lost => self.lost.push(BlockRange { start: Lba(extent.first), count: extent.count }),
                Place::Packs { sender, position } => {
                    let count = extent.count.min(PACK_BLOCKS - position % PACK_BLOCKS);
                    let pack = u32::try_from(position / PACK_BLOCKS).unwrap_or(u32::MAX);
                    slices.push(Slice { sender, pack, position: position % PACK_BLOCKS, lba: extent.first, count });
                    at = extent.first + count;
                    self.rest = (count < extent.count).then(|| extent.cut(at, extent.end()));
                }
            }
        }
        slices.sort_unstable();
        Ok((at > 0).then_some((slices, at)))
    }
}

struct Restore<'a> {
    repository: &'a Repository,
    listing: Listing,
    target: Arc<dyn Target>,
    skip_damaged: bool,
}

impl Restore<'_> {
    async fn window(
        &self,
        slices: Vec<Slice>,
        senders: &Senders,
        on_pack: impl Fn(usize, usize),
    ) -> Result<Vec<BlockRange>, Error> {
        let packs: Vec<Vec<Slice>> = slices
            .chunk_by(|one, next| (one.sender, one.pack) == (next.sender, next.pack))
            .map(<[_]>::to_vec)
            .collect();
        let (count, mut lost) = (packs.len(), Vec::new());
        let packs = stream::iter(packs).map(|slices| self.pack(senders.id(slices[0].sender), slices));
        let mut packs = packs.buffer_unordered(PACKS_AT_ONCE);
        while let Some(of_pack) = packs.try_next().await? {
            lost.push(of_pack);
            on_pack(lost.len(), count);
        }
        Ok(lost.concat())
    }

    async fn pack(&self, sender: BackupId, slices: Vec<Slice>) -> Result<Vec<BlockRange>, Error> {
        let pack = slices[0].pack;
        let wanted = packs::pieces_of(slices.iter().map(|slice| slice.position..slice.position + slice.count));
        let mut lost = Vec::new();
        // The compiler cannot prove that the future of an async closure is `Send`.
        let each = |(piece, blocks): packs::Piece| {
            let slices = in_piece(&slices, piece as u64 * PIECE_BLOCKS);
            lost.extend(slices.iter().filter(|_| blocks.is_err()).map(|(_, range)| *range));
            async move {
                match blocks {
                    Ok(blocks) => self.write(&slices, &blocks).await,
                    Err(_) if self.skip_damaged => Ok(()),
                    Err(fault) => Err(Error::Damaged { name: name::pack_stem(sender, pack), fault }),
                }
            }
        };
        packs::read(self.repository, &self.listing, (sender, pack), &wanted, each).await?;
        Ok(lost)
    }

    async fn write(&self, slices: &[(u64, BlockRange)], blocks: &[u8]) -> Result<(), Error> {
        let writes = slices.iter().map(|&(position, range)| {
            let (start, bytes) = ((position * BLOCK_BYTES) as usize, (range.count * BLOCK_BYTES) as usize);
            blocks.get(start..start + bytes).map(|blocks| self.target.write(range.start, blocks.to_vec()))
        });
        let writes: Option<Vec<_>> = writes.collect();
        // The index points behind the end of the pack.
        let writes = writes.ok_or(Error::Damaged { name: name::PACKS.into(), fault: Fault::Short })?;
        stream::iter(writes).buffer_unordered(WRITES_AT_ONCE).try_collect().await.map_err(Error::Target)
    }
}

/// What of `slices` lies in the piece that begins at `start`: place in the piece, and blocks of the volume.
fn in_piece(slices: &[Slice], start: u64) -> Vec<(u64, BlockRange)> {
    let first = slices.partition_point(|slice| slice.position + slice.count <= start);
    let inside = slices[first..].iter().take_while(|slice| slice.position < start + PIECE_BLOCKS);
    let cut = |slice: &Slice| {
        let from = slice.position.max(start);
        let end = (slice.position + slice.count).min(start + PIECE_BLOCKS);
        let range = BlockRange { start: Lba(slice.lba + from - slice.position), count: end - from };
        (from - start, range)
    };
    inside.map(cut).collect()
}
