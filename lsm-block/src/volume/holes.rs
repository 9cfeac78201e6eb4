//! Positions that listed segments miss: filled when their devices are back, several segments at a time, least redundancy first.

use super::writer::{Event, Writer};
use crate::index::GroupHoles;
use crate::store::{Holes, StoreError};
use std::collections::BTreeSet;
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::ShardIndex;

/// Pause between two looks at segments that miss positions.
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// The same for those that are lost: each try reads and hashes all that is left of them.
const RETRY_LOST_AFTER: Duration = Duration::from_secs(30);

/// After so long without a filled position the rate is measured anew.
const RATE_ENDS_AFTER: Duration = Duration::from_secs(30);

/// How fast positions are filled. Pure: time is told.
#[derive(Default)]
pub(super) struct FillRate {
    /// When the first and the last segment of a series were done.
    series: Option<(Moment, Moment)>,
    /// Of the segments behind the first.
    bytes: u64,
}

impl FillRate {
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

/// A segment that waits to be filled. The fields give the order. By number, the work is spread over all groups and their devices.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Waiting {
    survives: usize,
    number: u64,
    holes: GroupHoles,
}

/// How far a look at all of them is.
#[derive(Default)]
pub(super) struct HoleFilling {
    /// Segments whose positions are being filled.
    filling: BTreeSet<u64>,
    /// Each stands for the later segments with the same holes, too. To sort all of them would hold guests up.
    waiting: BTreeSet<Waiting>,
    /// The highest number that was looked at in this pass.
    newest: u64,
    /// This pass leaves lost segments out.
    skips_lost: bool,
    /// When the last one began that did not.
    tried_lost: Moment,
    timer: bool,
}

impl Writer {
    /// Begins a pass over all segments with holes.
    pub(super) fn look_after_holes(&mut self) {
        self.holes.tried_lost = self.shared.env.now();
        self.begin_filling(false);
    }

    /// The pause is over.
    pub(super) fn look_after_holes_again(&mut self) {
        self.holes.timer = false;
        if self.shared.env.now().since(self.holes.tried_lost) < RETRY_LOST_AFTER {
            self.begin_filling(true);
        } else {
            self.look_after_holes();
        }
    }

    fn begin_filling(&mut self, skips_lost: bool) {
        self.holes.waiting.clear();
        (self.holes.newest, self.holes.skips_lost) = (0, skips_lost);
        self.fill_new_holes();
    }

    /// Segments that were listed during a pass take their place in it.
    pub(super) fn fill_new_holes(&mut self) {
        for holes in self.shared.index.holes() {
            if let Some(number) = self.shared.index.next_segment_with(holes, self.holes.newest) {
                let survives = self.shared.store.survives(holes.pg, &holes.positions());
                self.holes.waiting.insert(Waiting { survives, number, holes });
            }
        }
        self.fill_next_holes();
    }

    fn take_waiting(&mut self) -> Option<u64> {
        let first = self.holes.waiting.pop_first()?;
        let next = self.shared.index.next_segment_with(first.holes, first.number);
        self.holes.waiting.extend(next.map(|number| Waiting { number, ..first }));
        self.holes.newest = self.holes.newest.max(first.number);
        Some(first.number)
    }

    fn fill_next_holes(&mut self) {
        let at_once = self.shared.store.fills_at_once();
        while self.holes.filling.len() < at_once
            && let Some(number) = self.take_waiting()
        {
            // While it waited it may have been freed, or its shards found.
            let Some(record) = self.shared.index.segment(number).filter(|record| !record.holes.is_empty()) else {
                continue;
            };
            let name = record.sealed.name;
            if (self.holes.skips_lost && self.shared.losses.has(number)) || !self.holes.filling.insert(number) {
                continue;
            }
            let fill = self.shared.store.fill_holes(name, record.sealed.bytes, Holes(record.holes.clone()));
            let asked = record.holes;
            self.events.push(Box::pin(async move { Event::HolesFilled { number, asked, filled: fill.await } }));
        }
        if self.holes.filling.is_empty() && !self.holes.timer && self.shared.index.hole_count() > 0 {
            // Nodes are still away or full, or something failed: another look later.
            self.holes.timer = true;
            let sleep = self.shared.env.sleep(RETRY_AFTER);
            self.events.push(Box::pin(async move {
                sleep.await;
                Event::HolesAgain
            }));
        }
    }

    pub(super) fn holes_filled(&mut self, number: u64, asked: &[ShardIndex], filled: Result<Holes, StoreError>) {
        self.holes.filling.remove(&number);
        // Meanwhile its shards may have been freed, or the missing ones found.
        let misses =
            self.shared.index.segment(number).is_some_and(|record| !record.is_cold && !record.holes.is_empty());
        // Other answers say nothing: a host is away, or no device takes what is missing.
        if !misses || filled.as_ref().is_ok_and(|left| left.0.len() < asked.len()) {
            self.shared.losses.has_shards(number);
        } else if matches!(filled, Err(StoreError::Corrupt { .. })) && self.shared.losses.lacks_shards(number) {
            tracing::error!(volume = %self.shared.id, number, "too few shards of a segment remain: its data is lost");
            self.checkpoint_behind_losses();
        }
        if let (Ok(holes), Some(record)) = (filled, self.shared.index.segment(number)) {
            tracing::debug!(volume = %self.shared.id, number, missing = holes.0.len(), "repaired the missing shards of a segment");
            if holes.0.len() < asked.len() {
                self.shared.fill_rate.lock().expect("rate lock").note(self.shared.env.now(), record.sealed.bytes);
            }
            // Others may have been found missing meanwhile.
            let missing = record.holes.into_iter().filter(|hole| !asked.contains(hole) || holes.0.contains(hole));
            self.shared.index.set_holes(number, missing.collect());
        }
        self.fill_next_holes();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_of_a_repair_is_not_that_of_the_one_before() {
        let at = |seconds| Moment(0).after(Duration::from_secs(seconds));
        let mut rate = FillRate::default();
        (0..=10).for_each(|second| rate.note(at(second), 1000));
        assert_eq!([10, 20, 60].map(|second| rate.at(at(second))), [1000, 500, 0]);
        (100..=110).for_each(|second| rate.note(at(second), 70));
        assert_eq!(rate.at(at(110)), 70);
    }
}
