//! The planner (docs/design/placement.md#the-planner): chooses the target of every position, within the rule of [`crate::holders`].
//!
//! Every replica of the metadata runs it, so a change of its results, or those of [`mod@crate::assign`], needs a new feature version.

use crate::assign::assign_by_age;
use crate::error::PlacementError;
use crate::hash::{self, combine, exponential};
use crate::holders::Holders;
use crate::table::{FormerPositions, PgTable};
use crate::topology::{Device, DomainKey, Topology, domain_of};
use std::collections::{BTreeMap, BTreeSet};
use xsan_types::{DeviceId, PgId};

/// The next targets. A position gets the first of these that the rule allows:
///
/// 1. its preferred device: at rest that of a balanced table, and during a move its origin if that has `returned`;
/// 2. its target, unless that is out, or is `full` and not its origin;
/// 3. one of its holders;
/// 4. another device.
///
/// Only a spare device replaces a full target: one that is `available`, and that the pool does not use yet or did not use when the move began.
/// The position never returns to a target that it has left, except to its origin, so it cannot oscillate.
/// The pool had `first_groups` groups before it was split (docs/design/placement.md#placement-groups).
///
/// # Errors
/// A pool at rest does not fit on the devices that accept data.
pub fn plan(
    holders: &Holders<'_>,
    first_groups: u32,
    returned: &FormerPositions,
    full: &BTreeSet<DeviceId>,
    available: &BTreeSet<DeviceId>,
) -> Result<PgTable, PlacementError> {
    let Holders { topology, targets, earlier, .. } = *holders;
    if !topology.zones().is_empty() {
        return crate::zones::plan(holders, first_groups, returned, full, available);
    }
    let balanced = earlier.is_empty().then(|| balanced(topology, targets, first_groups, returned)).transpose()?;
    let origins = earlier.last().unwrap_or(&targets);
    let mut plan = targets.clone();
    for at in targets.all_positions() {
        let has_returned = |origin: &DeviceId| returned.get(origin).is_some_and(|former| former.contains(&at));
        let preferred = balanced.as_ref().map_or_else(|| origins.get(at).filter(has_returned), |table| table.get(at));
        if let Some(device) = preferred.filter(|device| targets.get(at) != Some(*device)) {
            holders.retarget(&mut plan, at, device);
        }
    }
    let all = topology.by_domain(targets.failure_domain);
    let spare = available - &(&plan.devices() & &origins.devices());
    let mut quotas = quotas(&plan, all.values().flatten().copied(), &spare);
    for at in targets.all_positions() {
        let Some(target) = plan.get(at) else { continue };
        let mut choices: Vec<DeviceId> = Vec::new();
        let pg = hash::of_pg(PgId { pool: plan.pool, index: at.group });
        if holders.accepting(target).is_none() {
            choices.extend(holders.of(at));
            choices.sort_by_key(|holder| !available.contains(holder));
            choices.extend(best(&all, &holders.taken(&plan, at), pg).map(|device| device.id));
        } else if full.contains(&target) && origins.get(at) != Some(target) {
            let spare = || quotas.iter().filter(|(_, left)| **left > 0).map(|(device, _)| *device);
            choices.extend(spare().find(|device| origins.get(at) == Some(*device)));
            let mut domains = BTreeMap::<_, Vec<_>>::new();
            let new = spare().filter(|device| holders.of(at).all(|holder| holder != *device));
            for device in new.filter_map(|device| topology.device(device)) {
                domains.entry(domain_of(device, plan.failure_domain)).or_default().push(device);
            }
            choices.extend(best(&domains, &holders.taken(&plan, at), pg).map(|device| device.id));
        }
        let chosen = choices.into_iter().find(|device| holders.retarget(&mut plan, at, *device));
        if let Some(left) = chosen.and_then(|device| quotas.get_mut(&device)) {
            *left = left.saturating_sub(1);
        }
    }
    Ok(plan)
}

/// A table with fair shares. A failure domain that stays in a group keeps its position there, because the rule would refuse it
/// any other. Positions that both move are swapped for that, which changes no share.
fn balanced(
    topology: &Topology,
    origins: &PgTable,
    first_groups: u32,
    returned: &FormerPositions,
) -> Result<PgTable, PlacementError> {
    let mut table = assign_by_age(topology, origins, first_groups, returned)?;
    let domain = |device: Option<DeviceId>| Some(domain_of(topology.device(device?)?, origins.failure_domain));
    for (group, before) in table.positions.iter_mut().zip(&origins.positions) {
        let moving: Vec<usize> = (0..group.len()).filter(|at| group[*at] != before[*at]).collect();
        for &at in &moving {
            if let Some(&other) = moving.iter().find(|other| domain(group[**other]) == domain(before[at])) {
                group.swap(at, other);
            }
        }
    }
    Ok(table)
}

/// How many more positions each spare device may take: up to a quarter more than its share, so that a host as large as a
/// lost one can take all its data.
fn quotas<'a>(
    table: &PgTable,
    devices: impl Iterator<Item = &'a Device> + Clone,
    spare: &BTreeSet<DeviceId>,
) -> BTreeMap<DeviceId, u128> {
    let weights: u128 = devices.clone().map(|device| u128::from(device.weight)).sum();
    let positions = (table.positions.len() * table.width) as u128;
    let most = |device: &Device| (positions * u128::from(device.weight) * 5).div_ceil(weights * 4);
    let left = |device: &Device| most(device).saturating_sub(table.positions_of(device.id).count() as u128);
    devices.filter(|device| spare.contains(&device.id)).map(|device| (device.id, left(device))).collect()
}

/// The device for a group by weighted score, first among the domains that are free, then in the domain.
pub(crate) fn best<'a>(
    domains: &BTreeMap<DomainKey<'a>, Vec<&'a Device>>,
    taken: &BTreeSet<DomainKey<'_>>,
    pg: u64,
) -> Option<&'a Device> {
    let score = |identity: u64, weight: u64| exponential(combine(pg, identity)) / weight as f64;
    let of_domain = |(key, devices): &(&DomainKey<'a>, &Vec<&'a Device>)| {
        score(hash::of_domain(key), devices.iter().map(|device| device.weight).sum())
    };
    let free = domains.iter().filter(|(key, _)| !taken.contains(*key));
    let (_, devices) = free.min_by(|a, b| of_domain(a).total_cmp(&of_domain(b)))?;
    let of_device = |device: &Device| score(hash::of_identity(device.id.0), device.weight);
    devices.iter().copied().min_by(|a, b| of_device(a).total_cmp(&of_device(b)))
}
