//! Builds the trees of a checkpoint: lays the overlay over a tree by copy-on-write, or writes it as a new run.
//!
//! Copy-on-write goes down only where something changes. What changes on a page is carried along its neighbours: touched
//! pages that lie side by side are packed anew, an untouched one is read only if what came before it is too small to stand
//! alone. So a sparse change rewrites the pages on its path, and a dense one leaves dense pages.

use super::entry::{IndexError, LBA_MAX};
use super::format::{
    Child, INNER_COLUMNS, InnerRow, LBA, LEAF_COLUMNS, LeafRow, NUMBER, Page, PageRef, Size, Tree, ZEROES,
};
use super::overlay::{Item, Overlay};
use super::pages::Pages;
use super::writer::Writer;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use xsan_env::runtime::BoxFuture;
use xsan_env::yield_now;

/// Leaves read at once when side by side ones are touched.
const LEAVES_AHEAD: usize = 32;
/// Items between two chances for other tasks.
const ITEMS_PER_YIELD: u32 = 2048;
/// Merged rows of one leaf that wait for the packer.
const ROWS_MAX: usize = 4096;
/// An entry counts at least this much against a budget.
const ENTRY_BYTES_MIN: u64 = 8;

/// Changes of the live counts.
#[derive(Default)]
pub(super) struct Counts {
    changes: BTreeMap<u64, i64>,
    last: Option<(u64, i64)>,
}

impl Counts {
    fn add(&mut self, number: u64, by: i64) {
        // Neighbours mostly lie in the same segment.
        match &mut self.last {
            Some((last, sum)) if *last == number => *sum += by,
            last => {
                if let Some((before, sum)) = last.replace((number, by)) {
                    *self.changes.entry(before).or_default() += sum;
                }
            }
        }
    }

    /// An entry of a tree refers to the segment.
    pub fn enter(&mut self, number: u64) {
        self.add(number, 1);
    }

    /// An entry of a tree is gone.
    pub fn leave(&mut self, number: u64) {
        self.add(number, -1);
    }

    pub fn finish(mut self) -> BTreeMap<u64, i64> {
        if let Some((number, sum)) = self.last.take() {
            *self.changes.entry(number).or_default() += sum;
        }
        self.changes
    }
}

/// Rows on their way into pages: at most two pages of them.
struct Packer<const N: usize> {
    rows: Vec<[u64; N]>,
    /// The first so many rows fill a page.
    cut: usize,
    /// Of the rows behind the cut.
    size: Size<N>,
    /// A page that these rows replace was in the cache.
    hot: bool,
    page_bytes_max: usize,
    /// While a tree is merged: the pages of this level so far, written or kept, in order.
    out: Vec<Child>,
}

impl<const N: usize> Packer<N> {
    fn new(page_bytes_max: usize) -> Self {
        Self { rows: Vec::new(), cut: 0, size: Size::default(), hot: false, page_bytes_max, out: Vec::new() }
    }

    /// A page filled from a stream leaves space for columns that grow when its entries are overwritten.
    fn fill_bytes(&self) -> usize {
        self.page_bytes_max / 16 * 15
    }

    /// Takes a row; gives back a full page when the rows reach two.
    fn push(&mut self, row: [u64; N]) -> Option<Vec<[u64; N]>> {
        let mut grown = self.size;
        grown.add(&row);
        let mut full = None;
        if grown.bytes() > self.fill_bytes() {
            if self.cut > 0 {
                full = Some(self.rows.drain(..self.cut).collect());
            }
            self.cut = self.rows.len();
            grown = Size::default();
            grown.add(&row);
        }
        self.size = grown;
        self.rows.push(row);
        full
    }

    /// Whether what is waiting is too little for a page of its own.
    fn is_small(&self) -> bool {
        !self.rows.is_empty() && self.cut == 0 && self.size.bytes() < self.page_bytes_max / 4
    }

    /// The rows that are left: no page, one, or two of about equal size.
    fn flush(&mut self) -> Vec<Vec<[u64; N]>> {
        let rows = std::mem::take(&mut self.rows);
        let cut = std::mem::take(&mut self.cut);
        self.size = Size::default();
        if rows.is_empty() {
            return Vec::new();
        }
        if cut == 0 || Size::of(&rows).bytes() <= self.page_bytes_max {
            return vec![rows];
        }
        let middle = rows.len() / 2;
        let fits = |at: usize| {
            let (head, tail) = rows.split_at(at);
            Size::of(head).bytes() <= self.page_bytes_max && Size::of(tail).bytes() <= self.page_bytes_max
        };
        // Each part up to the cut, and behind it, fits by construction.
        let (head, tail) = rows.split_at(if fits(middle) { middle } else { cut });
        vec![head.to_vec(), tail.to_vec()]
    }
}

