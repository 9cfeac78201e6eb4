//! Who is connected, and who may change an export (P12).
//!
//! A connection is in the table from its first byte until its last request is finished or dropped. [`Guard::enter`]
//! puts it on an export: requests of clients that have left are waited for, so that what a new client reads does not
//! change behind its back. [`Guard::claim`] makes it a writer: one client at a time is. Owner: the server; each
//! connection's task owns its [`Guard`].

mod access;
mod changes;
mod tenants;

pub use self::access::UNAUTHORIZED_MAX;
pub(crate) use self::tenants::{OwnerOf, Tenants};
use crate::export::Transport;
use crate::observer::{Comparison, Connection, Departure, Observer, Requester};
use crate::server::Limits;
use futures::task::AtomicWaker;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::Notify;
use xsan_env::net::Watch;
use xsan_env::{Env, Moment, Mutex, descriptors};

/// How often a client that waits for a writer to leave looks at it, within its patience.
const LOOKS: u32 = 10;
/// A moment that does not come.
const NEVER: u64 = u64::MAX;

/// Where a client comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Kind of socket.
    pub transport: Transport,
    /// Address in words, for people. Connections of one client have it in common, but for the port.
    pub address: String,
}

impl Peer {
    /// Who it is, where connections of one client can be told: a process behind a unix socket, a machine behind TCP.
    fn client(&self) -> &str {
        match self.transport {
            Transport::Unix | Transport::Container => &self.address,
            Transport::Tcp { .. } => self.address.rsplit_once(':').map_or(&self.address, |(machine, _port)| machine),
        }
    }
}

/// What the server wants of a connection; grows, never shrinks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum Order {
    /// Serve.
    Run = 0,
    /// Finish what has begun, take nothing more, close.
    Drain = 1,
    /// Close at once, then finish what has begun.
    Cut = 2,
    /// Close at once and drop what has begun.
    Kill = 3,
}

/// A connected client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientInfo {
    /// Where it comes from.
    pub peer: Peer,
    /// It may not write.
    pub read_only: bool,
    /// The client whose export it is, if this one wants to change it and may not.
    pub kept_out_by: Option<String>,
}

pub(crate) struct Session {
    id: u64,
    peer: Peer,
    order: AtomicU8,
    task: AtomicWaker,
    /// It has the right to change its export: [`Standing::Writes`], for who changes it often.
    writes: AtomicBool,
    /// It waits for that right: [`Standing::Waits`].
    waits: AtomicBool,
    /// When it made its first change after another client began to wait for its end.
    went_on_at: AtomicU64,
    /// The export has another size since this was looked at last.
    is_resized: AtomicBool,
    /// See [`crate::gate::RECONNECTS_SUFFIX`].
    reconnects: AtomicBool,
    /// See [`DEVICE_SUFFIX`](crate::gate::DEVICE_SUFFIX).
    is_device: AtomicBool,
    /// Its client sends nothing more.
    ended: AtomicBool,
    /// Its client has closed the connection, or has announced that.
    is_closed_by_client: AtomicBool,
    watch: Mutex<Option<Watch>>,
    access: access::Access,
    /// Its [`Guard`] owns it.
    observed: OnceLock<Weak<dyn Connection>>,
}

impl Session {
    fn new(id: u64, peer: Peer, watch: Option<Watch>) -> Self {
        Self {
            id,
            peer,
            order: AtomicU8::new(Order::Run as u8),
            task: AtomicWaker::new(),
            writes: AtomicBool::new(false),
            waits: AtomicBool::new(false),
            went_on_at: AtomicU64::new(NEVER),
            is_resized: AtomicBool::new(false),
            reconnects: AtomicBool::new(false),
            is_device: AtomicBool::new(false),
            ended: AtomicBool::new(false),
            is_closed_by_client: AtomicBool::new(false),
            watch: Mutex::new(watch),
            access: access::Access::default(),
            observed: OnceLock::new(),
        }
    }

    /// What the server wants now; the context is woken when that changes.
    pub(crate) fn order(&self, context: &Context<'_>) -> Order {
        self.task.register(context.waker());
        self.order_now()
    }

