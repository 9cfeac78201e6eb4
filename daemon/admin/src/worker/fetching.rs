//! The job that has the owner of a volume copy its source (docs/design/sources.md#the-copy).

use super::Assignment;
use crate::backup_schedules::scheduler;
use crate::jobs::{Progress, Verdict};
use crate::replication::tight_pools;
use crate::sources::mark_suspect;
use crate::status::device_facts;
use raft_meta::{Job, MetaState, Transaction};
use std::time::Duration;
use tokio::sync::watch;
use xsan_api::command;
use xsan_cluster::ClusterError;
use xsan_cluster::sources::{CopiedBy, Source, job_of};
use xsan_env::Moment;
use xsan_serving::sources::FetchState;
use xsan_types::VolumeId;

const ASK_EVERY: Duration = Duration::from_secs(1);
/// Each report is a change of the metadata.
const REPORT_EVERY: Duration = Duration::from_secs(2);
const CHECK_SPACE_EVERY: Duration = Duration::from_secs(2);
/// A prune gives a hold up after a week.
const RENEW_HOLD_EVERY: Duration = Duration::from_secs(6 * 3600);
const RETRY_HOLD_AFTER: Duration = Duration::from_secs(60);
/// Below this percentage of free space, the rest of the pool is left to guests.
const FREE_PERCENT_MIN: u64 = 5;

fn volume_of(view: &MetaState, job: &str) -> Option<VolumeId> {
    view.volumes.keys().copied().find(|volume| job_of(view, *volume).as_deref() == Some(job))
}

pub(super) async fn run(task: &Assignment) -> Result<(), ClusterError> {
    let (hold, is_full) = (watch::Sender::new(None), watch::Sender::new(None));
    let Some(volume) = volume_of(&task.admin.cluster.view(), &task.id) else {
        return task.update(|_, job, _| job.verdict = Some(Verdict::Canceled)).await;
    };
    tokio::select! {
        biased;
        never = keep_hold(task, &hold) => never,
        never = watch_space(task, volume, &is_full) => never,
        result = copy(task, volume, &hold, &is_full) => result,
    }
}

/// `failure` says why the source has no hold.
async fn keep_hold(task: &Assignment, failure: &watch::Sender<Option<String>>) -> ! {
    let (cluster, mut held) = (&*task.admin.cluster, None::<(Source, Moment)>);
    loop {
        let (source, now) = (Source::of_job(&cluster.view(), &task.id), cluster.env().now());
        if let Some((source, scheduler)) = source.filter(|it| !it.is_given_up).zip(scheduler(&task.admin).ok())
            && held.as_ref().is_none_or(|(before, due)| *before != source || now >= *due)
        {
            let error = scheduler.hold_source(&source, true).await.err();
            held = Some((source, now.after(if error.is_some() { RETRY_HOLD_AFTER } else { RENEW_HOLD_EVERY })));
            failure.send_replace(
                error.map(|it| {
                    format!("the copy continues, but a prune could delete the backup's data: {}", it.message)
                }),
            );
        }
        cluster.env().sleep(ASK_EVERY).await;
    }
}

/// `is_full` says why the copy must pause.
async fn watch_space(task: &Assignment, volume: VolumeId, is_full: &watch::Sender<Option<String>>) -> ! {
    let cluster = &*task.admin.cluster;
    loop {
        let (mut reason, view) = (None, cluster.view());
        if let Some(pool) = view.volume(volume).and_then(|it| view.pools.get(&it.pool)) {
            let is_low = |facts| tight_pools(&facts).get(&pool.id).is_some_and(|it| it.is_below(FREE_PERCENT_MIN));
            // A reservation has its own space.
            if view.reserved_bytes(volume) < view.volume(volume).map_or(0, |it| it.register().size)
                && is_low(device_facts(cluster).await)
                && is_low(cluster.facts().await)
            {
                reason =
                    Some(format!("the copy is paused: pool {} has less than {FREE_PERCENT_MIN} % free", pool.name));
            }
        }
        is_full.send_replace(reason);
        cluster.env().sleep(CHECK_SPACE_EVERY).await;
    }
}

/// The time left, from the progress since the copy last had an obstacle.
#[derive(Default)]
struct Estimate(Option<(Moment, u64)>);

