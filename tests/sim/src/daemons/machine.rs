//! A host: what it keeps, and the daemon that runs there.

use super::chassis::Chassis;
use super::hardware::ModelDisk;
use super::network::{Cables, Port};
use crate::canary::Canary;
use crate::disk::HostStorage;
use crate::executor::{Dice, Executor, Owner};
use crate::shape::Shape;
use raft_meta::disks::next_era;
use raft_meta::raft::format::{RAFT_LOG_FILE, RAFT_SNAPSHOT_FILE};
use raft_meta::{Candidacy, Command, GroupOptions, MetaState, RaftGroup, RaftTransport, ReplicaId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use xsan_cluster::connectivity::links::{Links, MetaTransport};
use xsan_env::file::MemoryDirectory;
use xsan_env::os_disk::DiskOptions;
use xsan_env::runtime::BoxFuture;
use xsan_env::{BufPool, Directory, Disk, Env, Stream};
use xsan_gateway::client::{Client, Connect};
use xsan_gateway::{Limits, Peer, Server, Tls, Transport};
use xsan_host::join::identity::Identity;
use xsan_host::join::{Admission, BroughtDisk};
use xsan_host::parts::{Parts, prepare_repair};
use xsan_host::settings::Settings;
use xsan_host::{Host, HostOptions};
use xsan_node::{DeviceHandle, DeviceIdentity, DiskLabel, Node, NodeConfig};
use xsan_storage::devices::Disks;
use xsan_storage::disks::{DiskDriver, Storage};
use xsan_storage::memory::Budget;
use xsan_types::{ClusterId, DeviceId, NodeId};
use xsan_wire::Endpoint;
use xsan_wire::node::NodeApi;

pub(super) const CLUSTER: ClusterId = ClusterId(78);
/// Memory of a daemon for index pages.
const PAGE_CACHE_BYTES: usize = 1 << 20;
/// A host of the hardware model has 64 cores and 256 GiB of memory.
const SERVER_WORKERS: usize = 64;
const SERVER_BUDGET_BYTES: u64 = 11 << 30;
/// Bytes that a guest's socket holds.
const SOCKET_BYTES: usize = 256 << 10;

/// A replica that is only made speaks with nobody.
struct Mute;

impl RaftTransport for Mute {
    fn send(&self, _to: ReplicaId, _message: Vec<u8>) {}
}

/// The simulator opens disks itself.
struct NoMoreDisks;

impl DiskDriver for NoMoreDisks {
    fn name(&self) -> &'static str {
        "simulated"
    }
    fn open(&self, _: DiskOptions) -> BoxFuture<'_, io::Result<Arc<dyn Disk>>> {
        Box::pin(std::future::ready(Err(io::ErrorKind::NotFound.into())))
    }
}

/// A daemon that runs.
#[derive(Clone)]
pub(super) struct Daemon {
    pub owner: Owner,
    pub env: Env,
    pub host: Arc<Host>,
    gateway: Server,
}

impl Daemon {
    fn connect(&self, guest: &str) -> Stream {
        let (ours, theirs) = Stream::memory_pair(SOCKET_BYTES);
        let peer = Peer { transport: Transport::Unix, address: guest.to_owned() };
        let gateway = self.gateway.clone();
        drop(self.env.spawn("nbd connection", async move { gateway.serve(theirs, peer, &Tls::default()).await }));
        ours
    }

    /// Opens an export as a guest of this host.
    pub(super) async fn open(&self, export: &str) -> Result<Client<Stream>, String> {
        self.open_as(export, export).await
    }

    /// The metadata records a client whose address begins with `unix:`.
    pub(super) async fn open_as(&self, address: &str, export: &str) -> Result<Client<Stream>, String> {
        Client::connect(self.connect(address), &Connect::to(export)).await.map_err(|error| error.to_string())
    }
}

struct State {
    boot_id: u128,
    node: NodeId,
    has_disk: bool,
    /// How many of its disks were replaced by one with a new device id.
    replaced_disks: u64,
    /// Without it the host has no identity, and its daemon does not start.
    has_system_disk: bool,
    /// Its replica of the metadata.
    files: MemoryDirectory,
    progress: MemoryDirectory,
    peers: BTreeMap<NodeId, String>,
    /// What outlives a daemon, for each boot.
    memories: BTreeMap<u128, Arc<xsan_env::scratch::Scratch>>,
    daemon: Option<Daemon>,
}

