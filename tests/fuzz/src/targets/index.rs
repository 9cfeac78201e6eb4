//! The index of a volume: root, trees (the base and the runs above it) and live list of a checkpoint, opened, searched
//! and built upon. docs/format/index.md.
//!
//! Input: an index segment with pages and a root.

use crate::crc::{seal, u32_at};
use crate::streams::block_on;
use crate::{Dice, Outcome, Target, shape_of};
use lsm_block::index::{Change, Found, Index, IndexError, PageCache, Place, Upkeep};
use lsm_block::segment::Band;
use lsm_block::segment::tags::Protection;
use lsm_block::store::{Cooling, CopyOf, GroupLoss, Permit, PoolSpace, TargetPool, Work};
use lsm_block::{Holes, NewMember, RowWriter, SegmentRead, SegmentStore, StoreError, StoreResult};
use std::collections::BTreeMap;
use std::future::ready;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::watch;
use xsan_env::Buf;
use xsan_env::runtime::BoxFuture;
use xsan_types::{
    BlockRange, CheckpointRef, ClosedMember, Crc32c, DeviceId, Epoch, FlushRequest, Generation, Lba, MemberRef, PgId,
    PoolId, RegisterView, SealedSegment, SegmentName, Sequence, SetId, ShardId, ShardIndex, Version, VolumeId, crc32c,
};

/// See the module.
pub const TARGET: Target = Target { name: "index", sample, repair, run, memory_max: 32 << 20 };

const VOLUME: VolumeId = VolumeId(1);
/// Where the index segments of samples begin.
const FIRST_INDEX: u64 = 100;
const PAGE: usize = 4096;
const ROOT_BYTES_AT: usize = 60;
const ROOT_SEGMENTS_AT: usize = 64;
const ROOT_TREES_AT: usize = 68;
const BLOCKS: u64 = 3000;

fn name(number: u64) -> SegmentName {
    SegmentName { volume: VOLUME, generation: Generation(1), number, pg: PgId::default() }
}

/// Sealed segments by number; every other one is the input.
#[derive(Default)]
struct Shelf {
    input: Vec<u8>,
    sealed: Mutex<BTreeMap<u64, Vec<u8>>>,
}

impl Shelf {
    fn index(self: &Arc<Self>) -> Index {
        Index::new(VOLUME, Arc::clone(self) as Arc<dyn SegmentStore>, Arc::new(PageCache::new(1 << 20)))
    }
}

fn sample(dice: &mut Dice) -> Vec<u8> {
    let shelf = Arc::new(Shelf::default());
    let at = block_on(fill(&shelf.index(), dice)).expect("a sound index becomes a checkpoint");
    let sealed = std::mem::take(&mut *shelf.sealed.lock().unwrap_or_else(PoisonError::into_inner));
    let mut bytes = sealed.into_values().next_back().expect("an index segment");
    if dice.roll(2) == 0 {
        // A small index never has runs of its own: its tree stands above itself.
        let root = at.root_offset as usize;
        let tree = root + 128 + u32_at(&bytes, root + ROOT_SEGMENTS_AT) * 64;
        bytes.splice(tree..tree, bytes[tree..tree + 80].to_vec());
        bytes[root + ROOT_TREES_AT] += 1;
        let length = (u32_at(&bytes, root + ROOT_BYTES_AT) + 80) as u32;
        bytes[root + ROOT_BYTES_AT..][..4].copy_from_slice(&length.to_le_bytes());
        repair(&mut bytes);
    }
    bytes
}

/// Random changes, and a checkpoint of them.
async fn fill(index: &Index, dice: &mut Dice) -> Result<CheckpointRef, IndexError> {
    let first = 1 + index.segments().last().map_or(0, |last| last.sealed.name.number);
    let spread = dice.pick(&[1, 5]);
    for number in first..first + 3 {
        let version = |at| Version { generation: Generation(1), sequence: Sequence(number * 10_000 + at) };
        let place = |position| Place { number, position, crc: Crc32c(position) };
        let data =
            |at: u64| Change::Data { lba: Lba(at * spread % BLOCKS), version: version(at), place: place(at as u32) };
        index.apply(&(0..dice.roll(600) as u64).map(data).collect::<Vec<_>>());
        let range = BlockRange { start: Lba(dice.roll(BLOCKS as usize) as u64), count: 1 + dice.roll(50) as u64 };
        index.apply(&[Change::Zero { range, version: version(9000), number }]);
        let (bytes, footer_offset) = (4 << 20, 3 << 20);
        let sealed = SealedSegment { name: name(number), bytes, footer_offset, footer_crc: Crc32c(1), holes: 0 };
        index.list_segment(sealed, &[], Protection::Plain);
    }
    index.freeze();
    let mut next = first.max(FIRST_INDEX) + 10;
    let mut names = || {
        next += 1;
        name(next)
    };
    index.build_checkpoint(first + 3, Upkeep::Due, &mut names).await
}