/// When a merge step ends.
pub(super) struct Budget<'a> {
    /// It has read or written this much.
    pub bytes: u64,
    pub is_hurried: &'a AtomicBool,
}

/// What a merge has done so far.
pub(super) struct Merger<'a, 'b> {
    pub pages: &'a Pages,
    pub writer: &'a mut Writer<'b>,
    pub overlay: Overlay,
    pub counts: Counts,
    /// Bytes of pages that are not part of the new trees, by segment.
    pub freed: BTreeMap<u64, u64>,
    /// Index segments whose pages all move.
    pub victims: BTreeSet<u64>,
    /// `None`: the entire overlay is merged.
    pub budget: Option<Budget<'a>>,
    read_bytes: u64,
    /// By how many entries the run has grown that the overlay is laid over.
    added_entries: i64,
    items: u32,
    written_bytes: u64,
    freed_bytes: u64,
    /// No entry written ends behind this block.
    end: u64,
}

impl<'a, 'b> Merger<'a, 'b> {
    pub fn new(writer: &'a mut Writer<'b>, overlay: Overlay, victims: BTreeSet<u64>) -> Self {
        let (counts, freed) = Default::default();
        Self {
            pages: writer.pages,
            writer,
            overlay,
            counts,
            freed,
            victims,
            items: 0,
            budget: None,
            read_bytes: 0,
            added_entries: 0,
            written_bytes: 0,
            freed_bytes: 0,
            end: 0,
        }
    }

    /// Counts and freed bytes at the end, pages of consumed runs included.
    pub fn finish(mut self) -> (BTreeMap<u64, i64>, BTreeMap<u64, u64>) {
        let overlay = std::mem::take(&mut self.overlay);
        for page in overlay.visited() {
            self.free(&page);
        }
        (self.counts.finish(), self.freed)
    }

    /// The page is no part of the new trees.
    pub fn free(&mut self, page: &PageRef) {
        *self.freed.entry(page.number).or_default() += page.footprint();
        self.freed_bytes += page.footprint();
        // The pages of a clone's parent are shared with its other clones.
        if self.pages.origins.is_own(page.number) {
            self.writer.replaced.push(self.pages.key(page));
        }
    }

    /// Takes an item from the overlay. It is the last one if the budget is spent.
    async fn pass(&mut self, item: &Item) -> Result<(), IndexError> {
        self.overlay.pass(item.end, Some(&mut self.counts)).await?;
        // Zeroed ranges over holes are only read.
        let spent = self.written_bytes.max(self.read_bytes).max(self.overlay.progress().1 * ENTRY_BYTES_MIN);
        if self.budget.as_ref().is_some_and(|budget| spent >= budget.bytes || budget.is_hurried.load(Ordering::Relaxed))
        {
            self.overlay.stop();
        }
        self.items += 1;
        if self.items.is_multiple_of(ITEMS_PER_YIELD) {
            yield_now().await;
        }
        Ok(())
    }

    fn is_victim(&self, page: &PageRef) -> bool {
        self.victims.contains(&page.number)
    }

    async fn write<const N: usize>(&mut self, level: u8, rows: &[[u64; N]], hot: bool) -> Result<Child, IndexError> {
        let child = self.writer.tree_page(level, rows, hot).await?;
        self.written_bytes += child.page.footprint();
        if let (0, Some(last)) = (level, rows.last()) {
            self.end = self.end.max(last[LBA] + last[ZEROES].max(1));
        }
        Ok(child)
    }

    /// Writes the overlay as a tree of its own. With `zeroes` zeroed ranges are kept: they hide what lies below.
    pub async fn write_run(&mut self, zeroes: bool) -> Result<Option<Tree>, IndexError> {
        self.writer.is_run = zeroes;
        let mut leaves = Packer::new(self.writer.page_bytes_max);
        let mut levels: Vec<Packer<INNER_COLUMNS>> = Vec::new();
        let mut entries = 0;
        while let Some(item) = self.overlay.peek(u64::MAX).await? {
            self.pass(&item).await?;
            if item.data {
                self.counts.enter(item.place.number);
            } else if !zeroes && item.is_zeroed() {
                continue;
            }
            entries += 1;
            if let Some(full) = leaves.push(item.row()) {
                let leaf = self.write(0, &full, false).await?;
                self.push_up(&mut levels, 0, leaf).await?;
            }
        }
        for rows in leaves.flush() {
            let leaf = self.write(0, &rows, false).await?;
            self.push_up(&mut levels, 0, leaf).await?;
        }
        self.writer.is_run = false;
        let root = self.finish_levels(levels).await?;
        Ok(self.tree(root, entries, 0))
    }

