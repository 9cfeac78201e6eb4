//! The volumes that this process is claiming or releasing. Each makes one such transition at a time.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::Notify;
use xsan_env::Mutex;
use xsan_types::VolumeId;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Claiming,
    Releasing,
}

#[derive(Default)]
pub(crate) struct Phases {
    of: Mutex<BTreeMap<VolumeId, Phase>>,
    ended: Notify,
}

impl Phases {
    pub fn of(&self, volume: VolumeId) -> Option<Phase> {
        self.of.lock().get(&volume).copied()
    }

    /// The volumes that are being claimed or released.
    pub fn volumes(&self) -> BTreeSet<VolumeId> {
        self.of.lock().keys().copied().collect()
    }

    pub fn try_enter(self: &Arc<Self>, volume: VolumeId, phase: Phase) -> Option<Transition> {
        let mut phases = self.of.lock();
        let Entry::Vacant(entry) = phases.entry(volume) else { return None };
        entry.insert(phase);
        Some(Transition { phases: Arc::clone(self), volume })
    }

    pub async fn enter(self: &Arc<Self>, volume: VolumeId, phase: Phase) -> Transition {
        loop {
            let ended = self.ended.notified();
            if let Some(transition) = self.try_enter(volume, phase) {
                return transition;
            }
            ended.await;
        }
    }
}

/// A volume stays in its phase until this is dropped.
pub(crate) struct Transition {
    phases: Arc<Phases>,
    volume: VolumeId,
}

impl Drop for Transition {
    fn drop(&mut self) {
        self.phases.of.lock().remove(&self.volume);
        self.phases.ended.notify_waiters();
    }
}
