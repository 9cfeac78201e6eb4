//! Serves the admin API.

pub(super) mod listener;

use super::api::{
    AddDevice, AddedDevice, ApiError, ChangePool, ChangeVolume, CreatePool, CreateToken, CreateVolume, CreatedPool,
    Done, DrainNode, JoinToken, LostData, LostRange, Maintenance, Outlook, PauseJob, RemoveDevice, RemovedDevice,
    RenameNode, ScrubStarted, SetAddress, SetQuota, ShareVolume, StopNode, TokenInfo, WhatIf,
};
use super::status::cluster_status;
use super::trash;
use crate::dev::default_scheme;
use crate::error::ClusterError;
use crate::events::Event;
use crate::repair::what_if::outlook;
use crate::serving::losses::{LostParts, Unreadable};
use crate::survival::{self, AtRisk};
use crate::{Cluster, moves};
use axum::extract::{Path, Query, Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, patch, post};
use axum::{Json, Router};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use lsm_block::volume::SIZE_MAX;
use raft_meta::Job;
use raft_meta::format::{LIMITS_SINCE, RESERVATIONS_SINCE, SHARED_SINCE};
use raft_meta::{
    AddressCommand, Command, MetaError, MetaState, Name, NodeState, OnFull, Outcome, PolicyCommand, ServiceAddress,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
pub use xsan_api::kind_name;
use xsan_env::net::{Listener, Stream};
use xsan_placement::{DeviceState, FailureDomain};
use xsan_types::{BLOCK_BYTES, DeviceId, ErrorKind, NodeId, PoolId, VolumeId, format_bytes};

/// What requests are answered from.
#[derive(Clone)]
pub struct Admin {
    /// The cluster.
    pub cluster: Arc<dyn Cluster>,
    /// NBD addresses, for people.
    pub nbd: Arc<Vec<String>>,
}

pub(super) type Answer<T> = Result<Json<T>, Refusal>;

/// An error on its way to a client.
pub(super) struct Refusal(ClusterError);

impl<E: Into<ClusterError>> From<E> for Refusal {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let kind = self.0.kind();
        let status = match kind {
            ErrorKind::Invalid => StatusCode::BAD_REQUEST,
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            ErrorKind::Exists | ErrorKind::Fenced => StatusCode::CONFLICT,
            ErrorKind::NoSpace => StatusCode::INSUFFICIENT_STORAGE,
            ErrorKind::Unavailable | ErrorKind::Closed => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let error =
            ApiError { kind: kind_name(kind).into(), message: self.0.to_string(), next_step: self.0.next_step() };
        (status, Json(error)).into_response()
    }
}

/// Accepts connections until the task is aborted.
pub async fn serve(admin: Admin, listener: Listener) {
    listener::serve(admin.cluster.env().clone(), listener, router(admin), &listener::ADMIN).await;
}

/// Serves connections that the caller has accepted, without the limits of [`serve`].
#[derive(Clone)]
pub struct Connections(Router);

impl Connections {
    /// Answers from `admin`.
    #[must_use]
    pub fn new(admin: Admin) -> Self {
        Self(router(admin))
    }

    /// Answers the requests of a connection until it ends.
    pub async fn serve(self, stream: Stream) {
        let service = TowerToHyperService::new(self.0);
        let served = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service);
        if let Err(error) = served.await {
            tracing::debug!(%error, "admin connection");
        }
    }
}

