//! Checks whether the data of devices fits on the others, before they are drained or marked out.

use raft_meta::{MetaState, NodeState, Pool};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use xsan_cluster::error::ClusterError;
use xsan_cluster::maps::awaits_its_positions;
use xsan_cluster::report::{Facts, NodeReport};
use xsan_placement::{DeviceState, assign_with_holes};
use xsan_types::{DeviceId, format_bytes};
use xsan_wire::node::room_bytes;

/// How many positions each device has, or is about to have.
fn positions(view: &MetaState) -> BTreeMap<DeviceId, u64> {
    let mut all = BTreeMap::new();
    for device in view.pools.values().flat_map(|pool| pool.places().positions.iter().flatten().flatten()) {
        *all.entry(*device).or_default() += 1;
    }
    all
}

/// How many positions each device would get back `after` that are on their way from it now. It has not freed them.
fn coming_back(view: &MetaState, after: &MetaState) -> BTreeMap<DeviceId, u64> {
    let mut all = BTreeMap::new();
    for (pool, after) in view.pools.values().zip(after.pools.values()) {
        let before = view.tables_before(pool);
        for (group, (now, then)) in pool.places().positions.iter().zip(&after.places().positions).enumerate() {
            let changed = now.iter().zip(then).enumerate().filter(|(_, (now, then))| now != then);
            for (index, device) in changed.filter_map(|(index, (_, then))| Some((index, (*then)?))) {
                let had_it = before
                    .iter()
                    .any(|table| table.positions.get(group).and_then(|group| group.get(index)) == Some(&Some(device)));
                *all.entry(device).or_default() += u64::from(had_it);
            }
        }
    }
    all
}

/// `view` with what these devices have placed elsewhere, as far as it fits there.
fn without(view: &MetaState, out: &BTreeSet<DeviceId>) -> MetaState {
    let mut after = view.clone();
    for record in after.devices.values_mut().filter(|record| out.contains(&record.id)) {
        record.state = DeviceState::Out;
    }
    if let Ok(topology) = after.topology() {
        for pool in after.pools.values_mut() {
            let table = pool.places();
            let placed = assign_with_holes(&topology, table.shape(), pool.scheme.k(), Some(table));
            pool.next = placed.ok().map(Arc::new);
        }
    }
    after
}

/// Refuses what would leave a pool without enough devices: `out` will hold nothing any more. `facts` tell how full they are.
///
/// # Errors
/// Which pool does not fit on what is left, and what is missing.
pub fn check_without(facts: &Facts, out: &BTreeSet<DeviceId>) -> Result<(), ClusterError> {
    let view = &facts.view;
    let is_down = |node| view.node(node).is_some_and(|node| node.state == NodeState::Down);
    let away = view.devices.values().filter(|record| is_down(record.node) || facts.is_missing(record.id));
    // A new disk that is away is no room.
    let unused = away.map(|record| record.id).filter(|device| !view.is_placed(*device));
    let out = &out.iter().copied().chain(unused).collect::<BTreeSet<_>>();
    let mut after = MetaState::clone(view);
    for record in after.devices.values_mut().filter(|record| out.contains(&record.id)) {
        record.state = DeviceState::Out;
    }
    match after.pools.values().find_map(|pool| misfit(&after, pool)) {
        Some(why) => Err(format!("{why}; add hosts or devices first")),
        None => check_room(view, &facts.reports().collect::<Vec<_>>(), out),
    }
    .map_err(ClusterError::Invalid)
}

/// Refuses to replace `device` with a disk of `node` if a pool would then lack a failure domain. It needs no new disk yet.
///
/// # Errors
/// Which pool would not fit, and where to run the command instead.
pub fn check_replacement(view: &MetaState, device: DeviceId, node: xsan_types::NodeId) -> Result<(), ClusterError> {
    let mut after = view.clone();
    let Some(record) = after.devices.get_mut(&device).filter(|record| record.node != node) else { return Ok(()) };
    let owner = xsan_cluster::maps::node_name(view, std::mem::replace(&mut record.node, node));
    match after.pools.values().filter(|pool| misfit(view, pool).is_none()).find_map(|pool| misfit(&after, pool)) {
        Some(why) => Err(ClusterError::Invalid(format!(
            "device {device} belongs to node {owner}, and with a disk of this host instead, {why}. Nothing was changed; \
             run the command on {owner}"
        ))),
        None => Ok(()),
    }
}

