//! Requests about backup schedules (RFC 0048).

use super::handler::{Admin, Answer, Refusal, Routes, detached, done};
use axum::Json;
use axum::extract::Path;
use xsan_api::{BackupRequested, BackupScheduleInfo, BackupScheduleSet, Done, Role, SetBackupSchedule};
use xsan_scheduler::Scheduler;

pub(super) fn routes() -> Routes {
    Routes::new()
        .get("/v1/backup-schedules", Role::Viewer, "List backup schedules", list)
        .post("/v1/backup-schedules/{name}", Role::Admin, "Create or change a backup schedule", set)
        .delete("/v1/backup-schedules/{name}", Role::Admin, "Delete a backup schedule", remove)
        // Every run prunes, so repeated runs would replace all older backups.
        .post("/v1/backup-schedules/{name}/run", Role::Admin, "Run a backup schedule now", run)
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
