//! What metadata version 18 adds: the state and the commands that keep a loss from being silent.

use crate::command::{Command, Outcome};
use crate::disks::DiskCommand;
use crate::error::MetaError;
use crate::hosts::{TEXT_BYTES_MAX, truncated};
use crate::options::UnprotectedWrites;
use crate::raft::ReplicaId;
use crate::recover::Recoveries;
use crate::sharing::{Shared, SharedMap};
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use xsan_types::{DeviceId, NodeId, PoolId, VolumeId};

/// The state. Stored in snapshots: see docs/format/meta.md before changing a field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Safeguards {
    /// Volumes that may lack flushed writes, each with the reason.
    pub(crate) suspects: SharedMap<VolumeId, String>,
    /// What cluster recoveries have left.
    pub(crate) recoveries: Recoveries,
    /// Derived from the option `unprotected-writes`.
    pub(crate) protected_pools: BTreeSet<PoolId>,
    /// By device, the stamp that its disk has reached (docs/design/disks.md#stamps).
    pub(crate) stamps: Shared<BTreeMap<DeviceId, u64>>,
}

/// The commands. Stored in the log: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SafeguardCommand {
    /// Records that every host knows version 18. It changes nothing but the version.
    Enable,
    /// Marks a volume as suspect. An earlier reason is kept.
    MarkSuspect {
        /// The volume.
        volume: VolumeId,
        /// What happened, for the operator. It is cut to 255 bytes.
        reason: String,
    },
    /// Removes the mark: the operator has checked or restored the volume.
    ClearSuspect {
        /// The volume.
        volume: VolumeId,
    },
    /// Registers the empty replica that replaces a node's damaged one (docs/design/metadata.md#damaged-replicas).
    ReplaceReplica {
        /// The node.
        node: NodeId,
        /// Its new replica.
        replica: ReplicaId,
    },
    /// Sets the option `unprotected-writes` in a cluster of version 18.
    SetUnprotectedWrites {
        /// The pool.
        pool: PoolId,
        /// The setting.
        to: UnprotectedWrites,
    },
    /// A disk is stamped, moves, or is replaced.
    Disk(DiskCommand),
}

impl MetaState {
    /// Why a volume may lack flushed writes; `None` if it is not suspect.
    pub fn suspicion(&self, volume: VolumeId) -> Option<&str> {
        self.safeguards.suspects.get(&volume).map(String::as_str)
    }

    pub(crate) fn apply_safeguard(&mut self, command: &SafeguardCommand) -> Result<Outcome, MetaError> {
        match command {
            SafeguardCommand::Enable => {}
            SafeguardCommand::ReplaceReplica { node, replica } => {
                self.hosts.nodes.get_mut(node).ok_or(MetaError::NoNode(*node))?.replica = replica.0;
            }
            SafeguardCommand::SetUnprotectedWrites { .. } => {
                return self.apply_legacy(&Command::Safeguard(command.clone()));
            }
            SafeguardCommand::Disk(command) => return self.apply_disk(command),
            SafeguardCommand::MarkSuspect { volume, reason } => {
                self.volume(*volume).ok_or(MetaError::NoVolume(*volume))?;
                self.mark_suspect(*volume, reason);
            }
            SafeguardCommand::ClearSuspect { volume } => {
                self.open_volume(*volume)?;
                self.safeguards.suspects.remove(volume);
                self.safeguards.recoveries.held.put(*volume, false);
            }
        }
        Ok(Outcome::Done)
    }

    /// A long reason is cut, not refused: the mark matters more than its text.
    pub(crate) fn mark_suspect(&mut self, volume: VolumeId, reason: &str) {
        self.safeguards.suspects.get_or_insert(volume, truncated(reason, TEXT_BYTES_MAX).to_owned());
    }
}
