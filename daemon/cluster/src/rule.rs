//! The rule of a schedule, which the metadata stores in two parts.

use raft_meta::{MetaState, Periods, Schedule, ScheduleId};

/// The interval and the retention of a schedule of any kind.
pub type Rule = xsan_api::SetSchedule;

/// Completes the stored part of a schedule's rule.
pub fn rule_of(view: &MetaState, id: ScheduleId, &Schedule { every_seconds, keep, daily, weekly }: &Schedule) -> Rule {
    let Periods { monthly, yearly } = view.periods(id);
    Rule { every_seconds, keep, daily, weekly, monthly, yearly }
}

/// The rule of a volume's own snapshot schedule.
pub fn rule_of_volume(view: &MetaState, volume: xsan_types::VolumeId) -> Option<Rule> {
    Some(rule_of(view, ScheduleId::Snapshots(volume), view.schedules.get(&volume)?))
}

/// The two parts in which a rule is stored.
pub fn stored(Rule { every_seconds, keep, daily, weekly, monthly, yearly }: Rule) -> (Schedule, Periods) {
    (Schedule { every_seconds, keep, daily, weekly }, Periods { monthly, yearly })
}
