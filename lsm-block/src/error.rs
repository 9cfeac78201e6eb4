//! What a volume's caller can be told.

use crate::index::IndexError;
use crate::segment::FooterError;
use crate::store::StoreError;
use xsan_types::{DeviceId, ErrorKind, Generation, RegisterError, SegmentName, VolumeId};

/// Why a request or an open failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum VolumeError {
    /// Offset, length or size outside the rules.
    #[error("the request lies outside the volume or is not aligned to 512 bytes")]
    Invalid,
    /// No space left in the pool; nothing acknowledged was lost.
    #[error("no space left in the pool")]
    NoSpace,
    /// The volume has as much live data as it may have.
    #[error("the volume has reached its quota")]
    QuotaReached,
    /// Waited for `io_timeout` while too few nodes answered.
    #[error("timed out waiting for nodes to return")]
    TimedOut,
    /// A newer owner has the volume: this one has stopped for ever.
    #[error("the volume has a newer owner (generation {0})")]
    Fenced(Generation),
    /// The volume has data that would be lost.
    #[error("a client wrote to the volume during the operation; nothing was changed")]
    Written,
    /// The volume is closed or closing.
    #[error("the volume is closed")]
    Closed,
    /// The layer below.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The index.
    #[error(transparent)]
    Index(#[from] IndexError),
    /// The register.
    #[error(transparent)]
    Register(#[from] RegisterError),
    /// A sealed segment's footer.
    #[error("segment {segment}: {error}")]
    Footer {
        /// Which.
        segment: SegmentName,
        /// What.
        error: FooterError,
    },
    /// A journal member told a take-over of a replica and does not give it: it went away or restarted meanwhile.
    #[error("device {device} did not return its replica of segment {segment}")]
    ReplicaGone {
        /// Which.
        device: DeviceId,
        /// Of what.
        segment: SegmentName,
    },
    /// Records that were acknowledged can be read from no journal member that answers.
    #[error("the log in segment {segment} is damaged at {offset} on every journal member that answers")]
    ReplicaDamaged {
        /// Which.
        segment: SegmentName,
        /// Where.
        offset: u64,
    },
    /// More members of the journal set are lost than the scheme tolerates.
    #[error("{lost} of {members} journal members are lost, and no other member is intact")]
    JournalLost {
        /// Lost members.
        lost: usize,
        /// All members.
        members: usize,
    },
    /// The data is encrypted, and this host does not have the key. Nothing is lost.
    #[error("the encryption key of volume {volume} is not available on this host; the data is intact")]
    MissingKey {
        /// The volume itself, or one that it is a clone of.
        volume: VolumeId,
    },
    /// A block has the right checksum, but was not written with the volume's key.
    #[error(
        "the block at byte {offset} of volume {volume} fails authentication: the key is wrong, or the block was altered"
    )]
    Unauthentic {
        /// The volume that was read.
        volume: VolumeId,
        /// Where.
        offset: u64,
    },
    /// Blocks are unfetched, and the volume's source has not supplied them (P14).
    #[error("the source of the volume cannot be read: {reason}")]
    Source {
        /// Why not.
        reason: String,
        /// Whether waiting may help.
        may_return: bool,
    },
    /// The operation needs a volume without unfetched blocks.
    #[error("the volume is still being copied from its source")]
    Unfetched,
}

impl VolumeError {
    /// What the caller can do.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Invalid | Self::Unfetched => ErrorKind::Invalid,
            Self::Source { may_return: true, .. } => ErrorKind::Unavailable,
            Self::Source { may_return: false, .. } => ErrorKind::Corrupt,
            Self::NoSpace | Self::QuotaReached => ErrorKind::NoSpace,
            Self::TimedOut | Self::Written | Self::ReplicaGone { .. } | Self::MissingKey { .. } => {
                ErrorKind::Unavailable
            }
            Self::Fenced(_) => ErrorKind::Fenced,
            Self::Closed => ErrorKind::Closed,
            Self::Store(error) => error.kind(),
            Self::Index(error) => error.kind(),
            Self::Register(error) => error.kind(),
            Self::Footer { .. } | Self::JournalLost { .. } | Self::ReplicaDamaged { .. } | Self::Unauthentic { .. } => {
                ErrorKind::Corrupt
            }
        }
    }
}
