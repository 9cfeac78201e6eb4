//! From guest requests to a batch: peels waiting requests into block-aligned parts, and merges partial blocks.

use super::parts::{Content, INLINE_BLOCKS_MAX, Part, Parts, ROWS_BLOCKS_MAX};
use super::shared::{Done, Request, count};
use super::writer::{Event, Writer};
use crate::index::{Change, Found, Place};
use crate::segment::band::UNIT_BLOCKS;
use crate::segment::compressed::shrinks;
use std::sync::Arc;
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, BlockRange, Lba, Version};

const BLOCK: usize = BLOCK_BYTES as usize;
/// A write of fewer blocks than a unit goes to a row segment only if it was gathered with others.
const LARGE_BLOCKS: usize = UNIT_BLOCKS as usize;
/// One block in so many of a large write is tried, to see whether it shrinks.
const TRIED_EVERY: usize = 127;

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
}
