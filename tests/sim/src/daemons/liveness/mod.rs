//! One fault that the pool tolerates never ends. Guests on working hosts must keep their disks and complete every request within a
//! bound, and new guests must start. If another machine is interrupted too, they must continue soon after its return.

mod cases;

pub use cases::Case;

use super::LIMITS;
use super::fleet::Fleet;
use super::guest::Seat;
use super::machine::Machine;
use super::network::Breakage;
use super::passing::is_healthy;
use super::restarts::Guarded;
use super::story::Story;
use crate::executor::{Dice, Executor, Limits};
use crate::run::{Failure, run_one};
use cases::{DiskFault, Fault, HostFault, Interruption, LinkFault};
use futures::future::{join, join_all};
use serde_json::{Value, json};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use xsan_env::memory::{Operation, mix};

/// A fault of this duration outlasts the timers that it starts, including the ten minutes until a rebuild.
pub const LASTING: Duration = Duration::from_secs(12 * 60);

/// A start takes from the creation of a volume, or from the failure of its host, until its guest has used it.
const BOUNDS: Longest = Longest { pause: Duration::from_secs(2), start: Duration::from_secs(6) };
/// A host waits longer for its only disk than for one of several: all of them may have paused, as on a shared store.
const HUNG_DISK_BOUNDS: Longest = Longest { pause: Duration::from_millis(3500), start: BOUNDS.start };
/// A disk that still serves reads may only be busy.
const THIN_DISK_BOUNDS: Longest = Longest { pause: Duration::from_secs(12), start: Duration::from_secs(13) };

/// New guests start at these times after the fault, and at the end.
const STARTS: [Duration; 3] = [Duration::ZERO, Duration::from_secs(8), Duration::from_secs(70)];
/// Guests slow down after this time, because their requests cost most of the CPU time.
const BUSY_FOR: Duration = Duration::from_secs(6);
const BUSY_PAUSE_US: u64 = 100_000;
/// At this pace, a guest soon waits for its seals if they hang.
const HASTY_PAUSE_US: u64 = 4_000;
const CALM_PAUSE_US: u64 = 1_000_000;
/// The longest phase of a flapping link. It exceeds the time after which a link is used again.
const FLAP_MS: u64 = 8_000;
const FROZEN_FOR: Duration = Duration::from_secs(12);
/// From the return of an interrupted machine until its guest has reconnected, and garbage is freed again.
const RESUMED_WITHIN: Duration = Duration::from_secs(20);
const READY_WITHIN: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(500);
const BLOCK: [u8; 4096] = [7; 4096];

/// The longest waits during a fault.
#[derive(Clone, Copy, Debug, Default)]
pub struct Longest {
    /// A request of a running guest.
    pub pause: Duration,
    /// The start of a guest.
    pub start: Duration,
}

/// Runs one case, whose fault `lasts` until the run ends.
///
/// # Errors
/// A guest has waited too long or lost its disk; as [`super::simulate_daemons`].
pub fn simulate_liveness(case: Case, seed: u64, lasts: Duration, print: bool) -> Result<Longest, Box<Failure>> {
    let measured = Arc::new(OnceLock::new());
    let result = Arc::clone(&measured);
    // The cases of one seed differ in their timing and their scheme.
    let seed = case.to_string().bytes().fold(seed, |seed, byte| mix(seed ^ u64::from(byte)));
    let limits = Limits { time: LIMITS.time + lasts, polls: LIMITS.polls * (1 + lasts.as_secs() / LASTING.as_secs()) };
    run_one(seed, print, limits, move |executor| async move {
        if case.interruption.is_some() {
            executor.synchronize_clocks();
        }
        let mut story = begin(&executor, Dice::new(seed), case).await;
        let longest = outlast(&mut story, case.fault, lasts).await;
        if let Some((interruption, at)) = case.interruption {
            interrupt(&mut story, case.fault, interruption, at).await;
        }
        result.get_or_init(|| longest);
        story.fleet.report()
    })?;
    Ok(measured.get().copied().unwrap_or_default())
}

