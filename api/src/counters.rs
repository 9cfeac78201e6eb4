//! Counters and latencies of volumes, devices and processes.

use serde::{Deserialize, Serialize};
use xsan_env::metrics::Distribution;

/// How long guests waited for what was answered. The time for which a policy held requests back is not in it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestLatency {
    /// Reads.
    pub reads: Distribution,
    /// Writes.
    pub writes: Distribution,
    /// For how long its policy held requests back, each counted by itself: no part of the times above.
    #[serde(default)]
    pub held: u64,
    /// The same for how long they gave way to reservations.
    pub gave_way: u64,
}

/// A served volume's engine.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct EngineStatus {
    /// Journal members.
    pub members: usize,
    /// Journal members when all is well.
    pub members_wanted: usize,
    /// Sealed segments.
    pub segments: usize,
    /// Of them with missing positions, being filled as nodes return.
    pub segments_with_holes: usize,
    /// Of them those that cannot be read any more.
    #[serde(default)]
    pub segments_lost: usize,
    /// Bytes of segments a second whose missing positions are filled; 0: not known.
    #[serde(default)]
    pub repair_rate: u64,
    /// Repair rests between its turns, because guests were slowed.
    #[serde(default)]
    pub repair_gives_way: bool,
    /// It was taken over, or nodes have changed, and what they hold is being compared with what they should hold.
    #[serde(default)]
    pub unchecked: bool,
    /// Version of the newest map under which every shard was looked for.
    #[serde(default)]
    pub checked_epoch: u64,
    /// Why nothing is copied at the moment out of other volumes or pools.
    #[serde(default)]
    pub copy_waits_for: Option<String>,
    /// Segments open or being sealed.
    pub open_segments: usize,
    /// Memory of unregistered index entries.
    pub delta_bytes: usize,
    /// Guest reads.
    pub reads: u64,
    /// Guest bytes read.
    pub read_bytes: u64,
    /// Blocks that were looked for in the block cache, and found.
    #[serde(default)]
    pub cache_hits: u64,
    /// Those that were not found.
    #[serde(default)]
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
    #[serde(default)]
    pub copied_bytes: u64,
    /// Microseconds for which changes waited before they were sent to the journal, each counted by itself.
    #[serde(default)]
    pub queue_micros: u64,
    /// The same from then until all members of the journal had them.
    #[serde(default)]
    pub journal_micros: u64,
    /// The same from then until they were on stable media, of those that asked for it.
    #[serde(default)]
    pub flush_micros: u64,
}

/// What was asked of a device since its node was started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Microseconds that reads took, each counted by itself…
    pub read_micros: u64,
    /// …and writes…
    pub write_micros: u64,
    /// …and flushes.
    pub flush_micros: u64,
}

/// Sums over the process.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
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
    /// Wrong bytes found by checksums (and repaired or read elsewhere).
    pub corrupt_found: u64,
}
