//! Backups of a cluster's volumes and guests (docs/use/backups.md).
//!
//! `xsan-backup` implements the repository. This crate connects it to a daemon, through the admin API and NBD, and prints
//! nothing. Dropping any of its futures is safe: the next backup resumes an interrupted one.
#![forbid(unsafe_code)]

mod commands;
mod compare;
mod create;
mod definition;
pub mod freeze;
mod guest;
mod guest_backup;
mod guest_restore;
mod hypervisor;
mod locks;
mod maps;
mod observer;
mod os;
mod plain;
mod prune;
mod restart;
mod restore;
mod restores;
mod schedules;
mod select;
mod snapshots;
mod source;
mod store;
mod transfer;
mod verify;

pub use commands::Commands;
pub use compare::has_content;
pub use create::{CreateOptions, create};
pub use guest::{Guest, GuestVolume, MisnamedDisk, described_by, identity_of};
pub use guest_backup::{GuestOptions, back_up_guest, list_guests, snapshot_guest};
pub use guest_restore::{GuestRestore, GuestRestoreOptions, StoredGuest, adapt_definition};
pub use locks::{lock_mode, lock_policy};
pub use observer::Observer;
pub use os::{HostLock, guests_stamp};
pub use prune::{Candidate, Prune, PruneOptions, Retain, retained};
pub use restart::{admit, files_stamp, install};
pub use restore::Restore;
pub use restores::{RestoreOptions, Restores};
pub use schedules::run_schedules;
pub use select::{Catalog, schedule_name, series, short_id};
pub use store::{Location, Store, parse_place, read_key};
pub use transfer::Transfer;
pub use verify::{count_damaged, damaged_files, verify_remaining};
pub use xsan_backup::{Backup, Place};

use xsan_api::client::error;

/// Failures of the repository are reported in the same form as the daemon's refusals (docs/errors.md).
pub type Error = xsan_api::client::ClientError;
