//! The extents of a batch: block-aligned pieces of requests, and the limits on their number and size.

use super::ciphertext::Ciphertext;
use crate::segment::{BLOCK, Entry, EntryKind};
use crate::volume::request::Done;
use std::sync::Arc;
use xsan_env::Buf;
use xsan_types::{BlockRange, Lba, Sequence};

/// Inline blocks of one record: with its header it fits a 1 MiB chunk.
pub(super) const INLINE_BLOCKS_MAX: usize = 240;
/// Blocks of one rows record.
pub(super) const ROWS_BLOCKS_MAX: usize = 2048;
/// Entries of one record.
pub(super) const ENTRIES_MAX: usize = 1024;

/// Block-aligned content.
pub(super) enum Content {
    Blocks(Buf),
    Zeroes,
}

/// A block-aligned piece of a request.
pub(super) struct Extent {
    pub lba: Lba,
    pub count: u64,
    pub content: Content,
    pub sequence: Sequence,
    /// That of its whole request, if it was encrypted in advance.
    pub ciphertext: Option<Arc<Ciphertext>>,
}

impl Extent {
    pub fn range(&self) -> BlockRange {
        BlockRange { start: self.lba, count: self.count }
    }

    /// The first `count` blocks of data, and the others; a side without any is `None`.
    fn split(self, count: usize) -> (Option<Self>, Option<Self>) {
        let Content::Blocks(data) = &self.content else { unreachable!("only data is split") };
        let count = count.min(self.count as usize);
        let piece = |from: usize, to: usize| {
            let content = Content::Blocks(data.slice(from * BLOCK..to * BLOCK));
            let (lba, count) = (Lba(self.lba.0 + from as u64), (to - from) as u64);
            (from < to).then_some(Self {
                lba,
                count,
                content,
                sequence: self.sequence,
                ciphertext: self.ciphertext.clone(),
            })
        };
        (piece(0, count), piece(count, self.count as usize))
    }

    /// Pieces of data of at most `blocks` blocks.
    pub fn cut(self, blocks: usize) -> impl Iterator<Item = Self> {
        let mut rest = Some(self);
        std::iter::from_fn(move || {
            let (piece, later) = rest.take()?.split(blocks);
            rest = later;
            piece
        })
    }

    pub fn entry(&self) -> Entry {
        let kind = match self.content {
            Content::Blocks(_) => EntryKind::Data,
            Content::Zeroes => EntryKind::Zero,
        };
        // Callers cut zeroes at u32::MAX blocks.
        Entry { kind, lba: self.lba, count: self.count as u32, sequence: self.sequence }
    }
}

/// Extents of one batch.
#[derive(Default)]
pub(super) struct Extents {
    pub inline: Vec<Extent>,
    pub inline_blocks: usize,
    /// What may go to a row segment.
    pub direct: Vec<Extent>,
    pub direct_blocks: usize,
    /// The requests were gathered for a band.
    pub is_gathered: bool,
    /// The most blocks of both kinds.
    pub blocks_max: usize,
    pub requests: Vec<(Done, bool)>,
}

impl Extents {
    pub fn blocks_left(&self) -> usize {
        self.blocks_max.saturating_sub(self.inline_blocks + self.direct_blocks)
    }

    pub fn full(&self) -> bool {
        self.blocks_left() == 0
            || self.inline_blocks >= INLINE_BLOCKS_MAX
            || self.direct_blocks >= ROWS_BLOCKS_MAX
            || self.inline.len() + self.direct.len() >= ENTRIES_MAX
    }

    pub fn is_empty(&self) -> bool {
        self.inline.is_empty() && self.direct.is_empty()
    }

    pub fn push_direct(&mut self, extent: Extent) {
        self.direct_blocks += extent.count as usize;
        self.direct.push(extent);
    }

    /// Takes the first `blocks` blocks out of what may go to a row segment.
    pub fn take_direct(&mut self, mut blocks: usize) -> Vec<Extent> {
        self.direct_blocks -= blocks;
        let mut taken = Vec::with_capacity(self.direct.len());
        for extent in std::mem::take(&mut self.direct) {
            if extent.count as usize <= blocks {
                blocks -= extent.count as usize;
                taken.push(extent);
            } else {
                let (head, tail) = extent.split(std::mem::take(&mut blocks));
                taken.extend(head);
                self.direct.extend(tail);
            }
        }
        taken
    }
}
