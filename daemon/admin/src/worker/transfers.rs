//! Backups and restores. An attempt can be interrupted anywhere, and repeated on any node.

use super::Assignment;
use crate::backup_schedules::scheduler;
use crate::commit::Conditions;
use crate::jobs::{self, Progress, Verdict, Work, restore_target};
use crate::repositories::snapshot_prefix;
use crate::snapshots::{self, Wanted, Which};
use raft_meta::{IncompleteCommand, MetaState, Volume};
use std::sync::Arc;
use std::time::Duration;
use xsan_api::ApiError;
use xsan_cluster::ClusterError;
use xsan_cluster::maps::node_name;
use xsan_scheduler::{Meter, NamedRepository};
use xsan_types::{ErrorKind, VolumeId};

/// Starts of a job, including those after a crash, which the job itself may have caused.
const ATTEMPTS_MAX: u32 = 8;
/// Each report is a change of the metadata.
const REPORT_EVERY: Duration = Duration::from_secs(2);

/// The warnings that the record of a job keeps.
const WARNINGS_MAX: usize = 32;

#[derive(Default)]
struct Outcome {
    /// The ID of a new backup.
    backup: Option<String>,
    warnings: Vec<String>,
}

fn gone(what: &str) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("another request has deleted or changed the {what} of this job"), "")
}

/// The volume of a restore, unless the user has deleted it. It stays in the trash then.
fn live_target<'a>(view: &'a MetaState, task: &Assignment, token: u64) -> Option<&'a Volume> {
    restore_target(view, &task.id, token).filter(|volume| !view.is_trashed(volume.id))
}

pub(super) async fn run(task: &Assignment) -> Result<(), ClusterError> {
    tokio::select! {
        biased;
        never = announce(task) => never,
        result = attempt(task) => result,
    }
}

/// Keeps health from reporting a restore as abandoned while it is queued or between attempts.
async fn announce(task: &Assignment) -> ! {
    let cluster = &*task.admin.cluster;
    while let (Work::Restore { token, .. }, Some(serving)) = (&task.job.work, cluster.serving()) {
        serving.expect_writer(*token, None);
        cluster.env().sleep(super::RETRY_AFTER).await;
    }
    std::future::pending().await
}

async fn attempt(task: &Assignment) -> Result<(), ClusterError> {
    let (cluster, mut slot) = (&*task.admin.cluster, Vec::new());
    for slots in &task.slots {
        slot.push(slots.acquire().await);
    }
    task.update(|_, job, _| (job.attempts, job.waits_for) = (job.attempts + 1, None)).await?;
    let attempts = jobs::find(&cluster.view(), &task.id).map_or(0, |job| job.attempts);
    let meter = Meter::new(cluster.env());
    let result = match attempts > ATTEMPTS_MAX {
        true => Err(ApiError::new(ErrorKind::Unavailable, "the job was interrupted too often", "see `xsan health`")),
        false => tokio::select! {
            biased;
            result = Box::pin(transfer(task, &meter)) => result,
            never = report(task, &meter) => never,
        },
    };
    drop(slot);
    match result {
        Ok(outcome) => {
            while succeed(task, &outcome, meter.read().0.total).await.is_err() {
                cluster.env().sleep(super::RETRY_AFTER).await;
            }
            Ok(())
        }
        Err(error) if error.retry && attempts < ATTEMPTS_MAX => {
            let node = cluster
                .own_node()
                .map(|node| format!(" on node {}", node_name(&cluster.view(), node)))
                .unwrap_or_default();
            let reason = format!("attempt {attempts} of {ATTEMPTS_MAX} failed{node}: {:.1000}", error.message);
            task.update(|_, job, _| job.waits_for = Some(reason.clone())).await?;
            cluster.env().sleep(Duration::from_secs(1 << attempts)).await;
            Ok(())
        }
        Err(error) => {
            tracing::warn!(job = task.id, error = error.message, "a job failed");
            task.update(|_, job, _| job.verdict = Some(Verdict::failed(error.clone()))).await
        }
    }
}

/// A restored volume becomes usable with the same command, so a cancellation never deletes one that a guest could open.
async fn succeed(task: &Assignment, outcome: &Outcome, total_bytes: u64) -> Result<(), ClusterError> {
    let ended = task.update(|view, job, batch| {
        let mut result = outcome.backup.clone();
        if let Work::RestoreGuest { warnings, .. } = &mut job.work {
            *warnings = outcome.warnings.iter().take(WARNINGS_MAX).map(|text| format!("{text:.500}")).collect();
        }
        if let Work::Restore { token, .. } = job.work {
            let Some(volume) = live_target(view, task, token) else {
                return task.end(job, Verdict::failed(gone("volume")));
            };
            batch.push(IncompleteCommand::Clear { volume: volume.id, token });
            result = Some(volume.id.0.to_string());
        }
        job.progress = Some(Progress { done_bytes: total_bytes, total_bytes, eta_seconds: None });
        task.end(job, Verdict::Succeeded(result));
    });
    ended.await
}

async fn report(task: &Assignment, meter: &Meter) -> ! {
    let mut last = None;
    loop {
        task.admin.cluster.env().sleep(REPORT_EVERY).await;
        let (progress, elapsed) = meter.read();
        let (done_bytes, total_bytes) = (progress.done, progress.total);
        let has_advanced = last.is_none_or(|last: Progress| last.done_bytes != done_bytes);
        let rate = done_bytes / elapsed.as_secs().max(1);
        let eta_seconds = total_bytes.saturating_sub(done_bytes).checked_div(rate).filter(|_| has_advanced);
        let now = (total_bytes > 0).then_some(Progress { done_bytes, total_bytes, eta_seconds });
        if now != last && task.update(|_, job, _| job.progress = now).await.is_ok() {
            last = now;
        }
    }
}