/// The system disk of a stopped host.
#[derive(Serialize, Deserialize)]
pub(super) struct SystemImage {
    pub number: u64,
    node: NodeId,
    peers: BTreeMap<NodeId, String>,
    files: Vec<(String, Vec<u8>)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Host,
    /// A host whose only disk has this class.
    Class(&'static str),
    Witness,
}

pub(super) struct Machine {
    pub role: Role,
    pub number: u64,
    pub storage: HostStorage,
    /// Its further disks. They are never lost or replaced.
    pub more: Vec<(DeviceId, HostStorage)>,
    /// In the hardware model, these are its only disks.
    pub modelled: Vec<ModelDisk>,
    /// With it, the daemon opens its disks itself, by their paths. Otherwise it is given open devices.
    chassis: Option<Chassis>,
    /// The cold tier, if it reaches one.
    pub bucket: Arc<OnceLock<Arc<dyn xsan_objects::Objects>>>,
    canary: Canary,
    state: Mutex<State>,
}

impl Machine {
    /// A host that is of no cluster yet.
    pub(super) fn new(world: &Env, number: u64, shape: &Shape, canary: Canary) -> Self {
        let state = State {
            boot_id: u128::from(number),
            node: NodeId(0),
            has_disk: true,
            replaced_disks: 0,
            has_system_disk: true,
            files: MemoryDirectory::default(),
            progress: MemoryDirectory::default(),
            peers: BTreeMap::new(),
            memories: BTreeMap::new(),
            daemon: None,
        };
        let storage = HostStorage::new(world, number, shape);
        Self {
            role: Role::Host,
            number,
            storage,
            more: Vec::new(),
            modelled: Vec::new(),
            chassis: None,
            bucket: Arc::default(),
            canary,
            state: Mutex::new(state),
        }
    }

    /// The same host with so many disks in all.
    pub(super) fn with_disks(self, world: &Env, shape: &Shape, disks: u64) -> Self {
        let disk = |nth: u64| {
            let device = DeviceId(u128::from(self.number) << 64 | u128::from(nth) << 32);
            (device, HostStorage::new(world, self.number + 100 * nth, shape))
        };
        Self { more: (1..disks).map(disk).collect(), ..self }
    }

    /// The same host with only these disks.
    pub(super) fn with_modelled(self, modelled: Vec<ModelDisk>) -> Self {
        self.state().has_disk = false;
        Self { modelled, ..self }
    }

    /// The same host, whose daemon opens its disks itself.
    pub(super) fn with_chassis(self) -> Self {
        let disks = std::iter::once(&self.storage).chain(self.more.iter().map(|(_, storage)| storage));
        let chassis = Some(Chassis::new(self.name(), self.dir(), disks.cloned()));
        Self { chassis, ..self }
    }

    pub(super) fn chassis(&self) -> &Chassis {
        self.chassis.as_ref().expect("the fleet has them")
    }

    /// It does not exist, so the daemon has more to do after a start.
    fn dir(&self) -> PathBuf {
        PathBuf::from("/nowhere").join(self.name())
    }

    fn open_devices(&self) -> Vec<(DeviceId, DeviceHandle)> {
        let first = self.has_disk().then(|| (self.device(), self.storage.open()));
        let more = self.more.iter().map(|(device, storage)| (*device, storage.open()));
        let modelled = self.modelled.iter().filter_map(|disk| Some((disk.device(), disk.open()?)));
        first.into_iter().chain(more).chain(modelled).collect()
    }

    pub(super) async fn system_image(&self) -> SystemImage {
        let mut files = Vec::new();
        for name in self.files().names() {
            let bytes = self.files().read(&name).await.ok().flatten().expect("it was listed");
            files.push((name, bytes));
        }
        let state = self.state();
        SystemImage { number: self.number, node: state.node, peers: state.peers.clone(), files }
    }

