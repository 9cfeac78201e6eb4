//! The recent jumps of the cluster's time, and how much more retention keeps because of them (docs/design/metadata.md#the-clusters-time).
//! Pure.

use crate::rule::Rule;
use serde::{Deserialize, Serialize};

const DAY_MILLIS: u64 = 86_400_000;
const GROUPS: usize = 8;

/// Jumps of similar age.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Group {
    /// 0 if the group is unused.
    count: u32,
    /// The running time since the newest one.
    age_millis: u64,
    /// Their total distance; the maximum if one went backwards.
    forward_millis: u64,
}

/// The recent jumps of the cluster's time, newest first. They are merged but never dropped early, so any number fits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Jumps([Group; GROUPS]);

/// The length in milliseconds of the periods that `keep`, `daily` and `weekly` count.
fn periods(rule: &Rule) -> [u64; 5] {
    [u64::from(rule.every_seconds.max(1)) * 1000, DAY_MILLIS, 7 * DAY_MILLIS, 31 * DAY_MILLIS, 366 * DAY_MILLIS]
}

/// For how long a rule keeps anything.
pub(super) fn span_millis(rule: &Rule) -> u64 {
    let spans = rule.counts().into_iter().zip(periods(rule));
    spans.map(|(count, period)| period.saturating_mul(count.into())).max().unwrap_or(0)
}

impl Jumps {
    /// How many there are.
    pub fn count(&self) -> u32 {
        self.0.iter().map(|group| group.count).fold(0, u32::saturating_add)
    }

    pub(super) fn add(&mut self, from_millis: u64, to_millis: u64) {
        let forward_millis = to_millis.checked_sub(from_millis).unwrap_or(u64::MAX);
        let mut groups = vec![Group { count: 1, age_millis: 0, forward_millis }];
        groups.extend(self.0);
        if groups[GROUPS].count > 0 {
            // The older of two merged groups counts for longer, so choose the two whose ages have the smallest ratio.
            let age = |index: usize| u128::from(groups[index].age_millis) + 60_000;
            let index = (0..GROUPS).min_by_key(|index| age(index + 1) * 1000 / age(*index)).unwrap_or(0);
            let older = groups.remove(index + 1);
            let newer = &mut groups[index];
            newer.count = newer.count.saturating_add(older.count);
            newer.forward_millis = newer.forward_millis.saturating_add(older.forward_millis);
        }
        self.0.copy_from_slice(&groups[..GROUPS]);
    }

    pub(super) fn advance(&mut self, millis: u64) {
        for group in self.0.iter_mut().filter(|group| group.count > 0) {
            group.age_millis = group.age_millis.saturating_add(millis);
        }
    }

    pub(super) fn forget_older_than(&mut self, millis: u64) {
        self.0.iter_mut().filter(|group| group.age_millis >= millis).for_each(|group| *group = Group::default());
    }

    /// The rule, with each count increased by what the jumps can have added within the time that this count covers.
    pub(super) fn extend(&self, rule: &Rule) -> Rule {
        let extended = |count: u32, period: u64| {
            let recent = || self.0.iter().filter(|group| group.age_millis < period.saturating_mul(count.into()));
            // A jump causes one run, and can land just before a scheduled time or midnight, which adds another.
            let by_count = recent().map(|group| group.count).fold(0, u32::saturating_add).saturating_mul(2);
            let by_distance = recent().map(|group| group.forward_millis).fold(0, u64::saturating_add).div_ceil(period);
            count.saturating_add(by_count.min(u32::try_from(by_distance).unwrap_or(u32::MAX)))
        };
        let [interval, day, week, month, year] = periods(rule);
        Rule {
            keep: extended(rule.keep, interval),
            daily: extended(rule.daily, day),
            weekly: extended(rule.weekly, week),
            monthly: extended(rule.monthly, month),
            yearly: extended(rule.yearly, year),
            ..*rule
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    fn counts(jumps: &Jumps) -> [u32; 3] {
        let rule = jumps.extend(&Rule { every_seconds: 3600, keep: 24, daily: 7, ..Rule::default() });
        [rule.keep, rule.daily, rule.weekly]
    }

    #[test]
    fn a_jump_extends_each_count_for_the_time_that_it_covers() {
        let mut jumps = Jumps::default();
        jumps.add(HOUR, 0);
        assert_eq!(counts(&jumps), [26, 9, 0]);
        jumps.advance(24 * HOUR);
        assert_eq!(counts(&jumps), [24, 9, 0]);
        jumps.advance(6 * 24 * HOUR);
        assert_eq!(counts(&jumps), [24, 7, 0]);
    }

    #[test]
    fn short_reboots_add_only_what_fits_into_their_total_length() {
        let mut jumps = Jumps::default();
        for _ in 0..20 {
            jumps.advance(HOUR);
            jumps.add(0, HOUR / 12);
        }
        assert_eq!((jumps.count(), counts(&jumps)), (20, [26, 8, 0]));
    }
}
