//! Why a command was refused, or not decided; why stored bytes were refused.

use crate::check::BrokenRule;
use crate::state::NodeState;
use xsan_placement::PlacementError;
use xsan_types::{ClusterId, DeviceId, ErrorKind, NodeId, PoolId, RegisterError, VolumeId};

/// Why a command changed nothing, or nobody knows yet whether it did.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MetaError {
    /// The name is taken by another thing of the same kind.
    #[error("the name is already in use")]
    NameTaken,
    /// No such node, or it is removed.
    #[error("no such node ({0})")]
    NoNode(NodeId),
    /// No such device.
    #[error("no such device ({0})")]
    NoDevice(DeviceId),
    /// No such pool.
    #[error("no such pool ({0})")]
    NoPool(PoolId),
    /// No such volume, or it is deleted.
    #[error("no such volume ({0})")]
    NoVolume(VolumeId),
    /// The device is known already.
    #[error("device {0} is already registered")]
    DeviceKnown(DeviceId),
    /// The device was removed: its id is not taken back.
    #[error("device {0} was removed and cannot be added again")]
    DeviceRemoved(DeviceId),
    /// The device was given up as lost: what was concluded from that cannot be taken back.
    #[error("device {0} was marked lost and cannot be added again; keep its disk while any volume is missing data")]
    DeviceLost(DeviceId),
    /// Another node of the same host names another rack or zone.
    #[error("{0} is on the same host but has a different rack or zone")]
    HostElsewhere(NodeId),
    /// A node cannot go from one state to the other.
    #[error("a node cannot change state from {from} to {to}")]
    Transition {
        /// Its state.
        from: NodeState,
        /// Asked for.
        to: NodeState,
    },
    /// A placement group or a volume's journal set still names the device.
    #[error("device {0} still holds data")]
    DeviceInUse(DeviceId),
    /// The pool has volumes.
    #[error("the pool still contains volumes (including {0})")]
    PoolInUse(VolumeId),
    /// A policy has its volumes in the pool.
    #[error("a policy places its volumes in the pool")]
    PoolOfPolicy,
    /// The classes of devices or pools do not allow it.
    #[error("{0}")]
    Class(Box<crate::ClassError>),
    /// The role of the witness does not allow it.
    #[error("{0}")]
    Witness(Box<crate::WitnessError>),
    /// No such policy.
    #[error("no such policy")]
    NoPolicy,
    /// A pool or a volume has the policy.
    #[error("the policy is in use by a pool or a volume")]
    PolicyInUse,
    /// More would be reserved than the cluster can keep.
    #[error("reservations would total {reserved} IOPS, but only {reservable} IOPS can be reserved")]
    Overbooked {
        /// For all volumes together.
        reserved: u64,
        /// See [`crate::MetaState::reservable_iops`].
        reservable: u64,
    },
    /// The pool is moving already (P11): finish or cancel that first.
    #[error("the pool is already rebalancing")]
    Moving,
    /// The pool is not moving.
    #[error("the pool is not rebalancing")]
    NotMoving,
    /// A volume size that is 0, no multiple of 4096 or beyond the bound.
    #[error("the volume size must be a multiple of 4096 between 4096 and {max} bytes, not {0}", max = crate::state::VOLUME_BYTES_MAX)]
    VolumeBytes(u64),
    /// A device capacity of 0.
    #[error("the device capacity must be greater than zero")]
    NoCapacity,
    /// An id space is used up.
    #[error("the cluster has run out of IDs")]
    IdsExhausted,
    /// The placement refused.
    #[error(transparent)]
    Placement(#[from] PlacementError),
    /// The register refused.
    #[error(transparent)]
    Register(#[from] RegisterError),
    /// The encoded command is larger than the log takes.
    #[error("the metadata command is too large ({bytes} bytes; the limit is {max})", max = crate::format::COMMAND_BYTES_MAX)]
    TooLarge {
        /// Its encoded size.
        bytes: usize,
    },
    /// A text or key is longer than the metadata takes.
    #[error("a value exceeds the limit of {max} bytes", max = crate::hosts::TEXT_BYTES_MAX)]
    TextTooLong,
    /// The cluster has another authority.
    #[error("the cluster already has a certificate authority")]
    AuthorityKnown,
    /// No such token, or it was revoked, or its secret is another one.
    #[error("the token is unknown or was revoked")]
    TokenUnknown,
    /// The token's time is over.
    #[error("the token has expired")]
    TokenExpired,
    /// The token has let in as many nodes as it may.
    #[error("the token has reached its maximum number of uses")]
    TokenUsedUp,
    /// Another token has the number.
    #[error("a token with this number already exists")]
    TokenKnown,
    /// Too many tokens that are still good.
    #[error("the cluster has too many active tokens; revoke some")]
    TooManyTokens,
    /// A node that is not down cannot be replaced.
    #[error("{0} cannot be replaced because it is not down")]
    NotDown(NodeId),
    /// No address that a host may have.
    #[error("the address is not a valid host address")]
    AddressUnusable,
    /// The address is another volume's.
    #[error("the address is in use by another volume ({0})")]
    AddressTaken(VolumeId),
    /// The volume has no snapshot of that name.
    #[error("no such snapshot")]
    NoSnapshot,
    /// The volume reads nothing of others.
    #[error("the volume is not a clone, or is already flattened")]
    NoClone,
    /// The snapshot is locked until then, in milliseconds since 1970.
    #[error("the snapshot is locked until {0}")]
    SnapshotLocked(u64),
    /// A device of the snapshot is recorded.
    #[error("the snapshot has just been mapped; run `xsan volume unmap` on that host first")]
    SnapshotMapped,
    /// The clone would read segments of too many volumes.
    #[error("a clone can have at most {max} ancestors", max = crate::snapshots::ORIGINS_MAX)]
    TooManyOrigins,
    /// The metadata has changed since the command was decided.
    #[error("the metadata changed while the command was running")]
    Outdated,
    /// The log did not confirm: the command may or may not take effect. Repeat it (registers: with the same token).
    #[error("the metadata service did not respond")]
    NoAnswer,
    /// The replica is shutting down; the command was not taken.
    #[error("the metadata service is shutting down")]
    Closed,
    /// No backup schedule has that name or ID.
    #[error("no such backup schedule")]
    NoBackupSchedule,
    /// The volume is marked incomplete, or its mark is not the expected one.
    #[error("the volume is incomplete: an import or restore has not finished; see `xsan health`")]
    Incomplete(VolumeId),
    /// A record does not have the value that a transaction expects.
    #[error("another command changed the same setting at the same time")]
    RecordChanged,
    /// The value of a record is larger than the metadata takes.
    #[error("the record is too large ({bytes} bytes; the limit is {max})", max = crate::records::RECORD_BYTES_MAX)]
    RecordTooLarge {
        /// Its encoded size.
        bytes: usize,
    },
    /// The value of a record cannot be decoded.
    #[error("a record of the table {0:?} cannot be decoded")]
    RecordInvalid(crate::records::Table),
    /// The `encrypt` option of a volume cannot be reset.
    #[error("the encryption of a volume cannot be turned off; copy its data to a new volume instead")]
    StaysEncrypted,
    /// The receipt of a batch exists.
    #[error("a request with this idempotency key has already been executed")]
    Repeated,
    /// A batch would exceed the bytes of its quota.
    #[error(
        "the tenant's volumes and snapshots would exceed its quota of {} by {}",
        xsan_types::format_bytes(*limit),
        xsan_types::format_bytes(needed.saturating_sub(*limit))
    )]
    QuotaBytes {
        /// The usage after the batch.
        needed: u64,
        /// The quota.
        limit: u64,
    },
    /// A batch would exceed the volumes of its quota.
    #[error("the tenant has reached its limit of volumes, which is {0}")]
    QuotaVolumes(u64),
}

