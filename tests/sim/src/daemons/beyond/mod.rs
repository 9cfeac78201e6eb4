//! More fails at once than the pool tolerates: daemons, power, metadata replicas, system disks, data disks and links. An
//! operator then does what health advises, with or without spare hardware. What must hold:
//! - A read returns the flushed data or an error. Only a volume that is marked suspect may return older data.
//! - What is reported as readable is readable, also after a restart. What is reported as lost never returns.
//! - What is reported as healthy has its full redundancy on the disks.
//! - After a power cut, volumes open by themselves unless more hosts are missing than their pools tolerate.
//! - A volume loses data only if more disks were destroyed than that, and a command has named it and asked for consent.
//! - The advice leads to a healthy cluster without unfinished jobs.

pub(super) mod advice;
mod audit;
mod operator;
pub(super) mod recovery;
mod salvage;
mod strike;
mod workload;

use super::fleet::{COPIES, Fleet, POOL};
use super::machine::Machine;
use super::story::Story;
use crate::canary::Canary;
use crate::executor::Dice;
use operator::{Goal, Operator};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use workload::Tracked;
use xsan_api::{Fate, Unreadable};
use xsan_control::survival;
use xsan_control::survival::Scenario;
use xsan_env::TaskHandle;
use xsan_wire::node::NodeApi;

/// One clone may be added.
const VOLUMES: usize = 3;
/// Failed hosts are marked down by then, and requests that waited for them have ended.
const SETTLES_IN: Duration = Duration::from_secs(15);
/// A node has noticed by then that its disk has failed.
const PROBED_WITHIN: Duration = Duration::from_secs(2);

pub(super) struct Beyond {
    story: Story,
    fleet: Arc<Fleet>,
    /// A clone comes after its parent.
    volumes: Vec<Arc<Tracked>>,
}

impl Beyond {
    /// With two pools, the last volume has three replicas.
    pub(super) async fn begin(story: Story, has_two_pools: bool) -> Self {
        let (fleet, mut volumes) = (Arc::clone(&story.fleet), Vec::new());
        if has_two_pools {
            fleet.make_replicated_pool().await;
        }
        for number in 0..VOLUMES {
            let pool = if has_two_pools && number == VOLUMES - 1 { COPIES } else { POOL };
            volumes.push(Tracked::filled(&fleet, pool, format!("vm{number}")).await);
        }
        Self { story, fleet, volumes }
    }

    /// Ends early when data is lost.
    pub(super) async fn tell(&mut self, disasters: u64) {
        for _ in 0..disasters {
            self.change_volumes().await;
            let guests = self.start_guests(700).await;
            if !self.fleet.canary.needs_loss() && self.story.dice.chance(300) {
                let missing = self.cut_power().await;
                self.stop_guests(guests).await;
                self.check_power_cut(missing).await;
            } else {
                let has_broken_link = self.strike().await;
                self.stop_guests(guests).await;
                if !has_broken_link && self.story.dice.chance(400) {
                    self.check_outage().await;
                }
            }
            let has_spares = self.story.dice.chance(500);
            if !self.recover(has_spares).await {
                return;
            }
        }
    }

    pub(super) async fn two_disks_fail(&mut self, has_spares: bool) {
        let guests = self.start_guests(1000).await;
        self.fail_two_disks().await;
        self.stop_guests(guests).await;
        self.recover(has_spares).await;
    }

    async fn pause(&mut self, millis_max: u64) {
        self.fleet.env.sleep(Duration::from_millis(self.story.dice.below(millis_max))).await;
    }

    fn any_volume(&mut self) -> Arc<Tracked> {
        Arc::clone(&self.volumes[self.story.dice.below(self.volumes.len() as u64) as usize])
    }

    /// Clones a volume, moves one to the trash, and moves one to the other pool. The disaster may interrupt that move.
    async fn change_volumes(&mut self) {
        let source = self.any_volume();
        if self.volumes.len() == VOLUMES && self.story.dice.chance(500) {
            self.story.note(|| format!("{} is cloned", source.name));
            self.volumes.push(source.cloned(format!("vm{VOLUMES}")).await);
        }
        let (moved, view) = (self.any_volume(), self.fleet.view());
        if let Some(copies) = view.pool_named(COPIES).filter(|_| self.story.dice.chance(600)) {
            let pool = if view.volume(moved.id).is_some_and(|it| it.pool == copies.id) { POOL } else { COPIES };
            self.story.note(|| format!("{} moves to {pool}", moved.name));
            self.fleet
                .request(
                    &format!("POST /v1/volumes/{}/pool", moved.name),
                    json!({"pool": pool, "allow_less_redundancy": true}),
                )
                .await;
        }
        if self.story.dice.chance(400) {
            self.story.note(|| format!("{} is moved to the trash", source.name));
            let deletion = json!({"force": true, "with_snapshots": true});
            self.fleet.request(&format!("DELETE /v1/volumes/{}", source.name), deletion).await;
        }
        let view = self.fleet.view();
        self.volumes.iter().for_each(|volume| volume.expect_disaster(&view));
    }

    /// `per_mille` of the volumes get a guest.
    async fn start_guests(&mut self, per_mille: u64) -> Vec<TaskHandle> {
        let used = self.named().into_iter().filter(|_| self.story.dice.chance(per_mille));
        let guests = used.map(|volume| self.fleet.env.spawn("guest", volume.run_guest())).collect();
        self.pause(3_000).await;
        guests
    }

