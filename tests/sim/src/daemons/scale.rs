//! Counts what idling, a restart and a lost host cost in a cluster of any size (docs/design/hosts.md).
//!
//! Each volume holds one block. Nine of ten stay open without I/O, spread evenly over the hosts; the others have no owner.

use super::fleet::Fleet;
use super::machine::Machine;
use super::traffic::{Count, Purpose};
use crate::executor::{Dice, Limits};
use crate::model::content;
use crate::run::{Failure, Report, run_one};
use crate::shape::Shape;
use futures::future::join_all;
use lsm_block::{Piece, Tuning, VolumeStatus};
use raft_meta::{Command, NodeState};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use xsan_control::repair::check_spacing;
use xsan_env::Buf;
use xsan_serving::volumes::Attached;
use xsan_types::{BLOCK_BYTES, VolumeId};

const LIMITS: Limits = Limits { polls: u64::MAX, time: Duration::from_secs(3600) };
const VOLUME_BYTES: u64 = 1 << 20;
/// One of so many volumes of a host has no owner.
const CLOSED_EVERY: usize = 10;
const IDLE_FOR: Duration = Duration::from_secs(20);
/// Long enough to be marked down.
const RESTART_TAKES: Duration = Duration::from_secs(5);
const REBUILD_AFTER_SECONDS: u32 = 5;
/// After this time without a change, plus the spacing of its checks, the leader has opened the idle volumes that need it.
const QUIET_AFTER: Duration = Duration::from_secs(15);
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// What one phase has cost the whole cluster.
#[derive(Clone, Debug)]
pub struct Cost {
    /// `setup`, `idle`, `restart` or `lost host`.
    pub phase: &'static str,
    /// Simulated time.
    pub time: Duration,
    /// How often a task ran.
    pub polls: u64,
    /// The traffic between hosts.
    pub traffic: BTreeMap<Purpose, Count>,
}

impl Cost {
    /// The traffic of all purposes.
    #[must_use]
    pub fn total(&self) -> Count {
        let sum = |of: fn(&Count) -> u64| self.traffic.values().map(of).sum();
        Count { calls: sum(|count| count.calls), bytes: sum(|count| count.bytes) }
    }
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} simulated seconds, {} task polls", self.phase, self.time.as_secs(), self.polls)?;
        let rows = self.traffic.iter().map(|(purpose, count)| (format!("{purpose:?}"), *count));
        rows.chain([("Total".to_owned(), self.total())]).try_for_each(|(name, Count { calls, bytes })| {
            write!(f, "\n  {name:<12}{calls:>10} calls{bytes:>14} bytes")
        })
    }
}

/// Runs the phases in a cluster of at least four hosts, and passes the cost of each to `report` when it ends.
///
/// # Errors
/// The cluster does not heal, or has lost data.
pub fn simulate_scale(
    seed: u64,
    hosts: u64,
    volumes: u64,
    report: impl FnMut(Cost) + Send + 'static,
) -> Result<Report, Box<Failure>> {
    run_one(seed, false, LIMITS, |executor| async move {
        let mut dice = Dice::new(seed);
        let [reconcile_after, idle_seal_after, clean_after] = [1, 2, 3].map(Duration::from_secs);
        let tuning = Tuning { reconcile_after, idle_seal_after, clean_after, ..Tuning::default() };
        let shape = Shape { tuning, disk_delay_max: Duration::from_micros(200), ..Shape::draw(&mut dice) };
        let fleet = Fleet::counted(&executor, &mut dice, shape, hosts).await;
        let mut meter = Meter { fleet: Arc::clone(&fleet), time: Duration::ZERO, polls: 0, report };
        let machines = fleet.machines();
        let names = |host: u64| (host..volumes).step_by(hosts as usize).map(|number| format!("vm{number}")).collect();
        let served = join_all((0..).zip(&machines).map(|(host, machine)| fill(&fleet, machine, names(host)))).await;
        settle(&fleet).await;
        meter.end("setup");

        fleet.env.sleep(IDLE_FOR).await;
        meter.end("idle");

        // The first hosts vote, and one of them leads.
        let (last, others) = machines.split_last().expect("there are hosts");
        let its_volumes = served.last().expect("there are hosts");
        last.kill(&executor);
        fleet.env.sleep(RESTART_TAKES).await;
        fleet.start(last).await;
        until(&fleet, || fleet.view().nodes.values().all(|node| node.state == NodeState::Up)).await;
        join_all(its_volumes.iter().map(|name| reopen(last, name))).await;
        settle(&fleet).await;
        meter.end("restart");

        let pool = fleet.view().pool_named("pool").expect("it was created").id;
        fleet.command(Command::SetRebuildAfter { pool, seconds: REBUILD_AFTER_SECONDS }).await;
        last.power_off(&executor, &mut dice);
        until(&fleet, || fleet.view().nodes[&last.node()].state == NodeState::Down).await;
        join_all(its_volumes.iter().zip(others.iter().cycle()).map(|(name, machine)| reopen(machine, name))).await;
        until(&fleet, || !fleet.view().is_placed(last.device())).await;
        settle(&fleet).await;
        meter.end("lost host");

        let status = fleet.status().await;
        assert_eq!(status.pools[0].survives, Some(1), "the pool has not healed: {:?}", status.pools[0]);
        Report::default()
    })
}

