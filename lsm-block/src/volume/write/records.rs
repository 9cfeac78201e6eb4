//! Lays the extents of a batch out as records of the open segment and as bands of a row segment, and sends them.

use super::ciphertext::Ciphertext;
use super::extents::{Content, ENTRIES_MAX, Extent, Extents, INLINE_BLOCKS_MAX};
use super::gather::BLOCKS_MIN;
use super::journal::{Batch, BatchRows, Segment};
use super::lifetime::Stream;
use super::{WriteEvent, Writer};
use crate::encryption::Encryptor;
use crate::index::{Change, Place};
use crate::segment::band::UNIT_BLOCKS;
use crate::segment::footer::footer_bytes;
use crate::segment::record::header_bytes;
use crate::segment::tags::Tags;
use crate::segment::{BLOCK, Band, Durability, Entry, FlushMark, RecordHeader, RowsRef};
use crate::volume::context::Event;
use crate::volume::request::Done;
use crate::volume::segments::footers::footer_entries;
use crate::volume::segments::memory::{MemoryCharge, SMALL_SEGMENT_BYTES};
use crate::volume::segments::open::{OpenSegment, RecordMemory};
use crate::volume::shared::count;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use xsan_env::{Buf, BufMut, BufPool};
use xsan_types::{BLOCK_BYTES, Crc32c, Lba, SegmentName, Version, crc32c};

/// Memory of an open segment grows in chunks of this size.
const CHUNK_BYTES: usize = 1 << 20;

impl Writer {
    /// Lays the extents out as records and sends them; the last one carries the requests.
    pub(super) fn send(&mut self, mut extents: Extents) {
        let others = self.in_flight.len();
        let persists = self.shared.persists.load(Ordering::Relaxed);
        let flush = self.commits.note_batch(persists || extents.requests.iter().any(|(_, fua)| *fua));
        let mut hot = self.take_hot(&mut extents);
        self.send_bands(Stream::Hot, &mut hot, flush);
        hot.direct.into_iter().for_each(|extent| extents.push_direct(extent));
        self.send_bands(Stream::Main, &mut extents, flush);
        // What fills no band. Inline records are small: cut it. (A batch limit bounds the whole.)
        extents.inline.extend(extents.direct.into_iter().flat_map(|extent| extent.cut(INLINE_BLOCKS_MAX)));
        self.send_inline(&extents.inline, flush);
        self.join_from(others, extents.requests, false);
    }

    /// The batches from `index` on are acknowledged together, and with what follows them if `more`. That completes `requests`.
    fn join_from(&mut self, index: usize, requests: Vec<(Done, bool)>, more: bool) {
        self.in_flight.range_mut(index..).for_each(|batch| batch.more = true);
        let last = self.in_flight.range_mut(index..).next_back().expect("extents make a batch");
        (last.requests, last.more) = (requests, more);
    }

    /// Sends as many of the direct extents as make bands.
    fn send_bands(&mut self, stream: Stream, extents: &mut Extents, flush: bool) {
        while let Some(band) = self.band_for(stream, extents) {
            let is_kept = !fill_rows(&extents.direct, band.k());
            self.send_band(stream, band, extents.take_direct(band.blocks() as usize), is_kept, flush);
            if self.rows_capacity(stream) == 0 {
                self.next_rows(stream);
            }
        }
    }

    /// The band that the open row segment takes of the extents. `None`: they fill none.
    fn band_for(&self, stream: Stream, extents: &Extents) -> Option<Band> {
        let last = self.last_band(stream).filter(|_| extents.direct_blocks >= BLOCKS_MIN)?;
        let (k, start) = (last.k(), last.shard_blocks().end);
        let end = start + extents.direct_blocks.min(self.rows_capacity(stream)) as u32 / k;
        // A stream of large writes stays in step with the rows: it is read back in large pieces.
        let end = match extents.is_gathered && !fill_rows(&extents.direct, k) {
            true => end,
            false if extents.direct_blocks < (k * UNIT_BLOCKS) as usize => start,
            false => end - end % UNIT_BLOCKS,
        };
        (end > start).then(|| last.next(end - start))
    }

