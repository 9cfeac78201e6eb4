//! The HTTP servers of the admin API. Each resource declares its own routes.

pub use crate::handler::Admin;
use crate::handler::{Answer, Routes};
use crate::{access, api_tokens, audit, backup_schedules, certificates, devices, incomplete, keys, metrics, nodes};
use crate::{options, policies, pools, salvage, snapshots, status, telemetry, tiers, trash, upgrade, volumes};
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::{Json, Router};
use serde_json::Value;
use std::net::SocketAddr;
use std::sync::Arc;
use xsan_api::client::{CONFIRM_HEADER, STALE_HEADER};
use xsan_api::op;
use xsan_api::operation::Rule;
use xsan_api::{ApiError, Caller, Role};
use xsan_cluster::ClusterError;
use xsan_env::net::{Listener, Stream};
use xsan_https::site::{Site, View};
use xsan_https::tls::Certificate;
pub use xsan_https::tls::Source as CertificateSource;
use xsan_https::{listener, response, tokens};
use xsan_types::ErrorKind;

/// How often a request with a token asks for the newest metadata. Together these attempts outlast an election.
const CONFIRMATION_ATTEMPTS: usize = 5;

/// Serves the admin socket until the task is aborted.
pub async fn serve(admin: Admin, listener: Listener) {
    listener::serve(admin.cluster.env().clone(), listener, router(admin), &listener::ADMIN).await;
}

/// Listens on TCP for the console and for API requests with a token. Returns the URL, and the server to spawn.
///
/// # Errors
/// The address cannot be used. Only a loopback address may be used without a certificate. An unusable certificate is no error,
/// because it must not keep the disks of a host offline.
pub async fn listen(
    admin: Admin,
    address: SocketAddr,
    source: Option<CertificateSource>,
) -> Result<(String, impl Future<Output = ()> + Send + 'static), ClusterError> {
    let certificate = match source {
        Some(source) => Some(Certificate::new(admin.cluster.env().clone(), source, view(&admin))),
        None if address.ip().is_loopback() => None,
        None => return Err(ClusterError::Invalid(format!("{address} is not a loopback address, so it requires TLS"))),
    };
    let listener = Listener::tcp(address).await.map_err(ClusterError::io(format!("cannot listen on {address}")))?;
    let scheme = if certificate.is_some() { "https" } else { "http" };
    let url = format!("{scheme}://{}", listener.tcp_address().unwrap_or(address));
    Ok((url, listener::serve_site(listener, site(admin), certificate)))
}

fn view(admin: &Admin) -> View {
    let cluster = Arc::clone(&admin.cluster);
    Arc::new(move || cluster.view())
}

/// What [`listen`] serves.
pub fn site(admin: Admin) -> Site {
    let (env, cluster) = (admin.cluster.env().clone(), Arc::clone(&admin.cluster));
    Site::new(env.clone(), view(&admin), Arc::new(move || cluster.time()), router(admin), xsan_console::router(env))
}

/// Serves one local connection that the caller has accepted, without the limits of [`serve`].
pub fn serve_connection(admin: Admin, stream: Stream) -> impl Future<Output = ()> {
    listener::serve_unlimited(router(admin), stream)
}

/// The OpenAPI document of the admin API.
pub fn openapi() -> Value {
    xsan_https::openapi::document(&routes())
}

async fn serve_openapi(_: Admin) -> Answer<serde_json::Map<String, Value>> {
    Ok(Json(serde_json::from_value(openapi()).unwrap_or_default()))
}

fn routes() -> Routes {
    Routes::default()
        .serve(op::openapi(), serve_openapi)
        .merge(crate::objects::routes())
        .merge(crate::labels::routes())
        .merge(crate::traits::routes())
        .merge(crate::tenants::routes())
        .merge(crate::repositories::routes())
        .merge(crate::job_routes::routes())
        .merge(crate::notifications::routes())
        .merge(crate::replication::routes())
        .merge(crate::recoveries::routes())
        .merge(crate::disks::routes())
        .merge(crate::locations::routes())
        .merge(crate::os::routes())
        .merge(status::routes())
        .merge(nodes::routes())
        .merge(crate::shutdown::routes())
        .merge(crate::history::routes())
        .merge(devices::routes())
        .merge(pools::routes())
        .merge(crate::classes::routes())
        .merge(tiers::routes())
        .merge(backup_schedules::routes())
        .merge(crate::guests::routes())
        .merge(volumes::routes())
        .merge(trash::routes())
        .merge(snapshots::routes::routes())
        .merge(salvage::routes())
        .merge(incomplete::routes())
        .merge(crate::sources::routes())
        .merge(policies::routes())
        .merge(options::routes())
        .merge(metrics::routes())
        .merge(api_tokens::routes())
        .merge(access::routes())
        .merge(audit::routes())
        .merge(certificates::routes())
        .merge(keys::routes())
        .merge(upgrade::routes())
        .merge(telemetry::routes())
}