impl Estimate {
    fn seconds(&mut self, now: Moment, left_bytes: u64) -> Option<u64> {
        let (since, left_then) = *self.0.get_or_insert((now, left_bytes));
        let rate = left_then.saturating_sub(left_bytes) as f64 / now.since(since).as_secs_f64();
        (rate > 0.0).then(|| (left_bytes as f64 / rate).ceil() as u64)
    }
}

async fn copy(
    task: &Assignment,
    volume: VolumeId,
    hold: &watch::Sender<Option<String>>,
    is_full: &watch::Sender<Option<String>>,
) -> Result<(), ClusterError> {
    let (cluster, env) = (&*task.admin.cluster, task.admin.cluster.env());
    let serving = cluster.serving().ok_or(ClusterError::Closing)?;
    let (mut estimate, mut reported, mut reported_at) = (Estimate::default(), None, None::<Moment>);
    let mut progress = task.job.progress;
    loop {
        let view = cluster.view();
        let Some((source, _)) = Source::of_job(&view, &task.id).zip(job_of(&view, volume)) else { return Ok(()) };
        let paused = || format!("the copy is paused until `{}`", command!("job resume {}", Job::Fetch));
        let pause = is_full
            .borrow()
            .clone()
            .or_else(|| view.is_paused(Job::Fetch).then(paused))
            .filter(|_| !source.is_given_up);
        let state = match view.is_trashed(volume) {
            true => Err("the volume is in the trash".to_owned()),
            false => (serving.copy_source(volume, pause.is_some()).await)
                .map_err(|error| format!("the volume cannot be reached: {error}")),
        };
        if state.as_ref().is_ok_and(|state| state.has_changed) && view.suspicion(volume).is_none() {
            let reason = "its source changed during the copy, so it may have some of the changed data";
            cluster.propose(mark_suspect(volume, reason)).await?;
        }
        let total_bytes = source.identity.bytes;
        let waits_for = match state {
            Ok(FetchState { is_done: true, .. }) => return finish(task, volume, total_bytes).await,
            Ok(FetchState { left_bytes, obstacle, .. }) => {
                let waits_for = pause.or(obstacle);
                estimate.0.take_if(|_| waits_for.is_some());
                let (done_bytes, eta_seconds) =
                    (total_bytes.saturating_sub(left_bytes), estimate.seconds(env.now(), left_bytes));
                progress = Some(Progress { done_bytes, total_bytes, eta_seconds });
                waits_for.or_else(|| hold.borrow().clone())
            }
            Err(reason) => Some(reason),
        };
        let report = (progress, waits_for.map(|reason| format!("{reason:.1000}")));
        if reported.as_ref() != Some(&report) && reported_at.is_none_or(|at| env.now().since(at) >= REPORT_EVERY) {
            task.update(|_, job, _| (job.progress, job.waits_for) = report.clone()).await?;
            (reported, reported_at) = (Some(report), Some(env.now()));
        }
        // A short copy ends soon after its last block.
        let is_ending =
            progress.is_some_and(|it| it.done_bytes == total_bytes || it.eta_seconds.is_some_and(|it| it < 2));
        env.sleep(if is_ending { ASK_EVERY / 8 } else { ASK_EVERY }).await;
    }
}

/// Makes the volume an ordinary one. The record of the source stays until its hold has ended.
async fn finish(task: &Assignment, volume: VolumeId, total_bytes: u64) -> Result<(), ClusterError> {
    let finished = task.update(|view, job, batch| {
        let mut records = Transaction::default();
        records.delete::<CopiedBy>(view, Some(volume), "");
        batch.push(records);
        job.progress = Some(Progress { done_bytes: total_bytes, total_bytes, eta_seconds: None });
        let is_given_up = Source::of_job(view, &task.id).is_some_and(|source| source.is_given_up);
        job.verdict =
            Some(if is_given_up { Verdict::Canceled } else { Verdict::Succeeded(Some(volume.0.to_string())) });
    });
    finished.await
}

pub(super) async fn clean_up(task: &Assignment) -> Result<(), ClusterError> {
    if let Some(source) = Source::of_job(&task.admin.cluster.view(), &task.id)
        && let Err(error) = scheduler(&task.admin)?.hold_source(&source, false).await
    {
        tracing::info!(job = task.id, error = error.message, "cannot end the hold of a backup; it expires in a week");
    }
    let ended = task.update(|view, job, batch| {
        let mut records = Transaction::default();
        records.delete::<Source>(view, None, &task.id);
        batch.push(records);
        task.end(job, Verdict::Canceled);
    });
    ended.await
}
