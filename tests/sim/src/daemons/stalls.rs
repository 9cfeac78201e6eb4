//! Hosts with two disks. One disk stalls while the other works (docs/design/disks.md#stalled-disks), also during a scrub
//! (docs/design/placement.md#scrub).

use super::LIMITS;
use super::fleet::{Fleet, POOL};
use super::idle::Idle;
use super::machine::Machine;
use super::story::Story;
use crate::disk::HostStorage;
use crate::executor::Dice;
use crate::run::{Failure, Report, run_one};
use raft_meta::{Command, NodeState};
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use xsan_admin::trash;
use xsan_api::ClusterStatus;
use xsan_api::DeleteVolume;
use xsan_env::memory::Operation;
use xsan_types::{DeviceId, SegmentName, ShardId};
use xsan_wire::node::NodeError;

const LOOK_EVERY: Duration = Duration::from_millis(250);
const NOTICED_WITHIN: Duration = Duration::from_secs(40);
const REPAIRED_WITHIN: Duration = Duration::from_secs(300);
const REBUILD_AFTER_SECONDS: u32 = 5;
const IDLE_BYTES: u64 = 2 << 20;

/// Runs the scenarios of a stalled disk alone, without random faults.
///
/// # Errors
/// As [`super::simulate_daemons`].
pub fn simulate_stalled_disk(seed: u64) -> Result<Report, Box<Failure>> {
    run_one(seed, false, LIMITS, |executor| async move {
        let mut dice = Dice::new(seed);
        let fleet = Fleet::without_volumes(&executor, &mut dice, 2).await;
        fleet.seat_guests().await;
        let mut story = Story::new(&fleet, dice);
        let machine = story.machine();
        story.all_go_on("at the beginning").await;
        story.disk_stalls_until_it_is_rebuilt(&machine).await;
        fleet.report()
    })
}

impl Story {
    pub(super) async fn stall_or_other_fault(&mut self) {
        self.choose_priority().await;
        if self.dice.chance(500) {
            let what = self.one_disk_stalls().await;
            self.all_go_on(what).await;
            self.all_is_whole(what).await;
        } else {
            self.tell(1).await;
        }
    }

    /// The first disk of `machine` stalls and returns, and stalls again until it is rebuilt.
    pub(super) async fn disk_stalls_until_it_is_rebuilt(&mut self, machine: &Machine) {
        let host = machine.daemon().expect("it runs").host;
        let kept = Idle::written(&self.fleet, &host, "kept".into(), IDLE_BYTES).await;
        let deleted = Idle::written(&self.fleet, &host, "deleted".into(), IDLE_BYTES).await;
        for idle in [&kept, &deleted] {
            host.serving().release(idle.id, true).await;
        }
        self.disk_returns_and_frees_what_it_missed(machine, &deleted).await;
        self.scrub_goes_on_beside_a_stalled_disk(machine, &kept).await;
        self.choose_priority().await;
        self.stalled_disk_is_rebuilt(machine).await;
        if let Err(why) = kept.check(&host).await {
            self.fleet.executor.fail(format!("{} after a stalled disk was rebuilt: {why}", kept.name));
        }
    }

    pub(super) async fn choose_priority(&mut self) {
        let priority = if self.dice.chance(500) { "guests" } else { "redundancy" };
        self.note(|| format!("rebuild-priority is set to {priority}"));
        self.fleet.request(&format!("PATCH /v1/options/pool/{POOL}"), json!({ "rebuild-priority": priority })).await;
    }

