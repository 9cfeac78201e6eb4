//! Why a node cannot be opened.

use crate::shard_index::IndexError;
use std::io;
use xsan_types::{ClusterId, DeviceId, format_bytes};

/// Why a device was refused or could not be read.
#[derive(Debug, thiserror::Error)]
pub enum NodeOpenError {
    /// No superblock: the device was never formatted.
    #[error("the device is not an XSAN device (no superblock); format it, or name the right one")]
    NotFormatted,
    /// Both superblocks are damaged.
    #[error("both superblocks of the device are damaged; nothing was changed: see `xsan debug device`")]
    SuperblockDamaged,
    /// A newer release wrote it.
    #[error("device {device}: format version {version} is newer than this program; use the newer release")]
    Version {
        /// Which, as far as it is known.
        device: DeviceId,
        /// Found.
        version: u16,
    },
    /// It belongs to another cluster.
    #[error("device {device} belongs to cluster {found}, not to {expected}; nothing was changed")]
    OtherCluster {
        /// Which.
        device: DeviceId,
        /// Its cluster.
        found: ClusterId,
        /// This cluster.
        expected: ClusterId,
    },
    /// Another disk of this node says that it is the same device: one of them is a copy.
    #[error("device {0} is already open on another disk: one of the two is a copy; detach the copy")]
    AlreadyOpen(DeviceId),
    /// The log is damaged before records that were flushed later.
    #[error("the log of device {device} is damaged at byte {offset}; nothing was changed: see `xsan debug device`")]
    LogDamaged {
        /// Which.
        device: DeviceId,
        /// Where.
        offset: u64,
    },
    /// The log ends before the place that the shard index knows it to have reached.
    #[error(
        "device {0} lacks writes that it had flushed: it is an older copy, or the end of its log is damaged; nothing was changed"
    )]
    Outdated(DeviceId),
    /// Two allocations claim one place: the shard index is damaged.
    #[error("device {device}: two allocations overlap at byte {offset}; nothing was changed: see `xsan debug device`")]
    Overlap {
        /// Which.
        device: DeviceId,
        /// Where.
        offset: u64,
    },
    /// Too small.
    #[error("a device needs at least {}, this one has {}", format_bytes(*min), format_bytes(*bytes))]
    TooSmall {
        /// Its size.
        bytes: u64,
        /// The least.
        min: u64,
    },
    /// Formatted already.
    #[error("the device already holds XSAN data ({0}); nothing was changed")]
    Formatted(DeviceId),
    /// The shard index.
    #[error(transparent)]
    Index(#[from] IndexError),
    /// The disk.
    #[error("device {device}: {source}")]
    Io {
        /// Which, as far as it is known.
        device: DeviceId,
        /// Its answer.
        source: io::Error,
    },
}

impl NodeOpenError {
    /// Whether a shard index made anew from the device would help.
    pub fn blames_index(&self) -> bool {
        matches!(self, Self::Index(IndexError::Engine(_) | IndexError::Damaged) | Self::Overlap { .. })
    }
}
