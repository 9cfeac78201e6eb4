//! Schedules for all guests (docs/design/guest-backups.md#all-guests): which guests an attempt stores, and what users see of them.

use super::{due_millis, skip_reason};
use raft_meta::{BackupSchedule, BackupSuccess, MetaState};
use std::collections::BTreeSet;
use xsan_api::text::{counted, names};
use xsan_api::{BackupScheduleInfo, HealthCode, Problem, ScheduledGuestInfo, Severity, command};
use xsan_cluster::backup_tasks::GuestRun;
use xsan_cluster::maps::node_name;
use xsan_types::VolumeId;

/// How many guests a message describes.
const DESCRIBED: usize = 3;

/// The schedule as if it had only this guest.
pub fn alone(schedule: &BackupSchedule, guest: &GuestRun) -> BackupSchedule {
    let mut alone = schedule.clone();
    alone.settings.volumes.clone_from(&guest.volumes);
    alone.success = guest.success.map(|attempt| BackupSuccess { attempt, seconds: 0, sent_bytes: 0 });
    alone
}

/// Whether the attempt that started at `now_millis` must store a guest. The retry of another guest must not displace its history.
pub fn is_due(view: &MetaState, schedule: &BackupSchedule, guest: &GuestRun, now_millis: u64) -> bool {
    guest.is_deferred
        || guest.failures > 0
        || guest.success.is_none_or(|success| success.number < schedule.requested)
        || due_millis(view, &alone(schedule, guest), now_millis) <= now_millis
}

/// Separates the volumes of a guest's disks that can be backed up, and describes the others.
pub fn usable<'a>(
    view: &MetaState,
    disks: impl Iterator<Item = (&'a str, VolumeId)>,
) -> (BTreeSet<VolumeId>, Vec<String>) {
    let (mut volumes, mut omissions) = (BTreeSet::new(), Vec::new());
    for (target, volume) in disks {
        match skip_reason(view, volume) {
            Some(reason) => omissions.push(format!("the volume of disk {target} is {reason}")),
            None => drop(volumes.insert(volume)),
        }
    }
    (volumes, omissions)
}

/// Describes the first few guests, and counts the others.
fn listed(guests: &[(&str, String)]) -> String {
    let described = guests.iter().take(DESCRIBED).map(|(name, text)| format!("guest {name}: {text}"));
    let more = Vec::from_iter(guests.iter().skip(DESCRIBED).map(|(name, _)| *name));
    let more = (!more.is_empty()).then(|| format!("also {}", names(&more)));
    Vec::from_iter(described.chain(more)).join("; ")
}

/// The error of an attempt, if any of its guests has one.
pub fn error(guests: &[GuestRun]) -> Option<String> {
    let failed = Vec::from_iter(guests.iter().filter_map(|run| Some((run.name.as_str(), run.error.clone()?))));
    let all = counted(guests.len(), "guest");
    (!failed.is_empty()).then(|| format!("{} of {all} had errors: {}", failed.len(), listed(&failed)))
}

/// See [`xsan_cluster::backup_tasks::AllGuests::retry`].
pub fn retry(guests: &[GuestRun]) -> Option<u32> {
    guests.iter().filter(|run| run.is_deferred || run.failures > 0).map(|run| run.failures).min()
}

pub(super) fn infos(view: &MetaState, schedule: &BackupSchedule) -> Vec<ScheduledGuestInfo> {
    let info = |run: GuestRun| ScheduledGuestInfo {
        name: run.name,
        node: node_name(view, run.node),
        volumes: run.volumes.iter().filter_map(|id| Some(view.volume(*id)?.name.to_string())).collect(),
        last_success_millis: run.success.map(|attempt| attempt.started_millis),
        error: run.error,
        waits: run.is_deferred,
        omissions: run.omissions,
    };
    GuestRun::all(view, schedule.id).into_iter().map(info).collect()
}

/// The command that excludes these guests too.
pub(super) fn exclusion<'a>(info: &'a BackupScheduleInfo, guests: impl Iterator<Item = &'a str>) -> String {
    let all = info.excluded_guests.iter().map(String::as_str).chain(guests);
    command!("backup schedule set {}", info.name).options("exclude", all).to_string()
}

/// The guests that have no backup, and those whose backups lack something.
pub(super) fn skipped(info: &BackupScheduleInfo) -> Option<Problem> {
    let (name, show) = (&info.name, command!("backup schedule show {}", info.name));
    let lacking = info.guests.iter().filter(|guest| !guest.omissions.is_empty());
    let (without, partial): (Vec<_>, Vec<_>) = lacking.partition(|guest| guest.volumes.is_empty());
    let list = |guests: &[&ScheduledGuestInfo]| {
        listed(&Vec::from_iter(guests.iter().map(|guest| (guest.name.as_str(), guest.omissions.join(", ")))))
    };
    let parts = [("skips", &without), ("stores only a part of", &partial)];
    let parts = parts.iter().filter(|(_, guests)| !guests.is_empty());
    let parts = Vec::from_iter(parts.map(|(verb, guests)| format!("{verb} {}", list(guests))));
    let (severity, advice) = match without.as_slice() {
        [] => (Severity::Info, format!("back those parts up by other means; `{show}` lists all guests")),
        _ => {
            let exclude = exclusion(info, without.iter().map(|guest| guest.name.as_str()));
            (
                Severity::Warning,
                format!("move their disks to this cluster, or back them up by other means and run `{exclude}`"),
            )
        }
    };
    let message = format!("backup schedule {name} {}", parts.join("; it "));
    (!parts.is_empty()).then(|| Problem::new(HealthCode::BACKUP_GUEST_SKIPPED, severity, name, message, advice))
}
