//! Guests are restarted when their hosts die, freeze or are isolated, also if the leader or the successor fails meanwhile, and
//! never for a daemon alone (docs/design/restarts.md).

mod hypervisor;

pub(super) use hypervisor::{Server, Servers};

use super::fleet::Fleet;
use super::machine::{CLUSTER, Machine, Role};
use super::network::Port;
use super::story::Story;
use super::{LIMITS, backups};
use crate::executor::{Dice, Executor, Owner};
use crate::run::{Failure, Options, Report, run_one};
use hypervisor::{Copy, name};
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_admin::Cluster;
use xsan_api::RestartState;
use xsan_cluster::connectivity::links::Links;
use xsan_cluster::rpc;
use xsan_env::BufPool;
use xsan_scheduler::lease::{RENEW_EVERY, RenewLease, deputize};
use xsan_types::Scheme;
use xsan_wire::Endpoint;

/// The target, from the failure of a host until its first guest runs again.
const RESTARTED_WITHIN: Duration = Duration::from_secs(30);
/// It outlasts a lease, the silence, and a restart.
const OUTAGE: Duration = Duration::from_secs(40);
/// A host records a change within this time, and pauses its guests after a freeze.
const NOTICED_WITHIN: Duration = Duration::from_secs(5);
const SETTLES_WITHIN: Duration = Duration::from_secs(400);
const LOOK_EVERY: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Dies,
    Freezes,
    IsIsolated,
    DaemonIsKilled,
    DaemonFreezes,
    DaemonStops,
}

const OF_HOSTS: [Fault; 3] = [Fault::Dies, Fault::Freezes, Fault::IsIsolated];
const OF_DAEMONS: [Fault; 3] = [Fault::DaemonIsKilled, Fault::DaemonFreezes, Fault::DaemonStops];

/// A cluster with one guest for each host, whose restarts are on.
pub(super) struct Guarded {
    story: Story,
    deputies: BTreeMap<u64, Owner>,
    /// The guest that was shut down.
    off: Option<usize>,
}

fn server(fleet: &Arc<Fleet>, host: u64) -> Server {
    Server { fleet: Arc::downgrade(fleet), host, env: fleet.env.clone() }
}

impl Guarded {
    pub async fn new(story: Story) -> Self {
        let (fleet, mut this) = (Arc::clone(&story.fleet), Self { story, deputies: BTreeMap::new(), off: None });
        fleet.servers.0.lock().fleet = Arc::downgrade(&fleet);
        for (guest, host) in fleet.hosts().iter().enumerate() {
            fleet.make_volume(&name(guest), 1 << 20).await;
            let mut state = fleet.servers.0.lock();
            state.copies.insert((host.number, guest), Copy::default());
            state.files.insert(guest, 0);
        }
        for (guest, host) in fleet.hosts().iter().enumerate() {
            server(&fleet, host.number).start(guest).await.expect("a guest starts");
            this.start_deputy(host);
        }
        fleet.machines().iter().for_each(|machine| backups::start(machine, &fleet));
        this.settle().await;
        this
    }

    fn start_deputy(&mut self, machine: &Arc<Machine>) {
        let (fleet, owner) = (Arc::clone(&self.story.fleet), self.story.fleet.new_owner());
        let (env, machine) = (fleet.executor.env(owner, 0), Arc::clone(machine));
        self.deputies.insert(machine.number, owner);
        let port = Port { cables: Arc::clone(&fleet.cables), address: machine.address() };
        let links = Links::new(Endpoint::new(&env, BufPool::new(0, 1 << 20), CLUSTER, machine.node()), Arc::new(port));
        let power = Server { env: env.clone(), ..server(&fleet, machine.number) };
        drop(env.clone().spawn("deputy", async move {
            let orders = async |expiry: xsan_env::Moment| {
                machine.daemon()?.call(&format!("GET /v1/guard?expiry_nanos={}", expiry.0), &json!({})).await.ok()
            };
            let ask = async |node, address: String| {
                links.learn_address(node, &address);
                rpc::call(&links.peer(node), &RenewLease {}, RENEW_EVERY).await.is_some()
            };
            deputize(&env, (machine.node(), &power), orders, ask).await
        }));
    }

    /// How often guests were started, and how often a hypervisor was asked to change one.
    pub fn changes(&self) -> [u64; 2] {
        let state = self.story.fleet.servers.0.lock();
        [state.starts, state.steps]
    }

