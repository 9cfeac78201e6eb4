//! Hosts and witnesses that are restored from an image (docs/design/history.md). One machine is restored at a time, so no
//! acknowledged write and no volume may be lost.

use super::LIMITS;
use super::beyond::advice::{argument_of, suggests};
use super::beyond::recovery::recover_keeping;
use super::fleet::{Fleet, Layout};
use super::machine::{Machine, Role, SystemImage};
use super::passing::{describe, is_healthy};
use super::story::Story;
use crate::disk::StorageImage;
use crate::executor::{Dice, Executor};
use crate::run::{Failure, Options, Report, run_one};
use raft_meta::Consensus;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use xsan_api::{ClusterStatus, HealthCode, Problem};

const CLUSTERS: [&[Role]; 4] =
    [&[Role::Host; 2], &[Role::Host, Role::Host, Role::Witness], &[Role::Host; 3], &[Role::Host; 5]];
/// In seeds with this bit, voters can prove their continuity.
const EXACT_CLOCKS_BIT: u64 = 8;
const FAULTS_PER_RESTORE: u64 = 6;
/// The metadata has a newer stamp of each written disk by then.
const STAMPED_WITHIN: Duration = Duration::from_secs(25);
const HEALTHY_WITHIN: Duration = Duration::from_secs(400);
const TRIED_FOR: Duration = Duration::from_secs(20);
const LOOK_EVERY: Duration = Duration::from_secs(3);

/// Restores one machine for every six faults.
///
/// # Errors
/// As [`super::simulate_daemons`].
pub fn simulate_images(seed: u64, options: Options) -> Result<Report, Box<Failure>> {
    run_one(seed, options.print, LIMITS, |executor| async move { run(&executor, seed, options.faults).await })
}

async fn run(executor: &Executor, seed: u64, faults: u64) -> Report {
    let (mut dice, roles) = (Dice::new(seed), CLUSTERS[seed as usize % CLUSTERS.len()]);
    if seed & EXACT_CLOCKS_BIT != 0 {
        executor.synchronize_clocks();
    }
    let layout = Layout { roles, disks_per_host: 1, has_small_disks: false };
    let fleet = Fleet::with_chassis(executor, &mut dice, layout).await;
    let mut restores = Restores { story: Story::new(&fleet, dice), fleet: Arc::clone(&fleet), newer_history: None };
    restores.follow_advice().await;
    for _ in 0..faults.div_ceil(FAULTS_PER_RESTORE) {
        restores.round().await;
        restores.resume_with_memory().await;
    }
    fleet.report()
}

struct Image {
    system: SystemImage,
    storage: StorageImage,
}

struct Restores {
    story: Story,
    fleet: Arc<Fleet>,
    /// A node that has it, if the quorum may have gone back in time.
    newer_history: Option<String>,
}

impl Restores {
    async fn round(&mut self) {
        let (fleet, machine) = (Arc::clone(&self.fleet), self.story.machine());
        // All that a divergence needs rarely happens together by chance.
        let is_worst = self.story.dice.chance(300);
        let image = self.take_image(&machine).await;
        let mut current = fleet.machines();
        current.retain(|other| other.number != machine.number);
        let behind =
            (current.len() > 1 && (is_worst || self.story.dice.chance(400))).then(|| self.take_any(&mut current));
        self.restart_repeatedly(&machine).await;
        self.continue_without(behind.as_deref()).await;

        let is_cold = is_worst || self.story.dice.chance(400);
        let is_outvoted = behind.is_none() && (current.len() > 1 || machine.number > 1);
        // Two hosts without a witness need each other.
        let guests_run = !is_cold && is_outvoted && current.len() > 1;
        if !guests_run {
            self.story.pause_guests().await;
        }
        for other in current.iter().filter(|_| is_cold) {
            self.story.note(|| format!("the daemon of {} is killed", other.name()));
            other.kill(&fleet.executor);
        }
        let with_data = is_worst || self.story.dice.chance(500);
        self.restore(&machine, &image, with_data).await;
        if guests_run {
            fleet.env.sleep(self.story.some_time()).await;
            fleet.start(&machine).await;
        } else {
            self.start_in_any_order(&current, with_data, is_worst).await;
        }
        self.newer_history = (!is_outvoted).then(|| current[0].name());
        self.follow_advice().await;
        self.newer_history = None;
        self.story.verify_all_volumes().await;
        self.story.all_is_whole("after a restore").await;
        if current.len() > 1 || behind.is_some() {
            self.survives_without(&current[0]).await;
        }
    }

