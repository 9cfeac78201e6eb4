//! The regular verification of a schedule's backups (docs/design/guest-backups.md#verification): its settings, when and where it
//! runs, and what users see of it.

use super::status::{failed_run, run, transfer};
use super::{Step, WAKE_MILLIS, after_failure, is_live, live_attempt, usable_nodes};
use raft_meta::{BackupAttempt, BackupSchedule, MetaState, Transaction};
use std::time::Duration;
use xsan_api::text::{counted, in_words, time_of};
use xsan_api::{
    BackupRun, BackupScheduleInfo, HealthCode, JobStatus, Problem, Severity, VerificationInfo, VerificationResult,
    VerifyDepth, command,
};
use xsan_cluster::ClusterError;
use xsan_cluster::backup_tasks::{Pass, Verification};
use xsan_cluster::clock::FUTURE_MILLIS_MAX;
use xsan_cluster::report::Facts;
use xsan_cluster::schedule::overdue_seconds;
use xsan_types::{NodeId, VolumeId};

/// The interval of a new schedule.
pub const DEFAULT_EVERY_SECONDS: u32 = 7 * 86_400;
const EVERY_SECONDS_MIN: u32 = 60;

/// Applies a request to the verification `old`. An interval of 0 turns it off, and a depth alone turns it on.
///
/// # Errors
/// The interval is too short.
pub fn merge(
    old: Option<Verification>,
    every_seconds: Option<u32>,
    depth: Option<VerifyDepth>,
    now_millis: u64,
) -> Result<Option<Verification>, ClusterError> {
    let implied = old.as_ref().map(|old| old.every_seconds).or(depth.map(|_| DEFAULT_EVERY_SECONDS));
    let every_seconds = match every_seconds.or(implied) {
        None | Some(0) => return Ok(None),
        Some(..EVERY_SECONDS_MIN) => {
            return Err(ClusterError::Invalid("the interval of verifications must be at least one minute".into()));
        }
        Some(seconds) => seconds,
    };
    let old = old.unwrap_or_else(|| new(every_seconds, now_millis));
    Ok(Some(match depth.filter(|depth| *depth != old.depth) {
        // A pass has one depth.
        Some(depth) => Verification { every_seconds, depth, running: None, pass: None, ..old },
        None => Verification { every_seconds, ..old },
    }))
}

fn new(every_seconds: u32, now_millis: u64) -> Verification {
    Verification { every_seconds, since_millis: now_millis, ..Verification::default() }
}

/// The same settings, for another repository.
pub fn restarted(old: &Verification, now_millis: u64) -> Verification {
    Verification { depth: old.depth, attempts: old.attempts, ..new(old.every_seconds, now_millis) }
}

fn due_millis(verification: &Verification, now_millis: u64) -> u64 {
    match verification.result.map_or(verification.since_millis, |result| result.started_millis) {
        last if last > now_millis.saturating_add(FUTURE_MILLIS_MAX) => now_millis,
        last => last.saturating_add(u64::from(verification.every_seconds) * 1000),
    }
}

/// When the next attempt should start; `None` while one runs, or until there is a backup.
fn start_millis(schedule: &BackupSchedule, verification: &Verification, now_millis: u64) -> Option<u64> {
    let Verification { every_seconds, is_requested, running, pass, failure, .. } = verification;
    schedule.success.filter(|_| running.is_none())?;
    let retry = after_failure(failure.as_ref(), *every_seconds, now_millis);
    Some(match (is_requested, pass) {
        (true, _) => now_millis,
        (false, Some(_)) => retry.max(now_millis),
        (false, None) => retry.max(due_millis(verification, now_millis)),
    })
}

/// All verifications, with their schedules.
pub fn all(view: &MetaState) -> impl Iterator<Item = (&BackupSchedule, Verification)> {
    view.backup_schedules.values().filter_map(|schedule| Some((schedule, Verification::of(view, schedule.id)?)))
}

/// A node runs one verification at a time. It does not count against the node's backups, so no backup waits for it.
fn choose_node(
    view: &MetaState,
    schedule: &BackupSchedule,
    failed: Option<NodeId>,
    one_process: bool,
) -> Option<NodeId> {
    let busy: Vec<NodeId> = all(view).filter_map(|(_, other)| Some(other.running?.node)).collect();
    let is_free = |node: &NodeId| busy.iter().all(|other| !one_process && other != node);
    let backups = |node| {
        view.backup_schedules.values().filter_map(|it| live_attempt(view, it)).filter(|it| it.node == node).count()
    };
    usable_nodes(view, schedule).into_iter().filter(is_free).min_by_key(|node| (Some(*node) == failed, backups(*node)))
}

