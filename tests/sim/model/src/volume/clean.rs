//! Cleaning (P7): what is alive in sealed segments is copied into one of its own. No member has a replica of that, and no
//! manifest names it: until a registered checkpoint lists it, it is garbage. The sources go with that checkpoint.

use super::bounds::K;
use super::state::{Cleaning, Owner, Place, State};
use super::{Volume, VolumeRule as Rule};
use crate::bits::Bits;
use crate::check::Steps;

impl Volume {
    /// The next step of a pass. Guests write and trim between any two.
    pub(super) fn clean(&self, state: &State, process: usize, steps: &mut Steps<State>) {
        match state.owners[process].cleaning {
            Cleaning::Nothing => self.gather(state, process, steps),
            Cleaning::Gathered(survivors) => self.seal_copy(state, process, survivors, steps),
            Cleaning::Sealing(copy) => {
                self.enter(state, process, copy, steps);
                self.give_up(state, process, copy, steps);
            }
        }
    }

    /// Reads one live block out of a sealed segment, or all that there are, of several segments.
    fn gather(&self, state: &State, process: usize, steps: &mut Steps<State>) {
        if state.left.cleanings == 0 {
            return;
        }
        let owner = &state.owners[process];
        let is_sealed = |place: &&Place| state.is_data(place.record) && owner.sealed.has(place.segment);
        let live: Bits = owner.index.iter().filter(is_sealed).map(|place| place.record).collect();
        let all = (live.count() > 1).then_some(live);
        for survivors in live.iter().map(Bits::one).chain(all) {
            let mut next = *state;
            next.left.cleanings -= 1;
            next.owners[process].cleaning = Cleaning::Gathered(survivors);
            steps.add(next, || format!("O{process} gathers {survivors} to copy"));
        }
    }

    fn seal_copy(&self, state: &State, process: usize, survivors: Bits, steps: &mut Steps<State>) {
        let mut next = *state;
        let Some(copy) = next.new_copy(state.owners[process].generation, survivors) else { return };
        next.owners[process].cleaning = Cleaning::Sealing(copy);
        steps.add(next, || format!("O{process} sends the shards of s{copy}, a copy of {survivors}"));
    }

    /// The copy stands for its sources from here on.
    fn enter(&self, state: &State, process: usize, copy: u8, steps: &mut Steps<State>) {
        if !self.is_safe(state, copy) {
            return;
        }
        let mut next = *state;
        let owner = &mut next.owners[process];
        owner.cleaning = Cleaning::Nothing;
        owner.sealed.add(copy);
        for record in state.segment(copy).records.iter() {
            if self.counts(state, &state.owners[process], record) {
                let block = state.records[usize::from(record)].block;
                owner.index[usize::from(block)] = Place { record, segment: copy };
            }
        }
        steps.add(next, || format!("O{process} enters s{copy} into index and live list"));
    }

    /// Whether a copy is safe enough to stand for its sources: every position has it. [`crate::stand_ins`] shows that complete
    /// stand-ins are as safe.
    fn is_safe(&self, state: &State, copy: u8) -> bool {
        let is_readable = state.segment(copy).answered.count() >= u32::from(K);
        self.has_all_shards(state, copy) || is_readable && !self.hold(Rule::CopyHasEveryPosition)
    }

    /// Whether the copy of a block takes the place of what the index has.
    fn counts(&self, state: &State, owner: &Owner, copied: u8) -> bool {
        let block = state.records[usize::from(copied)].block;
        let now = owner.index[usize::from(block)].record;
        if !self.hold(Rule::CopiesKeepVersion) {
            // It has the newest version of all.
            return true;
        }
        // Without `same-version-only` the newer one wins. But a checkpoint forgets when a block was trimmed
        // (docs/design/index.md#versions-and-copies), and one may have come in between.
        let wins = !state.is_data(now) || state.rank(copied) > state.rank(now);
        now == copied || wins && !self.hold(Rule::SameVersionOnly)
    }

    /// The copy takes too long, or misses positions. What was sent of it may still arrive.
    fn give_up(&self, state: &State, process: usize, copy: u8, steps: &mut Steps<State>) {
        let mut next = *state;
        next.owners[process].cleaning = Cleaning::Nothing;
        next.segments[usize::from(copy)].deleting |= self.bounds.discard;
        steps.add(next, || format!("O{process} gives s{copy} up"));
    }
}
