//! Segments from which all that is alive is to be copied: those of other volumes while a clone is flattened, and the volume's own
//! in pools that are not its target pool any more (docs/design/index.md#changing-pools), or with plain blocks once it is encrypted
//! (docs/design/security.md#conversion).

use super::Index;
use super::format::IndexSegment;
use super::pages::Roots;
use super::segments::{Line, first_of};
use std::collections::BTreeSet;
use xsan_types::PoolId;

/// What a volume has in pools that are not its target pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Elsewhere {
    /// Its segments there, also those that only snapshots need.
    pub segments: u64,
    /// What is alive in them, as the last checkpoint says, the index's own pages included.
    pub live_bytes: u64,
    /// These pages.
    pub page_bytes: u64,
}

impl Index {
    /// Whether the index has no page in segments of other volumes from the next checkpoint on.
    pub(crate) fn set_flattening(&self, flattens: bool) {
        self.state().flattens = flattens;
    }

    /// New segments are in `target_pool`, and those of the index possibly in `index_pool`.
    pub fn set_pools(&self, target_pool: PoolId, index_pool: Option<PoolId>) {
        let mut state = self.state();
        state.segments.set_target_pool(target_pool, index_pool);
        state.update_usage();
    }

    /// What the volume has in other pools.
    pub fn elsewhere(&self) -> Elsewhere {
        self.state().segments.elsewhere()
    }

    /// Whether something is alive in unwanted segments.
    pub fn has_unwanted(&self) -> bool {
        let state = self.state();
        let Elsewhere { live_bytes, page_bytes, .. } = state.segments.elsewhere();
        let borrowed_pages = if state.flattens { state.segments.borrowed_bytes().1 } else { 0 };
        let borrows = state.flattens && state.segments.has_borrowed_entries();
        // Pages move with checkpoints that read all they can.
        let moves_pages = !state.reads_less && state.damage.is_empty();
        let plain = state.segments.plain();
        let has_pages = page_bytes > 0 || borrowed_pages > 0 || plain.page_bytes > 0;
        live_bytes > page_bytes || borrows || plain.live_bytes > 0 || (has_pages && moves_pages)
    }

    /// Whether the next checkpoints read no more than they must: one has failed.
    pub fn read_less(&self, less: bool) {
        self.state().reads_less = less;
    }

    /// Unwanted data segments that have live data, the first ones with about so many bytes of it. `skipped` are left out.
    pub fn unwanted(&self, skipped: &BTreeSet<u64>, bytes_max: u64) -> Vec<u64> {
        let state = self.state();
        let is_unwanted = |line: &&Line| state.segments.is_unwanted_data(line, state.flattens);
        let lines = state.segments.lines().filter(is_unwanted);
        first_of(lines.filter(|line| !skipped.contains(&line.number)), bytes_max)
    }

    /// The same where space is short: only segments whose copy takes less space, and whose space comes back with it.
    /// `is_dearer` says of a pool whether data takes more there.
    pub fn saving(&self, skipped: &BTreeSet<u64>, bytes_max: u64, is_dearer: impl Fn(PoolId) -> bool) -> Vec<u64> {
        let state = self.state();
        let is_saving = |line: &&Line| {
            let oldest = || state.segments.members_of(line.number).next().map_or(line.number, |first| first.number);
            state.segments.is_unwanted(line.number, line.pg, false)
                && !line.is_cold
                && is_dearer(line.pg.pool)
                && oldest() > state.pins.newest()
        };
        first_of(state.segments.lines().filter(|line| !skipped.contains(&line.number)).filter(is_saving), bytes_max)
    }

    /// Unwanted index segments with live pages.
    pub(super) fn unwanted_pages(&self, roots: &Roots) -> BTreeSet<u64> {
        let state = self.state();
        if state.reads_less {
            return BTreeSet::new();
        }
        let (segments, live) = (&state.segments, roots.segments.values().filter(|one| one.live > 0));
        let is_plain = |one: &IndexSegment| segments.plain().page_bytes > 0 && segments.has_plain_checksums(one);
        live.filter(|one| segments.is_unwanted(one.name.number, one.name.pg, state.flattens) || is_plain(one))
            .map(|one| one.name.number)
            .collect()
    }
}
