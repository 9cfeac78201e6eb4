//! Suspect volumes in the admin API: volumes that may lack flushed writes although every read succeeds.

use super::api::{Done, Problem, VolumeInfo};
use super::server::{Admin, Answer};
use crate::error::ClusterError;
use axum::extract::{Path, State};
use axum::routing::delete;
use axum::{Json, Router};
use raft_meta::{Command, MetaState, SafeguardCommand};

pub(super) fn routes() -> Router<Admin> {
    Router::new().route("/v1/volumes/{name}/suspect", delete(clear))
}

async fn clear(State(admin): State<Admin>, Path(name): Path<String>) -> Answer<Done> {
    let volume = admin.cluster.view().volume_named(&name).ok_or(ClusterError::NoVolume(name))?.id;
    admin.cluster.propose(Command::Safeguard(SafeguardCommand::ClearSuspect { volume })).await?;
    Ok(Json(Done {}))
}

fn describe(name: &str, reason: &str) -> String {
    format!("volume {name} is suspect, some blocks may hold older data: {reason}")
}

/// What `xsan volume lost` must add about a suspect volume: reading cannot find such blocks.
pub(super) fn doubt(view: &MetaState, name: &str) -> Option<String> {
    Some(describe(name, view.suspicion(view.volume_named(name)?.id)?))
}

/// One error for each suspect volume.
pub(super) fn problems(volumes: &[VolumeInfo]) -> impl Iterator<Item = Problem> {
    volumes.iter().filter_map(|volume| {
        let (name, reason) = (&volume.name, volume.suspect.as_ref()?);
        Some(Problem {
            code: "VOLUME_SUSPECT".to_owned(),
            severity: "error".to_owned(),
            subject: name.clone(),
            message: describe(name, reason),
            advice: format!(
                "check the data inside the guest or restore it from a backup, then run `xsan volume clear-suspect {name}`"
            ),
        })
    })
}
