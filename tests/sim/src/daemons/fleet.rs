//! All hosts of a cluster, and its volumes.

use super::backups::{self, Share};
use super::clocks::{self, WallClocks};
use super::domains::Domains;
use super::guest::Seat;
use super::hardware::Rack;
use super::machine::{Daemon, Machine, Role, SystemImage};
use super::network::Cables;
use super::notifications::Inbox;
use super::sources::Archive;
use crate::canary::Canary;
use crate::executor::{Dice, Executor, Owner, WORLD};
use crate::model::Model;
use crate::run::{Options, Report};
use crate::shape::{Shape, VolumeShape};
use crate::volume::TestVolume;
use crate::world::Tally;
use lsm_block::{AckPolicy, Tuning};
use raft_meta::{Candidacy, Command, Consensus, MetaState, NodeState, Outcome};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use xsan_api::ClusterStatus;
use xsan_env::Env;
use xsan_gateway::Transport;
use xsan_types::{Scheme, VolumeId};

/// The pool that every cluster has. It is 2+1 unless [`Fleet::with_roles`] says otherwise.
pub(super) const POOL: &str = "pool";
/// The pool with three replicas.
pub(super) const COPIES: &str = "copies";
pub(super) const HOSTS: u64 = 4;
pub(super) const VOLUMES: u64 = 3;
const VOLUME_BYTES: u64 = 1 << 20;
/// A cluster of hosts that all answer is ready within it.
const READY_WITHIN: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The hardware of a cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    pub roles: &'static [Role],
    pub disks_per_host: u64,
    pub has_small_disks: bool,
}

/// If it exists, it owns every second guest.
pub(super) const TENANT: &str = "acme";

