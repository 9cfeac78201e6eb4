//! One host's daemon: a replica of the metadata, the storage node, the pools, the volumes it serves, and its place among the
//! other hosts (RFC 0005). Layout of the directory: see [`crate::join`].

use crate::connectivity::probe;
use crate::connectivity::probe::ProbeService;
use crate::error::ClusterError;
use crate::events::News;
use crate::join::identity::Identity;
use crate::keeper::{Keeper, Memory, Reports};
use crate::membership::detection::Beats;
use crate::membership::links::{Links, MetaService, Neighbours};
use crate::membership::{MembershipService, detection, gate, introduction};
use crate::metadata_copy::{CopiedConsensus, Copies};
use crate::moves::maps::answers;
use crate::parts::Parts;
use crate::peers::Peers;
use crate::repair::scrub::Scrubber;
use crate::repair::{findings, scrub};
use crate::report::{Facts, NodeFacts, NodeReport};
use crate::serving::addresses::Addresses;
use crate::serving::export::{export_key, kept_out};
use crate::serving::losses::{LostParts, Unreadable};
use crate::serving::pools::Pools;
use crate::serving::standby::Grant;
use crate::serving::together::HeldForOthers;
use crate::serving::volumes::{CacheSizes, VolumeManager};
use crate::serving::{addresses, pools, snapshots};
use crate::settings::Settings;
use crate::storage::Storage;
use crate::storage::devices::{Disks, Probes};
use crate::storage::follow::Follower;
use crate::storage::handle::NodeHandle;
use crate::{Cluster, Done, Events, events, keeper, membership};
use lsm_block::Tuning;
use raft_meta::detector::Options;
use raft_meta::{Command, Consensus, MetaState, NodeState, Outcome, PinId, RaftGroup, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;
use xsan_api::{MetadataRole, UnopenedDisk};
use xsan_env::os_disk::Backend;
use xsan_env::runtime::{BoxFuture, TaskHandle};
use xsan_env::{BufPool, Env, Listener, Registry};
use xsan_node::Node;
use xsan_types::{CheckpointRef, DeviceId, NodeId, VolumeId};
use xsan_wire::config::Endpoint;
use xsan_wire::node::NodeApi;
use xsan_wire::{Server, ServiceId, Services};

/// How long a command or a look waits for the newest metadata.
const CATCH_UP_FOR: Duration = Duration::from_secs(1);
/// Hosts look after volumes that nobody serves since the release that brought this version of the metadata.
const CARE_SINCE: u16 = 5;
/// A busy disk may take seconds for a flush. Guests' requests fail after a minute.
pub(crate) const WRITE_HANGS_AFTER: Duration = Duration::from_secs(20);
/// Most hosts that are called down do not answer, and every status waits this long for them.
const DOWN_ANSWERS_WITHIN: Duration = Duration::from_millis(250);
/// How long requests of other nodes may take to end at shutdown.
const STOP_FOR: Duration = Duration::from_secs(5);

/// How a daemon is run; everything else stands in its settings.
#[derive(Clone, Copy, Debug)]
pub struct HostOptions {
    /// How disks are reached.
    pub backend: Backend,
    /// I/O memory registered with the kernel, in bytes.
    pub arena_bytes: usize,
    /// Memory for index pages, in bytes.
    pub page_cache_bytes: usize,
    /// Bounds of volumes.
    pub tuning: Tuning,
}

impl Default for HostOptions {
    fn default() -> Self {
        Self { backend: Backend::Auto, arena_bytes: 96 << 20, page_cache_bytes: 64 << 20, tuning: Tuning::default() }
    }
}

/// A running daemon.
pub struct Host {
    env: Env,
    dir: PathBuf,
    settings: Settings,
    identity: Identity,
    registry: Registry,
    events: Arc<Events>,
    buffers: BufPool,
    storage: Storage,
    endpoint: Endpoint,
    links: Arc<Links>,
    group: RaftGroup,
    pub(crate) consensus: Arc<dyn Consensus>,
    pub(crate) copies: Arc<Copies>,
    settings_file: OnceLock<PathBuf>,
    node: Arc<Node>,
    pub(crate) probes: Mutex<Probes>,
    pub(crate) disks: Mutex<Disks>,
    /// Held while the settings' devices change.
    pub(crate) changing_devices: tokio::sync::Mutex<()>,
    follower: Follower,
    volumes: VolumeManager,
    pools: Arc<Pools>,
    memory: Memory,
    scrubber: Arc<Scrubber>,
    pub(crate) beats: Beats,
    pub(crate) gateway: OnceLock<xsan_gateway::server::Server>,
    addresses: Addresses,
    /// Volumes on their way to another node: not taken back meanwhile.
    pub(crate) releasing: Mutex<BTreeMap<VolumeId, xsan_env::Moment>>,
    /// Volumes that are being taken over: whose turn it is.
    pub(crate) taking: Mutex<BTreeMap<VolumeId, Arc<tokio::sync::Mutex<()>>>>,
    /// Volumes that may be opened here while another node serves them.
    pub(crate) standby: Mutex<BTreeMap<VolumeId, Arc<Grant>>>,
    /// Volumes that others snapshot together with theirs.
    pub(crate) held_for_others: HeldForOthers,
    server: Server,
    tasks: Mutex<Vec<TaskHandle>>,
    _lock: Option<std::fs::File>,
}

impl Host {
    /// Starts the daemon of the node in `dir`. It serves other nodes when this returns.
    ///
    /// # Errors
    /// `dir` is of no member, another process runs there, or a part cannot be opened.
    pub async fn open(
        env: &Env,
        dir: &Path,
        settings: Settings,
        options: HostOptions,
    ) -> Result<Arc<Self>, ClusterError> {
        crate::settings::check_block_cache(settings.block_cache_bytes()?)?;
        let parts = Parts::of_machine(env, dir, settings, options).await?;
        Self::run(env, parts, options.page_cache_bytes, options.tuning)
    }

    /// Puts a daemon together and starts it.
    ///
    /// # Errors
    /// A pool of the metadata cannot be served.
    pub fn run(env: &Env, parts: Parts, page_cache_bytes: usize, tuning: Tuning) -> Result<Arc<Self>, ClusterError> {
        let Parts { dir, settings, identity, buffers, storage, endpoint, links, group, listener, node, .. } = parts;
        let copies = Copies::new(env, &group, &node);
        let consensus: Arc<dyn Consensus> = Arc::new(CopiedConsensus::new(env, identity.node, &group, &copies, &links));
        let caches = CacheSizes { page_bytes: page_cache_bytes, block_bytes: settings.block_cache_bytes()? };
        let volumes = VolumeManager::new(env.clone(), buffers.clone(), caches, Arc::clone(&consensus), tuning);
        let (beats, heard) = Beats::new();
        let own: Arc<dyn NodeApi> = Arc::<Node>::clone(&node);
        #[cfg(feature = "canary")]
        let own = crate::canary::wrap(own);
        let handle = Arc::new(NodeHandle::with_deadlines(env, Arc::clone(&own)));
        let peers: Arc<dyn Peers> =
            Arc::new(Neighbours { own: identity.node, storage: handle, links: Arc::clone(&links) });
        let registry = Registry::new();
        let host = Arc::new_cyclic(|me: &Weak<Self>| Self {
            follower: Follower::start(env, identity.node, &node, &consensus, &peers),
            pools: Arc::new(Pools::new(env, &registry, &buffers, &peers, &volumes, parts.reach)),
            memory: Memory::default(),
            scrubber: Arc::new(Scrubber::new(env, &node, &volumes, Some(&dir), tell_all(me))),
            server: Server::new(&endpoint, services(me, &links, own, &consensus)),
            env: env.clone(),
            dir,
            settings,
            identity,
            registry,
            events: Arc::default(),
            storage,
            endpoint,
            links,
            group,
            consensus,
            copies,
            settings_file: OnceLock::new(),
            probes: Mutex::default(),
            disks: Mutex::new(parts.disks),
            changing_devices: tokio::sync::Mutex::default(),
            buffers,
            node,
            volumes,
            beats,
            gateway: OnceLock::new(),
            addresses: Addresses::default(),
            releasing: Mutex::default(),
            taking: Mutex::default(),
            standby: Mutex::default(),
            held_for_others: HeldForOthers::default(),
            tasks: Mutex::default(),
            _lock: parts.lock,
        });
        host.volumes.findings().load(&host.dir);
        let me = Arc::downgrade(&host);
        host.volumes
            .shares()
            .tell_by(move |pressure| me.upgrade().iter().for_each(|host| host.send_pressure(pressure)));
        host.watch_all(&parts.opened);
        host.learn(&host.view());
        host.pools.follow(&host.view())?;
        host.start(listener, heard);
        Ok(host)
    }

    fn start(self: &Arc<Self>, listener: Listener, heard: tokio::sync::mpsc::Receiver<detection::Heard>) {
        let server = self.server.clone();
        let mut tasks = vec![
            self.env.spawn("nodes", async move { server.serve(listener).await }),
            self.env.spawn("metadata", follow(Arc::clone(self))),
            self.env.spawn("metadata copy", Arc::clone(&self.copies).run()),
            self.env.spawn("rejoin", membership::rejoin::run(Arc::clone(self))),
            self.env.spawn("pools", pools::follow(Arc::clone(&self.pools), Arc::clone(&self.consensus))),
            self.env.spawn("devices", pools::ask_devices(Arc::clone(&self.pools))),
            self.env.spawn(
                "events",
                events::follow(self.env.clone(), Arc::clone(&self.consensus), Arc::clone(&self.events)),
            ),
            self.env.spawn("disks", crate::storage::devices::look_for_disks(Arc::clone(self))),
            self.env.spawn("stamps", crate::storage::witness::run(Arc::clone(self))),
            self.env.spawn("introduction", introduction::introduce(Arc::clone(self))),
            self.env.spawn("addresses", addresses::keep(Arc::clone(self))),
            self.env.spawn("servers", addresses::assign(Arc::clone(self))),
            self.env.spawn("scrub", scrub::run(Arc::clone(&self.scrubber))),
            self.env.spawn(
                "snapshots",
                snapshots::follow(self.env.clone(), self.volumes.clone(), Arc::clone(&self.consensus)),
            ),
            self.env.spawn("findings", findings::keep(Arc::clone(self))),
            self.env.spawn("heartbeat", membership::beat(Arc::clone(self))),
            self.env.spawn("link probes", probe::run(Arc::clone(self))),
            self.env.spawn("detector", detection::lead(Arc::clone(self) as _, Options::default(), heard)),
            self.env.spawn("replicas", membership::bring_in(Arc::clone(self))),
            self.env.spawn("gate", gate::open_early(Arc::clone(self))),
        ];
        tasks.extend(keeper::start(self));
        *self.tasks.lock().unwrap_or_else(PoisonError::into_inner) = tasks;
    }

    /// The world.
    #[must_use]
    pub fn env(&self) -> &Env {
        &self.env
    }

    /// Its directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Its settings.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Its identity.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// I/O memory.
    #[must_use]
    pub fn buffers(&self) -> &BufPool {
        &self.buffers
    }

    /// Counters of all parts.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// `uring` or `threads`.
    #[must_use]
    pub fn backend(&self) -> &'static str {
        self.storage.backend()
    }

    /// Which node it is.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.identity.node
    }

    /// The process's number.
    #[must_use]
    pub fn instance(&self) -> u64 {
        self.endpoint.instance()
    }

    /// The metadata as this replica knows it.
    #[must_use]
    pub fn view(&self) -> Arc<MetaState> {
        self.group.view()
    }

    /// The replica.
    #[must_use]
    pub fn group(&self) -> &RaftGroup {
        &self.group
    }

    /// How disks are reached.
    #[must_use]
    pub fn storage(&self) -> &Storage {
        &self.storage
    }

    /// Its storage.
    #[must_use]
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Its pools.
    #[must_use]
    pub fn pools(&self) -> &Pools {
        &self.pools
    }

    /// The way to other nodes.
    #[must_use]
    pub fn links(&self) -> &Arc<Links> {
        &self.links
    }

    /// What reads its shards again.
    #[must_use]
    pub fn scrubber(&self) -> &Scrubber {
        &self.scrubber
    }

    /// Service addresses here.
    #[must_use]
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// The volumes it serves.
    #[must_use]
    pub fn volumes(&self) -> &VolumeManager {
        &self.volumes
    }

    /// The gateway whose clients are counted and cut off.
    pub fn set_gateway(&self, gateway: xsan_gateway::server::Server) {
        // Set once, by whoever made it.
        let _ = self.gateway.set(gateway);
        self.addresses.look();
    }

    /// How long a disk has not answered: its probe, or a write that hangs.
    #[must_use]
    pub fn disk_silent_for(&self) -> Duration {
        let write = self.node.oldest_unanswered().map(|began| self.env.now().since(began));
        let probe = self.probes.lock().unwrap_or_else(PoisonError::into_inner).silent_for();
        probe.max(write.filter(|age| *age > WRITE_HANGS_AFTER).unwrap_or_default())
    }

    /// Proposes a metadata command. Those of newer releases go this way only: they wait until all hosts know them.
    ///
    /// # Errors
    /// Why it was refused; `Unavailable`: no majority answers, or some hosts do not know the command.
    pub async fn propose(&self, command: Command) -> Result<Outcome, ClusterError> {
        self.check_all_know(command.version()).await?;
        Ok(self.consensus.propose(command).await?)
    }

    /// Completes when the view holds everything that was answered to anybody before.
    ///
    /// # Errors
    /// No majority answers.
    pub async fn newest_view(&self) -> Result<Arc<MetaState>, ClusterError> {
        self.consensus.read_barrier().await?;
        Ok(self.view())
    }

    fn learn(&self, view: &MetaState) {
        for (&node, record) in &view.hosts.nodes {
            if node != self.node_id() {
                self.links.learn_address(node, &record.address);
            }
            self.links.learn_replica(raft_meta::ReplicaId(record.replica), node);
        }
        for (&replica, member) in &self.group.status().borrow().members {
            self.links.learn_replica(replica, member.node);
        }
        for node in view.nodes.values().filter(|node| node.state == NodeState::Removed) {
            self.links.forget(node.id);
            self.server.cut(node.id);
        }
    }

    /// Names the file that the settings were read from. Changes of the devices are written there.
    pub fn set_settings_file(&self, path: PathBuf) {
        self.settings_file.get_or_init(|| path);
    }

    pub(crate) fn settings_file(&self) -> PathBuf {
        self.settings_file.get().cloned().unwrap_or_else(|| self.dir.join(crate::settings::FILE))
    }

    /// What this process says of itself.
    pub async fn report(&self) -> NodeReport {
        let mut report = NodeReport::of_storage(&self.node).await;
        report.add_volumes(&self.volumes, |id| self.clients(id));
        report.taking = self.taking.lock().unwrap_or_else(PoisonError::into_inner).keys().copied().collect();
        report.nbd_socket = Some(crate::socket_alias::nbd_socket(&self.dir));
        report.carries = self.follower.carries();
        report.scrub = Some(self.scrubber.report());
        report.system_disk = crate::system_disk::examine(self).await;
        report.paths = self.disks.lock().unwrap_or_else(PoisonError::into_inner).paths();
        report.stale_copies = self.copies.stale();
        report.tiers = self.pools.tiers_told();
        report.links = self.link_report();
        report.slow_disks = self.probes.lock().unwrap_or_else(PoisonError::into_inner).slow(&self.node);
        report.away = self.memory.away(self.env.now());
        report.kept_out = self.gateway.get().map_or_else(Vec::new, |gateway| kept_out(gateway, &self.volumes));
        report.addresses = self.addresses.reports();
        report.unopened = self.unopened().into_iter().map(|(path, why)| UnopenedDisk { path, why }).collect();
        report
    }

    /// NBD clients of a volume here.
    #[must_use]
    pub fn clients(&self, volume: VolumeId) -> usize {
        self.gateway.get().map_or(0, |gateway| gateway.clients(&export_key(volume)).len())
    }

    /// Everything about the cluster, asked of all nodes.
    pub async fn facts(&self) -> Facts {
        let metadata_answers = Cluster::catch_up(self).await;
        let view = self.view();
        let group = self.group().status().borrow().clone();
        let present = view.nodes.values().filter(|node| node.state != NodeState::Removed);
        let asked = present.map(|node| async {
            let (report, while_down) = match node.state {
                NodeState::Down => {
                    (None, self.env.timeout(DOWN_ANSWERS_WITHIN, self.report_of(node.id)).await.flatten())
                }
                _ => (self.report_of(node.id).await, None),
            };
            let record = view.hosts.nodes.get(&node.id);
            NodeFacts {
                id: node.id,
                state: node.state,
                since_millis: record.map_or(0, |record| record.since_millis),
                reason: record.map_or_else(String::new, |record| record.reason.clone()),
                address: record.map_or_else(String::new, |record| record.address.clone()),
                metadata: MetadataRole::of(node.id, &group),
                report,
                while_down: while_down.map(|report| report.while_down(&view)),
            }
        });
        let mut nodes = futures::future::join_all(asked).await;
        // It does not learn that from the metadata, which it hears nothing of any more.
        if self.links().is_removed() {
            nodes.iter_mut().filter(|node| node.id == self.node_id()).for_each(|node| node.state = NodeState::Removed);
        }
        Facts {
            view: Arc::clone(&view),
            metadata_answers,
            nodes,
            unplaced: None,
            io_backend: self.backend(),
            dir: self.dir.clone(),
        }
    }

    /// Hands volumes over, tells the leader, and ends.
    pub async fn close(&self) {
        self.give_volumes_up().await;
        self.witness_at_stop().await;
        self.volumes.findings().save(&self.dir, &self.view());
        self.hand_lead_over().await;
        self.copies.any_holds(self.group.position()).await;
        // To whoever leads now.
        self.send_beat(true);
        for task in self.tasks.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
            task.abort();
        }
        self.follower.end();
        self.scrubber.save().await;
        self.probes.lock().unwrap_or_else(PoisonError::into_inner).end();
        self.server.stop(STOP_FOR).await;
        self.node.close().await;
        self.group.close().await;
    }

    /// A leader that just ended would leave the group without one for a second.
    async fn hand_lead_over(&self) {
        let mut status = self.group.status();
        let own = self.group.replica();
        let (leads, heirs) = {
            let status = status.borrow();
            let heirs: Vec<_> = status.configuration.voters.iter().copied().filter(|voter| *voter != own).collect();
            (status.leader == Some(own), heirs)
        };
        for heir in heirs.into_iter().filter(|_| leads) {
            if self.group.transfer_lead(heir).await.is_ok() {
                let gone = status.wait_for(|status| status.leader != Some(own));
                if self.env.timeout(Duration::from_secs(1), gone).await.is_some() {
                    return;
                }
            }
        }
    }
}

