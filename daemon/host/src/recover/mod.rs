//! `xsan cluster recover`: restores quorum from the metadata that has survived
//! (docs/design/metadata.md#recovering-a-lost-quorum, docs/recover/quorum.md).
//!
//! It runs while the daemons are stopped, so nothing is freed. Every host takes a [`Survivor::survey`]. One of them is the
//! [`Coordinator`], and the others [`participate`]. The rules are in [`raft_meta::recover`].

mod coordinator;
pub mod fence;
mod install;
mod interruption;
mod messages;
mod participant;
mod survey;

pub use coordinator::Coordinator;
pub use interruption::explain_wait;
pub use participant::participate;
pub use survey::{Options, Survivor, traces};
pub use xsan_api::node_dir::{REPEAT_RECOVERY as REPEAT, is_recovery_interrupted as is_interrupted};

use xsan_cluster::error::ClusterError;

/// Shows the operator one line about what is going on.
pub type Progress<'a> = &'a (dyn Fn(&str) + Sync);

fn invalid(reason: impl std::fmt::Display) -> ClusterError {
    ClusterError::Invalid(reason.to_string())
}
