//! What a host keeps: a disk and a shard index, with what power loss does to them. Owner: the world, over all restarts.

use crate::executor::Dice;
use crate::shape::Shape;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use xsan_env::memory::{Fault, Keep, MemoryDisk, Operation};
use xsan_env::{Disk, Env};
use xsan_node::format::{Extent, SHARD_HEADER_BYTES, SUPERBLOCK_BYTES, ShardEntry, Superblock, UNIT};
use xsan_node::shard_index::IndexResult;
use xsan_node::{DeviceHandle, LogPosition, MemoryIndex, ShardIndex};
use xsan_types::{Generation, PgId, SegmentName, ShardId, VolumeId};

/// What a disk answers that cannot.
pub(crate) const EIO: i32 = 5;
/// An image leaves out the pieces of this size that hold only zeroes.
const PIECE_BYTES: usize = 64 << 10;

/// A host's storage. Clones share it.
#[derive(Clone)]
pub struct HostStorage {
    make: Arc<dyn Fn() -> MemoryDisk + Send + Sync>,
    held: Arc<Mutex<Held>>,
}

/// The disk of now.
#[derive(Clone)]
struct Held {
    disk: MemoryDisk,
    index: Arc<KeptIndex>,
}

/// A copy of a disk and of its index.
pub(crate) struct StorageImage {
    pieces: Vec<(u64, Vec<u8>)>,
    index: MemoryIndex,
}

