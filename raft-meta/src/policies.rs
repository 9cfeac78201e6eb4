//! Policies: what volumes are held to (docs/design/scheduling.md#policies-and-rate-limits).

use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::format::{POLICIES_SINCE, RESERVATIONS_SINCE};
use crate::name::Name;
use crate::options::{TERMS, Target, put};
use crate::pool_changes::PoolCommand;
use crate::sharing::SharedMap;
use crate::state::{AckPolicy, MetaState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use xsan_types::{PoolId, VolumeId};

/// The policy options that are older than version 19, stored by position. A new option is only a row in [`crate::options`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Term {
    /// Most reads and writes a second.
    MaxIops,
    /// Most bytes a second that are read and written.
    MaxBandwidth,
    /// So many seconds' worth of its limits a volume may save up.
    Burst,
    /// The pool of volumes that have the policy themselves, by its number.
    Pool,
    /// When writes are acknowledged: 0 when they are replicated, 1 when they are persisted.
    Ack,
    /// Reads and writes a second that are reserved for each volume.
    MinIops,
    /// Segments are compressed: 1 for LZ4.
    Compress,
}

/// The terms of a policy. What is not there is not limited.
pub type Terms = BTreeMap<Term, u64>;

/// All policies, and who has them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policies {
    /// By name.
    pub named: BTreeMap<Name, Terms>,
    /// Of pools: what their volumes have that have none of their own.
    pub of_pools: BTreeMap<PoolId, Name>,
    /// Of volumes.
    pub of_volumes: SharedMap<VolumeId, Name>,
}

/// A change of policies. Stored in the log like [`crate::Command`]: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyCommand {
    /// Makes a policy.
    Create {
        /// Its name.
        name: Name,
        /// What it says.
        terms: Terms,
    },
    /// Changes a policy, for all that have it.
    Change {
        /// Which.
        name: Name,
        /// What it says from now on.
        terms: Terms,
    },
    /// Refused while somebody has it. Volumes in the trash let go of it.
    Delete {
        /// Which.
        name: Name,
    },
    /// Gives a pool's volumes a policy.
    OfPool {
        /// Which.
        pool: PoolId,
        /// `None`: none any more.
        policy: Option<Name>,
    },
    /// Gives a volume a policy of its own.
    OfVolume {
        /// Which.
        volume: VolumeId,
        /// `None`: that of its pool again.
        policy: Option<Name>,
    },
    /// Says how much may be reserved, for all volumes together. It may be less than is: hosts can be lost.
    SetReservable {
        /// Reads and writes a second.
        iops: u64,
    },
    /// As [`Command::CreateVolume`], with a policy of its own: what its pool's policy reserves does not count for it.
    CreateVolume {
        /// Its name.
        name: Name,
        /// Its pool.
        pool: PoolId,
        /// Bytes.
        size: u64,
        /// `None`: as its pool says.
        ack: Option<AckPolicy>,
        /// Which.
        policy: Name,
    },
}

impl PolicyCommand {
    /// See [`Command::version`].
    pub(crate) fn version(&self) -> u16 {
        match self {
            Self::Create { terms, .. } | Self::Change { terms, .. } => {
                let used = TERMS.iter().filter(|(_, term)| terms.contains_key(term));
                used.map(|(tag, _)| tag.definition().since).fold(POLICIES_SINCE, u16::max)
            }
            Self::SetReservable { .. } | Self::CreateVolume { .. } => RESERVATIONS_SINCE,
            Self::Delete { .. } | Self::OfPool { .. } | Self::OfVolume { .. } => POLICIES_SINCE,
        }
    }
}

impl From<PolicyCommand> for Command {
    fn from(command: PolicyCommand) -> Self {
        Self::Policy(command)
    }
}

impl Policies {
    pub(crate) fn known(&self, name: Option<&Name>) -> Result<(), MetaError> {
        let is_known = name.is_none_or(|name| self.named.contains_key(name));
        if is_known { Ok(()) } else { Err(MetaError::NoPolicy) }
    }
}

impl MetaState {
    /// Whether a policy has its volumes in a pool.
    pub(crate) fn is_pool_of_policy(&self, pool: PoolId) -> bool {
        self.policies.named.values().any(|terms| terms.get(&Term::Pool) == Some(&pool.0.into()))
    }

    /// The pool that its own policy has a volume in. (That of a pool says nothing about it: its volumes are there.)
    pub fn pool_of_policy(&self, volume: VolumeId) -> Option<PoolId> {
        self.pool_selected_by(self.policies.of_volumes.get(&volume)?.as_str())
    }