    /// Enters a page into the level above its own.
    async fn push_up(
        &mut self,
        levels: &mut Vec<Packer<INNER_COLUMNS>>,
        mut level: usize,
        mut child: Child,
    ) -> Result<(), IndexError> {
        loop {
            if levels.len() == level {
                levels.push(Packer::new(self.writer.page_bytes_max));
            }
            let Some(full) = levels[level].push(child.row()) else { return Ok(()) };
            child = self.write(level as u8 + 1, &full, false).await?;
            level += 1;
        }
    }

    async fn finish_levels(
        &mut self,
        mut levels: Vec<Packer<INNER_COLUMNS>>,
    ) -> Result<Option<(Child, u8)>, IndexError> {
        let mut level = 0;
        while level < levels.len() {
            let top = level + 1 == levels.len();
            let pages = levels[level].flush();
            if top && pages.len() == 1 && pages[0].len() == 1 {
                return Ok(Some((Child::from_row(pages[0][0]), level as u8)));
            }
            for rows in pages {
                let child = self.write(level as u8 + 1, &rows, false).await?;
                self.push_up(&mut levels, level + 1, child).await?;
            }
            level += 1;
        }
        Ok(None)
    }

    fn tree(&self, root: Option<(Child, u8)>, entries: u64, page_bytes_before: u64) -> Option<Tree> {
        root.map(|(child, level)| Tree {
            page: child.page,
            level,
            first: child.first,
            end: self.end,
            entries,
            blocks: child.blocks,
            page_bytes: (page_bytes_before + self.written_bytes).saturating_sub(self.freed_bytes),
        })
    }

    /// Lays the overlay over `base`: the result has no zeroed ranges.
    pub async fn merge_base(&mut self, base: &Tree) -> Result<Option<Tree>, IndexError> {
        if base.blocks == 0 && base.first == LBA_MAX - 1 {
            let tree = self.write_run(false).await?;
            self.free(&base.page);
            return Ok(tree);
        }
        self.merge_tree(base).await
    }

    /// Lays the overlay over a run. Zeroed ranges are kept.
    pub async fn merge_run(&mut self, run: &Tree) -> Result<Option<Tree>, IndexError> {
        self.writer.is_run = true;
        let merged = self.merge_tree(run).await?;
        self.writer.is_run = false;
        Ok(merged.map(|tree| Tree { entries: run.entries.saturating_add_signed(self.added_entries), ..tree }))
    }

    /// A base without data, for runs whose base was zeroed entirely. The oldest of them cannot take its place, because of its
    /// zeroed ranges. A page needs a row, so this one zeroes the last possible block.
    pub async fn write_empty_base(&mut self) -> Result<Tree, IndexError> {
        let Child { first, page, blocks } = self.write(0, &[[LBA_MAX - 1, 1, 0, 0, 0, 0, 0]], false).await?;
        Ok(Tree { page, level: 0, first, end: LBA_MAX, entries: 0, blocks, page_bytes: page.footprint() })
    }

    async fn merge_tree(&mut self, base: &Tree) -> Result<Option<Tree>, IndexError> {
        let (mut children, mut level) = if base.level == 0 {
            let mut packer = Packer::new(self.writer.page_bytes_max);
            let page = self.pages.tree_page(&base.page, 0).await?;
            let mut rows = Vec::new();
            if !self.merge_leaf(&page, u64::MAX, &mut rows, &mut packer).await? && !self.is_victim(&base.page) {
                return Ok(Some(*base));
            }
            packer.hot = self.is_hot(&base.page);
            self.pack(0, &rows, &mut packer).await?;
            self.flush(0, &mut packer).await?;
            (packer.out, 0)
        } else {
            let (children, changed) = self.merge_inner(base.root(), base.level, u64::MAX).await?;
            if !changed && !self.is_victim(&base.page) {
                return Ok(Some(*base));
            }
            (children, base.level - 1)
        };
        self.free(&base.page);
        while children.len() > 1 {
            level += 1;
            let mut packer = Packer::new(self.writer.page_bytes_max);
            packer.hot = self.is_hot(&base.page);
            self.pack(level, &rows_of(&children), &mut packer).await?;
            self.flush(level, &mut packer).await?;
            children = packer.out;
        }
        let root = children.pop().map(|child| (child, level));
        let entries = root.map_or(0, |(child, _)| child.blocks);
        self.end = self.end.max(base.end);
        Ok(self.tree(root, entries, base.page_bytes))
    }