fn router(admin: Admin) -> Router {
    let router = routes().map(crate::guards::apply).into_router(
        |permitted| {
            permitted
                .route_layer(from_fn_with_state(admin.clone(), crate::idempotency::apply))
                .route_layer(from_fn_with_state(admin.clone(), catch_up))
        },
        |all| {
            all.route_layer(from_fn_with_state(admin.clone(), audit::observe))
                .route_layer(from_fn_with_state(admin.clone(), note_arrival))
        },
    );
    router.with_state(admin)
}

/// The lease of a request starts before it waits for anything.
async fn note_arrival(admin: Admin, mut request: Request, next: Next) -> Response {
    request.extensions_mut().insert(admin.cluster.env().now());
    next.run(request).await
}

/// Lets a change see the earlier changes that were made through other nodes. Without quorum, the change itself fails.
/// A read does the same on request or before a 404, and its response is marked if there is no quorum.
async fn catch_up(admin: Admin, mut request: Request, next: Next) -> Response {
    let (rule, caller) = (request.extensions().get::<Rule>(), request.extensions().get::<Caller>());
    let is_change = rule.is_some_and(Rule::is_change);
    let needs_metadata = is_change && request.uri().path() != op::shut_down().rule.path;
    if needs_metadata && let Some(Err(halted)) = admin.cluster.serving().map(|it| it.member().check_not_halted()) {
        return response::error(halted.into());
    }
    // An ID is resolved before the handler runs.
    let has_id = ["/id:", "/id%3"].iter().any(|start| request.uri().path().contains(start));
    let mut is_stale = false;
    if caller.is_some_and(|caller| caller.token.is_some()) && rule.is_some_and(|rule| rule.role > Role::Viewer) {
        if let Err(error) = confirm_token(&admin, request.headers()).await {
            return response::error(error);
        }
    } else if request.method() != Method::GET || request.headers().contains_key(CONFIRM_HEADER) || has_id {
        is_stale = !admin.cluster.catch_up().await;
    } else {
        // This host's replica may not have a new object yet, so it does not decide alone that there is none.
        let (parts, body) = request.into_parts();
        let response = next.clone().run(Request::from_parts(parts.clone(), body)).await;
        if response.status() != StatusCode::NOT_FOUND {
            return response;
        }
        is_stale = !admin.cluster.catch_up().await;
        request = Request::from_parts(parts, Body::empty());
    }
    if !is_change {
        let mut response = next.run(request).await;
        if is_stale {
            if let Some(error) = response.extensions().get::<ApiError>().filter(|error| error.kind == "not_found") {
                response = response::error(ApiError { retry: true, ..error.clone() });
            }
            response.headers_mut().insert(STALE_HEADER, HeaderValue::from_static("no-quorum"));
        }
        return response;
    }
    // Only now is the view that of the handler.
    let volume = audit::volume_of(&admin.cluster.view(), request.uri().path());
    let mut response = next.run(request).await;
    telemetry::note_change(&admin);
    if let Some(volume) = volume {
        response.extensions_mut().insert(volume);
    }
    response
}

/// Checks a token against the newest metadata, because this host may have missed its revocation.
async fn confirm_token(admin: &Admin, headers: &HeaderMap) -> Result<(), ApiError> {
    for _ in 0..CONFIRMATION_ATTEMPTS {
        if admin.cluster.catch_up().await {
            let caller = tokens::authenticate(&admin.cluster.view(), headers, admin.cluster.time().latest_millis);
            return caller.map(drop).map_err(|refusal| (&refusal).into());
        }
    }
    Err(ApiError::new(
        ErrorKind::Unavailable,
        "this host has no quorum, so it cannot confirm the API token and allows only the requests of a viewer",
        "see `xsan status`; use another host, or this host's admin socket",
    ))
}

#[cfg(test)]
mod tests;
