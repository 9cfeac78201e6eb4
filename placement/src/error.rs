//! Why a placement was refused.

use crate::topology::FailureDomain;
use xsan_types::{DeviceId, ErrorKind, NodeId};

/// Why a topology, a shape or a table was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    /// Fewer failure domains with space than positions.
    #[error("the pool needs {needed} {domain}s with devices, but can use only {found}")]
    TooFewDomains {
        /// The level at which domains are counted.
        domain: FailureDomain,
        /// Domains that have at least one device which may hold data.
        found: usize,
        /// Domains needed.
        needed: usize,
    },
    /// A device is listed twice.
    #[error("device {device} is listed twice")]
    DuplicateDevice {
        /// Which.
        device: DeviceId,
    },
    /// The devices of one node name different hosts, racks or zones.
    #[error("the devices of {node} report different hosts, racks or zones")]
    SplitNode {
        /// Which.
        node: NodeId,
    },
    /// The nodes of one host name different racks or zones.
    #[error("the nodes of one host report different racks or zones (device {device})")]
    SplitHost {
        /// The first device that disagrees with those before it.
        device: DeviceId,
    },
    /// A width outside 1..=64.
    #[error("a scheme must have 1 to 64 shards, not {width}")]
    Width {
        /// Asked for.
        width: usize,
    },
    /// A number of groups outside 1..=2^20.
    #[error("a pool must have 1 to {max} placement groups, not {count}", max = crate::table::PG_COUNT_MAX)]
    PgCount {
        /// Asked for.
        count: u32,
    },
    /// The previous table is of another pool or width, or has more groups: segment names carry the group, it cannot
    /// vanish.
    #[error("the previous placement table has a different pool or width, or more placement groups")]
    PreviousShape,
    /// A stored table whose parts do not fit each other.
    #[error("the stored placement table is inconsistent")]
    Table,
    /// A zone has fewer hosts than the pool has copies there.
    #[error("the pool needs {needed} hosts with devices in zone {zone}, but can use only {found}")]
    TooFewInZone {
        /// Which.
        zone: String,
        /// Its hosts with a device that may hold data.
        found: usize,
        /// The copies in each zone.
        needed: usize,
    },
}

impl PlacementError {
    /// What the caller can do.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::TooFewDomains { .. } | Self::TooFewInZone { .. } => ErrorKind::Unavailable,
            Self::Table => ErrorKind::Corrupt,
            _ => ErrorKind::Invalid,
        }
    }
}
