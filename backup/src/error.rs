//! What can go wrong with backups.

use crate::format::Fault;
use crate::format::name::BackupId;
use std::io;
use xsan_objects::{PlaceError, StoreError};
use xsan_types::{BlockRange, ErrorKind};

/// An error of this crate.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The place cannot be used.
    #[error(transparent)]
    Place(#[from] PlaceError),
    /// The store refused or failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// An object is not what was written.
    #[error("{name}: {fault}")]
    Damaged {
        /// The object.
        name: String,
        /// What is wrong with it.
        fault: Fault,
    },
    /// There is no repository at the place.
    #[error("there is no XSAN backup repository at this location")]
    NoRepository,
    /// The place has backups, but not the object that identifies the repository and holds its key.
    #[error("this location has backups, but their object {} is missing", crate::format::name::HEAD)]
    HeadMissing,
    /// A listing lacks an object that was written just before.
    #[error("the store's listing of {0} is incomplete")]
    ListingIncomplete(String),
    /// Its backups are encrypted, and no key was given.
    #[error("the repository is encrypted and requires a key")]
    KeyNeeded,
    /// The key does not open it.
    #[error("the key does not match the repository's key")]
    KeyWrong,
    /// A key was given, and nothing there is encrypted.
    #[error("a key was given, but the repository is not encrypted")]
    KeyUnused,
    /// No backup has this identity.
    #[error("backup {0} does not exist")]
    Unknown(BackupId),
    /// The backup that the changes are counted from was pruned.
    #[error("base backup {0} no longer exists; create a full backup")]
    BaseGone(BackupId),
    /// The backup that the changes are counted from is of another volume.
    #[error("backup {0} belongs to another volume")]
    BaseOther(BackupId),
    /// The backup that the changes are counted from lacks data.
    #[error(
        "backup {base} is damaged ({objects} of its objects are missing, truncated or archived); create a full backup"
    )]
    BaseDamaged {
        /// The backup.
        base: BackupId,
        /// How many packs and parts of its index are known to be unreadable.
        objects: u64,
    },
    /// A prune took this backup for dead while it was made.
    #[error("backup {0} was inactive for too long and a prune removed it; run the backup again")]
    GivenUp(BackupId),
    /// Another prune decides what goes.
    #[error("another prune is running; if it was killed, its lock expires after ten minutes")]
    PruneRuns,
    /// A backup that a prune has seen, or was told to keep, is not found. Another prune has deleted it, or the store denies it.
    #[error("no data was deleted: backup {0} was found a moment ago, and now is not")]
    KeptMissing(BackupId),
    /// The volume could not be read.
    #[error("cannot read the volume: {0}")]
    Source(io::Error),
    /// Its changes are not in order, or lie behind its end.
    #[error("the source reported {} blocks at {} that are out of order or beyond its end", .0.count, .0.start)]
    SourceRange(BlockRange),
    /// The size of a volume is a multiple of its blocks', and a name is not longer than is stored.
    #[error("the backup format does not support the size or name of this volume")]
    SourceShape,
    /// The definition of a guest is larger than the format allows.
    #[error("the guest's definition or files are larger than 8 MiB")]
    GuestTooLarge,
    /// The place is a directory, or its bucket has no Object Lock.
    #[error("this location has no Object Lock{}", .0.as_ref().map(|cause| format!(": {cause}")).unwrap_or_default())]
    NoObjectLock(Option<StoreError>),
    /// Locks cannot be renewed without a period.
    #[error("the repository has no lock period")]
    NoLockPolicy,
    /// The policy is damaged, or belongs to an earlier repository at this place.
    #[error("no version of {} is readable, so the lock period is unknown", crate::format::lock::POLICY)]
    LockPolicyUnreadable,
    /// No lock is set then, because it could not be shortened.
    #[error("the clocks of this host and the server differ by more than 15 minutes")]
    ClocksDiffer,
    /// The server has accepted the lock of this object, but does not report it.
    #[error("the server does not report the lock that was set on {0}")]
    LockUnconfirmed(String),
    /// The server has deleted a locked version on request.
    #[error("the server has deleted a locked version, so its locks protect nothing")]
    LockNotEnforced,
    /// An object that is to be locked is missing.
    #[error("an object that it needs is missing")]
    NeedsMissing,
    /// The backup exists, and can be restored.
    #[error("backup {0} is complete, but not locked: {1}")]
    NotLocked(BackupId, Box<Error>),
    /// A read is too long, or ends behind the volume.
    #[error("cannot read {} blocks at {} of the backup: the range is too long or beyond its end", .0.count, .0.start)]
    ReadRange(BlockRange),
    /// The volume could not be written.
    #[error("cannot write the volume: {0}")]
    Target(io::Error),
}

impl Error {
    /// What the caller can do about it.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Store(error) => error.kind,
            Self::Damaged { .. } | Self::BaseDamaged { .. } | Self::LockPolicyUnreadable | Self::NeedsMissing => {
                ErrorKind::Corrupt
            }
            Self::NotLocked(_, cause) => cause.kind(),
            Self::NoRepository | Self::HeadMissing | Self::Unknown(_) | Self::BaseGone(_) => ErrorKind::NotFound,
            Self::PruneRuns | Self::GivenUp(_) | Self::ListingIncomplete(_) | Self::KeptMissing(_) => {
                ErrorKind::Unavailable
            }
            Self::Source(error) | Self::Target(error) => xsan_env::error::kind(error),
            Self::Place(error) => error.kind(),
            Self::KeyNeeded
            | Self::KeyWrong
            | Self::KeyUnused
            | Self::BaseOther(_)
            | Self::GuestTooLarge
            | Self::NoObjectLock(_)
            | Self::NoLockPolicy
            | Self::ClocksDiffer
            | Self::LockUnconfirmed(_)
            | Self::LockNotEnforced
            | Self::ReadRange(_)
            | Self::SourceRange(_)
            | Self::SourceShape => ErrorKind::Invalid,
        }
    }

    /// Whether an object cannot be read because it is in an archive storage class.
    pub fn is_archived(&self) -> bool {
        matches!(self, Self::Store(error) if error.is_archived())
    }

    /// For `map_err`: the object with this name has a fault.
    pub(crate) fn damaged(name: String) -> impl FnOnce(Fault) -> Self {
        move |fault| Self::Damaged { name, fault }
    }
}
