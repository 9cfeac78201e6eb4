//! Where data should be: while this node leads, it plans moves, and ends those of lost devices (RFC 0006).

#[doc(hidden)]
pub use crate::compat::storage::carry;
pub use xsan_cluster::maps;
pub use xsan_control::headroom as room;
pub use xsan_control::survival::failed_device as failed;

use crate::error::ClusterError;
use crate::keeper::{Keeper, Reports};
use crate::moves::maps::answers;
use crate::repair::condition::Known;
use raft_meta::format::TURN_BACK_SINCE;
use raft_meta::{Command, Consensus, Job, MetaError, MetaState, NodeState, Pool};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};
use std::time::Duration;
pub use xsan_cluster::redundancy::lacks_nothing_at;
use xsan_placement::DeviceState;
use xsan_types::{DeviceId, Epoch, PoolId};

/// The map is quiet for this long before a move is planned: three new hosts are one move.
const QUIET_FOR: Duration = Duration::from_secs(2);
/// How often a leader looks while something is to be done.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How long a move waits for a device that is away, unless its pool is rebuilt sooner. For one that is out it does not wait.
const AWAY_MAX: Duration = Duration::from_secs(600);

/// Plans moves until it is aborted, while this process leads.
pub async fn plan(keeper: Arc<dyn Keeper>) {
    let mut applied = keeper.group().subscribe();
    let mut status = keeper.group().status();
    let (mut epoch, mut since) = (Epoch::default(), keeper.env().now());
    // Whatever came of it: until more is known it would be the same again.
    let mut tried: BTreeMap<PoolId, (Epoch, usize)> = BTreeMap::new();
    loop {
        applied.borrow_and_update();
        if status.wait_for(|status| status.leads()).await.is_err() {
            return;
        }
        let (view, now) = (keeper.group().view(), keeper.env().now());
        if view.epoch != epoch {
            (epoch, since) = (view.epoch, now);
        }
        let known = |pool: &Pool| (epoch, view.emptied.get(&pool.id).map_or(0, BTreeSet::len));
        let untried = view.pools.values().filter(|pool| tried.get(&pool.id) != Some(&known(pool)));
        let wanted: Vec<(&Pool, Command)> = untried.filter_map(|pool| Some((pool, next_plan(&view, pool)?))).collect();
        if now.since(since) >= QUIET_FOR {
            for (pool, plan) in &wanted {
                tried.insert(pool.id, known(pool));
                match keeper.propose(plan.clone()).await {
                    Ok(_) => tracing::info!(pool = %pool.name, "rebalancing started"),
                    Err(ClusterError::Meta(MetaError::NoAnswer)) => drop(tried.remove(&pool.id)),
                    Err(error) => tracing::warn!(pool = %pool.name, %error, "cannot plan a data move"),
                }
            }
        }
        let moving = view.pools.values().any(|pool| pool.next.is_some());
        if moving {
            let reports = keeper.reports(Arc::clone(&view)).await;
            end_lost(&*keeper, &view, &reports).await;
            if wanted.is_empty() && now.since(since) >= QUIET_FOR {
                divert(&*keeper, &view, &reports).await;
            }
        }
        let changed = applied.changed();
        if moving || !wanted.is_empty() {
            let _ = keeper.env().timeout(LOOK_EVERY, changed).await;
        } else if changed.await.is_err() {
            return;
        }
    }
}

/// What brings the data of a pool closer to where its devices want it.
fn next_plan(view: &MetaState, pool: &Pool) -> Option<Command> {
    if view.is_paused(Job::Moves) {
        return None;
    }
    if view.version() >= TURN_BACK_SINCE && view.turned_back(pool).is_some() {
        return Some(Command::TurnBack { pool: pool.id });
    }
    wants_move(view, pool).then_some(match pool.next {
        None => Command::PlanMove { pool: pool.id, holes_allowed: false },
        Some(_) => Command::RedirectMove { pool: pool.id },
    })
}

/// Sends data that is on its way to full devices to those that have none of its pool yet (RFC 0028).
async fn divert(keeper: &dyn Keeper, view: &MetaState, reports: &Reports) {
    if view.is_paused(Job::Moves) || view.version() < TURN_BACK_SINCE {
        return;
    }
    let served = || reports.all().flat_map(|report| &report.devices).filter(|told| !told.failed);
    let from: BTreeSet<DeviceId> = served().filter(|told| told.is_full()).map(|told| told.id).collect();
    let to: BTreeSet<DeviceId> = served().filter(|told| !told.is_full()).map(|told| told.id).collect();
    for pool in view.pools.values().filter(|pool| view.diverted(pool, &from, &to).is_some()) {
        match keeper.propose(Command::Divert { pool: pool.id, from: from.clone(), to: to.clone() }).await {
            Ok(_) => tracing::info!(pool = %pool.name, "redirected a data move from full devices to new ones"),
            Err(error) => tracing::debug!(pool = %pool.name, %error, "cannot redirect the data move"),
        }
    }
}

