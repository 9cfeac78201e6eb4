//! When a scheduled snapshot is due, and which ones the retention keeps. No I/O: the caller passes the current time.
//!
//! Snapshots are passed in the order of their creation. Their dates never decide which one is newer
//! (docs/design/metadata.md#the-clusters-time).

use crate::clock::{ClusterTime, FUTURE_MILLIS_MAX, SKEW_MILLIS_MAX};
pub use crate::rule::{Rule, rule_of, rule_of_volume, stored};
use crate::zone::Zone;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use raft_meta::{Name, Snapshot};
use std::collections::BTreeSet;

/// A run is late after this time plus a quarter of its interval.
const LATE_SECONDS: u64 = 120;
const DAY_MILLIS: u64 = 24 * 3600 * 1000;
const WEEK_MILLIS: u64 = 7 * DAY_MILLIS;
/// 1970 began on a Thursday; weeks begin on Mondays.
const MONDAY_MILLIS: u64 = 3 * DAY_MILLIS;

/// The number of the day, the week, the month and the year of a local time.
pub fn periods_of(millis: u64) -> [u64; 4] {
    let at = i64::try_from(millis).ok().and_then(|millis| Timestamp::from_millisecond(millis).ok());
    let date = TimeZone::UTC.to_datetime(at.unwrap_or(Timestamp::MAX));
    let (year, month) = (u64::from(date.year().unsigned_abs()), u64::from(date.month().unsigned_abs()));
    [millis / DAY_MILLIS, millis.saturating_add(MONDAY_MILLIS) / WEEK_MILLIS, year * 12 + month, year]
}

/// The date of the schedule's newest snapshot. Manual snapshots do not count.
fn newest_millis(snapshots: &[Snapshot]) -> Option<u64> {
    snapshots.iter().rfind(|one| one.is_scheduled).map(|one| one.created_millis)
}

/// Milliseconds until the next snapshot is due; 0: now.
pub fn due_in(schedule: &Rule, snapshots: &[Snapshot], now_millis: u64) -> u64 {
    // After a snapshot with a wrong date, one more is taken at once, and the interval starts there.
    let newest = newest_millis(snapshots).filter(|newest| newest.saturating_sub(now_millis) <= FUTURE_MILLIS_MAX);
    newest.map_or(0, |at| at.saturating_add(u64::from(schedule.every_seconds) * 1000).saturating_sub(now_millis))
}

/// For how many seconds the next one is late. A volume that is being opened, and a checkpoint, take their time.
pub fn late_by(schedule: &Rule, snapshots: &[Snapshot], now_millis: u64) -> Option<u64> {
    let due_millis = newest_millis(snapshots)?.saturating_add(u64::from(schedule.every_seconds) * 1000);
    overdue_seconds(due_millis, schedule.every_seconds, now_millis)
}

/// The seconds since `due_millis`, if that is too long for this interval.
pub fn overdue_seconds(due_millis: u64, every_seconds: u32, now_millis: u64) -> Option<u64> {
    let overdue = now_millis.saturating_sub(due_millis) / 1000;
    (overdue > LATE_SECONDS + u64::from(every_seconds) / 4).then_some(overdue)
}

/// The unlocked snapshots that a schedule no longer keeps. Its periods are those of `zone`.
pub fn outdated(zone: &Zone, schedule: &Rule, snapshots: &[Snapshot], time: &ClusterTime) -> Vec<Name> {
    let own = || snapshots.iter().filter(|one| one.is_scheduled);
    let kept = kept_at(time, zone, schedule, &own().map(|one| (one.created_millis, &one.name)).collect::<Vec<_>>());
    let is_outdated = |one: &&Snapshot| !kept.contains(&one.name) && one.locked_until_millis <= time.confirmed_millis;
    own().filter(is_outdated).map(|one| one.name.clone()).collect()
}

/// As [`kept_in_order`], and also the items that runs caused by a jump of a clock would displace. The dates are in UTC.
pub fn kept_at<T: Copy + Ord>(time: &ClusterTime, zone: &Zone, rule: &Rule, oldest_first: &[(u64, T)]) -> BTreeSet<T> {
    let Some(extended) = time.retention(rule) else { return oldest_first.iter().map(|(_, one)| *one).collect() };
    let local = |items: &[(u64, T)]| items.iter().map(|(at, one)| (zone.local(*at), *one)).collect::<Vec<_>>();
    let mut kept = kept_in_order(&extended, local(oldest_first));
    // Below the feature version of timers, only the dates reveal a jump.
    let mut plausible = oldest_first.to_vec();
    plausible.retain(|(at, _)| at.saturating_sub(time.latest_millis) <= SKEW_MILLIS_MAX);
    // `dedup_by` compares each item with the last one that it has retained.
    plausible.dedup_by(|(at, _), (before, _)| before.saturating_sub(*at) > FUTURE_MILLIS_MAX);
    if plausible.len() < oldest_first.len() {
        kept.extend(kept_in_order(&Rule { keep: 0, ..*rule }, local(&plausible)));
        // The correction of a clock causes an early run with a true date.
        plausible.dedup_by(|(at, _), (before, _)| at.saturating_sub(*before) / 1000 < u64::from(rule.every_seconds));
        kept.extend(plausible.iter().rev().take(rule.keep as usize).map(|(_, one)| *one));
    }
    kept
}

