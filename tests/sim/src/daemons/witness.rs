//! Two hosts and a witness (docs/design/hosts.md#the-witness). The witness has the smallest possible disk, except in disasters, and its
//! round trip takes 20 ms.

use super::LIMITS;
use super::fleet::Fleet;
use super::idle::Idle;
use super::machine::{Machine, Role};
use super::network::Breakage;
use super::story::Story;
use crate::executor::{Dice, Executor};
use crate::run::{Failure, Options, run_one};
use raft_meta::{Candidacy, NodeState};
use serde_json::json;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use xsan_api::{HealthCode, Severity};
use xsan_types::{Generation, PgId, Scheme, SegmentName, ShardIndex};
use xsan_wire::node::{NodeApi, PutShard, SpaceClass};

const ROLES: &[Role] = &[Role::Host, Role::Host, Role::Witness];
/// More than the witness can keep.
const OVERFLOW_BYTES: u64 = 44 << 20;
const SETTLED_WITHIN: Duration = Duration::from_secs(180);
/// Every failure has been detected by then.
const DETECTED_WITHIN: Duration = Duration::from_secs(12);
const WRITE_EVERY: Duration = Duration::from_millis(50);
const BREAKAGES: [Breakage; 3] = [Breakage::Blocked, Breakage::OneWay, Breakage::SmallMtu];

async fn with_two_replicas(executor: &Executor, mut dice: Dice, options: Options, roles: &'static [Role]) -> Story {
    let fleet = Fleet::with_roles(executor, &mut dice, options, roles, Scheme::replica(2).expect("a scheme")).await;
    Story::new(&fleet, dice)
}

pub(super) async fn begin(executor: &Executor, dice: Dice, options: Options) -> Story {
    let story = with_two_replicas(executor, dice, options, ROLES).await;
    if !options.beyond {
        story.fleet.seat_guests().await;
    }
    story
}

impl Story {
    /// Alternates between the faults of every cluster and those that are special to this one.
    pub(super) async fn tell_with_witness(&mut self, faults: u64) {
        let first = self.dice.below(4);
        for round in 0..faults.div_ceil(2) {
            self.tell(2).await;
            self.witness_is_idle().await;
            match (first + round) % 4 {
                0 => self.guests_survive_a_broken_link().await,
                1 => self.hosts_take_turns().await,
                2 => self.machine_is_replaced().await,
                _ => self.cluster_grows_and_shrinks().await,
            }
            self.all_go_on("after a fault beside a witness").await;
            self.witness_is_idle().await;
        }
    }

    fn witness(&self) -> Arc<Machine> {
        self.fleet.machines().into_iter().find(|machine| machine.is_witness()).expect("there is one")
    }

    async fn is_healthy(&self) {
        let is_healthy = || async {
            let status = self.fleet.status().await;
            let voters = self.fleet.any().map(|it| it.host.group().status().borrow().configuration.voters.len());
            // The simulator's segments are much smaller than those for which health sizes the witness.
            let is_harmless = |problem: &xsan_api::Problem| problem.code == HealthCode::WITNESS_INSUFFICIENT;
            status.problems.iter().all(is_harmless) && status.jobs.is_empty() && voters == Some(3)
        };
        self.wait_for(SETTLED_WITHIN, "the cluster is healthy", is_healthy).await;
    }

    async fn witness_is_idle(&self) {
        self.is_healthy().await;
        let witness = self.witness();
        let is_idle = || async {
            let host = witness.daemon().expect("it runs").host;
            assert!(host.report().await.volumes.is_empty(), "the witness serves a volume");
            witness.storage.shards().is_empty() && !host.view().is_in_use(witness.device()) && !host.member().leads()
        };
        self.wait_for(SETTLED_WITHIN, "the witness holds nothing, and does not lead", is_idle).await;
    }

