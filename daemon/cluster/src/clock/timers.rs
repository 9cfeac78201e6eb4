//! Timers carry on a wall clock by running time alone, so that a time which no second clock confirms can be checked
//! (docs/format/clocks.md). Pure. The time between two boots is unknown, and does not count.

use super::{ClusterTime, Jumps, SKEW_MILLIS_MAX};
use raft_meta::{MetaState, Record, Table};
use serde::{Deserialize, Serialize};
use xsan_env::Moment;

/// Timers of locks that differ by no more than this follow the same clock.
const SAME_CLOCK_MILLIS: u64 = 1000;
/// The shared timer ends at a multiple of this, so that most of many similar locks need no proposal.
const SHARED_STEP_MILLIS: u64 = 3_600_000;

/// The wall clocks that a host knows at one moment.
pub(super) struct Clocks {
    /// The time by these clocks alone.
    pub(super) median: ClusterTime,
    /// How many there are, including the host's own.
    pub(super) count: usize,
    /// Whether other hosts have clocks, and none is known.
    pub(super) lacks_readings: bool,
}

impl Clocks {
    pub(super) fn new(own: u64, peers: Vec<u64>, expects_readings: bool) -> Self {
        let (count, lacks_readings) = (peers.len() + 1, expects_readings && peers.is_empty());
        Self { median: ClusterTime::of_clocks(own, peers), count, lacks_readings }
    }

    /// Whether the median is right even if one clock is wrong.
    pub(super) fn are_confirmed(&self) -> bool {
        self.count > 1 && self.median.latest_millis - self.median.millis <= SKEW_MILLIS_MAX
    }

    fn shown(&self) -> Followed {
        Followed { millis: self.median.millis, is_confirmed: self.are_confirmed() }
    }
}

/// What a comparison of the timers with the clocks has shown, other than the passing of time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// Two clocks have begun or ceased to agree.
    Confirmation,
    Jump,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Timer {
    /// What its clock shows, had it never been set.
    millis: u64,
    ends_millis: u64,
}

/// What the cluster's time shows unless it has jumped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Followed {
    millis: u64,
    is_confirmed: bool,
}

/// The running timers at one moment of one boot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Timers {
    boot_id: u128,
    nanos: u64,
    /// The latest end of a lock that has had a timer.
    covered_millis: u64,
    /// For locks that one clock has dated. They are never set to a date, because that clock may have been slow.
    locks: Vec<Timer>,
    /// For locks that several clocks have dated. It never shows more than the true time.
    shared: Option<Timer>,
    /// Present while a schedule exists or one of `locks` runs.
    followed: Option<Followed>,
    jumps: Jumps,
}

impl Record for Timers {
    const TABLE: Table = Table::LockTimers;
}

impl Timers {
    /// A record that cannot be decoded counts as absent. Every lock then gets a new timer, instead of lasting forever.
    pub(super) fn stored(view: &MetaState) -> Self {
        view.record(None, "").ok().flatten().unwrap_or_default()
    }

    /// Timers of another boot continue from where they were stored.
    pub(super) fn at(mut self, boot_id: u128, now: Moment) -> Self {
        let at = if self.boot_id == boot_id { Moment(self.nanos) } else { now };
        let elapsed = u64::try_from(now.since(at).as_millis()).unwrap_or(u64::MAX);
        let timers = self.locks.iter_mut().chain(&mut self.shared).map(|timer| &mut timer.millis);
        for millis in timers.chain(self.followed.as_mut().map(|followed| &mut followed.millis)) {
            *millis = millis.saturating_add(elapsed);
        }
        self.jumps.advance(elapsed);
        self.drop_ended();
        Self { boot_id, nanos: now.0, ..self }
    }

    fn drop_ended(&mut self) {
        self.locks.retain(|timer| timer.millis < timer.ends_millis);
        self.shared.take_if(|timer| timer.millis >= timer.ends_millis);
    }

