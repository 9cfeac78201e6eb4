//! The connections to other nodes: their addresses, which node runs which metadata replica, and one [`Peer`] for each.

use super::Monitor;
use super::routing::Route;
use crate::peers::Peers;
use crate::rebuild::RemoteHelper;
use raft_meta::raft::KnownHistory;
use raft_meta::{RaftGroup, RaftTransport, ReplicaId};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Moment, Mutex, MutexGuard, RwLock, Stream};
use xsan_pool::Helper;
use xsan_types::NodeId;
use xsan_wire::config::Endpoint;
use xsan_wire::{
    CallError, Class, Connect, ConnectError, Greeter, LinkState, NodeApi, Peer, PeerInfo, Refusal, Relay, RemoteNode,
    Service, ServiceError, ServiceId,
};

/// The only operation of [`ServiceId::META`]: a message between replicas, behind the sender's id.
const RAFT_MESSAGE: u16 = 1;
/// An operation that no service has.
const NOTHING: u16 = 0;

/// How long after the next attempt was due a failed connection still counts.
const FAILED_FOR: Duration = Duration::from_millis(500);

/// How long a second process with a node's identity has to respond. A closed port is detected at once, a host that is off is not.
pub const CLONE_ANSWERS_WITHIN: Duration = Duration::from_millis(700);

/// Opens connections to the addresses of nodes.
pub trait Network: Send + Sync + 'static {
    /// A new connection to `host:port`.
    fn connect(&self, address: String) -> BoxFuture<'static, io::Result<Stream>>;
}

/// The machine's network.
pub struct Tcp;

impl Network for Tcp {
    fn connect(&self, address: String) -> BoxFuture<'static, io::Result<Stream>> {
        Box::pin(async move { Stream::connect_host(&address).await })
    }
}

/// The addresses of the other nodes, and the connections to them.
pub struct Links {
    endpoint: Endpoint,
    network: Arc<dyn Network>,
    book: RwLock<Book>,
    /// Locked before `book`, never after it.
    monitor: Mutex<Monitor>,
    group: OnceLock<RaftGroup>,
    me: Weak<Links>,
}

#[derive(Default)]
struct Book {
    addresses: BTreeMap<NodeId, String>,
    replicas: BTreeMap<ReplicaId, NodeId>,
    peers: BTreeMap<NodeId, Arc<Peer>>,
    /// One handle per node: pools compare them.
    nodes: BTreeMap<NodeId, Arc<dyn NodeApi>>,
}

impl Links {
    /// Knows no node yet.
    pub fn new(endpoint: Endpoint, network: Arc<dyn Network>) -> Arc<Self> {
        let (book, group) = (RwLock::default(), OnceLock::new());
        Arc::new_cyclic(|me| Self { endpoint, network, book, monitor: Mutex::default(), group, me: Weak::clone(me) })
    }

