//! Suspect volumes in the admin API: volumes that may lack flushed writes although every read succeeds.

use super::api::Done;
use super::server::{Admin, Answer};
use crate::error::ClusterError;
use axum::extract::{Path, Query, State};
use axum::routing::delete;
use axum::{Json, Router};
use raft_meta::{Command, SafeguardCommand};
pub use xsan_control::health::suspects::{doubt, salvage_first};

pub(super) fn routes() -> Router<Admin> {
    Router::new().route("/v1/volumes/{name}/suspect", delete(clear))
}

#[derive(serde::Deserialize)]
struct ClearQuery {
    #[serde(default)]
    accept_data_loss: bool,
}

async fn clear(State(admin): State<Admin>, Path(name): Path<String>, Query(query): Query<ClearQuery>) -> Answer<Done> {
    let view = admin.cluster.view();
    let volume = view.volume_named(&name).ok_or_else(|| ClusterError::NoVolume(name.clone()))?.id;
    if view.is_held(volume) && !query.accept_data_loss {
        let text = format!("this would discard the newer data of volume {name}: {}", salvage_first(&name));
        return Err(ClusterError::Invalid(text).into());
    }
    admin.cluster.propose(Command::Safeguard(SafeguardCommand::ClearSuspect { volume })).await?;
    Ok(Json(Done {}))
}
