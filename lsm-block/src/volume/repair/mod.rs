//! Repair: rebuilds the missing shards of listed segments, several segments at a time, those with the least redundancy first.
//!
//! [`reconcile`] finds missing shards that nothing has reported. [`losses`], [`lost_rows`] and [`lost_bytes`] deal with data that
//! cannot be repaired.

pub mod losses;
pub mod lost_bytes;
pub mod lost_rows;
pub mod reconcile;
mod scope;

use super::context::{Context, Event};
use super::shared::Shared;
use crate::index::{GroupHoles, holes_of};
use crate::store::{Holes, StoreError};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::ShardIndex;

/// Interval between passes while segments are degraded.
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// The same for lost segments: each attempt reads and hashes all that is left of them.
const RETRY_LOST_AFTER: Duration = Duration::from_secs(30);
/// Segments at a time that miss the same shards of a group. They all need the same disks, which more would not speed up.
const PER_GROUP_MAX: usize = 8;
/// After this time without a repaired shard, the measurement of the rate restarts.
const RATE_ENDS_AFTER: Duration = Duration::from_secs(30);

/// Measures the speed of repair. The caller passes the time.
#[derive(Default)]
pub(super) struct RepairRate {
    /// When the first and the last segment of a series were done.
    series: Option<(Moment, Moment)>,
    /// Of the segments behind the first.
    bytes: u64,
}

impl RepairRate {
    fn began(&self, now: Moment) -> Option<Moment> {
        self.series.filter(|(_, last)| now.since(*last) < RATE_ENDS_AFTER).map(|(first, _)| first)
    }

    fn note(&mut self, now: Moment, bytes: u64) {
        let began = self.began(now);
        self.bytes = began.map_or(0, |_| self.bytes + bytes);
        self.series = Some((began.unwrap_or(now), now));
    }

    /// Bytes of segments a second; 0: not known.
    pub(super) fn at(&self, now: Moment) -> u64 {
        self.began(now).and_then(|began| self.bytes.checked_div(now.since(began).as_secs())).unwrap_or(0)
    }
}

/// A segment that waits for repair, ordered by its fields.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Waiting {
    survives: usize,
    /// Repairs of its group that are running. Groups with fewer go first, so those on a slow disk cannot take all slots.
    running: usize,
    number: u64,
    holes: GroupHoles,
}

/// The result of the repair of one segment.
pub(super) struct RepairResult {
    number: u64,
    requested: Vec<ShardIndex>,
    /// The shards that are still missing.
    remaining: Result<Holes, StoreError>,
}

/// The segments that wait for repair. Each entry also represents the later segments that miss the same shards: sorting all of them
/// would delay guests.
#[derive(Default)]
struct Queue {
    /// The entry of each group.
    entries: BTreeMap<GroupHoles, Waiting>,
    /// The entries of the groups that may start another repair.
    ready: BTreeSet<Waiting>,
    /// The groups of the segments that are being repaired.
    running: BTreeMap<u64, GroupHoles>,
    /// How many of those each group has. No count is zero.
    counts: BTreeMap<GroupHoles, usize>,
}

impl Queue {
    /// Queues the segments of a group from `number` on, unless earlier ones are queued.
    fn push(&mut self, holes: GroupHoles, survives: usize, number: u64) {
        let number = self.remove(holes).map_or(number, |known| known.number.min(number));
        let entry = Waiting { survives, running: self.counts.get(&holes).copied().unwrap_or(0), number, holes };
        self.entries.insert(holes, entry);
        self.ready.extend((entry.running < PER_GROUP_MAX).then_some(entry));
    }

    fn remove(&mut self, holes: GroupHoles) -> Option<Waiting> {
        self.entries.remove(&holes).inspect(|entry| _ = self.ready.remove(entry))
    }

    fn pop(&mut self) -> Option<Waiting> {
        self.remove(self.ready.first()?.holes)
    }

    fn begin(&mut self, number: u64, holes: GroupHoles) {
        self.running.insert(number, holes);
        *self.counts.entry(holes).or_default() += 1;
        self.reorder(holes);
    }

    fn end(&mut self, number: u64) {
        let Some(holes) = self.running.remove(&number) else { return };
        if let Some(count) = self.counts.remove(&holes).filter(|count| *count > 1) {
            self.counts.insert(holes, count - 1);
        }
        self.reorder(holes);
    }

    fn reorder(&mut self, holes: GroupHoles) {
        if let Some(&Waiting { survives, number, .. }) = self.entries.get(&holes) {
            self.push(holes, survives, number);
        }
    }
}

/// A pass over all degraded segments.
#[derive(Default)]
pub(super) struct ShardRepair {
    queue: Queue,
    /// The highest number that this pass has reached.
    newest: u64,
    skips_lost: bool,
    /// When the last pass began that included lost segments.
    tried_lost: Moment,
    has_timer: bool,
}

impl ShardRepair {
    /// Begins a pass that includes lost segments.
    pub(super) fn start_pass(&mut self, cx: &Context) {
        self.tried_lost = cx.shared.env.now();
        self.restart(cx, false);
    }

    pub(super) fn retry(&mut self, cx: &Context) {
        self.has_timer = false;
        match cx.shared.env.now().since(self.tried_lost) < RETRY_LOST_AFTER {
            true => self.restart(cx, true),
            false => self.start_pass(cx),
        }
    }