    async fn guests_survive_a_broken_link(&mut self) {
        let one = self.machine();
        let mut ends = [self.other_than(&one).address(), one.address()];
        ends.rotate_left(self.dice.below(2) as usize);
        let breakage = BREAKAGES[self.dice.below(3) as usize];
        self.note(|| format!("the link {ends:?} breaks for long: {breakage:?}"));
        self.fleet.cables.break_link(&ends[0], &ends[1], breakage);
        for _ in 0..4 {
            self.fleet.env.sleep(DETECTED_WITHIN).await;
            self.all_go_on("while a link is broken").await;
        }
        self.fleet.cables.repair();
    }

    /// One host writes more than the witness can keep, and then only the other one runs. Its guests verify what they read.
    async fn hosts_take_turns(&mut self) {
        let (fleet, stale) = (Arc::clone(&self.fleet), self.host());
        let current = self.other_than(&stale);
        self.note(|| format!("{} is offline while the witness fills up", stale.name()));
        self.power_off(&stale).await;
        let idle =
            Idle::written(&fleet, &current.daemon().expect("it runs").host, "large".into(), OVERFLOW_BYTES).await;
        let is_reported = || async { fleet.status().await.volumes.iter().any(|it| it.single_copy_bytes > Some(0)) };
        self.wait_for(SETTLED_WITHIN, "single copies are reported", is_reported).await;
        self.all_go_on("while the witness is full").await;
        self.note(|| format!("{} stops, and {} starts", current.name(), stale.name()));
        fleet.seats().iter().for_each(|seat| seat.lose());
        if self.dice.chance(500) {
            current.close(&fleet.executor).await
        } else {
            current.kill(&fleet.executor)
        }
        fleet.start(&stale).await;
        self.restart_guests_elsewhere(&current);
        let host = stale.daemon().expect("it runs").host;
        let later = async {
            fleet.env.sleep(DETECTED_WITHIN * 2).await;
            fleet.status().await
        };
        let status = tokio::select! {
            biased;
            read = idle.check(&host) => panic!("a read has not waited for the offline host: {read:?}"),
            status = later => status,
        };
        assert!(status.volumes.iter().all(|volume| volume.redundancy != "lost"), "{:?}", status.problems);
        let names_it =
            |it: &xsan_api::Problem| it.severity == Severity::Error && format!("{it:?}").contains(&current.name());
        assert!(status.problems.iter().any(names_it), "health does not name the host: {:?}", status.problems);
        fleet.start(&current).await;
        self.is_healthy().await;
        idle.check(&host).await.expect("both hosts run");
        self.witness_is_idle().await;
        self.power_off(&stale).await;
        current.daemon().expect("it runs").host.serving().attach(&idle.name).await.expect("one host is enough");
        fleet.env.sleep(DETECTED_WITHIN).await;
        let stand_ins =
            self.witness().storage.shards().into_keys().filter(|shard| shard.segment.volume == idle.id).count();
        assert!(stand_ins <= 2, "a second outage has put {stand_ins} repaired segments on the witness");
        fleet.start(&stale).await;
        self.is_healthy().await;
        fleet.request("DELETE /v1/volumes/large", json!({"force": true, "now": true})).await;
    }

    async fn is_down(&self, machine: &Machine) {
        let is_down = || async { self.fleet.view().nodes[&machine.node()].state == NodeState::Down };
        self.wait_for(SETTLED_WITHIN, "a stopped machine is marked down", is_down).await;
    }

    async fn machine_is_replaced(&mut self) {
        let (fleet, machine) = (Arc::clone(&self.fleet), self.machine());
        self.note(|| format!("{} is destroyed and replaced", machine.name()));
        self.power_off(&machine).await;
        machine.lose_system_disk();
        let candidacy = Candidacy { replaces: true, ..fleet.install(&machine).await };
        let (host, admission) = (fleet.any().expect("a host runs").host, OnceLock::new());
        let is_admitted = || async {
            let outcome = host.admitter().admit_as(machine.is_witness(), candidacy.clone(), 1, &[], false).await;
            outcome.is_ok_and(|admitted| admission.set(admitted).is_ok())
        };
        self.wait_for(SETTLED_WITHIN, "the replacement is admitted without a loss", is_admitted).await;
        machine.learn_peers(&host.view());
        machine.rejoined(&fleet.env, admission.get().expect("admitted"), true).await;
        fleet.start(&machine).await;
    }