/// Runs the fault of one case for a minute, with guests whose restarts are on. A deputy outlives a killed or frozen daemon.
///
/// # Errors
/// A guest is paused or restarted although its host is not isolated, or is not restarted if it is.
pub fn simulate_needless_restarts(case: Case, seed: u64, print: bool) -> Result<(), Box<Failure>> {
    let seed = case.to_string().bytes().fold(seed, |seed, byte| mix(seed ^ u64::from(byte)));
    run_one(seed, print, LIMITS, move |executor| async move {
        executor.synchronize_clocks();
        let mut story = formed(&executor, Dice::new(seed), case).await;
        let guarded = Box::pin(Guarded::new(story.fork())).await;
        let before = guarded.changes();
        let is_isolated = inject(&mut story, case.fault).is_some_and(|it| !it.is_witness())
            && matches!(case.fault, Fault::Host(HostFault::Isolated, _));
        story.fleet.env.sleep(READY_WITHIN).await;
        assert_eq!(guarded.changes()[0], before[0] + u64::from(is_isolated), "the number of starts");
        assert!(is_isolated || guarded.changes() == before, "a guest was paused");
        story.fleet.report()
    })?;
    Ok(())
}

/// A healthy cluster.
async fn formed(executor: &Executor, mut dice: Dice, Case { cluster, fault, .. }: Case) -> Story {
    let scheme = cluster.scheme(dice.word());
    executor.note(|| format!("the pool is {scheme}"));
    let has_chassis = matches!(fault, Fault::System(..));
    let fleet = Fleet::with_real_timers(executor, &mut dice, cluster.roles, scheme, 1 << 20, has_chassis).await;
    let story = Story::new(&fleet, dice);
    let is_ready = || async { fleet.voters() == cluster.voters && is_healthy(&fleet.status().await) };
    story.wait_for(READY_WITHIN, "the cluster is healthy", is_ready).await;
    story
}

/// The same with a guest on each host.
async fn begin(executor: &Executor, dice: Dice, case: Case) -> Story {
    let mut story = formed(executor, dice, case).await;
    let fleet = Arc::clone(&story.fleet);
    fleet.steady_pause_us.store(BUSY_PAUSE_US, Ordering::Relaxed);
    for number in 0..fleet.hosts().len() as u64 {
        fleet.seat_guest(number).await;
    }
    story.all_go_on("at the beginning").await;
    story.all_is_whole("at the beginning").await;
    fleet.env.sleep(Duration::from_millis(story.dice.between(1_000, 2_000))).await;
    story
}

async fn outlast(story: &mut Story, fault: Fault, lasts: Duration) -> Longest {
    let fleet = Arc::clone(&story.fleet);
    for seat in fleet.seats() {
        seat.waits.take_longest(fleet.executor.elapsed());
    }
    let disconnects = fleet.disconnects.load(Ordering::Relaxed);
    story.note(|| format!("the fault begins: {fault:?}"));
    let failed = inject(story, fault);
    let is_working = |host: &Arc<Machine>| failed.as_ref().is_none_or(|failed| failed.number != host.number);
    let working: Vec<_> = fleet.hosts().into_iter().filter(is_working).collect();
    let displaced = fleet.seats().into_iter().find(|seat| !is_working(&seat.home()));
    let refuge = &working[story.dice.below(working.len() as u64) as usize];

    let mut longest = Longest::default();
    let bounds = match fault {
        Fault::Disk(DiskFault::Hung, _) => HUNG_DISK_BOUNDS,
        Fault::Disk(DiskFault::Thin, _) => THIN_DISK_BOUNDS,
        _ => BOUNDS,
    };
    let starts = join(restart(&fleet, displaced, refuge), start_guests(&fleet, &working, lasts, bounds.start));
    let watch = async {
        let calm_at = fleet.executor.elapsed() + BUSY_FOR;
        loop {
            fleet.env.sleep(LOOK_EVERY).await;
            longest.pause = longest.pause.max(story.check_waits(&fleet.seats(), bounds.pause, "during the fault"));
            if fleet.disconnects.load(Ordering::Relaxed) != disconnects {
                fleet.executor.fail("a running guest has lost its connection");
            }
            if fleet.executor.elapsed() >= calm_at {
                fleet.steady_pause_us.store(CALM_PAUSE_US, Ordering::Relaxed);
            }
        }
    };
    let start = tokio::select! {
        biased;
        (restarted, started) = starts => restarted.max(started),
        never = watch => never,
    };
    longest.pause = longest.pause.max(story.check_waits(&fleet.seats(), bounds.pause, "at the end"));
    for seat in fleet.seats() {
        let (name, home) = (&seat.volume.name, seat.home());
        let is_served = home.daemon().is_some_and(|daemon| daemon.host.volumes().serving(seat.volume.id).is_some());
        assert!(is_served, "{name} has left the host of its guest");
        timed(&fleet, bounds.start, &format!("the last read of {name}"), seat.verify_at(&fleet, home)).await;
    }
    Longest { start, ..longest }
}

