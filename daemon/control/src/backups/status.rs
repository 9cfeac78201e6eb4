//! What users see of backup schedules: their status, jobs, health problems and events.

use super::{NoNode, choose_node, due_millis, has_work, live_attempt, series, skip_reason, start_millis};
use super::{guests, subjects, verification};
use raft_meta::{BackupAttempt, BackupFailure, BackupSchedule, MetaState, Name};
use std::collections::BTreeSet;
use xsan_api::text::{in_words, time_of};
use xsan_api::{
    BackupRun, BackupScheduleInfo, CommandLine, HealthCode, JobStatus, ObjectKind, Problem, Severity, SkippedVolume,
    command,
};
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::backup_tasks::{AllGuests, ScheduledLabel};
use xsan_cluster::maps::node_name;
use xsan_cluster::report::Facts;
use xsan_cluster::schedule::{Rule, overdue_seconds};
use xsan_types::format_bytes;

const NODES_REMOVED: &str = "all of its nodes were removed";

pub(super) fn run(view: &MetaState, attempt: BackupAttempt) -> BackupRun {
    let BackupAttempt { number, node, started_millis } = attempt;
    BackupRun { attempt: number, node: node_name(view, node), started_millis, ..BackupRun::default() }
}

pub(super) fn failed_run(view: &MetaState, failure: &BackupFailure) -> BackupRun {
    BackupRun { seconds: Some(failure.seconds), error: Some(failure.message.clone()), ..run(view, failure.attempt) }
}

/// Whether all nodes that may run a schedule were removed.
pub fn has_no_node(view: &MetaState, schedule: &BackupSchedule) -> bool {
    let allowed = &schedule.settings.nodes;
    !allowed.is_empty() && allowed.iter().all(|node| view.node(*node).is_none())
}

/// How to give a schedule other nodes.
pub fn node_advice(name: &str) -> String {
    format!(
        "run `{}`, or name the nodes that reach its repository with --node",
        command!("backup schedule set {} --all-nodes", name)
    )
}

/// The status of one schedule.
pub fn info(view: &MetaState, name: &Name, schedule: &BackupSchedule, now_millis: u64) -> BackupScheduleInfo {
    let settings = &schedule.settings;
    let (subjects, Rule { monthly, yearly, .. }) = (subjects::of(view, schedule), super::rule(view, schedule));
    let selected = BTreeSet::from_iter(subjects.iter().flat_map(|subject| subject.volumes(view)));
    let usable = selected.into_iter().filter(|id| skip_reason(view, *id).is_none());
    let volumes: Vec<String> = usable.filter_map(|id| Some(view.volume(id)?.name.to_string())).collect();
    let (all_guests, has_work) = (AllGuests::of(view, schedule.id), has_work(view, schedule));
    let skipped = settings.volumes.iter().filter_map(|id| {
        let reason = skip_reason(view, *id)?.to_owned();
        Some(SkippedVolume { name: view.volumes.get(id)?.name.to_string(), reason })
    });
    let running = live_attempt(view, schedule);
    let (no_node, guest) = (has_no_node(view, schedule), ScheduledGuest::of(view, schedule.id).ok().flatten());
    let next_millis = (running.is_none() && has_work && !no_node).then(|| start_millis(view, schedule, now_millis));
    // Busy nodes may be free by the time it is due.
    let waits_for = next_millis.and_then(|next| {
        choose_node(view, schedule, false).err().filter(|reason| next <= now_millis || *reason == NoNode::Offline)
    });
    let late_seconds = overdue_seconds(due_millis(view, schedule, now_millis), settings.rule.every_seconds, now_millis);
    BackupScheduleInfo {
        name: name.to_string(),
        label: series(name, schedule),
        skipped: skipped.collect(),
        place: settings.place.clone(),
        key_file: settings.key_file.clone(),
        allow_plain: super::plain::is_allowed(view, schedule),
        every_seconds: settings.rule.every_seconds,
        at_seconds: super::settings::at_seconds(settings),
        time_zone: view.time_zone(raft_meta::ScheduleId::Backups(schedule.id)),
        keep: settings.rule.keep,
        daily: settings.rule.daily,
        weekly: settings.rule.weekly,
        monthly,
        yearly,
        volume_label: ScheduledLabel::of(view, schedule.id).map(|label| label.0),
        nodes: settings.nodes.iter().map(|node| node_name(view, *node)).collect(),
        next_millis,
        freeze: guest.as_ref().map(|guest| guest.freeze).or(all_guests.as_ref().map(|all| all.freeze)),
        guest: guest.and(subjects.into_iter().next()).map(|subject| subject.name),
        waits_for: no_node.then_some(NODES_REMOVED).or(waits_for.map(NoNode::in_text)).map(str::to_owned),
        late_seconds: late_seconds.filter(|_| has_work),
        running: running.map(|attempt| run(view, attempt)),
        last_success: schedule.success.map(|it| BackupRun {
            seconds: Some(it.seconds),
            sent_bytes: Some(it.sent_bytes),
            ..run(view, it.attempt)
        }),
        last_failure: schedule.failure.as_ref().map(|failure| failed_run(view, failure)),
        failures: schedule.failure.as_ref().map_or(0, |failure| failure.count),
        all_guests: all_guests.is_some(),
        guests: if all_guests.is_some() { guests::infos(view, schedule) } else { Vec::new() },
        excluded_guests: all_guests.into_iter().flat_map(|all| all.excluded).collect(),
        verification: verification::info(view, schedule, now_millis),
        volumes,
    }
}

