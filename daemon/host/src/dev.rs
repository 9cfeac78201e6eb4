//! `xsan dev`: a whole cluster in one process, on directories of one machine. The same nodes, pools, volumes and gateway as
//! on real hosts; only the calls between them are direct.
//!
//! Layout of the directory: `lock`, `meta/` (metadata), `log/`, `nN/device.img` and `nN/index/` per node, `admin.sock`, `nbd.sock`.

use crate::join::Mute;
use crate::leader::{Leader, LeaderState};
use crate::{Cluster, events, leader};
use lsm_block::Tuning;
use raft_meta::format::FEATURE_VERSION;
use raft_meta::{Command, Consensus, FormatError, GroupOptions, MetaState, NodeState, Outcome, RaftGroup, ReplicaId};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use xsan_audit::{AuditLog, Logs};
use xsan_cluster::events::{Events, News};
use xsan_cluster::peers::Peers;
use xsan_cluster::report::{Facts, IoCounts, NodeFacts, NodeReport, Reports};
use xsan_cluster::{ClusterError, Done, Member};
use xsan_env::os_disk::Backend;
use xsan_env::runtime::{BoxFuture, TaskHandle};
use xsan_env::{BufPool, Directory, Env, Registry};
use xsan_gateway::server::Server as Gateway;
use xsan_node::format::DEVICE_BYTES_MIN;
use xsan_node::{DeviceIdentity, Node, NodeOpenError};
use xsan_scheduler::Scheduler;
use xsan_serving::addresses::AddressSettings;
use xsan_serving::cold_tier::system_opener;
use xsan_serving::pools::Pools;
use xsan_serving::{Serving, VolumeManager};
use xsan_storage::files::{lock_directory, share_of_space};
use xsan_storage::follow::Follower;
use xsan_storage::handle::NodeHandle;
use xsan_storage::memory::{Budget, HostMemory};
use xsan_storage::scrub::Scrubber;
use xsan_storage::{Storage, scrub};
use xsan_telemetry::{Device, Source, Telemetry};
use xsan_types::{ClusterId, DeviceId, NodeId};
use xsan_wire::node::{DeviceStatus, NodeApi};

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
    #[must_use]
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
}

/// Nodes of a new cluster.
pub const NODES_DEFAULT: usize = 6;
/// Most nodes of a development cluster.
pub const NODES_MAX: usize = 64;

pub use xsan_admin::pools::default_scheme;

/// A node of the cluster.
pub struct DevNode {
    /// Its id.
    pub id: NodeId,
    /// How pools reach it.
    pub handle: Arc<NodeHandle>,
    dir: PathBuf,
    /// The running node. Taken out when it stops.
    running: Mutex<Option<Running>>,
    /// Since when (wall clock, milliseconds) it is as it is.
    since: Mutex<u64>,
}

#[derive(Clone)]
struct Running {
    node: Arc<Node>,
    follower: Arc<Follower>,
    scrubber: Arc<Scrubber>,
}

impl DevNode {
    fn running(&self) -> Option<Running> {
        self.running.lock().expect("running lock").clone()
    }
}

/// The nodes, called directly.
#[derive(Default)]
struct Handles(RwLock<BTreeMap<NodeId, Arc<NodeHandle>>>);

impl Handles {
    fn add(&self, node: NodeId) -> Arc<NodeHandle> {
        Arc::clone(self.0.write().unwrap_or_else(PoisonError::into_inner).entry(node).or_default())
    }
}

impl Peers for Handles {
    fn storage_of(&self, node: NodeId) -> Arc<dyn NodeApi> {
        self.add(node)
    }

    fn renew(&self, _node: NodeId) {
        // The metadata was told that it stopped and started: that is a new map.
    }
}