/// Where the last root begins.
fn root_of(bytes: &[u8]) -> Option<usize> {
    (0..bytes.len()).step_by(PAGE).rev().find(|&at| bytes[at..].starts_with(b"XIRT"))
}

fn repair(bytes: &mut Vec<u8>) {
    for at in (0..bytes.len()).step_by(PAGE) {
        let length = |field| u32_at(bytes, at + field).min(bytes.len() - at);
        if bytes[at..].starts_with(b"XIPG") {
            let end = at + length(40);
            seal(&mut bytes[at..end], 44);
        } else if bytes[at..].starts_with(b"XIRT") {
            let end = at + length(ROOT_BYTES_AT);
            seal(&mut bytes[at..end], 124);
        }
    }
}

fn run(bytes: &[u8]) -> Outcome {
    let Some(root) = root_of(bytes) else { return Outcome { accepted: false, shape: 0 } };
    let u64_at =
        |at: usize| bytes.get(at..at + 8).map_or(0, |eight| u64::from_le_bytes(eight.try_into().expect("eight")));
    let root_bytes = u32_at(bytes, root + ROOT_BYTES_AT).min(bytes.len() - root);
    let at = CheckpointRef {
        segment: name(u64_at(root + 48)),
        segment_bytes: bytes.len() as u64,
        root_offset: root as u64,
        root_bytes: root_bytes as u32,
        root_crc: crc32c(&bytes[root..root + root_bytes]),
        border: u64_at(root + 24),
    };
    let shelf = Arc::new(Shelf { input: bytes.to_vec(), ..Shelf::default() });
    let cache = Arc::new(PageCache::new(1 << 20));
    block_on(async {
        let opened = Index::open(VOLUME, shelf, cache, at).await;
        let index = match opened {
            Ok(index) => index,
            Err(error) => return Outcome { accepted: false, shape: shape_of(&error) },
        };
        let range = BlockRange { start: Lba(0), count: BLOCKS };
        let mut found: Vec<Found> = Vec::new();
        let looked = index.lookup(range, &mut found).await;
        assert!(looked.is_err() || found.len() == BLOCKS as usize, "one answer per block");
        let status = index.status(range, 100).await;
        // What is believed is built upon. (A border or number at the end of all numbers is no place to go on from.)
        let last = index.segments().last().map_or(0, |last| last.sealed.name.number).max(at.border);
        let built = if last < 1 << 62 { Some(fill(&index, &mut Dice::new(1)).await) } else { None };
        match built {
            Some(Ok(_)) => index.install(),
            Some(Err(_)) => index.abandon(),
            None => {}
        }
        drop(index.lookup(range, &mut found).await);
        Outcome { accepted: looked.is_ok(), shape: shape_of(&(looked, status.map(|runs| runs.len() > 9), built)) }
    })
}

fn refuse<T: Send + 'static>() -> StoreResult<T> {
    Box::pin(ready(Err(StoreError::Internal)))
}

/// Sealing and reading; an index asks for nothing else.
impl SegmentStore for Shelf {
    fn seal(&self, segment: SegmentName, body: Vec<Buf>) -> StoreResult<Holes> {
        let bytes = body.iter().flat_map(|piece| piece.iter().copied()).collect();
        self.sealed.lock().unwrap_or_else(PoisonError::into_inner).insert(segment.number, bytes);
        Box::pin(ready(Ok(Holes::default())))
    }

    fn read(&self, read: SegmentRead) -> StoreResult<Buf> {
        let sealed = self.sealed.lock().unwrap_or_else(PoisonError::into_inner);
        let bytes = sealed.get(&read.segment.number).unwrap_or(&self.input);
        let from = read.offset.min(bytes.len() as u64) as usize;
        let part = bytes.get(from..from + read.length as usize).map(Buf::copied);
        Box::pin(ready(part.ok_or(StoreError::Corrupt { segment: read.segment, offset: read.offset })))
    }

