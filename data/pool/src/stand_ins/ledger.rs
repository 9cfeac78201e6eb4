//! What an owner knows of its segments with holes. In memory only: reconcile fills it again after a take-over.
//!
//! Bounds: one entry for each segment with holes, and for each failed seal until its name is deleted.

use super::layout::Layout;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry as MapEntry;
use std::sync::{Mutex, MutexGuard, PoisonError};
use xsan_env::Moment;
use xsan_types::{PoolId, SegmentName, ShardIndex};

/// One segment.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) layout: Layout,
    /// It lacks stand-ins because there was no space for them.
    pub(crate) is_unprotected: bool,
    /// When adding them was last tried in vain.
    pub(crate) tried: Option<Moment>,
}

/// The segments of one volume.
#[derive(Default)]
pub(crate) struct Ledger(Mutex<Entries>);

/// See [`Ledger::lock`].
#[derive(Default)]
pub(crate) struct Entries {
    by_segment: BTreeMap<SegmentName, Entry>,
    /// How many segments have each layout. Status reads this, so that its cost does not grow with the outage.
    layouts: BTreeMap<Layout, usize>,
    unprotected: usize,
    /// The last seal was refused, because its stand-ins found no space.
    pub(crate) is_waiting: bool,
}

impl Ledger {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Entries {
    pub(crate) fn get(&self, segment: SegmentName) -> Option<&Entry> {
        self.by_segment.get(&segment)
    }

    pub(crate) fn layouts(&self) -> impl Iterator<Item = &Layout> {
        self.layouts.keys()
    }

    /// The segments of a pool that have stand-ins, the newest first.
    pub(crate) fn with_stand_ins(&self, pool: PoolId) -> Vec<SegmentName> {
        let protected = self.by_segment.iter().rev().filter(|(_, entry)| !entry.layout.stand_ins.is_empty());
        protected.map(|(name, _)| *name).filter(|name| name.pg.pool == pool).collect()
    }

    pub(crate) fn unprotected(&self) -> usize {
        self.unprotected
    }

    pub(crate) fn remove(&mut self, segment: SegmentName) -> Option<Entry> {
        let entry = self.by_segment.remove(&segment)?;
        self.unprotected -= usize::from(entry.is_unprotected);
        if let MapEntry::Occupied(mut count) = self.layouts.entry(entry.layout.clone()) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        Some(entry)
    }

    /// Replaces a segment's entry and returns the previous one. A segment without holes has none.
    pub(crate) fn replace(&mut self, segment: SegmentName, entry: Entry) -> Option<Entry> {
        let previous = self.remove(segment);
        if !entry.layout.holes.is_empty() {
            self.unprotected += usize::from(entry.is_unprotected);
            *self.layouts.entry(entry.layout.clone()).or_default() += 1;
            self.by_segment.insert(segment, entry);
        }
        previous
    }

    /// These positions have their shards now. Returns those that may have stand-ins.
    pub(crate) fn note_filled(&mut self, segment: SegmentName, mut filled: Vec<ShardIndex>) -> Vec<ShardIndex> {
        let Some(mut entry) = self.remove(segment) else { return filled };
        let layout = &mut entry.layout;
        layout.holes.retain(|hole| !filled.contains(hole));
        filled.retain(|index| layout.stand_ins.iter().any(|one| one.index == *index));
        layout.stand_ins.retain(|one| !filled.contains(&one.index));
        self.replace(segment, entry);
        filled
    }
}
