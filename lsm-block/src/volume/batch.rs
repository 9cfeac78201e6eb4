//! From guest requests to records: peels waiting requests into block-aligned parts, merges partial blocks, and lays the
//! parts out in the open segment (and in bands of a row segment).

use super::journal::{Batch, RowsPart, Segment};
use super::memory::{Held, SMALL_SEGMENT_BYTES};
use super::open::RecordMemory;
use super::shared::{Done, Request, count};
use super::writer::{Event, Writer};
use crate::index::{Change, Found, Place};
use crate::segment::band::UNIT_BLOCKS;
use crate::segment::compressed::shrinks;
use crate::segment::footer::footer_bytes;
use crate::segment::record::header_bytes;
use crate::segment::{Band, Entry, EntryKind, FooterEntry, RecordBuilder, RowsRef};
use std::sync::Arc;
use xsan_env::{Buf, BufMut, BufPool};
use xsan_types::{BLOCK_BYTES, BlockRange, Crc32c, Lba, SegmentName, Sequence, Version, crc32c};

const BLOCK: usize = BLOCK_BYTES as usize;
/// Inline blocks of one record: with its header it fits a 1 MiB chunk.
const INLINE_BLOCKS_MAX: usize = 240;
/// Blocks of one rows record.
pub(super) const ROWS_BLOCKS_MAX: usize = 2048;
/// A write of fewer blocks than a unit goes to a row segment only if it was gathered with others.
const LARGE_BLOCKS: usize = UNIT_BLOCKS as usize;
/// One block in so many of a large write is tried, to see whether it shrinks.
const TRIED_EVERY: usize = 127;
/// Entries of one record.
pub(super) const ENTRIES_MAX: usize = 1024;
/// Memory of an open segment grows in chunks of this size.
const CHUNK_BYTES: usize = 1 << 20;

/// A request in the writer's hands.
pub(super) struct Queued {
    pub request: Request,
    /// The old content of its first, partial block, fetched from the store.
    pub base: Option<Base>,
    /// The tail that a shrink discards: not held against the new size.
    pub beyond_end: bool,
}

impl From<Request> for Queued {
    fn from(request: Request) -> Self {
        Self { request, base: None, beyond_end: false }
    }
}

/// What a partial block held: `version` is `None` for a hole.
pub(super) struct Base {
    pub lba: Lba,
    pub version: Option<Version>,
    pub data: Buf,
}

/// Block-aligned content.
enum Content {
    Blocks(Buf),
    Zeroes,
}

/// A block-aligned part of a request.
struct Part {
    lba: Lba,
    count: u64,
    content: Content,
    sequence: Sequence,
}

impl Part {
    fn contains(&self, lba: Lba) -> bool {
        BlockRange { start: self.lba, count: self.count }.contains(lba)
    }

    /// The first `count` blocks of data, and the others; a side without any is `None`.
    fn split(self, count: usize) -> (Option<Self>, Option<Self>) {
        let Content::Blocks(data) = &self.content else { unreachable!("only data is split") };
        let count = count.min(self.count as usize);
        let piece = |from: usize, to: usize| {
            let content = Content::Blocks(data.slice(from * BLOCK..to * BLOCK));
            let (lba, count) = (Lba(self.lba.0 + from as u64), (to - from) as u64);
            (from < to).then_some(Self { lba, count, content, sequence: self.sequence })
        };
        (piece(0, count), piece(count, self.count as usize))
    }

    /// Pieces of data of at most `blocks` blocks.
    fn cut(self, blocks: usize) -> impl Iterator<Item = Self> {
        let mut rest = Some(self);
        std::iter::from_fn(move || {
            let (piece, later) = rest.take()?.split(blocks);
            rest = later;
            piece
        })
    }

    fn entry(&self) -> Entry {
        let kind = match self.content {
            Content::Blocks(_) => EntryKind::Data,
            Content::Zeroes => EntryKind::Zero,
        };
        // Callers cut zeroes at u32::MAX blocks.
        Entry { kind, lba: self.lba, count: self.count as u32, sequence: self.sequence }
    }
}

