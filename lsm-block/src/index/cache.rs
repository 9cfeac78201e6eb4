//! What a read needs to find its blocks, in memory, for all volumes of a host. It is bounded, and resistant to scans.
//!
//! *Leaves* are nearly all of an index, and are kept in two queues (2Q). A leaf enters *recent*, a FIFO of a quarter of the bytes.
//! Only one that is read again after it left (its key is remembered for a while) enters *hot*, a clock. A scan touches each leaf
//! many times in a short while, so a hit in *recent* means nothing. Pages with the tags of encrypted blocks count as leaves.
//!
//! Everything else is *resident*: inner pages, summaries of the leaves of runs, tables of compressed segments, and maps of packs.
//! These take precedence over leaves, so that a read misses at most one leaf even if few leaves fit.
//!
//! A key always stands for the same bytes, so nothing needs to be invalidated.

use super::format::{Location, Page, ZEROES};
use super::hash::FixedState;
use super::packed::Packed;
use hashbrown::HashMap;
use std::collections::{BTreeSet, VecDeque};
use std::hash::BuildHasher;
use std::sync::atomic::{AtomicBool, AtomicIsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use xsan_types::{Crc32c, SegmentName};

/// There is a lock for this many bytes. The number does not depend on the machine, so that simulations are reproducible.
const SHARD_BYTES: usize = 4 << 20;
const SHARDS_MAX: usize = 256;
/// The average memory of an entry in the map, in its queue, and in the headers of its allocations.
const OVERHEAD: usize = 224;
/// One key that left *recent* is remembered for this many bytes of the cache.
const BYTES_PER_GHOST: usize = 8 << 10;
const GHOST_BYTES: usize = 96;
/// The clock of resident entries advances once in this many evictions, so that unused ones leave eventually.
const EVICTIONS_PER_AGING: usize = 32;
/// A [`Loan`] is returned without a pause, so it is small. Older pages stay until they are displaced.
const LOAN_PAGES_MAX: usize = 4096;
/// Every open volume has a loan for its segments, which the memory budget does not count.
const SEGMENT_LOAN_PAGES_MAX: usize = 512;

/// A page as pointers name it. Its place alone is not enough: an owner may have built a page that was never registered,
/// and its successor assigns the same number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PageKey {
    pub(super) at: Location,
    pub(super) crc: Crc32c,
}