    /// A connection to an address outside the cluster.
    pub fn connect_to(&self, address: String) -> BoxFuture<'static, io::Result<Stream>> {
        self.network.connect(address)
    }

    /// What the probes of the links have found.
    pub fn monitor(&self) -> MutexGuard<'_, Monitor> {
        self.monitor.lock()
    }

    /// Whether the link to a node loses large messages. Neither heartbeats nor metadata use it then: they would keep
    /// that node up, or in the lead, although it moves no data.
    pub fn is_isolated(&self, node: NodeId) -> bool {
        self.book.read().peers.get(&node).is_some_and(|peer| peer.is_isolated())
    }

    /// Messages of other replicas go to `group`, and every connection begins with its history.
    pub fn set_group(&self, group: RaftGroup) {
        self.endpoint.set_greeter(HistoryGreeter(Arc::clone(group.known_history())));
        // Set once, by whoever opened the group.
        let _ = self.group.set(group);
    }

    /// Where a node listens.
    pub fn learn_address(&self, node: NodeId, address: &str) {
        if self.book.read().addresses.get(&node).is_none_or(|known| known != address) {
            self.book.write().addresses.insert(node, address.to_owned());
        }
    }

    /// Where a replica runs.
    pub fn learn_replica(&self, replica: ReplicaId, node: NodeId) {
        if self.book.read().replicas.get(&replica) != Some(&node) {
            self.book.write().replicas.insert(replica, node);
        }
    }

    /// Closes the connections to a removed node, and forgets it.
    pub fn forget(&self, node: NodeId) {
        let mut book = self.book.write();
        book.addresses.remove(&node);
        book.peers.remove(&node);
        book.nodes.remove(&node);
        book.replicas.retain(|_, at| *at != node);
    }

    /// The peer for a node. It connects on first use.
    pub fn peer(&self, node: NodeId) -> Arc<Peer> {
        if let Some(peer) = self.book.read().peers.get(&node) {
            return Arc::clone(peer);
        }
        Arc::clone(self.book.write().peers.entry(node).or_insert_with(|| self.peer_on(node, None)))
    }

    /// A new peer for a node, with connections of its own.
    pub(super) fn peer_on(&self, node: NodeId, route: Route) -> Arc<Peer> {
        let peer = Peer::new(&self.endpoint, node, &self.connector(node));
        self.set_route(&peer, route);
        peer
    }

    pub(super) fn set_route(&self, peer: &Peer, route: Route) {
        peer.set_relay(route.map(|node| Relay { node, connect: self.connector(node) }));
    }

    /// Connects directly to the known address of a node.
    pub fn connector(&self, node: NodeId) -> Arc<dyn Connect> {
        let links = Weak::clone(&self.me);
        Arc::new(move || connect(&links, node))
    }

    /// The storage node of a peer; always the same handle, until [`Links::renew`].
    pub fn storage(&self, node: NodeId) -> Arc<dyn NodeApi> {
        if let Some(storage) = self.book.read().nodes.get(&node) {
            return Arc::clone(storage);
        }
        let storage: Arc<dyn NodeApi> = Arc::new(RemoteNode::new(self.peer(node)));
        Arc::clone(self.book.write().nodes.entry(node).or_insert(storage))
    }

    /// Replaces the handle after the node has restarted, which makes owners check their journal sets and missing shards.
    pub fn renew(&self, node: NodeId) {
        let storage: Arc<dyn NodeApi> = Arc::new(RemoteNode::new(self.peer(node)));
        self.book.write().nodes.insert(node, storage);
    }

    /// Whether a process responds as `node` at that node's known address.
    pub async fn is_there(&self, env: &Env, node: NodeId, patience: Duration) -> bool {
        // A relay may know another address.
        let peer = self.peer_on(node, None);
        let asked = peer.request(Class::Control, ServiceId::MEMBERSHIP, NOTHING, &[], patience);
        match env.timeout(patience, asked).await {
            Some(Err(CallError::Unavailable)) | None => false,
            // A refusal is an answer as well.
            Some(_) => true,
        }
    }

    /// Whether a process responds as `node`, and supports a lower feature version than this release.
    pub async fn runs_older_release(&self, node: NodeId, patience: Duration) -> bool {
        let peer = self.peer_on(node, None);
        if let Some(report) = crate::rpc::call(&peer, &crate::member::Report, patience).await {
            return report.metadata_version < raft_meta::format::FEATURE_VERSION;
        }
        let LinkState::Down { error, .. } = peer.state(Class::Control) else { return false };
        matches!(*error, ConnectError::Refused(Refusal::Version(..)))
    }

    /// Whether another node refuses this one as removed. No node refuses one that has just joined.
    pub fn is_removed(&self) -> bool {
        let refuses = |peer: &Peer| {
            Class::ALL.iter().any(|&class| match peer.state(class) {
                LinkState::Down { error, .. } => matches!(*error, ConnectError::Refused(Refusal::NotAdmitted)),
                _ => false,
            })
        };
        self.book.read().peers.values().any(|peer| refuses(peer))
    }

    /// Nodes whose link is broken, or whose connections fail at `now`. An older failure says nothing: it may be back.
    pub fn unreachable(&self, now: Moment) -> Vec<NodeId> {
        let fails = |peer: &Peer| {
            Class::ALL.iter().any(|&class| match peer.state(class) {
                LinkState::Down { until, .. } => now < until.after(FAILED_FOR),
                _ => false,
            })
        };
        let monitor = self.monitor();
        let is_broken = |node: NodeId| monitor.fault(node).is_some();
        self.book
            .read()
            .peers
            .iter()
            .filter(|(node, peer)| is_broken(**node) || fails(peer))
            .map(|(&node, _)| node)
            .collect()
    }
}

