//! Counters of a pool.

use xsan_env::metrics::labelled;
use xsan_env::{Counter, Registry};

/// Declares the counters once: the handles, the public snapshot, the names in the registry.
macro_rules! counters {
    ($($field:ident = $help:literal,)*) => {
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
            $(#[doc = $help] pub $field: u64,)*
        }
    };
}

counters! {
    reads = "Read requests to the pool.",
    read_bytes = "Bytes returned by reads from the pool.",
    shard_reads = "Reads sent to devices.",
    shard_read_bytes = "Bytes requested from devices.",
    degraded_reads = "Reads that reconstructed data from other shards.",
    hedges = "Hedged reads: reads also sent to other devices because one was slow.",
    hedge_wins = "Hedged reads that finished before the slow device.",
    damaged_blocks = "Blocks with wrong or unreadable content found on devices.",
    repaired_blocks = "Damaged blocks repaired in place.",
    repairs_failed = "In-place repairs that failed or were deferred.",
    corrupt_reads = "Reads that failed because too few shards were intact.",
    cold_reads = "Reads answered from the pool's bucket.",
    cold_read_bytes = "Bytes read from the pool's bucket.",
    seals = "Segments sealed.",
    seal_bytes = "Bytes of sealed segments, without redundancy.",
    shard_write_bytes = "Bytes of shards written, redundancy included.",
    holes = "Shards that could not be written when their segment was sealed.",
    holes_filled = "Missing shards rebuilt.",
    bad_sources = "Shards found with a wrong hash before use as a source.",
    row_appends = "Stripe writes that bypassed the journal.",
    row_bytes = "Bytes of stripe writes that bypassed the journal, without redundancy.",
    rows_finished = "Segments completed by stripe writes.",
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_listed_under_the_pools_name() {
        let registry = Registry::default();
        let stats = Stats::new(&registry, "fast");
        stats.reads.add(3);
        assert_eq!(stats.snapshot().reads, 3);
        assert!(xsan_env::metrics::render(&registry.snapshot()).contains("xsan_pool_reads_total{pool=\"fast\"} 3"));
    }
}
