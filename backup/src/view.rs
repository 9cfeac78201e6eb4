//! The blocks of a backup in order, and where each lies: its runs, read part by part and merged.

use crate::error::Error;
use crate::format::Fault;
use crate::format::name::{self, BackupId};
use crate::format::part::PartReader;
use crate::format::record::Run;
use crate::index::merge::Merge;
use crate::index::{Extent, LBA_END, Place, Senders};
use crate::repository::{self, Repository};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use std::ops::Range;
use std::sync::Arc;

/// Parts of a run that are read ahead.
const PARTS_AHEAD: usize = 3;

/// What to do with a part that is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnDamage {
    /// It is an error.
    Fail,
    /// Its range is [`Place::Lost`]. Older runs must not show through.
    Report,
}

/// A part, with the blocks that it tells of.
type Fetched = (Range<u64>, Result<Result<PartReader, Fault>, Error>);

/// The extents of a run, in order.
pub type RunExtents = BoxStream<'static, Result<Extent, Error>>;

struct RunReader {
    parts: BoxStream<'static, Fetched>,
    part: Option<PartReader>,
    /// What the current part may tell of.
    range: Range<u64>,
    writer: BackupId,
    on_damage: OnDamage,
}

/// Reads `run`, with numbers of `senders` in its extents.
pub fn read_run(repository: &Repository, run: &Run, senders: &mut Senders, on_damage: OnDamage) -> RunExtents {
    let numbers: Arc<[u32]> = run.needs.iter().map(|need| senders.number(need.sender)).collect();
    let (repository, writer) = (repository.clone(), run.writer);
    let ends = run.parts.iter().skip(1).map(|part| part.first).chain([LBA_END]);
    let parts: Vec<_> = run.parts.iter().copied().zip(ends).zip(0..).collect();
    let parts = stream::iter(parts).map(move |((part, end), number)| {
        let (repository, numbers) = (repository.clone(), numbers.clone());
        async move { (part.first..end, fetch(&repository, writer, number, part.bytes, numbers).await) }
    });
    let reader = RunReader { parts: parts.buffered(PARTS_AHEAD).boxed(), part: None, range: 0..0, writer, on_damage };
    let extents = stream::try_unfold(reader, |mut reader| async move {
        let next = reader.next().await?;
        Ok::<_, Error>(next.map(|extent| (extent, reader)))
    });
    extents.boxed()
}

impl RunReader {
    /// The next extent; `None` behind the last.
    async fn next(&mut self) -> Result<Option<Extent>, Error> {
        loop {
            let next = match &mut self.part {
                Some(part) => part.next(),
                None => {
                    let Some((range, part)) = self.parts.next().await else { return Ok(None) };
                    self.range = range;
                    match part? {
                        Ok(part) => {
                            self.part = Some(part);
                            continue;
                        }
                        Err(fault) => Err(fault),
                    }
                }
            };
            match next.and_then(|extent| self.in_order(extent)) {
                Ok(Some(extent)) => return Ok(Some(extent)),
                Ok(None) => self.part = None,
                Err(fault) => {
                    if let Some(lost) = self.lose(fault)? {
                        return Ok(Some(lost));
                    }
                }
            }
        }
    }

    /// Checks that an extent lies in what is left of the part.
    fn in_order(&mut self, extent: Option<Extent>) -> Result<Option<Extent>, Fault> {
        if let Some(extent) = extent {
            if extent.first < self.range.start || extent.end() > self.range.end {
                return Err(Fault::Value("an order"));
            }
            self.range.start = extent.end();
        }
        Ok(extent)
    }

    /// What is left of the part cannot be known.
    fn lose(&mut self, fault: Fault) -> Result<Option<Extent>, Error> {
        if self.on_damage == OnDamage::Fail {
            return Err(Error::Damaged { name: format!("{}{}", name::INDEX, self.writer), fault });
        }
        self.part = None;
        let Range { start, end } = self.range;
        Ok((start < end).then_some(Extent { first: start, count: end - start, place: Place::Lost }))
    }
}

/// Reads a part of the run that `writer` wrote.
pub async fn fetch(
    repository: &Repository,
    writer: BackupId,
    number: u32,
    bytes: u64,
    senders: Arc<[u32]>,
) -> Result<Result<PartReader, Fault>, Error> {
    let part = |object| PartReader::new(&repository.key, writer, number, object, senders.clone());
    repository::read(&*repository.objects, name::part(writer, number), Some(0..bytes), bytes, part).await
}

/// Runs that are read as one.
pub struct View {
    inputs: Vec<RunExtents>,
    merge: Merge,
}

impl View {
    /// Of runs, newest first.
    pub fn new(inputs: Vec<RunExtents>) -> Self {
        Self { merge: Merge::new(inputs.len()), inputs }
    }

    /// Of stored runs.
    pub fn of(repository: &Repository, runs: &[Run], senders: &mut Senders, on_damage: OnDamage) -> Self {
        Self::new(runs.iter().map(|run| read_run(repository, run, senders, on_damage)).collect())
    }

    /// What comes next in the volume.
    pub async fn next(&mut self) -> Result<Option<Extent>, Error> {
        while let Some(run) = self.merge.wanted() {
            let extent = self.inputs[run].try_next().await?;
            self.merge.give(run, extent);
        }
        Ok(self.merge.next())
    }
}
