//! The job runner: keeps a task for each requested job, scheduled attempt, peer and replica of this node, and takes over the
//! jobs of nodes that are down (docs/design/management.md#jobs).

mod fetching;
mod following;
mod transfers;

use crate::backup_schedules::scheduler;
use crate::cluster::Cluster;
use crate::commit::transact_batch;
use crate::handler::Admin;
use crate::jobs::{self, Job, Verdict, Work};
use crate::{idempotency, job_status, recoveries, replication};
use futures::FutureExt;
use raft_meta::{Batch, MetaError, MetaState, NodeState};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use xsan_cluster::{ClusterError, duties};
use xsan_scheduler::Scheduler;

const RETRY_AFTER: Duration = Duration::from_secs(1);
const EXPIRE_EVERY: Duration = Duration::from_secs(3600);
/// The backups and restores that one node runs at a time for each tenant, and for all other callers together.
const TRANSFERS_MAX: usize = 2;
/// Those that it runs for all tenants together.
const TENANT_TRANSFERS_MAX: usize = 6;

/// Identifies a task.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Job(String, Duty),
    Attempt(xsan_scheduler::Task),
    Replication(xsan_replication::Task),
}

/// What this node has to do about a job. A task is replaced when that changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Duty {
    TakeOver,
    Run,
    CleanUp,
}

fn duty(admin: &Admin, view: &MetaState, job: &Job) -> Option<Duty> {
    let is_abandoned = job.node.and_then(|node| view.node(node)).is_none_or(|node| node.state == NodeState::Down);
    match admin.cluster.own_node().filter(|own| job.node != Some(*own)) {
        _ if job.ended_millis.is_some() => None,
        None => Some(if job.verdict.is_none() { Duty::Run } else { Duty::CleanUp }),
        Some(own) => {
            let is_able = !view.is_witness(own) && view.node(own).is_some_and(|node| node.state != NodeState::Down);
            (is_abandoned && is_able).then_some(Duty::TakeOver)
        }
    }
}

/// Runs until it is aborted or the metadata shuts down.
pub async fn run(admin: Admin) {
    let cluster = &*admin.cluster;
    let (mut slots, mut active, mut replicas) = (BTreeMap::new(), Vec::new(), xsan_replication::Tasks::default());
    let of_tenants = Arc::new(Semaphore::new(TENANT_TRANSFERS_MAX));
    let duties = || {
        let view = cluster.view();
        let jobs: Vec<(String, Job)> = jobs::running(&view).map(|(id, job)| (id.to_owned(), job)).collect();
        let before: Vec<String> = std::mem::replace(&mut active, jobs.iter().map(|(id, _)| id.clone()).collect());
        let failures = before.iter().filter_map(|id| job_status::failure_event(&view, id));
        cluster.events().add(cluster.env().wall_millis(), failures.collect());
        let assign = |(id, job): (String, Job)| {
            let duty = duty(&admin, &view, &job)?;
            let slots = slots.entry(job.tenant.clone()).or_insert_with(|| Arc::new(Semaphore::new(TRANSFERS_MAX)));
            let slots = [&*slots].into_iter().chain(job.tenant.as_ref().map(|_| &of_tenants)).cloned().collect();
            let assignment = Assignment { admin: admin.clone(), id: id.clone(), job, duty, slots };
            Some((Key::Job(id, duty), assignment.complete().boxed()))
        };
        let mut tasks = Vec::from_iter(jobs.into_iter().filter_map(assign));
        for task in scheduler(&admin).map_or_default(Scheduler::tasks) {
            tasks.push((Key::Attempt(task), attempt(admin.clone(), task).boxed()));
        }
        if let Ok(site) = replication::site(&admin) {
            let start = |task: &xsan_replication::Task| task.clone().run(site.clone()).boxed();
            tasks.extend(replicas.of(site).iter().map(|task| (Key::Replication(task.clone()), start(task))));
        }
        tasks
    };
    tokio::select! {
        biased;
        () = duties::follow(cluster.env(), cluster.changes(), duties) => {}
        () = expire(cluster) => {}
        () = replication::supervise(cluster) => {}
        () = start_recoveries(&admin) => {}
    }
}