impl PageKey {
    /// Of a block of a data segment.
    pub(crate) fn of_block(segment: SegmentName, position: u32, crc: Crc32c) -> Self {
        Self { at: Location { volume: segment.volume, number: segment.number, offset: position }, crc }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Kind {
    Page,
    Summary,
    Table,
    Map,
    Tags,
}

const INDEX_KINDS: &[Kind] = &[Kind::Page, Kind::Summary];

type Key = (Kind, PageKey);

#[derive(Clone)]
enum Value {
    Page(Arc<Page>),
    Packed(Arc<Packed>),
    Bytes(Arc<Vec<u8>>),
}

impl Value {
    fn memory(&self) -> usize {
        OVERHEAD
            + match self {
                Self::Page(page) => page.columns().memory(),
                Self::Packed(packed) => packed.memory(),
                Self::Bytes(bytes) => bytes.len(),
            }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Recent,
    Hot,
    Resident,
}

struct Entry {
    value: Value,
    class: Class,
    is_referenced: AtomicBool,
}

#[derive(Default)]
struct Queue {
    /// Some may have been removed from the map.
    keys: VecDeque<Key>,
    bytes: usize,
}

#[derive(Default)]
struct Entries {
    map: HashMap<Key, Entry, FixedState>,
    /// By class.
    queues: [Queue; 3],
    ghosts: VecDeque<PageKey>,
    ghost_keys: HashMap<PageKey, (), FixedState>,
    evictions: usize,
    /// Removals that have left a key in a queue, since the queues were last compacted.
    removals: usize,
}

impl Entries {
    fn bytes_of(&self, class: Class) -> usize {
        self.queues[class as usize].bytes
    }

    fn bytes(&self) -> usize {
        self.queues.iter().map(|queue| queue.bytes).sum::<usize>() + self.ghosts.len() * GHOST_BYTES
    }

    fn insert(&mut self, key: Key, value: Value, class: Class) {
        if self.map.contains_key(&key) {
            return;
        }
        let class = if class == Class::Recent && self.ghost_keys.contains_key(&key.1) { Class::Hot } else { class };
        let queue = &mut self.queues[class as usize];
        queue.keys.push_back(key);
        queue.bytes += value.memory();
        self.map.insert(key, Entry { value, class, is_referenced: AtomicBool::new(class == Class::Resident) });
    }

    fn trim(&mut self, limit: usize) {
        while self.bytes() > limit {
            self.forget_ghosts(limit / BYTES_PER_GHOST);
            self.evictions = self.evictions.wrapping_add(1);
            let resident = self.bytes_of(Class::Resident);
            let leaves = self.bytes_of(Class::Recent) + self.bytes_of(Class::Hot);
            let ages = resident > limit / 4 && self.evictions.is_multiple_of(EVICTIONS_PER_AGING);
            if resident > 0 && (ages || leaves == 0 || resident > limit - limit / 16) {
                self.advance(Class::Resident);
            } else if self.bytes_of(Class::Recent) > leaves / 4 {
                self.advance(Class::Recent);
            } else if leaves > 0 {
                self.advance(Class::Hot);
            }
        }
        if self.map.len() < self.map.capacity() / 4 {
            self.compact();
        }
    }

    /// Evicts the first entry of a queue, or gives it a second chance.
    fn advance(&mut self, class: Class) {
        let keys = &mut self.queues[class as usize].keys;
        let key = keys.pop_front().expect("a class with bytes has entries");
        let Some(entry) = self.map.get_mut(&key).filter(|entry| entry.class == class) else { return };
        if class != Class::Recent && std::mem::take(entry.is_referenced.get_mut()) {
            return keys.push_back(key);
        }
        self.take(&key);
        if class == Class::Recent && self.ghost_keys.insert(key.1, ()).is_none() {
            self.ghosts.push_back(key.1);
        }
    }

    fn forget_ghosts(&mut self, kept: usize) {
        for key in self.ghosts.drain(..self.ghosts.len().saturating_sub(kept)) {
            self.ghost_keys.remove(&key);
        }
    }

    fn take(&mut self, key: &Key) -> bool {
        let Some(entry) = self.map.remove(key) else { return false };
        self.queues[entry.class as usize].bytes -= entry.value.memory();
        true
    }

    fn remove(&mut self, key: &Key) {
        self.removals += usize::from(self.take(key));
        if self.removals > self.map.len() / 2 {
            self.compact();
        }
    }

    /// Frees the bookkeeping of entries that are gone.
    fn compact(&mut self) {
        self.removals = 0;
        for queue in &mut self.queues {
            queue.keys.retain(|key| self.map.contains_key(key));
            queue.keys.shrink_to_fit();
        }
        self.map.shrink_to_fit();
        self.ghosts.shrink_to_fit();
        self.ghost_keys.shrink_to_fit();
    }
}

/// Threads that use different shards share no cache line.
#[derive(Default)]
#[repr(align(128))]
struct Shard {
    entries: RwLock<Entries>,
}

impl Shard {
    fn read(&self) -> RwLockReadGuard<'_, Entries> {
        self.entries.read().expect("cache lock")
    }

    fn write(&self) -> RwLockWriteGuard<'_, Entries> {
        self.entries.write().expect("cache lock")
    }
}

/// The index cache. Bytes are counted with their bookkeeping, and allocated as it fills.
pub struct PageCache {
    shards: Box<[Shard]>,
    bytes_min: usize,
    bytes_max: usize,
    /// The part of `bytes_max` that others use. It can be negative for a moment, because their updates are not ordered.
    lent: AtomicIsize,
}

impl Default for PageCache {
    /// 64 MiB: the entries of 20 to 50 GiB of data.
    fn default() -> Self {
        Self::new(64 << 20)
    }
}

impl PageCache {
    /// A cache of at most `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Self {
        Self::elastic(bytes_max, bytes_max)
    }

