//! Damaged shards of a node that could not be mended, and when each is tried again. Pure: time is told.

use std::collections::BTreeMap;
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::{DeviceId, ShardId};

/// After the first failure. It doubles with each one: a try reads all shards of a segment.
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);

/// A shard on a device.
pub(super) type Held = (DeviceId, ShardId);

/// For each its last pause, and when that is over.
#[derive(Debug, Default)]
pub(super) struct Unmended(BTreeMap<Held, (Duration, Moment)>);

impl Unmended {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, shard: Held) -> bool {
        self.0.contains_key(&shard)
    }

    /// Notes a first failure; `false`: it was known.
    pub(super) fn insert(&mut self, now: Moment, shard: Held) -> bool {
        let is_new = !self.contains(shard);
        self.0.entry(shard).or_insert((PAUSE_MIN, now.after(PAUSE_MIN)));
        is_new
    }

    pub(super) fn remove(&mut self, shard: Held) {
        self.0.remove(&shard);
    }

    /// What was missing may have come back: all are due, and their pauses begin anew.
    pub(super) fn hurry(&mut self, now: Moment) {
        self.0.values_mut().for_each(|retry| *retry = (PAUSE_MIN / 2, now));
    }

    /// Those that are to be tried now. Their next pause begins.
    pub(super) fn take_due(&mut self, now: Moment) -> Vec<Held> {
        let due = self.0.iter_mut().filter(|(_, (_, over))| *over <= now);
        due.map(|(shard, (pause, over))| {
            *pause = (*pause * 2).min(PAUSE_MAX);
            *over = now.after(*pause);
            *shard
        })
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_types::{Generation, PgId, SegmentName, ShardIndex, VolumeId};

    #[test]
    fn a_shard_is_tried_ever_more_rarely_until_the_cluster_changes() {
        let segment = SegmentName { volume: VolumeId(1), generation: Generation(1), number: 1, pg: PgId::default() };
        let shard = (DeviceId(1), ShardId { segment, index: ShardIndex(0) });
        let at = |seconds| Moment(0).after(Duration::from_secs(seconds));
        let tries = |unmended: &mut Unmended, seconds: std::ops::Range<u64>| -> Vec<u64> {
            seconds.filter(|second| unmended.take_due(at(*second)) == [shard]).collect()
        };
        let mut unmended = Unmended::default();
        assert_eq!([unmended.insert(at(0), shard), unmended.insert(at(5), shard)], [true, false]);
        assert_eq!(tries(&mut unmended, 0..200), [10, 30, 70, 150]);
        unmended.hurry(at(200));
        assert_eq!(tries(&mut unmended, 200..240), [200, 210, 230]);
        unmended.remove(shard);
        assert!(unmended.is_empty());
    }
}