async fn attempt(admin: Admin, task: xsan_scheduler::Task) {
    if let Ok(scheduler) = scheduler(&admin) {
        Box::pin(scheduler.run(task)).await;
    }
}

/// While this node leads, starts the drills that are due, and the failovers that a peer has asked for.
async fn start_recoveries(admin: &Admin) {
    let (cluster, mut changes) = (&*admin.cluster, admin.cluster.changes());
    loop {
        // An idle cluster sets no timer.
        while !recoveries::is_expected(&cluster.view()) {
            if changes.changed().await.is_err() {
                return;
            }
        }
        cluster.env().sleep(RETRY_AFTER).await;
        if cluster.leads()
            && replication::site(admin).is_ok()
            && let Err(error) = Box::pin(recoveries::start_due(admin)).await
        {
            tracing::debug!(%error, "cannot start a drill or a failover; will retry");
        }
    }
}

/// While this node leads, deletes old jobs and receipts.
async fn expire(cluster: &dyn Cluster) {
    loop {
        cluster.env().sleep(EXPIRE_EVERY).await;
        while cluster.leads() {
            let (view, now_millis) = (cluster.view(), cluster.time().confirmed_millis);
            let mut records = idempotency::expired(&view, now_millis);
            jobs::expire(&view, &mut records, now_millis);
            recoveries::expire(&view, &mut records);
            if records.is_empty() || cluster.propose(records.into()).await.is_err() {
                break;
            }
        }
    }
}

/// One duty of this node for one job.
struct Assignment {
    admin: Admin,
    id: String,
    /// As it was when the duty began.
    job: Job,
    duty: Duty,
    /// A transfer needs a place in each, in this order.
    slots: Vec<Arc<Semaphore>>,
}

impl Assignment {
    /// Every step can be repeated. The task is aborted when the metadata shows that the duty has ended.
    async fn complete(self) {
        loop {
            if let Err(error) = Box::pin(self.step()).await {
                tracing::debug!(job = self.id, %error, "a step of a job failed; will retry");
            }
            self.admin.cluster.env().sleep(RETRY_AFTER).await;
        }
    }

    async fn step(&self) -> Result<(), ClusterError> {
        let (own, is_transfer) = (self.admin.cluster.own_node(), self.job.work.repository().is_some());
        match (self.duty, &self.job.work) {
            (Duty::TakeOver, _) => self.update(|_, job, _| job.node = own).await,
            (Duty::Run, Work::Fetch { .. }) => fetching::run(self).await,
            (Duty::CleanUp, Work::Fetch { .. }) => fetching::clean_up(self).await,
            (Duty::Run, Work::Recover(request)) => {
                let verdict = recoveries::run::run(&self.admin, (&self.id, &self.job), request).await?;
                self.update(|_, job, _| job.verdict = Some(verdict.clone())).await
            }
            (Duty::CleanUp, Work::Recover(request)) => {
                recoveries::run::clean_up(&self.admin, &self.id, request).await?;
                self.update(|_, job, _| self.end(job, Verdict::Canceled)).await
            }
            (Duty::Run, _) if is_transfer => transfers::run(self).await,
            (Duty::Run, _) => following::run(self).await,
            (Duty::CleanUp, _) if is_transfer => transfers::clean_up(self).await,
            (Duty::CleanUp, _) => following::reverse(self).await,
        }
    }

    /// Changes the job, together with other commands, if this node still has the duty.
    async fn update(&self, change: impl Fn(&MetaState, &mut Job, &mut Batch)) -> Result<(), ClusterError> {
        let updated = transact_batch(&*self.admin.cluster, |view, records, batch| {
            let job = jobs::find(view, &self.id).filter(|job| duty(&self.admin, view, job) == Some(self.duty));
            let mut job = job.ok_or(MetaError::Outdated)?;
            change(view, &mut job, batch);
            job.put(view, records, &self.id);
            Ok(())
        });
        updated.await
    }

    /// Ends `job`. A verdict that it already has stays.
    fn end(&self, job: &mut Job, verdict: Verdict) {
        job.verdict.get_or_insert(verdict);
        job.ended_millis = Some(self.admin.cluster.time().millis);
    }
}