/// No host may take the interruption for a restore, because the garbage that it would keep stops guests sooner or later.
async fn interrupt(story: &mut Story, fault: Fault, interruption: Interruption, at: usize) {
    let (fleet, machines) = (Arc::clone(&story.fleet), story.fleet.machines());
    let (machine, daemon) = (&machines[at], machines[at].daemon().expect("it runs"));
    story.note(|| format!("{} is interrupted: {interruption:?}", machine.name()));
    if let Interruption::Maintenance = interruption {
        let route = format!("POST /v1/nodes/{}/maintenance", machine.name());
        let begun = daemon.call::<Value>(&route, &json!({ "seconds": 600 })).await;
        begun.unwrap_or_else(|error| panic!("the maintenance does not begin: {}", error.message));
    }
    if let Interruption::Freeze = interruption {
        fleet.executor.freeze(daemon.owner);
        fleet.env.sleep(FROZEN_FOR).await;
        fleet.executor.thaw(daemon.owner);
    } else {
        drop(daemon);
        machine.close(&fleet.executor).await;
        fleet.start(machine).await;
    }
    fleet.env.sleep(RESUMED_WITHIN).await;
    let is_working = |index: &usize| !matches!(fault, Fault::Host(_, failed) if failed == *index);
    for machine in (0..machines.len()).filter(is_working).map(|index| &machines[index]) {
        let host = machine.daemon().expect("it runs").host;
        assert!(!xsan_host::leader::Leader::group(&*host).may_be_outdated(), "{} keeps garbage", machine.name());
    }
    story.all_go_on("after the interruption").await;
}

/// Returns the machine whose guests are lost.
fn inject(story: &mut Story, fault: Fault) -> Option<Arc<Machine>> {
    let (fleet, machines) = (&story.fleet, story.fleet.machines());
    match fault {
        Fault::Host(fault, at) => {
            let machine = &machines[at];
            fleet.seats().iter().filter(|seat| seat.home().number == machine.number).for_each(|seat| seat.lose());
            match fault {
                HostFault::Killed => machine.kill(&fleet.executor),
                HostFault::Frozen => fleet.executor.freeze(machine.daemon().expect("it runs").owner),
                HostFault::Isolated => fleet.cables.cut(&machine.address()),
            }
            return Some(Arc::clone(machine));
        }
        Fault::Disk(DiskFault::Dead, at) => machines[at].storage.set_dead(true),
        Fault::Disk(DiskFault::Hung, at) => machines[at].storage.hang(Operation::Any),
        Fault::Disk(DiskFault::Thin, at) => {
            fleet.steady_pause_us.store(HASTY_PAUSE_US, Ordering::Relaxed);
            machines[at].storage.hang(Operation::Write);
        }
        Fault::System(fault, at) => machines[at].chassis().system_disk.set_fault(Some(fault)),
        Fault::Link(fault, one, other) => {
            let ends = [one, other].map(|at| machines[at].address());
            let breakage = match fault {
                LinkFault::Cut => Breakage::Blocked,
                LinkFault::Mtu => Breakage::SmallMtu,
                LinkFault::OneWay => Breakage::PacketsLost,
                LinkFault::Firewall => Breakage::OneWay,
                LinkFault::Flapping => {
                    drop(fleet.env.spawn("flapping", flap(Arc::clone(fleet), Dice::new(story.dice.word()), ends)));
                    return None;
                }
            };
            fleet.cables.break_link(&ends[0], &ends[1], breakage);
        }
    }
    None
}

