//! Requests about the cluster as a whole: status, events, what-if and background jobs.

use super::handler::{Admin, Answer, Routes, plan};
use super::nodes::find_node;
use crate::cluster::Cluster;
use crate::commit::transact;
use crate::jobs;
use crate::paths::Path;
use axum::Json;
use axum::extract::Query;
use raft_meta::{Command, Job};
use std::collections::BTreeSet;
use std::time::Duration;
use xsan_api::EventsQuery;
use xsan_api::op;
use xsan_api::socket_alias::nbd_socket;
use xsan_api::{ClusterStatus, Done, Event, Outlook, PauseJob, Role, ScrubStarted, Severity, WhatIf};
use xsan_cluster::Facts;
use xsan_cluster::maps::node_name;
use xsan_control::status::{self, Observation};
use xsan_control::what_if::outlook;
use xsan_types::NodeId;

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::status(), status)
        .serve(op::recent_events(), events)
        .serve(op::what_if(), what_if)
        .serve(op::start_scrub(), start_scrub)
        .serve(op::pause_job(), pause_job)
}

/// Asks all nodes and computes the status.
pub async fn cluster_status(cluster: &dyn Cluster, nbd: &[String]) -> ClusterStatus {
    of_facts(cluster, &cluster.facts().await, nbd).await
}

/// The reports of devices without those of volumes, for a cheap bound on free space: garbage only adds to it. The view is whole,
/// because reservations and the limits of pools depend on its volumes.
pub(crate) async fn device_facts(cluster: &dyn Cluster) -> Facts {
    let facts = cluster.facts_of(&|_| None).await;
    Facts { view: cluster.view(), ..facts }
}

pub(super) async fn of_facts(cluster: &dyn Cluster, facts: &Facts, nbd: &[String]) -> ClusterStatus {
    let (events, now_millis) = dated_events(cluster).await;
    add_local(cluster, compute(facts, &events, now_millis, nbd), facts)
}

/// As [`cluster_status`], and whether there is a quorum.
pub async fn check(cluster: &dyn Cluster) -> (ClusterStatus, bool) {
    let (facts, (events, now_millis)) = (cluster.facts().await, dated_events(cluster).await);
    let computed = move || (compute(&facts, &events, now_millis, &[]), facts);
    let (status, facts) = plan(cluster, computed).await;
    (add_local(cluster, status, &facts), facts.metadata_answers)
}

/// The recent events, and the present, both in the cluster's time.
async fn dated_events(cluster: &dyn Cluster) -> (Vec<Event>, u64) {
    let mut events = cluster.events().after(cluster.env(), 0, Duration::ZERO).await;
    let (now_millis, own_millis) = (cluster.time().millis, cluster.env().wall_millis());
    // Events are dated by this host's clock.
    for event in &mut events {
        event.at_millis = now_millis.saturating_sub(own_millis.saturating_sub(event.at_millis));
    }
    (events, now_millis)
}

fn compute(facts: &Facts, events: &[Event], now_millis: u64, nbd: &[String]) -> ClusterStatus {
    let nbd_socket = &nbd_socket(&facts.dir);
    let mut status = status::cluster_status(&Observation { facts, events, now_millis, nbd, nbd_socket });
    crate::job_status::add_to(&mut status, facts);
    let mut problems = crate::job_status::failures(&facts.view);
    problems.extend(crate::source_status::add_to(&mut status, &facts.view));
    problems.extend(xsan_notify::settings::problems(&facts.view));
    problems.extend(xsan_access::health::warnings(&facts.view, facts.reports().flat_map(|report| &report.refused)));
    problems.extend(xsan_replication::status::add_to(&mut status, &facts.view, now_millis));
    let schedules = status.backup_schedules.iter().chain(&status.snapshot_schedules);
    let mut evidence = xsan_control::backups::subjects::evidence(&facts.view, schedules, now_millis);
    evidence.extend(xsan_replication::coverage::evidence(&facts.view, now_millis));
    problems.extend(xsan_control::guests::protection::add_to(&mut status, facts, &evidence));
    problems.extend(xsan_control::guests::restart_status::add_to(&mut status, facts, now_millis));
    add_problems(&mut status, problems);
    status
}