    /// The pool that a policy selects.
    pub fn pool_selected_by(&self, policy: &str) -> Option<PoolId> {
        Some(PoolId(u32::try_from(*self.policies.named.get(policy)?.get(&Term::Pool)?).ok()?))
    }

    /// Whether its policy has a volume's segments compressed.
    pub fn compresses(&self, volume: VolumeId) -> bool {
        self.policy_of(volume).is_some_and(|(_, terms)| terms.contains_key(&Term::Compress))
    }

    /// What has to be done so that all volumes are as their policies say.
    pub fn policy_steps(&self) -> Vec<Command> {
        let mut steps = Vec::new();
        if !self.policies.named.values().any(|terms| terms.contains_key(&Term::Pool) || terms.contains_key(&Term::Ack))
        {
            return steps;
        }
        for volume in self.volume_names.values().filter_map(|id| self.volume(*id)) {
            let Some((_, terms)) = self.policy_of(volume.id) else { continue };
            if let Some(pool) = self.pool_of_policy(volume.id).filter(|pool| *pool != volume.pool) {
                steps.push(PoolCommand::Change { volume: volume.id, pool }.into());
            }
            let ack =
                terms.get(&Term::Ack).map(|&ack| if ack == 0 { AckPolicy::Replicated } else { AckPolicy::Persisted });
            if let Some(ack) = ack.filter(|ack| *ack != volume.ack) {
                steps.push(Command::SetVolumePolicy { volume: volume.id, ack });
            }
        }
        steps
    }

    /// The policy that a volume is held to, with its name.
    pub fn policy_of(&self, volume: VolumeId) -> Option<(&Name, &Terms)> {
        let Policies { named, of_pools, of_volumes } = &self.policies;
        if named.is_empty() {
            return None;
        }
        let of_pool = || of_pools.get(&self.volume(volume)?.pool);
        named.get_key_value(of_volumes.get(&volume).or_else(of_pool)?)
    }

    pub(crate) fn change_policies(&mut self, command: &PolicyCommand) -> Result<Outcome, MetaError> {
        if let PolicyCommand::Create { terms, .. } | PolicyCommand::Change { terms, .. } = command
            && let Some(&pool) = terms.get(&Term::Pool)
        {
            let pool = PoolId(u32::try_from(pool).unwrap_or(0));
            self.pools.get(&pool).ok_or(MetaError::NoPool(pool))?;
            self.refuse_index_pool(pool)?;
        }
        match command {
            PolicyCommand::Create { name, .. } if self.policies.named.contains_key(name) => {
                return Err(MetaError::NameTaken);
            }
            PolicyCommand::Create { name, terms } => drop(self.policies.named.insert(name.clone(), terms.clone())),
            PolicyCommand::Change { name, terms } => {
                *self.policies.named.get_mut(name).ok_or(MetaError::NoPolicy)? = terms.clone();
            }
            PolicyCommand::Delete { name } => {
                self.policies.known(Some(name))?;
                let of_volumes = self.policies.of_volumes.iter().filter(|(volume, _)| !self.is_trashed(**volume));
                let mut used = self.policies.of_pools.values().chain(of_volumes.map(|(_, used)| used));
                if used.any(|used| used == name) {
                    return Err(MetaError::PolicyInUse);
                }
                drop(used);
                self.policies.named.remove(name);
                self.policies.of_volumes.retain(|_, used| used != name);
                self.remove_options(&Target::Policy(name.clone()));
                self.remove_default_grants(&Target::Policy(name.clone()));
            }
            PolicyCommand::OfPool { pool, policy } => {
                if !self.pools.contains_key(pool) {
                    return Err(MetaError::NoPool(*pool));
                }
                self.policies.known(policy.as_ref())?;
                put(&mut self.policies.of_pools, *pool, policy.clone());
            }
            PolicyCommand::OfVolume { volume, policy } => {
                self.volume(*volume).ok_or(MetaError::NoVolume(*volume))?;
                self.policies.known(policy.as_ref())?;
                self.policies.of_volumes.put(*volume, policy.clone());
            }
            PolicyCommand::SetReservable { iops } => self.reservable_iops = *iops,
            PolicyCommand::CreateVolume { name, pool, size, ack, policy } => {
                return self.create_volume(name, *pool, *size, *ack, Some(policy)).map(Outcome::Volume);
            }
        }
        Ok(Outcome::Done)
    }
}