    async fn remove(&mut self, machine: &Machine) {
        machine.close(&self.fleet.executor).await;
        self.is_down(machine).await;
        self.fleet.discard(machine);
        self.fleet.request(&format!("DELETE /v1/nodes/{}", machine.name()), json!({})).await;
        self.all_go_on("after a machine was removed").await;
        self.is_healthy().await;
    }

    async fn cluster_grows_and_shrinks(&mut self) {
        self.note(|| "a third host takes the place of the witness, and a witness that of a host".to_owned());
        self.fleet.join().await;
        self.is_healthy().await;
        self.remove(&self.witness()).await;
        self.fleet.join().await;
        let leaving = self.host();
        self.restart_guests_elsewhere(&leaving);
        self.fleet.request(&format!("POST /v1/nodes/{}/drain", leaving.name()), json!({})).await;
        let is_empty = || async { !self.fleet.view().is_in_use(leaving.device()) };
        self.wait_for(SETTLED_WITHIN, "the host is drained", is_empty).await;
        self.remove(&leaving).await;
    }

    /// The longest write of a guest of `host`, including the time to open its volume.
    async fn longest_write(&self, host: &Machine, volume: &str) -> Duration {
        let (env, daemon) = (&self.fleet.env, host.daemon().expect("it runs"));
        let (began, mut sent, mut longest) = (env.now(), env.now(), Duration::ZERO);
        let mut client = daemon.open(volume).await.expect("it opens");
        while sent.since(began) < DETECTED_WITHIN {
            client.write(0, &[1; 4096], 0).await.expect("a write");
            longest = longest.max(env.now().since(sent));
            env.sleep(WRITE_EVERY).await;
            sent = env.now();
        }
        longest
    }
}

/// The longest write that any guest saw after each kind of fault.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pauses {
    /// The other host of its journal has lost power.
    pub peer_lost: Duration,
    /// Its own host has, and it is started on the other one at once.
    pub failover: Duration,
    /// The witness is cut off, or has lost a link. Zero without a witness.
    pub witness_lost: Duration,
    /// The link between the two hosts is broken. Zero without a witness.
    pub link_broken: Duration,
}

/// Measures a pool with two replicas, on two hosts and a witness, or on three hosts. Each host fails once.
///
/// # Errors
/// As [`super::simulate_daemons`].
pub fn simulate_pauses(seed: u64, has_witness: bool) -> Result<Pauses, Box<Failure>> {
    let measured = Arc::new(OnceLock::new());
    let result = Arc::clone(&measured);
    run_one(seed, false, LIMITS, move |executor| async move {
        let roles = if has_witness { ROLES } else { &[Role::Host; 3] };
        let mut story = with_two_replicas(&executor, Dice::new(seed), Options::default(), roles).await;
        let pauses = measure(&mut story).await;
        result.get_or_init(|| pauses);
        story.fleet.report()
    })?;
    Ok(measured.get().copied().unwrap_or_default())
}

