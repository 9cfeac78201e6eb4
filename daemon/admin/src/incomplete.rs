//! The mark of incomplete volumes (docs/design/ownership.md#incomplete-volumes).

use super::handler::{Admin, Answer, Routes, find_volume, invalid};
use crate::paths::Path;
use axum::Json;
use raft_meta::{Incomplete, IncompleteCommand, MetaState};
use xsan_api::op;
use xsan_api::{Done, MarkComplete, MarkIncomplete, command};
use xsan_cluster::error::ClusterError;
use xsan_types::VolumeId;

const OPERATION_BYTES_MAX: usize = 32;

pub(super) fn routes() -> Routes {
    Routes::default().serve(op::mark_incomplete(), mark).serve(op::mark_complete(), clear)
}

/// The mark that is requested for a new volume, if any.
pub(super) fn of_new_volume(admin: &Admin, asked: Option<MarkIncomplete>) -> Result<Option<Incomplete>, ClusterError> {
    // A restore connects by name and token, so it would write its backup to a volume that has taken both.
    if asked.as_ref().is_some_and(|mark| crate::jobs::has_token(&admin.cluster.view(), mark.token)) {
        return invalid("this token belongs to a restore job; choose a random one");
    }
    asked.map(|asked| requested(admin, asked)).transpose()
}

/// The requested mark, whose writer is expected from now on.
fn requested(admin: &Admin, asked: MarkIncomplete) -> Result<Incomplete, ClusterError> {
    let MarkIncomplete { token, operation, process, .. } = asked;
    // It becomes part of the advice in health.
    if operation.len() > OPERATION_BYTES_MAX
        || !operation.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, ' ' | '-'))
    {
        return invalid(format!("an operation has at most {OPERATION_BYTES_MAX} letters, digits, spaces and hyphens"));
    }
    expect_writer(admin, token, process.as_deref());
    Ok(Incomplete { token, operation })
}

/// Call it before the mark changes, so that no status sees the mark without its writer.
fn expect_writer(admin: &Admin, token: u64, process: Option<&str>) {
    if let Some(serving) = admin.cluster.serving() {
        serving.expect_writer(token, process);
    }
}

async fn mark(admin: Admin, Path(name): Path<String>, Json(request): Json<MarkIncomplete>) -> Answer<Done> {
    let (volume, replaces) = (find_volume(&admin.cluster.view(), &name)?.id, request.replaces);
    xsan_cluster::replicas::refuse(&admin.cluster.view(), volume)?;
    let mark = requested(&admin, request)?;
    admin.apply(IncompleteCommand::Mark { volume, mark, replaces }.into()).await
}

async fn clear(admin: Admin, Path(name): Path<String>, Json(request): Json<MarkComplete>) -> Answer<Done> {
    let volume = find_volume(&admin.cluster.view(), &name)?.id;
    // A status that has read the metadata before this change may ask for the writer after it has exited.
    expect_writer(&admin, request.token, None);
    admin.apply(IncompleteCommand::Clear { volume, token: request.token }.into()).await
}

/// Refuses an operation on an incomplete volume, or on a replica.
pub(super) fn refuse(view: &MetaState, volume: VolumeId, name: &str) -> Result<(), ClusterError> {
    xsan_cluster::replicas::refuse(view, volume)?;
    let Some(Incomplete { operation, .. }) = view.incomplete(volume) else { return Ok(()) };
    let message = format!(
        "volume {name} is incomplete: its {operation} has not finished; see `{}`",
        command!("volume stat {}", name)
    );
    Err(ClusterError::Invalid(message).with_code(xsan_api::ErrorCode::Incomplete))
}
