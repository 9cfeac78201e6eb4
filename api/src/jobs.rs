//! Long operations that a caller has requested (docs/design/management.md#jobs).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What a job does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum JobKind {
    /// Backs up a volume.
    Backup,
    /// Restores a backup to a new volume or guest, or copies the source of an instant import.
    Restore,
    /// Makes a clone independent.
    Flatten,
    /// Moves a volume to another pool.
    Move,
    /// Moves all data off a node.
    Drain,
    /// Evacuates a device and removes it.
    RemoveDevice,
    /// Verifies all disks.
    Scrub,
    /// Creates the snapshots of a schedule.
    Snapshot,
    /// Promotes replication groups, and starts their guests.
    Failover,
    /// Gives replication groups to the other site.
    Handover,
    /// Tests whether copies of guests boot.
    Drill,
}

impl JobKind {
    /// Its name for people.
    pub fn in_text(self) -> &'static str {
        match self {
            Self::Backup => "backup",
            Self::Restore => "restore",
            Self::Flatten => "flatten",
            Self::Move => "move",
            Self::Drain => "drain",
            Self::RemoveDevice => "disk removal",
            Self::Scrub => "scrub",
            Self::Snapshot => "snapshot",
            Self::Failover => "failover",
            Self::Handover => "handover",
            Self::Drill => "drill",
        }
    }
}

/// How far a job is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    /// It is running, or waits for something.
    Running,
    /// It has failed or was canceled, and is cleaning up.
    Stopping,
    /// It is complete.
    Succeeded,
    /// It has ended with an error.
    Failed,
    /// It was canceled, or another request has replaced it.
    Canceled,
}

impl JobState {
    /// Its name for people.
    pub fn in_text(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Stopping => "stopping",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Canceled => "canceled",
        }
    }
}

/// A long operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JobInfo {
    /// Its ID. IDs sort by the time of creation.
    pub id: String,
    /// What it does.
    pub kind: JobKind,
    /// The name that its volume, node or device had at the start, or `guest NAME`; empty for a scrub.
    pub subject: String,
    /// How far it is.
    pub state: JobState,
    /// It can be canceled now.
    pub cancelable: bool,
    /// The caller that started it.
    pub created_by: String,
    /// When it was started, in milliseconds since 1970.
    pub created_millis: u64,
    /// When it ended; null while it is running or stopping.
    pub ended_millis: Option<u64>,
    /// Its progress, if known.
    pub done_bytes: Option<u64>,
    /// The value of `done_bytes` at its end, if known.
    pub total_bytes: Option<u64>,
    /// The estimated time left.
    pub eta_seconds: Option<u64>,
    /// Why it makes no progress, if that is known.
    pub waits_for: Option<String>,
    /// The ID of the backup or of the volume that it has created.
    pub result: Option<String>,
    /// What to know about its result, such as a device that a restored guest lacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Why it failed.
    pub error: Option<crate::ApiError>,
}

/// The response to a request that continues in the background.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Started {
    /// Its job. It is absent if nothing is left to do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<JobInfo>,
}

/// The response to the start of a device's removal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StartedRemoval {
    /// Whether the device is already removed. Until then, the disk must stay connected.
    pub removed: bool,
    /// The job that removes it, unless it is already removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<JobInfo>,
}
