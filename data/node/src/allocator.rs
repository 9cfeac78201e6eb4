//! Free space of the extent area. Pure.
//!
//! Shards are placed from the lowest address, open replicas from the highest. So the small writes of journals come to the same
//! places again and again. In a file or on a thin device the first write to a place costs several times as much as the next ones.

use crate::format::{Extent, UNIT};
use crate::free_runs::FreeRuns;
use crate::runs::Runs;

/// Most extents of one allocation.
pub const EXTENTS_MAX: usize = 64;

/// What space is taken for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// A shard: it stays.
    Shard,
    /// An open replica: it goes when its segment is sealed.
    Replica,
}

/// What is free, and what the disk does not know to be.
#[derive(Clone, Debug, Default)]
pub struct Allocator {
    capacity: u64,
    free: FreeRuns,
    /// Not yet known to be free or used, because the shard index is still being read (docs/design/disks.md#opening-large-disks).
    unknown: Runs,
    /// An estimate of how much of that is free.
    unknown_free_bytes: u64,
    /// Free since the last [`Allocator::age`]...
    given_back: Runs,
    /// ...and since before it: to be discarded.
    unused: Runs,
    /// Free, and on its way to be discarded.
    discarding_bytes: u64,
}

impl Allocator {
    /// Everything in `area` is free.
    pub fn new(area: Extent) -> Self {
        let mut new = Self::unloaded(area);
        new.load_rest(usize::MAX);
        new
    }

    /// Nothing in `area` is known to be free.
    pub(crate) fn unloaded(area: Extent) -> Self {
        let capacity = area.bytes / UNIT * UNIT;
        let mut new = Self { capacity, free: FreeRuns::new(area.offset + capacity), ..Self::default() };
        new.unknown.insert(Extent { offset: area.offset, bytes: capacity });
        new
    }

    /// Notes that unknown space is in use. `false` if not all of it is unknown.
    pub(crate) fn load_used(&mut self, extent: Extent) -> bool {
        self.unknown.take(extent).is_some()
    }

    /// Notes that unknown space is free, and that about `more_bytes` of the rest are.
    pub(crate) fn load_free(&mut self, free: &Runs, more_bytes: u64) {
        for run in free.iter() {
            if self.unknown.take(run).is_some() {
                self.free.insert(run);
            }
        }
        self.unknown_free_bytes = more_bytes;
    }

    /// Frees up to `runs` of the space that is still unknown after all its users were loaded. Returns whether any is left.
    pub(crate) fn load_rest(&mut self, runs: usize) -> bool {
        let rest: Vec<Extent> = self.unknown.iter().take(runs).collect();
        for run in rest {
            self.unknown.remove(run);
            self.free.insert(run);
        }
        self.unknown_free_bytes = self.unknown.bytes();
        self.unknown_free_bytes > 0
    }

    /// The free runs, from the lowest address.
    pub(crate) fn free_runs(&self) -> impl DoubleEndedIterator<Item = Extent> {
        self.free.runs().iter()
    }

    /// Bytes of the area.
    pub fn capacity(&self) -> u64 {
        self.capacity
    }

    /// Bytes that can be allocated.
    pub fn free_bytes(&self) -> u64 {
        self.free.runs().bytes()
    }

    /// Bytes in use; an estimate while the shard index is being read.
    pub fn used_bytes(&self) -> u64 {
        self.capacity - self.free_bytes() - self.discarding_bytes - self.unknown_free_bytes.min(self.unknown.bytes())
    }

