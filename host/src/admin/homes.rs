//! Volumes that change their pool (RFC 0020), or when their writes are acknowledged, in the admin API.

use super::api::{Done, JobStatus, VolumeInfo};
use super::server::{Admin, Answer};
use crate::error::ClusterError;
use crate::report::VolumeReport;
use axum::extract::{Path, State};
use axum::routing::post;
use axum::{Json, Router};
use raft_meta::{AckPolicy, Command, HomeCommand, MetaError, MetaState, Term, Volume};
use serde::{Deserialize, Serialize};

/// Gives a volume another pool.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SetPool {
    /// Its name.
    pub pool: String,
}

/// Changes when a volume's writes are acknowledged.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SetAck {
    /// `replicated` or `persisted`.
    pub ack: String,
}

/// A volume that changes its pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolMove {
    /// The pools that still have data of it.
    pub from: Vec<String>,
    /// Live data that was there when its host began; `None`: not known.
    pub total_bytes: Option<u64>,
    /// Of that, what is left.
    pub left_bytes: Option<u64>,
    /// Bytes a second.
    pub rate: Option<u64>,
    /// Seconds until it is done, at this rate.
    pub eta_seconds: Option<u64>,
    /// Why it does not go on, or is not over.
    pub waits_for: Option<String>,
}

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

/// How far a volume is, if it has data in other pools than its own. `told`: by whoever serves it, or looks after it.
pub(super) fn pool_move(view: &MetaState, volume: &Volume, told: Option<&VolumeReport>) -> Option<PoolMove> {
    let leaving = view.leaving.get(&volume.id)?;
    let name = |pool| view.pools.get(pool).map(|pool| pool.name.to_string());
    let from = leaving.pools.iter().filter_map(name).collect();
    let Some(told) = told.and_then(|told| told.home_move.clone()) else {
        return Some(PoolMove { from, ..PoolMove::default() });
    };
    let rate = Some(told.rate).filter(|rate| *rate > 0);
    Some(PoolMove {
        from,
        total_bytes: Some(told.total_bytes),
        left_bytes: Some(told.left_bytes),
        rate,
        eta_seconds: rate.filter(|_| !told.is_held && told.waits_for.is_none()).map(|rate| told.left_bytes / rate),
        waits_for: if told.is_held { held_by(view, volume) } else { told.waits_for },
    })
}

/// Who needs what is left when nothing of it is alive.
fn held_by(view: &MetaState, volume: &Volume) -> Option<String> {
    if view.snapshots_of(volume.id).next().is_some() {
        return Some("snapshots still need data in the old pool".to_owned());
    }
    let clone = view.readers_of(volume.id).into_iter().find_map(|clone| view.volume(clone))?;
    Some(format!("clone {0} still needs data in the old pool; run `xsan volume flatten {0}`", clone.name))
}

/// The same among the cluster's jobs.
pub(super) fn job(volume: &VolumeInfo) -> Option<JobStatus> {
    let told = volume.pool_move.as_ref()?;
    let bytes = |bytes: Option<u64>| bytes.filter(|_| told.waits_for.is_none());
    Some(JobStatus {
        job: "change-pool".into(),
        subject: format!("volume {} from {} to {}", volume.name, told.from.join(", "), volume.pool),
        state: if told.waits_for.is_some() { "waits" } else { "runs" }.into(),
        done_bytes: bytes(told.total_bytes.zip(told.left_bytes).map(|(total, left)| total - left)),
        total_bytes: bytes(told.total_bytes).filter(|total| *total > 0),
        rate: told.rate.filter(|_| told.waits_for.is_none()),
        eta_seconds: told.eta_seconds,
        reason: told.waits_for.clone(),
    })
}
