//! Storage nodes without a daemon of their own: another daemon runs them in its process, and calls them directly
//! (docs/design/management.md#the-development-cluster).

use raft_meta::MetaState;
use std::path::PathBuf;
use std::sync::Arc;
use xsan_cluster::events::News;
use xsan_cluster::peers::Peers;
use xsan_cluster::report::{IoCounts, NodeFacts, NodeReport};
use xsan_cluster::{ClusterError, Member};
use xsan_env::Mutex;
use xsan_node::{Node, NodeOpenError, OpenProgress};
use xsan_serving::VolumeManager;
use xsan_storage::Storage;
use xsan_storage::follow::Follower;
use xsan_storage::handle::NodeHandle;
use xsan_storage::scrub::{self, Scrubber};
use xsan_telemetry::Device;
use xsan_types::NodeId;
use xsan_wire::node::{DeviceStatus, NodeApi};

/// A storage node inside a daemon. It can stop and start while the daemon runs.
pub(crate) struct EmbeddedNode {
    pub id: NodeId,
    /// How pools reach it.
    pub handle: Arc<NodeHandle>,
    pub dir: PathBuf,
    running: Mutex<Option<Running>>,
    /// When its state last changed, in milliseconds since 1970.
    pub since_millis: Mutex<u64>,
}

/// An open node and its tasks.
#[derive(Clone)]
pub(crate) struct Running {
    node: Arc<Node>,
    follower: Arc<Follower>,
    scrubber: Arc<Scrubber>,
}

impl Running {
    /// Closes the node: cleanly, or without a flush, as a crash of its process would.
    pub(crate) async fn end(self, crash: bool) {
        self.follower.end();
        self.scrubber.save().await;
        if crash {
            self.node.kill().await;
        } else {
            self.node.close().await;
        }
    }
}

impl EmbeddedNode {
    /// A stopped node whose files are in `dir`.
    pub(crate) fn new(id: NodeId, dir: PathBuf, now_millis: u64) -> Self {
        Self { id, handle: Arc::default(), dir, running: Mutex::default(), since_millis: Mutex::new(now_millis) }
    }

    pub(crate) fn index(&self) -> PathBuf {
        self.dir.join("index")
    }

    pub(crate) fn device_file(&self) -> PathBuf {
        self.dir.join("device.img")
    }

    pub(crate) fn running(&self) -> Option<Running> {
        self.running.lock().clone()
    }

    /// Opens its storage, as a new incarnation.
    pub(crate) async fn open(
        &self,
        storage: &Storage,
        view: &MetaState,
    ) -> Result<(Arc<Node>, DeviceStatus), ClusterError> {
        let name = view.node(self.id).map_or_else(|| self.id.to_string(), |node| node.name.to_string());
        let failed = |reason: String| ClusterError::Node { node: name.clone(), reason };
        let disk = storage.open_disk(&self.device_file(), None).await?;
        let opened = storage.open_node(view.cluster, self.id).await?;
        let outdated = |device| {
            failed(format!(
                "{}. Reconnect the newer disk. Only if no other copy of its data exists, delete {} and restart the node, which \
                 then accepts this disk as it is",
                NodeOpenError::Outdated(device),
                self.index().display()
            ))
        };
        storage.add_device(&opened, &name, &(disk, self.index()), true, &OpenProgress::default(), outdated).await?;
        let statuses = opened.devices().await.map_err(|error| failed(error.to_string()))?;
        let status = statuses.into_iter().next().ok_or_else(|| failed("the node has no device".into()))?;
        Ok((opened, status))
    }

    /// Makes `node` reachable, and has it follow the metadata. `publish` receives the findings of its scrub.
    pub(crate) fn run(
        &self,
        node: Arc<Node>,
        member: &Member,
        volumes: &VolumeManager,
        publish: impl Fn(News) + Send + Sync + 'static,
    ) {
        let Member { env, consensus, peers, .. } = member;
        let follower = Arc::new(Follower::start(env, &node, consensus, peers, Default::default(), None));
        follower.repair_with(volumes);
        self.handle.start(Arc::<Node>::clone(&node));
        let scrubber = Arc::new(Scrubber::new(env, &node, volumes, Some(&self.dir), publish));
        follower.with(env.spawn("scrub", scrub::run(Arc::clone(&scrubber))));
        *self.running.lock() = Some(Running { node, follower, scrubber });
    }

