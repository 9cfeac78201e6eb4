//! Protects new pins from being released before the metadata has given them a snapshot name (docs/design/index.md#snapshots).

use raft_meta::MetaState;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use xsan_env::{Moment, Mutex};
use xsan_types::VolumeId;

/// How long a new pin waits for its name.
const NAMED_WITHIN: Duration = Duration::from_secs(60);

/// The pins of one attached volume that must not be released yet.
#[derive(Default)]
pub(crate) struct Pins {
    /// The number of pins that are being created.
    in_progress: AtomicUsize,
    /// Roots that have no name yet or are being released, and until when they are skipped.
    spared: Mutex<BTreeMap<u64, Moment>>,
}

impl Pins {
    pub fn begin(self: &Arc<Self>) -> Pinning {
        self.in_progress.fetch_add(1, Ordering::SeqCst);
        Pinning(Arc::clone(self))
    }

    fn spare(&self, roots: &[u64], now: Moment) {
        self.spared.lock().extend(roots.iter().map(|&root| (root, now.after(NAMED_WITHIN))));
    }

    /// The roots to release now, which are not returned again for a while, and when to check next.
    pub fn take_unneeded(&self, view: &MetaState, volume: VolumeId, now: Moment) -> (Vec<u64>, Option<Moment>) {
        let mut roots = view.unneeded_pins(volume);
        let mut spared = self.spared.lock();
        // A pin that has its name needs no protection: when the snapshot is deleted, it is released at once.
        spared.retain(|root, until| *until > now && !view.snapshots_of(volume).any(|(named, ..)| named == *root));
        if roots.is_empty() || self.in_progress.load(Ordering::SeqCst) > 0 {
            // A pin that fails does not change the metadata.
            return (Vec::new(), (!roots.is_empty()).then_some(now));
        }
        roots.retain(|root| !spared.contains_key(root));
        drop(spared);
        self.spare(&roots, now);
        (roots, self.spared.lock().values().min().copied())
    }
}

/// A pin that is being created. Until its root is known, no pin of the volume is released.
pub(crate) struct Pinning(Arc<Pins>);

impl Pinning {
    /// The pin exists, and will soon have a name.
    pub fn end(&self, root: u64, now: Moment) {
        self.0.spare(&[root], now);
    }
}

impl Drop for Pinning {
    fn drop(&mut self) {
        self.0.in_progress.fetch_sub(1, Ordering::SeqCst);
    }
}