fn router(admin: Admin) -> Router {
    Router::new()
        .route("/v1/status", get(status))
        .route("/v1/events", get(events))
        .route("/v1/what-if", post(what_if))
        .route("/v1/scrub", post(start_scrub))
        .route("/v1/jobs/{job}", patch(pause_job))
        .route("/v1/pools", post(create_pool))
        .route("/v1/pools/{name}", patch(change_pool).delete(delete_pool))
        .route("/v1/volumes", post(create_volume))
        .route("/v1/volumes/{name}", patch(change_volume).delete(trash::delete_volume))
        .route("/v1/volumes/{name}/attach", post(attach_volume))
        .route("/v1/volumes/{name}/lost", get(lost_data))
        .route("/v1/volumes/{name}/unreadable", get(unreadable))
        .route("/v1/volumes/{name}/standby", post(stand_by))
        .route("/v1/volumes/{name}/reconnect", post(reconnect_clients))
        .route("/v1/volumes/{name}/address", post(set_address))
        .route("/v1/volumes/{name}/shared", post(share_volume))
        .route("/v1/volumes/{name}/quota", post(set_quota))
        .route("/v1/tokens", get(list_tokens).post(create_token))
        .route("/v1/tokens/{number}", axum::routing::delete(revoke_token))
        .route("/v1/nodes/{name}", patch(rename_node).delete(remove_node))
        .route("/v1/nodes/{name}/drain", post(drain_node))
        .route("/v1/nodes/{name}/maintenance", post(set_maintenance))
        .route("/v1/devices", post(add_device))
        .route("/v1/devices/{id}", axum::routing::delete(remove_device))
        .route("/v1/devices/{id}/data-loss", get(data_loss))
        .route("/v1/nodes/{name}/stop", post(stop_node))
        .route("/v1/nodes/{name}/start", post(start_node))
        .merge(super::salvage::routes())
        .merge(super::snapshots::routes())
        .merge(super::suspects::routes())
        .merge(trash::routes())
        .merge(super::tiers::routes())
        .merge(super::policies::routes())
        .merge(super::homes::routes())
        .layer(axum::middleware::from_fn_with_state(admin.clone(), catch_up))
        .with_state(admin.clone())
        .merge(super::metrics::route(admin.cluster))
}

/// Whoever changes something on one node and goes on on another one finds what it did. Without an answer of the metadata the
/// change itself says so.
async fn catch_up(State(admin): State<Admin>, request: Request, next: Next) -> Response {
    if request.method() != axum::http::Method::GET {
        admin.cluster.catch_up().await;
    }
    next.run(request).await
}

async fn status(State(admin): State<Admin>) -> Answer<super::api::ClusterStatus> {
    Ok(Json(cluster_status(&*admin.cluster, &admin.nbd).await))
}

/// What is asked of the events.
#[derive(serde::Deserialize)]
struct EventsQuery {
    /// Only events after this number.
    #[serde(default)]
    after: u64,
    /// Seconds to wait for the first one.
    #[serde(default)]
    wait: u64,
}

async fn events(State(admin): State<Admin>, Query(query): Query<EventsQuery>) -> Answer<Vec<Event>> {
    let patience = Duration::from_secs(query.wait.min(60));
    Ok(Json(admin.cluster.events().after(admin.cluster.env(), query.after, patience).await))
}

async fn create_pool(State(admin): State<Admin>, Json(request): Json<CreatePool>) -> Answer<CreatedPool> {
    let name = request.name.unwrap_or_else(|| name_of(&admin.cluster.view(), request.scheme, request.failure_domain));
    if request.failure_domain == Some(FailureDomain::Device) {
        // A lost host would take several shards of a segment with it.
        return Err(
            ClusterError::Invalid("the failure domain of a pool must be node, host, rack or zone".into()).into()
        );
    }
    if request.on_full != OnFull::default() {
        // Before a pool is made for it.
        admin.cluster.check_all_know(LIMITS_SINCE).await?;
    }
    let unprotected_writes = request.unprotected_writes.filter(|to| *to != Default::default());
    if unprotected_writes.is_some() {
        admin.cluster.check_all_know(raft_meta::format::SAFEGUARDS_SINCE).await?;
    }
    let CreatePool { scheme, failure_domain, rebuild_after_seconds, .. } = request;
    crate::create_pool(&*admin.cluster, &name, scheme, failure_domain, rebuild_after_seconds).await?;
    if request.on_full != OnFull::default() {
        set_on_full(&admin, &name, request.on_full).await?;
    }
    if let Some(to) = unprotected_writes {
        super::unprotected::set(&admin, &name, to).await?;
    }
    Ok(Json(CreatedPool { name }))
}

fn find_pool(admin: &Admin, name: &str) -> Result<PoolId, ClusterError> {
    admin.cluster.view().pool_named(name).map(|pool| pool.id).ok_or_else(|| ClusterError::NoPool(name.to_owned()))
}

async fn set_on_full(admin: &Admin, name: &str, on_full: OnFull) -> Result<(), ClusterError> {
    let pool = find_pool(admin, name)?;
    admin.cluster.propose(Command::SetOnFull { pool, on_full }).await.map(drop)
}

