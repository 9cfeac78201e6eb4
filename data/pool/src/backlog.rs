//! The bytes of seals that each device has yet to write (docs/design/scheduling.md#memory).
//! A seal for a device that is far behind waits here, before it takes memory, so a slow disk cannot use up the memory that the seals for
//! other disks need.

use crate::pool::Pool;
use std::collections::BTreeMap;
use std::mem::DropGuard;
use tokio::sync::Notify;
use xsan_env::Mutex;
use xsan_types::{DeviceId, PgId};

/// One device may hold this fraction of the memory of seals.
const DEVICE_DIVISOR: u64 = 2;

#[derive(Default)]
pub(crate) struct Backlog {
    bytes: Mutex<BTreeMap<DeviceId, u64>>,
    shrunk: Notify,
}

impl Backlog {
    /// Adds a shard for each device, unless one of them is at the limit.
    fn try_add(&self, devices: &[Option<DeviceId>], shard_bytes: u64, limit: u64) -> bool {
        let mut bytes = self.bytes.lock();
        let fits = devices.iter().flatten().all(|device| bytes.get(device).is_none_or(|&queued| queued < limit));
        if fits {
            devices.iter().flatten().for_each(|device| *bytes.entry(*device).or_default() += shard_bytes);
        }
        fits
    }
}

/// Waits until every online device of a group takes one more shard. Returns a guard for each position, which counts its shard.
/// The writes to a device end when it goes offline, so that also ends the wait.
pub(crate) async fn admit(pool: &Pool, pg: PgId, shard_bytes: u64) -> Vec<Option<impl Sized>> {
    let (backlog, limit) = (&pool.backlog, (pool.config.limits.bytes / DEVICE_DIVISOR).max(1));
    loop {
        let (shrunk, view) = (backlog.shrunk.notified(), pool.view());
        let positions = 0..pool.scheme().width();
        let devices: Vec<_> = positions.map(|index| view.up_position(pg, index).map(|link| link.device)).collect();
        if backlog.try_add(&devices, shard_bytes, limit) {
            let written = move |device| {
                backlog.bytes.lock().entry(device).and_modify(|queued| *queued -= shard_bytes);
                backlog.shrunk.notify_waiters();
            };
            return devices.into_iter().map(|device| Some(DropGuard::new(device?, written))).collect();
        }
        shrunk.await;
    }
}
