//! Takes over a disk that another node served, or an older copy of a missing device (docs/design/disks.md#moved-and-replaced-disks).

use super::Devices;
use crate::disks::label::{assigned_node, older_copy};
use crate::probe::NOTICED_WITHIN;
use raft_meta::disks::{next_era, superseding_stamp};
use raft_meta::{Command, DiskCommand, NodeState, SafeguardCommand};
use std::path::Path;
use std::sync::Arc;
use xsan_cluster::ClusterError;
use xsan_cluster::maps::node_name;
use xsan_cluster::report::NodeReport;
use xsan_env::Disk;
use xsan_node::{DeviceIdentity, DiskLabel, Node};
use xsan_types::{DeviceId, NodeId};

impl Devices {
    /// Whether a node is known not to serve a device: it says so, or it is down.
    pub async fn has_released(&self, node: NodeId, device: DeviceId) -> bool {
        let report = match node == self.node.id() {
            true => Some(NodeReport::of_storage(&self.node).await),
            false => self.member.report_of(node).await,
        };
        match report {
            // A disk that was pulled from a running host is reported as failed.
            Some(report) => !report.devices.iter().any(|served| served.id == device && !served.failed),
            None => self
                .member
                .view()
                .node(node)
                .is_some_and(|node| matches!(node.state, NodeState::Down | NodeState::Joining)),
        }
    }

    /// Has the metadata assign the device on a disk to this node, if it is another node's. That node stops serving it when it
    /// learns of this, and refuses it at its next start.
    pub(super) async fn adopt(&self, label: &DiskLabel, path: &Path, accept_older: bool) -> Result<(), ClusterError> {
        let (view, device, to) = (self.member.newest_view().await?, label.identity.device, self.node.id());
        let from = assigned_node(&view, label, path)?;
        let needed = || ClusterError::Needed { path: path.to_owned(), device, node: node_name(&view, from) };
        if self.node.has_device(device) {
            return Err(needed());
        }
        if from == to {
            return Ok(());
        }
        if !view.devices.contains_key(&device) || !self.has_released(from, device).await {
            return Err(needed());
        }
        if label.stamp < view.witnessed_stamp(device) && !accept_older {
            return Err(older_copy(&view, device, path));
        }
        self.member.propose(Command::Safeguard(SafeguardCommand::Disk(DiskCommand::Move { device, from, to }))).await?;
        tracing::info!(%device, from = node_name(&view, from), "adopted a disk of another node");
        Ok(())
    }

    /// Makes an older copy the device, and every other disk of the device an older copy. Returns its new label.
    pub(super) async fn accept_copy(&self, disk: &Arc<dyn Disk>, label: &DiskLabel) -> Result<DiskLabel, ClusterError> {
        let device = label.identity.device;
        let stamp = superseding_stamp(label.stamp.max(self.member.view().witnessed_stamp(device)));
        let discarded = self.member.view().discarded_generations(device, label.stamp);
        if !discarded.is_empty() {
            let erased = Node::erase_generations(&self.member.env, disk, device, &discarded).await;
            erased.map_err(std::io::Error::other).map_err(ClusterError::io("cannot erase the discarded history"))?;
        }
        // The volumes are marked before the disk can pass for current.
        self.member
            .propose(Command::Safeguard(SafeguardCommand::Disk(DiskCommand::AcceptCopy { device, stamp })))
            .await?;
        tracing::warn!(%device, "accepted an older copy as the device");
        self.relabel(disk, &DiskLabel { stamp, ..*label }).await
    }

    /// Labels a disk as this node's, in a new era. An index from an earlier stay on this host would lack shards, so it goes first.
    pub(super) async fn relabel(&self, disk: &Arc<dyn Disk>, label: &DiskLabel) -> Result<DiskLabel, ClusterError> {
        let (identity, stamp) = (DeviceIdentity { node: self.node.id(), ..label.identity }, next_era(label.stamp));
        self.platform.discard_index(self.settings.dir(), identity.device).await?;
        Node::write_stamp(disk, identity, stamp).await.map_err(ClusterError::io("cannot label the disk"))?;
        if label.identity.node != identity.node {
            // On shared storage the former node may be cut off, not dead. It stops writing when it sees the label.
            self.member.env.sleep(NOTICED_WITHIN).await;
            let found = Node::read_label(disk).await.map_err(ClusterError::io("cannot read the disk's label"))?;
            if found.is_none_or(|found| found.stamp != stamp) {
                let node = node_name(&self.member.view(), label.identity.node);
                let reason = format!("it still writes to device {}; detach the disk from it", identity.device);
                return Err(ClusterError::Node { node, reason });
            }
        }
        Ok(DiskLabel { identity, stamp, ..*label })
    }
}
