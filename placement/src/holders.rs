//! The rule for data movement (docs/design/placement.md#moves): which devices may hold a position, and which targets that leaves it.

use crate::table::{PgTable, Position};
use crate::topology::{Device, DomainKey, Topology, domain_of};
use std::collections::BTreeSet;
use xsan_types::DeviceId;

/// A position with this many holders gains another only if its target is out. A reader may have to ask all of them.
pub const HOLDERS_MAX: usize = 16;

/// The holders of a pool's positions before a plan.
pub struct Holders<'a> {
    /// The devices.
    pub topology: &'a Topology,
    /// The current target of each position.
    pub targets: &'a PgTable,
    /// The other holders, the origins last. Empty if the pool is at rest.
    pub earlier: &'a [&'a PgTable],
    /// Holders whose shards are all at the current targets.
    pub emptied: &'a BTreeSet<DeviceId>,
}

impl<'a> Holders<'a> {
    /// The holders of a position, the origin first. A device may occur more than once.
    pub(crate) fn of(&self, at: Position) -> impl Iterator<Item = DeviceId> {
        self.earlier.iter().rev().chain([&self.targets]).filter_map(move |table| table.get(at))
    }

    /// The device, unless it is out.
    pub(crate) fn accepting(&self, id: DeviceId) -> Option<&'a Device> {
        self.topology.device(id).filter(|device| device.takes_data())
    }

    /// The failure domains that hold another position of the group, now or in `plan`. A target always counts: its device may be
    /// emptied of other positions.
    pub(crate) fn taken(&self, plan: &PgTable, at: Position) -> BTreeSet<DomainKey<'a>> {
        let others = (0..).take(plan.width).filter(|index| *index != at.index).map(|index| Position { index, ..at });
        let devices = others.flat_map(|other| {
            let not_emptied = self.of(other).filter(|device| !self.emptied.contains(device));
            not_emptied.chain(self.targets.get(other)).chain(plan.get(other))
        });
        let devices = devices.filter_map(|id| self.topology.device(id));
        devices.map(|device| domain_of(device, plan.failure_domain)).collect()
    }

    /// Makes a device the target of a position in `plan`, if the rule allows it. Returns whether it did.
    pub(crate) fn retarget(&self, plan: &mut PgTable, at: Position, id: DeviceId) -> bool {
        let Some(device) = self.accepting(id) else { return false };
        let holders: BTreeSet<DeviceId> = self.of(at).collect();
        let must_move = self.targets.get(at).and_then(|target| self.accepting(target)).is_none();
        let is_allowed = (holders.len() < HOLDERS_MAX || holders.contains(&id) || must_move)
            && !self.taken(plan, at).contains(&domain_of(device, plan.failure_domain));
        if is_allowed {
            plan.set(at, Some(id));
        }
        is_allowed
    }
}