/// A running development cluster.
pub struct DevCluster {
    options: DevOptions,
    registry: Registry,
    events: Arc<Events>,
    logs: Logs,
    buffers: BufPool,
    storage: Storage,
    member: Member,
    nodes: Vec<DevNode>,
    handles: Arc<Handles>,
    serving: Arc<Serving>,
    scheduler: Scheduler,
    memory: LeaderState,
    telemetry: Arc<Telemetry>,
    budget: HostMemory,
    tasks: Mutex<Vec<TaskHandle>>,
    /// Serialises stops, starts and map changes.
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
        let group = open_meta(env, &options.dir.join("meta")).await?;
        let (registry, handles) = (Registry::new(), Arc::<Handles>::default());
        let peers = Arc::<Handles>::clone(&handles);
        let member = Member { env: env.clone(), consensus: Arc::new(group.clone()), group, peers };
        let budget = HostMemory::new(storage.budget(), options.page_cache_bytes);
        let (cache, segments) = (Arc::clone(&budget.cache), Arc::clone(&budget.segments));
        let volumes = VolumeManager::with_memory(
            env.clone(),
            buffers.clone(),
            cache,
            segments,
            options.block_cache_bytes,
            Arc::clone(&member.consensus),
            options.tuning,
        );
        let pools = Pools::new(env, &registry, &buffers, &member.peers, &volumes, system_opener(env));
        let serving = Serving::new(&member, volumes, pools, AddressSettings::default(), &options.dir);
        let logs = Logs::new(&member, events::open(env, &options.dir).await?);
        serving.keys().set_host(Arc::new(crate::keys::OfDev(options.key_file.clone())));
        let mut cluster = Self {
            scheduler: Scheduler::new(&serving),
            serving,
            options,
            registry,
            telemetry: Telemetry::new(&member),
            events: Arc::clone(&logs.events),
            logs,
            storage,
            buffers,
            member,
            nodes: Vec::new(),
            handles,
            memory: LeaderState::default(),
            budget,
            tasks: Mutex::default(),
            changing: tokio::sync::Mutex::new(()),
            _lock: lock,
        };
        cluster.open_nodes().await?;
        if cluster.view().pools.is_empty() {
            crate::create_pool(&cluster, "default", default_scheme(cluster.nodes.len()), None, None).await?;
        }
        // No other host can be older, so there is nothing to wait for.
        if let Some(command) = cluster.view().raise_command(FEATURE_VERSION) {
            cluster.propose(command).await?;
        }
        cluster.serving.pools().poll().await?;
        let mut tasks = cluster.serving.start();
        let events = events::follow(env.clone(), Arc::clone(&cluster.member.consensus), Arc::clone(&cluster.events));
        tasks.push(env.spawn("events", events));
        tasks.extend(cluster.logs.start());
        cluster.tasks = Mutex::new(tasks);
        Ok(cluster)
    }

    /// Time, randomness and tasks.
    #[must_use]
    pub fn env(&self) -> &Env {
        &self.member.env
    }

    /// The directory of the cluster.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.options.dir
    }

    /// I/O memory.
    #[must_use]
    pub fn buffers(&self) -> &BufPool {
        &self.buffers
    }

    /// `uring` or `threads`.
    #[must_use]
    pub fn backend(&self) -> &'static str {
        self.storage.backend()
    }

    /// Counters of all parts.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// The metadata now.
    #[must_use]
    pub fn view(&self) -> Arc<MetaState> {
        self.member.group.view()
    }

    /// The volumes.
    #[must_use]
    pub fn volumes(&self) -> &VolumeManager {
        self.serving.volumes()
    }

    /// The nodes, in order.
    #[must_use]
    pub fn nodes(&self) -> &[DevNode] {
        &self.nodes
    }

    /// Proposes a metadata command.
    ///
    /// # Errors
    /// Why it was refused.
    pub async fn propose(&self, command: Command) -> Result<Outcome, ClusterError> {
        self.member.propose(command).await
    }

    /// Stops a node: cleanly, or as a crash of its process would (nothing is flushed, calls under way fail).
    ///
    /// # Errors
    /// No such node; it is stopped already.
    pub async fn stop_node(&self, name: &str, crash: bool) -> Result<(), ClusterError> {
        let _changing = self.changing.lock().await;
        let node = self.node(name)?;
        let running = node.running.lock().expect("running lock").take();
        let Some(Running { node: running, follower, scrubber }) = running else {
            return Err(ClusterError::Invalid(format!("node {name} is already stopped")));
        };
        // First the map, so that nothing new is sent there; then the calls under way fail.
        self.mark(node, NodeState::Down).await?;
        self.serving.pools().follow(&self.view())?;
        node.handle.stop();
        follower.end();
        scrubber.save().await;
        if crash {
            running.kill().await;
        } else {
            running.close().await;
        }
        Ok(())
    }

    /// Starts a stopped node: a new incarnation on its disk.
    ///
    /// # Errors
    /// No such node; it runs already; its disk cannot be opened.
    pub async fn start_node(&self, name: &str) -> Result<(), ClusterError> {
        let _changing = self.changing.lock().await;
        let node = self.node(name)?;
        if node.running().is_some() {
            return Err(ClusterError::Invalid(format!("node {name} is already running")));
        }
        let (running, _) = self.open_node(&node.dir, node.id).await?;
        self.run(node, running);
        self.mark(node, NodeState::Up).await?;
        self.serving.pools().poll().await
    }

    /// A node that is open is reached, and follows the metadata.
    fn run(&self, node: &DevNode, running: Arc<Node>) {
        let Member { consensus, peers, .. } = &self.member;
        let follower = Arc::new(Follower::start(&self.member.env, node.id, &running, consensus, peers));
        node.handle.start(Arc::clone(&running) as Arc<dyn NodeApi>);
        let (events, env) = (Arc::clone(&self.events), self.member.env.clone());
        let tell = move |news| events.add(env.wall_millis(), news);
        let scrubber =
            Arc::new(Scrubber::new(&self.member.env, &running, self.serving.volumes(), Some(&node.dir), tell));
        follower.with(self.member.env.spawn("scrub", scrub::run(Arc::clone(&scrubber))));
        *node.running.lock().expect("running lock") = Some(Running { node: running, follower, scrubber });
    }

    /// Sets the gateway whose clients are counted and disconnected.
    pub fn set_gateway(&self, gateway: Gateway) {
        let access = crate::access::enforce(self, &gateway, self.dir());
        self.tasks.lock().expect("task lock").extend(access);
        self.serving.set_gateway(gateway);
    }

    /// Starts the tasks of the leader and of the telemetry, which run until the cluster is closed.
    pub fn keep(self: &Arc<Self>) {
        let telemetry = [
            self.env().spawn("telemetry", Arc::clone(&self.telemetry).record(Arc::<Self>::clone(self))),
            self.env().spawn("disk checks", Arc::clone(&self.telemetry).check_disks(Arc::<Self>::clone(self))),
        ];
        self.tasks.lock().expect("task lock").extend(leader::start(self).into_iter().chain(telemetry));
    }

    async fn facts(&self) -> Facts {
        self.facts_on(self.view(), None).await
    }

    /// The facts about these volumes, or about all.
    async fn facts_on(&self, view: Arc<MetaState>, volumes: Option<&[xsan_types::VolumeId]>) -> Facts {
        let Reports { nodes: mut reports, others } = self.reports_on(volumes).await;
        let known = self.nodes.iter().filter_map(|node| Some((node, view.node(node.id)?)));
        let nodes = known.map(|(node, record)| NodeFacts {
            id: node.id,
            state: record.state,
            since_millis: *node.since.lock().expect("since lock"),
            reason: if node.handle.is_up() { "it is running" } else { "it was stopped" }.to_owned(),
            address: String::new(),
            metadata: None,
            report: reports.remove(&node.id),
            while_down: None,
        });
        Facts {
            nodes: nodes.collect(),
            metadata_answers: true,
            unplaced: others.into_iter().next(),
            io_backend: self.backend(),
            dir: self.dir().to_owned(),
            view,
        }
    }

    /// The reports of the running nodes. The volumes of the process are reported under the first one.
    async fn gather_reports(&self) -> Reports {
        self.reports_on(None).await
    }

    async fn reports_on(&self, volumes: Option<&[xsan_types::VolumeId]>) -> Reports {
        let mut reports = Reports::default();
        for node in &self.nodes {
            if let Some(Running { node: running, follower, scrubber }) = node.running() {
                let (carries, scrub) = (follower.carries(), Some(scrubber.report()));
                let mut report = NodeReport { carries, scrub, ..NodeReport::of_storage(&running).await };
                self.telemetry.fill_report(&mut report);
                reports.nodes.insert(node.id, report);
            }
        }
        let mut serving = NodeReport::default();
        let first = reports.nodes.values_mut().next();
        let report = first.unwrap_or(&mut serving);
        self.serving.add_selected_to(report, volumes);
        report.memory = Some(self.budget.status());
        report.workers = Some(self.member.env.workers().max(1));
        report.backups = self.scheduler.progress();
        report.frozen_guests = self.scheduler.frozen_guests();
        report.away = self.memory.away(self.member.env.now());
        if reports.nodes.is_empty() {
            reports.others.push(serving);
        }
        reports
    }

    /// Hands volumes over, closes nodes and metadata.
    pub async fn close(&self) {
        self.serving.close().await;
        for node in &self.nodes {
            let running = node.running.lock().expect("running lock").take();
            if let Some(Running { node, follower, scrubber }) = running {
                follower.end();
                scrubber.save().await;
                node.close().await;
            }
        }
        self.logs.close().await;
        for task in self.tasks.lock().expect("task lock").drain(..) {
            task.abort();
        }
        self.member.group.close().await;
    }

    fn node(&self, name: &str) -> Result<&DevNode, ClusterError> {
        let view = self.view();
        let id = view.node_named(name).map(|node| node.id);
        let node = self.nodes.iter().find(|node| Some(node.id) == id);
        node.ok_or_else(|| ClusterError::NoNode(name.to_owned()))
    }

    async fn mark(&self, node: &DevNode, state: NodeState) -> Result<(), ClusterError> {
        *node.since.lock().expect("since lock") = self.member.env.wall_millis();
        self.propose(Command::SetNodeState { node: node.id, state }).await?;
        Ok(())
    }

    async fn open_nodes(&mut self) -> Result<(), ClusterError> {
        let view = self.view();
        let known: Vec<_> = view.nodes.values().filter(|node| node.state != NodeState::Removed).collect();
        let found = known.len();
        // Whoever says how many it was made with may have removed some since.
        let is_right = |asked: usize| asked == found || asked == view.nodes.len();
        let wanted = match (found, self.options.nodes) {
            (0, asked) => asked.unwrap_or(NODES_DEFAULT),
            (found, Some(asked)) if !is_right(asked) => {
                return Err(ClusterError::NodeCount { dir: self.options.dir.clone(), found, asked });
            }
            (found, _) => found,
        };
        if !(1..=NODES_MAX).contains(&wanted) {
            return Err(ClusterError::Invalid(format!("a development cluster must have 1 to {NODES_MAX} nodes")));
        }
        // Before a node is entered for it. Devices that are there only grow.
        if let Some(bytes) = self.options.device_bytes.filter(|&bytes| bytes < DEVICE_BYTES_MIN && known.len() < wanted)
        {
            return Err(ClusterError::Invalid(NodeOpenError::TooSmall { bytes, min: DEVICE_BYTES_MIN }.to_string()));
        }
        if wanted == 1 {
            tracing::warn!("the cluster has only one node: a disk failure loses all data");
        }
        for node in &known {
            self.add_node(node.id, wanted).await?;
        }
        for number in found + 1..=wanted {
            let [name, host] = [format!("n{number}"), "localhost".into()];
            let command = Command::AddNode { name: name.parse()?, host: host.parse()?, rack: None, zone: None };
            let Outcome::Node(id) = self.propose(command).await? else {
                return Err(ClusterError::Invalid("unexpected reply from the metadata service".into()));
            };
            self.add_node(id, wanted).await?;
        }
        Ok(())
    }

    /// Opens a node. One that has no device yet is given one.
    async fn add_node(&mut self, id: NodeId, of: usize) -> Result<(), ClusterError> {
        let view = self.view();
        let (state, has_device) = (view.node(id).map(|node| node.state), view.devices_of(id).next().is_some());
        let node = DevNode {
            id,
            handle: self.handles.add(id),
            // Whatever it is called by now.
            dir: self.options.dir.join(format!("n{}", id.0)),
            running: Mutex::default(),
            since: Mutex::new(self.member.env.wall_millis()),
        };
        let (file, is_down) = (node.dir.join("device.img"), state == Some(NodeState::Down));
        // A node that was stopped stays stopped, and so does one whose device is gone.
        if has_device && !is_down && !file.exists() {
            tracing::error!(file = %file.display(), "a device file is missing; starting the cluster without its node");
            self.mark(&node, NodeState::Down).await?;
        } else if !is_down || !has_device {
            self.make_device(&node.dir, id, has_device, of).await?;
            let (running, status) = self.open_node(&node.dir, id).await.map_err(|error| match error {
                ClusterError::Node { node, reason } if has_device => {
                    let reason =
                        format!("{reason}; to start the cluster without this node, move {} elsewhere", file.display());
                    ClusterError::Node { node, reason }
                }
                error => error,
            })?;
            if !has_device {
                let (device, capacity) = (status.device, status.capacity);
                self.propose(Command::AddDevice { device, node: id, capacity }).await?;
            }
            self.run(&node, running);
            if state == Some(NodeState::Joining) {
                self.mark(&node, NodeState::Up).await?;
            }
        }
        self.nodes.push(node);
        Ok(())
    }

    /// Formats a node's device if the cluster does not know one yet.
    async fn make_device(&self, dir: &Path, id: NodeId, known: bool, of: usize) -> Result<(), ClusterError> {
        if known {
            let (path, bytes) = (dir.join("device.img"), self.options.device_bytes.unwrap_or(0));
            let grown = self.member.env.blocking(move || grow(&path, bytes)).await;
            return grown.map_err(ClusterError::io(format!("cannot enlarge the device in {}", dir.display())));
        }
        let path = dir.to_owned();
        let made = self.member.env.blocking(move || std::fs::create_dir_all(&path)).await;
        made.map_err(ClusterError::io(format!("cannot create {}", dir.display())))?;
        let bytes = match self.options.device_bytes {
            Some(bytes) => bytes,
            None => share_of_space(&self.options.dir, of)?,
        };
        let disk = self.storage.open_disk(&dir.join("device.img"), Some(bytes)).await?;
        let identity =
            DeviceIdentity { cluster: self.view().cluster, node: id, device: DeviceId(self.member.env.random_u128()) };
        self.storage.format(&disk, identity).await?;
        // The device that the node had before may have left its index.
        let index = dir.join("index");
        let removed =
            self.member.env.blocking(move || if index.exists() { std::fs::remove_dir_all(index) } else { Ok(()) });
        removed.await.map_err(ClusterError::io(format!("cannot remove the old index in {}", dir.display())))
    }

    async fn open_node(&self, dir: &Path, id: NodeId) -> Result<(Arc<Node>, DeviceStatus), ClusterError> {
        let name = self.view().node(id).map_or_else(|| id.to_string(), |node| node.name.to_string());
        let failed = |reason: String| ClusterError::Node { node: name.clone(), reason };
        let disk = self.storage.open_disk(&dir.join("device.img"), None).await?;
        let node = self.storage.open_node(self.view().cluster, id).await?;
        self.storage.add_device(&node, &name, &(disk, dir.join("index"))).await?;
        let status = node.devices().await.map_err(|error| failed(error.to_string()))?;
        let status = status.into_iter().next().ok_or_else(|| failed("the node has no device".into()))?;
        Ok((node, status))
    }
}

