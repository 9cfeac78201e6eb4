//! Objects with names, in an S3 bucket or a directory: what backups need of a store, and no more.
//!
//! [`Place`] says where and gives the [`Objects`] there.
#![forbid(unsafe_code)]

pub mod causes;
mod lazy;
mod os;
mod place;
mod progress;
mod remote;
mod s3;
mod versions;

pub use os::Background;
pub use place::{Place, PlaceError};
pub use remote::Remote;
pub use versions::{Inspected, Lock, LockMode, Version, Versions};

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::runtime::BoxFuture;
use xsan_types::ErrorKind;

/// An error of a store.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {name}: {}", remote::said(&**source))]
pub struct StoreError {
    /// For example `read`, `write`, `list` or `delete`.
    pub action: &'static str,
    /// The object.
    pub name: String,
    /// What can be done about it.
    pub kind: ErrorKind,
    /// What the store said.
    pub source: Box<dyn std::error::Error + Send + Sync>,
}

impl StoreError {
    /// Whether the object is in an archive storage class, and must be restored before it can be read.
    pub fn is_archived(&self) -> bool {
        remote::refusal(&*self.source).is_some_and(s3::Refusal::is_of_archive)
    }

    /// Whether the server has sent an incomplete or endless listing.
    pub fn is_bad_listing(&self) -> bool {
        remote::bad_listing(&*self.source).is_some()
    }
}

/// An object in a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// Its name.
    pub name: String,
    /// Its size.
    pub bytes: u64,
    /// When it was written, in milliseconds since 1970, by the store's clock.
    pub written_at: u64,
}

/// A file with the name of a write that has not finished. It may be someone else's file: check `object` before deleting it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unfinished {
    /// Its own name, for [`Objects::delete`].
    pub name: String,
    /// The name of the object that it would become.
    pub object: String,
    /// Its size.
    pub bytes: u64,
    /// The time since it was last written, by the store's clock; `None` while its writer is known to run.
    pub idle: Option<Duration>,
}

impl Unfinished {
    /// Whether its writer is dead, even on a file system without locks: no write of an object pauses for a day.
    pub fn is_stale(&self) -> bool {
        self.idle > Some(Duration::from_secs(24 * 3600))
    }
}

/// A store of objects.
///
/// What was written is there as a whole or not at all, and outlasts a crash once it was answered. Whoever lists or reads
/// after that finds it: S3 promises this since December 2020. An error says nothing about whether a write was done.
/// A store in trouble may still deny an object, or omit it from a list, so neither justifies a deletion
/// (docs/design/object-storage.md#weak-evidence).
pub trait Objects: Send + Sync + 'static {
    /// Writes an object, in place of one that has the name.
    fn put(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), StoreError>>;
    /// Writes an object if there is none of the name; answers whether it did. It may say no to whoever did, if the answer
    /// to a first try was lost. Reading the object tells.
    fn create(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<bool, StoreError>>;
    /// Reads a range of an object, or all of it; `None` if there is none. More than `bytes_max` bytes are an error.
    fn get(
        &self,
        name: String,
        range: Option<Range<u64>>,
        bytes_max: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, StoreError>>;
    /// As [`Objects::get`], for content that may be the right one if that of `get` fails its check. `number` counts from 0, until
    /// the result is `None`.
    fn get_alternative(
        &self,
        _name: String,
        _number: usize,
        _range: Option<Range<u64>>,
        _bytes_max: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, StoreError>> {
        Box::pin(async { Ok(None) })
    }
    /// All objects below a prefix, which ends with a slash.
    fn list(&self, prefix: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>>;
    /// The objects below a prefix whose names extend `start`, which includes the prefix, and possibly others.
    fn list_starting_with(&self, prefix: String, _start: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        self.list(prefix)
    }
    /// Deletes objects; fine when there are none.
    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), StoreError>>;
    /// The running and the killed writes below a prefix, which [`Objects::list`] omits.
    fn list_unfinished(&self, _prefix: String) -> BoxFuture<'_, Result<Vec<Unfinished>, StoreError>> {
        Box::pin(async { Ok(Vec::new()) })
    }
    /// Denies other local users access to the existing objects below a prefix. New objects are always private.
    fn make_private(&self, _prefix: String) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async { Ok(()) })
    }
    /// The versions and locks of the objects, if the store is a bucket. Its server may still lack them.
    fn versions(&self) -> Option<Arc<dyn Versions>> {
        None
    }
    /// Whether a delete has shown that the store keeps deleted objects, as buckets with versioning or Object Lock do.
    /// Deleting then frees no space.
    fn keeps_deleted(&self) -> bool {
        false
    }
}
