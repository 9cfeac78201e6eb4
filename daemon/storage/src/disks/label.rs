//! Reads the label of a disk, and decides whether a node may serve the device on it (docs/design/disks.md#moved-and-replaced-disks).

use raft_meta::{MetaState, NodeState};
use std::path::Path;
use std::sync::Arc;
use xsan_api::command;
use xsan_cluster::ClusterError;
use xsan_cluster::maps::node_name;
use xsan_env::Disk;
use xsan_node::{DeviceIdentity, DiskLabel, Node, NodeOpenError};
use xsan_types::{ClusterId, DeviceId, NodeId};

/// Reads the label of a disk; `None`: it has no trace of a superblock.
///
/// # Errors
/// It cannot be read, or it is a device whose superblocks cannot be used.
pub async fn read_label(disk: &Arc<dyn Disk>, path: &Path) -> Result<Option<DiskLabel>, ClusterError> {
    let failed = || ClusterError::io(format!("cannot read {}", path.display()));
    let label = Node::read_label(disk).await.map_err(failed())?;
    if label.is_some() {
        return Ok(label);
    }
    let why = match Node::check_new(disk).await {
        Err(NodeOpenError::SuperblockDamaged) => "the disk has shrunk, or both of its superblocks are damaged",
        Err(NodeOpenError::Version { .. }) => "a newer release wrote it",
        Err(NodeOpenError::Io { source, .. }) => return Err(failed()(source)),
        _ => return Ok(None),
    };
    let owner = format!("an XSAN cluster, but {why} (see `xsan debug device`)");
    Err(ClusterError::Foreign { path: path.to_owned(), owner })
}

/// Refuses a disk of another cluster.
///
/// # Errors
/// `Foreign`.
pub fn check_cluster(label: &DiskLabel, path: &Path, cluster: ClusterId) -> Result<(), ClusterError> {
    match label.identity.cluster {
        found if found == cluster => Ok(()),
        found => Err(ClusterError::Foreign { path: path.to_owned(), owner: format!("another cluster ({found})") }),
    }
}

/// The label of a disk that should be a device of this cluster.
pub(crate) async fn device_label(
    disk: &Arc<dyn Disk>,
    path: &Path,
    cluster: ClusterId,
) -> Result<DiskLabel, ClusterError> {
    let blank = || {
        let text = format!(
            "{} is not an XSAN device: `{}` adds it if it is blank",
            path.display(),
            command!("device add {}", path.display())
        );
        ClusterError::Invalid(text)
    };
    let label = read_label(disk, path).await?.ok_or_else(blank)?;
    check_cluster(&label, path, cluster)?;
    Ok(label)
}

/// The node to which the metadata assigns a disk. A device that it has not heard of yet belongs to the node on its label.
///
/// # Errors
/// The device was marked lost, or its node was removed.
pub(crate) fn assigned_node(view: &MetaState, label: &DiskLabel, path: &Path) -> Result<NodeId, ClusterError> {
    let DeviceIdentity { device, node, .. } = label.identity;
    let node = view.devices.get(&device).map_or(node, |record| record.node);
    let is_removed = view.nodes.get(&node).is_some_and(|node| node.state == NodeState::Removed);
    if view.is_refused(device) || is_removed {
        return Err(ClusterError::GivenUp { path: path.to_owned(), device });
    }
    Ok(node)
}

/// The refusal of an older copy. It names the volumes that accepting the copy would make suspect.
pub fn older_copy(view: &MetaState, device: DeviceId, path: &Path) -> ClusterError {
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