    pub(crate) fn order_now(&self) -> Order {
        match self.order.load(Ordering::Acquire) {
            0 => Order::Run,
            1 => Order::Drain,
            2 => Order::Cut,
            _ => Order::Kill,
        }
    }

    /// Answers whether it is news.
    fn give(&self, order: Order) -> bool {
        let before = self.order.fetch_max(order as u8, Ordering::AcqRel);
        self.task.wake();
        before < order as u8
    }

    /// Whether the export has another size, once for each time.
    pub(crate) fn is_resized(&self) -> bool {
        self.is_resized.load(Ordering::Relaxed) && self.is_resized.swap(false, Ordering::AcqRel)
    }

    pub(crate) fn reconnects(&self) -> bool {
        self.reconnects.load(Ordering::Relaxed) || self.is_device.load(Ordering::Relaxed)
    }

    /// Whether it may change its export at once. If so, who waits for its end sees that it goes on.
    pub(crate) fn goes_on(&self, env: &Env) -> bool {
        let writes = self.writes.load(Ordering::Acquire);
        if writes && self.went_on_at.load(Ordering::Relaxed) == NEVER {
            self.went_on_at.store(env.now().0, Ordering::Relaxed);
        }
        writes
    }

    /// Whether it waits for another client to end.
    pub(crate) fn waits(&self) -> bool {
        self.waits.load(Ordering::Relaxed)
    }

    fn went_on_at(&self) -> Moment {
        Moment(self.went_on_at.load(Ordering::Relaxed))
    }

    /// Whether its client is known to have left.
    fn has_left(&self) -> bool {
        // The lock comes first: `end` sets the flag before it takes the watch.
        self.watch.lock().as_ref().is_some_and(Watch::is_gone) || self.ended.load(Ordering::Acquire)
    }

    /// As [`Session::has_left`], but a peer that is only silent does not count.
    pub(crate) fn has_hung_up(&self) -> bool {
        self.watch.lock().as_ref().is_some_and(Watch::has_hung_up) || self.ended.load(Ordering::Acquire)
    }

    /// Records what a failed read or write says about the client.
    pub(crate) fn note_error(&self, error: &io::Error) {
        // TLS reports a close without its own goodbye as an unexpected end.
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        // A machine that was cut off resets the TCP connection that it has given up, although its guest runs on.
        let is_local = !matches!(self.peer.transport, Transport::Tcp { .. });
        if error.kind() == UnexpectedEof || is_local && matches!(error.kind(), BrokenPipe | ConnectionReset) {
            self.is_closed_by_client.store(true, Ordering::Relaxed);
        }
    }

    /// Somebody waits for it to leave: cuts it if its client has, else has the kernel look for the client.
    fn doubt(&self) {
        if self.has_left() {
            let _ = self.give(Order::Cut);
        } else if let Some(watch) = &*self.watch.lock() {
            watch.probe();
        }
    }
}

/// A connection's place on an export (by its key). `arrival` numbers entries, newest highest.
struct Place {
    key: String,
    multi_conn: bool,
    arrival: u64,
    standing: Standing,
}

/// How a connection stands to the right to change its export.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Standing {
    /// It has not asked for it.
    Reads,
    /// It has it, until it ends.
    Writes,
    /// It has asked for it, and waits for those who have it to end. `writer`: one that is still there.
    Waits { since: Moment, writer: Option<String> },
    /// This client went on all the same. What the connection has read is old by now: it stays so until its client
    /// connects again.
    Refused { writer: String },
    /// A newer connection has changed the export. Over TCP that may be the same client, which has given this one up and
    /// sent its changes again.
    Outdated,
}

struct Entry {
    session: Arc<Session>,
    place: Option<Place>,
}

#[derive(Default)]
struct Table {
    next: u64,
    open: BTreeMap<u64, Entry>,
    /// The TCP connections that have not been permitted to open an export.
    unauthorized: BTreeMap<u64, Arc<Session>>,
    stopping: bool,
}