async fn change_pool(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Json(request): Json<ChangePool>,
) -> Answer<Done> {
    if let Some(to) = request.unprotected_writes {
        super::unprotected::set(&admin, &name, to).await?;
    }
    if let Some(on_full) = request.on_full {
        set_on_full(&admin, &name, on_full).await?;
    }
    if let Some(seconds) = request.rebuild_after_seconds {
        let pool = find_pool(&admin, &name)?;
        admin.cluster.propose(Command::SetRebuildAfter { pool, seconds }).await?;
    }
    Ok(Json(Done {}))
}

/// What a pool is called if nobody says: `ec-4-2`, `replica-3`.
fn name_of(view: &MetaState, scheme: xsan_types::Scheme, domain: Option<FailureDomain>) -> String {
    let name = match scheme.is_replica() {
        true => format!("replica-{}", scheme.width()),
        false => format!("ec-{}-{}", scheme.k(), scheme.tolerates()),
    };
    match domain {
        Some(domain) if view.pool_named(&name).is_some() => format!("{name}-{domain}"),
        _ => name,
    }
}

async fn delete_pool(State(admin): State<Admin>, Path(name): Path<String>) -> Answer<Done> {
    crate::delete_pool(&*admin.cluster, &name).await?;
    Ok(Json(Done {}))
}

async fn create_volume(State(admin): State<Admin>, Json(request): Json<CreateVolume>) -> Answer<Done> {
    let view = admin.cluster.view();
    let Some(first) = view.pools.values().next() else {
        return Err(ClusterError::NoPoolYet(first_pool(&view)).into());
    };
    let pool = match &request.pool {
        Some(name) => view.pool_named(name).ok_or_else(|| ClusterError::NoPool(name.clone()))?,
        None => {
            let redundant = || view.pools.values().find(|pool| pool.scheme.tolerates() > 0);
            view.pool_named("default").or_else(redundant).unwrap_or(first)
        }
    };
    let ack = request.ack.as_deref().map(super::homes::ack_of).transpose()?;
    let size = volume_bytes(request.size)?;
    let name: Name = request.name.parse().map_err(ClusterError::from)?;
    refuse_known(&view, &name)?;
    if request.shared {
        // Before a volume is made for it.
        admin.cluster.check_all_know(SHARED_SINCE).await?;
    }
    let mut policy = request.policy.as_deref().map(|policy| super::policies::find(&view, policy)).transpose()?;
    let quota = request.quota_bytes.map(quota_bytes).transpose()?;
    if quota.is_some() {
        admin.cluster.check_all_know(LIMITS_SINCE).await?;
    }
    let place = request.address.as_ref().and_then(|asked| service_address(asked).transpose()).transpose()?;
    if let Some(place) = &place {
        admin.cluster.check_address(request.name.clone(), place.clone()).await?;
        refuse_taken(&admin, place)?;
    }
    // Where nothing was ever reserved, hosts may not know the one command for both.
    let create = match policy.take_if(|_| view.version() >= RESERVATIONS_SINCE) {
        Some(policy) => PolicyCommand::CreateVolume { name, pool: pool.id, size, ack, policy }.into(),
        None => Command::CreateVolume { name, pool: pool.id, size, ack },
    };
    let Outcome::Volume(volume) = admin.cluster.propose(create).await? else {
        return Err(ClusterError::Invalid("internal error: unexpected result from the metadata service".into()).into());
    };
    if let Some(place) = place {
        let command = AddressCommand::Set { volume, place: Some(place) };
        admin.cluster.propose(Command::ServiceAddress(command)).await?;
    }
    if request.shared {
        admin.cluster.propose(Command::ShareVolume { volume, shared: true }).await?;
    }
    if quota.is_some() {
        admin.cluster.propose(Command::SetQuota { volume, bytes: quota }).await?;
    }
    if policy.is_some() {
        admin.cluster.propose(PolicyCommand::OfVolume { volume, policy }.into()).await?;
    }
    Ok(Json(Done {}))
}

