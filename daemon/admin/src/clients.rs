//! Commands that need a volume to be unused, and releasing and fencing clients (docs/design/ownership.md).

use super::handler::{Admin, Answer, find_volume, invalid};
use crate::cluster::Cluster;
use crate::commit::commit;
use crate::lease;
use crate::paths::Path;
use axum::Json;
use axum::extract::Query;
use raft_meta::fences::{client_name, is_lasting};
use raft_meta::{Batch, Command, MetaError, Volume};
use serde::Serialize;
use std::time::Duration;
use xsan_api::text::counted;
use xsan_api::{
    Admissions, ApiError, ClientState, FenceClients, FencedClients, ReleaseClients, ReleasedClients,
    UNFENCE_WATCHES_FOR, UnfenceClients,
};
use xsan_cluster::error::ClusterError;
use xsan_cluster::report::{LockedOut, disconnected_client};
use xsan_serving::guard::{self, Guard};
use xsan_types::VolumeId;

const WATCH_EVERY: Duration = Duration::from_secs(1);

/// See [`Serving::run_if_unused`](xsan_serving::Serving::run_if_unused).
pub(super) async fn while_unused<T>(
    cluster: &dyn Cluster,
    volume: &Volume,
    in_use: impl FnOnce(usize) -> ClusterError,
    operation: impl Future<Output = Result<T, ClusterError>>,
) -> Result<T, ClusterError> {
    let Some(serving) = cluster.serving() else { return operation.await };
    let operation = Box::pin(operation);
    // A caller that has left earlier may have used the volume since. The guard covers one that leaves later.
    let if_awaited = async {
        lease::check_awaited(cluster)?;
        operation.await
    };
    serving.run_if_unused(volume, in_use, if_awaited).await
}

/// As [`commit`], unless a client opens the volume before the command is applied.
pub(super) async fn commit_unless_opened(
    cluster: &dyn Cluster,
    volume: VolumeId,
    command: Command,
    response: &(impl Serialize + Sync),
) -> Result<(), ClusterError> {
    let steps = Guard::current(volume).map(Guard::condition).into_iter().chain([command]);
    match commit(cluster, steps.collect::<Batch>(), response).await {
        Err(ClusterError::Meta(MetaError::RecordChanged)) => Err(guard::opened()),
        outcome => outcome.map(drop),
    }
}

/// See [`Serving::refuse_mapped_snapshots`](xsan_serving::Serving::refuse_mapped_snapshots).
pub(super) async fn refuse_mapped_snapshots(
    cluster: &dyn Cluster,
    volume: &Volume,
    name: Option<&str>,
) -> Result<(), ClusterError> {
    let Some(serving) = cluster.serving() else { return Ok(()) };
    Box::pin(serving.refuse_mapped_snapshots(volume, name)).await.map_err(|error| match error.kind() {
        xsan_types::ErrorKind::Invalid => error.with_code(xsan_api::ErrorCode::InUse),
        _ => error,
    })
}

/// Describes the connected and disconnected clients of a volume.
pub(super) fn of_volume(facts: &xsan_cluster::Facts, volume: VolumeId) -> Vec<String> {
    let (disconnected, connections) = (facts.disconnected_clients(volume), facts.connections(volume));
    let recorded = facts.view.attachments.get(&volume).into_iter().flatten();
    let mut clients: Vec<String> = recorded
        .filter(|(client, _)| connections > 0 || client.snapshot().is_some())
        .map(|(client, attachment)| disconnected_client(&facts.view, client, attachment, ClientState::Unknown))
        .filter(|client| disconnected.iter().all(|other| other.id != client.id))
        .map(|client| client.description)
        .collect();
    if connections > 0 && clients.is_empty() {
        clients.push(counted(connections, "connected client"));
    }
    clients.extend(disconnected.into_iter().map(|client| client.description));
    clients
}

pub(super) async fn release(
    admin: Admin,
    Path(name): Path<String>,
    Json(request): Json<ReleaseClients>,
) -> Answer<ReleasedClients> {
    let volume = find_volume(&admin.cluster.view(), &name)?.id;
    Ok(Json(ReleasedClients { released: admin.serving()?.release_clients(volume, request.client).await? }))
}

