//! Snapshots and clones in the admin API.

use super::api::Done;
use super::server::{Admin, Answer, to_its_end};
use crate::error::ClusterError;
use crate::snapshots::{self, Kept, Wanted, Which};
use axum::extract::{Path, State};
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use raft_meta::{MetaState, PinId, Schedule, Volume};
use std::collections::BTreeMap;
pub use xsan_api::{
    CloneSnapshot, CreateSnapshot, CreatedSnapshot, LockSnapshot, RolledBack, SetSchedule, SnapshotInfo,
};

pub(super) fn routes() -> Router<Admin> {
    Router::new()
        .route("/v1/snapshots", get(list_all).post(create))
        .route("/v1/volumes/{name}/snapshots", get(list))
        .route("/v1/volumes/{name}/snapshots/{snapshot}", delete(remove))
        .route("/v1/volumes/{name}/snapshots/{snapshot}/lock", post(lock))
        .route("/v1/volumes/{name}/snapshots/{snapshot}/rollback", post(roll_back))
        .route("/v1/volumes/{name}/snapshots/{snapshot}/clone", post(make_clone))
        .route("/v1/volumes/{name}/flatten", post(flatten))
        .route("/v1/volumes/{name}/schedule", post(set_schedule))
}

/// `held`: what goes with each alone, if that was asked.
fn infos(view: &MetaState, volume: &Volume, held: Option<&BTreeMap<u64, u64>>) -> Vec<SnapshotInfo> {
    let info = |(root, record, snapshot): (u64, &raft_meta::PinRecord, &raft_meta::Snapshot)| {
        let clones = view.clones_of(PinId { volume: volume.id, root }).filter_map(|clone| view.volume(clone));
        let clones: Vec<String> = clones.map(|clone| clone.name.to_string()).collect();
        // What clones need stays.
        let frees =
            |held: &BTreeMap<u64, u64>| if clones.is_empty() { held.get(&root).copied().unwrap_or(0) } else { 0 };
        SnapshotInfo {
            volume: volume.name.to_string(),
            name: snapshot.name.to_string(),
            id: format!("{}@{root}", volume.id),
            created_millis: snapshot.created_millis,
            size: record.size,
            frees_bytes: held.map(frees),
            locked_until_millis: (snapshot.locked_until_millis > 0).then_some(snapshot.locked_until_millis),
            is_scheduled: snapshot.is_scheduled,
            clones,
        }
    };
    view.snapshots_of(volume.id).map(info).collect()
}

async fn list_all(State(admin): State<Admin>) -> Answer<Vec<SnapshotInfo>> {
    admin.cluster.catch_up().await;
    let view = admin.cluster.view();
    let volumes = view.volume_names.values().filter_map(|&id| view.volume(id));
    Ok(Json(volumes.flat_map(|volume| infos(&view, volume, None)).collect()))
}

async fn list(State(admin): State<Admin>, Path(name): Path<String>) -> Answer<Vec<SnapshotInfo>> {
    admin.cluster.catch_up().await;
    let view = admin.cluster.view();
    let volume = view.volume_named(&name).ok_or_else(|| ClusterError::NoVolume(name.clone()))?;
    if view.snapshots_of(volume.id).next().is_none() {
        return Ok(Json(Vec::new()));
    }
    // Who serves it may be away: the list is right all the same.
    let held = admin.cluster.held(name).await.ok();
    Ok(Json(infos(&view, volume, held.as_ref())))
}

async fn create(State(admin): State<Admin>, Json(request): Json<CreateSnapshot>) -> Answer<CreatedSnapshot> {
    let CreateSnapshot { volumes, name, lock_seconds } = request;
    if volumes.is_empty() {
        return Err(ClusterError::Invalid("a snapshot requires at least one volume".into()).into());
    }
    to_its_end(admin.clone(), async move {
        let wanted = Wanted { name, locked_for_millis: lock_seconds.saturating_mul(1000), is_scheduled: false };
        let name = snapshots::create(&*admin.cluster, &volumes, wanted).await?;
        Ok(Json(CreatedSnapshot { name }))
    })
    .await
}

async fn remove(State(admin): State<Admin>, Path((volume, snapshot)): Path<(String, String)>) -> Answer<Done> {
    snapshots::delete(&*admin.cluster, &Which { volume, snapshot }).await?;
    Ok(Json(Done {}))
}

async fn lock(
    State(admin): State<Admin>,
    Path((volume, snapshot)): Path<(String, String)>,
    Json(request): Json<LockSnapshot>,
) -> Answer<Done> {
    let millis = request.seconds.saturating_mul(1000);
    snapshots::lock(&*admin.cluster, &Which { volume, snapshot }, millis).await?;
    Ok(Json(Done {}))
}

async fn roll_back(State(admin): State<Admin>, Path((volume, snapshot)): Path<(String, String)>) -> Answer<RolledBack> {
    to_its_end(admin.clone(), async move {
        Ok(Json(match snapshots::roll_back_or_replace(&*admin.cluster, &Which { volume, snapshot }).await? {
            Kept::Snapshot(before) => RolledBack { before, kept_volume: None },
            Kept::Volume(kept) => RolledBack { before: String::new(), kept_volume: Some(kept) },
        }))
    })
    .await
}

async fn make_clone(
    State(admin): State<Admin>,
    Path((volume, snapshot)): Path<(String, String)>,
    Json(request): Json<CloneSnapshot>,
) -> Answer<Done> {
    snapshots::make_clone(&*admin.cluster, &Which { volume, snapshot }, &request.name).await?;
    Ok(Json(Done {}))
}

async fn set_schedule(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Json(request): Json<SetSchedule>,
) -> Answer<Done> {
    let SetSchedule { every_seconds, keep, daily, weekly } = request;
    let schedule = (request != SetSchedule::default()).then_some(Schedule { every_seconds, keep, daily, weekly });
    snapshots::set_schedule(&*admin.cluster, &name, schedule).await?;
    Ok(Json(Done {}))
}

async fn flatten(State(admin): State<Admin>, Path(name): Path<String>) -> Answer<Done> {
    snapshots::flatten(&*admin.cluster, &name).await?;
    Ok(Json(Done {}))
}