/// Parts of one batch.
#[derive(Default)]
struct Parts {
    inline: Vec<Part>,
    inline_blocks: usize,
    /// What may go to a row segment.
    direct: Vec<Part>,
    direct_blocks: usize,
    /// The requests were gathered for a band.
    is_gathered: bool,
    requests: Vec<(Done, bool)>,
}

impl Parts {
    fn full(&self) -> bool {
        self.inline_blocks >= INLINE_BLOCKS_MAX
            || self.direct_blocks >= ROWS_BLOCKS_MAX
            || self.inline.len() + self.direct.len() >= ENTRIES_MAX
    }

    fn is_empty(&self) -> bool {
        self.inline.is_empty() && self.direct.is_empty()
    }

    /// Takes the first `blocks` blocks out of what may go to a row segment.
    fn take_direct(&mut self, mut blocks: usize) -> Vec<Part> {
        self.direct_blocks -= blocks;
        let mut taken = Vec::with_capacity(self.direct.len());
        for part in std::mem::take(&mut self.direct) {
            if part.count as usize <= blocks {
                blocks -= part.count as usize;
                taken.push(part);
            } else {
                let (head, tail) = part.split(std::mem::take(&mut blocks));
                taken.extend(head);
                self.direct.extend(tail);
            }
        }
        taken
    }
}

/// The old content of a partial block.
enum Old {
    Known(Option<Buf>),
    /// In the store, or behind index pages that are not in memory.
    Away,
}

impl Writer {
    /// Builds and sends one batch of what waits; `false` if nothing could be built.
    pub(super) fn build_batch(&mut self) -> bool {
        let band = self.next_band();
        let mut parts = Parts { is_gathered: band.is_some(), ..Parts::default() };
        let mut requests = band.unwrap_or(usize::MAX);
        // Requests that are refused make no band: the next ones are looked at.
        while !parts.full() && (requests > 0 || parts.is_empty()) {
            let Some(queued) = self.backlog.pop_front() else { break };
            requests = requests.saturating_sub(1);
            if !self.peel(queued, &mut parts) {
                break;
            }
        }
        if parts.is_empty() {
            debug_assert!(parts.requests.is_empty());
            return false;
        }
        self.send(parts);
        true
    }

    /// Takes parts of one request; `false` when the batch must end before the rest of it.
    fn peel(&mut self, queued: Queued, parts: &mut Parts) -> bool {
        let Queued { request, base, beyond_end } = queued;
        match request {
            request @ Request::Write { .. } if self.shared.store.is_full() => {
                self.want.writes.push_back(Queued { request, base, beyond_end });
                true
            }
            Request::Write { offset, data, fua, done } => self.peel_write(offset, data, fua, done, base, parts),
            Request::Zero { offset, length, fua, done } => {
                if !beyond_end && offset.saturating_add(length) > self.writable_end() {
                    done.send(Err(crate::error::VolumeError::Invalid));
                    return true;
                }
                self.peel_zero(offset, length, fua, done, base, parts)
            }
            Request::Flush { done } => {
                count(&self.shared.counters.flushes, 1);
                self.await_flush(done);
                true
            }
            request if parts.is_empty() => {
                self.control(request);
                true
            }
            request => {
                self.backlog.push_front(Queued { request, base, beyond_end });
                false
            }
        }
    }

    fn peel_write(
        &mut self,
        mut offset: u64,
        mut data: Buf,
        fua: bool,
        done: Done,
        mut base: Option<Base>,
        parts: &mut Parts,
    ) -> bool {
        if offset.saturating_add(data.len() as u64) > self.writable_end() {
            done.send(Err(crate::error::VolumeError::Invalid));
            return true;
        }
        while !data.is_empty() {
            let lba = Lba(offset / BLOCK_BYTES);
            let within = (offset % BLOCK_BYTES) as usize;
            if within != 0 || data.len() < BLOCK {
                let length = data.len().min(BLOCK - within);
                match self.old_content(lba, base.take(), parts) {
                    Old::Known(old) => {
                        let merged = self.merge(old, within, Some(&data[..length]), length);
                        self.push_part(parts, lba, 1, Content::Blocks(merged));
                        offset += length as u64;
                        data = data.slice(length..);
                    }
                    Old::Away => {
                        self.fetch_base(lba, Request::Write { offset, data, fua, done });
                        return true;
                    }
                }
            } else {
                if parts.full() {
                    self.backlog.push_front(Request::Write { offset, data, fua, done }.into());
                    return false;
                }
                let taken = self.push_blocks(parts, lba, &data);
                data = data.slice(taken..);
                offset += taken as u64;
                count(&self.shared.counters.write_bytes, taken as u64);
            }
        }
        count(&self.shared.counters.writes, 1);
        parts.requests.push((done, fua));
        true
    }

