//! The released items of [`DevCluster`] that its daemon has made unnecessary.

use crate::dev::DevCluster;
use crate::leader::{Leader, LeaderState};
use raft_meta::{Command, MetaState, Outcome, RaftGroup, ReplicaId};
use std::sync::Arc;
use xsan_cluster::Done;
use xsan_cluster::clock::ClusterTime;
use xsan_cluster::events::News;
use xsan_cluster::report::{IoCounts, Reports};
use xsan_env::Env;
use xsan_env::runtime::BoxFuture;
use xsan_serving::VolumeManager;
use xsan_telemetry::{Device, Source};

#[doc(hidden)]
impl DevCluster {
    /// Does nothing: [`DevCluster::open`] starts all tasks.
    pub fn keep(self: &Arc<Self>) {}
}

impl Source for DevCluster {
    fn guest_io(&self) -> IoCounts {
        self.host.guest_io()
    }
    fn open_devices(&self) -> Vec<Device> {
        self.host.open_devices()
    }
}

impl Leader for DevCluster {
    fn env(&self) -> &Env {
        self.host.env()
    }
    fn time(&self) -> ClusterTime {
        self.host.time()
    }
    fn group(&self) -> &RaftGroup {
        self.host.group()
    }
    fn volumes(&self) -> &VolumeManager {
        self.host.volumes()
    }
    fn memory(&self) -> &LeaderState {
        self.host.memory()
    }
    fn propose(&self, command: Command) -> Done<'_, Outcome> {
        Box::pin(self.host.propose(command))
    }
    fn reports(&self, view: Arc<MetaState>) -> BoxFuture<'_, Reports> {
        self.host.reports(view)
    }
    fn tell(&self, news: News) {
        self.host.tell(news);
    }
    fn stands_in(&self, leader: ReplicaId) -> BoxFuture<'_, bool> {
        self.host.stands_in(leader)
    }
}