    /// Waits until each guest is defined once, is guarded, and writes unless it was shut down.
    async fn settle(&mut self) {
        let (fleet, guests) = (&self.story.fleet, self.story.fleet.hosts().len());
        self.story.all_is_whole("before guests settle").await;
        let enable = || fleet.request("POST /v1/restart-rules", json!({ "all_guests": true, "enabled": true }));
        enable().await;
        let written = Vec::from_iter((0..guests).map(|guest| server(fleet, 0).flushed(guest)));
        let is_settled = || async {
            fleet.env.sleep(NOTICED_WITHIN / 2).await;
            let (status, copies) = (fleet.status().await, fleet.servers.0.lock().copies.clone());
            // A guest whose hosts have failed five times in a row needs the operator.
            let mut failed =
                status.guests.iter().flat_map(|it| &it.restart).filter(|it| it.state == RestartState::Failed);
            if failed.any(|it| it.attempts.last().is_some_and(|last| last.succeeded == Some(true))) {
                enable().await;
            }
            let is_right = |guest: usize| {
                let (is_off, shown) = (self.off == Some(guest), status.guests.iter().find(|it| it.name == name(guest)));
                let processes =
                    Vec::from_iter(copies.iter().filter(|(key, _)| key.1 == guest).filter_map(|(_, it)| it.process));
                assert!(!is_off || processes.is_empty(), "guest {guest} was shut down, and runs");
                let state = shown.and_then(|it| Some(it.restart.as_ref()?.state));
                let is_known = state == Some(if is_off { RestartState::Off } else { RestartState::Ready });
                is_known && (is_off || processes.len() == 1 && server(fleet, 0).flushed(guest) > written[guest] + 1)
            };
            (0..guests).all(is_right) && copies.len() == guests
        };
        self.story.wait_for(SETTLES_WITHIN, "every guest runs once", is_settled).await;
    }

    async fn inject(&mut self, machine: &Machine, fault: Fault) {
        let (fleet, host, deputy) = (Arc::clone(&self.story.fleet), machine.number, self.deputies[&machine.number]);
        self.story.note(|| format!("{}: {fault:?}", machine.name()));
        match fault {
            Fault::Dies => {
                machine.power_off(&fleet.executor, &mut self.story.dice);
                fleet.executor.kill(deputy);
                fleet
                    .servers
                    .0
                    .lock()
                    .copies
                    .iter_mut()
                    .filter(|(key, _)| key.0 == host)
                    .for_each(|(_, copy)| copy.process = None);
            }
            Fault::Freezes => {
                [machine.daemon().expect("it runs").owner, deputy]
                    .into_iter()
                    .for_each(|owner| fleet.executor.freeze(owner));
                let mut state = fleet.servers.0.lock();
                state.frozen.insert(host);
                state.excused.insert(host);
            }
            Fault::IsIsolated => fleet.cables.cut(&machine.address()),
            Fault::DaemonIsKilled => machine.kill(&fleet.executor),
            Fault::DaemonFreezes => fleet.executor.freeze(machine.daemon().expect("it runs").owner),
            Fault::DaemonStops => machine.close(&fleet.executor).await,
        }
    }

    async fn repair(&mut self, machine: &Arc<Machine>, fault: Fault) {
        let fleet = Arc::clone(&self.story.fleet);
        self.story.note(|| format!("{} returns", machine.name()));
        match machine.daemon() {
            Some(daemon) => fleet.executor.thaw(daemon.owner),
            None => fleet.start(machine).await,
        }
        match fault {
            Fault::Dies => self.start_deputy(machine),
            Fault::IsIsolated => fleet.cables.repair(),
            Fault::Freezes => {
                fleet.executor.thaw(self.deputies[&machine.number]);
                fleet.servers.0.lock().frozen.remove(&machine.number);
                fleet.env.sleep(NOTICED_WITHIN).await;
                let mut state = fleet.servers.0.lock();
                state.excused.remove(&machine.number);
                state.files.keys().for_each(|guest| state.check(*guest));
            }
            _ => {}
        }
    }

