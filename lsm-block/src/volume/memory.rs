//! Memory of the segments that are not sealed yet, counted over all volumes of a gateway.
//!
//! It is bounded and nobody waits for anybody else: while there is more than the bound, a volume seals what it has before it
//! takes more, in small segments. A volume whose seals wait keeps what it has, and the others go on.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A volume may always hold an open segment of this size, and what is on its way to it.
pub(super) const SMALL_SEGMENT_BYTES: u64 = 1 << 20;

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

    pub(super) fn is_short(&self) -> bool {
        self.bytes() > self.bytes_max
    }

    /// Whether somebody may take of it who can do without: nobody becomes short by that.
    pub(super) fn is_plenty(&self) -> bool {
        self.bytes() < self.bytes_max / 2
    }
}

/// What one segment holds; given back with it.
pub(super) struct Held {
    memory: Arc<SegmentMemory>,
    bytes: usize,
}

impl Held {
    pub(super) fn new(memory: &Arc<SegmentMemory>) -> Self {
        Self { memory: Arc::clone(memory), bytes: 0 }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.memory.bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.memory.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
