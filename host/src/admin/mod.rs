//! The admin API: HTTP + JSON on a unix socket, versioned under `/v1` (docs/protocol/admin.md). The command line uses it and
//! nothing else.

pub use xsan_api as api;
pub use xsan_api::client;
pub use xsan_api::health_codes as codes;
pub mod homes;
pub use xsan_control::status::jobs;
pub mod metrics;
pub mod policies;
pub use xsan_control::health as problems;
pub mod salvage;
pub mod server;
pub mod snapshots;
pub mod status;
mod suspects;
pub mod tiers;
pub mod trash;
mod unprotected;
