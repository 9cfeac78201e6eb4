//! Creates a volume, pool or policy together with its settings (docs/design/metadata.md#options), so that it never exists without them.

use crate::addresses::{AddressCommand, ServiceAddress};
use crate::classes::{ClassCommand, Classes};
use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::format::CREATION_SINCE;
use crate::incomplete::{Incomplete, IncompleteCommand};
use crate::name::Name;
use crate::options::{Changes, Target};
use crate::policies::{PolicyCommand, Terms};
use crate::pool_changes::PoolCommand;
use crate::snapshots::SnapshotCommand;
use crate::state::{AckPolicy, MetaState};
use serde::{Deserialize, Serialize};
use xsan_placement::FailureDomain;
use xsan_types::{PoolId, Scheme, VolumeId};

/// An object and its options. Its outcome is that of [`Creation::first_step`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Creation {
    /// The name of the object.
    pub name: Name,
    /// What is created.
    pub object: NewObject,
    /// Its options.
    pub options: Changes,
}

/// What a [`Creation`] creates. Stored in the log like [`Command`]: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewObject {
    /// A volume.
    Volume {
        /// Its pool.
        pool: PoolId,
        /// Bytes, a multiple of 4096.
        size: u64,
        /// Default: the pool's.
        ack: Option<AckPolicy>,
        /// Its policy.
        policy: Option<Name>,
        /// Marks it as incomplete.
        mark: Option<Incomplete>,
        /// Its service address.
        address: Option<ServiceAddress>,
    },
    /// A pool with the default number of placement groups.
    Pool {
        /// Its redundancy.
        scheme: Scheme,
        /// As in [`Command::CreatePool`].
        failure_domain: Option<FailureDomain>,
        /// The ack mode of new volumes.
        ack: AckPolicy,
    },
    /// A policy.
    Policy(Terms),
    /// A pool with device classes.
    PoolWithClasses {
        /// Its redundancy.
        scheme: Scheme,
        /// As in [`Command::CreatePool`].
        failure_domain: Option<FailureDomain>,
        /// Its classes.
        classes: Classes,
    },
    /// A clone. By default it has the size of its snapshot and the pool of its parent.
    Clone {
        /// The parent.
        volume: VolumeId,
        /// The snapshot.
        snapshot: Name,
        /// A larger size.
        size: Option<u64>,
        /// The pool of its own data.
        pool: Option<PoolId>,
        /// Its policy.
        policy: Option<Name>,
    },
    /// A pool with equally many copies in each zone.
    PoolInZones {
        /// Its redundancy.
        scheme: Scheme,
        /// Its zones.
        zones: std::collections::BTreeSet<Name>,
        /// Its classes.
        classes: Classes,
    },
}

impl From<Creation> for Command {
    fn from(creation: Creation) -> Self {
        Self::Create(Box::new(creation))
    }
}

impl Creation {
    pub(crate) fn version(&self) -> u16 {
        let own = if matches!(self.object, NewObject::PoolInZones { .. }) {
            crate::format::ZONES_SINCE
        } else {
            CREATION_SINCE
        };
        self.options.keys().map(|tag| tag.definition().since).fold(own, u16::max)
    }

    /// The command that creates the object.
    pub fn first_step(&self) -> Command {
        let name = self.name.clone();
        match self.object.clone() {
            NewObject::Volume { pool, size, ack, policy, mark: Some(mark), .. } => {
                IncompleteCommand::Create { name, pool, size, ack, policy, mark }.into()
            }
            NewObject::Volume { pool, size, ack, policy: Some(policy), .. } => {
                PolicyCommand::CreateVolume { name, pool, size, ack, policy }.into()
            }
            NewObject::Volume { pool, size, ack, .. } => Command::CreateVolume { name, pool, size, ack },
            NewObject::Pool { scheme, failure_domain, ack } => {
                Command::CreatePool { name, scheme, failure_domain, pg_count: None, ack }
            }
            NewObject::PoolWithClasses { scheme, failure_domain, classes } => {
                ClassCommand::CreatePool { name, scheme, failure_domain, classes }.into()
            }
            NewObject::PoolInZones { scheme, zones, classes } => {
                ClassCommand::CreateInZones { name, scheme, zones, classes }.into()
            }
            NewObject::Clone { volume, snapshot, .. } => {
                Command::Snapshot(SnapshotCommand::Clone { volume, snapshot, name })
            }
            NewObject::Policy(terms) => PolicyCommand::Create { name, terms }.into(),
        }
    }

    /// The commands that apply the settings, given the state and the outcome after the first step.
    fn further_steps(&self, state: &MetaState, created: &Outcome) -> Vec<Command> {
        let target = match *created {
            Outcome::Volume(volume) => Target::Volume(volume),
            Outcome::Pool(pool) => Target::Pool(pool),
            _ => Target::Policy(self.name.clone()),
        };
        let mut steps = state.option_commands(target, self.options.clone());
        if let (NewObject::Volume { address: place @ Some(_), .. }, Outcome::Volume(volume)) = (&self.object, created) {
            steps.push(Command::ServiceAddress(AddressCommand::Set { volume: *volume, place: place.clone() }));
        }
        if let (NewObject::Clone { pool, policy, .. }, &Outcome::Volume(volume)) = (&self.object, created) {
            steps.extend(policy.is_some().then(|| PolicyCommand::OfVolume { volume, policy: policy.clone() }.into()));
            steps.extend(pool.map(|pool| PoolCommand::Change { volume, pool }.into()));
        }
        steps
    }
}

impl MetaState {
    /// Applies all steps or none.
    pub(crate) fn apply_creation(&mut self, creation: &Creation) -> Result<Outcome, MetaError> {
        let mut after = self.clone();
        after.apply(&Command::RaiseVersion { version: creation.version() })?;
        let created = after.apply(&creation.first_step())?;
        if let (NewObject::Clone { size: Some(size), .. }, Outcome::Volume(clone)) = (&creation.object, &created) {
            after.grow_new_clone(*clone, *size)?;
        }
        for step in creation.further_steps(&after, &created) {
            after.apply(&step)?;
        }
        *self = after;
        Ok(created)
    }
}