/// The items that a schedule keeps: the newest, and the last ones of days, weeks, months and years. The dates only assign items to those periods.
pub fn kept_in_order<T: Copy + Ord>(schedule: &Rule, oldest_first: Vec<(u64, T)>) -> BTreeSet<T> {
    let newest_first = || oldest_first.iter().rev();
    let mut kept: BTreeSet<T> = newest_first().take(schedule.keep as usize).map(|(_, one)| *one).collect();
    for (kind, count) in schedule.counts().into_iter().skip(1).enumerate().filter(|(_, count)| *count > 0) {
        let period_of = |(at, _): &(u64, T)| periods_of(*at)[kind];
        // Where dates run backwards, one of two is wrong. Neither counts, so that a wrong one displaces no true period.
        let pairs = oldest_first.windows(2).map(|pair| [period_of(&pair[0]), period_of(&pair[1])]);
        let doubtful: BTreeSet<u64> = pairs.filter(|[older, newer]| older > newer).flatten().collect();
        let (mut periods, mut previous) = (BTreeSet::new(), None);
        for item in newest_first() {
            let period = period_of(item);
            if !doubtful.contains(&period) {
                periods.insert(period);
            }
            if periods.len() > count as usize {
                break;
            }
            // A period that a wrong clock has repeated counts once, and keeps the last item of each occurrence.
            if previous.replace(period) != Some(period) {
                kept.insert(item.1);
            }
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_utc(schedule: &Rule, snapshots: &[Snapshot], now_millis: u64) -> Vec<Name> {
        super::outdated(&Zone::default(), schedule, snapshots, &ClusterTime::of_clock(now_millis))
    }

    const HOUR: u64 = 3600 * 1000;

    fn made(millis: u64) -> Snapshot {
        let name = format!("s{millis}").parse().expect("a name");
        Snapshot { name, created_millis: millis, locked_until_millis: 0, is_scheduled: true }
    }

    #[test]
    fn the_next_one_is_due_so_long_after_the_last_one() {
        let schedule = Rule { every_seconds: 3600, keep: 1, daily: 0, weekly: 0, ..Rule::default() };
        assert_eq!(due_in(&schedule, &[], HOUR), 0);
        assert_eq!(due_in(&schedule, &[made(HOUR), made(3 * HOUR)], 3 * HOUR + 1000), HOUR - 1000);
        assert_eq!(due_in(&schedule, &[made(HOUR)], 9 * HOUR), 0);
        assert_eq!(due_in(&schedule, &[made(9 * HOUR)], HOUR), 0, "a clock was wrong");
        let by_hand = Snapshot { is_scheduled: false, ..made(9 * HOUR) };
        assert_eq!(due_in(&schedule, &[by_hand], 9 * HOUR), 0);
    }

    /// Sixty days of a snapshot an hour, each time without what is outdated.
    #[test]
    fn the_last_hours_days_and_weeks_are_kept() {
        let schedule = Rule { every_seconds: 3600, keep: 24, daily: 7, weekly: 4, ..Rule::default() };
        let mut snapshots: Vec<Snapshot> = vec![Snapshot { is_scheduled: false, ..made(5) }];
        // A Monday, at midnight.
        let first = 4 * DAY_MILLIS;
        for hour in 0..60 * 24 {
            let now = first + hour * HOUR;
            snapshots.push(made(now));
            let outdated = in_utc(&schedule, &snapshots, now);
            snapshots.retain(|one| !outdated.contains(&one.name));
        }
        let hours: Vec<u64> = snapshots[1..].iter().map(|one| (one.created_millis - first) / HOUR).collect();
        let last = 60 * 24 - 1;
        let days = (0..7).map(|day| last - day * 24);
        // The sixtieth day is a Thursday.
        let weeks = [last, 56 * 24 - 1, 49 * 24 - 1, 42 * 24 - 1];
        let expected: BTreeSet<u64> = (0..24).map(|hour| last - hour).chain(days).chain(weeks).collect();
        assert_eq!(hours, expected.into_iter().collect::<Vec<_>>());
        assert!(!snapshots[0].is_scheduled, "what people made is theirs");
    }

    #[test]
    fn the_last_of_each_month_and_year_is_kept() {
        let rule = Rule { every_seconds: 86_400, keep: 1, monthly: 3, yearly: 2, ..Rule::default() };
        // Day 0 is 1970-01-01, and day 790 is 1972-03-01.
        let kept = kept_in_order(&rule, (0..=790).map(|day| (day * DAY_MILLIS, day)).collect());
        assert_eq!(kept, [729, 760, 789, 790].into());
    }

    #[test]
    fn a_corrected_clock_causes_one_snapshot_and_retention_follows_the_order_of_creation() {
        let schedule = Rule { every_seconds: 3600, keep: 2, daily: 0, weekly: 0, ..Rule::default() };
        let all = [made(HOUR), made(9 * HOUR), made(2 * HOUR), made(3 * HOUR)];
        assert_eq!(due_in(&schedule, &all[..2], 2 * HOUR), 0);
        assert_eq!(due_in(&schedule, &all[..3], 2 * HOUR), HOUR);
        assert_eq!(due_in(&schedule, &all[..3], 2 * HOUR - 5), HOUR + 5, "hosts differ a little");
        assert_eq!(in_utc(&schedule, &all, 3 * HOUR), [made(HOUR).name, made(9 * HOUR).name]);
        assert_eq!(late_by(&schedule, &all, 5 * HOUR), Some(3600));
    }

    #[test]
    fn a_wrong_date_displaces_no_daily_item_and_is_deleted_in_its_turn() {
        let schedule = Rule { every_seconds: 3600, keep: 1, daily: 3, weekly: 0, ..Rule::default() };
        let kept_of =
            |days: &[u64]| kept_in_order(&schedule, days.iter().map(|day| day * DAY_MILLIS).zip(0..).collect());
        for days in [[1, 2, 3, 2], [1, 2, 9, 3], [1, 2, 0, 3]] {
            assert_eq!(kept_of(&days), BTreeSet::from([0, 1, 2, 3]), "{days:?}");
        }
        assert_eq!(kept_of(&[2, 9, 3, 4, 5, 6, 7]), BTreeSet::from([4, 5, 6]));
    }

    #[test]
    fn runs_with_implausible_dates_displace_no_history() {
        let schedule = Rule { every_seconds: 3600, keep: 4, daily: 3, weekly: 2, ..Rule::default() };
        let run = |snapshots: &mut Vec<Snapshot>, clock: u64, now: u64| {
            if due_in(&schedule, snapshots, clock) == 0 {
                snapshots.push(made(clock));
                let time = ClusterTime { latest_millis: now, ..ClusterTime::of_clock(clock) };
                let outdated = outdated(&Zone::default(), &schedule, snapshots, &time);
                snapshots.retain(|one| !outdated.contains(&one.name));
            }
        };
        let (mut history, last) = (Vec::new(), 20_000 * DAY_MILLIS + 12 * HOUR);
        (0..15 * 24).rev().map(|hours| last - hours * HOUR).for_each(|now| run(&mut history, now, now));
        let flapping = |hours: i64| [hours, 0].repeat(10);
        let racing = Vec::from_iter((1..20).map(|step| step * 200));
        for errors in [flapping(1), flapping(-1), flapping(9000), flapping(-9000), racing] {
            let mut snapshots = history.clone();
            for (minute, hours) in (1..).zip(&errors) {
                let now = last + minute * 60_000;
                run(&mut snapshots, now.saturating_add_signed(hours * 3_600_000), now);
                assert!(history.iter().all(|one| snapshots.contains(one)), "{errors:?}, minute {minute}");
                assert!(snapshots.len() <= 4 * history.len(), "{errors:?} keeps too many");
            }
            (1..30 * 24).map(|hours| last + hours * HOUR).for_each(|now| run(&mut snapshots, now, now));
            assert!(snapshots.len() <= 9, "{errors:?} leaves {snapshots:?}");
        }
    }

    #[test]
    fn nothing_is_outdated_while_no_clock_is_confirmed() {
        let schedule = Rule { every_seconds: 3600, keep: 1, daily: 0, weekly: 0, ..Rule::default() };
        let time = ClusterTime { jumps: None, ..ClusterTime::of_clock(9 * HOUR) };
        assert!(outdated(&Zone::default(), &schedule, &[made(HOUR), made(9 * HOUR)], &time).is_empty());
    }

    #[test]
    fn days_end_at_midnight_in_the_time_zone() {
        let schedule = Rule { every_seconds: 3600, keep: 1, daily: 2, weekly: 0, ..Rule::default() };
        let all = [14, 23, 24].map(|hour| made(20_000 * DAY_MILLIS + hour * HOUR));
        assert_eq!(in_utc(&schedule, &all, 0), [all[0].name.clone()]);
        let tokyo = Zone::parse("Asia/Tokyo").expect("a zone");
        assert_eq!(outdated(&tokyo, &schedule, &all, &ClusterTime::of_clock(0)), [all[1].name.clone()]);
    }

    #[test]
    fn one_that_does_not_come_is_late() {
        let schedule = Rule { every_seconds: 3600, keep: 1, daily: 0, weekly: 0, ..Rule::default() };
        assert_eq!(late_by(&schedule, &[made(HOUR)], 2 * HOUR + 60_000), None);
        assert_eq!(late_by(&schedule, &[made(HOUR)], 3 * HOUR), Some(3600));
    }

    #[test]
    fn locked_ones_stay() {
        let schedule = Rule { every_seconds: 3600, keep: 1, daily: 0, weekly: 0, ..Rule::default() };
        let locked = Snapshot { locked_until_millis: 9 * HOUR, ..made(HOUR) };
        let all = [locked, made(2 * HOUR), made(3 * HOUR)];
        assert_eq!(in_utc(&schedule, &all, 3 * HOUR), [made(2 * HOUR).name]);
        assert_eq!(in_utc(&schedule, &all, 9 * HOUR).len(), 2);
    }
}
