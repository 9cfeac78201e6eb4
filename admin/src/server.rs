//! The HTTP server of the admin API. Each resource declares its own routes.

pub(super) mod listener;

use super::{devices, metrics, nodes, options, policies, pools, salvage, snapshots, status, tiers, trash, volumes};
use crate::cluster::Cluster;
use axum::Router;
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use std::sync::Arc;
#[doc(hidden)]
pub use xsan_api::kind_name;
use xsan_env::net::{Listener, Stream};

/// What requests are answered from.
#[derive(Clone)]
pub struct Admin {
    /// The cluster.
    pub cluster: Arc<dyn Cluster>,
    /// NBD addresses, for people.
    pub nbd: Arc<Vec<String>>,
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
        .merge(status::routes())
        .merge(nodes::routes())
        .merge(devices::routes())
        .merge(pools::routes())
        .merge(tiers::routes())
        .merge(super::backup_schedules::routes())
        .merge(volumes::routes())
        .merge(trash::routes())
        .merge(snapshots::routes::routes())
        .merge(salvage::routes())
        .merge(super::incomplete::routes())
        .merge(policies::routes())
        .merge(options::routes())
        .layer(axum::middleware::from_fn_with_state(admin.clone(), catch_up))
        .with_state(admin.clone())
        .merge(metrics::route(admin.cluster))
}

/// Lets a change see the earlier changes that were made through other nodes. Without quorum, the change itself fails.
async fn catch_up(admin: Admin, request: Request, next: Next) -> Response {
    if request.method() != axum::http::Method::GET {
        admin.cluster.catch_up().await;
    }
    next.run(request).await
}