/// The command that makes the first pool of these hosts.
fn first_pool(view: &MetaState) -> String {
    let place = |node: &raft_meta::Node| if view.single_host { node.name.clone() } else { node.host.clone() };
    let places: BTreeSet<Name> = view.nodes.values().filter(|node| node.state.takes_data()).map(place).collect();
    let scheme = default_scheme(places.len());
    match scheme.is_replica() {
        true => format!("xsan pool create --replicas {}", scheme.width()),
        false => format!("xsan pool create --ec {}+{}", scheme.k(), scheme.tolerates()),
    }
}

/// By its name; whoever makes one at the same moment is refused by the metadata.
fn refuse_known(view: &MetaState, name: &Name) -> Result<(), ClusterError> {
    let known = view.volume_named(name.as_str());
    known.map_or(Ok(()), |_| Err(ClusterError::VolumeExists(name.to_string())))
}

/// Whole blocks, and no more than can be served: the metadata would take more.
fn volume_bytes(asked: u64) -> Result<u64, ClusterError> {
    let sizes = BLOCK_BYTES..=SIZE_MAX;
    let size = asked.checked_next_multiple_of(BLOCK_BYTES).filter(|size| sizes.contains(size));
    let range =
        || format!("the size of a volume must be between {} and {}", format_bytes(BLOCK_BYTES), format_bytes(SIZE_MAX));
    size.ok_or_else(|| ClusterError::Invalid(range()))
}

/// Whole blocks, one at least.
fn quota_bytes(asked: u64) -> Result<u64, ClusterError> {
    let bytes = asked.checked_next_multiple_of(BLOCK_BYTES).filter(|bytes| *bytes > 0);
    bytes.ok_or_else(|| ClusterError::Invalid(format!("a quota must be at least {}", format_bytes(BLOCK_BYTES))))
}

/// What is asked for, if it is an address.
fn service_address(asked: &SetAddress) -> Result<Option<ServiceAddress>, ClusterError> {
    let Some(text) = &asked.address else { return Ok(None) };
    let mut place: ServiceAddress = text.parse().map_err(|error| ClusterError::Invalid(format!("{error}")))?;
    place.interface.clone_from(&asked.interface);
    if !place.is_usable() {
        let text = format!("{:?} is not a valid interface name", place.interface.unwrap_or_default());
        return Err(ClusterError::Invalid(text));
    }
    Ok(Some(place))
}

/// Before a volume is made for it; whoever comes in between is refused by the metadata.
fn refuse_taken(admin: &Admin, place: &ServiceAddress) -> Result<(), ClusterError> {
    let view = admin.cluster.view();
    let taken = view.addresses.iter().find(|(_, record)| record.place.address == place.address);
    taken.map_or(Ok(()), |(volume, _)| Err(MetaError::AddressTaken(*volume).into()))
}

async fn set_address(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Json(request): Json<SetAddress>,
) -> Answer<Done> {
    let view = admin.cluster.view();
    let volume = view.volume_named(&name).ok_or_else(|| ClusterError::NoVolume(name.clone()))?.id;
    let place = service_address(&request)?;
    if let Some(place) = &place {
        admin.cluster.check_address(name, place.clone()).await?;
    }
    admin.cluster.propose(Command::ServiceAddress(AddressCommand::Set { volume, place })).await?;
    Ok(Json(Done {}))
}

async fn set_quota(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Json(request): Json<SetQuota>,
) -> Answer<Done> {
    let view = admin.cluster.view();
    let volume = view.volume_named(&name).ok_or(ClusterError::NoVolume(name))?.id;
    let bytes = request.quota_bytes.map(quota_bytes).transpose()?;
    admin.cluster.propose(Command::SetQuota { volume, bytes }).await?;
    Ok(Json(Done {}))
}

async fn lost_data(State(admin): State<Admin>, Path(name): Path<String>) -> Answer<LostData> {
    let (LostParts { ranges, unsure, is_index_lost }, unopened) = super::salvage::lost(&*admin.cluster, &name).await?;
    let facts = admin.cluster.facts().await;
    let mut doubts = xsan_control::status::doubts(&facts, &name);
    doubts.extend(super::suspects::doubt(&facts.view, &name));
    doubts.extend(unopened);
    let ranges = ranges.into_iter().map(LostRange::from);
    Ok(Json(LostData { ranges: ranges.collect(), unsure_segments: unsure, doubts, is_index_lost }))
}

/// Where reading begins.
#[derive(serde::Deserialize)]
struct UnreadableQuery {
    #[serde(default)]
    from: u64,
}

