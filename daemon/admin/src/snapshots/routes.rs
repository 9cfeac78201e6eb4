//! The routes of snapshots and clones.

use crate::handler::{Admin, Answer, Routes, detached, done, find_volume, invalid, require};
use crate::paths::Path;
use crate::provision::{self, NewVolume};
use crate::snapshots::{self, Wanted, Which, list};
use crate::{commit, jobs, paths, tenants};
use axum::Json;
use raft_meta::{Command, Creation, NewObject, NewSchedule, ScheduleId, SnapshotCommand, Transaction};
use xsan_access::defaults::Content;
use xsan_api::op;
use xsan_api::{
    ApiError, Caller, ChangeSchedule, CloneSnapshot, CreateSnapshot, CreatedSnapshot, Done, LockSnapshot, Role,
    RolledBack, SetSchedule, Started, VolumeSummary,
};
use xsan_cluster::schedule::{rule_of_volume, stored};
use xsan_cluster::zone::Zone;

const OPERATOR_LOCK_DAYS_MAX: u64 = 90;

pub(crate) fn routes() -> Routes {
    Routes::default()
        .serve(op::list_snapshots(), list::all)
        .serve(op::create_snapshot(), create)
        .serve(op::list_volume_snapshots(), list::of_volume)
        .serve(op::show_snapshot(), list::show)
        .serve(op::delete_snapshot(), remove)
        .serve(op::lock_snapshot(), lock)
        .serve(op::roll_back(), roll_back)
        .serve(op::clone_snapshot(), make_clone)
        .serve(op::flatten_volume(), flatten)
        .serve(op::set_snapshot_schedule(), set_schedule)
}

/// Nobody can shorten a lock.
fn check_lock(caller: &Caller, seconds: u64) -> Result<(), ApiError> {
    let role = if seconds > OPERATOR_LOCK_DAYS_MAX * 86_400 { Role::Admin } else { Role::Operator };
    require(caller, role, &format!("lock a snapshot for more than {OPERATOR_LOCK_DAYS_MAX} days"))
}

async fn create(admin: Admin, caller: Caller, Json(request): Json<CreateSnapshot>) -> Answer<CreatedSnapshot> {
    let CreateSnapshot { volumes, name, lock_seconds, labels } = request;
    let view = admin.cluster.view();
    let volumes: Vec<String> = volumes.iter().map(|it| paths::volume(&view, &caller, it)).collect::<Result<_, _>>()?;
    check_lock(&caller, lock_seconds)?;
    if name.as_deref().is_some_and(xsan_api::is_backup_snapshot) {
        require(&caller, Role::Admin, "give a snapshot a name that is reserved for backups")?;
    }
    if volumes.is_empty() {
        return invalid("a snapshot requires at least one volume");
    }
    detached(admin.clone(), async move {
        let wanted = Wanted { name, locked_for_millis: lock_seconds.saturating_mul(1000), labels };
        Ok(Json(snapshots::create(&*admin.cluster, &volumes, wanted).await?))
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
    let (volume, name) = which.find(&admin.cluster.view())?;
    let until_millis = admin.cluster.start_lock(request.seconds.saturating_mul(1000)).await?;
    let lock = SnapshotCommand::Lock { volume, name, until_millis };
    done(snapshots::propose_unless_locked(&*admin.cluster, &which, lock).await)
}

async fn roll_back(admin: Admin, caller: Caller, Path(which): Path<Which>) -> Answer<RolledBack> {
    let view = admin.cluster.view();
    let volume = view.volume_named(&which.volume).inspect(|volume| commit::bind_name(volume));
    // Only their names identify its two volumes, and it gives the grants of one to the other.
    if volume.is_none() && view.volume_named(&snapshots::replace::clone_name(&which)).is_some() {
        require(&caller, Role::Admin, "complete an interrupted rollback")?;
    }
    let previous_size = volume.map(|volume| volume.register().size);
    let size = volume.and_then(|volume| Some(view.snapshot_named(volume.id, &which.snapshot)?.1.size));
    let rollback = async {
        commit::begin(&*admin.cluster).await?;
        snapshots::roll_back_or_replace(&*admin.cluster, &view, &which).await
    };
    let kept = match volume.zip(size) {
        Some((volume, size)) => {
            provision::with_reserved_size(&*admin.cluster, &caller, volume.id, size, rollback).await
        }
        None => rollback.await,
    };
    Ok(Json(RolledBack { previous_size, size, ..kept? }))
}

async fn make_clone(
    admin: Admin,
    caller: Caller,
    Path(which): Path<Which>,
    Json(request): Json<CloneSnapshot>,
) -> Answer<VolumeSummary> {
    let view = admin.cluster.view();
    let ((volume, snapshot), inherited) = (which.find(&view)?, find_volume(&view, &which.volume)?.pool);
    tenants::check_name(&view, &caller, &request.name, Some(&which.volume))?;
    let least = view.snapshot_named(volume, snapshot.as_str()).map_or(0, |(_, record)| record.size);
    let size = request.size.map(provision::volume_bytes).transpose()?.filter(|size| *size != least);
    if size.is_some_and(|size| size < least) {
        return invalid(format!(
            "a clone cannot be smaller than its snapshot, which has {}",
            xsan_types::format_bytes(least)
        ));
    }
    let pool =
        Some(provision::pool(&view, &caller, request.pool.as_deref(), request.policy.as_deref(), Some(inherited))?)
            .filter(|it| *it != inherited);
    let policy = provision::policy(&view, &caller, request.policy.as_deref())?;
    let object = NewObject::Clone { volume, snapshot, size, pool, policy };
    let creation = Creation { name: request.name.parse()?, object, options: [].into() };
    let new = NewVolume::new(creation, Content::Clone(volume), request.labels);
    Ok(Json(new.create(&*admin.cluster).await?))
}

async fn set_schedule(admin: Admin, Path(name): Path<String>, Json(request): Json<ChangeSchedule>) -> Answer<Done> {
    let view = admin.current_view().await;
    let volume = find_volume(&view, &name)?.id;
    let Some(new) = request.applied_to(rule_of_volume(&view, volume)) else {
        return invalid(format!("volume {name} has no snapshot schedule, and a new one needs an interval"));
    };
    let zone = request.time_zone.as_deref().map(Zone::parse).transpose()?;
    if new == SetSchedule::default() {
        return admin.apply(Command::Snapshot(SnapshotCommand::SetSchedule { volume, schedule: None })).await;
    }
    xsan_control::backups::settings::check_snapshot_rule(&new)?;
    let ((schedule, periods), mut records) = (stored(new), Transaction::default());
    records.set_periods(&view, ScheduleId::Snapshots(volume), periods);
    if let Some(zone) = zone {
        records.set_time_zone(&view, ScheduleId::Snapshots(volume), zone.name());
    }
    admin.apply(NewSchedule::Snapshots { volume, schedule }.with(records)).await
}

async fn flatten(admin: Admin, caller: Caller, Path(name): Path<String>) -> Answer<Started> {
    let volume = find_volume(&admin.cluster.view(), &name)?.id;
    let commands = vec![Command::Snapshot(SnapshotCommand::Flatten { volume })];
    Ok(Json(jobs::track(&*admin.cluster, &caller, jobs::Work::Flatten { volume }, &name, commands).await?))
}
