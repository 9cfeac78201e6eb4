//! The daemon: it composes the other crates, and adds what concerns a host as a member of a cluster.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`host`], [`parts`] | the daemon of one host, built from the machine's resources or from the simulator's |
//! | [`dev`], `embedded` | starts that daemon with all storage nodes of a cluster in its process |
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
mod access;
mod certificates;
pub mod deputy;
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

pub use dev::DevOptions;
pub use host::{Host, HostOptions};
