//! What is away or lost. The statuses of pools, volumes and moves all judge by this.

use crate::Facts;
use crate::repair::condition::Known;
use std::collections::BTreeSet;
use xsan_types::DeviceId;

/// Whether a volume has lost so many shards that repair cannot help. (A loss in a bucket leaves no position missing.)
pub(super) fn has_too_few_shards(facts: &Facts, known: &Known<'_>, volume: &raft_meta::Volume) -> bool {
    let has_cold = known.space(volume).is_some_and(|space| space.cold_bytes > 0);
    known.is_lost(volume) && facts.volume(volume.id).map_or(!has_cold, |told| told.engine.segments_with_holes > 0)
}

/// Whether nobody can carry what a device holds.
pub(super) fn is_away(facts: &Facts, device: DeviceId) -> bool {
    let node = facts.view.devices.get(&device).map(|record| record.node);
    facts.is_missing(device) || facts.nodes.iter().any(|facts| Some(facts.id) == node && facts.report.is_none())
}

/// What is away of a pool, or of all that a volume has data in.
#[derive(Default)]
pub(super) struct Away {
    /// Devices that have a position or are getting one, and that nobody can count on.
    pub(super) devices: BTreeSet<DeviceId>,
    /// So many of them must return before every request is answered.
    pub(super) needed: usize,
}

impl Away {
    pub(super) fn of(facts: &Facts, pool: &raft_meta::Pool) -> Self {
        let all = || facts.view.devices.keys().copied();
        let silent: BTreeSet<_> = all().filter(|device| is_away(facts, *device)).collect();
        let gone = all().filter(|device| silent.contains(device) || facts.has_failed(*device));
        let devices = gone.filter(|device| pool.table.holds(*device) || pool.places().holds(*device)).collect();
        let tolerates = pool.scheme.tolerates();
        let needed_by = |group: &Vec<Option<DeviceId>>| {
            let away = || group.iter().flatten().filter(|device| silent.contains(device));
            // If too many were given up, the data is lost: no request waits for it.
            let is_lost = away().filter(|device| facts.view.is_given_up(**device)).count() > tolerates;
            if is_lost { 0 } else { away().count().saturating_sub(tolerates) }
        };
        Self { needed: pool.table.positions.iter().map(needed_by).max().unwrap_or(0), devices }
    }

    pub(super) fn and(self, other: &Self) -> Self {
        Self { devices: &self.devices | &other.devices, needed: self.needed.max(other.needed) }
    }
}

/// The nodes of these devices, each once.
pub(super) fn names_of_nodes(facts: &Facts, devices: &BTreeSet<DeviceId>) -> Vec<String> {
    let node = |device: &DeviceId| facts.view.node(facts.view.devices.get(device)?.node);
    let nodes: BTreeSet<String> = devices.iter().filter_map(node).map(|node| node.name.to_string()).collect();
    nodes.into_iter().collect()
}

/// Devices that are away, for people: `n2`, or `a disk of n3` if its node answers.
pub(super) fn names_of_away(facts: &Facts, devices: &BTreeSet<DeviceId>) -> Vec<String> {
    let (missing, silent) = devices.iter().partition(|device| facts.is_missing(**device) || facts.has_failed(**device));
    let disks = names_of_nodes(facts, &missing).into_iter().map(|node| format!("a disk of {node}"));
    names_of_nodes(facts, &silent).into_iter().chain(disks).collect()
}
