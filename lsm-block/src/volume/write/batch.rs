//! Builds batches: splits waiting requests into block-aligned extents, and merges writes of partial blocks with the old content.

use super::ciphertext::{Ciphertext, EncryptionStage};
use super::extents::{Content, Extent, Extents, INLINE_BLOCKS_MAX, ROWS_BLOCKS_MAX};
use super::{WriteEvent, Writer};
use crate::error::VolumeError;
use crate::index::{Change, Found, Place};
use crate::segment::band::UNIT_BLOCKS;
use crate::segment::compressed::shrinks;
use crate::volume::context::{Context, Event};
use crate::volume::request::{Done, Operation, Request};
use crate::volume::shared::count;
use std::sync::Arc;
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, BlockRange, Lba, Version};

const BLOCK: usize = BLOCK_BYTES as usize;
/// A write of fewer blocks than a unit goes to a row segment only if it was gathered with others.
pub(super) const LARGE_BLOCKS: usize = UNIT_BLOCKS as usize;
/// One block in so many of a large write is tried, to see whether it shrinks.
const TRIED_EVERY: usize = 127;

/// A request in the backlog.
pub(super) struct Queued {
    pub request: Request,
    /// The old content of its first, partial block, fetched from the store.
    pub base: Option<Base>,
    /// The tail that a shrink discards: not held against the new size.
    pub beyond_end: bool,
    pub encryption: EncryptionStage,
}

impl Queued {
    pub(super) fn is_being_encrypted(&self) -> bool {
        matches!(self.encryption, EncryptionStage::Running(_))
    }
}

impl From<Request> for Queued {
    fn from(request: Request) -> Self {
        Self { request, base: None, beyond_end: false, encryption: EncryptionStage::Undecided }
    }
}

/// What a partial block held: `version` is `None` for a hole.
pub struct Base {
    pub lba: Lba,
    pub version: Option<Version>,
    pub data: Buf,
}

/// The old content of a partial block.
enum Old {
    Known(Option<Buf>),
    /// In the store, or behind index pages that are not in memory.
    Unknown,
}

/// A batch that is being filled.
pub struct OpenBatch {
    extents: Extents,
    /// How many more requests it takes.
    requests_left: usize,
}

/// Receives the number of bytes that a request has zeroed.
type OnTrim<'a> = &'a mut dyn FnMut(&Context, u64);

impl Writer {
    pub fn begin_batch(&mut self) -> OpenBatch {
        let band = self.next_band();
        let extents =
            Extents { is_gathered: band.is_some(), blocks_max: self.batch_blocks_max(), ..Extents::default() };
        OpenBatch { extents, requests_left: band.unwrap_or(usize::MAX) }
    }

    /// Moves requests from the backlog into the batch. A request that is not guest I/O ends the batch. If the batch is still
    /// empty, that request is returned: the caller executes it, and calls this again.
    pub fn fill_batch(&mut self, batch: &mut OpenBatch, on_trim: OnTrim) -> Option<Request> {
        let OpenBatch { extents, requests_left } = batch;
        // Refused requests leave a band empty, so the next ones are taken.
        while !extents.full() && (*requests_left > 0 || extents.is_empty()) {
            if self.backlog.front()?.is_being_encrypted() {
                break;
            }
            let Queued { request, base, beyond_end, encryption } = self.backlog.pop_front()?;
            *requests_left = requests_left.saturating_sub(1);
            let is_outside = |offset: u64, length| !beyond_end && offset.saturating_add(length) > self.shared.size();
            match request.operation {
                _ if self.lacks_key_for(&request.operation) => {
                    request.done.send(Err(VolumeError::MissingKey { volume: self.shared.id }))
                }
                Operation::Write { .. } if self.shared.store.is_full() => {
                    self.space.push(Queued { request, base, beyond_end, encryption })
                }
                Operation::Write { offset, data, .. } if is_outside(offset, data.len() as u64) => {
                    request.done.send(Err(VolumeError::Invalid))
                }
                Operation::Zero { offset, length, .. } if is_outside(offset, length) => {
                    request.done.send(Err(VolumeError::Invalid))
                }
                Operation::Write { offset, data, fua } => {
                    self.add_write(offset, data, (request.done, fua), base, encryption, extents)
                }
                Operation::Zero { offset, length, fua } => {
                    self.add_zero(offset, length, (request.done, fua), base, extents, on_trim)
                }
                Operation::Flush => self.begin_flush(request.done),
                _ if extents.is_empty() => return Some(request),
                _ => {
                    self.backlog.push_front(Queued { request, base, beyond_end, encryption });
                    break;
                }
            }
        }
        None
    }

