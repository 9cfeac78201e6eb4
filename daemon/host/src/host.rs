//! The composition root of a host's daemon: it creates the metadata replica, the storage node, serving and membership, connects
//! them, and starts and stops their tasks (docs/design/hosts.md). [`crate::join`] describes the directory.

mod nodes;
pub(crate) mod problems;
pub(crate) mod services;
mod stop;

use self::services::{admitter, services};
use crate::embedded::EmbeddedNodes;
use crate::join::Admitter;
use crate::join::identity::Identity;
use crate::keys::OfHost;
use crate::leader::{Leader, LeaderState};
use crate::membership::detection::{Beats, Heard};
use crate::membership::garbage::WhileUnmet;
use crate::membership::new_addresses::NewAddresses;
use crate::membership::{Membership, detection, gate};
pub use crate::parts::HostOptions;
use crate::parts::Parts;
use crate::restart::{RestartCheck, Running};
use crate::settings::Settings;
use crate::settings::devices::SettingsFile;
use crate::{certificates, events, leader};
use raft_meta::detector::Options;
use raft_meta::{Command, Consensus, MetaState, NodeState, Outcome, RaftGroup};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::mpsc::Receiver;
use xsan_admin::Cluster;
use xsan_admin::cluster::Daemon;
use xsan_admin::cluster::SelectVolume;
use xsan_audit::Logs;
use xsan_cluster::connectivity::LinkProber;
use xsan_cluster::connectivity::links::{Links, Neighbours};
use xsan_cluster::events::{Events, News};
use xsan_cluster::member::PartialReport;
use xsan_cluster::peers::Peers;
use xsan_cluster::report::{Facts, NodeReport, Reports, StartReport};
use xsan_cluster::rpc::Operation;
use xsan_cluster::shutdown::Gate;
use xsan_cluster::{ClusterError, Done, Member};
use xsan_env::Mutex;
use xsan_env::runtime::{BoxFuture, TaskHandle};
use xsan_env::{BufPool, Env, Listener, Registry};
use xsan_node::Node;
use xsan_notify::Notifier;
use xsan_replication::{Replicator, Site};
use xsan_scheduler::Scheduler;
use xsan_serving::addresses::AddressSettings;
use xsan_serving::pools::Pools;
use xsan_serving::volumes::BudgetRequest;
use xsan_serving::{Serving, VolumeManager};
use xsan_storage::follow::Follower;
use xsan_storage::handle::NodeHandle;
use xsan_storage::memory::HostMemory;
use xsan_storage::metadata_copy::{CopiedConsensus, Copies};
use xsan_storage::scrub::Scrubber;
use xsan_storage::{Devices, scrub};
use xsan_telemetry::Telemetry;
use xsan_types::{DeviceId, NodeId};
use xsan_wire::node::NodeApi;
use xsan_wire::{Endpoint, Server};

/// A running daemon.
pub struct Host {
    member: Member,
    /// The nodes that it runs if it is no node itself.
    pub(crate) embedded: Option<Arc<EmbeddedNodes>>,
    pub(crate) membership: Arc<Membership>,
    refused: Arc<xsan_cluster::report::RefusedClients>,
    dir: PathBuf,
    settings: Settings,
    pub(crate) daemon: Daemon,
    copies: Arc<Copies>,
    settings_file: Arc<SettingsFile>,
    restart: RestartCheck,
    node: Arc<Node>,
    admitter: Admitter,
    follower: Follower,
    memory: LeaderState,
    budget: HostMemory,
    scrubber: Arc<Scrubber>,
    server: Server,
    endpoint: Endpoint,
    tasks: Mutex<Vec<TaskHandle>>,
    /// They end after the others.
    log_tasks: Mutex<Vec<TaskHandle>>,
    problems_recorded_at: Mutex<xsan_env::Moment>,
    lock: Option<std::fs::File>,
}

/// What the tasks of a daemon's own node consume.
pub(crate) struct NodeInputs {
    listener: Listener,
    heard: Receiver<Heard>,
    prober: Arc<LinkProber>,
}