impl Keeper for Host {
    fn env(&self) -> &Env {
        &self.env
    }
    fn group(&self) -> &RaftGroup {
        &self.group
    }
    fn volumes(&self) -> &VolumeManager {
        &self.volumes
    }
    fn memory(&self) -> &Memory {
        &self.memory
    }
    fn propose(&self, command: Command) -> Done<'_, Outcome> {
        Box::pin(self.propose(command))
    }
    fn reports(&self, view: Arc<MetaState>) -> BoxFuture<'_, Reports> {
        Box::pin(async move {
            // Also one that is called down: while a disk of it hangs, it may serve guests all the same.
            let nodes = view.nodes.values().filter(|node| answers(node.state) || node.state == NodeState::Down);
            let asked = nodes.map(|node| async { Some((node.id, self.report_of(node.id).await?)) });
            let nodes = futures::future::join_all(asked).await.into_iter().flatten().collect();
            Reports { nodes, others: Vec::new() }
        })
    }
    fn tell(&self, news: News) {
        self.send_news(&news);
        self.events.add(self.env.wall_millis(), news);
    }
    fn stands_in(&self, leader: ReplicaId) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let view = self.view();
            let leads = |node: &NodeId| view.hosts.nodes.get(node).is_some_and(|record| record.replica == leader.0);
            let reports = Keeper::reports(self, Arc::clone(&view)).await.nodes;
            let looks_after = |report: &NodeReport| report.metadata_version >= CARE_SINCE;
            let is_older = reports.iter().any(|(node, report)| leads(node) && !looks_after(report));
            // One is enough.
            let first = reports.iter().find(|(_, report)| looks_after(report)).map(|(node, _)| *node);
            is_older && first == Some(self.node_id())
        })
    }
}