    /// Whether an operation may write blocks that cannot be encrypted.
    fn lacks_key_for(&self, operation: &Operation) -> bool {
        let writes_blocks = match operation {
            Operation::Write { .. } => true,
            Operation::Zero { offset, length, .. } => !(offset | length).is_multiple_of(BLOCK_BYTES),
            _ => false,
        };
        writes_blocks && self.shared.cipher.check_key().is_err()
    }

    /// Sends the batch. Returns `false` if it is empty.
    pub fn send_batch(&mut self, OpenBatch { extents, .. }: OpenBatch) -> bool {
        if extents.is_empty() {
            debug_assert!(extents.requests.is_empty());
            return false;
        }
        self.send(extents);
        self.decay_depth();
        true
    }

    /// Adds a write. What the batch cannot take returns to the front of the backlog.
    fn add_write(
        &mut self,
        mut offset: u64,
        mut data: Buf,
        (done, fua): (Done, bool),
        mut base: Option<Base>,
        encryption: EncryptionStage,
        extents: &mut Extents,
    ) {
        while !data.is_empty() {
            let lba = Lba(offset / BLOCK_BYTES);
            let within = (offset % BLOCK_BYTES) as usize;
            if within != 0 || data.len() < BLOCK {
                let length = data.len().min(BLOCK - within);
                match self.old_content(lba, base.take(), extents) {
                    Old::Known(old) => {
                        let merged = self.merge(old, within, Some(&data[..length]), length);
                        self.push_extent(extents, lba, 1, Content::Blocks(merged));
                        offset += length as u64;
                        data = data.slice(length..);
                    }
                    Old::Unknown => return self.fetch_base(lba, Operation::Write { offset, data, fua }, done),
                }
            } else {
                if extents.full() {
                    let rest = Request { operation: Operation::Write { offset, data, fua }, done };
                    return self.backlog.push_front(Queued { encryption, ..rest.into() });
                }
                let taken = self.push_blocks(extents, lba, &data, encryption.result());
                data = data.slice(taken..);
                offset += taken as u64;
                count(&self.shared.counters.write_bytes, taken as u64);
            }
        }
        count(&self.shared.counters.writes, 1);
        extents.requests.push((done, fua));
    }

    fn add_zero(
        &mut self,
        mut offset: u64,
        mut length: u64,
        (done, fua): (Done, bool),
        mut base: Option<Base>,
        extents: &mut Extents,
        on_trim: OnTrim,
    ) {
        while length > 0 {
            let lba = Lba(offset / BLOCK_BYTES);
            let within = offset % BLOCK_BYTES;
            if within != 0 || length < BLOCK_BYTES {
                let piece = length.min(BLOCK_BYTES - within);
                match self.old_content(lba, base.take(), extents) {
                    // A hole stays a hole.
                    Old::Known(None) => {}
                    Old::Known(old) => {
                        let merged = self.merge(old, within as usize, None, piece as usize);
                        self.push_extent(extents, lba, 1, Content::Blocks(merged));
                    }
                    Old::Unknown => return self.fetch_base(lba, Operation::Zero { offset, length, fua }, done),
                }
                offset += piece;
                length -= piece;
            } else {
                let blocks = (length / BLOCK_BYTES).min(u64::from(u32::MAX));
                self.push_extent(extents, lba, blocks, Content::Zeroes);
                on_trim(&self.cx, blocks * BLOCK_BYTES);
                offset += blocks * BLOCK_BYTES;
                length -= blocks * BLOCK_BYTES;
            }
        }
        count(&self.shared.counters.zeroes, 1);
        if !extents.is_empty() {
            extents.requests.push((done, fua));
        } else if let Some(last) = self.in_flight.back_mut() {
            // Nothing (more) changes: complete with what is on its way, which may be the rest of this request.
            last.requests.push((done, fua));
        } else if fua {
            self.await_flush(done);
        } else {
            done.send(Ok(()));
        }
    }

    fn next_extent(&mut self, lba: Lba, count: u64, content: Content) -> Extent {
        self.sequence = self.sequence.next();
        Extent { lba, count, content, sequence: self.sequence, ciphertext: None }
    }

