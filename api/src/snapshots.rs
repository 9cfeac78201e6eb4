//! Snapshots, their schedules, and clones (docs/design/index.md#snapshots).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotInfo {
    /// Its volume.
    pub volume: String,
    /// Its name.
    pub name: String,
    /// Its ID in the cluster. Unlike a name, it is never reused.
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
    /// Its labels and its description.
    #[serde(flatten)]
    pub labels: crate::Labels,
}

/// Creates a snapshot.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct CreateSnapshot {
    /// The volumes to snapshot at the same instant.
    #[schemars(length(min = 1))]
    pub volumes: Vec<String>,
    /// Its name; `None`: the current time.
    #[schemars(regex(pattern = crate::NAME_PATTERN))]
    pub name: Option<String>,
    /// How long it cannot be deleted; 0: it is not locked.
    #[serde(default)]
    pub lock_seconds: u64,
    /// Its labels and its description.
    #[serde(flatten)]
    pub labels: crate::Labels,
}

/// The response to [`CreateSnapshot`].
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct CreatedSnapshot {
    /// Its name.
    pub name: String,
    /// The snapshot of each volume.
    pub snapshots: Vec<SnapshotInfo>,
}

/// Locks a snapshot.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LockSnapshot {
    /// How long it cannot be deleted, starting now.
    pub seconds: u64,
}

/// Creates a volume from a snapshot.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct CloneSnapshot {
    /// The new volume's name.
    #[schemars(regex(pattern = crate::NAME_PATTERN))]
    pub name: String,
    /// Its size in bytes, if it is to be larger than the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    /// The pool of the data that it writes. By default it is that of the parent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// Its policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// Its labels and its description.
    #[serde(flatten)]
    pub labels: crate::Labels,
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
    /// For how many months the last snapshot of each month is kept.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub monthly: u32,
    /// For how many years the last snapshot of each year is kept.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub yearly: u32,
}

fn is_zero(count: &u32) -> bool {
    *count == 0
}

impl SetSchedule {
    /// How many it keeps of the newest, and of the days, weeks, months and years.
    pub fn counts(&self) -> [u32; 5] {
        [self.keep, self.daily, self.weekly, self.monthly, self.yearly]
    }

    /// Its retention, such as `24 newest, 7 daily, 0 weekly`.
    pub fn retention_in_text(&self) -> String {
        let counts = self.counts().into_iter().zip(RETENTION_KINDS).enumerate();
        let shown = counts.filter(|(at, (count, _))| *at < 3 || *count > 0);
        Vec::from_iter(shown.map(|(_, (count, kind))| format!("{count} {kind}"))).join(", ")
    }
}

/// The names of [`SetSchedule::counts`].
pub const RETENTION_KINDS: [&str; 5] = ["newest", "daily", "weekly", "monthly", "yearly"];

/// Creates or changes the snapshot schedule of a volume. Omitted fields keep their values; a new schedule needs an interval.
/// An interval of 0 without any retention removes the schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ChangeSchedule {
    /// Seconds from one snapshot to the next.
    pub every_seconds: Option<u32>,
    /// How many of the newest snapshots are kept. A new schedule keeps 24.
    pub keep: Option<u32>,
    /// For how many days the last snapshot of each day is kept.
    pub daily: Option<u32>,
    /// For how many weeks the last snapshot of each week is kept.
    pub weekly: Option<u32>,
    /// For how many months the last snapshot of each month is kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub monthly: Option<u32>,
    /// For how many years the last snapshot of each year is kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub yearly: Option<u32>,
    /// The IANA time zone of those periods, such as `Europe/Berlin`. A new schedule uses `UTC`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
}

impl ChangeSchedule {
    /// The schedule that replaces `old`, with all zeroes for a removal; `None` if it would have no interval.
    pub fn applied_to(&self, old: Option<SetSchedule>) -> Option<SetSchedule> {
        let every_seconds = self.every_seconds.or(old.map(|old| old.every_seconds))?;
        let base = match every_seconds {
            0 => SetSchedule::default(),
            _ => old.unwrap_or(SetSchedule { keep: 24, ..SetSchedule::default() }),
        };
        Some(SetSchedule {
            every_seconds,
            keep: self.keep.unwrap_or(base.keep),
            daily: self.daily.unwrap_or(base.daily),
            weekly: self.weekly.unwrap_or(base.weekly),
            monthly: self.monthly.unwrap_or(base.monthly),
            yearly: self.yearly.unwrap_or(base.yearly),
        })
    }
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
