//! Applies commands. Pure and deterministic: every replica gets the same state from the same commands.
//!
//! Each handler checks everything first and changes the state last, so that a refused command changes nothing.

use crate::addresses::AddressCommand;
use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::format::{self, SCALE_SINCE};
use crate::name::Name;
use crate::options::Target;
use crate::register::{VolumeRegister, Writer, size_is_allowed};
use crate::state::{AckPolicy, DeviceRecord, MetaState, Node, NodeState, Pool, Volume};
use std::sync::Arc;
use xsan_placement::{DeviceState, FailureDomain, Shape, assign, suggested_pg_count};
use xsan_types::{DeviceId, NodeId, PoolId, RegisterChange, RegisterError, Scheme, VolumeId};

impl MetaState {
    /// Applies one command.
    ///
    /// # Errors
    /// Why it was refused; the state is unchanged then.
    pub fn apply(&mut self, command: &Command) -> Result<Outcome, MetaError> {
        let outcome = match self.may_overbook(command) {
            true => self.unless_overbooked(|state| state.change(command))?,
            false => self.change(command)?,
        };
        let before = self.version;
        self.version = before.max(command.version());
        if before < SCALE_SINCE && self.version >= SCALE_SINCE {
            self.import_tombstones();
        }
        self.spread_encryption(command, &outcome);
        Ok(outcome)
    }

    fn change(&mut self, command: &Command) -> Result<Outcome, MetaError> {
        match command {
            Command::AddNode { name, host, rack, zone } => self.add_node(name, host, rack, zone).map(Outcome::Node),
            Command::AddDevice { device, node, capacity } => self.add_device(*device, *node, *capacity),
            Command::SetNodeState { node, state } => self.set_node_state(*node, *state),
            Command::SetDeviceState { device, state } => self.set_device_state(*device, *state),
            Command::CreatePool { name, scheme, failure_domain, pg_count, ack } => {
                self.create_pool(name, *scheme, *failure_domain, *pg_count, *ack, None).map(Outcome::Pool)
            }
            Command::DeletePool { pool } => self.delete_pool(*pool),
            Command::PlaceEmptied { pool, map_epoch, device } => self.place_emptied(*pool, *map_epoch, *device),
            Command::RemoveDevice { device } => self.remove_device(*device),
            Command::LoseDevice { device } => self.lose_device(*device),
            Command::RemoveLostDevice { device } => self.remove_lost_device(*device),
            Command::CreateVolume { name, pool, size, ack } => {
                self.create_volume(name, *pool, *size, *ack, None).map(Outcome::Volume)
            }
            Command::Class(command) => self.apply_class(command),
            Command::AdmitWitness(candidacy) => self.admit_witness(candidacy).map(Outcome::Node),
            Command::Batch(batch) => self.apply_batch(batch),
            Command::Ownership(command) => self.apply_ownership(command),
            Command::Create(creation) => self.apply_creation(creation),
            Command::RenameVolume { volume, name } => self.rename_volume(*volume, name),
            Command::SetVolumePolicy { volume, ack } => {
                self.open_volume(*volume)?.ack = *ack;
                Ok(Outcome::Done)
            }
            Command::SetOptions { target, changes } => self.set_options(target, changes),
            Command::RaiseVersion { .. } => Ok(Outcome::Done),
            Command::SetTier { pool, tier } => self.set_tier(*pool, tier.as_ref()),
            Command::Policy(command) => self.change_policies(command),
            Command::Pool(command) => self.change_pool(command),
            Command::Rebalance(command) => self.rebalance(command),
            Command::AutoOut { devices, epoch } => self.auto_out(devices, *epoch),
            Command::SetMaintenance { node, seconds } => self.set_maintenance(*node, *seconds),
            Command::PauseJob { job, paused } => Ok(self.pause(*job, *paused)),
            Command::ChangeRegister { volume, generation, version, token, change } => {
                let digest = format::command_digest(command);
                let writer = Writer { generation: *generation, version: *version, token: *token, digest };
                self.check_pins(*volume, change)?;
                let outcome = self.change_register(*volume, writer, change)?;
                self.note_pins(*volume, change);
                Ok(outcome)
            }
            Command::PlanMove { .. }
            | Command::RedirectMove { .. }
            | Command::RevertMove { .. }
            | Command::Divert { .. }
            | Command::FinishMove { .. }
            | Command::CancelMove { .. }
            | Command::PinCheckpoint { .. }
            | Command::UnpinCheckpoint { .. }
            | Command::ShareVolume { .. }
            | Command::SetOnFull { .. }
            | Command::SetQuota { .. }
            | Command::SetRebuildAfter { .. }
            | Command::AllowBands
            | Command::RememberPositions => self.apply_legacy(command),
            Command::Safeguard(command) => self.apply_safeguard(command),
            Command::Backup(command) => self.apply_backup(command),
            Command::Attachments(changes) => Ok(self.change_attachments(changes)),
            Command::Incomplete(command) => self.apply_incomplete(command),
            Command::Records(transaction) => self.apply_records(transaction),
            Command::SetSchedule { schedule, records } => self.apply_schedule(schedule, records),
            Command::Snapshot(command) => self.apply_snapshot(command),
            Command::Trash(command) => self.apply_trash(command),
            Command::ServiceAddress(AddressCommand::Set { volume, place }) => self.set_address(*volume, place.as_ref()),
            Command::ServiceAddress(AddressCommand::Clients { volume, generation, clients }) => {
                self.note_clients(*volume, *generation, clients)
            }
            Command::SetAuthority(authority) => self.set_authority(authority),
            Command::AddToken { number, token, now_millis } => self.add_token(*number, token, *now_millis),
            Command::RevokeToken { number } => {
                self.hosts.tokens.remove(number).map(|_| Outcome::Done).ok_or(MetaError::TokenUnknown)
            }
            Command::AdmitNode(candidacy) => self.admit(candidacy).map(Outcome::Node),
            Command::SetNodeAddress { node, address } => self.set_node_address(*node, address),
            Command::RenameNode { node, name } => self.rename_node(*node, name),
            Command::ReportNode { node, from, to, now_millis, reason, .. } => {
                self.report_node(*node, (*from, *to), *now_millis, reason)
            }
            Command::VolumeServed { volume, generation, node } => self.volume_served(*volume, *generation, *node),
        }
    }

