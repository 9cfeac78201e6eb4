//! Decides when an object that the bucket does not find counts as lost (docs/design/object-storage.md#lost-cold-objects). No I/O.

use std::collections::BTreeMap;
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::SegmentName;

/// How long the bucket must keep denying an object.
pub const LOST_AFTER: Duration = Duration::from_secs(60);
/// Denials that are further apart may be two separate faults. The cleaner retries every 30 s.
const GAP_MAX: Duration = Duration::from_secs(45);
/// A loss is confirmed again after this time without a read.
const LOSS_KEPT_FOR: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy)]
struct Denied {
    first: Moment,
    last: Moment,
    is_lost: bool,
}

#[derive(Default)]
pub(crate) struct Missing {
    objects: BTreeMap<SegmentName, Denied>,
    /// When the last new loss was confirmed.
    lost_at: Option<Moment>,
    /// When outdated entries were last removed.
    swept_at: Moment,
}

impl Denied {
    fn is_current(&self, now: Moment) -> bool {
        now.since(self.last) <= if self.is_lost { LOSS_KEPT_FOR } else { GAP_MAX }
    }
}

impl Missing {
    /// Notes a denial, and returns whether the object is lost.
    pub(crate) fn denied(&mut self, segment: SegmentName, now: Moment) -> bool {
        if now.since(self.swept_at) > GAP_MAX {
            self.objects.retain(|_, denied| denied.is_current(now));
            self.swept_at = now;
        }
        let earlier = self.objects.get(&segment).filter(|denied| denied.is_current(now));
        let (first, was_lost) = earlier.map_or((now, false), |denied| (denied.first, denied.is_lost));
        // Objects are often lost in bulk. A scan would otherwise wait a minute for each.
        let follows_loss = self.lost_at.is_some_and(|at| now.since(at) <= GAP_MAX);
        let is_lost = was_lost || follows_loss || now.since(first) >= LOST_AFTER;
        if is_lost && !was_lost {
            self.lost_at = Some(now);
        }
        self.objects.insert(segment, Denied { first, last: now, is_lost });
        is_lost
    }

    pub(crate) fn found(&mut self, segment: SegmentName) {
        if self.objects.remove(&segment).is_some() {
            self.lost_at = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_types::{Generation, PgId, PoolId, VolumeId};

    fn segment(number: u64) -> SegmentName {
        SegmentName { volume: VolumeId(1), generation: Generation(1), number, pg: PgId { pool: PoolId(1), index: 0 } }
    }

    fn denied<const N: usize>(missing: &mut Missing, number: u64, seconds: [u64; N]) -> [bool; N] {
        seconds.map(|seconds| missing.denied(segment(number), Moment(0).after(Duration::from_secs(seconds))))
    }

    #[test]
    fn an_object_is_lost_only_after_a_minute_of_denials() {
        let missing = &mut Missing::default();
        assert_eq!(denied(missing, 1, [0, 30, 59, 110, 140]), [false; 5], "two faults");
        missing.found(segment(1));
        assert_eq!(denied(missing, 1, [160, 190, 220, 1000]), [false, false, true, true]);
        assert_eq!(denied(missing, 2, [1001]), [false], "an old loss says nothing about others");
    }

    #[test]
    fn further_losses_follow_a_confirmed_one_without_a_wait() {
        let missing = &mut Missing::default();
        assert_eq!(denied(missing, 1, [0, 30, 60]), [false, false, true]);
        assert_eq!([denied(missing, 2, [80]), denied(missing, 3, [100])], [[true]; 2]);
        missing.found(segment(2));
        assert_eq!(denied(missing, 4, [101]), [false]);
    }
}
