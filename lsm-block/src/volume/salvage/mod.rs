//! Copies what can be read of a volume into another one (R4, docs/design/index.md#salvage).
//! The source is not taken over, and nothing of it is freed.
//!
//! Reading order: [`survey`] finds checkpoints, [`segments`] and journal records; [`choice`] picks the version of each block;
//! this module copies it; [`report`] is the result.

mod choice;
pub(super) mod packs;
mod report;
mod segments;
mod survey;

pub use report::{DoubtfulRanges, SalvageProgress, SalvageReport};

use super::segments::reader::{Blocks, SegmentReader};
use super::snapshot::with_retries;
use super::{Volume, VolumeConfig};
use crate::encryption::Cipher;
use crate::error::VolumeError;
use crate::index::{Change, Delta, SegmentLocation};
use crate::segment::tags::BlockTag;
use crate::store::WantedBy;
use choice::{Answers, Choice, Spot, choose};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt};
use segments::{Reader, Stored};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use survey::{Content, Survey};
use tokio::sync::watch;
use xsan_env::{Buf, yield_now};
use xsan_types::{BLOCK_BYTES, BlockRange, CheckpointRef, Lba, VolumeId};

/// Blocks that are looked up and copied together.
const CHUNK_BLOCKS: u64 = 1 << 14;
/// Blocks of one read at most.
const RUN_BLOCKS_MAX: usize = 256;
/// Reads and writes in flight.
const RUNS_AT_ONCE: usize = 32;
/// Footers in flight.
const FOOTERS_AT_ONCE: usize = 16;

/// A volume to salvage.
pub struct Salvage {
    /// What it would be opened with.
    pub source: VolumeConfig,
    /// If it is a clone: the pinned checkpoint that it began with.
    pub origin: Option<CheckpointRef>,
    /// Its owner has just written a checkpoint, and no guest writes: the journal holds nothing more.
    pub is_checkpointed: bool,
    /// Its register may be older than its data, or writes may be missing.
    pub is_suspect: bool,
    /// Block versions kept in memory, about 40 bytes each. More of them take several passes over the footers.
    pub versions_max: u64,
}

impl Salvage {
    /// Writes the newest readable data of the source to the empty volume `target`, up to the size of that, and flushes it.
    /// Dropping the future stops it.
    ///
    /// # Errors
    /// `TimedOut` if offline hosts may have something that is needed; `MissingKey`; those of the register and of `target`.
    pub async fn run(
        &self,
        target: &Volume,
        progress: &watch::Sender<SalvageProgress>,
    ) -> Result<SalvageReport, VolumeError> {
        let (reader, end) = (Reader::new(&self.source), target.size() / BLOCK_BYTES);
        let mut survey = Survey::take(self, &reader, end, progress).await?;
        let (mut report, listed) = (SalvageReport::default(), SegmentReader::for_salvage(&self.source));
        let cipher = self.source.cipher(false);
        let weight = |versions: u64| versions.saturating_mul(BLOCK_BYTES);
        let total = weight(survey.versions.values().sum::<u64>() + end.div_ceil(CHUNK_BLOCKS));
        progress.send_replace(SalvageProgress { is_copying: true, done_bytes: 0, total_bytes: total });
        for window in windows(&survey.versions, self.versions_max, end) {
            let newest = collect(&reader, &mut survey, &window).await?;
            let copier = Copier { reader: &reader, listed: &listed, cipher: &cipher, survey: &survey, target };
            for start in window.clone().step_by(CHUNK_BLOCKS as usize) {
                let chunk = BlockRange::between(start, window.end.min(start + CHUNK_BLOCKS));
                copier.copy_chunk(chunk, &newest, &mut report).await?;
                let versions = survey.versions.get(&(start / CHUNK_BLOCKS)).copied().unwrap_or(0);
                progress.send_modify(|progress| progress.done_bytes += weight(versions + 1));
                yield_now().await;
            }
        }
        target.flush().await?;
        report.notes = survey.notes;
        if !report.is_exact() && survey::read_register(&self.source).await?.checkpoint != survey.register.checkpoint {
            report.notes.push("the source's owner moved or freed data meanwhile: another salvage may find more".into());
        }
        Ok(report)
    }
}

