//! Finds the shards of a device by their headers: fills the shard index again after it was lost.

use crate::bad_sectors::read_around;
use crate::format::{Extent, SHARD_HEADER_BYTES, ShardEntry, Superblock, UNIT};
use crate::shard_index::progress::{OpenProgress, Progress};
use crate::state::IndexChange;
use futures::{FutureExt, StreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use xsan_env::{BufPool, Disk, Env};
use xsan_types::ShardId;

/// Bytes read at once.
const WINDOW: u64 = 1 << 20;
/// Reads in flight.
const DEPTH: usize = 16;

/// Where the shards lie that these changes of the log leave.
pub(crate) fn places_of(changes: &[IndexChange]) -> Vec<Extent> {
    let (mut shards, mut segments, mut volumes) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    let mut places = Vec::new();
    // From the newest: a put counts unless something later has replaced or freed it.
    for change in changes.iter().rev() {
        match change {
            IndexChange::Put(shard, entry) => {
                let is_freed = segments.contains(&shard.segment) || volumes.contains(&shard.segment.volume);
                if shards.insert(*shard) && !is_freed {
                    places.extend(entry.extents.iter().copied());
                }
            }
            IndexChange::Segments(gone) => segments.extend(gone.iter().copied()),
            IndexChange::Shards(gone) => shards.extend(gone.iter().copied()),
            IndexChange::Volume(gone) => volumes.extend([*gone]),
        }
    }
    places
}

/// Every shard whose header lies in the extent area. Of two that claim the same place the one allocated later is right. One that
/// claims a place that is `used` by the log's word is older than that, or newer and nobody was told of it: power loss took its record,
/// and the one that had freed the place. Shards that were deleted may be found again: they are unlisted names that nobody reads (P7).
///
/// The scan cannot skip the bytes of a shard that it has found: that shard may be deleted, and newer ones may begin inside it.
pub(crate) async fn scan(
    env: &Env,
    disk: &Arc<dyn Disk>,
    buffers: &BufPool,
    superblock: &Superblock,
    used: &[Extent],
    shown: &OpenProgress,
) -> io::Result<Vec<(ShardId, ShardEntry)>> {
    let (found, end) = (headers(env, disk, buffers, superblock, shown).await?, superblock.bytes / UNIT * UNIT);
    let taken = used.iter().map(|extent| (extent.offset, extent.bytes)).collect();
    // Sorting millions of entries here would hold up the host's heartbeats.
    Ok(env.blocking(move || newest(found, taken, end)).await)
}

/// All headers in the extent area, including outdated ones.
pub(crate) async fn headers(
    env: &Env,
    disk: &Arc<dyn Disk>,
    buffers: &BufPool,
    superblock: &Superblock,
    shown: &OpenProgress,
) -> io::Result<Vec<(ShardId, ShardEntry)>> {
    let mut found: Vec<(ShardId, ShardEntry)> = Vec::new();
    let (start, end) = (superblock.area_offset(), superblock.bytes / UNIT * UNIT);
    let mut progress = Progress::new(env, superblock.device, "scanning for shards", end.saturating_sub(start), shown);
    let read = |at: u64| disk.read(at, buffers.get(WINDOW.min(end - at) as usize)).map(move |window| (at, window));
    let mut windows = futures::stream::iter((start..end).step_by(WINDOW as usize)).map(read).buffered(DEPTH);
    while let Some((at, window)) = windows.next().await {
        progress.report(at - start);
        let Ok(window) = window else {
            found.extend(scan_singly(disk, buffers, superblock, at..end.min(at + WINDOW)).await?);
            continue;
        };
        for (offset, unit) in (at..).step_by(UNIT as usize).zip(window.chunks(UNIT as usize)) {
            found.extend(ShardEntry::parse_header(unit, superblock.device, offset).ok());
        }
    }
    Ok(found)
}

/// Reads the headers of a damaged window one by one. Most of a header is zeroes, so it may survive a bad sector.
async fn scan_singly(
    disk: &Arc<dyn Disk>,
    buffers: &BufPool,
    superblock: &Superblock,
    window: Range<u64>,
) -> io::Result<Vec<(ShardId, ShardEntry)>> {
    let mut found = Vec::new();
    for offset in window.step_by(UNIT as usize) {
        let header = read_around(disk, buffers, (offset, SHARD_HEADER_BYTES as u64), usize::MAX).await?;
        match ShardEntry::parse_header(&header.bytes, superblock.device, offset) {
            Ok(shard) => found.push(shard),
            Err(_) if header.unreadable.is_empty() => {}
            Err(_) => {
                tracing::warn!(device = %superblock.device, offset, "a bad sector may hide a shard from the scan")
            }
        }
    }
    Ok(found)
}

/// Drops the shards whose name or place is `taken`, or claimed by a later allocation.
fn newest(
    mut found: Vec<(ShardId, ShardEntry)>,
    mut taken: BTreeMap<u64, u64>,
    end: u64,
) -> Vec<(ShardId, ShardEntry)> {
    found.sort_by_key(|(_, entry)| std::cmp::Reverse(entry.allocation));
    let mut seen = BTreeSet::new();
    found.retain(|(shard, entry)| {
        let free = entry.extents.iter().all(|extent| is_free(&taken, extent, end));
        let keep = free && seen.insert(*shard);
        if keep {
            taken.extend(entry.extents.iter().map(|extent| (extent.offset, extent.bytes)));
        }
        keep
    });
    found
}

fn is_free(taken: &BTreeMap<u64, u64>, extent: &Extent, end: u64) -> bool {
    let Some(stop) = extent.offset.checked_add(extent.bytes).filter(|&stop| stop <= end) else { return false };
    taken.range(..stop).next_back().is_none_or(|(offset, bytes)| offset.saturating_add(*bytes) <= extent.offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_that_the_log_says_is_endless_is_taken() {
        let endless = BTreeMap::from([(UNIT, u64::MAX)]);
        assert!(!is_free(&endless, &Extent { offset: 4 * UNIT, bytes: UNIT }, 1 << 30));
        assert!(is_free(&endless, &Extent { offset: 0, bytes: UNIT }, 1 << 30));
    }
}
