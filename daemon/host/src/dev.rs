//! `xsan dev`: starts a daemon that has no disks and runs all storage nodes in its process, and stops and starts those nodes.
//! The directory is described in docs/design/management.md#the-development-cluster.

mod files;

pub use crate::embedded::EmbeddedNode as DevNode;
use crate::embedded::EmbeddedNodes;
use crate::host::Host;
use crate::parts::Parts;
use crate::settings::Settings;
use lsm_block::Tuning;
use raft_meta::format::FEATURE_VERSION;
use raft_meta::{Command, MetaState, NodeState, Outcome};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xsan_admin::cluster::{Cluster, SelectVolume};
use xsan_admin::pools::create_pool;
use xsan_audit::AuditLog;
use xsan_cluster::events::Events;
use xsan_cluster::report::{Facts, Reports};
use xsan_cluster::{ClusterError, Done};
use xsan_env::os_disk::Backend;
use xsan_env::runtime::BoxFuture;
use xsan_env::{BufPool, Env, Registry};
use xsan_gateway::server::Server as Gateway;
use xsan_scheduler::Scheduler;
use xsan_serving::{Serving, VolumeManager};
use xsan_storage::Storage;
use xsan_storage::files::{lock_directory, share_of_space};
use xsan_storage::memory::Budget;
use xsan_telemetry::Telemetry;

/// How a development cluster is made or reopened.
#[derive(Clone, Debug)]
pub struct DevOptions {
    /// The directory of the cluster.
    pub dir: PathBuf,
    /// Storage nodes; `None`: as many as there are, or six.
    pub nodes: Option<usize>,
    /// Size of a new node's device in bytes; `None`: a share of the free space.
    pub device_bytes: Option<u64>,
    /// How disks are reached.
    pub backend: Backend,
    /// I/O memory registered with the kernel, in bytes.
    pub arena_bytes: usize,
    /// The memory budget of the process, in bytes; `None`: the default for this machine.
    pub memory_budget_bytes: Option<u64>,
    /// A limit for the index cache in addition to the budget, in bytes.
    pub page_cache_bytes: usize,
    /// Memory for blocks that guests have read, in bytes.
    pub block_cache_bytes: u64,
    /// Bounds of volumes.
    pub tuning: Tuning,
    /// The file with the cluster key.
    pub key_file: Option<PathBuf>,
}

impl DevOptions {
    /// The defaults on `dir`.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            nodes: None,
            device_bytes: None,
            backend: Backend::Auto,
            arena_bytes: 96 << 20,
            memory_budget_bytes: None,
            page_cache_bytes: usize::MAX,
            block_cache_bytes: 0,
            tuning: Tuning::default(),
            key_file: None,
        }
    }

    /// The settings of the daemon. It has no node, so the names and addresses are not used.
    fn settings(&self) -> Settings {
        Settings {
            key_file: self.key_file.clone(),
            block_cache: Some(self.block_cache_bytes.to_string()),
            ..Settings::new("dev", "localhost", ([127, 0, 0, 1], 0).into(), "")
        }
    }
}

/// Nodes of a new cluster.
pub const NODES_DEFAULT: usize = 6;
/// Most nodes of a development cluster.
pub const NODES_MAX: usize = 64;

pub use xsan_admin::pools::default_scheme;

/// A running development cluster.
pub struct DevCluster {
    pub(crate) host: Arc<Host>,
    nodes: Arc<EmbeddedNodes>,
    /// Serializes stops and starts.
    changing: tokio::sync::Mutex<()>,
    _lock: std::fs::File,
}

