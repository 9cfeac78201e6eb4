//! Index segments that are lost (docs/design/index.md#lost-pages): which ones are known, finding more,
//! and look-ups around pages that are gone.

use super::entry::{Found, IndexError};
use super::format::{PageKind, PageRef};
use super::lookup::{self, InDelta, Sweep};
use super::pages::{Held, Pages, Roots, Stop, read_root};
use super::{Index, State};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use xsan_types::{BlockRange, ErrorKind};

/// Lost index segments in which the installed checkpoint has pages.
#[derive(Clone, Default)]
pub(super) struct Damage {
    /// By number, each with the value of `reports` at its last report.
    lost: BTreeMap<u64, u64>,
    reports: u64,
    /// The installed checkpoint has saved what it could of the reports up to this one.
    handled: u64,
}

impl Damage {
    pub fn is_empty(&self) -> bool {
        self.lost.is_empty()
    }

    pub fn segments(&self) -> BTreeSet<u64> {
        self.lost.keys().copied().collect()
    }

    /// Whether a segment may have pages that can still be saved.
    pub fn is_pending(&self, number: u64) -> bool {
        self.lost.get(&number).is_some_and(|report| *report > self.handled)
    }

    /// A checkpoint is installed that was built knowing `known`.
    pub fn install(&mut self, known: &Self, roots: &Roots) {
        self.handled = self.handled.max(known.reports);
        self.lost.retain(|number, _| has_pages(roots, *number));
    }
}

fn has_pages(roots: &Roots, number: u64) -> bool {
    roots.segments.get(&number).is_some_and(|segment| segment.live > 0)
}

impl State {
    /// Returns whether the segment holds pages of the installed checkpoint.
    fn report_lost(&mut self, number: u64) -> bool {
        let is_needed = has_pages(&self.roots, number);
        if is_needed {
            self.damage.reports += 1;
            self.damage.lost.insert(number, self.damage.reports);
        }
        is_needed
    }
}

impl Index {
    /// A segment is lost. Returns whether that is new and concerns pages of the index: the next checkpoint rewrites them.
    pub(crate) fn note_lost(&self, number: u64) -> bool {
        let mut state = self.state();
        !state.damage.lost.contains_key(&number) && state.report_lost(number)
    }

    /// Whether the installed checkpoint has pages in segments that are known to be lost.
    pub fn has_lost_pages(&self) -> bool {
        !self.state().damage.is_empty()
    }

    /// Whether pages may exist only in memory until the next checkpoint.
    pub(crate) fn rewrite_is_due(&self) -> bool {
        let damage = &self.state().damage;
        damage.lost.keys().any(|number| damage.is_pending(*number))
    }

    /// Reads from the store the pages whose blocks begin in `range`, with block 0 also the root and the live list, and notes what
    /// is lost. A pass over the whole volume reads each page once. The caller keeps segments from being deleted meanwhile.
    pub(crate) async fn verify(&self, range: BlockRange) -> Result<(), IndexError> {
        let pages = self.pages();
        let (start, end) = (range.start.0, range.end().0);
        if let (0, Some(root)) = (start, pages.roots.at) {
            self.note_read(read_root(&*self.store, root).await, true)?;
            for (page, kind) in pages.roots.root.list_pages() {
                self.note_read(pages.read(&page, kind, 0).await, true)?;
            }
        }
        let trees = pages.roots.root.trees.iter().filter(|tree| start == 0 || (start < tree.end && tree.first < end));
        // Each with its level, and the first block that a look-up would ask it for.
        let mut stack: Vec<(PageRef, u8, u64)> = trees.map(|tree| (tree.page, tree.level, 0)).collect();
        while let Some((at, level, first)) = stack.pop() {
            let cached = pages.cached(&at, &Held::new()).filter(|page| page.level() == level);
            let page = if first >= start || (level > 0 && cached.is_none()) {
                let read = pages.read(&at, PageKind::of_tree(level), level).await;
                self.note_read(read, cached.is_some())?.or(cached)
            } else {
                cached
            };
            let Some(page) = page.filter(|_| level > 0) else { continue };
            let rows = page.last_at_most(start).unwrap_or(0)..page.rows();
            let children =
                rows.map(|row| (page.child(row).page, level - 1, if row == 0 { first } else { page.value(0, row) }));
            stack.extend(children.take_while(|(_, _, first)| *first < end));
        }
        Ok(())
    }

    /// `None`: the page is lost. If it `is_in_memory`, the next checkpoint saves it even if its segment was handled before.
    fn note_read<T>(&self, read: Result<T, IndexError>, is_in_memory: bool) -> Result<Option<T>, IndexError> {
        match read {
            Err(IndexError::Lost { number }) if is_in_memory => drop(self.state().report_lost(number)),
            Err(IndexError::Lost { number }) => drop(self.note_lost(number)),
            Err(IndexError::Page { .. }) => {}
            read => return read.map(Some),
        }
        Ok(None)
    }

    /// As [`Index::lookup`], but returns the blocks whose pages are gone, in order, instead of failing. They are holes in `out`.
    pub(crate) async fn lookup_with_gaps(
        &self,
        range: BlockRange,
        out: &mut Vec<Found>,
    ) -> Result<Vec<Range<u64>>, IndexError> {
        // The summary of a lost leaf lasts only as long as the cache keeps it, so it must not hide the loss.
        if !self.has_lost_pages() {
            match self.lookup(range, out).await {
                Err(error) if error.kind() == ErrorKind::Corrupt => {}
                found => return found.map(|()| Vec::new()),
            }
        }
        loop {
            let mut rest = InDelta::default();
            let pages = self.pages_of(self.ask_deltas(range, out, &mut rest));
            let gaps = fill_with_gaps(&pages, &rest.open, range.start.0, out).await?;
            // The pages of a replaced checkpoint may have been deleted meanwhile.
            if self.is_installed(&pages) {
                lookup::settle_copies(range.start.0, &rest.copies, out);
                return Ok(gaps);
            }
        }
    }
}

async fn fill_with_gaps(
    pages: &Pages,
    open: &[(u64, u64)],
    start: u64,
    out: &mut [Found],
) -> Result<Vec<Range<u64>>, IndexError> {
    let (mut sweep, mut held) = (Sweep::new(pages, open).without_summaries(), Held::new());
    let (mut gone, mut gaps) = (BTreeSet::new(), Vec::<Range<u64>>::new());
    while let Err(stop) = sweep.fill(start, out, &held) {
        let missing = match stop {
            Stop::Missing(missing) => missing,
            Stop::Failed(error) => return Err(error),
        };
        let (PageRef { number, offset, .. }, end) = (missing.child.page, missing.end);
        if !gone.contains(&(number, offset)) {
            // Without read-ahead: a lost neighbour must not fail this page.
            match pages.fetch(Stop::Missing(missing), 0, &mut held).await {
                Ok(()) => continue,
                Err(error) if error.kind() == ErrorKind::Corrupt => drop(gone.insert((number, offset))),
                Err(error) => return Err(error),
            }
        }
        match (sweep.skip(end), gaps.last_mut()) {
            (gap, Some(last)) if last.end == gap.start => last.end = gap.end,
            (gap, _) => gaps.push(gap),
        }
    }
    Ok(gaps)
}
