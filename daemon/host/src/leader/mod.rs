//! The loops that a process runs while it leads the metadata, in a daemon and in the simulator. They gather
//! reports, let [`xsan_control`] decide, and carry out the result.

pub mod absence;
pub mod rebalance;
pub mod repair;
pub(crate) mod space;
pub mod trash;

use raft_meta::{Command, MetaState, NodeState, Outcome, RaftGroup};
use std::collections::BTreeMap;
use std::sync::Arc;
use xsan_cluster::Done;
use xsan_cluster::clock::ClusterTime;
use xsan_cluster::events::News;
use xsan_cluster::maps::answers;
use xsan_cluster::report::{Detail, NodeReport, ReportCache, Reports, Versions};
use xsan_control::absence::Absences;
use xsan_control::rebalance::Rebuilds;
use xsan_env::Mutex;
use xsan_env::runtime::{BoxFuture, TaskHandle};
use xsan_env::{Env, Moment};
use xsan_serving::volumes::VolumeManager;
use xsan_types::{DeviceId, NodeId};

/// What a leader keeps in memory between its checks.
#[derive(Default)]
pub struct LeaderState {
    pub(crate) absences: Mutex<Absences>,
    pub(crate) rebuilds: Mutex<Rebuilds>,
    pub(crate) reports: ReportCache,
    pub(crate) space: space::State,
}

impl LeaderState {
    /// For how many seconds devices have been offline; empty unless this process leads.
    pub(crate) fn offline_seconds(&self, now: Moment) -> BTreeMap<DeviceId, u64> {
        self.absences.lock().reported(now)
    }
}

/// A process that may lead the metadata.
pub trait Leader: Send + Sync + 'static {
    /// The environment.
    fn env(&self) -> &Env;
    /// The cluster's time.
    fn time(&self) -> ClusterTime {
        ClusterTime::of_clock(self.env().wall_millis())
    }
    /// Its replica of the metadata.
    fn group(&self) -> &RaftGroup;
    /// The volumes it serves.
    fn volumes(&self) -> &VolumeManager;
    /// Its state as a leader.
    fn memory(&self) -> &LeaderState;
    /// Proposes a metadata command.
    fn propose(&self, command: Command) -> Done<'_, Outcome>;
    /// Collects the reports of all nodes that may respond.
    fn reports(&self, view: Arc<MetaState>) -> BoxFuture<'_, Reports>;
    /// Fetches the report of one node. It is needed only if heartbeats carry the versions of reports.
    fn node_report(&self, _node: NodeId) -> BoxFuture<'_, Option<NodeReport>> {
        Box::pin(std::future::ready(None))
    }
    /// Sends events to all nodes.
    fn publish(&self, news: News);
}

/// The nodes that may respond. One that is marked down may still serve guests.
pub(crate) fn reporting(view: &MetaState) -> Vec<NodeId> {
    view.nodes
        .values()
        .filter(|node| answers(node.state) || node.state == NodeState::Down)
        .map(|node| node.id)
        .collect()
}

/// As [`Leader::reports`], but fetches only those that have changed (docs/design/hosts.md#reports). They may lag by one heartbeat.
async fn cached_reports(process: &dyn Leader, view: &Arc<MetaState>, detail: Detail) -> Reports {
    let cache = &process.memory().reports;
    if cache.is_empty() {
        return process.reports(Arc::clone(view)).await;
    }
    cache.reports(&reporting(view), detail, process.env().now(), |node| process.node_report(node)).await
}

/// The versions of all reports, if heartbeats confirm them.
pub(crate) fn report_versions(process: &dyn Leader, view: &MetaState) -> Option<Versions> {
    process.memory().reports.versions(&reporting(view), process.env().now())
}

/// Starts all loops.
pub fn start(process: &Arc<impl Leader>) -> Vec<TaskHandle> {
    let handle = || Arc::clone(process) as Arc<dyn Leader>;
    let env = process.env();
    vec![
        env.spawn("moves", rebalance::run(handle())),
        env.spawn("idle repair", repair::run(handle())),
        env.spawn("trash", trash::run(handle())),
    ]
}
