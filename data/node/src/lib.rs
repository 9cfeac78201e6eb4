//! A storage node: devices with their log, allocator, journal members, shards and open shards.
//!
//! [`Node`] implements [`xsan_wire::NodeApi`] over any [`xsan_env::Disk`]. Bytes: docs/format/device.md. Reading order:
//! [`mod@format`], [`allocator`], [`state`], [`shard_index`], [`device`], [`node`].
#![forbid(unsafe_code)]

mod activity;
pub mod allocator;
mod bad_sectors;
pub mod batch;
mod chunk_scan;
pub mod chunks;
mod clean_stop;
pub mod counters;
mod damaged;
pub mod device;
mod discard;
mod erase;
pub mod error;
mod faults;
mod finish;
mod flush;
pub mod format;
mod free_runs;
mod holdings;
mod journal;
mod kept_garbage;
mod log;
pub mod metadata_copy;
pub mod mirror;
pub mod node;
pub mod places;
mod put_batches;
mod rebuild;
mod reclaim;
mod runs;
mod scheduler;
pub mod shard_index;
mod shards;
mod sharing;
pub mod signature;
pub mod stamp;
pub mod state;
pub mod survey;
mod unanswered;
mod watermarks;

pub use activity::{Availability, DiskRequests, Requests};
pub use counters::NodeCounters;
pub use damaged::Symptom;
pub use error::NodeOpenError;
pub use faults::{DiskTest, PassingFault, TestDepth};
pub use kept_garbage::GarbagePolicy;
pub use node::{DeviceHandle, DeviceIdentity, Node, NodeConfig};
pub use places::Assignment;
pub use shard_index::fjall::FjallIndex;
pub use shard_index::progress::{OpenProgress, OpenStep};
pub use shard_index::{LogPosition, MemoryIndex, ShardIndex};
pub use stamp::DiskLabel;