impl Source for DevCluster {
    fn guest_io(&self) -> IoCounts {
        self.volumes().qos().totals().get()
    }
    fn open_devices(&self) -> Vec<Device> {
        let mut devices = Vec::new();
        for (dir, node) in self.nodes.iter().filter_map(|node| Some((&node.dir, node.running()?.node))) {
            let device = |id| Device { id, path: dir.join("device.img"), io: IoCounts::of_device(&node, id) };
            devices.extend(node.device_ids().into_iter().map(device));
        }
        devices
    }
}

impl Leader for DevCluster {
    fn env(&self) -> &Env {
        &self.member.env
    }
    fn time(&self) -> xsan_cluster::clock::ClusterTime {
        self.member.time()
    }
    fn group(&self) -> &RaftGroup {
        &self.member.group
    }
    fn volumes(&self) -> &VolumeManager {
        self.serving.volumes()
    }
    fn memory(&self) -> &LeaderState {
        &self.memory
    }
    fn propose(&self, command: Command) -> Done<'_, Outcome> {
        Box::pin(self.propose(command))
    }
    fn reports(&self, _view: Arc<MetaState>) -> BoxFuture<'_, Reports> {
        Box::pin(self.gather_reports())
    }
    fn tell(&self, news: News) {
        self.events.add(self.member.env.wall_millis(), news);
    }
    fn stands_in(&self, _: ReplicaId) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(false))
    }
}

