//! Reads blocks of which some may be lost, and computes the digests by which the sites compare them
//! (docs/protocol/replication.md#comparing).

use crate::Result;
use crate::marks::SPAN_BLOCKS;
use futures::{StreamExt, TryStreamExt, stream};
use lsm_block::Piece;
use ring::digest::{SHA256, digest};
use std::ops::Range;
use xsan_cluster::ClusterError;
use xsan_types::{BLOCK_BYTES, ErrorKind};

/// The most blocks that are compared at once. Their digests take less than a chunk.
pub(crate) const WINDOW_BLOCKS_MAX: u64 = 32 * SPAN_BLOCKS;
/// The blocks of a digest, in each stage of a comparison.
pub(crate) const UNITS: [u64; 2] = [SPAN_BLOCKS, 1];
const SPANS_AT_ONCE: usize = 4;
const BLOCKS_AT_ONCE: usize = 16;

/// `None`: a block cannot be read.
pub(crate) type Digest = Option<String>;

/// `None` if no retry would help.
pub(crate) fn unless_lost<T>(read: Result<T, impl Into<ClusterError>>) -> Result<Option<T>> {
    match read.map_err(Into::into) {
        Err(error @ ClusterError::Volume(_)) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound) => {
            tracing::debug!(%error, "cannot read blocks");
            Ok(None)
        }
        read => read.map(Some),
    }
}

/// The content of some blocks, with `None` for each one that is lost.
pub(crate) async fn read_around<F>(read: &impl Fn(Range<u64>) -> F, blocks: Range<u64>) -> Result<Vec<Option<Piece>>>
where
    F: Future<Output = Result<Option<Vec<Piece>>>>,
{
    if let Some(pieces) = read(blocks.clone()).await? {
        return Ok(pieces.into_iter().map(Some).collect());
    }
    let reads: Vec<_> = blocks.map(|block| read(block..block + 1)).collect();
    let blocks: Vec<_> = stream::iter(reads).buffered(BLOCKS_AT_ONCE).try_collect().await?;
    Ok(blocks.into_iter().map(|pieces| pieces?.pop()).collect())
}

/// Whether the ranges are in order, not empty, and inside `window`.
pub(crate) fn are_within(ranges: &[Range<u64>], window: &Range<u64>) -> bool {
    let follow = |at: u64, range: &Range<u64>| (at <= range.start && !range.is_empty()).then_some(range.end);
    ranges.iter().try_fold(window.start, follow).is_some_and(|end| end <= window.end)
}

fn split(ranges: &[Range<u64>], unit: u64) -> Vec<Range<u64>> {
    let parts = |all: Range<u64>| all.clone().step_by(unit as usize).map(move |at| at..all.end.min(at + unit));
    ranges.iter().cloned().flat_map(parts).collect()
}

/// The digest of each unit of these blocks.
pub(crate) async fn of<F>(read: &impl Fn(Range<u64>) -> F, ranges: &[Range<u64>], unit: u64) -> Result<Vec<Digest>>
where
    F: Future<Output = Result<Option<Vec<Piece>>>>,
{
    let hash = |bytes: &[u8]| Some(data_encoding::BASE64_NOPAD.encode(digest(&SHA256, bytes).as_ref()));
    let of_span = |span| async move {
        if unit > 1 {
            return Ok::<_, ClusterError>(vec![read(span).await?.and_then(|pieces| hash(&Piece::join(pieces)))]);
        }
        let of_piece = |piece: Option<Piece>| match piece {
            Some(piece) => Piece::join([piece]).chunks(BLOCK_BYTES as usize).map(hash).collect(),
            None => vec![None],
        };
        Ok(read_around(read, span).await?.into_iter().flat_map(of_piece).collect())
    };
    let spans: Vec<_> = split(ranges, SPAN_BLOCKS).into_iter().map(of_span).collect();
    stream::iter(spans).buffered(SPANS_AT_ONCE).try_concat().await
}

/// The units of `ranges` that are not known to be equal. `None` unless both sites have a digest for each.
pub(crate) fn differing(
    ranges: &[Range<u64>],
    unit: u64,
    ours: &[Digest],
    theirs: &[Digest],
) -> Option<Vec<Range<u64>>> {
    let (units, mut differing) = (split(ranges, unit), Vec::<Range<u64>>::new());
    let is_complete = [ours.len(), theirs.len()] == [units.len(); 2];
    for (blocks, _) in units.into_iter().zip(ours.iter().zip(theirs)).filter(|(_, (a, b))| a.is_none() || a != b) {
        match differing.last_mut().filter(|last| last.end == blocks.start) {
            Some(last) => last.end = blocks.end,
            None => differing.push(blocks),
        }
    }
    is_complete.then_some(differing)
}
