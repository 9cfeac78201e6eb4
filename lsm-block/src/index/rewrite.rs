//! Rewrites parts of a tree without merging: moves its pages out of chosen segments, or drops its lowest addresses.
//!
//! If the segments are lost (docs/design/index.md#lost-pages), a page that cannot be read keeps its pointer.

use super::damage::Damage;
use super::entry::IndexError;
use super::format::{Child, InnerRow, LeafRow, Location, PAGE_ALIGN, Page, PageRef, ROOT_MAGIC, Size, Tree};
use super::overlay::Item;
use super::pages::{Held, Pages};
use super::writer::Writer;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use xsan_env::runtime::BoxFuture;
use xsan_env::yield_now;

/// An index segment is read in pieces of this size.
const READ_BYTES: u64 = 1 << 20;
/// About the bytes of a pointer in an inner page.
const POINTER_BYTES: u64 = 24;

pub(super) struct Rewriter<'a, 'b> {
    pages: &'a Pages,
    writer: &'a mut Writer<'b>,
    damage: &'a Damage,
    victims: BTreeSet<u64>,
    /// The first blocks of all pages in the victims. `None`: every inner page is searched for pointers to them.
    keys: Option<BTreeSet<u64>>,
    /// Segments that an earlier checkpoint has handled, and that still fail. One failed read each is enough.
    unreadable: BTreeSet<u64>,
    /// Bytes of replaced pages, by segment.
    freed: &'a mut BTreeMap<u64, u64>,
    /// Of the tree that is being rewritten.
    tree_bytes: u64,
}

impl<'a, 'b> Rewriter<'a, 'b> {
    pub fn new(writer: &'a mut Writer<'b>, damage: &'a Damage, freed: &'a mut BTreeMap<u64, u64>) -> Self {
        let (victims, keys, unreadable) = Default::default();
        Self { pages: writer.pages, writer, damage, victims, keys, unreadable, freed, tree_bytes: 0 }
    }

    /// Chooses the segments that [`Self::tree`] empties. It reads them if that is less than all inner pages.
    pub async fn choose(&mut self, victims: &BTreeSet<u64>) {
        self.victims.clone_from(victims);
        let roots = &self.pages.roots;
        let bytes: u64 = victims.iter().filter_map(|number| roots.segments.get(number)).map(|one| one.bytes).sum();
        if self.damage.is_empty() && bytes < roots.tree_bytes() / self.writer.page_bytes_max as u64 * POINTER_BYTES {
            self.keys = self.read_keys().await;
        }
    }

    async fn read_keys(&mut self) -> Option<BTreeSet<u64>> {
        let mut keys = BTreeSet::new();
        for number in &self.victims {
            let (segment, mut bytes) = (self.pages.roots.segments.get(number)?, Vec::new());
            for from in (0..segment.bytes).step_by(READ_BYTES as usize) {
                bytes.extend_from_slice(
                    &self.pages.read_unverified(segment, from..segment.bytes.min(from + READ_BYTES)).await?,
                );
            }
            let mut from = 0;
            // A root is the last page of its segment.
            while from < bytes.len() && !bytes[from..].starts_with(&ROOT_MAGIC.to_le_bytes()) {
                let at = Location {
                    volume: segment.name.volume,
                    number: *number,
                    offset: (from as u64 / PAGE_ALIGN) as u32,
                };
                let (page, length) = Page::parse_first(&bytes[from..], at)?;
                keys.extend(page.is_tree().then(|| page.value(0, 0)));
                from += length.next_multiple_of(PAGE_ALIGN as usize);
                yield_now().await;
            }
        }
        Some(keys)
    }

    /// A tree with the same entries.
    pub async fn tree(&mut self, tree: &Tree) -> Result<Tree, IndexError> {
        self.tree_bytes = tree.page_bytes;
        let top = self.subtree(tree.root(), tree.level, u64::MAX).await?;
        Ok(self.join(tree, top).await?.unwrap_or(*tree))
    }

    /// What a run has from block `from` on. So many of its `entries` end before that.
    pub async fn without_prefix(&mut self, run: &Tree, from: u64, entries: u64) -> Result<Option<Tree>, IndexError> {
        self.tree_bytes = run.page_bytes;
        let top = self.suffix(run.root(), run.level, from).await?;
        self.join(&Tree { entries: run.entries.saturating_sub(entries), ..*run }, top).await
    }

    /// `tree` with these pages in place of its root.
    async fn join(&mut self, tree: &Tree, mut top: Vec<Child>) -> Result<Option<Tree>, IndexError> {
        let mut level = tree.level;
        while top.len() > 1 {
            level += 1;
            top = self.write_inner(level, &top).await?;
        }
        Ok(top.first().map(|&Child { first, page, blocks }| Tree {
            page,
            level,
            first,
            blocks,
            page_bytes: self.tree_bytes,
            ..*tree
        }))
    }

