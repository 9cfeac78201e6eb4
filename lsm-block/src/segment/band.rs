//! Bands (docs/design/writes.md#rows-and-bands): the same blocks of every shard of a row segment.
//! Parity is computed across shards, so a band is written and decoded without its neighbours. A row is a band of a unit's height.

use std::ops::Range;
use xsan_types::{BLOCK_BYTES, UNIT_BYTES};

/// Blocks of a unit.
pub const UNIT_BLOCKS: u32 = (UNIT_BYTES / BLOCK_BYTES) as u32;

/// A band. Its data blocks count in the order of their positions in the segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Band {
    /// Data shards.
    k: u32,
    /// Blocks of a shard that lie before it.
    start: u32,
    /// The same that lie before its end.
    end: u32,
}

impl Band {
    /// These blocks of each shard of a scheme with `k` data shards.
    pub fn new(k: usize, Range { start, end }: Range<u32>) -> Self {
        Self { k: k as u32, start, end }
    }

    /// The band that a record names. `None`: no band begins there, or none has so many blocks.
    pub fn at(k: usize, first_block: u32, blocks: u32) -> Option<Self> {
        let k = k as u32;
        let (row, inside) = (first_block.checked_div(k * UNIT_BLOCKS)?, first_block % (k * UNIT_BLOCKS));
        let start = row * UNIT_BLOCKS + inside;
        // Its positions must not wrap.
        first_block.checked_add(blocks)?.checked_add(2 * k * UNIT_BLOCKS)?;
        (inside < UNIT_BLOCKS && blocks.is_multiple_of(k)).then(|| Self { k, start, end: start + blocks / k })
    }

    /// The band of `height` blocks a shard that follows this one.
    #[must_use]
    pub fn next(self, height: u32) -> Self {
        Self { start: self.end, end: self.end + height, ..self }
    }

    /// What is left of its last row behind it.
    #[must_use]
    pub fn rest_of_row(self) -> Self {
        self.next(self.end.next_multiple_of(UNIT_BLOCKS) - self.end)
    }

    /// Data shards.
    pub fn k(self) -> u32 {
        self.k
    }

    /// Which blocks of each shard it has.
    pub fn shard_blocks(self) -> Range<u32> {
        self.start..self.end
    }

    /// The same in bytes.
    pub fn shard_bytes(self) -> Range<u64> {
        u64::from(self.start) * BLOCK_BYTES..u64::from(self.end) * BLOCK_BYTES
    }

    /// Its data blocks.
    pub fn blocks(self) -> u32 {
        (self.end - self.start) * self.k
    }

    /// Bytes of the segment up to the end of its last row.
    pub fn segment_bytes(self) -> u64 {
        u64::from(self.end.next_multiple_of(UNIT_BLOCKS) * self.k) * BLOCK_BYTES
    }

    /// Whether it begins and ends with a row: all that older releases know.
    pub fn is_whole_rows(self) -> bool {
        self.start.is_multiple_of(UNIT_BLOCKS) && self.end.is_multiple_of(UNIT_BLOCKS)
    }

    /// Position of its first block in the segment.
    pub fn first_block(self) -> u32 {
        self.start / UNIT_BLOCKS * UNIT_BLOCKS * self.k + self.start % UNIT_BLOCKS
    }

    /// Its parts, each of which lies in one row.
    pub fn by_row(self) -> impl Iterator<Item = Self> {
        let mut start = self.start;
        std::iter::from_fn(move || {
            let end = self.end.min((start + 1).next_multiple_of(UNIT_BLOCKS));
            (start < end).then(|| Self { start: std::mem::replace(&mut start, end), end, ..self })
        })
    }

    /// Positions of its blocks in the segment, rising.
    pub fn positions(self) -> impl Iterator<Item = u32> {
        self.by_row().flat_map(|part| {
            let units = (0..part.k).map(move |shard| part.first_block() + shard * UNIT_BLOCKS);
            units.flat_map(move |first| first..first + (part.end - part.start))
        })
    }

    /// The same, those that follow each other together.
    pub fn runs(self) -> Vec<Range<u32>> {
        let mut runs: Vec<Range<u32>> = Vec::new();
        for position in self.positions() {
            match runs.last_mut() {
                Some(last) if last.end == position => last.end += 1,
                _ => runs.push(position..position + 1),
            }
        }
        runs
    }

    /// Whether the block at `position` is in a later band.
    pub fn ends_before(self, position: u32) -> bool {
        self.end <= position / (self.k * UNIT_BLOCKS) * UNIT_BLOCKS + position % UNIT_BLOCKS
    }

    /// How many of its blocks come before the one at `position`. `None`: that is none of them.
    pub fn ordinal(self, position: u32) -> Option<u32> {
        let row = position / (self.k * UNIT_BLOCKS) * UNIT_BLOCKS;
        let (shard, block) = (position / UNIT_BLOCKS % self.k, row + position % UNIT_BLOCKS);
        let (start, end) = (self.start.max(row), self.end.min(row + UNIT_BLOCKS));
        (start..end).contains(&block).then(|| (start - self.start) * self.k + shard * (end - start) + block - start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_band_has_the_same_blocks_of_every_unit() {
        assert_eq!(Band::new(2, 14..18).runs(), [14..16, 30..34, 48..50]);
        assert_eq!(Band::new(4, 16..48).runs(), Vec::from_iter(Some(64..192)));
    }

    proptest! {
        #[test]
        fn bands_that_follow_each_other_fill_rows_once(k in 1usize..9, heights in prop::collection::vec(1u32..40, 1..9)) {
            let (mut band, mut positions) = (Band::new(k, 0..0), Vec::new());
            for height in heights {
                band = band.next(height);
                prop_assert_eq!(Band::at(k, band.first_block(), band.blocks()), Some(band));
                let found = (0..4096).filter_map(|position| Some((band.ordinal(position)?, position)));
                prop_assert!(found.eq((0..).zip(band.positions())));
                prop_assert!(band.positions().all(|at| !band.ends_before(at)));
                prop_assert!(band.next(1).positions().all(|at| band.ends_before(at)));
                positions.extend(band.positions());
            }
            positions.extend(band.rest_of_row().positions());
            positions.sort_unstable();
            prop_assert!(positions.into_iter().eq(0..(band.segment_bytes() / BLOCK_BYTES) as u32));
        }

        #[test]
        fn whatever_a_record_names_is_survived(k in 0usize..65, back in 0u32..20_000, blocks in 0u32..=8192) {
            for band in [back, u32::MAX - back].into_iter().filter_map(|first| Band::at(k, first, blocks)) {
                prop_assert_eq!(band.positions().count(), blocks as usize);
                prop_assert!(band.positions().all(|at| u64::from(at) * BLOCK_BYTES < band.segment_bytes()));
            }
        }
    }
}
