//! Refuses what would disturb replication (docs/design/replication.md#rounds).

use crate::ClusterError;
use raft_meta::{MetaState, PinId};
use xsan_api::{ApiError, command};
use xsan_types::{ErrorKind, VolumeId};

/// Refuses to open, change or snapshot a replica.
///
/// # Errors
/// The volume is one.
pub fn refuse(view: &MetaState, volume: VolumeId) -> Result<(), ClusterError> {
    let replicated = view.replicated(volume).filter(|it| it.is_replica);
    let Some((replicated, volume)) = replicated.zip(view.volume(volume)) else { return Ok(()) };
    let (name, group) = (&volume.name, replicated.group);
    let message = format!("volume {name} belongs to replication group {group}, and this site is not its primary");
    let next_step = format!(
        "`{}` clones a recovery point, and `{}` takes over",
        command!("replication test {}", group),
        command!("replication promote {}", group)
    );
    Err(ApiError::new(ErrorKind::Invalid, message, &next_step).into())
}

/// Refuses to delete a snapshot of a recovery point.
///
/// # Errors
/// The snapshot is one.
pub fn refuse_point(view: &MetaState, pin: PinId) -> Result<(), ClusterError> {
    let Some(replicated) = view.replicated(pin.volume).filter(|it| it.roots.contains(&pin.root)) else { return Ok(()) };
    let message = format!("the snapshot is a recovery point of replication group {}", replicated.group);
    let next_step = format!(
        "replication deletes it when it is no longer needed; `{}` shortens the history",
        command!("replication set {} --keep-days DAYS", replicated.group)
    );
    Err(ApiError::new(ErrorKind::Invalid, message, &next_step).into())
}
