//! A host that does not come back. What it held is rebuilt on the others without anybody's word. Then as many may be lost as
//! before. And a host that comes back meanwhile or after that: it gets its former positions, and is not sent what it still has.

use crate::canary::Canary;
use crate::planner::Planner;
use crate::world::{Host, World};
use crate::{invariant, operations};
use raft_meta::{Command, Consensus, Pool, Rebalance};
use std::collections::BTreeSet;
use std::time::Duration;
use xsan_cluster::report::{DeviceReport, NodeReport};
use xsan_placement::{DeviceState, Position};
use xsan_storage::map::place;
use xsan_types::PoolId;

/// Time after which the others must have everything that a lost host held.
const REBUILT_MAX: Duration = Duration::from_secs(120);

/// Time after which data is on its way that has to leave a host.
const PLANNED_MAX: Duration = Duration::from_secs(10);

impl World {
    fn journals_are_full(&self) -> bool {
        self.volumes.iter().all(|volume| {
            let status = self.engine(volume).map(|engine| engine.status());
            status.is_some_and(|status| status.members.len() == status.members_wanted)
        })
    }

    fn no_segment_has_holes(&self) -> bool {
        self.volumes.iter().all(|volume| {
            let status = self.engine(volume).map(|engine| engine.status());
            status.is_some_and(|status| status.segments_with_holes == 0 && !status.unchecked)
        })
    }

    fn is_rebuilt(&self, gone: &Host) -> bool {
        // A device that has just been taken in may hold journals only.
        !self.meta.link().view().is_in_use(gone.device()) && self.journals_are_full()
    }

    /// Whether every host has positions in every pool, and no data moves.
    fn is_spread(&self) -> bool {
        self.meta
            .link()
            .view()
            .pools
            .values()
            .all(|pool| pool.next.is_none() && self.hosts.iter().all(|host| pool.table.holds(host.device())))
    }

    /// Whether a plan brings that about in time. It is noticed before any data has moved.
    async fn is_planned(&self, holds: impl Fn() -> bool) -> bool {
        let planned = async {
            while !holds() {
                self.env.sleep(Duration::from_millis(1)).await;
            }
        };
        self.env.timeout(PLANNED_MAX, planned).await.is_some()
    }

    /// Whether a host says in time that its disk is full.
    async fn is_reported_full(&self, host: &Host) -> bool {
        let Some(running) = host.running() else { return false };
        let reported = async {
            while !NodeReport::of_storage(&running.node).await.devices.iter().any(DeviceReport::is_full) {
                self.env.sleep(Duration::from_millis(10)).await;
            }
        };
        self.env.timeout(PLANNED_MAX, reported).await.is_some()
    }

    fn positions_of(&self, host: &Host) -> BTreeSet<(PoolId, Position)> {
        let view = self.meta.link().view();
        let of_pools =
            view.pools.values().map(|pool| pool.places().positions_of(host.device()).map(|at| (pool.id, at)));
        of_pools.flatten().collect()
    }
}

impl Planner {
    /// Whether all of that holds; the run fails if it does not.
    pub(crate) async fn lose_for_good(&mut self) -> bool {
        let world = self.world.clone();
        let is_possible = world.shape.rebuild_after.is_some() && self.drained.is_none();
        if !is_possible {
            return true;
        }
        let host = self.draw_host();
        let gone = &world.hosts[host];
        let emptied = self.send_data_to(host).await;
        self.note(&format!("n{} dies and does not come back", gone.number));
        world.stop_node(gone, false);
        // By a copy of the dice: seeds that were found before mean what they meant.
        let new = emptied.filter(|_| self.dice.clone().word().is_multiple_of(2));
        if let Some(new) = new
            && !self.relieve_stuck_rebuild(gone, &world.hosts[new]).await
        {
            return false;
        }
        if !self.rebuilds(gone).await {
            return false;
        }
        if let Some(emptied) = emptied {
            world.set_device(&world.hosts[emptied], DeviceState::In).await;
        }
        // Nothing is missing: as many may lose everything as before.
        let first = host + 1 + self.dice.below(world.hosts.len() as u64 - 1) as usize;
        let lost = (first..).map(|at| at % world.hosts.len()).filter(|at| *at != host).take(world.shape.tolerates());
        let lost: Vec<usize> = lost.chain([host]).collect();
        world.executor.note(|| format!("the others have all of it; {lost:?} lose their disks"));
        self.stop_gateways();
        for at in lost {
            world.replace(&world.hosts[at]).await;
        }
        self.new_gateway();
        self.start_nodes().await;
        self.becomes_whole("after a host was lost, and then others").await
    }

