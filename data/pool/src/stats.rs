//! Counters of a pool.

use xsan_env::metrics::labelled;
use xsan_env::{Counter, Registry};

/// Declares the counters once: the handles, the public snapshot, the names in the registry.
macro_rules! counters {
    ($($(#[$doc:meta])* $field:ident = $help:literal,)*) => {
        /// Handles, one relaxed atomic each.
        pub(crate) struct Stats {
            $(pub(crate) $field: Counter,)*
        }

        impl Stats {
            pub(crate) fn new(registry: &Registry, pool: &str) -> Self {
                Self {
                    $($field: registry.counter(
                        labelled(concat!("xsan_pool_", stringify!($field), "_total"), &[("pool", pool)]),
                        $help,
                    ),)*
                }
            }

            pub(crate) fn snapshot(&self) -> PoolStats {
                PoolStats { $($field: self.$field.get(),)* }
            }
        }

        /// What a pool has done since it was made.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct PoolStats {
            $($(#[$doc])* pub $field: u64,)*
        }
    };
}

counters! {
    /// Reads asked for.
    reads = "Read requests to the pool.",
    /// Bytes of reads answered.
    read_bytes = "Bytes returned by reads from the pool.",
    /// Reads sent to devices, for whatever reason: reads, rebuilding, hole filling. None of them belongs to a write.
    shard_reads = "Reads sent to devices.",
    /// Bytes asked of devices.
    shard_read_bytes = "Bytes requested from devices.",
    /// Reads for which some unit had to be rebuilt from others (device away, shard missing or damaged).
    degraded_reads = "Reads that reconstructed data from other shards.",
    /// Reads that took so long that the bytes were asked of other devices as well.
    hedges = "Hedged reads: reads also sent to other devices because one was slow.",
    /// Hedges that were quicker than the late device.
    hedge_wins = "Hedged reads that finished before the slow device.",
    /// Blocks of 4 KiB that a device gave with wrong content, or could not give.
    damaged_blocks = "Blocks with wrong or unreadable content found on devices.",
    /// Blocks of 4 KiB that were rewritten in place.
    repaired_blocks = "Damaged blocks repaired in place.",
    /// Repairs that a device refused, or that were left to a later read because too many were waiting.
    repairs_failed = "In-place repairs that failed or were deferred.",
    /// Reads that found no shards with the right content.
    corrupt_reads = "Reads that failed because too few shards were intact.",
    /// Reads answered from the pool's bucket.
    cold_reads = "Reads answered from the pool's bucket.",
    /// Bytes of them.
    cold_read_bytes = "Bytes read from the pool's bucket.",
    /// Segments sealed.
    seals = "Segments sealed.",
    /// Bytes of sealed segments, without redundancy.
    seal_bytes = "Bytes of sealed segments, without redundancy.",
    /// Bytes of shards written, redundancy included: seals, rows and holes.
    shard_write_bytes = "Bytes of shards written, redundancy included.",
    /// Positions that a seal had to leave out.
    holes = "Shards that could not be written when their segment was sealed.",
    /// Positions rebuilt later.
    holes_filled = "Missing shards rebuilt.",
    /// Shards whose hash was wrong when they were about to serve as a source.
    bad_sources = "Shards found with a wrong hash before use as a source.",
    /// Row appends completed (P9).
    row_appends = "Stripe writes that bypassed the journal.",
    /// Bytes of completed row appends, without redundancy.
    row_bytes = "Bytes of stripe writes that bypassed the journal, without redundancy.",
    /// Segments written by rows and finished.
    rows_finished = "Segments completed by stripe writes.",
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_listed_under_the_pools_name() {
        let registry = Registry::new();
        let stats = Stats::new(&registry, "fast");
        stats.reads.add(3);
        assert_eq!(stats.snapshot().reads, 3);
        assert!(registry.prometheus().contains("xsan_pool_reads_total{pool=\"fast\"} 3"));
    }
}