/// Cuts the blocks before `end` into ranges of whole chunks. Each has at most `versions_max` versions, or only one chunk with any.
fn windows(versions: &BTreeMap<u64, u64>, versions_max: u64, end: u64) -> Vec<Range<u64>> {
    let (mut windows, mut start, mut held) = (Vec::new(), 0, 0);
    for (&chunk, &count) in versions {
        if held > 0 && held + count > versions_max {
            windows.push(start..chunk * CHUNK_BLOCKS);
            (start, held) = (chunk * CHUNK_BLOCKS, 0);
        }
        held += count;
    }
    windows.push(start..end);
    windows
}

/// The newest change of each block of a window. Their numbers are indexes into [`Survey::sources`].
async fn collect(reader: &Reader<'_>, survey: &mut Survey, window: &Range<u64>) -> Result<Delta, VolumeError> {
    let touches = |blocks: &Range<u64>| blocks.start < window.end && window.start < blocks.end;
    let wanted: Vec<usize> = (0..survey.sources.len()).filter(|at| touches(&survey.sources[*at].blocks)).collect();
    let mut newest = Delta::default();
    for some in wanted.chunks(FOOTERS_AT_ONCE) {
        let reads: Vec<_> = some.iter().map(|at| survey.sources[*at].changes(reader)).collect();
        for (&at, changes) in some.iter().zip(try_join_all(reads).await?) {
            let Some(changes) = changes else {
                survey.source_vanished(at);
                continue;
            };
            for mut change in changes {
                let blocks = change.range().start.0..change.range().end().0;
                match &mut change {
                    Change::Data { place, .. } => place.number = at as u64,
                    Change::Zero { number, .. } => *number = at as u64,
                }
                if touches(&blocks) {
                    newest.apply(&change);
                }
            }
            yield_now().await;
        }
    }
    Ok(newest)
}

struct Copier<'a> {
    reader: &'a Reader<'a>,
    /// Reads what checkpoints list.
    listed: &'a Arc<SegmentReader>,
    cipher: &'a Cipher,
    survey: &'a Survey,
    target: &'a Volume,
}