    /// A host is offline for too long, and comes back with its disk. The run fails if `false`.
    pub(crate) async fn return_late(&mut self) -> bool {
        let world = self.world.clone();
        if world.shape.rebuild_after.is_none() || self.drained.is_some() {
            return true;
        }
        // Nobody has waited for these to be whole again: one more loss may be too many for them.
        operations::delete_rest(&world).await;
        if !self.comes_about("not every host has its share", || world.is_spread()).await {
            return false;
        }
        let gone = &world.hosts[self.draw_host()];
        self.note(&format!("n{} dies, and comes back during its rebuild or after it", gone.number));
        world.stop_node(gone, false);
        let (positions, shards) = (world.positions_of(gone), gone.storage.shards());
        // By a copy of the dice: seeds that were found before mean what they meant.
        let has_returned = match self.dice.clone().chance(500) || world.canary == crate::Canary::NeverReverts {
            true => self.return_to_stuck_rebuild(gone).await,
            false => self.return_after_rebuild(gone).await,
        };
        if !has_returned {
            return false;
        }
        let (had, has_again) = (positions.len(), positions.intersection(&world.positions_of(gone)).count());
        // Its share may have been unfair before.
        if has_again * 2 < had {
            world.missing(format!("n{} has {has_again} of its {had} positions again", gone.number));
        }
        // First: a shard that is carried while its segment is deleted is written anew, and goes with the other strays.
        if !self.becomes_whole("after a host has returned").await {
            return false;
        }
        for (shard, now) in gone.storage.shards() {
            if shards.get(&shard).is_some_and(|before| before.allocation != now.allocation) {
                world.missing(format!("n{} had {shard} and was sent it again", gone.number));
            }
        }
        true
    }

    async fn return_after_rebuild(&mut self, gone: &Host) -> bool {
        let world = self.world.clone();
        if !self.rebuilds(gone).await {
            return false;
        }
        self.start_node(gone).await;
        self.comes_about("a host that has returned has no share", || world.is_spread()).await
    }

    /// Waits for the rebuild of a host, and leaves no space on the disk to which most of its data is to go. Answers that one's host.
    async fn hold_up_rebuild(&mut self, gone: &Host) -> Option<usize> {
        let world = self.world.clone();
        let view = || world.meta.link().view();
        if !self.comes_about("no rebuild begins", || view().auto_out.contains(&gone.device())).await {
            return None;
        }
        world.is_planned(|| world.positions_of(gone).is_empty()).await;
        self.maybe_upgrade().await;
        let shards = gone.storage.shards().into_keys();
        let places: Vec<_> = shards.filter_map(|shard| place(&view(), shard.segment.pg, shard.index)).collect();
        let gets = |host: &usize| places.iter().filter(|place| **place == world.hosts[*host].device()).count();
        let full = (0..world.hosts.len()).filter(|host| world.hosts[*host].number != gone.number).max_by_key(gets)?;
        world.fill_disk(&world.hosts[full]);
        Some(full)
    }

    /// `new` has no positions. It is taken in while a rebuild lacks space, and gets what finds none.
    async fn relieve_stuck_rebuild(&mut self, gone: &Host, new: &Host) -> bool {
        let world = self.world.clone();
        let Some(full) = self.hold_up_rebuild(gone).await.map(|full| &world.hosts[full]) else { return false };
        world.set_device(new, DeviceState::In).await;
        let can_be_diverted = || {
            let view = world.meta.link().view();
            let has_plan = |pool: &Pool| {
                let (full, available) = ([full.device()].into(), [new.device()].into());
                let wanted = Rebalance { pool: pool.id, map_epoch: pool.map_epoch, full, available };
                matches!(view.rebalance_command(wanted), Some(Command::Rebalance(_) | Command::Divert { .. }))
            };
            view.pools.values().filter(|pool| pool.next.is_some()).any(has_plan)
        };
        for _ in 0..PLANNED_MAX.as_secs() {
            // A disk is known to be full when a write has failed there.
            if !can_be_diverted() || !world.is_reported_full(full).await {
                return self.reserve(full).await;
            }
            world.env.sleep(Duration::from_secs(1)).await;
        }
        world.missing("a rebuild without room is not diverted");
        false
    }