/// Each host has a volume with its name.
async fn measure(story: &mut Story) -> Pauses {
    let (fleet, mut pauses) = (Arc::clone(&story.fleet), Pauses::default());
    let hosts = fleet.hosts();
    for host in &hosts {
        fleet.make_volume(&host.name(), 1 << 20).await;
    }
    for lost in &hosts {
        settle(story).await;
        lost.power_off(&fleet.executor, &mut story.dice);
        let (other, name) = (story.other_than(lost), lost.name());
        let (peers, failover) = futures::join!(longest_of_all(story), story.longest_write(&other, &name));
        (pauses.peer_lost, pauses.failover) = (pauses.peer_lost.max(peers), pauses.failover.max(failover));
        fleet.start(lost).await;
    }
    let Some(witness) = fleet.machines().into_iter().find(|machine| machine.is_witness()) else { return pauses };
    for ends in [&hosts[..1], &hosts[1..], &hosts[..]] {
        settle(story).await;
        ends.iter().for_each(|end| fleet.cables.break_link(&witness.address(), &end.address(), Breakage::Blocked));
        pauses.witness_lost = pauses.witness_lost.max(longest_of_all(story).await);
    }
    settle(story).await;
    fleet.cables.break_link(&hosts[0].address(), &hosts[1].address(), Breakage::Blocked);
    Pauses { link_broken: longest_of_all(story).await, ..pauses }
}

async fn settle(story: &Story) {
    story.fleet.cables.repair();
    story.is_healthy().await;
    longest_of_all(story).await;
}

async fn longest_of_all(story: &Story) -> Duration {
    let running = story.fleet.hosts().into_iter().filter(|host| host.daemon().is_some());
    let guests: Vec<_> = running.map(|host| async move { story.longest_write(&host, &host.name()).await }).collect();
    futures::future::join_all(guests).await.into_iter().max().unwrap_or_default()
}

/// A stand-in of a former owner arrives after the new owner's first check. Checks that the next partial one deletes it.
///
/// # Errors
/// As [`super::simulate_daemons`].
pub fn simulate_late_stand_in(seed: u64) -> Result<(), Box<Failure>> {
    let run = run_one(seed, false, LIMITS, move |executor| async move {
        let story = with_two_replicas(&executor, Dice::new(seed), Options::default(), ROLES).await;
        let (fleet, witness) = (&story.fleet, story.witness());
        let volume = fleet.make_volume("vm", 1 << 20).await;
        let owner = fleet.hosts()[0].daemon().expect("it runs");
        let _guest = owner.open("vm").await.expect("it opens");
        fleet.env.sleep(SETTLED_WITHIN).await;

        let pg = PgId { pool: fleet.view().volumes[&volume].pool, index: 0 };
        let segment = SegmentName { volume, generation: Generation(0), number: 1 << 20, pg };
        let data = xsan_env::Buf::copied(&[1; 4096]);
        let request = PutShard {
            device: witness.device(),
            shard: lsm_block::store::stand_ins::id_of(segment, ShardIndex(1)),
            epoch: fleet.view().epoch,
            hash: *blake3::hash(&data).as_bytes(),
            data: vec![data],
            space: SpaceClass::Reserve,
        };
        witness.daemon().expect("it runs").host.node().put_shard(request).await.expect("it is stored");
        // A new map that changes no device.
        let scheme = Scheme::replica(2).expect("a scheme");
        xsan_admin::pools::create_pool(&*owner.host, "other", scheme, None, None).await.expect("two hosts are up");
        story.witness_is_idle().await;
        fleet.report()
    });
    run.map(drop)
}

/// A journal with so much guest data takes longer to cross the slow link than the deadline of a call.
const SLOW_JOURNAL_BYTES: u64 = 6 << 20;
/// For both directions together. Probes take a sixth of that.
const SLOW_BYTES_PER_SECOND: u64 = 512 << 10;

/// How the other host of a journal goes away.
#[derive(Clone, Copy, Debug)]
enum Stop {
    Maintenance,
    Sigterm,
    PowerLoss,
    /// Its daemon is back after a second.
    Crash,
}

