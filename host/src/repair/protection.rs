//! What stand-ins (RFC 0035) add to the redundancy of a volume whose segments miss shards.

use lsm_block::{Health, VolumeStatus};
use serde::{Deserialize, Serialize};

/// Part of a [`Finding`](super::condition::Finding). Travels between nodes as JSON: fields are added, never changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Protection {
    /// Every segment that misses shards can be read while any so many failure domains are offline or lost. An online device that
    /// lacks shards does not count among them. `None`: no segment misses any, or it is not known.
    pub survives: Option<usize>,
    /// Segments that have less redundancy than they could, because there was no space for stand-ins.
    pub unprotected: usize,
    /// Writes wait for that space.
    pub is_waiting: bool,
}

impl Protection {
    /// From what a volume's store knows. `is_checked`: the volume has asked the devices under the present layout.
    pub(crate) fn of(known: xsan_pool::Protection, status: &VolumeStatus, is_checked: bool) -> Self {
        // The store also knows segments that were written and never listed.
        let has_holes = status.segments_with_holes > 0;
        // A volume that waits may have open rows that cannot be read.
        let is_complete = is_checked && !matches!(status.health, Health::Waiting { .. });
        Self {
            survives: known.survives.filter(|_| has_holes && is_complete),
            unprotected: known.unprotected.min(status.segments_with_holes),
            is_waiting: known.is_waiting && !status.health.is_final(),
        }
    }
}
