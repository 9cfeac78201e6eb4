//! Whether new data fits into a pool, and the messages about that between a host and the leader (docs/design/space.md). No I/O.

use serde::{Deserialize, Serialize};
use std::time::Duration;
use xsan_types::PoolId;

/// A pool may count as full this fraction below its limit, and overwrites of compressed data end as much above it.
const MARGIN_DIVISOR: u64 = 100;
/// No host is assumed to write faster, in bytes per millisecond.
pub const HOST_RATE_MAX: u64 = 4 << 20;
/// The least that an open segment takes of a device. A volume with a smaller allowance writes only in turns.
const OPEN_SEGMENT_BYTES: u64 = 1 << 20;
const LIFETIME_MAX: Duration = Duration::from_secs(10);

/// The needed data of a pool and its limit, in guest bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Budget {
    /// New data ends here.
    pub limit_bytes: u64,
    /// The lower bound of the needed data and the reservations.
    pub least_bytes: u64,
    /// Their upper bound.
    pub most_bytes: u64,
}

/// Whether some new data fits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fit {
    /// Whatever a recount finds.
    Fits,
    /// Only a recount can tell.
    Uncertain,
    /// Needed data fills the pool.
    Full,
}

impl Budget {
    fn margin_bytes(&self) -> u64 {
        self.limit_bytes / MARGIN_DIVISOR
    }

    /// What certainly fits.
    pub fn free_bytes(&self) -> u64 {
        self.limit_bytes.saturating_sub(self.most_bytes)
    }

    /// Whether a write fits that adds so many bytes.
    pub fn fit(&self, bytes: u64) -> Fit {
        if self.free_bytes() > 0 && bytes <= self.share_bytes(1) {
            Fit::Fits
        } else if self.least_bytes.saturating_add(bytes).saturating_add(self.margin_bytes()) < self.limit_bytes {
            Fit::Uncertain
        } else {
            Fit::Full
        }
    }

    /// What one of `hosts` may admit before it asks again. Together they exceed the limit by at most half of the margin.
    pub fn share_bytes(&self, hosts: usize) -> u64 {
        self.free_bytes().saturating_add(self.margin_bytes() / 2) / hosts.max(1) as u64
    }

    /// What one of `hosts` may add by overwrites that compress less well, until a count [is within the margin](Self::is_within_margin).
    pub fn expansion_bytes(&self, hosts: usize) -> u64 {
        self.margin_bytes() / 2 / hosts.max(1) as u64
    }

    /// Whether needed data certainly exceeds the limit by no more than the margin.
    pub fn is_within_margin(&self) -> bool {
        self.most_bytes <= self.limit_bytes.saturating_add(self.margin_bytes())
    }

    /// For how long `hosts` cannot use up half of the free space.
    pub fn lifetime(&self, hosts: usize) -> Duration {
        lifetime(self.free_bytes(), hosts)
    }

    /// The lower bound, in percent of the usable space.
    pub fn least_percent(&self) -> u64 {
        self.least_bytes.saturating_mul(100).checked_div(crate::usage::without_overhead(self.limit_bytes)).unwrap_or(0)
    }
}

/// The free space of a pool's devices, in guest bytes, and how it is shared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unsealed {
    /// With the device reserves. Garbage is not free.
    pub free_bytes: u64,
    /// What the device reserves hold.
    pub reserve_bytes: u64,
    /// Each volume gets one of so many parts.
    pub parts: u64,
    /// The open volumes of this pool. Those of others on the same disks have parts too.
    pub volumes: u64,
}

/// What a volume may keep unsealed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allowance {
    /// In guest bytes.
    pub bytes: u64,
    /// Only so many volumes of a host may write at once; at least 1.
    pub turns: Option<u64>,
}

impl Allowance {
    /// What the smallest reserves hold, for a host that has no budget yet.
    pub const UNKNOWN: Self = Self { bytes: OPEN_SEGMENT_BYTES, turns: Some(2) };
}

impl Unsealed {
    /// For how long `hosts` cannot use up half of the free space.
    pub fn lifetime(&self, hosts: usize) -> Duration {
        lifetime(self.free_bytes, hosts)
    }

    /// The allowance of a volume on one of `hosts`, if guests may have written so much since the count.
    pub fn allowance(&self, written_bytes: u64, hosts: usize) -> Allowance {
        let least = self.reserve_bytes.min(self.free_bytes);
        let bytes = self.free_bytes.saturating_sub(written_bytes).max(least) / self.parts.max(1);
        // A volume that writes may have two segments, and one that trims has a third.
        let turns = bytes.saturating_mul(self.volumes) / (3 * OPEN_SEGMENT_BYTES) / hosts.max(1) as u64;
        Allowance { bytes, turns: (bytes < OPEN_SEGMENT_BYTES).then_some(turns.max(1)) }
    }
}

fn lifetime(free_bytes: u64, hosts: usize) -> Duration {
    Duration::from_millis(free_bytes / 2 / HOST_RATE_MAX / hosts.max(1) as u64).min(LIFETIME_MAX)
}

/// Asks the leader for the budget of a pool.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SpaceBudget {
    /// Which.
    pub pool: PoolId,
    /// A write that adds so many bytes waits for the response.
    pub new_bytes: Option<u64>,
    /// That write has waited this long for a recount. Without `new_bytes`, an admitted one has waited because the devices are full.
    pub blocked_for: Option<Duration>,
}
crate::request!(SpaceBudget -> Verdict);

/// The response to [`SpaceBudget`].
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Verdict {
    /// If a write waits, it was counted after the request had arrived.
    pub budget: Budget,
    /// From the same count.
    pub unsealed: Unsealed,
    /// A recount can narrow its bounds, so hosts may admit a little meanwhile.
    pub can_recount: bool,
    /// The blocked write is refused, because nothing more can be reclaimed.
    pub is_exhausted: bool,
    /// The blocked write has waited long, and may have to wait until offline devices return.
    #[serde(default)]
    pub awaits_devices: bool,
    /// Whether new data goes without stand-ins, in pools that allow it. `None`: the response is not from a leader that decides it.
    #[serde(default)]
    pub waives_stand_ins: Option<bool>,
}

/// Makes a host recount and clean its volumes on the disks of a pool.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Reclaim {
    /// Which.
    pub pool: PoolId,
    /// Earlier budgets are void, because the pool may have reached its limit.
    pub revokes_budgets: bool,
    /// Always false. Release 0.3.0 needs the field, and would weaken old data.
    pub waives_stand_ins: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_counted_data_makes_a_pool_full() {
        let fit = |least_bytes, most_bytes, bytes| Budget { limit_bytes: 1000, least_bytes, most_bytes }.fit(bytes);
        assert_eq!([fit(999, 999, 1), fit(0, 900, 100)], [Fit::Fits; 2]);
        assert_eq!([fit(0, 1000, 1), fit(980, 5000, 1), fit(800, 950, 100)], [Fit::Uncertain; 3]);
        assert_eq!([fit(995, 1000, 1), fit(950, 950, 100)], [Fit::Full; 2]);
    }

    #[test]
    fn the_turns_of_all_hosts_take_no_more_than_the_allowances_of_all_volumes() {
        let turns = |volumes| {
            Unsealed { free_bytes: 96 << 20, reserve_bytes: 96 << 20, parts: 4 * volumes, volumes }
                .allowance(0, 3)
                .turns
        };
        assert_eq!([24, 32, 4096].map(turns), [None, Some(2), Some(2)]);
    }
}
