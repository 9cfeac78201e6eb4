//! Which volumes are encrypted (docs/design/security.md#conversion).
//!
//! The state machine sets a volume's `encrypt` option in the same step as the command that requires it, and never resets it. So no
//! version of the metadata has a volume that should be encrypted and is not marked.

use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::format::RECORDS_SINCE;
use crate::options::{Changes, ENCRYPT, POLICY_ENCRYPT, POOL_ENCRYPT, Target};
use crate::policies::PolicyCommand;
use crate::pool_changes::PoolCommand;
use crate::records::{Record, Table};
use crate::state::{MetaState, Volume};
use serde::{Deserialize, Serialize};
use xsan_types::{NodeId, VolumeId};

/// Marks an encrypted volume that was plain before, or is a clone of one that was. Its name is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Conversion {
    /// The volume, its snapshots or its parents may still have plain data.
    Running,
    /// Its owner has found that they have none.
    Complete,
}

impl Record for Conversion {
    const TABLE: Table = Table::Conversions;
}

/// Why a host lacks a cluster key that is in use. Its name is [`MissingKey::name`]. That host writes and deletes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingKey(pub String);

impl Record for MissingKey {
    const TABLE: Table = Table::MissingKeys;
}

impl MissingKey {
    /// The name of a node's record; `None` is the process of `xsan dev`.
    pub fn name(node: Option<NodeId>) -> String {
        node.map_or_else(String::new, |node| node.0.to_string())
    }
}

impl MetaState {
    /// Whether all new data of a volume must be encrypted. Once true, it stays true.
    pub fn encrypts(&self, volume: VolumeId) -> bool {
        self.flag(Target::Volume(volume), ENCRYPT)
    }

    /// The mark of a volume; `None` if it is not encrypted, or always was.
    pub fn conversion(&self, volume: VolumeId) -> Option<Conversion> {
        self.record(Some(volume), "").unwrap_or(Some(Conversion::Running))
    }

    /// Whether an encrypted volume may still have plain data.
    pub fn is_converting(&self, volume: VolumeId) -> bool {
        self.conversion(volume) == Some(Conversion::Running)
    }

    /// A parent of a clone that may have plain data.
    pub fn plain_parent(&self, clone: VolumeId) -> Option<VolumeId> {
        self.parents_of(clone).find(|parent| !self.encrypts(*parent) || self.is_converting(*parent))
    }

    /// Why a node cannot serve encrypted volumes, if it has reported that.
    pub fn missing_key(&self, node: Option<NodeId>) -> Option<String> {
        match self.record(None, &MissingKey::name(node)) {
            Ok(record) => record.map(|MissingKey(reason)| reason),
            Err(error) => Some(error.to_string()),
        }
    }

    /// The volumes whose data a clone reads.
    pub fn parents_of(&self, clone: VolumeId) -> impl Iterator<Item = VolumeId> {
        self.origins.get(&clone).into_iter().flatten().map(|pin| pin.volume)
    }

    /// Refuses to turn off the encryption of a volume.
    pub(crate) fn check_encryption(&self, target: &Target, changes: &Changes) -> Result<(), MetaError> {
        let resets = changes.get(&ENCRYPT).is_some_and(|value| value.unwrap_or(0) == 0);
        if resets && self.flag(target.clone(), ENCRYPT) { Err(MetaError::StaysEncrypted) } else { Ok(()) }
    }

    /// Marks the volumes that must be encrypted after `command`.
    pub(crate) fn spread_encryption(&mut self, command: &Command, outcome: &Outcome) {
        if self.version < RECORDS_SINCE {
            return;
        }
        let affected: Vec<&Volume> = match (command, outcome) {
            (_, Outcome::Volume(volume))
            | (Command::Pool(PoolCommand::Change { volume, .. }), _)
            | (Command::Policy(PolicyCommand::OfVolume { volume, .. }), _) => {
                self.volume(*volume).into_iter().collect()
            }
            (Command::SetOptions { target: Target::Pool(_) | Target::Policy(_), .. }, _)
            | (
                Command::Policy(
                    PolicyCommand::Change { .. } | PolicyCommand::OfPool { .. } | PolicyCommand::Delete { .. },
                ),
                _,
            ) => self.live_volumes().collect(),
            _ => return,
        };
        let is_new = matches!(outcome, Outcome::Volume(_));
        let inherits = |id| is_new && self.parents_of(id).any(|parent| self.encrypts(parent));
        let required = affected.into_iter().filter(|volume| self.requires_encryption(volume) || inherits(volume.id));
        for id in required.map(|volume| volume.id).collect::<Vec<_>>() {
            self.start_encryption(id);
        }
    }

    /// The pool of its policy counts too, although the leader moves the volume there only later.
    fn requires_encryption(&self, volume: &Volume) -> bool {
        let mut pools = std::iter::once(volume.pool).chain(self.pool_of_policy(volume.id));
        let of_policy = |(name, _): (&crate::Name, _)| self.flag(Target::Policy(name.clone()), POLICY_ENCRYPT);
        pools.any(|pool| self.flag(Target::Pool(pool), POOL_ENCRYPT))
            || self.policy_of(volume.id).is_some_and(of_policy)
    }

    pub(crate) fn start_encryption(&mut self, id: VolumeId) {
        let Some(register) = self.volume(id).filter(|_| !self.encrypts(id)).map(Volume::register) else { return };
        // A recovery can find data of a volume whose register has never changed.
        let is_unused = register.version == 0 && register.set.is_none() && !self.is_held(id);
        self.options.insert((Target::Volume(id), ENCRYPT), 1);
        if !is_unused || self.plain_parent(id).is_some() {
            self.insert_record(Some(id), "", &Conversion::Running);
        } else if self.parents_of(id).any(|parent| self.conversion(parent).is_some()) {
            self.insert_record(Some(id), "", &Conversion::Complete);
        }
    }
}
