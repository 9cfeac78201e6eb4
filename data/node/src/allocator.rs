//! Free space of the extent area. Pure.
//!
//! Shards are placed from the lowest address, open replicas from the highest. So the small writes of journals come to the same
//! places again and again. In a file or on a thin device the first write to a place costs several times as much as the next ones.

use crate::format::{Extent, UNIT};
use crate::runs::Runs;

/// Most extents of one allocation.
pub const EXTENTS_MAX: usize = 64;

/// What space is taken for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tenant {
    /// A shard: it stays.
    Shard,
    /// An open replica: it goes when its segment is sealed.
    Replica,
}

/// What is free, and what the disk does not know to be.
#[derive(Clone, Debug, Default)]
pub struct Allocator {
    capacity: u64,
    free: Runs,
    /// Free since the last [`Allocator::age`]...
    given_back: Runs,
    /// ...and since before it: to be discarded.
    unused: Runs,
    /// Free, and on its way to be discarded.
    discarding_bytes: u64,
}

impl Allocator {
    /// Everything in `area` is free.
    #[must_use]
    pub fn new(area: Extent) -> Self {
        let mut new = Self { capacity: area.bytes / UNIT * UNIT, ..Self::default() };
        new.free.insert(Extent { offset: area.offset, bytes: new.capacity });
        new
    }

    /// Bytes of the area.
    #[must_use]
    pub fn capacity(&self) -> u64 {
        self.capacity
    }

    /// Free bytes.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        self.free.bytes()
    }

    /// Bytes that are somebody's.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.capacity - self.free.bytes() - self.discarding_bytes
    }

    /// What was given back so far is to be discarded, unless it is taken before. `false`: there is nothing.
    pub fn age(&mut self) -> bool {
        std::mem::take(&mut self.given_back).iter().for_each(|extent| self.unused.insert(extent));
        self.unused.bytes() > 0
    }

    /// Sets up to `bytes` (rounded up to whole units) aside that are to be discarded, until [`Allocator::end_discard`].
    #[must_use]
    pub fn begin_discard(&mut self, bytes: u64) -> Vec<Extent> {
        let chosen = first_bytes(self.unused.iter(), bytes.next_multiple_of(UNIT));
        chosen.iter().for_each(|extent| self.cut(*extent));
        self.discarding_bytes += sum(&chosen);
        chosen
    }

    /// What was set aside can be taken again.
    pub fn end_discard(&mut self, extents: &[Extent]) {
        self.discarding_bytes -= sum(extents);
        extents.iter().for_each(|extent| self.free.insert(*extent));
    }

    /// Takes `bytes` (rounded up to whole units), in one run if there is one, in at most [`EXTENTS_MAX`] runs else.
    /// `None`: not so much is free; nothing was taken.
    pub fn take(&mut self, bytes: u64, tenant: Tenant) -> Option<Vec<Extent>> {
        let bytes = bytes.next_multiple_of(UNIT);
        let taken = self.in_one_run(bytes, tenant).map(|extent| vec![extent]).or_else(|| self.in_pieces(bytes))?;
        taken.iter().for_each(|extent| self.cut(*extent));
        Some(taken)
    }

    fn in_one_run(&self, bytes: u64, tenant: Tenant) -> Option<Extent> {
        let mut fitting = self.free.iter().filter(|run| run.bytes >= bytes);
        let offset = match tenant {
            Tenant::Shard => fitting.next()?.offset,
            Tenant::Replica => fitting.next_back().map(|run| run.offset + run.bytes - bytes)?,
        };
        Some(Extent { offset, bytes })
    }

    /// The largest runs first.
    fn in_pieces(&self, bytes: u64) -> Option<Vec<Extent>> {
        let mut runs: Vec<Extent> = self.free.iter().collect();
        runs.sort_unstable_by_key(|run| std::cmp::Reverse((run.bytes, run.offset)));
        Some(first_bytes(runs.into_iter().take(EXTENTS_MAX), bytes)).filter(|pieces| sum(pieces) == bytes)
    }

    /// Takes exactly this extent; for rebuilding the state at open. `false` if not all of it is free.
    #[must_use]
    pub fn claim(&mut self, extent: Extent) -> bool {
        let is_free = extent.bytes > 0 && self.free.contains(extent);
        if is_free {
            self.cut(extent);
        }
        is_free
    }

    /// Gives extents back.
    ///
    /// # Panics
    /// When a part of one is free already: a bug that would give the same place to two tenants.
    pub fn put_back(&mut self, extents: &[Extent]) {
        for extent in extents {
            self.free.insert(*extent);
            self.given_back.insert(*extent);
        }
    }

    fn cut(&mut self, extent: Extent) {
        for runs in [&mut self.free, &mut self.given_back, &mut self.unused] {
            runs.remove(extent);
        }
    }
}

