//! Segments written by rows (P9), in memory.

use super::MemoryStore;
use super::devices::State;
use crate::segment::band::UNIT_BLOCKS;
use crate::segment::{BLOCK, Band};
use crate::store::{HeldShard, RowWriter, SegmentRead, StoreError, StoreResult};
use std::collections::BTreeMap;
use std::sync::Mutex;
use xsan_env::Buf;
use xsan_types::{
    BLOCK_BYTES, DeviceId, FlushRequest, Incarnation, SegmentName, ShardId, ShardIndex, UNIT_BYTES, VolumeId,
};

/// One position: blocks it has from 0 on, and how many of them are flushed.
struct Position {
    device: DeviceId,
    incarnation: Incarnation,
    blocks: u32,
    flushed: u32,
    lost: bool,
}

/// An open row segment.
pub(super) struct RowSegment {
    positions: Vec<Position>,
    /// Bands whose append has taken effect, by their first block in a shard.
    parts: BTreeMap<u32, (Band, Buf)>,
}

impl RowSegment {
    pub(super) fn flush(&mut self, device: DeviceId) {
        for position in self.positions.iter_mut().filter(|position| position.device == device) {
            position.flushed = position.blocks;
        }
    }

    pub(super) fn power_loss(&mut self, device: DeviceId) {
        for position in self.positions.iter_mut().filter(|position| position.device == device) {
            position.blocks = position.flushed;
        }
    }

    pub(super) fn lose(&mut self, device: DeviceId) {
        for position in self.positions.iter_mut().filter(|position| position.device == device) {
            position.lost = true;
        }
    }

    /// The bytes at these positions of the segment.
    fn bytes(&self, positions: std::ops::Range<u32>) -> Vec<u8> {
        let mut bytes = vec![0; positions.len() * BLOCK];
        for (band, data) in self.parts.values() {
            for (position, block) in band.positions().zip(data.chunks(BLOCK)).filter(|(at, _)| positions.contains(at)) {
                bytes[(position - positions.start) as usize * BLOCK..][..BLOCK].copy_from_slice(block);
            }
        }
        bytes
    }

    /// Blocks of a shard from 0 on that have taken effect.
    fn contiguous(&self) -> u32 {
        let mut reached = 0;
        for (&first, (band, _)) in &self.parts {
            if first != reached {
                break;
            }
            reached = band.shard_blocks().end;
        }
        reached
    }
}

impl State {
    /// Rows that a device holds of a volume.
    pub(super) fn open_shards(&self, device: DeviceId, volume: VolumeId) -> Vec<HeldShard> {
        let of_volume = self.rows.iter().filter(|(segment, _)| segment.volume == volume);
        let of_device = of_volume.flat_map(|(&segment, rows)| {
            let here = (0..).zip(&rows.positions).filter(|(_, at)| at.device == device && !at.lost && at.blocks > 0);
            here.map(move |(index, _)| HeldShard {
                shard: ShardId { segment, index: ShardIndex(index) },
                bytes: 0,
                open: true,
            })
        });
        of_device.collect()
    }

    pub(super) fn open_rows(&mut self, segment: SegmentName) -> Result<(), StoreError> {
        assert!(!self.sealed_names.contains_key(&segment), "{segment} is used twice");
        let found = self.positions_up(segment.pg.index);
        let needed = self.scheme.width();
        if found < needed {
            return Err(StoreError::TooFew { found, needed });
        }
        let positions = self.positions(segment.pg.index).into_iter();
        let positions = positions
            .map(|device| Position {
                device,
                incarnation: self.device(device).incarnation,
                blocks: 0,
                flushed: 0,
                lost: false,
            })
            .collect();
        let before = self.rows.insert(segment, RowSegment { positions, parts: BTreeMap::new() });
        assert!(before.is_none(), "{segment} is opened twice");
        Ok(())
    }

    /// Whether its device is up, and has been since it was opened there.
    fn is_live(&self, position: &Position) -> bool {
        !position.lost && self.device(position.device).runs(position.incarnation)
    }

    /// The first position that cannot take a write any more.
    fn failed_position(&self, segment: SegmentName) -> Result<Option<StoreError>, StoreError> {
        let rows = self.rows.get(&segment).ok_or(StoreError::NotFound)?;
        let failed = rows.positions.iter().find(|position| !self.is_live(position));
        Ok(failed.map(|position| {
            let device = position.device;
            if self.device(device).up { StoreError::Closed { device } } else { StoreError::Unavailable { device } }
        }))
    }

    fn append_rows(&mut self, segment: SegmentName, band: Band, data: Buf) -> Result<(), StoreError> {
        let failed = self.failed_position(segment)?;
        let live: Vec<bool> = self.rows[&segment].positions.iter().map(|position| self.is_live(position)).collect();
        let rows = self.rows.get_mut(&segment).ok_or(StoreError::NotFound)?;
        rows.parts.insert(band.shard_blocks().start, (band, data));
        let reached = rows.contiguous();
        for (position, live) in rows.positions.iter_mut().zip(live) {
            if live {
                position.blocks = reached;
            }
        }
        failed.map_or(Ok(()), Err)
    }

