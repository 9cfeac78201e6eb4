//! Finds the bytes of a volume that are lost: approximately from the index, or exactly by reading them.

use crate::error::VolumeError;
use crate::index::{Found, Upkeep};
use crate::store::WantedBy;
use crate::volume::read::{Stored, confirm, read_cold, try_range, waits_for_long};
use crate::volume::request::Operation;
use crate::volume::shared::Shared;
use futures::future::try_join_all;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use xsan_types::{BLOCK_BYTES, BlockRange, ErrorKind};

/// Blocks that are looked up at a time when all are.
const LOOKED_AT_ONCE: u64 = 1 << 16;
/// Blocks that are read at a time, each by itself.
const READ_AT_ONCE: u64 = 16;
/// An object that its bucket denies counts as lost only after a minute of attempts.
const BUCKET_TRIES: u32 = 35;
const RETRY_AFTER: Duration = Duration::from_secs(2);

impl Shared {
    /// Tells the index what repair has found lost. Returns whether a checkpoint must rewrite pages.
    pub fn index_needs_rewrite(&self) -> bool {
        for number in self.losses.numbers() {
            self.index.note_lost(number);
        }
        self.index.rewrite_is_due()
    }

    /// Afterwards no page that is known to be lost is only in memory: what the index says now, it says after a restart.
    async fn rewrite_lost_pages(self: &Arc<Self>) -> Result<(), VolumeError> {
        // A checkpoint that is under way answers, too, and may not know of the loss.
        while self.index_needs_rewrite() {
            self.submit(Operation::Checkpoint(Upkeep::Due)).await?;
        }
        Ok(())
    }
}

/// Blocks are added in order.
fn add(ranges: &mut Vec<Range<u64>>, blocks: Range<u64>) {
    let (start, end) = (blocks.start * BLOCK_BYTES, blocks.end * BLOCK_BYTES);
    match ranges.last_mut() {
        Some(last) if last.end == start => last.end = end,
        _ => ranges.push(start..end),
    }
}

/// Which bytes lie in segments of which too little is left, or have lost their index pages.
pub async fn in_lost_segments(shared: &Arc<Shared>) -> Result<Vec<Range<u64>>, VolumeError> {
    shared.rewrite_lost_pages().await?;
    let segments = shared.losses.numbers();
    let end = if segments.is_empty() && !shared.index.has_lost_pages() { 0 } else { shared.size() / BLOCK_BYTES };
    let is_lost = |number| {
        let stored = shared.index.locate(number).map_or(number, |location| location.stored.name.number);
        segments.binary_search(&stored).is_ok()
    };
    let (mut at, mut found, mut lost) = (0, Vec::new(), Vec::new());
    while at < end {
        let range = BlockRange::between(at, end.min(at + LOOKED_AT_ONCE));
        let mut gaps = shared.index.lookup_with_gaps(range, &mut found).await?.into_iter().peekable();
        for (block, found) in (at..).zip(&found) {
            if let Some(gap) = gaps.next_if(|gap| gap.start == block) {
                add(&mut lost, gap);
            } else if matches!(found, Found::Data { place, .. } if is_lost(place.number)) {
                add(&mut lost, block..block + 1);
            }
        }
        at = range.end().0;
        xsan_env::yield_now().await;
    }
    Ok(lost)
}

/// Which bytes of these blocks cannot be read, whoever comes back.
pub async fn unreadable(shared: Arc<Shared>, blocks: Range<u64>) -> Result<Vec<Range<u64>>, VolumeError> {
    let range = BlockRange::between(blocks.start, blocks.end);
    {
        let _token = shared.read_token();
        shared.index.verify(range).await?;
    }
    shared.rewrite_lost_pages().await?;
    let (mut at, mut lost) = (blocks.start, Vec::new());
    while at < blocks.end {
        // A look-up costs by the block, even in a hole.
        let map = shared.index.status(BlockRange::between(at, blocks.end), 1).await;
        if let Some(hole) = map.iter().flatten().next().filter(|run| run.hole && run.blocks > 0) {
            at += hole.blocks;
            continue;
        }
        let end = blocks.end.min(at + 256);
        for gap in shared.index.lookup_with_gaps(BlockRange::between(at, end), &mut Vec::new()).await? {
            add_unreadable(&shared, at..gap.start, &mut lost).await?;
            at = gap.end;
            add(&mut lost, gap);
        }
        add_unreadable(&shared, at..end, &mut lost).await?;
        at = end;
    }
    // What a newer owner has freed is not lost (P8).
    confirm(&shared).await?;
    Ok(lost)
}

async fn add_unreadable(
    shared: &Arc<Shared>,
    blocks: Range<u64>,
    lost: &mut Vec<Range<u64>>,
) -> Result<(), VolumeError> {
    if !blocks.is_empty() && !are_readable(shared, blocks.clone()).await? {
        for first in blocks.clone().step_by(READ_AT_ONCE as usize) {
            let some = first..blocks.end.min(first + READ_AT_ONCE);
            let answers = try_join_all(some.clone().map(|block| are_readable(shared, block..block + 1))).await?;
            some.zip(answers)
                .filter(|(_, is_readable)| !is_readable)
                .for_each(|(block, _)| add(lost, block..block + 1));
        }
    }
    Ok(())
}

async fn are_readable(shared: &Arc<Shared>, blocks: Range<u64>) -> Result<bool, VolumeError> {
    let (range, mut found) = (BlockRange::between(blocks.start, blocks.end), Vec::new());
    // Not from memory: what only a cache has is gone with the next start.
    let read = |run: Stored| if run.location.is_cold { read_cold(shared, run) } else { run.read(&shared.reader) };
    let mut tries = 0;
    loop {
        let token = shared.read_token();
        let tried = try_range(shared, range, &mut found, &read, WantedBy::Background, |_| ()).await;
        drop(token);
        match tried {
            // Without the key, an altered block cannot be detected.
            Ok(Some(fetched)) => {
                let decrypted = fetched.decrypt(&shared.cipher, &shared.index, range.start, &found);
                return Ok(!matches!(decrypted, Err(VolumeError::Unauthentic { .. })));
            }
            Ok(None) => xsan_env::yield_now().await,
            Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound) => return Ok(false),
            Err(error) if waits_for_long(&error) && tries < BUCKET_TRIES && !shared.is_stopped() => {
                tries += 1;
                shared.env.sleep(RETRY_AFTER).await;
            }
            Err(error) => return Err(error),
        }
    }
}