fn add_local(cluster: &dyn Cluster, mut status: ClusterStatus, facts: &Facts) -> ClusterStatus {
    status.problems.splice(..0, crate::keys::waiting_conversions(&status.volumes));
    status.problems.splice(..0, xsan_access::health::notices(facts));
    status.problems.splice(..0, crate::snapshots::locks::prolonged(cluster));
    status.problems.splice(..0, xsan_control::health::clocks::retention(&facts.view, &cluster.time()));
    status
}

async fn status(admin: Admin, caller: xsan_api::Caller) -> Answer<ClusterStatus> {
    let mut status = cluster_status(&*admin.cluster, &admin.nbd).await;
    check_key_sources(&*admin.cluster, &mut status).await;
    status.volumes.iter_mut().for_each(|volume| crate::visibility::volume(&caller, volume));
    Ok(Json(status))
}

/// Warns of hosts that would restart without the cluster key. Scrapes of the metrics omit this: they would keep running key commands.
pub(super) async fn check_key_sources(cluster: &dyn Cluster, status: &mut ClusterStatus) {
    let Some(serving) = cluster.serving() else { return };
    add_problems(status, serving.keys().source_problems().await);
}

fn add_problems(status: &mut ClusterStatus, warnings: Vec<xsan_api::Problem>) {
    if warnings.is_empty() {
        return;
    }
    // The worst problems come last.
    let (infos, mut warnings): (Vec<_>, Vec<_>) =
        warnings.into_iter().partition(|problem| problem.severity == Severity::Info);
    warnings.sort_by_key(|problem| problem.severity == Severity::Error);
    status.problems.splice(..0, infos);
    let at = status.problems.iter().take_while(|problem| problem.severity != Severity::Error).count();
    status.problems.splice(at..at, warnings);
    status::apply_problems(status);
}

async fn events(admin: Admin, Query(query): Query<EventsQuery>) -> Answer<Vec<Event>> {
    let patience = Duration::from_secs(query.wait.min(60));
    Ok(Json(admin.cluster.events().after(admin.cluster.env(), query.after, patience).await))
}

async fn what_if(admin: Admin, Json(request): Json<WhatIf>) -> Answer<Outlook> {
    let lost: BTreeSet<NodeId> = request.lose.iter().map(|name| find_node(&admin, name)).collect::<Result<_, _>>()?;
    let facts = admin.cluster.facts().await;
    Ok(Json(plan(&*admin.cluster, move || outlook(&facts, &lost)).await))
}

async fn start_scrub(admin: Admin, caller: xsan_api::Caller) -> Answer<ScrubStarted> {
    let before = admin.cluster.facts_of(&|_| None).await;
    let silent = admin.cluster.scrub().await;
    // Reading a bucket can cost money.
    let reads_all = caller.role == Role::Admin;
    // The disks are scrubbed even without a quorum. `xsan scrub report` shows whether the cold tier was.
    if let Some(serving) = admin.cluster.serving()
        && let Err(error) = xsan_serving::cold_scrub::request(serving.member(), reads_all).await
    {
        tracing::warn!(%error, "cannot start the scrub of the cold tiers");
    }
    let mut started = ScrubStarted { silent, job: None };
    if before.metadata_answers {
        let nodes = before.nodes.iter().filter(|node| !started.silent.contains(&node_name(&before.view, node.id)));
        let ends = nodes.filter_map(|node| Some((node.id, node.reported()?.scrub.as_ref()?.ended_millis)));
        let (cluster, work) = (&*admin.cluster, jobs::Work::Scrub { previous_ends: ends.collect() });
        let recorded = transact(cluster, |view, records| {
            let job = Some(jobs::add(cluster, view, records, &caller, work.clone(), "")?);
            Ok(ScrubStarted { job, silent: started.silent.clone() })
        });
        started = recorded.await?;
    }
    Ok(Json(started))
}

async fn pause_job(admin: Admin, Path(job): Path<Job>, Json(request): Json<PauseJob>) -> Answer<Done> {
    admin.apply(Command::PauseJob { job, paused: request.paused }).await
}