impl Host {
    /// Starts the daemon of the node in `dir`. It serves other nodes when this returns. In a cluster of an older release, that needs
    /// a quorum; if `stop` completes first, the result is `None`.
    ///
    /// # Errors
    /// `dir` belongs to no cluster, another process uses it, a component cannot be opened, or the cluster is too old for a rolling
    /// upgrade.
    pub async fn open(
        env: &Env,
        dir: &Path,
        file: &Path,
        settings: Settings,
        options: HostOptions,
        stop: impl Future<Output = ()>,
    ) -> Result<Option<Arc<Self>>, ClusterError> {
        crate::settings::check_block_cache(settings.block_cache_bytes()?)?;
        let parts = Parts::of_machine(env, dir, file, settings, options).await?;
        let new_addresses = NewAddresses::read(dir, parts.identity.node, &parts.settings.address);
        let (host, inputs) = Self::assemble(env, parts, new_addresses, None, options).await?;
        host.start_node_tasks(inputs);
        let outcome = tokio::select! {
            biased;
            reached = host.reach_minimum_version() => reached.map(|()| Some(Arc::clone(&host))),
            () = follow(Arc::clone(&host)) => Err(raft_meta::MetaError::NoAnswer.into()),
            () = stop => Ok(None),
        };
        if !matches!(outcome, Ok(Some(_))) {
            host.abandon_start().await;
            return outcome;
        }
        host.start();
        host.start_disk_checks();
        host.add_tasks([env.spawn("new addresses", Arc::clone(&host.membership).retire_new_addresses())]);
        outcome
    }

    /// Must precede [`Host::start`], and every client.
    pub(crate) async fn reach_minimum_version(&self) -> Result<(), ClusterError> {
        gate::reach_minimum(&self.member, &self.membership.links, self.node_id()).await
    }

    /// Assembles a daemon and starts it. Its cluster must have [`FEATURE_VERSION_MIN`](raft_meta::format::FEATURE_VERSION_MIN).
    pub async fn run(env: &Env, parts: Parts, options: HostOptions) -> Result<Arc<Self>, ClusterError> {
        let (host, inputs) = Self::assemble(env, parts, NewAddresses::default(), None, options).await?;
        host.start_node_tasks(inputs);
        host.start();
        Ok(host)
    }

