//! The status of device classes, and the plan for a change of them (docs/design/placement.md#device-classes).

use raft_meta::{MetaState, Pool};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use xsan_api::{ClassPlan, ClassStatus, PlannedMove};
use xsan_cluster::capacity::PoolCapacity;
use xsan_cluster::maps::node_name;
use xsan_cluster::redundancy::Known;
use xsan_cluster::report::Facts;
use xsan_cluster::reserve::{crowded_by, fill_limit};
use xsan_cluster::{ClusterError, refused};
use xsan_placement::assign_with_holes;
use xsan_types::{DeviceId, ErrorKind, format_bytes};

/// Volumes do not report their index by pool. It is assumed to take their size divided by this.
const INDEX_DIVISOR: u64 = 100;

/// All classes that have a device.
pub(crate) fn statuses(view: &MetaState, known: &Known<'_>) -> Vec<ClassStatus> {
    let mut classes: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for device in view.devices.values().filter(|device| !view.is_given_up(device.id) && !view.is_witness(device.node)) {
        if let Some(class) = view.class_of(device.id) {
            classes.entry(class).or_default().push(device);
        }
    }
    let statuses = classes.into_iter().map(|(name, devices)| {
        let pools = view.pools.values().filter(|pool| view.is_eligible(pool.id, devices[0].id));
        ClassStatus {
            name: name.to_string(),
            devices: devices.len(),
            nodes: devices.iter().map(|device| device.node).collect::<BTreeSet<_>>().len(),
            capacity: devices.iter().map(|it| known.device(it.id).map_or(it.capacity, |report| report.capacity)).sum(),
            used: devices.iter().map(|it| known.device(it.id).map(|report| report.used)).sum(),
            pools: pools.map(|pool| pool.name.to_string()).collect(),
        }
    });
    statuses.collect()
}

/// The mean size of a pool's positions.
fn position_bytes(view: &MetaState, known: &Known<'_>, pool: &Pool) -> u64 {
    let stored: Option<u64> = view.volumes_in(pool.id).map(|volume| Some(known.space(volume)?.stored_bytes)).sum();
    let (groups, devices) = (pool.table.positions.len().max(1) as u64, pool.table.devices());
    let Some(stored) = stored else {
        // An upper bound: all that its devices hold. A volume that cannot be opened must not prevent the change.
        let positions = |id| pool.table.positions_of(id).count().max(1) as u64;
        return devices.into_iter().filter_map(|id| Some(known.device(id)?.used / positions(id))).min().unwrap_or(0);
    };
    let stored = if view.data_pool(pool.id).is_some() { stored / INDEX_DIVISOR } else { stored };
    stored / pool.scheme.k() as u64 / groups
}

/// What moves if the classes become those of `after`.
///
/// # Errors
/// The data would not fit, or a destination is offline.
pub fn plan(facts: &Facts, after: &MetaState) -> Result<ClassPlan, ClusterError> {
    let (view, known) = (&facts.view, Known::new(&facts.view, facts.reports()));
    let (mut moves, mut incoming) = (Vec::new(), BTreeMap::<DeviceId, u64>::new());
    for pool in view.pools.values().filter(|pool| view.volumes_in(pool.id).next().is_some()) {
        let (topology, old) = (after.topology_of(pool.id), pool.places());
        if topology == view.topology_of(pool.id) {
            continue;
        }
        let Ok(new) = topology.and_then(|it| assign_with_holes(&it, old.shape(), 1, Some(old))) else { continue };
        let each = position_bytes(view, &known, pool);
        let targets: Vec<DeviceId> =
            old.all_positions().filter(|at| old.get(*at) != new.get(*at)).filter_map(|at| new.get(at)).collect();
        targets.iter().for_each(|target| *incoming.entry(*target).or_default() += each);
        moves.push(PlannedMove {
            pool: pool.name.to_string(),
            percent: (targets.len() * 100).div_ceil(old.all_positions().count().max(1)) as u64,
            bytes: targets.len() as u64 * each,
            devices: new.devices().len(),
            usable_bytes: PoolCapacity::of(after, &known, &Pool { next: Some(Arc::new(new)), ..pool.clone() })
                .usable_bytes,
        });
    }
    let refuse = |kind, message, advice: &str| Err(refused(kind, message, format!("nothing was changed; {advice}")));
    // New segments go to the destinations at once.
    let new_pools = after.pools.values().filter(|pool| !view.pools.contains_key(&pool.id));
    let mut destinations = incoming.keys().copied().chain(new_pools.flat_map(|pool| pool.table.devices()));
    if let Some(device) = destinations.find(|id| !known.is_present(*id)).and_then(|id| view.devices.get(&id)) {
        let message = format!("data would move to a disk of {} that is offline", node_name(view, device.node));
        return refuse(ErrorKind::Unavailable, message, "bring it back or remove it first; see `xsan health`");
    }
    let add_space = "add disks of that class (`xsan device add PATH --class CLASS`), or delete data";
    if let Some(pool) = crowded_by(view, after, &known) {
        let message = format!("pool {} would have too little space beside its rebuild reserve", pool.name);
        return refuse(ErrorKind::Invalid, message, add_space);
    }
    let (mut missing, mut nodes) = (0, BTreeSet::new());
    for (record, bytes) in incoming.iter().filter_map(|(id, bytes)| Some((view.devices.get(id)?, *bytes))) {
        let (capacity, used) = known.device(record.id).map_or((record.capacity, 0), |it| (it.capacity, it.used));
        let lacks = bytes.saturating_sub(fill_limit(capacity).saturating_sub(used));
        missing += lacks;
        nodes.extend((lacks > 0).then(|| node_name(view, record.node)));
    }
    if missing > 0 {
        let (all, nodes) = (format_bytes(incoming.values().sum()), Vec::from_iter(nodes).join(", "));
        let missing = format_bytes(missing);
        let message =
            format!("about {all} would have to move, and its destinations on {nodes} lack {missing} of free space");
        return refuse(ErrorKind::Invalid, message, add_space);
    }
    moves.retain(|planned| planned.percent > 0);
    Ok(ClassPlan { moves })
}
