//! What one wrong clock does to the cluster's time, and to locks and retention in random histories.

use super::timers::{Clocks, Timers};
use super::{ClusterTime, FUTURE_MILLIS_MAX, Jumps, SKEW_MILLIS_MAX, jumps};
use crate::schedule::{Rule, due_in, outdated};
use crate::zone::Zone;
use raft_meta::{Name, Snapshot};
use std::collections::BTreeMap;
use xsan_env::Moment;
use xsan_types::Random;

const NOW: u64 = 1_800_000_000_000;
const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const RULE: Rule = Rule { every_seconds: 4 * 3600, keep: 3, daily: 3, weekly: 0, monthly: 0, yearly: 0 };
const INTERVAL: u64 = RULE.every_seconds as u64 * 1000;

struct Peer {
    is_online: bool,
    /// How far its clock was ahead when it was last read.
    reading: Option<i64>,
}

/// A host with up to three peers.
#[derive(Default)]
struct History {
    seed: u64,
    /// Runs are due at multiples of the interval, as those of backups are.
    is_on_grid: bool,
    true_millis: u64,
    boot_id: u128,
    uptime_millis: u64,
    /// The host whose clock is wrong; 0 is the one that decides.
    wrong: u64,
    error_millis: i64,
    peers: BTreeMap<u64, Peer>,
    stored: Timers,
    snapshots: Vec<Snapshot>,
    /// When each snapshot was truly created, and for how long it must be kept.
    promises: BTreeMap<Name, (u64, u64)>,
    /// The recorded and the true end of each lock, and whether several clocks have dated it.
    locks: Vec<(u64, u64, bool)>,
    /// Whether the shared timer has saved a lock after the last peer was removed, and the jumps a snapshot.
    has_saved: [bool; 2],
}

impl History {
    fn error_of(&self, host: u64) -> i64 {
        if host == self.wrong { self.error_millis } else { 0 }
    }

    /// As `Member::compared`.
    fn compared(&mut self) -> (Timers, Clocks, bool) {
        let errors = [0, 1, 2, 3].map(|host| self.error_of(host));
        for (host, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.is_online) {
            peer.reading = Some(errors[*host as usize]);
        }
        let clock = |error| self.true_millis.saturating_add_signed(error);
        let readings = self.peers.values().filter_map(|peer| peer.reading).map(clock).collect();
        let clocks = Clocks::new(clock(errors[0]), readings, !self.peers.is_empty());
        let mut timers = self.stored.clone().at(self.boot_id, Moment(self.uptime_millis * 1_000_000));
        let is_urgent = timers.compare(&clocks).is_some();
        (timers, clocks, is_urgent)
    }

    /// Does what the daemon does at one moment, and checks the guarantees.
    fn act(&mut self, is_store_due: bool) -> ClusterTime {
        let (mut timers, clocks, is_urgent) = self.compared();
        let time = timers.time(&clocks);
        for (until, true_until, is_shared) in &self.locks {
            let has_ended = *until <= time.confirmed_millis;
            assert!(!has_ended || *true_until <= self.true_millis, "seed {}: a lock has ended early", self.seed);
            let is_at_risk = *until <= time.millis && self.true_millis < *true_until;
            self.has_saved[0] |= is_at_risk && *is_shared && self.peers.is_empty();
        }
        let period = |millis: u64| millis / INTERVAL;
        let is_past_grid = self.snapshots.last().is_some_and(|last| period(last.created_millis) < period(time.millis));
        let is_run_due = due_in(&RULE, &self.snapshots, time.millis) == 0 || (self.is_on_grid && is_past_grid);
        if is_run_due {
            self.run_schedule(&time);
        }
        if is_store_due || (is_run_due && is_urgent) {
            timers.follow(&clocks, jumps::span_millis(&RULE));
            self.stored = timers;
        }
        time
    }