/// Why a pool does not fit on the devices that are in.
#[must_use]
pub fn misfit(view: &MetaState, pool: &Pool) -> Option<String> {
    let (topology, table) = (view.topology().ok()?, pool.places());
    let error = assign_with_holes(&topology, table.shape(), table.width, Some(table)).err()?;
    Some(format!("pool {} does not fit on the remaining devices: {error}", pool.name))
}

/// Whether a device keeps shards for its return that it frees when it is sent others. Not before its rebuild has ended.
fn keeps_spare_shards(view: &MetaState, device: DeviceId) -> bool {
    let awaited = || view.pools.values().filter(|pool| awaits_its_positions(view, pool, device));
    awaited().next().is_some() && !awaited().any(|pool| view.is_on(pool, device))
}

/// Whether what these devices hold has room on the others, at the places that it would get.
///
/// # Errors
/// How much would have to move, and how much is missing where.
pub fn check_room(view: &MetaState, reports: &[&NodeReport], out: &BTreeSet<DeviceId>) -> Result<(), String> {
    let reported = || reports.iter().flat_map(|report| &report.devices);
    // The metadata knows the first disk of a device: it may have grown, or been replaced.
    let known = view.devices.values().map(|record| (record.id, record.capacity));
    let capacities: BTreeMap<DeviceId, u64> = known.chain(reported().map(|told| (told.id, told.capacity))).collect();
    let told = reported().map(|told| (told.id, told.used));
    let told: BTreeMap<DeviceId, u64> = told.filter(|(device, _)| !keeps_spare_shards(view, *device)).collect();
    let after = without(view, out);
    let mut kept = coming_back(view, &after);
    // A full device has not got what was on its way to it.
    kept.retain(|device, _| !reported().any(|told| told.id == *device && told.is_full()));
    let (before, after) = (positions(view), positions(&after));
    let at = |places: &BTreeMap<DeviceId, u64>, device| places.get(&device).copied().unwrap_or(0);
    // Data is spread evenly: what a device holds that says nothing is what others hold for as many positions.
    let told_positions: u64 = told.keys().map(|&device| at(&before, device)).sum();
    let each = told.values().sum::<u64>().checked_div(told_positions).unwrap_or(0);
    let used = |device| told.get(&device).copied().unwrap_or_else(|| at(&before, device) * each);
    let missing = |(&device, &positions): (&DeviceId, &u64)| {
        let gets = positions.saturating_sub(at(&before, device) + at(&kept, device)) * each;
        let room = room_bytes(at(&capacities, device), 0);
        // A little is always needed for what is being written.
        if gets == 0 { 0 } else { (used(device) + gets).saturating_sub(room / 20 * 19) }
    };
    let mut of_nodes: BTreeMap<&str, u64> = BTreeMap::new();
    for (device, bytes) in after.iter().map(|place| (place.0, missing(place))).filter(|(_, bytes)| *bytes > 0) {
        let node = view.devices.get(device).and_then(|record| view.node(record.node));
        *of_nodes.entry(node.map_or("", |node| node.name.as_str())).or_default() += bytes;
    }
    if of_nodes.is_empty() {
        return Ok(());
    }
    let (leaves, missing) =
        (format_bytes(out.iter().map(|device| used(*device)).sum()), format_bytes(of_nodes.values().sum()));
    // All are named: each of them needs room.
    let nodes: Vec<&str> = of_nodes.into_keys().collect();
    let together = if nodes.len() > 1 { " in total" } else { "" };
    Err(format!(
        "{leaves} would have to move, and at least {missing} more must be free on {}{together}, on the existing disks: delete data \
         (`xsan volume trash` lists deleted volumes that still use space), or add large devices there first; a new device \
         takes only its share of the data, so it frees much less than its size",
        nodes.join(", ")
    ))
}
