//! The admin API as its clients see it: requests, responses, and the [`client`] (docs/protocol/admin.md).
//!
//! Field names are stable, because scripts read them. A new field is an `Option` or has `#[serde(default)]`, because the
//! previous release does not send it. Daemons refuse unknown fields in requests, so a field that is added to a released request is also
//! omitted while it has its default (`skip_serializing_if`).
#![forbid(unsafe_code)]

mod access;
mod audit;
mod backup_schedules;
mod callers;
mod certificates;
mod classes;
pub mod client;
mod command_line;
mod counters;
mod error;
mod events;
mod guests;
pub mod health;
mod health_table;
pub mod incidents;
mod incomplete;
mod jobs;
mod keys;
mod labels;
mod losses;
pub mod node_dir;
mod nodes;
mod notifications;
mod objects;
pub mod op;
pub mod operation;
mod options;
mod outages;
mod policies;
mod problems;
mod queries;
mod recoveries;
mod replication;
mod repositories;
mod requests;
mod restarts;
mod schema;
mod snapshots;
pub mod socket_alias;
mod sources;
mod status;
mod telemetry;
mod tenants;
pub mod text;
mod tiers;
mod traits;
mod trash;
mod upgrade;
mod volumes;
mod what_if;

pub use access::*;
pub use audit::*;
pub use backup_schedules::*;
pub use callers::*;
pub use certificates::*;
pub use classes::*;
pub use command_line::CommandLine;
pub use counters::*;
pub use error::*;
pub use events::*;
pub use guests::*;
pub use health::{ObjectKind, Severity};
pub use health_table::HealthCode;
pub use incomplete::*;
pub use jobs::*;
pub use keys::*;
pub use labels::*;
pub use losses::*;
pub use nodes::*;
pub use notifications::*;
pub use objects::*;
pub use options::*;
pub use outages::*;
pub use policies::*;
pub use problems::*;
pub use queries::*;
pub use recoveries::*;
pub use replication::*;
pub use repositories::*;
pub use requests::*;
pub use restarts::*;
pub use snapshots::*;
pub use sources::*;
pub use status::*;
pub use telemetry::*;
pub use tenants::*;
pub use tiers::*;
pub use traits::*;
pub use trash::*;
pub use upgrade::*;
pub use volumes::*;
pub use what_if::*;

// Types of other crates that occur in requests and responses.
pub use raft_meta::format::GUESTS_SINCE;
pub use raft_meta::register::PINS_MAX;
pub use raft_meta::{Job, Name, OnFull, UnprotectedWrites};
pub use xsan_placement::FailureDomain;
