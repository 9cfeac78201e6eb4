//! Operations on snapshots and clones (docs/design/index.md#snapshots).

pub(crate) mod list;
pub(crate) mod locks;
mod replace;
pub(super) mod routes;

use super::clients::{commit_unless_opened, refuse_mapped_snapshots, while_unused};
use super::handler::{find_snapshot, find_volume, invalid};
use crate::cluster::Cluster;
use crate::commit::{commit, preview};
use locks::locked;
use raft_meta::register::PINS_MAX;
use raft_meta::{Batch, Command, MetaError, MetaState, Name, Snapshot, SnapshotCommand, Transaction, Volume};
use std::collections::BTreeSet;
use xsan_api::text::name_of_time;
use xsan_api::{CreatedSnapshot, DeleteVolume, Done, ErrorCode, Labels, RolledBack, command};
use xsan_cluster::{ClusterError, refused};
use xsan_types::{ErrorKind, VolumeId};

/// A snapshot, by name: `VOLUME@SNAPSHOT`.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize)]
pub struct Which {
    #[serde(rename = "name")]
    pub volume: String,
    pub snapshot: String,
}

impl Which {
    fn find(&self, view: &MetaState) -> Result<(VolumeId, Name), ClusterError> {
        let found = (find_volume(view, &self.volume)?.id, self.snapshot.parse()?);
        find_snapshot(view, &self.volume, &self.snapshot).map(|_| found)
    }

    fn unknown(&self) -> ClusterError {
        ClusterError::NoSnapshot { volume: self.volume.clone(), snapshot: self.snapshot.clone() }
    }
}

/// What a new snapshot is to be.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    /// Its name; `None`: the time.
    pub name: Option<String>,
    /// Nobody can delete it for so long.
    pub locked_for_millis: u64,
    pub labels: Labels,
}

/// Creates a snapshot of each of these volumes, of one instant and under one name.
pub async fn create(
    cluster: &dyn Cluster,
    volumes: &[String],
    wanted: Wanted,
) -> Result<CreatedSnapshot, ClusterError> {
    let labels = &wanted.labels;
    crate::labels::check(labels)?;
    let (view, now) = (cluster.view(), cluster.time().millis);
    let known: BTreeSet<&String> = volumes.iter().collect();
    let given = wanted.name.map(|name| name.parse::<Name>()).transpose()?;
    for volume in &known {
        let id = find_volume(&view, volume)?.id;
        // The metadata checks only when the snapshot is named, which may be after the import has finished.
        super::incomplete::refuse(&view, id, volume)?;
        if let Some(name) = given.as_ref().filter(|name| view.snapshot_named(id, name.as_str()).is_some()) {
            let message = format!("volume {volume:?} already has a snapshot {:?}", name.as_str());
            return Err(refused(ErrorKind::Exists, message, "choose another name"));
        }
        if view.volume(id).is_some_and(|volume| volume.register().pins.len() >= PINS_MAX) {
            return invalid(format!(
                "volume {volume:?} has reached the limit of {PINS_MAX} snapshots; delete some first"
            ));
        }
    }
    let locked_until_millis =
        if wanted.locked_for_millis > 0 { cluster.start_lock(wanted.locked_for_millis).await? } else { 0 };
    let names: Vec<String> = known.into_iter().cloned().collect();
    let attempt = || async {
        let pins = cluster.pin(names.clone()).await?;
        // What it holds is no newer.
        let created_millis = cluster.time().millis;
        // Each repetition follows another request's success, and the number of snapshots is limited.
        loop {
            // Another host may have made the pins.
            cluster.catch_up().await;
            let view = cluster.view();
            let is_taken = |name: &String| pins.iter().any(|pin| view.snapshot_named(pin.volume, name).is_some());
            let name = given.clone().map_or_else(|| free_name(name_of_time(now), is_taken).parse(), Ok)?;
            let snapshot = Snapshot { name, created_millis, locked_until_millis, is_scheduled: false };
            let outcome = name_pins(cluster, &view, &pins, snapshot, labels).await;
            let is_overtaken = given.is_none() && matches!(outcome, Err(ClusterError::Meta(MetaError::NameTaken)));
            if !is_overtaken {
                return outcome;
            }
        }
    };
    xsan_serving::snapshots::until_named(attempt).await
}