impl Cluster for Host {
    fn own_node(&self) -> Option<NodeId> {
        Some(self.node_id())
    }
    fn env(&self) -> &Env {
        &self.env
    }
    fn registry(&self) -> &Registry {
        &self.registry
    }
    fn view(&self) -> Arc<MetaState> {
        self.group.view()
    }
    fn changes(&self) -> tokio::sync::watch::Receiver<u64> {
        self.group.subscribe()
    }
    fn catch_up(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { matches!(self.env.timeout(CATCH_UP_FOR, self.consensus.read_barrier()).await, Some(Ok(_))) })
    }
    fn events(&self) -> &Events {
        &self.events
    }
    fn check_all_know(&self, version: u16) -> Done<'_, ()> {
        Box::pin(self.check_all_know(version))
    }
    fn propose(&self, command: Command) -> Done<'_, Outcome> {
        Box::pin(self.propose(command))
    }
    fn follow_pools(&self) -> Done<'_, ()> {
        Box::pin(async { self.pools.follow(&self.view()) })
    }
    fn leads(&self) -> bool {
        self.group.status().borrow().leader == Some(self.group.replica())
    }
    fn told_here(&self) -> BoxFuture<'_, Reports> {
        Box::pin(async { Reports { nodes: [(self.node_id(), self.report().await)].into(), others: Vec::new() } })
    }
    fn facts(&self) -> BoxFuture<'_, Facts> {
        Box::pin(self.facts())
    }
    fn resize(&self, name: String, size: u64) -> Done<'_, ()> {
        Box::pin(async move { self.resize(&name, size).await })
    }
    fn unreadable(&self, name: String, from: u64) -> Done<'_, Unreadable> {
        Box::pin(async move { self.unreadable_of(&name, from).await })
    }
    fn volume_manager(&self) -> Option<&VolumeManager> {
        Some(self.volumes())
    }
    fn checkpoint_elsewhere(&self, volume: VolumeId) -> BoxFuture<'_, bool> {
        Box::pin(self.checkpoint_at_owner(volume))
    }
    fn lost(&self, name: String) -> Done<'_, LostParts> {
        Box::pin(async move { self.lost_of(&name).await })
    }
    fn pin(&self, names: Vec<String>) -> Done<'_, Vec<PinId>> {
        Box::pin(async move {
            match names.as_slice() {
                [name] => Ok(vec![self.pin(name).await?]),
                names => self.pin_together(names).await,
            }
        })
    }
    fn held(&self, name: String) -> Done<'_, BTreeMap<u64, u64>> {
        Box::pin(async move { self.held_of(&name).await })
    }
    fn roll_back(&self, name: String, to: CheckpointRef, size: u64, kept: CheckpointRef) -> Done<'_, ()> {
        Box::pin(async move { self.roll_back(&name, to, size, kept).await })
    }
    fn mark_bucket(&self, place: String, is_new: bool) -> Done<'_, ()> {
        Box::pin(async move { self.pools.mark_bucket(&place, is_new).await })
    }

    fn reconnect_clients(&self, name: String) -> Done<'_, ()> {
        Box::pin(async move { self.reconnect_clients(&name).await })
    }
    fn vacate(&self, volume: VolumeId, force: bool) -> Done<'_, ()> {
        Box::pin(self.vacate(volume, force))
    }
    fn retire(&self, volume: VolumeId) -> Done<'_, ()> {
        Box::pin(self.retire(volume))
    }
    fn close_trashed(&self, volume: VolumeId) -> BoxFuture<'_, ()> {
        Box::pin(self.close_trashed(volume))
    }
    fn renamed(&self, volume: VolumeId, name: &str) {
        self.volumes.renamed(volume, name);
    }
    fn stop_node(&self, _name: String, _crash: bool) -> Done<'_, ()> {
        not_here()
    }
    fn start_node(&self, _name: String) -> Done<'_, ()> {
        not_here()
    }
    fn attach(&self, name: String) -> Done<'_, ()> {
        Box::pin(async move { self.attach(&name).await.map(drop) })
    }
    fn stand_by(&self, name: String) -> Done<'_, ()> {
        Box::pin(async move { self.stand_by(&name).await })
    }
    fn scrub(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(self.scrub_all())
    }
    fn check_address(&self, name: String, place: raft_meta::ServiceAddress) -> Done<'_, ()> {
        Box::pin(async move { self.check_address(&name, place).await })
    }
    fn add_device(&self, path: PathBuf) -> Done<'_, DeviceId> {
        Box::pin(async move { self.add_device(&path).await })
    }
    fn add_device_or_copy(&self, path: PathBuf) -> Done<'_, DeviceId> {
        Box::pin(async move { self.add_disk(&path, true).await })
    }
    fn join_token(&self, good_for: Duration, uses: u32) -> Done<'_, String> {
        Box::pin(async move {
            let cluster = self.identity.cluster;
            let token = crate::join::new_token(&self.env, &*self.consensus, cluster, good_for, uses).await?;
            Ok(token.to_string())
        })
    }
}