    /// The first disk of a guest's host stalls. Meanwhile a volume may move, or that host may stop.
    pub(super) async fn one_disk_stalls(&mut self) -> &'static str {
        let (machine, time) = (self.seat().home(), self.some_time());
        let what = [Operation::Any, Operation::Any, Operation::Write, Operation::Flush][self.dice.below(4) as usize];
        self.note(|| format!("a disk of {} stalls ({what:?}) for {time:?}", machine.name()));
        machine.storage.hang(what);
        self.fleet.env.sleep(time).await;
        match self.dice.below(5) {
            0 => {
                let env = self.fleet.env.clone();
                if env.timeout(NOTICED_WITHIN, self.volume_is_moved()).await.is_none() {
                    self.fleet.executor.fail("a volume is not moved while a disk stalls");
                }
                self.all_go_on("after a move while a disk stalls").await;
            }
            1 => {
                self.note(|| format!("the daemon of {} is killed meanwhile", machine.name()));
                machine.kill(&self.fleet.executor);
            }
            2 => {
                self.note(|| format!("{} loses power meanwhile", machine.name()));
                self.power_off(&machine).await;
            }
            3 if what == Operation::Any => {
                self.wait_until_offline(&machine).await;
                self.note(|| format!("the daemon of {} is stopped meanwhile", machine.name()));
                if self.fleet.env.timeout(NOTICED_WITHIN, machine.close(&self.fleet.executor)).await.is_none() {
                    self.fleet.executor.fail("a daemon does not stop while a disk stalls");
                }
            }
            _ => {}
        }
        machine.storage.repair();
        if machine.daemon().is_none() {
            self.fleet.start(&machine).await;
        }
        self.wait_until_online(&machine).await;
        "after a disk stalled"
    }

    async fn disk_returns_and_frees_what_it_missed(&mut self, machine: &Machine, deleted: &Idle) {
        self.stall(machine).await;
        let host = self.other_than(machine).daemon().expect("it runs").host;
        let how = DeleteVolume { now: true, ..DeleteVolume::default() };
        trash::delete(&*host, &deleted.name, how).await.expect("a volume is deleted while a disk stalls");
        machine.storage.repair();
        self.wait_until_online(machine).await;
        self.all_is_whole("after a disk stalled").await;

        let segments = |storage: &HostStorage| storage.shards().into_keys().map(|shard| shard.segment);
        let has_no_garbage = || async {
            let others = self.fleet.machines().into_iter().filter(|other| other.number != machine.number);
            let mut elsewhere = BTreeSet::<SegmentName>::new();
            for other in others {
                elsewhere.extend(disks(&other).flat_map(|(_, storage)| segments(storage)));
            }
            segments(&machine.storage).all(|segment| elsewhere.contains(&segment))
        };
        self.wait_for(REPAIRED_WITHIN, "the disk frees what was deleted while it stalled", has_no_garbage).await;
    }

    /// Both disks have a damaged shard. Each is repaired as soon as its disk responds.
    async fn scrub_goes_on_beside_a_stalled_disk(&mut self, machine: &Machine, idle: &Idle) {
        let mut damaged = Vec::new();
        for (device, storage) in disks(machine) {
            let shard = storage.shards().into_iter().find(|(shard, _)| shard.segment.volume == idle.id);
            shard.iter().for_each(|(_, entry)| storage.flip_bit(entry, 0, &mut self.dice));
            damaged.push(shard.map(|(shard, _)| (device, shard)));
        }
        let host = machine.daemon().expect("it runs").host;
        let node = host.node();
        let is_repaired = |shard: Option<(DeviceId, ShardId)>| async move {
            let Some((device, shard)) = shard else { return true };
            // A shard that was freed meanwhile needs no repair.
            matches!(node.check_shard(device, shard).await, Ok(()) | Err(NodeError::NotFound))
        };
        machine.storage.hang(Operation::Any);
        host.scrubber().hurry();
        self.wait_for(NOTICED_WITHIN, "the other disk is scrubbed", || is_repaired(damaged[1])).await;
        self.wait_until_offline(machine).await;
        assert!(host.scrubber().report().is_running, "the pass waits for the stalled disk");
        machine.storage.repair();
        self.wait_for(REPAIRED_WITHIN, "the scrub ends", || async { !host.scrubber().report().is_running }).await;
        // After many stalls a disk stays offline for longer than a pass waits, and the pass must say so.
        let is_complete = host.scrubber().report().unread == 0;
        self.wait_until_online(machine).await;
        if !is_complete {
            host.scrubber().hurry();
        }
        self.wait_for(REPAIRED_WITHIN, "the scrub has read the disk that stalled", || is_repaired(damaged[0])).await;
        self.all_is_whole("after a scrub").await;
    }

    async fn stalled_disk_is_rebuilt(&mut self, machine: &Machine) {
        let pool = self.fleet.view().pool_named(POOL).expect("it was made").id;
        self.fleet.command(Command::SetRebuildAfter { pool, seconds: REBUILD_AFTER_SECONDS }).await;
        self.stall(machine).await;
        let is_rebuilt = || async {
            assert_is_up(&self.fleet, machine);
            !self.fleet.view().is_in_use(machine.device())
        };
        self.wait_for(REPAIRED_WITHIN, "the disk is rebuilt", is_rebuilt).await;
        assert_eq!(self.fleet.view().auto_out, BTreeSet::from([machine.device()]), "no other disk is marked out");
        self.all_go_on("after a stalled disk was rebuilt").await;
    }

    /// Stalls the first disk, and waits until it is offline and the guests go on.
    async fn stall(&mut self, machine: &Machine) {
        self.note(|| format!("a disk of {} stalls", machine.name()));
        machine.storage.hang(Operation::Any);
        self.wait_until_offline(machine).await;
        self.all_go_on("while a disk stalls").await;
    }

    async fn wait_until_offline(&self, machine: &Machine) {
        let is_offline_alone = || async {
            assert_is_up(&self.fleet, machine);
            offline(&self.fleet.status().await) == [machine.device().to_string()]
        };
        self.wait_for(NOTICED_WITHIN, "the disk is offline alone", is_offline_alone).await;
    }

    async fn wait_until_online(&self, machine: &Machine) {
        let node = Arc::clone(machine.daemon().expect("it runs").host.node());
        let is_online =
            || async { !node.is_stalled(machine.device()) && offline(&self.fleet.status().await).is_empty() };
        self.wait_for(NOTICED_WITHIN, "the disk returns", is_online).await;
    }

    pub(super) async fn wait_for<F: Future<Output = bool>>(&self, limit: Duration, what: &str, is_so: impl Fn() -> F) {
        let deadline = self.fleet.env.now().after(limit);
        while !is_so().await {
            if self.fleet.env.now() >= deadline {
                let problems: Vec<_> = self.fleet.status().await.problems.into_iter().map(|it| it.message).collect();
                panic!("not within {limit:?}: {what}; health reports {problems:?}");
            }
            self.fleet.env.sleep(LOOK_EVERY).await;
        }
    }
}

pub(super) fn disks(machine: &Machine) -> impl Iterator<Item = (DeviceId, &HostStorage)> {
    let more = machine.more.iter().map(|(device, storage)| (*device, storage));
    std::iter::once((machine.device(), &machine.storage)).chain(more)
}

fn offline(status: &ClusterStatus) -> Vec<String> {
    status.devices().filter(|(_, device)| device.missing).map(|(_, device)| device.id.clone()).collect()
}

fn assert_is_up(fleet: &Fleet, machine: &Machine) {
    assert_ne!(fleet.view().nodes[&machine.node()].state, NodeState::Down, "one stalled disk takes its host down");
}
