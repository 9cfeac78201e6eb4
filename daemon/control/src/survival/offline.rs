//! Which devices are offline or lost. The statuses of pools, volumes and moves share these judgements.

use super::Survival;
use lsm_block::volume::UNREADABLE_ROWS;
use raft_meta::MetaState;
use std::collections::BTreeSet;
use xsan_cluster::redundancy::{Condition, Known};
use xsan_cluster::report::{Facts, WaitCause};
use xsan_types::{DeviceId, PoolId, VolumeId};

/// Whether the redundancy of a volume counts for the health of the cluster. That of a volume in the trash does, unless repair cannot
/// help and all its clones are in the trash too: deleting such volumes is the remedy for their problem.
pub(crate) fn needs_redundancy(view: &MetaState, known: &Known<'_>, volume: &raft_meta::Volume) -> bool {
    let is_beyond_help = || {
        view.is_held(volume.id)
            || matches!(known.condition(volume), Condition::Closed(_))
            || !damaged_devices(view, known, volume).is_empty()
            || known.lost_origin(volume).is_some()
    };
    match view.trash.get(&volume.id) {
        Some(trashed) if !is_readable_by_guests(view, volume.id) => !trashed.is_given_up && !is_beyond_help(),
        _ => true,
    }
}

/// Whether a volume or one of its clones is outside the trash.
pub(crate) fn is_readable_by_guests(view: &MetaState, volume: VolumeId) -> bool {
    !view.is_trashed(volume) || view.readers_of(volume).into_iter().any(|clone| !view.is_trashed(clone))
}

/// The working devices with damaged shards of a volume. All shards of any other device count as missing already.
pub(crate) fn damaged_devices(view: &MetaState, known: &Known<'_>, volume: &raft_meta::Volume) -> BTreeSet<DeviceId> {
    known.damaged(volume).into_iter().filter(|device| known.is_present(*device) && !view.is_given_up(*device)).collect()
}

/// Why waiting will not get a volume checked. `present` is the outcome without further failures.
pub(crate) fn check_blocked_by(facts: &Facts, present: &Survival, volume: VolumeId) -> Option<String> {
    if let Some(needed) = present.needed_by(volume) {
        return Some(format!("opening needs {}", names_of_offline(facts, needed).join(" or ")));
    }
    if let Some(why) = opening_waits_for(facts, volume) {
        return Some(format!("opening is delayed: {why}"));
    }
    if has_unreadable_rows(facts, volume) {
        return Some(UNREADABLE_ROWS.to_owned());
    }
    if facts.view.is_held(volume) {
        return Some("kept closed after a cluster recovery".to_owned());
    }
    (!facts.metadata_answers && facts.volume(volume).is_none()).then(|| "the metadata has no quorum".to_owned())
}

/// Whether a volume has lost so many shards that repair cannot help. (A loss in a bucket leaves no position missing.)
pub(crate) fn has_too_few_shards(facts: &Facts, known: &Known<'_>, volume: &raft_meta::Volume) -> bool {
    let has_cold = known.space(volume).is_some_and(|space| space.cold_bytes > 0);
    known.is_lost(volume)
        && facts.volume(volume.id).map_or(!has_cold, |reported| reported.engine.segments_with_holes > 0)
}

/// Whether no backfill can copy what a device holds.
pub(crate) fn is_offline(facts: &Facts, device: DeviceId) -> bool {
    let node = facts.view.devices.get(&device).map(|record| record.node);
    facts.view.is_given_up(device)
        || facts.is_missing(device)
        || facts.nodes.iter().any(|facts| Some(facts.id) == node && facts.report.is_none())
}

/// Devices that have a position in a pool or are getting one, and that nobody can count on.
pub(crate) fn offline_devices(facts: &Facts, pool: &raft_meta::Pool) -> BTreeSet<DeviceId> {
    let known = facts.view.devices.keys().chain(facts.view.removed_devices.iter()).copied();
    let gone = known.filter(|device| is_offline(facts, *device) || facts.has_failed(*device));
    gone.filter(|device| pool.table.holds(*device) || pool.places().holds(*device)).collect()
}

/// The same for several pools.
pub(crate) fn offline_among(facts: &Facts, pools: impl Iterator<Item = PoolId>) -> BTreeSet<DeviceId> {
    pools.filter_map(|pool| facts.view.pools.get(&pool)).flat_map(|pool| offline_devices(facts, pool)).collect()
}

/// The nodes of these devices, each once.
pub(crate) fn names_of_nodes(facts: &Facts, devices: &BTreeSet<DeviceId>) -> Vec<String> {
    let node = |device: &DeviceId| facts.view.node(facts.view.devices.get(device)?.node);
    let nodes: BTreeSet<String> = devices.iter().filter_map(node).map(|node| node.name.to_string()).collect();
    nodes.into_iter().collect()
}

/// Devices that are offline, for people: `n2`, or `a disk of n3` if its node answers.
pub(crate) fn names_of_offline(facts: &Facts, devices: &BTreeSet<DeviceId>) -> Vec<String> {
    let (missing, silent) = devices.iter().partition(|device| facts.is_missing(**device) || facts.has_failed(**device));
    let disks = names_of_nodes(facts, &missing).into_iter().map(|node| format!("a disk of {node}"));
    names_of_nodes(facts, &silent).into_iter().chain(disks).chain(name_of_removed(facts, devices)).collect()
}

/// One name for those of these devices that were removed, and so have no node.
pub(crate) fn name_of_removed(facts: &Facts, devices: &BTreeSet<DeviceId>) -> Option<String> {
    devices.iter().any(|device| facts.view.removed_devices.contains(device)).then(|| "a removed disk".to_owned())
}

/// Whether the owner of a volume cannot read back rows that it has not sealed yet.
pub(crate) fn has_unreadable_rows(facts: &Facts, volume: VolumeId) -> bool {
    facts.volume(volume).is_some_and(|report| report.waits_for(WaitCause::UnreadableRows))
}

/// The same while no disk that could have them can return. Only a new owner continues without them (docs/design/writes.md#limits).
pub(crate) fn needs_new_owner(facts: &Facts, volume: VolumeId) -> bool {
    let view = &facts.view;
    let pools = view.volume(volume).into_iter().flat_map(|volume| view.pools_of(volume));
    has_unreadable_rows(facts, volume) && offline_among(facts, pools).into_iter().all(|device| view.is_given_up(device))
}

/// What a host that is opening a volume waits for. Its guests wait too, long before it gives up.
pub(crate) fn opening_waits_for(facts: &Facts, volume: VolumeId) -> Option<&String> {
    facts.reports().find_map(|report| report.take_overs_waiting.get(&volume))
}
