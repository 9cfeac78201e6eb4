//! Serves volumes to guests: attached volumes, their ownership, QoS, snapshots and service addresses.
//!
//! [`Serving`] is the entry point. It needs only a [`Member`](xsan_cluster::Member).
//! Each module uses only those above it:
//!
//! | Module | Purpose |
//! |---|---|
//! | [`qos`] | rate limits, reservations and guest latency |
//! | [`cold_tier`] | the buckets of pools |
//! | [`power_cut`] | proves which hosts have lost power together |
//! | [`lease`], `guard` | stop operations whose caller has left, and their steps in flight |
//! | [`volumes`] | attaches and detaches volumes in this process, and admits their writes |
//! | [`cold_scrub`] | verifies the objects of cold tiers |
//! | [`pools`] | opens pools, and keeps their maps current |
//! | `incomplete` | keeps guests away from volumes that are being imported |
//! | [`export`] | volumes and snapshots as the gateway sees them |
//! | [`snapshots`] | snapshot schedules, releasing pins, flattening clones |
//! | [`data_loss`], [`rebuild`] | finds lost ranges; rebuilds shards for other hosts |
//! | [`protocol`] | the requests to the owner of a volume |
//! | `attachments`, `fenced` | the clients that use volumes, also while they are disconnected; those that have lost one |
//! | `ownership` | claims and handovers between hosts |
//! | `remote`, `routine` | reads and operations that go to the owner, and follow the volume when it moves |
//! | `read_only` | sessions of clients that may not write |
//! | `standby`, `group_snapshot`, [`addresses`] | live migration, snapshots of several volumes, service addresses |
//! | `service` | [`Serving`], with the administrative operations |
#![forbid(unsafe_code)]

pub mod addresses;
mod attachments;
pub mod cold_scrub;
pub mod cold_tier;
pub mod data_loss;
pub mod departure;
pub mod export;
mod fenced;
mod group_snapshot;
pub mod guard;
mod incomplete;
pub mod lease;
mod ownership;
pub mod pools;
pub mod power_cut;
pub mod protocol;
pub mod qos;
mod read_only;
pub mod rebuild;
mod remote;
mod routine;
mod service;
pub mod snapshots;
pub mod sources;
mod standby;
#[cfg(test)]
mod testing;
pub mod volumes;

pub use service::Serving;
pub use volumes::VolumeManager;
