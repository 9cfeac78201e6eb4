//! One pool: segments spread over devices. [`VolumeStore`] implements `lsm-block`'s `SegmentStore` on top of `NodeApi`.
//!
//! Owner: the process that runs volume owners; one [`Pool`] serves all volumes of its pool. It keeps no state that must
//! survive: the map comes from outside ([`Pool::set_view`]), names and lengths from the volume.
//!
//! - [`view`]: the map, resolved for quick look-ups. - [`plan`]: which devices and which placement group. - [`members`]:
//!   calls to nodes. - [`seal`] with [`encode`] and [`put`]: segment to shards to devices. - [`read`] with
//!   [`degraded`] and [`repair`]: one shard read when all is well, any k shards when not. - [`holes`]: missing positions
//!   rebuilt from verified shards; [`salvage`] makes such out of damaged ones; [`helper`] has other nodes do it. - [`rows`]: large
//!   writes straight to k+m extents (P9). - [`load`]: how quick each device answers, for hedges. - [`bucket`]: cold segments (P13). -
//!   [`stand_ins`]: copies of shards whose positions are offline. - [`volume_store`]: all pools, as one volume sees them. -
//!   [`garbage`]: deletions that wait.
//!
//! Bounds: memory of seals and of repairs by [`WorkLimits::bytes`]; reads and appends hold what their
//! callers hold. Nothing is read on the write path: [`PoolStats::shard_reads`] proves it.
#![forbid(unsafe_code)]

mod background;
mod backlog;
mod balance;
mod bucket;
mod config;
mod degraded;
mod encode;
mod error;
mod garbage;
mod hasher;
mod helper;
mod holes;
mod load;
mod loss;
mod members;
mod plan;
mod pool;
mod put;
mod read;
mod remains;
mod repair;
mod rows;
mod salvage;
mod seal;
mod slots;
mod space;
mod stand_ins;
mod stats;
mod suspects;
mod task;
mod view;
mod volume_store;

pub use bucket::{Answer, Bucket, Troubles};
pub use config::{News, PoolConfig, WorkLimits};
pub use error::PoolError;
pub use helper::{Helper, Order};
pub use load::Loads;
pub use pool::Pool;
pub use remains::Remains;
pub use stand_ins::{Protection, StandIns};
pub use stats::PoolStats;
pub use view::{DeviceView, PoolView};
pub use volume_store::{Pools, VolumeStore};
