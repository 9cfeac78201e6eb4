//! Scenarios without failures, in which background jobs must end by themselves.

use super::LIMITS;
use super::fleet::{COPIES, Fleet, POOL};
use super::idle::Idle;
use crate::executor::{Dice, Executor};
use crate::run::{Failure, Report, run_one};
use crate::shape::Shape;
use lsm_block::Tuning;
use raft_meta::Command;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

const VOLUME_BYTES: u64 = 512 << 10;
const DONE_WITHIN: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Volumes are changed while they are open. Then their host is drained, and the pool that they have left is deleted.
///
/// # Errors
/// A job does not end, or data is wrong.
pub fn simulate_drain_after_changes(seed: u64) -> Result<Report, Box<Failure>> {
    run_one(seed, false, LIMITS, |executor| async move {
        let fleet = cluster(&executor, seed, 4, Tuning::default()).await;
        fleet.make_replicated_pool().await;
        let machine = Arc::clone(&fleet.machines()[0]);
        let (host, mut volumes) = (machine.daemon().expect("it runs").host, Vec::new());
        for (name, pool) in [("narrower", COPIES), ("wider", POOL), ("resized", POOL), ("restored", POOL)] {
            volumes.push(Idle::written_in(pool, &fleet, &host, name.to_owned(), VOLUME_BYTES).await);
        }
        fleet.request("POST /v1/volumes/narrower/pool", json!({"pool": POOL})).await;
        fleet.request("POST /v1/volumes/wider/pool", json!({"pool": COPIES})).await;
        fleet.request("PATCH /v1/volumes/resized", json!({"size": 2 * VOLUME_BYTES})).await;
        fleet.request("POST /v1/snapshots", json!({"volumes": ["restored"], "name": "s"})).await;
        fleet.request("POST /v1/volumes/restored/snapshots/s/rollback", json!({})).await;
        jobs_end(&fleet, "after the changes").await;

        for volume in &volumes {
            volume.write(&host).await;
        }
        fleet.request(&format!("POST /v1/nodes/{}/drain", machine.name()), json!({"cancel": false})).await;
        jobs_end(&fleet, "after a drain").await;
        assert!(!fleet.view().is_in_use(machine.device()), "the drain has not emptied the device");

        fleet.request("POST /v1/volumes/wider/pool", json!({"pool": POOL})).await;
        jobs_end(&fleet, "after a second change of pool").await;
        fleet.request(&format!("DELETE /v1/pools/{COPIES}"), json!({})).await;
        jobs_end(&fleet, "after a pool was deleted").await;
        for volume in &volumes {
            volume.check(&host).await.unwrap_or_else(|why| panic!("{}: {why}", volume.name));
        }
        Report::default()
    })
}

/// Volumes that nobody has checked are closed just before the leader looks at its copies of the reports, which still list them as
/// served. Nothing else happens afterwards.
///
/// # Errors
/// A volume stays unchecked.
pub fn simulate_releases(seed: u64) -> Result<Report, Box<Failure>> {
    run_one(seed, false, LIMITS, |executor| async move {
        let fleet = cluster(&executor, seed, 3, Tuning { reconcile_after: DONE_WITHIN, ..Tuning::default() }).await;
        let host = fleet.machines()[2].daemon().expect("it runs").host;
        let pool = fleet.view().pool_named(POOL).expect("it was created").id;
        for early in [20, 50, 100] {
            let volume = Idle::written(&fleet, &host, format!("vm{early}"), VOLUME_BYTES).await;
            // Only the first owner, which finds it empty, needs no check.
            host.release(volume.id, true).await;
            volume.write(&host).await;
            fleet.env.sleep(3 * LOOK_EVERY).await;
            // The leader looks a fixed time after any change.
            fleet.command(Command::SetRebuildAfter { pool, seconds: 600 + early }).await;
            fleet.env.sleep(xsan_control::repair::INTERVAL_MIN - Duration::from_millis(early.into())).await;
            host.release(volume.id, true).await;
            jobs_end(&fleet, "after a volume was closed").await;
        }
        Report::default()
    })
}

async fn cluster(executor: &Executor, seed: u64, hosts: u64, tuning: Tuning) -> Arc<Fleet> {
    let mut dice = Dice::new(seed);
    let shape = Shape { tuning, disk_delay_max: Duration::from_micros(200), ..Shape::draw(&mut dice) };
    Fleet::counted(executor, &mut dice, shape, hosts).await
}

async fn jobs_end(fleet: &Fleet, when: &str) {
    let began = fleet.env.now();
    loop {
        fleet.env.sleep(LOOK_EVERY).await;
        let status = fleet.status().await;
        if status.health == "ok" && status.jobs.is_empty() {
            return;
        }
        if fleet.env.now().since(began) > DONE_WITHIN {
            fleet.executor.fail(format!("jobs do not end {when}: {:?}, {:?}", status.jobs, status.reasons));
        }
    }
}