    /// `is_kept`: its blocks stay in memory until the seal, as those of the journal do.
    fn send_band(&mut self, stream: Stream, band: Band, extents: Vec<Extent>, is_kept: bool, flush: bool) {
        let number = self.rows[stream as usize].expect("rows were ready");
        let mut pieces: Vec<Buf> = data_of(&extents).cloned().collect();
        let (stored, tags) = match self.shared.cipher.encryptor(band.blocks() as u16) {
            Some(encryptor) => self.encrypt_band(number, encryptor, &extents, is_kept),
            None => {
                if is_kept {
                    pieces = vec![self.keep(number, &extents).freeze()];
                }
                (pieces.clone(), Tags::default())
            }
        };
        let crcs: Vec<Crc32c> = stored.iter().flat_map(|piece| piece.chunks(BLOCK)).map(crc32c).collect();
        let (entries, changes) = describe(&extents, self.shared.generation, number, band.positions(), &crcs);
        let rows = self.row_segments.get_mut(&number).expect("the open row segment");
        let (writer, pg) = (Arc::clone(&rows.writer), rows.name.pg);
        rows.pending += 1;
        rows.last = band;
        rows.held.add(if is_kept { crcs.len() * BLOCK } else { 0 });
        self.shared.open.push_band(number, band, is_kept.then(|| stored[0].clone()), &tags);
        count(&self.shared.counters.row_bytes, crcs.len() as u64 * BLOCK_BYTES);
        count(&self.shared.counters.hot_bytes, u64::from(stream == Stream::Hot) * crcs.len() as u64 * BLOCK_BYTES);
        self.written_bytes += crcs.len() as u64 * BLOCK_BYTES;
        let append = writer.append(band, stored, flush);
        let id = self.next_batch;
        self.cx.push(async move { Event::Write(WriteEvent::RowsWritten { batch: id, result: append.await }) });
        // The segment is chosen now, so that the batch stays on its side of a checkpoint's cut.
        let journal = self.segment_for_rows(number, entries.len());
        let rows = RowsRef { number, pg, first_block: band.first_block(), is_whole_rows: band.is_whole_rows() };
        let header = RecordHeader { rows: Some(rows), entries, crcs, tags, ..RecordHeader::default() };
        let rows =
            BatchRows { number, band, pieces, header, is_written: false, is_flushed: false, flush, is_large: !is_kept };
        self.push_batch(journal, None, changes, Some(rows));
    }

    /// Appends, in order, the records of bands that all k+m positions have stored. Such a record proves that its rows were complete (P9).
    pub(super) fn append_row_records(&mut self) {
        for index in 0..self.in_flight.len() {
            let batch = &mut self.in_flight[index];
            let Some(rows) = batch.rows.as_mut().filter(|_| batch.end.is_none()) else { continue };
            if !rows.is_written {
                return;
            }
            let (number, mut header, flush) =
                (batch.number, std::mem::take(&mut rows.header), rows.flush && rows.is_flushed);
            header.durability.mark = rows.mark();
            self.in_flight[index].end = Some(self.append_header(number, header, flush));
        }
    }

    /// Appends a flush mark, and returns its segment and its end. The segment counts it as pending.
    pub(super) fn append_mark(&mut self, mark: FlushMark) -> (u64, u64) {
        let number = self.segment_for_rows(mark.number, 0);
        self.segments.get_mut(&number).expect("current segment").pending += 1;
        // The next flush of rows begins when the members have answered. It should overlap their flush.
        let flush = self.flushing.before_rows.is_empty();
        let durability = Durability { mark: Some(mark), ..Durability::default() };
        (number, self.append_header(number, RecordHeader { durability, ..RecordHeader::default() }, flush))
    }