impl DevCluster {
    /// Makes or reopens the cluster in `options.dir`.
    ///
    /// # Errors
    /// Another process runs there, the directory holds another number of nodes, or a part cannot be opened.
    pub async fn open(env: &Env, options: DevOptions) -> Result<Self, ClusterError> {
        let lock = lock_directory(env, &options.dir).await?;
        let budget = Budget::new(options.memory_budget_bytes)?;
        let buffers = budget.buffers(env, options.arena_bytes);
        let storage = Storage::start(env, options.backend, &buffers)?.with_budget(budget);
        let group = files::open_metadata(env, &options.dir).await?;
        let nodes = EmbeddedNodes::new(files::list_nodes(env, &group, &options).await?);
        let parts = Parts::without_node(env, &options.dir, options.settings(), storage, group).await?;
        let host = Host::embed(env, parts, &nodes, options.page_cache_bytes, options.tuning).await?;
        let cluster = Self { host, nodes, changing: tokio::sync::Mutex::new(()), _lock: lock };
        for node in cluster.nodes() {
            cluster.restore(node, &options).await?;
        }
        cluster.host.reach_minimum_version().await?;
        if cluster.view().pools.is_empty() {
            create_pool(&cluster, "default", default_scheme(cluster.nodes().len()), None, None).await?;
        }
        // No other host can be older, so there is nothing to wait for.
        if let Some(command) = cluster.view().raise_command(FEATURE_VERSION)
            && !xsan_cluster::upgrade::is_held(&cluster.view())
        {
            cluster.propose(command).await?;
        }
        cluster.host.pools().poll().await?;
        cluster.host.start();
        cluster.host.start_disk_checks();
        Ok(cluster)
    }

    /// Time, randomness and tasks.
    pub fn env(&self) -> &Env {
        self.host.env()
    }

    /// The directory of the cluster.
    pub fn dir(&self) -> &Path {
        self.host.dir()
    }

    /// I/O memory.
    pub fn buffers(&self) -> &BufPool {
        self.host.buffers()
    }

    /// `uring` or `threads`.
    pub fn backend(&self) -> &'static str {
        self.host.backend()
    }

    /// Counters of all parts.
    pub fn registry(&self) -> &Registry {
        self.host.registry()
    }

    /// The metadata now.
    pub fn view(&self) -> Arc<MetaState> {
        self.host.view()
    }

    /// The volumes.
    pub fn volumes(&self) -> &VolumeManager {
        self.host.volumes()
    }

    /// What a gateway serves.
    pub fn exports(&self) -> Arc<Serving> {
        Arc::clone(self.host.serving())
    }

    /// The nodes, in order.
    pub fn nodes(&self) -> &[DevNode] {
        self.nodes.all()
    }

    /// Proposes a metadata command.
    ///
    /// # Errors
    /// Why it was refused.
    pub async fn propose(&self, command: Command) -> Result<Outcome, ClusterError> {
        self.host.propose(command).await
    }

    /// Stops a node: cleanly, or as a crash of its process would (nothing is flushed, calls under way fail).
    ///
    /// # Errors
    /// No such node; it is stopped already.
    pub async fn stop_node(&self, name: &str, crash: bool) -> Result<(), ClusterError> {
        let _changing = self.changing.lock().await;
        let node = self.node(name)?;
        let running = node.take().ok_or_else(|| ClusterError::Invalid(format!("node {name} is already stopped")))?;
        // First the map, so that nothing new is sent there; then the calls under way fail.
        self.mark(node, NodeState::Down).await?;
        self.host.pools().follow(&self.view())?;
        node.handle.stop();
        running.end(crash).await;
        Ok(())
    }

    /// Starts a stopped node: a new incarnation on its disk.
    ///
    /// # Errors
    /// No such node; it runs already; its disk cannot be opened.
    pub async fn start_node(&self, name: &str) -> Result<(), ClusterError> {
        let _changing = self.changing.lock().await;
        let node = self.node(name)?;
        if node.is_running() {
            return Err(ClusterError::Invalid(format!("node {name} is already running")));
        }
        let (opened, _) = files::open_node(self.host.devices().storage(), &self.view(), node).await?;
        self.host.run_embedded(node, opened);
        self.mark(node, NodeState::Up).await?;
        self.host.pools().poll().await
    }

    /// Sets the gateway whose clients are counted and disconnected.
    pub fn set_gateway(&self, gateway: Gateway) {
        self.host.set_gateway(gateway);
    }

    /// Hands volumes over, closes nodes and metadata.
    pub async fn close(&self) {
        self.host.close().await;
    }

    fn node(&self, name: &str) -> Result<&DevNode, ClusterError> {
        let id = self.view().node_named(name).map(|node| node.id);
        id.and_then(|id| self.nodes.get(id)).ok_or_else(|| ClusterError::NoNode(name.to_owned()))
    }

    async fn mark(&self, node: &DevNode, state: NodeState) -> Result<(), ClusterError> {
        node.note_change(self.env().wall_millis());
        self.propose(Command::SetNodeState { node: node.id, state }).await?;
        Ok(())
    }

    /// Starts a node with the cluster, unless it was stopped or its device file is gone. One without a device gets a new one.
    async fn restore(&self, node: &DevNode, options: &DevOptions) -> Result<(), ClusterError> {
        let (env, storage, view, file) = (self.env(), self.host.devices().storage(), self.view(), node.device_file());
        let state = view.node(node.id).map(|node| node.state);
        let has_device = view.devices_of(node.id).next().is_some();
        if !has_device {
            let bytes = options.device_bytes.map_or_else(|| share_of_space(self.dir(), self.nodes().len()), Ok)?;
            files::create_device(env, storage, view.cluster, node, bytes).await?;
        } else if state == Some(NodeState::Down) {
            return Ok(());
        } else if file.exists() {
            files::grow_device(env, node, options.device_bytes.unwrap_or(0)).await?;
        } else {
            tracing::error!(file = %file.display(), "a device file is missing; starting the cluster without its node");
            return self.mark(node, NodeState::Down).await;
        }
        let (opened, status) = files::open_node(storage, &view, node).await.map_err(|error| match error {
            ClusterError::Node { node, reason } if has_device => {
                let advice = format!("to start the cluster without this node, move {} elsewhere", file.display());
                ClusterError::Node { node, reason: format!("{reason}; {advice}") }
            }
            error => error,
        })?;
        if !has_device {
            self.propose(Command::AddDevice { device: status.device, node: node.id, capacity: status.capacity })
                .await?;
        }
        self.host.run_embedded(node, opened);
        if state == Some(NodeState::Joining) {
            self.mark(node, NodeState::Up).await?;
        }
        Ok(())
    }
}

