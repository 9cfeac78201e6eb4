//! Buckets of pools in the admin API.

use super::api::Done;
use super::server::{Admin, Answer};
use crate::error::ClusterError;
use crate::tiers::{self};
use axum::extract::{Path, State};
use axum::routing::{get, post};
use axum::{Json, Router};
pub use xsan_api::{SetTier, TierInfo, TierTrouble};
pub use xsan_control::status::tiers::infos;

pub(super) fn routes() -> Router<Admin> {
    Router::new().route("/v1/tiers", get(list)).route("/v1/pools/{name}/tier", post(set))
}

async fn list(State(admin): State<Admin>) -> Answer<Vec<TierInfo>> {
    Ok(Json(infos(&admin.cluster.facts().await)))
}

async fn set(State(admin): State<Admin>, Path(name): Path<String>, Json(request): Json<SetTier>) -> Answer<Done> {
    match request {
        SetTier { place: None, cold_after_seconds: 0 } => drop(tiers::leave(&*admin.cluster, &name).await?),
        SetTier { cold_after_seconds: 0, .. } => {
            return Err(
                ClusterError::Invalid("--cold-after must be greater than zero when a bucket is set".into()).into()
            );
        }
        SetTier { place, cold_after_seconds } => {
            tiers::set(&*admin.cluster, &name, place, cold_after_seconds).await?;
        }
    }
    Ok(Json(Done {}))
}
