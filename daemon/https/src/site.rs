//! What a TCP listener serves: the admin API for holders of a token, and the console.

use crate::tokens;
use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::header::{CACHE_CONTROL, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderValue, Request, Response};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use raft_meta::MetaState;
use std::sync::Arc;
use xsan_api::Origin;
use xsan_api::client::{Client, ClientError, Transport};
use xsan_cluster::clock::Clock;
use xsan_env::Env;
use xsan_env::runtime::BoxFuture;

/// Returns this host's replica of the metadata.
pub type View = Arc<dyn Fn() -> Arc<MetaState> + Send + Sync>;

/// The API and the console; cheap to clone.
#[derive(Clone)]
pub struct Site {
    pub(crate) env: Env,
    view: View,
    /// Tokens expire by it.
    clock: Clock,
    api: TowerToHyperService<Router>,
    console: TowerToHyperService<Router>,
}

impl Site {
    /// `api` comes from [`Routes::into_router`](crate::Routes::into_router). `console` receives all other paths.
    pub fn new(env: Env, view: View, clock: Clock, api: Router, console: Router) -> Self {
        Self { env, view, clock, api: TowerToHyperService::new(api), console: TowerToHyperService::new(console) }
    }

    /// A client of the API in this process. It has no rights until it is given a token.
    pub fn client(&self, origin: Origin) -> Client {
        Client::with_transport(self.env.clone(), "this host", Arc::new(InProcess { site: self.clone(), origin }))
    }

    /// Adds the origin and the outcome of authentication to a request. Returns whether it has a valid token.
    pub(crate) fn identify<B>(&self, request: &mut Request<B>, origin: Origin) -> bool {
        let (view, time) = ((self.view)(), (self.clock)());
        let outcome = tokens::authenticate(&view, request.headers(), time.latest_millis).map_err(|mut refusal| {
            if tokens::authenticate(&view, request.headers(), time.millis).is_ok() {
                refusal.message = crate::guard::CLOCKS_DIFFER;
            }
            refusal
        });
        let (extensions, is_valid) = (request.extensions_mut(), outcome.is_ok());
        extensions.insert(origin);
        match outcome {
            Ok(caller) => drop(extensions.insert(caller)),
            Err(refusal) => drop(extensions.insert(refusal)),
        }
        is_valid
    }

    /// Answers a request that was [identified](Self::identify).
    pub(crate) async fn respond(&self, mut request: Request<Body>, origin: Origin) -> Response<Body> {
        let path = request.uri().path();
        if !path.starts_with("/v1/") && path != "/metrics" {
            request.extensions_mut().insert(self.client(Origin { is_console: true, ..origin }));
            let Ok(response) = self.console.call(request).await;
            return response;
        }
        let Ok(mut response) = self.api.call(request).await;
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        response
    }
}

struct InProcess {
    site: Site,
    origin: Origin,
}

impl Transport for InProcess {
    fn send(&self, mut request: Request<Bytes>) -> BoxFuture<'_, Result<Response<Bytes>, ClientError>> {
        Box::pin(async move {
            self.site.identify(&mut request, self.origin);
            let Ok(response) = self.site.api.call(request.map(Body::from)).await;
            let (head, body) = response.into_parts();
            let body = axum::body::to_bytes(body, usize::MAX).await;
            Ok(Response::from_parts(head, body.map_err(|error| ClientError::Answer(error.to_string()))?))
        })
    }
}