async fn name_pins(
    cluster: &dyn Cluster,
    view: &MetaState,
    pins: &[raft_meta::PinId],
    snapshot: Snapshot,
    labels: &Labels,
) -> Result<CreatedSnapshot, ClusterError> {
    let (name, mut records) = (snapshot.name.to_string(), Transaction::default());
    pins.iter().for_each(|pin| crate::labels::put(view, &mut records, pin.volume, Some(pin.root), labels.clone()));
    let naming = Command::Snapshot(SnapshotCommand::Name { pins: pins.to_vec(), snapshot });
    let command = Batch::from_iter([naming, records.into()]).into();
    let after = preview(view, &command)?;
    let infos = pins.iter().filter_map(|pin| after.volume(pin.volume)).flat_map(|it| list::infos(&after, it, None));
    let response = CreatedSnapshot { snapshots: infos.filter(|info| info.name == name).collect(), name };
    commit(cluster, command, &response).await.map(|_| response)
}

/// The name, or the first one with a number behind it that is free.
fn free_name(name: String, is_taken: impl Fn(&String) -> bool) -> String {
    let numbered = (2..).map(|number| format!("{name}-{number}"));
    std::iter::once(name.clone()).chain(numbered).find(|name| !is_taken(name)).unwrap_or(name)
}

/// Deletes a snapshot. What it alone held is freed when no clone needs it.
pub async fn delete(cluster: &dyn Cluster, which: &Which) -> Result<(), ClusterError> {
    let view = cluster.view();
    refuse_mapped_snapshots(cluster, find_volume(&view, &which.volume)?, Some(&which.snapshot)).await?;
    let view = cluster.view();
    let (volume, name) = which.find(&view)?;
    xsan_cluster::replicas::refuse_point(&view, find_snapshot(&view, &which.volume, &which.snapshot)?)?;
    propose_unless_locked(
        cluster,
        which,
        SnapshotCommand::DeleteUnmapped { volume, name, now_millis: cluster.time().confirmed_millis },
    )
    .await
}

async fn propose_unless_locked(
    cluster: &dyn Cluster,
    which: &Which,
    command: SnapshotCommand,
) -> Result<(), ClusterError> {
    commit(cluster, Command::Snapshot(command), &Done {})
        .await
        .map(drop)
        .map_err(|error| explain_lock(cluster, which, error))
}

fn explain_lock(cluster: &dyn Cluster, which: &Which, error: ClusterError) -> ClusterError {
    match error {
        ClusterError::Meta(MetaError::SnapshotLocked(until)) => locked(cluster, which, until),
        error => error,
    }
}

async fn clients_of(cluster: &dyn Cluster, volume: VolumeId) -> usize {
    cluster.facts().await.volume(volume).map_or(0, |reported| reported.clients)
}

/// Gives a volume without clients the content of a snapshot. Returns the name of the snapshot of what it had before.
async fn roll_back(cluster: &dyn Cluster, which: &Which) -> Result<String, ClusterError> {
    let (volume, name) = which.find(&cluster.view())?;
    let clients = clients_of(cluster, volume).await;
    if clients > 0 {
        return Err(ClusterError::RollbackInUse { name: which.volume.clone(), clients });
    }
    let view = cluster.view();
    which.find(&view)?;
    let taken = |name: &String| view.snapshot_named(volume, name).is_some();
    let before = (1..).map(|number| format!("before-rollback-{number}")).find(|name| !taken(name));
    let wanted = Wanted { name: before, ..Wanted::default() };
    let before = create(cluster, std::slice::from_ref(&which.volume), wanted).await;
    // It also fails if the snapshot of the request is gone.
    let before = before.or_else(|error| which.find(&cluster.view()).and(Err(error)))?.name;
    // By its pin: the snapshot itself may be deleted meanwhile.
    let (pin, record) = view.snapshot_named(volume, name.as_str()).ok_or_else(|| which.unknown())?;
    cluster.catch_up().await;
    let now = cluster.view();
    // A guest may come before the volume is taken from all: what it writes is not in this one.
    let (kept, _) = now.snapshot_named(volume, &before).ok_or(MetaError::NoSnapshot)?;
    Box::pin(cluster.daemon()?.serving.roll_back(&which.volume, pin, record.size, kept)).await?;
    Ok(before)
}

