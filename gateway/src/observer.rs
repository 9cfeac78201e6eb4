//! Reports the arrival and departure of clients, so that they can be remembered beyond their connections (docs/design/ownership.md#clients).

use crate::export::{Export, ExportError, OpenError};
use crate::sessions::Peer;
use std::sync::Arc;
use xsan_env::runtime::BoxFuture;

/// In the address of a peer that an observer gets, this precedes the name of the client's certificate.
pub const CERTIFICATE_SEPARATOR: &str = ",client=";

/// The answer to a client that opens an export.
pub type Opened = Result<Arc<dyn Export>, OpenError>;

/// Learns of every connection before it is served.
pub trait Observer: Send + Sync + 'static {
    /// What a client gets that has lost the export with this name: a substitute that fails its requests, or a refusal.
    fn fence(
        self: Arc<Self>,
        _name: &str,
        _peer: &Peer,
        _may_write: bool,
        _is_device: bool,
    ) -> BoxFuture<'static, Option<Opened>> {
        Box::pin(std::future::ready(None))
    }
    /// Why a client that may write may not open the export with this name, for people; `None` if it may.
    fn refusal(self: Arc<Self>, name: &str, peer: &Peer) -> BoxFuture<'static, Option<String>>;
    /// A client has opened the export with this key. `None`: the client has waited and cannot be served yet, or the export may have
    /// changed meanwhile. The gateway opens it again.
    fn connect(self: Arc<Self>, key: &str, peer: &Peer) -> BoxFuture<'static, Option<Arc<dyn Connection>>>;
    /// As [`Observer::connect`], for a client that may not write.
    fn connect_read_only(self: Arc<Self>, key: &str, peer: &Peer) -> BoxFuture<'static, Option<Arc<dyn Connection>>> {
        self.connect(key, peer)
    }
    /// As [`Observer::connect`], for a client that calls itself a mapped device.
    fn connect_device(
        self: Arc<Self>,
        key: &str,
        peer: &Peer,
        may_write: bool,
    ) -> BoxFuture<'static, Option<Arc<dyn Connection>>> {
        if may_write { self.connect(key, peer) } else { self.connect_read_only(key, peer) }
    }
    /// The export with this name exists, but could not be opened for a client that may write.
    fn refused(self: Arc<Self>, _name: &str, _peer: &Peer) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// The observer's handle on a connection. It is dropped when no request of the connection can take effect any more.
pub trait Connection: Send + Sync + 'static {
    /// The connection has obtained the right to write (P12). May be called more than once.
    fn writes(&self);
    /// Precedes its first change, and is repeated until it returns true.
    fn prepare_write(self: Arc<Self>) -> BoxFuture<'static, Result<bool, ExportError>> {
        Box::pin(std::future::ready(Ok(true)))
    }
    /// Whether its client has lost the export since it connected. It is called under the lock of all sessions.
    fn is_fenced(&self) -> bool {
        false
    }
    /// The connection was served, and has ended.
    fn ended(&self, departure: Departure);
}

type Admitted = BoxFuture<'static, Option<Arc<dyn Connection>>>;

/// A connection that compares two read-only exports is a client of both.
pub(crate) struct Comparison([Arc<dyn Connection>; 2]);

impl Comparison {
    pub(crate) async fn admit(connection: Admitted, base: Option<Admitted>) -> Option<Arc<dyn Connection>> {
        let Some(base) = base else { return connection.await };
        let (connection, base) = futures::future::join(connection, base).await;
        Some(Arc::new(Self([connection?, base?])))
    }
}

impl Connection for Comparison {
    fn writes(&self) {}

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
