//! The outside world, behind one crate: time, randomness, tasks, memory for direct I/O, disks, files and sockets.
//!
//! Everything above asks an [`Env`] for these and for nothing else, so that the same node, pool, volume and metadata
//! code runs on an operating system and, from one seed, in the simulator. Reading order: [`runtime`], [`buf`], [`disk`],
//! [`mod@file`], [`net`], [`shared`], [`addresses`], [`metrics`]; then what stands behind them: [`os`], [`workers`], [`os_disk`], [`memory`].

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate is where the calls banned elsewhere live"
)]

pub mod addresses;
pub mod allocator;
pub mod blocking;
pub mod buf;
pub mod coalesce;
pub mod descriptors;
pub mod disk;
pub mod error;
pub mod exit_monitor;
#[cfg(any(test, feature = "faults"))]
pub mod faults;
pub mod file;
pub mod inflight;
pub mod input;
pub mod memory;
pub mod metrics;
pub mod net;
pub mod netlink;
pub mod os;
pub mod os_disk;
pub mod process;
pub mod quote;
mod real_time_clock;
pub mod runtime;
pub mod scratch;
mod seeded;
pub mod shared;
mod threads;
mod topology;
mod uring;
pub mod workers;

pub use buf::{Buf, BufMut, BufPool};
pub use disk::{Disk, Geometry, IoFuture};
pub use file::{AppendFile, Directory};
pub use memory::MemoryDisk;
pub use metrics::{Counter, Histogram, Registry};
pub use net::{Listener, Stream};
pub use os::OsRuntime;
/// Locks without poisoning, for data that stays valid if a holder panics. Other data uses the locks of `std`.
pub use parking_lot::{Mutex, MutexGuard, RwLock};
pub use runtime::{Env, Moment, Runtime, TaskHandle};
pub use seeded::with_tokio_seed;
/// Lets other tasks run, those too that wait for a socket; for loops that burn CPU between awaits. Works on every executor.
pub use tokio::task::yield_now;
