//! Recovery from a lost quorum (docs/design/metadata.md#recovering-a-lost-quorum). Pure: [`Survey`]s of the surviving hosts go in, a
//! [`Plan`] with new metadata comes out.
//!
//! `survey` has what a host reports, `verdict` the rule that judges each volume, `histories` the choice after a divergence, and `plan` the rest.

mod histories;
mod plan;
mod survey;
mod verdict;

pub use crate::raft::files::new_replica_files;
pub use histories::History;
pub use plan::{Plan, Refusal, Summary, VolumeSummary, plan_keeping};
pub use survey::{DiskSurvey, Metadata, SegmentTrace, Survey, Traces};
pub use verdict::Verdict;

use crate::format::GIVE_UP_SINCE;
use crate::sharing::Shared;
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xsan_placement::DeviceState;
use xsan_types::{DeviceId, NodeId, VolumeId};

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
    pub fn recoveries(&self) -> u64 {
        self.safeguards.recoveries.count
    }

    /// Replicas that were members before a recovery.
    pub fn fenced_replicas(&self) -> impl Iterator<Item = u64> {
        self.safeguards.recoveries.fenced.iter().copied()
    }

    /// Whether a recovery has left a node out, so that it must join again.
    pub fn is_left_out(&self, node: NodeId) -> bool {
        self.hosts.nodes.get(&node).is_some_and(|record| self.safeguards.recoveries.fenced.contains(&record.replica))
    }

    /// Whether the cluster refuses the disk of a device. A recovery gives up the disks of the nodes that it leaves out without
    /// having seen them, so those are accepted again until they are removed, unless they may have another history.
    pub fn is_refused(&self, device: DeviceId) -> bool {
        let is_left_out = self.devices.get(&device).is_some_and(|record| self.is_left_out(record.node));
        let is_discarded =
            || self.discarded_disk(device).is_some_and(|disk| disk.stamp == self.witnessed_stamp(device));
        self.is_given_up(device) && !(is_left_out && self.version >= GIVE_UP_SINCE && !is_discarded())
    }

    /// Takes a device of a left-out node into use again, because another node is about to serve it.
    pub(crate) fn readmit(&mut self, device: DeviceId) {
        if !self.is_refused(device)
            && self.lost_devices.remove(&device)
            && let Some(record) = self.devices.get_mut(&device)
        {
            record.state = DeviceState::In;
        }
    }

    /// Whether the disks may have a newer state of the volume than its register. Until the suspicion is cleared the register
    /// cannot change, and nodes must free nothing by it.
    pub fn is_held(&self, volume: VolumeId) -> bool {
        self.safeguards.recoveries.held.contains(&volume)
    }
}

fn node_name(state: &MetaState, node: NodeId) -> String {
    state.nodes.get(&node).map_or_else(|| node.to_string(), |node| node.name.to_string())
}