impl HostStorage {
    /// A fresh disk whose requests overtake each other.
    #[must_use]
    pub fn new(world: &Env, number: u64, shape: &Shape) -> Self {
        // The disk draws its own faults from its size: another size, other faults.
        let bytes = shape.device_bytes() + (number << 20);
        let (world, sector, delay_max) = (world.clone(), shape.sector, shape.disk_delay_max);
        let is_write_through = shape.write_through >> (number % 8) & 1 == 1;
        let make = Arc::new(move || {
            let delay = Duration::from_micros(5)..delay_max;
            let disk = MemoryDisk::with_latency(&format!("disk of n{number}"), bytes, sector, &world, delay);
            disk.report_write_through(is_write_through);
            disk
        });
        let held = Arc::new(Mutex::new(Held { disk: make(), index: Arc::default() }));
        Self { make, held }
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// An empty disk for [`HostStorage::replace`].
    #[must_use]
    pub fn spare(&self) -> MemoryDisk {
        (self.make)()
    }

    /// Another disk, formatted by now, takes the place of the one before.
    pub fn replace(&self, disk: MemoryDisk) {
        *self.held() = Held { disk, index: Arc::default() };
    }

    /// The shard index is lost, with the system disk that it was on.
    pub fn lose_index(&self) {
        let state = IndexState { is_new: true, ..IndexState::default() };
        let mut held = self.held();
        let watermarks = Arc::clone(&held.index.watermarks);
        held.index = Arc::new(KeptIndex { state: Mutex::new(state), watermarks, observer: None });
    }

    pub(crate) fn medium(&self) -> MemoryDisk {
        self.held().disk.clone()
    }

    /// Copies the disk and the index as they can be read at this moment.
    pub(crate) fn image(&self) -> StorageImage {
        let (Held { disk, index }, zeroes) = (self.held().clone(), vec![0; PIECE_BYTES]);
        let pieces = (0..disk.geometry().bytes).step_by(PIECE_BYTES).map(|at| (at, disk.peek(at, PIECE_BYTES)));
        let index = copy(&index.state().now);
        StorageImage { pieces: pieces.filter(|(_, bytes)| *bytes != zeroes).collect(), index }
    }

    pub(crate) fn restore_index(&self, image: &StorageImage) {
        let state = IndexState { now: copy(&image.index), stable: copy(&image.index), ..IndexState::default() };
        self.held().index = Arc::new(KeptIndex { state: Mutex::new(state), ..KeptIndex::default() });
    }

    pub(crate) fn restore_disk(&self, image: &StorageImage) {
        let disk = self.spare();
        image.pieces.iter().for_each(|(at, bytes)| disk.poke(*at, bytes));
        self.held().disk = disk;
    }

    /// All but `space` bytes of the disk belongs to a volume that nobody reads.
    pub fn crowd(&self, volume: VolumeId, space: u64) {
        let held = self.held().clone();
        let superblock = Superblock::decode(&held.disk.peek(0, SUPERBLOCK_BYTES)).expect("a formatted disk");
        let offset = superblock.area_offset() + space;
        let bytes = (superblock.bytes - offset) / UNIT * UNIT;
        // No map knows its placement group: it never moves.
        let segment = SegmentName { volume, generation: Generation(1), number: 1, pg: PgId::default() };
        let entry = ShardEntry { bytes, hash: [0; 32], extents: vec![Extent { offset, bytes }], allocation: 0 };
        let state = held.index.state();
        for index in [&state.now, &state.stable] {
            index.apply(Change::Put(ShardId { segment, index: xsan_types::ShardIndex(0) }, Box::new(entry.clone())));
        }
    }

    /// What a starting process opens.
    #[must_use]
    pub fn open(&self) -> DeviceHandle {
        let held = self.held();
        DeviceHandle { disk: held.disk.open(), index: held.index.open() }
    }

    /// The disk alone, for formatting.
    #[must_use]
    pub fn open_disk(&self) -> Arc<dyn Disk> {
        self.held().disk.open()
    }

    /// Shards that the index shows.
    #[must_use]
    pub fn shards(&self) -> BTreeMap<ShardId, ShardEntry> {
        self.held().index.shards()
    }

    /// Bytes of the device that belong to these shards.
    #[must_use]
    pub fn allocated(&self) -> u64 {
        self.shards().values().flat_map(|entry| &entry.extents).map(|extent| extent.bytes).sum()
    }

    /// The content of a shard.
    pub(crate) fn shard_bytes(&self, shard: &ShardEntry) -> Vec<u8> {
        let extents = shard.extents.iter().flat_map(|it| self.held().disk.peek(it.offset, it.bytes as usize));
        extents.skip(SHARD_HEADER_BYTES).take(shard.bytes as usize).collect()
    }

    /// One bit of a shard flips, in the byte at `offset`.
    pub fn flip_bit(&self, shard: &ShardEntry, offset: u64, dice: &mut Dice) {
        let mut offset = SHARD_HEADER_BYTES as u64 + offset;
        for extent in &shard.extents {
            if offset < extent.bytes {
                return self.held().disk.flip_bit(extent.offset + offset, dice.below(8) as u8);
            }
            offset -= extent.bytes;
        }
    }

    /// Bits flip and sectors become unreadable where shards and replicas lie. Answers how many.
    pub fn rot(&self, dice: &mut Dice) -> u64 {
        let disk = self.held().disk.clone();
        let Ok(superblock) = Superblock::decode(&disk.peek(0, SUPERBLOCK_BYTES)) else { return 0 };
        // Places are taken from the lowest on.
        let (area, used) = (superblock.area_offset(), dice.between(1, 64) << 20);
        let places = dice.between(1, 2_000);
        for _ in 0..places {
            let at = area + dice.below(used);
            if dice.chance(100) {
                disk.damage(at..at + 1);
            } else {
                disk.flip_bit(at, dice.below(8) as u8);
            }
        }
        places
    }

    /// Some of the next requests are not answered until [`HostStorage::repair`]. Answers how many.
    pub fn stall(&self, dice: &mut Dice) -> u64 {
        let disk = self.held().disk.clone();
        let (first, count) = (dice.skewed(20), dice.between(1, 40));
        for nth in first..first + count {
            disk.fault_nth(Operation::Any, nth + 1, Fault::Stall);
        }
        count
    }

    /// No request of this kind is answered until [`HostStorage::repair`].
    pub fn hang(&self, operation: Operation) {
        let disk = self.held().disk.clone();
        // More than callers send before they wait.
        (1..=4096).for_each(|nth| disk.fault_nth(operation, nth, Fault::Stall));
    }

    /// Every request fails while the disk `is_dead`.
    pub fn set_dead(&self, is_dead: bool) {
        self.held().disk.set_dead(is_dead.then_some(EIO));
    }

    /// The file system below the disk is full until [`HostStorage::repair`]. Its log has its space from the start.
    pub fn fill(&self) {
        let disk = self.held().disk.clone();
        if let Ok(superblock) = Superblock::decode(&disk.peek(0, SUPERBLOCK_BYTES)) {
            disk.fill_from(superblock.area_offset());
        }
    }

    /// One of the next requests fails. `true`: what was to be made stable by it is not, whatever is said later.
    pub fn fail_once(&self, dice: &mut Dice) -> bool {
        let (operation, fault) = match dice.below(5) {
            0 => (Operation::Read, Fault::Error(EIO)),
            1 => (Operation::Write, Fault::Error(EIO)),
            2 => (Operation::Write, Fault::ErrorAfter(EIO)),
            3 => (Operation::Write, Fault::Torn { kept: dice.skewed(1 << 20), errno: EIO }),
            _ => (Operation::Flush, Fault::Error(EIO)),
        };
        self.held().disk.fault_nth(operation, 1 + dice.skewed(60), fault);
        operation == Operation::Flush
    }

    /// One of the next requests is reported done and was not, or was done elsewhere.
    pub fn lie_once(&self, dice: &mut Dice) {
        let disk = self.held().disk.clone();
        let Ok(superblock) = Superblock::decode(&disk.peek(0, SUPERBLOCK_BYTES)) else { return };
        let used = dice.between(1, 32) << 20;
        let elsewhere = superblock.area_offset() + (dice.below(used) & !0xfff);
        let (operation, fault) = match dice.below(4) {
            0 => (Operation::Flush, Fault::Lost),
            1 => (Operation::Read, Fault::Misdirect(elsewhere)),
            2 => (Operation::Write, Fault::Misdirect(elsewhere)),
            _ => (Operation::Write, Fault::Lost),
        };
        disk.fault_nth(operation, 1 + dice.skewed(60), fault);
    }

    /// Nothing that was planned goes wrong any more; stalled requests run.
    pub fn repair(&self) {
        self.held().disk.clone().heal();
    }

    /// The process died: what is in flight may be done in part.
    pub fn crash_process(&self) {
        self.held().disk.crash_process();
    }

    /// The host lost power.
    pub fn power_off(&self, dice: &mut Dice) {
        let held = self.held().clone();
        held.disk.power_off(match dice.below(4) {
            0 => Keep::Nothing,
            _ => Keep::Seed(dice.word()),
        });
        held.index.power_off(dice);
    }
}

/// A change of the index.
enum Change {
    Put(ShardId, Box<ShardEntry>),
    Remove(Vec<ShardId>),
    Log(LogPosition),
    Complete(u64),
    FreeMap(Vec<u8>),
}

/// A shard index with the promises of the real one: changes stay in order, power loss keeps a prefix of what was not
/// persisted.
#[derive(Default)]
pub(crate) struct KeptIndex {
    state: Mutex<IndexState>,
    /// A power loss needs not clear them: they name their boot.
    watermarks: Arc<xsan_env::scratch::Scratch>,
    observer: Option<Observer>,
}

/// The content of an index.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct IndexImage {
    shards: BTreeMap<ShardId, ShardEntry>,
    epoch: u64,
    frames: u64,
}