    /// Takes the running node out of the reports. It answers calls until its handle is stopped.
    pub(crate) fn take(&self) -> Option<Running> {
        self.running.lock().take()
    }
}

/// All nodes of a cluster, in order, if one daemon runs them.
#[derive(Default)]
pub(crate) struct EmbeddedNodes {
    pub nodes: Vec<EmbeddedNode>,
    /// Serializes stops and starts.
    pub changing: tokio::sync::Mutex<()>,
    /// The handle of every node that was removed before the start.
    removed: Arc<NodeHandle>,
}

impl EmbeddedNodes {
    pub(crate) fn new(nodes: Vec<EmbeddedNode>) -> Arc<Self> {
        Arc::new(Self { nodes, ..Self::default() })
    }

    pub(crate) fn named(&self, view: &MetaState, name: &str) -> Result<&EmbeddedNode, ClusterError> {
        let id = view.node_named(name).map(|node| node.id);
        self.nodes.iter().find(|node| Some(node.id) == id).ok_or_else(|| ClusterError::NoNode(name.to_owned()))
    }

    /// What the running nodes report of their storage.
    pub(crate) async fn reports(&self) -> Vec<(NodeId, NodeReport)> {
        let mut reports = Vec::new();
        for embedded in &self.nodes {
            let Some(Running { node, follower, scrubber }) = embedded.running() else { continue };
            let (backfills, scrub) = (follower.backfills(), Some(scrubber.report()));
            reports.push((embedded.id, NodeReport { backfills, scrub, ..NodeReport::of_storage(&node).await }));
        }
        reports
    }

    /// The state of every node that is not removed. They have no address and no metadata replica.
    pub(crate) fn facts(
        &self,
        view: &MetaState,
        mut report_of: impl FnMut(NodeId) -> Option<NodeReport>,
    ) -> Vec<NodeFacts> {
        let facts = |node: &EmbeddedNode| {
            Some(NodeFacts {
                id: node.id,
                state: view.node(node.id)?.state,
                since_millis: *node.since_millis.lock(),
                reason: if node.handle.is_up() { "it is running" } else { "it was stopped" }.to_owned(),
                address: String::new(),
                metadata: None,
                report: report_of(node.id),
                while_down: None,
            })
        };
        self.nodes.iter().filter_map(facts).collect()
    }

    /// The devices of the running nodes, with their counters.
    pub(crate) fn open_devices(&self) -> Vec<Device> {
        let mut devices = Vec::new();
        for embedded in &self.nodes {
            let Some(Running { node, .. }) = embedded.running() else { continue };
            let device = |id| Device { id, path: embedded.device_file(), io: IoCounts::of_device(&node, id) };
            devices.extend(node.device_ids().into_iter().map(device));
        }
        devices
    }

    /// Starts a scrub on the running nodes, and returns the names of the others.
    pub(crate) fn scrub(&self, view: &MetaState) -> Vec<String> {
        self.nodes.iter().filter_map(EmbeddedNode::running).for_each(|running| running.scrubber.hurry());
        let stopped = self.nodes.iter().filter(|node| !node.handle.is_up()).filter_map(|node| view.node(node.id));
        stopped.map(|node| node.name.to_string()).collect()
    }

    /// Closes the running nodes cleanly.
    pub(crate) async fn close(&self) {
        for node in &self.nodes {
            if let Some(running) = node.take() {
                running.end(false).await;
            }
        }
    }
}

impl Peers for EmbeddedNodes {
    fn storage_of(&self, node: NodeId) -> Arc<dyn NodeApi> {
        Arc::<NodeHandle>::clone(self.nodes.iter().find(|it| it.id == node).map_or(&self.removed, |node| &node.handle))
    }

    fn renew(&self, _node: NodeId) {
        // Every stop and start is recorded in the metadata, which makes a new map.
    }
}