    async fn stop_guests(&mut self, guests: Vec<TaskHandle>) {
        self.pause(6_000).await;
        guests.into_iter().for_each(|guest| guest.abort());
        self.fleet.env.sleep(PROBED_WITHIN).await;
    }

    /// The volumes that are not in the trash. A daemon must be running.
    fn named(&self) -> Vec<Arc<Tracked>> {
        let view = self.fleet.view();
        self.volumes.iter().filter(|volume| view.volume_named(&volume.name).is_some()).cloned().collect()
    }

    /// No command has been run since the power cut.
    async fn check_power_cut(&mut self, missing: usize) {
        self.fleet.env.sleep(SETTLES_IN).await;
        if self.fleet.any().expect("a host has returned").host.facts().await.metadata_answers {
            for volume in self.named().iter().filter(|volume| missing <= volume.tolerates()) {
                if let Err(why) = volume.read_all(&Unreadable::default()).await {
                    self.fleet.executor.fail(format!("{} does not open after a power cut: {why}", volume.name));
                }
            }
        }
    }

    /// What `xsan what-if` calls readable while hosts are down must be readable.
    async fn check_outage(&mut self) {
        self.fleet.env.sleep(SETTLES_IN).await;
        let Some(daemon) = self.fleet.any() else { return };
        let facts = daemon.host.facts().await;
        let survival = survival::assess(&facts, &Scenario::default());
        for volume in self.named().iter().filter(|_| survival.quorum.holds) {
            if survival.volumes.get(&volume.id).is_some_and(|verdict| verdict.fate == Fate::Readable) {
                volume.must_read(&Unreadable::default(), "during an outage").await;
            }
        }
    }

    /// The operator restores the cluster. Answers whether no data was lost.
    async fn recover(&mut self, has_spares: bool) -> bool {
        let mut operator = Operator::new(&self.fleet, Dice::new(self.story.dice.word()), self.volumes.clone());
        if !has_spares {
            self.story.note(|| "there is no spare hardware".to_owned());
            operator.follow_advice(Goal::GivenUp).await;
            if can_serve(&self.fleet) {
                self.check_claims(self.claims().await, "without spare hardware").await;
            }
            self.story.note(|| "spare hardware arrives".to_owned());
        }
        operator.follow_advice(Goal::Salvaged).await;
        if self.named().len() < self.volumes.len() {
            operator.follow_advice(Goal::Restored).await;
        }
        let has_survived = self.check_outcome().await;
        operator.follow_advice(Goal::Healthy).await;
        has_survived
    }

    /// Holds status to its word across a restart of all daemons. Answers whether no data was lost.
    async fn check_outcome(&mut self) -> bool {
        let claims = self.claims().await;
        claims.iter().for_each(|claim| claim.volume.judge_loss(claim.is_lost));
        // A lost volume that blocked a move is already deleted.
        let has_survived = claims.len() == self.volumes.len() && !claims.iter().any(|claim| claim.is_lost);
        self.story.note(|| "all daemons are restarted".to_owned());
        let machines = self.fleet.machines();
        if self.fleet.canary == Canary::ShardsAreVolatile {
            for machine in &machines {
                drop_shards(machine).await;
            }
        }
        machines.iter().for_each(|machine| machine.kill(&self.fleet.executor));
        for machine in &machines {
            self.fleet.start(machine).await;
        }
        self.check_claims(claims, "after a restart").await;
        has_survived
    }

    async fn claims(&self) -> Vec<Claim> {
        let (status, mut claims) = (self.fleet.status().await, Vec::new());
        for volume in self.named() {
            let is_lost = status.volumes.iter().any(|one| one.name == volume.name && one.redundancy == "lost");
            let unreadable = if is_lost { self.unreadable(&volume).await } else { Some(Unreadable::default()) };
            claims.push(Claim { volume, is_lost, unreadable });
        }
        claims
    }

    async fn check_claims(&self, claims: Vec<Claim>, when: &str) {
        for Claim { volume, unreadable, .. } in claims {
            match unreadable {
                Some(unreadable) => volume.must_read(&unreadable, when).await,
                None => volume.try_to_read().await,
            }
        }
    }

    /// What `xsan volume lost --read` names. `None`: the volume cannot be opened, so nothing is reported as readable.
    async fn unreadable(&self, volume: &Tracked) -> Option<Unreadable> {
        let (host, mut lost) = (self.fleet.any()?.host, Unreadable::default());
        while lost.end < workload::VOLUME_BYTES {
            lost.append(host.serving().unreadable(&volume.name, lost.end).await.ok()?);
        }
        Some(lost)
    }
}

/// Whether enough disks are left to seal a segment of every pool.
fn can_serve(fleet: &Fleet) -> bool {
    let (view, machines) = (fleet.view(), fleet.machines());
    let disks = |pool| machines.iter().filter(|it| it.has_disk() && view.is_eligible(pool, it.device())).count();
    view.pools.values().all(|pool| disks(pool.id) >= pool.scheme.k())
}

/// What the cluster reports about a volume.
struct Claim {
    volume: Arc<Tracked>,
    is_lost: bool,
    /// See [`Beyond::unreadable`].
    unreadable: Option<Unreadable>,
}

/// Frees the sealed shards of a host without telling their owners.
async fn drop_shards(machine: &Machine) {
    let segments = machine.storage.shards().into_keys().map(|shard| shard.segment).collect();
    let daemon = machine.daemon().expect("all hosts are running");
    daemon.host.node().delete_segments(segments).await.expect("a disk that works");
}
