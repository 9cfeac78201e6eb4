//! How much of a pool a workload may use. Pure.
//!
//! Every write takes new space until its garbage is reclaimed, so the limit applies to the bytes written, not to the volume sizes.

use crate::workload::{MIB, Shape};
use crate::{Error, error};
use xsan_api::PoolUsage;
use xsan_types::ErrorKind::{NoSpace, Unavailable};
use xsan_types::format_bytes;

/// The share of the usable space that stays free. Below it, the pool is reported as nearly full and soon purges its trash.
const KEPT_FREE_PERCENT: u64 = 20;
/// The space that a volume reserves for its open segments.
const OPEN_SEGMENTS_BYTES: u64 = 64 * MIB;

/// The space that a workload is granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Grant {
    pub free_bytes: u64,
    /// All that the workload may use.
    pub total_bytes: u64,
    /// The part of it for writes after the volumes have been filled.
    pub overwrite_bytes: u64,
}

/// The free space above the share that stays free; `None`: unknown.
fn spare_bytes(space: &PoolUsage) -> Option<u64> {
    Some(space.free_bytes?.saturating_sub(space.usable_bytes? / 100 * KEPT_FREE_PERCENT))
}

/// Grants half of the spare space, and at least enough to write all data twice.
pub(crate) fn grant(pool: &str, space: &PoolUsage, workload: &str, shape: Shape) -> Result<Grant, Error> {
    let Some((free_bytes, spare)) = space.free_bytes.zip(spare_bytes(space)) else {
        let text = format!("the free space of pool {pool} is unknown, because one of its devices does not respond");
        return Err(error(Unavailable, text, "check `xsan health`, then try again"));
    };
    let filled = shape.data_bytes().saturating_add(u64::from(shape.volumes) * OPEN_SEGMENTS_BYTES);
    let needed = filled.saturating_add(shape.data_bytes());
    if needed > spare {
        let [needed, free, spare] = [needed, free_bytes, spare].map(format_bytes);
        let text = format!(
            "workload {workload} needs {needed}, but only {spare} of the {free} free in pool {pool} may be used: a benchmark \
             leaves {KEPT_FREE_PERCENT} % of a pool free"
        );
        return Err(error(NoSpace, text, "use a smaller --size or fewer --volumes, or free some space"));
    }
    let total_bytes = needed.max(spare / 2);
    Ok(Grant { free_bytes, total_bytes, overwrite_bytes: total_bytes - filled })
}

/// Fails once the pool has no spare space, which other writers can cause at any time.
pub(crate) fn check_spare(pool: &str, space: &PoolUsage) -> Result<(), Error> {
    if spare_bytes(space) == Some(0) {
        let text = format!("the benchmark was stopped, because less than {KEPT_FREE_PERCENT} % of pool {pool} is free");
        return Err(error(NoSpace, text, "check the free space with `xsan pool list`"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fifth_of_the_pool_stays_free() {
        let pool = |free: Option<u64>| PoolUsage {
            usable_bytes: Some(10_000 * MIB),
            free_bytes: free.map(|free| free * MIB),
            ..PoolUsage::default()
        };
        let shape = Shape { volumes: 2, volume_bytes: 100 * MIB, queue_depth: 1 };
        let granted = |free| {
            let grant = grant("p", &pool(free), "w", shape).ok()?;
            Some((grant.total_bytes / MIB, grant.overwrite_bytes / MIB))
        };
        assert_eq!(granted(Some(10_000)), Some((4000, 3672)));
        assert_eq!(granted(Some(2528)), Some((528, 200)));
        assert_eq!([Some(2527), Some(0), None].map(granted), [None; 3]);
        let huge = Shape { volumes: u32::MAX, volume_bytes: u64::MAX, queue_depth: 1 };
        assert!(grant("p", &pool(Some(10_000)), "w", huge).is_err());
        assert_eq!([2001, 2000].map(|free| check_spare("p", &pool(Some(free))).is_ok()), [true, false]);
    }
}
