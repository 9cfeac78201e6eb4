//! Pages by pointer: from the cache, else from the store; and the search inside one tree.

use super::cache::{Loan, PageCache, PageKey};
use super::entry::{IndexError, PageError};
use super::format::{Child, IndexSegment, LBA, Location, PAGE_ALIGN, Page, PageKind, PageRef, Root, Tree, ZEROES};
use super::origins::Origins;
use super::packed::Packed;
use crate::store::{Check, SegmentRead, SegmentStore, StoreError};
use futures::future::try_join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use xsan_env::Buf;
use xsan_types::{CheckpointRef, Crc32c, Version, crc32c};

/// Leaves read at once when a range needs several.
const READ_AHEAD: usize = 16;

/// A registered root in memory: its trees, and the segments their pages lie in.
#[derive(Default)]
pub(super) struct Roots {
    pub at: Option<CheckpointRef>,
    pub root: Root,
    pub segments: BTreeMap<u64, IndexSegment>,
    /// The most that zeroed ranges in its runs cover. A root does not say how long they are: only who made them knows.
    pub zeroed_blocks: u64,
    /// For each tree, whether steps move it into the next older one until it is gone. A root does not record that.
    pub draining: Vec<bool>,
}

impl Roots {
    pub fn new(at: Option<CheckpointRef>, root: Root) -> Self {
        let segments = root.segments.iter().map(|one| (one.name.number, *one)).collect();
        let has_zeroes = root.trees.iter().rev().skip(1).any(|run| run.entries > run.blocks);
        let draining = vec![false; root.trees.len()];
        Self { at, root, segments, draining, zeroed_blocks: if has_zeroes { u64::MAX } else { 0 } }
    }

    pub fn tree_bytes(&self) -> u64 {
        self.root.trees.iter().map(|tree| tree.page_bytes).sum()
    }

    pub fn live_list_bytes(&self) -> u64 {
        self.root.list_pages().map(|(page, _)| page.footprint()).sum()
    }

    pub fn is_draining(&self) -> bool {
        self.draining.contains(&true)
    }

    pub fn horizon(&self) -> Version {
        self.root.horizon
    }
}

/// Where a search has arrived in a tree.
pub(super) struct Descent {
    pub child: Child,
    /// The first block behind what it covers.
    pub end: u64,
    level: u8,
    /// The page that has the pointer, and its row.
    siblings: Option<(Arc<Page>, usize)>,
}

/// Why a search without I/O has no answer.
pub(super) enum Stop {
    /// This page is not in memory. The search can go on after [`Pages::fetch`].
    Missing(Descent),
    Failed(IndexError),
}

/// A leaf if it is needed, and the first block behind what it covers.
type MaybeLeaf = (Option<Arc<Page>>, u64);

/// Reads the pages of one checkpoint.
#[derive(Clone)]
pub(super) struct Pages {
    pub origins: Origins,
    pub store: Arc<dyn SegmentStore>,
    pub cache: Arc<PageCache>,
    pub roots: Arc<Roots>,
    /// Set for a snapshot.
    pub loan: Option<Arc<Loan>>,
}

/// Pages a reader holds on to, so that it gets on even when the cache drops them at once.
pub(super) type Held = Vec<(PageKey, Arc<Page>)>;

impl PageKind {
    /// Of a page of a tree.
    pub(super) fn of_tree(level: u8) -> Self {
        if level == 0 { Self::Leaf } else { Self::Inner }
    }
}

async fn read_stored(store: &dyn SegmentStore, read: SegmentRead) -> Result<Buf, IndexError> {
    let number = read.segment.number;
    store.read(read).await.map_err(|error| match error {
        StoreError::NotFound | StoreError::Corrupt { .. } => IndexError::Lost { number },
        error => error.into(),
    })
}

/// The bytes of a root, verified.
pub(super) async fn read_root(store: &dyn SegmentStore, root: CheckpointRef) -> Result<Buf, IndexError> {
    let read =
        SegmentRead::metadata(root.segment, root.segment_bytes, root.root_offset, root.root_bytes, root.root_crc);
    read_stored(store, read).await
}

