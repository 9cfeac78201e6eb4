//! Requests about backup schedules (RFC 0048).

use super::handler::{Admin, Answer, Refusal, Routes, detached, done, require};
use axum::Json;
use axum::extract::Path;
use raft_meta::MetaState;
use xsan_api::{BackupRequested, BackupScheduleInfo, BackupScheduleSet, Caller, Done, Role, SetBackupSchedule};
use xsan_scheduler::Scheduler;
use xsan_types::VolumeId;

pub(super) fn routes() -> Routes {
    Routes::new()
        .get("/v1/backup-schedules", Role::Viewer, "List backup schedules", list)
        .post("/v1/backup-schedules/{name}", Role::Admin, "Create or change a backup schedule", set)
        .delete("/v1/backup-schedules/{name}", Role::Admin, "Delete a backup schedule", remove)
        // Every run prunes, so repeated runs would replace all older backups.
        .post("/v1/backup-schedules/{name}/run", Role::Admin, "Run a backup schedule now", run)
}

/// A backup opens its snapshots by name, so volumes that swap names at that moment could get each other's data.
pub(super) fn check_rename(caller: &Caller, view: &MetaState, volume: VolumeId) -> Result<(), Refusal> {
    let is_read =
        view.backup_schedules.values().any(|it| it.running.is_some() && it.settings.volumes.contains(&volume));
    let role = if is_read { Role::Admin } else { Role::Operator };
    require(caller, role, "rename a volume while its scheduled backup is running")
}

fn scheduler(admin: &Admin) -> Result<&Scheduler, Refusal> {
    admin.cluster.scheduler().map_or_else(|| super::handler::invalid("this process does not run backups"), Ok)
}

async fn list(admin: Admin) -> Answer<Vec<BackupScheduleInfo>> {
    admin.cluster.catch_up().await;
    Ok(Json(xsan_control::backups::status::infos(&admin.cluster.view(), admin.cluster.time().millis)))
}

async fn set(admin: Admin, Path(name): Path<String>, Json(body): Json<SetBackupSchedule>) -> Answer<BackupScheduleSet> {
    detached(admin.clone(), async move { Ok(Json(scheduler(&admin)?.set(&name, body).await?)) }).await
}

async fn run(admin: Admin, Path(name): Path<String>) -> Answer<BackupRequested> {
    Ok(Json(scheduler(&admin)?.request_run(&name).await?))
}

async fn remove(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    done(scheduler(&admin)?.remove(&name).await)
}