    /// A daemon with `embedded` nodes is no node itself.
    pub(crate) async fn assemble(
        env: &Env,
        parts: Parts,
        new_addresses: NewAddresses,
        embedded: Option<Arc<EmbeddedNodes>>,
        HostOptions { page_cache_bytes, tuning, .. }: HostOptions,
    ) -> Result<(Arc<Self>, NodeInputs), ClusterError> {
        let Parts { dir, settings, identity, storage, endpoint, links, group, listener, node, .. } = parts;
        endpoint.set_peers(peer_count(&group.view(), &identity));
        if embedded.is_none() {
            node.set_garbage_policy(Arc::new(WhileUnmet(group.clone())));
        }
        let copies = Copies::new(env, &group, &node);
        let (budget, block_bytes) =
            (HostMemory::new(storage.budget(), page_cache_bytes), settings.block_cache_bytes()?);
        let own: Arc<dyn NodeApi> = Arc::<Node>::clone(&node);
        #[cfg(feature = "canary")]
        let own = xsan_storage::canary::wrap(own);
        let member = match &embedded {
            // The disks of embedded nodes share a file system with the replica, so they hold no copies of it.
            Some(nodes) => Member { env: env.clone(), consensus: Arc::new(group.clone()), group, peers: nodes.clone() },
            None => node_member(env, group, identity.node, &own, &links, &copies),
        };
        let (consensus, peers) = (Arc::clone(&member.consensus), Arc::clone(&member.peers));
        let what = format!("cannot read the audit log and the events in {}", dir.join("log").display());
        let logs = Logs::open(&member, parts.logs).await.map_err(ClusterError::io(what))?;
        let (registry, buffers) = (Registry::default(), storage.buffers().clone());
        let (cache, segments) = (Arc::clone(&budget.cache), Arc::clone(&budget.segments));
        let volumes = VolumeManager::new(
            env.clone(),
            buffers.clone(),
            cache,
            segments,
            block_bytes,
            Arc::clone(&consensus),
            tuning,
        );
        let (limits, progress) = (storage.budget().work_limits(env), storage.progress_directory());
        let pools = Pools::new(env, &registry, &buffers, &peers, &volumes, parts.reach).with_limits(limits);
        pools.witness().note_power_loss(env.now(), node.devices_after_power_loss());
        let storage_node = Arc::downgrade(&node);
        pools.witness().watch_devices(Box::new(move |device| storage_node.upgrade()?.incarnation_of(device)));
        let addresses = AddressSettings { nbd: settings.nbd, interface: settings.service_interface.clone() };
        let serving = Serving::new(&member, volumes, pools, addresses, &dir);
        let settings_file =
            Arc::new(SettingsFile { name: settings.name.clone(), dir: dir.clone(), path: parts.settings_file });
        serving.keys().set_host(Arc::new(OfHost {
            settings: settings.clone(),
            file: Arc::clone(&settings_file),
            copies: Arc::clone(&copies),
        }));
        let (pools, file) = (Arc::clone(serving.pools()), Arc::<SettingsFile>::clone(&settings_file));
        let devices =
            Devices::new(&member, storage, &node, (parts.disks, parts.opened), file, move || pools.poll_soon());
        let prober = crate::membership::link_prober(&serving, &links);
        let (beats, heard) = Beats::new();
        let (address, instance) = (settings.address.clone(), endpoint.instance());
        let membership = Arc::new(Membership {
            member: member.clone(),
            links,
            identity,
            address,
            new_addresses,
            instance,
            beats,
            leadership: Mutex::default(),
        });
        let scrub_dir = member.own().map(|_| dir.clone());
        let scheduler = Arc::new(Scheduler::new(&serving));
        let links = Arc::clone(&membership.links);
        let replicator =
            Replicator::new(Site { serving: Arc::clone(&serving), scheduler: Arc::clone(&scheduler), links });
        let follower = Follower::start(env, &node, &consensus, &peers, limits, progress);
        let daemon = Daemon {
            telemetry: Telemetry::new(&member),
            notifier: Notifier::new(&member),
            shutdown: Gate::default(),
            conflicts: tokio::sync::Mutex::default(),
            salvages: Mutex::default(),
            offers: Arc::default(),
            serving,
            devices,
            scheduler,
            replicator,
            logs,
            registry,
        };
        let publish = publisher(&member, &daemon.logs.events);
        let scrubber = Scrubber::new(env, &node, daemon.serving.volumes(), scrub_dir.as_deref(), publish);
        let host = Arc::new_cyclic(|me: &Weak<Self>| Self {
            admitter: admitter(me, &daemon),
            server: Server::new(&endpoint, services(me, &membership, &daemon, &prober, own)),
            scrubber: Arc::new(scrubber),
            memory: LeaderState::default(),
            refused: Arc::default(),
            restart: RestartCheck::default(),
            tasks: Mutex::default(),
            log_tasks: Mutex::default(),
            problems_recorded_at: Mutex::new(env.now()),
            lock: parts.lock,
            follower,
            budget,
            endpoint,
            member,
            embedded,
            membership,
            daemon,
            dir,
            settings,
            copies,
            settings_file,
            node,
        });
        host.follower.repair_with(host.daemon.serving.volumes());
        host.learn(&host.view());
        host.pools().follow(&host.view())?;
        host.guard_pools();
        Ok((host, NodeInputs { listener, heard, prober }))
    }

    fn add_tasks(&self, tasks: impl IntoIterator<Item = TaskHandle>) {
        self.tasks.lock().extend(tasks);
    }

    /// Starts the tasks that serve volumes, keep the logs and lead the cluster.
    pub(crate) fn start(self: &Arc<Self>) {
        let env = self.env();
        let events =
            events::follow(env.clone(), Arc::clone(&self.member.consensus), Arc::clone(&self.daemon.logs.events));
        self.add_tasks([
            env.spawn("metadata", follow(Arc::clone(self))),
            env.spawn("events", events),
            env.spawn("problems", Arc::clone(self).follow_problems()),
            env.spawn("notifications", Arc::clone(&self.daemon.notifier).run()),
            env.spawn("telemetry", Arc::clone(&self.daemon.telemetry).record(Arc::<Self>::clone(self))),
        ]);
        self.log_tasks.lock().extend(self.daemon.logs.start());
        self.add_tasks(self.daemon.serving.start());
        self.add_tasks(leader::start(self));
        self.add_tasks([self.request_budgets()]);
    }

