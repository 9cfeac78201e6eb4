//! The cluster's time (RFC 0068): a date has passed when the clocks of most hosts have passed it.

use crate::error::ClusterError;
use crate::member::Member;
use raft_meta::format::CLOCKS_SINCE;
use raft_meta::{MetaState, NodeState, Record, Table, Transaction};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::ErrorKind;

/// Health reports a clock that differs by more.
const SKEW_MILLIS_MAX: u64 = 10_000;

/// How often, and how many times, a host that has just started looks for the clock of a peer before it refuses a lock.
const READING_EVERY: Duration = Duration::from_millis(250);
const READING_TRIES: u32 = 40;

/// A recorded time that is further in the future came from a wrong clock.
pub const FUTURE_MILLIS_MAX: u64 = 300_000;

/// Returns the cluster's time.
pub type Clock = Arc<dyn Fn() -> ClusterTime + Send + Sync>;

/// The present, in milliseconds since 1970. If three or more clocks are known, one wrong clock affects none of the fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterTime {
    /// The median of the known clocks; of two middle ones, the earlier. Dates and schedules use it.
    pub millis: u64,
    /// The later of two middle clocks. Locks start, and API tokens expire, by this time.
    pub latest_millis: u64,
    /// Locks that end by this time have expired. It is earlier than `millis` if only this host's wall clock supports that.
    pub confirmed_millis: u64,
}

impl ClusterTime {
    /// The time by this host's clock and those of the other hosts.
    #[must_use]
    pub fn of_clocks(own: u64, mut clocks: Vec<u64>) -> Self {
        clocks.push(own);
        clocks.sort_unstable();
        let (millis, latest_millis) = (clocks[(clocks.len() - 1) / 2], clocks[clocks.len() / 2]);
        Self { millis, latest_millis, confirmed_millis: millis }
    }

    /// The time by a single clock.
    #[must_use]
    pub fn of_clock(millis: u64) -> Self {
        Self::of_clocks(millis, Vec::new())
    }

    /// How far `clock` is ahead of the others, or behind if negative; `None` if the difference is harmless. If two middle clocks
    /// disagree, both are skewed, because nothing shows which one is right.
    #[must_use]
    pub fn skew_millis(&self, clock: u64) -> Option<i64> {
        let (ahead, behind) = (clock.saturating_sub(self.millis), self.latest_millis.saturating_sub(clock));
        let skew = i64::try_from(ahead.max(behind)).unwrap_or(i64::MAX);
        (ahead.max(behind) > SKEW_MILLIS_MAX).then_some(if ahead > behind { skew } else { -skew })
    }
}

/// A wall clock as it was at one moment of this host's monotonic clock. Later jumps of any wall clock do not affect it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reading {
    pub(crate) millis: u64,
    pub(crate) at: Moment,
}

impl Reading {
    /// What that clock shows at `now`, unless it has been set since.
    pub(crate) fn millis_at(self, now: Moment) -> u64 {
        self.millis.saturating_add(u64::try_from(now.since(self.at).as_millis()).unwrap_or(u64::MAX))
    }
}

/// Measures a lock on the monotonic clock of a host that has no other wall clock to compare with (docs/format/clocks.md).
#[derive(Debug, Serialize, Deserialize)]
struct LockTimer {
    boot_id: u128,
    started_millis: u64,
    started_nanos: u64,
    ends_nanos: u64,
}

impl Record for LockTimer {
    const TABLE: Table = Table::LockTimers;
}

impl LockTimer {
    /// The time by the clock that started the lock; `None` if the timer has ended, or belongs to another boot.
    fn millis_at(&self, boot_id: u128, now: Moment) -> Option<u64> {
        let start = Reading { millis: self.started_millis, at: Moment(self.started_nanos) };
        (self.boot_id == boot_id && now.0 < self.ends_nanos).then(|| start.millis_at(now))
    }

    /// Stores the timer, and deletes those that no longer run. Locks between which the wall clock was not set share a record.
    fn store(&self, view: &MetaState, changes: &mut Transaction) {
        let name = (self.started_millis.wrapping_sub(self.started_nanos / 1_000_000) / 1000).to_string();
        let mut is_covered = false;
        for (other, timer) in view.records::<Self>(None) {
            match timer.ok().filter(|timer| timer.millis_at(self.boot_id, Moment(self.started_nanos)).is_some()) {
                Some(timer) => is_covered |= other == name && timer.ends_nanos >= self.ends_nanos,
                None if other != name => changes.delete::<Self>(view, None, other),
                None => {}
            }
        }
        if !is_covered {
            changes.put(view, None, &name, self);
        }
    }
}

/// The earliest time that a running timer shows.
fn timed_millis(view: &MetaState, boot_id: u128, now: Moment) -> Option<u64> {
    view.records::<LockTimer>(None).filter_map(|(_, timer)| timer.ok()?.millis_at(boot_id, now)).min()
}

