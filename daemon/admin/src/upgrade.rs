//! Shows the progress of an upgrade, holds the feature version, and finalizes (docs/design/metadata.md#holding-the-feature-version).

use crate::guards::{Guard, GuardedRoutes};
use crate::handler::{Admin, Answer, Routes, invalid};
use axum::Json;
use xsan_api::{FinalizeUpgrade, Role, UpgradeStatus};
use xsan_cluster::{ClusterError, Member};

pub(super) fn routes() -> Routes {
    Routes::new()
        .get("/v1/upgrade", Role::Viewer, "Show the progress of an upgrade", show)
        .post("/v1/upgrade/hold", Role::Admin, "Hold the feature version", hold)
        .guarded(Guard::Caller)
        .post("/v1/upgrade/finalize", Role::Admin, "End a hold and raise the feature version", finalize)
        .guarded(Guard::Caller)
}

fn member(admin: &Admin) -> Result<&Member, ClusterError> {
    admin.cluster.serving().map_or_else(|| invalid("this process is not a host"), |serving| Ok(serving.member()))
}

async fn show(admin: Admin) -> Answer<UpgradeStatus> {
    Ok(Json(xsan_control::upgrade::status(&admin.cluster.facts_of(&|_| None).await)))
}

async fn hold(admin: Admin) -> Answer<UpgradeStatus> {
    member(&admin)?.hold_feature_version().await?;
    show(admin).await
}

async fn finalize(admin: Admin, Json(request): Json<FinalizeUpgrade>) -> Answer<UpgradeStatus> {
    member(&admin)?.finalize_upgrade(&request.without).await?;
    show(admin).await
}
