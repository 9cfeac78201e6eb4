//! What the benches share. How to run them: benches/README.md.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a measurement reads the real clock and the real disk"
)]

pub mod load;

use lsm_block::memory_store::{MemoryRegisters, MemoryStore};
use lsm_block::{AckPolicy, Tuning, VolumeConfig};
use std::sync::Arc;
use xsan_env::{BufPool, OsRuntime};
use xsan_types::{BLOCK_BYTES, VolumeId};

/// What a new volume of so many blocks is opened with, on the runtime of the caller.
#[must_use]
pub fn volume_in_memory(store: &MemoryStore, blocks: u64) -> VolumeConfig {
    let (registers, id) = (MemoryRegisters::new(), VolumeId(1));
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
        ack: AckPolicy::Replicated,
        tuning: Tuning::default(),
    }
}

/// User and system time of a process so far; 0 if it is gone.
#[must_use]
pub fn cpu_seconds(pid: u32) -> f64 {
    const TICKS_PER_SECOND: f64 = 100.0;
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // Behind the name, which may have spaces.
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    let ticks = |at: usize| fields.get(at).and_then(|field| field.parse::<f64>().ok()).unwrap_or_default();
    (ticks(11) + ticks(12)) / TICKS_PER_SECOND
}