    /// What was given back so far is to be discarded, unless it is taken before. `false`: there is nothing.
    pub fn age(&mut self) -> bool {
        for extent in std::mem::take(&mut self.given_back).iter() {
            self.unused.insert(extent);
        }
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
    pub fn take(&mut self, bytes: u64, usage: Usage) -> Option<Vec<Extent>> {
        let bytes = bytes.next_multiple_of(UNIT);
        let taken = self.in_one_run(bytes, usage).map(|extent| vec![extent]).or_else(|| self.in_pieces(bytes))?;
        taken.iter().for_each(|extent| self.cut(*extent));
        Some(taken)
    }

    fn in_one_run(&self, bytes: u64, usage: Usage) -> Option<Extent> {
        let offset = match usage {
            Usage::Shard => self.free.first_fit(bytes)?.offset,
            Usage::Replica => self.free.last_fit(bytes).map(|run| run.offset + run.bytes - bytes)?,
        };
        Some(Extent { offset, bytes })
    }

    /// The largest runs first.
    fn in_pieces(&mut self, bytes: u64) -> Option<Vec<Extent>> {
        if bytes > self.free_bytes().min(self.free.largest().saturating_mul(EXTENTS_MAX as u64)) {
            return None;
        }
        // The index shows only the largest run, so each is taken out until the next has been found.
        let mut runs = Vec::new();
        while runs.len() < EXTENTS_MAX
            && sum(&runs) < bytes
            && let Some(run) = self.free.last_fit(self.free.largest())
        {
            self.free.take(run);
            runs.push(run);
        }
        runs.iter().for_each(|run| self.free.insert(*run));
        Some(first_bytes(runs.into_iter(), bytes)).filter(|pieces| sum(pieces) == bytes)
    }

    /// Takes exactly this extent. `false` if not all of it is free.
    #[must_use]
    pub fn claim(&mut self, extent: Extent) -> bool {
        let is_free = self.free.take(extent);
        if is_free {
            self.given_back.remove(extent);
            self.unused.remove(extent);
        }
        is_free
    }

    /// Gives extents back.
    ///
    /// # Panics
    /// When a part of one is free already: a bug that would give the same place to two users.
    pub fn put_back(&mut self, extents: &[Extent]) {
        for extent in extents {
            self.unknown.remove(*extent);
            self.free.insert(*extent);
            self.given_back.insert(*extent);
        }
    }

    fn cut(&mut self, extent: Extent) {
        assert!(extent.bytes == 0 || self.claim(extent), "extent {extent:?} is not free");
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

/// Their bytes. They may come from a damaged log.
pub(crate) fn sum(extents: &[Extent]) -> u64 {
    extents.iter().fold(0, |sum, extent| sum.saturating_add(extent.bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_busy_journal_keeps_its_places_and_they_are_not_discarded() {
        let mut allocator = Allocator::new(Extent { offset: UNIT, bytes: 512 * UNIT });
        let first = allocator.take(16 * UNIT, Usage::Replica).unwrap();
        allocator.put_back(&first);
        for _ in 0..5 {
            allocator.age();
            allocator.take(4 * UNIT, Usage::Shard).unwrap();
            assert_eq!(allocator.take(16 * UNIT, Usage::Replica).unwrap(), first);
            allocator.put_back(&first);
            assert_eq!(allocator.begin_discard(99 * UNIT), []);
        }
        allocator.age();
        assert_eq!(allocator.begin_discard(99 * UNIT), first, "it has come to rest");
    }

    #[test]
    fn what_is_left_of_a_place_that_was_taken_in_part_is_discarded() {
        let mut allocator = Allocator::new(Extent { offset: 0, bytes: 512 * UNIT });
        let shard = allocator.take(16 * UNIT, Usage::Shard).unwrap();
        allocator.put_back(&shard);
        allocator.age();
        allocator.take(UNIT, Usage::Shard).unwrap();
        assert_eq!(allocator.begin_discard(99 * UNIT), [Extent { offset: UNIT, bytes: 15 * UNIT }]);
    }

    /// The policy, stated by walking all runs.
    fn reference_take(free: &Runs, bytes: u64, usage: Usage) -> Option<Vec<Extent>> {
        let mut runs: Vec<Extent> = free.iter().collect();
        let offset = match usage {
            Usage::Shard => runs.iter().find(|run| run.bytes >= bytes).map(|run| run.offset),
            Usage::Replica => runs.iter().rfind(|run| run.bytes >= bytes).map(|run| run.offset + run.bytes - bytes),
        };
        runs.sort_unstable_by_key(|run| std::cmp::Reverse((run.bytes, run.offset)));
        let pieces = Some(first_bytes(runs.into_iter().take(EXTENTS_MAX), bytes)).filter(|all| sum(all) == bytes);
        offset.map(|offset| vec![Extent { offset, bytes }]).or(pieces)
    }

    #[test]
    fn the_index_chooses_the_same_extents_as_a_walk_over_all_runs() {
        for seed in 0..8u64 {
            let mut draws = (0u64..).map(|step| xxhash_rust::xxh3::xxh3_64_with_seed(&step.to_le_bytes(), seed));
            let mut below = |limit: u64| draws.next().unwrap() % limit;
            let area = Extent { offset: 192 * UNIT, bytes: (3000 << seed) * UNIT };
            let (mut allocator, mut free, mut held) = (Allocator::new(area), Runs::default(), Vec::new());
            free.insert(area);
            for _ in 0..3000 {
                if held.is_empty() || below(5) < 3 {
                    let largest = if below(20) == 0 { 600 } else { 16 } << seed;
                    let (bytes, usage) =
                        ((1 + below(largest)) * UNIT, [Usage::Shard, Usage::Replica][below(2) as usize]);
                    let taken = allocator.take(bytes, usage);
                    assert_eq!(taken, reference_take(&free, bytes, usage), "seed {seed}");
                    taken.iter().flatten().for_each(|extent| free.remove(*extent));
                    held.extend(taken.into_iter().flatten());
                } else {
                    let extent = held.swap_remove(below(held.len() as u64) as usize);
                    allocator.put_back(&[extent]);
                    free.insert(extent);
                }
            }
        }
    }

    proptest! {
        #[test]
        fn no_place_is_given_to_two_users(steps in proptest::collection::vec((any::<bool>(), 1u64..40), 1..200)) {
            let area = Extent { offset: UNIT, bytes: 512 * UNIT };
            let mut allocator = Allocator::new(area);
            let mut held: Vec<Vec<Extent>> = Vec::new();
            for (take, units) in steps {
                if take {
                    match allocator.take(units * UNIT, if units % 2 == 0 { Usage::Shard } else { Usage::Replica }) {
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
