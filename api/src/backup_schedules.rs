//! Backup schedules (docs/design/object-storage.md#schedules).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Creates or changes a backup schedule. Omitted fields keep their values; a new schedule needs the first three.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SetBackupSchedule {
    /// Names of the volumes, which are backed up from one instant.
    pub volumes: Option<Vec<String>>,
    /// The repository: an absolute directory or `s3://BUCKET/PREFIX`. It is created if it does not exist.
    pub place: Option<String>,
    /// The interval.
    pub every_seconds: Option<u32>,
    /// The time of day of a run, in seconds after midnight. Without it, a new schedule starts at once.
    pub at_seconds: Option<u32>,
    /// The IANA time zone of `at_seconds`, `daily` and `weekly`, such as `Europe/Berlin`. A new schedule uses `UTC`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// Keep this many of the newest backups. If this, `daily` and `weekly` are all 0, every backup is kept.
    pub keep: Option<u32>,
    /// Also keep the last backup of this many days.
    pub daily: Option<u32>,
    /// Also keep the last backup of this many weeks.
    pub weekly: Option<u32>,
    /// Absolute path of the key file on each host; empty for no encryption.
    pub key_file: Option<String>,
    /// Names of the nodes that may run it; empty for all.
    pub nodes: Option<Vec<String>>,
    /// Name of a libvirt guest to freeze, and whose definition is stored; empty for none. Its volumes are added to the schedule.
    pub guest: Option<String>,
    /// Whether the guest is frozen for the snapshots.
    pub freeze: Option<FreezeMode>,
}

/// Whether the file systems of a running guest are frozen for its snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum FreezeMode {
    /// If that is impossible, the backup is crash-consistent.
    #[default]
    IfPossible,
    /// If that is impossible, the backup fails.
    Required,
    /// The backup is crash-consistent.
    Never,
}

/// The response to [`SetBackupSchedule`].
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct BackupScheduleSet {
    /// The schedule.
    pub schedule: BackupScheduleInfo,
    /// Nodes whose access to the repository was not checked, because they are offline.
    pub unchecked_nodes: Vec<String>,
}

/// The response to a request to run a schedule now.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct BackupRequested {
    /// The request is fulfilled when an attempt with at least this number succeeds.
    pub attempt: u64,
    /// That attempt had started before the request, so no other one was requested.
    #[serde(default)]
    pub already_running: bool,
}

/// A backup schedule and the state of its runs.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct BackupScheduleInfo {
    /// Its name.
    pub name: String,
    /// The start of the labels of its backups; `#` and the number of the attempt follow.
    pub label: String,
    /// The volumes that it backs up.
    pub volumes: Vec<String>,
    /// The volumes that it should back up and cannot.
    pub skipped: Vec<SkippedVolume>,
    /// The repository.
    pub place: String,
    /// Path of the key file on each host.
    pub key_file: Option<String>,
    /// The interval.
    pub every_seconds: u32,
    /// The time of day of a run, in seconds after midnight; absent if the interval moves it from day to day.
    pub at_seconds: Option<u32>,
    /// Its time zone; absent for UTC.
    pub time_zone: Option<String>,
    /// See [`SetBackupSchedule::keep`].
    pub keep: u32,
    /// See [`SetBackupSchedule::daily`].
    pub daily: u32,
    /// See [`SetBackupSchedule::weekly`].
    pub weekly: u32,
    /// The nodes that may run it; empty for all.
    pub nodes: Vec<String>,
    /// The guest whose definition is stored.
    pub guest: Option<String>,
    /// Whether that guest is frozen.
    pub freeze: Option<FreezeMode>,
    /// When the next attempt is due, in milliseconds since 1970; absent while one runs or if none can ever start.
    pub next_millis: Option<u64>,
    /// Why the next attempt cannot start.
    pub waits_for: Option<String>,
    /// If it is late, the seconds since the backup was due.
    pub late_seconds: Option<u64>,
    /// The attempt in progress.
    pub running: Option<BackupRun>,
    /// The newest attempt that stored a backup.
    pub last_success: Option<BackupRun>,
    /// The newest attempt that ended, if it reported an error.
    pub last_failure: Option<BackupRun>,
    /// Consecutive attempts that reported an error.
    pub failures: u32,
}

/// A volume of a schedule that is not backed up.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SkippedVolume {
    /// Its last name.
    pub name: String,
    /// `deleted`, `in the trash` or `incomplete`.
    pub reason: String,
}

/// One attempt to run a schedule.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct BackupRun {
    /// Its number.
    pub attempt: u64,
    /// The node that runs it.
    pub node: String,
    /// When it started, in milliseconds since 1970.
    pub started_millis: u64,
    /// How long it took, if it has ended.
    pub seconds: Option<u32>,
    /// Bytes sent, if it stored a backup.
    pub sent_bytes: Option<u64>,
    /// What failed.
    pub error: Option<String>,
}

/// Whether a snapshot has a name that backups give their own: `backup-schedule-ID-ATTEMPT` or `backup-REPOSITORY-TIME`. Backups
/// store such snapshots without being asked, so only an admin may create one.
#[must_use]
pub fn is_backup_snapshot(name: &str) -> bool {
    let after_id = |prefix: &str| {
        let (id, rest) = name.strip_prefix(prefix)?.split_once('-')?;
        let is_id = id.len() == 8 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_id.then(|| rest.replace(|character: char| character.is_ascii_digit(), "0"))
    };
    after_id("backup-schedule-").is_some() || after_id("backup-").is_some_and(|time| time == "0000-00-00T00.00.00Z")
}
