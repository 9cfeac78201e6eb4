//! The snapshots that backups create. The newest one stays in the cluster, as the base of the next backup.

use crate::{Error, Observer, error};
use xsan_api::client::Client;
use xsan_api::text::name_of_time;
use xsan_api::{SnapshotInfo, command};
use xsan_backup::{Place, snapshot_number};
use xsan_types::ErrorKind::NotFound;

/// The start of the names of all snapshots for a place.
pub fn prefix(place: &Place) -> String {
    format!("backup-{}-", &blake3::hash(place.to_string().as_bytes()).to_hex()[..8])
}

/// The snapshots of all volumes; those of one volume in the order of their creation.
pub async fn list(client: &Client) -> Result<Vec<SnapshotInfo>, Error> {
    let mut snapshots = client.list_snapshots().await?;
    snapshots.sort_by_key(|snapshot| snapshot_number(&snapshot.id));
    Ok(snapshots)
}

pub fn find<'a>(snapshots: &'a [SnapshotInfo], volume: &str, name: &str) -> Result<&'a SnapshotInfo, Error> {
    snapshots.iter().find(|snapshot| snapshot.volume == volume && snapshot.name == name).ok_or_else(|| {
        let next = format!("list the snapshots with `{}`", command!("snapshot list {}", volume));
        error(NotFound, format!("snapshot {volume}@{name} does not exist"), &next)
    })
}

/// A name for the next snapshot that none of `existing` has.
pub fn next_name(place: &Place, millis: u64, existing: &[SnapshotInfo]) -> String {
    let mut names = (millis..).step_by(1000).map(|at| prefix(place) + &name_of_time(at));
    names.find(|name| existing.iter().all(|snapshot| snapshot.name != *name)).unwrap_or_default()
}

/// Deletes a snapshot that no backup needs. If that fails, the next backup tries again.
pub async fn delete(client: &Client, snapshot: &SnapshotInfo, observer: &Observer) {
    let SnapshotInfo { volume, name, .. } = snapshot;
    if let Err(error) = client.delete_snapshot(volume, name).await {
        observer.notice(&format!("warning: cannot delete snapshot {volume}@{name}: {error}"));
    }
}
