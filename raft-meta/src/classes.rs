//! Device classes, and the pools that are restricted to them (docs/design/placement.md#device-classes).
//! The records are specified in docs/format/records.md.

use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::name::Name;
use crate::records::{Record, Table};
use crate::state::{AckPolicy, MetaState, Pool};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use xsan_placement::{DeviceState, FailureDomain, PlacementError, Topology};
use xsan_types::{DeviceId, PoolId, Scheme};

/// The classes that a pool uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Classes {
    /// Only its devices get positions; `None`: all devices do.
    pub data: Option<Name>,
    /// Preferred for the journals and the index of the pool's volumes.
    pub journal: Option<Name>,
}

/// A change of classes. Stored in the log like [`Command`]: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClassCommand {
    /// Gives devices their first class. Others are skipped, so it never overrides the operator.
    Detected(BTreeMap<DeviceId, Name>),
    /// Changes the class of devices.
    SetDevices(BTreeSet<DeviceId>, Name),
    /// Changes the classes of a pool.
    SetPool(PoolId, Classes),
    /// Creates a pool with classes.
    CreatePool {
        /// Its name.
        name: Name,
        /// Its redundancy.
        scheme: Scheme,
        /// As in [`Command::CreatePool`].
        failure_domain: Option<FailureDomain>,
        /// Its classes.
        classes: Classes,
    },
    /// Creates a pool with equally many copies in each zone, on different hosts.
    CreateInZones {
        /// Its name.
        name: Name,
        /// Its redundancy.
        scheme: Scheme,
        /// Its zones.
        zones: BTreeSet<Name>,
        /// Its classes.
        classes: Classes,
    },
}

impl ClassCommand {
    pub(crate) fn version(&self) -> u16 {
        if matches!(self, Self::CreateInZones { .. }) {
            crate::format::ZONES_SINCE
        } else {
            crate::format::CLASSES_SINCE
        }
    }
}

impl From<ClassCommand> for Command {
    fn from(command: ClassCommand) -> Self {
        Self::Class(Box::new(command))
    }
}

/// Why a command that concerns classes is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClassError {
    /// A class lacks failure domains.
    #[error("pool {pool} needs {needed} {domain}(s) with disks of class {class}, but would have {found}")]
    TooFewDomains {
        /// The pool that the operator has created.
        pool: Name,
        /// Its class or its journal class.
        class: Name,
        /// The pool's failure domain.
        domain: FailureDomain,
        /// How many it needs.
        needed: usize,
        /// How many have a device of that class.
        found: usize,
    },
    /// A journal class would have no effect.
    #[error("a pool with a journal class needs a different class for its data")]
    SameClass,
    /// The name of an index pool is not usable.
    #[error("the index of pool {0} needs a pool named {0}.index, but that name is in use or too long")]
    IndexName(Name),
    /// An index pool is not managed by itself.
    #[error("pool {0}.index only holds the index of pool {0}, and follows its settings; specify pool {0} instead")]
    IndexPool(Name),
}

impl From<ClassError> for MetaError {
    fn from(error: ClassError) -> Self {
        Self::Class(Box::new(error))
    }
}

#[derive(Serialize, Deserialize)]
struct DeviceClass(Name);

impl Record for DeviceClass {
    const TABLE: Table = Table::DeviceClasses;
}

/// One record for all pools, so that a cluster without classes needs one lookup and no allocation.
#[derive(Default, Serialize, Deserialize)]
struct PoolClasses {
    classes: BTreeMap<PoolId, Classes>,
    index_pools: BTreeMap<PoolId, PoolId>,
}

impl Record for PoolClasses {
    const TABLE: Table = Table::PoolClasses;
}

impl MetaState {
    fn pool_classes(&self) -> PoolClasses {
        self.record(None, "").ok().flatten().unwrap_or_default()
    }

    /// The class of a device; `None` until its node has detected it.
    pub fn class_of(&self, device: DeviceId) -> Option<Name> {
        self.record::<DeviceClass>(None, &device.to_string()).ok().flatten().map(|class| class.0)
    }

    /// The classes of a pool.
    pub fn classes_of(&self, pool: PoolId) -> Classes {
        self.pool_classes().classes.remove(&pool).unwrap_or_default()
    }

    /// Whether any pool is restricted to a class.
    pub fn uses_classes(&self) -> bool {
        self.pool_classes().classes.values().any(|classes| classes.data.is_some())
    }

    /// Whether all pools are. Only then is each class rebuilt regardless of the others.
    pub fn are_classes_separate(&self) -> bool {
        self.pools.keys().all(|pool| self.classes_of(*pool).data.is_some())
    }

