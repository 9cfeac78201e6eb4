//! The window that the lanes to one peer borrow from when their own part is in use (docs/design/hosts.md#windows).

use std::collections::BTreeMap;
use std::task::Waker;
use xsan_env::Mutex;
use xsan_types::DeviceId;

/// How many bytes a lane may have unanswered.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Allowance {
    /// Without borrowing, and so without a lock that other workers take.
    pub(crate) own_bytes: u64,
    /// The size of the shared window.
    pub(crate) shared_bytes: u64,
}

impl Allowance {
    pub(crate) const UNLIMITED: Self = Self { own_bytes: u64::MAX, shared_bytes: 0 };

    pub(crate) fn divided_by(self, peers: usize) -> Self {
        let peers = peers.max(1) as u64;
        Self { own_bytes: self.own_bytes / peers, shared_bytes: self.shared_bytes / peers }
    }
}

#[derive(Default)]
pub(crate) struct SharedWindow(Mutex<Borrowed>);

#[derive(Default)]
struct Borrowed {
    bytes: u64,
    by_device: BTreeMap<Option<DeviceId>, u64>,
    /// Bound: one for each lane.
    waiting: Vec<Waker>,
}

impl SharedWindow {
    /// Borrows `bytes` of a window of `limit`, or has `lane` woken when some are released. A device gets no more than is
    /// unused, so one that stalls leaves half of that to the others.
    pub(crate) fn borrow(&self, device: Option<DeviceId>, bytes: u64, limit: u64, lane: &Waker) -> bool {
        let Borrowed { bytes: total, by_device, waiting } = &mut *self.0.lock();
        let held = by_device.entry(device).or_default();
        let fits = *held + bytes <= limit.saturating_sub(*total);
        if fits {
            *held += bytes;
            *total += bytes;
        } else if !waiting.iter().any(|waker| waker.will_wake(lane)) {
            waiting.push(lane.clone());
        }
        fits
    }

    pub(crate) fn release(&self, device: Option<DeviceId>, bytes: u64) {
        let mut borrowed = self.0.lock();
        borrowed.bytes -= bytes;
        borrowed.by_device.entry(device).and_modify(|held| *held -= bytes);
        let waiting = std::mem::take(&mut borrowed.waiting);
        drop(borrowed);
        waiting.into_iter().for_each(Waker::wake);
    }
}
