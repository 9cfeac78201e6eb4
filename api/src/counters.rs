//! Counters and latencies of volumes, devices and processes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use xsan_env::metrics::Distribution;

/// The latency of completed guest requests, in microseconds. It excludes throttling.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct GuestLatency {
    /// Reads.
    #[schemars(with = "crate::schema::Distribution")]
    pub reads: Distribution,
    /// Writes.
    #[schemars(with = "crate::schema::Distribution")]
    pub writes: Distribution,
    /// The total time for which policy limits throttled requests.
    pub held: u64,
    /// The total time for which requests were throttled for other guests: to meet reservations, or to isolate tenants.
    pub gave_way: u64,
    /// The part of `gave_way` that isolated tenants.
    pub isolated: u64,
}

/// The state and counters of an attached volume's engine.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct EngineStatus {
    /// Journal members.
    pub members: usize,
    /// Journal members of a healthy volume.
    pub members_wanted: usize,
    /// Sealed segments.
    pub segments: usize,
    /// Sealed segments with missing shards.
    pub segments_with_holes: usize,
    /// Sealed segments that can no longer be read.
    pub segments_lost: usize,
    /// Bytes of segments repaired per second; 0: unknown.
    pub repair_rate: u64,
    /// The host throttles repair itself, as only older releases do. Devices report their own throttling.
    pub repair_gives_way: bool,
    /// The volume is being checked for missing shards, after a failover or a change of nodes.
    pub unchecked: bool,
    /// The newest map version under which all shards were checked.
    pub checked_epoch: u64,
    /// Why copying from other volumes or pools is blocked.
    pub copy_waits_for: Option<String>,
    /// Segments open or being sealed.
    pub open_segments: usize,
    /// Memory of unregistered index entries.
    pub delta_bytes: usize,
    /// Guest reads.
    pub reads: u64,
    /// Guest bytes read.
    pub read_bytes: u64,
    /// Blocks found in the read cache.
    pub cache_hits: u64,
    /// Blocks not found in the read cache.
    pub cache_misses: u64,
    /// Guest writes.
    pub writes: u64,
    /// Guest bytes written.
    pub write_bytes: u64,
    /// Guest flushes.
    pub flushes: u64,
    /// Batches appended.
    pub batches: u64,
    /// Journal bytes per member.
    pub journal_bytes: u64,
    /// Bytes written by rows, before parity.
    pub row_bytes: u64,
    /// Of the bytes in rows, those that were kept apart because they are likely to be overwritten soon.
    pub hot_bytes: u64,
    /// Blocks read to merge sub-block writes.
    pub merge_reads: u64,
    /// Segments sealed.
    pub seals: u64,
    /// Checkpoints registered.
    pub checkpoints: u64,
    /// Journal set changes.
    pub set_changes: u64,
    /// Segments freed.
    pub freed_segments: u64,
    /// Bytes copied by the cleaner, before parity.
    pub copied_bytes: u64,
    /// Writes were delayed in the last seconds, so that cleaning could keep up.
    pub is_paced: bool,
    /// The total time of these delays.
    pub paced_micros: u64,
    /// The total time that writes were queued for the journal.
    pub queue_micros: u64,
    /// The total time from then until all journal members had them.
    pub journal_micros: u64,
    /// The total time from then until they were durable, for the writes that required it.
    pub flush_micros: u64,
}

impl EngineStatus {
    /// What cleaning has cost since the volume was opened.
    pub fn cleaning_in_text(&self) -> String {
        let [copied, written, hot] =
            [self.copied_bytes, self.write_bytes, self.hot_bytes].map(xsan_types::format_bytes);
        let hot = if self.hot_bytes > 0 { format!("; {hot} kept apart as short-lived") } else { String::new() };
        format!("{copied} copied for {written} written{hot}")
    }
}

/// The I/O counters of a device since its node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DeviceIo {
    /// Reads.
    pub reads: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Writes.
    pub writes: u64,
    /// Bytes written.
    pub write_bytes: u64,
    /// Flushes.
    pub flushes: u64,
    /// The total latency of reads.
    pub read_micros: u64,
    /// The total latency of writes.
    pub write_micros: u64,
    /// The total latency of flushes.
    pub flush_micros: u64,
}

/// The I/O counters of a process.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ProcessCounters {
    /// Guest bytes read since the start.
    pub guest_read_bytes: u64,
    /// Guest bytes written since the start.
    pub guest_write_bytes: u64,
    /// Bytes read from devices.
    pub device_read_bytes: u64,
    /// Reads from devices.
    pub device_reads: u64,
    /// Bytes written to devices.
    pub device_write_bytes: u64,
    /// Writes to devices.
    pub device_writes: u64,
    /// Device flushes.
    pub device_flushes: u64,
    /// Checksum errors. The data was repaired or read from other devices.
    pub corrupt_found: u64,
}

/// The memory budget of a daemon, and how much of it is in use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MemoryStatus {
    /// The limit for the sum of the other fields.
    pub budget_bytes: u64,
    /// Cached parts of the indexes of volumes.
    pub index_cache_bytes: u64,
    /// Cached locations of the shards on its devices.
    pub shard_location_bytes: u64,
    /// Segments that are not sealed yet, and readahead.
    pub open_segment_bytes: u64,
    /// Index changes that no checkpoint has yet.
    pub index_delta_bytes: u64,
}

impl MemoryStatus {
    /// The name and the bytes of each use.
    pub fn uses(&self) -> [(&'static str, u64); 4] {
        [
            ("index_cache", self.index_cache_bytes),
            ("shard_locations", self.shard_location_bytes),
            ("open_segments", self.open_segment_bytes),
            ("index_deltas", self.index_delta_bytes),
        ]
    }

    /// The sum of all uses.
    pub fn used_bytes(&self) -> u64 {
        self.uses().into_iter().fold(0, |sum, (_, bytes)| sum.saturating_add(bytes))
    }
}
