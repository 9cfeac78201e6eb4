//! The feature version of an upgraded cluster is held while hosts fail, and is then finalized
//! (docs/design/metadata.md#holding-the-feature-version).

use super::LIMITS;
use super::fleet::Fleet;
use super::machine::{Daemon, Machine};
use super::story::Story;
use crate::canary::Canary;
use crate::executor::{Dice, Executor};
use crate::run::{Failure, Options, Report, run_one};
use raft_meta::format::{FEATURE_VERSION, FEATURE_VERSION_MIN};
use raft_meta::{Command, NodeState};
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use xsan_api::ApiError;
use xsan_cluster::upgrade::is_held;

/// Without a hold, the leader raises the version within this time.
const RAISED_WITHIN: Duration = Duration::from_secs(11 * 60);
const DONE_WITHIN: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Between two faults, the leader is killed and a raise is attempted, so each counts as this many.
const FAULTS_PER_ROUND: u64 = 2;

/// Runs one seed. Of `options`, it uses only the number of faults, the canary and whether events are printed.
///
/// # Errors
/// The version rises while it is held, or does not rise when it is finalized; as [`super::simulate_daemons`].
pub fn simulate_hold(seed: u64, options: Options) -> Result<Report, Box<Failure>> {
    run_one(seed, options.print, LIMITS, |executor| run(executor, seed, options))
}

pub(super) async fn run(executor: Executor, seed: u64, options: Options) -> Report {
    let mut dice = Dice::new(seed);
    let fleet = Fleet::upgraded(&executor, &mut dice).await;
    if options.canary != Canary::HoldIsIgnored {
        fleet.request("POST /v1/upgrade/hold", json!({})).await;
    }
    // Before the guests start, because their I/O would make the wait expensive.
    if dice.chance(250) {
        executor.note(|| format!("the cluster idles for {RAISED_WITHIN:?}"));
        fleet.env.sleep(RAISED_WITHIN).await;
        check_held(&fleet, "while the cluster was idle");
    }
    fleet.seat_guests().await;
    let mut story = Story::new(&fleet, dice);
    for round in 0..options.faults.div_ceil(FAULTS_PER_ROUND) {
        try_to_raise(&mut story, round).await;
        if story.dice.chance(500) {
            let leader = leader(&fleet).await;
            restart(&mut story, &leader, Duration::ZERO).await;
            story.all_is_whole("after the leader was killed").await;
        }
        story.tell(1).await;
        check_held(&fleet, "after a fault");
    }
    match story.dice.chance(500) {
        true => finalize_without_a_host(&mut story).await,
        false => finalize_while_the_leader_fails(&mut story).await,
    }
    let is_final = |daemon: &Daemon| daemon.host.view().version() == FEATURE_VERSION && !is_held(&daemon.host.view());
    until(&fleet, "the final feature version on all hosts", || daemons(&fleet).iter().all(is_final)).await;
    story.all_is_whole("after the upgrade was finalized").await;
    story.tell(1).await;
    Report { time: executor.elapsed(), writes: fleet.tally.writes.load(Ordering::Relaxed), ..Report::default() }
}

fn daemons(fleet: &Fleet) -> Vec<Daemon> {
    fleet.machines().iter().filter_map(|machine| machine.daemon()).collect()
}

/// The version never drops, so this covers all time before the call.
fn check_held(fleet: &Fleet, when: &str) {
    if let Some(version) =
        daemons(fleet).iter().map(|it| it.host.view().version()).find(|version| *version > FEATURE_VERSION_MIN)
    {
        fleet.executor.fail(format!("the held feature version has risen to {version} {when}"));
    }
}

async fn until(fleet: &Fleet, what: &str, is_done: impl Fn() -> bool) {
    let waiting = async {
        while !is_done() {
            fleet.env.sleep(LOOK_EVERY).await;
        }
    };
    if fleet.env.timeout(DONE_WITHIN, waiting).await.is_none() {
        fleet.executor.fail(format!("waited {DONE_WITHIN:?} for {what}"));
    }
}