    /// The cluster map changed.
    pub(crate) fn bump_epoch(&mut self) {
        self.epoch = self.epoch.next();
    }

    pub(crate) fn add_node(
        &mut self,
        name: &Name,
        host: &Name,
        rack: &Option<Name>,
        zone: &Option<Name>,
    ) -> Result<NodeId, MetaError> {
        if self.node_named(name.as_str()).is_some() {
            return Err(MetaError::NameTaken);
        }
        let elsewhere = self.nodes.values().find(|node| {
            node.state != NodeState::Removed && node.host == *host && (&node.rack, &node.zone) != (rack, zone)
        });
        if let Some(node) = elsewhere {
            return Err(MetaError::HostElsewhere(node.id));
        }
        let id = self.next_node;
        self.next_node = NodeId(id.0.checked_add(1).ok_or(MetaError::IdsExhausted)?);
        let node = Node {
            id,
            name: name.clone(),
            host: host.clone(),
            rack: rack.clone(),
            zone: zone.clone(),
            state: NodeState::Joining,
        };
        self.nodes.insert(id, node);
        self.bump_epoch();
        Ok(id)
    }

    fn add_device(&mut self, device: DeviceId, node: NodeId, capacity: u64) -> Result<Outcome, MetaError> {
        if self.node(node).is_none() {
            return Err(MetaError::NoNode(node));
        }
        if self.devices.contains_key(&device) {
            return Err(MetaError::DeviceKnown(device));
        }
        if self.removed_devices.contains(&device) {
            return Err(MetaError::DeviceRemoved(device));
        }
        if capacity == 0 {
            return Err(MetaError::NoCapacity);
        }
        self.devices.insert(device, DeviceRecord { id: device, node, capacity, state: DeviceState::In });
        self.settle_draining(node);
        self.bump_epoch();
        Ok(Outcome::Done)
    }

    pub(crate) fn set_node_state(&mut self, id: NodeId, to: NodeState) -> Result<Outcome, MetaError> {
        let from = self.node(id).ok_or(MetaError::NoNode(id))?.state;
        if from == to {
            return Ok(Outcome::Done);
        }
        // Joining is a beginning only; everything else may follow everything else.
        if to == NodeState::Joining {
            return Err(MetaError::Transition { from, to });
        }
        if to == NodeState::Removed {
            if let Some(device) = self.devices_of(id).find(|device| self.is_in_use(device.id)) {
                return Err(MetaError::DeviceInUse(device.id));
            }
            self.devices.retain(|_, device| device.node != id);
            self.lost_devices.retain(|device| self.devices.contains_key(device));
            self.auto_out.retain(|device| self.devices.contains_key(device));
            self.prune_former_positions();
            self.maintenance.remove(&id);
            self.hosts.nodes.remove(&id);
            self.prune_classes();
        }
        if let Some(node) = self.nodes.get_mut(&id) {
            node.state = to;
        }
        if to == NodeState::Up {
            self.settle_draining(id);
            if from == NodeState::Down {
                self.maintenance.remove(&id);
            }
        }
        self.bump_epoch();
        Ok(Outcome::Done)
    }