async fn unreadable(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Query(query): Query<UnreadableQuery>,
) -> Answer<Unreadable> {
    Ok(Json(super::salvage::unreadable(&*admin.cluster, &name, query.from).await?))
}

async fn reconnect_clients(State(admin): State<Admin>, Path(name): Path<String>) -> Answer<Done> {
    admin.cluster.reconnect_clients(name).await?;
    Ok(Json(Done {}))
}

async fn share_volume(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Json(request): Json<ShareVolume>,
) -> Answer<Done> {
    let view = admin.cluster.view();
    let volume = view.volume_named(&name).ok_or_else(|| ClusterError::NoVolume(name.clone()))?.id;
    admin.cluster.propose(Command::ShareVolume { volume, shared: request.shared }).await?;
    if view.is_shared(volume) && !request.shared {
        // Whoever writes to it may do so until its connection ends.
        admin.cluster.reconnect_clients(name).await?;
    }
    Ok(Json(Done {}))
}

/// A client that connects again asks for the name it knows. It would find no disk, or another one.
async fn refuse_used(admin: &Admin, volume: VolumeId, name: &str) -> Result<(), ClusterError> {
    let clients = admin.cluster.facts().await.volume(volume).map_or(0, |told| told.clients);
    let text = format!(
        "volume {name} has {clients} connected clients that use this name; disconnect them before you rename it"
    );
    if clients > 0 { Err(ClusterError::Invalid(text)) } else { Ok(()) }
}

async fn change_volume(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Json(request): Json<ChangeVolume>,
) -> Answer<Done> {
    let view = admin.cluster.view();
    let volume = view.volume_named(&name).ok_or_else(|| ClusterError::NoVolume(name.clone()))?;
    let (id, old) = (volume.id, volume.register().size);
    if request.name.as_ref().is_some_and(|new| *new != name) {
        refuse_used(&admin, id, &name).await?;
    }
    if let Some(size) = request.size {
        let size = volume_bytes(size)?;
        if size < old && !request.shrink {
            return Err(ClusterError::Shrinks { name, old, new: size }.into());
        }
        admin.cluster.resize(name.clone(), size).await?;
    }
    if let Some(new) = request.name {
        let new_name: Name = new.parse().map_err(ClusterError::from)?;
        if new != name {
            refuse_known(&view, &new_name)?;
        }
        admin.cluster.propose(Command::RenameVolume { volume: id, name: new_name }).await?;
        admin.cluster.renamed(id, &new);
    }
    Ok(Json(Done {}))
}

async fn attach_volume(State(admin): State<Admin>, Path(name): Path<String>) -> Answer<Done> {
    to_its_end(admin.clone(), async move {
        admin.cluster.attach(name).await?;
        Ok(Json(Done {}))
    })
    .await
}

async fn stand_by(State(admin): State<Admin>, Path(name): Path<String>) -> Answer<Done> {
    admin.cluster.stand_by(name).await?;
    Ok(Json(Done {}))
}

async fn create_token(State(admin): State<Admin>, Json(request): Json<CreateToken>) -> Answer<JoinToken> {
    let token = admin.cluster.join_token(Duration::from_secs(request.seconds), request.uses).await?;
    Ok(Json(JoinToken { token }))
}

async fn list_tokens(State(admin): State<Admin>) -> Answer<Vec<TokenInfo>> {
    admin.cluster.catch_up().await;
    let (view, now) = (admin.cluster.view(), admin.cluster.env().wall_millis());
    let tokens = view.hosts.tokens.iter().map(|(number, token)| TokenInfo {
        number: number.to_string(),
        uses_left: token.uses_left,
        seconds_left: token.expires_millis.saturating_sub(now) / 1000,
    });
    Ok(Json(tokens.collect()))
}

async fn revoke_token(State(admin): State<Admin>, Path(number): Path<u64>) -> Answer<Done> {
    admin.cluster.propose(Command::RevokeToken { number }).await?;
    Ok(Json(Done {}))
}

fn find_node(admin: &Admin, name: &str) -> Result<NodeId, ClusterError> {
    admin.cluster.view().node_named(name).map(|node| node.id).ok_or_else(|| ClusterError::NoNode(name.to_owned()))
}

