//! Deleted volumes in the admin API.

use super::server::{Admin, Answer, to_its_end};
use crate::repair::condition::Known;
use crate::trash::{self, Deleted, Deletion};
use axum::extract::{Path, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use raft_meta::{MetaState, Trashed, Volume};
pub use xsan_api::{DeleteVolume, DeletedVolume, RestoreVolume, RestoredVolume, TrashedVolume};
use xsan_cluster::capacity::Room;

pub(super) fn routes() -> Router<Admin> {
    Router::new().route("/v1/trash", get(list)).route("/v1/trash/{name}/restore", post(restore))
}

pub(super) async fn delete_volume(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Json(request): Json<DeleteVolume>,
) -> Answer<DeletedVolume> {
    let DeleteVolume { force, with_snapshots, now } = request;
    to_its_end(admin.clone(), async move {
        let deleted = trash::delete(&*admin.cluster, &name, Deletion { force, with_snapshots, now }).await?;
        let (kept_seconds, older_hosts) = match deleted {
            Deleted::ForNow(seconds) => (Some(seconds), None),
            Deleted::ForGood => (None, None),
            Deleted::OlderHosts(hosts) => (None, Some(hosts)),
        };
        let is_short_of_room = kept_seconds.is_some() && is_short_of_room(&admin, &name).await;
        Ok(Json(DeletedVolume { kept_seconds, is_short_of_room, older_hosts }))
    })
    .await
}

/// Of the pool of a volume in the trash.
async fn is_short_of_room(admin: &Admin, name: &str) -> bool {
    let facts = admin.cluster.facts().await;
    let known = Known::new(&facts.view, facts.reports());
    let pool = facts.view.trashed_named(name).and_then(|volume| facts.view.pools.get(&volume.pool));
    let room = pool.map(|pool| Room::of(&facts.view, &known, pool));
    // One that is gone already went for that reason.
    room.is_none_or(|room| room.taken_percent() >= xsan_control::trash::SHORT_PERCENT)
}

fn info(view: &MetaState, known: &Known<'_>, volume: &Volume, trashed: &Trashed, now_millis: u64) -> TrashedVolume {
    let clones = view.readers_of(volume.id).into_iter().filter_map(|clone| view.volume(clone));
    TrashedVolume {
        name: volume.name.to_string(),
        id: volume.id.0,
        pool: view.pools.get(&volume.pool).map_or_else(String::new, |pool| pool.name.to_string()),
        size: volume.register().size,
        stored_bytes: known.space(volume).map(|space| space.stored_bytes),
        snapshots: view.snapshots_of(volume.id).count(),
        deleted_millis: trashed.deleted_millis,
        seconds_left: trashed.left_seconds.into(),
        clones: clones.map(|clone| clone.name.to_string()).collect(),
        locked_until_millis: Some(view.locked_until(volume.id)).filter(|until| *until > now_millis),
    }
}

async fn list(State(admin): State<Admin>) -> Answer<Vec<TrashedVolume>> {
    let facts = admin.cluster.facts().await;
    let (view, now_millis) = (&facts.view, admin.cluster.env().wall_millis());
    let known = Known::new(view, facts.reports());
    let infos = view.trashed().map(|(volume, trashed)| info(view, &known, volume, trashed, now_millis));
    let mut infos: Vec<TrashedVolume> = infos.collect();
    infos.sort_by_key(|volume| volume.deleted_millis);
    Ok(Json(infos))
}

async fn restore(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Json(request): Json<RestoreVolume>,
) -> Answer<RestoredVolume> {
    let (name, lost_address) = trash::restore(&*admin.cluster, &name, request.name).await?;
    Ok(Json(RestoredVolume { name, lost_address }))
}
