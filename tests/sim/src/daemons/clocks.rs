//! One host's wall clock is wrong and jumps while a snapshot schedule, a lock and a backup schedule are in force
//! (docs/design/metadata.md#the-clusters-time).

use super::fleet::Fleet;
use super::machine::{Daemon, Machine};
use crate::executor::{Dice, Owner};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use xsan_admin::status::cluster_status;
use xsan_api::{ClusterStatus, HealthCode};

const DAY_SECONDS: u64 = 86_400;
const YEAR_MILLIS: i64 = 365 * 86_400_000;
/// Monotonic clocks drift, so the reading of a host that is offline becomes inexact.
const INEXACT_MILLIS: u64 = 60_000;
/// Every host has read every clock again.
const READ_WITHIN: Duration = Duration::from_secs(8);
/// The same with a margin for slow links. Each host adds a second.
const SETTLED_AFTER: Duration = Duration::from_secs(20);
/// Health reports a difference of 10 s, and a reading may be 3 s late.
const RIGHT_MILLIS: u64 = 5_000;
const WRONG_MILLIS: u64 = 15_000;

/// The wall clocks of the machines.
#[derive(Default)]
pub(super) struct WallClocks(Mutex<Settings>);

#[derive(Default)]
struct Settings {
    /// By the number of the machine. A restart does not correct a clock.
    ahead_millis: BTreeMap<u64, i64>,
    /// When a clock was last set, or a daemon started.
    changed_at: Duration,
}

/// The settings, for a change.
fn change(fleet: &Fleet) -> MutexGuard<'_, Settings> {
    let mut settings = fleet.clocks.0.lock().unwrap_or_else(PoisonError::into_inner);
    settings.changed_at = fleet.executor.elapsed();
    settings
}

/// Gives a daemon that is about to start its machine's clock. In runs without schedules, each daemon has a random one.
pub(super) fn boot(fleet: &Fleet, machine: &Machine, owner: Owner) {
    let ahead_millis = change(fleet).ahead_millis.get(&machine.number).copied();
    if fleet.share.is_some() {
        fleet.executor.set_wall_clock(owner, ahead_millis.unwrap_or(0));
    }
}

fn set(fleet: &Fleet, machine: &Machine, ahead_millis: i64) {
    fleet.executor.note(|| format!("the clock of {} is {ahead_millis} ms ahead", machine.name()));
    change(fleet).ahead_millis.insert(machine.number, ahead_millis);
    if let Some(daemon) = machine.daemon() {
        fleet.executor.set_wall_clock(daemon.owner, ahead_millis);
    }
}

/// After a link has failed, a host lacks a wrong clock until it probes that peer again.
fn all_clocks_are_known(fleet: &Fleet) -> bool {
    let daemons = daemons(fleet);
    daemons.iter().all(|it| it.host.member().peers.clocks(it.env.now()).len() + 1 == daemons.len())
}

/// Checks `CLOCK_SKEW`, and returns the status without it, because it lasts in runs that give all hosts wrong clocks.
pub(super) async fn checked_status(fleet: &Fleet, daemon: &Daemon) -> ClusterStatus {
    let knew_all_clocks = all_clocks_are_known(fleet);
    let mut status = cluster_status(&*daemon.host, &[]).await;
    let skewed: Vec<String> =
        status.problems.extract_if(.., |it| it.code == HealthCode::CLOCK_SKEW).map(|it| it.subject).collect();
    // The run itself pauses the copies.
    let is_paused = daemon.host.view().is_paused(raft_meta::Job::Fetch);
    status.problems.retain(|it| !is_paused || it.code != HealthCode::VOLUME_FETCH_WAITS);
    xsan_control::status::apply_problems(&mut status);
    let machines = fleet.machines();
    let clocks = Vec::from_iter(machines.iter().filter_map(|it| Some((it.daemon()?.env.wall_millis(), it.name()))));
    let changed_at = fleet.clocks.0.lock().unwrap_or_else(PoisonError::into_inner).changed_at;
    let is_settled = fleet.executor.elapsed() - changed_at >= SETTLED_AFTER + Duration::from_secs(clocks.len() as u64);
    // Only then has every host read every clock, and sent its report.
    let is_known = knew_all_clocks && all_clocks_are_known(fleet);
    if is_settled && is_known && status.health == "ok" && status.nodes.len() == clocks.len() {
        for (clock, name) in &clocks {
            // A clock is wrong if at least half of all clocks differ from it in the same direction.
            let differ_by = |millis: u64| {
                let ahead = clocks.iter().filter(|(other, _)| other.saturating_sub(*clock) > millis).count();
                let behind = clocks.iter().filter(|(other, _)| clock.saturating_sub(*other) > millis).count();
                2 * ahead.max(behind) >= clocks.len()
            };
            let is_true = if skewed.contains(name) { differ_by(RIGHT_MILLIS) } else { !differ_by(WRONG_MILLIS) };
            assert!(is_true, "health reports the clocks of {skewed:?}, and they show {clocks:?}");
        }
    }
    status
}

