//! Which sealed shards a device has and where they lie. A view of the device: it can be rebuilt from the shards' headers,
//! and what it missed since it was last persisted stands in the device log.

pub(crate) mod backlog;
pub(crate) mod cache;
pub(crate) mod count;
pub mod fjall;
pub(crate) mod free_map;
pub(crate) mod load;
mod locate;
pub(crate) mod progress;

pub use cache::LocationMemory;

use crate::format::ShardEntry;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use xsan_env::Mutex;
use xsan_env::scratch::Scratch;
use xsan_types::{SegmentName, ShardId, VolumeId};

/// Why the index failed.
#[derive(Debug, thiserror::Error)]
pub enum IndexError {
    /// The system refused; the index itself may be fine.
    #[error("the shard index cannot be opened now: {0}")]
    Unavailable(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The engine refused.
    #[error("the shard index failed: {0}")]
    Engine(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// A write has failed, and the engine takes no more until it is opened again.
    #[error("the shard index takes no more writes after an error of the system disk")]
    Stopped,
    /// An entry cannot be read: rebuild the index.
    #[error("the shard index holds an unreadable entry")]
    Damaged,
}

/// Result of an index call.
pub type IndexResult<T> = Result<T, IndexError>;

/// How far a device's log has come. It only grows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition {
    /// Of the active half.
    pub epoch: u64,
    /// Frames in that half.
    pub frames: u64,
}

/// Sealed shards by name. Calls may block for long (an engine that compacts): not to be made on a guest's path.
pub trait ShardIndex: Send + Sync + 'static {
    /// One entry.
    fn get(&self, shard: ShardId) -> IndexResult<Option<ShardEntry>>;
    /// Inserts or replaces.
    fn put(&self, shard: ShardId, entry: &ShardEntry) -> IndexResult<()>;
    /// Removes; unknown names are no error.
    fn remove(&self, shards: &[ShardId]) -> IndexResult<()>;
    /// Entries in order of the key, after `after`, at most `limit`.
    fn page(&self, after: Option<ShardId>, limit: usize) -> IndexResult<Vec<(ShardId, ShardEntry)>>;
    /// Entries of one volume, after `after`, at most `limit`.
    fn volume_page(
        &self,
        volume: VolumeId,
        after: Option<ShardId>,
        limit: usize,
    ) -> IndexResult<Vec<(ShardId, ShardEntry)>>;
    /// Makes everything so far survive power loss.
    fn persist(&self) -> IndexResult<()>;
    /// Whether it was never filled: a device that was used before is scanned then.
    fn is_new(&self) -> bool;
    /// Notes, durably, that it shows the whole device; called once everything before is durable.
    fn filled(&self) -> IndexResult<()>;
    /// How far the device's log is known to have been stable. A device whose log ends earlier has lost flushed writes
    /// (docs/design/disks.md#stamps).
    fn log_position(&self) -> IndexResult<LogPosition>;
    /// Notes that the log is stable so far.
    fn set_log_position(&self, position: LogPosition) -> IndexResult<()>;

    /// The epoch of the log before which it has all changes; 0 if that is not recorded.
    fn complete_epoch(&self) -> IndexResult<u64> {
        Ok(0)
    }

    /// Records that epoch. It must be lost whenever earlier changes are.
    fn set_complete_epoch(&self, _epoch: u64) -> IndexResult<()> {
        Ok(())
    }

    /// The stored free map (docs/design/disks.md#opening-large-disks). A device whose index keeps none reads all entries before it serves.
    fn free_map(&self) -> IndexResult<Option<Vec<u8>>> {
        Ok(None)
    }

    /// Replaces the stored free map. It must be lost whenever the entries are.
    fn set_free_map(&self, _bytes: &[u8]) -> IndexResult<()> {
        Ok(())
    }

    /// The number of shards from which a free map is stored. Fewer are read in milliseconds.
    fn free_map_threshold(&self) -> u64 {
        16_384
    }

    /// An estimate of the number of entries, for progress messages.
    fn approximate_len(&self) -> u64 {
        0
    }

    /// Memory for the device's watermarks (docs/design/writes.md#watermarks).
    /// If it does not outlive the process, a crash counts as a power loss.
    fn watermarks(&self) -> Arc<Scratch> {
        Arc::default()
    }

    /// Shards of one segment.
    fn of_segment(&self, segment: SegmentName) -> IndexResult<Vec<(ShardId, ShardEntry)>> {
        let first = ShardId { segment, index: xsan_types::ShardIndex(0) };
        let mut found: Vec<_> = self.get(first)?.map(|entry| (first, entry)).into_iter().collect();
        let more = self.page(Some(first), xsan_types::scheme::SHARDS_MAX.into())?;
        found.extend(more.into_iter().take_while(|(shard, _)| shard.segment == segment));
        Ok(found)
    }
}

/// Makes an index stable before the log leaves the epoch of `stable`, whose records then exist only in the index.
pub(crate) fn end_epoch(index: &dyn ShardIndex, stable: LogPosition) -> IndexResult<()> {
    index.set_log_position(stable)?;
    index.set_complete_epoch(stable.epoch.saturating_add(1))?;
    index.persist()
}

