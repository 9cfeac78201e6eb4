//! Volumes that change their pool (RFC 0020), or when their writes are acknowledged, in the admin API.

use super::api::Done;
use super::server::{Admin, Answer};
use crate::error::ClusterError;
use axum::extract::{Path, State};
use axum::routing::post;
use axum::{Json, Router};
use raft_meta::{AckPolicy, Command, HomeCommand, MetaError, Term};
pub use xsan_api::{PoolMove, SetAck, SetPool};

pub(super) fn routes() -> Router<Admin> {
    Router::new().route("/v1/volumes/{name}/pool", post(set_pool)).route("/v1/volumes/{name}/ack", post(set_ack))
}

/// What a user calls it.
pub(super) fn ack_of(text: &str) -> Result<AckPolicy, ClusterError> {
    match text {
        "replicated" => Ok(AckPolicy::Replicated),
        "persisted" => Ok(AckPolicy::Persisted),
        other => Err(ClusterError::Invalid(format!("ack must be replicated or persisted, not {other:?}"))),
    }
}

async fn set_ack(State(admin): State<Admin>, Path(name): Path<String>, Json(request): Json<SetAck>) -> Answer<Done> {
    let view = admin.cluster.view();
    let volume = view.volume_named(&name).ok_or(ClusterError::NoVolume(name))?.id;
    if let Some((policy, _)) = view.policy_of(volume).filter(|(_, terms)| terms.contains_key(&Term::Ack)) {
        let text = format!(
            "policy {policy} sets the ack mode of this volume; change it with `xsan policy set {policy} --ack {}`",
            request.ack
        );
        return Err(ClusterError::Invalid(text).into());
    }
    admin.cluster.propose(Command::SetVolumePolicy { volume, ack: ack_of(&request.ack)? }).await?;
    Ok(Json(Done {}))
}

async fn set_pool(State(admin): State<Admin>, Path(name): Path<String>, Json(request): Json<SetPool>) -> Answer<Done> {
    let view = admin.cluster.view();
    let pool = view.pool_named(&request.pool).map(|pool| pool.id).ok_or(ClusterError::NoPool(request.pool))?;
    let volume = view.volume_named(&name).ok_or(ClusterError::NoVolume(name))?;
    if let Some(wanted) = view.pool_of_policy(volume.id).filter(|wanted| *wanted != pool) {
        let (policy, _) = view.policy_of(volume.id).ok_or(MetaError::NoPolicy)?;
        let wanted = view.pools.get(&wanted).map_or("", |pool| pool.name.as_str());
        return Err(ClusterError::Invalid(format!(
            "policy {policy} places this volume in pool {wanted}; run `xsan policy set {policy} --pool POOL`, or \
             `xsan volume set {} --no-policy`",
            volume.name
        ))
        .into());
    }
    if volume.pool != pool {
        admin.cluster.propose(HomeCommand::Change { volume: volume.id, pool }.into()).await?;
    }
    Ok(Json(Done {}))
}
