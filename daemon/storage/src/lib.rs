//! The storage devices of one host, and the background work on them.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`disks`] | opens, checks and formats disks, and lists the block devices of the host |
//! | [`devices`] | the set of devices that a daemon serves: adding, adopting, verifying and removing them |
//! | [`probe`] | detects disks that hang, are slow or have disappeared |
//! | `stalls` | takes a stalled disk offline alone, and brings it back |
//! | [`follow`], [`map`] | apply the metadata to a storage node |
//! | [`backfill`] | copies shards to their new devices during a rebalance, and frees the old copies |
//! | [`scrub`] | verifies all shards periodically, and repairs damaged ones |
//! | [`metadata_copy`] | the copy of the metadata on every data disk |
//! | [`memory`] | the host's memory budget |
//! | [`handle`] | calls a storage node in this process, with the timeouts of a remote one |
//! | [`files`] | locks and files in a node's directory |
#![forbid(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "it manages the node's directory and reads sysfs"
)]

pub mod backfill;
#[cfg(feature = "canary")]
pub mod canary;
pub mod devices;
mod disk_errors;
pub mod disks;
pub mod files;
pub mod follow;
pub mod handle;
pub mod map;
pub mod memory;
pub mod metadata_copy;
pub mod probe;
pub mod scrub;
mod stalls;
#[cfg(test)]
mod testing;

pub use devices::Devices;
pub use disks::Storage;
