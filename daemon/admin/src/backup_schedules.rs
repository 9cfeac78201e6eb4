//! Requests about schedules (docs/design/guest-backups.md#schedules).

use super::handler::{Admin, Answer, Routes, detached, done, found, require};
use crate::pages::Page;
use crate::paths::Path;
use crate::{commit, jobs};
use axum::Json;
use axum::extract::Query;
use raft_meta::MetaState;
use xsan_api::PageQuery;
use xsan_api::op;
use xsan_api::{
    ApiError, BackupRequested, BackupScheduleInfo, BackupScheduleSet, Caller, Done, Role, SetBackupSchedule,
    SetSnapshotSchedule,
};
use xsan_cluster::ClusterError;
use xsan_cluster::backup_tasks::scheduled_volumes;
use xsan_scheduler::Scheduler;
use xsan_types::VolumeId;

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::list_backup_schedules(), list)
        .serve(op::show_backup_schedule(), show)
        .serve(op::set_backup_schedule(), set)
        .serve(op::delete_backup_schedule(), remove)
        .serve(op::run_backup_schedule(), run)
        .serve(op::verify_backup_schedule(), verify)
        .serve(op::list_snapshot_schedules(), list_local)
        .serve(op::set_selected_schedule(), set_local)
}

/// A backup opens its snapshots by name, so volumes that swap names at that moment could get each other's data.
pub(super) fn check_rename(caller: &Caller, view: &MetaState, volume: VolumeId) -> Result<(), ApiError> {
    let is_read = view
        .backup_schedules
        .values()
        .any(|it| it.running.is_some() && !it.settings.is_local() && scheduled_volumes(view, it).contains(&volume));
    let role = if is_read || jobs::running(view).any(|(_, job)| job.work.backs_up(volume)) {
        Role::Admin
    } else {
        Role::Operator
    };
    require(caller, role, "rename a volume while its backup is running")
}

pub(super) fn scheduler(admin: &Admin) -> Result<&Scheduler, ClusterError> {
    admin
        .cluster
        .scheduler()
        .map_or_else(|| super::handler::invalid("this process does not run backups"), |it| Ok(&**it))
}

async fn all(admin: &Admin) -> Vec<BackupScheduleInfo> {
    xsan_control::backups::status::infos(&*admin.current_view().await, admin.cluster.time().millis)
}

async fn list(admin: Admin, Query(query): Query<PageQuery>) -> Answer<Vec<BackupScheduleInfo>> {
    Ok(Json(Page::selected_by(&query)?.of(all(&admin).await, |schedule| &schedule.name)))
}

async fn show(admin: Admin, Path(name): Path<String>) -> Answer<BackupScheduleInfo> {
    found(all(&admin).await.into_iter().find(|schedule| schedule.name == name), "backup schedule", &name)
}

async fn set(admin: Admin, Path(name): Path<String>, Json(body): Json<SetBackupSchedule>) -> Answer<BackupScheduleSet> {
    let condition = commit::Conditions::current().not_superseded(&admin.cluster.view())?;
    detached(admin.clone(), async move { Ok(Json(scheduler(&admin)?.set(&name, body, condition).await?)) }).await
}

async fn list_local(admin: Admin) -> Answer<Vec<BackupScheduleInfo>> {
    Ok(Json(xsan_control::backups::status::local_infos(&*admin.current_view().await, admin.cluster.time().millis)))
}

async fn set_local(admin: Admin, Json(body): Json<SetSnapshotSchedule>) -> Answer<Done> {
    let condition = commit::Conditions::current().not_superseded(&admin.cluster.view())?;
    detached(admin.clone(), async move { done(scheduler(&admin)?.set_snapshots(body, condition).await) }).await
}

async fn run(admin: Admin, Path(name): Path<String>) -> Answer<BackupRequested> {
    commit::begin(&*admin.cluster).await?;
    Ok(Json(scheduler(&admin)?.request_run(&name).await?))
}

async fn verify(admin: Admin, Path(name): Path<String>) -> Answer<BackupRequested> {
    commit::begin(&*admin.cluster).await?;
    Ok(Json(scheduler(&admin)?.request_verification(&name).await?))
}

async fn remove(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    let scheduler = scheduler(&admin)?;
    crate::commit::begin(&*admin.cluster).await?;
    done(scheduler.remove(&name).await)
}
