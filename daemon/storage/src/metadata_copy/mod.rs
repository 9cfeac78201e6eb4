//! The copy of the metadata on every data disk (docs/design/metadata.md#the-copy-on-the-data-disks).
//! It lets a cluster recover when its system disks are lost.
//!
//! [`read`] reads a copy from a bare disk, [`Copies`] keeps those of this host current, and [`CopiedConsensus`] delays the
//! answer to a change until enough hosts have it on their disks.

mod barrier;
mod writer;

pub use barrier::{CopiedConsensus, CopyBarrier};
pub use raft_meta::copy::Position;
pub use writer::Copies;

use raft_meta::MetaState;
use std::sync::Arc;
use xsan_cluster::ClusterError;
use xsan_env::Disk;
use xsan_node::metadata_copy::format::Position as StoredPosition;
use xsan_node::{DeviceIdentity, Node};

/// The metadata found on a data disk.
#[derive(Clone, Debug)]
pub struct MetadataCopy {
    /// The device that it was read from.
    pub device: DeviceIdentity,
    /// Its version.
    pub position: Position,
    /// The metadata, without its secrets.
    pub state: MetaState,
}

/// Reads the copy on a disk. Returns `None` if the disk is not a device or has no copy. Writes nothing.
///
/// # Errors
/// The disk cannot be read, or the copy is invalid or of a newer release.
pub async fn read(disk: &Arc<dyn Disk>) -> Result<Option<MetadataCopy>, ClusterError> {
    let found = Node::identify(disk).await.map_err(ClusterError::io("cannot read the superblock"))?;
    let Some((device, _)) = found else { return Ok(None) };
    let invalid = |reason: String| {
        ClusterError::Invalid(format!("the metadata copy on device {} cannot be used: {reason}", device.device))
    };
    let stored = xsan_node::metadata_copy::read(disk, device.device).await;
    if stored == Err(xsan_node::format::Unreadable::Damaged) {
        return Err(ClusterError::io("cannot read the metadata copy")(std::io::Error::other("the disk fails reads")));
    }
    let Some(stored) = stored.map_err(|error| invalid(error.to_string()))? else { return Ok(None) };
    let state = raft_meta::copy::decode(&stored.base, &stored.updates).map_err(|error| invalid(error.to_string()))?;
    if state.cluster != device.cluster {
        return Err(invalid(format!("it belongs to cluster {}", state.cluster)));
    }
    Ok(Some(MetadataCopy { device, position: from_stored(stored.position), state }))
}

fn from_stored([recoveries, term, index]: StoredPosition) -> Position {
    Position { recoveries, term, index }
}

fn to_stored(position: Position) -> StoredPosition {
    [position.recoveries, position.term, position.index]
}
