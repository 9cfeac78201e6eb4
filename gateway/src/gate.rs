//! Access control: what a connection may see and open (docs/design/security.md#grants). The composition root provides the rules.

use crate::export::OpenError;
use rustls::ServerConfig;
use std::net::IpAddr;
use std::sync::Arc;
use xsan_env::Stream;
use xsan_env::runtime::BoxFuture;

/// A client that appends this to the name of an export gives up its permission to write.
pub const READ_ONLY_SUFFIX: &str = "#read-only";

/// A client that appends this to the name of an export, after [`READ_ONLY_SUFFIX`], is disconnected when the size changes.
/// NBD has no other way to tell it a new size.
pub const RECONNECTS_SUFFIX: &str = "#reconnects";

/// A mapped device appends this instead of [`RECONNECTS_SUFFIX`], which it implies.
pub const DEVICE_SUFFIX: &str = "#device";

/// The export that a client names, and the most that it asks to do with it.
pub fn requested(name: &str) -> (&str, Permission) {
    let name = name.strip_suffix(RECONNECTS_SUFFIX).or(name.strip_suffix(DEVICE_SUFFIX)).unwrap_or(name);
    name.strip_suffix(READ_ONLY_SUFFIX).map_or((name, Permission::ReadWrite), |name| (name, Permission::ReadOnly))
}

/// Where a connection comes from, according to the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// TCP. An IPv4 address is never mapped to IPv6.
    Tcp {
        /// The client's address.
        remote: IpAddr,
        /// The address that it connected to.
        local: IpAddr,
    },
    /// A unix socket.
    Unix {
        /// The user of the client's process.
        uid: u32,
        /// Its ID; 0 if this PID namespace cannot see it.
        pid: i32,
    },
    /// Not a socket, or one that is already closed.
    Unknown,
}

impl Origin {
    pub(crate) fn of(stream: &Stream) -> Self {
        match stream {
            Stream::Tcp(stream) => match (stream.peer_addr(), stream.local_addr()) {
                (Ok(remote), Ok(local)) => {
                    Self::Tcp { remote: remote.ip().to_canonical(), local: local.ip().to_canonical() }
                }
                _ => Self::Unknown,
            },
            Stream::Unix(stream) => stream
                .peer_cred()
                .map_or(Self::Unknown, |peer| Self::Unix { uid: peer.uid(), pid: peer.pid().unwrap_or_default() }),
            Stream::Memory(_) => Self::Unknown,
        }
    }
}

/// What a connection may do with an export, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Permission {
    /// Read it.
    ReadOnly,
    /// Read and write it.
    ReadWrite,
}

/// Decides about the connections of listeners.
pub trait Gate: Send + Sync + 'static {
    /// The rules for a new connection; `None` if it may do everything.
    fn admit(&self, origin: Origin) -> Option<Arc<dyn Pass>>;
}

/// The rules for one connection.
pub trait Pass: Send + Sync + 'static {
    /// Brings the rules up to date, as far as possible. Called before each decision of the handshake.
    fn refresh(&self) -> BoxFuture<'_, ()>;
    /// The configuration for a TLS handshake on a listener without its own; `None` if TLS is not offered.
    fn tls(&self) -> BoxFuture<'_, Option<Arc<ServerConfig>>>;
    /// The client has proved that it has the key of this certificate (DER), in a handshake with [`Pass::tls`].
    fn identify(&self, certificate: &[u8]);
    /// The name of the client that has identified itself.
    fn client(&self) -> Option<&str> {
        None
    }
    /// A handshake with [`Pass::tls`] has failed.
    fn tls_failed(&self, reason: &str);
    /// The permission for the export with this name.
    fn permission(&self, name: &str) -> Option<Permission>;
    /// Checks that the export with this name may be opened now.
    fn check_open<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), OpenError>>;
    /// The permission for the open export with this [key](crate::Export::key).
    fn permission_by_key(&self, key: &str) -> Option<Permission>;
}
