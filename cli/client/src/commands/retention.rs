//! The retention options that schedules and `xsan backup prune` share, and the warnings about a change.

use super::arguments::count;
use super::output;
use clap::Args;
use xsan_api::text::exact_duration;
use xsan_api::{ChangeSchedule, CommandLine, RETENTION_KINDS, SetSchedule};

/// The options besides `--keep`.
#[derive(Clone, Copy, Debug, Args)]
pub struct Periods {
    /// Also keep the last one of each day, for this many days.
    #[arg(long, value_parser = count::<u32>, value_name = "COUNT")]
    pub daily: Option<u32>,
    /// Also keep the last one of each week, for this many weeks.
    #[arg(long, value_parser = count::<u32>, value_name = "COUNT")]
    pub weekly: Option<u32>,
    /// Also keep the last one of each month, for this many months.
    #[arg(long, value_parser = count::<u32>, value_name = "COUNT")]
    pub monthly: Option<u32>,
    /// Also keep the last one of each year, for this many years.
    #[arg(long, value_parser = count::<u32>, value_name = "COUNT")]
    pub yearly: Option<u32>,
}

impl Periods {
    pub fn with(self, every_seconds: Option<u32>, keep: Option<u32>, time_zone: Option<String>) -> ChangeSchedule {
        let Self { daily, weekly, monthly, yearly } = self;
        ChangeSchedule { every_seconds, keep, daily, weekly, monthly, yearly, time_zone }
    }
}

/// How `new` keeps less than `old`. A schedule with `keep` 0 deletes nothing.
fn reductions(old: SetSchedule, new: SetSchedule) -> Vec<String> {
    match (old.keep, new.keep) {
        (_, 0) => return Vec::new(),
        (0, _) => return vec!["all were kept until now".to_owned()],
        _ => {}
    }
    let lower =
        RETENTION_KINDS.into_iter().zip(old.counts().into_iter().zip(new.counts())).filter(|(_, (old, new))| new < old);
    let mut found: Vec<String> = lower.map(|(kind, (old, new))| format!("{new} {kind} instead of {old}")).collect();
    let [before, after] = [old, new].map(|rule| u64::from(rule.keep) * u64::from(rule.every_seconds));
    if new.every_seconds < old.every_seconds && after < before {
        found.push(format!("the newest cover {} instead of {}", exact_duration(after), exact_duration(before)));
    }
    found
}

/// Warns if a schedule now deletes `items` that it would have kept. `command` changes that schedule.
pub(super) fn warn_of_change(
    items: &str,
    command: &CommandLine,
    [old, new]: [SetSchedule; 2],
    [old_zone, new_zone]: [Option<&str>; 2],
) {
    let (SetSchedule { every_seconds, keep, daily, weekly, monthly, yearly }, reductions) =
        (old, reductions(old, new).join(", "));
    if !reductions.is_empty() {
        let every = exact_duration(every_seconds.into()).replace(' ', "");
        let options = match keep {
            0 => "--keep-all".to_owned(),
            _ => format!("--every {every} --keep {keep} --daily {daily} --weekly {weekly}"),
        };
        let longer = [("monthly", monthly), ("yearly", yearly)].into_iter().filter(|(_, count)| *count > 0);
        let options = longer.fold(options, |all, (option, count)| format!("{all} --{option} {count}"));
        output::warning!(
            "from its next run on, the schedule deletes {items} that it would have kept ({reductions}); to undo this, \
             run `{command} {options}`"
        );
    }
    // Another item is then the last of its day or week.
    if old_zone != new_zone && old.counts()[1..].iter().any(|count| *count > 0) {
        output::warning!(
            "days and weeks now end at another time, so the next run may delete some daily and weekly {items}; to \
             undo this, run `{command} --time-zone {}`",
            old_zone.unwrap_or("UTC")
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_change_that_keeps_less_is_named() {
        let old = SetSchedule { every_seconds: 3600, keep: 24, daily: 7, ..SetSchedule::default() };
        let all = SetSchedule { keep: 0, daily: 0, ..old };
        assert_eq!(reductions(old, SetSchedule { daily: 2, weekly: 4, ..old }), ["2 daily instead of 7"]);
        assert_eq!(
            reductions(old, SetSchedule { every_seconds: 1800, ..old }),
            ["the newest cover 12 h instead of 1 d"]
        );
        assert_eq!(reductions(all, old), ["all were kept until now"]);
        for new in [old, all, SetSchedule { every_seconds: 1800, keep: 48, ..old }] {
            assert!(reductions(old, new).is_empty(), "{new:?}");
        }
    }
}
