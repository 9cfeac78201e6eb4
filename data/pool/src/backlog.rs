//! The bytes of seals that each device has yet to write (docs/design/scheduling.md#memory).
//! A seal for a device that is far behind waits here, before it takes memory, so a slow disk cannot use up the memory that the seals for
//! other disks need.

use crate::pool::Shared;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;
use xsan_types::{DeviceId, PgId};

/// One device may hold this fraction of the memory of seals.
const DEVICE_DIVISOR: u64 = 2;

#[derive(Default)]
pub(crate) struct Backlog {
    bytes: Mutex<BTreeMap<DeviceId, u64>>,
    shrunk: Notify,
}

impl Backlog {
    fn bytes(&self) -> MutexGuard<'_, BTreeMap<DeviceId, u64>> {
        self.bytes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a shard for each device, unless one of them is at the limit.
    fn try_add(&self, devices: &[Option<DeviceId>], shard_bytes: u64, limit: u64) -> bool {
        let mut bytes = self.bytes();
        let fits = devices.iter().flatten().all(|device| bytes.get(device).is_none_or(|&queued| queued < limit));
        if fits {
            devices.iter().flatten().for_each(|device| *bytes.entry(*device).or_default() += shard_bytes);
        }
        fits
    }
}

/// A shard in the backlog of its device, until this is dropped.
pub(crate) struct Queued<'a> {
    backlog: &'a Backlog,
    device: DeviceId,
    bytes: u64,
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.backlog.bytes().entry(self.device).and_modify(|queued| *queued -= self.bytes);
        self.backlog.shrunk.notify_waiters();
    }
}

/// Waits until every online device of a group takes one more shard. Returns an entry for each position.
/// The writes to a device end when it goes offline, so that also ends the wait.
pub(crate) async fn admit(shared: &Shared, pg: PgId, shard_bytes: u64) -> Vec<Option<Queued<'_>>> {
    let (backlog, limit) = (&shared.backlog, (shared.config.encode_bytes_max / DEVICE_DIVISOR).max(1));
    loop {
        let (shrunk, view) = (backlog.shrunk.notified(), shared.view());
        let positions = 0..shared.scheme().width();
        let devices: Vec<_> = positions.map(|index| view.up_position(pg, index).map(|link| link.device)).collect();
        if backlog.try_add(&devices, shard_bytes, limit) {
            let queued = |device| Queued { backlog, device, bytes: shard_bytes };
            return devices.into_iter().map(|device| device.map(queued)).collect();
        }
        shrunk.await;
    }
}
