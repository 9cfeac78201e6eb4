//! The gateway as a whole: listeners, connections, shutdown.
//!
//! A [`Server`] is cheap to clone and serves any number of listeners and exports. It owns nothing of a volume: see
//! [`crate::export`].

use crate::admission::Admission;
use crate::export::{Export, Exports, Transport};
use crate::gate::{Gate, Origin};
use crate::nbd::{connection, refusal};
use crate::observer::Observer;
use crate::sessions::{Guard, Order, OwnerOf, Peer, Refused, Sessions, Tenants};
use crate::tls::Tls;
use crate::vhost;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use xsan_env::descriptors::{self, Purpose};
use xsan_env::net::{Listener, Stream, Watch};
use xsan_env::workers::Work;
use xsan_env::{BufPool, Env, TaskHandle};

/// After so long without traffic the kernel asks whether a client on TCP is still there; a minute later it is given up.
const KEEP_ALIVE: Duration = Duration::from_secs(60);
/// Refused NBD clients that are sent the reason at one time. Further ones are closed without it.
const REFUSALS_MAX: usize = 8;
/// Time that a refused client has to read the reason.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Bounds of the gateway, and what it lets clients do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Connections at a time; more are refused. The limit on open files can lower this number.
    pub connections_max: usize,
    /// Options of one handshake.
    pub options_max: u32,
    /// Time a client has for its handshake.
    pub handshake_for: Duration,
    /// Requests under way on one connection.
    pub requests_max: usize,
    /// Payload bytes under way on one connection; a single larger request still goes.
    pub connection_bytes_max: u64,
    /// Payload bytes under way in the whole gateway.
    pub gateway_bytes_max: u64,
    /// A peer that does not move for so long, in the middle of a message, is closed if others wait for the bytes it
    /// holds.
    pub stall_for: Duration,
    /// How long the first change of a client waits at least for another one, that has changed the export, to leave (P12).
    /// One that has lost its power or its network is noticed by then.
    pub writer_leaves_within: Duration,
    /// Connections of one client on TCP may share an export, as those on unix sockets do (P12).
    pub tcp_multi_conn: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections_max: 4096,
            options_max: 4096,
            handshake_for: Duration::from_secs(30),
            requests_max: 256,
            connection_bytes_max: 64 << 20,
            gateway_bytes_max: 256 << 20,
            stall_for: Duration::from_secs(30),
            writer_leaves_within: Duration::from_secs(10),
            tcp_multi_conn: false,
        }
    }
}

#[derive(Clone)]
pub(crate) struct Shared {
    pub(crate) env: Env,
    pub(crate) pool: BufPool,
    pub(crate) exports: Arc<dyn Exports>,
    pub(crate) limits: Limits,
    pub(crate) admission: Admission,
    sessions: Arc<Sessions>,
    refusals: Arc<Semaphore>,
    gate: Arc<OnceLock<Arc<dyn Gate>>>,
}

impl Shared {
    /// The worker on which a connection continues after its handshake.
    pub(crate) fn worker_for(&self, export: &dyn Export) -> Env {
        export.worker().unwrap_or_else(|| self.env.assign(Work::Volume))
    }
}

/// The gateway; cheap to clone.
#[derive(Clone)]
pub struct Server(Arc<Shared>);

impl Server {
    /// A gateway without listeners. `pool` gives the memory for what is received.
    pub fn new(env: Env, pool: BufPool, exports: Arc<dyn Exports>, limits: Limits) -> Self {
        Self(Arc::new(Shared {
            sessions: Sessions::new(env.clone(), limits),
            env,
            pool,
            exports,
            limits,
            admission: Admission::new(limits.gateway_bytes_max),
            refusals: Arc::new(Semaphore::new(REFUSALS_MAX)),
            gate: Arc::default(),
        }))
    }

    /// The same gateway with other exports, for a listener that offers less: connections, bounds and shutdown are
    /// shared, so that P12 holds among all of them.
    #[must_use]
    pub fn with_exports(&self, exports: Arc<dyn Exports>) -> Self {
        Self(Arc::new(Shared { exports, ..Shared::clone(&self.0) }))
    }

    /// As [`Server::with_exports`], for a listener with other rules of access.
    #[must_use]
    pub fn with_gate(&self, gate: Arc<dyn Gate>) -> Self {
        Self(Arc::new(Shared { gate: Arc::new(gate.into()), ..Shared::clone(&self.0) }))
    }

    /// Subjects the later connections of all listeners to `gate`. Only the first call has an effect.
    pub fn set_gate(&self, gate: Arc<dyn Gate>) {
        let _ = self.0.gate.set(gate);
    }

    /// Gives each tenant a share of the connections and of the request memory. Only the first call has an effect.
    pub fn set_tenants(&self, owner_of: OwnerOf) {
        let _ = self.0.sessions.tenants.set(Tenants::new(owner_of, &self.0.admission, self.0.limits.gateway_bytes_max));
    }

    /// Closes the connections that have lost a permission or are fenced. Call it after the rules have changed.
    pub fn review_access(&self) {
        self.0.sessions.review();
    }

    /// Reports the clients of all listeners to `observer`. Only the first call has an effect.
    pub fn observe(&self, observer: Arc<dyn Observer>) {
        let _ = self.0.sessions.observer.set(observer);
    }

