//! The route of all connections to one peer: direct, or through a tunnel at another node (docs/design/hosts.md#relays).

use crate::transport::Connect;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::Notify;
use xsan_env::Mutex;
use xsan_types::NodeId;

/// The code in the header of a hello that asks for a tunnel to its target.
pub(crate) const TUNNEL: u16 = 1;

/// A node that passes connections on.
#[derive(Clone)]
pub struct Relay {
    /// Which node it is.
    pub node: NodeId,
    /// Connects to it directly.
    pub connect: Arc<dyn Connect>,
}

#[derive(Default)]
pub(crate) struct Route {
    relay: Mutex<Option<Relay>>,
    /// Identifies `relay`. Connections read it in every turn.
    key: AtomicU64,
    /// A connection on this route has failed, or is slow to be established.
    pub(crate) trouble: Notify,
    /// See [`Peer::tolerate_congestion`](crate::Peer::tolerate_congestion).
    pub(crate) may_be_congested: AtomicBool,
    /// See [`Peer::compress_appends`](crate::Peer::compress_appends).
    pub(crate) compresses: AtomicBool,
}

fn key_of(relay: Option<NodeId>) -> u64 {
    relay.map_or(0, |node| u64::from(node.0) + 1)
}

impl Route {
    pub(crate) fn relay(&self) -> Option<Relay> {
        self.relay.lock().clone()
    }

    pub(crate) fn set(&self, relay: Option<Relay>) {
        let mut current = self.relay.lock();
        self.key.store(key_of(relay.as_ref().map(|relay| relay.node)), Ordering::Release);
        *current = relay;
    }

    pub(crate) fn is(&self, relay: Option<NodeId>) -> bool {
        self.key.load(Ordering::Acquire) == key_of(relay)
    }
}
