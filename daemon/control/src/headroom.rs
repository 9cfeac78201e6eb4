//! Checks whether the data of devices fits on the others, before they are drained or marked out.

use raft_meta::{ClassCommand, DeviceRecord, MetaState, Name, NodeState, Pool};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use xsan_cluster::error::ClusterError;
use xsan_cluster::maps::{awaits_its_positions, domain, node_name};
use xsan_cluster::redundancy::Known;
use xsan_cluster::report::{Facts, NodeReport};
use xsan_cluster::reserve::{self, fill_limit};
use xsan_placement::{DeviceState, assign_with_holes};
use xsan_types::{DeviceId, NodeId, format_bytes};

/// The smallest disk that can be formatted.
const DISK_BYTES_MIN: u64 = 64 << 20;
/// Disk sizes tried for the advice: up to about 4,000 times the missing space.
const SIZES_TRIED: usize = 24;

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

/// `view` with these devices marked out.
pub(crate) fn marked_out(view: &MetaState, out: &BTreeSet<DeviceId>) -> MetaState {
    let mut after = view.clone();
    for record in after.devices.values_mut().filter(|record| out.contains(&record.id)) {
        record.state = DeviceState::Out;
    }
    after
}

/// The same with their positions placed elsewhere, as far as they fit there.
fn without(view: &MetaState, out: &BTreeSet<DeviceId>) -> MetaState {
    let mut after = marked_out(view, out);
    for pool in view.pools.values() {
        let table = pool.places();
        let placed = after
            .topology_of(pool.id)
            .and_then(|it| assign_with_holes(&it, table.shape(), pool.scheme.k(), Some(table)));
        after.pools.insert(pool.id, Pool { next: placed.ok().map(Arc::new), ..pool.clone() });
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
    let offline = view.devices.values().filter(|record| is_down(record.node) || facts.is_missing(record.id));
    // A new disk that is offline adds no space.
    let unused = offline.map(|record| record.id).filter(|device| !view.is_placed(*device));
    let out = &out.iter().copied().chain(unused).collect::<BTreeSet<_>>();
    let after = marked_out(view, out);
    // A pool that is undersized already must not lose another domain.
    let gets_worse = |pool: &&Pool| misfit(view, pool).is_none() || domains(&after, pool) < domains(view, pool);
    match after.pools.values().filter(gets_worse).find_map(|pool| misfit(&after, pool)) {
        Some(why) => Err(format!("{why}; add hosts or devices first")),
        None => check_space_for_rebuild(view, &facts.reports().collect::<Vec<_>>(), out),
    }
    .map_err(ClusterError::Invalid)
}

/// Refuses to replace `device` with a disk of `node` if a pool would then lack a failure domain. It needs no new disk yet.
///
/// # Errors
/// Which pool would not fit, and where to run the command instead.
pub fn check_replacement(view: &MetaState, device: DeviceId, node: NodeId) -> Result<(), ClusterError> {
    let mut after = view.clone();
    let Some(record) = after.devices.get_mut(&device).filter(|record| record.node != node) else { return Ok(()) };
    let owner = node_name(view, std::mem::replace(&mut record.node, node));
    match after.pools.values().filter(|pool| misfit(view, pool).is_none()).find_map(|pool| misfit(&after, pool)) {
        Some(why) => Err(ClusterError::Invalid(format!(
            "device {device} belongs to node {owner}, and with a disk of this host instead, {why}. Nothing was changed; \
             run the command on {owner}"
        ))),
        None => Ok(()),
    }
}

/// How many of a pool's failure domains have a device that is in.
pub(crate) fn domains(view: &MetaState, pool: &Pool) -> usize {
    let usable = view.devices.values().filter(|device| view.is_in_for(pool.id, device.id));
    let domains = usable.filter_map(|device| Some(domain(view.node(device.node)?, device.id, pool.failure_domain)));
    domains.collect::<BTreeSet<_>>().len()
}

/// Why a pool does not fit on the devices that are in.
pub fn misfit(view: &MetaState, pool: &Pool) -> Option<String> {
    let (topology, table) = (view.topology_of(pool.id).ok()?, pool.places());
    let error = assign_with_holes(&topology, table.shape(), table.width, Some(table)).err()?;
    let class = view.classes_of(pool.id).data.map(|class| format!(" of class {class}")).unwrap_or_default();
    Some(format!("pool {} does not fit on the remaining devices{class}: {error}", pool.name))
}

/// Whether a pool has lost positions that the remaining devices cannot take.
pub(crate) fn is_undersized(view: &MetaState, pool: &Pool) -> bool {
    !view.lost_targets(pool).is_empty() && misfit(view, pool).is_some()
}

/// Whether a device keeps shards for its return that it frees when it is sent others. Not before its rebuild has ended.
fn keeps_spare_shards(view: &MetaState, device: DeviceId) -> bool {
    let awaited = || view.pools.values().filter(|pool| awaits_its_positions(view, pool, device));
    awaited().next().is_some() && !awaited().any(|pool| view.is_on(pool, device))
}

/// The capacity and usage of every device.
#[derive(Clone)]
struct Usage {
    capacities: BTreeMap<DeviceId, u64>,
    used: BTreeMap<DeviceId, u64>,
    full: BTreeSet<DeviceId>,
    /// The average size of a position, by [`class_of`].
    position_bytes: BTreeMap<Option<Name>, u64>,
}

/// The class of a device, if classes make a difference to any pool.
fn class_of(view: &MetaState, device: DeviceId) -> Option<Name> {
    view.uses_classes().then(|| view.class_of(device)).flatten()
}

fn count(counts: &BTreeMap<DeviceId, u64>, device: DeviceId) -> u64 {
    counts.get(&device).copied().unwrap_or(0)
}

impl Usage {
    fn new(view: &MetaState, reports: &[&NodeReport]) -> Self {
        let reported = || reports.iter().flat_map(|report| &report.devices);
        // The metadata knows the first disk of a device: it may have grown, or been replaced.
        let known = view.devices.values().map(|record| (record.id, record.capacity));
        let capacities = known.chain(reported().map(|device| (device.id, device.capacity))).collect();
        let counted = reported().filter(|device| !keeps_spare_shards(view, device.id));
        let used: BTreeMap<DeviceId, u64> = counted.map(|device| (device.id, device.used)).collect();
        // Data is spread evenly, so the usage of a device without a report follows from its positions.
        let positions = positions(view);
        let mean = |is_counted: &dyn Fn(DeviceId) -> bool| {
            let counted = || used.iter().filter(|(device, _)| is_counted(**device));
            let reported_positions = counted().map(|(device, _)| count(&positions, *device)).sum();
            counted().map(|(_, bytes)| bytes).sum::<u64>().checked_div(reported_positions).unwrap_or(0)
        };
        let classes: BTreeSet<_> = view.devices.keys().map(|device| class_of(view, *device)).collect();
        let of_class = |class: Option<Name>| (class.clone(), mean(&|device| class_of(view, device) == class));
        let position_bytes = classes.into_iter().map(of_class).collect();
        let full = reported().filter(|device| device.is_full()).map(|device| device.id).collect();
        let mut usage = Self { capacities, used, full, position_bytes };
        for (device, positions) in positions {
            let estimate = positions * usage.position_bytes(view, device);
            usage.used.entry(device).or_insert(estimate);
        }
        usage
    }

    fn position_bytes(&self, view: &MetaState, device: DeviceId) -> u64 {
        self.position_bytes.get(&class_of(view, device)).copied().unwrap_or(0)
    }

    /// The free space that each node lacks for the data of the devices `out`.
    fn shortfall(&self, view: &MetaState, out: &BTreeSet<DeviceId>) -> BTreeMap<NodeId, u64> {
        let after = without(view, out);
        let mut kept = coming_back(view, &after);
        // A full device has not received the data that was moving to it.
        kept.retain(|device, _| !self.full.contains(device));
        let before = positions(view);
        let mut nodes = BTreeMap::new();
        for (device, positions) in positions(&after) {
            let gets = positions.saturating_sub(count(&before, device) + count(&kept, device))
                * self.position_bytes(view, device);
            let limit = fill_limit(count(&self.capacities, device));
            let missing = (count(&self.used, device) + gets).saturating_sub(limit);
            if let Some(record) = view.devices.get(&device).filter(|_| gets > 0 && missing > 0) {
                *nodes.entry(record.node).or_default() += missing;
            }
        }
        nodes
    }

    /// The cluster after a disk of `bytes` was added to each of `nodes`, and the data was rebalanced.
    fn with_disks(
        &self,
        view: &MetaState,
        nodes: &BTreeSet<NodeId>,
        bytes: u64,
        class: Option<Name>,
    ) -> (MetaState, Self) {
        let (mut grown, mut usage) = (view.clone(), self.clone());
        // The logs and superblocks take a part of the disk.
        let capacity = bytes - bytes / 128 - (4 << 20);
        let unused = (0..).map(DeviceId).filter(|id| !view.devices.contains_key(id));
        for (&node, id) in nodes.iter().zip(unused) {
            grown.devices.insert(id, DeviceRecord { id, node, capacity, state: DeviceState::In });
            usage.capacities.insert(id, capacity);
            if let Some(class) = &class {
                // It is never refused.
                let _ = grown.apply(&ClassCommand::Detected([(id, class.clone())].into()).into());
            }
        }
        let mut grown = without(&grown, &BTreeSet::new());
        for pool in grown.pools.values_mut() {
            if let Some(next) = pool.next.take() {
                pool.table = next;
            }
        }
        let (before, after) = (positions(view), positions(&grown));
        for &device in grown.devices.keys() {
            let used = count(&self.used, device) + count(&after, device) * self.position_bytes(&grown, device);
            usage
                .used
                .insert(device, used.saturating_sub(count(&before, device) * self.position_bytes(&grown, device)));
        }
        (grown, usage)
    }

    /// A disk size that ends the `shortfall` if each of the returned nodes gets one such disk. That is much more than the missing
    /// bytes, because a new disk takes only its share of the data from the others.
    fn sufficient_disks(
        &self,
        view: &MetaState,
        out: &BTreeSet<DeviceId>,
        shortfall: &BTreeMap<NodeId, u64>,
    ) -> Option<(u64, BTreeSet<NodeId>)> {
        let mut nodes: BTreeSet<NodeId> = shortfall.keys().copied().collect();
        let least =
            shortfall.values().copied().chain([self.position_bytes(view, *out.first()?), DISK_BYTES_MIN]).max()?;
        let powers = (least.checked_next_power_of_two()?.ilog2()..62).map(|exponent| 1_u64 << exponent);
        for bytes in powers.flat_map(|bytes| [bytes, bytes / 2 * 3]).take(SIZES_TRIED) {
            let (grown, usage) = self.with_disks(view, &nodes, bytes, class_of(view, *out.first()?));
            let left = usage.shortfall(&grown, out);
            if left.is_empty() {
                // The real disks get other identities, and therefore slightly different positions.
                return Some((2 * bytes, nodes));
            }
            nodes.extend(left.into_keys());
        }
        None
    }
}

/// Checks that the data of the devices `out` fits on the others, at the positions that it would get.
///
/// # Errors
/// How much would have to move, how much free space is missing where, and which new disks would be enough.
pub(crate) fn check_space(view: &MetaState, reports: &[&NodeReport], out: &BTreeSet<DeviceId>) -> Result<(), String> {
    let usage = Usage::new(view, reports);
    let shortfall = usage.shortfall(view, out);
    if shortfall.is_empty() {
        return Ok(());
    }
    // The advice is for one class at a time.
    let classes: BTreeSet<_> = out.iter().map(|device| class_of(view, *device)).collect();
    for class in classes.iter().filter(|_| classes.len() > 1) {
        check_space(view, reports, &out.iter().copied().filter(|device| class_of(view, *device) == *class).collect())?;
    }
    let class = out.first().and_then(|device| class_of(view, *device)).map(|class| format!(" of class {class}"));
    let names = |nodes: &mut dyn Iterator<Item = &NodeId>| {
        let names: BTreeSet<String> = nodes.map(|node| node_name(view, *node)).collect();
        Vec::from_iter(names).join(", ")
    };
    let leaves = format_bytes(out.iter().map(|device| count(&usage.used, *device)).sum());
    let missing = format_bytes(shortfall.values().sum());
    let together = if shortfall.len() > 1 { " in total" } else { "" };
    let add = usage.sufficient_disks(view, out, &shortfall).map_or("add hosts".to_owned(), |(bytes, nodes)| {
        let (size, class) = (format_bytes(bytes), class.unwrap_or_default());
        let each = if nodes.len() > 1 { "each of " } else { "" };
        format!("add a disk of at least {size}{class} to {each}{}", names(&mut nodes.iter()))
    });
    Err(format!(
        "{leaves} would have to move, and {missing} more must be free on {}{together}: {add}, or delete data (`xsan volume trash` \
         lists deleted volumes that still use space)",
        names(&mut shortfall.keys())
    ))
}

/// The same for a rebuild, which always starts if a rebuild reserve covers the loss. What else the devices hold is garbage and
/// stand-ins, and may not be freed until the lost devices are marked out.
pub(crate) fn check_space_for_rebuild(
    view: &MetaState,
    reports: &[&NodeReport],
    out: &BTreeSet<DeviceId>,
) -> Result<(), String> {
    if reserve::limits_in_use(view).next().is_none() {
        return check_space(view, reports, out);
    }
    let uncovered = reserve::uncovered(view, &Known::new(view, reports.iter().copied()), out);
    if uncovered.is_empty() { Ok(()) } else { check_space(view, reports, &uncovered) }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use raft_meta::options::{REBUILD_RESERVE, Target};
    use raft_meta::{AckPolicy, Command};
    use xsan_cluster::report::DeviceReport;
    use xsan_cluster::reserve::RebuildSpace;
    use xsan_placement::FailureDomain;
    use xsan_types::{ClusterId, PoolId, Scheme};

    /// Hosts with disks of these sizes in GiB, and a pool. The first disk of node N is device N.
    pub(crate) fn cluster(scheme: Scheme, pg_count: Option<u32>, hosts: &[&[u64]]) -> MetaState {
        let mut state = MetaState::new(ClusterId(1), false);
        for (number, disks) in (1_u32..).zip(hosts) {
            let [name, host] = [format!("n{number}"), format!("h{number}")].map(|text| text.parse().expect("a name"));
            let node = NodeId(number);
            state.apply(&Command::AddNode { name, host, rack: None, zone: None }).expect("added");
            for (id, gib) in (u128::from(number)..).step_by(100).zip(*disks) {
                state.apply(&Command::AddDevice { device: DeviceId(id), node, capacity: gib << 30 }).expect("added");
            }
            state.apply(&Command::SetNodeState { node, state: NodeState::Up }).expect("up");
        }
        let (name, ack) = ("p".parse().expect("a name"), AckPolicy::Replicated);
        state.apply(&Command::CreatePool { name, scheme, failure_domain: None, pg_count, ack }).expect("a pool");
        state
    }

    /// Whether every loss that the rebuild reserve covers can be rebuilt when the pool holds this share of the reserve's limit.
    fn rebuilds_at(state: &MetaState, percent: u64) -> bool {
        let pool = state.pools.values().next().expect("a pool");
        let space = RebuildSpace::of(state, &Known::new(state, &[]), pool).expect("a loss can be rebuilt");
        let data_positions = (pool.table.positions.len() * pool.scheme.k()) as u64;
        let (position_bytes, positions) = (space.usable_bytes() / 100 * percent / data_positions, positions(state));
        let devices = state.devices.values().map(|record| DeviceReport {
            id: record.id,
            capacity: record.capacity,
            used: count(&positions, record.id) * position_bytes,
            ..DeviceReport::default()
        });
        let report = NodeReport { devices: devices.collect(), ..NodeReport::default() };
        state.nodes.keys().all(|node| {
            let lost = if space.covers == FailureDomain::Device { 1 } else { usize::MAX };
            let out = state.devices_of(*node).map(|record| record.id).take(lost).collect();
            check_space_for_rebuild(state, &[&report], &out).is_ok()
        })
    }

    #[test]
    fn a_pool_at_the_limit_of_its_rebuild_reserve_can_be_rebuilt() {
        let [narrow, wide] = [(2, 1), (4, 2)].map(|(k, m)| Scheme::rs(k, m).expect("a scheme"));
        let (one, three): (&[u64], &[u64]) = (&[100], &[100, 100, 100]);
        let unequal: &[&[u64]] = &[&[400, 100], &[200, 100], &[200], &[100, 100], &[100]];
        let clusters = [
            cluster(narrow, None, &[one; 4]),
            cluster(narrow, None, unequal),
            cluster(wide, None, &[three; 7]),
            cluster(wide, None, &[three; 6]),
        ];
        for (number, state) in clusters.iter().enumerate() {
            assert!(rebuilds_at(state, 100), "cluster {number}");
            assert!(!rebuilds_at(state, 120), "cluster {number} reserves too much");
        }
    }

    #[test]
    fn garbage_at_the_limit_of_a_rebuild_reserve_does_not_prevent_the_rebuild() {
        let mut state = cluster(Scheme::rs(2, 1).expect("a scheme"), None, &[&[100], &[100], &[100], &[100]]);
        assert!(!rebuilds_at(&state, 106), "without a reserve, nothing says that this is garbage");
        let (name, pool) = ("v".parse().expect("a name"), PoolId(1));
        state.apply(&Command::CreateVolume { name, pool, size: 1 << 40, ack: None }).expect("a volume");
        for command in state.option_commands(Target::Pool(pool), [(REBUILD_RESERVE, Some(1))].into()) {
            state.apply(&command).expect("set");
        }
        let limit = reserve::update(&state, &Known::new(&state, &[])).expect("a limit");
        state.apply(&limit).expect("recorded");
        assert!(rebuilds_at(&state, 106));
    }
}