impl Pages {
    fn location(&self, page: &PageRef) -> Location {
        Location { volume: self.origins.owner(page.number), number: page.number, offset: page.offset }
    }

    pub fn key(&self, page: &PageRef) -> PageKey {
        PageKey { at: self.location(page), crc: page.crc }
    }

    /// A page from memory.
    pub fn cached(&self, page: &PageRef, held: &Held) -> Option<Arc<Page>> {
        let wanted = self.key(page);
        self.cache
            .get(&wanted)
            .or_else(|| held.iter().find(|(key, _)| *key == wanted).map(|(_, page)| Arc::clone(page)))
    }

    /// A page from the store, verified.
    pub async fn read(&self, page: &PageRef, kind: PageKind, level: u8) -> Result<Arc<Page>, IndexError> {
        let segment = self.roots.segments.get(&page.number).ok_or(IndexError::Unlisted { number: page.number })?;
        let offset = u64::from(page.offset) * PAGE_ALIGN;
        if offset.checked_add(page.bytes.into()).is_none_or(|end| end > segment.bytes) {
            return Err(page.error(PageError::Length));
        }
        let read = SegmentRead::metadata(segment.name, segment.bytes, offset, page.bytes, page.crc);
        let bytes = read_stored(&*self.store, read).await?;
        let page = Page::parse(&bytes, kind, level, self.location(page)).map_err(|error| page.error(error))?;
        Ok(Arc::new(page))
    }

    /// A page of a tree, by way of the cache; what is read does not enter it.
    pub async fn tree_page(&self, page: &PageRef, level: u8) -> Result<Arc<Page>, IndexError> {
        if let Some(found) = self.cached(page, &Vec::new()) {
            return checked(found, page, level);
        }
        self.read(page, PageKind::of_tree(level), level).await
    }

    /// As [`Pages::tree_page`] for several pages. Those that are stored side by side take one read.
    pub async fn tree_pages(&self, pages: &[PageRef], level: u8) -> Result<Vec<Arc<Page>>, IndexError> {
        let is_next = |a: &PageRef, b: &PageRef| a.number == b.number && a.offset.checked_add(1) == Some(b.offset);
        let read = |span| self.span(span, level);
        let reads: Vec<_> = pages.chunk_by(is_next).map(read).collect();
        Ok(try_join_all(reads).await?.concat())
    }

    async fn span(&self, span: &[PageRef], level: u8) -> Result<Vec<Arc<Page>>, IndexError> {
        let absent = span.iter().filter(|page| !self.cache.contains(&self.key(page))).count();
        let offset = u64::from(span[0].offset) * PAGE_ALIGN;
        if let Some(segment) = self.roots.segments.get(&span[0].number).filter(|_| absent > 1)
            && let Some(bytes) = self.read_unverified(segment, offset..offset + span.len() as u64 * PAGE_ALIGN).await
        {
            let parse = |(at, page): (usize, &PageRef)| {
                let bytes = bytes
                    .get(at * PAGE_ALIGN as usize..)?
                    .get(..page.bytes as usize)
                    .filter(|bytes| crc32c(bytes) == page.crc)?;
                Page::parse(bytes, PageKind::of_tree(level), level, self.location(page)).ok().map(Arc::new)
            };
            if let Some(pages) = span.iter().enumerate().map(parse).collect() {
                return Ok(pages);
            }
        }
        // These reads repair what is damaged.
        let reads: Vec<_> = span.iter().map(|page| self.tree_page(page, level)).collect();
        try_join_all(reads).await
    }

    /// The caller verifies the bytes, and has another way if they are missing or wrong.
    pub async fn read_unverified(&self, segment: &IndexSegment, bytes: std::ops::Range<u64>) -> Option<Buf> {
        let length = u32::try_from(bytes.end - bytes.start).ok().filter(|_| bytes.end <= segment.bytes)?;
        let read = SegmentRead::metadata(segment.name, segment.bytes, bytes.start, length, Crc32c(0));
        self.store.read(SegmentRead { check: Check::Unverified, ..read }).await.ok()
    }

