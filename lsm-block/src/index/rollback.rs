//! Going back (docs/design/index.md#rollback): a checkpoint with the trees of a pinned one. Nothing is copied, and what was there before
//! stays listed as far as pins need it.

use super::checkpoint::Next;
use super::entry::IndexError;
use super::live_plan::Moved;
use super::writer::Writer;
use super::{Index, Roots};
use std::collections::BTreeMap;
use std::sync::Arc;
use xsan_types::{CheckpointRef, SegmentName};

impl Index {
    /// Builds a checkpoint with the content of the pinned one `to`, and seals it under names from `names`. What is
    /// newer is dropped, also what was frozen.
    ///
    /// # Errors
    /// As [`Index::build_checkpoint`].
    pub async fn build_rollback(
        &self,
        border: u64,
        to: CheckpointRef,
        names: &mut (dyn FnMut() -> SegmentName + Send),
    ) -> Result<CheckpointRef, IndexError> {
        let (frozen, roots) = self.start_build(border)?;
        let past = Self::open(self.volume, Arc::clone(&self.store), Arc::clone(&self.cache), to).await?;
        let past_roots = Arc::clone(&past.state().roots);
        let mut counts = BTreeMap::new();
        past.add_counts(&mut counts, 1);
        self.add_counts(&mut counts, -1);
        let next = Next {
            border,
            horizon: frozen.newest.max(roots.horizon()),
            trees: past_roots.root.trees.clone(),
            zeroed_blocks: past_roots.zeroed_blocks,
            draining: Vec::new(),
            list: self.next_list(border, &counts, &Moved::default())?,
            alive: Some(alive_pages(past.all_tree_bytes(&past_roots), &roots)),
            freed: BTreeMap::new(),
        };
        let pages = self.pages_of(roots);
        let mut recorded = || self.record(names());
        let writer = Writer::new(&pages, self.policy.page_bytes_max, &mut recorded);
        let (built, at) = self.finish_build(next, writer).await?;
        let mut state = self.state();
        state.forget_scans();
        state.ledger.outdate();
        state.built = Some(built);
        Ok(at)
    }
}

/// Bytes of live pages by segment: those of the trees, and of the installed live list.
fn alive_pages(mut alive: BTreeMap<u64, u64>, roots: &Roots) -> BTreeMap<u64, u64> {
    for (page, _) in roots.root.list_pages() {
        *alive.entry(page.number).or_default() += page.footprint();
    }
    alive
}
