//! The edges of a misaligned request: the blocks that it covers in part, and merges with their old content
//! (docs/design/writes.md#misaligned-writes).

use super::batch::Queued;
use super::extents::{Content, Extents};
use super::{WriteEvent, Writer};
use crate::error::VolumeError;
use crate::index::{Change, Found, Place};
use crate::segment::BLOCK;
use crate::volume::context::Event;
use crate::volume::read::read_block;
use crate::volume::request::Request;
use crate::volume::shared::count;
use futures::future::try_join_all;
use std::ops::Range;
use std::sync::Arc;
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, BlockRange, Lba, Version};

/// What a block held when it was read from the store. `version` is `None` for a hole or an unfetched block.
pub struct Base {
    lba: Lba,
    version: Option<Version>,
    data: Buf,
}

/// The old content of a block.
enum Old {
    /// `None`: a hole.
    Known(Option<Buf>),
    /// In the store, or behind index pages that are not in memory.
    Unknown,
}

/// A block that a request covers in part.
pub(super) struct Edge {
    pub lba: Lba,
    /// The bytes of the block that change.
    pub within: Range<usize>,
    /// `None`: a hole.
    pub old: Option<Buf>,
}

/// The first and the last block of a request, if it covers them in part, with the bytes that it covers.
fn partial_blocks(offset: u64, length: u64) -> [Option<(Lba, Range<usize>)>; 2] {
    let end = offset + length;
    let head_end = offset.next_multiple_of(BLOCK_BYTES).min(end);
    let tail_start = (end - end % BLOCK_BYTES).max(head_end);
    [offset..head_end, tail_start..end].map(|bytes| {
        let from = (bytes.start % BLOCK_BYTES) as usize;
        (!bytes.is_empty()).then(|| (Lba(bytes.start / BLOCK_BYTES), from..from + (bytes.end - bytes.start) as usize))
    })
}

impl Writer {
    /// The head and the tail of a request. They are valid until another request joins the batch.
    ///
    /// # Errors
    /// The blocks that must be [fetched](Self::fetch_bases) first.
    pub(super) fn edges(
        &self,
        offset: u64,
        length: u64,
        bases: &[Base],
        extents: &Extents,
    ) -> Result<[Option<Edge>; 2], Vec<Lba>> {
        let mut unknown = Vec::new();
        let edges = partial_blocks(offset, length).map(|block| {
            let (lba, within) = block?;
            let Old::Known(old) = self.old_content(lba, bases, extents) else {
                unknown.push(lba);
                return None;
            };
            Some(Edge { lba, within, old })
        });
        if unknown.is_empty() { Ok(edges) } else { Err(unknown) }
    }

    /// The newest content of a block: in this batch, in flight, or in the index (H11).
    fn old_content(&self, lba: Lba, bases: &[Base], extents: &Extents) -> Old {
        let of_block = extents.inline.iter().chain(&extents.direct).filter(|extent| extent.range().contains(lba));
        if let Some(extent) = of_block.max_by_key(|extent| extent.sequence) {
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
        let base = |version| bases.iter().find(|it| (it.lba, it.version) == (lba, version)).map(|it| it.data.clone());
        let data = match found.first() {
            Some(Found::Data { place, version }) => base(Some(*version)).or_else(|| self.open_plaintext(lba, place)),
            // It was unfetched when the base was read too, because no block returns to that state.
            Some(Found::Unfetched) => base(None),
            _ => return Old::Known(None),
        };
        data.map_or(Old::Unknown, |data| Old::Known(Some(data)))
    }

    /// Content written by a batch that is not acknowledged yet. The newest version wins, not the last batch: what is built at once goes as
    /// rows first and the rest after them, in whatever order it was asked for. (It is acknowledged at once, so that none of it is missing here.)
    fn in_flight_content(&self, lba: Lba) -> Option<Old> {
        let changes = self.in_flight.iter().flat_map(|batch| batch.changes.iter().map(move |change| (batch, change)));
        let of_block = changes.filter(|(_, change)| change.range().contains(lba));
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

    /// The block of an edge, with `new` bytes or else zeroes.
    pub(super) fn merge(&self, Edge { within, old, .. }: &Edge, new: Option<&[u8]>) -> Buf {
        let mut block = self.shared.buffers.get(BLOCK);
        match old {
            Some(old) => block.copy_from_slice(old),
            None => block.fill(0),
        }
        match new {
            Some(new) => block[within.clone()].copy_from_slice(new),
            None => block[within.clone()].fill(0),
        }
        block.freeze()
    }

    /// Sets a request aside while `blocks` are read, all at once. It keeps its other `bases`.
    pub(super) fn fetch_bases(&mut self, blocks: Vec<Lba>, mut bases: Vec<Base>, request: Request) {
        count(&self.shared.counters.merge_reads, blocks.len() as u64);
        bases.retain(|base| !blocks.contains(&base.lba));
        let (shared, parked) = (Arc::clone(&self.shared), self.next_parked);
        self.next_parked += 1;
        self.parked.push((parked, request));
        self.cx.push(async move {
            let shared = &shared;
            let read =
                |lba| async move { read_block(shared, lba).await.map(|(version, data)| Base { lba, version, data }) };
            let read = try_join_all(blocks.into_iter().map(read)).await;
            let bases = read.map(|read| read.into_iter().chain(bases).collect());
            Event::Write(WriteEvent::Fetched { parked, bases })
        });
    }

    pub(super) fn fetched(&mut self, parked: u64, bases: Result<Vec<Base>, VolumeError>) {
        // It is gone if it has timed out.
        let Some(index) = self.parked.iter().position(|(id, _)| *id == parked) else { return };
        let (_, request) = self.parked.swap_remove(index);
        match bases {
            Ok(bases) => self.backlog.push_front(Queued { bases, ..Queued::from(request) }),
            Err(error) => request.done.send(Err(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_blocks_that_are_covered_in_part_are_edges() {
        assert_eq!(partial_blocks(4096, 8192), [None, None]);
        assert_eq!(partial_blocks(512, 0), [None, None]);
        assert_eq!(partial_blocks(512, 512), [Some((Lba(0), 512..1024)), None]);
        assert_eq!(partial_blocks(4096, 512), [None, Some((Lba(1), 0..512))]);
        assert_eq!(partial_blocks(3584, 8192), [Some((Lba(0), 3584..4096)), Some((Lba(2), 0..3584))]);
    }
}