/// As [`roll_back`]. A volume that is too damaged for that is replaced by a clone of the snapshot.
async fn roll_back_or_replace(
    cluster: &dyn Cluster,
    view: &MetaState,
    which: &Which,
) -> Result<RolledBack, ClusterError> {
    let kept = |before, kept_volume| RolledBack { before, kept_volume, previous_size: None, size: None };
    if let Some(volume) = replace::resume(cluster, view, which).await? {
        return Ok(kept(String::new(), Some(volume)));
    }
    which.find(view)?;
    let rollback = async {
        match roll_back(cluster, which).await {
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                Ok(kept(String::new(), Some(replace::replace(cluster, which).await?)))
            }
            before => Ok(kept(before?, None)),
        }
    };
    let in_use = |clients| ClusterError::RollbackInUse { name: which.volume.clone(), clients };
    while_unused(cluster, find_volume(view, &which.volume)?, in_use, rollback).await
}

/// Refuses to have a volume deleted for good while others read its data.
pub(crate) fn refuse_read(view: &MetaState, volume: &Volume) -> Result<(), ClusterError> {
    let (trashed, clones): (Vec<_>, Vec<_>) =
        view.readers_of(volume.id).into_iter().partition(|clone| view.is_trashed(*clone));
    let names = |clones: Vec<VolumeId>| -> Vec<String> {
        clones.into_iter().filter_map(|clone| view.volume(clone)).map(|clone| clone.name.to_string()).collect()
    };
    let (name, clones, trashed) = (volume.name.to_string(), names(clones), names(trashed));
    if !clones.is_empty() {
        return Err(ClusterError::HasClones { name, clones });
    }
    let Some(first) = trashed.first() else { return Ok(()) };
    let message = format!(
        "volume {name:?} cannot be deleted permanently: these clones in the trash depend on it: {}",
        trashed.join(", ")
    );
    let next_step = format!("delete the clones permanently first: `{}`", command!("volume delete {} --now", first));
    Err(refused(ErrorKind::Invalid, message, next_step).with_code(ErrorCode::HasClones))
}

/// Why a volume cannot be deleted that has a locked snapshot.
pub(crate) fn locked_snapshot(cluster: &dyn Cluster, view: &MetaState, volume: &Volume) -> ClusterError {
    let last = view.snapshots_of(volume.id).map(|(_, _, snapshot)| snapshot);
    let last = last.max_by_key(|snapshot| snapshot.locked_until_millis);
    let snapshot = last.map_or_else(String::new, |snapshot| snapshot.name.to_string());
    locked(cluster, &Which { volume: volume.name.to_string(), snapshot }, view.locked_until(volume.id))
}

/// Deletes the snapshots of a volume that is to be deleted permanently, even mapped ones.
pub(crate) async fn delete_all(cluster: &dyn Cluster, name: &str, how: DeleteVolume) -> Result<(), ClusterError> {
    let view = cluster.view();
    let record = find_volume(&view, name)?;
    refuse_read(&view, record)?;
    let volume = record.id;
    let snapshots: Vec<String> = view.snapshots_of(volume).map(|(_, _, snapshot)| snapshot.name.to_string()).collect();
    if snapshots.is_empty() {
        return Ok(());
    }
    if !how.with_snapshots {
        return Err(ClusterError::HasSnapshots { name: name.to_owned(), count: snapshots.len() });
    }
    // Without these questions the volume would stay, and its snapshots be gone.
    let clients = if how.force { 0 } else { clients_of(cluster, volume).await };
    if clients > 0 {
        return Err(ClusterError::InUse { name: name.to_owned(), clients });
    }
    if view.locked_until(volume) > cluster.time().confirmed_millis {
        return Err(locked_snapshot(cluster, &view, record));
    }
    for snapshot in snapshots {
        let which = Which { volume: name.to_owned(), snapshot };
        let ((volume, name), now_millis) = (which.find(&cluster.view())?, cluster.time().confirmed_millis);
        let deletion = Command::Snapshot(SnapshotCommand::Delete { volume, name, now_millis });
        commit_unless_opened(cluster, volume, deletion, &Done {})
            .await
            .map_err(|it| explain_lock(cluster, &which, it))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_can_be_a_name() {
        assert_eq!(name_of_time(1_798_110_605_123), "2026-12-24T11.10.05Z");
        assert!(name_of_time(u64::MAX).parse::<Name>().is_ok());
    }
}
