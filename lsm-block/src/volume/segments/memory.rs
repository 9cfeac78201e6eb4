//! Accounts for the memory of unsealed segments, over all volumes of a gateway.
//!
//! No volume waits for another. While the total exceeds the bound, a volume seals what it has before it takes more, and uses small
//! segments. A volume whose seals are stalled keeps its memory, and the others continue.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A volume may always hold an open segment of this size, and what is on its way to it.
pub const SMALL_SEGMENT_BYTES: u64 = 1 << 20;

/// The sum and its bound; one for all volumes of a gateway.
#[derive(Debug)]
pub struct SegmentMemory {
    bytes_max: usize,
    bytes: AtomicUsize,
}

impl Default for SegmentMemory {
    /// 256 MiB.
    fn default() -> Self {
        Self::new(256 << 20)
    }
}

impl SegmentMemory {
    /// With a bound in bytes.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, bytes: AtomicUsize::new(0) }
    }

    /// Bytes held now.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Whether the bound is exceeded.
    pub(crate) fn is_short(&self) -> bool {
        self.bytes() > self.bytes_max
    }

    /// Whether optional users, such as readahead, may take memory without causing a shortage.
    pub(crate) fn is_plenty(&self) -> bool {
        self.bytes() < self.bytes_max / 2
    }
}

/// The memory that one segment or prefetched chunk is charged for. It is released on drop.
pub struct MemoryCharge {
    memory: Arc<SegmentMemory>,
    bytes: usize,
}

impl MemoryCharge {
    pub fn new(memory: &Arc<SegmentMemory>) -> Self {
        Self { memory: Arc::clone(memory), bytes: 0 }
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.memory.bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.memory.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
