//! What all request handlers share: responses, errors, and lookups by name.

use crate::cluster::Cluster;
use crate::commit::{Conditions, commit, transact};
use axum::Json;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use raft_meta::{MetaError, MetaState, Name, Pool, Transaction, Volume};
use std::sync::Arc;
use xsan_api::{ApiError, Caller, Done};
use xsan_cluster::{ClusterError, refused};
pub(super) use xsan_https::guard::require;
use xsan_https::routes::Argument;
use xsan_https::{Unauthenticated, response};
use xsan_types::ErrorKind;

/// What requests are answered from.
#[derive(Clone)]
pub struct Admin {
    /// The cluster.
    pub cluster: Arc<dyn Cluster>,
    /// NBD addresses, for people.
    pub nbd: Arc<Vec<String>>,
}

impl Admin {
    pub(super) fn serving(&self) -> Result<&xsan_serving::Serving, ClusterError> {
        Ok(&self.cluster.daemon()?.serving)
    }

    /// The metadata with every acknowledged change, if there is a quorum.
    pub(super) async fn current_view(&self) -> Arc<MetaState> {
        self.cluster.catch_up().await;
        self.cluster.view()
    }

    /// Completes a request that is one transaction. See [`transact`].
    pub(super) async fn transact<T: serde::Serialize>(
        &self,
        decide: impl FnMut(&MetaState, &mut Transaction) -> Result<T, ClusterError>,
    ) -> Answer<T> {
        Ok(Json(transact(&*self.cluster, decide).await?))
    }

    /// Completes a request that is one command and returns no data.
    pub(super) async fn apply(&self, command: raft_meta::Command) -> Answer<Done> {
        done(commit(&*self.cluster, command, &Done {}).await)
    }
}

/// The routes of a resource.
pub(super) type Routes = xsan_https::Routes<Admin>;

/// The result of a handler.
pub(super) type Answer<T> = Result<Json<T>, Refusal>;

/// An error response.
pub(super) struct Refusal(pub ApiError);

impl<E: Into<ClusterError>> From<E> for Refusal {
    fn from(error: E) -> Self {
        Self(ApiError::from(error.into()))
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        response::error(self.0)
    }
}

/// Lets a handler take `caller: Caller` as an argument.
impl FromRequestParts<Admin> for Caller {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _: &Admin) -> Result<Self, Response> {
        parts.extensions.get().cloned().ok_or_else(|| response::error((&Unauthenticated::MISSING).into()))
    }
}

impl<Q, B> Argument<Q, B> for Admin {}

/// Lets a handler take `admin: Admin` as an argument.
impl FromRequestParts<Self> for Admin {
    type Rejection = !;

    async fn from_request_parts(_: &mut Parts, admin: &Self) -> Result<Self, !> {
        Ok(admin.clone())
    }
}

/// The response to a request that returns no data.
pub(super) fn done<T>(result: Result<T, ClusterError>) -> Answer<Done> {
    result.map(|_| Json(Done {})).map_err(Refusal::from)
}

/// Refuses an invalid request.
pub(super) fn invalid<T, E: From<ClusterError>>(message: impl Into<String>) -> Result<T, E> {
    Err(ClusterError::Invalid(message.into()).into())
}

/// Refuses a request that may succeed later.
pub(super) fn unavailable<T, E: From<ClusterError>>(message: impl Into<String>, next_step: &str) -> Result<T, E> {
    Err(refused(ErrorKind::Unavailable, message, next_step).into())
}

/// Runs a change of several steps as its own task, so that a client that disconnects cannot leave it half done.
pub(super) async fn detached<T: Send + 'static>(
    admin: Admin,
    change: impl Future<Output = Result<T, Refusal>> + Send + 'static,
) -> Result<T, Refusal> {
    let (sender, outcome) = tokio::sync::oneshot::channel();
    let change = Conditions::current().apply_to(Box::pin(change));
    drop(admin.cluster.env().spawn("admin-change", async move { drop(sender.send(change.await)) }));
    outcome
        .await
        .unwrap_or_else(|_| unavailable("the operation ended without a result", "check `xsan status`, then try again"))
}

/// Computes on another thread, because a large cluster would delay the heartbeats of this one.
pub(super) async fn plan<T: Send + 'static>(cluster: &dyn Cluster, work: impl FnOnce() -> T + Send + 'static) -> T {
    cluster.env().blocking_in(&xsan_env::blocking::Queue::named("planning"), work).await
}

pub(super) fn find_volume<'a>(view: &'a MetaState, name: &str) -> Result<&'a Volume, ClusterError> {
    view.volume_named(name)
        .filter(|it| crate::commit::may_mean(it))
        .ok_or_else(|| ClusterError::NoVolume(name.to_owned()))
}

pub(super) fn find_pool<'a>(view: &'a MetaState, name: &str) -> Result<&'a Pool, ClusterError> {
    let pool = view.pool_named(name).ok_or_else(|| ClusterError::NoPool(name.to_owned()))?;
    view.refuse_index_pool(pool.id)?;
    Ok(pool)
}

/// The item of a list, or an error that names the `noun`.
pub(super) fn found<T>(item: Option<T>, noun: &str, name: &str) -> Answer<T> {
    Ok(Json(item.ok_or_else(|| ApiError::not_found(noun, name))?))
}

pub(super) fn find_device(admin: &Admin, id: &str) -> Result<xsan_types::DeviceId, ClusterError> {
    let view = admin.cluster.view();
    // A unique prefix of the ID is enough.
    let mut named = view.devices.keys().filter(|device| device.to_string().starts_with(id));
    match (named.next(), named.next()) {
        (Some(device), None) if !id.is_empty() => Ok(*device),
        (Some(_), Some(_)) => {
            Err(ClusterError::Invalid(format!("several device IDs begin with {id:?}; specify more characters")))
        }
        _ => Err(ClusterError::NoDevice(id.to_owned())),
    }
}

pub(super) fn find_policy(view: &MetaState, name: &str) -> Result<Name, ClusterError> {
    let name = name.parse()?;
    if view.policies.named.contains_key(&name) { Ok(name) } else { Err(MetaError::NoPolicy.into()) }
}

pub(crate) fn find_snapshot(view: &MetaState, volume: &str, snapshot: &str) -> Result<raft_meta::PinId, ClusterError> {
    let id = find_volume(view, volume)?.id;
    view.snapshot_named(id, snapshot)
        .map(|(pin, _)| raft_meta::PinId { volume: id, root: pin.segment.number })
        .filter(|pin| crate::commit::may_mean_snapshot(snapshot, *pin))
        .ok_or_else(|| ClusterError::NoSnapshot { volume: volume.to_owned(), snapshot: snapshot.to_owned() })
}

/// Makes a change that takes access away, and responds once the hosts have closed the connections that it concerns.
pub(super) async fn revoking<T>(admin: &Admin, change: impl Future<Output = Answer<T>>) -> Answer<T> {
    let response = change.await?;
    if let Some(serving) = admin.cluster.serving() {
        Box::pin(serving.confirm_revocation()).await?;
    }
    Ok(response)
}
