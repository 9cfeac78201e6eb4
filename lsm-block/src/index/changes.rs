//! What differs between two checkpoints of a volume, without reading what they share.
//!
//! A leaf that did not change is the same page of both. So only inner pages are read where nothing differs. Equal
//! versions of a block are equal bytes (P1).

use super::entry::{Found, IndexError, LBA_MAX};
use super::format::{PageRef, Tree};
use super::pages::{Held, Pages, Roots};
use super::{Index, checkpoint};
use std::sync::Arc;
use xsan_types::BlockRange;

/// Blocks that are looked up at once where something may differ.
const BLOCKS_AT_ONCE: u64 = 4096;

/// A run of blocks that differ, or do not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangedRun {
    /// Length in blocks.
    pub blocks: u64,
    /// Whether they differ.
    pub is_changed: bool,
}

/// Runs of the answer, built in order.
struct Differences {
    runs: Vec<ChangedRun>,
    runs_max: usize,
}

impl Differences {
    fn add(&mut self, blocks: u64, is_changed: bool) {
        match self.runs.last_mut() {
            Some(last) if last.is_changed == is_changed => last.blocks += blocks,
            _ => self.runs.push(ChangedRun { blocks, is_changed }),
        }
    }

    /// One run more than asked for: then the last wanted one is complete.
    fn is_full(&self) -> bool {
        self.runs.len() > self.runs_max
    }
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
        let (now, then) = (Side::of(self), Side::of(before));
        let mut differences = Differences { runs: Vec::new(), runs_max };
        let (mut at, end) = (range.start.0, range.end().0);
        // This needs no page, so it also works if some are lost.
        if at < end && now.roots.root.trees == then.roots.root.trees {
            differences.add(end - at, false);
            at = end;
        }
        while at < end && !differences.is_full() {
            let ((leaves, until), (leaves_before, until_before)) = (now.leaves(at).await?, then.leaves(at).await?);
            let until = until.min(until_before).min(end);
            if leaves == leaves_before {
                differences.add(until - at, false);
                at = until;
                continue;
            }
            let until = until.min(at + BLOCKS_AT_ONCE);
            let (blocks, blocks_before) = (now.blocks(at, until).await?, then.blocks(at, until).await?);
            for (block, block_before) in blocks.iter().zip(&blocks_before) {
                differences.add(1, version_of(block) != version_of(block_before));
            }
            at = until;
        }
        differences.runs.truncate(runs_max);
        Ok(differences.runs)
    }
}

fn version_of(found: &Found) -> Option<xsan_types::Version> {
    match found {
        Found::Data { version, .. } => Some(*version),
        Found::Hole => None,
    }
}

/// One of the two.
struct Side {
    pages: Pages,
    roots: Arc<Roots>,
}

impl Side {
    fn of(index: &Index) -> Self {
        Self { pages: index.pages(), roots: Arc::clone(&index.state().roots) }
    }

    /// The leaves that may say something of a block, newest first, and the first block for which they are others.
    async fn leaves(&self, lba: u64) -> Result<(Vec<PageRef>, u64), IndexError> {
        let (mut leaves, mut until) = (Vec::new(), LBA_MAX);
        let covers = |tree: &&Tree| lba < tree.end;
        for tree in self.roots.root.trees.iter().filter(covers) {
            if lba < tree.first {
                until = until.min(tree.first);
                continue;
            }
            let mut held = Held::new();
            let (leaf, end) = loop {
                match self.pages.leaf_of(tree, lba, &held)? {
                    Ok(found) => break found,
                    Err(missing) => self.pages.fetch(&self.roots, missing, LBA_MAX, &mut held).await?,
                }
            };
            until = until.min(end).min(tree.end);
            leaves.push(leaf);
        }
        Ok((leaves, until))
    }

    async fn blocks(&self, start: u64, end: u64) -> Result<Vec<Found>, IndexError> {
        let range = BlockRange::between(start, end);
        let mut found = vec![Found::Hole; range.count as usize];
        checkpoint::lookup_trees(&self.pages, &self.roots, &[(start, end)], range, &mut found).await?;
        Ok(found)
    }
}
