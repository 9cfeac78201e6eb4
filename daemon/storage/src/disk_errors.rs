//! Counts the errors of one disk over the last day. Repair hides them from guests. Pure.

use std::collections::VecDeque;
use std::time::Duration;
use xsan_cluster::report::DiskErrors;
use xsan_env::Moment;
use xsan_node::NodeCounters;

const HOUR: Duration = Duration::from_secs(3600);
const KEPT_FOR: Duration = Duration::from_secs(24 * 3600);

#[derive(Default)]
pub(crate) struct ErrorLog {
    /// The counters at the last observation.
    seen: NodeCounters,
    /// Each begins with an error, and holds those of the following hour.
    hours: VecDeque<(Moment, DiskErrors)>,
}

impl ErrorLog {
    pub(crate) fn observe(&mut self, now: Moment, counters: NodeCounters) {
        let before = std::mem::replace(&mut self.seen, counters);
        let read_errors = counters.read_errors.saturating_sub(before.read_errors);
        let damage_found = counters.corrupt_found.saturating_sub(before.corrupt_found);
        self.hours.retain(|(began, _)| now.since(*began) < KEPT_FOR);
        let new = DiskErrors { read_errors, damage_found, hours: 0 };
        match self.hours.back_mut() {
            _ if new == DiskErrors::default() => {}
            Some((began, errors)) if now.since(*began) < HOUR => *errors = plus(*errors, new),
            _ => self.hours.push_back((now, DiskErrors { hours: 1, ..new })),
        }
    }

    pub(crate) fn last_day(&self) -> DiskErrors {
        self.hours.iter().map(|(_, errors)| *errors).fold(DiskErrors::default(), plus)
    }
}

fn plus(one: DiskErrors, other: DiskErrors) -> DiskErrors {
    DiskErrors {
        read_errors: one.read_errors + other.read_errors,
        damage_found: one.damage_found + other.damage_found,
        hours: one.hours + other.hours,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_count_for_a_day_with_the_hours_in_which_they_grew() {
        let mut log = ErrorLog::default();
        let mut observe = |minutes: u64, read_errors, corrupt_found| {
            let counters = NodeCounters { read_errors, corrupt_found, ..NodeCounters::default() };
            log.observe(Moment(0).after(Duration::from_secs(60 * minutes)), counters);
            let DiskErrors { read_errors, damage_found, hours } = log.last_day();
            (read_errors, damage_found, hours)
        };
        assert_eq!([observe(0, 2, 0), observe(59, 3, 1), observe(100, 3, 1)], [(2, 0, 1), (3, 1, 1), (3, 1, 1)]);
        assert_eq!(
            [observe(120, 3, 2), observe(24 * 60, 3, 2), observe(26 * 60, 3, 2)],
            [(3, 2, 2), (0, 1, 1), (0, 0, 0)]
        );
    }
}
