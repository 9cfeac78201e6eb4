//! Blocks that are still in the volume's source (P14, docs/design/sources.md#the-index).

use super::entry::IndexError;
use super::lookup::Sweep;
use super::pages::Held;
use super::{Index, Piece};
use std::ops::Range;
use xsan_types::Version;

/// About the most ranges of one answer.
pub(super) const RANGES_MAX: usize = 1024;

/// The first unfetched ranges of some blocks.
pub(crate) struct Unfetched {
    /// In order. There are none only if all the blocks are fetched.
    pub ranges: Vec<Range<u64>>,
    /// That of the checkpoint which has them.
    pub horizon: Version,
}

impl Index {
    /// For an index without a checkpoint: its first one has so many unfetched blocks.
    pub(crate) fn expect_source(&self, blocks: u64) {
        self.state().unfetched = 0..blocks;
    }

    /// No block outside of these is unfetched.
    pub(crate) fn unfetched_bounds(&self) -> Range<u64> {
        self.state().unfetched.clone()
    }

    /// Whether the installed checkpoint has no unfetched block.
    pub(crate) fn is_fetched(&self) -> bool {
        self.state().roots.root.unfetched.is_empty()
    }

    pub(crate) async fn unfetched(&self, blocks: Range<u64>) -> Result<Unfetched, IndexError> {
        loop {
            let pages = self.pages();
            match self.unfetched_once(blocks.clone()).await {
                // See `lookup`.
                Err(_) if !self.is_installed(&pages) => {}
                ranges => return Ok(Unfetched { ranges: ranges?, horizon: pages.roots.horizon() }),
            }
        }
    }

    async fn unfetched_once(&self, blocks: Range<u64>) -> Result<Vec<Range<u64>>, IndexError> {
        let (bounds, mut ranges) = (self.unfetched_bounds(), Vec::new());
        let (mut at, end) = (blocks.start.max(bounds.start), blocks.end.min(bounds.end));
        while at < end && ranges.len() < RANGES_MAX {
            let (pieces, reached, roots) = self.status_pieces(at, end);
            at = reached;
            let open = pieces.iter().filter_map(|piece| match *piece {
                Piece::InTrees { start, end } => Some((start, end)),
                Piece::Known { .. } => None,
            });
            let pages = self.pages_of(roots);
            let (mut sweep, mut held) = (Sweep::new(&pages, &open.collect::<Vec<_>>()), Held::new());
            while let Err(stop) = sweep.unfetched(&mut ranges, &held) {
                pages.fetch(stop, sweep.end(), &mut held).await?;
            }
            xsan_env::yield_now().await;
        }
        Ok(ranges)
    }

    /// Whether blocks that were unfetched under `horizon` still are. It reads no page.
    pub(crate) fn is_still_unfetched(&self, Range { start: mut at, end }: Range<u64>, horizon: Version) -> bool {
        while at < end {
            let (pieces, reached, roots) = self.status_pieces(at, end);
            if roots.horizon() != horizon || pieces.iter().any(|piece| matches!(piece, Piece::Known { .. })) {
                return false;
            }
            at = reached;
        }
        true
    }

    /// Moves the start of the bounds towards `end`, as far as the blocks are fetched.
    pub(crate) async fn narrow_unfetched(&self, end: u64) -> Result<(), IndexError> {
        let first = self.unfetched(0..end).await?.ranges.first().map_or(end, |range| range.start);
        let bounds = &mut self.state().unfetched;
        *bounds = if first < bounds.end { first.max(bounds.start)..bounds.end } else { 0..0 };
        Ok(())
    }
}
