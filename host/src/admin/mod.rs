//! The admin API: HTTP + JSON on a unix socket, versioned under `/v1` (docs/protocol/admin.md). The command line uses it and
//! nothing else.

mod backup_schedules;
mod clients;
mod devices;
mod handler;
mod incomplete;
pub mod metrics;
mod nodes;
mod options;
pub mod policies;
pub mod pools;
pub mod salvage;
pub mod server;
pub mod snapshots;
pub mod status;
pub mod tiers;
pub mod trash;
mod volumes;

// Paths of earlier releases.
#[doc(hidden)]
pub use {
    crate::compat::control::problems,
    xsan_api::{self as api, self as homes, client},
    xsan_control::status::jobs,
};
