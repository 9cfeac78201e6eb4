//! The retry schedule for damaged shards that could not be repaired. No I/O: the caller passes the time.

use std::collections::BTreeMap;
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::{DeviceId, ShardId};

/// After the first failure. It doubles with each one: a try reads all shards of a segment.
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);

/// A shard on a device.
pub(super) type Held = (DeviceId, ShardId);

/// The current pause of each shard, and its end.
#[derive(Debug, Default)]
pub(super) struct Retries(BTreeMap<Held, (Duration, Moment)>);

impl Retries {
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

    /// Makes all shards due and resets their pauses, because missing devices may have returned.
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
        let tries = |retries: &mut Retries, seconds: std::ops::Range<u64>| -> Vec<u64> {
            seconds.filter(|second| retries.take_due(at(*second)) == [shard]).collect()
        };
        let mut retries = Retries::default();
        assert_eq!([retries.insert(at(0), shard), retries.insert(at(5), shard)], [true, false]);
        assert_eq!(tries(&mut retries, 0..200), [10, 30, 70, 150]);
        retries.hurry(at(200));
        assert_eq!(tries(&mut retries, 200..240), [200, 210, 230]);
        retries.remove(shard);
        assert!(retries.is_empty());
    }
}
