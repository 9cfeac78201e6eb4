//! A peer as this process reaches it: one link for each class of traffic, and what can be asked over them.

use crate::config::Endpoint;
use crate::error::CallError;
use crate::handshake::Class;
use crate::lanes::Lanes;
use crate::link::{Call, Link, LinkState, Waiting};
use crate::route::{Relay, Route};
use crate::service::ServiceId;
use crate::transport::Connect;
use std::fmt;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use xsan_env::runtime::BoxFuture;
use xsan_types::NodeId;

/// Small reads bypass this many bytes of large calls: 0.1 ms at 10 Gbit/s.
const BYPASS_FROM_BYTES: u64 = 128 << 10;

/// A peer. Connections are made by the first call of their class, and again by the first call after a loss. Dropping it
/// closes them; what is unanswered fails.
pub struct Peer {
    pub(crate) endpoint: Endpoint,
    node: NodeId,
    /// In the order of [`Class::ALL`].
    links: [Lanes; 3],
    /// A second guest link, on which small reads bypass large calls.
    bypass: Lanes,
    is_isolated: AtomicBool,
    route: Arc<Route>,
    backoff_ended: Notify,
}

impl fmt::Debug for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Peer({})", self.node)
    }
}

impl Peer {
    /// The node `node`, reached by `connect`. Nothing is connected yet.
    pub fn new(endpoint: &Endpoint, node: NodeId, connect: &Arc<dyn Connect>) -> Arc<Self> {
        let (route, is_isolated, backoff_ended) = Default::default();
        let (guest_window, bulk_window) = (Arc::default(), Arc::default());
        // Control links never borrow.
        let window = |class| if class == Class::Bulk { &bulk_window } else { &guest_window };
        let lanes = |class| Lanes::new(endpoint, node, class, connect, window(class), &route);
        let (links, bypass) = (Class::ALL.map(lanes), lanes(Class::Guest));
        Arc::new(Self { endpoint: endpoint.clone(), node, links, bypass, is_isolated, route, backoff_ended })
    }

    /// The calling thread's link of a class.
    pub(crate) fn link(&self, class: Class) -> &Link {
        self.lanes(class).link()
    }

    fn lanes(&self, class: Class) -> &Lanes {
        &self.links[class as usize]
    }

    fn created_links(&self) -> impl Iterator<Item = &Link> {
        self.links.iter().chain([&self.bypass]).flat_map(Lanes::created)
    }

    /// The link for a guest's small read. It shares messages with other small calls unless it would wait behind large ones.
    pub(crate) fn link_for_small_read(&self) -> &Link {
        let guest = self.link(Class::Guest);
        let bypass = (guest.large_bytes() >= BYPASS_FROM_BYTES).then(|| self.bypass.link());
        bypass.filter(|bypass| !bypass.is_backing_off()).unwrap_or(guest)
    }

    /// How the connection of a class fares.
    pub fn state(&self, class: Class) -> LinkState {
        self.lanes(class).state()
    }

    /// While a peer is isolated, calls of its storage fail at once, as if it were dead. Services are still reached.
    pub fn set_isolated(&self, is_isolated: bool) {
        self.is_isolated.store(is_isolated, Ordering::Relaxed);
    }

    /// Lets guest connections be silent for as long as bulk connections. On a slow link, shards delay their packets and cause losses.
    pub fn tolerate_congestion(&self) {
        self.route.may_be_congested.store(true, Ordering::Relaxed);
    }

    /// Compresses the journal records that are sent from now on.
    pub fn compress_appends(&self) {
        self.route.compresses.store(true, Ordering::Relaxed);
    }

    pub(crate) fn compresses_appends(&self) -> bool {
        self.route.compresses.load(Ordering::Relaxed)
    }

    /// See [`Peer::set_isolated`].
    pub fn is_isolated(&self) -> bool {
        self.is_isolated.load(Ordering::Relaxed)
    }

    /// The peer is known to run: the next call connects at once, however many attempts have failed.
    pub fn end_backoff(&self) {
        self.created_links().for_each(Link::end_backoff);
        self.backoff_ended.notify_waiters();
    }

    /// Completes at the first [`Peer::end_backoff`] after this call.
    pub fn backoff_ended(&self) -> impl Future<Output = ()> {
        self.backoff_ended.notified()
    }

    /// The node that new connections pass through; `None` if they are direct.
    pub fn relay(&self) -> Option<NodeId> {
        self.route.relay().map(|relay| relay.node)
    }

    /// Changes the route. Existing connections follow when their requests are answered, or when they fall silent.
    pub fn set_relay(&self, relay: Option<Relay>) {
        self.route.set(relay);
        self.created_links().for_each(Link::follow_route);
    }

    /// Waits until a connection has failed or was slow to be established since the last call. It wakes only one caller.
    pub async fn trouble(&self) {
        self.route.trouble.notified().await;
    }

    /// Asks a service. Sent at once, in the order of this thread's service calls of that class; the future only waits. The outcome is
    /// known within `patience` and a little.
    ///
    /// # Errors
    /// [`CallError`]; with `Unavailable` nothing is known of what was done.
    pub fn request(
        &self,
        class: Class,
        service: ServiceId,
        operation: u16,
        body: &[u8],
        patience: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, CallError>> {
        let (sender, receiver) = oneshot::channel();
        let call = Call::of_service(service, operation, patience, Some(Waiting::Service(sender)));
        match self.link(class).call(call, |out| out.extend_from_slice(body)) {
            Ok(()) => Box::pin(async move { receiver.await.unwrap_or(Err(CallError::Unavailable)) }),
            Err(error) => Box::pin(ready(Err(error))),
        }
    }

    /// Sends a message that nobody waits for, in order with the service requests of that class. It may be lost.
    ///
    /// # Errors
    /// [`CallError`]: it will certainly not arrive.
    pub fn send(&self, class: Class, service: ServiceId, operation: u16, body: &[u8]) -> Result<(), CallError> {
        let call = Call::of_service(service, operation, Duration::ZERO, None);
        self.link(class).call(call, |out| out.extend_from_slice(body))
    }
}