    /// Passes the volumes' requests for budgets to the leader. That keeps counting off the workers that serve guests.
    fn request_budgets(self: &Arc<Self>) -> TaskHandle {
        let (host, mut requests) = (Arc::clone(self), self.volumes().budget_requests());
        self.member.env.spawn("budgets", async move {
            let ask = |(request, verdict): BudgetRequest| {
                let host = &host;
                async move { _ = verdict.send(leader::space::ask(&**host, &host.member, request).await) }
            };
            futures::StreamExt::for_each_concurrent(futures::stream::poll_fn(|cx| requests.poll_recv(cx)), None, ask)
                .await;
        })
    }

    /// Starts to read the SMART data and the classes of the disks, which needs a real machine.
    pub(crate) fn start_disk_checks(self: &Arc<Self>) {
        let checks = Arc::clone(&self.daemon.telemetry).check_disks(Arc::<Self>::clone(self));
        let classes = Arc::clone(&self.daemon.telemetry).detect_classes(Arc::<Self>::clone(self));
        self.add_tasks([self.env().spawn("disk checks", checks), self.env().spawn("device classes", classes)]);
    }

    /// Starts the tasks that look after its own disks, and that make it a member of the cluster.
    fn start_node_tasks(self: &Arc<Self>, NodeInputs { listener, heard, prober }: NodeInputs) {
        let (server, host, events) = (self.server.clone(), Arc::clone(self), &self.daemon.logs.events);
        let (env, membership) = (self.env(), || Arc::clone(&self.membership));
        let mut tasks = vec![
            env.spawn("nodes", async move { server.serve(listener).await }),
            env.spawn("metadata copy", Arc::clone(&self.copies).run()),
            env.spawn("quorum", events::follow_quorum(env.clone(), self.group().clone(), Arc::clone(events))),
            env.spawn("disks", Arc::clone(&self.daemon.devices).run()),
            env.spawn("scrub", scrub::run(Arc::clone(&self.scrubber))),
            env.spawn("history", membership().guard_history(Arc::clone(&self.node))),
            env.spawn("rejoin", membership().rejoin()),
            env.spawn("introduction", membership().introduce(Arc::<Node>::clone(&self.node))),
            env.spawn("heartbeat", membership().send_heartbeats(move || Arc::clone(&host).heartbeat_state())),
            env.spawn("link probes", prober.run()),
            env.spawn("detector", detection::lead(Arc::clone(self) as _, Options::default(), heard)),
            env.spawn("replication", Arc::clone(&self.daemon.replicator).run()),
            env.spawn("replicas", membership().add_replicas()),
            env.spawn("gate", gate::raise_version_when_supported(self.member.clone())),
        ];
        if let Some(tls) = self.endpoint.tls().cloned() {
            let (member, identity, dir) = (self.member.clone(), self.membership.identity.clone(), self.dir.clone());
            let rotator = certificates::Rotator { member, tls, identity, dir };
            tasks.push(env.spawn("certificate", rotator.run(publisher(&self.member, events))));
        }
        self.add_tasks(tasks);
    }

    /// Its handle on the cluster.
    pub fn member(&self) -> &Member {
        &self.member
    }

    /// What serves its volumes. It is also the gateway's [`Exports`](xsan_gateway::Exports).
    pub fn serving(&self) -> &Arc<Serving> {
        &self.daemon.serving
    }

    /// Time, randomness and tasks.
    pub fn env(&self) -> &Env {
        &self.member.env
    }

    /// Its directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Its settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// I/O memory.
    pub fn buffers(&self) -> &BufPool {
        self.daemon.devices.storage().buffers()
    }

