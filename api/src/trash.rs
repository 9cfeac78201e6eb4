//! Deleting volumes, and restoring them from the trash.

use crate::ObjectCondition;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Deletes a volume.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DeleteVolume {
    /// Disconnects its clients.
    pub force: bool,
    /// Also deletes its snapshots.
    pub with_snapshots: bool,
    /// Deletes it permanently instead of moving it to the trash.
    pub now: bool,
}

/// The response to [`DeleteVolume`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DeletedVolume {
    /// How long it can be restored; null: it was deleted permanently.
    pub kept_seconds: Option<u64>,
    /// Its pool is low on free space, so the volume may be purged within seconds.
    pub is_short_of_room: bool,
    /// Always null.
    pub older_hosts: Option<String>,
    /// The descriptions of the clients that used it when it was deleted with `force`.
    pub clients: Vec<String>,
}

/// A volume in the trash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TrashedVolume {
    /// Its name in the trash. An older volume of the same name gets a numeric suffix.
    pub name: String,
    /// Its ID.
    pub id: u64,
    /// Its pool.
    pub pool: String,
    /// Its size in bytes.
    pub size: u64,
    /// Its stored data, without redundancy; `None`: unknown.
    pub stored_bytes: Option<u64>,
    /// The number of its snapshots.
    pub snapshots: usize,
    /// When it was deleted, milliseconds since 1970.
    pub deleted_millis: u64,
    /// The time until it is purged, unless its pool runs low on free space; 0: only clones or locks retain it.
    pub seconds_left: u64,
    /// Clones that share its data. It is retained until they are flattened or deleted.
    pub clones: Vec<String>,
    /// When the last lock on its snapshots expires, in milliseconds since 1970; `None`: there is none.
    pub locked_until_millis: Option<u64>,
    /// An error if its data is lost, damaged or suspect, or it cannot be opened; a notice if it has not been checked.
    pub condition: Option<ObjectCondition>,
}

/// Restores a volume from the trash.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct RestoreVolume {
    /// Its new name; `None`: its name in the trash.
    pub name: Option<String>,
    /// Sets its space reservation to 0, so that it can be restored into a full pool.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_space_reservation: bool,
}

/// Deletes a volume in the trash permanently, with its snapshots.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct PurgeVolume {
    /// [`TrashedVolume::id`]. The name alone is not enough: a later deletion takes it over.
    pub id: u64,
}

/// The response to [`RestoreVolume`].
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RestoredVolume {
    /// Its name.
    pub name: String,
    /// Its former service address, if another volume now uses it.
    pub lost_address: Option<String>,
    /// The message of its [`TrashedVolume::condition`], if that is an error.
    pub warning: Option<String>,
}
