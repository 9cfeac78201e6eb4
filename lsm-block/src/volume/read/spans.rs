//! Reads runs of blocks that lie close together in a segment with one request, through the overwritten blocks between them.
//!
//! The index has no checksums for those blocks, so the store cannot verify such a *span*. Each run is verified here instead (R6).
//! If that fails, or the span cannot be read, the run is read by itself, which also repairs the damage.

use super::{Run, Stored};
use crate::segment::BLOCK;
use crate::store::StoreResult;
use crate::volume::segments::reader::SegmentReader;
use futures::FutureExt;
use futures::future::Shared as SharedFuture;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use xsan_env::Buf;
use xsan_env::runtime::BoxFuture;
use xsan_types::crc32c;

/// A request costs about as much as reading this many more blocks.
const REQUEST_BLOCKS: u32 = 2;
/// Larger buffers are not pooled.
const SPAN_BLOCKS_MAX: u32 = 256;

/// Positions of a segment that several runs read together. The first run that needs them starts the read.
pub(in crate::volume) struct Span {
    positions: Range<u32>,
    bytes: OnceLock<SharedFuture<BoxFuture<'static, Option<Buf>>>>,
}

impl Span {
    /// One of its runs was found in memory. Unless the read has begun, the others are read by themselves.
    pub(super) fn cancel(&self) {
        self.bytes.get_or_init(|| std::future::ready(None).boxed().shared());
    }

    /// Begins to read one of its runs.
    pub(super) fn read(&self, reader: &Arc<SegmentReader>, run: Stored) -> StoreResult<Buf> {
        let start = || reader.read_unverified(run.location, self.positions.clone(), run.blocks.wanted_by).shared();
        let (span, reader) = (self.bytes.get_or_init(start).clone(), Arc::clone(reader));
        let from = (run.blocks.position - self.positions.start) as usize * BLOCK;
        let range = from..from + run.blocks.crcs.len() * BLOCK;
        Box::pin(async move {
            let bytes = span.await.filter(|span| span.len() >= range.end).map(|span| span.slice(range));
            match bytes.filter(|bytes| bytes.chunks(BLOCK).map(crc32c).eq(run.blocks.crcs.iter().copied())) {
                Some(bytes) => Ok(bytes),
                None => reader.read(run.location, run.blocks).await,
            }
        })
    }
}

/// Gives a common span to runs for which that is cheaper than separate requests.
pub(super) fn join(runs: &mut [Run]) {
    if runs.len() < 2 {
        return;
    }
    let mut stored: Vec<&mut Stored> = runs
        .iter_mut()
        .filter_map(|run| match run {
            Run::Stored(run) if may_join(run) => Some(run),
            _ => None,
        })
        .collect();
    stored.sort_unstable_by_key(|run| (run.location.name.number, run.blocks.position));
    for mut rest in stored.chunk_by_mut(|a, b| a.location.name == b.location.name) {
        while let Some((count, positions)) = first_span(rest.iter().map(|run| run.positions())) {
            let (joined, later) = std::mem::take(&mut rest).split_at_mut(count);
            if count > 1 {
                let span = Arc::new(Span { positions, bytes: OnceLock::new() });
                joined.iter_mut().for_each(|run| run.span = Some(Arc::clone(&span)));
            }
            rest = later;
        }
    }
}

/// The number of requests that these runs need.
pub(super) fn requests(runs: &[Run]) -> usize {
    let begins_request = |run: &&Run| match run {
        Run::Stored(run) => run.span.as_ref().is_none_or(|span| span.positions.start == run.blocks.position),
        Run::Hole(_) | Run::Memory(_) => false,
    };
    runs.iter().filter(begins_request).count()
}

/// Open rows, which are not read thoroughly, may have unwritten positions between their bands.
fn may_join(run: &Stored) -> bool {
    run.blocks.is_thorough && SegmentReader::is_plain(&run.location)
}

/// How many of the first runs, which are sorted, are read together, and their positions.
fn first_span(mut runs: impl Iterator<Item = Range<u32>>) -> Option<(usize, Range<u32>)> {
    let (mut span, mut count, mut wasted) = (runs.next()?, 1, 0);
    for run in runs {
        wasted += run.start.saturating_sub(span.end);
        if wasted > count * REQUEST_BLOCKS || run.end - span.start > SPAN_BLOCKS_MAX {
            break;
        }
        (span.end, count) = (span.end.max(run.end), count + 1);
    }
    Some((count as usize, span))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_span_wastes_no_more_than_its_saved_requests_cost() {
        let span = |runs: &[Range<u32>]| first_span(runs.iter().cloned());
        assert_eq!(span(&[0..1, 3..4, 7..8]), Some((2, 0..4)));
        assert_eq!(span(&[0..1, 1..2, 6..7]), Some((3, 0..7)));
        assert_eq!(span(&[0..200, 201..300]), Some((1, 0..200)));
    }
}
