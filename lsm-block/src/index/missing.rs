//! Positions that listed segments miss. They are asked for all the time, so they are kept in order and not looked for.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use xsan_types::{PgId, ShardIndex};

/// Positions as bits.
pub(crate) fn mask_of(holes: &[ShardIndex]) -> u64 {
    holes.iter().filter(|hole| hole.0 < 64).fold(0, |mask, hole| mask | 1 << hole.0)
}

pub(crate) fn holes_of(mask: u64) -> Vec<ShardIndex> {
    (0..64).filter(|bit| mask >> bit & 1 == 1).map(ShardIndex).collect()
}

/// Missing positions of a placement group. All segments that miss just these have the same redundancy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GroupHoles {
    pub(crate) pg: PgId,
    pub(crate) mask: u64,
}

/// What each segment misses, and the other way round.
#[derive(Default)]
pub(super) struct Missing {
    by_segment: BTreeMap<u64, GroupHoles>,
    /// No set is empty.
    by_holes: BTreeMap<GroupHoles, BTreeSet<u64>>,
}

impl Missing {
    pub(super) fn get(&self, number: u64) -> u64 {
        self.by_segment.get(&number).map_or(0, |holes| holes.mask)
    }

    pub(super) fn set(&mut self, number: u64, pg: PgId, mask: u64) {
        self.remove(number);
        if mask != 0 {
            let holes = GroupHoles { pg, mask };
            self.by_segment.insert(number, holes);
            self.by_holes.entry(holes).or_default().insert(number);
        }
    }

    pub(super) fn remove(&mut self, number: u64) {
        if let Some(holes) = self.by_segment.remove(&number)
            && let Entry::Occupied(mut numbers) = self.by_holes.entry(holes)
        {
            numbers.get_mut().remove(&number);
            if numbers.get().is_empty() {
                numbers.remove();
            }
        }
    }

    pub(super) fn segment_count(&self) -> usize {
        self.by_segment.len()
    }

    pub(super) fn holes(&self) -> Vec<GroupHoles> {
        self.by_holes.keys().copied().collect()
    }

    /// The first segment behind number `after` that has just these holes.
    pub(super) fn next_with(&self, holes: GroupHoles, after: u64) -> Option<u64> {
        self.by_holes.get(&holes)?.range((Bound::Excluded(after), Bound::Unbounded)).next().copied()
    }
}
