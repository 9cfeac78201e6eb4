//! Runs the jobs of this node, and takes over those of nodes that are down (RFC 0085).

mod following;
mod transfers;

use crate::commit::transact_batch;
use crate::handler::Admin;
use crate::idempotency;
use crate::jobs::{self, Job, Verdict};
use raft_meta::{Batch, MetaError, MetaState, NodeState};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use xsan_cluster::ClusterError;
use xsan_env::runtime::TaskHandle;

const RETRY_AFTER: Duration = Duration::from_secs(1);
const EXPIRE_EVERY: Duration = Duration::from_secs(3600);
/// The backups and restores that one node runs at a time for each tenant, and for all other callers together.
const TRANSFERS_MAX: usize = 2;

/// Aborts a task when it is dropped.
struct Task(TaskHandle);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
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
    let env = admin.cluster.env();
    let _expiry = Task(env.spawn("job expiry", expire(admin.clone())));
    let (mut changes, mut tasks, mut slots) = (admin.cluster.changes(), BTreeMap::new(), BTreeMap::new());
    loop {
        changes.borrow_and_update();
        let (view, mut before) = (admin.cluster.view(), std::mem::take(&mut tasks));
        for (id, job) in jobs::running(&view) {
            let Some(duty) = duty(&admin, &view, &job) else { continue };
            let task = before.remove(&(id.to_owned(), duty)).unwrap_or_else(|| {
                let slots = slots.entry(job.tenant.clone()).or_insert_with(|| Arc::new(Semaphore::new(TRANSFERS_MAX)));
                let assignment =
                    Assignment { admin: admin.clone(), id: id.to_owned(), job, duty, slots: Arc::clone(slots) };
                Task(env.spawn("job", assignment.complete()))
            });
            tasks.insert((id.to_owned(), duty), task);
        }
        drop((view, before));
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// While this node leads, deletes old jobs and receipts.
async fn expire(admin: Admin) {
    let cluster = &*admin.cluster;
    loop {
        cluster.env().sleep(EXPIRE_EVERY).await;
        while cluster.leads() {
            let (view, now_millis) = (cluster.view(), cluster.time().confirmed_millis);
            let mut records = idempotency::expired(&view, now_millis);
            jobs::expire(&view, &mut records, now_millis);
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
    slots: Arc<Semaphore>,
}

impl Assignment {
    /// Every step can be repeated. The task is aborted when the metadata shows that the duty has ended.
    async fn complete(self) {
        let (own, is_transfer) = (self.admin.cluster.own_node(), self.job.work.repository().is_some());
        loop {
            let result = match self.duty {
                Duty::TakeOver => self.update(|_, job, _| job.node = own).await,
                Duty::Run if is_transfer => transfers::run(&self).await,
                Duty::Run => following::run(&self).await,
                Duty::CleanUp if is_transfer => transfers::clean_up(&self).await,
                Duty::CleanUp => following::reverse(&self).await,
            };
            if let Err(error) = result {
                tracing::debug!(job = self.id, %error, "a step of a job failed; will retry");
            }
            self.admin.cluster.env().sleep(RETRY_AFTER).await;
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
