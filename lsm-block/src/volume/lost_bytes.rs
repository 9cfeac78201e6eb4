//! Which bytes of a volume a loss has hit: roughly by the index, exactly by reading.

use super::read::{Stored, confirm, read_cold, try_range};
use super::shared::Shared;
use crate::error::VolumeError;
use crate::index::Found;
use futures::future::try_join_all;
use std::ops::Range;
use std::sync::Arc;
use xsan_types::{BLOCK_BYTES, BlockRange, ErrorKind};

/// Blocks that are looked up at a time when all are.
const LOOKED_AT_ONCE: u64 = 1 << 16;
/// Blocks that are read at a time, each by itself.
const READ_AT_ONCE: u64 = 16;

/// Blocks are added in order.
fn add(ranges: &mut Vec<Range<u64>>, block: u64) {
    let (start, end) = (block * BLOCK_BYTES, (block + 1) * BLOCK_BYTES);
    match ranges.last_mut() {
        Some(last) if last.end == start => last.end = end,
        _ => ranges.push(start..end),
    }
}

/// Which bytes lie in segments of which too little is left.
pub(super) async fn in_lost_segments(shared: &Arc<Shared>) -> Result<Vec<Range<u64>>, VolumeError> {
    let segments = shared.losses.numbers();
    let end = if segments.is_empty() { 0 } else { shared.size() / BLOCK_BYTES };
    let (mut at, mut found, mut lost) = (0, Vec::new(), Vec::new());
    while at < end {
        let range = BlockRange::between(at, end.min(at + LOOKED_AT_ONCE));
        found.clear();
        shared.index.lookup(range, &mut found).await?;
        for (block, found) in (at..).zip(&found) {
            if matches!(found, Found::Data { place, .. } if segments.binary_search(&place.number).is_ok()) {
                add(&mut lost, block);
            }
        }
        at = range.end().0;
        xsan_env::yield_now().await;
    }
    Ok(lost)
}

/// Which bytes of these blocks cannot be read, whoever comes back.
pub(super) async fn unreadable(shared: Arc<Shared>, blocks: Range<u64>) -> Result<Vec<Range<u64>>, VolumeError> {
    let mut lost = Vec::new();
    if !are_readable(&shared, blocks.clone()).await? {
        for first in blocks.clone().step_by(READ_AT_ONCE as usize) {
            let some = first..blocks.end.min(first + READ_AT_ONCE);
            let answers = try_join_all(some.clone().map(|block| are_readable(&shared, block..block + 1))).await?;
            some.zip(answers).filter(|(_, is_readable)| !is_readable).for_each(|(block, _)| add(&mut lost, block));
        }
    }
    // What a newer owner has freed is not lost (P8).
    confirm(&shared).await?;
    Ok(lost)
}

async fn are_readable(shared: &Arc<Shared>, blocks: Range<u64>) -> Result<bool, VolumeError> {
    let (range, mut found) = (BlockRange::between(blocks.start, blocks.end), Vec::new());
    // Not from memory: what only a cache has is gone with the next start.
    let read = |run: Stored| if run.is_cold { read_cold(shared, run) } else { run.read(&shared.decompressor) };
    loop {
        match try_range(shared, range, &mut found, read).await {
            Ok(Some(_)) => return Ok(true),
            Ok(None) => xsan_env::yield_now().await,
            Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound) => return Ok(false),
            Err(error) => return Err(error),
        }
    }
}
