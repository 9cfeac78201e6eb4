//! The predicted effect of losing nodes.

use serde::{Deserialize, Serialize};

/// Asks what the loss of nodes would mean.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct WhatIf {
    /// Their names.
    pub lose: Vec<String>,
}

/// What the loss of nodes would mean.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outlook {
    /// Whether everything is still served, and nothing is lost; null: not known before volumes have been checked.
    pub survives: Option<bool>,
    /// Why not, one sentence each.
    pub reasons: Vec<String>,
    /// Volumes that these nodes serve: other hosts take them over.
    pub moves: Vec<String>,
    /// Why the others could not hold all data again; null: they can.
    pub no_rebuild: Option<String>,
    /// Whether the metadata keeps its quorum; null: answered by an older release.
    #[serde(default)]
    pub quorum: Option<bool>,
    /// Volumes that are not known to stay readable.
    #[serde(default)]
    pub volumes: Vec<VolumeOutlook>,
}

/// What the loss of nodes would mean for a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeOutlook {
    /// Its name.
    pub name: String,
    /// `unknown`, `waits` or `lost`.
    pub fate: crate::Fate,
    /// The nodes and disks that it would wait for.
    pub waits_for: Vec<String>,
}

/// What becomes of a volume, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Fate {
    /// All of it can be read and written.
    #[default]
    Readable,
    /// It has not been checked, or its data is being moved.
    Unknown,
    /// Some requests wait until offline devices return.
    Waits,
    /// Some data cannot be read, whichever devices return.
    Lost,
}
