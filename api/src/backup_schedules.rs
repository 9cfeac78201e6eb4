//! Backup schedules (docs/design/guest-backups.md#schedules).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Whether a volume has the state of a TPM. Proxmox VE names it like any disk of its guest, but gives only that one 4 MiB.
pub fn is_tpm_state(name: &str, size: u64) -> bool {
    let words = Vec::from_iter(name.rsplit_once('.').unwrap_or_default().1.split('-'));
    size == 4 << 20 && matches!(words[..], ["vm" | "base", _, "disk", _])
}

/// Names what a repository without a key would expose: `volumes`, which are encrypted if their flag says so and otherwise have
/// the state of a TPM, and the TPMs of `guests`. `None` if there is nothing.
pub fn describe_secrets<'a>(volumes: impl Iterator<Item = (&'a str, bool)>, guests: &[String]) -> Option<String> {
    let volumes = volumes
        .map(|(name, is_encrypted)| format!("the {} volume {name}", if is_encrypted { "encrypted" } else { "TPM's" }));
    let all = Vec::from_iter(volumes.chain(guests.iter().map(|guest| format!("the TPM of guest {guest}"))));
    (!all.is_empty()).then(|| crate::text::names(&Vec::from_iter(all.iter().map(String::as_str))))
}

/// Refuses to store those at a place.
pub fn plain_text_refusal(place: &impl std::fmt::Display, secrets: &str) -> crate::ApiError {
    let text = format!("the repository at {place} is not encrypted, and would expose {secrets}");
    crate::ApiError::new(
        xsan_types::ErrorKind::Invalid,
        text,
        "use a new repository with --key-file, or pass --allow-plain",
    )
}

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
    /// The IANA time zone of `at_seconds` and of the retention, such as `Europe/Berlin`. A new schedule uses `UTC`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// Keep this many of the newest backups. If this and the following counts are all 0, every backup is kept.
    pub keep: Option<u32>,
    /// Also keep the last backup of this many days.
    pub daily: Option<u32>,
    /// Also keep the last backup of this many weeks.
    pub weekly: Option<u32>,
    /// Also keep the last backup of this many months.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub monthly: Option<u32>,
    /// Also keep the last backup of this many years.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub yearly: Option<u32>,
    /// Back up the volumes that have this label at each run, as `KEY` or `KEY=VALUE`, instead of `volumes` and guests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_label: Option<String>,
    /// Absolute path of the key file on each host; empty for no encryption.
    pub key_file: Option<String>,
    /// Permit encrypted volumes and TPM state without a key file. Default: unchanged, but false for a new repository.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow_plain: Option<bool>,
    /// Names of the nodes that may run it; empty for all.
    pub nodes: Option<Vec<String>>,
    /// Name or number of a guest, which is backed up with the volumes that it has at each run; empty for none.
    pub guest: Option<String>,
    /// Whether the guest is frozen for the snapshots.
    pub freeze: Option<FreezeMode>,
    /// Back up every guest of every host, including future ones, instead of `volumes` and `guest`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub all_guests: Option<bool>,
    /// The guests that `all_guests` omits. They replace the previous list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub excluded_guests: Option<Vec<String>>,
    /// The interval at which its backups are verified; 0 for never. A new schedule uses one week.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verify_every_seconds: Option<u32>,
    /// How much a verification reads. A new schedule uses `quick`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verify_depth: Option<VerifyDepth>,
}

/// How much a verification reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum VerifyDepth {
    /// The indexes, and the size and first byte of every other object.
    #[default]
    Quick,
    /// Every byte.
    Full,
}

impl std::fmt::Display for VerifyDepth {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(out)
    }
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
    /// It may store encrypted volumes and TPM state without a key file.
    #[serde(default)]
    pub allow_plain: bool,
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
    /// See [`SetBackupSchedule::monthly`].
    #[serde(default)]
    pub monthly: u32,
    /// See [`SetBackupSchedule::yearly`].
    #[serde(default)]
    pub yearly: u32,
    /// The label that selects its volumes.
    pub volume_label: Option<String>,
    /// The nodes that may run it; empty for all.
    pub nodes: Vec<String>,
    /// The present name of its guest.
    pub guest: Option<String>,
    /// Whether its guests are frozen.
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
    /// It backs up every guest of every host.
    pub all_guests: bool,
    /// The guests that it omits.
    pub excluded_guests: Vec<String>,
    /// With `all_guests`, the guests that its runs have found.
    pub guests: Vec<ScheduledGuestInfo>,
    /// Absent if its backups are not verified.
    pub verification: Option<VerificationInfo>,
}