impl Table {
    /// All connections on the export with that key.
    fn on<'a>(&'a self, key: &'a str) -> impl Iterator<Item = (&'a Arc<Session>, &'a Place)> {
        let places = self.open.values().filter_map(|entry| Some((&entry.session, entry.place.as_ref()?)));
        places.filter(move |(_, place)| place.key == key)
    }

    /// A connection asks for the right to change its export: where it stands now.
    fn claim(&mut self, id: u64, is_shared: bool, now: Moment, patience: Duration) -> Standing {
        let own = self.open.get(&id).and_then(|entry| Some((&entry.session, entry.place.as_ref()?)));
        let Some((session, place)) = own else { return Standing::Outdated };
        let is_settled = match place.standing {
            Standing::Reads | Standing::Waits { .. } => false,
            Standing::Refused { .. } | Standing::Outdated => !is_shared,
            Standing::Writes => true,
        };
        if is_settled {
            return place.standing.clone();
        }
        let rivals = if is_shared { Vec::new() } else { self.rivals(session, place) };
        let standing = if rivals.is_empty() { Standing::Writes } else { place.standing.beside(&rivals, now, patience) };
        if standing == Standing::Writes && !is_shared {
            let (key, arrival) = (place.key.clone(), place.arrival);
            self.outdate(&key, arrival);
        }
        self.stand(id, standing.clone());
        standing
    }

    /// Who has the right to change the export of a connection, and is not its client. (A client minds what it does itself.)
    fn rivals<'a>(&'a self, session: &Session, place: &'a Place) -> Vec<&'a Session> {
        let is_same = |other: &Session, with: &Place| {
            other.id == session.id
                || place.multi_conn && with.multi_conn && other.peer.client() == session.peer.client()
        };
        let writers = self.on(&place.key).filter(|(_, with)| with.standing == Standing::Writes);
        writers.filter(|(other, with)| !is_same(other, with)).map(|(other, _)| &**other).collect()
    }

    /// A client ends a connection by itself, after all that it sent was read. If it has changed the export since others
    /// asked for that, what they have read is old: they are refused.
    fn leave(&mut self, leaving: &Session) {
        let place = self.open.get(&leaving.id).and_then(|entry| entry.place.as_ref());
        let Some(key) = place.map(|place| place.key.clone()).filter(|_| leaving.went_on_at() != Moment(NEVER)) else {
            return;
        };
        let is_overtaken = |session: &Session, place: &Place| {
            matches!(place.standing, Standing::Waits { .. }) && session.peer.client() != leaving.peer.client()
        };
        let overtaken = self.on(&key).filter(|(session, place)| is_overtaken(session, place));
        for id in Vec::from_iter(overtaken.map(|(session, _)| session.id)) {
            self.stand(id, Standing::Refused { writer: leaving.peer.address.clone() });
        }
    }

    /// Keeps out what may come late over connections that are older than a writer.
    fn outdate(&mut self, key: &str, arrival: u64) {
        let places = self.open.values_mut().filter_map(|entry| Some((&entry.session, entry.place.as_mut()?)));
        for (session, place) in
            places.filter(|(_, place)| place.key == key && place.arrival < arrival && !place.multi_conn)
        {
            place.standing = Standing::Outdated;
            // The observer fences a client whose connection has died, but not one that closes it later.
            if !session.access.is_read_only() {
                session.doubt();
            }
        }
    }

    fn stand(&mut self, id: u64, standing: Standing) {
        if let Some(Entry { session, place: Some(place) }) = self.open.get_mut(&id) {
            session.writes.store(standing == Standing::Writes, Ordering::Release);
            session.waits.store(matches!(standing, Standing::Waits { .. }), Ordering::Relaxed);
            if let Standing::Refused { writer } = &standing {
                let (volume, client) = (&place.key, &session.peer.address);
                tracing::warn!(volume, client, writer, "two clients are writing to one volume; refusing the second");
            }
            place.standing = standing;
        }
    }
}