struct Meter<R> {
    fleet: Arc<Fleet>,
    time: Duration,
    polls: u64,
    report: R,
}

impl<R: FnMut(Cost)> Meter<R> {
    fn end(&mut self, phase: &'static str) {
        let (time, polls) = (self.fleet.executor.elapsed(), self.fleet.executor.polls());
        let traffic = self.fleet.cables.traffic().take();
        (self.report)(Cost { phase, time: time - self.time, polls: polls - self.polls, traffic });
        (self.time, self.polls) = (time, polls);
    }
}

fn block(id: VolumeId) -> Buf {
    Buf::copied(&content(0, BLOCK_BYTES, id.0))
}

async fn attach(machine: &Machine, name: &str) -> Arc<Attached> {
    let host = machine.daemon().expect("it runs").host;
    host.serving().attach(name).await.unwrap_or_else(|error| panic!("{name} does not open: {error}"))
}

/// Creates and writes volumes on a host. Returns those that stay open.
async fn fill(fleet: &Fleet, machine: &Machine, names: Vec<String>) -> Vec<String> {
    let mut served = Vec::new();
    for (number, name) in (1..).zip(names) {
        let id = fleet.make_volume(&name, VOLUME_BYTES).await;
        let attached = attach(machine, &name).await;
        attached.volume.write(0, block(id), false).await.expect("a write to a healthy pool");
        if number % CLOSED_EVERY == 0 {
            machine.daemon().expect("it runs").host.serving().release(id, true).await;
        } else {
            attached.volume.prepare_close().await.expect("a checkpoint in a healthy pool");
            served.push(name);
        }
    }
    served
}

/// Opens a volume whose owner has failed, and checks its data.
async fn reopen(machine: &Machine, name: &str) {
    let attached = attach(machine, name).await;
    let pieces = attached.volume.read(0, BLOCK_BYTES).await.unwrap_or_else(|error| panic!("{name}: {error}"));
    assert!(matches!(&pieces[..], [Piece::Data(data)] if **data == *block(attached.id)), "{name} has lost its data");
}

async fn until(fleet: &Fleet, holds: impl Fn() -> bool) {
    while !holds() {
        fleet.env.sleep(CHECK_EVERY).await;
    }
}

/// Waits until all open volumes are healthy, and nothing has been opened or checkpointed for a while.
async fn settle(fleet: &Fleet) {
    let is_healthy =
        |it: &VolumeStatus| it.members.len() == it.members_wanted && it.segments_with_holes == 0 && !it.unchecked;
    let are_healthy = || {
        let mut daemons = fleet.machines().into_iter().filter_map(|machine| machine.daemon());
        daemons.all(|daemon| daemon.host.volumes().statuses().values().all(is_healthy))
    };
    let (mut view, mut since) = (fleet.view(), fleet.env.now());
    while fleet.env.now().since(since) < QUIET_AFTER + check_spacing(&view) + xsan_host::problem_check_interval(&view)
        || !are_healthy()
    {
        fleet.env.sleep(CHECK_EVERY).await;
        let before = std::mem::replace(&mut view, fleet.view());
        if !view.same_cluster(&before) || !view.changed_volumes(&before).is_empty() {
            since = fleet.env.now();
        }
    }
}
