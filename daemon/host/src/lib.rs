//! The daemon: it composes the other crates, and adds what concerns a host as a member of a cluster.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`host`], [`parts`] | the daemon of one host, built from the machine's resources or from the simulator's |
//! | [`dev`], `embedded` | starts that daemon with all storage nodes of a cluster in its process |
//! | [`cluster`], [`admin`] | the operations that a daemon offers, and the HTTP server for them |
//! | [`join`], [`settings`] | how a host becomes a node, and its configuration file |
//! | [`membership`] | heartbeats and failure detection |
//! | [`leader`] | the loops of the metadata leader: rebalancing, repair of idle volumes, the trash |
//! | [`recover`] | restoring a lost quorum |
//! | [`events`], [`system_disk`], `restart` | sources of this host's report |
#![forbid(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the composition root: it makes directories and lock files"
)]

pub use host::problems::problem_check_interval;
mod compat {
    pub mod control;
    mod dev;
    pub mod serving;
    pub mod storage;
}
/// The admin API.
pub mod admin {
    pub use xsan_admin::{metrics, policies, pools, salvage, server, snapshots, status, tiers, trash, worker};
    // Paths of earlier releases.
    #[doc(hidden)]
    pub use {
        crate::compat::control::problems,
        xsan_api::{self as api, self as homes, client},
        xsan_control::status::jobs,
    };
}
/// The interface between the admin API and the process that it manages.
pub mod cluster {
    pub use xsan_admin::cluster::*;
    #[doc(hidden)]
    pub use xsan_admin::pools::{create_pool, delete_pool};
}
mod access;
mod certificates;
pub mod dev;
mod embedded;
pub mod events;
pub mod host;
pub mod join;
mod keys;
mod lazy_directory;
pub mod leader;
pub mod membership;
pub mod parts;
pub mod recover;
mod restart;
pub mod settings;
pub mod system_disk;
mod telemetry;

pub use admin::pools::{create_pool, delete_pool};
pub use cluster::Cluster;
pub use dev::{DevCluster, DevOptions};
pub use host::{Host, HostOptions};
pub use xsan_cluster::{ClusterError, Done, Events, Facts};
pub use xsan_serving::VolumeManager;

// Paths of earlier releases.
#[cfg(feature = "canary")]
#[doc(hidden)]
pub use xsan_storage::canary;
#[doc(hidden)]
pub use {
    admin::{snapshots, tiers},
    compat::control::{error, keeper, moves, peers, repair, report, trash},
    compat::{serving, storage},
};
