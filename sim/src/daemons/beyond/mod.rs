//! More fails at once than the pool tolerates: daemons, power, metadata replicas, system disks, data disks and links. An
//! operator then does what health advises. What must hold:
//! - A read returns the flushed data or an error. Only a volume that is marked suspect may return older data.
//! - What is reported as readable is readable, also after a restart.
//! - A volume loses data only if two data disks were destroyed, and a command has named it and asked for consent.

mod advice;
mod operator;
mod recovery;
mod salvage;
mod workload;

use super::fleet::Fleet;
use super::machine::Machine;
use super::story::Story;
use crate::canary::Canary;
use operator::Operator;
use std::sync::Arc;
use std::time::Duration;
use workload::Tracked;
use xsan_api::{Fate, Unreadable};
use xsan_control::survival;
use xsan_control::survival::Scenario;
use xsan_host::Cluster;
use xsan_wire::node::NodeApi;

const VOLUMES: u64 = 4;
/// The hosts that the pool needs.
const HOSTS_MIN: usize = 3;
/// With more, no metadata may be left.
const DESTROYED_MAX: usize = 2;
/// Failed hosts are marked down by then, and requests that waited for them have ended.
const SETTLES_IN: Duration = Duration::from_secs(15);

/// What happens to a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Blow {
    Killed,
    PowerLoss,
    ReplicaDamaged,
    SystemDiskLost,
    /// It loses power, and its data disk does not come back.
    DataDiskLost,
    /// Every request to its data disk fails from now on. Its daemon keeps running.
    DataDiskFails,
    /// All its disks are lost.
    Destroyed,
}

impl Blow {
    fn destroys_data(self) -> bool {
        matches!(self, Self::DataDiskLost | Self::DataDiskFails | Self::Destroyed)
    }
}

pub(super) struct Beyond {
    story: Story,
    fleet: Arc<Fleet>,
    volumes: Vec<Arc<Tracked>>,
}

impl Beyond {
    pub(super) async fn begin(story: Story) -> Self {
        let (fleet, mut volumes) = (Arc::clone(&story.fleet), Vec::new());
        for number in 0..VOLUMES {
            volumes.push(Tracked::filled(&fleet, format!("vm{number}")).await);
        }
        Self { story, fleet, volumes }
    }

    /// Ends early when data is lost.
    pub(super) async fn tell(&mut self, disasters: u64) {
        for _ in 0..disasters {
            let mut guests = Vec::new();
            for volume in self.volumes.iter().filter(|_| self.story.dice.chance(700)) {
                guests.push(self.fleet.env.spawn("guest", Arc::clone(volume).run_guest()));
            }
            self.pause(3_000).await;
            let has_broken_link = self.strike().await;
            self.pause(8_000).await;
            guests.into_iter().for_each(|guest| guest.abort());
            if !has_broken_link && self.story.dice.chance(400) {
                self.check_outage().await;
            }
            Operator::new(&mut self.story, &self.volumes).follow_advice().await;
            if !self.check_outcome().await {
                return;
            }
        }
    }

    async fn pause(&mut self, millis_max: u64) {
        self.fleet.env.sleep(Duration::from_millis(self.story.dice.below(millis_max))).await;
    }

    /// Hosts fail, at once or while guests go on with the rest. Answers whether a link is broken too.
    async fn strike(&mut self) -> bool {
        let has_broken_link = self.story.dice.chance(300);
        if has_broken_link {
            self.story.break_some_link();
        }
        let (at_once, hit) = (self.story.dice.chance(500), self.story.dice.between(400, 1_100));
        let (mut machines, mut destroyed) = (self.fleet.machines(), 0);
        // Health offers to drain or remove a host only if the others are mostly intact.
        let hit = if machines.len() > HOSTS_MIN && self.story.dice.chance(500) { hit / 2 } else { hit };
        while !machines.is_empty() {
            let machine = machines.swap_remove(self.story.dice.below(machines.len() as u64) as usize);
            let must_destroy = self.fleet.canary.needs_loss() && destroyed < DESTROYED_MAX;
            if !self.story.dice.chance(hit) && !must_destroy {
                continue;
            }
            let blow = match self.story.dice.below(10) {
                _ if must_destroy => Blow::DataDiskLost,
                0 => Blow::Killed,
                1 => Blow::PowerLoss,
                2 => Blow::ReplicaDamaged,
                3 | 4 if destroyed < DESTROYED_MAX => Blow::Destroyed,
                5 if destroyed < DESTROYED_MAX => Blow::DataDiskLost,
                6 if destroyed < DESTROYED_MAX => Blow::DataDiskFails,
                _ => Blow::SystemDiskLost,
            };
            destroyed += usize::from(blow.destroys_data());
            if destroyed > 1 {
                self.volumes.iter().for_each(|volume| volume.allow_loss());
            }
            self.hit(&machine, blow).await;
            if !at_once {
                self.pause(6_000).await;
            }
        }
        has_broken_link
    }

