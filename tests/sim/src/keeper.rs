//! Who looks after the cluster: the process that leads the metadata, by the same code as on a host.

use crate::canary::Canary;
use crate::gateway::Gateway;
use crate::world::{Running, World};
use futures::FutureExt;
use raft_meta::{Command, Consensus, MetaState, Outcome, RaftGroup};
use std::sync::Arc;
use xsan_cluster::Done;
use xsan_cluster::events::News;
use xsan_cluster::report::{Asked, NodeReport, Reports, layout};
use xsan_env::Env;
use xsan_env::runtime::BoxFuture;
use xsan_host::leader::{Leader, LeaderState};
use xsan_serving::VolumeManager;

/// A replica of the metadata, and what its process serves for a while.
pub(crate) struct Replica {
    pub(crate) world: Arc<World>,
    pub(crate) group: RaftGroup,
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) memory: LeaderState,
}

impl Leader for Replica {
    fn env(&self) -> &Env {
        &self.gateway.env
    }
    fn group(&self) -> &RaftGroup {
        &self.group
    }
    fn volumes(&self) -> &VolumeManager {
        &self.gateway.manager
    }
    fn memory(&self) -> &LeaderState {
        &self.memory
    }
    fn propose(&self, mut command: Command) -> Done<'_, Outcome> {
        if let (Canary::NeverDiverts, Command::Rebalance(rebalance)) = (self.world.canary, &mut command) {
            rebalance.full.clear();
        }
        Box::pin(self.group.propose(command).map(|answer| Ok(answer?)))
    }
    fn reports(&self, _view: Arc<MetaState>) -> BoxFuture<'_, Reports> {
        Box::pin(self.world.reports())
    }
    fn publish(&self, _: News) {
        // Nobody reads events here.
    }
}

impl World {
    /// What the processes that run say of themselves.
    pub async fn reports(&self) -> Reports {
        let mut reports = Reports::default();
        for Running { id, node, follower } in self.hosts.iter().filter_map(|host| host.running()) {
            let report = NodeReport { backfills: follower.backfills(), ..NodeReport::of_storage(&node).await };
            reports.nodes.insert(id, report);
        }
        for gateway in self.all_gateways() {
            let mut report = NodeReport::default();
            gateway.manager.report_all(&mut report, |_| 0);
            if self.canary == Canary::RebuiltLies {
                self.call_whole(&mut report);
            }
            reports.others.push(report);
        }
        reports
    }

    fn call_whole(&self, report: &mut NodeReport) {
        let view = self.meta.link().view();
        report.volumes.values_mut().for_each(|volume| volume.engine.segments_with_holes = 0);
        for finding in &mut report.findings {
            let Some(pool) = view.volume(finding.volume).and_then(|volume| view.pools.get(&volume.pool)) else {
                continue;
            };
            finding.asked = Some(Asked { epoch: view.epoch, layout: layout(&view, pool) });
            finding.lacks.clear();
            finding.silent = None;
        }
    }
}
