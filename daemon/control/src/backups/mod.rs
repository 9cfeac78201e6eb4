//! Backup schedules (docs/design/management.md#scheduled-backups): when a run is due, which node runs it,
//! and which snapshots it uses and deletes.

pub mod guests;
pub mod plain;
pub mod settings;
pub mod snapshots;
pub mod status;
pub mod subjects;
#[cfg(test)]
mod tests;
pub mod verification;

use raft_meta::{
    BackupAttempt, BackupCommand, BackupFailure, BackupSchedule, Command, MetaState, Name, NodeState, Volume,
};
use std::time::Duration;
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::backup_tasks::{AllGuests, ScheduledLabel};
use xsan_cluster::clock::FUTURE_MILLIS_MAX;
use xsan_cluster::guests::successor;
use xsan_cluster::maps::answers;
use xsan_cluster::zone::Zone;
use xsan_types::{NodeId, VolumeId};

/// Most attempts that one node runs at a time. They all use different locations.
const ATTEMPTS_PER_NODE: usize = 4;
/// The delay after the first failure. It doubles with each further one.
const RETRY_SECONDS: u64 = 10;
const RETRY_SECONDS_MAX: u64 = 3600;
/// The longest sleep while a schedule exists, because the wall clock may jump.
const WAKE_MILLIS: u64 = 60_000;

/// Why no node can run a schedule now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NoNode {
    Offline,
    Busy,
}

impl NoNode {
    fn in_text(self) -> &'static str {
        match self {
            Self::Offline => "none of its nodes is online",
            Self::Busy => "its nodes are busy with other backups",
        }
    }
}

/// The label that a schedule's backups start with. It includes the ID, so a later schedule of the same name does not prune them.
pub fn series(name: &Name, schedule: &BackupSchedule) -> String {
    format!("{name}-{:08x}", schedule.id)
}

/// Why a volume cannot be backed up.
pub fn skip_reason(view: &MetaState, volume: VolumeId) -> Option<&'static str> {
    match view.volume(volume) {
        None => Some("deleted"),
        Some(_) if view.is_trashed(volume) => Some("in the trash"),
        Some(_) if view.is_replica(volume) => Some("a replica"),
        Some(_) if xsan_cluster::sources::job_of(view, volume).is_some() => Some("still being copied from its source"),
        Some(_) => view.incomplete(volume).map(|_| "incomplete"),
    }
}

/// The interval and the retention of a schedule.
pub fn rule(view: &MetaState, schedule: &BackupSchedule) -> xsan_cluster::schedule::Rule {
    xsan_cluster::schedule::rule_of(view, raft_meta::ScheduleId::Backups(schedule.id), &schedule.settings.rule)
}

/// The listed volumes of a schedule that can be backed up.
pub fn volumes<'a>(view: &'a MetaState, schedule: &BackupSchedule) -> Vec<&'a Volume> {
    let withheld = plain::withheld(view, schedule);
    let usable = schedule.settings.volumes.difference(&withheld).filter(|id| skip_reason(view, **id).is_none());
    usable.filter_map(|id| view.volume(*id)).collect()
}

/// The first scheduled time that no successful attempt covers.
fn due_millis(view: &MetaState, schedule: &BackupSchedule, now_millis: u64) -> u64 {
    // The offset of a schedule that starts at once is the second of its creation.
    let covered = schedule.success.map_or(schedule.since_millis.saturating_sub(1000), |it| it.attempt.started_millis);
    if covered > now_millis.saturating_add(FUTURE_MILLIS_MAX) {
        return now_millis;
    }
    let every = u64::from(schedule.settings.rule.every_seconds.max(1)) * 1000;
    Zone::of_backups(view, schedule.id).next(covered, u64::from(schedule.settings.offset_seconds) * 1000, every)
}

/// When the next attempt should start, considering requests and the backoff.
fn start_millis(view: &MetaState, schedule: &BackupSchedule, now_millis: u64) -> u64 {
    if schedule.requested > schedule.attempts {
        return now_millis;
    }
    let is_requested = schedule.requested > schedule.success.map_or(0, |success| success.attempt.number);
    let due = if is_requested { now_millis } else { due_millis(view, schedule, now_millis) };
    // An attempt that has stored some guests is a success, and the others are retried before the next run is due.
    let every = schedule.settings.rule.every_seconds;
    let of_guests = AllGuests::of(view, schedule.id).and_then(|all| all.retry).zip(schedule.success);
    let of_guests = of_guests.map(|(count, last)| retry_millis(last.attempt, last.seconds, count, every, now_millis));
    due.min(of_guests.unwrap_or(due)).max(after_failure(schedule.failure.as_ref(), every, now_millis))
}

/// The earliest start after a failure; 0 if there is none.
fn after_failure(failure: Option<&BackupFailure>, every_seconds: u32, now_millis: u64) -> u64 {
    failure.map_or(0, |it| retry_millis(it.attempt, it.seconds, it.count, every_seconds, now_millis))
}

/// The earliest start after an attempt that took `seconds`, and `failures` in a row.
fn retry_millis(attempt: BackupAttempt, seconds: u32, failures: u32, every_seconds: u32, now_millis: u64) -> u64 {
    let ended = attempt.started_millis.saturating_add(u64::from(seconds) * 1000);
    if failures == 0 || ended > now_millis.saturating_add(FUTURE_MILLIS_MAX) {
        return 0;
    }
    let delay = (RETRY_SECONDS << (failures - 1).min(16)).min(RETRY_SECONDS_MAX).min(every_seconds.into());
    ended.saturating_add(delay * 1000)
}

