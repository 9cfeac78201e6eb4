//! Named backup repositories, and the jobs that use them (docs/design/management.md#jobs).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Gives a name to a backup repository, and creates that if the location has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CreateRepository {
    /// Its name.
    #[schemars(regex(pattern = crate::NAME_PATTERN))]
    pub name: String,
    /// A directory that all hosts have mounted, or `s3://BUCKET/PREFIX`.
    pub place: String,
    /// The path of its key file on every host. Without one, it is not encrypted.
    pub key_file: Option<String>,
}

/// A backup repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RepositoryInfo {
    /// Its name.
    pub name: String,
    /// Its backups are encrypted.
    pub encrypted: bool,
    /// Its location; null for tenants.
    pub place: Option<String>,
    /// The path of its key file; null for tenants.
    pub key_file: Option<String>,
}

/// A backup in a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupInfo {
    /// Its ID.
    pub id: String,
    /// The name that its volume had.
    pub volume: String,
    /// The ID of that volume; null if it belongs to another cluster.
    pub volume_id: Option<u64>,
    /// The time of its content, in milliseconds since 1970.
    pub made_at_millis: u64,
    /// The size of the volume in bytes.
    pub size: u64,
    /// What it added to the repository.
    pub sent_bytes: u64,
    /// A restored volume is encrypted, because the original is or was, or because that is unknown.
    pub was_encrypted: bool,
    /// Whether its volume was restricted, if the backup has recorded that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub was_restricted: Option<bool>,
    /// A verification has found it damaged.
    pub damaged: bool,
}

/// Backs up a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CreateBackup {
    /// The name of the repository.
    #[schemars(regex(pattern = crate::NAME_PATTERN))]
    pub repository: String,
    /// The snapshot to back up. By default the job takes one, and keeps it as the base of the next backup.
    #[schemars(regex(pattern = crate::NAME_PATTERN))]
    pub snapshot: Option<String>,
}

/// Restores a backup to a new volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RestoreBackup {
    /// The name of the new volume.
    #[schemars(regex(pattern = crate::NAME_PATTERN))]
    pub name: String,
    /// Its pool.
    pub pool: Option<String>,
    /// Its policy.
    pub policy: Option<String>,
    /// Encrypt it even if the original was not encrypted.
    #[serde(default)]
    pub encrypt: bool,
    /// Make it usable at once. It reads from the backup until the job has copied all data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub instant: bool,
    /// Its labels and its description.
    #[serde(flatten)]
    pub labels: crate::Labels,
}
