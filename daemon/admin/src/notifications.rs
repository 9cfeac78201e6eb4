//! Targets of notifications, and muted problems (docs/design/notifications.md).

use crate::handler::{Admin, Answer, Routes};
use crate::paths::Path;
use axum::Json;
use xsan_api::op;
use xsan_api::{
    CreateNotificationTarget, Done, MuteInfo, MuteProblem, NotificationTargetInfo, NotificationTest, TestNotification,
};
use xsan_notify::settings;

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::list_notification_targets(), list)
        .serve(op::add_notification_target(), add)
        .serve(op::remove_notification_target(), remove)
        .serve(op::test_notification_target(), test)
        .serve(op::list_mutes(), list_mutes)
        .serve(op::mute_problem(), mute)
}

async fn list(admin: Admin) -> Answer<Vec<NotificationTargetInfo>> {
    Ok(Json(settings::list(&*admin.current_view().await)))
}

async fn add(admin: Admin, Json(request): Json<CreateNotificationTarget>) -> Answer<NotificationTargetInfo> {
    let id = admin.cluster.env().random();
    admin.transact(|view, records| settings::add(view, records, &request, id)).await
}

async fn remove(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    admin.transact(|view, records| settings::remove(view, records, &name).map(|()| Done {})).await
}

async fn test(
    admin: Admin,
    Path(name): Path<String>,
    Json(request): Json<TestNotification>,
) -> Answer<Vec<NotificationTest>> {
    Ok(Json(admin.cluster.daemon()?.notifier.test(&name, request.all_hosts).await?))
}

async fn list_mutes(admin: Admin) -> Answer<Vec<MuteInfo>> {
    Ok(Json(settings::mutes(&*admin.current_view().await, admin.cluster.time().millis)))
}

async fn mute(admin: Admin, Json(request): Json<MuteProblem>) -> Answer<MuteInfo> {
    let now_millis = admin.cluster.time().millis;
    admin.transact(|view, records| Ok(settings::mute(view, records, &request, now_millis)?)).await
}
