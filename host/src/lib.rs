//! What runs on a host: storage nodes, metadata, pools, volumes and the gateway, put together from their crates.
//!
//! [`host`] is the daemon of one host of a cluster; [`dev`] is a whole cluster in one process, on directories.
//!
//! | module | what |
//! |---|---|
//! | [`join`] | how a host becomes a node, and who it is then |
//! | [`membership`] | who is up, how others are reached, what they are asked |
//! | [`connectivity`] | which hosts can exchange full-size messages |
//! | [`recover`] | how hosts restore a lost quorum, and how old members learn of it |
//! | [`system_disk`] | problems of the disk that holds the replica |
//! | [`keeper`] | what the process does that leads the metadata |
//! | [`parts`] | what a daemon is made of: from the machine, or from the simulator |
//! | [`peers`] | how a process reaches the storage of nodes |
//! | [`moves`] | where data should be, and bringing it there |
//! | [`repair`] | what is known of redundancy, and care for volumes that nobody serves |
//! | [`survival`] | what can be read after a failure, and what a command would lose |
//! | [`report`], [`events`] | what is, and what happened |
//! | [`admin`] | the admin API and its operations |
#![forbid(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the composition root: it makes directories and lock files"
)]

pub mod admin;

#[cfg(feature = "canary")]
#[doc(hidden)]
pub use xsan_storage::canary;
pub mod cluster;
mod compat {
    pub mod serving;
    pub mod storage;
}
pub mod connectivity;
pub mod dev;
pub use xsan_cluster::error;
pub mod events;
pub mod host;
pub mod join;
pub mod keeper;
pub mod membership;
pub mod moves;
pub mod parts;
pub use xsan_cluster::peers;
pub mod recover;
pub mod repair;
#[doc(hidden)]
pub use compat::{serving, storage};
pub use xsan_cluster::report;
pub mod settings;
pub use xsan_api::socket_alias;
pub use xsan_control::survival;
pub mod system_disk;
#[doc(hidden)]
pub use admin::{snapshots, tiers};
pub mod trash;
pub use xsan_cluster::version;

pub use admin::pools::{create_pool, delete_pool};
pub use cluster::{Cluster, Done};
pub use dev::{DevCluster, DevOptions};
pub use error::ClusterError;
pub use events::Events;
pub use host::{Host, HostOptions};
pub use report::Facts;
pub use xsan_serving::VolumeManager;
