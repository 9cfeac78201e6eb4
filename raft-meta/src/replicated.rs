//! What other components must know of a volume in a replication group (docs/design/replication.md).

use crate::records::{Record, Table};
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xsan_types::VolumeId;

/// The record of a member. It changes in one batch with that of its group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replicated {
    /// The name of the group.
    pub group: String,
    /// Only replication may open or change the volume.
    pub is_replica: bool,
    /// The roots of its snapshots that belong to recovery points.
    pub roots: BTreeSet<u64>,
}

impl Record for Replicated {
    const TABLE: Table = Table::Replication;
}

impl MetaState {
    /// The membership of a volume. A record that cannot be decoded counts as that of a replica.
    pub fn replicated(&self, volume: VolumeId) -> Option<Replicated> {
        self.record(Some(volume), "").unwrap_or_else(|_| Some(Replicated { is_replica: true, ..Replicated::default() }))
    }

    /// See [`Replicated::is_replica`].
    pub fn is_replica(&self, volume: VolumeId) -> bool {
        self.replicated(volume).is_some_and(|it| it.is_replica)
    }
}
