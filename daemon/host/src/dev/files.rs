//! Creates and opens the metadata and the nodes of a development cluster.

use super::{DevOptions, NODES_DEFAULT, NODES_MAX};
use crate::embedded::EmbeddedNode;
use crate::join::{Mute, meta_directory};
use raft_meta::{Command, Consensus, FormatError, GroupOptions, MetaState, NodeState, RaftGroup};
use std::path::Path;
use std::sync::Arc;
use xsan_cluster::ClusterError;
use xsan_env::{Directory, Env};
use xsan_node::format::DEVICE_BYTES_MIN;
use xsan_node::{DeviceIdentity, NodeOpenError};
use xsan_storage::Storage;
use xsan_types::{ClusterId, DeviceId, NodeId};

/// Opens or creates a metadata group of one voter.
pub(super) async fn open_metadata(env: &Env, dir: &Path) -> Result<RaftGroup, ClusterError> {
    let files: Arc<dyn Directory> = Arc::new(meta_directory(env, dir).await?);
    let (first, options) = (NodeId(1), GroupOptions::default());
    RaftGroup::convert_single(env, &*files, first).await?;
    match RaftGroup::open(env, Arc::clone(&files), Arc::new(Mute), options).await {
        Err(FormatError::Absent) => {
            let genesis = MetaState::new(ClusterId(env.random_u128()), true);
            Ok(RaftGroup::create(env, files, Arc::new(Mute), options, first, genesis).await?)
        }
        opened => Ok(opened?),
    }
}

fn members(view: &MetaState) -> Vec<NodeId> {
    view.nodes.values().filter(|node| node.state != NodeState::Removed).map(|node| node.id).collect()
}

/// The nodes of the cluster, all stopped. Those of a new cluster are added to the metadata first.
pub(super) async fn list_nodes(
    env: &Env,
    group: &RaftGroup,
    options: &DevOptions,
) -> Result<Vec<EmbeddedNode>, ClusterError> {
    let view = group.view();
    let found = members(&view).len();
    // The original number stays valid after nodes were removed.
    let is_right = |asked: usize| asked == found || asked == view.nodes.len();
    let wanted = match (found, options.nodes) {
        (0, asked) => asked.unwrap_or(NODES_DEFAULT),
        (found, Some(asked)) if !is_right(asked) => {
            return Err(ClusterError::NodeCount { dir: options.dir.clone(), found, asked });
        }
        (found, _) => found,
    };
    if !(1..=NODES_MAX).contains(&wanted) {
        return Err(ClusterError::Invalid(format!("a development cluster must have 1 to {NODES_MAX} nodes")));
    }
    // Before a node is added for it. Existing devices only grow.
    if let Some(bytes) = options.device_bytes.filter(|&bytes| bytes < DEVICE_BYTES_MIN && found < wanted) {
        return Err(ClusterError::Invalid(NodeOpenError::TooSmall { bytes, min: DEVICE_BYTES_MIN }.to_string()));
    }
    if wanted == 1 {
        tracing::warn!("the cluster has only one node: a disk failure loses all data");
    }
    for number in found + 1..=wanted {
        let (name, host) = (format!("n{number}").parse()?, "localhost".parse()?);
        group.propose(Command::AddNode { name, host, rack: None, zone: None }).await?;
    }
    // Named by id, because a node can be renamed.
    let node = |id: NodeId| EmbeddedNode::new(id, options.dir.join(format!("n{}", id.0)), env.wall_millis());
    Ok(members(&group.view()).into_iter().map(node).collect())
}

/// Creates and formats the device of a node.
pub(super) async fn create_device(
    env: &Env,
    storage: &Storage,
    cluster: ClusterId,
    node: &EmbeddedNode,
    bytes: u64,
) -> Result<(), ClusterError> {
    let dir = node.dir.clone();
    let created = env.blocking(move || std::fs::create_dir_all(&dir)).await;
    created.map_err(ClusterError::io(format!("cannot create {}", node.dir.display())))?;
    let disk = storage.open_disk(&node.device_file(), Some(bytes)).await?;
    storage.format(&disk, DeviceIdentity { cluster, node: node.id, device: DeviceId(env.random_u128()) }).await?;
    // The node's previous device may have left its index.
    let index = node.index();
    let removed = env.blocking(move || if index.exists() { std::fs::remove_dir_all(index) } else { Ok(()) }).await;
    removed.map_err(ClusterError::io(format!("cannot remove the old index in {}", node.dir.display())))
}

/// Extends the device file of a node to `bytes`, if it is shorter.
pub(super) async fn grow_device(env: &Env, node: &EmbeddedNode, bytes: u64) -> Result<(), ClusterError> {
    let path = node.device_file();
    let grow = move || -> std::io::Result<()> {
        let file = std::fs::OpenOptions::new().write(true).open(path)?;
        if file.metadata()?.len() < bytes {
            file.set_len(bytes)?;
            file.sync_all()?;
        }
        Ok(())
    };
    env.blocking(grow).await.map_err(ClusterError::io(format!("cannot enlarge the device in {}", node.dir.display())))
}