    fn peel_zero(
        &mut self,
        mut offset: u64,
        mut length: u64,
        fua: bool,
        done: Done,
        mut base: Option<Base>,
        parts: &mut Parts,
    ) -> bool {
        while length > 0 {
            let lba = Lba(offset / BLOCK_BYTES);
            let within = offset % BLOCK_BYTES;
            if within != 0 || length < BLOCK_BYTES {
                let piece = length.min(BLOCK_BYTES - within);
                match self.old_content(lba, base.take(), parts) {
                    // A hole stays a hole.
                    Old::Known(None) => {}
                    Old::Known(old) => {
                        let merged = self.merge(old, within as usize, None, piece as usize);
                        self.push_part(parts, lba, 1, Content::Blocks(merged));
                    }
                    Old::Away => {
                        self.fetch_base(lba, Request::Zero { offset, length, fua, done });
                        return true;
                    }
                }
                offset += piece;
                length -= piece;
            } else {
                let blocks = (length / BLOCK_BYTES).min(u64::from(u32::MAX));
                self.push_part(parts, lba, blocks, Content::Zeroes);
                self.note_trimmed(blocks * BLOCK_BYTES);
                offset += blocks * BLOCK_BYTES;
                length -= blocks * BLOCK_BYTES;
            }
        }
        count(&self.shared.counters.zeroes, 1);
        if !parts.is_empty() {
            parts.requests.push((done, fua));
        } else if let Some(last) = self.in_flight.back_mut() {
            // Nothing (more) changes: complete with what is on its way, which may be the rest of this request.
            last.requests.push((done, fua));
        } else {
            if fua {
                self.await_flush(done);
            } else {
                done.send(Ok(()));
            }
        }
        true
    }

    fn next_part(&mut self, lba: Lba, count: u64, content: Content) -> Part {
        self.sequence = self.sequence.next();
        Part { lba, count, content, sequence: self.sequence }
    }

    fn push_part(&mut self, parts: &mut Parts, lba: Lba, count: u64, content: Content) {
        if matches!(content, Content::Blocks(_)) {
            parts.inline_blocks += count as usize;
        }
        parts.inline.push(self.next_part(lba, count, content));
    }

    /// Takes as many whole blocks of `data` as this batch has room for, at least one. Answers their bytes.
    fn push_blocks(&mut self, parts: &mut Parts, lba: Lba, data: &Buf) -> usize {
        let by_rows = parts.is_gathered || self.may_go_by_rows(data);
        let room =
            if by_rows { ROWS_BLOCKS_MAX - parts.direct_blocks } else { INLINE_BLOCKS_MAX - parts.inline_blocks };
        let blocks = room.min(data.len() / BLOCK);
        let content = Content::Blocks(data.slice(..blocks * BLOCK));
        if parts.is_gathered || (by_rows && blocks >= LARGE_BLOCKS) {
            parts.direct_blocks += blocks;
            parts.direct.push(self.next_part(lba, blocks as u64, content));
        } else {
            self.push_part(parts, lba, blocks as u64, content);
        }
        blocks * BLOCK
    }

    fn may_go_by_rows(&mut self, data: &Buf) -> bool {
        // Rows are stored as they come: only what goes through the journal is compressed at its seal.
        let is_to_shrink = || self.shared.compresses() && shrinks(data.chunks_exact(BLOCK).step_by(TRIED_EVERY));
        data.len() / BLOCK >= LARGE_BLOCKS && data.is_aligned(BLOCK) && !is_to_shrink() && self.rows_ready()
    }

