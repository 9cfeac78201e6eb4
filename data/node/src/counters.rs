//! What a node did.

use std::sync::atomic::{AtomicU64, Ordering};
use xsan_env::Moment;

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        #[derive(Debug, Default)]
        pub(crate) struct Counters { $(pub(crate) $name: AtomicU64,)* }

        /// What a node did since it was opened.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct NodeCounters { $($(#[$doc])* pub $name: u64,)* }

        impl Counters {
            pub(crate) fn add_to(&self, sum: &mut NodeCounters) {
                $(sum.$name += self.$name.load(Ordering::Relaxed);)*
            }
        }
    };
}

counters! {
    /// Journal appends.
    appends,
    /// Journal appends that shared a device write with those of other volumes.
    shared_appends,
    /// Such writes.
    shared_writes,
    /// Bytes copied from shared chunks to their replicas.
    evacuated_bytes,
    /// Shards written whole.
    shard_puts,
    /// Appends to open shards.
    shard_appends,
    /// Reads from devices.
    device_reads,
    /// Bytes read from devices.
    device_read_bytes,
    /// Writes to devices.
    device_writes,
    /// Bytes written to devices, log and headers included.
    device_write_bytes,
    /// Device flushes.
    device_flushes,
    /// Microseconds that reads from devices took, each counted by itself.
    device_read_micros,
    /// The same of writes.
    device_write_micros,
    /// The same of flushes.
    device_flush_micros,
    /// Reads of data that the disk has failed.
    read_errors,
    /// Wrong bytes found.
    corrupt_found,
}

/// Adds what each of `requests` took that began together.
pub(crate) fn count_time(counter: &AtomicU64, began: Moment, now: Moment, requests: usize) {
    count(counter, u64::try_from(now.since(began).as_micros()).unwrap_or(u64::MAX).saturating_mul(requests as u64));
}

pub(crate) fn count(counter: &AtomicU64, by: u64) {
    counter.fetch_add(by, Ordering::Relaxed);
}