    /// A node that is up and whose devices are all out is draining; else it is not. Those that were only away come in again.
    pub(crate) fn settle_draining(&mut self, id: NodeId) {
        let leaves = |device: &DeviceRecord| device.state == DeviceState::Out && !self.auto_out.contains(&device.id);
        let is_out = self.devices_of(id).next().is_some() && self.devices_of(id).all(leaves);
        match self.nodes.get_mut(&id) {
            Some(node) if node.state == NodeState::Up && is_out => node.state = NodeState::Draining,
            Some(node) if node.state == NodeState::Draining && !is_out => node.state = NodeState::Up,
            _ => {}
        }
    }

    fn remove_device(&mut self, id: DeviceId) -> Result<Outcome, MetaError> {
        if self.devices.contains_key(&id) && self.is_in_use(id) {
            return Err(MetaError::DeviceInUse(id));
        }
        self.forget_device(id)
    }

    /// Tables and journal sets go on naming it until a move or a new owner replaces it.
    fn remove_lost_device(&mut self, id: DeviceId) -> Result<Outcome, MetaError> {
        if self.removed_devices.contains(&id) {
            return Ok(Outcome::Done);
        }
        if self.devices.contains_key(&id) && !self.lost_devices.contains(&id) {
            return Err(MetaError::DeviceInUse(id));
        }
        self.forget_device(id)
    }

    fn forget_device(&mut self, id: DeviceId) -> Result<Outcome, MetaError> {
        let node = self.devices.get(&id).ok_or(MetaError::NoDevice(id))?.node;
        self.devices.remove(&id);
        self.lost_devices.remove(&id);
        self.auto_out.remove(&id);
        self.prune_former_positions();
        self.prune_classes();
        self.removed_devices.insert(id);
        self.settle_draining(node);
        self.bump_epoch();
        Ok(Outcome::Done)
    }

    fn lose_device(&mut self, id: DeviceId) -> Result<Outcome, MetaError> {
        if !self.devices.contains_key(&id) {
            return Err(MetaError::NoDevice(id));
        }
        if !self.lost_devices.insert(id) {
            return Ok(Outcome::Done);
        }
        self.set_device_state(id, DeviceState::Out)?;
        // Also if it was out: what was found before this map may have been found on it.
        self.bump_epoch();
        Ok(Outcome::Done)
    }

    fn set_device_state(&mut self, id: DeviceId, state: DeviceState) -> Result<Outcome, MetaError> {
        let device = self.devices.get_mut(&id).ok_or(MetaError::NoDevice(id))?;
        if state == DeviceState::In && self.lost_devices.contains(&id) {
            return Err(MetaError::DeviceLost(id));
        }
        // Whoever says so himself means it for good.
        let was_auto_out = self.auto_out.remove(&id);
        if device.state != state || was_auto_out {
            device.state = state;
            let node = device.node;
            self.prune_former_positions();
            self.settle_draining(node);
            self.bump_epoch();
        }
        Ok(Outcome::Done)
    }

    pub(crate) fn create_pool(
        &mut self,
        name: &Name,
        scheme: Scheme,
        failure_domain: Option<FailureDomain>,
        pg_count: Option<u32>,
        ack: AckPolicy,
        class: Option<&Name>,
    ) -> Result<PoolId, MetaError> {
        if self.pool_named(name.as_str()).is_some() {
            return Err(MetaError::NameTaken);
        }
        let failure_domain = match failure_domain {
            Some(FailureDomain::Node) if !self.single_host => FailureDomain::Host,
            Some(domain) => domain,
            None if self.single_host => FailureDomain::Node,
            None => FailureDomain::Host,
        };
        self.check_domains(name, class, failure_domain, scheme.width())?;
        let topology = self.topology_in(class)?;
        let device_count = topology.devices().iter().filter(|device| device.takes_data()).count();
        let pg_count = pg_count.unwrap_or_else(|| suggested_pg_count(device_count, scheme.width()));
        let id = self.next_pool;
        let shape = Shape { pool: id, width: scheme.width(), failure_domain, pg_count };
        let table = Arc::new(assign(&topology, shape, None)?);
        self.next_pool = PoolId(id.0.checked_add(1).ok_or(MetaError::IdsExhausted)?);
        self.bump_epoch();
        let (name, map_epoch) = (name.clone(), self.epoch);
        self.pools.insert(id, Pool { id, name, scheme, failure_domain, ack, map_epoch, table, next: None });
        self.init_pool_options(id);
        Ok(id)
    }

