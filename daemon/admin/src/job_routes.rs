//! Lists, shows, cancels and dismisses jobs.

use crate::commit::{preview, transact};
use crate::handler::{Admin, Answer, Routes, invalid};
use crate::jobs::{self, Job, Verdict, Work};
use crate::pages::Page;
use crate::pages::passes;
use crate::paths::Path;
use crate::{telemetry, tenants, visibility};
use axum::Json;
use axum::extract::Query;
use raft_meta::MetaState;
use std::time::Duration;
use xsan_api::op;
use xsan_api::{ApiError, Caller, ClusterStatus, HealthCode, JobInfo, JobStatus, MoveStatus, Problem, Role};
use xsan_api::{JobQuery, WaitQuery};
use xsan_cluster::ClusterError;
use xsan_cluster::maps::node_name;
use xsan_types::ErrorKind;

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::list_jobs(), list)
        .serve(op::show_job(), show)
        .serve(op::cancel_job(), cancel)
        .serve(op::dismiss_job(), dismiss)
}

/// A tenant sees the jobs that it has started.
fn visible(view: &MetaState, caller: &Caller) -> Result<impl Fn(&Job) -> bool + use<>, ClusterError> {
    let tenant = tenants::of(view, caller)?;
    Ok(move |job: &Job| {
        tenant.as_ref().is_none_or(|it| job.tenant.as_deref() == Some(it.name()) && job.tenant_id == it.id)
    })
}

fn find(view: &MetaState, caller: &Caller, id: &str) -> Result<Job, ClusterError> {
    let unknown = || ApiError::new(ErrorKind::NotFound, format!("job {id:?} does not exist"), "see `xsan job history`");
    Ok(jobs::find(view, id).filter(visible(view, caller)?).ok_or_else(unknown)?)
}

/// The background work of the cluster that a job follows.
fn parts(view: &MetaState, status: &ClusterStatus, job: &Job) -> Vec<JobStatus> {
    let moves = |is_own: &dyn Fn(&MoveStatus) -> bool| {
        let part = |it: &MoveStatus| JobStatus {
            done_bytes: Some(it.done_bytes),
            total_bytes: Some(it.total_bytes),
            eta_seconds: it.eta_seconds,
            reason: it.waits_for.clone(),
            ..JobStatus::default()
        };
        status.moves.iter().filter(|it| is_own(it)).map(part).collect()
    };
    let listed = |kind: &str, subject: Option<String>| {
        let jobs = status.jobs.iter().filter(|it| it.job == kind && passes(subject.as_ref(), Some(&it.subject)));
        jobs.cloned().collect()
    };
    match &job.work {
        Work::Backup { .. }
        | Work::Restore { .. }
        | Work::RestoreGuest { .. }
        | Work::Fetch { .. }
        | Work::Recover(_) => Vec::new(),
        Work::Scrub { .. } => listed("scrub", None),
        Work::Scheduled | Work::Snapshots => {
            listed(job.work.kind().in_text(), Some(format!("schedule {}", job.subject)))
        }
        Work::Flatten { volume } => listed("flatten", view.volume(*volume).map(|it| format!("volume {}", it.name))),
        Work::Drain { node } => moves(&|it| it.node == node_name(view, *node)),
        Work::RemoveDevice { device } => moves(&|it| it.device == device.to_string()),
        Work::Move { volume, .. } => {
            let moves = status.volumes.iter().filter(|it| it.id == volume.0).flat_map(|it| &it.pool_move);
            let parts = moves.map(|it| JobStatus {
                done_bytes: it.total_bytes.zip(it.left_bytes).map(|(total, left)| total.saturating_sub(left)),
                total_bytes: it.total_bytes,
                eta_seconds: it.eta_seconds,
                reason: it.waits_for.clone(),
                ..JobStatus::default()
            });
            parts.collect()
        }
    }
}

/// The problem that keeps a job from making progress.
fn obstacle(status: &ClusterStatus, job: &Job) -> Option<String> {
    let is_pause = |problem: &Problem, of: &str| problem.code == HealthCode::JOB_PAUSED && problem.subject == of;
    let stops = |problem: &&Problem| match job.work {
        Work::Drain { .. } | Work::RemoveDevice { .. } => is_pause(problem, "moves"),
        Work::Scrub { .. } => is_pause(problem, "scrub"),
        Work::Scheduled | Work::Snapshots => false,
        _ => status.volume(&job.subject).is_ok_and(|volume| problem.stops(volume)),
    };
    status.problems.iter().find(stops).map(|problem| format!("{}; see `xsan health`", problem.message))
}