    /// Changes the files of a guest that runs, and perhaps shuts it down. Returns a host that still has a running guest.
    async fn prepare(&mut self) -> Arc<Machine> {
        let fleet = Arc::clone(&self.story.fleet);
        let running = Vec::from_iter(
            fleet.servers.0.lock().copies.iter().filter(|(_, it)| it.process.is_some()).map(|(key, _)| *key),
        );
        let key @ (host, guest) = running[self.story.dice.below(running.len() as u64) as usize];
        let shuts_down = self.off.is_none() && running.iter().filter(|it| it.0 == host).count() > 1;
        {
            let mut state = fleet.servers.0.lock();
            let copy = state.copies.get_mut(&key).expect("it runs");
            (copy.files, copy.process) = (copy.files + 1, copy.process.filter(|_| !shuts_down));
            let files = copy.files;
            state.files.insert(guest, files);
        }
        self.off = self.off.or(shuts_down.then_some(guest));
        fleet.env.sleep(NOTICED_WITHIN).await;
        fleet.hosts().into_iter().find(|it| it.number == host).expect("a host")
    }

    async fn until(&self, limit: Duration, is_so: impl Fn(&Self) -> bool) -> bool {
        let env = &self.story.fleet.env;
        let waiting = async {
            while !is_so(self) {
                env.sleep(LOOK_EVERY).await;
            }
        };
        env.timeout(limit, waiting).await.is_some()
    }

    /// Fails the leader, or the host that has last called its hypervisor, at some step of the restart.
    async fn second_fault(&mut self, first: &Machine) -> Option<(Arc<Machine>, Fault)> {
        let (fleet, steps) = (Arc::clone(&self.story.fleet), self.changes()[1] + self.story.dice.between(1, 6));
        let limit = Duration::from_millis(self.story.dice.between(18_000, 28_000));
        self.until(limit, |this| this.changes()[1] >= steps).await;
        let (last_host, hits_leader) = (fleet.servers.0.lock().last_host, self.story.dice.chance(400));
        let is_hit = |it: &Arc<Machine>| {
            if hits_leader { it.daemon().is_some_and(|it| Cluster::leads(&*it.host)) } else { it.number == last_host }
        };
        let machine = fleet.hosts().into_iter().filter(|it| it.number != first.number).find(is_hit)?;
        let fault = [OF_HOSTS, OF_DAEMONS][usize::from(self.story.dice.chance(250))][self.story.dice.below(3) as usize];
        self.inject(&machine, fault).await;
        Some((machine, fault))
    }

    async fn round(&mut self) {
        let (machine, env, before) = (self.prepare().await, self.story.fleet.env.clone(), self.changes());
        let (kind, nth) = (self.story.dice.below(8), self.story.dice.below(3) as usize);
        let fault = if kind == 0 { OF_DAEMONS[nth] } else { OF_HOSTS[nth] };
        self.story.fleet.servers.0.lock().failing_starts = u64::from(kind == 1);
        self.inject(&machine, fault).await;
        let began = env.now();
        let second = if kind > 3 { self.second_fault(&machine).await } else { None };
        if kind == 2 {
            assert!(self.until(RESTARTED_WITHIN, |this| this.changes()[0] > before[0]).await, "no guest is restarted");
            let took = env.now().since(began);
            self.story.note(|| format!("the first restart took {took:.1?}"));
        }
        // The host often returns in the middle of the restart.
        let outage = if kind >= 3 { Duration::from_millis(self.story.dice.between(1, 30_000)) } else { OUTAGE };
        env.sleep(outage).await;
        for (machine, fault) in [(machine, fault)].into_iter().chain(second) {
            self.repair(&machine, fault).await;
        }
        self.settle().await;
        assert!(kind > 0 || self.changes() == before, "a guest was paused or restarted for {fault:?}");
    }
}

/// Runs one seed. Of `options`, it uses only the number of faults and whether events are printed.
///
/// # Errors
/// Two copies run, a guest loses a record or its files, is restarted without need, or does not run in the end.
pub fn simulate_restarts(seed: u64, options: Options) -> Result<Report, Box<Failure>> {
    run_one(seed, options.print, LIMITS, |executor| Box::pin(run(executor, seed, options.faults)))
}

async fn run(executor: Executor, seed: u64, faults: u64) -> Report {
    let (mut dice, scheme) = (Dice::new(seed), Scheme::replica(3).expect("a scheme"));
    executor.synchronize_clocks();
    let fleet = Fleet::with_real_timers(&executor, &mut dice, &[Role::Host; 5], scheme, 1 << 20, false).await;
    let mut guarded = Box::pin(Guarded::new(Story::new(&fleet, dice))).await;
    for _ in 0..faults {
        Box::pin(guarded.round()).await;
    }
    Report { takeovers: guarded.changes()[0], ..fleet.report() }
}