    fn run_schedule(&mut self, time: &ClusterTime) {
        if let Some(last) = self.snapshots.last().filter(|last| last.created_millis / DAY != time.millis / DAY) {
            self.promises.get_mut(&last.name).expect("a promise").1 = u64::from(RULE.daily - 1) * DAY;
        }
        let name: Name = format!("s{}", self.promises.len()).parse().expect("a name");
        // A run on a grid can be late, and the next one is not.
        let intervals = u64::from(RULE.keep - u32::from(self.is_on_grid));
        self.promises.insert(name.clone(), (self.true_millis, intervals * INTERVAL));
        self.snapshots.push(Snapshot { name, created_millis: time.millis, locked_until_millis: 0, is_scheduled: true });
        let is_early = |name: &Name| self.true_millis < self.promises[name].0 + self.promises[name].1;
        let unaware = ClusterTime { jumps: time.jumps.map(|_| Jumps::default()), ..*time };
        self.has_saved[1] |= outdated(&Zone::default(), &RULE, &self.snapshots, &unaware).iter().any(is_early);
        for name in outdated(&Zone::default(), &RULE, &self.snapshots, time) {
            assert!(!is_early(&name), "seed {}: {name} was deleted early", self.seed);
            self.snapshots.retain(|one| one.name != name);
        }
    }

    fn run(&mut self, steps: u64, step_millis: u64) {
        for _ in 0..steps {
            self.true_millis += step_millis;
            self.uptime_millis += step_millis;
            self.act(step_millis >= 10 * MINUTE);
        }
    }

    fn lock(&mut self, for_millis: u64) {
        let (mut timers, clocks, _) = self.compared();
        if !clocks.lacks_readings && clocks.median.latest_millis - clocks.median.millis <= FUTURE_MILLIS_MAX {
            self.locks.push((timers.start_lock(&clocks, for_millis), self.true_millis + for_millis, clocks.count > 1));
            self.stored = timers;
        }
    }

    fn restart(&mut self) {
        self.peers.values_mut().for_each(|peer| peer.reading = None);
    }

    fn step(&mut self, below: &mut impl FnMut(u64) -> u64) {
        let peer = 1 + below(3);
        match below(16) {
            0..=4 => {
                let minutes: u64 = [0, 10, 600, 6000, 500_000][below(5) as usize];
                self.error_millis = (below(2 * minutes + 1).cast_signed() - minutes.cast_signed()) * 60_000;
            }
            5 => self.restart(),
            6 => {
                self.restart();
                (self.boot_id, self.uptime_millis) = (self.boot_id + 1, 0);
                self.true_millis += [MINUTE, HOUR, DAY][below(3) as usize] * below(10);
            }
            7 => _ = self.peers.insert(peer, Peer { is_online: true, reading: None }),
            8 => _ = self.peers.remove(&peer),
            9 => self.peers.retain(|_, peer| peer.is_online),
            10 => self.peers.values_mut().for_each(|peer| peer.is_online = below(3) == 0),
            11 => self.lock((1 + below(100)) * HOUR),
            12 | 13 => self.run(below(10), MINUTE),
            _ => self.run(below(16), HOUR),
        }
        self.act(false);
    }
}

#[test]
fn one_wrong_clock_deletes_and_unlocks_nothing_early_and_its_effects_end() {
    let mut saved = Vec::new();
    for seed in 0..128_u64 {
        let mut random = Random::hashed(seed);
        let mut below = |limit: u64| random.below(limit);
        let mut history =
            History { seed, true_millis: NOW, wrong: seed % 2, is_on_grid: seed % 4 > 1, ..History::default() };
        history.act(true);
        (0..100).for_each(|_| history.step(&mut below));

        // A lock that a fast clock has dated lasts until that date.
        history.error_millis = 0;
        history.peers.retain(|_, peer| peer.is_online);
        history.run(1, 400 * DAY);
        history.run(8, DAY);
        let time = history.act(true);
        assert!(history.locks.iter().all(|(until, ..)| *until <= time.confirmed_millis), "seed {seed}: a lock stays");
        assert_eq!(history.snapshots.len(), 3, "seed {seed}: {:?}", history.snapshots);
        saved.push(history.has_saved);
    }
    let counts = [0, 1].map(|kind| saved.iter().filter(|saved| saved[kind]).count());
    assert!(counts.iter().all(|count| *count >= 10), "too few histories put data at risk: {counts:?}");
}

#[test]
fn jumps_to_just_before_scheduled_times_displace_no_backup() {
    let mut history = History { true_millis: NOW, is_on_grid: true, ..History::default() };
    history.run(12, HOUR);
    for jump in 1..4 {
        let target = (history.true_millis + jump * 2 * INTERVAL).next_multiple_of(INTERVAL) - MINUTE;
        history.error_millis = (target - history.true_millis).cast_signed();
        history.act(false);
        history.run(2, MINUTE);
    }
    assert!(history.has_saved[1]);
}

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