/// The link fails in one or both directions, at a pace that changes every few times.
async fn flap(fleet: Arc<Fleet>, mut dice: Dice, mut ends: [String; 2]) {
    loop {
        let [down, up] = [(); 2].map(|()| FLAP_MS >> dice.below(5));
        for _ in 0..dice.between(1, 8) {
            let breakage = if dice.chance(500) { Breakage::Blocked } else { Breakage::PacketsLost };
            ends.rotate_left(dice.below(2) as usize);
            fleet.executor.note(|| format!("the link {ends:?} breaks: {breakage:?}"));
            fleet.cables.break_link(&ends[0], &ends[1], breakage);
            fleet.env.sleep(Duration::from_millis(dice.between(down / 2, down))).await;
            fleet.executor.note(|| "the link works".to_owned());
            fleet.cables.repair();
            fleet.env.sleep(Duration::from_millis(dice.between(up / 2, up))).await;
        }
    }
}

/// The guest of a failed host starts on another one at once, and reads its volume.
async fn restart(fleet: &Arc<Fleet>, seat: Option<Arc<Seat>>, host: &Arc<Machine>) -> Duration {
    let Some(seat) = seat else { return Duration::ZERO };
    let what = format!("the restart of {} at {}", seat.volume.name, host.name());
    timed(fleet, BOUNDS.start, &what, seat.verify_at(fleet, Arc::clone(host))).await
}

/// Returns the longest start when the fault has lasted.
async fn start_guests(fleet: &Fleet, hosts: &[Arc<Machine>], lasts: Duration, bound: Duration) -> Duration {
    let (began, mut longest) = (fleet.env.now(), Duration::ZERO);
    for (round, after) in STARTS.into_iter().filter(|after| *after < lasts).chain([lasts]).enumerate() {
        fleet.env.sleep(began.after(after).since(fleet.env.now())).await;
        let starts = hosts.iter().map(|host| async move {
            let name = format!("new{round}-{}", host.name());
            timed(fleet, bound, &format!("the start of {name}"), start_guest(host, &name)).await
        });
        longest = join_all(starts).await.into_iter().fold(longest, Duration::max);
    }
    longest
}

/// Nothing is repeated, because neither a person nor QEMU would. Its volume is idle afterwards.
async fn start_guest(host: &Machine, name: &str) {
    let (daemon, body) = (host.daemon().expect("it runs"), json!({ "name": name, "size": 1 << 20 }));
    let created = daemon.call::<Value>("POST /v1/volumes", &body).await;
    created.unwrap_or_else(|error| panic!("{name} is not created: {}", error.message));
    let opened = daemon.open_as("unix:guest", name).await;
    let mut client = opened.unwrap_or_else(|error| panic!("{name} does not open: {error}"));
    client.write(0, &BLOCK, 0).await.expect("a new guest writes");
    client.flush().await.expect("a new guest flushes");
    assert!(client.read(0, BLOCK.len() as u64).await.expect("a new guest reads") == BLOCK, "{name} is wrong");
    client.disconnect().await.expect("a new guest stops");
}

async fn timed(fleet: &Fleet, bound: Duration, what: &str, work: impl Future<Output = ()>) -> Duration {
    let began = fleet.env.now();
    if fleet.env.timeout(bound, work).await.is_none() {
        fleet.executor.fail(format!("{what} takes more than {bound:?}"));
    }
    let took = fleet.env.now().since(began);
    fleet.executor.note(|| format!("{what} took {took:.2?}"));
    took
}