impl MetaError {
    /// What the caller can do.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::NameTaken
            | Self::DeviceKnown(_)
            | Self::DeviceRemoved(_)
            | Self::DeviceLost(_)
            | Self::AuthorityKnown
            | Self::TokenKnown
            | Self::Repeated
            | Self::AddressTaken(_) => ErrorKind::Exists,
            Self::TokenUnknown | Self::TokenExpired | Self::TokenUsedUp => ErrorKind::Fenced,
            Self::NoNode(_)
            | Self::NoDevice(_)
            | Self::NoPool(_)
            | Self::NoVolume(_)
            | Self::NoSnapshot
            | Self::NoBackupSchedule
            | Self::NoPolicy => ErrorKind::NotFound,
            Self::HostElsewhere(_)
            | Self::Transition { .. }
            | Self::DeviceInUse(_)
            | Self::PoolInUse(_)
            | Self::PolicyInUse
            | Self::Overbooked { .. }
            | Self::PoolOfPolicy
            | Self::Class(_)
            | Self::Witness(_)
            | Self::Moving
            | Self::NotMoving
            | Self::VolumeBytes(_)
            | Self::NoCapacity
            | Self::TextTooLong
            | Self::TooManyTokens
            | Self::NotDown(_)
            | Self::AddressUnusable
            | Self::Outdated
            | Self::SnapshotLocked(_)
            | Self::SnapshotMapped
            | Self::NoClone
            | Self::Incomplete(_)
            | Self::TooManyOrigins
            | Self::RecordTooLarge { .. }
            | Self::StaysEncrypted
            | Self::QuotaBytes { .. }
            | Self::QuotaVolumes(_)
            | Self::TooLarge { .. } => ErrorKind::Invalid,
            Self::RecordChanged => ErrorKind::Fenced,
            Self::RecordInvalid(_) => ErrorKind::Corrupt,
            Self::IdsExhausted => ErrorKind::Internal,
            Self::Placement(error) => error.kind(),
            Self::Register(error) => error.kind(),
            Self::NoAnswer => ErrorKind::Unavailable,
            Self::Closed => ErrorKind::Closed,
        }
    }
}

