//! Changes to how the guests' data is stored, made while faults happen: encryption, compression and moves between pools.

use super::features::{Feature, Features};
use super::fleet::{Fleet, POOL, TENANT};
use super::story::Story;
use crate::executor::Dice;
use raft_meta::PoolCommand;
use serde_json::{Value, json};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use xsan_types::Scheme;

/// The pool that volumes move to and from. It tolerates one failure, like the first.
const OTHER_POOL: &str = "second";
const POLICY: &str = "compressed";
const PAUSE_MS: u64 = 20_000;
const ATTEMPT_FOR: Duration = Duration::from_secs(10);
const RETRY_AFTER: Duration = Duration::from_secs(1);
const MOVED_WITHIN: Duration = Duration::from_secs(300);

pub(super) struct Changes {
    fleet: Arc<Fleet>,
    features: Features,
    dice: Dice,
}

impl Changes {
    /// Prepares a healthy cluster that has no volumes yet.
    pub(super) async fn prepare(fleet: &Arc<Fleet>, features: Features, seed: u64) -> Self {
        let mut changes = Self { fleet: Arc::clone(fleet), features, dice: Dice::new(seed.rotate_left(32)) };
        if features.has(Feature::Homes) {
            let (host, scheme) = (fleet.any().expect("all run").host, Scheme::replica(2).expect("a scheme"));
            // Of pools that share disks, the longest delay applies, so the first pool decides when a rebuild begins.
            xsan_admin::pools::create_pool(&*host, OTHER_POOL, scheme, None, Some(1)).await.expect("all hosts are up");
        }
        if features.has(Feature::Compress) {
            fleet.request("POST /v1/policies", json!({ "name": POLICY, "compress": true })).await;
            for pool in changes.pools() {
                fleet.request(&format!("POST /v1/pools/{pool}/policy"), json!({ "policy": POLICY })).await;
            }
        }
        if features.has(Feature::Tenants) {
            fleet.request("PATCH /v1/access", json!({ "default": "deny" })).await;
            let tenant = json!({ "name": TENANT, "quota_bytes": 1_u64 << 40, "pools": changes.pools() });
            fleet.request("POST /v1/tenants", tenant).await;
        }
        // Snapshots keep plain data, and a full pool has no space to convert it.
        let prevents_conversion = [Feature::Snapshots, Feature::Automation, Feature::Space, Feature::Reserve];
        if prevents_conversion.iter().any(|it| features.has(*it)) || changes.dice.chance(333) {
            changes.encrypt().await;
        }
        changes
    }

    /// Makes changes until `faults` have ended.
    pub(super) async fn during(&self, faults: impl Future<Output = ()>) {
        let mut dice = self.dice.clone();
        let [mut first, second, third] = [(); 3].map(|()| Dice::new(dice.word()));
        let encryption = async {
            self.pause(&mut first).await;
            self.encrypt().await;
        };
        let changes = async {
            futures::join!(encryption, self.toggle_compression(second), self.move_volumes(third));
            pending().await
        };
        tokio::select! {
            biased;
            () = faults => {}
            () = changes => {}
        }
    }

    /// Returns when encryption is on, and all volumes are back in the first pool.
    pub(super) async fn settle(&self, story: &Story) {
        self.encrypt().await;
        if self.features.has(Feature::Homes) {
            let pool = self.fleet.view().pool_named(POOL).expect("it was made").id;
            for seat in self.fleet.seats() {
                self.fleet.command(PoolCommand::Change { volume: seat.volume.id, pool }.into()).await;
            }
            let have_moved = || async {
                let view = self.fleet.view();
                // What a snapshot needs may stay.
                view.leaving.keys().all(|volume| view.snapshots_of(*volume).next().is_some())
            };
            story.wait_for(MOVED_WITHIN, "all volumes have left their former pools", have_moved).await;
        }
    }

    fn pools(&self) -> &'static [&'static str] {
        if self.features.has(Feature::Homes) { &[POOL, OTHER_POOL] } else { &[POOL] }
    }

    async fn pause(&self, dice: &mut Dice) {
        self.fleet.env.sleep(Duration::from_millis(dice.between(1_000, PAUSE_MS))).await;
    }

    /// Returns whether a host has accepted the request.
    async fn attempt(&self, route: &str, body: &Value) -> bool {
        let Some(daemon) = self.fleet.any() else { return false };
        let outcome = self.fleet.env.timeout(ATTEMPT_FOR, daemon.call::<Value>(route, body)).await;
        let outcome = outcome.map(|answer| answer.map(drop).map_err(|error| error.message));
        self.fleet.executor.note(|| format!("{route} {body}: {outcome:?}"));
        outcome == Some(Ok(()))
    }

    async fn encrypt(&self) {
        for pool in self.pools().iter().filter(|_| self.features.has(Feature::Encrypt)) {
            // It is refused while a host is offline.
            while !self.attempt(&format!("PATCH /v1/options/pool/{pool}"), &json!({ "encrypt": true })).await {
                self.fleet.env.sleep(RETRY_AFTER).await;
            }
        }
    }

    async fn toggle_compression(&self, mut dice: Dice) {
        while self.features.has(Feature::Compress) {
            self.pause(&mut dice).await;
            self.attempt(&format!("PATCH /v1/options/policy/{POLICY}"), &json!({ "compress": dice.chance(700) })).await;
        }
    }

    async fn move_volumes(&self, mut dice: Dice) {
        while self.features.has(Feature::Homes) {
            self.pause(&mut dice).await;
            let (Some(daemon), seats) = (self.fleet.any(), self.fleet.seats()) else { continue };
            let (volume, name) =
                (&seats[dice.below(seats.len() as u64) as usize].volume, self.pools()[dice.below(2) as usize]);
            // A daemon that has just started may not know it yet.
            let Some(pool) = daemon.host.view().pool_named(name).map(|pool| pool.id) else { continue };
            let change = daemon.host.propose(PoolCommand::Change { volume: volume.id, pool }.into());
            let outcome = self.fleet.env.timeout(ATTEMPT_FOR, change).await;
            self.fleet.executor.note(|| format!("{} moves to pool {name}: {outcome:?}", volume.name));
        }
    }
}
