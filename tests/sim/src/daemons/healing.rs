//! Hosts and disks are lost for long, and the pool heals. Status is taken at its word: when it says that the pool
//! survives another loss, there is one.

use super::fleet::Fleet;
use super::idle::Idle;
use super::machine::Machine;
use super::story::Story;
use crate::canary::Canary;
use futures::future::join_all;
use raft_meta::Command;
use std::sync::Arc;
use std::time::Duration;
use xsan_api::ClusterStatus;
use xsan_host::Host;
use xsan_placement::DeviceState;
use xsan_types::DeviceId;

/// Each has several segments.
const IDLE_VOLUMES: u64 = 3;
const IDLE_BYTES: u64 = 4 << 20;
/// These are written just before disks are lost. Each has less than a segment, so its rows are open.
const FRESH_VOLUMES: u64 = 5;
const FRESH_BYTES: u64 = 768 << 10;
const REBUILD_AFTER_SECONDS: u32 = 5;
/// With so many, the pool fits on two less.
const HOSTS_TO_SPARE_TWO: usize = 5;
/// An idle volume whose turn has failed waits for minutes.
const HEALED_WITHIN: Duration = Duration::from_secs(300);
/// Then all is sealed and cleaned that guests wrote.
const QUIET_AFTER: Duration = Duration::from_secs(15);
const PROBED_WITHIN: Duration = Duration::from_secs(2);
const LOOK_EVERY: Duration = Duration::from_millis(500);

pub(super) struct Healing {
    story: Story,
    fleet: Arc<Fleet>,
    idle: Vec<Idle>,
}

impl Healing {
    pub(super) async fn begin(story: Story) -> Self {
        let fleet = Arc::clone(&story.fleet);
        let mut healing = Self { story, fleet: Arc::clone(&fleet), idle: Vec::new() };
        let pool = fleet.view().pool_named("pool").expect("it was made").id;
        fleet.command(Command::SetRebuildAfter { pool, seconds: REBUILD_AFTER_SECONDS }).await;
        for number in 0..IDLE_VOLUMES {
            let host = healing.host();
            let idle = Idle::written(&fleet, &host, format!("idle{number}"), IDLE_BYTES).await;
            host.serving().release(idle.id, true).await;
            healing.idle.push(idle);
        }
        healing.all_is_well("before anything is lost").await;
        healing
    }

    pub(super) async fn tell(&mut self, losses: u64) {
        for _ in 0..losses {
            let what = match self.story.dice.below(5) {
                0 => self.host_is_lost().await,
                1 => self.host_returns_during_its_rebuild().await,
                2 => self.host_is_drained().await,
                3 => self.host_is_lost_while_another_is_drained().await,
                _ => self.disk_dies_in_a_quiet_pool().await,
            };
            self.all_is_well(what).await;
        }
        self.too_many_disks_are_lost().await;
    }

