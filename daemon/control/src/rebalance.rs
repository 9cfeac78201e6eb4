//! The leader's decisions about data movement (docs/design/placement.md#the-planner): when a pool needs a plan, and when the rebuild of a
//! lost device has finished.

use crate::absence::Absences;
use raft_meta::{Command, Job, MetaState, NodeState, Pool, Rebalance};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use xsan_cluster::maps::answers;
use xsan_cluster::redundancy::{Known, lacks_nothing_at};
use xsan_cluster::report::Reports;
use xsan_env::Moment;
use xsan_placement::DeviceState;
use xsan_types::{DeviceId, Epoch, PoolId};

/// How long a move waits for an offline holder that is not marked out, unless its pool's `rebuild_after` is shorter.
const OFFLINE_MAX: Duration = Duration::from_secs(600);

/// The command that brings the targets of a pool up to date, if it needs one. Only a running move uses the `reports`.
pub fn next_plan(view: &MetaState, pool: &Pool, reports: &Reports) -> Option<Command> {
    let targets = pool.places().devices();
    let state_of = |device: &DeviceId| Some(view.node(view.devices.get(device)?.node)?.state);
    let needs_move = |id: &DeviceId| match view.is_in_for(pool.id, *id) {
        false => targets.contains(id),
        true => {
            (!targets.contains(id) || view.has_former_positions(pool.id, *id)) && state_of(id) == Some(NodeState::Up)
        }
    };
    let is_wanted = pool.next.is_some()
        || view.shared_positions(pool) > 0
        || view.misplaced_positions(pool) > 0
        || !view.lost_targets(pool).is_empty()
        || view.split_count(pool).is_some()
        || view.devices.keys().any(needs_move);
    // The devices of a replaced host accept no data until it has joined, but they keep their positions.
    let is_joining = targets.iter().any(|device| state_of(device) == Some(NodeState::Joining));
    if !is_wanted || is_joining || view.is_paused(Job::Moves) {
        return None;
    }
    let online =
        || reports.all().flat_map(|report| &report.devices).filter(|device| pool.next.is_some() && !device.failed);
    let ids = |is_full: bool| online().filter(|device| device.is_full() == is_full).map(|device| device.id).collect();
    view.rebalance_command(Rebalance {
        pool: pool.id,
        map_epoch: pool.map_epoch,
        full: ids(true),
        available: ids(false),
    })
}

/// The holders of a pool that cannot backfill, because they are offline or marked lost. Their shards are rebuilt at the targets.
fn lost_holders(now: Moment, view: &MetaState, pool: &Pool, reports: &Reports, absences: &Absences) -> Vec<DeviceId> {
    // A rebuild may be waiting for the space that the end of this move frees.
    let offline_max = view.rebuild_after(pool.id).map_or(OFFLINE_MAX, |after| after.min(OFFLINE_MAX));
    let is_lost = |device: &DeviceId| {
        let Some(record) = view.devices.get(device) else { return true };
        let Some(node) = view.node(record.node) else { return true };
        if let Some(report) = reports.nodes.get(&node.id).filter(|_| answers(node.state)) {
            // A failed device may still be readable, so it backfills while its node serves it.
            let is_served = report.devices.iter().any(|served| served.id == *device);
            return !is_served && (view.lost_devices.contains(device) || view.auto_out.contains(device));
        }
        node.state == NodeState::Down && (record.state == DeviceState::Out || absences.of(now, *device) > offline_max)
    };
    view.devices_to_empty(pool).into_iter().filter(is_lost).collect()
}

/// The running rebuilds: the lost holders of each pool, and the epoch in which the leader first saw exactly those.
#[derive(Clone, Debug, Default)]
pub struct Rebuilds(BTreeMap<PoolId, (Vec<DeviceId>, Epoch)>);

impl Rebuilds {
    /// Notes which holders are lost now.
    pub fn observe(&mut self, now: Moment, view: &MetaState, reports: &Reports, absences: &Absences) {
        let before = std::mem::take(&mut self.0);
        for pool in view.pools.values() {
            let lost = lost_holders(now, view, pool, reports, absences);
            let since =
                before.get(&pool.id).filter(|(known, _)| *known == lost).map_or(view.epoch, |(_, since)| *since);
            if !lost.is_empty() {
                // A check from before the latest plan says nothing about the current targets.
                self.0.insert(pool.id, (lost, since.max(pool.map_epoch)));
            }
        }
    }

    /// For each pool with a rebuild, the oldest epoch in which a check of its volumes counts.
    pub fn since(&self) -> BTreeMap<PoolId, Epoch> {
        self.0.iter().map(|(pool, (_, since))| (*pool, *since)).collect()
    }

    /// The commands that mark lost holders as emptied, because every volume has their shards at the targets.
    pub fn finished(&self, view: &MetaState, reports: &Reports) -> Vec<Command> {
        let (mut known, mut commands) = (Known::new(view, reports.all()), Vec::new());
        for (id, (lost, since)) in &self.0 {
            known.since(*id, *since);
            let Some(pool) = view.pools.get(id) else { continue };
            let volumes: Vec<_> = view.volumes_in(*id).map(|volume| (volume, known.condition(volume))).collect();
            let is_rebuilt = |device: &DeviceId| {
                let targets: BTreeSet<DeviceId> = view.new_places_of(pool, *device);
                // A lost volume may need an offline device, but gets nothing from one that is marked lost (docs/design/placement.md#rebuild).
                let waits_in_vain = |volume| view.is_given_up(*device) && known.is_beyond_repair(volume);
                // A target that was given up is not reported as lacking anything, but it has nothing.
                let has_targets = view.is_given_up(*device) || !targets.iter().any(|target| view.is_given_up(*target));
                has_targets
                    && volumes
                        .iter()
                        .all(|(volume, condition)| lacks_nothing_at(&targets, condition) || waits_in_vain(volume))
            };
            let emptied = |device| Command::PlaceEmptied { pool: *id, map_epoch: pool.map_epoch, device };
            commands.extend(lost.iter().copied().filter(is_rebuilt).map(emptied));
        }
        commands
    }
}
