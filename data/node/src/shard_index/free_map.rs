//! The stored free map, with which a large device serves before its shard index has been read (docs/design/disks.md#opening-large-disks).
//! Pure.
//!
//! It lists space that was free when a log epoch began. Whatever was allocated since is named in that epoch's log.

use crate::allocator::Allocator;
use crate::format::{Extent, UNIT};
use crate::runs::Runs;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

const VERSION: u8 = 1;
/// Only the runs with the highest addresses are stored. Shards are placed from the lowest, so the large runs are among them.
const RUNS_MAX: usize = 65_536;

/// Layout: docs/format/device.md.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FreeMap {
    /// It is valid only while this is the log's epoch. Every release begins a new epoch when it opens a device.
    pub(crate) epoch: u64,
    capacity: u64,
    /// Free bytes that are not in `runs`.
    pub(crate) unlisted_bytes: u64,
    pub(crate) shards: u64,
    /// The largest allocation number.
    pub(crate) allocation: u64,
    /// From the highest address.
    runs: Vec<Extent>,
}

impl FreeMap {
    /// The map of a device whose log has no frame of `epoch` yet, apart from its snapshot.
    pub(crate) fn new(epoch: u64, space: &Allocator, shards: u64, allocation: u64) -> Self {
        let (capacity, runs) = (space.capacity(), space.free_runs().rev().take(RUNS_MAX).collect::<Vec<_>>());
        let unlisted_bytes = capacity - space.used_bytes() - crate::allocator::sum(&runs);
        Self { epoch, capacity, unlisted_bytes, shards, allocation, runs }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![VERSION];
        postcard::to_extend(self, &mut bytes).expect("numbers can be encoded");
        bytes.extend(xxh3_64(&bytes).to_le_bytes());
        bytes
    }

    /// `None` if it is damaged or has another version.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (content, checksum) = bytes.split_last_chunk()?;
        let fields = content.strip_prefix(&[VERSION]).filter(|_| xxh3_64(content) == u64::from_le_bytes(*checksum))?;
        postcard::from_bytes(fields).ok()
    }

    /// The space of `area` that is certainly free. `allocated`: what the log of `epoch` leaves in use. `None` if the map
    /// is of another epoch or area.
    pub(crate) fn still_free(&self, epoch: u64, area: Extent, allocated: impl Iterator<Item = Extent>) -> Option<Runs> {
        if (self.epoch, self.capacity) != (epoch, area.bytes) {
            return None;
        }
        let (mut free, mut limit) = (Runs::default(), area.offset + area.bytes);
        for run in &self.runs {
            let is_aligned = run.bytes > 0 && (run.offset | run.bytes).is_multiple_of(UNIT);
            if !is_aligned || run.offset < area.offset || run.offset.checked_add(run.bytes)? > limit {
                return None;
            }
            free.insert(*run);
            limit = run.offset;
        }
        for extent in allocated {
            extent.offset.checked_add(extent.bytes)?;
            free.remove(extent);
        }
        Some(free)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AREA: Extent = units(64, 1000);

    const fn units(offset: u64, count: u64) -> Extent {
        Extent { offset: offset * UNIT, bytes: count * UNIT }
    }

    fn map() -> FreeMap {
        let mut space = Allocator::new(AREA);
        assert!(space.claim(units(100, 400)));
        FreeMap::new(7, &space, 20_000, 6 << 32)
    }

    #[test]
    fn the_stored_free_map_has_its_golden_bytes_and_any_damage_is_noticed() {
        let golden = include_bytes!("../golden/free-map-1");
        assert_eq!(map().encode(), golden);
        assert_eq!(FreeMap::decode(golden), Some(map()));
        for at in 0..golden.len() {
            let mut damaged = golden.to_vec();
            damaged[at] ^= 1;
            assert_eq!((FreeMap::decode(&damaged), FreeMap::decode(&golden[..at])), (None, None));
        }
    }

    #[test]
    fn a_stored_free_map_counts_only_in_its_epoch_and_without_what_the_log_names() {
        let free = |epoch, area| {
            let free = map().still_free(epoch, area, [units(64, 36), units(490, 20)].into_iter())?;
            Some(free.iter().collect::<Vec<_>>())
        };
        assert_eq!(free(7, AREA), Some(vec![units(510, 554)]));
        assert_eq!([free(6, AREA), free(8, AREA), free(7, units(64, 2000))], [None, None, None]);
    }
}