    /// The pages that replace one without the blocks before `from`. With `u64::MAX`, no leaf is read.
    fn suffix(&mut self, child: Child, level: u8, from: u64) -> BoxFuture<'_, Result<Vec<Child>, IndexError>> {
        Box::pin(async move {
            if child.first >= from {
                return Ok(vec![child]);
            }
            self.free(&child.page);
            if level == 0 && from == u64::MAX {
                return Ok(Vec::new());
            }
            let page = self.pages.tree_page(&child.page, level).await?;
            if level == 0 {
                let items = (0..page.rows()).map(|row| Item::from_row(&page.row(row))).filter(|item| item.end > from);
                let rows: Vec<LeafRow> = items.map(|item| Item { start: item.start.max(from), ..item }.row()).collect();
                return self.write_rows(0, &rows).await;
            }
            let mut children = Vec::new();
            for row in 0..page.rows() {
                let is_passed = row + 1 < page.rows() && page.value(0, row + 1) <= from;
                children
                    .extend(self.suffix(page.child(row), level - 1, if is_passed { u64::MAX } else { from }).await?);
            }
            self.write_inner(level, &children).await
        })
    }

    /// The pages that replace one that covers the blocks before `end`; at least one.
    fn subtree(&mut self, child: Child, level: u8, end: u64) -> BoxFuture<'_, Result<Vec<Child>, IndexError>> {
        Box::pin(async move {
            let mut moves = self.victims.contains(&child.page.number);
            let has_key = |keys: &BTreeSet<u64>| keys.range(child.first..).next().is_some_and(|key| *key < end);
            let is_searched = level > 0 && self.keys.as_ref().is_none_or(has_key);
            let page = if moves || is_searched { self.read(&child.page, level).await? } else { None };
            let Some(page) = page else { return Ok(vec![child]) };
            yield_now().await;
            if level == 0 {
                let rows: Vec<LeafRow> = (0..page.rows()).map(|row| page.row(row)).collect();
                self.free(&child.page);
                return Ok(vec![Child { page: self.write(0, &rows).await?.page, ..child }]);
            }
            let mut children = Vec::with_capacity(page.rows());
            for row in 0..page.rows() {
                let new = self.subtree(page.child(row), level - 1, page.end_of(row, end)).await?;
                moves |= new != [page.child(row)];
                children.extend(new);
            }
            if !moves {
                return Ok(vec![child]);
            }
            self.free(&child.page);
            self.write_inner(level, &children).await
        })
    }

    /// Beside lost segments, `None` also while a host is offline: a page that is not in memory loses nothing by staying where it is.
    async fn read(&mut self, at: &PageRef, level: u8) -> Result<Option<Arc<Page>>, IndexError> {
        if self.damage.is_empty() {
            return self.pages.tree_page(at, level).await.map(Some);
        }
        if self.unreadable.contains(&at.number) && self.pages.cached(at, &Held::new()).is_none() {
            return Ok(None);
        }
        let page = self.pages.tree_page(at, level).await.ok();
        if page.is_none() && self.victims.contains(&at.number) && !self.damage.is_pending(at.number) {
            self.unreadable.insert(at.number);
        }
        Ok(page)
    }

    async fn write_inner(&mut self, level: u8, children: &[Child]) -> Result<Vec<Child>, IndexError> {
        let rows: Vec<InnerRow> = children.iter().map(Child::row).collect();
        self.write_rows(level, &rows).await
    }

    /// Changed rows may need wider columns, so those of one page may fill several.
    async fn write_rows<const N: usize>(&mut self, level: u8, rows: &[[u64; N]]) -> Result<Vec<Child>, IndexError> {
        let fit = |count: usize| rows.chunks(count).all(|rows| Size::of(rows).bytes() <= self.writer.page_bytes_max);
        let mut count = rows.len().max(1);
        while count > 2 && !fit(count) {
            count = count.div_ceil(2);
        }
        let mut written = Vec::new();
        for rows in rows.chunks(count) {
            written.push(self.write(level, rows).await?);
        }
        Ok(written)
    }

    async fn write<const N: usize>(&mut self, level: u8, rows: &[[u64; N]]) -> Result<Child, IndexError> {
        let child = self.writer.tree_page(level, rows, false).await?;
        self.tree_bytes = self.tree_bytes.saturating_add(child.page.footprint());
        Ok(child)
    }

    fn free(&mut self, page: &PageRef) {
        *self.freed.entry(page.number).or_default() += page.footprint();
        self.tree_bytes = self.tree_bytes.saturating_sub(page.footprint());
        // Snapshots may need the cached pages of a lost segment, and other clones those of a parent.
        if self.damage.is_empty() && self.pages.origins.is_own(page.number) {
            self.writer.replaced.push(self.pages.key(page));
        }
    }
}
