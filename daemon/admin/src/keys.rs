//! The cluster key (docs/design/security.md#keys). No route reads or sets a key, or names its source.

use crate::cluster::Cluster;
use crate::handler::{Admin, Answer, Routes, done, find_volume};
use crate::paths::Path;
use axum::Json;
use raft_meta::options::{Changes, ENCRYPT, POLICY_ENCRYPT, POOL_ENCRYPT, Target};
use raft_meta::{MetaState, Volume};
use xsan_api::op;
use xsan_api::{Done, HealthCode, KeyRotation, KeyStatus, RotateKey, Severity};
use xsan_cluster::ClusterError;

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::key_status(), status)
        .serve(op::rotate_key(), rotate)
        .serve(op::check_volume_key(), check)
}

async fn status(admin: Admin) -> Answer<KeyStatus> {
    admin.cluster.catch_up().await;
    Ok(Json(admin.serving()?.keys().status().await?))
}

async fn check(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    let volume = find_volume(&admin.cluster.view(), &name)?.id;
    done(admin.serving()?.keys().check(volume).await)
}

async fn rotate(admin: Admin, Json(request): Json<RotateKey>) -> Answer<KeyRotation> {
    let to = request.key_id.map(|id| id.parse()).transpose().map_err(|why: &str| ClusterError::Invalid(why.into()))?;
    Ok(Json(admin.serving()?.keys().rotate(to).await?))
}

/// The volumes whose own live data is encrypted, while plain data stays until somebody acts.
pub(super) fn waiting_conversions(volumes: &[xsan_api::VolumeInfo]) -> Option<xsan_api::Problem> {
    let waiting = volumes.iter().filter(|volume| volume.encryption.plain_bytes == Some(0));
    let (names, reasons): (Vec<&str>, Vec<_>) =
        waiting.filter_map(|it| Some((it.name.as_str(), it.encryption.waits_for.as_ref()?))).unzip();
    let (first, message) =
        (names.first()?, format!("encryption is required, but not complete for {}", xsan_api::text::names(&names)));
    Some(xsan_api::Problem::new(
        HealthCode::ENCRYPTION_WAITS,
        Severity::Info,
        first,
        message,
        format!("volume {first}: {}", reasons.first()?),
    ))
}

/// Refuses changes that turn encryption on while a host lacks the cluster key: writes of its guests would wait.
pub(super) async fn check_changes(cluster: &dyn Cluster, changes: &Changes) -> Result<(), ClusterError> {
    let enables = [ENCRYPT, POOL_ENCRYPT, POLICY_ENCRYPT].iter().any(|tag| matches!(changes.get(tag), Some(Some(_))));
    if enables { cluster.daemon()?.serving.keys().enable().await } else { Ok(()) }
}

/// Checks that this host can read the source of a copy, and encrypts the target if the source is encrypted.
pub(super) async fn prepare_copy(
    cluster: &dyn Cluster,
    view: &MetaState,
    source: &Volume,
    target: &Volume,
) -> Result<(), ClusterError> {
    if view.encrypts(source.id) {
        cluster.daemon()?.serving.keys().check(source.id).await?;
        for command in view.option_commands(Target::Volume(target.id), [(ENCRYPT, Some(1))].into()) {
            cluster.propose(command).await?;
        }
    }
    Ok(())
}
