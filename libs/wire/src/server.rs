//! The other end: takes connections, tells strangers from peers, and calls the services.

mod dispatch;
mod session;
mod tunnel;

use crate::codec::{Field, Reader, VERSION};
use crate::config::Endpoint;
use crate::error::ConnectError;
use crate::frame::{Bounds, FrameError, Header, Input, Kind, Output};
use crate::handshake::{Class, Hello, Refusal, Welcome};
use crate::identity::Validity;
use crate::join::{self, JOIN_FOR, JOINS_MAX};
use crate::payload::Payload;
use crate::route::TUNNEL;
use crate::service::{PeerInfo, Services};
use crate::transport::{Arrival, ReadAhead, Transport};
use futures::task::AtomicWaker;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};
use tokio_rustls::TlsStream;
use tunnel::Tunnel;
use xsan_env::descriptors::{self, Purpose};
use xsan_env::workers::Work;
use xsan_env::{Listener, Mutex, Stream};
use xsan_types::NodeId;

/// Pause after a failed accept (out of descriptors): the next one would fail as well.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long a refusal may take to be read.
const REFUSAL_FOR: Duration = Duration::from_secs(1);
/// Connections that are not yet known to come from a node, including hosts that join. A new one replaces the oldest.
/// After a restart, all lanes of all peers can connect at once.
const HANDSHAKES_MAX: usize = 1024;
/// They also use at most this fraction of the limit on open files.
const HANDSHAKES_DIVISOR: usize = 16;

/// A client whose host has vanished without a word is noticed by the kernel after about twice this; costs nothing else.
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// One connection, from its acceptance on.
#[derive(Default)]
pub(crate) struct Entry {
    /// Grows with every connection.
    number: u64,
    pub(crate) task: AtomicWaker,
    peer: Mutex<Option<PeerInfo>>,
    /// The client's node, process and link.
    link: Mutex<Option<(NodeId, u64, u64)>>,
    is_tunnel: AtomicBool,
    cut: AtomicBool,
    /// Begins no more requests.
    quiet: AtomicBool,
}

struct Shared {
    endpoint: Endpoint,
    services: Services,
    /// Connections begin nothing new, answer what was begun, and say goodbye.
    is_stopping: AtomicBool,
    stopping: Notify,
    sessions: Mutex<Sessions>,
    ended: Notify,
    /// Joiners that may be served now.
    joins: Semaphore,
}

#[derive(Default)]
struct Sessions {
    next: u64,
    entries: BTreeMap<u64, Arc<Entry>>,
}

impl Sessions {
    /// Closes the oldest unfinished handshake if `new` would exceed the limit, so that idle connections cannot lock nodes out.
    fn limit_handshakes(&self, new: &Stream) {
        let limit = match new.descriptor() {
            Some(_) => HANDSHAKES_MAX.min(descriptors::limit() / HANDSHAKES_DIVISOR),
            None => HANDSHAKES_MAX,
        };
        let mut unfinished = self.entries.values().filter(|entry| entry.link.lock().is_none() && !entry.is_cut());
        if let Some(oldest) = unfinished.next()
            && unfinished.count() + 1 >= limit
        {
            descriptors::PEERS.record("too many unfinished handshakes; the oldest was closed");
            oldest.cut();
        }
    }
}

/// A server; cheap to clone. Bounds: `Limits::connections_max` connections, each with `requests_max` requests and `bytes_max`
/// bytes (twice that if a client does not keep to them, then it is not read from). Dropping all handles ends nothing: see
/// [`Server::stop`].
#[derive(Clone)]
pub struct Server(Arc<Shared>);

impl Server {
    /// A server of `endpoint`'s node.
    pub fn new(endpoint: &Endpoint, services: Services) -> Self {
        Self(Arc::new(Shared {
            endpoint: endpoint.clone(),
            services,
            is_stopping: AtomicBool::new(false),
            stopping: Notify::new(),
            sessions: Mutex::default(),
            ended: Notify::new(),
            joins: Semaphore::new(JOINS_MAX),
        }))
    }

