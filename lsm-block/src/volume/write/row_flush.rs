//! The first stage of a flush (P9): flushes the rows, then appends flush marks to the journal.
//!
//! A mark is never stable before its rows. Recovery relies on that to tell rows that were lost from rows that a power loss has torn.
//! Rows that were flushed with their append skip this stage, because their record carries the mark.

use super::journal::{self, RowSegment};
use super::{WriteEvent, Writer};
use crate::segment::FlushMark;
use crate::volume::context::Event;
use crate::volume::request::Done;
use crate::volume::segments::memory::{MemoryCharge, SMALL_SEGMENT_BYTES};
use crate::volume::shared::Shared;

/// A flush of rows in progress.
pub(super) struct RowFlush {
    pub waiters: Vec<Done>,
    stage: Stage,
}

enum Stage {
    /// The positions are flushing. For each row segment: its mark, and how many acknowledged changes that covers.
    Flushing(Vec<(FlushMark, usize)>),
    /// The marks are on their way to the members: their journal segments and their ends.
    Marking(Vec<(u64, u64)>),
}

impl RowFlush {
    pub(super) fn is_marking(&self) -> bool {
        matches!(self.stage, Stage::Marking(_))
    }
}

impl RowSegment {
    /// Every position has flushed up to `mark`, which covers so many acknowledged changes.
    pub(super) fn note_flushed(&mut self, shared: &Shared, mark: FlushMark, changes: usize) {
        self.flushed = self.flushed.max(changes);
        if !self.failed && matches!(self.stage, journal::Stage::Open) && !shared.memory.is_plenty() {
            self.held = MemoryCharge::new(&shared.memory);
            self.held.add(shared.open.release_bands(mark.number, mark.shard_blocks));
        }
    }
}

impl Writer {
    /// Bands are kept in memory because a power loss may take them from the devices. When memory becomes scarce, a flush releases
    /// them. Unlike an early seal, that stops no write and leaves the segment its size.
    pub(super) fn flush_for_memory(&mut self) {
        let holds_much = |rows: &RowSegment| rows.held.bytes() as u64 >= SMALL_SEGMENT_BYTES && rows.wants_flush();
        if self.open_row_segments().any(holds_much) && self.flushing.is_idle() && !self.shared.memory.is_plenty() {
            self.flush_in_background();
        }
    }

    /// Flushes the acknowledged rows for those who wait. Without unflushed rows they go straight to the journal's stage.
    pub(super) fn start_row_flush(&mut self) {
        if self.flushing.before_rows.is_empty() || self.flushing.rows.is_some() {
            return;
        }
        // Rows that failed are on their way into a sealed segment; until then a flush of them means nothing.
        if self.row_segments.values().any(|rows| rows.failed && rows.dirty) {
            return;
        }
        let dirty = self.row_segments.iter().filter(|(_, rows)| rows.wants_flush());
        let marks: Vec<_> = dirty
            .map(|(&number, rows)| {
                (FlushMark { number, shard_blocks: rows.acknowledged_blocks }, rows.acknowledged.len())
            })
            .collect();
        if marks.is_empty() {
            return self.flushing.waiters.append(&mut self.flushing.before_rows);
        }
        let waiters = std::mem::take(&mut self.flushing.before_rows);
        self.flushing.rows = Some(RowFlush { waiters, stage: Stage::Flushing(marks) });
        let requests = self.row_flush_requests();
        let calls: Vec<_> = requests.into_iter().map(|request| self.shared.store.flush(request)).collect();
        self.cx.push(async move {
            Event::Write(WriteEvent::RowsFlushed {
                has_failed: futures::future::join_all(calls).await.iter().any(Result::is_err),
            })
        });
    }

    pub(super) fn rows_flushed(&mut self, has_failed: bool) {
        let Some(RowFlush { waiters, stage: Stage::Flushing(marks) }) = self.flushing.rows.take() else {
            unreachable!("rows are being flushed")
        };
        if has_failed {
            self.flushing.before_rows.extend(waiters);
            return self.row_flush_failed();
        }
        let mut ends = Vec::new();
        for (mark, changes) in marks {
            // One that was sealed meanwhile is in every manifest, and needs no mark.
            if let Some(rows) = self.row_segments.get_mut(&mark.number) {
                rows.note_flushed(&self.shared, mark, changes);
                ends.push(self.append_mark(mark));
            }
        }
        self.flushing.rows = Some(RowFlush { waiters, stage: Stage::Marking(ends) });
    }

    /// Passes the waiters on to the journal's stage once every member has the marks.
    pub(super) fn end_row_flush(&mut self) {
        let Some(RowFlush { waiters, stage: Stage::Marking(ends) }) = &mut self.flushing.rows else { return };
        if self.sets.is_changing() || !ends.iter().all(|(number, end)| self.segments[number].is_on_members(*end)) {
            return;
        }
        for (number, end) in ends {
            let segment = self.segments.get_mut(number).expect("a mark's segment is unsealed");
            segment.acknowledged = segment.acknowledged.max(*end);
            segment.pending -= 1;
        }
        self.flushing.waiters.append(waiters);
        self.flushing.rows = None;
    }
}