impl Standing {
    /// That of a connection which wants to change what `rivals` have the right to change.
    ///
    /// It is refused if one of them goes on: two guests use the volume. One that is quiet may be a guest that has nothing
    /// to write, or the one that has just moved to the client which waits. Nobody can tell, so that one waits on.
    fn beside(&self, rivals: &[&Session], now: Moment, patience: Duration) -> Self {
        rivals.iter().for_each(|rival| rival.doubt());
        let since = match self {
            Standing::Waits { since, .. } => *since,
            _ => {
                rivals.iter().for_each(|rival| rival.went_on_at.store(NEVER, Ordering::Relaxed));
                now
            }
        };
        let there: Vec<_> = rivals.iter().copied().filter(|rival| !rival.has_left()).collect();
        // What a client has left behind may be read late, but then the end of its connection is close behind.
        let goes_on = |rival: &&&Session| now.since(rival.went_on_at()) >= patience / LOOKS;
        match there.iter().find(goes_on) {
            Some(writer) if now.since(since) >= patience => Standing::Refused { writer: writer.peer.address.clone() },
            _ => Standing::Waits { since, writer: there.first().map(|writer| writer.peer.address.clone()) },
        }
    }
}

/// The connections of a server. Exports are named by their [keys](crate::Export::key).
pub struct Sessions {
    env: Env,
    limits: Limits,
    table: Mutex<Table>,
    /// Notified whenever a connection leaves the table or is to leave it.
    left: Notify,
    pub(crate) observer: OnceLock<Arc<dyn Observer>>,
    pub(crate) tenants: OnceLock<Tenants>,
}

/// Why a new connection is not served.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Refused {
    /// A limit is reached; the text is for the client.
    Limit(String),
    Stopping,
}

impl Refused {
    pub(crate) fn limit(reason: String) -> Self {
        descriptors::CLIENTS.record(&reason);
        Self::Limit(reason)
    }
}

/// The connection ends, and nothing is left to do for it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Closed;

impl Sessions {
    pub(crate) fn new(env: Env, limits: Limits) -> Arc<Self> {
        let (table, left, observer, tenants) = Default::default();
        Arc::new(Self { env, limits, table, left, observer, tenants })
    }

    /// Puts a new connection into the table.
    pub(crate) fn admit(self: &Arc<Self>, peer: Peer, watch: Option<Watch>) -> Result<Arc<Guard>, Refused> {
        let (mut table, limit) = (self.table.lock(), self.limits.connections_max);
        if table.stopping {
            return Err(Refused::Stopping);
        }
        if table.open.len() >= limit {
            drop(table);
            return Err(Refused::limit(format!("too many connections: a host accepts at most {limit}")));
        }
        table.next += 1;
        let session = Arc::new(Session::new(table.next, peer, watch));
        table.open.insert(session.id, Entry { session: Arc::clone(&session), place: None });
        if matches!(session.peer.transport, Transport::Tcp { .. }) && table.add_unauthorized(&session) {
            drop(table);
            descriptors::CLIENTS
                .record(&format!("more than {UNAUTHORIZED_MAX} TCP connections are in their handshake"));
        }
        Ok(Arc::new(Guard {
            sessions: Arc::clone(self),
            session,
            observed: OnceLock::new(),
            is_prepared: AtomicBool::new(false),
            preparing: tokio::sync::Mutex::new(()),
        }))
    }

    /// The clients of an export, oldest first.
    pub fn clients(&self, key: &str) -> Vec<ClientInfo> {
        let info = |(session, place): (&Arc<Session>, &Place)| ClientInfo {
            peer: session.peer.clone(),
            read_only: session.access.is_read_only(),
            kept_out_by: match &place.standing {
                Standing::Waits { writer, .. } => writer.clone(),
                Standing::Refused { writer } => Some(writer.clone()),
                Standing::Reads | Standing::Writes | Standing::Outdated => None,
            },
        };
        self.table.lock().on(key).map(info).collect()
    }

    /// An export has another size. Guests that have it as a virtio disk see that at once; NBD has no message for it.
    pub fn resized(&self, key: &str) {
        for (session, place) in self.table.lock().on(key) {
            session.is_resized.store(true, Ordering::Release);
            // On a new connection, a refused client might be the first to write.
            if session.reconnects() && !matches!(place.standing, Standing::Refused { .. }) {
                session.give(Order::Drain);
            }
            session.task.wake();
        }
    }

    /// Connections, in the handshake or on an export.
    pub(crate) fn count(&self) -> usize {
        self.table.lock().open.len()
    }