/// Checks the warning about a slow link to the witness, and the pause of a guest when the other host stops.
///
/// # Errors
/// As [`super::simulate_daemons`].
pub fn simulate_slow_witness(seed: u64) -> Result<(), Box<Failure>> {
    let run = run_one(seed, false, LIMITS, move |executor| async move {
        let (mut dice, scheme) = (Dice::new(seed), Scheme::replica(2).expect("a scheme"));
        let fleet = Fleet::with_real_timers(&executor, &mut dice, ROLES, scheme, 8 << 20, false).await;
        let mut story = Story::new(&fleet, dice);
        let id = fleet.make_volume("vm", 16 << 20).await;
        let copy = Duration::from_secs_f64(SLOW_JOURNAL_BYTES as f64 / SLOW_BYTES_PER_SECOND as f64);
        let second = Duration::from_secs(1);
        let stops = [
            (Stop::Maintenance, Duration::ZERO..second),
            (Stop::Sigterm, Duration::ZERO..second),
            (Stop::PowerLoss, copy..copy.mul_f64(1.3)),
            (Stop::Crash, Duration::ZERO..copy / 2),
        ];
        for (stop, expected) in stops {
            story.witness_is_idle().await;
            fleet.cables.remote_link.limit(SLOW_BYTES_PER_SECOND);
            let pause = pause_of(&mut story, id, stop).await;
            assert!(expected.contains(&pause), "{stop:?}: the guest paused for {pause:?}, and one copy takes {copy:?}");
            fleet.cables.remote_link.limit(0);
        }
        fleet.report()
    });
    run.map(drop)
}

/// Fills the journal of a guest, and returns its longest write while the other host goes away.
async fn pause_of(story: &mut Story, volume: xsan_types::VolumeId, stop: Stop) -> Duration {
    let fleet = Arc::clone(&story.fleet);
    let (env, hosts) = (&fleet.env, fleet.hosts());
    let (daemon, other) = (hosts[0].daemon().expect("it runs"), &hosts[1]);
    let mut client = daemon.open("vm").await.expect("it opens");
    if matches!(stop, Stop::Maintenance) {
        let warns =
            || async { fleet.status().await.problems.iter().any(|it| it.code == HealthCode::WITNESS_LINK_SLOW) };
        story.wait_for(SETTLED_WITHIN, "health warns of the slow link", warns).await;
    }
    let engine = Arc::clone(&daemon.host.volumes().serving(volume).expect("it is served").volume);
    engine.checkpoint().await.expect("a checkpoint");
    for block in 0..SLOW_JOURNAL_BYTES / (16 << 10) {
        // Random, because the link is compressed. With gaps, because sequential writes bypass the journal.
        let data: Vec<u8> = (0..2 << 10).flat_map(|_| story.dice.word().to_le_bytes()).collect();
        client.write(block * (32 << 10), &data, 0).await.expect("a write");
    }
    assert!(engine.unsealed_bytes() >= SLOW_JOURNAL_BYTES, "the writes are in the journal");
    let outage = async {
        match stop {
            Stop::Maintenance => {
                fleet.request(&format!("POST /v1/nodes/{}/maintenance", other.name()), json!({"seconds": 600})).await;
                let has_moved = || async { !engine.is_journal_moving() };
                env.sleep(Duration::from_secs(1)).await;
                story.wait_for(SETTLED_WITHIN, "the journal has moved", has_moved).await;
                other.kill(&fleet.executor);
            }
            Stop::Sigterm => other.close(&fleet.executor).await,
            Stop::PowerLoss => other.power_off(&fleet.executor, &mut story.dice),
            Stop::Crash => {
                other.kill(&fleet.executor);
                env.sleep(Duration::from_secs(1)).await;
                fleet.start(other).await;
            }
        }
    };
    let guest = async {
        let (began, mut longest) = (env.now(), Duration::ZERO);
        while env.now().since(began) < DETECTED_WITHIN {
            let sent = env.now();
            client.write(0, &[2; 4096], 0).await.expect("a write");
            longest = longest.max(env.now().since(sent));
            env.sleep(WRITE_EVERY).await;
        }
        longest
    };
    let ((), longest) = futures::join!(outage, guest);
    if other.daemon().is_none() {
        fleet.start(other).await;
    }
    longest
}
