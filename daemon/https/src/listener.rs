//! Accepts HTTP connections for the admin API and for metrics, within fixed limits (docs/reference/limits.md).
//!
//! Fewer requests than connections are allowed at one time, so a full table always has an idle connection. A new connection
//! replaces the one that has been idle longest. Idle clients therefore cannot lock out a command or a scrape. Each listener has
//! its own limits, so the network cannot lock out the admin socket.

mod rate;
mod shares;

use self::rate::{Rates, Source};
use self::shares::Shares;
use crate::site::Site;
use crate::tls::Certificate;
use axum::body::Body;
use axum::http::header::{CONNECTION, RETRY_AFTER};
use axum::http::{HeaderValue, Request, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_rustls::TlsAcceptor;
use xsan_api::{ApiError, Caller, ErrorCode, Origin};
use xsan_env::Mutex;
use xsan_env::descriptors::Refusals;
use xsan_env::{Env, Listener, Moment, Stream, descriptors};
use xsan_types::{ErrorKind, format_bytes};

/// A connection is not replaced before it has had this long to send its request.
const GRACE: Duration = Duration::from_millis(100);
/// Pause after a failed accept.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// One source may have this fraction of the connections of a [`Site`].
const SOURCE_DIVISOR: usize = 4;

/// The limits of one listener.
pub struct Limits {
    connections_max: usize,
    /// Connections also use at most this fraction of the limit on open files.
    files_divisor: usize,
    /// Requests that are processed at one time. At most three quarters of the connections.
    requests_max: usize,
    /// The request line and the headers.
    head_bytes_max: usize,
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
    head_bytes_max: 408 << 10,
    body_bytes_max: 2 << 20,
    idle_timeout: Duration::from_secs(60),
    refusals: &descriptors::ADMIN,
};

/// The metrics port. It has no authentication, and a scrape can be expensive.
pub static METRICS: Limits = Limits {
    connections_max: 64,
    files_divisor: 32,
    requests_max: 8,
    head_bytes_max: 408 << 10,
    body_bytes_max: 4 << 10,
    idle_timeout: Duration::from_secs(10),
    refusals: &descriptors::METRICS,
};

/// A [`Site`].
static SITE: Limits = Limits {
    connections_max: 256,
    files_divisor: 16,
    // More than the connections of one source, so that its long polls cannot occupy all.
    requests_max: 192,
    head_bytes_max: 16 << 10,
    body_bytes_max: 64 << 10,
    idle_timeout: Duration::from_secs(15),
    refusals: &descriptors::ADMIN,
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    IdleSince(Moment),
    Busy,
    Closed,
}

/// An entry in the table of connections.
struct Connection {
    source: Option<Source>,
    state: watch::Sender<State>,
}

/// What a listener serves.
enum Served {
    /// Whoever can connect may use it.
    Router(TowerToHyperService<Router>),
    Site(Box<Site>, Option<Box<Certificate>>),
}

/// What the connections of one listener share.
struct Shared {
    env: Env,
    served: Served,
    limits: &'static Limits,
    connections_max: usize,
    requests: Semaphore,
    requests_max: usize,
    rates: Mutex<Rates>,
    tenants: Shares,
}

/// Serves `router` without authentication, until the task is aborted.
pub async fn serve(env: Env, listener: Listener, router: Router, limits: &'static Limits) {
    accept(env, listener, Served::Router(TowerToHyperService::new(router)), limits).await;
}

/// Serves `site` until the task is aborted. Without a certificate it uses plain HTTP, which is safe only on loopback.
pub async fn serve_site(listener: Listener, site: Site, certificate: Option<Certificate>) {
    // Reports unusable files at the start, and lets the first connections find the certificate.
    if let Some(files) = certificate.as_ref().filter(|certificate| certificate.is_from_files()) {
        files.config().await;
    }
    accept(site.env.clone(), listener, Served::Site(Box::new(site), certificate.map(Box::new)), &SITE).await;
}

/// Serves one local connection without limits.
pub async fn serve_unlimited(router: Router, stream: Stream) {
    let (router, uid) = (TowerToHyperService::new(router), peer_uid(&stream));
    let service = service_fn(move |mut request: Request<Incoming>| {
        trust(&mut request, uid);
        router.call(request)
    });
    if let Err(error) = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "HTTP connection failed");
    }
}

