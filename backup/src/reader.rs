//! Random access to a backup (docs/design/object-storage.md#reading-at-random).

pub(crate) mod cache;
mod extents;
mod pieces;

use self::extents::Extents;
use self::pieces::{Pieces, Slice};
use crate::error::Error;
use crate::format::name::BackupId;
use crate::format::record::{Backup, Record};
use crate::index::{Place, Senders};
use crate::repository::Repository;
use std::ops::ControlFlow;
use std::sync::Arc;
use xsan_types::{BLOCK_BYTES, BlockRange, Lba};

/// The extents that one call of [`Reader::data`] examines, so that it takes a millisecond however fragmented a range is.
const EXTENTS_PER_ANSWER: usize = 16 << 10;

/// A backup that is open for reading. Clones share their caches, which take up to 96 MiB.
#[derive(Clone)]
pub struct Reader(Arc<Open>);

struct Open {
    backup: Backup,
    extents: Extents,
    pieces: Pieces,
}

impl Repository {
    /// Opens a backup for random access. This reads only its root, and does not protect it from a prune.
    ///
    /// # Errors
    /// When it does not exist, its root is damaged, or the store fails.
    pub async fn reader(&self, id: BackupId) -> Result<Reader, Error> {
        Ok(Reader::new(self, self.backup(id).await?))
    }
}

impl Reader {
    /// The longest read: 8 MiB.
    pub const BLOCKS_MAX: u64 = 2048;

    pub(crate) fn new(repository: &Repository, record: Record) -> Self {
        let mut senders = Senders::default();
        let extents = Extents::new(repository, record.runs, &mut senders);
        Self(Arc::new(Open { backup: record.backup, extents, pieces: Pieces::new(repository, senders) }))
    }

    /// What the backup is of.
    pub fn backup(&self) -> &Backup {
        &self.0.backup
    }

    fn blocks(&self) -> u64 {
        self.0.backup.bytes / BLOCK_BYTES
    }

    /// Reads at most [`Reader::BLOCKS_MAX`] blocks.
    ///
    /// # Errors
    /// When the range is not in the volume, an object that it needs is damaged, or the store fails.
    pub async fn read(&self, range: BlockRange) -> Result<Vec<u8>, Error> {
        let end = range.start.0.checked_add(range.count).filter(|&end| end <= self.blocks());
        let end = end.filter(|_| range.count <= Self::BLOCKS_MAX).ok_or(Error::ReadRange(range))?;
        let (mut slices, mut at) = (Vec::new(), range.start.0);
        while at < end {
            let window = self.0.extents.window(at..end).await?;
            at = window.end();
            window.visit(|extent| {
                if let Place::Packs { sender, position } = extent.place {
                    slices.extend(Slice::all(sender, position, extent.first - range.start.0, extent.count));
                }
                ControlFlow::Continue(())
            })?;
        }
        self.0.pieces.read(slices, range.count).await
    }

    /// At most `limit` ranges that have data, in order, from `from` on, and the block up to which there are no others.
    ///
    /// That block is after `from`, unless `limit` is 0 or `from` is the end of the volume. An answer may have fewer
    /// ranges than `limit`, or none, although more follow.
    ///
    /// # Errors
    /// When the index is damaged at `from`, or the store fails.
    pub async fn data(&self, from: Lba, limit: usize) -> Result<(Vec<BlockRange>, Lba), Error> {
        if from.0 >= self.blocks() {
            return Ok((Vec::new(), Lba(self.blocks())));
        }
        let window = self.0.extents.window(from.0..self.blocks()).await?;
        let (mut ranges, mut until, mut seen) = (Vec::<BlockRange>::new(), window.end(), 0);
        let mut known = from.0;
        let visited = window.visit(|extent| {
            let has_data = matches!(extent.place, Place::Packs { .. });
            let joins = ranges.last().is_some_and(|last| last.end().0 == extent.first);
            seen += 1;
            if seen > EXTENTS_PER_ANSWER || (has_data && !joins && ranges.len() == limit) {
                until = extent.first;
                return ControlFlow::Break(());
            }
            match ranges.last_mut() {
                _ if !has_data => {}
                Some(last) if joins => last.count += extent.count,
                _ => ranges.push(BlockRange { start: Lba(extent.first), count: extent.count }),
            }
            known = extent.end();
            ControlFlow::Continue(())
        });
        match visited {
            Ok(()) => Ok((ranges, Lba(until))),
            // The next call reports the damage.
            Err(_) if known > from.0 => Ok((ranges, Lba(known))),
            Err(error) => Err(error),
        }
    }
}
