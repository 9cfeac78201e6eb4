//! Chooses the victims whose garbage a pass can free without weakening any data (docs/design/space.md#outages).

use super::Cleaner;
use crate::index::PassLimits;
use crate::volume::shared::Shared;
use xsan_types::SegmentName;

impl Cleaner {
    /// Chooses the victims that free space, or show or place it better. `is_awaited`: a write depends on exact figures.
    pub(super) fn plan_cleaning(&mut self, shared: &Shared, limits: PassLimits, is_awaited: bool) -> Vec<u64> {
        if self.pool_space.keeps_garbage {
            return self.gaining_victims(shared, limits);
        }
        let sample = self.plan_sample(shared, limits, is_awaited);
        if !sample.is_empty() {
            return sample;
        }
        let victims = self.gaining_victims(shared, limits);
        if victims.is_empty() && self.is_urgent() { self.plan_move(shared, limits) } else { victims }
    }

    /// A copy needs the redundancy of its best source, so segments that need stand-ins take turns with those that need none.
    fn gaining_victims(&mut self, shared: &Shared, limits: PassLimits) -> Vec<u64> {
        let (store, pool_space) = (&shared.store, self.pool_space);
        let Some(most) = pool_space.copies_survive else { return self.victims_among(shared, limits, |_| true) };
        // The witness soon has no space for stand-ins.
        let first = store.relies_on_witness() || !self.took_bare;
        for is_bare in
            [first, !first].into_iter().filter(|is_bare| !is_bare || pool_space.bare_copies_survive.is_some())
        {
            let copy_weight = if is_bare { 1.0 - pool_space.offline_part } else { limits.copy_weight };
            let victims = self.victims_among(shared, PassLimits { copy_weight, ..limits }, |name| {
                let survives = store.redundancy(name);
                survives <= most && (Some(survives) <= pool_space.bare_copies_survive) == is_bare
            });
            if !victims.is_empty() {
                self.took_bare = is_bare;
                return victims;
            }
        }
        Vec::new()
    }

    fn victims_among(&self, shared: &Shared, limits: PassLimits, admits: impl Fn(SegmentName) -> bool) -> Vec<u64> {
        let (index, store, target_pool) = (&shared.index, &shared.store, shared.store.target_pool().pool);
        // In a pool with more overhead, a copy may take more space than its source.
        let grows = |pool| {
            pool != target_pool && self.is_under_pressure() && store.overhead(target_pool) > store.overhead(pool)
        };
        let is_kept = |number| self.kept_below.is_some_and(|first_freed| number < first_freed);
        let awaits_merge = self.emptied.iter().filter(|number| !index.frees_by_packing(**number));
        let skipped = awaits_merge.chain(&self.unreadable).copied().collect();
        index.victims(&skipped, limits, |name| !is_kept(name.number) && !grows(name.pg.pool) && admits(name))
    }
}
