//! Shards that an owner has announced and not begun (P9).
//!
//! That a shard is not here proves nothing: the disk may be new, or its host may have lost power.
//! If it was announced, this process knows that it never stored any of it.
//! The list is in memory only. A forgotten shard makes a taker wait, and nothing is lost.

use std::collections::{BTreeMap, VecDeque};
use xsan_types::{ShardId, VolumeId};

/// An owner may never use what it announces. The oldest are forgotten.
const OF_VOLUME_MAX: usize = 256;

/// By volume, oldest first. When a host dies, other volumes announce much in vain.
/// That must not push out what the dead host announced.
#[derive(Default)]
pub(crate) struct Announced(BTreeMap<VolumeId, VecDeque<ShardId>>);

impl Announced {
    pub(crate) fn add(&mut self, shard: ShardId) {
        let shards = self.0.entry(shard.segment.volume).or_default();
        if shards.len() == OF_VOLUME_MAX {
            shards.pop_front();
        }
        shards.push_back(shard);
    }

    /// Its first bytes come.
    pub(crate) fn begin(&mut self, shard: ShardId) {
        if let Some(shards) = self.0.get_mut(&shard.segment.volume) {
            shards.retain(|other| *other != shard);
        }
    }

    pub(crate) fn forget(&mut self, volume: VolumeId) {
        self.0.remove(&volume);
    }

    pub(crate) fn has(&self, shard: ShardId) -> bool {
        self.0.get(&shard.segment.volume).is_some_and(|shards| shards.contains(&shard))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_types::{Generation, PgId, PoolId, SegmentName, ShardIndex};

    fn shard(volume: u64, number: u64) -> ShardId {
        let pg = PgId { pool: PoolId(1), index: 0 };
        let segment = SegmentName { volume: VolumeId(volume), generation: Generation(1), number, pg };
        ShardId { segment, index: ShardIndex(0) }
    }

    #[test]
    fn a_volume_pushes_out_only_its_own_announcements() {
        let mut announced = Announced::default();
        announced.add(shard(1, 0));
        (0..10_000).for_each(|number| announced.add(shard(2, number)));
        assert_eq!([shard(1, 0), shard(2, 0), shard(2, 9_999)].map(|shard| announced.has(shard)), [true, false, true]);
    }
}
