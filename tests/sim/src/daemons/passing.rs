//! Data disks and system disks that fail for a while (docs/design/disks.md#reopening). No daemon is restarted after a fault
//! has ended.

use super::LIMITS;
use super::chassis::{Bay, SystemFault};
use super::fleet::{Fleet, Layout, POOL};
use super::idle::Idle;
use super::machine::{Machine, Role};
use super::story::Story;
use crate::executor::{Dice, Executor};
use crate::run::{Failure, Options, Report, run_one};
use raft_meta::Command;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_api::{ClusterStatus, HealthCode, Problem, Severity};
use xsan_env::memory::{Keep, Operation};
use xsan_storage::devices::DeviceSettings;
use xsan_types::DeviceId;

/// It includes the back-off before the third reopening.
const HEALTHY_WITHIN: Duration = Duration::from_secs(400);
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Every fault lasts for a probe. No host can notice a cache that is lost between two of them without an error.
const FAULT_MIN: Duration = Duration::from_secs(1);
/// After so many reopenings, the back-off is longer than a run.
const REOPENINGS_MAX: u32 = 3;
/// A device without a back-off would have been reopened by then.
const REOPENED_WITHIN: Duration = Duration::from_secs(20);
const SYSTEM_ERRORS: [SystemFault; 3] = [SystemFault::Full, SystemFault::WritesFail, SystemFault::AllFails];
const FAULTS_PER_ROUND: u64 = 2;
const SEATS_MAX: usize = 5;
const IDLE_BYTES: u64 = 2 << 20;
const FULL_PERCENT: u64 = 70;

/// Runs this scenario with any seed.
///
/// # Errors
/// As [`super::simulate_daemons`].
pub fn simulate_passing_faults(seed: u64, options: Options) -> Result<Report, Box<Failure>> {
    run_one(seed, options.print, LIMITS, |executor| async move { run(&executor, seed, options.faults).await })
}

async fn run(executor: &Executor, seed: u64, faults: u64) -> Report {
    let mut dice = Dice::new(seed);
    let plain = Layout { roles: &[Role::Host; 4], disks_per_host: 1, has_small_disks: false };
    let layout = match dice.below(8) {
        0 => Layout { has_small_disks: true, ..plain },
        1 | 2 => Layout { roles: &[Role::Host, Role::Host, Role::Witness], ..plain },
        3 | 4 => Layout { roles: &[Role::Host; 3], disks_per_host: 2, ..plain },
        5 => Layout { roles: &[Role::Host; 3], ..plain },
        _ => plain,
    };
    let fleet = Fleet::with_chassis(executor, &mut dice, layout).await;
    tell(Story::new(&fleet, dice), layout, faults).await;
    fleet.report()
}

pub(super) async fn tell(mut story: Story, layout: Layout, faults: u64) {
    let fleet = Arc::clone(&story.fleet);
    let executor = &fleet.executor;
    if story.dice.chance(300) {
        executor.note(|| "rebuilds begin after 5 s".to_owned());
        let pool = fleet.view().pool_named(POOL).expect("it was made").id;
        fleet.command(Command::SetRebuildAfter { pool, seconds: 5 }).await;
    }
    let mut passing = Passing { story, fleet: Arc::clone(&fleet), faults: BTreeMap::new() };
    passing.recovers().await;
    let idle = passing.write_idle_volume(layout).await;
    for _ in 0..faults.div_ceil(FAULTS_PER_ROUND) {
        passing.round().await;
    }
    if layout.disks_per_host > 1 {
        passing.disk_is_removed_while_the_settings_are_unwritable().await;
    }
    passing.story.verify_all_volumes().await;
    if let Err(why) = idle.check(&fleet.any().expect("all run").host).await {
        executor.fail(format!("{} after the faults: {why}", idle.name));
    }
}

/// Whether health is `ok`, apart from warnings that are true of these clusters.
pub(super) fn is_healthy(status: &ClusterStatus) -> bool {
    // Failed reads are counted for a day, and the disks are much smaller than real ones.
    let lasting = [HealthCode::DEVICE_ERRORS, HealthCode::WITNESS_INSUFFICIENT, HealthCode::REBUILD_SPACE_LOW];
    let is_harmless = |it: &Problem| it.severity < Severity::Warning || lasting.contains(&it.code);
    status.problems.iter().all(is_harmless) && status.moves.is_empty()
}

/// The problems and their advice, for the report of a failed run.
pub(super) fn describe(status: &ClusterStatus) -> String {
    status.problems.iter().map(|it| format!("\n  {}: {}; advice: {}", it.code, it.message, it.advice)).collect()
}

