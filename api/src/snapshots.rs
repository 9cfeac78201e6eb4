//! Snapshots, their schedules, and clones (RFC 0016).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotInfo {
    /// Its volume.
    pub volume: String,
    /// Its name.
    pub name: String,
    /// Its ID in the cluster. Unlike a name, it is never reused. Empty: the host runs an older release.
    #[serde(default)]
    pub id: String,
    /// When it was created, in milliseconds since 1970.
    pub created_millis: u64,
    /// The size of the volume at that time, in bytes.
    pub size: u64,
    /// The space that deleting it would free, without redundancy; `None`: not requested.
    pub frees_bytes: Option<u64>,
    /// It cannot be deleted before this time, in milliseconds since 1970; `None`: it is not locked.
    pub locked_until_millis: Option<u64>,
    /// The volume's schedule created it.
    pub is_scheduled: bool,
    /// The volumes that share its data.
    pub clones: Vec<String>,
}

/// Creates a snapshot.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct CreateSnapshot {
    /// The volumes to snapshot at the same instant.
    pub volumes: Vec<String>,
    /// Its name; `None`: the current time.
    pub name: Option<String>,
    /// How long it cannot be deleted; 0: it is not locked.
    #[serde(default)]
    pub lock_seconds: u64,
}

/// The response to [`CreateSnapshot`].
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct CreatedSnapshot {
    /// Its name.
    pub name: String,
}

/// Locks a snapshot.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LockSnapshot {
    /// How long it cannot be deleted, starting now.
    pub seconds: u64,
}

/// Creates a volume from a snapshot.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct CloneSnapshot {
    /// The new volume's name.
    pub name: String,
}

/// The snapshot schedule of a volume. In a request, all zeroes remove the schedule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SetSchedule {
    /// Seconds from one snapshot to the next.
    pub every_seconds: u32,
    /// How many of the newest snapshots are kept.
    pub keep: u32,
    /// For how many days the last snapshot of each day is kept.
    #[serde(default)]
    pub daily: u32,
    /// For how many weeks the last snapshot of each week is kept.
    #[serde(default)]
    pub weekly: u32,
}

/// The response to a rollback.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RolledBack {
    /// The snapshot with the volume's previous content; empty if there is a `kept_volume`.
    pub before: String,
    /// Its index was lost, so a clone has replaced it. The damaged volume and all its snapshots have this name now.
    pub kept_volume: Option<String>,
    /// The volume's size before the rollback, in bytes; `None`: unknown.
    pub previous_size: Option<u64>,
    /// Its size now, which is that of the snapshot; `None`: unknown.
    pub size: Option<u64>,
}
