//! Snapshots, their schedules, and clones (RFC 0016).

use serde::{Deserialize, Serialize};

/// A snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotInfo {
    /// Its volume.
    pub volume: String,
    /// Its name.
    pub name: String,
    /// Its identity in the cluster. Names come again, this never does. Empty: the host runs an older release.
    #[serde(default)]
    pub id: String,
    /// When it was made, milliseconds since 1970.
    pub created_millis: u64,
    /// Bytes of the volume then.
    pub size: u64,
    /// What would be freed if it were deleted, without parity and copies; `None`: it was not asked for.
    pub frees_bytes: Option<u64>,
    /// Nobody can delete it before, milliseconds since 1970; `None`: everybody can.
    pub locked_until_millis: Option<u64>,
    /// The volume's schedule made it.
    pub is_scheduled: bool,
    /// Volumes that read its data.
    pub clones: Vec<String>,
}

/// Makes a snapshot.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CreateSnapshot {
    /// Of which volumes.
    pub volumes: Vec<String>,
    /// Its name; `None`: the time.
    #[serde(default)]
    pub name: Option<String>,
    /// Nobody can delete it for so many seconds; 0: everybody can.
    #[serde(default)]
    pub lock_seconds: u64,
}

/// What was made.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CreatedSnapshot {
    /// Its name.
    pub name: String,
}

/// Locks a snapshot.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LockSnapshot {
    /// Nobody can delete it for so long, from now on.
    pub seconds: u64,
}

/// Makes a volume of a snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CloneSnapshot {
    /// The new volume's name.
    pub name: String,
}

/// Has a volume snapshotted regularly. All zero: not any more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetSchedule {
    /// Seconds from one snapshot to the next.
    pub every_seconds: u32,
    /// So many of the newest are kept.
    pub keep: u32,
    /// The last one of each of so many days.
    #[serde(default)]
    pub daily: u32,
    /// The last one of each of so many weeks.
    #[serde(default)]
    pub weekly: u32,
}

/// A volume went back.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RolledBack {
    /// The snapshot of what it had before; empty if there is a `kept_volume`.
    pub before: String,
    /// Its index was lost, so a clone has replaced it. The damaged volume and all its snapshots have this name now.
    #[serde(default)]
    pub kept_volume: Option<String>,
}