pub(super) async fn fence(
    admin: Admin,
    Path(name): Path<String>,
    Query(request): Query<FenceClients>,
) -> Answer<ReleasedClients> {
    let view = admin.current_view().await;
    let volume = find_volume(&view, &name)?.id;
    if view.is_shared(volume) && request.node.is_none() && request.client.is_none() {
        return invalid(format!("volume {name} is shared, so name the node or the client to fence"));
    }
    let fence = lease::cancellable(&*admin.cluster, admin.serving()?.fence_clients(volume, &request));
    Ok(Json(ReleasedClients { released: fence.await? }))
}

pub(super) async fn fenced(admin: Admin, Path(name): Path<String>) -> Answer<FencedClients> {
    let volume = find_volume(&admin.cluster.view(), &name)?.id;
    Ok(Json(admin.serving()?.fenced_clients(volume)?))
}

/// Fails if a client with one of these fences tries to connect within [`UNFENCE_WATCHES_FOR`]. An idle guest does not, so the caller
/// must know that it has stopped.
async fn watch(cluster: &dyn Cluster, volume: VolumeId, name: &str, fences: &[String]) -> Result<(), ClusterError> {
    let (env, began) = (cluster.env(), cluster.env().now());
    loop {
        env.sleep(WATCH_EVERY).await;
        let watched = env.now().since(began);
        let facts = cluster.facts_of(&|_| Some(volume)).await;
        let has_tried = |it: &&LockedOut| {
            let is_meant = |fence: &String| fences.iter().any(|it| client_name(it) == client_name(fence));
            it.volume == volume
                && it.fence.as_ref().is_some_and(is_meant)
                && it.tried_millis_ago.is_some_and(|ago| Duration::from_millis(ago) < watched)
        };
        if let Some(LockedOut { client, fence, .. }) =
            facts.reports().flat_map(|report| &report.locked_out).find(has_tried)
        {
            let harm = match fence.as_ref().is_some_and(|fence| fence.contains(raft_meta::ClientId::SNAPSHOT_SEPARATOR))
            {
                true => "it would mix two snapshots of the same name",
                false => "its old writes would be applied",
            };
            let message = format!("{client} keeps reconnecting to volume {name}; {harm}");
            let next_step = "stop that guest, and repeat the command; to let it continue instead, add --force";
            let refusal = ApiError::new(xsan_types::ErrorKind::Invalid, message, next_step);
            return Err(refusal.with_code(xsan_api::ErrorCode::InUse).into());
        }
        if watched >= UNFENCE_WATCHES_FOR {
            return Ok(());
        }
    }
}

pub(super) async fn unfence(
    admin: Admin,
    Path(name): Path<String>,
    Json(request): Json<UnfenceClients>,
) -> Answer<FencedClients> {
    let volume = find_volume(&*admin.current_view().await, &name)?.id;
    let serving = admin.serving()?;
    // A process must be named or forced: a new one never has its identity, so only the old guest itself would gain.
    let is_selected = |fence: &str| match &request.client {
        Some(client) => client_name(fence) == client,
        None => request.force || is_lasting(fence),
    };
    if request.force {
        return Ok(Json(serving.unfence_clients(volume, is_selected).await?));
    }
    let mut fences = serving.fenced_clients(volume)?.processes;
    fences.retain(|fence| is_selected(fence));
    if fences.iter().any(|fence| is_lasting(fence)) {
        lease::cancellable(&*admin.cluster, watch(&*admin.cluster, volume, &name, &fences)).await?;
    }
    Ok(Json(serving.unfence_clients(volume, |fence| fences.iter().any(|it| it == fence)).await?))
}

pub(super) async fn admissions(admin: Admin, Path(name): Path<String>) -> Answer<Admissions> {
    let view = admin.current_view().await;
    Ok(Json(Admissions { admissions: Some(view.admissions(find_volume(&view, &name)?.id)) }))
}