/// Whether positions of a pool have their place on a device that is out. Also, unless its data moves already, whether a device
/// that could hold data has none, is back after it was set aside, or has moved into the failure domain of another position.
fn wants_move(view: &MetaState, pool: &Pool) -> bool {
    let placed: BTreeSet<DeviceId> = pool.places().positions.iter().flatten().flatten().copied().collect();
    let node_of = |device: &DeviceId| view.devices.get(device).and_then(|record| view.node(record.node));
    if placed.iter().any(|device| node_of(device).is_some_and(|node| node.state == NodeState::Joining)) {
        // A replaced host: its devices are as good as there.
        return false;
    }
    if pool.next.is_none() && view.shared_positions(pool) > 0 {
        return true;
    }
    view.devices.values().any(|device| match device.state {
        DeviceState::Out => placed.contains(&device.id),
        DeviceState::In => {
            let is_up = || view.node(device.node).is_some_and(|node| node.state == NodeState::Up);
            let lacks_share = !placed.contains(&device.id) || view.has_former_positions(pool.id, device.id);
            pool.next.is_none() && lacks_share && is_up()
        }
    })
}

/// Devices that carry nothing themselves because their node is away, or they were given up as lost, and whose data is to be rebuilt at the new
/// places.
fn lost_places(keeper: &dyn Keeper, view: &MetaState, pool: &Pool, reports: &Reports) -> Vec<DeviceId> {
    let absences = keeper.memory().absences.lock().unwrap_or_else(PoisonError::into_inner);
    let now = keeper.env().now();
    // The room that a move frees at its end may be what a rebuild waits for.
    let away_max = view.rebuild_after(pool.id).map_or(AWAY_MAX, |after| after.min(AWAY_MAX));
    let is_lost = |device: &DeviceId| {
        let Some(record) = view.devices.get(device) else { return true };
        let Some(node) = view.node(record.node) else { return true };
        if let Some(report) = reports.nodes.get(&node.id).filter(|_| answers(node.state)) {
            // One that failed may still be read: it brings what it holds.
            let is_served = report.devices.iter().any(|served| served.id == *device);
            return !is_served && (view.lost_devices.contains(device) || view.set_aside.contains(device));
        }
        node.state == NodeState::Down && (record.state == DeviceState::Out || absences.of(now, *device) > away_max)
    };
    view.devices_to_empty(pool).into_iter().filter(is_lost).collect()
}

/// Devices whose data is rebuilt elsewhere, by pool, and the map since which it is they.
pub(crate) type Rebuilds = BTreeMap<PoolId, (Vec<DeviceId>, Epoch)>;

/// Of pools with lost places: the map under which, or under a newer one, volumes must have been found whole before those are forgotten. Under
/// it the lost devices did not answer any more.
pub fn rebuilt_since(keeper: &dyn Keeper, view: &MetaState, reports: &Reports) -> BTreeMap<PoolId, Epoch> {
    let lost = view.pools.values().map(|pool| (pool.id, lost_places(keeper, view, pool, reports)));
    let lost: BTreeMap<PoolId, Vec<DeviceId>> = lost.filter(|(_, lost)| !lost.is_empty()).collect();
    let mut rebuilds = keeper.memory().rebuilds.lock().unwrap_or_else(PoisonError::into_inner);
    rebuilds.retain(|pool, (known, _)| lost.get(pool) == Some(known));
    for (pool, lost) in lost {
        rebuilds.entry(pool).or_insert((lost, view.epoch));
    }
    // What was found before the last plan says nothing of the present places.
    let planned = |pool: &PoolId| view.pools.get(pool).map(|pool| pool.map_epoch).unwrap_or_default();
    rebuilds.iter().map(|(pool, (_, epoch))| (*pool, planned(pool).max(*epoch))).collect()
}

/// Says for lost devices that they are emptied, once every volume of the pool has what they held elsewhere. Those that nobody serves are taken over to
/// find out ([`crate::repair::care`]).
async fn end_lost(keeper: &dyn Keeper, view: &MetaState, reports: &Reports) {
    let mut known = Known::new(view, reports.all());
    for (pool, epoch) in rebuilt_since(keeper, view, reports) {
        known.since(pool, epoch);
        let Some(pool) = view.pools.get(&pool) else { continue };
        let volumes: Vec<_> = view.volumes_in(pool.id).map(|volume| (volume, known.condition(volume))).collect();
        let is_rebuilt = |device: &DeviceId| {
            let new_places = view.new_places_of(pool, *device);
            // A lost volume may need a device that is away. It gets nothing from one that was given up (RFC 0031).
            let waits_in_vain = |volume| view.is_given_up(*device) && known.is_beyond_repair(volume);
            volumes.iter().all(|(volume, condition)| lacks_nothing_at(&new_places, condition) || waits_in_vain(volume))
        };
        for device in lost_places(keeper, view, pool, reports).into_iter().filter(is_rebuilt) {
            let command = Command::PlaceEmptied { pool: pool.id, map_epoch: pool.map_epoch, device };
            match keeper.propose(command).await {
                Ok(_) => tracing::info!(pool = %pool.name, %device, "rebuild of a lost device finished"),
                Err(error) => {
                    tracing::debug!(pool = %pool.name, %device, %error, "cannot record the end of the rebuild")
                }
            }
        }
    }
}