async fn what_if(State(admin): State<Admin>, Json(request): Json<WhatIf>) -> Answer<Outlook> {
    let lost: BTreeSet<NodeId> = request.lose.iter().map(|name| find_node(&admin, name)).collect::<Result<_, _>>()?;
    Ok(Json(outlook(&admin.cluster.facts().await, &lost)))
}

async fn start_scrub(State(admin): State<Admin>) -> Answer<ScrubStarted> {
    Ok(Json(ScrubStarted { silent: admin.cluster.scrub().await }))
}

async fn pause_job(State(admin): State<Admin>, Path(job): Path<Job>, Json(request): Json<PauseJob>) -> Answer<Done> {
    admin.cluster.propose(Command::PauseJob { job, paused: request.paused }).await?;
    Ok(Json(Done {}))
}

async fn rename_node(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Json(request): Json<RenameNode>,
) -> Answer<Done> {
    let node = find_node(&admin, &name)?;
    let name: Name = request.name.parse().map_err(ClusterError::from)?;
    admin.cluster.propose(Command::RenameNode { node, name }).await?;
    Ok(Json(Done {}))
}

async fn remove_node(State(admin): State<Admin>, Path(name): Path<String>) -> Answer<Done> {
    let node = find_node(&admin, &name)?;
    let state = admin.cluster.view().node(node).map(|node| node.state);
    if state.is_some_and(crate::moves::maps::answers) {
        return Err(ClusterError::Invalid(format!("node {name} is up; stop it before you remove it")).into());
    }
    admin.cluster.propose(Command::SetNodeState { node, state: NodeState::Removed }).await?;
    Ok(Json(Done {}))
}

async fn drain_node(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Json(request): Json<DrainNode>,
) -> Answer<Done> {
    let node = find_node(&admin, &name)?;
    let devices: BTreeSet<DeviceId> = admin.cluster.view().devices_of(node).map(|device| device.id).collect();
    if !request.cancel {
        let facts = admin.cluster.facts().await;
        moves::room::check_without(&facts, &devices)?;
        moves::failed::check_drain(&facts, &devices)?;
    }
    let state = if request.cancel { DeviceState::In } else { DeviceState::Out };
    for device in devices {
        admin.cluster.propose(Command::SetDeviceState { device, state }).await?;
    }
    Ok(Json(Done {}))
}

async fn set_maintenance(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Json(request): Json<Maintenance>,
) -> Answer<Done> {
    let (node, seconds) = (find_node(&admin, &name)?, request.seconds);
    admin.cluster.propose(Command::SetMaintenance { node, seconds }).await?;
    Ok(Json(Done {}))
}

fn find_device(admin: &Admin, id: &str) -> Result<DeviceId, ClusterError> {
    let view = admin.cluster.view();
    // The beginning of an id is enough where it is the only one.
    let mut named = view.devices.keys().filter(|device| device.to_string().starts_with(id));
    match (named.next(), named.next()) {
        (Some(device), None) if !id.is_empty() => Ok(*device),
        (Some(_), Some(_)) => {
            Err(ClusterError::Invalid(format!("several device IDs begin with {id:?}; specify more characters")))
        }
        _ => Err(ClusterError::NoDevice(id.to_owned())),
    }
}

async fn add_device(State(admin): State<Admin>, Json(request): Json<AddDevice>) -> Answer<AddedDevice> {
    let replaced = request.replaces.as_deref().map(|id| find_device(&admin, id)).transpose()?;
    if let Some(replaced) = replaced {
        if let Some(node) = admin.cluster.own_node() {
            moves::room::check_replacement(&admin.cluster.view(), replaced, node)?;
        }
        // Before the new device changes the map, which has all volumes checked again.
        moves::failed::check_removal(&admin.cluster.facts().await, replaced, request.accept_data_loss)?;
    }
    let (done, added) = tokio::sync::oneshot::channel();
    let cluster = Arc::clone(&admin.cluster);
    // A client that hangs up must not leave it half done.
    drop(admin.cluster.env().spawn("add device", async move {
        let _ = done.send(match request.accept_data_loss {
            true => cluster.add_device_or_copy(request.path).await,
            false => cluster.add_device(request.path).await,
        });
    }));
    let device = added.await.map_err(|_| ClusterError::Closing)??;
    if replaced == Some(device) {
        let text = format!("that disk is device {device} itself; it is back online and nothing was replaced");
        return Err(ClusterError::Invalid(text).into());
    }
    if let Some(replaced) = replaced {
        moves::room::check_without(&admin.cluster.facts().await, &BTreeSet::from([replaced])).map_err(|error| {
            ClusterError::Invalid(format!(
                "the new disk was added as device {device}, but device {replaced} stays in use: {error}"
            ))
        })?;
        admin.cluster.propose(Command::SetDeviceState { device: replaced, state: DeviceState::Out }).await?;
    }
    Ok(Json(AddedDevice { device: device.to_string() }))
}

