//! What has changed among the attached volumes, so that background tasks and heartbeats need not visit all of them.

use super::{Attached, VolumeManager};
use crate::lock;
use raft_meta::MetaState;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use xsan_cluster::changes::Cursor;
use xsan_types::VolumeId;

/// How many arrivals are remembered. A task that has missed more visits all volumes.
const ARRIVALS_MAX: usize = 256;

/// The recent changes of one process.
#[derive(Default)]
pub(super) struct Changes {
    /// How many volumes were attached or claimed, and the last of them.
    arrivals: Mutex<(usize, VecDeque<VolumeId>)>,
    /// The report of some volume may have changed.
    pub is_active: Arc<AtomicBool>,
}

/// How far a task has followed the metadata and the attached volumes.
#[derive(Default)]
pub(crate) struct VolumeCursor {
    metadata: Cursor,
    arrivals: usize,
}

impl VolumeManager {
    /// A volume was attached, or is no longer attached only for repair.
    pub(super) fn note_arrival(&self, id: VolumeId) {
        {
            let (count, recent) = &mut *lock(&self.0.changes.arrivals);
            if recent.len() == ARRIVALS_MAX {
                recent.pop_front();
            }
            recent.push_back(id);
            *count += 1;
        }
        self.0.changes.is_active.store(true, Ordering::Release);
        self.0.arrivals.send_modify(|count| *count += 1);
    }

    /// Advances `cursor`, and returns the attached volumes that have arrived since or that the changes up to `view` may affect.
    pub(crate) fn changed(&self, cursor: &mut VolumeCursor, view: &MetaState) -> Vec<Arc<Attached>> {
        let mut ids = cursor.metadata.advance(view);
        {
            let (count, recent) = &*lock(&self.0.changes.arrivals);
            let missed = *count - std::mem::replace(&mut cursor.arrivals, *count);
            ids = ids.filter(|_| missed <= recent.len());
            ids.iter_mut().for_each(|ids| ids.extend(recent.iter().rev().take(missed)));
        }
        let attached = lock(&self.0.attached);
        match ids {
            Some(ids) => ids.iter().filter_map(|id| attached.get(id).cloned()).collect(),
            None => attached.values().cloned().collect(),
        }
    }

    /// Whether the reports or findings of volumes may have changed since the last call.
    pub(crate) fn take_activity(&self) -> bool {
        self.0.changes.is_active.swap(false, Ordering::AcqRel) | self.0.findings.take_activity()
    }

    /// Whether any volume is attached.
    pub(crate) fn has_attached(&self) -> bool {
        !lock(&self.0.attached).is_empty()
    }
}