/// The status of all backup schedules.
pub fn infos(view: &MetaState, now_millis: u64) -> Vec<BackupScheduleInfo> {
    with_repository(view).map(|(name, schedule)| info(view, name, schedule, now_millis)).collect()
}

/// The status of the snapshot schedules that do not belong to a single volume.
pub fn local_infos(view: &MetaState, now_millis: u64) -> Vec<BackupScheduleInfo> {
    let local = view.backup_schedules.iter().filter(|(_, it)| it.settings.is_local());
    local.map(|(name, schedule)| info(view, name, schedule, now_millis)).collect()
}

/// The backup schedules.
pub fn with_repository(view: &MetaState) -> impl Iterator<Item = (&Name, &BackupSchedule)> {
    view.backup_schedules.iter().filter(|(_, it)| !it.settings.is_local())
}

/// A job for each schedule that runs or is due. One that waits for a retry is a health problem instead.
pub fn jobs<'a>(facts: &'a Facts, infos: &'a [BackupScheduleInfo], now_millis: u64) -> impl Iterator<Item = JobStatus> {
    infos
        .iter()
        .flat_map(move |info| [job(facts, info, now_millis), verification::job(facts, info, now_millis)])
        .flatten()
}

fn job(facts: &Facts, info: &BackupScheduleInfo, now_millis: u64) -> Option<JobStatus> {
    let job = if info.place.is_empty() { "snapshot" } else { "backup" }.into();
    let job = JobStatus { job, subject: format!("schedule {}", info.name), ..JobStatus::default() };
    let Some(running) = &info.running else {
        let reason = Some(info.waits_for.clone().unwrap_or_else(|| "about to start".to_owned()));
        return (info.next_millis? <= now_millis).then(|| JobStatus { state: "waits".into(), reason, ..job });
    };
    transfer(facts, info, running, false, job)
}

/// Adds the progress of a running attempt to its job.
pub(super) fn transfer(
    facts: &Facts,
    info: &BackupScheduleInfo,
    running: &BackupRun,
    is_verification: bool,
    job: JobStatus,
) -> Option<JobStatus> {
    let key = (facts.view.backup_schedules.get(info.name.as_str())?.id, running.attempt, is_verification);
    let mut reported = facts.reports().flat_map(|report| &report.backups);
    let progress = reported.find(|it| (it.schedule, it.attempt, it.is_verification) == key && it.total_bytes > 0);
    let rate = progress.and_then(|it| it.done_bytes.saturating_mul(1000).checked_div(it.millis)).filter(|it| *it > 0);
    Some(JobStatus {
        state: "runs".into(),
        reason: Some(format!("on node {}", running.node)),
        done_bytes: progress.map(|it| it.done_bytes),
        total_bytes: progress.map(|it| it.total_bytes),
        rate,
        eta_seconds: progress.zip(rate).map(|(it, rate)| it.total_bytes.saturating_sub(it.done_bytes) / rate),
        ..job
    })
}

/// The health problems of all schedules.
pub fn problems(view: &MetaState, now_millis: u64) -> Vec<Problem> {
    let infos = infos(view, now_millis);
    infos
        .iter()
        .flat_map(|info| {
            let of_backups = [skipped(view, info), no_node(view, info), failed(view, info), late(info, now_millis)];
            of_backups.into_iter().chain([guests::skipped(info), verification::failed(info), verification::late(info)])
        })
        .chain(local_infos(view, now_millis).iter().map(snapshots_failed))
        .flatten()
        .collect()
}