async fn data_loss(State(admin): State<Admin>, Path(id): Path<String>) -> Answer<Vec<AtRisk>> {
    let facts = admin.cluster.facts().await;
    Ok(Json(survival::data_loss(&facts, &BTreeSet::from([find_device(&admin, &id)?]))))
}

async fn remove_device(
    State(admin): State<Admin>,
    Path(id): Path<String>,
    Json(request): Json<RemoveDevice>,
) -> Answer<RemovedDevice> {
    let device = find_device(&admin, &id)?;
    // Whoever waits for its data to move asks again and again: only what changes something is proposed.
    if !admin.cluster.view().is_in_use(device) {
        match admin.cluster.propose(Command::RemoveDevice { device }).await {
            Ok(_) => return Ok(Json(RemovedDevice::Removed)),
            Err(ClusterError::Meta(MetaError::DeviceInUse(_))) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let facts = admin.cluster.facts().await;
    let is_out = facts.view.devices.get(&device).is_some_and(|record| record.state == DeviceState::Out);
    if request.lost && !facts.view.lost_devices.contains(&device) {
        if !facts.is_missing(device) {
            let text = format!("device {device} is online and cannot be marked lost; remove it without --lost");
            return Err(ClusterError::Invalid(text).into());
        }
        moves::room::check_without(&facts, &BTreeSet::from([device]))?;
        survival::check_consent(&facts, &BTreeSet::from([device]), request.accept_data_loss)?;
        admin.cluster.propose(Command::LoseDevice { device }).await?;
    } else if !is_out || facts.view.set_aside.contains(&device) {
        moves::failed::check_removal(&facts, device, request.accept_data_loss)?;
        moves::room::check_without(&facts, &BTreeSet::from([device]))?;
        admin.cluster.propose(Command::SetDeviceState { device, state: DeviceState::Out }).await?;
    }
    Ok(Json(RemovedDevice::Leaving))
}

/// Runs a change of several steps as a task: a client that hangs up must not leave it half done.
pub(super) async fn to_its_end<T: Send + 'static>(
    admin: Admin,
    change: impl Future<Output = Answer<T>> + Send + 'static,
) -> Answer<T> {
    let (done, outcome) = tokio::sync::oneshot::channel();
    drop(admin.cluster.env().spawn("admin-change", async move {
        let _ = done.send(change.await);
    }));
    match outcome.await {
        Ok(answer) => answer,
        Err(_) => {
            Err(ClusterError::Invalid("the operation ended without a result; check `xsan status` and retry".into())
                .into())
        }
    }
}

async fn stop_node(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Json(request): Json<StopNode>,
) -> Answer<Done> {
    to_its_end(admin.clone(), async move {
        admin.cluster.stop_node(name, request.crash).await?;
        Ok(Json(Done {}))
    })
    .await
}

async fn start_node(State(admin): State<Admin>, Path(name): Path<String>) -> Answer<Done> {
    to_its_end(admin.clone(), async move {
        admin.cluster.start_node(name).await?;
        Ok(Json(Done {}))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::{SIZE_MAX, volume_bytes};

    #[test]
    fn a_volume_that_could_not_be_served_is_not_made() {
        assert_eq!(volume_bytes(5000).expect("a size"), 8192);
        assert_eq!(volume_bytes(SIZE_MAX).expect("a size"), SIZE_MAX);
        for asked in [0, SIZE_MAX + 1, u64::MAX] {
            let error = volume_bytes(asked).expect_err("refused").to_string();
            assert_eq!(error, "the size of a volume must be between 4 KiB and 1048576 TiB");
        }
    }
}