    /// Takes connections until [`Server::stop`]. Several listeners may be served at a time.
    pub async fn serve(&self, listener: Listener) {
        let shared = &self.0;
        let address = listener.describe();
        tracing::info!(address, node = %shared.endpoint.node, tls = shared.endpoint.tls.is_some(), "listening for nodes");
        loop {
            // Before looking: a stop that comes in between is not missed.
            let stopping = shared.stopping.notified();
            if shared.is_stopping() {
                return;
            }
            let accepted = tokio::select! {
                biased;
                () = stopping => continue,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok(stream) => {
                    let is_socket = stream.descriptor().is_some();
                    self.accept(stream);
                    if is_socket {
                        // Lets a replaced handshake release its descriptor before the next connection takes one.
                        xsan_env::yield_now().await;
                    }
                }
                // A memory listener whose dialers are gone.
                Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => return,
                Err(error) => {
                    tracing::warn!(address, %error, "cannot accept a connection");
                    shared.endpoint.env.sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    /// Serves one connection in a task of its own.
    pub fn accept(&self, stream: Stream) {
        let entry = {
            let mut sessions = self.0.sessions.lock();
            sessions.next += 1;
            sessions.limit_handshakes(&stream);
            if !stream.may_be_kept(Purpose::Peer) {
                return descriptors::PEERS.record(descriptors::NEAR_LIMIT);
            }
            // Strangers in their handshake are bounded, too; peers are refused in words before it comes to this.
            if sessions.entries.len() >= self.0.endpoint.limits.connections_max.saturating_mul(2) {
                return descriptors::PEERS.record("too many connections");
            }
            let entry = Arc::new(Entry { number: sessions.next, ..Entry::default() });
            sessions.entries.insert(entry.number, Arc::clone(&entry));
            entry
        };
        let number = entry.number;
        // Whatever happens to the task, the connection leaves the table.
        let shared = DropGuard::new(Arc::clone(&self.0), move |shared| {
            shared.sessions.lock().entries.remove(&number);
            shared.ended.notify_waiters();
        });
        drop(self.0.endpoint.env.spawn("wire-session", async move {
            let address = stream.peer();
            if let Err(error) = shared.serve_one(stream, &entry).await {
                let cause = std::error::Error::source(&error);
                // Such as a probe of the port, or a peer that has stopped waiting for this node.
                if entry.peer.lock().is_none()
                    && matches!(error, ConnectError::Ended | ConnectError::Io(_) | ConnectError::Silent)
                {
                    tracing::debug!(peer = address, %error, cause, "connection ended during its handshake");
                } else {
                    tracing::info!(peer = address, %error, cause, "peer connection ended");
                }
            }
        }));
    }

    /// The peers connected now.
    pub fn peers(&self) -> Vec<PeerInfo> {
        let sessions = self.0.sessions.lock();
        sessions.entries.values().filter_map(|entry| entry.peer.lock().clone()).collect()
    }

    /// Connections now, those in their handshake included.
    pub fn connections(&self) -> usize {
        self.0.sessions.lock().entries.len()
    }

    /// Cuts all connections of a node: it was removed, or is to begin anew. What it began runs to its end.
    pub fn cut(&self, node: NodeId) {
        for entry in self.0.sessions.lock().entries.values() {
            if entry.peer.lock().as_ref().is_some_and(|peer| peer.node == node) {
                entry.cut();
            }
        }
    }

    /// Ends in order: takes no more connections, begins no more requests, answers those that were begun. After `limit`
    /// connections are cut; requests that still run then are waited for all the same, unanswered. Returns when no
    /// connection is left.
    pub async fn stop(&self, limit: Duration) {
        let shared = &self.0;
        shared.is_stopping.store(true, Ordering::Release);
        shared.stopping.notify_waiters();
        shared.sessions.lock().entries.values().for_each(|entry| entry.task.wake());
        if shared.endpoint.env.timeout(limit, shared.all_ended()).await.is_none() {
            shared.sessions.lock().entries.values().for_each(|entry| entry.cut());
            shared.all_ended().await;
        }
    }
}

/// Who a stranger has turned out to be.
enum Accepted {
    /// A node that speaks frames.
    Peer(Box<(Transport, Input, PeerInfo)>),
    /// A node that wants to reach another one.
    Tunnel(Box<Tunnel>),
    /// A host that wants to become one, and where it is.
    Joiner(Box<TlsStream<ReadAhead>>, String),
    /// A host of another cluster.
    Site(crate::site::Channel),
}

impl Entry {
    /// Ends this connection now. What was begun still runs to its end, unanswered.
    fn cut(&self) {
        self.cut.store(true, Ordering::Release);
        self.task.wake();
    }

    pub(crate) fn is_cut(&self) -> bool {
        self.cut.load(Ordering::Acquire)
    }
}

impl Shared {
    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }

    async fn all_ended(&self) {
        loop {
            let ended = self.ended.notified();
            if self.sessions.lock().entries.is_empty() {
                return;
            }
            ended.await;
        }
    }

    /// A connection from its first byte to the end of the last request.
    async fn serve_one(self: &Arc<Self>, stream: Stream, entry: &Arc<Entry>) -> Result<(), ConnectError> {
        let address = stream.peer();
        let limit = self.endpoint.limits.connect_for.saturating_mul(5);
        stream.keep_alive(KEEP_ALIVE);
        let accepted = self.handshake(entry, stream, address);
        let accepted = self.unless_stopped(entry, self.endpoint.env.timeout(limit, accepted)).await;
        let Some(accepted) = accepted else { return Ok(()) };
        let (transport, input, peer) = match accepted.unwrap_or(Err(ConnectError::Silent))? {
            Accepted::Peer(peer) => *peer,
            Accepted::Tunnel(tunnel) => return self.relay(entry, *tunnel).await,
            Accepted::Site(channel) => {
                if let Some(sites) = &self.services.sites {
                    sites.serve(channel);
                }
                return Ok(());
            }
            Accepted::Joiner(stream, address) => {
                let joined = self.let_join(*stream, address);
                return self.unless_stopped(entry, joined).await.unwrap_or(Ok(()));
            }
        };
        tracing::info!(node = %peer.node, class = ?peer.class, address = peer.address, "peer connected");
        *entry.peer.lock() = Some(peer.clone());
        // A removal since the handshake has cut nothing here yet: it finds connections by their peer.
        if !self.admits(peer.node) {
            return Err(ConnectError::Refused(Refusal::NotAdmitted));
        }
        let env = match peer.class {
            Class::Guest => self.endpoint.env.assign(Work::GuestConnection),
            Class::Bulk => self.endpoint.env.assign(Work::BulkConnection),
            Class::Control => self.endpoint.env.on_control(),
        };
        let (shared, entry) = (Arc::clone(self), Arc::clone(entry));
        env.run("wire-session", async move { session::run(&shared, &entry, transport, input, peer).await }).await
    }

    async fn relay(self: &Arc<Self>, entry: &Arc<Entry>, tunnel: Tunnel) -> Result<(), ConnectError> {
        let env = &self.endpoint.env;
        let env = match tunnel.class {
            Class::Guest | Class::Bulk => env.on_worker(entry.number as usize % env.workers().max(1)),
            Class::Control => env.on_control(),
        };
        let (shared, entry) = (Arc::clone(self), Arc::clone(entry));
        let copy = async move { shared.unless_stopped(&entry, tunnel.run(&shared.endpoint.env)).await };
        env.run("wire-tunnel", copy).await.unwrap_or(Ok(())).map_err(ConnectError::Io)
    }

    /// Runs a handshake or a tunnel; `None`: the server stops, or a newer connection has taken this one's place.
    async fn unless_stopped<T>(&self, entry: &Entry, work: impl Future<Output = T>) -> Option<T> {
        let mut work = std::pin::pin!(work);
        poll_fn(|context| {
            entry.task.register(context.waker());
            if self.is_stopping() || entry.is_cut() {
                return std::task::Poll::Ready(None);
            }
            work.as_mut().poll(context).map(Some)
        })
        .await
    }

    async fn handshake(&self, entry: &Arc<Entry>, stream: Stream, address: String) -> Result<Accepted, ConnectError> {
        let sites = self.services.sites.as_deref();
        let (mut transport, certified) = match Transport::server(&self.endpoint, stream, sites).await? {
            Arrival::Site(channel) => return Ok(Accepted::Site(channel)),
            Arrival::Peer(transport, certified) => (transport, certified),
            Arrival::Joiner(stream) => return Ok(Accepted::Joiner(stream, address)),
        };
        let mut input = Input::new(self.endpoint.pool.clone(), Bounds::HANDSHAKE, transport.is_buffered());
        let is_retired = transport.validity() == Validity::PeerRetired;
        let mut onward = None;
        let judged = match transport.receive_frame(&mut input).await {
            Ok(_) if is_retired => Err(Refusal::Retired),
            Ok(frame) if frame.header.kind == Kind::Hello => {
                let mut hello = Reader::new(frame.meta).get::<Hello>().ok();
                if let (TUNNEL, Some(hello), Some(connector)) = (frame.header.code, &mut hello, &self.services.tunnels)
                {
                    // The client is judged as if it had come for this node.
                    onward = Some(connector(std::mem::replace(&mut hello.target, self.endpoint.node)));
                    entry.is_tunnel.store(true, Ordering::Relaxed);
                }
                self.judge(entry, &hello, certified, address)
            }
            // A header that only another release could have sent: it can at least be told.
            Err(ConnectError::Frame(FrameError::Layout(_))) => Err(Refusal::VERSION),
            Ok(_) | Err(ConnectError::Frame(FrameError::Header)) => Err(Refusal::Malformed),
            Err(error) => return Err(error),
        };
        let peer = match judged {
            Ok(peer) => peer,
            Err(refusal) => return Err(self.refuse(transport, refusal).await),
        };
        self.replace_older(entry).await;
        let limits = &self.endpoint.limits;
        let target = match onward {
            Some(onward) => {
                let connected = self.endpoint.env.timeout(limits.connect_for, onward.connect()).await;
                Some(connected.ok_or(ConnectError::Silent)?.map_err(ConnectError::Io)?)
            }
            None => None,
        };
        let welcome = Welcome {
            version: VERSION,
            node: self.endpoint.node,
            instance: self.endpoint.instance,
            requests_max: limits.requests_max,
            bytes_max: limits.bytes_max,
        };
        let mut output = Output::default();
        output.push(&Header::of(Kind::Welcome), Payload::None, |out| welcome.put(out));
        transport.send_all(&mut output).await.map_err(ConnectError::Io)?;
        if let Some(target) = target {
            target.keep_alive(KEEP_ALIVE);
            return Ok(Accepted::Tunnel(Box::new(Tunnel::new(peer.class, [transport.into_stream(), target]))));
        }
        input.set_bounds(Bounds::PEERS);
        Ok(Accepted::Peer(Box::new((transport, input, peer))))
    }

    /// One request of a host that has no certificate yet.
    async fn let_join(&self, stream: TlsStream<ReadAhead>, address: String) -> Result<(), ConnectError> {
        let Some(service) = &self.services.join else { return Err(ConnectError::Refused(Refusal::NotAdmitted)) };
        let Ok(_place) = self.joins.try_acquire() else {
            descriptors::PEERS.record("too many hosts are joining at once");
            return Err(ConnectError::Refused(Refusal::Busy));
        };
        let served = join::serve(stream, &**service, address);
        let served = self.endpoint.env.timeout(JOIN_FOR, served).await;
        served.unwrap_or(Err(std::io::ErrorKind::TimedOut.into())).map_err(ConnectError::Io)
    }

    fn admits(&self, node: NodeId) -> bool {
        self.services.admission.as_ref().is_none_or(|admission| admission(node))
    }

    fn judge(
        &self,
        entry: &Arc<Entry>,
        hello: &Option<Hello>,
        certified: Option<NodeId>,
        address: String,
    ) -> Result<PeerInfo, Refusal> {
        let Some(hello) = hello else { return Err(Refusal::Malformed) };
        hello.judge(self.endpoint.cluster, self.endpoint.node, certified)?;
        if !self.admits(hello.node) {
            return Err(Refusal::NotAdmitted);
        }
        // Tunnels have their own bound, so that they cannot lock nodes out. Each takes two descriptors.
        let is_tunnel = |entry: &Entry| entry.is_tunnel.load(Ordering::Relaxed);
        let is_alike = |other: &&Arc<Entry>| other.link.lock().is_some() && is_tunnel(other) == is_tunnel(entry);
        let count = self.sessions.lock().entries.values().filter(is_alike).count();
        if count >= self.endpoint.limits.connections_max / if is_tunnel(entry) { 2 } else { 1 } {
            descriptors::PEERS.record("too many connections from nodes");
            return Err(Refusal::Busy);
        }
        *entry.link.lock() = Some((hello.node, hello.instance, hello.link));
        Ok(PeerInfo { node: hello.node, instance: hello.instance, class: hello.class, address })
    }

    /// Cuts older connections of the same link and waits until they begin nothing more: a request that was given up
    /// with its connection, and is still on its way there, cannot begin after one that was sent over this connection.
    async fn replace_older(&self, entry: &Arc<Entry>) {
        let link = *entry.link.lock();
        loop {
            let ended = self.ended.notified();
            let is_older = |other: &&Arc<Entry>| {
                other.number < entry.number && *other.link.lock() == link && !other.quiet.load(Ordering::Acquire)
            };
            let older: Vec<Arc<Entry>> = self.sessions.lock().entries.values().filter(is_older).cloned().collect();
            if older.is_empty() {
                return;
            }
            for other in older {
                other.cut();
            }
            ended.await;
        }
    }

    /// A connection begins nothing more.
    pub(crate) fn set_quiet(&self, entry: &Entry) {
        entry.quiet.store(true, Ordering::Release);
        self.ended.notify_waiters();
    }

    /// Tells a stranger why, as far as it listens.
    async fn refuse(&self, mut transport: Transport, refusal: Refusal) -> ConnectError {
        let mut output = Output::default();
        output.push(&Header::of(Kind::Refusal), Payload::None, |out| refusal.put(out));
        let reported = async {
            transport.send_all(&mut output).await?;
            transport.shut_down(&self.endpoint.env).await;
            // Until it has hung up: bytes of its that were not read would make the system throw the refusal away.
            let mut waste = Input::new(self.endpoint.pool.clone(), Bounds::HANDSHAKE, false);
            while transport.receive(&mut waste).await? > 0 {
                waste.forget();
                xsan_env::yield_now().await;
            }
            Ok::<(), std::io::Error>(())
        };
        // A stranger that does not listen is not told.
        let _: Option<std::io::Result<()>> = self.endpoint.env.timeout(REFUSAL_FOR, reported).await;
        ConnectError::Refused(refusal)
    }
}
