//! Recovery from a lost quorum (RFC 0040). Pure: [`Survey`]s of the surviving hosts go in, a [`Plan`] with new metadata comes out.
//!
//! `survey` has what a host reports, `verdict` the rule that judges each volume, and `plan` the rest.

mod plan;
mod survey;
mod verdict;

pub use plan::{Plan, Refusal, Summary, VolumeSummary, plan};
pub use survey::{DiskSurvey, Metadata, SegmentTrace, Survey, Traces, new_replica_files};
pub use verdict::Verdict;

use crate::sharing::Shared;
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xsan_types::VolumeId;

/// What recoveries have left in the metadata. Stored in snapshots: see docs/format/meta.md before changing a field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recoveries {
    count: u64,
    /// Replicas of the Raft groups that recoveries have replaced.
    fenced: BTreeSet<u64>,
    /// Volumes whose disks may be newer than their registers.
    pub(crate) held: Shared<BTreeSet<VolumeId>>,
}

impl MetaState {
    /// How often the cluster was recovered. Log positions are comparable only if this is equal.
    #[must_use]
    pub fn recoveries(&self) -> u64 {
        self.safeguards.recoveries.count
    }

    /// Replicas that were members before a recovery.
    pub fn fenced_replicas(&self) -> impl Iterator<Item = u64> {
        self.safeguards.recoveries.fenced.iter().copied()
    }

    /// Whether the disks may have a newer state of the volume than its register. Until the suspicion is cleared the register
    /// cannot change, and nodes must free nothing by it.
    #[must_use]
    pub fn is_held(&self, volume: VolumeId) -> bool {
        self.safeguards.recoveries.held.contains(&volume)
    }
}
