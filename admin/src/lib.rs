//! The admin API: HTTP + JSON on a unix socket, versioned under `/v1` (docs/protocol/admin.md). The command line uses it and
//! nothing else.
#![forbid(unsafe_code)]

mod backup_schedules;
mod clients;
pub mod cluster;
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
