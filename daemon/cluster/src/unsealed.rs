//! How much unsealed data each volume of a pool may have (docs/design/space.md, "Unsealed data"). No I/O.

use crate::capacity::fitting_bytes;
use crate::redundancy::Known;
use raft_meta::{MetaState, Pool};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;
use xsan_wire::node::reserve_bytes;

/// The allowances of all volumes, as journal replicas, take this fraction of the free space.
const FREE_DIVISOR: u64 = 4;

/// The free space of a pool's devices, in guest bytes, and how it is shared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unsealed {
    /// With the device reserves. Garbage is not free.
    pub free_bytes: u64,
    /// What the device reserves hold.
    pub reserve_bytes: u64,
    /// Each volume gets one of so many parts.
    pub parts: u64,
}

impl Unsealed {
    /// For so many open `volumes` on the pool's disks. A device that does not respond limits nothing.
    #[must_use]
    pub fn of(view: &MetaState, known: &Known<'_>, pool: &Pool, volumes: u64) -> Self {
        let devices: BTreeSet<_> = pool.places().positions.iter().flatten().flatten().copied().collect();
        let fill = |id| {
            let recorded = view.devices.get(&id).map_or(0, |record| record.capacity);
            known
                .device(id)
                .filter(|_| known.is_present(id))
                .map_or((recorded, 0), |device| (device.capacity, device.used))
        };
        let fitting = |bytes: fn((u64, u64)) -> u64| {
            let used = devices.iter().filter(|id| !view.is_given_up(**id));
            fitting_bytes(pool, &used.map(|&id| (id, bytes(fill(id)))).collect())
        };
        let (scheme, volumes) = (pool.scheme, volumes.max(1));
        Self {
            free_bytes: fitting(|(capacity, used)| capacity.saturating_sub(used)),
            reserve_bytes: fitting(|(capacity, _)| reserve_bytes(capacity)),
            parts: FREE_DIVISOR * volumes * ((scheme.tolerates() + 1) * scheme.k()) as u64 / scheme.width() as u64,
        }
    }

    /// For how long `hosts` cannot use up half of the free space.
    #[must_use]
    pub fn lifetime(&self, hosts: usize) -> Duration {
        crate::budget::lifetime(self.free_bytes, hosts)
    }

    /// The allowance of a volume if guests may have written so much since the count.
    #[must_use]
    pub fn allowance_bytes(&self, written_bytes: u64) -> u64 {
        let least = self.reserve_bytes.min(self.free_bytes);
        self.free_bytes.saturating_sub(written_bytes).max(least) / self.parts.max(1)
    }
}
