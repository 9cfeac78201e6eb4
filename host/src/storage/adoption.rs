//! Whether a disk that already holds a device may be served by this node, and how it becomes this node's (RFC 0037).

use crate::error::ClusterError;
use crate::host::Host;
use crate::storage::devices::discard_index;
use raft_meta::disks::{next_era, superseding_stamp};
use raft_meta::{Command, DiskCommand, MetaState, NodeState, SafeguardCommand};
use std::path::Path;
use std::sync::Arc;
pub use xsan_cluster::maps::node_name;
use xsan_env::Disk;
use xsan_node::{DeviceIdentity, DiskLabel, Node, NodeOpenError};
use xsan_types::{ClusterId, DeviceId, NodeId};

/// Reads the label of a disk; `None`: it has no trace of a superblock.
///
/// # Errors
/// It cannot be read, or it is a device whose superblocks cannot be used.
pub(crate) async fn read_label(disk: &Arc<dyn Disk>, path: &Path) -> Result<Option<DiskLabel>, ClusterError> {
    let label = Node::read_label(disk).await.map_err(ClusterError::io(format!("cannot read {}", path.display())))?;
    if label.is_some() {
        return Ok(label);
    }
    let why = match Node::check_new(disk).await {
        Err(NodeOpenError::SuperblockDamaged) => "the disk has shrunk, or both of its superblocks are damaged",
        Err(NodeOpenError::Version { .. }) => "a newer release wrote it",
        _ => return Ok(None),
    };
    let owner = format!("an XSAN cluster, but {why} (see `xsan debug device`)");
    Err(ClusterError::Foreign { path: path.to_owned(), owner })
}

/// Refuses a disk of another cluster.
pub(crate) fn check_cluster(label: &DiskLabel, path: &Path, cluster: ClusterId) -> Result<(), ClusterError> {
    match label.identity.cluster {
        found if found == cluster => Ok(()),
        found => Err(ClusterError::Foreign { path: path.to_owned(), owner: format!("another cluster ({found})") }),
    }
}

/// The node to which the metadata assigns a disk. A device that it has not heard of yet belongs to the node on its label.
///
/// # Errors
/// The device was given up, or its node was removed.
pub(crate) fn assigned_node(view: &MetaState, label: &DiskLabel, path: &Path) -> Result<NodeId, ClusterError> {
    let DeviceIdentity { device, node, .. } = label.identity;
    let node = view.devices.get(&device).map_or(node, |record| record.node);
    let is_removed = view.nodes.get(&node).is_some_and(|node| node.state == NodeState::Removed);
    if view.is_given_up(device) || is_removed {
        return Err(ClusterError::GivenUp { path: path.to_owned(), device });
    }
    Ok(node)
}

/// The refusal of an older copy. It names the volumes that accepting the copy would make suspect.
pub(crate) fn older_copy(view: &MetaState, device: DeviceId, path: &Path) -> ClusterError {
    let volumes = view.journals_on(device).map(|volume| volume.name.to_string()).collect();
    ClusterError::OlderCopy { path: path.to_owned(), device, volumes }
}

/// Whether `own` may serve a disk as it is. `view` must be current.
pub(crate) fn check_servable(
    view: &MetaState,
    own: NodeId,
    label: &DiskLabel,
    path: &Path,
) -> Result<(), ClusterError> {
    let (node, device) = (assigned_node(view, label, path)?, label.identity.device);
    if node != own {
        let owner = format!("node {}, as device {device}", node_name(view, node));
        return Err(ClusterError::Foreign { path: path.to_owned(), owner });
    }
    if label.stamp < view.witnessed_stamp(device) {
        return Err(older_copy(view, device, path));
    }
    Ok(())
}

impl Host {
    /// Whether a node is known not to serve a device: it says so, or it is down.
    pub(crate) async fn has_released(&self, node: NodeId, device: DeviceId) -> bool {
        match self.report_of(node).await {
            // A disk that was pulled from a running host is reported as failed.
            Some(report) => !report.devices.iter().any(|served| served.id == device && !served.failed),
            None => {
                self.view().node(node).is_some_and(|node| matches!(node.state, NodeState::Down | NodeState::Joining))
            }
        }
    }

    /// Has the metadata assign the device on a disk to this node, if it is another node's. That node stops serving it when it
    /// learns of this, and refuses it at its next start.
    pub(crate) async fn adopt(&self, label: &DiskLabel, path: &Path, accept_older: bool) -> Result<(), ClusterError> {
        let (view, device, to) = (self.newest_view().await?, label.identity.device, self.node_id());
        let from = assigned_node(&view, label, path)?;
        let needed = || ClusterError::Needed { path: path.to_owned(), device, node: node_name(&view, from) };
        if self.node().has_device(device) {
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
        self.propose(Command::Safeguard(SafeguardCommand::Disk(DiskCommand::Move { device, from, to }))).await?;
        tracing::info!(%device, from = node_name(&view, from), "adopted a disk of another node");
        Ok(())
    }

    /// Makes an older copy the device, and every other disk of the device an older copy. Returns its new label.
    pub(crate) async fn accept_copy(&self, disk: &Arc<dyn Disk>, label: &DiskLabel) -> Result<DiskLabel, ClusterError> {
        let device = label.identity.device;
        let stamp = superseding_stamp(label.stamp.max(self.view().witnessed_stamp(device)));
        // The volumes are marked before the disk can pass for current.
        self.propose(Command::Safeguard(SafeguardCommand::Disk(DiskCommand::AcceptCopy { device, stamp }))).await?;
        tracing::warn!(%device, "accepted an older copy as the device");
        self.relabel(disk, &DiskLabel { stamp, ..*label }).await
    }

    /// Labels a disk as this node's, in a new era. An index from an earlier stay on this host would lack shards, so it goes first.
    pub(crate) async fn relabel(&self, disk: &Arc<dyn Disk>, label: &DiskLabel) -> Result<DiskLabel, ClusterError> {
        let (identity, stamp) = (DeviceIdentity { node: self.node_id(), ..label.identity }, next_era(label.stamp));
        discard_index(self.env(), self.dir(), identity.device).await?;
        Node::write_stamp(disk, identity, stamp).await.map_err(ClusterError::io("cannot label the disk"))?;
        if label.identity.node != identity.node {
            // On shared storage the former node may be cut off, not dead. It stops writing when it sees the label.
            self.env().sleep(super::probe::NOTICED_WITHIN).await;
            let found = Node::read_label(disk).await.map_err(ClusterError::io("cannot read the disk's label"))?;
            if found.is_none_or(|found| found.stamp != stamp) {
                let node = node_name(&self.view(), label.identity.node);
                let reason = format!("it still writes to device {}; detach the disk from it", identity.device);
                return Err(ClusterError::Node { node, reason });
            }
        }
        Ok(DiskLabel { identity, stamp, ..*label })
    }
}