    /// The newest content of a block: in this batch, in flight, or in the index (H11).
    fn old_content(&self, lba: Lba, base: Option<Base>, parts: &Parts) -> Old {
        let newest =
            parts.inline.iter().chain(&parts.direct).filter(|part| part.contains(lba)).max_by_key(|p| p.sequence);
        if let Some(part) = newest {
            return Old::Known(match &part.content {
                Content::Zeroes => None,
                Content::Blocks(data) => {
                    let at = (lba.0 - part.lba.0) as usize * BLOCK;
                    Some(data.slice(at..at + BLOCK))
                }
            });
        }
        if let Some(old) = self.in_flight_content(lba) {
            return old;
        }
        let mut found = Vec::with_capacity(1);
        if !self.shared.index.try_lookup(BlockRange { start: lba, count: 1 }, &mut found) {
            return Old::Away;
        }
        match (found.first(), base) {
            (Some(Found::Data { place, version }), base) => match self.memory_of(place) {
                Some(data) => Old::Known(Some(data)),
                None => match base {
                    Some(base) if base.lba == lba && base.version == Some(*version) => Old::Known(Some(base.data)),
                    _ => Old::Away,
                },
            },
            _ => Old::Known(None),
        }
    }

    /// Content written by a batch that is not acknowledged yet. The newest version wins, not the last batch: what is built at once goes as
    /// rows first and the rest after them, in whatever order it was asked for. (It is acknowledged at once, so that none of it is missing here.)
    fn in_flight_content(&self, lba: Lba) -> Option<Old> {
        let changes = self.in_flight.iter().flat_map(|batch| batch.changes.iter().map(move |change| (batch, change)));
        let of_block = changes.filter(|(_, change)| match change {
            Change::Data { lba: at, .. } => *at == lba,
            Change::Zero { range, .. } => range.contains(lba),
        });
        let newest = of_block.max_by_key(|(_, change)| match change {
            Change::Data { version, .. } | Change::Zero { version, .. } => *version,
        });
        Some(match newest? {
            (_, Change::Zero { .. }) => Old::Known(None),
            (batch, Change::Data { place, .. }) => {
                let rows = batch.rows.as_ref().filter(|rows| rows.number == place.number);
                let data = rows.and_then(|rows| rows.block(place.position)).or_else(|| self.memory_of(place));
                Old::Known(Some(data.expect("bytes in flight are in memory")))
            }
        })
    }

    fn memory_of(&self, place: &Place) -> Option<Buf> {
        self.shared.open.block(place)
    }

    /// `old` with `length` bytes at `within` replaced.
    fn merge(&self, old: Option<Buf>, within: usize, new: Option<&[u8]>, length: usize) -> Buf {
        let mut block = self.shared.buffers.get(BLOCK);
        match old {
            Some(old) => block.copy_from_slice(&old),
            None => block.fill(0),
        }
        match new {
            Some(new) => {
                count(&self.shared.counters.write_bytes, length as u64);
                block[within..within + length].copy_from_slice(new);
            }
            None => block[within..within + length].fill(0),
        }
        block.freeze()
    }

    fn fetch_base(&mut self, lba: Lba, request: Request) {
        count(&self.shared.counters.merge_reads, 1);
        let shared = Arc::clone(&self.shared);
        let parked = self.next_parked;
        self.next_parked += 1;
        self.parked.push((parked, request));
        self.events.push(Box::pin(async move {
            let base = super::read::read_block(&shared, lba).await;
            Event::Fetched { parked, base: base.map(|(version, data)| Base { lba, version, data }) }
        }));
    }

    /// Lays the parts out as records and sends them; the last one carries the requests.
    fn send(&mut self, mut parts: Parts) {
        let others = self.in_flight.len();
        let mut requests = std::mem::take(&mut parts.requests);
        while let Some(band) = self.band_for(&parts) {
            let is_kept = !fill_rows(&parts.direct, band.k());
            let taken = parts.take_direct(band.blocks() as usize);
            let requests = if parts.is_empty() { std::mem::take(&mut requests) } else { Vec::new() };
            self.send_band(band, taken, is_kept, requests);
            if self.rows_room() == 0 {
                self.next_rows();
            }
        }
        // What fills no band. Inline records are small: cut it. (A batch limit bounds the whole.)
        parts.inline.extend(parts.direct.into_iter().flat_map(|part| part.cut(INLINE_BLOCKS_MAX)));
        if !parts.inline.is_empty() {
            self.send_inline(&parts.inline, requests);
        }
        self.join_from(others, false);
    }