    /// `uring` or `threads`.
    pub fn backend(&self) -> &'static str {
        self.daemon.devices.storage().backend()
    }

    /// Its node id.
    pub fn node_id(&self) -> NodeId {
        self.membership.identity.node
    }

    /// The metadata as this replica knows it.
    pub fn view(&self) -> Arc<MetaState> {
        self.member.group.view()
    }

    /// The replica.
    pub fn group(&self) -> &RaftGroup {
        &self.member.group
    }

    /// What admits new hosts.
    #[must_use]
    pub fn admitter(&self) -> &Admitter {
        &self.admitter
    }

    /// Its storage.
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Its pools.
    pub fn pools(&self) -> &Pools {
        self.daemon.serving.pools()
    }

    /// What serves the hosts of other clusters.
    pub fn sites(&self) -> &dyn xsan_wire::site::SiteService {
        &*self.daemon.replicator
    }

    /// Its scrubber.
    pub fn scrubber(&self) -> &Scrubber {
        &self.scrubber
    }

    /// The volumes it serves.
    pub fn volumes(&self) -> &VolumeManager {
        self.daemon.serving.volumes()
    }

    /// Sets the gateway whose clients are counted and disconnected.
    pub fn set_gateway(&self, gateway: xsan_gateway::server::Server) {
        self.add_tasks([crate::access::enforce(&self.daemon, &gateway, &self.dir, &self.refused)]);
        self.daemon.serving.set_gateway(gateway);
    }

    /// What a heartbeat carries: how long a disk has not responded, and the version of the report.
    pub(crate) async fn heartbeat_state(self: Arc<Self>) -> (Duration, xsan_cluster::report::ReportVersion) {
        let (backfills, scrub) = (self.follower.backfills(), Some(self.scrubber.report()));
        let unmet = self.group().known_history().unmet().borrow().hosts.iter().copied().collect();
        let refused = self.refused.recent(self.member.env.now());
        let storage = NodeReport { backfills, scrub, unmet, refused, ..NodeReport::of_storage(&self.node).await };
        (self.daemon.devices.silent_for(), self.daemon.serving.observe(storage))
    }

    /// Proposes a metadata command, provided that all hosts support it.
    ///
    /// # Errors
    /// Why it was refused; `Unavailable`: no majority answers, or some hosts do not know the command.
    pub async fn propose(&self, command: Command) -> Result<Outcome, ClusterError> {
        self.member.propose(command).await
    }

    /// The metadata with every change that was acknowledged before this call.
    ///
    /// # Errors
    /// No majority answers.
    pub async fn newest_view(&self) -> Result<Arc<MetaState>, ClusterError> {
        self.member.newest_view().await
    }

    /// A new pool gets its guard with the next change of the metadata, which precedes its first data.
    fn guard_pools(&self) {
        for pool in self.volumes().pools().all().values().filter(|_| self.embedded.is_none()) {
            let (group, env) = (self.group().clone(), self.member().env.clone());
            // In this order, because the replica falls silent before it renews its reading of the clock.
            pool.keep_objects_while(move || group.was_just_suspended(&env) || group.may_be_outdated());
        }
    }

    fn learn(&self, view: &MetaState) {
        self.guard_pools();
        self.membership.learn(view);
        if let Some(tls) = self.endpoint.tls() {
            certificates::enforce(tls, &self.membership.identity, view);
        }
        self.endpoint.set_peers(peer_count(view, &self.membership.identity));
        for node in view.nodes.values().filter(|node| node.state == NodeState::Removed) {
            self.membership.links.forget(node.id);
            self.server.cut(node.id);
        }
    }

    /// The report of this host.
    pub async fn report(&self) -> NodeReport {
        self.report_on(None).await
    }

    /// The report for these volumes, or for all.
    async fn report_on(&self, volumes: Option<&[xsan_types::VolumeId]>) -> NodeReport {
        let mut report = NodeReport::of_storage(&self.node).await;
        self.add_process_to(&mut report, volumes);
        report.nbd_tcp = self.settings.nbd;
        report.nbd_socket = Some(xsan_api::socket_alias::nbd_socket(&self.dir));
        report.backfills = self.follower.backfills();
        report.scrub = Some(self.scrubber.report());
        let start = async { if volumes.is_none() { self.start_report(&report).await } else { None } };
        (report.system_disk, report.start) =
            futures::future::join(crate::system_disk::examine(&self.member, &self.dir), start).await;
        let known = self.group().known_history();
        (report.lacks_committed, report.has_diverged) = (known.is_ahead_of_replica(), known.has_diverged());
        let unmet = known.unmet().borrow().clone();
        (report.unmet, report.missed_at) = (unmet.hosts.into_iter().collect(), unmet.missed_at);
        report.stale_copies = self.copies.stale();
        report.links = self.membership.links.monitor().report(self.member.env.now());
        report.clock_skew_millis = self.member.time().skew_millis(self.member.env.wall_millis());
        self.daemon.devices.fill_report(&mut report);
        if volumes.is_none() {
            self.daemon.telemetry.fill_report(&mut report);
        }
        report
    }

    /// Adds what belongs to the process and not to a node: its volumes, backups and memory.
    fn add_process_to(&self, report: &mut NodeReport, volumes: Option<&[xsan_types::VolumeId]>) {
        self.daemon.serving.add_selected_to(report, volumes);
        report.refused = self.refused.recent(self.member.env.now());
        report.backups = self.daemon.scheduler.progress();
        report.frozen_guests = self.daemon.scheduler.frozen_guests();
        report.unread_guests = self.daemon.scheduler.unread_guests();
        report.standing = self.daemon.scheduler.reported_standing();
        report.lacks_io_uring = self.backend() == "threads";
        report.memory = Some(self.budget.status());
        report.workers = Some(self.member.env.workers().max(1));
        report.away = self.memory.offline_seconds(self.member.env.now());
    }

    /// The reports of the nodes that this process runs. The first one also describes the process.
    async fn local_reports(&self, volumes: Option<&[xsan_types::VolumeId]>) -> Reports {
        let Some(embedded) = &self.embedded else {
            return Reports { nodes: [(self.node_id(), self.report_on(volumes).await)].into(), others: Vec::new() };
        };
        let mut reports = Reports { nodes: embedded.reports().await.into_iter().collect(), others: Vec::new() };
        reports.nodes.values_mut().for_each(|report| self.daemon.telemetry.fill_report(report));
        reports.others.extend(reports.nodes.is_empty().then(NodeReport::default));
        if let Some(first) = reports.nodes.values_mut().chain(&mut reports.others).next() {
            self.add_process_to(first, volumes);
        }
        reports
    }

    /// `None` for a host that was not started from a file, as in the simulator.
    async fn start_report(&self, report: &NodeReport) -> Option<StartReport> {
        let (file, view) = (self.settings_file.path.clone()?, self.view());
        let works = |device: &DeviceId| {
            view.devices.contains_key(device) && report.devices.iter().any(|it| it.id == *device && !it.failed)
        };
        let served = self.daemon.devices.served().into_iter();
        let disks = served.filter(|(_, device)| works(device)).map(|(path, _)| path).collect();
        let (env, dir, settings) = (self.env().clone(), self.dir.clone(), self.settings.clone());
        let generation = self.endpoint.tls().map_or(0, |tls| tls.generation());
        let running = Running { env, dir, file, settings, view, node: self.node_id(), generation, disks };
        Some(self.restart.report(self.env(), running).await)
    }

    /// The report of a node, which may be this one; `None` if it does not respond in time.
    async fn report_of(&self, node: NodeId) -> Option<NodeReport> {
        if node == self.node_id() { Some(self.report().await) } else { self.member.report_of(node).await }
    }

    /// The metadata and the reports of all nodes.
    pub async fn facts(&self) -> Facts {
        self.collect_facts(None).await
    }

    async fn ask_nodes(&self, select: Option<SelectVolume<'_>>, metadata_answers: bool) -> Facts {
        let view = self.view();
        let view = select.map_or_else(|| Arc::clone(&view), |select| Arc::new(view.only(select(&view))));
        let request = &select.map(|_| PartialReport(view.volumes.keys().copied().collect()));
        let volumes = request.as_ref().map(|request| request.0.as_slice());
        let (nodes, unplaced) = if let Some(embedded) = &self.embedded {
            let Reports { mut nodes, mut others } = self.local_reports(volumes).await;
            (embedded.facts(&view, |node| nodes.remove(&node)), others.pop())
        } else {
            let report_of = |node| async move {
                match request {
                    _ if self.member.is(node) => Some(self.report_on(volumes).await),
                    Some(request) => self.member.partial_report_of(node, request).await,
                    None => self.member.report_of(node).await,
                }
            };
            (self.membership.node_facts(&view, report_of).await, None)
        };
        Facts { view, metadata_answers, nodes, unplaced, io_backend: self.backend(), dir: self.dir.clone() }
    }
}