impl Copier<'_> {
    async fn copy_chunk(
        &self,
        chunk: BlockRange,
        newest: &Delta,
        report: &mut SalvageReport,
    ) -> Result<(), VolumeError> {
        let choices = self.choose_all(chunk, newest).await?;
        let follows = |a: &Choice, b: &Choice| a.data.zip(b.data).is_some_and(|(a, b)| a.is_followed_by(b));
        let runs = choices.chunk_by(follows).filter(|run| run[0].data.is_some());
        let copies: Vec<_> = runs.flat_map(|run| run.chunks(RUN_BLOCKS_MAX)).map(|run| self.copy_run(run)).collect();
        let lost: Vec<Vec<u64>> = futures::stream::iter(copies).buffered(RUNS_AT_ONCE).try_collect().await?;
        let mut lost = lost.into_iter().flatten().peekable();
        for choice in &choices {
            let is_lost = lost.next_if_eq(&choice.lba).is_some();
            report.add(choice, is_lost);
        }
        Ok(())
    }

    async fn choose_all(&self, chunk: BlockRange, newest: &Delta) -> Result<Vec<Choice>, VolumeError> {
        let mut answers: Vec<Answers> = Vec::new();
        for checkpoint in &self.survey.checkpoints {
            let look_up = || async {
                let mut found = Vec::new();
                let gaps = checkpoint.index.lookup_with_gaps(chunk, &mut found).await?;
                Ok::<_, VolumeError>((found, gaps))
            };
            let (found, gaps) = with_retries(self.reader.config, look_up).await?;
            let is_complete = gaps.is_empty();
            answers.push(Answers::new(checkpoint.horizon, checkpoint.generation, chunk.start.0, found, &gaps));
            if is_complete {
                break;
            }
        }
        let choice = |lba| {
            let newest = newest
                .newest_change(lba)
                .map(|change| (change, self.survey.sources[change.number as usize].generation));
            choose(lba, newest, &answers, self.survey.is_current)
        };
        Ok((chunk.start.0..chunk.end().0).map(choice).collect())
    }

    /// Copies blocks that lie side by side. Returns those that cannot be read.
    async fn copy_run(&self, run: &[Choice]) -> Result<Vec<u64>, VolumeError> {
        let spots: Vec<Spot> = run.iter().filter_map(|choice| choice.data).collect();
        if run.len() > 1 && self.copy(run[0].lba, &spots).await? {
            return Ok(Vec::new());
        }
        let mut lost = Vec::new();
        'blocks: for choice in run {
            for spot in [choice.data, choice.duplicate].into_iter().flatten() {
                if self.copy(choice.lba, &[spot]).await? {
                    continue 'blocks;
                }
            }
            lost.push(choice.lba);
        }
        Ok(lost)
    }

    /// `false`: they cannot all be read.
    async fn copy(&self, lba: u64, spots: &[Spot]) -> Result<bool, VolumeError> {
        let Some((owner, tags, data)) = self.read(spots).await? else { return Ok(false) };
        let data = match self.cipher.decrypt(owner, Lba(lba), &tags, data) {
            Err(VolumeError::Unauthentic { .. }) => return Ok(false),
            data => data?,
        };
        self.target.write(lba * BLOCK_BYTES, data, false).await?;
        Ok(true)
    }

    /// The blocks as they are stored, with the volume whose key they need and their tags.
    async fn read(&self, spots: &[Spot]) -> Result<Option<(VolumeId, Vec<BlockTag>, Buf)>, VolumeError> {
        let Spot { checkpoint, place } = spots[0];
        let (position, crcs) = (place.position, spots.iter().map(|spot| spot.place.crc).collect());
        let blocks = Blocks { position, crcs, wanted_by: WantedBy::Background, is_thorough: true };
        let (reader, listed, positions) = (self.reader, self.listed, position..position + spots.len() as u32);
        if let Some(at) = checkpoint {
            let Some(location) = self.survey.checkpoints[at].index.locate(place.number) else { return Ok(None) };
            let Some(data) = reader.unless_lost(|| listed.read(location, blocks.clone())).await? else {
                return Ok(None);
            };
            let tags = reader.unless_lost(|| listed.tags(location, blocks.clone())).await?;
            return Ok(tags.map(|tags| (location.name.volume, tags, data)));
        }
        let (tags, data) = match &self.survey.sources[place.number as usize].content {
            &Content::Segment(stored, protection) => {
                let at = SegmentLocation { name: stored.name, stored, is_cold: false, map: None, protection };
                let tags = reader.unless_lost(|| listed.stored_tags(&at, &at, blocks.clone())).await?;
                (tags, reader.blocks(Stored::sealed(&stored), position, blocks.crcs).await?)
            }
            Content::Rows(stored, band, tags, _) => {
                let tags = positions.map(|position| Some(tags.get(band.ordinal(position)?))).collect();
                (tags, reader.blocks(*stored, position, blocks.crcs).await?)
            }
            // Replay has verified them.
            Content::Inline(data, tags, _) => {
                let bytes = |position: u32| position as usize * BLOCK_BYTES as usize;
                let data = data.slice(bytes(positions.start)..bytes(positions.end));
                (Some(positions.map(|position| tags.get(position)).collect()), Some(data))
            }
        };
        Ok(tags.zip(data).map(|(tags, data)| (reader.config.id, tags, data)))
    }
}
