//! A volume whose first content is elsewhere: reads of unfetched blocks, and fills (P14, docs/design/sources.md#reads-and-fills).

use super::request::Operation;
use super::shared::{Piece, Shared};
use super::{Outcome, Volume};
use crate::error::VolumeError;
use crate::index::{Found, Upkeep};
use futures::future::join_all;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Buf;
use xsan_env::runtime::BoxFuture;
use xsan_types::{BLOCK_BYTES, BlockRange};

/// A fill that has met another change waits for so long, in which that change may be acknowledged.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(2);

/// A read that takes longer at the source counts as blocked.
const REPORTED_AFTER: Duration = Duration::from_secs(3);

/// Reads blocks of a volume's source. Its errors are [`VolumeError::Source`].
pub type SourceReader = Box<dyn Fn(Range<u64>) -> BoxFuture<'static, Result<Buf, VolumeError>> + Send + Sync>;

fn bytes_of(blocks: Range<u64>) -> Range<usize> {
    (blocks.start * BLOCK_BYTES) as usize..(blocks.end * BLOCK_BYTES) as usize
}

/// Replaces the holes of a read that stand for unfetched blocks. `None`: one of them has changed meanwhile, so the read must be
/// repeated. The source may have been released since, and its answer then means nothing.
pub(super) async fn complete(
    shared: &Arc<Shared>,
    range: BlockRange,
    found: &[Found],
    pieces: Vec<Piece>,
) -> Result<Option<Vec<Piece>>, VolumeError> {
    let is_unfetched = |found: &Found| *found == Found::Unfetched;
    let Some((first, last)) = found.iter().position(is_unfetched).zip(found.iter().rposition(is_unfetched)) else {
        return Ok(Some(pieces));
    };
    let failed = |reason: &str| VolumeError::Source { reason: reason.to_owned(), may_return: false };
    let read = shared.settings.source.get().ok_or_else(|| failed("it is unknown"))?;
    let (first, end) = (first as u64, last as u64 + 1);
    let (mut reading, mut now) = (read(range.start.0 + first..range.start.0 + end), Vec::new());
    let data = match shared.env.timeout(REPORTED_AFTER, &mut reading).await {
        Some(data) => data,
        None => {
            let _waits =
                shared.read_waits(&"the volume's source does not deliver the data that is not copied yet", false);
            reading.await
        }
    };
    shared.index.lookup(range, &mut now).await?;
    if found.iter().zip(&now).any(|(before, now)| is_unfetched(before) && !is_unfetched(now)) {
        return Ok(None);
    }
    let data = data?;
    if data.len() != bytes_of(first..end).len() {
        return Err(failed("it has returned the wrong length"));
    }
    let (mut at, mut completed) = (0, Vec::new());
    for piece in pieces {
        let bytes = match piece {
            Piece::Hole(bytes) => bytes,
            Piece::Data(data) => {
                at += data.len() as u64 / BLOCK_BYTES;
                completed.push(Piece::Data(data));
                continue;
            }
        };
        for run in found[at as usize..(at + bytes / BLOCK_BYTES) as usize].chunk_by(PartialEq::eq) {
            let count = run.len() as u64;
            completed.push(match is_unfetched(&run[0]) {
                true => Piece::Data(data.slice(bytes_of(at - first..at - first + count))),
                false => Piece::Hole(count * BLOCK_BYTES),
            });
            at += count;
        }
    }
    Ok(Some(completed))
}

async fn fill(shared: Arc<Shared>, first: u64, content: Piece) -> Result<(), VolumeError> {
    let Range { start: mut at, end } = first..first + content.bytes() / BLOCK_BYTES;
    loop {
        let unfetched = shared.index.unfetched(at..end).await?;
        let Some(reached) = unfetched.ranges.last().map(|range| range.end) else { return Ok(()) };
        let fills = unfetched.ranges.into_iter().map(|Range { start, end }| {
            let (offset, fua) = (start * BLOCK_BYTES, false);
            let operation = match &content {
                Piece::Data(data) => {
                    Operation::Write { offset, data: data.slice(bytes_of(start - first..end - first)), fua }
                }
                Piece::Hole(_) => Operation::Zero { offset, length: (end - start) * BLOCK_BYTES, fua },
            };
            shared.submit_if(operation, Some(unfetched.horizon))
        });
        let mut is_complete = true;
        for outcome in join_all(fills).await {
            match outcome {
                Err(VolumeError::Written) => is_complete = false,
                outcome => outcome?,
            }
        }
        if is_complete {
            at = reached;
        } else {
            shared.env.sleep(LOOK_AGAIN_AFTER).await;
        }
    }
}

/// All ranges are in blocks.
impl Volume {
    /// Lets reads reach the source. Until then, those of unfetched blocks fail. Only the first call has an effect.
    pub fn set_source(&self, read: SourceReader) {
        self.shared.settings.source.get_or_init(|| read);
    }

    /// Whether it may have an unfetched block.
    pub fn needs_source(&self) -> bool {
        self.shared.settings.source.get().is_some() && !self.unfetched_bounds().is_empty()
    }

    /// No block outside of these is unfetched.
    pub fn unfetched_bounds(&self) -> Range<u64> {
        self.shared.index.unfetched_bounds()
    }

    /// The first unfetched ranges among `blocks`; none only if all are fetched.
    pub fn unfetched(&self, blocks: Range<u64>) -> Outcome<Vec<Range<u64>>> {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move { Ok(shared.index.unfetched(blocks).await?.ranges) })
    }

    /// Stores whole blocks of the source, wherever they are still unfetched.
    pub fn fill(&self, first: u64, content: Piece) -> Outcome<()> {
        Box::pin(fill(Arc::clone(&self.shared), first, content))
    }

    /// Moves the start of the [bounds](Self::unfetched_bounds) towards `end`, as far as the blocks are fetched.
    pub fn narrow_unfetched(&self, end: u64) -> Outcome<()> {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move { Ok(shared.index.narrow_unfetched(end).await?) })
    }

    /// Completes when a registered checkpoint has empty bounds, so that no crash makes the source necessary again.
    /// It fails with [`VolumeError::Unfetched`] if the bounds are not empty now.
    pub fn release_source(&self) -> Outcome<()> {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move {
            if !shared.index.unfetched_bounds().is_empty() {
                return Err(VolumeError::Unfetched);
            }
            // The first answer may be that of a checkpoint which was already running.
            while !shared.index.is_fetched() {
                shared.submit(Operation::Checkpoint(Upkeep::Due)).await?;
            }
            Ok(())
        })
    }
}