/// Whether a schedule has anything to back up.
pub fn has_work(view: &MetaState, schedule: &BackupSchedule) -> bool {
    let is_usable = |volume: &VolumeId| skip_reason(view, *volume).is_none();
    schedule.settings.volumes.iter().any(is_usable)
        || AllGuests::of(view, schedule.id).is_some()
        || ScheduledLabel::of(view, schedule.id).is_some()
        || matches!(ScheduledGuest::of(view, schedule.id), Ok(Some(_)))
}

fn is_live(view: &MetaState, attempt: &BackupAttempt) -> bool {
    view.node(attempt.node).is_some_and(|node| answers(node.state))
}

/// The online nodes that may run a schedule.
pub fn usable_nodes(view: &MetaState, schedule: &BackupSchedule) -> Vec<NodeId> {
    let allowed = &schedule.settings.nodes;
    let online = view.data_nodes().filter(|node| matches!(node.state, NodeState::Up | NodeState::Draining));
    online.map(|node| node.id).filter(|node| allowed.is_empty() || allowed.contains(node)).collect()
}

/// The attempt in progress, unless its node is down or removed.
pub fn live_attempt(view: &MetaState, schedule: &BackupSchedule) -> Option<BackupAttempt> {
    schedule.running.filter(|attempt| is_live(view, attempt))
}

/// The node for the next attempt, or why there is none. With `one_process`, all nodes share the limits of one.
fn choose_node(view: &MetaState, schedule: &BackupSchedule, one_process: bool) -> Result<NodeId, NoNode> {
    let mut nodes = usable_nodes(view, schedule);
    let turn = u64::from(schedule.id).wrapping_add(schedule.attempts).checked_rem(nodes.len() as u64);
    nodes.rotate_left(turn.and_then(|turn| usize::try_from(turn).ok()).ok_or(NoNode::Offline)?);
    let load = |node: NodeId| {
        let is_here =
            |other: &&BackupSchedule| live_attempt(view, other).is_some_and(|it| one_process || it.node == node);
        let backups = view.backup_schedules.values().filter(|it| !it.settings.is_local());
        let places: Vec<_> = backups.filter(is_here).map(|it| &it.settings.place).collect();
        let is_free = places.len() < ATTEMPTS_PER_NODE && !places.contains(&&schedule.settings.place);
        // Snapshots take no time, and must not wait for backups.
        (is_free || schedule.settings.is_local()).then_some(places.len())
    };
    let failed = schedule.failure.as_ref().map(|failure| failure.attempt.node);
    let free = nodes.into_iter().filter_map(|node| Some((node, load(node)?)));
    let best = free.min_by_key(|(node, load)| (Some(*node) == failed, *load));
    best.map(|(node, _)| node).ok_or(NoNode::Busy)
}

/// The leader's next step.
#[derive(Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "only one exists at a time")]
pub enum Step {
    /// Propose this command, then decide again.
    Propose(Command),
    /// Decide again when the metadata changes, or after this time.
    Wait(Option<Duration>),
}

/// Decides the leader's next step. With `one_process`, all nodes share a daemon.
pub fn next_step(view: &MetaState, now_millis: u64, one_process: bool) -> Step {
    // This counts as a failure: if the backup has crashed its node, it must not crash all others in quick succession.
    let lost = view.backup_schedules.values().filter(|it| live_attempt(view, it).is_none());
    if let Some((id, attempt)) = lost.filter_map(|it| Some((it.id, it.running?))).next() {
        let seconds = u32::try_from(now_millis.saturating_sub(attempt.started_millis) / 1000).unwrap_or(u32::MAX);
        let error = Some("the node went down during the run".to_owned());
        return Step::Propose(
            BackupCommand::Finish { id, number: attempt.number, seconds, sent_bytes: None, error }.into(),
        );
    }
    let listed = view.backup_schedules.values().filter(|it| it.running.is_none()).flat_map(|it| &it.settings.volumes);
    let deleted = listed.filter(|id| view.volume(**id).is_none() || view.is_trashed(**id));
    if let Some(command) = deleted
        .filter_map(|old| {
            settings::replace_volume(view, *old, successor(view, *old, view.volumes.get(old)?.name.as_str())?).next()
        })
        .next()
    {
        return Step::Propose(command);
    }
    let is_idle = |it: &&BackupSchedule| it.running.is_none() && has_work(view, it);
    let mut idle: Vec<&BackupSchedule> = view.backup_schedules.values().filter(is_idle).collect();
    // The longest since its last attempt goes first, so schedules that fail or run often cannot starve the others.
    idle.sort_by_key(|it| {
        it.failure.as_ref().map(|it| it.attempt).or(it.success.map(|it| it.attempt)).map(|it| it.started_millis)
    });
    let mut wait = None;
    for schedule in idle {
        let start = start_millis(view, schedule, now_millis);
        if start > now_millis {
            wait = Some(wait.unwrap_or(WAKE_MILLIS).min(start - now_millis));
        } else if let Ok(node) = choose_node(view, schedule, one_process) {
            let number = schedule.attempts.saturating_add(1);
            let attempt = BackupAttempt { number, node, started_millis: now_millis };
            return Step::Propose(BackupCommand::Start { id: schedule.id, attempt }.into());
        }
    }
    verification::next_step(view, now_millis, one_process, wait)
}
