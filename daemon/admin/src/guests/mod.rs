//! Requests about guests and their recovery points (docs/design/guests.md).

mod restarts;
mod rollback;

use crate::backup_schedules::scheduler;
use crate::commit;
use crate::handler::{Admin, Answer, Routes, detached, done, require};
use crate::paths::Path;
use crate::status::cluster_status;
use axum::Json;
use axum::extract::Query;
use raft_meta::{BackupSettings, MetaState};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::time::Duration;
use xsan_api::{
    ApiError, Caller, CreateGuestPoint, Done, GuestDefinition, GuestInfo, GuestPoint, GuestQuery, PointQuery, Role,
    command, op,
};
use xsan_cluster::backup_tasks::AllGuests;
use xsan_cluster::guests::{GuestId, GuestRecord};
use xsan_cluster::points::{Point, PointKey, is_state_volume};
use xsan_cluster::{ClusterError, refused};
use xsan_control::backups::subjects::Subject;
use xsan_scheduler::{Author, State};
use xsan_types::{ErrorKind, VolumeId};

/// A list waits this long for the hosts. The guests of slower ones are shown as they were last read.
const REFRESH_FOR: Duration = Duration::from_secs(15);

#[derive(Deserialize)]
struct Which {
    name: String,
    point: String,
}

pub(super) fn routes() -> Routes {
    restarts::routes()
        .serve(op::list_guests(), list)
        .serve(op::show_guest(), show)
        .serve(op::guest_definition(), definition)
        .serve(op::list_guest_points(), list_points)
        .serve(op::create_guest_point(), create_point)
        .serve(op::delete_guest_point(), delete_point)
        .serve(op::begin_rollback(), rollback::begin)
        .serve(op::finish_rollback(), rollback::finish)
}

/// A definition gives access to the volumes that it names, and puts them into the guest's backups.
pub(super) fn check_name(caller: &Caller, view: &MetaState, volume: VolumeId, name: &str) -> Result<(), ApiError> {
    let names_it = |it: &GuestRecord| {
        it.parts.disks.iter().map(|(_, name)| name).chain(it.others.values().flatten()).any(|it| it == name)
    };
    let is_own = view.volume(volume).is_some_and(|it| it.name.as_str() == name);
    let is_sensitive = view.encrypts(volume) || xsan_access::copies::Audience::of(view, volume).shown(view).is_some();
    let is_used = !is_own && is_sensitive && GuestRecord::all(view).any(|(_, it)| it.is_defined() && names_it(&it));
    let role = if is_used { Role::Admin } else { Role::Operator };
    require(caller, role, "give a restricted or encrypted volume a name that a guest uses")
}

async fn all(admin: &Admin, GuestQuery { refresh }: GuestQuery) -> Vec<GuestInfo> {
    if refresh {
        // The scans continue if this request ends, and their faults are in the reports of the hosts.
        let shared = admin.clone();
        let scans = detached(admin.clone(), async move { Ok(scheduler(&shared)?.refresh_guests().await?) });
        admin.cluster.env().timeout(REFRESH_FOR, scans).await;
    }
    cluster_status(&*admin.cluster, &[]).await.guests
}

async fn list(admin: Admin, Query(query): Query<GuestQuery>) -> Answer<Vec<GuestInfo>> {
    Ok(Json(all(&admin, query).await))
}

async fn show(admin: Admin, Path(name): Path<String>, Query(query): Query<GuestQuery>) -> Answer<GuestInfo> {
    let found = GuestInfo::find(&all(&admin, query).await, &name).cloned();
    Ok(Json(found.map_err(|error| with_repositories(&admin.cluster.view(), error))?))
}

/// A schedule of all guests forgets a deleted guest, but keeps its backups.
fn with_repositories(view: &MetaState, mut error: ApiError) -> ApiError {
    let schedules = view.backup_schedules.values().filter(|it| AllGuests::of(view, it.id).is_some());
    let list = |BackupSettings { place, key_file, .. }: &BackupSettings| match key_file {
        Some(file) => format!("`{}`", command!("backup list {} --key-file {} --guests", place, file)),
        None => format!("`{}`", command!("backup list {} --guests", place)),
    };
    let lists = BTreeSet::from_iter(schedules.map(|it| &it.settings).filter(|it| !it.is_local()).map(list));
    if error.error_kind() == ErrorKind::NotFound && !lists.is_empty() {
        let lists = Vec::from_iter(lists).join(" and ");
        error.next_step = Some(format!("see `xsan virt list`; a deleted guest keeps its backups, see {lists}"));
    }
    error
}

fn name_of(view: &MetaState, volume: VolumeId) -> Option<String> {
    Some(view.volume(volume).filter(|_| !is_state_volume(view, volume))?.name.to_string())
}

