//! The planners of metadata versions 8 to 18 (docs/design/placement.md#older-feature-versions), which [`mod@crate::plan`] replaces.
//!
//! Frozen: replicas of older releases run the same code, and all must compute the same tables.

use crate::hash;
use crate::plan::best;
use crate::table::{FormerPositions, PgTable};
use crate::topology::{Device, DomainKey, Topology, domain_of};
use std::collections::{BTreeMap, BTreeSet};
use xsan_types::{DeviceId, PgId};

/// `table` without devices that take no data. Everything else stays: shares are evened out when data rests again.
///
/// `past` are the tables before it that may still count, the newest first. A position goes back to where it was if it can.
/// It never goes to a failure domain in which another position of its group was, unless `emptied` says that this one is
/// done: one domain would have the only copies of both. Where no device is left the position stays.
pub fn redirect(topology: &Topology, table: &PgTable, past: &[&PgTable], emptied: &BTreeSet<DeviceId>) -> PgTable {
    let domains = topology.by_domain(table.failure_domain);
    let takes_data = |id: &DeviceId| topology.device(*id).filter(|device| device.takes_data());
    let (past, mut next) = (Past { tables: past, emptied }, table.clone());
    for (index, group) in (0..).zip(&mut next.positions) {
        for position in 0..group.len() {
            if group[position].is_none_or(|id| takes_data(&id).is_some()) {
                continue;
            }
            let taken = past.taken(topology, table, index, group, position);
            let is_free = |device: &&Device| !taken.contains(&domain_of(device, table.failure_domain));
            let back = past.places(index, position).filter_map(|id| takes_data(&id)).find(is_free);
            let pg = hash::of_pg(PgId { pool: table.pool, index });
            if let Some(device) = back.or_else(|| best(&domains, &taken, pg)) {
                group[position] = Some(device.id);
            }
        }
    }
    next
}

/// `table` with those positions of `returned` devices back that were theirs when the move began. The rest is as for [`redirect`].
pub fn revert(
    topology: &Topology,
    table: &PgTable,
    past: &[&PgTable],
    emptied: &BTreeSet<DeviceId>,
    returned: &FormerPositions,
) -> PgTable {
    let (past, mut next) = (Past { tables: past, emptied }, table.clone());
    for (id, former) in returned {
        let Some(device) = topology.device(*id).filter(|device| device.takes_data()) else { continue };
        for (index, position) in former.iter().map(|at| (at.group, usize::from(at.index))) {
            let Some(group) = next.positions.get_mut(index as usize).filter(|group| position < group.len()) else {
                continue;
            };
            let is_free =
                !past.taken(topology, table, index, group, position).contains(&domain_of(device, table.failure_domain));
            if is_free && past.places(index, position).last() == Some(*id) {
                group[position] = Some(*id);
            }
        }
    }
    next
}

/// `table` with positions that are on their way to devices of `from` sent to those of `to` instead, as far as their
/// shares go. The rest is as for [`redirect`].
pub fn divert(
    topology: &Topology,
    table: &PgTable,
    past: &[&PgTable],
    emptied: &BTreeSet<DeviceId>,
    (from, to): (&BTreeSet<DeviceId>, &BTreeSet<DeviceId>),
) -> PgTable {
    let mut domains = topology.by_domain(table.failure_domain);
    let weights = domains.values().flatten().map(|device| u128::from(device.weight)).sum::<u128>().max(1);
    let cells = table.positions.iter().flatten().count() as u128;
    // A quarter more than its share: a host as large as the lost one must be able to take all of that.
    let most = |device: &&Device| (device.id, (cells * u128::from(device.weight) * 5).div_ceil(weights * 4));
    let mut left: BTreeMap<DeviceId, u128> =
        domains.values().flatten().filter(|device| to.contains(&device.id)).map(most).collect();
    let (past, mut next) = (Past { tables: past, emptied }, table.clone());
    for (index, group) in (0..).zip(&mut next.positions) {
        for position in 0..group.len() {
            if group[position].is_none_or(|id| !from.contains(&id) || past.places(index, position).last() == Some(id)) {
                continue;
            }
            domains.retain(|_, devices| {
                devices.retain(|device| left.get(&device.id).is_some_and(|left| *left > 0));
                !devices.is_empty()
            });
            let taken = past.taken(topology, table, index, group, position);
            if let Some(device) = best(&domains, &taken, hash::of_pg(PgId { pool: table.pool, index })) {
                group[position] = Some(device.id);
                left.entry(device.id).and_modify(|left| *left -= 1);
            }
        }
    }
    next
}

/// Where positions were since the move began.
struct Past<'a> {
    tables: &'a [&'a PgTable],
    emptied: &'a BTreeSet<DeviceId>,
}

impl Past<'_> {
    /// The newest first.
    fn places(&self, group: u32, position: usize) -> impl Iterator<Item = DeviceId> {
        self.tables.iter().filter_map(move |table| *table.positions.get(group as usize)?.get(position)?)
    }

    /// Failure domains that have, or may still have, another position of the group `index`, which is placed as `group` says.
    fn taken<'t>(
        &self,
        topology: &'t Topology,
        table: &PgTable,
        index: u32,
        group: &[Option<DeviceId>],
        position: usize,
    ) -> BTreeSet<DomainKey<'t>> {
        let others = (0..group.len()).filter(|other| *other != position);
        let left =
            others.clone().flat_map(|other| self.places(index, other)).filter(|device| !self.emptied.contains(device));
        let taken = others.filter_map(|other| group[other]).chain(left).filter_map(|id| topology.device(id));
        taken.map(|device| domain_of(device, table.failure_domain)).collect()
    }
}