    /// The same, but it shrinks as far as `bytes_min` while a [`SegmentMemory`](crate::SegmentMemory) needs the rest.
    pub fn elastic(bytes_min: usize, bytes_max: usize) -> Self {
        let bytes_min = bytes_min.min(bytes_max);
        let shards = (bytes_min / SHARD_BYTES).clamp(1, SHARDS_MAX).next_power_of_two();
        let shards = (0..shards).map(|_| Shard::default()).collect();
        Self { shards, bytes_min, bytes_max, lent: AtomicIsize::new(0) }
    }

    /// The bound.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Bytes held now.
    pub fn bytes(&self) -> usize {
        self.shards.iter().map(|shard| shard.read().bytes()).sum()
    }

    /// Makes `bytes` available to others, or takes them back if negative.
    pub(crate) fn lend(&self, bytes: isize) {
        self.lent.fetch_add(bytes, Relaxed);
        if bytes > 0 {
            let limit = self.shard_limit();
            self.shards.iter().filter(|shard| shard.read().bytes() > limit).for_each(|shard| shard.write().trim(limit));
        }
    }

    fn shard_limit(&self) -> usize {
        let lent = usize::try_from(self.lent.load(Relaxed)).unwrap_or(0);
        self.bytes_max.saturating_sub(lent).max(self.bytes_min) / self.shards.len()
    }

    fn shard(&self, key: &PageKey) -> &Shard {
        &self.shards[(FixedState.hash_one(key) >> 48) as usize & (self.shards.len() - 1)]
    }

    fn find(&self, kind: Kind, key: &PageKey) -> Option<Value> {
        let entries = self.shard(key).read();
        let entry = entries.map.get(&(kind, *key))?;
        if !entry.is_referenced.load(Relaxed) {
            entry.is_referenced.store(true, Relaxed);
        }
        Some(entry.value.clone())
    }

    fn find_packed(&self, kind: Kind, key: &PageKey) -> Option<Arc<Packed>> {
        let Value::Packed(packed) = self.find(kind, key)? else { return None };
        Some(packed)
    }

    fn put(&self, kind: Kind, key: PageKey, value: Value, class: Class) {
        let mut entries = self.shard(&key).write();
        entries.insert((kind, key), value, class);
        entries.trim(self.shard_limit());
    }

    pub(super) fn get(&self, key: &PageKey) -> Option<Arc<Page>> {
        let Value::Page(page) = self.find(Kind::Page, key)? else { return None };
        Some(page)
    }

    /// Whether the page is held; does not count as a use.
    pub(super) fn contains(&self, key: &PageKey) -> bool {
        self.shard(key).read().map.contains_key(&(Kind::Page, *key))
    }

    /// Holds a page; `hot` if it replaces one that was held.
    pub(super) fn insert(&self, key: PageKey, page: Arc<Page>, hot: bool) {
        let class = match (page.level(), hot) {
            (0, false) => Class::Recent,
            (0, true) => Class::Hot,
            _ => Class::Resident,
        };
        self.put(Kind::Page, key, Value::Page(page), class);
    }

    /// Evicts a page and its summary.
    pub(super) fn remove(&self, key: PageKey) {
        self.remove_as(INDEX_KINDS, key);
    }

    fn remove_as(&self, kinds: &[Kind], key: PageKey) {
        let mut entries = self.shard(&key).write();
        kinds.iter().for_each(|kind| entries.remove(&(*kind, key)));
    }

