//! The admin API: HTTP + JSON on a unix socket, versioned under `/v1` (docs/protocol/admin.md). The command line uses it and
//! nothing else.

pub mod api;
pub mod client;
pub mod codes;
pub mod homes;
pub mod jobs;
pub mod metrics;
pub mod policies;
pub mod problems;
pub mod salvage;
pub mod server;
pub mod snapshots;
pub mod status;
mod suspects;
pub mod tiers;
pub mod trash;
mod unprotected;
