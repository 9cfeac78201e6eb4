//! Requests about backup schedules (RFC 0048).

use super::handler::{Answer, Refusal, detached, done};
use super::server::Admin;
use axum::extract::Path;
use axum::routing::{get, post};
use axum::{Json, Router};
use xsan_api::{BackupRequested, BackupScheduleInfo, BackupScheduleSet, Done, SetBackupSchedule};
use xsan_scheduler::Scheduler;

pub(super) fn routes() -> Router<Admin> {
    Router::new()
        .route("/v1/backup-schedules", get(list))
        .route("/v1/backup-schedules/{name}", post(set).delete(remove))
        .route("/v1/backup-schedules/{name}/run", post(run))
}

fn scheduler(admin: &Admin) -> Result<&Scheduler, Refusal> {
    admin.cluster.scheduler().map_or_else(|| super::handler::invalid("this process does not run backups"), Ok)
}

async fn list(admin: Admin) -> Answer<Vec<BackupScheduleInfo>> {
    admin.cluster.catch_up().await;
    Ok(Json(xsan_control::backups::status::infos(&admin.cluster.view(), admin.cluster.env().wall_millis())))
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
