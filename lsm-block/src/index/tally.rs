//! Counts the visible entries of each segment, for a [scan](super::scan).
//!
//! It proceeds in windows of addresses. In each, it reads the trees from the newest on, and a bitmap tells what they hide. The cost
//! of an entry therefore does not depend on the number of trees.

use super::entry::{IndexError, LBA_MAX};
use super::format::{LBA, NUMBER, POSITION, Page, ZEROES};
use super::hash::FixedState;
use super::overlay::TreeCursor;
use super::pages::Pages;
use hashbrown::HashMap;
use std::ops::Range;
use std::sync::Arc;
use xsan_env::yield_now;

const WINDOW_BLOCKS: u64 = 4096;
/// So many zeroed blocks take as long as an entry.
const ZEROES_PER_ENTRY: u64 = 16;
/// Entries between two chances for other tasks.
const ENTRIES_PER_YIELD: u64 = 4096;

/// By the number of a segment: the count, and for some a bitmap of the positions.
pub(super) struct Tally(HashMap<u64, (u32, Vec<u64>), FixedState>);

/// The rows of one tree.
struct Rows {
    cursor: TreeCursor,
    leaf: Option<Arc<Page>>,
    row: usize,
}

/// Some addresses, and which of them newer trees have.
struct Window {
    blocks: Range<u64>,
    hidden: [u64; WINDOW_BLOCKS as usize / 64],
}

impl Rows {
    /// The blocks of the next row from `start` on, and whether they are zeroed.
    async fn seek(&mut self, start: u64) -> Result<Option<(Range<u64>, bool)>, IndexError> {
        while let Some(leaf) = &self.leaf {
            while self.row < leaf.rows() {
                let (lba, zeroes) = (leaf.value(LBA, self.row), leaf.value(ZEROES, self.row));
                if lba + zeroes.max(1) > start {
                    return Ok(Some((lba.max(start)..lba + zeroes.max(1), zeroes > 0)));
                }
                self.row += 1;
            }
            (self.leaf, self.row) = (self.cursor.next_leaf().await?, 0);
        }
        Ok(None)
    }
}

impl Window {
    /// Returns whether the block was visible.
    fn hide(&mut self, lba: u64) -> bool {
        let at = lba - self.blocks.start;
        let (word, bit) = (&mut self.hidden[at as usize / 64], 1 << (at % 64));
        std::mem::replace(word, *word | bit) & bit == 0
    }
}

impl Tally {
    pub fn of(segments: impl Iterator<Item = u64>) -> Self {
        Self(segments.map(|number| (number, (0, Vec::new()))).collect())
    }

    /// Keeps a bitmap for this segment.
    pub fn map_positions(&mut self, number: u64, positions: u64) {
        self.0.insert(number, (0, vec![0; positions.div_ceil(64) as usize]));
    }

    pub fn count(&self, number: u64) -> Option<u32> {
        self.0.get(&number).map(|(count, _)| *count)
    }

    pub fn into_maps(self) -> impl Iterator<Item = (u64, Vec<u64>)> {
        self.0.into_iter().map(|(number, (_, words))| (number, words)).filter(|(_, words)| !words.is_empty())
    }

    /// Adds about so many `entries` from a block on, and returns the block where the next slice begins.
    pub async fn add_slice(&mut self, pages: &Pages, mut from: u64, entries: u64) -> Result<u64, IndexError> {
        let mut trees = Vec::new();
        for tree in pages.roots.root.trees.iter().filter(|tree| from < tree.end) {
            let mut cursor = TreeCursor::new(pages, tree, from);
            trees.push(Rows { leaf: cursor.next_leaf().await?, cursor, row: 0 });
        }
        let mut passed = 0;
        while passed < entries {
            // The first piece that the trees show.
            let mut first = (LBA_MAX..LBA_MAX, false);
            for tree in &mut trees {
                if let Some((blocks, is_zeroed)) = tree.seek(from).await?.filter(|next| next.0.start < first.0.start) {
                    first = (blocks.start..blocks.end.min(first.0.start), is_zeroed);
                }
            }
            let (Range { start, end }, is_zeroed) = first;
            // The next slice does not read what a long zeroed range hides.
            if start == LBA_MAX || is_zeroed && end - start >= entries {
                return Ok(end);
            }
            from = start + WINDOW_BLOCKS.min(entries);
            let (mut window, before) = (Window { blocks: start..from, hidden: [0; _] }, passed);
            for tree in &mut trees {
                passed += self.add_window(tree, &mut window).await?;
            }
            if before / ENTRIES_PER_YIELD < passed / ENTRIES_PER_YIELD {
                yield_now().await;
            }
        }
        Ok(from)
    }

    /// Adds the visible entries of a tree, which begin in the window or later. Returns its work, in entries.
    async fn add_window(&mut self, tree: &mut Rows, window: &mut Window) -> Result<u64, IndexError> {
        let (Range { start, end }, mut read) = (window.blocks.clone(), 0);
        while let Some(leaf) = &tree.leaf {
            while tree.row < leaf.rows() {
                let (lba, zeroes) = (leaf.value(LBA, tree.row), leaf.value(ZEROES, tree.row));
                if lba >= end {
                    return Ok(read);
                }
                read += 1;
                if zeroes > 0 {
                    let zeroed = lba.max(start)..end.min(lba + zeroes);
                    read += zeroed.map(|lba| window.hide(lba)).map(u64::from).sum::<u64>() / ZEROES_PER_ENTRY;
                } else if lba >= start && window.hide(lba) {
                    self.add(leaf.value(NUMBER, tree.row), leaf.value(POSITION, tree.row));
                }
                if lba + zeroes > end {
                    return Ok(read);
                }
                tree.row += 1;
            }
            (tree.leaf, tree.row) = (tree.cursor.next_leaf().await?, 0);
        }
        Ok(read)
    }

    fn add(&mut self, number: u64, position: u64) {
        if let Some((count, words)) = self.0.get_mut(&number) {
            *count = count.saturating_add(1);
            if let Some(word) = words.get_mut(position as usize / 64) {
                *word |= 1 << (position % 64);
            }
        }
    }
}