/// Why stored metadata cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// There is no metadata here: no snapshot.
    #[error("no metadata found")]
    Absent,
    /// There is metadata here already.
    #[error("metadata already exists in this location")]
    Exists,
    /// The log is gone beside its snapshot: acknowledged commands may be lost.
    #[error("the metadata snapshot exists, but its log is missing")]
    LogMissing,
    /// The snapshot is gone beside a log that was in use: acknowledged commands may be lost.
    #[error("the metadata log exists, but {file} is missing")]
    SnapshotMissing {
        /// Which file.
        file: &'static str,
    },
    /// Not a file of this kind.
    #[error("{file} is not a metadata file (wrong magic number)")]
    Magic {
        /// Which file.
        file: &'static str,
    },
    /// Written by a newer release.
    #[error("{file} has format version {found}; this release supports versions up to {newest}")]
    Version {
        /// Which file, or `command`.
        file: &'static str,
        /// Found.
        found: u16,
        /// Newest known.
        newest: u16,
    },
    /// Verification failed at a place that a crash cannot explain.
    #[error("{file} is damaged at byte {offset}")]
    Damaged {
        /// Which file.
        file: &'static str,
        /// Where.
        offset: u64,
    },
    /// The checksum holds but the content is not what the format says.
    #[error("the content of {file} at byte {offset} cannot be decoded")]
    Content {
        /// Which file.
        file: &'static str,
        /// Where.
        offset: u64,
    },
    /// Numbers of commands are missing between snapshot and log, or inside the log.
    #[error("the log has a gap: expected command {expected}, found {found}")]
    Gap {
        /// Found.
        found: u64,
        /// Expected.
        expected: u64,
    },
    /// Log and snapshot are of different clusters.
    #[error("the log belongs to cluster {log}, but the snapshot belongs to cluster {snapshot}")]
    Cluster {
        /// The log's.
        log: ClusterId,
        /// The snapshot's.
        snapshot: ClusterId,
    },
    /// The stored state breaks a rule that no command can break.
    #[error("the stored metadata is inconsistent: {0}")]
    Rule(#[from] BrokenRule),
    /// The file system refused.
    #[error("file system error: {0}")]
    Io(#[from] std::io::Error),
}

impl FormatError {
    /// What the caller can do.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Absent => ErrorKind::NotFound,
            Self::Exists => ErrorKind::Exists,
            Self::Version { .. } | Self::Magic { .. } | Self::Cluster { .. } => ErrorKind::Invalid,
            Self::LogMissing
            | Self::SnapshotMissing { .. }
            | Self::Damaged { .. }
            | Self::Content { .. }
            | Self::Gap { .. }
            | Self::Rule(_) => ErrorKind::Corrupt,
            Self::Io(error) => xsan_env::error::kind(error),
        }
    }
}