    /// The batches from `index` on are acknowledged together, and with what follows them if `more`.
    fn join_from(&mut self, index: usize, more: bool) {
        self.in_flight.range_mut(index..).for_each(|batch| batch.more = true);
        if let Some(last) = self.in_flight.range_mut(index..).next_back() {
            last.more = more;
        }
    }

    /// The band that the open row segment takes of the parts. `None`: they fill none.
    fn band_for(&self, parts: &Parts) -> Option<Band> {
        let last = self.last_band()?;
        let (k, start) = (last.k(), last.shard_blocks().end);
        let end = start + parts.direct_blocks.min(self.rows_room()) as u32 / k;
        // A stream of large writes stays in step with the rows: it is read back in large pieces.
        let end = match parts.is_gathered && !fill_rows(&parts.direct, k) {
            true => end,
            false if parts.direct_blocks < (k * UNIT_BLOCKS) as usize => start,
            false => end - end % UNIT_BLOCKS,
        };
        (end > start).then(|| last.next(end - start))
    }

    /// `is_kept`: its blocks stay in memory until the seal, as those of the journal do.
    fn send_band(&mut self, band: Band, parts: Vec<Part>, is_kept: bool, requests: Vec<(Done, bool)>) {
        let number = self.rows.expect("rows were ready");
        let rows = self.row_segments.get_mut(&number).expect("the open row segment");
        let (name, writer) = (rows.name, Arc::clone(&rows.writer));
        let (entries, crcs, changes) = describe(&parts, self.shared.generation, number, band.positions());
        rows.pending += 1;
        rows.last = band;
        rows.held.add(if is_kept { crcs.len() * BLOCK } else { 0 });
        let mut pieces: Vec<Buf> = parts
            .into_iter()
            .map(|part| match part.content {
                Content::Blocks(data) => data,
                Content::Zeroes => unreachable!("rows are data"),
            })
            .collect();
        let kept = is_kept.then(|| self.keep(&pieces));
        if let Some(kept) = &kept {
            pieces = vec![kept.clone()];
        }
        self.shared.open.push_band(number, band, kept);
        count(&self.shared.counters.row_bytes, crcs.len() as u64 * BLOCK_BYTES);
        self.written_bytes += crcs.len() as u64 * BLOCK_BYTES;
        let append = writer.append(band, pieces.clone());
        let id = self.next_batch;
        self.events.push(Box::pin(async move { Event::RowsWritten { batch: id, result: append.await } }));
        let reference =
            RowsRef { number, pg: name.pg, first_block: band.first_block(), is_whole_rows: band.is_whole_rows() };
        let part = RowsPart { number, band, pieces, written: None };
        self.append_record(&entries, &crcs, Some(reference), &[], changes, requests, Some(part));
    }

    fn send_inline(&mut self, parts: &[Part], mut requests: Vec<(Done, bool)>) {
        let mut rest = parts;
        while !rest.is_empty() {
            let mut blocks = 0;
            let fits = rest
                .iter()
                .take_while(|part| {
                    let more = if matches!(part.content, Content::Blocks(_)) { part.count as usize } else { 0 };
                    blocks += more;
                    blocks <= INLINE_BLOCKS_MAX || blocks == more
                })
                .take(ENTRIES_MAX)
                .count();
            let (now, later) = rest.split_at(fits);
            rest = later;
            let requests = if rest.is_empty() { std::mem::take(&mut requests) } else { Vec::new() };
            self.send_inline_record(now, requests);
        }
    }

    fn send_inline_record(&mut self, parts: &[Part], requests: Vec<(Done, bool)>) {
        let blocks: usize =
            parts.iter().filter(|p| matches!(p.content, Content::Blocks(_))).map(|p| p.count as usize).sum();
        self.ensure_open(parts.len(), blocks);
        let segment = self.current_segment();
        let (number, first_block) = (segment.name.number, segment.blocks);
        let (entries, crcs, changes) = describe(parts, self.shared.generation, number, first_block..);
        let data: Vec<&Buf> = parts
            .iter()
            .filter_map(|part| match &part.content {
                Content::Blocks(data) => Some(data),
                Content::Zeroes => None,
            })
            .collect();
        self.written_bytes += crcs.len() as u64 * BLOCK_BYTES;
        self.append_record(&entries, &crcs, None, &data, changes, requests, None);
    }

