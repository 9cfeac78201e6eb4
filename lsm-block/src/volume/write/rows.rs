//! Row segments (P9), which take writes directly on their k+m shards: opening, rotation, failure and flush requests.

use super::extents::ROWS_BLOCKS_MAX;
use super::journal::{BatchRows, RowSegment, Stage};
use super::lifetime::Stream;
use super::{WriteEvent, Writer};
use crate::index::Change;
use crate::segment::Band;
use crate::segment::band::UNIT_BLOCKS;
use crate::segment::footer::footer_bytes;
use crate::segment::tags::Tags;
use crate::store::{RowWriter, StoreError};
use crate::volume::context::Event;
use crate::volume::segments::memory::{MemoryCharge, SMALL_SEGMENT_BYTES};
use crate::volume::segments::open::OpenSegment;
use crate::volume::shared::Shared;
use std::sync::Arc;
use xsan_types::{BLOCK_BYTES, FlushRequest, SegmentName, UNIT_BYTES};

/// Rows that fit a segment together with the largest footer they can have.
fn rows_max(shared: &Shared, row_bytes: u64) -> u64 {
    let (row_blocks, segment_bytes) = ((row_bytes / BLOCK_BYTES) as usize, shared.tuning.segment_bytes);
    let mut rows = segment_bytes / row_bytes;
    while rows > 1 {
        let blocks = rows as usize * row_blocks;
        let footer = (footer_bytes(blocks, blocks) + shared.tag_bytes(blocks)) as u64;
        if rows * row_bytes + footer <= segment_bytes {
            break;
        }
        rows -= 1;
    }
    rows
}

impl Writer {
    /// The row segments that take rows.
    pub(super) fn open_row_segments(&self) -> impl Iterator<Item = &RowSegment> {
        Stream::ALL.into_iter().filter_map(|stream| self.rows_of(stream))
    }

    fn rows_of(&self, stream: Stream) -> Option<&RowSegment> {
        self.row_segments.get(&self.rows[stream as usize]?)
    }

    /// The last band of a stream's row segment.
    pub(super) fn last_band(&self, stream: Stream) -> Option<Band> {
        Some(self.rows_of(stream)?.last)
    }

    /// Blocks that a stream's row segment still takes.
    pub(super) fn rows_capacity(&self, stream: Stream) -> usize {
        let capacity = |last: Band| {
            let rows = rows_max(&self.shared, u64::from(last.k()) * UNIT_BYTES) as u32;
            (rows * UNIT_BLOCKS).saturating_sub(last.shard_blocks().end) * last.k()
        };
        self.last_band(stream).map_or(0, capacity) as usize
    }

    /// Whether rows can be written now; asks for a row segment when there is none, and for the next one before the open one is full.
    pub(super) fn rows_ready(&mut self, stream: Stream) -> bool {
        if !self.shared.tuning.write_paths.rows || !self.shared.store.rows_possible() {
            return false;
        }
        let is_large = |rows: &RowSegment| {
            rows.written_bytes() >= self.allowance_bytes()
                || rows.held.bytes() as u64 >= SMALL_SEGMENT_BYTES && self.shared.memory.is_short()
        };
        if self.rows_capacity(stream) == 0 || self.rows_of(stream).is_some_and(is_large) {
            self.next_rows(stream);
        }
        // What crosses the end of the open segment goes on in the next one, and not through the journal.
        let crossing =
            self.rows_capacity(stream) <= ROWS_BLOCKS_MAX || self.allowance_bytes() < self.shared.tuning.segment_bytes;
        if crossing && self.spare_rows.is_none() && !self.rows_opening {
            self.open_rows();
        }
        self.rows[stream as usize].is_some()
    }

    /// Freezes a stream's row segment; the one opened ahead takes its place.
    pub(super) fn next_rows(&mut self, stream: Stream) {
        self.freeze_rows(stream);
        self.rows[stream as usize] = self.spare_rows.take().inspect(|&number| self.publish_rows(number));
    }

    fn open_rows(&mut self) {
        self.rows_opening = true;
        let name = self.shared.new_name();
        let open = self.shared.store.open_rows(name);
        self.cx.push(async move { Event::Write(WriteEvent::RowsOpened { name, result: open.await }) });
    }

    pub(super) fn rows_opened(&mut self, name: SegmentName, result: Result<Arc<dyn RowWriter>, StoreError>) {
        self.rows_opening = false;
        // Without rows writes go through the journal: nothing to report.
        let Ok(writer) = result else { return };
        if name.number < self.border {
            // A checkpoint cut the log meanwhile and does not know this name: a new owner would not look at it.
            return;
        }
        let segment = RowSegment {
            name,
            writer,
            last: Band::new(self.shared.store.data_shards(name.pg), 0..0),
            acknowledged: Vec::new(),
            acknowledged_blocks: 0,
            flushed: 0,
            held: MemoryCharge::new(&self.shared.memory),
            chunk: None,
            dirty: false,
            pending: 0,
            frozen: false,
            failed: false,
            stage: Stage::Open,
        };
        self.row_segments.insert(name.number, segment);
        self.spare_rows = Some(name.number);
        if self.rows_of(Stream::Main).is_none() {
            self.next_rows(Stream::Main);
        }
    }

