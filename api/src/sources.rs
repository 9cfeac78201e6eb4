//! Volumes that are used while their data is still being copied (docs/design/sources.md).

use crate::ApiError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Where the data of a volume is copied from. Paths and addresses are those of the host that gets the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum SourceLocation {
    /// A backup.
    Backup {
        /// The repository: `s3://BUCKET/PREFIX` or an absolute path.
        place: String,
        /// The absolute path of its key file.
        key_file: Option<String>,
        /// The complete ID of the backup. When a source is moved, it may be empty.
        id: String,
    },
    /// An uncompressed image, or a block device.
    Image {
        /// Its absolute path.
        path: String,
        /// Its format, such as `qcow2`. Default: detected from the content.
        format: Option<String>,
        /// Follow its references to other files.
        #[serde(default)]
        trusted: bool,
        /// Accept it although later changes are in another file.
        #[serde(default)]
        ignore_snapshots: bool,
    },
    /// An export of an NBD server.
    Nbd {
        /// `nbd://HOST[:PORT]/EXPORT` or `nbd+unix:///EXPORT?socket=PATH`.
        uri: String,
    },
}

impl std::fmt::Display for SourceLocation {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Backup { place, id, .. } => write!(out, "backup {id:.8} in {place}"),
            Self::Image { path, .. } => write!(out, "image {path}"),
            Self::Nbd { uri } => write!(out, "NBD export {uri}"),
        }
    }
}

/// Creates a volume that can be used at once, while a job copies its source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CreateImport {
    /// The name of the new volume.
    #[schemars(regex(pattern = crate::NAME_PATTERN))]
    pub name: String,
    /// Its first content.
    pub source: SourceLocation,
    /// Its size in bytes. Default: that of the source.
    pub size: Option<u64>,
    /// Its pool.
    pub pool: Option<String>,
    /// Its policy.
    pub policy: Option<String>,
    /// Encrypt it, whatever its pool and policy do.
    #[serde(default)]
    pub encrypt: bool,
    /// Permit the backup of an encrypted volume to become a volume that is not encrypted.
    #[serde(default)]
    pub allow_plain: bool,
    /// Marks it as incomplete from the start. The copy proceeds meanwhile.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub incomplete: Option<crate::MarkIncomplete>,
}

/// Names another location of a volume's source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MoveSource {
    /// It must have the same content.
    pub source: SourceLocation,
}

/// Gives up the source of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct GiveUpSource {
    /// Confirms that the blocks that were not copied become zeroes.
    #[serde(default)]
    pub accept_data_loss: bool,
}

/// The source on which a volume still depends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SourceInfo {
    /// What and where it is; `None` for a tenant.
    pub location: Option<String>,
    /// The only node that can read it, unless it is a backup.
    pub node: Option<String>,
    /// The ID of the job that copies it.
    pub job: String,
    /// The bytes of its address range that are known to be copied.
    pub done_bytes: u64,
    /// Its size.
    pub total_bytes: u64,
    /// The estimated time until the copy ends.
    pub eta_seconds: Option<u64>,
    /// Why the copy does not proceed.
    pub waits_for: Option<String>,
}

/// What tells a source from a changed one. The metadata stores it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceIdentity {
    /// Its size.
    pub bytes: u64,
    /// The numbers of some blocks, and their CRC-32C.
    pub samples: Vec<(u64, u32)>,
    /// The size and the modification time, in nanoseconds, of each of its files.
    pub files: Vec<(u64, u64)>,
}

/// What the failure of a source means.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SourceFault {
    /// It may return, so reads wait.
    Unreachable,
    /// This part cannot be read.
    Damaged,
    /// It is gone or has other content. Nothing wrong was read.
    Unusable,
    /// Its content has changed while it was being read.
    Changed,
}

/// The failure of a source.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SourceError {
    /// What it means.
    pub fault: SourceFault,
    /// What has happened.
    pub error: ApiError,
}

impl SourceFault {
    /// A failure of this kind, without advice.
    pub fn because(self, message: impl Into<String>) -> SourceError {
        use xsan_types::ErrorKind::{Corrupt, Unavailable};
        self.of(ApiError::new(if self == Self::Unreachable { Unavailable } else { Corrupt }, message, ""))
    }

    /// A failure of this kind.
    pub fn of(self, error: impl Into<ApiError>) -> SourceError {
        SourceError { fault: self, error: error.into() }
    }
}