async fn describe(admin: &Admin, view: &MetaState, caller: &Caller, id: &str, job: &Job) -> JobInfo {
    let mut info = job.info(view, id);
    if job.verdict.is_none() && !job.work.has_progress() {
        let parts = parts(view, &telemetry::snapshot(admin).await.overview.status, job);
        info.done_bytes = parts.iter().filter_map(|it| it.done_bytes).reduce(u64::saturating_add);
        info.total_bytes =
            parts.iter().filter_map(|it| it.total_bytes).reduce(u64::saturating_add).filter(|it| *it > 0);
        info.eta_seconds = parts.iter().map(|it| it.eta_seconds).reduce(|one, other| Some(one?.max(other?))).flatten();
        info.waits_for = parts.into_iter().filter(|it| it.state != "runs").find_map(|it| it.reason);
    }
    if job.verdict.is_none() && info.waits_for.is_none() && info.eta_seconds.is_none() {
        info.waits_for = obstacle(&telemetry::snapshot(admin).await.overview.status, job);
    }
    visibility::text(caller, &mut info.waits_for);
    JobInfo { error: info.error.map(|error| visibility::repository_error(caller, error)), ..info }
}

async fn list(admin: Admin, caller: Caller, Query(query): Query<JobQuery>) -> Answer<Vec<JobInfo>> {
    let view = admin.current_view().await;
    let is_visible = visible(&view, &caller)?;
    let all = jobs::running(&view).chain(jobs::ended(&view)).map(|(id, job)| (job.info(&view, id), job));
    let all = all.chain(jobs::scheduled(&view).map(|(id, job)| (job.info(&view, &id), job)));
    let selected = all.filter(|(info, job)| {
        is_visible(job)
            && query.state.is_none_or(|state| state == info.state)
            && query.kind.is_none_or(|kind| kind == info.kind)
            && passes(query.subject.as_ref(), Some(&info.subject))
    });
    let (page, mut infos) = (Page::selected_by(&query)?.of(selected, |(info, _)| &info.id), Vec::new());
    for (info, job) in page {
        infos.push(describe(&admin, &view, &caller, &info.id, &job).await);
    }
    Ok(Json(infos))
}

async fn show(admin: Admin, caller: Caller, Path(id): Path<String>, Query(query): Query<WaitQuery>) -> Answer<JobInfo> {
    let (cluster, mut changes) = (&*admin.cluster, admin.cluster.changes());
    cluster.catch_up().await;
    let is_running = || find(&cluster.view(), &caller, &id).is_ok_and(|job| job.ended_millis.is_none());
    let end = async { while is_running() && changes.changed().await.is_ok() {} };
    cluster.env().timeout(Duration::from_secs(query.wait.min(60)), end).await;
    let view = cluster.view();
    Ok(Json(describe(&admin, &view, &caller, &id, &find(&view, &caller, &id)?).await))
}

/// A tenant may have lost the volume or its former pool since the job began.
fn check_reversal(view: &MetaState, caller: &Caller, work: &Work) -> Result<(), ClusterError> {
    if let Work::Flatten { volume } | Work::Move { volume, .. } = work
        && view.volume(*volume).is_some_and(|volume| !caller.sees(volume.name.as_str()))
    {
        return invalid("the volume of this job no longer belongs to the tenant");
    }
    if let Work::Move { from, .. } = work
        && let Some(pool) = view.pools.get(from)
    {
        tenants::usable_pool(view, caller, pool.name.as_str())?;
    }
    preview(view, &work.reversal(view)).map(drop)
}

async fn cancel(admin: Admin, caller: Caller, Path(id): Path<String>) -> Answer<JobInfo> {
    let canceled = transact(&*admin.cluster, |view, records| {
        let mut job = find(view, &caller, &id)?;
        if matches!(job.work, Work::Drain { .. } | Work::RemoveDevice { .. } | Work::Recover(_)) {
            xsan_https::guard::require(&caller, Role::Admin, &format!("cancel a {}", job.work.kind().in_text()))?;
        }
        match (&job.verdict, job.work.irreversible(view)) {
            (Some(Verdict::Canceled), _) => {}
            (Some(Verdict::Succeeded(_)), _) => return invalid(format!("job {id} has already succeeded")),
            (Some(Verdict::Failed(_)), _) => return invalid(format!("job {id} has already failed")),
            (None, Some(reason)) => return invalid(reason),
            (None, None) => {
                check_reversal(view, &caller, &job.work)?;
                job.verdict = Some(Verdict::Canceled);
                job.put(view, records, &id);
            }
        }
        Ok(job.info(view, &id))
    });
    Ok(Json(canceled.await?))
}

async fn dismiss(admin: Admin, caller: Caller, Path(id): Path<String>) -> Answer<JobInfo> {
    let dismissed = transact(&*admin.cluster, |view, records| {
        let job = find(view, &caller, &id)?;
        match job.work {
            _ if !job.has_failed() => return invalid(format!("job {id} has not failed")),
            Work::Scheduled | Work::Snapshots => {
                return invalid("health reports a schedule until one of its runs succeeds");
            }
            _ => jobs::dismiss(view, records, &id),
        }
        let info = job.info(view, &id);
        Ok(JobInfo { error: info.error.map(|error| visibility::repository_error(&caller, error)), ..info })
    });
    Ok(Json(dismissed.await?))
}
