//! The rules of the state, which no command can break.

use crate::policies::Policies;
use crate::register::size_is_allowed;
use crate::snapshots::PinId;
use crate::state::{MetaState, Volume};
use std::collections::BTreeSet;
use std::fmt;
use xsan_placement::{DeviceState, PgTable};
use xsan_types::{DeviceId, PoolId, SetId};

/// A rule of the state that does not hold: a bug, or damage that no checksum has found.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BrokenRule(String);

fn rule(holds: bool, otherwise: fmt::Arguments<'_>) -> Result<(), BrokenRule> {
    holds.ok_or_else(|| BrokenRule(otherwise.to_string()))
}

impl MetaState {
    /// Checks a state that comes from a disk, another host or a test.
    ///
    /// # Errors
    /// The first rule that does not hold.
    pub fn check(&self) -> Result<(), BrokenRule> {
        self.check_devices()?;
        self.check_pools()?;
        self.check_volumes()?;
        self.check_settings()?;
        self.topology().map(drop).map_err(|error| BrokenRule(error.to_string()))
    }

    fn check_devices(&self) -> Result<(), BrokenRule> {
        for (id, node) in &self.nodes {
            let holds = *id == node.id && *id < self.next_node;
            rule(holds, format_args!("{id} is stored under the wrong ID, or its ID has not been allocated"))?;
        }
        for id in self.hosts.nodes.keys().chain(self.maintenance.keys()) {
            rule(self.node(*id).is_some(), format_args!("{id} has a host record but no node record"))?;
        }
        for (id, device) in &self.devices {
            let holds = *id == device.id && self.node(device.node).is_some() && device.capacity > 0;
            rule(holds, format_args!("device {id} has no node or no capacity"))?;
        }
        for id in self.lost_devices.iter().chain(&self.auto_out) {
            let is_out = self.devices.get(id).is_some_and(|device| device.state == DeviceState::Out);
            rule(is_out, format_args!("device {id} is marked lost or out but is still in use"))?;
        }
        Ok(())
    }

    fn check_pools(&self) -> Result<(), BrokenRule> {
        let rule = |holds, id: &PoolId| rule(holds, format_args!("the placement tables of pool {id} are inconsistent"));
        let is_known = |device: &DeviceId| self.devices.contains_key(device) || self.removed_devices.contains(device);
        let moves = |id| self.pools.get(id).is_some_and(|pool| pool.next.is_some());
        for (id, pool) in &self.pools {
            let fits = |table: &PgTable| {
                table.pool == *id
                    && table.width == pool.scheme.width()
                    && table.failure_domain == pool.failure_domain
                    && table.positions.iter().flatten().flatten().all(is_known)
            };
            rule(*id == pool.id && *id < self.next_pool && self.tables_of(pool).all(fits), id)?;
        }
        for (id, emptied) in &self.emptied {
            rule(moves(id) && emptied.iter().all(is_known), id)?;
        }
        for (id, tables) in &self.redirected {
            rule(moves(id) && !tables.is_empty(), id)?;
        }
        for (id, former) in &self.former_positions {
            rule(self.pools.contains_key(id) && former.keys().all(|device| self.devices.contains_key(device)), id)?;
        }
        self.first_groups.iter().try_for_each(|(id, first)| rule(self.pools.contains_key(id) && *first > 0, id))
    }

    fn check_volumes(&self) -> Result<(), BrokenRule> {
        let invalid = |id| BrokenRule(format!("the name, pool or register of volume {id} is inconsistent"));
        for (id, volume) in &self.volumes {
            let named = self.volume_names.get(&volume.name) == Some(id);
            let register = volume.register();
            let set = register.set.as_ref().map_or(SetId::default(), |set| set.id);
            let holds = *id == volume.id
                && *id < self.next_volume
                && named != (volume.is_deleted() || self.is_trashed(*id))
                && (volume.is_deleted() || self.pools.contains_key(&volume.pool))
                && size_is_allowed(register.size)
                && set.generation <= register.generation;
            holds.ok_or_else(|| invalid(*id))?;
        }
        for (id, leaving) in &self.leaving {
            let is_left = |pool: &PoolId| self.pools.contains_key(pool) && self.volumes[id].pool != *pool;
            let fits = self.volume(*id).is_some() && !leaving.pools.is_empty() && leaving.pools.iter().all(is_left);
            rule(fits, format_args!("the pool migration record of volume {id} is inconsistent"))?;
        }
        for (id, records) in &self.pins {
            let pins = self.volume(*id).map_or(&[][..], |volume| &volume.register().pins);
            let is_pinned = |root: &u64| pins.iter().any(|pin| pin.segment.number == *root);
            rule(records.keys().all(is_pinned), format_args!("a snapshot of volume {id} has no pinned checkpoint"))?;
        }
        for (id, origins) in &self.origins {
            let is_known = |pin: &PinId| self.pins.get(&pin.volume).is_some_and(|it| it.contains_key(&pin.root));
            let holds = self.volume(*id).is_some() && origins.iter().all(is_known);
            rule(holds, format_args!("clone {id} has no pinned checkpoint"))?;
        }
        for id in self.trash.keys() {
            let of_this_name = |volume: &Volume| self.trashed_named(volume.name.as_str()) == Some(volume);
            let holds = self.volume(*id).is_some_and(of_this_name) && !self.addresses.contains_key(id);
            rule(holds, format_args!("the trash record of volume {id} is inconsistent"))?;
        }
        let are_named = self.live_volumes().count() == self.volume_names.len() + self.trash.len();
        rule(are_named, format_args!("a volume name refers to a volume that does not exist"))?;
        let absent = self.attachments.keys().chain(self.incomplete.keys()).find(|id| self.volume(**id).is_none());
        absent.copied().or_else(|| self.invalid_tombstone()).map_or(Ok(()), |id| Err(invalid(id)))
    }

    fn check_settings(&self) -> Result<(), BrokenRule> {
        let mut addresses = BTreeSet::new();
        for (id, record) in &self.addresses {
            let holds =
                self.volume(*id).is_some() && record.place.is_usable() && addresses.insert(record.place.address);
            rule(holds, format_args!("the service address of volume {id} is invalid"))?;
        }
        for (target, tag) in self.options.keys() {
            rule(self.check_option(target, *tag).is_ok(), format_args!("the options of {target:?} are inconsistent"))?;
        }
        for id in self.rebuild_after.keys().chain(self.tiers.keys()) {
            rule(self.pools.contains_key(id), format_args!("pool {id} has settings but does not exist"))?;
        }
        for (name, schedule) in &self.backup_schedules {
            let is_valid = self.are_valid(&schedule.settings);
            rule(is_valid, format_args!("the settings of backup schedule {name} are invalid"))?;
        }
        let Policies { named, of_pools, of_volumes } = &self.policies;
        let holds = of_pools.iter().all(|(id, policy)| self.pools.contains_key(id) && named.contains_key(policy))
            && of_volumes.iter().all(|(id, policy)| self.volume(*id).is_some() && named.contains_key(policy));
        rule(holds, format_args!("a policy assignment refers to a policy, pool or volume that does not exist"))
    }
}
