//! Shows the progress of an upgrade, holds the feature version, and finalizes (docs/design/metadata.md#holding-the-feature-version).

use crate::handler::{Admin, Answer, Routes};
use axum::Json;
use xsan_api::op;
use xsan_api::{FinalizeUpgrade, UpgradeStatus};

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::upgrade_status(), show)
        .serve(op::hold_upgrade(), hold)
        .serve(op::finalize_upgrade(), finalize)
}

async fn show(admin: Admin) -> Answer<UpgradeStatus> {
    Ok(Json(xsan_control::upgrade::status(&admin.cluster.facts_of(&|_| None).await)))
}

async fn hold(admin: Admin) -> Answer<UpgradeStatus> {
    admin.serving()?.member().hold_feature_version().await?;
    show(admin).await
}

async fn finalize(admin: Admin, Json(request): Json<FinalizeUpgrade>) -> Answer<UpgradeStatus> {
    admin.serving()?.member().finalize_upgrade(&request.without).await?;
    show(admin).await
}