impl BackupScheduleInfo {
    /// Its interval and retention.
    pub fn rule(&self) -> crate::SetSchedule {
        let &Self { every_seconds, keep, daily, weekly, monthly, yearly, .. } = self;
        crate::SetSchedule { every_seconds, keep, daily, weekly, monthly, yearly }
    }

    /// What it selects, such as `guest web1`.
    pub fn selection(&self) -> String {
        match (&self.guest, &self.volume_label) {
            _ if self.all_guests && self.excluded_guests.is_empty() => "all guests".to_owned(),
            _ if self.all_guests => format!("all guests except {}", self.excluded_guests.join(", ")),
            (Some(guest), _) => format!("guest {guest}"),
            (_, Some(label)) => format!("label {label}"),
            _ => self.listed().join(", "),
        }
    }

    fn listed(&self) -> Vec<&str> {
        self.volumes.iter().chain(self.skipped.iter().map(|it| &it.name)).map(String::as_str).collect()
    }

    /// The command that changes it, without the change.
    pub fn command(&self) -> crate::CommandLine {
        let snapshots = crate::CommandLine::new("snapshot schedule");
        match (&self.guest, &self.volume_label) {
            _ if !self.place.is_empty() => crate::command!("backup schedule set {}", self.name),
            _ if self.all_guests => snapshots.flag("all-guests", true),
            (Some(guest), _) => snapshots.options("guest", [guest]),
            (_, Some(label)) => snapshots.options("label", [label]),
            _ => self.listed().into_iter().fold(snapshots, crate::CommandLine::argument),
        }
    }
}

/// A guest of a schedule that has all of them.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ScheduledGuestInfo {
    /// Its name in libvirt, or its number in Proxmox VE.
    pub name: String,
    /// The node on which it was last found.
    pub node: String,
    /// The volumes that are backed up. Without any, the guest has no backup.
    pub volumes: Vec<String>,
    /// The start of the last attempt that stored it, in milliseconds since 1970.
    pub last_success_millis: Option<u64>,
    /// What failed in its last backup.
    pub error: Option<String>,
    /// It shares a volume with another guest, and waits for the next attempt, which follows at once.
    pub waits: bool,
    /// What its backups lack, such as disks that are not volumes of this cluster.
    pub omissions: Vec<String>,
}

/// The regular verification of a schedule's backups.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct VerificationInfo {
    /// The interval.
    pub every_seconds: u32,
    /// How much it reads.
    pub depth: VerifyDepth,
    /// When it next starts, in milliseconds since 1970; absent while it runs, or until there is a backup.
    pub next_millis: Option<u64>,
    /// If it is late, the seconds since it was due.
    pub late_seconds: Option<u64>,
    /// The attempt in progress.
    pub running: Option<BackupRun>,
    /// The last verification that was completed.
    pub last_result: Option<VerificationResult>,
    /// The last attempt, if it has ended without a result.
    pub last_failure: Option<BackupRun>,
}

/// What a verification has found.
// It is also stored (docs/format/backup.md#tasks-of-schedules), so its fields cannot change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VerificationResult {
    /// The number of the attempt that completed it.
    pub attempt: u64,
    /// When it started, in milliseconds since 1970.
    pub started_millis: u64,
    /// How much it has read.
    pub depth: VerifyDepth,
    /// The number of backups of volumes that it has checked.
    pub backups: u64,
    /// The number of damaged backups. It includes unreadable ones, whose schedule is unknown.
    pub damaged: u64,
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
pub fn is_backup_snapshot(name: &str) -> bool {
    let after_id = |prefix: &str| {
        let (id, rest) = name.strip_prefix(prefix)?.split_once('-')?;
        let is_id = id.len() == 8 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_id.then(|| rest.replace(|character: char| character.is_ascii_digit(), "0"))
    };
    after_id("backup-schedule-").is_some() || after_id("backup-").is_some_and(|time| time == "0000-00-00T00.00.00Z")
}
