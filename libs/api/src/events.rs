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
    /// `rebuild_began`, `rebuild_ended`, `device_added`, `device_removed`, `device_taken_in`, `maintenance`, `job`, and
    /// others (docs/protocol/admin.md).
    pub kind: String,
    /// The node, pool or volume.
    pub subject: String,
    /// A description for users.
    pub message: String,
}
