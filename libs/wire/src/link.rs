//! One connection of a client to a peer, whether it exists at the moment or not.
//!
//! A call lays its frame out in the *outbox* at once, so requests for a device leave in the order of their calls, and wakes the link's
//! task. The task connects when there is something to send, drains the outbox in vectored writes as far as the server's
//! window allows, and hands answers to who waits. When the connection is lost, everything unanswered fails, sent or not:
//! nobody can know what was done, and whoever asks again begins with a new connection. No reconnecting without a call.

mod connection;
mod outbox;
mod window;

use crate::codec::{Field, Reader, VERSION};
use crate::config::Endpoint;
use crate::error::{CallError, ConnectError};
use crate::frame::{Bounds, FLAG_PIECES, Header, Input, Kind, Output};
use crate::handshake::{Class, Hello, Welcome};
use crate::payload::Payload;
use crate::route::{Relay, Route, TUNNEL};
use crate::service::ServiceId;
use crate::timer::Timer;
use crate::transport::{Connect, Transport};
use futures::task::AtomicWaker;
use outbox::{Outbox, Request};
pub(crate) use outbox::{SMALL_BYTES_MAX, Waiting};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::Poll;
use std::time::Duration;
pub(crate) use window::{Allowance, SharedWindow};
use xsan_env::{Moment, Mutex, Stream};
use xsan_types::{DeviceId, NodeId};

/// An idle connection is looked after by the kernel, so that it costs no timer here.
const KEEP_ALIVE: Duration = Duration::from_secs(30);
/// A connection that takes longer to be established casts doubt on its route.
const SLOW_AFTER: Duration = Duration::from_millis(100);

/// How a connection to a peer fares.
#[derive(Clone, Debug, Default)]
pub enum LinkState {
    /// Nobody has asked for it, or it ended in order.
    #[default]
    Idle,
    /// On the way.
    Connecting,
    /// There.
    Up,
    /// The last attempt failed or the connection was lost; calls fail at once until the moment given.
    Down {
        /// When the next call tries again.
        until: Moment,
        /// Why.
        error: Arc<ConnectError>,
    },
}

/// What a link shares with the other links to its peer.
#[derive(Default)]
pub(crate) struct Siblings {
    /// The bytes in the queues of all lanes of the link's class.
    pub(crate) queued_bytes: Arc<AtomicU64>,
    /// What all links of the class borrow from.
    pub(crate) window: Arc<SharedWindow>,
    pub(crate) route: Arc<Route>,
}

/// What the task and the callers share.
#[derive(Default)]
struct State {
    outbox: Outbox,
    link: LinkState,
    /// Attempts and connections that failed in a row, without any answer in between.
    failures: u32,
    /// The link's task was started.
    running: bool,
    /// The last handle is gone.
    closed: bool,
}

struct Shared {
    endpoint: Endpoint,
    target: NodeId,
    class: Class,
    /// Number of this link, the same for all its connections.
    number: u64,
    connect: Arc<dyn Connect>,
    route: Arc<Route>,
    /// Divided by the number of peers, it limits the window that the server offers.
    allowance: Allowance,
    state: Mutex<State>,
    task: AtomicWaker,
}

/// A link; dropping it closes the connection and fails what waits.
pub(crate) struct Link(Arc<Shared>);

impl Drop for Link {
    fn drop(&mut self) {
        self.0.state.lock().closed = true;
        self.0.task.wake();
    }
}

/// What a caller wants sent.
pub(crate) struct Call {
    pub(crate) service: ServiceId,
    pub(crate) operation: u16,
    pub(crate) payload: Payload,
    /// Bulk bytes expected back.
    pub(crate) answer_bytes: u32,
    /// The device that it is for.
    pub(crate) device: Option<DeviceId>,
    /// How long the caller waits.
    pub(crate) patience: Duration,
    /// Who waits; `None`: a one-way message.
    pub(crate) waiting: Option<Waiting>,
}

impl Call {
    /// A call without bulk bytes, for no particular device.
    pub(crate) fn of_service(service: ServiceId, operation: u16, patience: Duration, waiting: Option<Waiting>) -> Self {
        Self { service, operation, payload: Payload::None, answer_bytes: 0, device: None, patience, waiting }
    }
}

impl Link {
    pub(crate) fn new(
        endpoint: &Endpoint,
        target: NodeId,
        class: Class,
        connect: &Arc<dyn Connect>,
        siblings: &Siblings,
        allowance: Allowance,
    ) -> Self {
        let state = State { outbox: Outbox::new(&endpoint.limits, siblings), ..State::default() };
        Self(Arc::new(Shared {
            endpoint: endpoint.clone(),
            target,
            class,
            number: endpoint.env.random(),
            connect: Arc::clone(connect),
            route: Arc::clone(&siblings.route),
            allowance,
            state: Mutex::new(state),
            task: AtomicWaker::new(),
        }))
    }

