//! Blocks that guests have read, in memory, for all volumes of a gateway.
//!
//! A block is known by its place in a segment. A place never holds anything else, so nothing is invalidated, and clones
//! share what they read of their parent. Only blocks that are read again stay for long: a scan washes nothing out.

use crate::index::hash::FixedState;
use crate::segment::BLOCK;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, UnitWeighter};
use std::sync::Arc;
use xsan_env::{Buf, BufPool};
use xsan_types::{BLOCK_BYTES, Crc32c, SegmentName, crc32c};

/// Memory of a block with its key, and with its share of the keys of blocks that have left.
const ENTRY_BYTES: u64 = BLOCK_BYTES + 256;
/// Locks. Their number does not follow the machine: a seed of the simulator is the same run everywhere.
const SHARDS: usize = 16;

/// Bounded cache of verified blocks. Memory is taken as it fills.
pub struct BlockCache {
    blocks: Cache<(SegmentName, u32), Arc<[u8]>, UnitWeighter, FixedState>,
    blocks_max: u64,
}

impl Default for BlockCache {
    /// One that keeps nothing.
    fn default() -> Self {
        Self::new(0)
    }
}

impl BlockCache {
    /// A cache of at most `bytes_max` bytes, its bookkeeping included.
    pub fn new(bytes_max: u64) -> Self {
        // The library rounds the space of each shard up.
        let blocks = bytes_max / ENTRY_BYTES / SHARDS as u64 * SHARDS as u64;
        let mut options = OptionsBuilder::new();
        options.shards(SHARDS).weight_capacity(blocks).estimated_items_capacity(blocks as usize);
        let options = options.build().expect("both capacities are given");
        Self {
            blocks: Cache::with_options(options, UnitWeighter, FixedState, DefaultLifecycle::default()),
            blocks_max: blocks,
        }
    }

    /// The blocks with these checksums from `position` on, if all of them are here.
    pub(crate) fn get(&self, segment: SegmentName, position: u32, crcs: &[Crc32c], buffers: &BufPool) -> Option<Buf> {
        let mut bytes = None;
        for (at, crc) in crcs.iter().enumerate() {
            // Verified again (R6): it may have been in memory for months.
            let block = self.blocks.get(&(segment, position + at as u32)).filter(|block| crc32c(block) == *crc)?;
            bytes.get_or_insert_with(|| buffers.get(crcs.len() * BLOCK))[at * BLOCK..][..BLOCK].copy_from_slice(&block);
        }
        Some(bytes?.freeze())
    }

    /// Keeps copies of blocks: the memory that they came in is for I/O, and may be much larger.
    pub(crate) fn insert(&self, segment: SegmentName, position: u32, bytes: &[u8]) {
        if self.blocks_max == 0 {
            return;
        }
        for (position, block) in (position..).zip(bytes.as_chunks::<BLOCK>().0) {
            self.blocks.insert((segment, position), block[..].into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: [u8; BLOCK] = [7; BLOCK];

    fn segment() -> SegmentName {
        SegmentName::from_bytes(&[1; 32])
    }

    /// Whether it was there; afterwards it is.
    fn read(cache: &BlockCache, position: u32) -> bool {
        let found = cache.get(segment(), position, &[crc32c(&BYTES)], &BufPool::new(0, 0));
        if found.is_none() {
            cache.insert(segment(), position, &BYTES);
        }
        found.is_some()
    }

    #[test]
    fn a_scan_neither_makes_it_grow_nor_washes_out_what_is_read_often() {
        let cache = BlockCache::new(8 << 20);
        let found = |positions: std::ops::Range<u32>| positions.filter(|position| read(&cache, *position)).count();
        assert_eq!((found(0..1000), found(0..1000)), (0, 1000));
        assert_eq!(found(1000..30_000), 0);
        assert_eq!(found(0..1000), 1000);
        assert!(cache.blocks.len() as u64 * ENTRY_BYTES <= 8 << 20);
    }

    #[test]
    fn a_block_that_has_changed_in_memory_is_not_given_and_is_replaced() {
        let cache = BlockCache::new(1 << 20);
        cache.insert(segment(), 0, &[6; BLOCK]);
        assert_eq!((read(&cache, 0), read(&cache, 0)), (false, true));
    }

    #[test]
    fn without_memory_nothing_is_kept() {
        let cache = BlockCache::default();
        assert_eq!((read(&cache, 0), read(&cache, 0)), (false, false));
    }
}