    /// Writes one record into the open segment's memory and appends it to every member.
    #[allow(clippy::too_many_arguments)] // The parts of one record; a struct of them would be built and taken apart once.
    fn append_record(
        &mut self,
        entries: &[Entry],
        crcs: &[Crc32c],
        rows: Option<RowsRef>,
        data: &[&Buf],
        changes: Vec<Change>,
        requests: Vec<(Done, bool)>,
        rows_part: Option<RowsPart>,
    ) {
        if rows.is_some() {
            self.ensure_open(entries.len(), 0);
        }
        let header = header_bytes(entries.len(), crcs.len(), rows.is_some(), self.sector);
        let inline: usize = data.iter().map(|data| data.len()).sum();
        let mut memory = carve(&mut self.chunk, &self.shared.buffers, header + inline);
        let segment = self.segments.get_mut(&self.current.expect("a segment is open")).expect("current segment");
        let builder = RecordBuilder { segment: segment.name, offset: segment.end, first_block: segment.blocks, rows };
        builder.encode(entries, crcs, &mut memory[..header]);
        copy_together(data.iter().copied(), &mut memory[header..]);
        let bytes = memory.freeze();
        let offset = segment.end;
        let record =
            RecordMemory { offset, first_block: segment.blocks, bytes: bytes.clone(), header_bytes: header as u32 };
        segment.records.push(record.clone());
        segment.end += bytes.len() as u64;
        segment.held.add(bytes.len());
        segment.pending += 1;
        if let Some(rows) = rows {
            if !segment.rows.contains(&rows.number) {
                segment.rows.push(rows.number);
            }
        } else {
            segment.blocks += crcs.len() as u32;
            segment.entries.extend(footer_entries(entries, self.shared.generation));
            segment.crcs.extend_from_slice(crcs);
        }
        let (name, end) = (segment.name, segment.end);
        self.shared.open.push_record(name.number, record);
        count(&self.shared.counters.batches, 1);
        count(&self.shared.counters.journal_bytes, bytes.len() as u64);
        let id = self.next_batch;
        self.next_batch += 1;
        self.in_flight.push_back(Batch {
            id,
            number: name.number,
            end,
            changes,
            requests,
            rows: rows_part,
            sent: self.shared.env.now(),
            more: false,
        });
        self.append_to_members(name, offset, &bytes);
    }

    /// Appends a record to every member; while the set changes, later.
    pub(super) fn append_to_members(&mut self, name: SegmentName, offset: u64, bytes: &Buf) {
        if self.sets.is_changing() {
            return;
        }
        let sent = self.shared.env.now();
        let set = Arc::clone(&self.set);
        for (member, at) in set.members.iter().enumerate() {
            let append = self.shared.store.append(at.at, name, offset, bytes.clone());
            let id = set.id;
            self.events.push(Box::pin(async move {
                Event::Appended { set: id, member, number: name.number, result: append.await, sent }
            }));
        }
    }

    /// Writes the rows of a batch that failed again, inline, under their old versions (P9). What stands for the batch keeps
    /// its place in the order: versions must be acknowledged in order, or a checkpoint between them would take the older
    /// one, when it comes, for a copy of something it holds.
    pub(super) fn rejournal(&mut self, index: usize) {
        let batch = &mut self.in_flight[index];
        let Some(rows) = batch.rows.take() else { return };
        let old_number = batch.number;
        let changes = std::mem::take(&mut batch.changes);
        let requests = std::mem::take(&mut batch.requests);
        let (id, more) = (batch.id, batch.more);
        if let Some(segment) = self.segments.get_mut(&old_number) {
            segment.pending -= 1;
        }
        self.in_flight.remove(index);
        let parts: Vec<Part> = changes
            .iter()
            .filter_map(|change| match change {
                Change::Data { lba, version, place } => Some(Part {
                    lba: *lba,
                    count: 1,
                    content: Content::Blocks(rows.block(place.position)?),
                    sequence: version.sequence,
                }),
                Change::Zero { .. } => None,
            })
            .collect();
        tracing::warn!(volume = %self.shared.id, batch = id, blocks = parts.len(), "rows failed, writing them to the journal");
        let others = self.in_flight.len();
        self.send_inline(&parts, requests);
        self.join_from(others, more);
        for (step, batch) in self.in_flight.split_off(others).into_iter().enumerate() {
            self.in_flight.insert(index + step, batch);
        }
        self.cut_again();
    }