fn snapshots_failed(info: &BackupScheduleInfo) -> Option<Problem> {
    let skipped = Vec::from_iter(info.skipped.iter().map(|it| format!("volume {} is {}", it.name, it.reason)));
    let fault = match (&info.last_failure, info.late_seconds) {
        (Some(failure), _) => format!("failed on node {}: {}", failure.node, failure.error.as_ref()?),
        (None, Some(seconds)) => format!("is {} late", in_words(seconds)),
        _ => format!("skips volumes: {}", Some(skipped.join(", ")).filter(|text| !text.is_empty())?),
    };
    let (selection, remove) = (info.selection(), info.command().flag("none", true));
    let message = format!("the snapshot schedule of {selection} {fault}");
    let advice = format!("correct the cause, and the cluster tries again; or remove the schedule with `{remove}`");
    Some(
        HealthCode::SNAPSHOT_SCHEDULE_FAILED
            .problem(&selection, message, advice)
            .about(ObjectKind::Volume, &info.volumes),
    )
}

fn skipped(view: &MetaState, info: &BackupScheduleInfo) -> Option<Problem> {
    let name = &info.name;
    let reasons: Vec<_> = info.skipped.iter().map(|it| format!("volume {} is {}", it.name, it.reason)).collect();
    let message = format!("backup schedule {name} skips volumes: {}", reasons.join(", "));
    // A volume that has taken over the name is probably the replacement.
    let successors = info.skipped.iter().filter_map(|it| view.volume_named(&it.name));
    let (replicas, successors): (Vec<_>, Vec<_>) = successors.partition(|volume| view.is_replica(volume.id));
    let successors =
        successors.into_iter().filter(|volume| view.incomplete(volume.id).is_none()).map(|it| it.name.as_str());
    let wanted: Vec<&str> = info.volumes.iter().map(String::as_str).chain(successors).collect();
    let command = match wanted.as_slice() {
        [] => format!("remove the schedule with `{}`", command!("backup schedule remove {}", name)),
        _ => format!("run `{}`", wanted.iter().fold(command!("backup schedule set {}", name), CommandLine::argument)),
    };
    let job_of = |it: &SkippedVolume| xsan_cluster::sources::job_of(view, view.volume_named(&it.name)?.id);
    let jobs = info.skipped.iter().map(job_of).collect::<Option<Vec<_>>>().unwrap_or_default();
    let advice = match replicas.is_empty() {
        _ if !jobs.is_empty() => {
            format!("they are backed up again when their copy has ended; see `{}`", command!("job wait {}", jobs[0]))
        }
        true => format!("restore or complete those volumes, or {command}; their existing backups are kept"),
        false => {
            format!("back replicas up at their primary; here, {command}, or wait until this site is the primary again")
        }
    };
    (!reasons.is_empty())
        .then(|| Problem::new(HealthCode::BACKUP_VOLUME_SKIPPED, Severity::Warning, name, message, advice))
}

fn no_node(view: &MetaState, info: &BackupScheduleInfo) -> Option<Problem> {
    let name = &info.name;
    view.backup_schedules.get(name.as_str()).filter(|schedule| has_no_node(view, schedule))?;
    let message = format!("backup schedule {name} can never run: {NODES_REMOVED} ({})", info.nodes.join(", "));
    let problem = Problem::new(HealthCode::BACKUP_NO_NODE, Severity::Warning, name, message, node_advice(name));
    Some(problem.about(ObjectKind::Volume, &info.volumes))
}

