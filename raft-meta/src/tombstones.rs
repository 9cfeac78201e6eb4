//! Deleted volumes (P2, docs/design/metadata.md#large-clusters). The newest keep their records; older ones are compacted into ranges of ids.
//!
//! A range is as explicit as a record: an id that is in neither is unknown, and nothing of it is freed.

use crate::format::SCALE_SINCE;
use crate::register::VolumeRegister;
use crate::sharing::{Shared, SharedMap};
use crate::state::{MetaState, Volume};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::{BTreeSet, VecDeque};
use xsan_types::{RegisterView, VolumeId};

/// How many deleted volumes keep their records, for repeated commands and for events. Changing it needs a new feature version.
pub const RECENT_TOMBSTONES: usize = 256;

/// Stored in snapshots: see docs/format/meta.md before changing a field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tombstones {
    /// Deleted volumes that still have a record, in the order of deletion.
    recent: Shared<VecDeque<VolumeId>>,
    /// The first and last id of each run of deleted volumes without a record.
    ranges: SharedMap<VolumeId, VolumeId>,
}

impl Tombstones {
    fn range_of(&self, id: VolumeId) -> Option<(VolumeId, VolumeId)> {
        let (first, last) = self.ranges.range(..=id).next_back()?;
        (id <= *last).then_some((*first, *last))
    }

    /// Adds the id of a volume that had a record, so it is below the next id.
    fn add(&mut self, id: VolumeId) {
        let first = self.range_of(VolumeId(id.0.saturating_sub(1))).map_or(id, |(first, _)| first);
        let last = self.ranges.remove(&VolumeId(id.0 + 1)).unwrap_or(id);
        self.ranges.insert(first, last);
    }

    /// The ids that are in a range now, and were in none `before`.
    pub(crate) fn compacted_since(&self, before: &Self) -> Vec<VolumeId> {
        let mut ids = Vec::new();
        for first in self.ranges.changed_keys(&before.ranges) {
            let Some(last) = self.ranges.get(first) else { continue };
            let mut id = *first;
            while id <= *last {
                match before.range_of(id) {
                    Some((_, known)) => id = known,
                    None => ids.push(id),
                }
                id.0 += 1;
            }
        }
        ids
    }
}

impl MetaState {
    /// Whether a volume was deleted. An id that was never used is not deleted.
    pub fn is_deleted(&self, id: VolumeId) -> bool {
        self.volumes.get(&id).map_or_else(|| self.tombstones.range_of(id).is_some(), |volume| volume.is_deleted())
    }

    /// Whether a volume exists or was deleted.
    pub fn is_known(&self, id: VolumeId) -> bool {
        self.volumes.contains_key(&id) || self.is_deleted(id)
    }

    /// As [`crate::Volume::register_view`], for any volume that exists or was deleted.
    pub fn register_view(&self, id: VolumeId) -> Option<RegisterView> {
        self.register_of(id).map(|register| register.view(id))
    }

    /// The register of a volume that exists or was deleted.
    pub(crate) fn register_of(&self, id: VolumeId) -> Option<Cow<'_, VolumeRegister>> {
        match self.volumes.get(&id) {
            Some(volume) => Some(Cow::Borrowed(&volume.register)),
            None => self.is_deleted(id).then(|| Cow::Owned(VolumeRegister::tombstone())),
        }
    }

    /// Notes that a volume was deleted, and compacts the oldest tombstone.
    pub(crate) fn add_tombstone(&mut self, id: VolumeId) {
        if self.version < SCALE_SINCE {
            return;
        }
        self.tombstones.recent.push_back(id);
        if self.tombstones.recent.len() > RECENT_TOMBSTONES
            && let Some(oldest) = self.tombstones.recent.pop_front()
            // A backup schedule reports the name of a deleted volume that it lists.
            && !self.backup_schedules.values().any(|schedule| schedule.settings.volumes.contains(&oldest))
            && self.volumes.remove(&oldest).is_some()
        {
            self.tombstones.add(oldest);
        }
    }

    /// A backup schedule no longer lists these volumes. Queues the tombstones that were kept for it.
    pub(crate) fn requeue_tombstones(&mut self, volumes: BTreeSet<VolumeId>) {
        for id in volumes {
            if self.volumes.get(&id).is_some_and(Volume::is_deleted) && !self.tombstones.recent.contains(&id) {
                self.add_tombstone(id);
            }
        }
    }

    /// Adds the tombstones from before feature version 21.
    pub(crate) fn import_tombstones(&mut self) {
        for volume in self.volumes.clone().values().filter(|volume| volume.is_deleted()) {
            self.add_tombstone(volume.id);
        }
    }

    /// The first id that breaks the rules: ranges are disjoint, and contain only used ids that have no record.
    pub(crate) fn invalid_tombstone(&self) -> Option<VolumeId> {
        let mut previous = VolumeId(0);
        for (&first, &last) in &self.tombstones.ranges {
            let is_ordered = previous < first && first <= last && last < self.next_volume;
            if !is_ordered || self.volumes.range(first..=last).next().is_some() {
                return Some(first);
            }
            previous = last;
        }
        self.tombstones.recent.iter().copied().find(|id| !self.is_deleted(*id))
    }
}
