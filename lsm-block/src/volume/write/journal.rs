//! The state of unsealed segments, and of the batches in flight.

use crate::index::Change;
use crate::segment::tags::Protection;
use crate::segment::{Band, FlushMark, FooterEntry, RecordHeader};
use crate::store::{Holes, RowWriter};
use crate::volume::request::Done;
use crate::volume::segments::footers::BlockRef;
use crate::volume::segments::memory::MemoryCharge;
use crate::volume::segments::open::RecordMemory;
use std::sync::Arc;
use xsan_env::{Buf, BufMut, Moment};
use xsan_types::{Appended, BLOCK_BYTES, Crc32c, SealedSegment, SegmentName};

/// A segment is small while it has fewer blocks and records than this.
const SMALL_BLOCKS: usize = 16;

/// How far a segment is on its way from open to sealed (P6).
pub(super) enum Stage {
    /// Takes records, or waits until all of them are acknowledged.
    Open,
    /// Its shards are being written.
    Sealing,
    /// All shards are there and flushed; the members enter the name in their manifests.
    Manifest {
        written: Written,
        /// Members that have answered, of the current set.
        answered: usize,
    },
}

/// A segment whose shards are written.
pub struct Written {
    pub sealed: SealedSegment,
    pub holes: Holes,
    pub protection: Protection,
    /// Where its blocks stand now, if that is not where they stood. They are applied when the name counts.
    pub changes: Vec<Change>,
    /// Blocks of rows that were lost before (docs/design/writes.md#limits). It has zeroes in their place, which fail their checksums.
    pub lost: Vec<BlockRef>,
}

/// An unsealed journal segment.
pub(super) struct Segment {
    pub name: SegmentName,
    /// Bytes appended.
    pub end: u64,
    /// Bytes acknowledged by every member.
    pub acknowledged: u64,
    /// Bytes covered by a flush of every member. They may not all be acknowledged yet.
    pub flushed: u64,
    pub entries: Vec<FooterEntry>,
    /// Those of its inline blocks.
    pub crcs: Vec<Crc32c>,
    pub records: Vec<RecordMemory>,
    pub held: MemoryCharge,
    /// Contiguous length each member answered (P4).
    pub contiguous: Vec<u64>,
    /// The length that each member has flushed with an append.
    pub flushed_by: Vec<u64>,
    /// Batches not acknowledged yet, and flush marks that not every member has yet.
    pub pending: usize,
    /// Takes no more batches. Records of pending ones may still follow their rows.
    pub frozen: bool,
    pub stage: Stage,
    /// Row segments that records here point to and that are not sealed yet: this segment is sealed after them, else its
    /// records would be gone before their footers count.
    pub rows: Vec<u64>,
}

impl Segment {
    /// Whether it is too small to be worth a seal or a chunk of memory.
    pub(super) fn is_small(&self) -> bool {
        self.crcs.len().max(self.records.len()) < SMALL_BLOCKS
    }

    pub(super) fn new(name: SegmentName, members: usize, held: MemoryCharge) -> Self {
        Self {
            name,
            end: 0,
            acknowledged: 0,
            flushed: 0,
            entries: Vec::new(),
            crcs: Vec::new(),
            records: Vec::new(),
            held,
            contiguous: vec![0; members],
            flushed_by: vec![0; members],
            pending: 0,
            frozen: false,
            stage: Stage::Open,
            rows: Vec::new(),
        }
    }

    pub(super) fn note_answer(&mut self, member: usize, appended: Appended) {
        self.contiguous[member] = self.contiguous[member].max(appended.length);
        self.flushed_by[member] = self.flushed_by[member].max(appended.flushed_length());
        self.flushed = self.flushed.max(self.flushed_by.iter().copied().min().unwrap_or(0));
    }

    /// Whether its shards may be written now: all of it acknowledged, nothing it points to unsealed.
    pub(super) fn can_seal(&self) -> bool {
        self.frozen && matches!(self.stage, Stage::Open) && self.pending == 0 && self.rows.is_empty()
    }