    /// Whether a device has this class. `None` includes all devices but those of the witness.
    pub fn is_in_class(&self, device: DeviceId, class: Option<&Name>) -> bool {
        !self.is_on_witness(device) && (class.is_none() || self.class_of(device).as_ref() == class)
    }

    /// Whether the class and the zone of a device allow it positions of a pool.
    pub fn is_eligible(&self, pool: PoolId, device: DeviceId) -> bool {
        let zones = self.zones_of(pool);
        self.is_in_class(device, self.classes_of(pool).data.as_ref())
            && (zones.is_empty() || self.zone_among(&zones, device).is_some())
    }

    /// Whether a device is in, and [eligible](Self::is_eligible). For that pool, all others count as out.
    pub fn is_in_for(&self, pool: PoolId, device: DeviceId) -> bool {
        self.devices.get(&device).is_some_and(|record| record.state == DeviceState::In)
            && self.is_eligible(pool, device)
    }

    /// Whether two pools compete for space.
    pub fn share_devices(&self, one: PoolId, other: PoolId) -> bool {
        self.classes_of(one).data.zip(self.classes_of(other).data).is_none_or(|(one, other)| one == other)
    }

    /// The pool that holds the index of this pool's volumes, if it has ever had a journal class.
    pub fn index_pool(&self, pool: PoolId) -> Option<PoolId> {
        self.pool_classes().index_pools.get(&pool).copied()
    }

    /// The inverse of [`MetaState::index_pool`].
    pub fn data_pool(&self, index_pool: PoolId) -> Option<PoolId> {
        self.pool_classes().index_pools.into_iter().find(|(_, index)| *index == index_pool).map(|(pool, _)| pool)
    }

    /// The pool whose settings apply to `pool`: the same, unless it is an index pool.
    pub fn managing_pool<'a>(&'a self, pool: &'a Pool) -> &'a Pool {
        self.data_pool(pool.id).and_then(|owner| self.pools.get(&owner)).unwrap_or(pool)
    }

    /// Checks that a pool may have volumes and settings of its own.
    ///
    /// # Errors
    /// It is an index pool.
    pub fn refuse_index_pool(&self, pool: PoolId) -> Result<(), MetaError> {
        let owner = self.data_pool(pool).and_then(|owner| self.pools.get(&owner));
        owner.map_or(Ok(()), |owner| Err(ClassError::IndexPool(owner.name.clone()).into()))
    }

    /// The devices as the placement of a pool sees them.
    ///
    /// # Errors
    /// As [`MetaState::topology`].
    pub fn topology_of(&self, pool: PoolId) -> Result<Topology, PlacementError> {
        let zones = self.zones_of(pool).iter().map(ToString::to_string).collect();
        Ok(self.topology_in(self.classes_of(pool).data.as_ref())?.in_zones(zones))
    }

    /// Checks that a class has enough failure domains for a pool.
    pub(crate) fn check_domains(
        &self,
        pool: &Name,
        class: Option<&Name>,
        domain: FailureDomain,
        needed: usize,
    ) -> Result<(), MetaError> {
        let Some(class) = class else { return Ok(()) };
        let found = self.topology_in(Some(class))?.domain_count(domain);
        let error = || ClassError::TooFewDomains { pool: pool.clone(), class: class.clone(), domain, needed, found };
        if found < needed { Err(error().into()) } else { Ok(()) }
    }

