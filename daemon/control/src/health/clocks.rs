//! Hosts whose wall clocks differ from the others, and what an unconfirmed time means for retention
//! (docs/design/metadata.md#the-clusters-time).

use super::Seen;
use raft_meta::MetaState;
use xsan_api::text::{counted, in_words};
use xsan_api::{HealthCode, Problem};
use xsan_cluster::clock::{ClusterTime, schedule_rules};
use xsan_cluster::schedule::Rule;

pub(super) fn skews(seen: &Seen<'_>) -> impl Iterator<Item = Problem> {
    seen.reports().filter_map(|(name, report)| {
        let skew = report.clock_skew_millis?;
        let (amount, direction) = (in_words(skew.unsigned_abs() / 1000), if skew > 0 { "ahead of" } else { "behind" });
        let message = format!("the clock of node {name} is {amount} {direction} the other hosts");
        let advice = format!(
            "check the time on {name} with `timedatectl`, and synchronize all hosts with NTP; see docs/operate/clocks.md"
        );
        Some(HealthCode::CLOCK_SKEW.problem(name, message, advice))
    })
}

/// Reports that schedules keep more than their settings say, which can fill a pool.
pub fn retention(view: &MetaState, time: &ClusterTime) -> Option<Problem> {
    let rule = schedule_rules(view).next()?;
    if time.retention(&rule).is_none() {
        let message =
            "schedules delete no old snapshots or backups, because no other host has confirmed this host's clock";
        let advice = "bring another host online, or remove each host that will not return with \
                      `xsan node remove NAME`; see docs/operate/clocks.md";
        return Some(HealthCode::RETENTION_PAUSED.problem("cluster", message, advice));
    }
    // A short reboot of a single host adds one, which is not worth a message.
    let is_extended = |rule: &Rule| {
        time.retention(rule).is_some_and(|to| to.counts().into_iter().zip(rule.counts()).any(|(to, set)| to - set > 1))
    };
    let count = schedule_rules(view).filter(is_extended).count();
    (count > 0).then(|| {
        let message = format!(
            "the retention of {} is extended, because a clock was set or a host was off while no second clock \
             confirmed the time",
            counted(count, "schedule")
        );
        let advice = "check the time with `timedatectl`; the additional snapshots and backups are deleted \
                      automatically; see docs/operate/clocks.md";
        HealthCode::RETENTION_EXTENDED.problem("cluster", message, advice)
    })
}