    /// Whether every member has the bytes up to `end` (P4).
    pub(super) fn is_on_members(&self, end: u64) -> bool {
        self.contiguous.iter().copied().min().unwrap_or(0) >= end
    }

    /// Whether its replicas still hold what only they hold.
    pub(super) fn needs_members(&self) -> bool {
        !matches!(self.stage, Stage::Manifest { .. })
    }
}

/// An unsealed row segment (P9).
pub(super) struct RowSegment {
    pub name: SegmentName,
    pub writer: Arc<dyn RowWriter>,
    /// What was sent last. Empty, and at the beginning, until something was.
    pub last: Band,
    /// Changes that are acknowledged: what its footer will list, or what must be written elsewhere if this segment fails.
    pub acknowledged: Vec<Change>,
    /// Blocks of each shard that hold them.
    pub acknowledged_blocks: u32,
    /// So many of the first changes are flushed on every position.
    pub flushed: usize,
    /// Its bands of small writes. Devices that lose power may forget them, and the owner must not.
    pub held: MemoryCharge,
    /// Memory for the next of those bands.
    pub chunk: Option<BufMut>,
    /// Acknowledged since the last flush round began.
    pub dirty: bool,
    pub pending: usize,
    pub frozen: bool,
    pub failed: bool,
    pub stage: Stage,
}

impl RowSegment {
    /// Whether a flush round has something to do for it.
    pub(super) fn wants_flush(&self) -> bool {
        self.dirty && !self.failed && !self.failed_over()
    }

    /// Whether its content was sealed under another name.
    pub(super) fn failed_over(&self) -> bool {
        matches!(&self.stage, Stage::Manifest { written, .. } if written.sealed.name != self.name)
    }

    pub(super) fn can_seal(&self) -> bool {
        self.frozen && matches!(self.stage, Stage::Open) && self.pending == 0
    }
}

/// The rows of a batch.
pub(super) struct BatchRows {
    /// The row segment.
    pub number: u64,
    /// Where in it.
    pub band: Band,
    /// The blocks as guests wrote them, concatenated; kept until acknowledged so that they can be written elsewhere.
    pub pieces: Vec<Buf>,
    /// Its record, until that is appended.
    pub header: RecordHeader,
    /// All k+m positions have them.
    pub is_written: bool,
    /// They have also flushed them, so the record carries the flush mark.
    pub is_flushed: bool,
    /// The rows ask for a flush. If they get it, so does the record.
    pub flush: bool,
    /// One of its writes fills a row by itself.
    pub is_large: bool,
}

impl BatchRows {
    /// The mark in its record.
    pub(super) fn mark(&self) -> Option<FlushMark> {
        self.is_flushed.then_some(FlushMark { number: self.number, shard_blocks: self.band.shard_blocks().end })
    }

    /// The block at `position` of the row segment.
    pub(super) fn block(&self, position: u32) -> Option<Buf> {
        let mut skip = self.band.ordinal(position)? as usize * BLOCK_BYTES as usize;
        for piece in &self.pieces {
            if skip < piece.len() {
                return Some(piece.slice(skip..skip + BLOCK_BYTES as usize));
            }
            skip -= piece.len();
        }
        None
    }
}

/// A record on its way to the members; acknowledged in order, and together with the others that were built with it.
pub(super) struct Batch {
    pub id: u64,
    /// Journal segment of the record.
    pub number: u64,
    /// Where the record ends in it. `None`: the record waits for its rows (P9).
    pub end: Option<u64>,
    pub changes: Vec<Change>,
    /// Guest requests that are complete with this batch, and whether they ask for stable media.
    pub requests: Vec<(Done, bool)>,
    pub rows: Option<BatchRows>,
    /// When its rows or its record were sent.
    pub sent: Moment,
    /// The next batch was built with this one.
    pub more: bool,
}

impl Batch {
    pub(super) fn is_band(&self) -> bool {
        self.rows.is_some()
    }
}
