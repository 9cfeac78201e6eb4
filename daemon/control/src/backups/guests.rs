//! Schedules for all guests (docs/design/guest-backups.md#all-guests): which guests an attempt stores, and what users see of them.

use super::due_millis;
use raft_meta::{BackupSchedule, BackupSuccess, MetaState};
use xsan_api::text::{counted, names};
use xsan_api::{BackupScheduleInfo, HealthCode, Problem, ScheduledGuestInfo};
use xsan_cluster::backup_tasks::GuestRun;
use xsan_cluster::maps::node_name;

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
    info.command().options("exclude", all).to_string()
}

/// The guests that get no recovery points, because they have no usable volume.
pub(super) fn skipped(info: &BackupScheduleInfo) -> Option<Problem> {
    let without = info.guests.iter().filter(|guest| guest.volumes.is_empty() && !guest.omissions.is_empty());
    let without = Vec::from_iter(without.map(|guest| (guest.name.as_str(), guest.omissions.join(", "))));
    let exclude = exclusion(info, without.iter().map(|(name, _)| *name));
    let message = format!("backup schedule {} skips {}", info.name, listed(&without));
    let advice = format!("move their disks to this cluster, or back them up by other means and run `{exclude}`");
    (!without.is_empty()).then(|| HealthCode::BACKUP_GUEST_SKIPPED.problem(&info.name, message, advice))
}
