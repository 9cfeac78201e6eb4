//! One host's wall clock is wrong and jumps while a snapshot schedule, a lock and a backup schedule are in force (RFC 0068).

use super::fleet::Fleet;
use super::machine::Daemon;
use crate::executor::Dice;
use serde_json::{Value, json};
use std::time::Duration;
use xsan_api::ClusterStatus;
use xsan_host::admin::status::cluster_status;

const DAY_SECONDS: u64 = 86_400;
const YEAR_MILLIS: i64 = 365 * 86_400_000;
/// Monotonic clocks drift, so the reading of a host that is offline becomes inexact.
const INEXACT_MILLIS: u64 = 60_000;
/// Every host has read every clock again.
const READ_WITHIN: Duration = Duration::from_secs(8);

/// The status without `CLOCK_SKEW`, which lasts in runs that give all hosts wrong clocks.
pub(super) async fn status_despite_skew(daemon: &Daemon) -> ClusterStatus {
    let mut status = cluster_status(&*daemon.host, &[]).await;
    status.problems.retain(|problem| problem.code != "CLOCK_SKEW");
    xsan_control::status::apply_problems(&mut status);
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
    fleet.executor.set_wall_clock(daemon.owner, -YEAR_MILLIS);
    let lock = json!({ "volumes": [volume], "name": "locked", "lock_seconds": DAY_SECONDS });
    daemon.call::<Value>("POST /v1/snapshots", &lock).await.expect("a snapshot");
    let schedule = format!("POST /v1/volumes/{volume}/schedule");
    fleet.request(&schedule, json!({ "every_seconds": DAY_SECONDS, "keep": 2 })).await;
    drop(daemon);
    let jumps = async {
        loop {
            fleet.env.sleep(Duration::from_millis(dice.between(500, 20_000))).await;
            let ahead = dice.below(2 * YEAR_MILLIS.unsigned_abs()).cast_signed() - YEAR_MILLIS;
            if let Some(daemon) = machine.daemon() {
                fleet.executor.note(|| format!("the clock of {} is {ahead} ms ahead", machine.name()));
                fleet.executor.set_wall_clock(daemon.owner, ahead);
            }
            check_snapshots(fleet, began);
        }
    };
    tokio::select! {
        biased;
        () = story => {}
        () = jumps => {}
    }
    no_clock_ends_the_lock(fleet, &volume).await;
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

/// Each host in turn is a year ahead.
async fn no_clock_ends_the_lock(fleet: &Fleet, volume: &str) {
    for daemon in daemons(fleet) {
        fleet.executor.set_wall_clock(daemon.owner, 0);
    }
    for daemon in daemons(fleet) {
        fleet.env.sleep(READ_WITHIN).await;
        fleet.executor.set_wall_clock(daemon.owner, YEAR_MILLIS);
        let deleted = daemon.call::<Value>(&format!("DELETE /v1/volumes/{volume}/snapshots/locked"), &json!({})).await;
        assert!(deleted.as_ref().is_err_and(|error| error.message.contains("is locked")), "{deleted:?}");
        let problems = cluster_status(&*daemon.host, &[]).await.problems;
        assert_eq!(problems.iter().filter(|problem| problem.code == "CLOCK_SKEW").count(), 1, "{problems:?}");
        fleet.executor.set_wall_clock(daemon.owner, 0);
    }
}