impl Leader for Host {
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
        self.daemon.serving.volumes()
    }
    fn memory(&self) -> &LeaderState {
        &self.memory
    }
    fn propose(&self, command: Command) -> Done<'_, Outcome> {
        Box::pin(self.propose(command))
    }
    fn reports(&self, view: Arc<MetaState>) -> BoxFuture<'_, Reports> {
        Box::pin(async move {
            if self.embedded.is_some() {
                return self.local_reports(None).await;
            }
            let asked = leader::reporting(&view)
                .into_iter()
                .map(|node| async move { Some((node, self.report_of(node).await?)) });
            let nodes = futures::future::join_all(asked).await.into_iter().flatten().collect();
            Reports { nodes, others: Vec::new() }
        })
    }
    fn node_report(&self, node: NodeId) -> BoxFuture<'_, Option<NodeReport>> {
        Box::pin(self.report_of(node))
    }
    fn publish(&self, news: News) {
        publisher(&self.member, &self.daemon.logs.events)(news);
    }
}

impl Cluster for Host {
    fn env(&self) -> &Env {
        &self.member.env
    }
    fn view(&self) -> Arc<MetaState> {
        self.member.group.view()
    }
    fn changes(&self) -> tokio::sync::watch::Receiver<u64> {
        self.member.group.subscribe()
    }
    fn events(&self) -> &Events {
        &self.daemon.logs.events
    }
    fn local_reports(&self) -> BoxFuture<'_, Reports> {
        Box::pin(self.local_reports(None))
    }
    fn collect_facts<'a>(&'a self, select: Option<SelectVolume<'a>>) -> BoxFuture<'a, Facts> {
        Box::pin(async move {
            let facts = self.ask_nodes(select, self.catch_up().await).await;
            // An election can outlast one attempt, and is no loss of quorum.
            let is_electing =
                !facts.metadata_answers && xsan_control::survival::assess(&facts, &Default::default()).quorum.holds;
            if is_electing && (self.catch_up().await || self.catch_up().await) {
                return self.ask_nodes(select, true).await;
            }
            facts
        })
    }
    fn scrub(&self) -> BoxFuture<'_, Vec<String>> {
        if let Some(embedded) = &self.embedded {
            return Box::pin(std::future::ready(embedded.scrub(&self.view())));
        }
        self.scrubber.hurry();
        Box::pin(self.membership.scrub_others())
    }
    fn stop_node(&self, name: String, crash: bool) -> Done<'_, ()> {
        Box::pin(self.stop_embedded(name, crash))
    }
    fn start_node(&self, name: String) -> Done<'_, ()> {
        Box::pin(self.start_embedded(name))
    }
    fn daemon(&self) -> Result<&Daemon, ClusterError> {
        Ok(&self.daemon)
    }
}