    fn delete_pool(&mut self, id: PoolId) -> Result<Outcome, MetaError> {
        if !self.pools.contains_key(&id) {
            return Err(MetaError::NoPool(id));
        }
        self.refuse_index_pool(id)?;
        if let Some(volume) = self.volumes_in(id).next() {
            return Err(MetaError::PoolInUse(volume.id));
        }
        if self.is_pool_of_policy(id) {
            return Err(MetaError::PoolOfPolicy);
        }
        for id in [id].into_iter().chain(self.index_pool(id)) {
            self.pools.remove(&id);
            self.emptied.remove(&id);
            self.redirected.remove(&id);
            self.former_positions.remove(&id);
            self.first_groups.remove(&id);
            self.forget_zones(id);
            self.tiers.remove(&id);
            self.policies.of_pools.remove(&id);
            self.remove_options(&Target::Pool(id));
            self.remove_default_grants(&Target::Pool(id));
        }
        self.prune_classes();
        self.bump_epoch();
        Ok(Outcome::Done)
    }

    pub(crate) fn create_volume(
        &mut self,
        name: &Name,
        pool: PoolId,
        size: u64,
        ack: Option<AckPolicy>,
        policy: Option<&Name>,
    ) -> Result<VolumeId, MetaError> {
        self.policies.known(policy)?;
        if self.volume_names.contains_key(name) {
            return Err(MetaError::NameTaken);
        }
        self.refuse_index_pool(pool)?;
        let default = self.pools.get(&pool).ok_or(MetaError::NoPool(pool))?.ack;
        if !size_is_allowed(size) {
            return Err(MetaError::VolumeBytes(size));
        }
        let (ack, register) = (ack.unwrap_or(default), VolumeRegister::new(size));
        let id = self.new_volume(|id| Volume { id, name: name.clone(), pool, ack, register })?;
        self.policies.of_volumes.put(id, policy.cloned());
        Ok(id)
    }

    /// Under the next id. Its name is free.
    pub(crate) fn new_volume(&mut self, make: impl FnOnce(VolumeId) -> Volume) -> Result<VolumeId, MetaError> {
        let id = self.next_volume;
        self.next_volume = VolumeId(id.0.checked_add(1).ok_or(MetaError::IdsExhausted)?);
        let volume = make(id);
        self.volume_names.insert(volume.name.clone(), id);
        self.volumes.insert(id, volume);
        Ok(id)
    }

    fn rename_volume(&mut self, id: VolumeId, name: &Name) -> Result<Outcome, MetaError> {
        let taken = self.volume_names.get(name).copied();
        self.open_volume(id)?;
        match taken {
            Some(other) if other != id => return Err(MetaError::NameTaken),
            Some(_) => return Ok(Outcome::Done),
            None => {}
        }
        self.fence_name(id);
        let old = std::mem::replace(&mut self.open_volume(id)?.name, name.clone());
        self.volume_names.remove(&old);
        self.volume_names.insert(name.clone(), id);
        Ok(Outcome::Done)
    }

    /// One that people may change: it is neither deleted nor in the trash.
    pub(crate) fn open_volume(&mut self, id: VolumeId) -> Result<&mut Volume, MetaError> {
        let is_open = |volume: &&mut Volume| !volume.is_deleted() && !self.trash.contains_key(&id);
        self.volumes.get_mut(&id).filter(is_open).ok_or(MetaError::NoVolume(id))
    }

    pub(crate) fn change_register(
        &mut self,
        id: VolumeId,
        writer: Writer,
        change: &RegisterChange,
    ) -> Result<Outcome, MetaError> {
        if self.is_held(id) {
            return Err(RegisterError::Invalid.into());
        }
        let Some(volume) = self.volumes.get_mut(&id) else {
            let mut compacted = self.register_of(id).ok_or(RegisterError::NotFound)?.into_owned();
            return Ok(Outcome::Register(compacted.change(id, writer, change)?.clone()));
        };
        if self.version >= format::CONDITIONAL_TAKE_SINCE && *change == RegisterChange::Take {
            volume.register.check_take(writer)?;
        }
        let before = volume.register().generation;
        let register = volume.register.change(id, writer, change)?.clone();
        let is_named = self.volume_names.get(&volume.name) == Some(&id);
        if volume.is_deleted() && (is_named || self.trash.contains_key(&id)) {
            if is_named {
                self.volume_names.remove(&volume.name);
                self.fence_name(id);
            }
            self.remove_from_trash(id);
            self.hosts.served.remove(&id);
            self.addresses.remove(&id);
            self.policies.of_volumes.remove(&id);
            self.leaving.remove(&id);
            self.safeguards.suspects.remove(&id);
            self.attachments.remove(&id);
            self.incomplete.remove(&id);
            self.remove_records(id);
            self.remove_options(&Target::Volume(id));
            self.add_tombstone(id);
        } else if *change == RegisterChange::Take && register.generation > before {
            self.note_take(id, register.generation);
        }
        Ok(Outcome::Register(register))
    }
}
