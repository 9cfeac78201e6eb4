//! Writes pages into index segments and seals those as they fill.

use super::cache::PageKey;
use super::entry::IndexError;
use super::format::{Child, IndexSegment, Location, PAGE_ALIGN, Page, PageKind, PageRef, ZEROES, encode};
use super::pages::Pages;
use crate::store::{Holes, StoreResult};
use std::collections::BTreeMap;
use std::sync::Arc;
use xsan_env::{Buf, BufMut};
use xsan_types::{SegmentName, crc32c};

/// Largest index segment.
pub(super) const SEGMENT_BYTES: u64 = 16 << 20;
/// Memory of an open index segment grows in pieces of this.
const PIECE_BYTES: usize = 256 << 10;

struct Open {
    name: SegmentName,
    full: Vec<Buf>,
    piece: BufMut,
    used: usize,
}

impl Open {
    fn bytes(&self) -> u64 {
        (self.full.len() * PIECE_BYTES + self.used) as u64
    }
}

/// The index segments of one checkpoint.
pub(super) struct Writer<'a> {
    /// Those of the checkpoint that the new one replaces.
    pub pages: &'a Pages,
    /// The largest page of a tree.
    pub page_bytes_max: usize,
    names: &'a mut (dyn FnMut() -> SegmentName + Send),
    open: Option<Open>,
    /// Sealed at this moment; one at a time, while the next one fills.
    sealing: Option<(u64, StoreResult<Holes>)>,
    pub segments: BTreeMap<u64, IndexSegment>,
    /// The leaves that are written belong to a run, so their summaries are cached too.
    pub is_run: bool,
    /// Pages of the installed trees that the new ones no longer have.
    pub replaced: Vec<PageKey>,
}

impl<'a> Writer<'a> {
    pub fn new(pages: &'a Pages, page_bytes_max: usize, names: &'a mut (dyn FnMut() -> SegmentName + Send)) -> Self {
        let (open, sealing, segments, replaced) = Default::default();
        Self { pages, page_bytes_max, names, open, sealing, segments, is_run: false, replaced }
    }

    /// Where the next `length` bytes will lie.
    pub async fn place(&mut self, length: usize) -> Result<Location, IndexError> {
        let length = (length as u64).next_multiple_of(PAGE_ALIGN);
        if self.open.as_ref().is_some_and(|open| open.bytes() + length > SEGMENT_BYTES) {
            self.seal().await?;
        }
        let begin = || Open { name: (self.names)(), full: Vec::new(), piece: BufMut::heap(PIECE_BYTES), used: 0 };
        let open = self.open.get_or_insert_with(begin);
        let offset = (open.bytes() / PAGE_ALIGN) as u32;
        Ok(Location { volume: open.name.volume, number: open.name.number, offset })
    }

    /// Appends bytes at the place that was announced last.
    pub fn append(&mut self, bytes: &[u8]) -> PageRef {
        let open = self.open.as_mut().expect("a place was announced");
        let at = open.bytes();
        let (mut rest, mut padded) = (bytes, bytes.len().next_multiple_of(PAGE_ALIGN as usize));
        while padded > 0 {
            let step = (PIECE_BYTES - open.used).min(padded);
            let data = step.min(rest.len());
            open.piece[open.used..open.used + data].copy_from_slice(&rest[..data]);
            rest = &rest[data..];
            open.used += step;
            padded -= step;
            if open.used == PIECE_BYTES {
                let piece = std::mem::replace(&mut open.piece, BufMut::heap(PIECE_BYTES));
                open.full.push(piece.freeze());
                open.used = 0;
            }
        }
        let (number, end) = (open.name.number, open.bytes());
        self.segments.insert(number, self.announce(end));
        PageRef { number, offset: (at / PAGE_ALIGN) as u32, bytes: bytes.len() as u32, crc: crc32c(bytes) }
    }

    /// Writes a page. It enters the cache: what was just changed is looked up soon; `hot` if it replaces a page held there.
    pub async fn page<const N: usize>(
        &mut self,
        kind: PageKind,
        level: u8,
        rows: &[[u64; N]],
        hot: bool,
    ) -> Result<PageRef, IndexError> {
        let at = self.place(super::format::Size::of(rows).bytes()).await?;
        let bytes = encode(kind, level, at, rows);
        let page = self.append(&bytes);
        assert_eq!((page.number, page.offset), (at.number, at.offset), "a page lies where it says");
        // Pages below that contradict each other, although their checksums hold, would do so here again: no root names them.
        let parsed = Page::parse(&bytes, kind, level, at).map_err(|error| page.error(error))?;
        let key = PageKey { at, crc: page.crc };
        if self.is_run && kind == PageKind::Leaf {
            self.pages.cache.insert_summary(key, &parsed);
        }
        if parsed.is_tree() {
            self.pages.cache.insert(key, Arc::new(parsed), hot);
        }
        Ok(page)
    }

    /// Writes a page of a tree, and returns the pointer to it.
    pub async fn tree_page<const N: usize>(
        &mut self,
        level: u8,
        rows: &[[u64; N]],
        hot: bool,
    ) -> Result<Child, IndexError> {
        let page = self.page(PageKind::of_tree(level), level, rows, hot).await?;
        let blocks = rows.iter().map(|row| if level == 0 { u64::from(row[ZEROES] == 0) } else { row[N - 1] });
        Ok(Child { first: rows[0][0], page, blocks: blocks.fold(0, u64::saturating_add) })
    }

    async fn seal(&mut self) -> Result<(), IndexError> {
        let Some(open) = self.open.take() else { return Ok(()) };
        self.settle().await?;
        let mut body = open.full;
        if open.used > 0 {
            let mut piece = open.piece;
            piece.truncate(open.used);
            body.push(piece.freeze());
        }
        self.sealing = Some((open.name.number, self.pages.store.seal(open.name, body)));
        Ok(())
    }

    /// Waits until everything but the open segment is sealed, so that the root can record all holes but its own.
    pub async fn settle(&mut self) -> Result<(), IndexError> {
        if let Some((number, sealing)) = self.sealing.take() {
            let holes = sealing.await?;
            let segment = self.segments.get_mut(&number).expect("a sealed segment has pages");
            segment.holes = super::mask_of(&holes.0);
        }
        Ok(())
    }

    /// The open segment as it will be when it ends at `end`.
    pub fn announce(&self, end: u64) -> IndexSegment {
        let open = self.open.as_ref().expect("a place was announced");
        IndexSegment { name: open.name, bytes: end, live: end, holes: 0, held: 0 }
    }

    /// Seals the rest.
    pub async fn finish(mut self) -> Result<BTreeMap<u64, IndexSegment>, IndexError> {
        self.seal().await?;
        self.settle().await?;
        Ok(self.segments)
    }
}
