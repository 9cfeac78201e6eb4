//! The cluster: six or seven hosts with a node each, the metadata, gateways. Processes start, end and start again; what
//! hosts keep belongs to the world. What each process does is `xsan_host`'s.

use crate::bucket::Bucket;
use crate::canary::{Canary, Liar};
use crate::disk::HostStorage;
use crate::encryption::SimKeys;
use crate::executor::{Dice, Executor, Owner, WORLD};
use crate::gateway::Gateway;
use crate::heartbeat::{Listeners, Speaker};
use crate::keeper::Replica;
use crate::lag::Lagging;
use crate::link::{Behind, MetaLink, NodeLink, Way, Weather};
use crate::meta;
use crate::meta::{MetaGroup, REPLICAS};
use crate::run::Options;
use crate::shape::{Shape, VolumeShape};
use crate::snapshots::Album;
use crate::volume::TestVolume;
use futures::FutureExt;
use lsm_block::{AckPolicy, Piece, Volume, VolumeError};
use raft_meta::format::FEATURE_VERSION;
use raft_meta::{Candidacy, Command, Consensus, MetaState, Name, NodeState, Outcome};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use xsan_cluster::peers::Peers;
use xsan_env::{BufPool, Disk, Env, Registry};
use xsan_host::leader;
use xsan_host::membership::detection;
use xsan_node::{DeviceIdentity, Node, NodeConfig};
use xsan_placement::DeviceState;
use xsan_pool::Helper;
use xsan_serving::VolumeManager;
use xsan_serving::pools::Pools;
use xsan_serving::volumes::Attached;
use xsan_serving::{pools, snapshots};
use xsan_storage::follow::Follower;
use xsan_storage::probe::DiskProbe;
use xsan_storage::scrub::Scrubber;
use xsan_storage::{probe, scrub};
use xsan_types::{ClusterId, DeviceId, ErrorKind, NodeId, PoolId, SegmentName, UNIT_BYTES, VolumeId};
use xsan_wire::node::NodeApi;

const UPGRADE: Command = Command::RaiseVersion { version: FEATURE_VERSION };

/// Until what the metadata was not told, or refused, is tried again.
const LOOK_AGAIN: Duration = Duration::from_millis(500);
pub(crate) const CLUSTER: ClusterId = ClusterId(77);

/// The storage nodes as one process reaches them, by name: who replaces a node has its name.
struct Reach {
    owner: Owner,
    meta: Arc<dyn Consensus>,
    links: BTreeMap<String, NodeLink>,
    handles: Mutex<BTreeMap<NodeId, Arc<dyn NodeApi>>>,
    has_helpers: bool,
}

impl Reach {
    fn link(&self, node: NodeId) -> Arc<NodeLink> {
        Arc::new(self.links[self.meta.view().nodes[&node].name.as_str()].from(self.owner))
    }
}

impl Peers for Reach {
    fn storage_of(&self, node: NodeId) -> Arc<dyn NodeApi> {
        Arc::clone(lock(&self.handles).entry(node).or_insert_with(|| self.link(node)))
    }

    fn helper_at(&self, node: NodeId) -> Option<Arc<dyn Helper>> {
        self.has_helpers.then(|| self.link(node) as _)
    }

    fn renew(&self, node: NodeId) {
        lock(&self.handles).remove(&node);
    }
}

/// A host with its storage process.
pub struct Host {
    /// Its number, from 1.
    pub number: u64,
    /// How gateways reach its node.
    pub link: Arc<NodeLink>,
    pub(crate) storage: HostStorage,
    device: DeviceId,
    state: Mutex<HostState>,
}

impl Host {
    /// What the cluster calls its node.
    fn name(&self) -> String {
        format!("n{}", self.number)
    }

    /// Its node, while it runs.
    pub(crate) fn running(&self) -> Option<Running> {
        lock(&self.state).running.clone()
    }

    /// Its device.
    #[must_use]
    pub fn device(&self) -> DeviceId {
        self.device
    }

    /// Bytes of its device that belong to sealed shards.
    #[must_use]
    pub fn allocated(&self) -> u64 {
        self.storage.allocated()
    }
}

/// A storage node that runs.
#[derive(Clone)]
pub(crate) struct Running {
    pub(crate) id: NodeId,
    pub(crate) node: Arc<Node>,
    pub(crate) follower: Arc<Follower>,
}

struct HostState {
    /// Another one after each replacement.
    id: NodeId,
    boot_id: u128,
    process: Option<Owner>,
    running: Option<Running>,
}