    /// Closes every connection to an export, and waits until their requests are finished. Whether a client may return is up to
    /// [`Exports::open`](crate::Exports::open).
    pub async fn disconnect(&self, key: &str) {
        self.end_present(key, Order::Cut, |_, _| true).await;
    }

    /// As [`Self::disconnect`], only for fenced clients. It first reviews the access of all connections.
    pub async fn disconnect_fenced(&self, key: &str) {
        self.review();
        self.end_present(key, Order::Cut, |session, _| session.is_fenced()).await;
    }

    /// As [`Self::disconnect`], only for the connections over TCP.
    pub async fn disconnect_remote(&self, key: &str) {
        self.end_present(key, Order::Cut, |session, _| matches!(session.peer.transport, Transport::Tcp { .. })).await;
    }

    /// As [`Self::disconnect`], but read-only clients stay. The others first get their responses, for at most `grace`.
    pub async fn disconnect_writers(&self, key: &str, grace: Duration) {
        let end = |order| self.end_present(key, order, |session, _| !session.access.is_read_only());
        if !grace.is_zero() {
            self.env.timeout(grace, end(Order::Drain)).await;
        }
        end(Order::Cut).await;
    }

    /// As [`Self::disconnect`], for clients that are to reconnect. They first get their responses, for at most `grace`. A client
    /// that was refused stays, because on a new connection it might be the first to write.
    pub async fn reconnect(&self, key: &str, grace: Duration) {
        let end = |order| self.end_present(key, order, |_, place| !matches!(place.standing, Standing::Refused { .. }));
        if self.env.timeout(grace, end(Order::Drain)).await.is_none() {
            end(Order::Cut).await;
        }
    }

    /// Probes the clients that may write. The connection of one that has lost its power or its network ends within 7 s.
    pub fn probe_writers(&self, key: &str) {
        let table = self.table.lock();
        table.on(key).filter(|(session, _)| !session.access.is_read_only()).for_each(|(session, _)| session.doubt());
    }

    /// Gives the order to all connections, admits no more, and waits until none is left.
    pub(crate) async fn stop(&self, order: Order) {
        {
            let mut table = self.table.lock();
            table.stopping = true;
            table.open.values().for_each(|entry| _ = entry.session.give(order));
        }
        self.left.notify_waiters();
        self.wait(|table| table.open.is_empty()).await;
    }

    /// Waits until [`Sessions::stop`] was called.
    pub(crate) async fn stopping(&self) {
        self.wait(|table| table.stopping).await;
    }

    /// Waits until `done` holds; it is looked at whenever a connection leaves.
    async fn wait(&self, mut done: impl FnMut(&mut Table) -> bool) {
        loop {
            // Listening before looking: a leave in between is not missed.
            let left = self.left.notified();
            if done(&mut self.table.lock()) {
                return;
            }
            left.await;
        }
    }

    /// As [`Sessions::end`], of those that are there now: a client that comes back meanwhile is the caller's to refuse.
    async fn end_present(&self, key: &str, order: Order, matches: impl Fn(&Session, &Place) -> bool) {
        let border = self.table.lock().next;
        self.end(key, order, |session, place| place.arrival <= border && matches(session, place)).await;
    }

    /// Gives the order to all that match, as long as there are any.
    async fn end(&self, key: &str, order: Order, matches: impl Fn(&Session, &Place) -> bool) {
        self.wait(|table| {
            let meant: Vec<_> = table.on(key).filter(|(session, place)| matches(session, place)).collect();
            let is_news = meant.iter().filter(|(session, _)| session.give(order)).count() > 0;
            if is_news {
                // Who waits on one of them for a writer to leave need not.
                self.left.notify_waiters();
            }
            meant.is_empty()
        })
        .await;
    }
}

/// A connection's entry in the table; leaves it when the last clone is dropped.
pub(crate) struct Guard {
    sessions: Arc<Sessions>,
    session: Arc<Session>,
    observed: OnceLock<Arc<dyn Connection>>,
    /// The export and the observer are ready for its changes.
    is_prepared: AtomicBool,
    /// One change prepares for all that wait with it.
    preparing: tokio::sync::Mutex<()>,
}