fn daemons(fleet: &Fleet) -> Vec<Daemon> {
    fleet.machines().iter().filter_map(|machine| machine.daemon()).collect()
}

/// Runs `story` while the clock of the host that leads at first jumps by up to a year. Then checks the lock on every host.
pub(super) async fn during(fleet: &Fleet, mut dice: Dice, story: impl Future<Output = ()>) {
    fleet.env.sleep(READ_WITHIN).await;
    let (volume, began) = (fleet.seats()[0].volume.name.clone(), fleet.env.wall_millis());
    let leads = |daemon: Daemon| daemon.host.member().leads();
    let machine = fleet.machines().into_iter().find(|it| it.daemon().is_some_and(leads)).expect("a host leads");
    let daemon = machine.daemon().expect("it runs");
    // By this clock, the lock ends before it has begun.
    set(fleet, &machine, -YEAR_MILLIS);
    let lock = json!({ "volumes": [volume], "name": "locked", "lock_seconds": DAY_SECONDS });
    daemon.call::<Value>("POST /v1/snapshots", &lock).await.expect("a snapshot");
    let schedule = format!("POST /v1/volumes/{volume}/schedule");
    fleet.request(&schedule, json!({ "every_seconds": DAY_SECONDS, "keep": 2 })).await;
    drop(daemon);
    let jumps = async {
        loop {
            fleet.env.sleep(Duration::from_millis(dice.between(500, 20_000))).await;
            let ahead = dice.below(2 * YEAR_MILLIS.unsigned_abs()).cast_signed() - YEAR_MILLIS;
            set(fleet, &machine, ahead);
            check_snapshots(fleet, began);
        }
    };
    tokio::select! {
        biased;
        () = story => {}
        () = jumps => {}
    }
    set(fleet, &machine, 0);
    no_clock_ends_the_lock(fleet, &volume).await;
    a_daemon_starts_with_a_wrong_clock(fleet, &machine, &volume).await;
    assert_eq!(check_snapshots(fleet, began), 1, "the snapshot schedule has not run");
}

/// All snapshots have true dates, and the daily schedule has taken at most one. Returns how many it has taken.
fn check_snapshots(fleet: &Fleet, began: u64) -> usize {
    let (view, run) = (fleet.view(), began - INEXACT_MILLIS..fleet.env.wall_millis() + INEXACT_MILLIS);
    let mut scheduled = 0;
    for (.., snapshot) in view.volumes.keys().flat_map(|volume| view.snapshots_of(*volume)) {
        assert!(run.contains(&snapshot.created_millis), "a wrong clock has dated {snapshot:?}");
        scheduled += usize::from(snapshot.is_scheduled);
    }
    assert!(scheduled <= 1, "a wrong clock has caused a scheduled snapshot");
    scheduled
}

async fn delete_locked(daemon: &Daemon, volume: &str) -> Result<Value, String> {
    let deleted = daemon.call(&format!("DELETE /v1/volumes/{volume}/snapshots/locked"), &json!({})).await;
    deleted.map_err(|error| error.message)
}

/// Waits until every host has read every clock, and requires that all report exactly these.
async fn expect_skew(fleet: &Fleet, nodes: &[String]) {
    fleet.env.sleep(READ_WITHIN).await;
    for daemon in daemons(fleet) {
        let problems = cluster_status(&*daemon.host, &[]).await.problems;
        let skewed =
            problems.iter().filter(|problem| problem.code == HealthCode::CLOCK_SKEW).map(|problem| &problem.subject);
        assert!(skewed.eq(nodes), "expected the clocks of {nodes:?} in {problems:?}");
    }
}

/// Each host in turn is a year ahead.
async fn no_clock_ends_the_lock(fleet: &Fleet, volume: &str) {
    for machine in fleet.machines() {
        let Some(daemon) = machine.daemon() else { continue };
        expect_skew(fleet, &[]).await;
        set(fleet, &machine, YEAR_MILLIS);
        let deleted = delete_locked(&daemon, volume).await;
        assert!(deleted.as_ref().is_err_and(|message| message.contains("is locked")), "{deleted:?}");
        let problems = cluster_status(&*daemon.host, &[]).await.problems;
        assert_eq!(problems.iter().filter(|problem| problem.code == HealthCode::CLOCK_SKEW).count(), 1, "{problems:?}");
        set(fleet, &machine, 0);
    }
}

/// The lock holds even before that daemon has read another clock.
async fn a_daemon_starts_with_a_wrong_clock(fleet: &Fleet, machine: &Machine, volume: &str) {
    // A reading of the previous wrong clock would give this one a majority.
    expect_skew(fleet, &[]).await;
    machine.kill(&fleet.executor);
    set(fleet, machine, YEAR_MILLIS);
    fleet.start(machine).await;
    let deleted = delete_locked(&machine.daemon().expect("it runs"), volume).await;
    assert!(deleted.is_err(), "a daemon that started with a fast clock has ended the lock");
    fleet.env.sleep(SETTLED_AFTER).await;
    expect_skew(fleet, &[machine.name()]).await;
}
