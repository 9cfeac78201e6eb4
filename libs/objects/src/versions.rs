//! The versions of objects in a bucket, and their Object Lock. Times are milliseconds since 1970, by the server's clock.

use crate::StoreError;
use std::ops::Range;
use xsan_env::runtime::BoxFuture;

/// One version of an object, or a delete marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The name of the object.
    pub name: String,
    /// The server's ID of the version.
    pub id: String,
    /// Its size; `None` for a delete marker.
    pub bytes: Option<u64>,
    /// When it was written.
    pub written_at: u64,
}

/// Who can remove a lock early. The weaker mode sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LockMode {
    /// Users with the permission `s3:BypassGovernanceRetention`.
    Governance,
    /// Nobody.
    Compliance,
}

/// The retention of a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lock {
    /// Its mode.
    pub mode: LockMode,
    /// Its end.
    pub until: u64,
}

impl Lock {
    /// Whether it is at least as long and as strict as `other`.
    pub fn covers(self, other: Self) -> bool {
        self.mode >= other.mode && self.until >= other.until
    }

    /// What both guarantee.
    #[must_use]
    pub fn weakest(self, other: Self) -> Self {
        Self { mode: self.mode.min(other.mode), until: self.until.min(other.until) }
    }
}

/// What a server says about an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inspected {
    /// Whether it exists or has a delete marker.
    pub is_known: bool,
    /// Its lock, which may have expired. Servers omit it without the permission `s3:GetObjectRetention`.
    pub lock: Option<Lock>,
    /// The server's time, if it has sent it.
    pub now: Option<u64>,
}

/// What S3 offers beyond [`crate::Objects`]. A server that lacks it, or denies it, fails with `ErrorKind::Invalid`.
pub trait Versions: Send + Sync + 'static {
    /// The versions of all objects whose names begin with `start`: by name, and then the newest first.
    fn list(&self, start: String) -> BoxFuture<'_, Result<Vec<Version>, StoreError>>;
    /// As [`crate::Objects::get`], for one version.
    fn get(
        &self,
        version: Version,
        range: Option<Range<u64>>,
        bytes_max: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, StoreError>>;
    /// Inspects the version with this ID, or else the current one.
    fn inspect(&self, name: String, id: Option<String>) -> BoxFuture<'_, Result<Inspected, StoreError>>;
    /// Locks a version. `bypass` is needed to replace a lock in governance mode with one of another mode.
    fn lock(&self, version: Version, lock: Lock, bypass: bool) -> BoxFuture<'_, Result<(), StoreError>>;
    /// Deletes a version for good, without bypassing its lock.
    fn delete(&self, version: Version) -> BoxFuture<'_, Result<(), StoreError>>;
    /// Whether the bucket locks new objects by default. Fails if it has no Object Lock.
    fn locks_by_default(&self) -> BoxFuture<'_, Result<bool, StoreError>>;
}