    fn restart(&mut self, cx: &Context, skips_lost: bool) {
        self.queue.entries.clear();
        self.queue.ready.clear();
        (self.newest, self.skips_lost) = (0, skips_lost);
        self.add_new_segments(cx);
    }

    /// Adds the segments that were listed during the pass.
    pub(super) fn add_new_segments(&mut self, cx: &Context) {
        for holes in cx.shared.index.holes() {
            if let Some(number) = cx.shared.index.next_segment_with(holes, self.newest) {
                let survives = cx.shared.store.survives(holes.pg, &holes_of(holes.mask));
                self.queue.push(holes, survives, number);
            }
        }
        self.start_next(cx);
    }

    /// Starts as many repairs as the store can use.
    pub(super) fn start_next(&mut self, cx: &Context) {
        let Shared { index, store, losses, .. } = &*cx.shared;
        let at_once = store.repairs_at_once();
        while self.queue.running.len() < at_once
            && let Some(Waiting { survives, number, holes, .. }) = self.queue.pop()
        {
            if let Some(next) = index.next_segment_with(holes, number) {
                self.queue.push(holes, survives, next);
            }
            self.newest = self.newest.max(number);
            // While it waited, it may have been freed, or its shards found.
            let Some(record) = index.segment(number).filter(|record| !record.holes.is_empty()) else { continue };
            if (self.skips_lost && losses.has(number)) || self.queue.running.contains_key(&number) {
                continue;
            }
            self.queue.begin(number, holes);
            let requested = record.holes;
            let repair = store.repair_holes(record.sealed.name, record.sealed.bytes, Holes(requested.clone()));
            let repair = losses.confirm_repair(number, repair);
            cx.push(async move { Event::Repaired(RepairResult { number, requested, remaining: repair.await }) });
        }
        if self.queue.running.is_empty() && index.hole_count() > 0 {
            // Nodes are still offline or full, or a repair failed. The rate so far says nothing about the rest.
            *cx.shared.jobs.repair_rate.lock().expect("rate lock") = RepairRate::default();
            if !std::mem::replace(&mut self.has_timer, true) {
                cx.after(RETRY_AFTER, Event::RetryRepair);
            }
        }
    }

    /// Records a result. Returns whether the segment is newly found to be lost.
    pub(super) fn finish(
        &mut self,
        shared: &Shared,
        RepairResult { number, requested, remaining }: RepairResult,
    ) -> bool {
        self.queue.end(number);
        let record = shared.index.segment(number);
        // Meanwhile its shards may have been freed, or the missing ones found.
        let is_degraded = record.as_ref().is_some_and(|record| !record.is_cold && !record.holes.is_empty());
        let has_progressed = remaining.as_ref().is_ok_and(|holes| holes.0.len() < requested.len());
        // Other results prove nothing: a host is offline, or no device accepts the missing shards.
        if !is_degraded || has_progressed {
            shared.losses.has_shards(number);
        } else if matches!(remaining, Err(StoreError::Corrupt { .. })) && shared.losses.lacks_shards(number) {
            tracing::error!(volume = %shared.id, number, "too few shards of a segment remain: it cannot be repaired");
            return true;
        }
        if let (Ok(holes), Some(record)) = (remaining, record) {
            tracing::debug!(volume = %shared.id, number, missing = holes.0.len(), "repaired the missing shards of a segment");
            if has_progressed {
                shared.jobs.repair_rate.lock().expect("rate lock").note(shared.env.now(), record.sealed.bytes);
            }
            // Others may have been found missing meanwhile.
            let missing = record.holes.into_iter().filter(|hole| !requested.contains(hole) || holes.0.contains(hole));
            shared.index.set_holes(number, missing.collect());
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_types::{PgId, PoolId};

    #[test]
    fn a_group_on_a_stalled_disk_does_not_take_the_slots_of_the_others() {
        let [stalled, other] = [0, 1].map(|index| GroupHoles { pg: PgId { pool: PoolId(1), index }, mask: 1 });
        let mut queue = Queue::default();
        let start = |queue: &mut Queue| {
            let Waiting { survives, number, holes, .. } = queue.pop()?;
            queue.push(holes, survives, number + 1);
            queue.begin(number, holes);
            Some((holes, number))
        };
        queue.push(stalled, 1, 1);
        queue.push(other, 1, 1000);
        assert_eq!(start(&mut queue), Some((stalled, 1)));
        for number in 1000..1020 {
            assert_eq!(start(&mut queue), Some((other, number)));
            queue.end(number);
        }
        queue.push(stalled, 0, 2);
        let urgent = std::iter::from_fn(|| start(&mut queue)).take_while(|(holes, _)| *holes == stalled);
        assert_eq!(urgent.count(), PER_GROUP_MAX - 1, "less redundancy goes first, up to the limit");
    }

    #[test]
    fn the_rate_of_a_repair_is_not_that_of_the_one_before() {
        let at = |seconds| Moment(0).after(Duration::from_secs(seconds));
        let mut rate = RepairRate::default();
        (0..=10).for_each(|second| rate.note(at(second), 1000));
        assert_eq!([10, 20, 60].map(|second| rate.at(at(second))), [1000, 500, 0]);
        (100..=110).for_each(|second| rate.note(at(second), 70));
        assert_eq!(rate.at(at(110)), 70);
    }
}