/// The storage of all nodes as one of them reaches it.
pub struct Neighbours {
    /// Which node it is.
    pub own: NodeId,
    /// Its own storage, called directly.
    pub storage: Arc<dyn NodeApi>,
    /// The way to the others.
    pub links: Arc<Links>,
}

impl Peers for Neighbours {
    fn storage_of(&self, node: NodeId) -> Arc<dyn NodeApi> {
        if node == self.own { Arc::clone(&self.storage) } else { self.links.storage(node) }
    }

    fn renew(&self, node: NodeId) {
        if node != self.own {
            self.links.renew(node);
        }
    }

    fn is_cut_off(&self, node: NodeId) -> bool {
        self.links.monitor().fault(node).is_some()
    }

    fn clocks(&self, now: Moment) -> Vec<u64> {
        self.links.monitor().clocks(now)
    }

    fn connection(&self, node: NodeId) -> Option<Arc<Peer>> {
        Some(self.links.peer(node))
    }

    fn helper_at(&self, node: NodeId) -> Option<Arc<dyn Helper>> {
        (node != self.own).then(|| Arc::new(RemoteHelper(self.links.peer(node))) as _)
    }

    fn own(&self) -> Option<NodeId> {
        Some(self.own)
    }
}

fn connect(links: &Weak<Links>, node: NodeId) -> BoxFuture<'static, io::Result<Stream>> {
    let links = links.upgrade();
    let known =
        links.and_then(|links| Some((links.book.read().addresses.get(&node).cloned()?, Arc::clone(&links.network))));
    match known {
        Some((address, network)) => network.connect(address),
        None => {
            let unknown = io::Error::new(io::ErrorKind::NotFound, format!("the address of {node} is unknown"));
            Box::pin(std::future::ready(Err(unknown)))
        }
    }
}

/// Keeps requests from another history of the metadata away from this host (docs/design/history.md).
struct HistoryGreeter(Arc<KnownHistory>);

impl Greeter for HistoryGreeter {
    fn revision(&self) -> u64 {
        self.0.revision()
    }

    fn greeting(&self) -> Vec<u8> {
        self.0.greeting()
    }

    fn accepts(&self, from: NodeId, greeting: &[u8]) -> bool {
        self.0.compare(from, greeting);
        !self.0.has_diverged()
    }
}

/// Messages between replicas over the peers' control connections.
pub struct MetaTransport(pub Arc<Links>);

impl RaftTransport for MetaTransport {
    fn send(&self, to: ReplicaId, message: Vec<u8>) {
        let links = &self.0;
        let Some(node) = links.book.read().replicas.get(&to).copied() else { return };
        let Some(group) = links.group.get().filter(|_| !links.is_isolated(node)) else { return };
        let body = [&group.replica().0.to_le_bytes()[..], &message].concat();
        // Raft resends lost messages.
        let _ = links.peer(node).send(Class::Control, ServiceId::META, RAFT_MESSAGE, &body);
    }
}

/// The other end of [`MetaTransport`].
pub struct MetaService(pub Arc<Links>);

impl Service for MetaService {
    fn request(
        &self,
        _from: &PeerInfo,
        _operation: u16,
        _body: &[u8],
        _deadline: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, ServiceError>> {
        Box::pin(async { Err(ServiceError::NotOffered) })
    }

    fn message(&self, from: &PeerInfo, operation: u16, body: &[u8]) {
        let Some((replica, message)) = body.split_first_chunk::<8>() else { return };
        let (replica, links) = (ReplicaId(u64::from_le_bytes(*replica)), &self.0);
        if operation != RAFT_MESSAGE || links.is_isolated(from.node) {
            return;
        }
        // A node may not send for a replica that is known to run elsewhere. An unknown replica may be making first contact.
        match links.book.read().replicas.get(&replica) {
            Some(node) if *node != from.node => return,
            _ => {}
        }
        links.learn_replica(replica, from.node);
        if let Some(group) = links.group.get() {
            group.deliver(replica, message.to_vec());
        }
    }
}
