//! Tracks when each device and each placement group last changed, as one process sees them (docs/design/placement.md#partial-checks). Pure.
//!
//! Volumes check only what has changed. If this process may have missed a change, everything counts as changed.

use lsm_block::store::{DeviceRevision, GroupRevision, Revisions};
use raft_meta::{MetaState, NodeState, Pool};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use xsan_placement::DeviceState;
use xsan_types::{DeviceId, Epoch, Incarnation, NodeId};

/// What this process knows about a device, apart from the metadata.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Observation {
    pub is_online: bool,
    pub has_failed: bool,
    pub incarnation: Option<Incarnation>,
}

/// When this changes, the device may hold other data than before. [`crate::report::layout`] covers the same.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Identity {
    node: NodeId,
    era: u64,
    is_lost: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Device {
    identity: Identity,
    state: DeviceState,
    node_state: NodeState,
    observed: Observation,
}

impl Device {
    fn healthy(&self) -> Option<Incarnation> {
        let is_in_doubt = self.node_state == NodeState::Suspect || self.identity.is_lost || self.observed.has_failed;
        self.observed.incarnation.filter(|_| self.observed.is_online && !is_in_doubt)
    }
}

/// The revisions of one process.
#[derive(Default)]
pub(crate) struct Tracker {
    devices: BTreeMap<DeviceId, Device>,
    own_state: Option<NodeState>,
    pub revisions: Arc<Revisions>,
}

impl Tracker {
    /// Takes in the current state. `view` must be no older than in the last call.
    pub fn update(
        &mut self,
        view: &MetaState,
        own: Option<NodeId>,
        has_free_space: bool,
        observe: impl Fn(DeviceId, &raft_meta::Node) -> Observation,
    ) {
        let device = |record: &raft_meta::DeviceRecord| {
            let (id, node) = (record.id, view.node(record.node)?);
            let identity = Identity { node: node.id, era: view.device_era(id), is_lost: view.is_given_up(id) };
            Some((id, Device { identity, state: record.state, node_state: node.state, observed: observe(id, node) }))
        };
        let devices: BTreeMap<DeviceId, Device> = view.devices.values().filter_map(device).collect();
        let before = Arc::clone(&self.revisions);
        // A new number notifies all volumes, whose cleaners have work if space has become short.
        if view.epoch == before.epoch && devices == self.devices && (has_free_space || !before.has_free_space) {
            if has_free_space != before.has_free_space {
                Arc::make_mut(&mut self.revisions).has_free_space = has_free_space;
            }
            return;
        }
        let number = before.number + 1;
        let has_skipped = view.epoch > before.epoch.next();
        // While this host was unreachable, its deletions may have been lost on the way to any device.
        let own_state = own.and_then(|own| view.node(own)).map(|node| node.state);
        let distrusts_all = std::mem::replace(&mut self.own_state, own_state) != own_state || has_skipped;
        let revision = |(id, device): (&DeviceId, &Device)| {
            let same = before.devices.get(id).filter(|_| !distrusts_all && self.devices.get(id) == Some(device));
            (*id, same.copied().unwrap_or(DeviceRevision { changed_at: number, healthy: device.healthy() }))
        };
        let mut now = Revisions {
            number,
            epoch: view.epoch,
            devices: devices.iter().map(revision).collect(),
            groups: before.groups.clone(),
            groups_changed_in: before.groups_changed_in,
            has_free_space,
        };
        if view.epoch != before.epoch {
            let identity = |of: &BTreeMap<DeviceId, Device>, id| of.get(&id).map(|device| device.identity);
            let all = devices.keys().chain(self.devices.keys()).copied();
            let replaced = all.filter(|id| identity(&devices, *id) != identity(&self.devices, *id)).collect();
            let groups = |pool: &Pool| {
                let known = before.groups.get(&pool.id).filter(|_| !has_skipped);
                (pool.id, groups(view, pool, known.map_or(&[], |known| known), &replaced))
            };
            now.groups = view.pools.values().map(groups).collect();
            let changes = now.groups.values().flat_map(|groups| groups.iter().map(|group| group.changed_in));
            now.groups_changed_in = changes.max().unwrap_or(Epoch::default());
        }
        (self.devices, self.revisions) = (devices, Arc::new(now));
    }
}

/// The groups of a pool. Those that are the same as in `before`, and have no holder in `replaced`, keep their revisions.
fn groups(
    view: &MetaState,
    pool: &Pool,
    before: &[GroupRevision],
    replaced: &BTreeSet<DeviceId>,
) -> Arc<[GroupRevision]> {
    let tables = view.tables_before(pool);
    let group = |(index, targets): (usize, &Vec<Option<DeviceId>>)| {
        let former = tables.iter().filter_map(|table| table.positions.get(index));
        let moved = former.flat_map(|row| row.iter().zip(targets)).filter(|(former, target)| former != target);
        let sources: Vec<DeviceId> = moved.filter_map(|(former, _)| *former).collect();
        let has_replaced = targets.iter().flatten().chain(&sources).any(|device| replaced.contains(device));
        let same = before.get(index).filter(|it| it.targets == *targets && it.sources == sources && !has_replaced);
        GroupRevision { changed_in: same.map_or(view.epoch, |it| it.changed_in), targets: targets.clone(), sources }
    };
    pool.places().positions.iter().enumerate().map(group).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_meta::Command;
    use xsan_types::PoolId;

    fn cluster() -> MetaState {
        crate::testing::cluster(4, "replica(2)", 8)
    }

    /// The devices and the number of groups that count as changed after these commands, for a process on node 1.
    fn changed(commands: &[Command]) -> (Vec<u128>, usize) {
        changed_from(cluster(), commands)
    }

    fn changed_from(mut state: MetaState, commands: &[Command]) -> (Vec<u128>, usize) {
        let mut tracker = Tracker::default();
        let observe = |_, _: &_| Observation { is_online: true, has_failed: false, incarnation: None };
        tracker.update(&state, Some(NodeId(1)), true, observe);
        commands.iter().for_each(|command| drop(state.apply(command).expect("applied")));
        tracker.update(&state, Some(NodeId(1)), true, observe);
        let now = &tracker.revisions;
        let devices = now.devices.iter().filter(|(_, it)| it.changed_at == 2).map(|(id, _)| id.0);
        (devices.collect(), now.groups[&PoolId(1)].iter().filter(|it| it.changed_in == state.epoch).count())
    }

    fn set(node: u32, state: NodeState) -> Command {
        Command::SetNodeState { node: NodeId(node), state }
    }

    #[test]
    fn a_change_affects_only_its_devices_and_their_groups() {
        assert_eq!(changed(&[set(2, NodeState::Down)]), (vec![2], 0));
        // Marking a device out and lost at once skips a map.
        let mut state = cluster();
        state.apply(&Command::SetDeviceState { device: DeviceId(2), state: DeviceState::Out }).expect("out");
        let table = Arc::clone(&state.pools[&PoolId(1)].table);
        let held = table.positions.iter().filter(|group| group.contains(&Some(DeviceId(2)))).count();
        assert_eq!(changed_from(state, &[Command::LoseDevice { device: DeviceId(2) }]), (vec![2], held));
    }

    #[test]
    fn a_process_that_may_have_missed_something_trusts_nothing() {
        assert_eq!(changed(&[set(2, NodeState::Down), set(2, NodeState::Up)]), (vec![1, 2, 3, 4], 8));
        assert_eq!(changed(&[set(1, NodeState::Down)]), (vec![1, 2, 3, 4], 0));
    }
}