fn not_here() -> Done<'static, ()> {
    Box::pin(std::future::ready(Err(ClusterError::Invalid(
        "this command works only with `xsan dev` in a single process. On a host, run `systemctl stop xsan` or \
         `systemctl start xsan`; without systemd, see docs/operate/daemon.md"
            .into(),
    ))))
}

/// Has all nodes hear what one of them has found.
fn tell_all(host: &Weak<Host>) -> impl Fn(News) + Send + Sync + 'static {
    let host = Weak::clone(host);
    move |news| {
        if let Some(host) = host.upgrade() {
            Keeper::tell(&*host, news);
        }
    }
}

fn services(
    host: &Weak<Host>,
    links: &Arc<Links>,
    storage: Arc<dyn NodeApi>,
    consensus: &Arc<dyn Consensus>,
) -> Services {
    let consensus = Arc::clone(consensus);
    let others = crate::join::JoinDesk(Weak::clone(host));
    let desk = crate::recover::fence::Desk { consensus: Arc::clone(&consensus), others };
    // A node that this replica has not heard of yet has a certificate all the same.
    let admission =
        move |node: NodeId| consensus.view().nodes.get(&node).is_none_or(|node| node.state != NodeState::Removed);
    Services::new()
        .with_node(storage)
        .with(ServiceId::META, Arc::new(MetaService(Arc::clone(links))))
        .with(ServiceId::PROBE, Arc::new(ProbeService(Weak::clone(host))))
        .with(ServiceId::MEMBERSHIP, Arc::new(MembershipService(Weak::clone(host))))
        .with_join(Arc::new(desk))
        .with_admission(Arc::new(admission))
}

/// Does what a changed metadata asks of this node.
async fn follow(host: Arc<Host>) {
    let mut applied = host.group.subscribe();
    let opened = host.node.devices().await.unwrap_or_default();
    let opened: BTreeSet<DeviceId> = opened.into_iter().map(|status| status.device).collect();
    let mut devices = BTreeSet::new();
    loop {
        applied.borrow_and_update();
        let view = host.view();
        host.learn(&view);
        // Some may have been given up while this process did not run.
        devices.extend(opened.iter().copied().filter(|device| view.is_given_up(*device)));
        host.forget_devices(&view, &mut devices);
        host.fence(&view).await;
        if applied.changed().await.is_err() {
            return;
        }
    }
}
