//! Sends blocks that will soon be overwritten to a row segment of their own (docs/design/space.md#lifetimes).

use super::Writer;
use super::extents::{Extent, Extents};
use crate::index::Found;
use std::sync::atomic::Ordering;
use xsan_types::{BLOCK_BYTES, BlockRange};

/// A block is hot if guests have written less than this fraction of the volume's data since its last write.
const HOT_DIVISOR: u64 = 8;
/// A batch is divided only if each part has so many blocks, because each costs a call to every position.
const PART_BLOCKS_MIN: usize = 16;

/// A sequence of row segments.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stream {
    Main,
    Hot,
}

impl Stream {
    pub const ALL: [Self; 2] = [Self::Main, Self::Hot];
}

impl Writer {
    /// Takes the direct extents that go to the hot stream.
    pub(super) fn take_hot(&mut self, extents: &mut Extents) -> Extents {
        let mut hot = Extents { is_gathered: extents.is_gathered, ..Extents::default() };
        if !self.separates_lifetimes() {
            self.freeze_rows(Stream::Hot);
            return hot;
        }
        let mut are_hot: Vec<bool> = extents.direct.iter().map(self.predictor()).collect();
        let of_hot = extents.direct.iter().zip(&are_hot).filter(|(_, is_hot)| **is_hot);
        let hot_blocks: usize = of_hot.map(|(extent, _)| extent.count as usize).sum();
        let other_blocks = extents.direct_blocks - hot_blocks;
        if hot_blocks.min(other_blocks) < PART_BLOCKS_MIN {
            are_hot.fill(hot_blocks > other_blocks);
        }
        if are_hot.contains(&true) && self.rows_ready(Stream::Hot) {
            for (extent, is_hot) in extents.take_direct(extents.direct_blocks).into_iter().zip(are_hot) {
                if is_hot { &mut hot } else { &mut *extents }.push_direct(extent);
            }
        }
        hot
    }

    /// Whether cleaning is expensive, and the volume has the space and the memory for another open segment.
    fn separates_lifetimes(&self) -> bool {
        (self.shared.jobs.is_nearly_full.load(Ordering::Relaxed)
            || self.shared.settings.always_separates_lifetimes.load(Ordering::Relaxed))
            && self.allowance_bytes() / 2 >= self.shared.tuning.segment_bytes
            && !self.shared.memory.is_short()
    }

    /// Tells whether an extent is hot, by the version that its first block replaces. A block whose index page is not in memory
    /// is not.
    fn predictor(&self) -> impl FnMut(&Extent) -> bool {
        let extent_bytes = (self.written_bytes / self.sequence.0.max(1)).max(BLOCK_BYTES);
        let extents = self.shared.index.stored_bytes() / HOT_DIVISOR / extent_bytes;
        let (oldest, mut found) = (self.sequence.0.saturating_sub(extents), Vec::new());
        move |extent| {
            self.shared.index.try_lookup(BlockRange { start: extent.lba, count: 1 }, &mut found)
                && matches!(found[0], Found::Data { version, .. }
                    if version.generation == self.shared.generation && version.sequence.0 >= oldest)
        }
    }
}
