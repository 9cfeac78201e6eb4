//! How quickly pools fill. The leader keeps a week of samples in memory. A new leader starts without them, and reports the
//! period that it has measured.

use crate::capacity::PoolCapacity;
use crate::redundancy::Known;
use crate::report::Growth;
use raft_meta::MetaState;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use xsan_env::{Moment, Mutex};
use xsan_types::PoolId;

/// How long samples are kept.
const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
/// The interval between samples. Growth over a shorter time is not reported.
const STEP: Duration = Duration::from_secs(600);
/// A process that has taken no sample for so long is no longer the leader.
const RECENT: Duration = Duration::from_secs(60);

/// The samples of each pool's usage.
#[derive(Default)]
pub struct Growths(Mutex<BTreeMap<PoolId, VecDeque<(Moment, u64)>>>);

impl Growths {
    /// Samples the pools whose usage is completely known.
    pub fn look(&self, now: Moment, view: &MetaState, known: &Known<'_>) {
        self.0.lock().retain(|pool, _| view.pools.contains_key(pool));
        for pool in view.pools.values() {
            let space = PoolCapacity::of(view, known, pool);
            if space.all_answer && space.volumes.is_some() {
                self.note(now, pool.id, space.taken_bytes());
            }
        }
    }

    /// Repeats the recent samples, because no report has changed since.
    pub fn repeat(&self, now: Moment) {
        let last: Vec<_> = self.0.lock().iter().filter_map(|(pool, samples)| Some((*pool, *samples.back()?))).collect();
        for (pool, (_, taken)) in last.into_iter().filter(|(_, (at, _))| now.since(*at) < RECENT) {
            self.note(now, pool, taken);
        }
    }

    fn note(&self, now: Moment, pool: PoolId, taken: u64) {
        let mut known = self.0.lock();
        let samples = known.entry(pool).or_default();
        // The newest one is replaced until it is far enough from the one before it.
        if let [.., (before, _), (last, _)] = *samples.make_contiguous()
            && last.since(before) < STEP
        {
            samples.pop_back();
        }
        samples.push_back((now, taken));
        while samples.front().is_some_and(|(at, _)| now.since(*at) > WEEK) {
            samples.pop_front();
        }
    }

    /// The pools that grow, if this process still takes samples.
    pub fn reported(&self, now: Moment) -> BTreeMap<PoolId, Growth> {
        let growth = |samples: &VecDeque<(Moment, u64)>| {
            let ((first, before), (last, taken)) = (samples.front()?, samples.back()?);
            let (bytes, time) = (taken.saturating_sub(*before), last.since(*first));
            let counts = bytes > 0 && time >= STEP && now.since(*last) < RECENT;
            counts.then_some(Growth { bytes, seconds: time.as_secs() })
        };
        self.0.lock().iter().filter_map(|(pool, samples)| Some((*pool, growth(samples)?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POOL: PoolId = PoolId(1);
    const HOUR: u64 = 3600;

    fn at(seconds: u64) -> Moment {
        Moment(0).after(Duration::from_secs(seconds))
    }

    /// Looked at every 10 s up to `until`, with what was taken then.
    fn looked(until: u64, taken: impl Fn(u64) -> u64) -> Option<Growth> {
        let growths = Growths::default();
        (0..=until).step_by(10).for_each(|second| growths.note(at(second), POOL, taken(second)));
        assert!(growths.0.lock()[&POOL].len() <= 1010, "memory is bounded");
        assert_eq!(growths.reported(at(until + 100)), BTreeMap::new(), "it leads no more");
        growths.reported(at(until)).get(&POOL).copied()
    }

    #[test]
    fn growth_is_told_with_the_time_over_which_it_was_measured() {
        assert_eq!(looked(300, |second| second), None, "too short to say anything");
        assert_eq!(looked(3 * HOUR, |second| second * 5), Some(Growth { bytes: 15 * HOUR, seconds: 3 * HOUR }));
        assert_eq!(looked(3 * HOUR, |_| 7), None, "it does not grow");
        assert_eq!(looked(3 * HOUR, |second| 9 * HOUR - second), None, "it shrinks");
    }

    #[test]
    fn only_the_last_week_counts() {
        let growth =
            looked(20 * 24 * HOUR, |second| if second < 10 * 24 * HOUR { 0 } else { second }).expect("it grows");
        assert!(growth.seconds <= 7 * 24 * HOUR && growth.seconds > 7 * 24 * HOUR - 1200, "{growth:?}");
        assert_eq!(growth.bytes, growth.seconds);
        assert_eq!(growth.seconds_for(growth.bytes * 2), growth.seconds * 2);
    }
}