    /// The blocks that a leaf has entries for: its columns up to [`ZEROES`].
    pub(super) fn summary(&self, key: &PageKey) -> Option<Arc<Packed>> {
        self.find_packed(Kind::Summary, key)
    }

    pub(super) fn insert_summary(&self, key: PageKey, leaf: &Page) {
        let summary = Arc::new(leaf.columns().first_columns(ZEROES + 1));
        self.put(Kind::Summary, key, Value::Packed(summary), Class::Resident);
    }

    /// A table of a compressed segment.
    pub(crate) fn table(&self, key: &PageKey) -> Option<Arc<Packed>> {
        self.find_packed(Kind::Table, key)
    }

    pub(crate) fn insert_table(&self, key: PageKey, table: Packed) -> Arc<Packed> {
        let table = Arc::new(table);
        self.put(Kind::Table, key, Value::Packed(Arc::clone(&table)), Class::Resident);
        table
    }

    /// A page with the maps of a pack.
    pub(crate) fn maps(&self, key: &PageKey) -> Option<Arc<Vec<u8>>> {
        let Value::Bytes(page) = self.find(Kind::Map, key)? else { return None };
        Some(page)
    }

    pub(crate) fn insert_maps(&self, key: PageKey, page: &[u8]) -> Arc<Vec<u8>> {
        let page = Arc::new(page.to_vec());
        self.put(Kind::Map, key, Value::Bytes(Arc::clone(&page)), Class::Resident);
        page
    }

    /// A page with the tags of encrypted blocks.
    pub(crate) fn tags(&self, key: &PageKey) -> Option<Arc<Vec<u8>>> {
        let Value::Bytes(page) = self.find(Kind::Tags, key)? else { return None };
        Some(page)
    }

    pub(crate) fn insert_tags(&self, key: PageKey, page: &[u8]) -> Arc<Vec<u8>> {
        let page = Arc::new(page.to_vec());
        self.put(Kind::Tags, key, Value::Bytes(Arc::clone(&page)), Class::Recent);
        page
    }
}

/// Pages that no checkpoint may ever replace: those of a snapshot's index, or the maps, tables and tags that one reader of
/// segments has loaded. They are evicted when it is dropped.
pub(crate) struct Loan {
    cache: Arc<PageCache>,
    kinds: &'static [Kind],
    pages_max: usize,
    keys: Mutex<VecDeque<PageKey>>,
}

impl Loan {
    pub fn new(cache: &Arc<PageCache>) -> Arc<Self> {
        Self::of(cache, INDEX_KINDS, LOAN_PAGES_MAX)
    }

    pub fn for_segments(cache: &Arc<PageCache>) -> Arc<Self> {
        Self::of(cache, &[Kind::Table, Kind::Map, Kind::Tags], SEGMENT_LOAN_PAGES_MAX)
    }

    fn of(cache: &Arc<PageCache>, kinds: &'static [Kind], pages_max: usize) -> Arc<Self> {
        Arc::new(Self { cache: Arc::clone(cache), kinds, pages_max, keys: Mutex::default() })
    }

    pub fn add(&self, key: PageKey) {
        let mut keys = self.keys.lock().expect("loan lock");
        if keys.len() == self.pages_max {
            keys.pop_front();
        }
        keys.push_back(key);
    }

    /// Evicts the pages of segments that are deleted.
    pub fn forget(&self, segments: &[SegmentName]) {
        let deleted = BTreeSet::from_iter(segments.iter().map(|name| (name.volume, name.number)));
        self.keys.lock().expect("loan lock").retain(|key| {
            let is_deleted = deleted.contains(&(key.at.volume, key.at.number));
            if is_deleted {
                self.cache.remove_as(self.kinds, *key);
            }
            !is_deleted
        });
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.keys.get_mut().into_iter().flatten().for_each(|key| self.cache.remove_as(self.kinds, *key));
    }
}

impl std::fmt::Debug for PageCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PageCache({} of {} bytes)", self.bytes(), self.bytes_max)
    }
}
