//! Where any range of a backup lies: one part of each run, cached, and merged.

use super::cache::{self, Cache};
use crate::error::Error;
use crate::format::Fault;
use crate::format::name;
use crate::format::record::Run;
use crate::index::lookup::Lookup;
use crate::index::merge::Merge;
use crate::index::{Extent, LBA_END, Place, Senders};
use crate::repository::{Repository, SMALL_AT_ONCE};
use crate::view;
use futures::{StreamExt, TryStreamExt, stream};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

/// A full part of each of ten runs.
const CACHE_MEBIBYTES: u64 = 44;

pub struct Extents {
    repository: Repository,
    /// Newest first, each with the numbers of its senders.
    runs: Vec<(Run, Arc<[u32]>)>,
    /// By the numbers of the run and the part.
    parts: Cache<(usize, usize), Lookup>,
}

/// A part, or its name and what is wrong with it.
type Part = Result<Arc<Lookup>, (String, Fault)>;

/// A range in which no run has more than one part.
pub struct Window {
    range: Range<u64>,
    /// Newest first.
    parts: Vec<Part>,
}

impl Extents {
    pub fn new(repository: &Repository, runs: Vec<Run>, senders: &mut Senders) -> Self {
        let numbered = |run: Run| {
            let numbers = run.needs.iter().map(|need| senders.number(need.sender)).collect();
            (run, numbers)
        };
        let runs = runs.into_iter().map(numbered).collect();
        Self { repository: repository.clone(), runs, parts: cache::new(CACHE_MEBIBYTES, 64, Lookup::bytes) }
    }

    /// The first window of `range`, which must not be empty.
    pub async fn window(&self, mut range: Range<u64>) -> Result<Window, Error> {
        let mut parts = Vec::new();
        for (number, (run, _)) in self.runs.iter().enumerate() {
            let next = run.parts.partition_point(|part| part.first <= range.start);
            range.end = range.end.min(start_of(run, next));
            parts.extend(next.checked_sub(1).map(|part| self.part(number, part)));
        }
        Ok(Window { range, parts: stream::iter(parts).buffered(SMALL_AT_ONCE).try_collect().await? })
    }

    async fn part(&self, run: usize, number: usize) -> Result<Part, Error> {
        match self.parts.get_or_insert_async(&(run, number), self.fetch(run, number)).await {
            Err(Error::Damaged { name, fault }) => Ok(Err((name, fault))),
            part => part.map(Ok),
        }
    }

    async fn fetch(&self, run: usize, number: usize) -> Result<Arc<Lookup>, Error> {
        let (run, senders) = &self.runs[run];
        let (bytes, range) = (run.parts[number].bytes, start_of(run, number)..start_of(run, number + 1));
        let lookup = match view::fetch(&self.repository, run.writer, number as u32, bytes, senders.clone()).await? {
            Ok(part) => self.repository.env.blocking(move || Lookup::new(part, range)).await,
            Err(fault) => Err(fault),
        };
        lookup.map(Arc::new).map_err(Error::damaged(name::part(run.writer, number as u32)))
    }
}

fn start_of(run: &Run, part: usize) -> u64 {
    run.parts.get(part).map_or(LBA_END, |part| part.first)
}

impl Window {
    /// The block behind it.
    pub fn end(&self) -> u64 {
        self.range.end
    }

    /// Passes its extents to `each`, in order. Fails at the first block that a damaged part may decide.
    pub fn visit(self, mut each: impl FnMut(Extent) -> ControlFlow<()>) -> Result<(), Error> {
        // A damaged part hides all older ones.
        let sound = self.parts.iter().map_while(|part| part.as_ref().ok());
        let mut runs: Vec<_> = sound.map(|part| part.within(self.range.clone())).collect();
        let damage = self.parts.iter().find_map(|part| part.as_ref().err());
        let Range { start, end } = self.range;
        let mut lost = damage.map(|_| Extent { first: start, count: end - start, place: Place::Lost });
        let mut merge = Merge::new(runs.len() + 1);
        loop {
            while let Some(run) = merge.wanted() {
                merge.give(run, runs.get_mut(run).map_or_else(|| lost.take(), Iterator::next));
            }
            let Some(extent) = merge.next() else { return Ok(()) };
            if let (Place::Lost, Some((name, fault))) = (extent.place, damage) {
                return Err(Error::Damaged { name: name.clone(), fault: *fault });
            }
            if each(extent).is_break() {
                return Ok(());
            }
        }
    }
}