fn shown(view: &MetaState, point: &Point) -> GuestPoint {
    let Point { name, created_millis, schedule, consistency, volumes, has_definition, mut omissions, suspect, .. } =
        point.remaining(view);
    omissions.extend(suspect.into_iter().filter_map(|it| Some(format!("volume {} was suspect", name_of(view, it)?))));
    let is_scheduled = view.backup_schedules.values().any(|it| Some(it.id) == schedule);
    let volumes = volumes.into_keys().filter_map(|volume| name_of(view, volume)).collect();
    GuestPoint { name, created_millis, is_scheduled, consistency, volumes, has_definition, omissions }
}

fn points_of(view: &MetaState, id: GuestId) -> impl Iterator<Item = (PointKey, Point)> {
    Point::local(view, Some(id)).into_iter().filter(|(_, point)| !point.is_pending())
}

fn find_point(
    view: &MetaState,
    (id, guest): &(GuestId, GuestRecord),
    name: &str,
) -> Result<(PointKey, Point), ClusterError> {
    points_of(view, *id).find(|(_, point)| point.name == name).ok_or_else(|| {
        let advice = format!("see `{}`", command!("virt show {}", guest.name));
        refused(ErrorKind::NotFound, format!("guest {} has no recovery point {name:?}", guest.name), advice)
    })
}

/// A point whose disks can all be rolled back.
fn usable_point(view: &MetaState, guest: &(GuestId, GuestRecord), name: &str) -> Result<Point, ClusterError> {
    let left = find_point(view, guest, name)?.1.remaining(view);
    match left.disks.iter().find(|(_, volume)| !left.volumes.contains_key(volume)) {
        None => Ok(left),
        Some((target, _)) => Err(refused(
            ErrorKind::NotFound,
            format!("recovery point {name} lacks disk {target}: its snapshot or its volume was deleted"),
            "restore the volume if `xsan volume trash` lists it, or use another recovery point",
        )),
    }
}

async fn list_points(admin: Admin, Path(name): Path<String>) -> Answer<Vec<GuestPoint>> {
    let view = admin.current_view().await;
    Ok(Json(points_of(&view, GuestRecord::find(&view, &name)?.0).map(|(_, point)| shown(&view, &point)).collect()))
}

async fn definition(
    admin: Admin,
    Path(name): Path<String>,
    Query(query): Query<PointQuery>,
) -> Answer<GuestDefinition> {
    let view = admin.current_view().await;
    let guest = GuestRecord::find(&view, &name)?;
    let missing =
        |text: String| refused(ErrorKind::NotFound, text, format!("see `{}`", command!("virt show {}", name)));
    let Some(point) = query.point else {
        let (id, record) = guest;
        let state = State::recorded(&view, id)
            .ok_or_else(|| missing(format!("the definition of guest {name} is not stored")))?;
        return Ok(Json(state.shown(record.parts.disks)));
    };
    let point = usable_point(&view, &guest, &point)?;
    let volume = point.state_volume(&view).filter(|_| point.has_definition);
    let volume = volume.ok_or_else(|| missing(format!("recovery point {} has no definition", point.name)))?;
    let disks = point.disks.into_iter().filter_map(|(target, volume)| Some((target, name_of(&view, volume)?)));
    Ok(Json(scheduler(&admin)?.read_state(volume, Some(&point.name)).await?.shown(disks.collect())))
}

async fn create_point(
    admin: Admin,
    caller: Caller,
    Path(name): Path<String>,
    Json(request): Json<CreateGuestPoint>,
) -> Answer<GuestPoint> {
    if request.name.as_deref().is_some_and(xsan_api::is_backup_snapshot) {
        require(&caller, Role::Admin, "give a snapshot a name that is reserved for backups")?;
    }
    commit::begin(&*admin.cluster).await?;
    detached(admin.clone(), async move {
        let scheduler = scheduler(&admin)?;
        let (id, record) = scheduler.guest_with_volumes(&name).await?;
        let subject = Subject { name, guest: Some((id, record)), freeze: request.freeze, ..Subject::default() };
        let selected = scheduler.select(&subject, None).await?;
        let (point, fault) = scheduler.create_point(id, &selected, Author::User(request.name.as_deref())).await?;
        let mut shown = shown(&admin.cluster.view(), &point);
        shown.omissions.extend(fault.map(|fault| fault.message).filter(|text| !point.omissions.contains(text)));
        shown
            .omissions
            .extend(subject.guest.into_iter().flat_map(|(_, it)| [it.parts.omissions, it.parts.exclusions].concat()));
        Ok(Json(shown))
    })
    .await
}

async fn delete_point(admin: Admin, Path(Which { name, point }): Path<Which>) -> Answer<Done> {
    commit::begin(&*admin.cluster).await?;
    let view = admin.current_view().await;
    let guest = GuestRecord::find(&view, &name)?;
    rollback::refuse_during(&view, &guest)?;
    done(scheduler(&admin)?.delete_point(&find_point(&view, &guest, &point)?.0).await)
}
