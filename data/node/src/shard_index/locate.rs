//! Finds a sealed shard of a running device: in the cache, in records that are on their way into the index, or in the index.

use crate::device::{Device, Inner};
use crate::format::{Extent, LogRecord, SHARD_HEADER_BYTES, ShardEntry};
use crate::state::map_range;
use xsan_types::ShardId;
use xsan_wire::node::NodeError;

impl Device {
    /// The complete entry of a sealed shard. Its callers are background work, so it does not use the cache.
    pub(crate) async fn locate(&self, shard: ShardId) -> Result<Option<ShardEntry>, NodeError> {
        if let Some(newest) = unindexed(&self.lock(), shard) {
            return Ok(newest.cloned());
        }
        self.index_call(move |index| index.get(shard)).await
    }

    /// The device ranges of some bytes of a sealed shard, for a read.
    pub(crate) async fn locate_ranges(
        &self,
        shard: ShardId,
        offset: u64,
        bytes: u64,
    ) -> Result<Option<Vec<Extent>>, NodeError> {
        let ranges = |entry: &ShardEntry| Self::shard_ranges(entry, offset, bytes);
        let changes = {
            let mut inner = self.lock();
            let cached = inner.locations.get(shard, |length, extents| ranges_in(length, extents, offset, bytes));
            if cached.is_some() {
                return cached.transpose();
            }
            if let Some(newest) = unindexed(&inner, shard) {
                return newest.map(ranges).transpose();
            }
            inner.index_changes
        };
        let Some(entry) = self.index_call(move |index| index.get(shard)).await? else { return Ok(None) };
        let mut inner = self.lock();
        if inner.index_changes == changes {
            inner.locations.insert(shard, &entry);
        }
        ranges(&entry).map(Some)
    }

    /// The index has changed for these shards.
    pub(crate) fn forget(inner: &mut Inner, shards: &[ShardId]) {
        inner.index_changes += 1;
        shards.iter().for_each(|shard| inner.locations.remove(*shard));
    }

    /// The device ranges of some bytes of a shard.
    pub(crate) fn shard_ranges(entry: &ShardEntry, offset: u64, bytes: u64) -> Result<Vec<Extent>, NodeError> {
        ranges_in(entry.bytes, &entry.extents, offset, bytes)
    }
}

/// What the newest committed record that the index lacks says about a shard, if there is one.
fn unindexed(inner: &Inner, shard: ShardId) -> Option<Option<&ShardEntry>> {
    inner.unindexed.values().rev().find_map(|record| match record {
        LogRecord::ShardPut { shard: put, entry } if *put == shard => Some(Some(entry)),
        LogRecord::SegmentsFreed { segments } if segments.contains(&shard.segment) => Some(None),
        LogRecord::VolumeFreed { volume } if *volume == shard.segment.volume => Some(None),
        LogRecord::ShardsFreed { shards } if shards.contains(&shard) => Some(None),
        _ => None,
    })
}

fn ranges_in(length: u64, extents: &[Extent], offset: u64, bytes: u64) -> Result<Vec<Extent>, NodeError> {
    let end = offset.checked_add(bytes).ok_or(NodeError::Invalid)?;
    if end > length.next_multiple_of(4096) || !offset.is_multiple_of(4096) || !bytes.is_multiple_of(4096) {
        return Err(NodeError::Invalid);
    }
    map_range(extents, SHARD_HEADER_BYTES as u64 + offset, bytes).ok_or(NodeError::Invalid)
}
