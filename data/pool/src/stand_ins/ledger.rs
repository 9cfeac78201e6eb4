//! What an owner knows of its segments with holes. In memory only: reconcile fills it again after a take-over.
//!
//! Bounds: one entry for each segment with holes, and for each failed seal until its name is deleted.

use super::layout::Layout;
use std::collections::btree_map::Entry as MapEntry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use xsan_env::{Moment, Mutex};
use xsan_types::{SegmentName, ShardIndex};

/// More than a checkpoint names before it seals them.
const INDEX_NUMBERS_MAX: usize = 64;

/// One segment.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) layout: Layout,
    pub(crate) bytes: u64,
    /// It lacks stand-ins because there was no space for them.
    pub(crate) is_unprotected: bool,
    /// When adding them was last tried in vain.
    pub(crate) tried: Option<Moment>,
}

/// The segments of one volume.
#[derive(Default)]
pub(crate) struct Ledger {
    pub(crate) entries: Mutex<Entries>,
    has_writes: AtomicBool,
}

/// The part of a [`Ledger`] that is locked.
#[derive(Default)]
pub(crate) struct Entries {
    by_segment: BTreeMap<SegmentName, Entry>,
    /// How many segments have each layout, and their size. Status reads this, so that its cost does not grow with the outage.
    layouts: BTreeMap<Layout, (usize, u64)>,
    unprotected: usize,
    /// The last seal was refused, because its stand-ins found no space.
    pub(crate) is_waiting: bool,
    /// When the witness last had no space for a stand-in that a listed segment lacks.
    pub(crate) witness_refused: Option<Moment>,
    /// The numbers of the newest index segments.
    index_numbers: BTreeSet<u64>,
    /// The first segment that was begun under the present waiver.
    waived_from: Option<u64>,
}

impl Ledger {
    pub(crate) fn note_write(&self) {
        self.has_writes.store(true, Ordering::Relaxed);
    }

    pub(crate) fn note_index_segment(&self, number: u64) {
        let numbers = &mut self.entries.lock().index_numbers;
        numbers.insert(number);
        if numbers.len() > INDEX_NUMBERS_MAX {
            numbers.pop_first();
        }
    }

    pub(crate) fn note_begun(&self, number: u64, is_waived: bool) {
        let first = &mut self.entries.lock().waived_from;
        *first = is_waived.then(|| first.unwrap_or(number));
    }

    /// Whether a segment was begun under the present waiver. An earlier one has data that was acknowledged with its redundancy.
    pub(crate) fn is_waived(&self, segment: SegmentName) -> bool {
        self.entries.lock().waived_from.is_some_and(|first| segment.number >= first)
    }

    /// Whether the volume cannot be opened without a new segment: it is of the index, or is sealed before any write, by a takeover.
    pub(crate) fn is_essential(&self, segment: SegmentName) -> bool {
        !self.has_writes.load(Ordering::Relaxed) || self.entries.lock().index_numbers.contains(&segment.number)
    }
}

impl Entries {
    pub(crate) fn get(&self, segment: SegmentName) -> Option<&Entry> {
        self.by_segment.get(&segment)
    }

    /// Each with the size of its segments.
    pub(crate) fn layouts(&self) -> impl Iterator<Item = (&Layout, u64)> {
        self.layouts.iter().map(|(layout, (_, bytes))| (layout, *bytes))
    }

    pub(crate) fn unprotected(&self) -> usize {
        self.unprotected
    }

    pub(crate) fn remove(&mut self, segment: SegmentName) -> Option<Entry> {
        let entry = self.by_segment.remove(&segment)?;
        self.unprotected -= usize::from(entry.is_unprotected);
        if let MapEntry::Occupied(mut count) = self.layouts.entry(entry.layout.clone()) {
            let (segments, bytes) = count.get_mut();
            (*segments, *bytes) = (*segments - 1, *bytes - entry.bytes);
            if *segments == 0 {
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
            let (segments, bytes) = self.layouts.entry(entry.layout.clone()).or_default();
            (*segments, *bytes) = (*segments + 1, *bytes + entry.bytes);
            self.by_segment.insert(segment, entry);
        }
        previous
    }

    /// These positions have their shards now. Returns those that may have stand-ins.
    pub(crate) fn note_repaired(&mut self, segment: SegmentName, mut filled: Vec<ShardIndex>) -> Vec<ShardIndex> {
        let Some(mut entry) = self.remove(segment) else { return filled };
        let layout = &mut entry.layout;
        layout.holes.retain(|hole| !filled.contains(hole));
        filled.retain(|index| layout.stand_ins.iter().any(|one| one.index == *index));
        layout.stand_ins.retain(|one| !filled.contains(&one.index));
        self.replace(segment, entry);
        filled
    }
}
