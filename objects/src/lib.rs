//! Objects with names, in an S3 bucket or a directory: what backups need of a store, and no more.
//!
//! [`Place`] says where and gives the [`Objects`] there.
#![forbid(unsafe_code)]

mod compat;
mod lazy;
mod os;
mod place;
mod progress;
mod remote;
mod s3;

pub use compat::{Connector, S3Settings};
pub use os::Background;
pub use place::{Place, PlaceError};
pub use remote::Remote;

use std::ops::Range;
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
    #[must_use]
    pub fn is_archived(&self) -> bool {
        remote::refusal(&*self.source).is_some_and(s3::Refusal::is_of_archive)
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

/// A store of objects.
///
/// What was written is there as a whole or not at all, and outlasts a crash once it was answered. Whoever lists or reads
/// after that finds it: S3 promises this since December 2020. An error says nothing about whether a write was done.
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
    /// All objects below a prefix, which ends with a slash.
    fn list(&self, prefix: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>>;
    /// Deletes objects; fine when there are none.
    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), StoreError>>;
    /// Removes what writes below a prefix left behind when they were killed over a day ago. Returns the bytes freed.
    fn remove_unfinished(&self, _prefix: String) -> BoxFuture<'_, Result<u64, StoreError>> {
        Box::pin(async { Ok(0) })
    }
    /// Removes what killed writes below a prefix left behind, however recently. Returns the names of the objects that are still
    /// being written, which [`Objects::list`] omits.
    fn remove_abandoned(&self, _prefix: String) -> BoxFuture<'_, Result<Vec<String>, StoreError>> {
        Box::pin(async { Ok(Vec::new()) })
    }
    /// Denies other local users access to the existing objects below a prefix. New objects are always private.
    fn make_private(&self, _prefix: String) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async { Ok(()) })
    }
    /// Whether a delete has shown that the store keeps deleted objects, as buckets with versioning or Object Lock do.
    /// Deleting then frees no space.
    fn keeps_deleted(&self) -> bool {
        false
    }
}
