//! Snapshots that backups leave in the cluster: the next backup sends what differs from them.

use crate::commands::{Failure, output, refused};
use xsan_api::client::Client;
use xsan_api::text::name_of_time;
use xsan_api::{CreateSnapshot, CreatedSnapshot, Done, SnapshotInfo, route};
use xsan_backup::Place;
use xsan_env::os;

/// What the names of all snapshots for a place begin with.
fn prefix(place: &Place) -> String {
    format!("backup-{}-", &blake3::hash(place.to_string().as_bytes()).to_hex()[..8])
}

/// Those of all volumes for a place, oldest first.
pub(super) async fn list(client: &Client, place: &Place) -> Result<Vec<SnapshotInfo>, Failure> {
    let mut snapshots: Vec<SnapshotInfo> = client.get("/v1/snapshots").await?;
    snapshots.retain(|snapshot| snapshot.name.starts_with(&prefix(place)));
    if snapshots.iter().any(|snapshot| snapshot.id.is_empty()) {
        let text = "this host runs an older release that does not support backups";
        return Err(refused("unavailable", text.into(), "upgrade it, or run the command on another host"));
    }
    snapshots.sort_by_key(|snapshot| snapshot.created_millis);
    Ok(snapshots)
}

/// Creates the snapshot for the next backup, with a name that is not in `existing`.
pub(super) async fn create(
    client: &Client,
    place: &Place,
    volume: &str,
    existing: &[SnapshotInfo],
) -> Result<SnapshotInfo, Failure> {
    let (now, prefix) = (os::OsRuntime::current().wall_millis(), prefix(place));
    let names = (0..).map(|later| format!("{prefix}{}", name_of_time(now + later * 1000)));
    // Two in one second have names that are a second apart.
    let name = names.into_iter().find(|name| !existing.iter().any(|snapshot| snapshot.name == *name));
    let request = CreateSnapshot { volumes: vec![volume.to_owned()], name, lock_seconds: 0 };
    let created: CreatedSnapshot = client.post("/v1/snapshots", &request).await?;
    let is_it = |snapshot: &SnapshotInfo| snapshot.volume == volume && snapshot.name == created.name;
    let found = list(client, place).await?.into_iter().find(is_it);
    let deleted = format!("snapshot {volume}@{} was deleted during the backup", created.name);
    found.ok_or_else(|| refused("not_found", deleted, "run the command again"))
}

/// Deletes one that no backup needs any more. If that fails it keeps using space, and the next backup tries again.
pub(super) async fn delete(client: &Client, snapshot: &SnapshotInfo) {
    let SnapshotInfo { volume, name, .. } = snapshot;
    let deleted: Result<Done, _> = client.delete(&route!("/v1/volumes/{}/snapshots/{}", volume, name), &Done {}).await;
    if let Err(error) = deleted {
        output::remark(&format!("warning: cannot delete snapshot {volume}@{name}: {error}"));
    }
}