/// The handle of a node on its cluster. A proposal completes when the data disks of enough hosts hold it.
fn node_member(
    env: &Env,
    group: RaftGroup,
    own: NodeId,
    storage: &Arc<dyn NodeApi>,
    links: &Arc<Links>,
    copies: &Arc<Copies>,
) -> Member {
    let storage = Arc::new(NodeHandle::with_deadlines(env, Arc::clone(storage)));
    let peers: Arc<dyn Peers> = Arc::new(Neighbours { own, storage, links: Arc::clone(links) });
    let consensus: Arc<dyn Consensus> = Arc::new(CopiedConsensus::new(env, own, &group, copies, &peers));
    Member { env: env.clone(), group, consensus, peers }
}

/// The number of other nodes. A replica that has just joined is still empty, but the identity lists them.
fn peer_count(view: &MetaState, identity: &Identity) -> usize {
    let members = view.nodes.values().filter(|node| node.id != identity.node && node.state != NodeState::Removed);
    if view.nodes.contains_key(&identity.node) { members.count() } else { identity.peers.len() }
}

/// Adds events to the log of this host and sends them to the others. A host that misses the message lacks those events.
fn publisher(member: &Member, events: &Arc<Events>) -> impl Fn(News) + Send + Sync + use<> {
    let (member, events) = (member.clone(), Arc::clone(events));
    move |news| {
        if !news.is_empty() {
            member.broadcast(Operation::News, &news);
        }
        events.add(member.env.wall_millis(), news);
    }
}

/// Applies each change of the metadata to this host.
async fn follow(host: Arc<Host>) {
    let (mut applied, mut arrivals) = (host.member.group.subscribe(), host.volumes().arrivals());
    loop {
        applied.borrow_and_update();
        let view = host.view();
        host.learn(&view);
        #[cfg(feature = "canary")]
        let fences = !xsan_storage::canary::keeps_replaced_owners();
        #[cfg(not(feature = "canary"))]
        let fences = true;
        if fences {
            host.daemon.serving.fence(&view);
        }
        tokio::select! {
            biased;
            changed = applied.changed() => if changed.is_err() { return },
            // A volume may have gone to the trash while it was opened. Without a record of its owner, no change follows.
            Ok(()) = arrivals.changed(), if host.embedded.is_some() => {}
        }
    }
}