    /// Reads the page at which a search has stopped, and the leaves behind it that lie before `end`. A failure is passed on.
    pub async fn fetch(&self, stop: Stop, end: u64, held: &mut Held) -> Result<(), IndexError> {
        let missing = match stop {
            Stop::Missing(missing) => missing,
            Stop::Failed(error) => return Err(error),
        };
        let mut wanted = vec![missing.child];
        if let (0, Some((parent, row))) = (missing.level, &missing.siblings) {
            let behind = (row + 1..parent.rows()).map(|row| parent.child(row)).take_while(|child| child.first < end);
            let absent = behind.filter(|child| !self.cache.contains(&self.key(&child.page)));
            wanted.extend(absent.take(READ_AHEAD - 1));
        }
        let kind = PageKind::of_tree(missing.level);
        let reads = wanted.iter().map(|child| self.read(&child.page, kind, missing.level));
        let pages = try_join_all(reads).await?;
        if held.len() > 4 * READ_AHEAD {
            held.clear();
        }
        for (child, page) in wanted.iter().zip(pages) {
            let key = self.key(&child.page);
            self.cache.insert(key, Arc::clone(&page), false);
            self.loan.iter().for_each(|loan| loan.add(key));
            held.push((key, page));
        }
        Ok(())
    }

    /// The leaf of `tree` that would hold `lba`, and the first block behind what it covers.
    pub fn leaf(&self, tree: &Tree, lba: u64, held: &Held) -> Result<(Arc<Page>, u64), Stop> {
        self.page_at(self.descend(tree, lba, held)?, held)
    }

    fn page_at(&self, at: Descent, held: &Held) -> Result<(Arc<Page>, u64), Stop> {
        let Some(page) = self.cached(&at.child.page, held) else { return Err(Stop::Missing(at)) };
        Ok((checked(page, &at.child.page, at.level).map_err(Stop::Failed)?, at.end))
    }

    /// As [`Pages::leaf`] for the first of `blocks`, in a run. Most blocks are in no run, so the leaf is not needed, and not
    /// returned, if its summary has none of them.
    pub fn leaf_of_run(&self, run: &Tree, blocks: std::ops::Range<u64>, held: &Held) -> Result<MaybeLeaf, Stop> {
        let at = self.descend(run, blocks.start, held)?;
        let key = self.key(&at.child.page);
        let summary = self.cache.summary(&key);
        if summary.as_ref().is_some_and(|summary| first_row(summary, blocks.start, blocks.end).is_none()) {
            return Ok((None, at.end));
        }
        let (leaf, end) = self.page_at(at, held)?;
        if summary.is_none() {
            self.cache.insert_summary(key, &leaf);
        }
        Ok((Some(leaf), end))
    }

    /// As [`Pages::leaf`], without the leaf itself.
    pub fn descend(&self, tree: &Tree, lba: u64, held: &Held) -> Result<Descent, Stop> {
        let mut at = Descent { child: tree.root(), end: u64::MAX, level: tree.level, siblings: None };
        for level in (0..tree.level).rev() {
            let (page, end) = self.page_at(at, held)?;
            let row = page.last_at_most(lba).unwrap_or(0);
            at = Descent { child: page.child(row), end: page.end_of(row, end), level, siblings: Some((page, row)) };
        }
        Ok(at)
    }
}

/// The first row of a leaf, or of its summary, that covers a block of `start..end`.
pub(super) fn first_row(leaf: &Packed, start: u64, end: u64) -> Option<usize> {
    let covers_start = |row| leaf.value(LBA, row) + leaf.value(ZEROES, row).max(1) > start;
    let row = leaf.last_at_most(start).map_or(0, |row| if covers_start(row) { row } else { row + 1 });
    (row < leaf.rows() && leaf.value(LBA, row) < end).then_some(row)
}

/// A page from the cache was verified for its place, but a damaged pointer may expect another level there.
fn checked(found: Arc<Page>, page: &PageRef, level: u8) -> Result<Arc<Page>, IndexError> {
    if found.level() == level && found.is_tree() {
        return Ok(found);
    }
    Err(page.error(PageError::Misplaced))
}
