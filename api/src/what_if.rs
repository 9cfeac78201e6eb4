//! The predicted effect of losing nodes or devices.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use xsan_types::VolumeId;

/// Requests a prediction for the loss of nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct WhatIf {
    /// Their names.
    pub lose: Vec<String>,
}

/// The predicted effect of losing nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Outlook {
    /// Whether all volumes stay available and no data is lost; null: unknown until the volumes have been checked.
    pub survives: Option<bool>,
    /// Why not, one sentence each.
    pub reasons: Vec<String>,
    /// The volumes that would fail over.
    pub moves: Vec<String>,
    /// Why the remaining nodes could not rebuild all data; null: they could.
    pub no_rebuild: Option<String>,
    /// Whether the metadata keeps its quorum.
    pub quorum: Option<bool>,
    /// Volumes that are not known to stay readable.
    pub volumes: Vec<VolumeOutlook>,
    /// The pools that overwrites can fill during the outage, so that guests wait, each with the fewest bytes that can do so.
    #[serde(default)]
    pub filling_pools: BTreeMap<String, u64>,
    /// The running guests of these nodes whose restarts are on.
    #[serde(default)]
    pub guests: Vec<GuestOutlook>,
}

/// The predicted effect on one guest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct GuestOutlook {
    /// Its name.
    pub name: String,
    /// The node on which it would be restarted.
    pub successor: Option<String>,
    /// Why there is none.
    pub reason: Option<String>,
}

impl std::fmt::Display for GuestOutlook {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.successor {
            Some(node) => write!(out, "guest {} would be restarted on {node}", self.name),
            None => write!(
                out,
                "guest {} could not be restarted: {}",
                self.name,
                self.reason.as_deref().unwrap_or_default()
            ),
        }
    }
}

/// The predicted effect on one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeOutlook {
    /// Its name.
    pub name: String,
    /// `unknown`, `waits` or `lost`.
    pub fate: crate::Fate,
    /// The nodes and disks that it would wait for.
    pub waits_for: Vec<String>,
}

/// What happens to a volume, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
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

/// A volume that may have data which only the discarded devices hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AtRisk {
    /// Its identity.
    #[schemars(with = "u64")]
    pub id: VolumeId,
    /// Its name.
    pub name: String,
    /// No device that is offline now could prevent the loss.
    pub is_certain: bool,
    /// It is listed only because it has not been checked yet: ask again later.
    pub is_pending: bool,
    /// The reason, for people.
    pub why: String,
}

impl AtRisk {
    /// One sentence that names every volume; `None`: there are none.
    pub fn describe(volumes: &[Self]) -> Option<String> {
        let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        volumes.iter().for_each(|volume| by_reason.entry(&volume.why).or_default().push(&volume.name));
        let describe = |(why, names): (&&str, &Vec<&str>)| {
            format!("{} {} ({why})", if names.len() == 1 { "volume" } else { "volumes" }, names.join(", "))
        };
        let all: Vec<String> = by_reason.iter().map(describe).collect();
        let verb = if volumes.iter().any(|volume| volume.is_certain) { "would" } else { "may" };
        (!all.is_empty()).then(|| format!("this {verb} lose data of {}", all.join("; ")))
    }
}