impl Member {
    /// The cluster's time. It uses the readings that link probes have brought, and sends no message.
    #[must_use]
    pub fn time(&self) -> ClusterTime {
        let (view, now) = (self.view(), self.env.now());
        let time = ClusterTime::of_clocks(self.env.wall_millis(), self.peers.clocks(now));
        let limit = match self.has_peers(&view) {
            true => self.lacks_readings(&view).then_some(0),
            false => timed_millis(&view, self.env.boot_id(), now),
        };
        ClusterTime { confirmed_millis: time.millis.min(limit.unwrap_or(u64::MAX)), ..time }
    }

    /// Whether other hosts have clocks, and none is known. Below that version, they may never report one.
    fn lacks_readings(&self, view: &MetaState) -> bool {
        view.version() >= CLOCKS_SINCE && self.has_peers(view) && self.peers.clocks(self.env.now()).is_empty()
    }

    fn has_peers(&self, view: &MetaState) -> bool {
        let is_member = |state| !matches!(state, NodeState::Joining | NodeState::Removed);
        self.own().is_some() && view.nodes.values().any(|node| is_member(node.state) && !self.is(node.id))
    }

    /// Returns the end of a lock that starts now. A host without peers also starts a timer for the lock.
    ///
    /// # Errors
    /// No clock of a peer is known, or the timer cannot be stored.
    pub async fn start_lock(&self, for_millis: u64) -> Result<u64, ClusterError> {
        let mut tries = 0;
        while self.lacks_readings(&self.view()) {
            tries += 1;
            if tries > READING_TRIES {
                return Err(ClusterError::Refused {
                    kind: ErrorKind::Unavailable,
                    message: "cannot lock a snapshot, because no other host has confirmed this host's clock".into(),
                    next_step: "see `xsan health`, and try again when another host is online".into(),
                });
            }
            self.env.sleep(READING_EVERY).await;
        }
        let (view, now, started_millis) = (self.view(), self.env.now(), self.time().latest_millis);
        if !self.has_peers(&view) {
            let ends_nanos = now.after(Duration::from_millis(for_millis)).0;
            let timer = LockTimer { boot_id: self.env.boot_id(), started_millis, started_nanos: now.0, ends_nanos };
            let store = |view: &MetaState, changes: &mut Transaction| {
                timer.store(view, changes);
                Ok(())
            };
            self.transact(store).await?;
        }
        Ok(started_millis.saturating_add(for_millis))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_types::ClusterId;

    const NOW: u64 = 1_800_000_000_000;
    const DAY: u64 = 86_400_000;

    #[test]
    fn one_wrong_clock_does_not_change_the_time_and_only_it_is_skewed() {
        for wrong in [0, NOW - DAY, NOW + DAY, u64::MAX] {
            for right in 2..6 {
                let time = ClusterTime::of_clocks(wrong, vec![NOW; right]);
                assert_eq!(time, ClusterTime::of_clock(NOW));
                assert_eq!(time.skew_millis(wrong).map(i64::is_positive), Some(wrong > NOW));
                assert_eq!(time.skew_millis(NOW + SKEW_MILLIS_MAX), None);
            }
        }
    }

    #[test]
    fn of_two_clocks_the_later_starts_a_lock_and_the_earlier_ends_it() {
        let time = ClusterTime::of_clocks(NOW + DAY, vec![NOW]);
        assert_eq!((time.latest_millis, time.confirmed_millis), (NOW + DAY, NOW));
        assert_eq!([NOW, NOW + DAY].map(|clock| time.skew_millis(clock)), [Some(-86_400_000), Some(86_400_000)]);
    }

    #[test]
    fn a_timer_shows_the_time_of_its_lock_until_the_lock_ends_or_the_host_reboots() {
        let at = |days: u64| Moment(days * DAY * 1_000_000);
        let mut state = MetaState::new(ClusterId(1), true);
        let mut lock = |day: u64, started_millis: u64, days: u64| {
            let timer =
                LockTimer { boot_id: 7, started_millis, started_nanos: at(day).0, ends_nanos: at(day + days).0 };
            let mut changes = Transaction::default();
            timer.store(&state, &mut changes);
            state.apply(&changes.into()).expect("applied");
            state.clone()
        };
        lock(0, NOW, 30);
        lock(1, NOW + DAY, 1);
        // The wall clock jumps by a year.
        let view = lock(2, NOW + 367 * DAY, 40);
        let times = [29, 30, 42].map(|day| timed_millis(&view, 7, at(day)));
        assert_eq!(times, [Some(NOW + 29 * DAY), Some(NOW + 395 * DAY), None]);
        assert_eq!(timed_millis(&view, 8, at(3)), None);
        assert_eq!(lock(50, NOW, 1).records::<LockTimer>(None).count(), 1, "ended timers are deleted");
    }

    #[test]
    fn a_timer_has_the_documented_bytes() {
        let (view, mut changes) = (MetaState::new(ClusterId(1), true), Transaction::default());
        LockTimer { boot_id: 7, started_millis: 2000, started_nanos: 1, ends_nanos: 300 }.store(&view, &mut changes);
        let bytes = raft_meta::format::encode_command(&changes.into());
        assert!(bytes.ends_with(b"\x01\x00\x0d\x012\x00\x01\x06\x07\xd0\x0f\x01\xac\x02"), "{bytes:x?}");
    }
}