    /// Some hosts resume from images of their memory while another one is down. No host is really set back, because a process cannot
    /// be copied: but they cannot know that, so they must keep garbage unless a quorum without them vouches.
    async fn resume_with_memory(&mut self) {
        let (fleet, mut running) = (Arc::clone(&self.fleet), self.fleet.machines());
        let is_voter = |machine: &Machine| {
            let group = machine.daemon().expect("it runs").host.member().group.clone();
            group.status().borrow().configuration.voters.contains(&group.replica())
        };
        let (voters, dead) = (fleet.voters(), self.take_any(&mut running));
        if voters == 1 && is_voter(&dead) {
            return;
        }
        self.story.pause_guests().await;
        dead.kill(&fleet.executor);
        fleet.env.sleep(LOOK_EVERY + self.story.some_time()).await;
        let mut current = 0;
        for machine in &running {
            if self.story.dice.chance(600) {
                self.story.note(|| format!("{} resumes with its memory; {} is down", machine.name(), dead.name()));
                fleet.executor.advance_hardware_clock(machine.daemon().expect("it runs").owner, 3000);
            } else {
                current += usize::from(is_voter(machine));
            }
        }
        let group = self.story.other_than(&dead).daemon().expect("it runs").host.member().group.clone();
        let read = async { while group.read_barrier().await.is_err() {} };
        fleet.env.timeout(TRIED_FOR, read).await.expect("the voters continue");
        let keeps_garbage = group.may_be_outdated();
        assert!(keeps_garbage || current * 2 > voters, "garbage is freed although no quorum is known to be current");
        drop(group);
        fleet.start(&dead).await;
        self.follow_advice().await;
        self.story.verify_all_volumes().await;
    }

    fn take_any(&mut self, machines: &mut Vec<Arc<Machine>>) -> Arc<Machine> {
        machines.swap_remove(self.story.dice.below(machines.len() as u64) as usize)
    }

    /// Each start begins a new log on the disk, so the index in the image lacks more than the log can supply.
    async fn restart_repeatedly(&mut self, machine: &Machine) {
        for _ in 0..self.story.dice.below(4).saturating_sub(1) {
            self.fleet.env.sleep(LOOK_EVERY).await;
            self.story.note(|| format!("the daemon of {} is restarted", machine.name()));
            machine.close(&self.fleet.executor).await;
            self.fleet.start(machine).await;
            self.follow_advice().await;
        }
    }

    /// Guests write, and a volume is created.
    async fn continue_without(&mut self, behind: Option<&Machine>) {
        let fleet = Arc::clone(&self.fleet);
        if let Some(behind) = behind {
            self.story.note(|| format!("{} stays behind", behind.name()));
            behind.close(&fleet.executor).await;
            self.story.restart_guests_elsewhere(behind);
            self.story.all_go_on("while a host is offline").await;
        }
        fleet.seat_guest(fleet.seats().len() as u64).await;
        behind.inspect(|behind| self.story.restart_guests_elsewhere(behind));
        self.story.all_go_on("after an image was taken").await;
        fleet.env.sleep(STAMPED_WITHIN).await;
    }

    /// After each start, a client tries a volume. The guests are paused.
    async fn start_in_any_order(&mut self, current: &[Arc<Machine>], with_data: bool, current_are_last: bool) {
        let (fleet, mut stopped) = (Arc::clone(&self.fleet), self.fleet.machines());
        stopped.retain(|machine| machine.daemon().is_none());
        let is_current = |machine: &Machine| current.iter().any(|it| it.number == machine.number);
        let mut may_have_diverged = false;
        stopped.sort_by_cached_key(|machine| (current_are_last && is_current(machine), self.story.dice.word()));
        for machine in stopped {
            let seat = self.story.seat();
            fleet.start(&machine).await;
            let lacks_evidence = with_data && current.iter().all(|machine| machine.daemon().is_none());
            may_have_diverged |= lacks_evidence;
            let client = async {
                if lacks_evidence {
                    let Ok(mut client) = fleet.any().expect("one runs").open(&seat.volume.name).await else {
                        return;
                    };
                    let written = client.write(0, &[0xdd; 8192], 0).await.and(client.flush().await);
                    self.story.note(|| format!("the older history writes to {}: {written:?}", seat.volume.name));
                } else if !may_have_diverged || is_current(&machine) {
                    seat.try_to_read(&fleet, &machine).await;
                }
            };
            fleet.env.timeout(TRIED_FOR, client).await;
            fleet.env.sleep(self.story.some_time()).await;
        }
    }

