//! Reports the arrival and departure of clients, so that they can be remembered beyond their connections (docs/design/ownership.md#clients).

use crate::export::{Opened, Outcome, ready};
use crate::sessions::Peer;
use std::sync::Arc;
use xsan_env::runtime::BoxFuture;

/// In the address of a peer that an observer gets, this precedes the name of the client's certificate.
pub const CERTIFICATE_SEPARATOR: &str = ",client=";

/// A client that asks for an export.
pub struct Requester {
    /// Where it comes from.
    pub peer: Peer,
    /// It asks to write, and its grants permit that.
    pub may_write: bool,
    /// It calls itself a mapped device.
    pub is_device: bool,
}

/// Learns of every connection before it is served.
pub trait Observer: Send + Sync + 'static {
    /// What a client gets that has lost the export with this name: a substitute that fails its requests, or a refusal.
    fn fence<'a>(&'a self, name: &'a str, requester: &'a Requester) -> BoxFuture<'a, Option<Opened>>;
    /// Why a client that may write may not open the export with this name, for people; `None` if it may.
    fn refusal<'a>(&'a self, name: &'a str, peer: &'a Peer) -> BoxFuture<'a, Option<String>>;
    /// The export with this name exists, but could not be opened for a client that may write.
    fn refused<'a>(&'a self, name: &'a str, peer: &'a Peer) -> BoxFuture<'a, ()>;
    /// A client has opened the export with this key. `None`: the client has waited and cannot be served yet, or the export may have
    /// changed meanwhile. The gateway opens it again.
    fn connect(&self, key: &str, requester: Requester) -> BoxFuture<'static, Option<Arc<dyn Connection>>>;
}

/// The observer's handle on a connection. It is dropped when no request of the connection can take effect any more.
pub trait Connection: Send + Sync + 'static {
    /// The connection has obtained the right to write (P12). May be called more than once.
    fn writes(&self) {}
    /// Precedes its first change, and is repeated until it returns true.
    fn prepare_write(self: Arc<Self>) -> Outcome<bool> {
        ready(Ok(true))
    }
    /// Whether its client has lost the export since it connected. It is called under the lock of all sessions.
    fn is_fenced(&self) -> bool {
        false
    }
    /// The connection was served, and has ended.
    fn ended(&self, departure: Departure);
}

/// A connection that compares two read-only exports is a client of both.
pub(crate) struct Comparison(pub [Arc<dyn Connection>; 2]);

impl Connection for Comparison {
    fn is_fenced(&self) -> bool {
        self.0.iter().any(|connection| connection.is_fenced())
    }

    fn ended(&self, departure: Departure) {
        self.0.iter().for_each(|connection| connection.ended(departure));
    }
}

/// How a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Departure {
    /// The client closed it, or exited.
    Left,
    /// The server closed it, or the network failed. The client may reconnect.
    Interrupted,
}