    async fn host_is_lost(&mut self) -> &'static str {
        let lost = self.story.machine();
        self.lose(&lost).await;
        if self.story.dice.chance(500) {
            self.some_daemon_is_killed().await;
        }
        self.survives_another_loss(&[&lost]).await;
        self.fleet.start(&lost).await;
        "after a host was rebuilt and came back"
    }

    async fn host_returns_during_its_rebuild(&mut self) -> &'static str {
        let lost = self.story.machine();
        self.lose(&lost).await;
        self.fleet.env.sleep(self.story.some_time()).await;
        self.fleet.start(&lost).await;
        self.survives_another_loss(&[]).await;
        "after a host came back during its rebuild"
    }

    async fn host_is_drained(&mut self) -> &'static str {
        let drained = self.story.machine();
        self.set_device(&drained, DeviceState::Out).await;
        self.some_daemon_is_killed().await;
        self.is_emptied(&drained).await;
        self.kill_disk(&drained).await;
        self.survives_another_loss(&[&drained]).await;
        self.revive_disk(&drained).await;
        self.set_device(&drained, DeviceState::In).await;
        "after a host was drained"
    }

    /// A running move gets a new plan (docs/design/placement.md#moves).
    async fn host_is_lost_while_another_is_drained(&mut self) -> &'static str {
        let [drained, lost] = self.two_to_spare().await;
        self.set_device(&drained, DeviceState::Out).await;
        // The move is planned after two seconds.
        self.fleet.env.sleep(Duration::from_millis(self.story.dice.between(1_500, 3_500))).await;
        self.lose(&lost).await;
        self.is_emptied(&drained).await;
        self.kill_disk(&drained).await;
        self.survives_another_loss(&[&drained, &lost]).await;
        self.fleet.start(&lost).await;
        self.revive_disk(&drained).await;
        self.set_device(&drained, DeviceState::In).await;
        "after a host was lost while another was drained"
    }

    /// No write meets it (docs/design/disks.md#detection).
    pub(super) async fn disk_dies_in_a_quiet_pool(&mut self) -> &'static str {
        let machine = self.story.machine();
        self.stop_guests().await;
        self.kill_disk(&machine).await;
        self.fleet.seats().iter().for_each(|seat| seat.boot(&self.fleet, seat.home()));
        self.survives_another_loss(&[&machine]).await;
        self.revive_disk(&machine).await;
        "after a disk died"
    }

    /// A failed disk can neither finish nor delete its open rows. They must not block the move.
    pub(super) async fn failed_disk_is_drained(&mut self) {
        let machine = self.story.machine();
        self.write_fresh_volumes().await;
        self.kill_disk(&machine).await;
        self.set_device(&machine, DeviceState::Out).await;
        self.is_emptied(&machine).await;
        self.survives_another_loss(&[&machine]).await;
    }

    /// What is lost holds up nothing else, and is named exactly (docs/design/placement.md#rebuild, docs/design/writes.md#lost-rows).
    pub(super) async fn too_many_disks_are_lost(&mut self) {
        let lost = self.two_to_spare().await;
        self.stop_guests().await;
        self.lose_disks(&lost).await;
        self.give_up(lost.map(|machine| machine.device())).await;
        let is_known =
            |status: &ClusterStatus| status.volumes.iter().all(|one| ["whole", "lost"].contains(&&*one.redundancy));
        let status = self.until("volumes are neither whole nor lost", is_known).await;
        // A cache can still have lost blocks, or their tags.
        let reader = self.running();
        reader.kill(&self.fleet.executor);
        self.fleet.start(&reader).await;
        let (host, asked) = (reader.daemon().expect("it runs").host, self.host());
        // Those with open rows first: a canary is to fail by them.
        for idle in self.idle.iter().rev() {
            let is_intact = status.volumes.iter().any(|one| one.name == idle.name && one.redundancy == "whole");
            let checked = if is_intact { idle.check(&host).await } else { idle.check_lost(&host, &asked).await };
            if let Err(why) = checked {
                self.fleet
                    .executor
                    .fail(format!("{} after too many losses (called whole: {is_intact}): {why}", idle.name));
            }
        }
    }

    /// Until the map has forgotten them.
    async fn give_up(&self, devices: [DeviceId; 2]) {
        if self.fleet.canary == Canary::GivenUpIsOffline {
            self.fleet.command(Command::AutoOut { devices: devices.into(), epoch: self.fleet.view().epoch }).await;
        } else {
            for device in devices {
                self.fleet.command(Command::LoseDevice { device }).await;
            }
        }
        let are_forgotten = |_: &_| !devices.iter().any(|device| self.fleet.view().is_placed(*device));
        self.until("disks that were given up are still waited for", are_forgotten).await;
    }

    async fn write_fresh_volumes(&mut self) {
        let hosts: Vec<_> = (0..FRESH_VOLUMES).map(|number| (format!("fresh{number}"), self.host())).collect();
        let fresh = hosts.iter().map(|(name, host)| Idle::written(&self.fleet, host, name.clone(), FRESH_BYTES));
        self.idle.extend(join_all(fresh).await);
    }

    /// Both at once, in the middle of writes. Their daemons start without them.
    async fn lose_disks(&mut self, machines: &[Arc<Machine>]) {
        self.write_fresh_volumes().await;
        for machine in machines {
            self.story.note(|| format!("the disk of {} is lost for good", machine.name()));
            machine.kill(&self.fleet.executor);
        }
        for machine in machines {
            machine.lose_disk();
            self.fleet.start(machine).await;
        }
        self.fleet.env.sleep(QUIET_AFTER).await;
    }

    /// Until its rebuild begins.
    async fn lose(&mut self, machine: &Machine) {
        self.story.note(|| format!("{} is lost", machine.name()));
        self.story.power_off(machine).await;
        self.until("no rebuild begins", |_| self.fleet.view().auto_out.contains(&machine.device())).await;
    }

    /// The disk of a host other than those that are `gone` dies as soon as status allows it.
    async fn survives_another_loss(&mut self, gone: &[&Machine]) {
        self.until("the pool does not heal", |status| status.pools[0].survives == Some(1)).await;
        let mut others = self.fleet.machines();
        others.retain(|other| gone.iter().all(|gone| gone.number != other.number));
        let other = &others[self.story.dice.below(others.len() as u64) as usize];
        self.kill_disk(other).await;
        let host = self.host();
        for idle in &self.idle {
            if let Err(why) = idle.check(&host).await {
                self.fleet.executor.fail(format!("{} does not survive a loss that status allowed: {why}", idle.name));
            }
        }
        self.story.all_go_on("after a loss that status allowed").await;
        self.revive_disk(other).await;
    }

    async fn kill_disk(&self, machine: &Machine) {
        self.story.note(|| format!("the disk of {} dies", machine.name()));
        machine.storage.set_dead(true);
        self.fleet.env.sleep(PROBED_WITHIN).await;
        let reported = machine.daemon().expect("it runs").host.report().await;
        if !reported.devices.iter().any(|device| device.failed) {
            self.fleet.executor.fail(format!("the dead disk of {} is taken for well", machine.name()));
        }
    }

    async fn revive_disk(&mut self, machine: &Machine) {
        self.story.note(|| format!("the disk of {} is back", machine.name()));
        machine.power_off(&self.fleet.executor, &mut self.story.dice);
        machine.storage.set_dead(false);
        self.fleet.start(machine).await;
        self.story.all_go_on("after a disk came back").await;
    }

    async fn some_daemon_is_killed(&mut self) {
        self.fleet.env.sleep(Duration::from_millis(self.story.dice.below(8_000))).await;
        let machine = self.running();
        self.story.note(|| format!("the daemon of {} is killed meanwhile", machine.name()));
        machine.kill(&self.fleet.executor);
        self.fleet.start(&machine).await;
    }

    async fn set_device(&self, machine: &Machine, state: DeviceState) {
        self.story.note(|| format!("the disk of {} is to be {state:?}", machine.name()));
        self.fleet.command(Command::SetDeviceState { device: machine.device(), state }).await;
    }

    async fn is_emptied(&self, machine: &Machine) {
        self.until("a drain does not end", |_| !self.fleet.view().is_in_use(machine.device())).await;
    }

    async fn stop_guests(&self) {
        for seat in self.fleet.seats() {
            seat.pause().await;
        }
        self.fleet.env.sleep(QUIET_AFTER).await;
    }

    async fn two_to_spare(&mut self) -> [Arc<Machine>; 2] {
        while self.fleet.machines().len() < HOSTS_TO_SPARE_TWO {
            let what = self.story.host_joins().await;
            self.all_is_well(what).await;
        }
        let one = self.story.machine();
        [self.story.other_than(&one), one]
    }

    fn running(&mut self) -> Arc<Machine> {
        std::iter::repeat_with(|| self.story.machine()).find(|machine| machine.daemon().is_some()).expect("endless")
    }

    fn host(&mut self) -> Arc<Host> {
        self.running().daemon().expect("it runs").host
    }

    async fn all_is_well(&mut self, when: &str) {
        self.story.all_go_on(when).await;
        let has_share = |machine: &Arc<Machine>| self.fleet.view().is_placed(machine.device());
        let is_well = |status: &ClusterStatus| {
            status.health == "ok" && status.moves.is_empty() && self.fleet.machines().iter().all(has_share)
        };
        self.until(&format!("not all is well {when}"), is_well).await;
        self.story.all_is_whole(when).await;
    }

    /// The first status of which that holds. If there is none in time the run fails, and says `otherwise`.
    async fn until(&self, otherwise: &str, holds: impl Fn(&ClusterStatus) -> bool) -> ClusterStatus {
        let began = self.fleet.env.now();
        loop {
            let status = self.fleet.status().await;
            if holds(&status) {
                return status;
            }
            if self.fleet.env.now().since(began) > HEALED_WITHIN {
                self.fleet.executor.fail(format!("{otherwise} within {HEALED_WITHIN:?}: {:?}", status.reasons));
            }
            self.fleet.env.sleep(LOOK_EVERY).await;
        }
    }
}
