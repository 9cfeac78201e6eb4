//! Labels and descriptions of volumes and snapshots. They have no meaning for XSAN.

use crate::records::{Record, Table};
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use xsan_types::VolumeId;

/// A record of a volume. That of a snapshot is deleted with its pin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Labels {
    /// Text for people.
    pub description: String,
    /// Keys and values for programs.
    pub labels: BTreeMap<String, String>,
}

impl Record for Labels {
    const TABLE: Table = Table::Labels;
}

impl Labels {
    /// The name of the record of a volume, or of its snapshot with this root.
    pub fn name(root: Option<u64>) -> String {
        root.map_or_else(String::new, |root| root.to_string())
    }
}

impl MetaState {
    /// The labels of a volume, or of its snapshot with this root.
    pub fn labels(&self, volume: VolumeId, root: Option<u64>) -> Labels {
        self.record(Some(volume), &Labels::name(root)).ok().flatten().unwrap_or_default()
    }
}
