//! What differs between two checkpoints of a volume, without reading what they share.
//!
//! A leaf that did not change is the same page in both. Only a block with an entry in another leaf can differ, so only those
//! leaves are read, and only those blocks are looked up. Equal versions of a block are equal bytes (P1).

use super::entry::{Found, IndexError, LBA_MAX};
use super::format::{LBA, PageRef, Tree, ZEROES};
use super::lookup::Runs;
use super::pages::{Held, Pages, Stop};
use super::{Index, checkpoint};
use std::ops::Range;
use xsan_env::yield_now;
use xsan_types::BlockRange;

/// Blocks that are looked up at once where something may differ.
const BLOCKS_AT_ONCE: u64 = 4096;
/// Cached pages never suspend the comparison, so it yields to other tasks this often.
const STEPS_PER_YIELD: u64 = 64;

/// A run of blocks that differ, or do not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangedRun {
    /// Length in blocks.
    pub blocks: u64,
    /// Whether they differ.
    pub is_changed: bool,
}

impl Index {
    /// Which blocks of `range` differ from those of `before`, from its start: at most `runs_max` runs, neighbours
    /// differ. Both are checkpoints without changes in memory.
    ///
    /// # Errors
    /// A page cannot be read.
    pub async fn changes(
        &self,
        before: &Self,
        range: BlockRange,
        runs_max: usize,
    ) -> Result<Vec<ChangedRun>, IndexError> {
        let (now, then) = (self.pages(), before.pages());
        // What does not differ is a hole in these runs.
        let mut differences = Runs::new(range.start.0, runs_max);
        let (mut at, end) = (range.start.0, range.end().0);
        // This needs no page, so it also works if some are lost.
        if now.roots.root.trees == then.roots.root.trees {
            at = end;
        }
        let mut steps = 0u64;
        while at < end && !differences.is_full() {
            steps += 1;
            if steps.is_multiple_of(STEPS_PER_YIELD) {
                yield_now().await;
            }
            let (candidates, until) = candidates(&now, &then, at..end).await?;
            let Some(Range { start, end: until }) = candidates else {
                differences.add(at, until, true);
                at = until;
                continue;
            };
            let (blocks, blocks_before) = (now.blocks(start, until).await?, then.blocks(start, until).await?);
            for ((lba, block), block_before) in (start..).zip(&blocks).zip(&blocks_before) {
                differences.add(lba, lba + 1, version_of(block) == version_of(block_before));
            }
            at = until;
            // One entry can zero any number of blocks, so holes on both sides are skipped.
            if until - start == BLOCKS_AT_ONCE && blocks.iter().chain(&blocks_before).all(|one| *one == Found::Hole) {
                let last = until - 1;
                at +=
                    self.leading_holes(last..end).await?.min(before.leading_holes(last..end).await?).saturating_sub(1);
            }
        }
        Ok(differences.finish(end).iter().map(|run| ChangedRun { blocks: run.blocks, is_changed: !run.hole }).collect())
    }

    /// Whether it holds the same as the checkpoint `before`. Any change in memory counts as a difference, even a cleaner's copy.
    pub(crate) async fn is_known_to_equal(&self, before: &Self) -> Result<bool, IndexError> {
        let is_checkpointed = {
            let state = self.state();
            state.active.is_empty() && state.frozen.as_ref().is_none_or(|frozen| frozen.is_empty())
        };
        let everything = BlockRange::between(0, LBA_MAX);
        Ok(is_checkpointed && self.changes(before, everything, 2).await?.iter().all(|run| !run.is_changed))
    }

    /// The number of holes at the start of a range.
    async fn leading_holes(&self, range: Range<u64>) -> Result<u64, IndexError> {
        let runs = self.status(BlockRange::between(range.start, range.end), 1).await?;
        Ok(runs.first().filter(|run| run.hole).map_or(0, |run| run.blocks))
    }
}