    pub(crate) fn state(&self) -> LinkState {
        self.0.state.lock().link.clone()
    }

    pub(crate) fn end_backoff(&self) {
        let mut state = self.0.state.lock();
        if matches!(state.link, LinkState::Down { .. }) {
            state.link = LinkState::Idle;
        }
    }

    /// The route has changed, so earlier failures no longer count.
    pub(crate) fn follow_route(&self) {
        self.0.state.lock().failures = 0;
        self.end_backoff();
        self.0.task.wake();
    }

    /// See [`Outbox::large_bytes`].
    pub(crate) fn large_bytes(&self) -> u64 {
        self.0.state.lock().outbox.large_bytes()
    }

    /// Whether calls fail at once because the last attempt to connect failed.
    pub(crate) fn is_backing_off(&self) -> bool {
        matches!(self.0.state.lock().link, LinkState::Down { until, .. } if until > self.0.endpoint.env.now())
    }

    /// Queues a frame; `meta` writes its fixed part. Frames for one device leave in the order of these calls.
    ///
    /// # Errors
    /// [`CallError`]: nothing will be sent. Whoever waits is dropped with the call.
    pub(crate) fn call(&self, call: Call, meta: impl FnOnce(&mut Vec<u8>)) -> Result<(), CallError> {
        let shared = &self.0;
        let now = shared.endpoint.env.now();
        let is_request = call.waiting.is_some();
        let header = Header {
            kind: if is_request { Kind::Request } else { Kind::OneWay },
            service: call.service.0,
            flags: if matches!(call.payload, Payload::Pieces(_)) { FLAG_PIECES } else { 0 },
            code: call.operation,
            deadline_ms: u32::try_from(call.patience.as_millis()).unwrap_or(u32::MAX),
            id: 0,
        };
        let mut state = shared.state.lock();
        if let LinkState::Down { until, .. } = &state.link
            && *until > now
        {
            return Err(CallError::Unavailable);
        }
        // The caller of a service has chosen its deadline.
        let is_node_call = matches!(call.waiting, Some(Waiting::Node { .. }));
        let request = Request {
            waiting: call.waiting,
            deadline: now.after(call.patience),
            renewal: if is_node_call { call.patience } else { Duration::ZERO },
            answer_bytes: call.answer_bytes,
            device: call.device,
        };
        state.outbox.limit_window(shared.allowance.divided_by(shared.endpoint.peers()));
        state.outbox.push(header, call.payload, request, meta)?;
        let start = !std::mem::replace(&mut state.running, true);
        drop(state);
        if start {
            let task = Arc::clone(shared);
            drop(shared.endpoint.env.spawn("wire-link", async move { task.run().await }));
        } else {
            shared.task.wake();
        }
        Ok(())
    }
}

impl Shared {
    async fn run(self: Arc<Self>) {
        while self.work().await {
            let relay = self.route.relay();
            let via = relay.as_ref().map(|relay| relay.node);
            let connected = self.connected(relay).await;
            let end = match connected {
                None => None,
                Some(Ok((transport, input, welcome))) => {
                    self.state.lock().link = LinkState::Up;
                    tracing::info!(node = %self.target, class = ?self.class, version = welcome.version, "connected");
                    connection::run(&self, transport, input, &welcome, via).await
                }
                Some(Err(error)) => Some(error),
            };
            // After a change of the route, queued calls go over the new one.
            self.ended(end.filter(|_| self.route.is(via)));
        }
        let failed = {
            let mut state = self.state.lock();
            state.link = LinkState::Idle;
            state.outbox.fail_all()
        };
        drop(failed);
    }

    /// Waits until there is something to send; `false`: nobody can ask any more.
    async fn work(&self) -> bool {
        poll_fn(|context| {
            self.task.register(context.waker());
            let state = self.state.lock();
            if state.closed {
                Poll::Ready(false)
            } else if state.outbox.has_queued() {
                Poll::Ready(true)
            } else {
                Poll::Pending
            }
        })
        .await
    }

    /// Connects, with an eye on the deadlines of those who wait already. `None`: the link was closed, or the route has changed.
    async fn connected(&self, relay: Option<Relay>) -> Option<Result<(Transport, Input, Welcome), ConnectError>> {
        self.state.lock().link = LinkState::Connecting;
        let env = &self.endpoint.env;
        let mut timer = Timer::new(env);
        let limit = self.endpoint.limits.connect_for;
        let via = relay.as_ref().map(|relay| relay.node);
        let mut connecting = pin!(env.timeout(limit, async {
            let mut connecting = pin!(self.connect(relay));
            if let Some(result) = env.timeout(SLOW_AFTER, connecting.as_mut()).await {
                return result;
            }
            self.route.trouble.notify_one();
            connecting.await
        }));
        poll_fn(|context| {
            self.task.register(context.waker());
            if self.state.lock().closed || !self.route.is(via) {
                return Poll::Ready(None);
            }
            if let Poll::Ready(result) = connecting.as_mut().poll(context) {
                return Poll::Ready(Some(result.unwrap_or(Err(ConnectError::Silent))));
            }
            loop {
                let due = self.state.lock().outbox.earliest();
                if !timer.poll(context, due) {
                    return Poll::Pending;
                }
                let expired = self.state.lock().outbox.expire(env.now());
                drop(expired);
            }
        })
        .await
    }