    /// Makes sure a segment is open that has room for a record of so many entries and blocks.
    fn ensure_open(&mut self, entries: usize, blocks: usize) {
        if let Some(number) = self.current {
            let segment = &self.segments[&number];
            let dense = (segment.blocks as usize + blocks) * BLOCK;
            let footer = footer_bytes(segment.entries.len() + entries, segment.crcs.len() + blocks);
            // Records that only point to rows fill no block: bound the journal's own length too.
            let long = segment.end + (entries as u64 + 1) * 512 > 2 * self.shared.tuning.segment_bytes;
            let is_large = segment.end >= SMALL_SEGMENT_BYTES && self.shared.memory.is_short();
            if (dense + footer) as u64 > self.shared.tuning.segment_bytes || long || is_large {
                self.rotate();
            }
        }
        if self.current.is_none() {
            let name = self.new_name();
            let segment = Segment::new(name, self.set.members.len(), Held::new(&self.shared.memory));
            self.segments.insert(name.number, segment);
            self.publish_segment(name.number);
            self.current = Some(name.number);
        }
    }

    fn current_segment(&self) -> &Segment {
        &self.segments[&self.current.expect("a segment is open")]
    }

    /// One copy of a band's blocks: a guest's buffers may be parts of much larger ones.
    fn keep(&mut self, pieces: &[Buf]) -> Buf {
        let mut memory =
            carve(&mut self.rows_chunk, &self.shared.buffers, pieces.iter().map(|piece| piece.len()).sum());
        copy_together(pieces, &mut memory);
        memory.freeze()
    }
}

/// Whether one of the parts has a row's blocks by itself.
fn fill_rows(parts: &[Part], k: u32) -> bool {
    parts.iter().any(|part| part.count >= u64::from(k * UNIT_BLOCKS))
}

/// Memory from the current chunk, or from a new one.
fn carve(chunk: &mut Option<BufMut>, buffers: &BufPool, bytes: usize) -> BufMut {
    chunk.take_if(|chunk| chunk.len() < bytes);
    chunk.get_or_insert_with(|| buffers.get(CHUNK_BYTES.max(bytes))).split_to(bytes)
}

fn copy_together<'a>(pieces: impl IntoIterator<Item = &'a Buf>, into: &mut [u8]) {
    let mut at = 0;
    for piece in pieces {
        into[at..at + piece.len()].copy_from_slice(piece);
        at += piece.len();
    }
}

/// Entries, block checksums and index changes of parts whose blocks lie at `positions` of segment `number`.
fn describe(
    parts: &[Part],
    generation: xsan_types::Generation,
    number: u64,
    mut positions: impl Iterator<Item = u32>,
) -> (Vec<Entry>, Vec<Crc32c>, Vec<Change>) {
    let mut crcs = Vec::new();
    let mut changes = Vec::with_capacity(parts.len());
    for part in parts {
        let version = Version { generation, sequence: part.sequence };
        match &part.content {
            Content::Zeroes => {
                let range = BlockRange { start: part.lba, count: part.count };
                changes.push(Change::Zero { range, version, number });
            }
            Content::Blocks(data) => {
                for (i, block) in data.chunks(BLOCK).enumerate() {
                    let crc = crc32c(block);
                    let position = positions.next().expect("a position for each block");
                    crcs.push(crc);
                    let lba = Lba(part.lba.0 + i as u64);
                    changes.push(Change::Data { lba, version, place: Place { number, position, crc } });
                }
            }
        }
    }
    (parts.iter().map(Part::entry).collect(), crcs, changes)
}

fn footer_entries(entries: &[Entry], generation: xsan_types::Generation) -> impl Iterator<Item = FooterEntry> + '_ {
    entries.iter().map(move |entry| FooterEntry {
        kind: entry.kind,
        lba: entry.lba,
        count: u64::from(entry.count),
        version: Version { generation, sequence: entry.sequence },
    })
}