    /// Applies all of a command or nothing.
    pub(crate) fn apply_class(&mut self, command: &ClassCommand) -> Result<Outcome, MetaError> {
        let (mut after, mut outcome) = (self.clone(), Outcome::Done);
        after.apply(&Command::RaiseVersion { version: command.version() })?;
        match command {
            ClassCommand::Detected(classes) => {
                let is_new = |id: &DeviceId| self.devices.contains_key(id) && self.class_of(*id).is_none();
                classes.iter().filter(|(id, _)| is_new(id)).for_each(|(id, class)| after.set_class(*id, class));
            }
            ClassCommand::SetDevices(devices, class) => {
                for device in devices {
                    self.devices.get(device).ok_or(MetaError::NoDevice(*device))?;
                    if self.is_on_witness(*device) {
                        return Err(crate::WitnessError::HoldsNoData.into());
                    }
                    after.set_class(*device, class);
                }
                after.check_no_pool_shrinks(self)?;
            }
            ClassCommand::SetPool(pool, classes) => {
                after.set_pool_classes(*pool, classes)?;
                if let Some(index) = after.index_pool(*pool).filter(|_| self.index_pool(*pool).is_none()) {
                    after.place_in_zones(index, self.zones_of(*pool))?;
                }
            }
            ClassCommand::CreatePool { name, scheme, failure_domain, classes } => {
                let pool = after.create_pool(
                    name,
                    *scheme,
                    *failure_domain,
                    None,
                    AckPolicy::Replicated,
                    classes.data.as_ref(),
                )?;
                after.set_pool_classes(pool, classes)?;
                outcome = Outcome::Pool(pool);
            }
            ClassCommand::CreateInZones { name, scheme, zones, classes } => {
                let (domain, class) = (Some(FailureDomain::Host), classes.data.as_ref());
                let pool = after.create_pool(name, *scheme, domain, None, AckPolicy::Replicated, class)?;
                after.set_pool_classes(pool, classes)?;
                for id in [pool].into_iter().chain(after.index_pool(pool)) {
                    after.place_in_zones(id, zones.iter().cloned().collect())?;
                }
                outcome = Outcome::Pool(pool);
            }
        }
        if !matches!(command, ClassCommand::Detected(_)) {
            after.check_zones(self)?;
        }
        // Otherwise no map depends on it, and an upgrade has no volume checked again.
        if self.uses_classes() || after.uses_classes() {
            after.bump_epoch();
            after.prune_former_positions();
        }
        *self = after;
        Ok(outcome)
    }

    fn set_class(&mut self, device: DeviceId, class: &Name) {
        self.insert_record(None, &device.to_string(), &DeviceClass(class.clone()));
    }

    /// A pool that is too small already may stay so.
    fn check_no_pool_shrinks(&self, before: &Self) -> Result<(), MetaError> {
        for pool in self.pools.values() {
            let domains = |state: &Self| state.topology_of(pool.id).map(|all| all.domain_count(pool.failure_domain));
            if domains(self)? < domains(before)? {
                self.check_domains(
                    &self.managing_pool(pool).name,
                    self.classes_of(pool.id).data.as_ref(),
                    pool.failure_domain,
                    pool.scheme.width(),
                )?;
            }
        }
        Ok(())
    }

    fn set_pool_classes(&mut self, id: PoolId, classes: &Classes) -> Result<(), MetaError> {
        self.refuse_index_pool(id)?;
        let pool = self.pools.get(&id).ok_or(MetaError::NoPool(id))?.clone();
        let (data, journal, domain) = (classes.data.as_ref(), classes.journal.as_ref(), pool.failure_domain);
        if journal.is_some() && (data.is_none() || data == journal) {
            return Err(ClassError::SameClass.into());
        }
        if data != self.classes_of(id).data.as_ref() {
            self.check_domains(&pool.name, data, domain, pool.scheme.width())?;
        }
        let copies = pool.scheme.tolerates() + 1;
        self.check_domains(&pool.name, journal, domain, copies)?;
        let mut all = self.pool_classes();
        if journal.is_some() && !all.index_pools.contains_key(&id) {
            let name = format!("{}.index", pool.name).parse::<Name>().ok();
            let name = name.filter(|name| self.pool_named(name.as_str()).is_none());
            let name = name.ok_or(ClassError::IndexName(pool.name))?;
            let scheme = Scheme::replica(copies as u8).map_err(|_| PlacementError::Width { width: copies })?;
            all.index_pools.insert(id, self.create_pool(&name, scheme, Some(domain), None, pool.ack, journal)?);
        }
        // Without a journal class, an index pool stays, because snapshots may need its segments.
        if let Some(index) = all.index_pools.get(&id) {
            all.classes.insert(*index, Classes { data: journal.or(data).cloned(), journal: None });
        }
        all.classes.insert(id, classes.clone());
        self.insert_record(None, "", &all);
        Ok(())
    }

    /// Forgets the classes of devices and pools that are gone.
    pub(crate) fn prune_classes(&mut self) {
        let known: BTreeSet<String> = self.devices.keys().map(ToString::to_string).collect();
        let names = self.records::<DeviceClass>(None).map(|(name, _)| name).filter(|name| !known.contains(*name));
        for name in names.map(str::to_owned).collect::<Vec<_>>() {
            self.remove_record::<DeviceClass>(None, &name);
        }
        let mut all = self.pool_classes();
        if all.classes.keys().any(|pool| !self.pools.contains_key(pool)) {
            all.classes.retain(|pool, _| self.pools.contains_key(pool));
            all.index_pools.retain(|pool, _| self.pools.contains_key(pool));
            self.insert_record(None, "", &all);
        }
    }
}
