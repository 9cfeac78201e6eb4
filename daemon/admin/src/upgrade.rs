//! Shows the progress of an upgrade, holds the feature version, and finalizes (docs/design/metadata.md#holding-the-feature-version).

use crate::handler::{Admin, Answer};
use axum::Json;
use xsan_api::{FinalizeUpgrade, UpgradeStatus};

pub(super) async fn show(admin: Admin) -> Answer<UpgradeStatus> {
    Ok(Json(xsan_control::upgrade::status(&admin.cluster.facts_of(&|_| None).await)))
}

pub(super) async fn hold(admin: Admin) -> Answer<UpgradeStatus> {
    admin.serving()?.member().hold_feature_version().await?;
    show(admin).await
}

pub(super) async fn finalize(admin: Admin, Json(request): Json<FinalizeUpgrade>) -> Answer<UpgradeStatus> {
    admin.serving()?.member().finalize_upgrade(&request.without).await?;
    show(admin).await
}