    /// The journal segment for a record about the row segment `rows`. It is not sealed before that one.
    fn segment_for_rows(&mut self, rows: u64, entries: usize) -> u64 {
        let number = self.ensure_open(entries, 0);
        let segment = self.segments.get_mut(&number).expect("current segment");
        if !segment.rows.contains(&rows) {
            segment.rows.push(rows);
        }
        number
    }

    fn send_inline(&mut self, extents: &[Extent], flush: bool) {
        let mut rest = extents;
        while !rest.is_empty() {
            let mut blocks = 0;
            let fits = rest
                .iter()
                .take_while(|extent| {
                    let more = if matches!(extent.content, Content::Blocks(_)) { extent.count as usize } else { 0 };
                    blocks += more;
                    blocks <= INLINE_BLOCKS_MAX || blocks == more
                })
                .take(ENTRIES_MAX)
                .count();
            let (now, later) = rest.split_at(fits);
            rest = later;
            self.send_inline_record(now, flush);
        }
    }

    fn send_inline_record(&mut self, extents: &[Extent], flush: bool) {
        let blocks: usize =
            extents.iter().filter(|p| matches!(p.content, Content::Blocks(_))).map(|p| p.count as usize).sum();
        let number = self.ensure_open(extents.len(), blocks);
        let first_block = self.segments[&number].crcs.len() as u32;
        let encryptor = self.shared.cipher.encryptor(blocks as u16);
        let header = header_bytes(extents.len(), blocks, false, encryptor.is_some(), self.sector);
        let mut memory = self.record_memory(number, header + blocks * BLOCK);
        copy_together(data_of(extents), &mut memory[header..]);
        let compresses = self.shared.compresses();
        let tags = encryptor.map(|it| encrypt(it, extents, memory[header..].chunks_mut(BLOCK), compresses));
        let crcs: Vec<Crc32c> = memory[header..].chunks(BLOCK).map(crc32c).collect();
        let (entries, changes) = describe(extents, self.shared.generation, number, first_block.., &crcs);
        self.written_bytes += crcs.len() as u64 * BLOCK_BYTES;
        let (header_bytes, tags) = (header as u32, tags.unwrap_or_default());
        let header = RecordHeader { header_bytes, entries, crcs, tags, ..RecordHeader::default() };
        let end = self.append_record(number, header, memory, flush);
        self.push_batch(number, Some(end), changes, None);
    }

    fn record_memory(&mut self, number: u64, bytes: usize) -> BufMut {
        match self.current == Some(number) && !self.segments[&number].is_small() {
            true => carve(&mut self.chunk, &self.shared.buffers, bytes),
            // A new chunk would stay allocated while the volume is idle.
            false => self.shared.buffers.get(bytes),
        }
    }

    /// Appends a record that has no inline blocks. Returns its end.
    fn append_header(&mut self, number: u64, header: RecordHeader, flush: bool) -> u64 {
        let RecordHeader { entries, crcs, rows, tags, .. } = &header;
        let bytes = header_bytes(entries.len(), crcs.len(), rows.is_some(), !tags.is_empty(), self.sector);
        let memory = self.record_memory(number, bytes);
        self.append_record(number, RecordHeader { header_bytes: bytes as u32, ..header }, memory, flush)
    }

    /// Places a record at the end of segment `number`, and appends it to every member. `memory` has its inline blocks already.
    /// Returns its end.
    fn append_record(&mut self, number: u64, mut header: RecordHeader, mut memory: BufMut, flush: bool) -> u64 {
        let segment = self.segments.get_mut(&number).expect("a batch's segment is unsealed");
        let (name, offset, first_block, is_inline) =
            (segment.name, segment.end, segment.crcs.len() as u32, header.rows.is_none());
        (header.segment, header.offset, header.first_block) = (name, offset, first_block);
        (header.durability.follows_rows, header.durability.flushed_bytes) = (!is_inline, segment.flushed as u32);
        header.encode(&mut memory);
        let bytes = memory.freeze();
        let record = RecordMemory { offset, first_block, bytes: bytes.clone(), header_bytes: header.header_bytes };
        segment.records.push(record.clone());
        segment.end += bytes.len() as u64;
        segment.held.add(bytes.len());
        if is_inline {
            segment.entries.extend(footer_entries(&header.entries, self.shared.generation));
            segment.crcs.extend_from_slice(&header.crcs);
        }
        let (end, none) = (segment.end, Tags::default());
        self.shared.open.push_record(number, record, if is_inline { &header.tags } else { &none });
        count(&self.shared.counters.journal_bytes, bytes.len() as u64);
        self.append_to_members(name, offset, &bytes, flush);
        end
    }