    pub(super) async fn restore(&self, image: &SystemImage) {
        self.new_replica_directory();
        for (name, bytes) in &image.files {
            self.files().replace_atomic(name, bytes.clone()).await.expect("a directory in memory");
        }
        let mut state = self.state();
        (state.node, state.peers) = (image.node, image.peers.clone());
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_witness(&self) -> bool {
        self.role == Role::Witness
    }

    pub(super) fn name(&self) -> String {
        format!("n{}", self.number)
    }

    pub(super) fn address(&self) -> String {
        format!("h{}:7400", self.number)
    }

    pub(super) fn device(&self) -> DeviceId {
        DeviceId(u128::from(self.number) << 64 | u128::from(0xd + self.state().replaced_disks))
    }

    pub(super) fn daemon(&self) -> Option<Daemon> {
        self.state().daemon.clone()
    }

    pub(super) fn node(&self) -> NodeId {
        self.state().node
    }

    pub(super) fn has_disk(&self) -> bool {
        self.state().has_disk
    }

    pub(super) fn has_system_disk(&self) -> bool {
        self.state().has_system_disk
    }

    pub(super) fn files(&self) -> MemoryDirectory {
        self.state().files.clone()
    }

    /// An empty directory takes the place of its replica.
    pub(super) fn new_replica_directory(&self) -> MemoryDirectory {
        self.state().files = MemoryDirectory::default();
        self.files()
    }

    /// Its replica of the metadata: the first one of the cluster, or one that waits to be let in.
    /// Answers what the cluster is told.
    pub(super) async fn make_replica(&self, env: &Env, is_first: bool) -> (RaftGroup, Candidacy) {
        let (files, options) = (Arc::new(self.new_replica_directory()), GroupOptions::default());
        let made = match is_first {
            true => {
                let genesis = MetaState::new(CLUSTER, false);
                RaftGroup::create(env, files, Arc::new(Mute), options, NodeId(1), genesis).await
            }
            false => RaftGroup::join(env, files, Arc::new(Mute), options, CLUSTER).await,
        };
        let group = made.expect("an empty directory");
        if is_first {
            let raise = raft_meta::Command::RaiseVersion { version: raft_meta::format::FEATURE_VERSION_MIN };
            raft_meta::Consensus::propose(&group, raise).await.expect("it is the only voter");
        }
        let candidacy = Candidacy {
            token: None,
            now_millis: 0,
            name: self.name().parse().expect("a name"),
            host: format!("h{}", self.number).parse().expect("a name"),
            rack: None,
            zone: None,
            address: self.address(),
            public_key: group.replica().0.to_le_bytes().to_vec(),
            replica: group.replica().0,
            replaces: false,
        };
        (group, candidacy)
    }

    /// It was let in, with empty disks.
    pub(super) async fn admitted(&self, world: &Env, node: NodeId) {
        self.state().node = node;
        for (device, DeviceHandle { disk, .. }) in self.open_devices() {
            Node::format(world, &disk, DeviceIdentity { cluster: CLUSTER, node, device }).await.expect("a fresh disk");
        }
    }

    /// Its identity records where the others are, by the metadata that has let it in.
    pub(super) fn learn_peers(&self, view: &MetaState) {
        self.state().peers = view.hosts.nodes.iter().map(|(&node, record)| (node, record.address.clone())).collect();
    }

    /// Starts its daemon.
    pub(super) async fn start(
        &self,
        executor: &Executor,
        owner: Owner,
        cables: &Arc<Cables>,
        shape: &Shape,
    ) -> Result<(), String> {
        let (node_id, boot_id, peers) = {
            let state = self.state();
            (state.node, state.boot_id, state.peers.clone())
        };
        let env = executor.env(owner, boot_id);
        let is_modelled = !self.modelled.is_empty();
        let buffers = BufPool::new(0, if is_modelled { 16 << 20 } else { 1 << 20 });
        let endpoint = Endpoint::new(&env, buffers.clone(), CLUSTER, node_id);
        let port = Port { cables: Arc::clone(cables), address: self.address() };
        let links = Links::new(endpoint.clone(), Arc::new(port));
        peers.iter().for_each(|(&node, address)| links.learn_address(node, address));
        let system_disk = self.chassis.as_ref().map(|chassis| chassis.system_disk.clone()).unwrap_or_default();
        let (files, transport) =
            (Arc::new(system_disk.directory(self.files())), Arc::new(MetaTransport(Arc::clone(&links))));
        let group = RaftGroup::open_guarded(&env, files, transport, GroupOptions::default(), CLUSTER).await;
        let group = group.map_err(|error| format!("the metadata of {} does not open: {error}", self.name()))?;
        group.continue_from(&env, Arc::clone(self.state().memories.entry(boot_id).or_default()));
        let listener = cables.listen(&self.address());
        links.set_group(group.clone());
        let devices = if self.chassis.is_some() { Vec::new() } else { self.open_devices() };
        let probed = devices.iter().filter(|_| self.canary != Canary::NeverProbes);
        let opened = probed.map(|(device, handle)| (*device, Arc::clone(&handle.disk))).collect();
        let devices = devices.into_iter().map(|(_, handle)| handle).collect();
        let config = NodeConfig::new(CLUSTER, node_id, buffers.clone()).awaiting_map();
        let config = config.with_shared_writes(shape.shares_writes);
        let ahead = (self.canary == Canary::WritesNeverAge).then(|| executor.env_ahead(owner, boot_id));
        let node = Node::open(ahead.as_ref().unwrap_or(&env), config, devices).await;
        let node = node.map_err(|error| format!("{} does not open: {error}", self.name()))?;
        let (storage, (disks, opened)) = match &self.chassis {
            Some(chassis) => {
                let storage = Storage::new(&env, chassis.clone(), &buffers).with_history(&group, "");
                (storage.clone(), chassis.open_disks(&storage, &node).await)
            }
            None => (Storage::new(&env, NoMoreDisks, &buffers), (Disks::default(), opened)),
        };
        let dir = self.dir();
        let (authority, certificate, key) = Default::default();
        let identity = Identity { cluster: CLUSTER, node: node_id, authority, certificate, key, peers };
        prepare_repair(&dir, &identity, &group, &opened).await.map_err(|error| error.to_string())?;
        let budget =
            if is_modelled { Budget::simulated(SERVER_BUDGET_BYTES, SERVER_WORKERS) } else { Budget::default() };
        let progress = Some(system_disk.directory(self.state().progress.clone()));
        let bucket = Arc::clone(&self.bucket);
        let parts = Parts {
            lock: None,
            logs: Arc::new(MemoryDirectory::default()),
            dir,
            settings: self.settings(),
            settings_file: None,
            identity,
            storage: storage.with_budget(budget).with_progress_directory(progress),
            endpoint,
            links,
            group,
            listener,
            node,
            opened,
            disks,
            reach: Arc::new(move |_| {
                bucket.get().cloned().ok_or_else(|| "nobody reaches a bucket from here".to_owned())
            }),
        };
        // On small disks, an index that is merged in steps also exceeds the cache.
        let scaled =
            shape.space.map_or(usize::MAX, |_| 2 * shape.tuning.index.step_bytes as usize).min(PAGE_CACHE_BYTES);
        let page_cache_bytes = if is_modelled { usize::MAX } else { scaled };
        let host =
            Host::run(&env, parts, HostOptions { page_cache_bytes, tuning: shape.tuning, ..HostOptions::default() })
                .await
                .map_err(|error| error.to_string())?;
        let exports = Arc::clone(host.serving()) as _;
        let gateway = Server::new(env.clone(), buffers, exports, Limits::default());
        host.set_gateway(gateway.clone());
        self.state().daemon = Some(Daemon { owner, env, host, gateway });
        Ok(())
    }

    fn settings(&self) -> Settings {
        let settings =
            Settings::new(&self.name(), &format!("h{}", self.number), ([127, 0, 0, 1], 7400).into(), &self.address());
        let key_command = Some(vec!["echo".to_owned(), "5a".repeat(32)]);
        // Small: most reads are to ask the devices.
        Settings { block_cache: Some("256KiB".into()), key_command, ..settings }
    }

    /// A guest of this host connects, if its daemon runs.
    pub(super) fn connect(&self, guest: &str) -> Option<Stream> {
        Some(self.daemon()?.connect(guest))
    }

    /// Its daemon is killed.
    pub(super) fn kill(&self, executor: &Executor) {
        let gone = self.state().daemon.take();
        if let Some(daemon) = gone {
            executor.kill(daemon.owner);
        }
        self.chassis.iter().for_each(Chassis::end_process);
        self.storage.crash_process();
        self.more.iter().for_each(|(_, storage)| storage.crash_process());
        self.files().crash_process();
    }

    /// Its daemon ends as by SIGTERM.
    pub(super) async fn close(&self, executor: &Executor) {
        let Some(daemon) = self.daemon() else { return };
        daemon.gateway.shutdown(std::time::Duration::from_secs(2)).await;
        daemon.host.close().await;
        self.kill(executor);
    }

    /// Its next daemon starts without a disk.
    pub(super) fn lose_disk(&self) {
        self.state().has_disk = false;
    }

    /// It gets an empty disk that bears the name of the one before.
    pub(super) async fn empty_disk(&self, world: &Env) {
        let identity = DeviceIdentity { cluster: CLUSTER, node: self.node(), device: self.device() };
        self.storage.replace(self.storage.spare());
        Node::format(world, &self.storage.open_disk(), identity).await.expect("a fresh disk");
    }

    /// Adds a blank disk as a new device, or completes an attempt that failed. Returns whether the metadata has the device.
    /// It takes the place of `Host::add_device`, which needs a real directory.
    pub(super) async fn add_blank_disk(&self, world: &Env, daemon: &Daemon) -> bool {
        let host = &daemon.host;
        if !self.has_disk() {
            self.state().replaced_disks += 1;
            self.empty_disk(world).await;
            self.state().has_disk = true;
            host.node().add_device(self.storage.open()).await.expect("a blank disk opens");
            host.pools().poll_soon();
        }
        let (device, served) = (self.device(), host.node().devices().await.unwrap_or_default());
        let capacity = served.iter().find(|status| status.device == device).expect("it is served").capacity;
        host.propose(Command::AddDevice { device, node: self.node(), capacity }).await.is_ok()
    }

    /// Its identity, its replica and its shard index are lost. Its daemon does not run.
    pub(super) fn lose_system_disk(&self) {
        self.new_replica_directory();
        self.state().progress = MemoryDirectory::default();
        self.storage.lose_index();
        self.state().has_system_disk = false;
    }

    /// Bytes rot in the first half of a file of its replica. Its daemon does not run.
    pub(super) async fn damage_replica(&self, dice: &mut Dice) {
        let name = if dice.chance(500) { RAFT_LOG_FILE } else { RAFT_SNAPSHOT_FILE };
        let mut bytes = self.files().read(name).await.ok().flatten().expect("a replica");
        let at = dice.below(bytes.len() as u64 / 2) as usize;
        bytes[at] ^= 0xff;
        self.files().replace_atomic(name, bytes).await.expect("a directory in memory");
    }

    async fn label(&self) -> DiskLabel {
        Node::read_label(&self.storage.open_disk()).await.ok().flatten().expect("a formatted disk")
    }

    /// What `xsan node join` reads from its data disk.
    pub(super) async fn brought_disk(&self) -> BroughtDisk {
        BroughtDisk { device: self.device(), stamp: self.label().await.stamp, path: self.name().into() }
    }

    /// It was reinstalled, and let in in its old place: with a blank disk, or with the one that it had.
    pub(super) async fn rejoined(&self, world: &Env, admission: &Admission, is_blank: bool) {
        self.state().node = admission.node;
        if is_blank {
            self.empty_disk(world).await;
        }
        let stamp = if is_blank { admission.blank_stamp } else { next_era(self.label().await.stamp) };
        let identity = DeviceIdentity { cluster: CLUSTER, node: admission.node, device: self.device() };
        Node::write_stamp(&self.storage.open_disk(), identity, stamp).await.expect("a disk that works");
        let mut state = self.state();
        (state.has_disk, state.has_system_disk) = (true, true);
    }

    /// `xsan cluster recover` has given it a new identity.
    pub(super) fn recovered(&self, view: &MetaState) {
        self.learn_peers(view);
        self.state().has_system_disk = true;
    }

    /// It loses power.
    pub(super) fn power_off(&self, executor: &Executor, dice: &mut Dice) {
        self.kill(executor);
        self.storage.power_off(dice);
        self.more.iter().for_each(|(_, storage)| storage.power_off(dice));
        self.files().power_off(dice.word());
        self.state().boot_id = u128::from(dice.word());
    }
}