    fn is_hot(&self, page: &PageRef) -> bool {
        self.pages.cache.contains(&self.pages.key(page))
    }

    /// The new children of an inner page that covers everything before `end`, and whether they differ from the old ones.
    fn merge_inner(
        &mut self,
        node: Child,
        level: u8,
        end: u64,
    ) -> BoxFuture<'_, Result<(Vec<Child>, bool), IndexError>> {
        Box::pin(async move {
            let page = self.pages.tree_page(&node.page, level).await?;
            match level {
                1 => self.merge_above_leaves(&page, end).await,
                _ => self.merge_above_inner(&page, level, end).await,
            }
        })
    }

    async fn merge_above_leaves(&mut self, page: &Arc<Page>, end: u64) -> Result<(Vec<Child>, bool), IndexError> {
        let mut packer = Packer::new(self.writer.page_bytes_max);
        let mut rows = Vec::new();
        let mut any = false;
        let mut ahead = ReadAhead::default();
        for row in 0..page.rows() {
            let (child, child_end) = (page.child(row), page.end_of(row, end));
            let moves = self.is_victim(&child.page);
            let touched = moves || self.overlay.peek(child_end).await?.is_some();
            if !touched && !packer.is_small() {
                self.flush(0, &mut packer).await?;
                packer.out.push(child);
                continue;
            }
            let leaf = ahead.leaf(self.pages, page, row).await?;
            self.read_bytes += child.page.footprint();
            rows.clear();
            let changed = self.merge_leaf(&leaf, child_end, &mut rows, &mut packer).await?;
            if !changed && !moves && !packer.is_small() {
                // Looked at in vain: nothing of it was touched.
                self.flush(0, &mut packer).await?;
                packer.out.push(child);
                continue;
            }
            any = true;
            packer.hot |= self.is_hot(&child.page);
            self.free(&child.page);
            self.pack(0, &rows, &mut packer).await?;
        }
        self.flush(0, &mut packer).await?;
        Ok((packer.out, any))
    }

    async fn merge_above_inner(
        &mut self,
        page: &Arc<Page>,
        level: u8,
        end: u64,
    ) -> Result<(Vec<Child>, bool), IndexError> {
        let mut packer = Packer::new(self.writer.page_bytes_max);
        let mut any = false;
        for row in 0..page.rows() {
            let (child, child_end) = (page.child(row), page.end_of(row, end));
            // Any page below may lie in a segment that is cleared.
            let touched = !self.victims.is_empty() || self.overlay.peek(child_end).await?.is_some();
            if !touched && !packer.is_small() {
                self.flush(level - 1, &mut packer).await?;
                packer.out.push(child);
                continue;
            }
            let (children, changed) = self.merge_inner(child, level - 1, child_end).await?;
            if !changed && !self.is_victim(&child.page) && !packer.is_small() {
                self.flush(level - 1, &mut packer).await?;
                packer.out.push(child);
                continue;
            }
            any = true;
            packer.hot |= self.is_hot(&child.page);
            self.free(&child.page);
            self.pack(level - 1, &rows_of(&children), &mut packer).await?;
        }
        self.flush(level - 1, &mut packer).await?;
        Ok((packer.out, any))
    }

    /// The rows of a leaf under the overlay before `end`; whether they differ. Rows that would be too many for memory (a
    /// great many new blocks in the range of one leaf) go on into the packer.
    async fn merge_leaf(
        &mut self,
        page: &Arc<Page>,
        end: u64,
        rows: &mut Vec<LeafRow>,
        packer: &mut Packer<LEAF_COLUMNS>,
    ) -> Result<bool, IndexError> {
        if self.writer.is_run || (0..page.rows()).any(|row| page.value(ZEROES, row) > 0) {
            return self.merge_leaf_with_ranges(page, end, rows, packer).await;
        }
        let mut next = 0;
        let mut changed = false;
        while let Some(item) = self.overlay.peek(end).await? {
            self.pass(&item).await?;
            while next < page.rows() && page.value(LBA, next) < item.start {
                rows.push(page.row(next));
                next += 1;
            }
            let (mut same, mut stale) = (false, false);
            while next < page.rows() && page.value(LBA, next) < item.end {
                let row: LeafRow = page.row(next);
                if page.version(next) > item.version {
                    // Cannot be (the overlay is newer than the base), but the newest version wins wherever it is found.
                    rows.push(row);
                    stale = item.data;
                } else if row[ZEROES] == 0 {
                    self.counts.leave(row[NUMBER]);
                    same = row == item.row();
                    changed |= !same;
                }
                next += 1;
            }
            if item.data && !stale {
                changed |= !same;
                rows.push(item.row());
                self.counts.enter(item.place.number);
            }
            if rows.len() >= ROWS_MAX {
                changed = true;
                self.pack(0, rows, packer).await?;
                rows.clear();
            }
        }
        rows.extend((next..page.rows()).map(|row| page.row::<LEAF_COLUMNS>(row)));
        Ok(changed)
    }

    /// The same for a leaf whose zeroed or unfetched ranges the overlay may split.
    async fn merge_leaf_with_ranges(
        &mut self,
        page: &Arc<Page>,
        end: u64,
        rows: &mut Vec<LeafRow>,
        packer: &mut Packer<LEAF_COLUMNS>,
    ) -> Result<bool, IndexError> {
        let mut older: VecDeque<Item> = (0..page.rows()).map(|row| Item::from_row(&page.row(row))).collect();
        let mut changed = false;
        while let Some(item) = self.overlay.peek(end).await? {
            self.pass(&item).await?;
            while let Some(old) = older.front().copied().filter(|old| old.start < item.end) {
                older.pop_front();
                let (has_head, has_tail) = (old.start < item.start, old.end > item.end);
                if has_head {
                    rows.push(Item { end: old.end.min(item.start), ..old }.row());
                } else if old.data {
                    self.counts.leave(old.place.number);
                }
                if has_tail {
                    older.push_front(Item { start: item.end, ..old });
                }
                self.added_entries += i64::from(has_head) + i64::from(has_tail) - 1;
            }
            if item.data {
                self.counts.enter(item.place.number);
            }
            if item.data || self.writer.is_run {
                rows.push(item.row());
            }
            (changed, self.added_entries) = (true, self.added_entries + 1);
            if rows.len() >= ROWS_MAX {
                self.pack(0, rows, packer).await?;
                rows.clear();
            }
        }
        rows.extend(older.iter().map(Item::row));
        Ok(changed)
    }

    async fn pack<const N: usize>(
        &mut self,
        level: u8,
        rows: &[[u64; N]],
        packer: &mut Packer<N>,
    ) -> Result<(), IndexError> {
        for row in rows {
            if let Some(full) = packer.push(*row) {
                packer.out.push(self.write(level, &full, packer.hot).await?);
            }
        }
        Ok(())
    }

    async fn flush<const N: usize>(&mut self, level: u8, packer: &mut Packer<N>) -> Result<(), IndexError> {
        for rows in packer.flush() {
            packer.out.push(self.write(level, &rows, packer.hot).await?);
        }
        packer.hot = false;
        Ok(())
    }
}

fn rows_of(children: &[Child]) -> Vec<InnerRow> {
    children.iter().map(Child::row).collect()
}

/// Reads the leaves of one inner page; several at once while every next one is wanted.
#[derive(Default)]
struct ReadAhead {
    next: usize,
    streak: usize,
    leaves: VecDeque<Arc<Page>>,
}

impl ReadAhead {
    async fn leaf(&mut self, pages: &Pages, parent: &Page, row: usize) -> Result<Arc<Page>, IndexError> {
        if row != self.next {
            self.leaves.clear();
            self.streak = 0;
        }
        self.next = row + 1;
        self.streak += 1;
        if self.leaves.is_empty() {
            let count = if self.streak > 2 { LEAVES_AHEAD.min(2 * self.streak) } else { 1 };
            let rows = row..parent.rows().min(row + count);
            let children: Vec<PageRef> = rows.map(|row| parent.child(row).page).collect();
            self.leaves.extend(pages.tree_pages(&children, 0).await?);
        }
        Ok(self.leaves.pop_front().expect("the wanted leaf was read"))
    }
}
