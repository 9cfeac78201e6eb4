//! The routes of snapshots and clones.

use crate::handler::{Admin, Answer, Refusal, Routes, detached, done, find_volume, invalid, require};
use crate::snapshots::{self, Kept, Wanted, Which};
use axum::Json;
use axum::extract::Path;
use raft_meta::{MetaState, PinId, Schedule, Volume};
use std::collections::BTreeMap;
use xsan_api::{
    Caller, ChangeSchedule, CloneSnapshot, CreateSnapshot, CreatedSnapshot, Done, LockSnapshot, Role, RolledBack,
    SetSchedule, SnapshotInfo,
};
use xsan_cluster::zone::Zone;

const OPERATOR_LOCK_DAYS_MAX: u64 = 90;

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get("/v1/snapshots", Role::Viewer, "List all snapshots", list_all)
        .post("/v1/snapshots", Role::Operator, "Create a snapshot", create)
        .get("/v1/volumes/{name}/snapshots", Role::Viewer, "List the snapshots of a volume", list)
        .delete("/v1/volumes/{name}/snapshots/{snapshot}", Role::Operator, "Delete a snapshot", remove)
        .post("/v1/volumes/{name}/snapshots/{snapshot}/lock", Role::Operator, "Lock a snapshot", lock)
        .post("/v1/volumes/{name}/snapshots/{snapshot}/rollback", Role::Operator, "Roll back a volume", roll_back)
        .post("/v1/volumes/{name}/snapshots/{snapshot}/clone", Role::Operator, "Clone a snapshot", make_clone)
        .post("/v1/volumes/{name}/flatten", Role::Operator, "Flatten a clone", flatten)
        .post("/v1/volumes/{name}/schedule", Role::Operator, "Set the snapshot schedule of a volume", set_schedule)
}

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
        }
    };
    view.snapshots_of(volume.id).map(info).collect()
}

async fn list_all(admin: Admin) -> Answer<Vec<SnapshotInfo>> {
    admin.cluster.catch_up().await;
    let view = admin.cluster.view();
    let volumes = view.volume_names.values().filter_map(|&id| view.volume(id));
    Ok(Json(volumes.flat_map(|volume| infos(&view, volume, None)).collect()))
}

async fn list(admin: Admin, caller: Caller, Path(name): Path<String>) -> Answer<Vec<SnapshotInfo>> {
    admin.cluster.catch_up().await;
    let view = admin.cluster.view();
    let volume = find_volume(&view, &name)?;
    if view.snapshots_of(volume.id).next().is_none() {
        return Ok(Json(Vec::new()));
    }
    // The list is correct without these sizes if the owner is offline. Computing them may take the volume over.
    let held = if caller.role > Role::Viewer { admin.cluster.held(name).await.ok() } else { None };
    Ok(Json(infos(&view, volume, held.as_ref())))
}

/// Nobody can shorten a lock.
fn check_lock(caller: &Caller, seconds: u64) -> Result<(), Refusal> {
    let role = if seconds > OPERATOR_LOCK_DAYS_MAX * 86_400 { Role::Admin } else { Role::Operator };
    require(caller, role, &format!("lock a snapshot for more than {OPERATOR_LOCK_DAYS_MAX} days"))
}

async fn create(admin: Admin, caller: Caller, Json(request): Json<CreateSnapshot>) -> Answer<CreatedSnapshot> {
    let CreateSnapshot { volumes, name, lock_seconds } = request;
    check_lock(&caller, lock_seconds)?;
    if name.as_deref().is_some_and(xsan_api::is_backup_snapshot) {
        require(&caller, Role::Admin, "give a snapshot a name that is reserved for backups")?;
    }
    if volumes.is_empty() {
        return invalid("a snapshot requires at least one volume");
    }
    detached(admin.clone(), async move {
        let wanted = Wanted { name, locked_for_millis: lock_seconds.saturating_mul(1000), is_scheduled: false };
        let name = snapshots::create(&*admin.cluster, &volumes, wanted).await?;
        Ok(Json(CreatedSnapshot { name }))
    })
    .await
}

async fn remove(admin: Admin, Path(which): Path<Which>) -> Answer<Done> {
    done(snapshots::delete(&*admin.cluster, &which).await)
}

async fn lock(
    admin: Admin,
    caller: Caller,
    Path(which): Path<Which>,
    Json(request): Json<LockSnapshot>,
) -> Answer<Done> {
    check_lock(&caller, request.seconds)?;
    let millis = request.seconds.saturating_mul(1000);
    done(snapshots::lock(&*admin.cluster, &which, millis).await)
}

async fn roll_back(admin: Admin, caller: Caller, Path(which): Path<Which>) -> Answer<RolledBack> {
    detached(admin.clone(), async move {
        let view = admin.cluster.view();
        let volume = view.volume_named(&which.volume);
        // Only their names identify its two volumes, and it gives the grants of one to the other.
        if volume.is_none() && view.volume_named(&snapshots::replace::clone_name(&which)).is_some() {
            require(&caller, Role::Admin, "complete an interrupted rollback")?;
        }
        let previous_size = volume.map(|volume| volume.register().size);
        let size = volume.and_then(|volume| Some(view.snapshot_named(volume.id, &which.snapshot)?.1.size));
        let (before, kept_volume) = match snapshots::roll_back_or_replace(&*admin.cluster, &view, &which).await? {
            Kept::Snapshot(before) => (before, None),
            Kept::Volume(kept) => (String::new(), Some(kept)),
        };
        Ok(Json(RolledBack { before, kept_volume, previous_size, size }))
    })
    .await
}

async fn make_clone(admin: Admin, Path(which): Path<Which>, Json(request): Json<CloneSnapshot>) -> Answer<Done> {
    done(snapshots::make_clone(&*admin.cluster, &which, &request.name).await)
}

async fn set_schedule(admin: Admin, Path(name): Path<String>, Json(request): Json<ChangeSchedule>) -> Answer<Done> {
    let view = admin.cluster.view();
    let old = view.schedules.get(&find_volume(&view, &name)?.id);
    let old =
        old.map(|&Schedule { every_seconds, keep, daily, weekly }| SetSchedule { every_seconds, keep, daily, weekly });
    let Some(new) = request.applied_to(old) else {
        return invalid(format!("volume {name} has no snapshot schedule, and a new one needs an interval"));
    };
    let zone = request.time_zone.as_deref().map(Zone::parse).transpose()?;
    let SetSchedule { every_seconds, keep, daily, weekly } = new;
    let schedule = (new != SetSchedule::default()).then_some(Schedule { every_seconds, keep, daily, weekly });
    done(snapshots::set_schedule_in(&*admin.cluster, &name, schedule, zone).await)
}

async fn flatten(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    done(snapshots::flatten(&*admin.cluster, &name).await)
}