impl Story {
    pub(super) async fn pause_guests(&self) {
        futures::future::join_all(self.fleet.seats().iter().map(|seat| seat.pause())).await;
    }

    /// Every guest reads its entire volume, on any host.
    pub(super) async fn verify_all_volumes(&mut self) {
        for seat in self.fleet.seats() {
            let home = self.host();
            seat.verify_at(&self.fleet, home).await;
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Disk,
    Index,
}

struct Passing {
    story: Story,
    fleet: Arc<Fleet>,
    /// How often each part has failed.
    faults: BTreeMap<(DeviceId, Part), u32>,
}

impl Passing {
    async fn write_idle_volume(&self, layout: Layout) -> Idle {
        let usable = self.fleet.status().await.pools[0].space.usable_bytes.expect("all hosts respond");
        let bytes = if layout.has_small_disks { (usable * FULL_PERCENT / 100) >> 20 << 20 } else { IDLE_BYTES };
        let host = self.fleet.any().expect("all run").host;
        let idle = Idle::written(&self.fleet, &host, "idle".into(), bytes).await;
        host.serving().release(idle.id, true).await;
        idle
    }

    async fn round(&mut self) {
        if self.story.dice.chance(300) && self.fleet.seats().len() < SEATS_MAX {
            let (seat, home) = (self.story.seat(), self.story.host());
            // A volume with a source has no snapshots.
            if xsan_cluster::sources::job_of(&self.fleet.view(), seat.volume.id).is_none() {
                self.fleet.seat_clone(&seat, home).await;
            }
        }
        self.fleet.env.sleep(self.story.some_time()).await;
        let machine = self.story.machine();
        let bays = &machine.chassis().bays;
        let bay = &bays[self.story.dice.below(bays.len() as u64) as usize];
        match self.story.dice.below(24) {
            0 if !self.faults.contains_key(&(bay.device(), Part::Disk)) => self.disk_keeps_failing(&machine, bay).await,
            0..3 => self.idle_disk_loses_its_cache(&machine, bay).await,
            3..10 => self.system_disk_fails(&machine, &SYSTEM_ERRORS).await,
            10..12 => self.system_disk_fails(&machine, &[SystemFault::Hangs]).await,
            _ => self.data_disk_fails(&machine, bay).await,
        }
        self.recovers().await;
    }

    /// Counts a fault. Returns whether the device may stay failed until the operator adds it.
    fn count(&mut self, bay: &Bay, part: Part) -> bool {
        let count = self.faults.entry((bay.device(), part)).or_default();
        *count += 1;
        *count > REOPENINGS_MAX
    }

    async fn data_disk_fails(&mut self, machine: &Machine, bay: &Bay) {
        let (dice, path) = (&mut self.story.dice, bay.path());
        let operations = [Operation::Read, Operation::Write, Operation::Flush, Operation::Any];
        let operation = operations.get(dice.below(5) as usize).copied();
        let cache_loss = [None, Some(Keep::Nothing), Some(Keep::Seed(dice.word()))][dice.below(3) as usize];
        let cache_loss = cache_loss.filter(|_| operation != Some(Operation::Read));
        match operation {
            Some(operation) => bay.fail(operation, cache_loss),
            None if dice.chance(300) => bay.detach(format!("{}x", path.display()).into(), cache_loss),
            None => bay.detach(path.clone(), cache_loss),
        }
        let detached = format!("is detached, and will return as {}", bay.path().display());
        let what = operation.map_or(detached, |operation| format!("fails ({operation:?})"));
        self.story.note(|| format!("{} {what}; loss of its cache: {cache_loss:?}", path.display()));
        self.meanwhile(machine, true, || bay.repair()).await;
        if self.count(bay, Part::Disk) {
            self.add(machine, bay).await;
        }
    }

    async fn system_disk_fails(&mut self, machine: &Machine, faults: &[SystemFault]) {
        let (fault, chassis) = (faults[self.story.dice.below(faults.len() as u64) as usize], machine.chassis());
        self.story.note(|| format!("the system disk of {}: {fault:?}", machine.name()));
        chassis.system_disk.set_fault(Some(fault));
        self.meanwhile(machine, false, || chassis.system_disk.set_fault(None)).await;
        for bay in &chassis.bays {
            if self.count(bay, Part::Index) {
                self.add(machine, bay).await;
            }
        }
    }

    /// Lets a fault of `machine` last, with another event, and then `end`s it. A daemon cannot start without its system disk.
    async fn meanwhile(&mut self, machine: &Machine, can_start: bool, end: impl FnOnce()) {
        let Fleet { env, executor, .. } = &*self.fleet;
        env.sleep(self.story.some_time()).await;
        let other = self.story.other_than(machine);
        match self.story.dice.below(6) {
            0 => {
                self.story.note(|| format!("the daemon of {} is killed meanwhile", other.name()));
                other.kill(executor);
            }
            1 if can_start => {
                self.story.note(|| format!("the daemon of {} is killed and started meanwhile", machine.name()));
                machine.kill(executor);
                self.fleet.start(machine).await;
            }
            2 => drop(env.timeout(REOPENED_WITHIN, self.story.volume_is_moved()).await),
            3 => self.story.all_go_on("while a disk fails").await,
            _ => {}
        }
        env.sleep(FAULT_MIN + self.story.some_time()).await;
        self.story.note(|| "the fault ends".to_owned());
        end();
        if other.daemon().is_none() {
            env.sleep(self.story.some_time()).await;
            self.fleet.start(&other).await;
        }
    }

    /// No guest writes meanwhile, so only the probe or a new stamp meets the fault.
    async fn idle_disk_loses_its_cache(&mut self, machine: &Machine, bay: &Bay) {
        let (host, is_stamped) = (machine.daemon().expect("it runs").host, self.story.dice.chance(500));
        let incarnation = || host.node().incarnation_of(bay.device());
        self.story.pause_guests().await;
        self.story.note(|| format!("{} loses its cache; during a stamp: {is_stamped}", bay.path().display()));
        let before = incarnation();
        bay.fail(if is_stamped { Operation::Flush } else { Operation::Any }, Some(Keep::Nothing));
        if is_stamped {
            host.node().advance_stamp(bay.device()).await.expect_err("flushes fail");
        }
        self.fleet.env.sleep(FAULT_MIN).await;
        bay.repair();
        if self.count(bay, Part::Disk) {
            self.add(machine, bay).await;
        }
        self.story.wait_for(HEALTHY_WITHIN, "the disk is reopened", || async { incarnation() != before }).await;
        self.story.verify_all_volumes().await;
    }

    async fn disk_keeps_failing(&mut self, machine: &Machine, bay: &Bay) {
        let host = machine.daemon().expect("it runs").host;
        loop {
            self.story.note(|| format!("{} fails one write", bay.path().display()));
            bay.fail(Operation::Write, None);
            host.node().advance_stamp(bay.device()).await.expect_err("writes fail");
            bay.repair();
            if self.count(bay, Part::Disk) {
                break;
            }
            self.recovers().await;
        }
        self.fleet.env.sleep(REOPENED_WITHIN).await;
        assert!(host.node().passing_fault(bay.device()).is_some(), "a disk that keeps failing has no back-off");
        self.add(machine, bay).await;
    }

    async fn disk_is_removed_while_the_settings_are_unwritable(&mut self) {
        let machine = self.story.machine();
        let (chassis, device) = (machine.chassis(), machine.chassis().bays[1].device());
        self.fleet.command(Command::SetDeviceState { device, state: xsan_placement::DeviceState::Out }).await;
        self.story.wait_for(HEALTHY_WITHIN, "a drain ends", || async { !self.fleet.view().is_in_use(device) }).await;
        chassis.settings_disk.set_fault(Some(SystemFault::Full));
        self.fleet.request(&format!("DELETE /v1/devices/{device}"), json!({})).await;
        self.fleet.env.sleep(FAULT_MIN).await;
        chassis.settings_disk.set_fault(None);
        let is_forgotten = || async { chassis.paths().is_ok_and(|paths| paths.len() == 1) };
        self.story.wait_for(REOPENED_WITHIN, "a removed disk leaves the settings", is_forgotten).await;
    }

    /// `xsan device add PATH`. It is refused if the device has not failed.
    async fn add(&self, machine: &Machine, bay: &Bay) {
        self.fleet.env.sleep(REOPENED_WITHIN).await;
        let daemon = machine.daemon().expect("it runs");
        let added = daemon.call::<Value>("POST /v1/devices", &json!({"path": bay.path()})).await;
        self.story.note(|| format!("{} is added: {added:?}", bay.path().display()));
    }

    async fn recovers(&mut self) {
        self.story.all_go_on("after a fault has passed").await;
        let deadline = self.fleet.env.now().after(HEALTHY_WITHIN);
        loop {
            let status = self.fleet.status().await;
            assert!(status.volumes.iter().all(|it| it.redundancy != "lost"), "a false loss:{}", describe(&status));
            if is_healthy(&status) && status.devices().all(|(_, device)| device.state == "in") {
                return self.story.all_is_whole("after a fault has passed").await;
            }
            assert!(self.fleet.env.now() < deadline, "the cluster does not recover:{}", describe(&status));
            self.fleet.env.sleep(LOOK_EVERY).await;
        }
    }
}