impl Guard {
    pub(crate) fn session(&self) -> &Session {
        &self.session
    }

    pub(crate) fn peer(&self) -> &Peer {
        &self.session.peer
    }

    /// What `future` gives, unless the server wants the connection to end. (A volume may wait for its nodes for a minute.)
    pub(crate) async fn unless_ended<T>(&self, future: impl Future<Output = T> + Send) -> Result<T, Closed> {
        let mut future = pin!(future);
        poll_fn(|context| match self.session.order(context) {
            Order::Run => future.as_mut().poll(context).map(Ok),
            _ => Poll::Ready(Err(Closed)),
        })
        .await
    }

    /// Reports to the observer that the connection has opened an export, and reads the `base` of a comparison. Returns false if it
    /// must open the export again.
    pub(crate) async fn announce(&self, key: &str, base: Option<&str>) -> Result<bool, Closed> {
        let Some(observer) = self.sessions.observer.get() else { return Ok(true) };
        // Opening can take seconds. A process that has exited meanwhile would be taken for a new client.
        if self.session.has_hung_up() {
            return Err(Closed);
        }
        let reader = || Requester { is_device: false, ..self.requester(false) };
        let base = base.map(|key| observer.connect(key, reader()));
        let own = observer.connect(key, self.requester(!self.session.access.is_read_only()));
        let admission = async {
            let Some(base) = base else { return own.await };
            let (own, base) = futures::future::join(own, base).await;
            Some(Arc::new(Comparison([own?, base?])) as Arc<dyn Connection>)
        };
        let Some(connection) = self.unless_ended(admission).await? else {
            if self.session.has_hung_up() {
                return Err(Closed);
            }
            // The observer recognizes a client that reconnects only when its dead connection has ended.
            self.sessions.table.lock().on(key).for_each(|(other, _)| other.doubt());
            return Ok(false);
        };
        let _ = self.session.observed.set(Arc::downgrade(&connection));
        let _ = self.observed.set(connection);
        // A review has missed a fence that was recorded during the admission.
        if self.session.is_fenced() { Err(Closed) } else { Ok(true) }
    }

    /// Reports to the observer how a served connection has ended. Must precede the server's own close, to which clients react.
    pub(crate) fn depart(&self) {
        let Some(connection) = self.observed.get() else { return };
        let has_left = self.session.is_closed_by_client.load(Ordering::Relaxed)
            || self.session.watch.lock().as_ref().is_some_and(Watch::is_closed_by_peer);
        connection.ended(if has_left { Departure::Left } else { Departure::Interrupted });
    }

    /// Takes a place on the export with that key (P12), when nothing can happen any more that was asked for by clients
    /// that have left.
    pub(crate) async fn enter(&self, key: &str, multi_conn: bool) -> Result<(), Closed> {
        let arrival = {
            let mut table = self.sessions.table.lock();
            table.next += 1;
            let arrival = table.next;
            if let Some(entry) = table.open.get_mut(&self.session.id) {
                entry.place = Some(Place { key: key.to_owned(), multi_conn, arrival, standing: Standing::Reads });
            }
            arrival
        };
        let has_left = |session: &Session, place: &Place| place.arrival < arrival && session.has_left();
        self.unless_ended(self.sessions.end(key, Order::Cut, has_left)).await
    }

    /// Its client has said that it sends nothing more, after all that it sent.
    pub(crate) fn leave(&self) {
        self.session.is_closed_by_client.store(true, Ordering::Relaxed);
        self.sessions.table.lock().leave(&self.session);
    }

