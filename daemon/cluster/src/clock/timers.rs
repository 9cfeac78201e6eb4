//! Timers carry on a wall clock by elapsed time alone, for a host that has no other clock to compare with (docs/format/clocks.md).
//! Pure. The time between two boots is unknown, and does not count.

use super::Reading;
use raft_meta::{MetaError, MetaState, Record, Table};
use serde::{Deserialize, Serialize};
use xsan_env::Moment;

/// Timers that differ by no more than this follow the same clock.
const SAME_CLOCK_MILLIS: u64 = 1000;
/// Most timers of retention. Each one can keep its own set of snapshots.
pub(super) const RETENTION_TIMERS_MAX: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Timer {
    /// What its clock shows, had it never been set.
    millis: u64,
    ends_millis: u64,
}

/// Starts a timer, or extends the one that follows the same clock.
fn start(timers: &mut Vec<Timer>, millis: u64, ends_millis: u64) {
    match timers.iter_mut().find(|timer| timer.millis.abs_diff(millis) <= SAME_CLOCK_MILLIS) {
        Some(timer) => {
            *timer = Timer { millis: timer.millis.min(millis), ends_millis: timer.ends_millis.max(ends_millis) };
        }
        None => timers.push(Timer { millis, ends_millis }),
    }
}

/// The running timers, oldest first, at one moment of one boot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Timers {
    boot_id: u128,
    nanos: u64,
    /// The latest end of a lock that has had a timer.
    covered_millis: u64,
    locks: Vec<Timer>,
    retention: Vec<Timer>,
}

impl Record for Timers {
    const TABLE: Table = Table::LockTimers;
}

impl Timers {
    /// The stored timers, advanced to `now`. Those of another boot continue from where they were stored.
    pub(super) fn load(view: &MetaState, boot_id: u128, now: Moment) -> Result<Self, MetaError> {
        Ok(view.record::<Self>(None, "")?.unwrap_or_default().at(boot_id, now))
    }

    fn at(mut self, boot_id: u128, now: Moment) -> Self {
        let at = if self.boot_id == boot_id { Moment(self.nanos) } else { now };
        for timers in [&mut self.locks, &mut self.retention] {
            timers.retain_mut(|timer| {
                timer.millis = Reading { millis: timer.millis, at }.millis_at(now);
                timer.millis < timer.ends_millis
            });
        }
        Self { boot_id, nanos: now.0, ..self }
    }

    /// Whether no timer runs.
    pub(super) fn is_empty(&self) -> bool {
        self.locks.is_empty() && self.retention.is_empty()
    }

    /// Whether a lock that ends at this time needs no further timer.
    pub(super) fn covers(&self, until_millis: u64) -> bool {
        until_millis <= self.covered_millis
    }

    /// Measures a lock from `millis` on.
    pub(super) fn start_lock(&mut self, millis: u64, until_millis: u64) {
        self.covered_millis = self.covered_millis.max(until_millis);
        if millis < until_millis {
            start(&mut self.locks, millis, until_millis);
        }
    }

    /// Follows the clock that shows `millis` for as long as schedules keep anything; a span of 0 ends all timers of retention.
    pub(super) fn follow_for_retention(&mut self, millis: u64, span_millis: u64) {
        if span_millis == 0 {
            return self.retention.clear();
        }
        start(&mut self.retention, millis, millis.saturating_add(span_millis));
        if self.retention.len() > RETENTION_TIMERS_MAX {
            // The first one protects the oldest history, and the last ones the history before the latest jump.
            self.retention.remove(1);
        }
    }

    /// Locks that end later have not expired.
    pub(super) fn confirmed_millis(&self) -> u64 {
        self.locks.iter().map(|timer| timer.millis).min().unwrap_or(u64::MAX)
    }

    /// The running time until no timer holds a lock that ends at `until_millis`.
    pub(super) fn millis_until(&self, until_millis: u64) -> u64 {
        let left = |timer: &Timer| timer.ends_millis.min(until_millis).saturating_sub(timer.millis);
        self.locks.iter().map(left).max().unwrap_or(0)
    }

    /// What the timers of retention show.
    pub(super) fn retention_millis(&self) -> impl Iterator<Item = u64> {
        self.retention.iter().map(|timer| timer.millis)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_meta::Transaction;
    use xsan_types::ClusterId;

    const NOW: u64 = 1_800_000_000_000;
    const DAY: u64 = 86_400_000;

    fn day(days: u64) -> Moment {
        Moment(days * DAY * 1_000_000)
    }

    #[test]
    fn a_lock_lasts_for_its_running_time_across_jumps_and_reboots() {
        let mut timers = Timers::default().at(7, day(0));
        timers.start_lock(NOW, NOW + 30 * DAY);
        // The wall clock jumps by a year.
        let mut timers = timers.at(7, day(2));
        timers.start_lock(NOW + 367 * DAY, NOW + 407 * DAY);
        let rebooted = timers.at(7, day(10)).at(8, day(500));
        assert_eq!(rebooted.confirmed_millis(), NOW + 10 * DAY);
        assert_eq!([30, 407].map(|days| rebooted.millis_until(NOW + days * DAY)), [20 * DAY, 32 * DAY]);
        let times = [519, 520, 532].map(|days| rebooted.clone().at(8, day(days)).confirmed_millis());
        assert_eq!(times, [NOW + 29 * DAY, NOW + 395 * DAY, u64::MAX]);
        let ended = rebooted.at(8, day(532));
        assert!(ended.is_empty() && ended.covers(NOW + 407 * DAY), "a slow clock must not start it again");
    }

    #[test]
    fn retention_follows_the_oldest_clock_and_the_newest_ones_for_its_span() {
        let mut timers = Timers::default().at(7, day(0));
        for days in [0, 100, 200, 0, 300] {
            timers.follow_for_retention(NOW + days * DAY, 7 * DAY);
        }
        let shown = |timers: &Timers| timers.retention_millis().map(|at| (at - NOW) / DAY).collect::<Vec<_>>();
        let mut timers = timers.at(7, day(6));
        assert_eq!(shown(&timers), [6, 206, 306]);
        timers.follow_for_retention(NOW + 306 * DAY, 7 * DAY);
        assert_eq!(timers.confirmed_millis(), u64::MAX, "they prolong no lock");
        assert_eq!(shown(&timers.at(7, day(7))), [307]);
    }

    #[test]
    fn timers_have_the_documented_bytes() {
        let (view, mut changes) = (MetaState::new(ClusterId(1), true), Transaction::default());
        let mut timers = Timers::default().at(7, Moment(1));
        timers.start_lock(2, 300);
        timers.follow_for_retention(3, 1);
        changes.put(&view, None, "", &timers);
        let bytes = raft_meta::format::encode_command(&changes.into());
        assert!(bytes.ends_with(b"\x0d\x00\x00\x01\x0b\x07\x01\xac\x02\x01\x02\xac\x02\x01\x03\x04"), "{bytes:x?}");
    }
}
