//! Finds the ranges to back up, from the NBD maps of a snapshot.
//!
//! Each request covers the rest of the volume, and the server limits the number of extents in its reply. The number of
//! requests therefore depends on the data, or on the changes, and not on the volume's size. Replies end between two
//! extents, so the ranges are the same in every run, and a resumed backup recognizes its packs.

use std::io;
use std::ops::Range;
use xsan_backup::Change;
use xsan_types::{BLOCK_BYTES, BlockRange};

/// The state of an extent in the allocation map that reads as zeroes.
const ZERO: u64 = 2;
/// The state of an extent in the map of changes that differs from the base.
const CHANGED: u64 = 1;
/// Changes that are closer than this share a request for their allocation. One index page covers about as much.
const GAP_BYTES_MAX: u64 = 2 << 20;
/// A result ends after the reply that makes it this long.
const CHANGES_MAX: usize = 1 << 20;

/// One map of a snapshot.
pub trait Map: Send {
    /// The lengths and states of the extents at the start of a range of bytes.
    fn query(&mut self, bytes: Range<u64>) -> impl Future<Output = io::Result<Vec<(u64, u64)>>> + Send;
}

/// The first ranges in `bytes` that have data. Empty if there are none.
pub async fn allocated(allocation: &mut impl Map, mut bytes: Range<u64>) -> io::Result<Vec<Change>> {
    let mut found = Vec::new();
    while found.is_empty() && !bytes.is_empty() {
        let extents = next_extents(allocation, &mut bytes).await?;
        found.extend(extents.into_iter().filter(|(_, state)| state & ZERO == 0).map(|(range, _)| change(range, true)));
    }
    Ok(found)
}

/// The first ranges in `bytes` that differ from the base. Empty if there are none.
///
/// The allocation is requested only around the changes, because the server reads the index of the whole range for it.
pub async fn changed(
    changes: &mut impl Map,
    allocation: &mut impl Map,
    mut bytes: Range<u64>,
) -> io::Result<Vec<Change>> {
    let mut ranges: Vec<Range<u64>> = Vec::new();
    while ranges.is_empty() && !bytes.is_empty() {
        let extents = next_extents(changes, &mut bytes).await?;
        ranges.extend(extents.into_iter().filter(|(_, state)| state & CHANGED != 0).map(|(range, _)| range));
    }
    let groups: Vec<&[Range<u64>]> = ranges.chunk_by(|one, next| next.start - one.end <= GAP_BYTES_MAX).collect();
    let mut found = Vec::new();
    for group in groups {
        let mut span = group[0].start..group[group.len() - 1].end;
        while !span.is_empty() {
            for (extent, state) in next_extents(allocation, &mut span).await? {
                let first = group.partition_point(|range| range.end <= extent.start);
                for range in group[first..].iter().take_while(|range| range.start < extent.end) {
                    found.push(change(range.start.max(extent.start)..range.end.min(extent.end), state & ZERO == 0));
                }
            }
            if found.len() >= CHANGES_MAX {
                return Ok(found);
            }
        }
    }
    Ok(found)
}

/// The extents of one reply. They are removed from the start of `bytes`.
async fn next_extents(map: &mut impl Map, bytes: &mut Range<u64>) -> io::Result<Vec<(Range<u64>, u64)>> {
    let mut extents = Vec::new();
    for (length, state) in map.query(bytes.clone()).await? {
        let end = bytes.start.saturating_add(length).min(bytes.end);
        if !end.is_multiple_of(BLOCK_BYTES) {
            return Err(io::Error::other("the NBD server reported a range that is not aligned to blocks"));
        }
        if end > bytes.start {
            extents.push((bytes.start..end, state));
            bytes.start = end;
        }
    }
    if extents.is_empty() {
        return Err(io::Error::other("the NBD server does not report allocated ranges"));
    }
    Ok(extents)
}

fn change(bytes: Range<u64>, has_data: bool) -> Change {
    Change { range: BlockRange::between(bytes.start / BLOCK_BYTES, bytes.end / BLOCK_BYTES), has_data }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "a test makes its own runtime")]

    use super::*;

    const END: u64 = 1 << 48;

    /// A map of alternating states that change at the blocks `edges`. A reply has at most three extents.
    struct Edges {
        edges: Vec<u64>,
        states: [u64; 2],
        requests: Vec<Range<u64>>,
    }

    impl Map for Edges {
        async fn query(&mut self, bytes: Range<u64>) -> io::Result<Vec<(u64, u64)>> {
            let mut at = bytes.start / BLOCK_BYTES;
            self.requests.push(at..bytes.end / BLOCK_BYTES);
            let first = self.edges.partition_point(|&edge| edge <= at);
            let extent = |number: usize| {
                let end = self.edges.get(number).copied().unwrap_or(END);
                ((end - std::mem::replace(&mut at, end)) * BLOCK_BYTES, self.states[number % 2])
            };
            Ok((first..first + 3).map(extent).collect())
        }
    }

    fn map(edges: &[u64], states: [u64; 2]) -> Edges {
        Edges { edges: edges.to_vec(), states, requests: Vec::new() }
    }

    fn shapes(changes: io::Result<Vec<Change>>) -> Vec<(u64, u64, bool)> {
        changes.unwrap().iter().map(|change| (change.range.start.0, change.range.count, change.has_data)).collect()
    }

    #[tokio::test]
    async fn a_thin_volume_of_any_size_takes_one_request() {
        let mut allocation = map(&[1 << 40, (1 << 40) + 1], [ZERO, 0]);
        assert_eq!(shapes(allocated(&mut allocation, 0..END * BLOCK_BYTES).await), [(1 << 40, 1, true)]);
        assert_eq!(allocation.requests.len(), 1);
    }

    #[tokio::test]
    async fn an_incremental_backup_requests_the_allocation_of_its_changes_only() {
        let mut allocation = map(&[0, 102, 104, 105, 107, 1 << 30], [ZERO, 0]);
        let mut changes = map(&[100, 110], [0, CHANGED]);
        let found = shapes(changed(&mut changes, &mut allocation, 0..END * BLOCK_BYTES).await);
        assert_eq!(found, [(100, 2, true), (102, 2, false), (104, 1, true), (105, 2, false), (107, 3, true)]);
        assert_eq!(shapes(changed(&mut changes, &mut allocation, 110 * BLOCK_BYTES..END * BLOCK_BYTES).await), []);
        assert_eq!((changes.requests.len(), allocation.requests), (2, vec![100..110, 105..110]));
    }
}
