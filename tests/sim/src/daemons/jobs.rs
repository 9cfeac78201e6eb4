//! Scenarios in which background jobs must end by themselves.

use super::LIMITS;
use super::fleet::{COPIES, Fleet, POOL};
use super::idle::Idle;
use super::network::Breakage;
use crate::executor::{Dice, Executor};
use crate::run::{Failure, Report, run_one};
use crate::shape::Shape;
use lsm_block::Tuning;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use xsan_control::repair::INTERVAL_MIN;

const HOSTS: u64 = 4;
const VOLUME_BYTES: u64 = 512 << 10;
const DONE_WITHIN: Duration = Duration::from_secs(60);
const QUIET_AFTER: Duration = Duration::from_secs(8);
/// How long before the leader's request the link breaks.
const EARLY: Duration = Duration::from_millis(100);
/// A little longer than the leader waits for a report.
const BLOCKED_FOR: Duration = Duration::from_millis(1_300);
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Volumes are changed while they are open. Then their host is drained, and the pool that they have left is deleted.
///
/// # Errors
/// A job does not end, or data is wrong.
pub fn simulate_drain_after_changes(seed: u64) -> Result<Report, Box<Failure>> {
    run_one(seed, false, LIMITS, |executor| async move {
        let fleet = cluster(&executor, seed).await;
        fleet.make_replicated_pool().await;
        let machine = Arc::clone(&fleet.machines()[0]);
        let (host, mut volumes) = (machine.daemon().expect("it runs").host, Vec::new());
        for (name, pool) in [("narrower", COPIES), ("wider", POOL), ("resized", POOL), ("restored", POOL)] {
            volumes.push(Idle::written_in(pool, &fleet, &host, name.to_owned(), VOLUME_BYTES).await);
        }
        fleet.request("POST /v1/volumes/narrower/pool", json!({"pool": POOL, "allow_less_redundancy": true})).await;
        fleet.request("POST /v1/volumes/wider/pool", json!({"pool": COPIES, "allow_less_redundancy": true})).await;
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

        fleet.request("POST /v1/volumes/wider/pool", json!({"pool": POOL, "allow_less_redundancy": true})).await;
        jobs_end(&fleet, "after a second change of pool").await;
        fleet.request(&format!("DELETE /v1/pools/{COPIES}"), json!({})).await;
        jobs_end(&fleet, "after a pool was deleted").await;
        for volume in &volumes {
            volume.check(&host).await.unwrap_or_else(|why| panic!("{}: {why}", volume.name));
        }
        Report::default()
    })
}

/// An idle volume needs an owner, and the host that last served it fails to answer the leader once. Nothing else happens afterwards.
///
/// # Errors
/// Nobody opens the volume.
pub fn simulate_missed_report(seed: u64) -> Result<Report, Box<Failure>> {
    run_one(seed, false, LIMITS, |executor| async move {
        let fleet = cluster(&executor, seed).await;
        fleet.make_replicated_pool().await;
        // The last host does not vote, so it never leads.
        let machine = Arc::clone(&fleet.machines()[3]);
        Idle::written(&fleet, &machine.daemon().expect("it runs").host, "idle".to_owned(), VOLUME_BYTES).await;
        jobs_end(&fleet, "after a write").await;
        machine.kill(&executor);
        fleet.start(&machine).await;
        jobs_end(&fleet, "after a restart").await;
        let host = machine.daemon().expect("it runs").host;
        Idle::written(&fleet, &host, "other".to_owned(), VOLUME_BYTES).await;
        fleet.env.sleep(QUIET_AFTER).await;

        // The leader looks a fixed time after a change, and fetches the reports that have changed.
        let check_at = fleet.env.now().after(INTERVAL_MIN);
        fleet.request("POST /v1/volumes/idle/pool", json!({"pool": COPIES, "allow_less_redundancy": true})).await;
        fleet.request("DELETE /v1/volumes/other", json!({"force": true, "now": true})).await;
        fleet.env.sleep(check_at.since(fleet.env.now()).saturating_sub(EARLY)).await;
        // Its heartbeats still arrive, so the metadata does not change.
        for caller in &fleet.machines()[..3] {
            fleet.cables.break_link(&caller.address(), &machine.address(), Breakage::OneWay);
        }
        fleet.env.sleep(BLOCKED_FOR).await;
        fleet.cables.repair();
        jobs_end(&fleet, "after a report was missed").await;
        Report::default()
    })
}

async fn cluster(executor: &Executor, seed: u64) -> Arc<Fleet> {
    let mut dice = Dice::new(seed);
    let shape =
        Shape { tuning: Tuning::default(), disk_delay_max: Duration::from_micros(200), ..Shape::draw(&mut dice) };
    Fleet::counted(executor, &mut dice, shape, HOSTS).await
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
