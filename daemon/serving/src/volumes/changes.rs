//! What has changed among the attached volumes, so that background tasks and heartbeats need not visit all of them.

use super::{Attached, VolumeManager};
use raft_meta::MetaState;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;
use xsan_cluster::changes::Cursor;
use xsan_types::VolumeId;

/// How many arrivals are remembered. A task that has missed more visits all volumes.
const ARRIVALS_MAX: usize = 256;

/// The recent changes of one process.
#[derive(Default)]
pub(super) struct Changes {
    /// How many volumes were attached or claimed, and the last of them, newest first.
    arrivals: watch::Sender<(usize, VecDeque<VolumeId>)>,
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
        self.0.changes.is_active.store(true, Ordering::Release);
        self.0.changes.arrivals.send_modify(|(count, recent)| {
            recent.truncate(ARRIVALS_MAX - 1);
            recent.push_front(id);
            *count += 1;
        });
    }

    /// Changes whenever a volume was attached, or claimed from repair.
    pub fn arrivals(&self) -> watch::Receiver<(usize, VecDeque<VolumeId>)> {
        self.0.changes.arrivals.subscribe()
    }

    /// Advances `cursor`, and returns the attached volumes that have arrived since or that the changes up to `view` may affect.
    pub(crate) fn changed(&self, cursor: &mut VolumeCursor, view: &MetaState) -> Vec<Arc<Attached>> {
        let mut ids = cursor.metadata.advance(view);
        {
            let (count, recent) = &*self.0.changes.arrivals.borrow();
            let missed = *count - std::mem::replace(&mut cursor.arrivals, *count);
            ids = ids.filter(|_| missed <= recent.len());
            ids.iter_mut().for_each(|ids| ids.extend(recent.iter().take(missed)));
        }
        let attached = self.0.attached.lock();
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
        !self.0.attached.lock().is_empty()
    }
}
