//! The locations of recently used shards, in memory, so that a read need not ask the shard index on another thread.
//!
//! Only what a read needs is kept: the length and the extents. The devices of a host share one limit, and each evicts its own
//! entries with a clock.

use super::key_of;
use crate::format::{Extent, ShardEntry, UNIT};
use hashbrown::HashTable;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use xsan_types::{SegmentName, ShardId, ShardIndex};

/// A table grows under the device's lock, so each holds only a part of the entries.
const PARTITIONS: usize = 64;
/// A slot, with its share of the hash table and of the spare capacity.
const ENTRY_BYTES: usize = size_of::<Slot>() + 16;
/// Most evictions for one insertion. More than one, so that a device that exceeds its share shrinks.
const EVICTIONS_MAX: usize = 4;
/// Bits of a packed extent that hold its length. The others hold its offset; both count in [`UNIT`]s.
const LENGTH_BITS: u32 = 16;

const _: () = assert!(ENTRY_BYTES == 72);

/// The memory that the devices of a host use for shard locations, and its limit.
#[derive(Debug)]
pub struct LocationMemory {
    bytes_max: usize,
    bytes: AtomicUsize,
    devices: AtomicUsize,
}

impl Default for LocationMemory {
    /// 16 MiB: about 1 TB of shards.
    fn default() -> Self {
        Self::new(16 << 20)
    }
}

impl LocationMemory {
    /// With a limit in bytes.
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, bytes: AtomicUsize::new(0), devices: AtomicUsize::new(0) }
    }

    /// Bytes in use.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// The total beyond which a device that holds `own` bytes evicts. One that exceeds its share leaves memory for the others.
    fn limit_for(&self, own: usize) -> usize {
        let share = self.bytes_max / self.devices.load(Relaxed).max(1);
        if own > share { self.bytes_max - self.bytes_max / 16 } else { self.bytes_max }
    }
}

enum Extents {
    One(u64),
    Many(Box<[u64]>),
}

struct Slot {
    segment: SegmentName,
    index: ShardIndex,
    is_referenced: bool,
    bytes: u32,
    extents: Extents,
}

impl Slot {
    /// `None` for an entry that only a damaged index can have. It is then read from the index every time.
    fn new(shard: ShardId, entry: &ShardEntry) -> Option<Self> {
        let pack = |extent: &Extent| {
            let packed = ((extent.offset / UNIT) << LENGTH_BITS) | (extent.bytes / UNIT);
            (unpack(packed) == *extent).then_some(packed)
        };
        let extents = match &entry.extents[..] {
            [one] => Extents::One(pack(one)?),
            many => Extents::Many(many.iter().map(pack).collect::<Option<_>>()?),
        };
        let bytes = entry.bytes.try_into().ok()?;
        Some(Self { segment: shard.segment, index: shard.index, is_referenced: false, bytes, extents })
    }

    fn shard(&self) -> ShardId {
        ShardId { segment: self.segment, index: self.index }
    }

    fn memory(&self) -> usize {
        match &self.extents {
            Extents::One(_) => ENTRY_BYTES,
            // With the allocator's header.
            Extents::Many(many) => ENTRY_BYTES + size_of_val(&**many) + 16,
        }
    }
}

fn unpack(packed: u64) -> Extent {
    Extent { offset: (packed >> LENGTH_BITS) * UNIT, bytes: packed % (1 << LENGTH_BITS) * UNIT }
}

/// It has no random state, because simulations must repeat.
fn hash(shard: ShardId) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&key_of(shard))
}

fn partition_of(shard: ShardId) -> usize {
    (hash(shard) >> 40) as usize % PARTITIONS
}

#[derive(Default)]
struct Partition {
    slots: Vec<Slot>,
    /// Indexes into `slots`.
    table: HashTable<u32>,
    /// The clock's next slot.
    hand: usize,
}

impl Partition {
    fn find(&self, shard: ShardId) -> Option<usize> {
        self.table.find(hash(shard), |&at| self.slots[at as usize].shard() == shard).map(|&at| at as usize)
    }

    fn push(&mut self, slot: Slot) {
        let Self { slots, table, .. } = self;
        if slots.len() == slots.capacity() {
            slots.reserve_exact(slots.len() / 8 + 1);
        }
        table.insert_unique(hash(slot.shard()), slots.len() as u32, |&at| hash(slots[at as usize].shard()));
        slots.push(slot);
    }

    /// Returns the bytes that this frees.
    fn remove(&mut self, at: usize) -> usize {
        let Self { slots, table, .. } = self;
        let slot = slots.swap_remove(at);
        table.find_entry(hash(slot.shard()), |&known| known as usize == at).expect("a slot is listed").remove();
        if let Some(moved) = slots.get(at) {
            let listed = table.find_mut(hash(moved.shard()), |&known| known as usize == slots.len());
            *listed.expect("a slot is listed") = at as u32;
        }
        if slots.len() < slots.capacity() / 4 * 3 {
            slots.shrink_to_fit();
            table.shrink_to_fit(|&at| hash(slots[at as usize].shard()));
        }
        slot.memory()
    }

    /// The next slot that was not read since the hand last passed it.
    fn victim(&mut self) -> Option<usize> {
        while !self.slots.is_empty() {
            let at = self.hand % self.slots.len();
            self.hand = at + 1;
            if !std::mem::take(&mut self.slots[at].is_referenced) {
                return Some(at);
            }
        }
        None
    }
}

/// The cached locations of one device.
pub(crate) struct Locations {
    memory: Arc<LocationMemory>,
    partitions: Box<[Partition]>,
    bytes: usize,
}

