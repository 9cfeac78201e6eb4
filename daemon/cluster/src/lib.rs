//! The vocabulary that the parts of a daemon share: what processes [`report`], what follows from those reports about
//! [`redundancy`] and [`capacity`], how [`peers`] are reached, and the [`error`] of an admin operation.
#![forbid(unsafe_code)]

pub mod announce;
mod attempts;
pub mod backup_guests;
pub mod backup_tasks;
pub mod budget;
pub mod capacity;
pub mod changes;
pub mod clock;
pub mod cold;
pub mod cold_readers;
pub mod connectivity;
pub mod duties;
pub mod error;
pub mod events;
pub mod growth;
pub mod guests;
pub mod labels;
pub mod mapped;
pub mod maps;
pub mod member;
pub mod peers;
pub mod points;
pub mod probe;
pub mod rebuild;
pub mod redundancy;
pub mod replicas;
pub mod report;
pub mod reservations;
pub mod reserve;
pub mod restarts;
mod revisions;
pub mod rpc;
mod rule;
pub mod schedule;
pub mod shutdown;
pub mod sources;
#[cfg(test)]
mod testing;
pub mod ticks;
mod unsealed;
pub mod upgrade;
pub mod usage;
pub mod version;
mod wait_cause;
pub mod witness;
pub mod zone;

pub use error::{ClusterError, refused};
pub use events::Events;
pub use member::{Member, PoolAccess};
pub use report::Facts;

/// The result of an admin operation that is in progress.
pub type Done<'a, T> = xsan_env::runtime::BoxFuture<'a, Result<T, ClusterError>>;