/// Is told of each shard that is stored, with its size.
type Observer = Box<dyn Fn(ShardId, u64) + Send + Sync>;

#[derive(Default)]
struct IndexState {
    now: MemoryIndex,
    stable: MemoryIndex,
    since: Vec<Change>,
    /// It replaces a lost index, and the disk has not been scanned yet.
    is_new: bool,
}

impl KeptIndex {
    fn state(&self) -> MutexGuard<'_, IndexState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn open(self: &Arc<Self>) -> Box<dyn ShardIndex> {
        Box::new(OpenIndex(Arc::clone(self)))
    }

    pub(crate) fn shards(&self) -> BTreeMap<ShardId, ShardEntry> {
        self.state().now.page(None, usize::MAX).unwrap_or_default().into_iter().collect()
    }

    pub(crate) fn image(&self) -> IndexImage {
        let LogPosition { epoch, frames } = self.state().now.log_position().unwrap_or_default();
        IndexImage { shards: self.shards(), epoch, frames }
    }

    /// An index with the entries of `image`, all of them stable.
    pub(crate) fn restore(image: &IndexImage, observer: Observer) -> Self {
        let now = MemoryIndex::default();
        image.shards.iter().for_each(|(shard, entry)| now.apply(Change::Put(*shard, Box::new(entry.clone()))));
        now.apply(Change::Log(LogPosition { epoch: image.epoch, frames: image.frames }));
        let state = IndexState { stable: copy(&now), now, ..IndexState::default() };
        Self { state: Mutex::new(state), watermarks: Arc::default(), observer: Some(observer) }
    }

    fn power_off(&self, dice: &mut Dice) {
        let mut state = self.state();
        let kept = dice.below(state.since.len() as u64 + 1) as usize;
        let changes = std::mem::take(&mut state.since);
        for change in changes.into_iter().take(kept) {
            state.stable.apply(change);
        }
        state.now = copy(&state.stable);
    }
}

