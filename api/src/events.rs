//! Entries of the event log.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An entry of the event log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Event {
    /// A sequence number, starting at 1 on each node.
    pub number: u64,
    /// When this process saw the event, in milliseconds since 1970.
    pub at_millis: u64,
    /// The kind of event: `node_state`, `node_joined`, `node_removed`, `node_renamed`, `pool_made`, `pool_removed`, `volume_made`,
    /// `volume_removed`, `volume_renamed`, `volume_resized`, `volume_served`, `volume_address`, `volume_trashed`,
    /// `volume_restored`, `volume_moved`, `volume_flattened`, `volume_suspect`, `redundancy_lost`, `redundancy_back`,
    /// `device_full`, `device_has_room`, `volume_full`, `damage_found`, `data_lost`, `pool_set`, `volume_set`,
    /// `rebuild_began`, `rebuild_ended`, `device_added`, `device_removed`, `device_taken_in`, `key_rotated`, `maintenance`, `job`, and
    /// others (docs/protocol/admin.md).
    pub kind: String,
    /// The node, pool or volume.
    pub subject: String,
    /// A description for users.
    pub message: String,
}

/// How much attention an event deserves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum EventSeverity {
    /// A volume was opened or closed.
    Routine,
    /// The cluster has changed.
    Info,
    /// Redundancy or free space is reduced.
    Warning,
    /// Data is lost or suspect, or writes fail.
    Error,
}

impl Event {
    /// It is derived, so that stored events have one too.
    #[must_use]
    pub fn severity(&self) -> EventSeverity {
        match self.kind.as_str() {
            "volume_served" => EventSeverity::Routine,
            "data_lost" | "volume_suspect" | "volume_full" => EventSeverity::Error,
            "redundancy_lost" | "device_full" | "damage_found" | "rebuild_began" => EventSeverity::Warning,
            "node_state" if self.message.contains(" is down") => EventSeverity::Warning,
            _ => EventSeverity::Info,
        }
    }
}