impl Locations {
    pub(crate) fn new(memory: &Arc<LocationMemory>) -> Self {
        memory.devices.fetch_add(1, Relaxed);
        let partitions = (0..PARTITIONS).map(|_| Partition::default()).collect();
        Self { memory: Arc::clone(memory), partitions, bytes: 0 }
    }

    /// Calls `with` with the length and the extents of a shard, if they are cached.
    pub(crate) fn get<T>(&mut self, shard: ShardId, with: impl FnOnce(u64, &[Extent]) -> T) -> Option<T> {
        let partition = &mut self.partitions[partition_of(shard)];
        let at = partition.find(shard)?;
        let slot = &mut partition.slots[at];
        slot.is_referenced = true;
        Some(match &slot.extents {
            Extents::One(one) => with(slot.bytes.into(), &[unpack(*one)]),
            Extents::Many(many) => with(slot.bytes.into(), &many.iter().copied().map(unpack).collect::<Vec<_>>()),
        })
    }

    /// Inserts or replaces a location, and evicts others if memory is short.
    pub(crate) fn insert(&mut self, shard: ShardId, entry: &ShardEntry) {
        self.remove(shard);
        let Some(slot) = Slot::new(shard, entry) else { return };
        for _ in 0..EVICTIONS_MAX {
            if self.memory.bytes() + slot.memory() > self.memory.limit_for(self.bytes) {
                self.evict(partition_of(shard));
            }
        }
        self.push(slot, self.memory.bytes_max);
    }

    /// Inserts a location that is not cached, unless memory is short.
    pub(crate) fn preload(&mut self, shard: ShardId, entry: &ShardEntry) {
        if let Some(slot) = Slot::new(shard, entry) {
            self.push(slot, self.memory.limit_for(usize::MAX));
        }
    }

    fn push(&mut self, slot: Slot, limit: usize) {
        let charge = |total: usize| Some(total + slot.memory()).filter(|total| *total <= limit);
        if self.memory.bytes.try_update(Relaxed, Relaxed, charge).is_ok() {
            self.bytes += slot.memory();
            self.partitions[partition_of(slot.shard())].push(slot);
        }
    }

    pub(crate) fn remove(&mut self, shard: ShardId) {
        let partition = partition_of(shard);
        if let Some(at) = self.partitions[partition].find(shard) {
            self.release(partition, at);
        }
    }

    /// Evicts from the partition that is about to grow, if possible, so that all keep their size.
    fn evict(&mut self, first: usize) {
        for partition in (first..PARTITIONS).chain(0..first) {
            if let Some(at) = self.partitions[partition].victim() {
                return self.release(partition, at);
            }
        }
    }

    fn release(&mut self, partition: usize, at: usize) {
        let freed = self.partitions[partition].remove(at);
        self.bytes -= freed;
        self.memory.bytes.fetch_sub(freed, Relaxed);
    }
}

impl Drop for Locations {
    fn drop(&mut self) {
        self.memory.bytes.fetch_sub(self.bytes, Relaxed);
        self.memory.devices.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_types::{Generation, PgId, VolumeId};

    fn shard(number: u64) -> ShardId {
        let segment = SegmentName { volume: VolumeId(1), generation: Generation(1), number, pg: PgId::default() };
        ShardId { segment, index: ShardIndex(0) }
    }

    fn entry(number: u64, extents: u64) -> ShardEntry {
        let extents = (0..extents).map(|at| Extent { offset: (number << 26) + (at << 23), bytes: 257 * UNIT });
        ShardEntry { bytes: 4 << 20, hash: [0; 32], extents: extents.collect(), allocation: number }
    }

    /// Whether the location was cached; afterwards it is.
    fn read(locations: &mut Locations, number: u64) -> bool {
        let entry = entry(number, 1 + number % 3);
        let check = |bytes, extents: &[Extent]| assert_eq!((bytes, extents), (entry.bytes, &entry.extents[..]));
        let is_cached = locations.get(shard(number), check).is_some();
        if !is_cached {
            locations.insert(shard(number), &entry);
        }
        is_cached
    }

    #[test]
    fn locations_in_use_survive_a_scan_and_a_new_device_gets_its_share_of_the_limit() {
        let memory = Arc::new(LocationMemory::new(1 << 20));
        let mut first = Locations::new(&memory);
        let hits = (0..50_000).filter(|step| {
            read(&mut first, 1000 + step);
            assert!(memory.bytes() <= 1 << 20);
            read(&mut first, step % 1000)
        });
        assert_eq!(hits.count(), 49_000);
        let mut second = Locations::new(&memory);
        for number in 100_000..110_000 {
            read(&mut first, number);
            read(&mut second, number);
            assert!(memory.bytes() <= 1 << 20);
        }
        assert!(second.bytes > 400 << 10, "{} bytes", second.bytes);
        drop((first, second));
        assert_eq!(memory.bytes(), 0);
    }

    #[test]
    fn a_terabyte_of_shards_takes_no_more_memory_than_is_charged() {
        let memory = Arc::new(LocationMemory::new(usize::MAX / 2));
        let mut locations = Locations::new(&memory);
        let shards = 1_000_000_000_000 / (4 << 20);
        (0..shards).for_each(|number| locations.preload(shard(number), &entry(number, 1)));
        let allocated = |one: &Partition| one.slots.capacity() * size_of::<Slot>() + one.table.allocation_size();
        assert!(locations.partitions.iter().map(allocated).sum::<usize>() <= memory.bytes());
        assert_eq!(memory.bytes() / 1_000_000, 17);
        (0..shards).for_each(|number| locations.remove(shard(number)));
        assert_eq!(memory.bytes(), 0);
    }
}
