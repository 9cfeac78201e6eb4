//! The memory budget of a host: its default, its valid range, and how it is divided (docs/plan/hardware.md).
//!
//! A part of a large budget is left for other uses. The rest is shared:
//!
//! | Use | Share |
//! |---|---|
//! | shard locations | up to 1/8 |
//! | open segments | up to 5/8 |
//! | index deltas | up to 1/8 |
//! | index cache | 7/8, less what segments and deltas use |
//!
//! The memory of seals and background work is outside these shares, and [grows with the budget](Budget::work_limits).

mod machine;

use lsm_block::SegmentMemory;
use lsm_block::index::PageCache;
use machine::Machine;
use std::sync::Arc;
use xsan_api::MemoryStatus;
use xsan_cluster::ClusterError;
use xsan_env::{BufPool, Env};
use xsan_node::shard_index::LocationMemory;
use xsan_pool::WorkLimits;
use xsan_types::format_bytes;

/// The smallest budget.
pub const BUDGET_MIN: u64 = 128 << 20;
/// The default takes an eighth of this much RAM. It takes a 32nd of the rest, because guests need most of a large host.
const SMALL_HOST_BYTES: u64 = 32 << 30;

/// The program, its buffers, seals and cleaning usually take less than this and an eighth of the budget.
const OVERHEAD_BYTES: usize = 384 << 20;
/// So much is shared even if that leaves too little for the overhead.
const SHARED_BYTES_MIN: usize = 512 << 20;

/// The most memory in free buffers of each size.
const SPARE_BYTES_MAX: usize = 64 << 20;

/// A host's budget, and the part of it that its devices share.
#[derive(Clone, Debug)]
pub struct Budget {
    bytes: usize,
    /// Replaces the number of the process's workers.
    workers: Option<usize>,
    pub(crate) locations: Arc<LocationMemory>,
}

impl Default for Budget {
    /// 512 MiB on every machine, so that simulations are reproducible.
    fn default() -> Self {
        Self::of(512 << 20)
    }
}

impl Budget {
    /// The budget that the user has set, or the default for this machine.
    ///
    /// # Errors
    /// It is too small, or too large for this machine.
    pub fn new(bytes: Option<u64>) -> Result<Self, ClusterError> {
        choose(bytes, Machine::detect()).map(Self::of)
    }

    /// That of a simulated host, whatever this machine has.
    pub fn simulated(bytes: u64, workers: usize) -> Self {
        Self { workers: Some(workers), ..Self::of(bytes) }
    }

    /// What the host can spend on seals and background work.
    pub fn work_limits(&self, env: &Env) -> WorkLimits {
        WorkLimits::new(self.bytes as u64, self.workers.unwrap_or_else(|| env.workers()))
    }

    /// The host's I/O buffers. What they keep for reuse is outside the shares, but a small budget reduces it.
    pub fn buffers(&self, env: &Env, arena_bytes_max: usize) -> BufPool {
        BufPool::for_workers(env, arena_bytes_max.min(self.bytes / 4), SPARE_BYTES_MAX.min(self.bytes / 8))
    }

    fn of(bytes: u64) -> Self {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        Self { bytes, workers: None, locations: Arc::new(LocationMemory::new(shared_bytes(bytes) / 8)) }
    }
}

/// What caches, open segments and deltas share of a budget. From 1 GiB, the rest keeps the resident size within the budget.
fn shared_bytes(budget: usize) -> usize {
    (budget - budget / 8).saturating_sub(OVERHEAD_BYTES).max(budget.min(SHARED_BYTES_MIN))
}

fn choose(wanted: Option<u64>, Machine { ram, cgroup }: Machine) -> Result<u64, ClusterError> {
    let small = ram.min(SMALL_HOST_BYTES);
    // Guests do not run in the daemon's control group, so a larger part of its limit is available.
    let default = (small / 8 + (ram - small) / 32).min(cgroup / 4).max(BUDGET_MIN);
    let most = (ram.min(cgroup) / 2).max(BUDGET_MIN);
    match wanted {
        None => Ok(default),
        Some(bytes) if (BUDGET_MIN..=most).contains(&bytes) => Ok(bytes),
        Some(bytes) => {
            let problem = if bytes < BUDGET_MIN { "too small" } else { "too large" };
            let whole = if cgroup < ram { "the control group's memory limit" } else { "this host's memory" };
            let [bytes, least, most, default] = [bytes, BUDGET_MIN, most, default].map(format_bytes);
            Err(ClusterError::Invalid(format!(
                "a memory_budget of {bytes} is {problem}: use {least} to {most} (half of {whole}), or omit it for the default of {default}"
            )))
        }
    }
}

/// Everything in a process that the budget limits.
#[derive(Debug)]
pub struct HostMemory {
    budget: Budget,
    /// The index cache of all volumes.
    pub cache: Arc<PageCache>,
    /// Their open segments and index deltas.
    pub segments: Arc<SegmentMemory>,
}

impl HostMemory {
    /// Divides `budget`. `cache_bytes_max` limits the index cache further.
    pub fn new(budget: &Budget, cache_bytes_max: usize) -> Self {
        let eighth = shared_bytes(budget.bytes) / 8;
        // Every volume may exceed the limits of segments and deltas a little, for which the cache gives up half of its last eighth.
        let cache = Arc::new(PageCache::elastic(eighth / 2, (7 * eighth).min(cache_bytes_max)));
        let segments = Arc::new(SegmentMemory::new(5 * eighth).with_delta_limit(eighth).borrowing_from(&cache));
        Self { budget: budget.clone(), cache, segments }
    }

    /// The budget and its use.
    pub fn status(&self) -> MemoryStatus {
        MemoryStatus {
            budget_bytes: self.budget.bytes as u64,
            index_cache_bytes: self.cache.bytes() as u64,
            shard_location_bytes: self.budget.locations.bytes() as u64,
            open_segment_bytes: self.segments.bytes() as u64,
            index_delta_bytes: self.segments.delta_bytes() as u64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn the_default_leaves_most_memory_to_guests_and_follows_the_control_group() {
        let default = |(ram, cgroup)| choose(None, Machine { ram, cgroup }).expect("a default") >> 20;
        let unlimited = [GIB / 2, 16 * GIB, 64 * GIB, 256 * GIB, 1024 * GIB].map(|ram| (ram, u64::MAX));
        assert_eq!(unlimited.map(default), [128, 2 << 10, 5 << 10, 11 << 10, 35 << 10]);
        assert_eq!([(256 * GIB, 2 * GIB), (16 * GIB, 15 * GIB)].map(default), [512, 2 << 10]);
    }

    #[test]
    fn a_budget_from_one_gib_leaves_memory_for_buffers_and_background_work() {
        assert_eq!([128, 512, 768, 1024, 2048].map(|mib| shared_bytes(mib << 20) >> 20), [128, 512, 512, 512, 1408]);
    }

    #[test]
    fn a_budget_out_of_range_is_refused_with_the_valid_range() {
        let choose =
            |bytes| choose(Some(bytes), Machine { ram: 16 * GIB, cgroup: 4 * GIB }).map_err(|it| it.to_string());
        assert_eq!([BUDGET_MIN, 2 * GIB].map(choose), [Ok(BUDGET_MIN), Ok(2 * GIB)]);
        assert!(choose(512).is_err_and(|error| error.contains("512 B is too small: use 128 MiB to 2 GiB")));
        assert!(choose(3 * GIB).is_err_and(|error| error.contains("too large") && error.contains("control group")));
    }
}