    /// Its client sends nothing more. The socket can be closed from now on.
    pub(crate) fn end(&self) {
        self.session.ended.store(true, Ordering::Release);
        drop(self.session.watch.lock().take());
        self.sessions.left.notify_waiters();
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let mut table = self.sessions.table.lock();
        table.open.remove(&self.session.id);
        table.unauthorized.remove(&self.session.id);
        drop(table);
        self.sessions.left.notify_waiters();
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests make their own runtime")]
mod tests {
    use super::*;
    use futures::FutureExt;

    const TCP: Transport = Transport::Tcp { multi_conn: false };

    fn sessions(connections_max: usize) -> Arc<Sessions> {
        Sessions::new(xsan_env::OsRuntime::current(), Limits { connections_max, ..Limits::default() })
    }

    fn admit(sessions: &Arc<Sessions>, transport: Transport, address: &str) -> Arc<Guard> {
        sessions.admit(Peer { transport, address: address.into() }, None).expect("room")
    }

    async fn enter(sessions: &Arc<Sessions>, transport: Transport, address: &str) -> Arc<Guard> {
        let guard = admit(sessions, transport, address);
        guard.enter("vm1", transport.multi_conn()).await.expect("nobody has left");
        guard
    }

    const PATIENCE: Duration = Duration::from_secs(10);

    fn at(seconds: u64) -> Moment {
        Moment(0).after(Duration::from_secs(seconds))
    }

    fn claim_at(guard: &Guard, seconds: u64) -> Standing {
        guard.sessions.table.lock().claim(guard.session.id, false, at(seconds), PATIENCE)
    }

    fn claim(guard: &Guard) -> Standing {
        claim_at(guard, 0)
    }

    fn waits(since: u64, writer: &str) -> Standing {
        Standing::Waits { since: at(since), writer: Some(writer.into()) }
    }

    /// A writer changes the export.
    fn change_at(guard: &Guard, seconds: u64) {
        let went_on_at = &guard.session.went_on_at;
        went_on_at.store(went_on_at.load(Ordering::Relaxed).min(at(seconds).0), Ordering::Relaxed);
    }

    #[tokio::test]
    async fn nobody_is_let_in_while_requests_of_a_client_that_left_are_under_way() {
        let sessions = sessions(8);
        let (gone, other) = (enter(&sessions, TCP, "a:1").await, enter(&sessions, TCP, "b:1").await);
        gone.end();
        let new = admit(&sessions, TCP, "a:2");
        let mut entering = Box::pin(new.enter("vm1", false));
        assert!(entering.as_mut().now_or_never().is_none());
        assert_eq!(other.session.order_now(), Order::Run, "it is nobody's business");
        admit(&sessions, TCP, "a:3").enter("vm2", false).await.expect("another export");
        drop(gone);
        entering.await.expect("free now");
        assert_eq!(sessions.clients("vm1").len(), 2);
    }

    #[tokio::test]
    async fn one_client_at_a_time_changes_an_export() {
        let sessions = sessions(8);
        let one = enter(&sessions, Transport::Unix, "pid=1").await;
        let same = enter(&sessions, Transport::Unix, "pid=1").await;
        let other = enter(&sessions, Transport::Unix, "pid=2").await;
        let remote = enter(&sessions, TCP, "a:1").await;
        assert_eq!((claim(&one), claim(&same)), (Standing::Writes, Standing::Writes));
        for kept_out in [&other, &remote] {
            assert_eq!(claim(kept_out), waits(0, "pid=1"));
        }
        assert_eq!(sessions.clients("vm1")[2].kept_out_by, Some("pid=1".into()));
        drop(one);
        assert_eq!(claim(&other), waits(0, "pid=1"), "until its last connection has ended");
        drop(same);
        assert_eq!((claim(&other), claim(&remote)), (Standing::Writes, waits(0, "pid=2")));
        assert_eq!(sessions.clients("vm1")[0].kept_out_by, None);
        let shared = remote.sessions.table.lock().claim(remote.session.id, true, at(0), PATIENCE);
        assert_eq!(shared, Standing::Writes, "they know what they do");
    }

    #[tokio::test]
    async fn a_guest_that_migrates_waits_for_its_source_however_long_that_takes_to_end() {
        let sessions = sessions(8);
        let source = enter(&sessions, TCP, "a:1").await;
        assert_eq!(claim(&source), Standing::Writes);
        change_at(&source, 4);
        let target = enter(&sessions, TCP, "b:1").await;
        for seconds in [5, 15, 500] {
            assert_eq!(claim_at(&target, seconds), waits(5, "a:1"), "the source has changed nothing since");
        }
        drop(source);
        assert_eq!(claim_at(&target, 501), Standing::Writes);
    }

    #[tokio::test]
    async fn a_guest_that_was_quiet_keeps_its_disk_from_one_that_waits_for_it() {
        let sessions = sessions(8);
        let (quiet, second) =
            (enter(&sessions, Transport::Unix, "pid=1").await, enter(&sessions, Transport::Unix, "pid=2").await);
        assert_eq!((claim(&quiet), claim(&second)), (Standing::Writes, waits(0, "pid=1")));
        change_at(&quiet, 3);
        assert_eq!(claim_at(&second, 9), waits(0, "pid=1"), "it may be about to end");
        assert_eq!(claim_at(&second, 10), Standing::Refused { writer: "pid=1".into() });
        drop(quiet);
        assert_eq!(claim_at(&second, 99), Standing::Refused { writer: "pid=1".into() }, "what it has read is old");
    }

    #[tokio::test]
    async fn what_a_guest_wrote_just_before_it_ended_is_not_overwritten_by_one_that_waited() {
        let sessions = sessions(8);
        let (first, second) =
            (enter(&sessions, Transport::Unix, "pid=1").await, enter(&sessions, Transport::Unix, "pid=2").await);
        assert_eq!((claim(&first), claim(&second)), (Standing::Writes, waits(0, "pid=1")));
        change_at(&first, 3);
        first.leave();
        drop(first);
        assert_eq!(claim_at(&second, 4), Standing::Refused { writer: "pid=1".into() });
        // A machine that died says nothing: what is read late of it was sent before.
        let (dead, successor) = (enter(&sessions, TCP, "a:1").await, enter(&sessions, TCP, "b:1").await);
        drop(second);
        assert_eq!((claim(&dead), claim(&successor)), (Standing::Writes, waits(0, "a:1")));
        change_at(&dead, 3);
        drop(dead);
        assert_eq!(claim_at(&successor, 4), Standing::Writes);
    }

    #[tokio::test]
    async fn what_a_client_left_behind_on_its_old_connection_does_not_refuse_its_new_one() {
        let sessions = sessions(8);
        let (old, new) = (enter(&sessions, TCP, "a:1").await, enter(&sessions, TCP, "a:2").await);
        assert_eq!((claim(&old), claim(&new)), (Standing::Writes, waits(0, "a:1")));
        change_at(&old, 30);
        assert_eq!(claim_at(&new, 30), waits(0, "a:1"), "its end may be right behind");
        old.end();
        // Its last requests wait for hosts: nobody is told of two clients.
        assert_eq!(claim_at(&new, 80), Standing::Waits { since: at(0), writer: None });
        drop(old);
        assert_eq!(claim_at(&new, 81), Standing::Writes);
    }

    #[tokio::test]
    async fn clients_that_cannot_be_told_apart_do_not_write_side_by_side() {
        let sessions = sessions(8);
        let one = enter(&sessions, Transport::Container, "pid=0").await;
        let other = enter(&sessions, Transport::Container, "pid=0").await;
        assert_eq!((claim(&one), claim(&other)), (Standing::Writes, waits(0, "pid=0")));
    }

    #[tokio::test]
    async fn a_late_first_change_over_tcp_finds_no_gap_behind_a_newer_connection() {
        let sessions = sessions(8);
        let (old, new) = (enter(&sessions, TCP, "a:1").await, enter(&sessions, TCP, "a:2").await);
        assert_eq!(claim(&new), Standing::Writes, "the old one has changed nothing");
        drop(new);
        assert_eq!(claim(&old), Standing::Outdated);
        assert_eq!(claim(&*enter(&sessions, TCP, "a:3").await), Standing::Writes);
    }

    #[tokio::test]
    async fn too_many_or_late_connections_are_turned_away() {
        let sessions = sessions(1);
        let again = || sessions.admit(Peer { transport: TCP, address: "b".into() }, None).err();
        let only = admit(&sessions, TCP, "a");
        assert!(matches!(again(), Some(Refused::Limit(_))));
        assert!(sessions.stop(Order::Drain).now_or_never().is_none());
        assert_eq!(only.enter("vm1", false).await, Err(Closed));
        drop(only);
        sessions.stop(Order::Drain).await;
        assert_eq!(again(), Some(Refused::Stopping));
    }
}
