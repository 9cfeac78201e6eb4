//! Backups of volumes: a repository of objects in an S3 bucket or a directory
//! (docs/design/object-storage.md#repositories, docs/format/backup.md).
//!
//! [`Place`] says where, [`Repository`] does everything: [`Repository::back_up`] from a [`Source`],
//! [`Repository::restore`] to a [`Target`], [`Repository::verify`], [`Repository::prune`]. Reading order: `volume`,
//! `repository`, `listing`, `create`, `view`, `restore`, `reader`, `verify`, `marks`, `owners`, `prune`, `guests`, `locks`; below them, without I/O, `needed`, `order`, `plan`, `index` and `format`.
#![forbid(unsafe_code)]

mod create;
mod error;
mod format;
mod guests;
mod holds;
mod index;
mod inventory;
mod listing;
mod locks;
mod marks;
mod needed;
mod order;
mod owners;
mod packs;
mod plan;
mod prune;
mod reader;
mod repository;
mod restore;
mod scratch;
mod verify;
mod view;
mod volume;

pub use error::Error;
pub use format::Fault;
pub use format::guest::{Consistency, GUEST_FILE_BYTES_MAX, GuestBackup, GuestDisk, GuestFile, Platform};
pub use format::head::UserKey;
pub use format::lock::LockPolicy;
pub use format::name::BackupId;
pub use format::record::{Backup, Provenance};
pub use guests::Guests;
pub use locks::{LockSettings, Locks, Reduction, as_of, deleted_at, lockable};
pub use order::snapshot_number;
pub use plan::Change;
pub use prune::{GIVEN_UP_AFTER, Pruned};
pub use reader::Reader;
pub use repository::{List, Repository};
pub use scratch::ScratchKey;
pub use verify::{DamagedBackup, DamagedObject, Depth, Report};
pub use volume::{OnProgress, Progress, Source, Target};
pub use xsan_objects::{Background, Listed, Lock, LockMode, Objects, Place, PlaceError, Remote, StoreError};