    /// What guests wrote meanwhile lacks its parts there. Until it has them, fewer hosts may be lost.
    async fn reserve(&mut self, full: &Host) -> bool {
        let world = self.world.clone();
        world.repair_disk(full);
        // Seals that were refused there end first.
        world.env.sleep(Duration::from_secs(1)).await;
        let repaired = async {
            while !world.no_segment_has_holes() || invariant::idle::holds(&world).await.is_err() {
                self.mourn();
                world.env.sleep(Duration::from_millis(100)).await;
            }
        };
        let is_repaired = world.env.timeout(REBUILT_MAX, repaired).await.is_some();
        if !is_repaired {
            world.missing(format!("a disk that was full does not get its parts within {REBUILT_MAX:?}"));
        }
        is_repaired
    }

    async fn return_to_stuck_rebuild(&mut self, gone: &Host) -> bool {
        let world = self.world.clone();
        let view = || world.meta.link().view();
        let Some(full) = self.hold_up_rebuild(gone).await.map(|full| &world.hosts[full]) else { return false };
        self.start_node(gone).await;
        // The leader would do it some seconds later. By then cleaners have often deleted what the rebuild waits for.
        world.set_device(gone, DeviceState::In).await;
        // It may have ended all the same.
        if !world.is_planned(|| !world.positions_of(gone).is_empty() || !view().is_placed(gone.device())).await {
            world.missing("a rebuild without room does not turn back");
        }
        world.repair_disk(full);
        self.comes_about("a host that has returned has no share", || world.is_spread()).await
    }

    async fn rebuilds(&mut self, gone: &Host) -> bool {
        let world = self.world.clone();
        self.comes_about(&format!("what n{} held is not on the others", gone.number), || world.is_rebuilt(gone)).await
    }

    /// Whether the cluster brings that about in time; else the run fails, and says `otherwise`.
    async fn comes_about(&mut self, otherwise: &str, holds: impl Fn() -> bool) -> bool {
        let world = self.world.clone();
        let waiting = async {
            while !holds() {
                self.mourn();
                world.env.sleep(Duration::from_millis(100)).await;
            }
        };
        let is_in_time = world.env.timeout(REBUILT_MAX, waiting).await.is_some();
        if !is_in_time {
            world.missing(format!("{otherwise} within {REBUILT_MAX:?}"));
        }
        is_in_time
    }

    /// Another host is emptied, if two can be done without, and some of its data is on its way to `host`.
    async fn send_data_to(&mut self, host: usize) -> Option<usize> {
        let world = self.world.clone();
        // By a copy of the dice: seeds that were found before mean what they meant.
        let mut dice = self.dice.clone();
        if !world.shape.can_spare_two() || dice.chance(300) {
            return None;
        }
        let emptied = (host + 1 + dice.below(world.hosts.len() as u64 - 1) as usize) % world.hosts.len();
        world.set_device(&world.hosts[emptied], DeviceState::Out).await;
        let is_on_its_way = async {
            while world.meta.link().view().pools.values().all(|pool| pool.next.is_none()) {
                world.env.sleep(Duration::from_millis(10)).await;
            }
        };
        world.env.timeout(PLANNED_MAX, is_on_its_way).await;
        self.maybe_upgrade().await;
        Some(emptied)
    }

    /// Half of the moves that the older commands began continue under the newest feature version.
    async fn maybe_upgrade(&self) {
        // Canaries depend on the version that they began with.
        if self.world.canary == Canary::Off && (self.dice.clone().word() >> 32).is_multiple_of(2) {
            self.world.upgrade().await;
        }
    }
}