trait Apply {
    fn apply(&self, change: Change);
}

impl Apply for MemoryIndex {
    fn apply(&self, change: Change) {
        let done = match change {
            Change::Put(shard, entry) => self.put(shard, &entry),
            Change::Remove(shards) => self.remove(&shards),
            Change::Log(position) => self.set_log_position(position),
            Change::Complete(epoch) => self.set_complete_epoch(epoch),
            Change::FreeMap(bytes) => self.set_free_map(&bytes),
        };
        assert!(done.is_ok(), "an index in memory does not fail");
    }
}

fn copy(index: &MemoryIndex) -> MemoryIndex {
    let fresh = MemoryIndex::default();
    for (shard, entry) in index.page(None, usize::MAX).unwrap_or_default() {
        fresh.apply(Change::Put(shard, Box::new(entry)));
    }
    fresh.apply(Change::Log(index.log_position().unwrap_or_default()));
    fresh.apply(Change::Complete(index.complete_epoch().unwrap_or_default()));
    fresh.apply(Change::FreeMap(index.free_map().ok().flatten().unwrap_or_default()));
    fresh
}

/// What a process holds of it.
struct OpenIndex(Arc<KeptIndex>);

impl ShardIndex for OpenIndex {
    fn get(&self, shard: ShardId) -> IndexResult<Option<ShardEntry>> {
        self.0.state().now.get(shard)
    }
    fn put(&self, shard: ShardId, entry: &ShardEntry) -> IndexResult<()> {
        self.0.observer.iter().for_each(|observer| observer(shard, entry.bytes));
        let mut state = self.0.state();
        state.since.push(Change::Put(shard, Box::new(entry.clone())));
        state.now.put(shard, entry)
    }
    fn remove(&self, shards: &[ShardId]) -> IndexResult<()> {
        let mut state = self.0.state();
        state.since.push(Change::Remove(shards.to_vec()));
        state.now.remove(shards)
    }
    fn page(&self, after: Option<ShardId>, limit: usize) -> IndexResult<Vec<(ShardId, ShardEntry)>> {
        self.0.state().now.page(after, limit)
    }
    fn volume_page(
        &self,
        volume: VolumeId,
        after: Option<ShardId>,
        limit: usize,
    ) -> IndexResult<Vec<(ShardId, ShardEntry)>> {
        self.0.state().now.volume_page(volume, after, limit)
    }
    fn persist(&self) -> IndexResult<()> {
        let mut state = self.0.state();
        for change in std::mem::take(&mut state.since) {
            state.stable.apply(change);
        }
        Ok(())
    }
    fn is_new(&self) -> bool {
        self.0.state().is_new
    }
    fn filled(&self) -> IndexResult<()> {
        self.0.state().is_new = false;
        self.persist()
    }
    fn log_position(&self) -> IndexResult<LogPosition> {
        self.0.state().now.log_position()
    }
    fn complete_epoch(&self) -> IndexResult<u64> {
        self.0.state().now.complete_epoch()
    }
    fn set_complete_epoch(&self, epoch: u64) -> IndexResult<()> {
        let mut state = self.0.state();
        state.since.push(Change::Complete(epoch));
        state.now.set_complete_epoch(epoch)
    }
    fn set_log_position(&self, position: LogPosition) -> IndexResult<()> {
        let mut state = self.0.state();
        state.since.push(Change::Log(position));
        state.now.set_log_position(position)
    }
    fn free_map(&self) -> IndexResult<Option<Vec<u8>>> {
        self.0.state().now.free_map()
    }
    fn set_free_map(&self, bytes: &[u8]) -> IndexResult<()> {
        let mut state = self.0.state();
        state.since.push(Change::FreeMap(bytes.to_vec()));
        state.now.set_free_map(bytes)
    }
    fn free_map_threshold(&self) -> u64 {
        // Modelled hardware is measured, and keeps the real threshold.
        if self.0.observer.is_some() { self.0.state().now.free_map_threshold() } else { 1 }
    }
    fn watermarks(&self) -> Arc<xsan_env::scratch::Scratch> {
        Arc::clone(&self.0.watermarks)
    }
}