/// The leader's next step if no backup is due. One is due in `wait` milliseconds.
pub(super) fn next_step(view: &MetaState, now_millis: u64, one_process: bool, mut wait: Option<u64>) -> Step {
    let propose = |schedule: &BackupSchedule, verification: &Verification| {
        let mut records = Transaction::default();
        Verification::set(view, &mut records, schedule.id, Some(verification));
        Step::Propose(records.into())
    };
    let mut all = Vec::from_iter(all(view));
    // The one that has been due for the longest time goes first.
    all.sort_by_key(|(_, verification)| due_millis(verification, now_millis));
    for (schedule, mut verification) in all {
        if verification.running.is_some_and(|attempt| !is_live(view, &attempt)) {
            verification.fail(now_millis, "the node went down during the verification");
            return propose(schedule, &verification);
        }
        let Some(start) = start_millis(schedule, &verification, now_millis) else { continue };
        let failed = verification.failure.as_ref().map(|failure| failure.attempt.node);
        if start > now_millis {
            wait = Some(wait.unwrap_or(WAKE_MILLIS).min(start - now_millis));
        } else if let Some(node) = choose_node(view, schedule, failed, one_process) {
            let number = verification.attempts.saturating_add(1);
            verification.running = Some(BackupAttempt { number, node, started_millis: now_millis });
            verification.pass.get_or_insert(Pass { started_millis: now_millis, next_volume: VolumeId(0), backups: 0 });
            return propose(schedule, &Verification { attempts: number, is_requested: false, ..verification });
        }
    }
    Step::Wait(wait.map(Duration::from_millis))
}

pub(super) fn info(view: &MetaState, schedule: &BackupSchedule, now_millis: u64) -> Option<VerificationInfo> {
    let verification = Verification::of(view, schedule.id)?;
    let late = overdue_seconds(due_millis(&verification, now_millis), verification.every_seconds, now_millis);
    Some(VerificationInfo {
        every_seconds: verification.every_seconds,
        depth: verification.depth,
        next_millis: start_millis(schedule, &verification, now_millis),
        late_seconds: late.filter(|_| schedule.success.is_some()),
        running: verification.running.filter(|attempt| is_live(view, attempt)).map(|attempt| run(view, attempt)),
        last_result: verification.result,
        last_failure: verification.failure.map(|failure| failed_run(view, &failure)),
    })
}

pub(super) fn job(facts: &Facts, info: &BackupScheduleInfo, now_millis: u64) -> Option<JobStatus> {
    let verification = info.verification.as_ref()?;
    let job = JobStatus { job: "verify".into(), subject: format!("schedule {}", info.name), ..JobStatus::default() };
    match &verification.running {
        Some(running) => transfer(facts, info, running, true, job),
        None => (verification.next_millis? <= now_millis).then(|| JobStatus {
            state: "waits".into(),
            reason: Some("for a node that is online and runs no other verification".into()),
            ..job
        }),
    }
}

pub(super) fn failed(info: &BackupScheduleInfo) -> Option<Problem> {
    let (name, verification) = (&info.name, info.verification.as_ref()?);
    let again = command!("backup schedule verify {} --wait", name);
    // Damage matters more than a later attempt that has failed.
    let (message, advice) = match verification.last_result.as_ref().filter(|result| result.damaged > 0) {
        Some(VerificationResult { started_millis, depth, damaged, .. }) => {
            let (time, damaged) = (time_of(*started_millis), counted(*damaged, "damaged backup"));
            let show = command!("backup verify {}", info.place).options("key-file", &info.key_file);
            // Only a run ends the report of the damage in `BACKUP_FAILED`.
            let run = command!("backup schedule run {} --wait", name);
            let show = show.flag("full", *depth == VerifyDepth::Full);
            (
                format!("the verification of backup schedule {name} at {time} has found {damaged}"),
                format!("`{show}` shows the damage and how to remove it; then run `{run}` and `{again}`"),
            )
        }
        None => {
            let BackupRun { node, error, .. } = verification.last_failure.as_ref()?;
            let advice = match &verification.running {
                Some(running) => format!("another attempt is running on node {}: see `xsan job list`", running.node),
                None => format!("the cluster tries again; correct the cause, then run `{again}`"),
            };
            (format!("the verification of backup schedule {name} failed on node {node}: {}", error.as_ref()?), advice)
        }
    };
    Some(Problem::new(HealthCode::BACKUP_VERIFY_FAILED, Severity::Warning, name, message, advice))
}

pub(super) fn late(info: &BackupScheduleInfo) -> Option<Problem> {
    let (name, verification) = (&info.name, info.verification.as_ref()?);
    let message =
        format!("the verification of backup schedule {name} is {} late", in_words(verification.late_seconds?));
    let advice = match (&verification.running, &verification.last_failure) {
        (Some(BackupRun { node, .. }), _) => {
            let longer = xsan_api::text::exact_duration(u64::from(verification.every_seconds) * 2);
            format!(
                "it is running on node {node}: see `xsan job list`; if it always takes this long, run `{}`",
                command!("backup schedule set {} --verify-every {}", name, longer)
            )
        }
        (None, Some(_)) => format!("see `{}` for the last error", command!("backup schedule show {}", name)),
        (None, None) => "it needs a node that is online and runs no other verification: see `xsan job list`".to_owned(),
    };
    Some(Problem::new(HealthCode::BACKUP_VERIFY_LATE, Severity::Warning, name, message, advice))
}