/// The first blocks that may differ, among those that the same leaves cover as the start of `range`; and where those end.
async fn candidates(now: &Pages, then: &Pages, range: Range<u64>) -> Result<(Option<Range<u64>>, u64), IndexError> {
    let ((leaves, until), (leaves_before, until_before)) =
        (now.leaves(range.start).await?, then.leaves(range.start).await?);
    let until = until.min(until_before).min(range.end);
    let is_in = |leaf: &Leaf, others: &[Leaf]| others.iter().any(|other| other.page == leaf.page);
    let shared = leaves.iter().filter(|leaf| is_in(leaf, &leaves_before)).map(|leaf| leaf.page);
    // The order of the shared leaves decides which entry counts.
    let is_same_order = shared.eq(leaves_before.iter().filter(|leaf| is_in(leaf, &leaves)).map(|leaf| leaf.page));
    let mut first: Option<Range<u64>> = None;
    for (side, own, others) in [(now, &leaves, &leaves_before), (then, &leaves_before, &leaves)] {
        for leaf in own {
            if !(is_same_order && is_in(leaf, others)) {
                let entries = side.entries(&leaf.tree, range.start..until).await?;
                first = first.into_iter().chain(entries).min_by_key(|blocks| blocks.start);
            }
        }
    }
    Ok((first, until))
}

/// A leaf, and the tree that it was found in.
struct Leaf {
    tree: Tree,
    page: PageRef,
}

fn version_of(found: &Found) -> Option<xsan_types::Version> {
    match found {
        Found::Data { version, .. } => Some(*version),
        Found::Hole | Found::Unfetched => None,
    }
}

impl Pages {
    /// Repeats a search until its pages are in memory. Leaves before `end` are read ahead.
    async fn search<T>(&self, end: u64, search: impl Fn(&Held) -> Result<T, Stop>) -> Result<T, IndexError> {
        let mut held = Held::new();
        loop {
            let stop = match search(&held) {
                Ok(found) => return Ok(found),
                Err(stop) => stop,
            };
            self.fetch(stop, end, &mut held).await?;
        }
    }

    /// The leaves that may say something of a block, newest first, and the first block for which they are others.
    async fn leaves(&self, lba: u64) -> Result<(Vec<Leaf>, u64), IndexError> {
        let (mut leaves, mut until) = (Vec::new(), LBA_MAX);
        let covers = |tree: &&Tree| lba < tree.end;
        for tree in self.roots.root.trees.iter().filter(covers) {
            if lba < tree.first {
                until = until.min(tree.first);
                continue;
            }
            let leaf = self.search(LBA_MAX, |held| self.descend(tree, lba, held)).await?;
            until = until.min(leaf.end).min(tree.end);
            leaves.push(Leaf { tree: *tree, page: leaf.child.page });
        }
        Ok((leaves, until))
    }

    /// The blocks from the first to the last entry of a leaf in `range`, which that leaf covers; at most [`BLOCKS_AT_ONCE`].
    async fn entries(&self, tree: &Tree, range: Range<u64>) -> Result<Option<Range<u64>>, IndexError> {
        let (page, _) = self.search(range.end, |held| self.leaf(tree, range.start, held)).await?;
        let end_of = |row| page.value(LBA, row).saturating_add(page.value(ZEROES, row).max(1));
        let first = (page.last_at_most(range.start).unwrap_or(0)..page.rows()).find(|&row| end_of(row) > range.start);
        let start = first.map(|row| page.value(LBA, row).max(range.start)).filter(|&start| start < range.end);
        Ok(start.map(|start| {
            let limit = range.end.min(start + BLOCKS_AT_ONCE);
            start..page.last_at_most(limit - 1).map_or(limit, end_of).clamp(start + 1, limit)
        }))
    }

    async fn blocks(&self, start: u64, end: u64) -> Result<Vec<Found>, IndexError> {
        let range = BlockRange::between(start, end);
        let mut found = vec![Found::Hole; range.count as usize];
        checkpoint::lookup_trees(self, &[(start, end)], range, &mut found).await?;
        Ok(found)
    }
}
