//! Builds batches: splits waiting requests into block-aligned extents.

use super::Writer;
use super::ciphertext::{Ciphertext, EncryptionStage};
use super::edges::{Base, Edge};
use super::extents::{Content, Extent, Extents, INLINE_BLOCKS_MAX, ROWS_BLOCKS_MAX};
use super::lifetime::Stream;
use crate::error::VolumeError;
use crate::segment::BLOCK;
use crate::segment::band::UNIT_BLOCKS;
use crate::segment::compressed::shrinks;
use crate::volume::context::Context;
use crate::volume::request::{Done, Operation, Request};
use crate::volume::shared::count;
use std::sync::Arc;
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, Lba};

/// A write of fewer blocks than a unit goes to a row segment only if it was gathered with others.
pub(super) const LARGE_BLOCKS: usize = UNIT_BLOCKS as usize;
/// One block in so many of a large write is tried, to see whether it shrinks.
const TRIED_EVERY: usize = 127;

/// A request in the backlog.
pub(super) struct Queued {
    pub request: Request,
    /// The old content of its edges, as far as it was fetched from the store.
    pub bases: Vec<Base>,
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
        Self { request, bases: Vec::new(), beyond_end: false, encryption: EncryptionStage::Undecided }
    }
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
            let Queued { request, bases, beyond_end, encryption } = self.backlog.pop_front()?;
            *requests_left = requests_left.saturating_sub(1);
            let is_outside = |offset: u64, length| !beyond_end && offset.saturating_add(length) > self.shared.size();
            match request.operation {
                _ if self.is_outdated_fill(&request, extents) => request.done.send(Err(VolumeError::Written)),
                _ if self.lacks_key_for(&request.operation) => {
                    request.done.send(Err(VolumeError::MissingKey { volume: self.shared.id }))
                }
                Operation::Write { .. } if self.shared.store.is_full() => {
                    self.space.push(Queued { request, bases, beyond_end, encryption })
                }
                Operation::Write { offset, data, .. } if is_outside(offset, data.len() as u64) => {
                    request.done.send(Err(VolumeError::Invalid))
                }
                Operation::Zero { offset, length, .. } if is_outside(offset, length) => {
                    request.done.send(Err(VolumeError::Invalid))
                }
                Operation::Write { offset, data, fua } => {
                    self.add_write(offset, data, (request.done, fua), bases, encryption, extents)
                }
                Operation::Zero { offset, length, fua } => {
                    self.add_zero(offset, length, (request.done, fua), bases, extents, on_trim)
                }
                Operation::Flush => self.begin_flush(request.done),
                _ if extents.is_empty() => return Some(request),
                _ => {
                    self.backlog.push_front(Queued { request, bases, beyond_end, encryption });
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
        bases: Vec<Base>,
        encryption: EncryptionStage,
        extents: &mut Extents,
    ) {
        let [head, tail] = match self.edges(offset, data.len() as u64, &bases, extents) {
            Ok(edges) => edges,
            Err(unknown) => {
                let request = Request { operation: Operation::Write { offset, data, fua }, done };
                return self.fetch_bases(unknown, bases, request);
            }
        };
        let head_bytes = head.as_ref().map_or(0, |edge| edge.within.len());
        let by_rows = extents.is_gathered || self.suits_rows(&data[head_bytes..]) && self.rows_ready(Stream::Main);
        if let Some(edge) = head {
            self.push_edge(extents, &edge, &data[..head_bytes], by_rows);
            (offset, data) = (offset + head_bytes as u64, data.slice(head_bytes..));
        }
        while data.len() >= BLOCK {
            if extents.full() {
                let rest = Request { operation: Operation::Write { offset, data, fua }, done };
                return self.backlog.push_front(Queued { bases, encryption, ..rest.into() });
            }
            let taken = self.push_blocks(extents, Lba(offset / BLOCK_BYTES), &data, by_rows, encryption.result());
            (offset, data) = (offset + taken as u64, data.slice(taken..));
        }
        if let Some(edge) = tail {
            self.push_edge(extents, &edge, &data, by_rows);
        }
        count(&self.shared.counters.writes, 1);
        extents.requests.push((done, fua));
    }

    fn add_zero(
        &mut self,
        offset: u64,
        length: u64,
        (done, fua): (Done, bool),
        bases: Vec<Base>,
        extents: &mut Extents,
        on_trim: OnTrim,
    ) {
        let edges = match self.edges(offset, length, &bases, extents) {
            Ok(edges) => edges,
            Err(unknown) => {
                let request = Request { operation: Operation::Zero { offset, length, fua }, done };
                return self.fetch_bases(unknown, bases, request);
            }
        };
        // A hole stays a hole.
        for edge in edges.iter().flatten().filter(|edge| edge.old.is_some()) {
            self.push_extent(extents, edge.lba, 1, Content::Blocks(self.merge(edge, None)));
        }
        let (mut lba, end) = (offset.div_ceil(BLOCK_BYTES), (offset + length) / BLOCK_BYTES);
        while lba < end {
            let blocks = (end - lba).min(u64::from(u32::MAX));
            self.push_extent(extents, Lba(lba), blocks, Content::Zeroes);
            on_trim(&self.cx, blocks * BLOCK_BYTES);
            lba += blocks;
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

    /// An edge goes the way of its request, so that their blocks are stored side by side.
    fn push_edge(&mut self, extents: &mut Extents, edge: &Edge, new: &[u8], by_rows: bool) {
        count(&self.shared.counters.write_bytes, new.len() as u64);
        let content = Content::Blocks(self.merge(edge, Some(new)));
        match by_rows && !extents.full() {
            true => extents.push_direct(self.next_extent(edge.lba, 1, content)),
            false => self.push_extent(extents, edge.lba, 1, content),
        }
    }

    /// Takes as many whole blocks of `data` as this batch can hold, at least one. Answers their bytes.
    fn push_blocks(
        &mut self,
        extents: &mut Extents,
        lba: Lba,
        data: &Buf,
        by_rows: bool,
        ciphertext: Option<Arc<Ciphertext>>,
    ) -> usize {
        let capacity =
            if by_rows { ROWS_BLOCKS_MAX - extents.direct_blocks } else { INLINE_BLOCKS_MAX - extents.inline_blocks };
        let blocks = capacity.min(data.len() / BLOCK).min(extents.blocks_left());
        let content = Content::Blocks(data.slice(..blocks * BLOCK));
        match by_rows {
            true => extents.push_direct(Extent { ciphertext, ..self.next_extent(lba, blocks as u64, content) }),
            false => self.push_extent(extents, lba, blocks as u64, content),
        }
        count(&self.shared.counters.write_bytes, blocks as u64 * BLOCK_BYTES);
        blocks * BLOCK
    }

    pub(super) fn suits_rows(&self, data: &[u8]) -> bool {
        // Rows are stored as they come: only what goes through the journal is compressed at its seal.
        let is_to_shrink = || {
            self.shared.compresses()
                && shrinks(data.as_chunks::<BLOCK>().0.iter().step_by(TRIED_EVERY).map(|block| &block[..]))
        };
        data.len() / BLOCK >= LARGE_BLOCKS && !is_to_shrink()
    }
}
