//! The admin API: HTTP and JSON on a unix socket and over HTTPS, versioned under `/v1` (docs/protocol/admin.md). The command line
//! and the console use it and nothing else.
#![forbid(unsafe_code)]

pub mod access;
mod api_tokens;
pub mod audit;
mod backup_schedules;
pub mod certificates;
mod classes;
mod clients;
pub mod cluster;
mod creation;
mod devices;
mod give_up;
mod handler;
mod incomplete;
pub mod keys;
pub mod metrics;
mod nodes;
mod options;
pub mod policies;
pub mod pools;
mod reserve;
pub mod salvage;
pub mod server;
pub mod snapshots;
pub mod status;
pub mod telemetry;
pub mod tiers;
pub mod trash;
mod upgrade;
mod volumes;
