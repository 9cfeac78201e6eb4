//! Typed access to options that are more than a number.

use super::{ON_FULL, POLICY_SPACE_RESERVATION, QUOTA, SPACE_RESERVATION, Target, UNPROTECTED_WRITES};
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use std::fmt;
use xsan_types::{PoolId, VolumeId};

/// What becomes of guests' writes while their pool is full and nothing can be freed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnFull {
    /// They are refused.
    #[default]
    Error,
    /// They wait until there is space.
    Wait,
}

impl fmt::Display for OnFull {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// What a pool does when writes during an outage find no space for their redundancy (docs/design/space.md#outages).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UnprotectedWrites {
    /// They continue with less redundancy.
    #[default]
    Allow,
    /// They wait.
    Wait,
}

impl fmt::Display for UnprotectedWrites {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl MetaState {
    /// What becomes of writes to a pool while it is full.
    pub fn on_full(&self, pool: PoolId) -> OnFull {
        if self.flag(Target::Pool(pool), ON_FULL) { OnFull::Wait } else { OnFull::Error }
    }

    /// Most bytes of live data that a volume may have, if there is a limit.
    pub fn quota(&self, volume: VolumeId) -> Option<u64> {
        self.option(Target::Volume(volume), QUOTA)
    }

    /// What becomes of writes to a pool that lacks space for their redundancy.
    pub fn unprotected_writes(&self, pool: PoolId) -> UnprotectedWrites {
        match self.flag(Target::Pool(pool), UNPROTECTED_WRITES) {
            true => UnprotectedWrites::Wait,
            false => UnprotectedWrites::Allow,
        }
    }

    /// The percentage of its size that a volume reserves: its own value, or else that of its policy. It is 0 in the trash.
    pub fn space_reservation(&self, volume: VolumeId) -> u64 {
        let of_policy =
            || self.options.get(&(Target::Policy(self.policy_of(volume)?.0.clone()), POLICY_SPACE_RESERVATION));
        let percent = self.options.get(&(Target::Volume(volume), SPACE_RESERVATION)).or_else(of_policy);
        percent.copied().filter(|_| !self.is_trashed(volume)).unwrap_or(0)
    }

    /// The space that is reserved for a volume and its snapshots, without redundancy. A running resize counts.
    #[must_use]
    pub fn reserved_bytes(&self, volume: VolumeId) -> u64 {
        let found = self.volume(volume).filter(|_| self.space_reservation(volume) > 0);
        found.map_or(0, |found| self.reserved_bytes_at(volume, self.reserved_size(found)))
    }

    pub(crate) fn reserved_bytes_at(&self, volume: VolumeId, size: u64) -> u64 {
        size.saturating_mul(self.space_reservation(volume)).div_ceil(100)
    }

    /// Whether any volume or policy has a space reservation.
    pub fn has_space_reservations(&self) -> bool {
        self.options
            .iter()
            .any(|((_, tag), percent)| [SPACE_RESERVATION, POLICY_SPACE_RESERVATION].contains(tag) && *percent > 0)
    }
}