/// The first `bytes` of these runs, or all of them.
fn first_bytes(runs: impl Iterator<Item = Extent>, mut bytes: u64) -> Vec<Extent> {
    let piece = |run: Extent| {
        let here = run.bytes.min(bytes);
        bytes -= here;
        (here > 0).then_some(Extent { offset: run.offset, bytes: here })
    };
    runs.map_while(piece).collect()
}

/// Their bytes.
pub(crate) fn sum(extents: &[Extent]) -> u64 {
    extents.iter().map(|extent| extent.bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_busy_journal_keeps_its_places_and_they_are_not_discarded() {
        let mut allocator = Allocator::new(Extent { offset: UNIT, bytes: 512 * UNIT });
        let first = allocator.take(16 * UNIT, Tenant::Replica).unwrap();
        allocator.put_back(&first);
        for _ in 0..5 {
            allocator.age();
            allocator.take(4 * UNIT, Tenant::Shard).unwrap();
            assert_eq!(allocator.take(16 * UNIT, Tenant::Replica).unwrap(), first);
            allocator.put_back(&first);
            assert_eq!(allocator.begin_discard(99 * UNIT), []);
        }
        allocator.age();
        assert_eq!(allocator.begin_discard(99 * UNIT), first, "it has come to rest");
    }

    #[test]
    fn what_is_left_of_a_place_that_was_taken_in_part_is_discarded() {
        let mut allocator = Allocator::new(Extent { offset: 0, bytes: 512 * UNIT });
        let shard = allocator.take(16 * UNIT, Tenant::Shard).unwrap();
        allocator.put_back(&shard);
        allocator.age();
        allocator.take(UNIT, Tenant::Shard).unwrap();
        assert_eq!(allocator.begin_discard(99 * UNIT), [Extent { offset: UNIT, bytes: 15 * UNIT }]);
    }

    proptest! {
        #[test]
        fn no_place_is_given_to_two_tenants(steps in proptest::collection::vec((any::<bool>(), 1u64..40), 1..200)) {
            let area = Extent { offset: UNIT, bytes: 512 * UNIT };
            let mut allocator = Allocator::new(area);
            let mut held: Vec<Vec<Extent>> = Vec::new();
            for (take, units) in steps {
                if take {
                    match allocator.take(units * UNIT, if units % 2 == 0 { Tenant::Shard } else { Tenant::Replica }) {
                        Some(extents) => {
                            prop_assert_eq!(extents.iter().map(|e| e.bytes).sum::<u64>(), units * UNIT);
                            held.push(extents);
                        }
                        None => prop_assert!(allocator.free_bytes() < units * UNIT || held.len() > 1),
                    }
                } else if !held.is_empty() {
                    let extents = held.swap_remove(units as usize % held.len());
                    allocator.put_back(&extents);
                    if units % 3 == 0 {
                        let aside = allocator.begin_discard(20 * UNIT);
                        let inside = |extent: &Extent| held.iter().flatten().any(|of| {
                            of.offset < extent.offset + extent.bytes && extent.offset < of.offset + of.bytes
                        });
                        prop_assert!(!aside.iter().any(inside), "only free space is discarded");
                        allocator.end_discard(&aside);
                        allocator.age();
                    }
                }
                let mut all: Vec<Extent> = held.iter().flatten().copied().collect();
                all.sort();
                prop_assert!(all.windows(2).all(|w| w[0].offset + w[0].bytes <= w[1].offset));
                let used: u64 = all.iter().map(|e| e.bytes).sum();
                prop_assert_eq!(allocator.free_bytes() + used, area.bytes);
            }
            let mut again = Allocator::new(area);
            for extent in held.iter().flatten() {
                prop_assert!(again.claim(*extent));
                prop_assert!(!again.claim(*extent));
            }
            prop_assert_eq!(again.free_bytes(), allocator.free_bytes());
        }
    }
}