    /// Readers learn of a row segment, before anything is written to it.
    fn publish_rows(&self, number: u64) {
        let Some(rows) = self.row_segments.get(&number) else { return };
        let open = OpenSegment::Rows {
            name: rows.name,
            segment_bytes: 0,
            kept: Vec::new(),
            unreadable: None,
            tags: Tags::default(),
        };
        self.shared.open.insert(number, open);
    }

    /// Freezes the open row segments and forgets the one opened ahead: later rows get a name that is given from now on.
    pub(super) fn rotate_rows(&mut self) {
        Stream::ALL.into_iter().for_each(|stream| self.freeze_rows(stream));
        if let Some(number) = self.spare_rows.take() {
            self.forget_unused(number);
        }
    }

    pub(super) fn freeze_rows(&mut self, stream: Stream) {
        let Some(number) = self.rows[stream as usize].take() else { return };
        if !self.forget_unused(number) {
            let rows = self.row_segments.get_mut(&number).expect("an open row segment");
            (rows.frozen, rows.chunk) = (true, None);
        }
    }

    /// Forgets a row segment to which nothing was ever written: its name is simply never used.
    fn forget_unused(&mut self, number: u64) -> bool {
        let unused = self.row_segments.get(&number).is_some_and(|rows| rows.last.blocks() == 0);
        if unused {
            self.row_segments.remove(&number);
            self.shared.open.remove(number);
        }
        unused
    }

    pub(super) fn rows_written(&mut self, batch: u64, result: Result<bool, StoreError>) {
        let Some(index) = self.in_flight.iter().position(|waiting| waiting.id == batch) else { return };
        match result {
            Ok(is_flushed) => {
                if let Some(rows) = &mut self.in_flight[index].rows {
                    (rows.is_written, rows.is_flushed) = (true, is_flushed);
                }
                // Opened ahead, so that the next large write finds rows ready.
                if self.rows_of(Stream::Main).is_some() && self.rows_capacity(Stream::Main) == 0 {
                    self.rows_ready(Stream::Main);
                }
            }
            Err(error) => {
                tracing::warn!(volume = %self.shared.id, %error, "a row write failed");
                if let Some(rows) = &self.in_flight[index].rows {
                    let number = rows.number;
                    self.fail_row_segment(number);
                }
            }
        }
    }

    pub(super) fn rows_acknowledged(&mut self, extent: &BatchRows, changes: &[Change]) {
        if let Some(rows) = self.row_segments.get_mut(&extent.number) {
            rows.acknowledged_blocks = extent.band.shard_blocks().end;
            rows.pending -= 1;
            // A mark covers all earlier bands too.
            rows.dirty = !extent.is_flushed;
            rows.acknowledged.extend_from_slice(changes);
            if let Some(mark) = extent.mark() {
                rows.note_flushed(&self.shared, mark, rows.acknowledged.len());
            }
        }
    }

    /// A device of a row segment did not flush. What the round marked clean is not stable: a flush waits until it is sealed
    /// elsewhere.
    pub(super) fn row_flush_failed(&mut self) {
        for rows in self.row_segments.values_mut() {
            rows.dirty = true;
            // A seal that runs ends well, flushed, or evacuates.
            rows.failed |= matches!(rows.stage, Stage::Sealing);
        }
        // Every row segment that is still being written fails: the device may be one of its own.
        if let Some(number) = self.spare_rows.take() {
            self.forget_unused(number);
        }
        let open: Vec<u64> =
            self.row_segments.iter().filter(|(_, rows)| matches!(rows.stage, Stage::Open)).map(|(&n, _)| n).collect();
        for number in open {
            self.fail_row_segment(number);
        }
    }

    /// A row segment takes no more: what is acknowledged in it is sealed elsewhere, what is not goes to the journal.
    fn fail_row_segment(&mut self, number: u64) {
        let Some(rows) = self.row_segments.get_mut(&number) else { return };
        if rows.failed || !matches!(rows.stage, Stage::Open) {
            return;
        }
        rows.failed = true;
        rows.frozen = true;
        rows.pending = 0;
        rows.chunk = None;
        self.rows = self.rows.map(|open| open.filter(|&open| open != number));
        while let Some(index) =
            self.in_flight.iter().position(|batch| batch.rows.as_ref().is_some_and(|rows| rows.number == number))
        {
            self.rejournal(index);
        }
    }

    /// Device flushes that make acknowledged rows stable, one per device. Marks them clean: a later acknowledgement makes
    /// them dirty again.
    pub(super) fn row_flush_requests(&mut self) -> Vec<FlushRequest> {
        let mut requests: Vec<FlushRequest> = Vec::new();
        for rows in self.row_segments.values_mut() {
            if !rows.wants_flush() {
                continue;
            }
            rows.dirty = false;
            for request in rows.writer.flush_requests() {
                let same = |other: &&mut FlushRequest| {
                    (other.device, other.incarnation) == (request.device, request.incarnation)
                };
                match requests.iter_mut().find(same) {
                    Some(other) => other.shards.extend(request.shards),
                    None => requests.push(request),
                }
            }
        }
        requests
    }
}