async fn leader(fleet: &Fleet) -> Arc<Machine> {
    loop {
        let leads = |machine: &Arc<Machine>| machine.daemon().is_some_and(|daemon| daemon.host.member().leads());
        if let Some(leader) = fleet.machines().into_iter().find(leads) {
            return leader;
        }
        fleet.env.sleep(LOOK_EVERY).await;
    }
}

/// Kills a daemon after `delay`, and starts it again later.
async fn restart(story: &mut Story, machine: &Machine, delay: Duration) {
    let (fleet, outage) = (Arc::clone(&story.fleet), story.some_time());
    fleet.env.sleep(delay).await;
    story.note(|| format!("the daemon of the leader {} is killed, for {outage:?}", machine.name()));
    machine.kill(&fleet.executor);
    fleet.env.sleep(outage).await;
    fleet.start(machine).await;
}

/// Repeats a request while it fails as unavailable.
async fn ask(fleet: &Fleet, daemon: &Daemon, route: &str, body: &Value) -> Result<Value, ApiError> {
    let began = fleet.executor.elapsed();
    loop {
        match daemon.call::<Value>(route, body).await {
            Err(error) if error.kind == "unavailable" && fleet.executor.elapsed() < began + DONE_WITHIN => {
                fleet.env.sleep(LOOK_EVERY).await;
            }
            answer => return answer,
        }
    }
}

/// A random host proposes a newer command and creates a pool. Without a hold, each raises the version.
async fn try_to_raise(story: &mut Story, round: u64) {
    let (fleet, daemon) = (Arc::clone(&story.fleet), story.machine().daemon().expect("all daemons run"));
    drop(daemon.host.propose(Command::RaiseVersion { version: FEATURE_VERSION }).await);
    check_held(&fleet, "when a newer command was proposed");
    let (name, scheme) = (format!("later{round}"), xsan_types::Scheme::replica(2).expect("a scheme"));
    let created = xsan_admin::pools::create_pool(&*daemon.host, &name, scheme, None, None).await;
    story.note(|| format!("pool {name} is created: {created:?}"));
    check_held(&fleet, "when a pool was created");
}

async fn finalize(fleet: &Fleet, daemon: &Daemon, without: &[String]) {
    if let Err(error) = ask(fleet, daemon, "POST /v1/upgrade/finalize", &json!({ "without": without })).await {
        fleet.executor.fail(format!("the upgrade cannot be finalized: {}", error.message));
    }
}

/// Nobody knows the release of a host that is down, so it prevents the raise unless it is named.
async fn finalize_without_a_host(story: &mut Story) {
    let fleet = Arc::clone(&story.fleet);
    let lost = if story.dice.chance(500) { leader(&fleet).await } else { story.machine() };
    let daemon = story.other_than(&lost).daemon().expect("all daemons run");
    story.note(|| format!("{} loses power, and the upgrade is finalized without it", lost.name()));
    story.power_off(&lost).await;
    let is_down = || daemon.host.view().node(lost.node()).is_some_and(|node| node.state == NodeState::Down);
    until(&fleet, "the host to be marked down", is_down).await;
    let refused = daemon.call::<Value>("POST /v1/upgrade/finalize", &json!({})).await;
    check_held(&fleet, "although a host did not respond");
    if refused.is_ok() || !is_held(&daemon.host.view()) {
        fleet.executor.fail("the hold has ended although a host did not respond");
    }
    finalize(&fleet, &daemon, &[lost.name()]).await;
    fleet.start(&lost).await;
}

/// The first attempt may end at any step. A repetition must complete it.
async fn finalize_while_the_leader_fails(story: &mut Story) {
    let fleet = Arc::clone(&story.fleet);
    let leader = leader(&fleet).await;
    let daemon = story.other_than(&leader).daemon().expect("all daemons run");
    let (body, delay) = (json!({}), Duration::from_micros(story.dice.skewed(50_000)));
    let attempt = daemon.call::<Value>("POST /v1/upgrade/finalize", &body);
    let (first, ()) = futures::join!(attempt, restart(story, &leader, delay));
    story.note(|| format!("the first attempt to finalize has ended: {:?}", first.map(drop)));
    finalize(&fleet, &daemon, &[]).await;
}