    fn domains(&self, devices: &[DeviceId]) -> usize {
        devices.len()
    }
    fn overhead(&self, _: PoolId) -> f64 {
        1.0
    }
    fn target_pool(&self) -> TargetPool {
        TargetPool::default()
    }
    fn data_shards(&self, _: PgId) -> usize {
        1
    }
    fn rows_possible(&self) -> bool {
        false
    }
    fn shortages(&self) -> tokio::sync::watch::Receiver<u64> {
        tokio::sync::watch::Sender::new(0).subscribe()
    }
    fn is_freeing_space(&self) -> bool {
        false
    }
    fn begin_freeing(&self) -> Permit {
        Box::new(())
    }
    fn admit(&self, _: Work) -> BoxFuture<'static, Permit> {
        Box::pin(async { Box::new(()) as Permit })
    }
    fn pool_space(&self) -> BoxFuture<'static, PoolSpace> {
        Box::pin(ready(PoolSpace::default()))
    }
    fn lacks_band(&self, _: SegmentName, _: Band) -> BoxFuture<'static, bool> {
        Box::pin(ready(false))
    }

    fn group_loss(&self, _: PgId) -> BoxFuture<'static, GroupLoss> {
        Box::pin(ready(GroupLoss::Tolerated))
    }

    fn plan_set(&self, _: VolumeId, _: &[DeviceId]) -> Result<Vec<DeviceId>, StoreError> {
        Err(StoreError::Internal)
    }
    fn set_size(&self) -> usize {
        1
    }
    fn choose_pg(&self, _: VolumeId, _: u64) -> PgId {
        PgId::default()
    }
    fn create_member(&self, _: DeviceId, _: VolumeId, _: SetId, _: Vec<SealedSegment>) -> StoreResult<NewMember> {
        refuse()
    }
    fn seal_copy(&self, _: SegmentName, _: Vec<Buf>, _: CopyOf) -> StoreResult<Holes> {
        refuse()
    }
    fn cooling(&self) -> Cooling {
        Cooling::Never
    }
    fn coolings(&self) -> watch::Receiver<u64> {
        self.changes()
    }
    fn is_departing(&self, _: DeviceId) -> bool {
        false
    }
    fn responds(&self, _: DeviceId) -> BoxFuture<'static, bool> {
        Box::pin(ready(true))
    }
    fn sector(&self, _: DeviceId) -> Option<u32> {
        None
    }
    fn append(&self, _: MemberRef, _: SegmentName, _: u64, _: Buf, _: bool) -> StoreResult<xsan_types::Appended> {
        refuse()
    }
    fn flush(&self, _: FlushRequest) -> StoreResult<()> {
        refuse()
    }
    fn confirm(&self, _: MemberRef) -> StoreResult<()> {
        refuse()
    }
    fn close(&self, _: DeviceId, _: VolumeId, _: Generation) -> StoreResult<Vec<ClosedMember>> {
        refuse()
    }
    fn read_replica(&self, _: DeviceId, _: VolumeId, _: SetId, _: SegmentName, _: u64, _: u32) -> StoreResult<Buf> {
        refuse()
    }
    fn sealed(&self, _: MemberRef, _: SealedSegment) -> StoreResult<()> {
        refuse()
    }
    fn trim_manifest(&self, _: MemberRef, _: u64) -> StoreResult<()> {
        refuse()
    }
    fn registered(&self, _: RegisterView) -> StoreResult<()> {
        refuse()
    }
    fn delete(&self, _: Vec<SegmentName>) -> StoreResult<()> {
        refuse()
    }
    fn store_cold(&self, _: SegmentName, _: Vec<Buf>) -> StoreResult<()> {
        refuse()
    }
    fn free_shards(&self, _: Vec<SegmentName>) -> StoreResult<()> {
        refuse()
    }
    fn list_cold(&self, _: VolumeId) -> StoreResult<Vec<SegmentName>> {
        refuse()
    }
    fn positions(&self, _: PgId) -> Vec<Option<DeviceId>> {
        Vec::new()
    }
    fn is_backfilled_from(&self, _: PgId, _: usize, _: DeviceId) -> bool {
        false
    }
    fn is_avoided(&self, _: DeviceId) -> bool {
        false
    }
    fn is_full(&self) -> bool {
        false
    }
    fn wait_for_space(&self) -> BoxFuture<'static, ()> {
        Box::pin(ready(()))
    }
    fn map_epoch(&self) -> Epoch {
        Epoch(1)
    }
    fn devices(&self) -> Vec<DeviceId> {
        Vec::new()
    }
    fn list(&self, _: DeviceId, _: VolumeId, _: Option<ShardId>) -> StoreResult<Vec<lsm_block::HeldShard>> {
        refuse()
    }
    fn survives(&self, _: PgId, _: &[ShardIndex]) -> usize {
        0
    }
    fn repairs_at_once(&self) -> usize {
        1
    }
    fn repair_holes(&self, _: SegmentName, _: u64, _: Holes) -> StoreResult<Holes> {
        refuse()
    }
    fn open_rows(&self, _: SegmentName) -> StoreResult<Arc<dyn RowWriter>> {
        refuse()
    }
    fn changes(&self) -> watch::Receiver<u64> {
        watch::Sender::new(0).subscribe()
    }
}
