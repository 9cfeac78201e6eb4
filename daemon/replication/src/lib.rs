//! Replication to a second site (docs/design/replication.md).
//!
//! | Module | Purpose |
//! |---|---|
//! | `records`, `definitions`, `store` | what the metadata stores (docs/format/replication.md), and the batch that changes a group |
//! | `roles`, `limits`, `marks`, `retention`, [`space`], [`damage`], [`status`], [`coverage`] | the rules. Pure, except for the leader's checks |
//! | `invitation`, `protocol`, `chunks`, `digests` | what sites send each other (docs/protocol/replication.md) |
//! | [`peers`], [`groups`], [`all_guests`] | the administrative operations |
//! | `site`, `replicator`, `watch`, `tasks` | this cluster's end of a connection, the polling of peers, and a host's tasks |
//! | `source`, `replica` | the two ends of a round |
//! | `decoders` | what the fuzzer calls |
#![forbid(unsafe_code)]

pub mod all_guests;
mod chunks;
pub mod coverage;
pub mod damage;
pub mod decoders;
mod definitions;
mod digests;
pub mod groups;
mod invitation;
mod limits;
mod marks;
pub mod peers;
mod protocol;
mod records;
mod replica;
mod replicator;
mod retention;
mod roles;
mod site;
mod source;
pub mod space;
pub mod status;
mod store;
pub mod takeover;
mod tasks;
#[cfg(test)]
mod tests;
mod watch;

pub use replicator::Replicator;
pub use site::Site;
pub use tasks::{Task, Tasks};

use xsan_cluster::{ClusterError, refused};
use xsan_types::ErrorKind;

type Result<T, E = ClusterError> = std::result::Result<T, E>;

fn invalid<T>(message: impl Into<String>, next_step: &str) -> Result<T> {
    Err(refused(ErrorKind::Invalid, message, next_step))
}

/// The error of a step that the next attempt decides again.
fn overtaken() -> ClusterError {
    refused(ErrorKind::Unavailable, "the replication group has changed meanwhile", "try again")
}
