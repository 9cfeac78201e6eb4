//! Copies the pages of a tree out of lost segments, unchanged (RFC 0036). A page that cannot be read keeps its pointer.

use super::damage::Damage;
use super::entry::IndexError;
use super::format::{Child, InnerRow, LeafRow, Page, PageKind, PageRef, Size, Tree};
use super::pages::{Held, Pages, Roots};
use super::writer::Writer;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use xsan_env::runtime::BoxFuture;
use xsan_env::yield_now;

pub(super) struct Rewriter<'a, 'b> {
    pages: &'a Pages,
    roots: &'a Roots,
    writer: &'a mut Writer<'b>,
    damage: &'a Damage,
    lost: BTreeSet<u64>,
    /// Segments that an earlier checkpoint has handled, and that still fail. One failed read each is enough.
    given_up: BTreeSet<u64>,
    page_bytes_max: usize,
    /// Bytes of replaced pages, by segment.
    freed: &'a mut BTreeMap<u64, u64>,
    /// Of the tree that is being rewritten.
    tree_bytes: u64,
}

impl<'a, 'b> Rewriter<'a, 'b> {
    pub fn new(
        pages: &'a Pages,
        roots: &'a Roots,
        writer: &'a mut Writer<'b>,
        damage: &'a Damage,
        page_bytes_max: usize,
        freed: &'a mut BTreeMap<u64, u64>,
    ) -> Self {
        let (lost, given_up) = (damage.segments(), BTreeSet::new());
        Self { pages, roots, writer, damage, lost, given_up, page_bytes_max, freed, tree_bytes: 0 }
    }

    /// A tree with the same entries.
    pub async fn tree(&mut self, tree: &Tree) -> Result<Tree, IndexError> {
        self.tree_bytes = tree.page_bytes;
        let root = Child { first: tree.first, page: tree.page, blocks: tree.blocks };
        let (mut level, mut top) = (tree.level, self.subtree(root, tree.level).await?);
        while top.len() > 1 {
            level += 1;
            top = self.write_inner(level, &top).await?;
        }
        Ok(Tree { page: top[0].page, level, page_bytes: self.tree_bytes, ..*tree })
    }

    /// The pages that replace one; at least one.
    fn subtree<'c>(&'c mut self, child: Child, level: u8) -> BoxFuture<'c, Result<Vec<Child>, IndexError>>
    where
        'a: 'c,
        'b: 'c,
    {
        Box::pin(async move {
            let mut moves = self.lost.contains(&child.page.number);
            let page = if moves || level > 0 { self.read(&child.page, level).await } else { None };
            let Some(page) = page else { return Ok(vec![child]) };
            yield_now().await;
            if level == 0 {
                let rows: Vec<LeafRow> = (0..page.rows()).map(|row| page.leaf_row(row)).collect();
                self.free(&child.page);
                return Ok(vec![Child { page: self.write(0, &rows).await?, ..child }]);
            }
            let mut children = Vec::with_capacity(page.rows());
            for row in 0..page.rows() {
                let new = self.subtree(page.child(row), level - 1).await?;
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

    /// `None` also while a host is offline: a page that is not in memory loses nothing by staying where it is.
    async fn read(&mut self, at: &PageRef, level: u8) -> Option<Arc<Page>> {
        if self.given_up.contains(&at.number) && self.pages.cached(at, &Held::new()).is_none() {
            return None;
        }
        let page = self.pages.tree_page(&self.roots.segments, at, level).await.ok();
        if page.is_none() && self.lost.contains(&at.number) && !self.damage.is_pending(at.number) {
            self.given_up.insert(at.number);
        }
        page
    }

    /// New pointers may need wider columns, so the rows of one page may fill several.
    async fn write_inner(&mut self, level: u8, children: &[Child]) -> Result<Vec<Child>, IndexError> {
        let rows: Vec<InnerRow> = children.iter().map(Child::row).collect();
        let fit = |count: usize| rows.chunks(count).all(|rows| Size::of(rows).bytes() <= self.page_bytes_max);
        let mut count = rows.len();
        while count > 2 && !fit(count) {
            count = count.div_ceil(2);
        }
        let mut written = Vec::new();
        for (rows, children) in rows.chunks(count).zip(children.chunks(count)) {
            let blocks = children.iter().fold(0, |sum: u64, child| sum.saturating_add(child.blocks));
            written.push(Child { first: children[0].first, page: self.write(level, rows).await?, blocks });
        }
        Ok(written)
    }

    async fn write<const N: usize>(&mut self, level: u8, rows: &[[u64; N]]) -> Result<PageRef, IndexError> {
        let page = self.writer.page(PageKind::of_tree(level), level, rows, false).await?;
        self.tree_bytes = self.tree_bytes.saturating_add(page.footprint());
        Ok(page)
    }

    fn free(&mut self, page: &PageRef) {
        *self.freed.entry(page.number).or_default() += page.footprint();
        self.tree_bytes = self.tree_bytes.saturating_sub(page.footprint());
    }
}