async fn accept(env: Env, listener: Listener, served: Served, limits: &'static Limits) {
    let connections_max = limits.connections_max.min(descriptors::limit() / limits.files_divisor).max(4);
    let requests_max = limits.requests_max.min(connections_max * 3 / 4);
    let (requests, rates, tenants) = (Semaphore::new(requests_max), Mutex::default(), Shares::new(requests_max));
    let shared =
        Arc::new(Shared { env: env.clone(), served, limits, connections_max, requests, requests_max, rates, tenants });
    let slots = Arc::new(Semaphore::new(connections_max));
    let mut open: Vec<Connection> = Vec::new();
    loop {
        let stream = match listener.accept().await {
            Ok(stream) => stream,
            Err(error) => {
                tracing::warn!(%error, listener = listener.describe(), "cannot accept a connection");
                env.sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let address = if let Stream::Tcp(socket) = &stream { socket.peer_addr().ok() } else { None };
        let source = address.map(|address| address.ip().into());
        if matches!(shared.served, Served::Site(..)) && !shared.admit_connection(source, &open) {
            // A flood of connections must leave the thread to its other tasks.
            xsan_env::yield_now().await;
            continue;
        }
        let slot = shared.free_slot(&slots, &mut open).await;
        let (state, changes) = watch::channel(State::IdleSince(env.now()));
        open.push(Connection { source, state: state.clone() });
        let shared = Arc::clone(&shared);
        drop(env.spawn("http connection", async move {
            tokio::select! {
                biased;
                () = shared.until_closed(&state, changes) => {}
                result = shared.serve_connection(stream, Origin { address, ..Origin::default() }, &state) => {
                    if let Err(error) = result {
                        tracing::debug!(%error, "HTTP connection failed");
                    }
                }
            }
            drop(slot);
        }));
    }
}

fn peer_uid(stream: &Stream) -> Option<u32> {
    if let Stream::Unix(socket) = stream { socket.peer_cred().ok().map(|peer| peer.uid()) } else { None }
}

/// Marks a request as one of the admin socket.
fn trust(request: &mut Request<Incoming>, uid: Option<u32>) {
    request.extensions_mut().insert(Caller::local(uid));
    request.extensions_mut().insert(Origin::default());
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
    fn is_within_rate(&self, source: Option<Source>, has_token: bool) -> bool {
        self.rates.lock().admit(source, has_token, self.env.now())
    }

    /// A source at its limit replaces its own connections, so that it cannot displace those of others.
    fn admit_connection(&self, source: Option<Source>, open: &[Connection]) -> bool {
        let own = || {
            let own = open.iter().filter(|connection| connection.source == source && !connection.state.is_closed());
            own.filter(|connection| *connection.state.borrow() != State::Closed)
        };
        let is_admitted = self.is_within_rate(source, false)
            && (own().count() < self.connections_max / SOURCE_DIVISOR || self.close_longest_idle(own()));
        if !is_admitted {
            self.limits.refusals.record("too many HTTPS connections from one address, or per second");
        }
        is_admitted
    }

    fn close_longest_idle<'a>(&self, connections: impl Iterator<Item = &'a Connection>) -> bool {
        let idle = connections.filter_map(|Connection { state, .. }| match *state.borrow() {
            State::IdleSince(since) => Some((since, state)),
            State::Busy | State::Closed => None,
        });
        let longest = idle.min_by_key(|(since, _)| *since);
        let is_closed =
            longest.is_some_and(|(since, state)| self.env.now().since(since) >= GRACE && close_if_idle(state, since));
        if is_closed {
            self.limits.refusals.record("too many connections; the longest idle one was closed");
        }
        is_closed
    }

    /// Takes a slot for a new connection. If none is free, closes the connection that has been idle longest.
    async fn free_slot(&self, slots: &Arc<Semaphore>, open: &mut Vec<Connection>) -> OwnedSemaphorePermit {
        loop {
            open.retain(|connection| !connection.state.is_closed());
            if let Ok(slot) = Arc::clone(slots).try_acquire_owned() {
                return slot;
            }
            self.close_longest_idle(open.iter());
            if let Some(Ok(slot)) = self.env.timeout(GRACE, Arc::clone(slots).acquire_owned()).await {
                return slot;
            }
        }
    }

    /// The connection counts as idle during the TLS handshake.
    async fn serve_connection(
        self: &Arc<Self>,
        stream: Stream,
        origin: Origin,
        state: &watch::Sender<State>,
    ) -> std::io::Result<()> {
        let uid = peer_uid(&stream);
        let Served::Site(_, Some(certificate)) = &self.served else {
            return self.serve_requests(stream, origin, uid, state).await;
        };
        let config = certificate.config().await.ok_or_else(|| std::io::Error::other("there is no certificate"))?;
        let stream = TlsAcceptor::from(config).accept(stream).await?;
        self.serve_requests(stream, Origin { is_tls: true, ..origin }, uid, state).await
    }

    async fn serve_requests(
        self: &Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        origin: Origin,
        uid: Option<u32>,
        state: &watch::Sender<State>,
    ) -> std::io::Result<()> {
        let (shared, state) = (Arc::clone(self), state.clone());
        let service = service_fn(move |request| {
            let (shared, state) = (Arc::clone(&shared), state.clone());
            async move { Ok::<_, !>(shared.respond(request, origin, uid, &state).await) }
        });
        let connection = http1::Builder::new()
            .max_buf_size(self.limits.head_bytes_max)
            .serve_connection(TokioIo::new(stream), service);
        connection.await.map_err(std::io::Error::other)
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

    async fn respond(
        &self,
        mut request: Request<Incoming>,
        origin: Origin,
        uid: Option<u32>,
        state: &watch::Sender<State>,
    ) -> Response {
        // The connection counts as idle until the body is complete, so a slow sender cannot hold a request slot.
        let body = match self.receive(request.body_mut()).await {
            Ok(body) => body,
            Err((status, message)) => return refusal(status, ApiError::new(ErrorKind::Invalid, message, "")),
        };
        match &self.served {
            Served::Router(_) => trust(&mut request, uid),
            Served::Site(site, _) => {
                let has_token = site.identify(&mut request, origin);
                if !self.is_within_rate(origin.address.map(|address| address.ip().into()), has_token) {
                    return self.too_many_requests();
                }
            }
        }
        let tenant = request.extensions().get::<Caller>().and_then(|caller| caller.tenant.clone());
        let _share = match tenant.map(|tenant| self.tenants.take(tenant)) {
            Some(None) => return self.too_many("too many requests of this tenant are in progress".to_owned()),
            share => share,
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
            let error = ApiError::new(ErrorKind::Unavailable, message, "retry when other commands have finished");
            return refusal(StatusCode::SERVICE_UNAVAILABLE, error.with_code(ErrorCode::Busy));
        }
        let request = request.map(|_| Body::from(body));
        let response = match &self.served {
            Served::Router(router) => router.call(request).await.into_response(),
            Served::Site(site, _) => site.respond(request, origin).await,
        };
        state.send_replace(State::IdleSince(self.env.now()));
        response
    }

    /// Copies the body, because each of its pieces would keep an entire receive buffer in memory.
    async fn receive(&self, body: &mut Incoming) -> Result<Vec<u8>, (StatusCode, String)> {
        let (mut bytes, limit) = (Vec::new(), self.limits.body_bytes_max);
        while let Some(frame) = body.frame().await {
            let frame =
                frame.map_err(|error| (StatusCode::BAD_REQUEST, format!("cannot read the request: {error}")))?;
            let Some(data) = frame.data_ref() else { continue };
            if bytes.len() + data.len() > limit {
                let message = format!("the request is larger than the limit of {}", format_bytes(limit as u64));
                return Err((StatusCode::PAYLOAD_TOO_LARGE, message));
            }
            bytes.extend_from_slice(data);
        }
        Ok(bytes)
    }

    fn too_many_requests(&self) -> Response {
        let message = format!(
            "too many requests: the limits per second are {} from one address, and {} without a valid token",
            rate::PER_SOURCE,
            rate::IN_TOTAL
        );
        self.too_many(message)
    }

    fn too_many(&self, message: String) -> Response {
        self.limits.refusals.record(&message);
        let error = ApiError::new(ErrorKind::Unavailable, message, "retry in a second");
        let mut response = refusal(StatusCode::TOO_MANY_REQUESTS, error.with_code(xsan_api::ErrorCode::Busy));
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
        response
    }
}

fn refusal(status: StatusCode, error: ApiError) -> Response {
    (status, [(CONNECTION, "close")], Json(error)).into_response()
}

#[cfg(test)]
mod tests;