fn failed(view: &MetaState, info: &BackupScheduleInfo) -> Option<Problem> {
    let (name, failure) = (&info.name, info.last_failure.as_ref()?);
    let repeated = if info.failures > 1 { format!(" ({} failures in a row)", info.failures) } else { String::new() };
    let message =
        format!("backup schedule {name} failed on node {}{repeated}: {}", failure.node, failure.error.as_ref()?);
    let next = info.next_millis.map_or_else(String::new, |next| format!("; the next attempt is at {}", time_of(next)));
    let failed_guests = || info.guests.iter().filter(|guest| guest.error.is_some());
    let with_volumes = info.guests.iter().filter(|guest| guest.error.is_some() || !guest.volumes.is_empty()).count();
    let others = match info.volumes.len() {
        _ if failed_guests().next().is_some() && failed_guests().count() < with_volumes => {
            let exclude = guests::exclusion(info, failed_guests().map(|guest| guest.name.as_str()));
            format!("; to back up only the other guests, run `{exclude}`")
        }
        _ if info.freeze.is_some() || info.volume_label.is_some() => String::new(),
        ..2 => String::new(),
        _ => format!(
            "; if one volume is the cause, list only the others with `{}`",
            command!("backup schedule set {} VOLUME...", name)
        ),
    };
    let advice = match (&info.running, &info.waits_for) {
        (Some(running), _) => format!("another attempt is running on node {}: see `xsan job list`", running.node),
        (None, Some(reason)) => waiting_advice(info, reason),
        (None, None) => {
            format!("correct the cause, then run `{}`{others}{next}", command!("backup schedule run {} --wait", name))
        }
    };
    let mut left_out = Vec::from_iter(failed_guests().flat_map(|guest| guest.volumes.clone()));
    if info.last_success.as_ref().is_some_and(|success| success.attempt == failure.attempt) {
        let withheld = super::plain::withheld(view, view.backup_schedules.get(name.as_str())?);
        left_out.extend(withheld.into_iter().filter_map(|id| Some(view.volume(id)?.name.to_string())));
    }
    let volumes = if left_out.is_empty() && failed_guests().next().is_none() { &info.volumes } else { &left_out };
    Some(
        Problem::new(HealthCode::BACKUP_FAILED, Severity::Warning, name, message, advice)
            .about(ObjectKind::Volume, volumes),
    )
}

fn waiting_advice(info: &BackupScheduleInfo, reason: &str) -> String {
    let others = match info.nodes.is_empty() {
        true => String::new(),
        false => format!(", or allow other nodes with `{}`", command!("backup schedule set {} --all-nodes", info.name)),
    };
    format!("the next attempt cannot start because {reason}: see `xsan node list` and `xsan job list`{others}")
}

fn late(info: &BackupScheduleInfo, now_millis: u64) -> Option<Problem> {
    let (name, late) = (&info.name, in_words(info.late_seconds?));
    let newest = info.last_success.as_ref().map_or_else(
        || "it has no backup yet".to_owned(),
        |it| format!("its newest backup is {} old", in_words(now_millis.saturating_sub(it.started_millis) / 1000)),
    );
    let advice = match (&info.running, &info.waits_for) {
        (Some(BackupRun { node, .. }), _) => {
            format!("it is running on node {node}; if `xsan job list` shows no progress, check {} there", info.place)
        }
        (None, Some(reason)) => waiting_advice(info, reason),
        (None, None) => format!("see `{}` for the last error", command!("backup schedule show {}", name)),
    };
    let message = format!("backup schedule {name} is {late} late; {newest}");
    Some(
        Problem::new(HealthCode::BACKUP_LATE, Severity::Warning, name, message, advice)
            .about(ObjectKind::Volume, &info.volumes),
    )
}

/// Adds the events between two states: kind, subject and text.
pub(crate) fn events(before: &MetaState, now: &MetaState, events: &mut Vec<(&'static str, String, String)>) {
    let mut add = |kind, name: &Name, text: String| {
        events.push((kind, name.to_string(), format!("backup schedule {name} {text}")));
    };
    for name in with_repository(before).map(|(name, _)| name).filter(|name| !now.backup_schedules.contains_key(*name)) {
        add("backup_schedule_removed", name, "was removed".to_owned());
    }
    for (name, new) in with_repository(now) {
        let old = before.backup_schedules.get(name);
        if old.is_none_or(|old| old.settings != new.settings) {
            add("backup_schedule_set", name, format!("was set, with the repository {}", new.settings.place));
        }
        if let Some(success) = new.success.filter(|_| old.is_none_or(|old| old.success != new.success)) {
            let (node, sent) = (node_name(now, success.attempt.node), format_bytes(success.sent_bytes));
            add("backup_finished", name, format!("stored a backup on node {node}: {sent} sent"));
        }
        if let Some(failure) = new.failure.as_ref().filter(|_| old.is_none_or(|old| old.failure != new.failure)) {
            let node = node_name(now, failure.attempt.node);
            add("backup_failed", name, format!("failed on node {node}: {}", failure.message));
        }
        if let Some(attempt) = new.running.filter(|_| old.is_none_or(|old| old.running != new.running)) {
            add(
                "backup_started",
                name,
                format!("started attempt {} on node {}", attempt.number, node_name(now, attempt.node)),
            );
        }
    }
}