/// The daemon answers. The operations that need a network or a settings file keep their default, which refuses them.
impl Cluster for DevCluster {
    fn env(&self) -> &Env {
        self.host.env()
    }
    fn registry(&self) -> &Registry {
        self.host.registry()
    }
    fn view(&self) -> Arc<MetaState> {
        self.host.view()
    }
    fn changes(&self) -> tokio::sync::watch::Receiver<u64> {
        self.host.changes()
    }
    fn events(&self) -> &Events {
        self.host.events()
    }
    fn local_reports(&self) -> BoxFuture<'_, Reports> {
        self.host.local_reports()
    }
    fn facts(&self) -> BoxFuture<'_, Facts> {
        Cluster::facts(&*self.host)
    }
    fn facts_of<'a>(&'a self, select: SelectVolume<'a>) -> BoxFuture<'a, Facts> {
        self.host.facts_of(select)
    }
    fn serving(&self) -> Option<&Serving> {
        Cluster::serving(&*self.host)
    }
    fn scheduler(&self) -> Option<&Scheduler> {
        self.host.scheduler()
    }
    fn telemetry(&self) -> Option<&Telemetry> {
        self.host.telemetry()
    }
    fn notifier(&self) -> Option<&xsan_notify::Notifier> {
        self.host.notifier()
    }
    fn conflict_queue(&self) -> Option<&tokio::sync::Mutex<()>> {
        self.host.conflict_queue()
    }
    fn audit(&self) -> Option<&Arc<AuditLog>> {
        self.host.audit()
    }
    fn scrub(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(std::future::ready(self.nodes.scrub(&self.view())))
    }
    fn stand_by(&self, _name: String) -> Done<'_, ()> {
        let reason = "all nodes run in one process, so a live migration does not need to move the volume";
        Box::pin(std::future::ready(Err(ClusterError::Invalid(reason.into()))))
    }
    fn stop_node(&self, name: String, crash: bool) -> Done<'_, ()> {
        Box::pin(async move { self.stop_node(&name, crash).await })
    }
    fn start_node(&self, name: String) -> Done<'_, ()> {
        Box::pin(async move { self.start_node(&name).await })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_pool_follows_the_number_of_nodes() {
        let table = [
            (1, "replica(1)"),
            (2, "replica(2)"),
            (3, "rs(2,1)"),
            (4, "rs(2,2)"),
            (5, "rs(2,2)"),
            (6, "rs(4,2)"),
            (12, "rs(4,2)"),
        ];
        for (nodes, scheme) in table {
            assert_eq!(default_scheme(nodes).to_string(), scheme, "{nodes} nodes");
        }
    }
}
