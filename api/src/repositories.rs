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
    /// The backups of guests that have it as a disk. Tenants do not see them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub guests: Vec<GuestBackupInfo>,
}

/// The backup of a guest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct GuestBackupInfo {
    /// Its ID.
    pub id: String,
    /// The name or number that the guest had.
    pub guest: String,
    /// The time of its content, in milliseconds since 1970.
    pub made_at_millis: u64,
    /// It is a guest of Proxmox VE, which only `xsan virt restore` can define.
    pub is_proxmox: bool,
    /// The backup of one of its disks is missing or damaged.
    pub damaged: bool,
}

/// Restores a libvirt guest to new volumes, and defines it on a host. Nothing is replaced, and the guest is not started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RestoreGuest {
    /// That host. Default: the one that receives the request.
    pub node: Option<String>,
    /// Restore a copy with this name. It gets a new UUID, MAC addresses and volume names.
    pub name: Option<String>,
    /// What the names of the volumes add to the former ones.
    pub suffix: Option<String>,
    /// Their pool.
    pub pool: Option<String>,
    /// Their policy.
    pub policy: Option<String>,
    /// Define the guest at once. Its volumes read from the backup until further jobs have copied all data.
    pub instant: bool,
    /// Permit volumes that are not encrypted, although their originals were or may have been.
    pub allow_plain: bool,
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