    /// Queues a batch of journal segment `number` for its acknowledgement.
    fn push_batch(&mut self, number: u64, end: Option<u64>, changes: Vec<Change>, rows: Option<BatchRows>) {
        self.segments.get_mut(&number).expect("current segment").pending += 1;
        count(&self.shared.counters.batches, 1);
        let (id, sent) = (self.next_batch, self.shared.env.now());
        self.next_batch += 1;
        self.in_flight.push_back(Batch { id, number, end, changes, requests: Vec::new(), rows, sent, more: false });
    }

    /// Appends a record to every member; while the set changes, later.
    pub(super) fn append_to_members(&mut self, name: SegmentName, offset: u64, bytes: &Buf, flush: bool) {
        if self.sets.is_changing() {
            return;
        }
        let sent = self.shared.env.now();
        for (member, at) in self.set.members.iter().enumerate() {
            let (id, append) = (self.set.id, self.shared.store.append(at.at, name, offset, bytes.clone(), flush));
            self.cx.push(async move {
                Event::Write(WriteEvent::Appended { set: id, member, number: name.number, result: append.await, sent })
            });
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
        let extents: Vec<Extent> = changes
            .iter()
            .filter_map(|change| match change {
                Change::Data { lba, version, place } => Some(Extent {
                    lba: *lba,
                    count: 1,
                    content: Content::Blocks(rows.block(place.position)?),
                    sequence: version.sequence,
                    ciphertext: None,
                }),
                Change::Zero { .. } => None,
            })
            .collect();
        tracing::warn!(volume = %self.shared.id, batch = id, blocks = extents.len(), "rows failed, writing them to the journal");
        let others = self.in_flight.len();
        self.send_inline(&extents, rows.flush);
        self.join_from(others, requests, more);
        for (step, batch) in self.in_flight.split_off(others).into_iter().enumerate() {
            self.in_flight.insert(index + step, batch);
        }
        if self.is_cutting {
            // The batch may be from before the cut, and is in a newer segment now.
            self.move_border();
        }
    }

    /// The number of an open segment that has space for a record of so many entries and blocks.
    fn ensure_open(&mut self, entries: usize, blocks: usize) -> u64 {
        if let Some(number) = self.current {
            let segment = &self.segments[&number];
            let dense = (segment.crcs.len() + blocks) * BLOCK;
            let footer = footer_bytes(segment.entries.len() + entries, segment.crcs.len() + blocks);
            // Records that only point to rows fill no block: bound the journal's own length too.
            let long = segment.end + (entries as u64 + 1) * 512 > 2 * self.shared.tuning.segment_bytes;
            let is_witness_full = || self.set.members.iter().any(|it| self.shared.store.is_full_witness(it.at.device));
            let is_large = segment.end >= self.allowance_bytes()
                || segment.end >= SMALL_SEGMENT_BYTES && (self.shared.memory.is_short() || is_witness_full());
            if (dense + footer) as u64 > self.shared.untagged_segment_bytes() || long || is_large {
                self.rotate();
            }
        }
        if let Some(number) = self.current {
            return number;
        }
        let sectors = self.set.members.iter().filter_map(|member| self.shared.store.sector(member.at.device));
        if sectors.max() > Some(self.sector) {
            self.sector = BLOCK as u32;
        }
        let name = self.shared.new_name();
        let segment = Segment::new(name, self.set.members.len(), MemoryCharge::new(&self.shared.memory));
        self.segments.insert(name.number, segment);
        self.shared.open.insert(name.number, OpenSegment::Journal { records: Vec::new(), tags: Tags::default() });
        *self.current.insert(name.number)
    }

    /// One copy of a band's blocks: a guest's buffers may be extents of much larger ones.
    fn keep(&mut self, number: u64, extents: &[Extent]) -> BufMut {
        let bytes = data_of(extents).map(|piece| piece.len()).sum();
        let rows = self.row_segments.get_mut(&number).expect("an open row segment");
        let mut memory = carve(&mut rows.chunk, &self.shared.buffers, bytes);
        copy_together(data_of(extents), &mut memory);
        memory
    }

    /// An encrypted copy of a band's blocks, in one piece if it `is_kept`. Rows are never compressed.
    fn encrypt_band(
        &mut self,
        number: u64,
        mut encryptor: Encryptor,
        extents: &[Extent],
        is_kept: bool,
    ) -> (Vec<Buf>, Tags) {
        if is_kept {
            let mut copy = self.keep(number, extents);
            let tags = encrypt(encryptor, extents, copy.chunks_mut(BLOCK), false);
            return (vec![copy.freeze()], tags);
        }
        let (mut pieces, mut tags) = (Vec::new(), Vec::new());
        for extent in extents {
            let Content::Blocks(data) = &extent.content else { continue };
            let encrypt_now = || Arc::new(Ciphertext::new(&mut encryptor, &self.shared.buffers, extent.lba, data));
            let ciphertext = extent.ciphertext.clone().unwrap_or_else(encrypt_now);
            ciphertext.append_to(extent.range(), &mut pieces, &mut tags);
        }
        (pieces, tags.into_iter().collect())
    }
}

fn data_of(extents: &[Extent]) -> impl Iterator<Item = &Buf> {
    extents.iter().filter_map(|extent| match &extent.content {
        Content::Blocks(data) => Some(data),
        Content::Zeroes => None,
    })
}

/// Encrypts `blocks`, which are a copy of the data of the extents.
fn encrypt<'a>(
    mut encryptor: Encryptor,
    extents: &[Extent],
    blocks: impl Iterator<Item = &'a mut [u8]>,
    compresses: bool,
) -> Tags {
    let data = extents.iter().filter(|extent| matches!(extent.content, Content::Blocks(_)));
    let addresses = data.flat_map(|extent| extent.lba.0..extent.lba.0 + extent.count);
    addresses.zip(blocks).map(|(lba, block)| encryptor.encrypt(Lba(lba), block, compresses)).collect()
}

/// Whether one of the extents has a row's blocks by itself.
fn fill_rows(extents: &[Extent], k: u32) -> bool {
    extents.iter().any(|extent| extent.count >= u64::from(k * UNIT_BLOCKS))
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

/// Entries and index changes of extents whose blocks lie at `positions` of segment `number`, and have these checksums there.
fn describe(
    extents: &[Extent],
    generation: xsan_types::Generation,
    number: u64,
    positions: impl Iterator<Item = u32>,
    crcs: &[Crc32c],
) -> (Vec<Entry>, Vec<Change>) {
    let mut places = positions.zip(crcs).map(|(position, &crc)| Place { number, position, crc });
    let mut changes = Vec::with_capacity(extents.len());
    for extent in extents {
        let version = Version { generation, sequence: extent.sequence };
        match &extent.content {
            Content::Zeroes => changes.push(Change::Zero { range: extent.range(), version, number }),
            Content::Blocks(_) => {
                for lba in (extent.lba.0..extent.lba.0 + extent.count).map(Lba) {
                    changes.push(Change::Data { lba, version, place: places.next().expect("a place for each block") });
                }
            }
        }
    }
    (extents.iter().map(Extent::entry).collect(), changes)
}
