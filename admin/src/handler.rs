//! What all request handlers share: responses, errors, and lookups by name.

use super::server::Admin;
use axum::Json;
use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use raft_meta::{MetaError, MetaState, Name, Pool, Volume};
use std::convert::Infallible;
use xsan_api::{ApiError, Done, kind_name};
use xsan_cluster::error::ClusterError;
use xsan_types::ErrorKind;

/// The result of a handler.
pub(super) type Answer<T> = Result<Json<T>, Refusal>;

/// An error response.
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

/// Lets a handler take `admin: Admin` as an argument.
impl FromRequestParts<Self> for Admin {
    type Rejection = Infallible;

    async fn from_request_parts(_: &mut Parts, admin: &Self) -> Result<Self, Infallible> {
        Ok(admin.clone())
    }
}

/// The response to a request that returns no data.
pub(super) fn done<T>(result: Result<T, ClusterError>) -> Answer<Done> {
    result.map(|_| Json(Done {})).map_err(Refusal)
}

/// Refuses an invalid request.
pub(super) fn invalid<T, E: From<ClusterError>>(message: impl Into<String>) -> Result<T, E> {
    Err(ClusterError::Invalid(message.into()).into())
}

/// Runs a change of several steps as its own task, so that a client that disconnects cannot leave it half done.
pub(super) async fn detached<T: Send + 'static>(
    admin: Admin,
    change: impl Future<Output = Answer<T>> + Send + 'static,
) -> Answer<T> {
    let (sender, outcome) = tokio::sync::oneshot::channel();
    drop(admin.cluster.env().spawn("admin-change", async move {
        let _ = sender.send(change.await);
    }));
    outcome.await.unwrap_or_else(|_| invalid("the operation ended without a result; check `xsan status` and retry"))
}

pub(super) fn find_volume<'a>(view: &'a MetaState, name: &str) -> Result<&'a Volume, ClusterError> {
    view.volume_named(name).ok_or_else(|| ClusterError::NoVolume(name.to_owned()))
}

pub(super) fn find_pool<'a>(view: &'a MetaState, name: &str) -> Result<&'a Pool, ClusterError> {
    view.pool_named(name).ok_or_else(|| ClusterError::NoPool(name.to_owned()))
}

pub(super) fn find_policy(view: &MetaState, name: &str) -> Result<Name, ClusterError> {
    let name = name.parse()?;
    if view.policies.named.contains_key(&name) { Ok(name) } else { Err(MetaError::NoPolicy.into()) }
}
