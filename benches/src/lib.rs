//! What the benches share. How to run them: benches/README.md.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a measurement reads the real clock and the real disk"
)]

pub mod ballast;
pub mod cluster;
pub mod devices;
pub mod fio;
pub mod nbd;
pub mod postgres;
pub mod relay;
pub mod servers;
pub mod trace;
pub mod trend;
pub mod usage;

pub use xsan_launcher::process;

use lsm_block::memory_store::{MemoryRegisters, MemoryStore};
use lsm_block::{AckPolicy, Tuning, VolumeConfig};
use std::sync::Arc;
use xsan_env::{BufPool, OsRuntime};
use xsan_types::{BLOCK_BYTES, VolumeId};

/// What a new volume of so many blocks is opened with, on the runtime of the caller.
#[must_use]
pub fn volume_in_memory(store: &MemoryStore, blocks: u64) -> VolumeConfig {
    let (registers, id) = (MemoryRegisters::default(), VolumeId(1));
    registers.create(id, blocks * BLOCK_BYTES);
    VolumeConfig {
        id,
        env: OsRuntime::current(),
        buffers: BufPool::new(0, 16 << 20),
        store: Arc::new(store.clone()),
        registers: Arc::new(registers),
        cache: Arc::default(),
        blocks: Arc::default(),
        memory: Arc::default(),
        keys: None,
        ack: AckPolicy::Replicated,
        tuning: Tuning::default(),
    }
}

/// User and system time of a process so far, including threads that have ended; 0 if it is gone.
#[must_use]
#[allow(unsafe_code, reason = "the ticks of /proc are too coarse for an idle daemon")]
pub fn cpu_seconds(pid: u32) -> f64 {
    let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: both calls write only to the variable that they are given.
    let exists = unsafe {
        libc::clock_getcpuclockid(pid.cast_signed(), &raw mut clock) == 0
            && libc::clock_gettime(clock, &raw mut time) == 0
    };
    if exists { time.tv_sec as f64 + time.tv_nsec as f64 / 1e9 } else { 0.0 }
}

/// The middle value, or the mean of the two in the middle.
///
/// # Panics
/// There are no values.
#[must_use]
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    f64::midpoint(sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2])
}