    async fn connect(&self, relay: Option<Relay>) -> Result<(Transport, Input, Welcome), ConnectError> {
        let stream = match relay {
            Some(relay) => self.open_tunnel(relay).await,
            None => self.connect.connect().await,
        };
        let (transport, mut input, welcome) =
            self.handshake(stream.map_err(ConnectError::Connect)?, self.target).await?;
        (welcome.version == VERSION).ok_or(ConnectError::Version(welcome.version))?;
        input.set_bounds(Bounds::PEERS);
        Ok((transport, input, welcome))
    }

    /// A refusal of the relay is not one of the target, so it counts as a failure to connect.
    async fn open_tunnel(&self, relay: Relay) -> std::io::Result<Stream> {
        let opened = self.handshake(relay.connect.connect().await?, relay.node).await;
        Ok(opened.map_err(std::io::Error::other)?.0.into_stream())
    }

    /// The handshake with `server`, which is the target or a relay.
    async fn handshake(&self, stream: Stream, server: NodeId) -> Result<(Transport, Input, Welcome), ConnectError> {
        let endpoint = &self.endpoint;
        stream.keep_alive(KEEP_ALIVE);
        let mut transport = Transport::client(endpoint, stream, server).await?;
        let hello = Hello {
            versions: (VERSION, VERSION),
            cluster: endpoint.cluster,
            node: endpoint.node,
            instance: endpoint.instance,
            target: self.target,
            class: self.class,
            link: self.number,
        };
        let mut output = Output::default();
        let code = if server == self.target { 0 } else { TUNNEL };
        output.push(&Header { code, ..Header::of(Kind::Hello) }, Payload::None, |out| hello.put(out));
        transport.send_all(&mut output).await.map_err(ConnectError::Io)?;
        let mut input = Input::new(endpoint.pool.clone(), Bounds::HANDSHAKE, transport.is_buffered());
        let frame = transport.receive_frame(&mut input).await?;
        let welcome: Welcome = match frame.header.kind {
            Kind::Welcome => Reader::new(frame.meta).get()?,
            Kind::Refusal => return Err(ConnectError::Refused(Reader::new(frame.meta).get()?)),
            _ => return Err(crate::frame::FrameError::Unexpected.into()),
        };
        if welcome.node != server {
            return Err(ConnectError::WrongNode { wanted: server, found: welcome.node });
        }
        Ok((transport, input, welcome))
    }

    /// The connection is gone, or was not made. `None`: it ended in order.
    fn ended(&self, end: Option<ConnectError>) {
        let failed = {
            let mut state = self.state.lock();
            match end {
                None => {
                    state.link = LinkState::Idle;
                    // The server is leaving: what it did not begin goes over the next connection.
                    state.outbox.fail_sent()
                }
                Some(error) => {
                    self.note(&state, &error);
                    if matches!(
                        error,
                        ConnectError::Connect(_) | ConnectError::Io(_) | ConnectError::Ended | ConnectError::Silent
                    ) {
                        self.route.trouble.notify_one();
                    }
                    // The first loss costs no wait: a restarted peer is found at once.
                    let wait = self.backoff(state.failures);
                    state.failures = state.failures.saturating_add(1);
                    let until = self.endpoint.env.now().after(wait);
                    state.link = LinkState::Down { until, error: Arc::new(error) };
                    state.outbox.fail_all()
                }
            }
        };
        // Outside of the lock: whoever waits runs now.
        drop(failed);
    }

    fn backoff(&self, failures: u32) -> Duration {
        let limits = &self.endpoint.limits;
        let Some(doublings) = failures.checked_sub(1) else { return Duration::ZERO };
        let wait = limits.backoff_min.saturating_mul(1 << doublings.min(16)).min(limits.backoff_max);
        // Not all clients of a returning node at the same moment.
        wait - wait / 4 * (u32::try_from(self.endpoint.env.random() % 256).unwrap_or(0)) / 256
    }

    /// A refusal is for people and comes once; a lost connection is what connections do.
    fn note(&self, state: &State, error: &ConnectError) {
        let (node, class) = (self.target, self.class);
        let is_wrong = error.kind() == xsan_types::ErrorKind::Invalid || matches!(error, ConnectError::Tls(_));
        if is_wrong && state.failures == 0 {
            let cause = std::error::Error::source(error);
            tracing::warn!(%node, ?class, %error, cause, "cannot communicate with the peer");
        } else {
            tracing::debug!(%node, ?class, %error, failures = state.failures, "no connection");
        }
    }
}