pub(super) struct Fleet {
    pub executor: Executor,
    pub env: Env,
    pub tally: Tally,
    pub cables: Arc<Cables>,
    pub canary: Canary,
    shape: Shape,
    scheme: Scheme,
    has_small_witness: bool,
    pub has_chassis: bool,
    /// The machines that the pool needs. A new machine takes the first role that is vacant.
    pub roles: &'static [Role],
    pub disks_per_host: u64,
    /// The hardware, if it is modelled.
    rack: Option<Rack>,
    /// It begins with the feature version of the previous release.
    pub is_upgraded: bool,
    /// The directory for backups, if the daemons run schedules.
    pub share: Option<Arc<Share>>,
    pub archive: Arc<Archive>,
    pub domains: Arc<Domains>,
    pub servers: super::restarts::Servers,
    pub inbox: Arc<Inbox>,
    pub clocks: WallClocks,
    /// Unless it is zero, guests pause for up to this time with an even distribution, and also flush.
    pub steady_pause_us: AtomicU64,
    /// How often guests have lost their connections.
    pub disconnects: AtomicU64,
    machines: Mutex<Vec<Arc<Machine>>>,
    seats: Mutex<Vec<Arc<Seat>>>,
    next_owner: AtomicU64,
    /// The numbers of removed hosts are not used again.
    next_host: AtomicU64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Fleet {
    /// A cluster whose hosts are up, with a pool, and volumes with a guest each. `--beyond` makes volumes of its own.
    pub(super) async fn found(executor: &Executor, dice: &mut Dice, options: Options) -> Arc<Self> {
        let mut shape = Shape::draw(dice);
        if options.beyond {
            // Periodic checks would make up for one that a failure should have caused.
            shape.tuning.reconcile_every = Tuning::default().reconcile_every;
        }
        let fleet = Arc::new(Self::new(executor, dice, shape, options));
        fleet.cables.weather.delay_us.store(dice.between(100, 2_000), Ordering::Relaxed);
        // On three hosts every volume depends on all of them.
        fleet.form(if options.beyond { [3, 3, 4, 4, 5][dice.below(5) as usize] } else { HOSTS }).await;
        if !options.beyond {
            fleet.seat_guests().await;
        }
        fleet
    }

    /// A new cluster of these machines, with a pool and no volumes.
    pub(super) async fn with_roles(
        executor: &Executor,
        dice: &mut Dice,
        options: Options,
        roles: &'static [Role],
        scheme: Scheme,
    ) -> Arc<Self> {
        Self::with_roles_and_disks(executor, dice, options, roles, scheme, 1).await
    }

    /// The same with several disks in each host. A witness has one.
    pub(super) async fn with_roles_and_disks(
        executor: &Executor,
        dice: &mut Dice,
        options: Options,
        roles: &'static [Role],
        scheme: Scheme,
        disks_per_host: u64,
    ) -> Arc<Self> {
        let mut shape = Shape::draw(dice);
        shape.tuning.reconcile_every = Tuning::default().reconcile_every;
        let fleet =
            Self { roles, scheme, disks_per_host, is_upgraded: false, ..Self::new(executor, dice, shape, options) };
        fleet.formed(dice, roles.len() as u64).await
    }

    /// As [`Fleet::with_roles`], and volumes have the timers of a real daemon.
    pub(super) async fn with_real_timers(
        executor: &Executor,
        dice: &mut Dice,
        roles: &'static [Role],
        scheme: Scheme,
        segment_bytes: u64,
        has_chassis: bool,
    ) -> Arc<Self> {
        let tuning = Tuning { segment_bytes, clean_gain_bytes: segment_bytes, ..Tuning::default() };
        let shape = Shape { tuning, ..Shape::draw(dice) };
        let fleet = Self::new(executor, dice, shape, Options::default());
        Self { roles, scheme, has_chassis, has_small_witness: false, is_upgraded: false, ..fleet }
            .formed(dice, roles.len() as u64)
            .await
    }

    /// One of several clusters in a run, with a pool and no volumes.
    pub(super) async fn site(executor: &Executor, dice: &mut Dice, number: u64) -> Arc<Self> {
        let (shape, next_owner) = (Shape::draw(dice), AtomicU64::new(10 + number * 100_000));
        Self { is_upgraded: false, next_owner, ..Self::new(executor, dice, shape, Options::default()) }
            .formed(dice, HOSTS)
            .await
    }

    async fn formed(self, dice: &mut Dice, hosts: u64) -> Arc<Self> {
        self.cables.weather.delay_us.store(dice.between(100, 2_000), Ordering::Relaxed);
        self.form(hosts).await;
        Arc::new(self)
    }

    /// A new cluster with a pool and guests, whose daemons open their disks themselves.
    pub(super) async fn with_chassis(executor: &Executor, dice: &mut Dice, layout: Layout) -> Arc<Self> {
        let fleet = Self::empty_with_chassis(executor, dice, layout).await;
        fleet.seat_guests().await;
        fleet
    }

    /// The same without volumes.
    pub(super) async fn empty_with_chassis(executor: &Executor, dice: &mut Dice, layout: Layout) -> Arc<Self> {
        let Layout { roles, disks_per_host, has_small_disks } = layout;
        let mut shape = Shape::draw(dice);
        shape.tuning.reconcile_every = Tuning::default().reconcile_every;
        let mut fleet = Self::new(executor, dice, shape, Options::default());
        if roles.iter().filter(|role| **role == Role::Host).count() == 2 {
            fleet.scheme = Scheme::replica(2).expect("a scheme");
        }
        if has_small_disks {
            fleet.shape.space = Some(xsan_node::format::DEVICE_BYTES_MIN);
            fleet.shape.tuning = Tuning { segment_bytes: 2 << 20, clean_gain_bytes: 2 << 20, ..Tuning::default() };
        }
        executor.note(|| format!("the cluster is {layout:?}"));
        Self { roles, disks_per_host, has_chassis: true, is_upgraded: false, ..fleet }
            .formed(dice, roles.len() as u64)
            .await
    }

    /// A cluster with a pool and no volumes, whose feature version has not risen since an upgrade.
    pub(super) async fn upgraded(executor: &Executor, dice: &mut Dice) -> Arc<Self> {
        let shape = Shape::draw(dice);
        let fleet = Arc::new(Self { is_upgraded: true, ..Self::new(executor, dice, shape, Options::default()) });
        fleet.cables.weather.delay_us.store(dice.between(100, 2_000), Ordering::Relaxed);
        fleet.form(HOSTS).await;
        fleet
    }

    /// A cluster with a pool and no volumes. With one disk in each host, it may have been upgraded.
    pub(super) async fn empty(
        executor: &Executor,
        dice: &mut Dice,
        options: Options,
        disks_per_host: u64,
    ) -> Arc<Self> {
        let shape = Shape::draw(dice);
        let fleet = Self::new(executor, dice, shape, options);
        Self { disks_per_host, is_upgraded: fleet.is_upgraded && disks_per_host == 1, ..fleet }
            .formed(dice, HOSTS)
            .await
    }

    /// A new cluster with a pool.
    pub(super) async fn without_volumes(executor: &Executor, dice: &mut Dice, disks_per_host: u64) -> Arc<Self> {
        let shape = Shape::draw(dice);
        let fleet = Self::new(executor, dice, shape, Options::default());
        let fleet = Arc::new(Self { disks_per_host, is_upgraded: false, ..fleet });
        fleet.cables.weather.delay_us.store(dice.between(100, 2_000), Ordering::Relaxed);
        fleet.form(HOSTS).await;
        fleet
    }

    /// A cluster with a pool and no volumes, whose disks are as small as possible.
    pub(super) async fn with_small_disks(executor: &Executor, dice: &mut Dice) -> Arc<Self> {
        let mut shape = Shape::draw(dice);
        // Tiny pages make an index take 8 % of its data, which alone exceeds the margin of a rebuild reserve.
        shape.tuning.index.page_bytes_max = lsm_block::index::Policy::default().page_bytes_max;
        let mut fleet = Self::new(executor, dice, shape, Options::default());
        (fleet.shape.space, fleet.is_upgraded) = (Some(xsan_node::format::DEVICE_BYTES_MIN), false);
        fleet.cables.weather.delay_us.store(dice.between(100, 2_000), Ordering::Relaxed);
        fleet.form(HOSTS).await;
        Arc::new(fleet)
    }

    /// Three or four hosts with a pool on small disks. An index is large from a few MiB of data on.
    pub(super) async fn with_scaled_limits(executor: &Executor, dice: &mut Dice) -> Arc<Self> {
        let mut shape = Shape::draw(dice);
        let step_bytes = [32 << 10, 128 << 10, 8 << 20][dice.below(3) as usize];
        let index = lsm_block::index::Policy {
            step_bytes,
            rewrite_bytes_free: step_bytes,
            garbage_bytes_free: step_bytes / 2,
            ..Default::default()
        };
        shape.tuning = Tuning { segment_bytes: 2 << 20, clean_gain_bytes: 2 << 20, index, ..Tuning::default() };
        let mut fleet = Self::new(executor, dice, shape, Options::default());
        (fleet.shape.space, fleet.is_upgraded) = (Some(xsan_node::format::DEVICE_BYTES_MIN), false);
        fleet.cables.weather.delay_us.store(dice.between(100, 2_000), Ordering::Relaxed);
        fleet.form(if dice.chance(700) { 3 } else { HOSTS }).await;
        Arc::new(fleet)
    }

    /// A cluster on modelled hardware that has no hosts yet.
    pub(super) fn modelled(executor: &Executor, dice: &mut Dice, shape: Shape, rack: Rack) -> Arc<Self> {
        let fleet = Self::new(executor, dice, shape, Options::default());
        fleet.cables.switch.get_or_init(|| Arc::clone(&rack.switch));
        Arc::new(Self { rack: Some(rack), is_upgraded: false, ..fleet })
    }

    /// Creates the volumes, with a guest each.
    pub(super) async fn seat_guests(self: &Arc<Self>) {
        for number in 0..VOLUMES {
            self.seat_guest(number).await;
        }
    }

    /// A new cluster with a pool and no volumes, whose traffic is counted.
    pub(super) async fn counted(executor: &Executor, dice: &mut Dice, shape: Shape, hosts: u64) -> Arc<Self> {
        let fleet = Arc::new(Self { is_upgraded: false, ..Self::new(executor, dice, shape, Options::default()) });
        fleet.cables.weather.delay_us.store(200, Ordering::Relaxed);
        fleet.cables.traffic();
        fleet.form(hosts).await;
        fleet
    }

    fn new(executor: &Executor, dice: &mut Dice, shape: Shape, options: Options) -> Self {
        let env = executor.env(WORLD, 1);
        Self {
            executor: executor.clone(),
            cables: Cables::new(&env, Dice::new(dice.word())),
            archive: Archive::new(&env),
            env,
            canary: options.canary,
            tally: Tally::default(),
            shape: Shape { space: None, ..shape },
            scheme: Scheme::rs(2, 1).expect("a scheme"),
            roles: &[Role::Host; 3],
            has_small_witness: !options.beyond,
            has_chassis: false,
            disks_per_host: 1,
            rack: None,
            is_upgraded: dice.chance(150) && !options.beyond,
            share: options.snapshots.then(Arc::default),
            domains: Arc::default(),
            servers: Default::default(),
            inbox: Arc::default(),
            clocks: WallClocks::default(),
            steady_pause_us: AtomicU64::new(0),
            disconnects: AtomicU64::new(0),
            machines: Mutex::default(),
            seats: Mutex::default(),
            next_owner: AtomicU64::new(10),
            next_host: AtomicU64::new(1),
        }
    }

    /// Joins the hosts, and creates the pool.
    async fn form(&self, hosts: u64) {
        for _ in 0..hosts {
            self.join().await;
        }
        let is_ready = async {
            while self.make_pool().await.is_err() {
                self.env.sleep(LOOK_EVERY).await;
            }
        };
        if self.env.timeout(READY_WITHIN, is_ready).await.is_none() {
            self.executor.fail("new hosts make no cluster");
        }
    }

    /// What has happened so far.
    pub(super) fn report(&self) -> Report {
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Report {
            time: self.executor.elapsed(),
            writes: of(&self.tally.writes),
            reads: of(&self.tally.reads),
            takeovers: of(&self.tally.takeovers),
            ..Report::default()
        }
    }

    pub(super) fn machines(&self) -> Vec<Arc<Machine>> {
        lock(&self.machines).clone()
    }

    /// The machines that can serve volumes.
    pub(super) fn hosts(&self) -> Vec<Arc<Machine>> {
        self.machines().into_iter().filter(|machine| !machine.is_witness()).collect()
    }

    pub(super) fn seats(&self) -> Vec<Arc<Seat>> {
        lock(&self.seats).clone()
    }

    /// Any daemon that runs; the witness only if no other does.
    pub(super) fn any(&self) -> Option<Daemon> {
        self.hosts().iter().chain(&self.machines()).find_map(|machine| machine.daemon())
    }

    /// The metadata as any daemon knows it.
    pub(super) fn view(&self) -> Arc<MetaState> {
        self.any().expect("a daemon runs").host.view()
    }

    /// The number of voters, as any daemon knows it.
    pub(super) fn voters(&self) -> usize {
        self.any().map_or(0, |daemon| daemon.host.group().status().borrow().configuration.voters.len())
    }

    /// What `xsan status` says.
    pub(super) async fn status(&self) -> ClusterStatus {
        clocks::checked_status(self, &self.any().expect("a daemon runs")).await
    }

    /// A person's word, while a majority answers.
    pub(super) async fn command(&self, command: Command) -> Outcome {
        let outcome = self.any().expect("a daemon runs").host.propose(command.clone()).await;
        outcome.unwrap_or_else(|error| panic!("{command:?} is refused: {error}"))
    }

    /// What is missing before another host may be lost; `None`: nothing.
    pub(super) fn lacks(&self) -> Option<String> {
        let machines = self.machines();
        let daemons: Vec<Daemon> = machines.iter().filter_map(|machine| machine.daemon()).collect();
        let view = daemons.first()?.host.view();
        if let Some(node) = view.nodes.values().find(|node| !matches!(node.state, NodeState::Up | NodeState::Removed)) {
            return Some(format!("{} is {:?}", node.name, node.state));
        }
        let lacks = |seat: &Arc<Seat>| {
            let name = &seat.volume.name;
            let serving = daemons.iter().find_map(|daemon| daemon.host.volumes().serving(seat.volume.id));
            let Some(status) = serving.map(|attached| attached.volume.status()) else {
                return Some(format!("{name} is served by nobody"));
            };
            let is_intact =
                status.members.len() == status.members_wanted && status.segments_with_holes == 0 && !status.unchecked;
            (!is_intact).then(|| format!("{name} is not whole: {status:?}"))
        };
        self.seats().iter().find_map(lacks)
    }

    pub(super) fn new_owner(&self) -> Owner {
        Owner(self.next_owner.fetch_add(1, Ordering::Relaxed))
    }

    fn new_machine(&self, number: u64, role: Role) -> Arc<Machine> {
        let space = self
            .shape
            .space
            .or((role == Role::Witness && self.has_small_witness).then_some(xsan_node::format::DEVICE_BYTES_MIN));
        let mut machine = Machine::new(&self.env, number, &Shape { space, ..self.shape.clone() }, self.canary);
        machine.role = role;
        if machine.is_witness() {
            self.cables.make_remote(&machine.address());
        }
        let disks = if machine.is_witness() { 1 } else { self.disks_per_host };
        Arc::new(match &self.rack {
            Some(rack) => machine.with_modelled(rack.disks_of(number)),
            None if self.has_chassis => machine.with_disks(&self.env, &self.shape, disks).with_chassis(),
            None => machine.with_disks(&self.env, &self.shape, disks),
        })
    }

    /// Starts a host from the image of its system disk.
    pub(super) async fn restore(&self, image: &SystemImage) {
        self.next_host.fetch_max(image.number + 1, Ordering::Relaxed);
        let machine = self.new_machine(image.number, Role::Host);
        machine.restore(image).await;
        lock(&self.machines).push(Arc::clone(&machine));
        self.start(&machine).await;
    }

    /// One more machine.
    pub(super) async fn join(&self) {
        let is_vacant = |role: &Role| {
            self.machines().iter().filter(|it| it.role == *role).count()
                < self.roles.iter().filter(|it| *it == role).count()
        };
        let role = self.roles.iter().copied().find(is_vacant).unwrap_or(Role::Host);
        let number = self.next_host.fetch_add(1, Ordering::Relaxed);
        let machine = self.new_machine(number, role);
        let maker = self.new_owner();
        let env = self.executor.env(maker, u128::from(machine.number));
        let cluster = self.any();
        let (group, candidacy) = machine.make_replica(&env, cluster.is_none()).await;
        let command =
            if machine.is_witness() { Command::AdmitWitness(candidacy) } else { Command::AdmitNode(candidacy) };
        let node = loop {
            let admitted = match &cluster {
                Some(daemon) => daemon.host.propose(command.clone()).await.map_err(|error| error.to_string()),
                None => group.propose(command.clone()).await.map_err(|error| error.to_string()),
            };
            match admitted {
                Ok(Outcome::Node(node)) => break node,
                other => self.executor.note(|| format!("{} is not let in yet: {other:?}", machine.name())),
            }
            self.env.sleep(LOOK_EVERY).await;
        };
        group.close().await;
        self.executor.kill(maker);
        machine.admitted(&self.env, node).await;
        if let Some(daemon) = cluster {
            machine.learn_peers(&daemon.host.view());
        }
        self.executor.note(|| format!("{} is let in", machine.name()));
        lock(&self.machines).push(Arc::clone(&machine));
        self.start(&machine).await;
    }

    /// A stopped host was removed from the cluster, and never returns.
    pub(super) fn discard(&self, machine: &Machine) {
        lock(&self.machines).retain(|other| other.number != machine.number);
        self.cables.unplug(&machine.address());
    }

    /// Gives a reinstalled host an empty replica. Answers what it tells the cluster when it joins.
    pub(super) async fn install(&self, machine: &Machine) -> Candidacy {
        let maker = self.new_owner();
        let env = self.executor.env(maker, u128::from(machine.number));
        let (group, candidacy) = machine.make_replica(&env, false).await;
        group.close().await;
        self.executor.kill(maker);
        candidacy
    }

    /// Starts a host's daemon.
    pub(super) async fn start(&self, machine: &Machine) {
        let owner = self.new_owner();
        clocks::boot(self, machine, owner);
        let started = machine.start(&self.executor, owner, &self.cables, &self.shape).await;
        match started {
            Ok(()) => self.executor.note(|| format!("the daemon of {} runs", machine.name())),
            Err(error) => self.executor.fail(error),
        }
        if self.share.is_some() || self.archive.is_used() || self.servers.is_used() {
            backups::start(machine, self);
        }
        if let Some(daemon) = machine.daemon() {
            let notifier = &xsan_admin::Cluster::daemon(&*daemon.host).expect("a host has one").notifier;
            notifier.set_transport(Arc::<Inbox>::clone(&self.inbox));
            let admin = xsan_admin::server::Admin { cluster: daemon.host.clone(), nbd: Arc::default() };
            drop(daemon.env.spawn("jobs", xsan_admin::worker::run(admin)));
        }
    }

    async fn make_pool(&self) -> Result<(), String> {
        let daemon = self.any().ok_or("no daemon runs")?;
        let view = daemon.host.view();
        let up = view.nodes.values().filter(|node| node.state == NodeState::Up).count();
        let disks: usize = self.machines().iter().map(|machine| 1 + machine.more.len()).sum();
        if up < self.machines().len() || view.devices.len() < disks {
            return Err("not all are up".to_owned());
        }
        let scheme = self.scheme;
        let made = if self.is_upgraded {
            let (name, ack) = (POOL.parse().expect("a name"), raft_meta::AckPolicy::Replicated);
            let command = Command::CreatePool { name, scheme, failure_domain: None, pg_count: None, ack };
            daemon.host.propose(command).await.map(drop)
        } else {
            xsan_admin::pools::create_pool(&*daemon.host, POOL, scheme, None, None).await
        };
        made.map_err(|error| error.to_string())
    }

    /// A second pool, named [`COPIES`].
    pub(super) async fn make_replicated_pool(&self) {
        let (host, scheme) = (self.any().expect("a daemon runs").host, Scheme::replica(3).expect("a scheme"));
        xsan_admin::pools::create_pool(&*host, COPIES, scheme, None, None).await.expect("three hosts are up");
    }

    /// A request to the admin API that a healthy cluster must accept.
    pub(super) async fn request(&self, route: &str, body: Value) {
        if let Err(refusal) = self.any().expect("a daemon runs").call::<Value>(route, &body).await {
            self.executor.fail(format!("{route} is refused: {}", refusal.message));
        }
    }

    pub(super) async fn make_volume(&self, name: &str, size: u64) -> VolumeId {
        self.make_volume_in(POOL, name, size).await
    }

    pub(super) async fn make_volume_in(&self, pool: &str, name: &str, size: u64) -> VolumeId {
        let pool = self.view().pool_named(pool).expect("it was made").id;
        let command = Command::CreateVolume { name: name.parse().expect("a name"), pool, size, ack: None };
        let Outcome::Volume(id) = self.command(command).await else { panic!("a volume is made") };
        id
    }

    /// Clones the volume of `seat` from a new snapshot, and gives the clone a guest.
    pub(super) async fn seat_clone(self: &Arc<Self>, seat: &Seat, home: Arc<Machine>) {
        let (parent, name) = (&seat.volume.name, format!("vm{}", self.seats().len()));
        seat.pause().await;
        self.request("POST /v1/snapshots", json!({"volumes": [parent], "name": name})).await;
        self.request(&format!("POST /v1/volumes/{parent}/snapshots/{name}/clone"), json!({"name": name})).await;
        let id = self.view().volume_named(&name).expect("it was created").id;
        let clone = Arc::new(TestVolume::new(id, name, seat.volume.shape, false));
        *clone.model() = seat.volume.model().clone();
        seat.boot(self, seat.home());
        lock(&self.seats).push(Seat::taken(self, clone, home));
    }

    pub(super) fn guest_name(&self, number: u64) -> String {
        let is_tenant = number % 2 == 1 && self.view().has_tenants();
        if is_tenant { format!("{TENANT}_vm{number}") } else { format!("vm{number}") }
    }

    pub(super) async fn seat_guest(self: &Arc<Self>, number: u64) {
        let id = self.make_volume(&self.guest_name(number), VOLUME_BYTES).await;
        self.seat(number, id, Model::new(VOLUME_BYTES, false));
    }

    /// Starts the guest of a volume with this content.
    pub(super) fn seat(self: &Arc<Self>, number: u64, id: VolumeId, model: Model) {
        let (bytes, ack) = (model.bytes(), AckPolicy::Replicated);
        let shape = VolumeShape { pool: 0, bytes, ack, guests: 1, transport: Transport::Unix };
        let volume = Arc::new(TestVolume::new(id, self.guest_name(number), shape, false));
        *volume.model() = model;
        let machines = self.hosts();
        let home = Arc::clone(&machines[number as usize % machines.len()]);
        lock(&self.seats).push(Seat::taken(self, volume, home));
    }
}