    async fn hit(&mut self, machine: &Machine, blow: Blow) {
        self.story.note(|| format!("{}: {blow:?}", machine.name()));
        match blow {
            Blow::Killed => machine.kill(&self.fleet.executor),
            Blow::DataDiskFails => machine.storage.set_dead(true),
            _ => machine.power_off(&self.fleet.executor, &mut self.story.dice),
        }
        match blow {
            Blow::Killed | Blow::PowerLoss => {}
            Blow::ReplicaDamaged => machine.damage_replica(&mut self.story.dice).await,
            Blow::SystemDiskLost => machine.lose_system_disk(),
            Blow::DataDiskLost | Blow::DataDiskFails => machine.lose_disk(),
            Blow::Destroyed => {
                machine.lose_system_disk();
                machine.lose_disk();
            }
        }
    }

    /// What `xsan what-if` calls readable while hosts are down must be readable.
    async fn check_outage(&mut self) {
        self.fleet.env.sleep(SETTLES_IN).await;
        let Some(daemon) = self.fleet.any() else { return };
        let facts = daemon.host.facts().await;
        let survival = survival::assess(&facts, &Scenario::default());
        for volume in self.volumes.iter().filter(|_| survival.quorum.holds) {
            if survival.volumes.get(&volume.id).is_some_and(|verdict| verdict.fate == Fate::Readable) {
                volume.must_read(&Unreadable::default(), "during an outage").await;
            }
        }
    }

    /// Holds status to its word across a restart of all daemons. Answers whether no data was lost.
    async fn check_outcome(&mut self) -> bool {
        let status = self.fleet.status().await;
        let mut claims = Vec::new();
        for volume in &self.volumes {
            let is_lost = status.volumes.iter().any(|one| one.name == volume.name && one.redundancy == "lost");
            if is_lost {
                volume.judge_loss();
            }
            claims.push(if is_lost { self.unreadable(volume).await } else { Some(Unreadable::default()) });
        }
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
        for (volume, claim) in self.volumes.iter().zip(&claims) {
            if let Some(unreadable) = claim {
                volume.must_read(unreadable, "after a restart").await;
            }
        }
        if status.volumes.iter().any(|volume| volume.redundancy == "lost") {
            for volume in &self.volumes {
                volume.try_to_read().await;
            }
            return false;
        }
        self.volumes.iter().for_each(|volume| volume.has_survived());
        Operator::new(&mut self.story, &self.volumes).follow_advice().await;
        true
    }

    /// What `xsan volume lost --read` names. `None`: the volume cannot be opened, so nothing is reported as readable.
    async fn unreadable(&self, volume: &Tracked) -> Option<Unreadable> {
        let (host, mut lost) = (self.fleet.any()?.host, Unreadable::default());
        while lost.end < workload::VOLUME_BYTES {
            lost.append(host.unreadable(volume.name.clone(), lost.end).await.ok()?);
        }
        Some(lost)
    }
}

/// Frees the sealed shards of a host without telling their owners.
async fn drop_shards(machine: &Machine) {
    let segments = machine.storage.shards().into_keys().map(|shard| shard.segment).collect();
    let daemon = machine.daemon().expect("all hosts are running");
    daemon.host.node().delete_segments(segments).await.expect("a disk that works");
}