/// Whether an index lacks changes that a log in `epoch` no longer has, as after a restore of the system disk. The space of the
/// shards that it lacks would count as free.
pub(crate) fn is_outdated(index: &dyn ShardIndex, epoch: u64) -> IndexResult<bool> {
    let (complete, seen) = (index.complete_epoch()?, index.log_position()?.epoch);
    // An older release records only the position, and may have crashed just after it has begun an epoch.
    let complete = if complete < seen { seen.saturating_add(1) } else { complete };
    Ok(!index.is_new() && (1..epoch).contains(&complete))
}

/// In memory; for the simulator and for tests.
#[derive(Debug, Default)]
pub struct MemoryIndex {
    entries: Mutex<BTreeMap<ShardId, ShardEntry>>,
    log_position: Mutex<LogPosition>,
    complete_epoch: Mutex<u64>,
    free_map: Mutex<Option<Vec<u8>>>,
    watermarks: Arc<Scratch>,
}

impl ShardIndex for MemoryIndex {
    fn get(&self, shard: ShardId) -> IndexResult<Option<ShardEntry>> {
        Ok(self.entries.lock().get(&shard).cloned())
    }
    fn put(&self, shard: ShardId, entry: &ShardEntry) -> IndexResult<()> {
        self.entries.lock().insert(shard, entry.clone());
        Ok(())
    }
    fn remove(&self, shards: &[ShardId]) -> IndexResult<()> {
        let mut entries = self.entries.lock();
        for shard in shards {
            entries.remove(shard);
        }
        Ok(())
    }
    fn page(&self, after: Option<ShardId>, limit: usize) -> IndexResult<Vec<(ShardId, ShardEntry)>> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        Ok(self.entries.lock().range((from, Bound::Unbounded)).take(limit).map(|(k, v)| (*k, v.clone())).collect())
    }
    fn volume_page(
        &self,
        volume: VolumeId,
        after: Option<ShardId>,
        limit: usize,
    ) -> IndexResult<Vec<(ShardId, ShardEntry)>> {
        let entries = self.entries.lock();
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let of = entries.range((from, Bound::Unbounded)).skip_while(|(k, _)| k.segment.volume < volume);
        Ok(of.take_while(|(k, _)| k.segment.volume == volume).take(limit).map(|(k, v)| (*k, v.clone())).collect())
    }
    fn persist(&self) -> IndexResult<()> {
        Ok(())
    }
    fn is_new(&self) -> bool {
        self.entries.lock().is_empty()
    }
    fn filled(&self) -> IndexResult<()> {
        Ok(())
    }
    fn log_position(&self) -> IndexResult<LogPosition> {
        Ok(*self.log_position.lock())
    }
    fn complete_epoch(&self) -> IndexResult<u64> {
        Ok(*self.complete_epoch.lock())
    }
    fn set_complete_epoch(&self, epoch: u64) -> IndexResult<()> {
        *self.complete_epoch.lock() = epoch;
        Ok(())
    }
    fn set_log_position(&self, position: LogPosition) -> IndexResult<()> {
        *self.log_position.lock() = position;
        Ok(())
    }
    fn free_map(&self) -> IndexResult<Option<Vec<u8>>> {
        Ok(self.free_map.lock().clone())
    }
    fn set_free_map(&self, bytes: &[u8]) -> IndexResult<()> {
        *self.free_map.lock() = Some(bytes.to_vec());
        Ok(())
    }
    fn watermarks(&self) -> Arc<Scratch> {
        Arc::clone(&self.watermarks)
    }
}

/// Key bytes whose order is the order of [`ShardId`].
pub fn key_of(shard: ShardId) -> [u8; 33] {
    let mut key = [0; 33];
    key[0..8].copy_from_slice(&shard.segment.volume.0.to_be_bytes());
    key[8..16].copy_from_slice(&shard.segment.generation.0.to_be_bytes());
    key[16..24].copy_from_slice(&shard.segment.number.to_be_bytes());
    key[24..28].copy_from_slice(&shard.segment.pg.pool.0.to_be_bytes());
    key[28..32].copy_from_slice(&shard.segment.pg.index.to_be_bytes());
    key[32] = shard.index.0;
    key
}

/// The inverse of [`key_of`].
pub fn shard_of(key: &[u8]) -> Option<ShardId> {
    use xsan_types::{Generation, PgId, PoolId};
    let key: &[u8; 33] = key.try_into().ok()?;
    let u64_at = |at: usize| key.get(at..at + 8).and_then(|b| b.try_into().ok()).map(u64::from_be_bytes);
    let u32_at = |at: usize| key.get(at..at + 4).and_then(|b| b.try_into().ok()).map(u32::from_be_bytes);
    let segment = SegmentName {
        volume: VolumeId(u64_at(0)?),
        generation: Generation(u64_at(8)?),
        number: u64_at(16)?,
        pg: PgId { pool: PoolId(u32_at(24)?), index: u32_at(28)? },
    };
    Some(ShardId { segment, index: xsan_types::ShardIndex(key[32]) })
}
