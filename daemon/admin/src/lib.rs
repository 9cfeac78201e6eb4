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
mod commit;
mod creation;
mod devices;
pub mod disks;
mod give_up;
mod handler;
mod idempotency;
mod incomplete;
mod job_routes;
mod jobs;
pub mod keys;
mod labels;
mod locations;
pub mod metrics;
mod nodes;
mod objects;
mod options;
mod os;
mod pages;
mod paths;
pub mod policies;
pub mod pools;
mod provision;
mod repositories;
mod reserve;
pub mod salvage;
pub mod server;
pub mod snapshots;
pub mod status;
pub mod telemetry;
mod tenants;
pub mod tiers;
pub mod trash;
mod upgrade;
mod visibility;
mod volumes;
pub mod worker;
