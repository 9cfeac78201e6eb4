//! Cuts what changed into packs. The same changes always give the same packs: what an earlier try has sent is found
//! again by that.

use crate::format::pack::{PACK_BLOCKS, PlanHash};
use crate::index::{Extent, Place};
use xsan_types::{BlockRange, Lba};

/// Blocks that changed, all to data or all to zeroes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change {
    /// Which blocks.
    pub range: BlockRange,
    /// Whether they have data; else they read as zeroes.
    pub has_data: bool,
}

/// Most changes of a step: bounds its memory where a volume is trimmed here and there.
const CHANGES_MAX: usize = 4 * PACK_BLOCKS as usize;

/// Some changes, the data of which makes one pack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// Number of the pack.
    pub pack: u32,
    /// In order of the volume.
    pub changes: Vec<Change>,
    /// Blocks with data. If there are none there is no pack.
    pub data_blocks: u64,
}

impl Step {
    /// Tells packs apart that hold other ranges.
    pub fn hash(&self) -> PlanHash {
        let mut hasher = blake3::Hasher::new_derive_key("xsan backup 1: ranges of a pack");
        for change in self.changes.iter().filter(|change| change.has_data) {
            hasher.update(&change.range.start.0.to_le_bytes()).update(&change.range.count.to_le_bytes());
        }
        *hasher.finalize().as_bytes()
    }

    /// The ranges of the data, cut so that none crosses a multiple of `blocks` in the pack.
    pub fn pieces(&self, blocks: u64) -> Vec<Vec<BlockRange>> {
        let mut pieces = vec![Vec::new()];
        let mut free = blocks;
        for change in self.changes.iter().filter(|change| change.has_data) {
            let (mut at, end) = (change.range.start.0, change.range.end().0);
            while at < end {
                if free == 0 {
                    pieces.push(Vec::new());
                    free = blocks;
                }
                let count = free.min(end - at);
                pieces.last_mut().expect("there is always one").push(BlockRange { start: Lba(at), count });
                (at, free) = (at + count, free - count);
            }
        }
        pieces
    }

    /// Where all blocks lie once `sender` has sent the pack.
    pub fn extents(&self, sender: u32) -> Vec<Extent> {
        let mut position = u64::from(self.pack) * PACK_BLOCKS;
        let extent = |change: &Change| {
            let (first, count) = (change.range.start.0, change.range.count);
            let place = if change.has_data { Place::Packs { sender, position } } else { Place::Zeroes };
            position += if change.has_data { count } else { 0 };
            Extent { first, count, place }
        };
        self.changes.iter().map(extent).collect()
    }
}

/// Makes steps of changes that come in order.
pub struct Planner {
    step: Step,
    pack_blocks: u64,
}

impl Planner {
    /// With so many blocks in a pack; [`PACK_BLOCKS`] but for tests.
    pub fn new(pack_blocks: u64) -> Self {
        assert!((1..=PACK_BLOCKS).contains(&pack_blocks));
        Self { step: Step { pack: 0, changes: Vec::new(), data_blocks: 0 }, pack_blocks }
    }

    /// Takes what fits of `change`, which loses it, and answers the step that is full by that.
    pub fn take(&mut self, change: &mut Change) -> Option<Step> {
        let free = if change.has_data { self.pack_blocks - self.step.data_blocks } else { u64::MAX };
        let count = change.range.count.min(free);
        let range = BlockRange { start: change.range.start, count };
        self.step.changes.push(Change { range, ..*change });
        self.step.data_blocks += if change.has_data { count } else { 0 };
        change.range = BlockRange { start: range.end(), count: change.range.count - count };
        let is_full = self.step.data_blocks == self.pack_blocks || self.step.changes.len() == CHANGES_MAX;
        if is_full { self.finish() } else { None }
    }

    /// What is left, as a step.
    pub fn finish(&mut self) -> Option<Step> {
        let next = self.step.pack + u32::from(self.step.data_blocks > 0);
        let empty = Step { pack: next, changes: Vec::new(), data_blocks: 0 };
        Some(std::mem::replace(&mut self.step, empty)).filter(|step| !step.changes.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(first: u64, count: u64, has_data: bool) -> Change {
        Change { range: BlockRange { start: Lba(first), count }, has_data }
    }

    fn steps(changes: &[Change], pack_blocks: u64) -> Vec<Step> {
        let mut planner = Planner::new(pack_blocks);
        let mut steps = Vec::new();
        for &(mut change) in changes {
            while change.range.count > 0 {
                steps.extend(planner.take(&mut change));
            }
        }
        steps.extend(planner.finish());
        steps
    }

    #[test]
    fn packs_are_full_but_for_the_last() {
        let steps = steps(&[change(0, 3, true), change(5, 100, false), change(200, 9, true), change(300, 1, false)], 5);
        let shapes: Vec<_> = steps.iter().map(|step| (step.pack, step.data_blocks, step.changes.len())).collect();
        assert_eq!(shapes, [(0, 5, 3), (1, 5, 1), (2, 2, 2)]);
        let extents: Vec<Extent> = steps.iter().flat_map(|step| step.extents(7)).collect();
        assert_eq!(extents[2].place, Place::Packs { sender: 7, position: 3 });
        assert_eq!(
            extents[3],
            Extent { first: 202, count: 5, place: Place::Packs { sender: 7, position: PACK_BLOCKS } }
        );
        assert_eq!(extents.iter().map(|extent| extent.count).sum::<u64>(), 113);
    }

    #[test]
    fn pieces_cut_long_ranges_and_gather_short_ones() {
        let step = &steps(&[change(0, 3, true), change(9, 1, false), change(10, 6, true), change(20, 1, true)], 100)[0];
        let pieces: Vec<Vec<_>> = step
            .pieces(4)
            .iter()
            .map(|piece| piece.iter().map(|range| (range.start.0, range.count)).collect())
            .collect();
        assert_eq!(pieces, [vec![(0, 3), (10, 1)], vec![(11, 4)], vec![(15, 1), (20, 1)]]);
    }

    #[test]
    fn a_pack_of_other_ranges_has_another_hash() {
        let hash = |first, count| steps(&[change(first, count, true)], 100)[0].hash();
        assert_eq!(hash(0, 3), hash(0, 3));
        assert!(hash(0, 3) != hash(0, 4) && hash(0, 3) != hash(1, 3));
    }
}
