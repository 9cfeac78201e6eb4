//! Lists and shows snapshots.

use super::Which;
use crate::handler::{Admin, Answer, find_volume};
use crate::pages::Page;
use crate::paths::Path;
use crate::visibility;
use axum::Json;
use axum::extract::Query;
use raft_meta::{MetaState, PinId, Volume};
use std::collections::BTreeMap;
use xsan_api::SnapshotQuery;
use xsan_api::{Caller, Role, SnapshotInfo};

/// `held`: the bytes that only each snapshot holds, if known.
pub(crate) fn infos(view: &MetaState, volume: &Volume, held: Option<&BTreeMap<u64, u64>>) -> Vec<SnapshotInfo> {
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
            labels: view.labels(volume.id, Some(root)).into(),
        }
    };
    view.snapshots_of(volume.id).map(info).collect()
}

/// Selects among the snapshots of one volume. Pages are ordered by volume and name, and an entire list by age.
fn select(query: &SnapshotQuery, page: &Page, caller: &Caller, mut infos: Vec<SnapshotInfo>) -> Vec<SnapshotInfo> {
    let after = page.after.split_once('@').unwrap_or((&page.after, ""));
    infos.retain(|info| {
        (info.volume.as_str(), info.name.as_str()) > after
            && format!("{}@{}", info.volume, info.name).starts_with(&page.prefix)
            && query.label.as_ref().is_none_or(|selector| info.labels.matches(selector))
    });
    if page.is_paged() {
        infos.sort_by(|one, other| one.name.cmp(&other.name));
    }
    infos.into_iter().take(page.limit).map(|info| visibility::snapshot(caller, info)).collect()
}

pub(super) async fn all(admin: Admin, caller: Caller, Query(query): Query<SnapshotQuery>) -> Answer<Vec<SnapshotInfo>> {
    let (view, page) = (admin.current_view().await, Page::selected_by(&query)?);
    let volume_of = |key: &str| key.split('@').next().unwrap_or_default().to_owned();
    let of_volumes = Page { after: volume_of(&page.after), prefix: volume_of(&page.prefix), ..page };
    let volumes = of_volumes.volumes(&view.volume_names, &caller).filter_map(|(_, id)| view.volume(id));
    let volumes = volumes.filter(|volume| !xsan_cluster::points::is_state_volume(&view, volume.id));
    let snapshots = volumes.flat_map(|volume| select(&query, &page, &caller, infos(&view, volume, None)));
    Ok(Json(snapshots.take(page.limit).collect()))
}

pub(super) async fn of_volume(
    admin: Admin,
    caller: Caller,
    Path(name): Path<String>,
    Query(query): Query<SnapshotQuery>,
) -> Answer<Vec<SnapshotInfo>> {
    let (view, page) = (admin.current_view().await, Page::selected_by(&query)?);
    let volume = find_volume(&view, &name)?;
    // The list is correct without these sizes if the owner is offline. Computing them may take the volume over.
    let has_sizes = caller.role > Role::Viewer && view.snapshots_of(volume.id).next().is_some();
    let held = async { admin.cluster.serving().filter(|_| has_sizes)?.snapshot_space(&name).await.ok() }.await;
    Ok(Json(select(&query, &page, &caller, infos(&view, volume, held.as_ref()))))
}

pub(super) async fn show(admin: Admin, caller: Caller, Path(which): Path<Which>) -> Answer<SnapshotInfo> {
    let view = admin.current_view().await;
    crate::handler::find_snapshot(&view, &which.volume, &which.snapshot)?;
    let found = infos(&view, find_volume(&view, &which.volume)?, None).into_iter().find(|it| it.name == which.snapshot);
    Ok(Json(visibility::snapshot(&caller, found.ok_or_else(|| which.unknown())?)))
}