    pub(super) fn read_rows(&self, read: &SegmentRead) -> Result<Buf, StoreError> {
        let row_bytes = self.scheme.k() as u64 * UNIT_BYTES;
        assert!(read.segment_bytes.is_multiple_of(row_bytes), "open rows are read as whole rows");
        let rows = &self.rows[&read.segment];
        let end = read.offset + u64::from(read.length);
        assert!(end <= read.segment_bytes, "a read beyond the rows of {}", read.segment);
        let needed = self.scheme.k();
        let positions = (read.offset / BLOCK_BYTES) as u32..(end / BLOCK_BYTES) as u32;
        let in_shard = |position: u32| position / UNIT_BLOCKS / needed as u32 * UNIT_BLOCKS + position % UNIT_BLOCKS;
        let last = positions.clone().map(in_shard).max();
        let up = || rows.positions.iter().filter(|at| self.device(at.device).up);
        let found = up().filter(|at| !at.lost && Some(at.blocks) > last).count();
        if found < needed {
            // As the pool: it cannot know what a silent device has. Without any, the rows are as good as never written.
            let is_known = up().count() == rows.positions.len();
            return Err(if is_known { StoreError::NotFound } else { StoreError::TooFew { found, needed } });
        }
        Ok(Buf::copied(&rows.bytes(positions)))
    }

    /// Whether a live position ends before the band does.
    pub(super) fn lacks_band(&self, segment: SegmentName, band: Band) -> bool {
        let says_so = |at: &Position| self.is_live(at) && at.blocks < band.shard_blocks().end;
        self.rows.get(&segment).is_some_and(|rows| rows.positions.iter().any(says_so))
    }

    /// P4: a flush names only what is complete. A shard that was finished in between counts as flushed.
    pub(super) fn check_open_shard(&self, device: DeviceId, shard: ShardId, length: u64) {
        let Some(rows) = self.rows.get(&shard.segment) else {
            let known = self.sealed_names.contains_key(&shard.segment);
            assert!(known, "flush of {shard}, which was never written");
            return;
        };
        let position = &rows.positions[usize::from(shard.index.0)];
        assert_eq!(position.device, device, "{shard} lies elsewhere");
        let have = u64::from(position.blocks) * BLOCK_BYTES;
        assert!(have >= length, "flush of {length} bytes of {shard}, of which {have} are complete");
    }

    fn finish_rows(&mut self, segment: SegmentName, blocks: u32, footer: &Buf) -> Result<(), StoreError> {
        if self.sealed_names.contains_key(&segment) {
            return Ok(());
        }
        if let Some(error) = self.failed_position(segment)? {
            return Err(error);
        }
        let rows = self.rows.remove(&segment).ok_or(StoreError::NotFound)?;
        assert_eq!(rows.contiguous(), blocks, "{segment} is finished before its rows are complete");
        assert!(blocks.is_multiple_of(UNIT_BLOCKS), "the last row of {segment} is not whole");
        let mut body = rows.bytes(0..blocks * self.scheme.k() as u32);
        body.extend_from_slice(footer);
        self.enter(segment, Buf::copied(&body));
        let all: Vec<_> = super::shard_indexes(self.scheme.width()).collect();
        let holes = self.fill(segment, &all)?;
        assert!(holes.0.is_empty(), "all positions were up");
        Ok(())
    }
}

/// The writer of one row segment.
pub(super) struct MemoryRows {
    store: MemoryStore,
    segment: SegmentName,
    /// Blocks of a shard that calls have named.
    next: Mutex<u32>,
}

impl MemoryRows {
    pub(super) fn new(store: MemoryStore, segment: SegmentName) -> Self {
        Self { store, segment, next: Mutex::new(0) }
    }
}

impl RowWriter for MemoryRows {
    fn append(&self, band: Band, data: Vec<Buf>, flush: bool) -> StoreResult<bool> {
        let data = super::concat(&data);
        assert!(!data.is_empty() && data.len() == band.blocks() as usize * BLOCK, "all blocks of the band");
        {
            let mut next = self.next.lock().expect("rows lock");
            assert_eq!(band.shard_blocks().start, *next, "bands come in order");
            *next = band.shard_blocks().end;
        }
        let segment = self.segment;
        self.store.record(segment, &data);
        self.store.call(None, move |state| {
            state.append_rows(segment, band, data)?;
            for device in state.positions(segment.pg.index) {
                state.flush_after_append(device, flush);
            }
            let is_flushed = |position: &Position| position.flushed >= band.shard_blocks().end;
            Ok(state.rows.get(&segment).is_some_and(|rows| rows.positions.iter().all(is_flushed)))
        })
    }

    fn flush_requests(&self) -> Vec<FlushRequest> {
        let state = self.store.state();
        let Some(rows) = state.rows.get(&self.segment) else { return Vec::new() };
        let requests = rows.positions.iter().zip(super::shard_indexes(rows.positions.len()));
        requests
            .map(|(position, index)| FlushRequest {
                device: position.device,
                incarnation: position.incarnation,
                member: None,
                replicas: Vec::new(),
                shards: vec![(ShardId { segment: self.segment, index }, u64::from(position.blocks) * BLOCK_BYTES)],
            })
            .collect()
    }

    fn finish(&self, footer: Buf) -> StoreResult<()> {
        let blocks = *self.next.lock().expect("rows lock");
        let segment = self.segment;
        self.store.record(segment, &footer);
        self.store.call(None, move |state| state.finish_rows(segment, blocks, &footer))
    }
}