    fn push_extent(&mut self, extents: &mut Extents, lba: Lba, count: u64, content: Content) {
        if matches!(content, Content::Blocks(_)) {
            extents.inline_blocks += count as usize;
        }
        extents.inline.push(self.next_extent(lba, count, content));
    }

    /// Takes as many whole blocks of `data` as this batch can hold, at least one. Answers their bytes.
    fn push_blocks(
        &mut self,
        extents: &mut Extents,
        lba: Lba,
        data: &Buf,
        ciphertext: Option<Arc<Ciphertext>>,
    ) -> usize {
        let by_rows = extents.is_gathered || self.may_go_by_rows(data);
        let capacity =
            if by_rows { ROWS_BLOCKS_MAX - extents.direct_blocks } else { INLINE_BLOCKS_MAX - extents.inline_blocks };
        let blocks = capacity.min(data.len() / BLOCK).min(extents.blocks_left());
        let content = Content::Blocks(data.slice(..blocks * BLOCK));
        if extents.is_gathered || (by_rows && blocks >= LARGE_BLOCKS) {
            extents.direct_blocks += blocks;
            extents.direct.push(Extent { ciphertext, ..self.next_extent(lba, blocks as u64, content) });
        } else {
            self.push_extent(extents, lba, blocks as u64, content);
        }
        blocks * BLOCK
    }

    fn may_go_by_rows(&mut self, data: &Buf) -> bool {
        self.suits_rows(data) && self.rows_ready()
    }

    pub(super) fn suits_rows(&self, data: &Buf) -> bool {
        // Rows are stored as they come: only what goes through the journal is compressed at its seal.
        let is_to_shrink = || self.shared.compresses() && shrinks(data.chunks_exact(BLOCK).step_by(TRIED_EVERY));
        data.len() / BLOCK >= LARGE_BLOCKS && data.is_aligned(BLOCK) && !is_to_shrink()
    }

    /// The newest content of a block: in this batch, in flight, or in the index (H11).
    fn old_content(&self, lba: Lba, base: Option<Base>, extents: &Extents) -> Old {
        let newest = extents
            .inline
            .iter()
            .chain(&extents.direct)
            .filter(|extent| extent.contains(lba))
            .max_by_key(|p| p.sequence);
        if let Some(extent) = newest {
            return Old::Known(match &extent.content {
                Content::Zeroes => None,
                Content::Blocks(data) => {
                    let at = (lba.0 - extent.lba.0) as usize * BLOCK;
                    Some(data.slice(at..at + BLOCK))
                }
            });
        }
        if let Some(old) = self.in_flight_content(lba) {
            return old;
        }
        let mut found = Vec::with_capacity(1);
        if !self.shared.index.try_lookup(BlockRange { start: lba, count: 1 }, &mut found) {
            return Old::Unknown;
        }
        match (found.first(), base) {
            (Some(Found::Data { place, version }), base) => match self.open_plaintext(lba, place) {
                Some(data) => Old::Known(Some(data)),
                None => match base {
                    Some(base) if base.lba == lba && base.version == Some(*version) => Old::Known(Some(base.data)),
                    _ => Old::Unknown,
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
        let newest = of_block.max_by_key(|(_, change)| change.version());
        Some(match newest? {
            (_, Change::Zero { .. }) => Old::Known(None),
            (batch, Change::Data { place, .. }) => {
                let rows = batch.rows.as_ref().filter(|rows| rows.number == place.number);
                let data = rows.and_then(|rows| rows.block(place.position)).or_else(|| self.open_plaintext(lba, place));
                data.map_or(Old::Unknown, |data| Old::Known(Some(data)))
            }
        })
    }

    /// A block of an open segment, if it is in memory. One that fails to decrypt is left to a read, which reports that.
    fn open_plaintext(&self, lba: Lba, place: &Place) -> Option<Buf> {
        let (block, tag) = self.shared.open.tagged_block(place)?;
        self.shared.cipher.decrypt(self.shared.id, lba, &[tag], block).ok()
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

    fn fetch_base(&mut self, lba: Lba, operation: Operation, done: Done) {
        count(&self.shared.counters.merge_reads, 1);
        let shared = Arc::clone(&self.shared);
        let parked = self.next_parked;
        self.next_parked += 1;
        self.parked.push((parked, Request { operation, done }));
        self.cx.push(async move {
            let base = crate::volume::read::read_block(&shared, lba).await;
            Event::Write(WriteEvent::Fetched { parked, base: base.map(|(version, data)| Base { lba, version, data }) })
        });
    }
}