    /// Compares the timers with the clocks. A change must be stored at once.
    pub(super) fn compare(&mut self, clocks: &Clocks) -> Option<Change> {
        if let Some(shared) = self.shared.as_mut().filter(|_| clocks.count > 1) {
            // The true time lies between the two middle clocks.
            shared.millis = shared.millis.clamp(clocks.median.millis, clocks.median.latest_millis);
            self.drop_ended();
        }
        let (before, now) = (self.followed?, clocks.shown());
        let is_true = before.is_confirmed && now.is_confirmed;
        let has_jumped = !is_true && before.millis.abs_diff(now.millis) > SKEW_MILLIS_MAX;
        if is_true {
            // Time that no host has measured, less the possible error of both confirmations.
            let missed = now.millis.saturating_sub(before.millis).saturating_sub(2 * SKEW_MILLIS_MAX);
            self.locks.iter_mut().for_each(|timer| timer.millis = timer.millis.saturating_add(missed));
            self.drop_ended();
        } else if has_jumped {
            self.jumps.add(before.millis, now.millis);
        }
        // Small steps of an unconfirmed time add up until they count as a jump.
        let millis = if has_jumped || now.is_confirmed { now.millis } else { before.millis };
        self.followed = Some(Followed { millis, ..now });
        let confirmation = (before.is_confirmed != now.is_confirmed).then_some(Change::Confirmation);
        has_jumped.then_some(Change::Jump).or(confirmation)
    }

    /// The cluster's time, after [`Self::compare`].
    pub(super) fn time(&self, clocks: &Clocks) -> ClusterTime {
        if clocks.lacks_readings {
            return clocks.median.in_doubt();
        }
        let confirmed_millis = self.of_locks().map(|timer| timer.millis).fold(clocks.median.millis, u64::min);
        ClusterTime { confirmed_millis, jumps: Some(self.jumps), ..clocks.median }
    }

    fn of_locks(&self) -> impl Iterator<Item = &Timer> {
        self.locks.iter().chain(&self.shared)
    }

    /// Whether no timer runs.
    pub(super) fn is_empty(&self) -> bool {
        self.of_locks().next().is_none() && self.followed.is_none()
    }

    /// Whether a lock that ends at this time needs no further timer.
    pub(super) fn covers(&self, until_millis: u64) -> bool {
        until_millis <= self.covered_millis
    }

    /// Measures a lock that starts now, and returns its end.
    pub(super) fn start_lock(&mut self, clocks: &Clocks, for_millis: u64) -> u64 {
        let until_millis = clocks.median.latest_millis.saturating_add(for_millis);
        self.cover(clocks, clocks.median.millis, until_millis);
        until_millis
    }

    /// Measures a lock from `millis` on.
    pub(super) fn cover(&mut self, clocks: &Clocks, millis: u64, until_millis: u64) {
        let mut timer = Timer { millis, ends_millis: until_millis };
        let running = if clocks.count > 1 {
            timer.ends_millis = until_millis.checked_next_multiple_of(SHARED_STEP_MILLIS).unwrap_or(u64::MAX);
            Some(self.shared.get_or_insert(timer))
        } else {
            self.locks.iter_mut().find(|running| running.millis.abs_diff(millis) <= SAME_CLOCK_MILLIS)
        };
        match running {
            Some(running) => {
                running.millis = running.millis.min(millis);
                running.ends_millis = running.ends_millis.max(timer.ends_millis);
            }
            None => self.locks.push(timer),
        }
        self.covered_millis = self.covered_millis.max(timer.ends_millis);
        self.drop_ended();
    }

    /// Follows the cluster's time while that is needed, and remembers its jumps for `span_millis`, the longest retention.
    pub(super) fn follow(&mut self, clocks: &Clocks, span_millis: u64) {
        let is_needed = span_millis > 0 || !self.locks.is_empty();
        self.followed = is_needed.then(|| self.followed.unwrap_or_else(|| clocks.shown()));
        self.jumps.forget_older_than(span_millis);
    }

