//! Suspect volumes in the admin API: volumes that may lack flushed writes although every read succeeds.

use super::api::{Done, Problem, VolumeInfo};
use super::server::{Admin, Answer};
use crate::error::ClusterError;
use axum::extract::{Path, Query, State};
use axum::routing::delete;
use axum::{Json, Router};
use raft_meta::{Command, MetaState, SafeguardCommand};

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

fn salvage_first(name: &str) -> String {
    format!(
        "copy it with `xsan volume salvage {name} {name}-salvaged` and check the copy; then \
         `xsan volume clear-suspect {name} --accept-data-loss` discards the newer data and opens the older state"
    )
}

fn describe(name: &str, reason: &str) -> String {
    format!("volume {name} is suspect and may contain outdated blocks: {reason}")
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
            advice: match volume.held {
                true => salvage_first(name),
                false => format!(
                    "check the data inside the guest or restore it from a backup, then run `xsan volume clear-suspect {name}`"
                ),
            },
        })
    })
}