/// What happened in a run, for people.
#[derive(Debug, Default)]
pub struct Tally {
    /// Acknowledged changes.
    pub writes: AtomicU64,
    /// Answered reads.
    pub reads: AtomicU64,
    /// Answered flushes.
    pub flushes: AtomicU64,
    /// Requests that failed.
    pub errors: AtomicU64,
    /// Take-overs that came to their end.
    pub takeovers: AtomicU64,
    /// Faults of the planner.
    pub faults: AtomicU64,
    /// Blocks that the last owners had copied to clean segments when their volumes were read at the end.
    pub copied: AtomicU64,
    /// Bytes that they had written to a hot stream.
    pub hot: AtomicU64,
    /// Pinned segments that were packed, by the owners that crashed and by the last ones.
    pub packed: AtomicU64,
    /// Bytes that compression saved.
    pub saved: AtomicU64,
    /// Appends that shared a device write, counted when a node stops.
    pub shared: AtomicU64,
    /// Bytes that were evacuated from shared chunks, counted likewise.
    pub evacuated: AtomicU64,
}

impl Tally {
    /// Counts one.
    pub fn count(counter: &AtomicU64) {
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

/// Everything.
pub struct World {
    /// Time and tasks.
    pub executor: Executor,
    /// The world's own view of it.
    pub env: Env,
    /// What the seed says of this run.
    pub shape: Shape,
    /// The volumes that guests use.
    pub volumes: Vec<Arc<TestVolume>>,
    /// Those that nobody serves but for a short visit.
    pub idle: Vec<Arc<TestVolume>>,
    /// How calls fare.
    pub weather: Arc<Weather>,
    /// What happened.
    pub tally: Tally,
    /// More fails than the scheme tolerates: not to have something is no broken promise, to give what is wrong is.
    pub beyond: bool,
    /// The rule that is broken.
    pub canary: Canary,
    /// Snapshots are made as well.
    pub has_snapshots: bool,
    /// See [`Options::hot`].
    pub is_hot: bool,
    /// `None`: nothing is encrypted.
    pub keys: Option<Arc<SimKeys>>,
    /// Nodes take orders. Else owners rebuild alone, as in `xsan dev` and beside older hosts.
    has_helpers: bool,
    /// Those that were made.
    pub album: Album,
    /// Where what nobody touches goes, in some of these runs.
    pub bucket: Arc<Bucket>,
    /// The faults have stopped.
    pub healing: AtomicBool,
    /// Guests end after the request they are at.
    pub quiet: AtomicBool,
    /// The hosts with storage.
    pub hosts: Vec<Host>,
    /// The metadata.
    pub meta: MetaGroup,
    /// The pools, in the order of [`Shape::pools`].
    pub pools: Vec<PoolId>,
    /// Has what [`Shape::space`] leaves of the devices.
    pub crowd: Option<VolumeId>,
    gateways: Mutex<Vec<Arc<Gateway>>>,
    /// What the replicas of the metadata serve, to look after it.
    keepers: Mutex<BTreeMap<usize, Arc<Gateway>>>,
    listeners: Arc<Listeners>,
    next_owner: AtomicU64,
    dice: Mutex<Dice>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl World {
    /// A fresh cluster: disks formatted, metadata made, nothing running but the nodes and the metadata.
    pub async fn build(executor: &Executor, dice: &mut Dice, options: Options) -> Arc<Self> {
        let Options { canary, beyond, .. } = options;
        let mut shape = Shape::draw(dice);
        if options.homes {
            shape.add_pool(&mut dice.clone());
        }
        if canary.ordeal().is_some() {
            // A checkpoint that it asks for would seal what the order of faults needs unsealed.
            shape.tuning.clean_after = Duration::from_secs(3600);
        }
        // Other canaries lie between owners and nodes, and are seen best where owners do all themselves.
        let has_helpers = canary == Canary::HelperLies || (canary == Canary::Off && dice.clone().chance(750));
        executor.note(|| format!("{shape:?}, helpers: {has_helpers}"));
        let env = executor.env(WORLD, 1);
        let weather = Arc::new(Weather::default());
        let way = |dice: &mut Dice, name: &str| Way::new(executor, &env, &weather, Dice::new(dice.word()), name);
        let genesis = MetaState::new(CLUSTER, false);
        let liar = Liar::new(canary);
        let link = MetaLink::new(way(dice, "to meta"), &liar, Arc::new(genesis.clone()));
        let meta = MetaGroup::new(executor, &env, &weather, Dice::new(dice.word()), link);
        meta.start(0, Owner(1), Some(genesis)).await.expect("fresh metadata");
        let mut hosts = Vec::new();
        for number in 1..=shape.hosts {
            let link = Arc::new(NodeLink::new(way(dice, &format!("to n{number}")), &liar));
            hosts.push(make_host(&env, &**meta.link(), link, number, &shape).await);
        }
        // One run in four begins with the older commands for moves, and may be upgraded during a move.
        let is_older = canary == Canary::Off && (dice.clone().word() >> 32).is_multiple_of(4);
        let pools = make_pools(&**meta.link(), &shape, is_older).await;
        let volumes = make_volumes(&**meta.link(), "vm", &shape.volumes, &pools, beyond).await;
        let idle = make_volumes(&**meta.link(), "idle", &shape.idle, &pools, beyond).await;
        let crowd = match shape.space {
            Some(_) => Some(make_volume(&**meta.link(), "crowd", &shape.volumes[0], pools[0]).await),
            None => None,
        };
        // By a copy of the dice: the rest of the run is drawn as without.
        let bucket = Bucket::new(&env, dice.clone(), canary);
        let world = Arc::new(Self {
            executor: executor.clone(),
            meta,
            env,
            has_snapshots: options.has_snapshots() && !beyond,
            is_hot: options.hot,
            keys: options.encrypt.then(|| SimKeys::new(dice.clone())),
            has_helpers,
            shape,
            volumes,
            idle,
            beyond,
            canary,
            weather,
            album: Album::default(),
            bucket,
            tally: Tally::default(),
            healing: AtomicBool::new(false),
            quiet: AtomicBool::new(false),
            hosts,
            pools,
            crowd,
            gateways: Mutex::default(),
            keepers: Mutex::default(),
            listeners: Arc::default(),
            next_owner: AtomicU64::new(10),
            dice: Mutex::new(Dice::new(dice.word())),
        });
        world.start_meta().await;
        world.meta.gather().await;
        for host in &world.hosts {
            world.crowd(host);
            world.start_node(host, false).await;
        }
        // What is written while a host is called down has no copy there, and nobody would count it as away.
        while !world.hosts.iter().all(|host| world.is_called_up(host)) {
            world.env.sleep(Duration::from_millis(10)).await;
        }
        world
    }

    fn is_called_up(&self, host: &Host) -> bool {
        self.meta.link().view().node(lock(&host.state).id).is_some_and(|node| node.state == NodeState::Up)
    }

    /// A host's device shall hold nothing any more, or may again.
    pub async fn set_device(&self, host: &Host, state: DeviceState) {
        let asked = self.meta.link().propose(Command::SetDeviceState { device: host.device, state }).await;
        self.executor.note(|| format!("the device of n{} is {state:?}: {asked:?}", host.number));
    }

    /// Raises the feature version to the newest, if it is older.
    pub async fn upgrade(&self) {
        if self.meta.link().view().version() < FEATURE_VERSION {
            let asked = self.meta.link().propose(UPGRADE).await;
            self.executor.note(|| format!("the feature version is raised: {asked:?}"));
        }
    }

    /// Something cannot be had. That breaks a promise, unless more failed than the scheme tolerates.
    pub fn missing(&self, what: impl Into<String>) {
        if self.beyond {
            let what = what.into();
            self.executor.note(|| format!("lost: {what}"));
        } else {
            self.executor.fail(what);
        }
    }

    fn new_owner(&self) -> Owner {
        Owner(self.next_owner.fetch_add(1, Ordering::Relaxed))
    }

    fn random(&self) -> u64 {
        lock(&self.dice).word()
    }

    /// All volumes with something that must not be lost.
    pub fn written(&self) -> impl Iterator<Item = &Arc<TestVolume>> {
        self.volumes.iter().chain(&self.idle)
    }

    // --- Metadata ---

    /// Starts all replicas of the metadata that do not run.
    pub async fn start_meta(self: &Arc<Self>) {
        self.meta.join_again();
        for at in 0..REPLICAS {
            self.start_meta_replica(at).await;
        }
    }

    /// Starts one replica of the metadata, if it does not run.
    pub async fn start_meta_replica(self: &Arc<Self>, at: usize) {
        if let Err(error) = self.meta.start(at, self.new_owner(), None).await {
            self.executor.fail(format!("replica {at} of the metadata does not open: {error}"));
        }
        let Some(meta::Running { owner, env, group }) = self.meta.running(at) else { return };
        if !lock(&self.keepers).contains_key(&at) {
            let gateway = self.make_gateway(owner, env);
            lock(&self.keepers).insert(at, Arc::clone(&gateway));
            let heard = self.listeners.add(&gateway.env, &group);
            let replica = Replica { world: Arc::clone(self), group, gateway, memory: Default::default() };
            let replica = Arc::new(replica);
            drop(leader::start(&replica));
            let judges = detection::lead(Arc::clone(&replica) as _, self.shape.detector, heard);
            drop(replica.gateway.env.spawn("detector", judges));
        }
    }

    /// Ends one replica's process; with `power` its host.
    pub fn stop_meta_replica(&self, at: usize, power: bool) {
        if let Some(meta::Running { group, .. }) = self.meta.running(at) {
            self.listeners.remove(group.replica());
        }
        self.meta.stop(at, power.then(|| self.random()));
        if let Some(keeper) = lock(&self.keepers).remove(&at) {
            keeper.forget();
        }
    }

    /// Ends all of them.
    pub fn stop_meta(&self, power: bool) {
        for at in 0..REPLICAS {
            self.stop_meta_replica(at, power);
        }
    }

    // --- Nodes ---

    /// Starts a host's node, if it does not run. A disk that does not keep what it says (`rotten`)
    /// is replaced if it does not open.
    pub async fn start_node(&self, host: &Host, rotten: bool) {
        // A request that fails while a node opens ends its process; it is started again, as a service manager would.
        let opened = match self.try_start_node(host).await {
            Err(error) => {
                self.executor.note(|| error);
                host.storage.crash_process();
                host.storage.repair();
                self.try_start_node(host).await
            }
            Ok(()) => Ok(()),
        };
        match opened {
            Err(error) if rotten => {
                self.executor.note(|| error);
                self.replace(host).await;
                if let Err(error) = self.try_start_node(host).await {
                    self.executor.fail(format!("with an empty disk {error}"));
                }
            }
            Err(error) => self.executor.fail(error),
            Ok(()) => {}
        }
    }

    async fn try_start_node(&self, host: &Host) -> Result<(), String> {
        let (id, boot_id) = {
            let state = lock(&host.state);
            if state.process.is_some() {
                return Ok(());
            }
            (state.id, state.boot_id)
        };
        let owner = self.new_owner();
        lock(&host.state).process = Some(owner);
        let env = self.executor.env(owner, boot_id);
        let config = NodeConfig::new(CLUSTER, id, BufPool::new(0, 1 << 20)).awaiting_map();
        let device = host.storage.open();
        let disk = Arc::clone(&device.disk);
        let opened = Node::open(&env, config, vec![device]).await;
        if lock(&host.state).process != Some(owner) {
            // Ended again while it opened.
            return Ok(());
        }
        match opened {
            Ok(node) => {
                let (meta, peers) = self.reach(owner);
                let meta: Arc<dyn Consensus> = Arc::new(Lagging::new(&env, meta, Dice::new(self.random())));
                let follower = Arc::new(Follower::start(&env, &node, &meta, &peers, Default::default(), None));
                let needs_pools = self.has_helpers || self.shape.scrub_every.is_some();
                let volumes = needs_pools.then(|| self.make_gateway(owner, env.clone()).manager.clone());
                if let (Some(every), Some(volumes)) = (self.shape.scrub_every, &volumes) {
                    let scrubber = Scrubber::new(&env, &node, volumes, None, |_| {}).every(every);
                    drop(env.spawn("scrub", scrub::run(Arc::new(scrubber))));
                }
                self.speak(&env, owner, &node, host.device(), &disk);
                lock(&host.state).running = Some(Running { id, node: Arc::clone(&node), follower });
                host.link.start(Behind { env, node, volumes });
            }
            Err(error) => {
                lock(&host.state).process = None;
                self.executor.kill(owner);
                return Err(format!("n{} does not open: {error}", host.number));
            }
        }
        self.executor.note(|| format!("n{} runs", host.number));
        Ok(())
    }

    /// A storage process is heard by whoever leads the metadata.
    fn speak(&self, env: &Env, owner: Owner, node: &Arc<Node>, device: DeviceId, disk: &Arc<dyn Disk>) {
        let probe = Arc::new(DiskProbe::new(env, &BufPool::new(0, 1 << 20), disk));
        drop(env.spawn("probe", probe::run(Arc::clone(&probe), Arc::clone(node), device)));
        let speaker = Speaker {
            env: env.clone(),
            node: node.id(),
            instance: owner.0,
            probe,
            listeners: Arc::clone(&self.listeners),
            weather: Arc::clone(&self.weather),
            dice: Dice::new(self.random()),
        };
        drop(env.spawn("heartbeat", speaker.beat(self.shape.detector.beat_every)));
    }

    /// The metadata and the storage nodes as a process reaches them.
    fn reach(&self, owner: Owner) -> (Arc<dyn Consensus>, Arc<dyn Peers>) {
        let meta = Arc::new(self.meta.link().from(owner)) as Arc<dyn Consensus>;
        let links = self.hosts.iter().map(|host| (host.name(), host.link.from(owner))).collect();
        let reach =
            Reach { owner, meta: Arc::clone(&meta), links, handles: Mutex::default(), has_helpers: self.has_helpers };
        (meta, Arc::new(reach))
    }

    /// A host is lost for good, and a successor with an empty disk takes its place. Its node starts by [`World::start_node`].
    pub async fn replace(&self, host: &Host) {
        let key = self.random().to_le_bytes().to_vec();
        let id = loop {
            self.stop_node(host, true);
            // Said here: where most hosts are offline at once, the detector calls some of them up.
            let node = lock(&host.state).id;
            let _ = self.meta.link().propose(Command::SetNodeState { node, state: NodeState::Down }).await;
            match self.meta.link().propose(Command::AdmitNode(successor(host, key.clone()))).await {
                Ok(Outcome::Node(id)) => break id,
                refused => self.executor.note(|| format!("n{} has no successor yet: {refused:?}", host.number)),
            }
            self.env.sleep(LOOK_AGAIN).await;
        };
        self.executor.note(|| format!("n{} is replaced, by one without data", host.number));
        let spare = host.storage.spare();
        let identity = DeviceIdentity { cluster: CLUSTER, node: id, device: host.device };
        Node::format(&self.env, &spare.open(), identity).await.expect("a fresh disk");
        self.stop_node(host, true);
        lock(&host.state).id = id;
        host.storage.replace(spare);
        self.crowd(host);
    }

    /// The volume that nobody reads is on a fresh disk as well. (If it is deleted by now, the node frees it when it hears of that.)
    fn crowd(&self, host: &Host) {
        if let (Some(volume), Some(space)) = (self.crowd, self.shape.space) {
            host.storage.crowd(volume, space);
        }
    }

    /// Ends a host's node; with `power` the host loses power. The map learns of it when it is not heard.
    pub fn stop_node(&self, host: &Host, power: bool) {
        let (process, running) = {
            let mut state = lock(&host.state);
            (state.process.take(), state.running.take())
        };
        if let Some(counters) = running.map(|running| running.node.counters()) {
            self.tally.shared.fetch_add(counters.shared_appends, Ordering::Relaxed);
            self.tally.evacuated.fetch_add(counters.evacuated_bytes, Ordering::Relaxed);
        }
        host.link.stop();
        if let Some(owner) = process {
            self.executor.kill(owner);
        }
        if power {
            host.storage.power_off(&mut lock(&self.dice));
            let boot_id = u128::from(self.random());
            lock(&host.state).boot_id = boot_id;
        } else {
            host.storage.crash_process();
        }
    }

    /// All partitions end.
    pub fn join_again(&self) {
        self.hosts.iter().for_each(|host| host.link.join_again());
        self.meta.link().join_again();
    }

    /// A host's disk stalls until [`World::repair_disk`].
    pub fn stall_disk(&self, host: &Host) {
        let requests = host.storage.stall(&mut lock(&self.dice));
        self.executor.note(|| format!("fault: {requests} requests to the disk of n{} stall", host.number));
    }

    /// A host's disk has no space until [`World::repair_disk`].
    pub fn fill_disk(&self, host: &Host) {
        host.storage.fill();
        self.executor.note(|| format!("fault: there is no room on the disk of n{}", host.number));
    }

    /// A host's disk answers again, and has space.
    pub fn repair_disk(&self, host: &Host) {
        host.storage.repair();
    }

    /// A request to a host's disk will fail. `true`: the disk may lose what it said was stable.
    pub fn fail_disk(&self, host: &Host) -> bool {
        self.executor.note(|| format!("fault: a request to the disk of n{} will fail", host.number));
        host.storage.fail_once(&mut lock(&self.dice))
    }

    /// A host's disk lies about a request.
    pub fn lie_disk(&self, host: &Host) {
        self.executor.note(|| format!("fault: the disk of n{} will lie", host.number));
        host.storage.lie_once(&mut lock(&self.dice));
    }

    /// The data of a host rots.
    pub fn rot(&self, host: &Host) {
        let places = host.storage.rot(&mut lock(&self.dice));
        self.executor.note(|| format!("fault: n{} rots in {places} places", host.number));
    }

    /// Whether a host's node runs and has opened its disk.
    #[must_use]
    pub fn is_up(&self, host: &Host) -> bool {
        host.link.is_up()
    }

    /// Segments of a volume that hosts hold, and how many shards of each: with nothing missing and nothing left behind,
    /// those that are listed, each with one for every position.
    #[must_use]
    pub fn held(&self, volume: VolumeId) -> BTreeMap<SegmentName, usize> {
        let mut held = BTreeMap::new();
        let shards = self.hosts.iter().flat_map(|host| host.storage.shards().into_keys());
        for shard in shards.filter(|shard| shard.segment.volume == volume) {
            *held.entry(shard.segment).or_default() += 1;
        }
        held
    }

    /// The hosts, by place in [`World::hosts`], that carry a volume's registered journal set.
    #[must_use]
    pub fn journal_hosts(&self, volume: &TestVolume) -> Vec<usize> {
        let view = self.meta.link().view();
        let set = view.volume(volume.id).and_then(|volume| volume.register().set.as_ref());
        let members = set.into_iter().flat_map(|set| &set.members);
        members.filter_map(|member| self.hosts.iter().position(|host| host.device == member.device)).collect()
    }

    /// Volumes that were deleted.
    #[must_use]
    pub fn deleted_volumes(&self) -> Vec<VolumeId> {
        let view = self.meta.link().view();
        view.volumes.values().filter(|volume| volume.is_deleted()).map(|volume| volume.id).collect()
    }

    // --- Gateways ---

    /// The gateways that run, oldest first.
    #[must_use]
    pub fn gateways(&self) -> Vec<Arc<Gateway>> {
        lock(&self.gateways).clone()
    }

    /// All processes that may serve volumes.
    pub(crate) fn all_gateways(&self) -> Vec<Arc<Gateway>> {
        lock(&self.gateways).iter().chain(lock(&self.keepers).values()).cloned().collect()
    }

    /// The gateway that was started last.
    #[must_use]
    pub fn newest_gateway(&self) -> Option<Arc<Gateway>> {
        lock(&self.gateways).last().cloned()
    }

    /// The engine of a volume where it is served now.
    #[must_use]
    pub fn engine(&self, volume: &TestVolume) -> Option<Arc<Volume>> {
        self.newest_gateway()?.volume(volume.id).map(|attached| Arc::clone(&attached.volume))
    }

    /// A new gateway process; it does nothing yet.
    pub fn start_gateway(&self) -> Arc<Gateway> {
        let owner = self.new_owner();
        let gateway = self.make_gateway(owner, self.executor.env(owner, 1));
        lock(&self.gateways).push(Arc::clone(&gateway));
        self.executor.note(|| format!("gateway {} starts", owner.0));
        gateway
    }

    fn make_gateway(&self, owner: Owner, env: Env) -> Arc<Gateway> {
        let buffers = BufPool::new(0, 8 << 20);
        // A block cache hides what devices have lost. It is there where volumes share blocks and go back to old ones.
        let block_bytes = if self.has_snapshots { 512 << 10 } else { 0 };
        let pages = Arc::new(lsm_block::index::PageCache::new(1 << 20));
        let (meta, peers) = self.reach(owner);
        let manager = VolumeManager::new(
            env.clone(),
            buffers.clone(),
            pages,
            Arc::default(),
            block_bytes,
            Arc::clone(&meta),
            self.shape.tuning,
        );
        if let Some(keys) = self.keys.clone() {
            manager.set_keys(keys);
        }
        let served = Arc::new(Pools::new(&env, &Registry::default(), &buffers, &peers, &manager, self.bucket.reach()));
        served.follow(&meta.view()).expect("maps that fit");
        drop(env.spawn("pools", pools::follow(Arc::clone(&served))));
        drop(env.spawn("devices", pools::poll_devices(served)));
        if self.has_snapshots {
            drop(env.spawn("snapshots", snapshots::follow(manager.clone(), None)));
        }
        Arc::new(Gateway::new(owner, env, buffers, manager))
    }

    /// Adds the segments that a gateway has packed to the tally, before it ends.
    pub fn count_packed(&self, gateway: &Gateway) {
        let packed = gateway.manager.statuses().values().map(|status| status.counters.packed_segments).sum();
        self.tally.packed.fetch_add(packed, Ordering::Relaxed);
    }

    /// Ends a gateway's process.
    pub fn stop_gateway(&self, gateway: &Gateway) {
        self.count_packed(gateway);
        lock(&self.gateways).retain(|other| other.owner != gateway.owner);
        self.executor.kill(gateway.owner);
        gateway.forget();
        self.executor.note(|| format!("gateway {} is gone", gateway.owner.0));
    }

    /// Takes a volume over, compares all of it with the model, and lets guests in. Runs in the gateway's process.
    /// Answers `false` if a newer gateway has the volume.
    pub async fn take_over(&self, gateway: &Gateway, volume: &TestVolume) -> bool {
        let Some(attached) = self.open(gateway, volume).await else { return false };
        gateway.serve(attached);
        Tally::count(&self.tally.takeovers);
        true
    }

    /// As [`World::take_over`], without guests.
    pub async fn open(&self, gateway: &Gateway, volume: &TestVolume) -> Option<Arc<Attached>> {
        loop {
            match gateway.manager.attach(volume.id).await {
                Ok(attached) => match self.settle(gateway, volume, &attached).await {
                    Ok(()) => return Some(attached),
                    // Whoever comes back, this cannot be had any more.
                    Err(error) if error.kind() == ErrorKind::Corrupt && lock(&self.gateways).len() == 1 => {
                        self.executor.fail(format!("the last read of {} fails: {error}", volume.name));
                        return None;
                    }
                    Err(error) => self.executor.note(|| format!("gateway {}: {error}", gateway.owner.0)),
                },
                Err(error) => {
                    self.executor.note(|| format!("gateway {} cannot take over: {error}", gateway.owner.0));
                    let may_wait =
                        matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Fenced | ErrorKind::Closed);
                    if !may_wait {
                        self.missing(format!("{} does not open: {error}", volume.name));
                        return None;
                    }
                }
            }
            if self.newest_gateway().is_none_or(|newest| newest.owner != gateway.owner) {
                return None;
            }
            gateway.env.sleep(Duration::from_millis(100)).await;
        }
    }

    async fn settle(&self, gateway: &Gateway, volume: &TestVolume, attached: &Attached) -> Result<(), VolumeError> {
        if self.meta.link().view().suspicion(volume.id).is_some() {
            volume.model().mark_suspect();
        }
        let mut image = match read_bytes(&attached.volume, 0, attached.volume.size()).await {
            Err(error) if self.beyond && is_loss(&error) => return self.settle_by_pieces(volume, attached).await,
            read => read?,
        };
        // What lies behind the end shows zeroes when the volume grows again (P2).
        image.resize(volume.shape.bytes as usize, 0);
        let generation = attached.volume.status().generation;
        let (name, owner) = (&volume.name, gateway.owner.0);
        self.executor.note(|| format!("gateway {owner} serves {name} (generation {generation})"));
        let settled = volume.model().settle(&image);
        if let Err(broken) = settled {
            self.executor.fail(format!("{name}: {broken}"));
        }
        Ok(())
    }

    /// Beyond the budget a read is right or an error. One piece that fails excuses no other.
    async fn settle_by_pieces(&self, volume: &TestVolume, attached: &Attached) -> Result<(), VolumeError> {
        self.executor.note(|| format!("lost: a part of {}", volume.name));
        let mut judged = volume.model().settle(&[]);
        let size = attached.volume.size();
        for offset in (0..size).step_by(UNIT_BYTES as usize) {
            match read_bytes(&attached.volume, offset, UNIT_BYTES.min(size - offset)).await {
                Ok(bytes) => {
                    // No guest writes yet, so the read needs no ticket while it runs.
                    let mut model = volume.model();
                    let ticket = model.reading(offset);
                    judged = judged.and(model.read(&ticket, &bytes));
                }
                Err(error) if is_loss(&error) => {}
                Err(error) => return Err(error),
            }
        }
        if let Err(broken) = judged {
            self.executor.fail(format!("{}: {broken}", volume.name));
        }
        Ok(())
    }
}

fn is_loss(error: &VolumeError) -> bool {
    matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound)
}

/// Reads, with holes as zeroes.
///
/// # Errors
/// Those of the volume.
pub async fn read_bytes(volume: &Volume, offset: u64, length: u64) -> Result<Vec<u8>, VolumeError> {
    let mut bytes = Vec::with_capacity(length as usize);
    for piece in volume.read(offset, length).await? {
        match piece {
            Piece::Data(data) => bytes.extend_from_slice(&data),
            Piece::Hole(hole) => bytes.resize(bytes.len() + hole as usize, 0),
        }
    }
    assert_eq!(bytes.len() as u64, length, "a read answers what was asked for");
    Ok(bytes)
}

async fn make_host(env: &Env, meta: &dyn Consensus, link: Arc<NodeLink>, number: u64, shape: &Shape) -> Host {
    let command = Command::AddNode { name: name('n', number), host: name('h', number), rack: None, zone: None };
    let Ok(Outcome::Node(id)) = meta.propose(command).await else { panic!("a node is added") };
    let device = DeviceId(u128::from(number) << 64 | 0xd);
    let storage = HostStorage::new(env, number, shape);
    let identity = DeviceIdentity { cluster: CLUSTER, node: id, device };
    Node::format(env, &storage.open_disk(), identity).await.expect("a fresh disk");
    let capacity = shape.device_bytes();
    meta.propose(Command::AddDevice { device, node: id, capacity }).await.expect("a device is added");
    meta.propose(Command::SetNodeState { node: id, state: NodeState::Up }).await.expect("a node is up");
    let state = HostState { id, boot_id: u128::from(number), process: None, running: None };
    Host { number, link, storage, device, state: Mutex::new(state) }
}

fn name(kind: char, number: u64) -> Name {
    format!("{kind}{number}").parse().expect("a valid name")
}

/// A machine in the place of one that is lost.
fn successor(host: &Host, public_key: Vec<u8>) -> Candidacy {
    Candidacy {
        token: None,
        now_millis: 0,
        name: name('n', host.number),
        host: name('h', host.number),
        rack: None,
        zone: None,
        address: String::new(),
        public_key,
        replica: 0,
        replaces: true,
    }
}

async fn make_pools(meta: &dyn Consensus, shape: &Shape, is_older: bool) -> Vec<PoolId> {
    let mut pools = Vec::new();
    for (number, &scheme) in shape.pools.iter().enumerate() {
        let name = format!("pool{number}").parse().expect("a valid name");
        let ack = raft_meta::AckPolicy::Replicated;
        // The leader splits 32 groups once the feature version is raised, and never 16 (docs/design/placement.md#placement-groups).
        let pg_count = Some(if is_older { 32 } else { 16 });
        let command = Command::CreatePool { name, scheme, failure_domain: None, pg_count, ack };
        let Ok(Outcome::Pool(pool)) = meta.propose(command).await else { panic!("a pool is made") };
        if let Some(seconds) = shape.rebuild_after {
            meta.propose(Command::SetRebuildAfter { pool, seconds }).await.expect("a pool is set");
        }
        pools.push(pool);
    }
    let enable = Command::Safeguard(raft_meta::SafeguardCommand::Enable);
    meta.propose(enable.clone()).await.expect("all know the command");
    meta.propose(if is_older { enable } else { UPGRADE }).await.expect("all know the command");
    // The device's figures are asked for once, so that a node that does not answer them is seen at once.
    assert!(meta.read_barrier().now_or_never().is_none_or(|done| done.is_ok()), "the metadata answers");
    pools
}

async fn make_volumes(
    meta: &dyn Consensus,
    kind: &str,
    shapes: &[VolumeShape],
    pools: &[PoolId],
    beyond: bool,
) -> Vec<Arc<TestVolume>> {
    let mut volumes = Vec::new();
    for (number, &shape) in shapes.iter().enumerate() {
        let name = format!("{kind}{number}");
        let id = make_volume(meta, &name, &shape, pools[shape.pool]).await;
        volumes.push(Arc::new(TestVolume::new(id, name, shape, beyond)));
    }
    volumes
}

async fn make_volume(meta: &dyn Consensus, name: &str, shape: &VolumeShape, pool: PoolId) -> VolumeId {
    let ack = match shape.ack {
        AckPolicy::Replicated => raft_meta::AckPolicy::Replicated,
        AckPolicy::Persisted => raft_meta::AckPolicy::Persisted,
    };
    let name = name.parse().expect("a valid name");
    let command = Command::CreateVolume { name, pool, size: shape.bytes, ack: Some(ack) };
    let Ok(Outcome::Volume(volume)) = meta.propose(command).await else { panic!("a volume is made") };
    volume
}