    /// The restored machine must hold its share again.
    async fn survives_without(&mut self, machine: &Machine) {
        self.story.note(|| format!("{} is stopped, and all volumes are read", machine.name()));
        self.story.pause_guests().await;
        machine.close(&self.fleet.executor).await;
        for seat in self.fleet.seats() {
            seat.verify_at(&self.fleet, self.story.other_than(machine)).await;
        }
        self.fleet.start(machine).await;
        self.follow_advice().await;
    }

    /// The image of a running host is crash-consistent.
    async fn take_image(&mut self, machine: &Machine) -> Image {
        self.fleet.env.sleep(self.story.some_time()).await;
        let is_stopped = self.story.dice.chance(500);
        self.story.note(|| format!("an image of {} is taken; it is stopped for that: {is_stopped}", machine.name()));
        if is_stopped {
            machine.close(&self.fleet.executor).await;
        }
        let image = Image { system: machine.system_image().await, storage: machine.storage.image() };
        if is_stopped {
            self.fleet.start(machine).await;
            self.follow_advice().await;
        }
        image
    }

    async fn restore(&mut self, machine: &Machine, image: &Image, with_data: bool) {
        self.story.note(|| format!("{} is restored; with its data disk: {with_data}", machine.name()));
        machine.power_off(&self.fleet.executor, &mut self.story.dice);
        machine.restore(&image.system).await;
        machine.storage.restore_index(&image.storage);
        if with_data {
            machine.storage.restore_disk(&image.storage);
        }
    }

    /// Until every machine reports health.
    async fn follow_advice(&mut self) {
        let (fleet, mut healthy) = (Arc::clone(&self.fleet), 0);
        let (machines, deadline) = (fleet.machines(), fleet.env.now().after(HEALTHY_WITHIN));
        for machine in machines.iter().cycle() {
            let status = super::clocks::checked_status(&fleet, &machine.daemon().expect("all run")).await;
            healthy = if is_healthy(&status) { healthy + 1 } else { 0 };
            if healthy == machines.len() {
                return;
            }
            assert!(fleet.env.now() < deadline, "the advice does not help:{}", describe(&status));
            let needs_recovery =
                |it: &&Problem| [HealthCode::METADATA_ROLLED_BACK, HealthCode::METADATA_DIVERGED].contains(&it.code);
            if let Some(problem) = status.problems.iter().find(needs_recovery) {
                let keep = self.newer_history.as_ref().unwrap_or_else(|| panic!("a false alarm:{}", describe(&status)));
                self.story.note(|| format!("the operator follows {}", problem.code));
                recover_keeping(&fleet, keep).await;
                continue;
            }
            for problem in &status.problems {
                self.follow(machine, &status, problem).await;
            }
            if healthy == 0 {
                fleet.env.sleep(LOOK_EVERY).await;
            }
        }
    }

    /// `machine` has reported the problem.
    async fn follow(&mut self, machine: &Machine, status: &ClusterStatus, problem: &Problem) {
        let (path, subject) = (machine.chassis().bays[0].path(), &problem.subject);
        let is_refused = status.nodes.iter().any(|node| node.name == machine.name() && !node.unopened.is_empty());
        let (route, body) = match problem.code {
            HealthCode::DEVICE_MISSING if *subject == machine.name() && is_refused => {
                let body = match argument_of(&problem.advice, "xsan device replace") {
                    Some(old) if self.story.dice.chance(500) => {
                        machine.storage.replace(machine.storage.spare());
                        json!({"path": path, "replaces": old})
                    }
                    _ => json!({"path": path, "accept_data_loss": true}),
                };
                ("POST /v1/devices".to_owned(), body)
            }
            // `xsan device replace` ends with the removal.
            HealthCode::DEVICE_MISSING if *subject == machine.name() => {
                let Some((_, old)) = status.devices().find(|(_, device)| device.missing) else { return };
                (format!("DELETE /v1/devices/{}", old.id), json!({"lost": true}))
            }
            HealthCode::VOLUME_SUSPECT if suggests(problem, "xsan volume clear-suspect") => {
                let consent = suggests(problem, "--accept-data-loss");
                (format!("DELETE /v1/volumes/{subject}/suspect?accept_data_loss={consent}"), json!({}))
            }
            _ => return,
        };
        let outcome = machine.daemon().expect("all run").call::<Value>(&route, &body).await.map(drop);
        self.story.note(|| format!("the operator follows {}: {route} {body}: {outcome:?}", problem.code));
    }
}