impl Cluster for DevCluster {
    fn scheduler(&self) -> Option<&Scheduler> {
        Some(&self.scheduler)
    }
    fn serving(&self) -> Option<&Serving> {
        Some(&self.serving)
    }
    fn env(&self) -> &Env {
        &self.member.env
    }
    fn registry(&self) -> &Registry {
        &self.registry
    }
    fn telemetry(&self) -> Option<&Telemetry> {
        Some(&self.telemetry)
    }
    fn view(&self) -> Arc<MetaState> {
        self.member.group.view()
    }
    fn changes(&self) -> tokio::sync::watch::Receiver<u64> {
        self.member.group.subscribe()
    }
    fn audit(&self) -> Option<&Arc<AuditLog>> {
        Some(&self.logs.audit)
    }
    fn events(&self) -> &Events {
        &self.events
    }
    fn told_here(&self) -> BoxFuture<'_, Reports> {
        Box::pin(self.gather_reports())
    }
    fn facts(&self) -> BoxFuture<'_, Facts> {
        Box::pin(self.facts())
    }
    fn facts_of<'a>(&'a self, select: xsan_admin::cluster::SelectVolume<'a>) -> BoxFuture<'a, Facts> {
        let view = self.view();
        let view = Arc::new(view.only(select(&view)));
        let volumes: Vec<_> = view.volumes.keys().copied().collect();
        Box::pin(async move { self.facts_on(view, Some(&volumes)).await })
    }
    fn stop_node(&self, name: String, crash: bool) -> Done<'_, ()> {
        Box::pin(async move { self.stop_node(&name, crash).await })
    }
    fn start_node(&self, name: String) -> Done<'_, ()> {
        Box::pin(async move { self.start_node(&name).await })
    }
    fn scrub(&self) -> BoxFuture<'_, Vec<String>> {
        self.nodes.iter().filter_map(DevNode::running).for_each(|running| running.scrubber.hurry());
        let view = self.view();
        let stopped = self.nodes.iter().filter(|node| !node.handle.is_up()).filter_map(|node| view.node(node.id));
        let stopped = stopped.map(|node| node.name.to_string()).collect();
        Box::pin(std::future::ready(stopped))
    }
}

/// A group of one voter that speaks with nobody. What an earlier release left as a single log becomes one.
async fn open_meta(env: &Env, dir: &Path) -> Result<RaftGroup, ClusterError> {
    let files = xsan_env::file::OsDirectory::open(env, dir).await;
    let files: Arc<dyn Directory> =
        Arc::new(files.map_err(ClusterError::io(format!("cannot open {}", dir.display())))?);
    let (first, options) = (NodeId(1), GroupOptions::default());
    match RaftGroup::open_or_migrate(env, Arc::clone(&files), Arc::new(Mute), options, first).await {
        Err(FormatError::Absent) => {
            let genesis = MetaState::new(ClusterId(env.random_u128()), true);
            Ok(RaftGroup::create(env, files, Arc::new(Mute), options, first, genesis).await?)
        }
        opened => Ok(opened?),
    }
}

/// Makes a file at least so long.
fn grow(path: &Path, bytes: u64) -> std::io::Result<()> {
    let file = std::fs::OpenOptions::new().write(true).open(path)?;
    if file.metadata()?.len() < bytes {
        file.set_len(bytes)?;
        file.sync_all()?;
    }
    Ok(())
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