async fn transfer(task: &Assignment, meter: &Arc<Meter>) -> Result<Outcome, ApiError> {
    let cluster = &*task.admin.cluster;
    let named = NamedRepository::find(&cluster.view(), task.job.work.repository().unwrap_or_default())?;
    let repository = scheduler(&task.admin)?.open(&named).await?;
    let view = cluster.view();
    let name_of = |volume: Option<&Volume>| {
        volume.filter(|it| !view.is_trashed(it.id)).map(|it| it.name.to_string()).ok_or_else(|| gone("volume"))
    };
    match &task.job.work {
        Work::Restore { backup, token, .. } => {
            let name = name_of(restore_target(&view, &task.id, *token))?;
            repository.restore(backup.clone(), name, *token, meter.begin()).await.map(|()| Outcome::default())
        }
        Work::RestoreGuest { backup, node, request, .. } => {
            if let Some(node) = node.filter(|node| cluster.own_node().is_some_and(|own| own != *node)) {
                let message = format!("node {} went down before it had defined the guest", node_name(&view, node));
                return Err(ApiError::new(ErrorKind::NotFound, message, "wait for it, or choose another host"));
            }
            let request = serde_json::from_str(request)
                .map_err(|error| ApiError::new(ErrorKind::Corrupt, error.to_string(), ""))?;
            let warnings = repository.restore_guest(backup.clone(), request, named.key_file, meter.begin()).await?;
            Ok(Outcome { backup: None, warnings })
        }
        Work::Backup { volume, snapshot, root, .. } => {
            let names = [name_of(view.volume(*volume))?];
            if root.is_none() && view.snapshot_named(*volume, snapshot).is_none() {
                let tenant =
                    task.job.tenant.as_ref().map(|name| xsan_access::tenants::find(&view, name)).transpose()?;
                let created =
                    snapshots::create(cluster, &names, Wanted { name: Some(snapshot.clone()), ..Wanted::default() });
                Conditions::new(tenant.map(|tenant| tenant.quota), None, None).apply_to(Box::pin(created)).await?;
            }
            let view = cluster.view();
            let mut infos = view.volume(*volume).map(|it| snapshots::list::infos(&view, it, None)).unwrap_or_default();
            let position = infos
                .iter()
                .position(|info| {
                    info.name == *snapshot && root.is_none_or(|root| info.id == format!("{volume}@{root}"))
                })
                .ok_or_else(|| gone("snapshot"))?;
            let backup = repository.back_up(infos.remove(position), meter.begin()).await?;
            // This snapshot replaces the older ones as the base of the next backup, which deletes those that remain.
            for older in &infos[..position] {
                if root.is_none()
                    && older.name.starts_with(&snapshot_prefix(&named))
                    && xsan_api::is_backup_snapshot(&older.name)
                {
                    let _ = delete_snapshot(task, *volume, &older.name).await;
                }
            }
            Ok(Outcome { backup: Some(backup), warnings: Vec::new() })
        }
        _ => Ok(Outcome::default()),
    }
}

/// It fails only if another try may help.
async fn delete_snapshot(task: &Assignment, volume: VolumeId, snapshot: &str) -> Result<(), ClusterError> {
    let view = task.admin.cluster.view();
    let Some(volume) = view.volume(volume).filter(|it| !view.is_trashed(it.id)) else { return Ok(()) };
    let which = Which { volume: volume.name.to_string(), snapshot: snapshot.to_owned() };
    match snapshots::delete(&*task.admin.cluster, &which).await {
        Err(error) if error.kind() == ErrorKind::Unavailable => Err(error),
        _ => Ok(()),
    }
}

/// Deletes what a job has created that has failed or was canceled.
pub(super) async fn clean_up(task: &Assignment) -> Result<(), ClusterError> {
    let cluster = &*task.admin.cluster;
    match &task.job.work {
        Work::Backup { volume, snapshot, root: None, .. } => delete_snapshot(task, *volume, snapshot).await?,
        &Work::Restore { token, .. } if live_target(&cluster.view(), task, token).is_some() => {
            // The mark is checked by the same command: an operator may have accepted the partial volume meanwhile.
            let discarded = task.update(|view, _, batch| {
                let Some(&Volume { id: volume, .. }) = live_target(view, task, token) else { return };
                let mark = raft_meta::Incomplete { token, operation: "restore".to_owned() };
                let now_millis = cluster.time().millis;
                batch.push(IncompleteCommand::Mark { volume, mark, replaces: Some(token) });
                batch.push(raft_meta::TrashCommand::Put { volume, now_millis, seconds: 0 });
                batch.push(raft_meta::TrashCommand::GiveUp { volume, now_millis });
            });
            discarded.await?;
            let view = cluster.view();
            if let Some(volume) = restore_target(&view, &task.id, token).filter(|volume| view.is_trashed(volume.id)) {
                cluster.close_trashed(volume.id).await;
                // If this fails, the leader deletes what was given up.
                let _ = cluster.retire(volume.id).await;
            }
        }
        _ => {}
    }
    task.update(|_, job, _| task.end(job, Verdict::Canceled)).await
}
