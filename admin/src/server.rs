//! The HTTP servers of the admin API. Each resource declares its own routes.

pub use crate::handler::Admin;
use crate::handler::{Answer, Routes};
use crate::{access, api_tokens, audit, backup_schedules, certificates, devices, incomplete, keys, metrics, nodes};
use crate::{options, policies, pools, salvage, snapshots, status, telemetry, tiers, trash, volumes};
use axum::extract::Request;
use axum::http::Method;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::{Json, Router};
use serde_json::Value;
use xsan_api::Role;
#[doc(hidden)]
pub use xsan_api::kind_name;
use xsan_env::net::{Listener, Stream};
use xsan_https::{Rule, listener};

/// Serves the admin socket until the task is aborted.
pub async fn serve(admin: Admin, listener: Listener) {
    listener::serve(admin.cluster.env().clone(), listener, router(admin), &listener::ADMIN).await;
}

/// Serves local connections that the caller has accepted, without the limits of [`serve`].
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
        listener::serve_unlimited(self.0, stream).await;
    }
}

/// The OpenAPI document of the admin API.
#[must_use]
pub fn openapi() -> Value {
    xsan_https::openapi::document(&routes())
}

async fn serve_openapi(_: Admin) -> Answer<Value> {
    Ok(Json(openapi()))
}

fn routes() -> Routes {
    Routes::new()
        .get("/v1/openapi.json", Role::Viewer, "Show the OpenAPI document", serve_openapi)
        .merge(status::routes())
        .merge(nodes::routes())
        .merge(devices::routes())
        .merge(pools::routes())
        .merge(tiers::routes())
        .merge(backup_schedules::routes())
        .merge(volumes::routes())
        .merge(trash::routes())
        .merge(snapshots::routes::routes())
        .merge(salvage::routes())
        .merge(incomplete::routes())
        .merge(policies::routes())
        .merge(options::routes())
        .merge(metrics::routes())
        .merge(api_tokens::routes())
        .merge(access::routes())
        .merge(audit::routes())
        .merge(certificates::routes())
        .merge(keys::routes())
        .merge(telemetry::routes())
}

fn router(admin: Admin) -> Router {
    let router = routes().into_router(
        |permitted| permitted.route_layer(from_fn_with_state(admin.clone(), catch_up)),
        |all| all.route_layer(from_fn_with_state(admin.clone(), audit::observe)),
    );
    router.with_state(admin)
}

/// Lets a change see the earlier changes that were made through other nodes. Without quorum, the change itself fails.
async fn catch_up(admin: Admin, request: Request, next: Next) -> Response {
    if request.method() == Method::GET {
        return next.run(request).await;
    }
    let is_change = request.extensions().get().is_some_and(Rule::is_change);
    admin.cluster.catch_up().await;
    let response = next.run(request).await;
    if is_change {
        telemetry::note_change(&admin);
    }
    response
}
