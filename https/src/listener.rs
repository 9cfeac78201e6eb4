//! Accepts HTTP connections for the admin API and for metrics, within fixed limits (docs/plan/limits.md).
//!
//! Fewer requests than connections are allowed at one time, so a full table always has an idle connection. A new connection
//! replaces the one that has been idle longest. Idle clients therefore cannot lock out a command or a scrape.

use axum::body::Body;
use axum::http::header::CONNECTION;
use axum::http::{Request, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use xsan_api::{ApiError, Caller, Origin};
use xsan_env::descriptors::Refusals;
use xsan_env::{Env, Listener, Moment, Stream, descriptors};
use xsan_types::format_bytes;

/// A connection is not replaced before it has had this long to send its request.
const GRACE: Duration = Duration::from_millis(100);
/// Pause after a failed accept.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The limits of one listener.
pub struct Limits {
    connections_max: usize,
    /// Connections also use at most this fraction of the limit on open files.
    files_divisor: usize,
    /// Requests that are processed at one time. At most three quarters of the connections.
    requests_max: usize,
    body_bytes_max: usize,
    /// A connection is closed after this long without a request in progress. Sending and receiving do not count as progress.
    idle_timeout: Duration,
    refusals: &'static Refusals,
}

/// The admin socket.
pub static ADMIN: Limits = Limits {
    connections_max: 256,
    files_divisor: 16,
    requests_max: 192,
    body_bytes_max: 2 << 20,
    idle_timeout: Duration::from_secs(60),
    refusals: &descriptors::ADMIN,
};

/// The metrics port. It has no authentication, and a scrape can be expensive.
pub static METRICS: Limits = Limits {
    connections_max: 64,
    files_divisor: 32,
    requests_max: 8,
    body_bytes_max: 4 << 10,
    idle_timeout: Duration::from_secs(10),
    refusals: &descriptors::METRICS,
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    IdleSince(Moment),
    Busy,
    Closed,
}

/// What the connections of one listener share.
struct Shared {
    env: Env,
    service: TowerToHyperService<Router>,
    limits: &'static Limits,
    requests: Semaphore,
    requests_max: usize,
}

/// Serves `router` until the task is aborted.
pub async fn serve(env: Env, listener: Listener, router: Router, limits: &'static Limits) {
    let connections_max = limits.connections_max.min(descriptors::limit() / limits.files_divisor).max(4);
    let requests_max = limits.requests_max.min(connections_max * 3 / 4);
    let (service, requests) = (TowerToHyperService::new(router), Semaphore::new(requests_max));
    let shared = Arc::new(Shared { env: env.clone(), service, limits, requests, requests_max });
    let slots = Arc::new(Semaphore::new(connections_max));
    let mut open: Vec<watch::Sender<State>> = Vec::new();
    loop {
        let stream = match listener.accept().await {
            Ok(stream) => stream,
            Err(error) => {
                tracing::warn!(%error, listener = listener.describe(), "cannot accept a connection");
                env.sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let slot = shared.free_slot(&slots, &mut open).await;
        let (state, changes) = watch::channel(State::IdleSince(env.now()));
        open.push(state.clone());
        let shared = Arc::clone(&shared);
        drop(env.spawn("http connection", async move {
            shared.serve_connection(stream, state, changes).await;
            drop(slot);
        }));
    }
}

/// Serves one local connection without limits.
pub async fn serve_unlimited(router: Router, stream: Stream) {
    let (router, caller) = (TowerToHyperService::new(router), local_caller(&stream));
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(caller.clone());
        request.extensions_mut().insert(Origin::default());
        router.call(request)
    });
    if let Err(error) = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await
    {
        tracing::debug!(%error, "HTTP connection failed");
    }
}

/// The user at the other end of a connection to the admin socket.
fn local_caller(stream: &Stream) -> Caller {
    Caller::local(match stream {
        Stream::Unix(socket) => socket.peer_cred().ok().map(|peer| peer.uid()),
        Stream::Tcp(_) | Stream::Memory(_) => None,
    })
}

/// Closes a connection if it is still idle since `since`.
fn close_if_idle(state: &watch::Sender<State>, since: Moment) -> bool {
    state.send_if_modified(|state| {
        let is_idle = *state == State::IdleSince(since);
        if is_idle {
            *state = State::Closed;
        }
        is_idle
    })
}

impl Shared {
    /// Takes a slot for a new connection. If none is free, closes the connection that has been idle longest.
    async fn free_slot(&self, slots: &Arc<Semaphore>, open: &mut Vec<watch::Sender<State>>) -> OwnedSemaphorePermit {
        loop {
            open.retain(|state| !state.is_closed());
            if let Ok(slot) = Arc::clone(slots).try_acquire_owned() {
                return slot;
            }
            let idle = open.iter().filter_map(|state| match *state.borrow() {
                State::IdleSince(since) => Some((since, state)),
                State::Busy | State::Closed => None,
            });
            if let Some((since, state)) = idle.min_by_key(|(since, _)| *since)
                && self.env.now().since(since) >= GRACE
                && close_if_idle(state, since)
            {
                self.limits.refusals.record("too many connections; the longest idle one was closed");
            }
            if let Some(Ok(slot)) = self.env.timeout(GRACE, Arc::clone(slots).acquire_owned()).await {
                return slot;
            }
        }
    }

    async fn serve_connection(
        self: Arc<Self>,
        stream: Stream,
        state: watch::Sender<State>,
        changes: watch::Receiver<State>,
    ) {
        let (shared, of_requests) = (Arc::clone(&self), state.clone());
        let caller = local_caller(&stream);
        let service = service_fn(move |mut request: Request<Incoming>| {
            request.extensions_mut().insert(caller.clone());
            request.extensions_mut().insert(Origin::default());
            let (shared, state) = (Arc::clone(&shared), of_requests.clone());
            async move { Ok::<_, Infallible>(shared.respond(request, &state).await) }
        });
        let connection = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service);
        tokio::select! {
            biased;
            result = connection => {
                if let Err(error) = result {
                    tracing::debug!(%error, "HTTP connection failed");
                }
            }
            () = self.until_closed(&state, changes) => {}
        }
    }

    /// Completes when the connection was replaced or has been idle for too long.
    async fn until_closed(&self, state: &watch::Sender<State>, mut changes: watch::Receiver<State>) {
        loop {
            let current = *changes.borrow_and_update();
            match current {
                State::Closed => return,
                // Cannot fail: `state` is a sender.
                State::Busy => drop(changes.changed().await),
                State::IdleSince(since) => {
                    if self.env.timeout(self.limits.idle_timeout, changes.changed()).await.is_none() {
                        close_if_idle(state, since);
                    }
                }
            }
        }
    }

    async fn respond(&self, request: Request<Incoming>, state: &watch::Sender<State>) -> Response {
        // The connection counts as idle until the body is complete, so a slow sender cannot hold a request slot.
        let (head, body) = request.into_parts();
        let body = match Limited::new(body, self.limits.body_bytes_max).collect().await {
            Ok(body) => body.to_bytes(),
            Err(error) if error.is::<LengthLimitError>() => {
                let limit = format_bytes(self.limits.body_bytes_max as u64);
                let message = format!("the request is larger than the limit of {limit}");
                return refusal(StatusCode::PAYLOAD_TOO_LARGE, "invalid", message, None);
            }
            Err(error) => {
                return refusal(StatusCode::BAD_REQUEST, "invalid", format!("cannot read the request: {error}"), None);
            }
        };
        let permit = self.requests.try_acquire();
        let begin = |state: &mut State| {
            let is_open = *state != State::Closed;
            if is_open {
                *state = State::Busy;
            }
            is_open
        };
        if permit.is_err() || !state.send_if_modified(begin) {
            let message = format!("the daemon is busy: it processes at most {} requests at once", self.requests_max);
            self.limits.refusals.record(&message);
            let next = "retry when other commands have finished";
            return refusal(StatusCode::SERVICE_UNAVAILABLE, "unavailable", message, Some(next));
        }
        let Ok(response) = self.service.call(Request::from_parts(head, Body::from(body))).await;
        state.send_replace(State::IdleSince(self.env.now()));
        response
    }
}

fn refusal(status: StatusCode, kind: &str, message: String, next_step: Option<&str>) -> Response {
    let error = ApiError { kind: kind.to_owned(), message, next_step: next_step.map(str::to_owned) };
    (status, [(CONNECTION, "close")], Json(error)).into_response()
}
