//! How much unsealed data each volume of a pool may have (docs/design/space.md#unsealed-data). No I/O.

use crate::budget::Unsealed;
use crate::capacity::fitting_bytes;
use crate::redundancy::Known;
use raft_meta::{MetaState, Pool};
use std::collections::BTreeSet;
use xsan_wire::node::reserve_bytes;

/// The allowances of all volumes, as journal replicas, take this fraction of the free space.
const FREE_DIVISOR: u64 = 4;

impl Unsealed {
    /// For so many open `volumes` on the pool's disks. A device that does not respond limits nothing.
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
            volumes,
        }
    }
}