    /// What it offers.
    pub fn exports(&self) -> Arc<dyn Exports> {
        Arc::clone(&self.0.exports)
    }

    /// Accepts connections until [`Server::shutdown`] or until the handle is aborted.
    #[must_use = "abort the task to close the listener alone; dropping the handle lets it run"]
    pub fn listen(&self, listener: Listener, tls: Tls) -> TaskHandle {
        let server = self.clone();
        let start = move |server: &Self, stream: Stream| server.start(stream, tls.clone());
        self.0.env.spawn("nbd accept", async move { server.accept_loop(listener, start).await })
    }

    /// The same for guests that have the only export as a virtio disk.
    #[must_use = "abort the task to close the listener alone; dropping the handle lets it run"]
    pub fn listen_for_virtio(&self, listener: Listener) -> TaskHandle {
        let server = self.clone();
        let start = |server: &Self, stream: Stream| {
            // The protocol has no message for a refusal.
            let Ok(guard) = server.admit_stream(&stream) else { return };
            let shared = Arc::clone(&server.0);
            drop(server.0.env.spawn("virtio disk", vhost::serve(shared, stream, guard)));
        };
        self.0.env.spawn("virtio accept", async move { server.accept_loop(listener, start).await })
    }

    async fn accept_loop(self, listener: Listener, start: impl Fn(&Self, Stream)) {
        let mut stopping = std::pin::pin!(self.0.sessions.stopping());
        loop {
            let accepted = tokio::select! {
                biased;
                () = &mut stopping => return,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok(stream) => start(&self, stream),
                Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => return,
                Err(error) => {
                    tracing::warn!(%error, listener = listener.describe(), "cannot accept a connection");
                    // Most likely out of descriptors: some time must pass for that to change.
                    self.0.env.sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    fn start(&self, stream: Stream, tls: Tls) {
        let guard = match self.admit_stream(&stream) {
            Ok(guard) => guard,
            Err(Refused::Limit(reason)) => return self.refuse(stream, reason),
            Err(Refused::Stopping) => return,
        };
        let shared = Arc::clone(&self.0);
        drop(self.0.env.spawn("nbd connection", connection::serve_on_worker(shared, stream, tls, guard)));
    }

    fn refuse(&self, stream: Stream, reason: String) {
        let Ok(permit) = Arc::clone(&self.0.refusals).try_acquire_owned() else { return };
        let env = self.0.env.clone();
        drop(self.0.env.spawn("nbd refusal", async move {
            let _ = env.timeout(REFUSAL_TIMEOUT, refusal::refuse(&stream, &reason)).await;
            drop(permit);
        }));
    }

    fn admit_stream(&self, stream: &Stream) -> Result<Arc<Guard>, Refused> {
        let near_limit = || Refused::limit(format!("too many connections: {}", descriptors::NEAR_LIMIT));
        if !stream.may_be_kept(Purpose::NewClient) {
            return Err(near_limit());
        }
        let watch = Watch::new(stream).map_err(|_| near_limit())?;
        let transport = match stream.is_local() {
            true if stream.hides_process() => Transport::Container,
            true => Transport::Unix,
            false => Transport::Tcp { multi_conn: self.0.limits.tcp_multi_conn },
        };
        let peer = Peer { transport, address: stream.peer() };
        stream.keep_alive(KEEP_ALIVE);
        let guard = self.0.sessions.admit(peer, watch)?;
        if let Some(pass) = self.0.gate.get().and_then(|gate| gate.admit(Origin::of(stream))) {
            if matches!(Origin::of(stream), Origin::Unix { uid, .. } if !guard.is_within_share_of(uid)) {
                return Err(Refused::limit("too many connections of one user".to_owned()));
            }
            guard.set_pass(pass);
        }
        Ok(guard)
    }

    /// Serves one connection to its end, in the caller's task. The caller vouches for the client: the gate is not asked.
    pub async fn serve<S>(&self, stream: S, peer: Peer, tls: &Tls)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send,
    {
        if let Ok(guard) = self.0.sessions.admit(peer, None) {
            connection::serve(&self.0, stream, tls, guard).await;
        }
    }

    /// The connections of all its listeners.
    pub fn sessions(&self) -> &Sessions {
        &self.0.sessions
    }

    /// Connections, counting those still in their handshake.
    pub fn connections(&self) -> usize {
        self.0.sessions.count()
    }

    /// Payload bytes under way, of at most [`Limits::gateway_bytes_max`].
    pub fn bytes_under_way(&self) -> u64 {
        self.0.admission.used()
    }

    /// Stops: listeners close, requests under way are finished and answered, and each connection ends when it has none
    /// left. Later requests are not looked at: a client that connects again sends them again. What is not finished
    /// after `grace` is dropped.
    pub async fn shutdown(&self, grace: Duration) {
        let sessions = &self.0.sessions;
        if self.0.env.timeout(grace, sessions.stop(Order::Drain)).await.is_none() {
            tracing::warn!(connections = sessions.count(), "shutdown timeout expired; dropping unfinished requests");
            sessions.stop(Order::Kill).await;
        }
    }
}
