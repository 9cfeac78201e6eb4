//! Accounts for the memory of unsealed segments and of index deltas, over all volumes of a host. The index cache has what they leave.
//!
//! No volume waits for another, so one that cannot seal or write a checkpoint keeps its memory, and the others continue:
//! - While segments exceed their limit, a volume seals what it has before it takes more, and uses small segments.
//! - While deltas are short of memory, a volume with more than an equal share writes a checkpoint, and waits only for that.

use crate::index::PageCache;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// A volume may always hold an open segment of this size, and what is on its way to it.
pub const SMALL_SEGMENT_BYTES: u64 = 1 << 20;
/// Memory is borrowed from the cache in multiples of this, so that most writes do not touch the cache.
const LOAN_BYTES: usize = 4 << 20;

/// Bytes in use, and their limit.
#[derive(Debug)]
struct Account {
    bytes_max: usize,
    bytes: AtomicUsize,
}

impl Account {
    fn new(bytes_max: usize) -> Self {
        Self { bytes_max, bytes: AtomicUsize::new(0) }
    }

    fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }
}

/// The sums and their limits; one for all volumes of a host.
#[derive(Debug)]
pub struct SegmentMemory {
    segments: Account,
    deltas: Account,
    /// Volumes that have a delta.
    delta_count: AtomicUsize,
    lender: Option<Arc<PageCache>>,
}

impl Default for SegmentMemory {
    /// 256 MiB.
    fn default() -> Self {
        Self::new(256 << 20)
    }
}

impl SegmentMemory {
    /// With a limit for segments, in bytes. Deltas are limited only per volume.
    pub fn new(bytes_max: usize) -> Self {
        let (segments, deltas) = (Account::new(bytes_max), Account::new(usize::MAX));
        Self { segments, deltas, delta_count: AtomicUsize::new(0), lender: None }
    }

    /// The deltas of all volumes together are limited to `bytes_max`.
    #[must_use]
    pub fn with_delta_limit(self, bytes_max: usize) -> Self {
        Self { deltas: Account::new(bytes_max), ..self }
    }

    /// An [elastic](PageCache::elastic) cache shrinks by what segments and deltas use.
    #[must_use]
    pub fn borrowing_from(self, cache: &Arc<PageCache>) -> Self {
        Self { lender: Some(Arc::clone(cache)), ..self }
    }

    /// Bytes that segments and readahead hold now.
    pub fn bytes(&self) -> usize {
        self.segments.bytes()
    }

    /// Bytes that index deltas hold now.
    pub fn delta_bytes(&self) -> usize {
        self.deltas.bytes()
    }

    /// Whether segments exceed their limit.
    pub(crate) fn is_short(&self) -> bool {
        self.bytes() > self.segments.bytes_max
    }

    /// Whether optional users, such as readahead, may take memory without causing a shortage.
    pub(crate) fn is_plenty(&self) -> bool {
        self.bytes() < self.segments.bytes_max / 2
    }

    /// Whether a volume that becomes idle may keep its delta. Nothing wakes it later, so most memory is left to the busy ones.
    pub(crate) fn keeps_idle_deltas(&self) -> bool {
        self.delta_bytes() <= self.deltas.bytes_max / 4
    }

    /// The sizes of a delta at which the host needs its volume to begin a checkpoint, and to stop taking writes.
    /// The second is never the smaller one, so a volume that waits always has a checkpoint to wait for.
    pub(crate) fn delta_limits(&self) -> [usize; 2] {
        let (total, count) = (self.delta_bytes(), self.delta_count.load(Relaxed).max(1));
        [self.deltas.bytes_max / 2, self.deltas.bytes_max]
            .map(|limit| if total > limit { limit / count } else { usize::MAX })
    }

    /// One holder's bytes change from `old` to `new`.
    fn update(&self, account: &Account, old: usize, new: usize) {
        let before = account.bytes.fetch_add(new.wrapping_sub(old), Relaxed);
        let loan = |bytes: usize| bytes.next_multiple_of(LOAN_BYTES).cast_signed();
        let more = loan(before - old + new) - loan(before);
        if let Some(cache) = self.lender.as_ref().filter(|_| more != 0) {
            cache.lend(more);
        }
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
        self.memory.update(&self.memory.segments, 0, bytes);
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.memory.update(&self.memory.segments, self.bytes, 0);
    }
}

/// The memory that the delta of one volume is charged for. It is released on drop.
pub struct DeltaCharge {
    memory: Arc<SegmentMemory>,
    bytes: usize,
}

impl DeltaCharge {
    pub fn new(memory: &Arc<SegmentMemory>) -> Self {
        Self { memory: Arc::clone(memory), bytes: 0 }
    }

    pub fn set(&mut self, bytes: usize) {
        let (memory, old) = (&self.memory, std::mem::replace(&mut self.bytes, bytes));
        if old != bytes {
            memory.delta_count.fetch_add(usize::from(bytes > 0).wrapping_sub(usize::from(old > 0)), Relaxed);
            memory.update(&memory.deltas, old, bytes);
        }
    }
}

impl Drop for DeltaCharge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
impl SegmentMemory {
    /// Charges for a segment and a delta until the result is dropped.
    pub(crate) fn hold(self: &Arc<Self>, segment_bytes: usize, delta_bytes: usize) -> impl Sized + use<> {
        let (mut segment, mut delta) = (MemoryCharge::new(self), DeltaCharge::new(self));
        segment.add(segment_bytes);
        delta.set(delta_bytes);
        (segment, delta)
    }
}