    /// The running time until no timer holds a lock that ends at `until_millis`.
    pub(super) fn millis_until(&self, clocks: &Clocks, until_millis: u64) -> u64 {
        let left = |timer: &Timer| timer.ends_millis.min(until_millis).saturating_sub(timer.millis);
        // With a second clock, the shared timer waits for that clock and not for running time.
        self.locks.iter().chain(self.shared.iter().filter(|_| clocks.count == 1)).map(left).max().unwrap_or(0)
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

    /// The first clock is the host's own. Each is that many days after `NOW`.
    fn clocks(days: &[u64]) -> Clocks {
        Clocks::new(NOW + days[0] * DAY, days[1..].iter().map(|days| NOW + days * DAY).collect(), false)
    }

    fn confirmed_day(mut timers: Timers, days: &[u64]) -> u64 {
        timers.compare(&clocks(days));
        (timers.time(&clocks(days)).confirmed_millis - NOW) / DAY
    }

    #[test]
    fn a_lock_lasts_for_its_running_time_across_jumps_and_reboots() {
        let mut timers = Timers::default().at(7, day(0));
        timers.start_lock(&clocks(&[0]), 30 * DAY);
        // The wall clock jumps by a year.
        let mut timers = timers.at(7, day(2));
        timers.start_lock(&clocks(&[367]), 40 * DAY);
        let rebooted = timers.at(7, day(10)).at(8, day(500));
        let left = [30, 407].map(|days| rebooted.millis_until(&clocks(&[999]), NOW + days * DAY));
        assert_eq!(left, [20 * DAY, 32 * DAY]);
        let days = [500, 519, 520, 532].map(|days| confirmed_day(rebooted.clone().at(8, day(days)), &[999]));
        assert_eq!(days, [10, 29, 395, 999]);
        let ended = rebooted.at(8, day(532));
        assert!(ended.is_empty() && ended.covers(NOW + 407 * DAY), "a slow clock must not start it again");
    }

    #[test]
    fn an_outage_prolongs_a_lock_only_until_a_second_clock_confirms_the_time() {
        let mut timers = Timers::default().at(7, day(0));
        timers.start_lock(&clocks(&[0, 0]), 30 * DAY);
        let rebooted = timers.at(7, day(10)).at(8, day(0));
        assert_eq!(confirmed_day(rebooted.clone(), &[365]), 10, "the peer was removed");
        assert_eq!(confirmed_day(rebooted.clone(), &[365, 20]), 20);
        assert_eq!(confirmed_day(rebooted, &[40, 40]), 40);
    }

    #[test]
    fn after_hosts_have_joined_an_outage_no_longer_prolongs_the_lock_of_a_single_host() {
        let mut timers = Timers::default().at(7, day(0));
        timers.start_lock(&clocks(&[0]), 30 * DAY);
        timers.follow(&clocks(&[0, 0]), 0);
        let mut timers = timers.at(8, day(0));
        timers.compare(&clocks(&[5, 5]));
        assert_eq!(timers.time(&clocks(&[5, 5])).confirmed_millis, NOW + 5 * DAY - 2 * SKEW_MILLIS_MAX);
    }

    #[test]
    fn an_outage_is_no_jump_if_several_clocks_confirm_the_time_before_and_after() {
        let mut timers = Timers::default().at(7, day(0));
        timers.follow(&clocks(&[0, 0]), 30 * DAY);
        let mut timers = timers.at(8, day(0));
        let changes = [&[365, 5, 5][..], &[365], &[365]].map(|days| timers.compare(&clocks(days)));
        assert_eq!(changes, [None, Some(Change::Jump), None]);
        assert_eq!(timers.jumps.count(), 1);
    }

    #[test]
    fn timers_have_the_documented_bytes() {
        let (view, mut changes) = (MetaState::new(ClusterId(1), true), Transaction::default());
        let mut timers = Timers {
            boot_id: 7,
            nanos: 1,
            covered_millis: 300,
            locks: vec![Timer { millis: 2, ends_millis: 300 }],
            shared: Some(Timer { millis: 3, ends_millis: 4 }),
            followed: Some(Followed { millis: 5, is_confirmed: true }),
            jumps: Jumps::default(),
        };
        timers.jumps.add(0, 9);
        timers.jumps.advance(6);
        changes.put(&view, None, "", &timers);
        let bytes = raft_meta::format::encode_command(&changes.into());
        let record = b"\x0d\x00\x00\x01\x26\x07\x01\xac\x02\x01\x02\xac\x02\x01\x03\x04\x01\x05\x01\x01\x06\x09";
        assert!(bytes.ends_with(&[&record[..], &[0; 21]].concat()), "{bytes:x?}");
    }
}
