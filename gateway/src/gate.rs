//! Access control: what a connection may see and open (docs/design/security.md#grants). The composition root provides the rules.

use crate::export::{Base, ChangedExtent, Export, ExportError, ExportInfo, OpenError, ReadPiece, StatusExtent};
use rustls::ServerConfig;
use std::net::IpAddr;
use std::sync::Arc;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Buf, Env, Stream};

/// A client that appends this to the name of an export gives up its permission to write.
pub const READ_ONLY_SUFFIX: &str = "#read-only";

/// A client that appends this to the name of an export, after [`READ_ONLY_SUFFIX`], is disconnected when the size changes.
/// NBD has no other way to tell it a new size.
pub const RECONNECTS_SUFFIX: &str = "#reconnects";

/// A mapped device appends this instead of [`RECONNECTS_SUFFIX`], which it implies.
pub const DEVICE_SUFFIX: &str = "#device";

/// The export that a client names, and the most that it asks to do with it.
pub(crate) fn requested(name: &str) -> (&str, Permission) {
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
            Stream::Unix(stream) => stream.peer_cred().map_or(Self::Unknown, |peer| Self::Unix { uid: peer.uid() }),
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
    /// The permission for the open export with this [key](Export::key).
    fn permission_by_key(&self, key: &str) -> Option<Permission>;
}

impl Permission {
    pub(crate) fn limit_info(self, info: ExportInfo) -> ExportInfo {
        ExportInfo { read_only: info.read_only || self == Self::ReadOnly, ..info }
    }

    pub(crate) fn limit(self, export: Arc<dyn Export>) -> Arc<dyn Export> {
        match self {
            Self::ReadOnly => Arc::new(ReadOnly(export)),
            Self::ReadWrite => export,
        }
    }
}

struct ReadOnly(Arc<dyn Export>);

type Outcome<T> = BoxFuture<'static, Result<T, ExportError>>;

fn refuse() -> Outcome<()> {
    Box::pin(std::future::ready(Err(ExportError::ReadOnly)))
}

impl Export for ReadOnly {
    fn key(&self) -> String {
        self.0.key()
    }
    fn worker(&self) -> Option<Env> {
        self.0.worker()
    }
    fn client_left(&self) {
        self.0.client_left();
    }
    fn reads_may_stall(&self) -> bool {
        self.0.reads_may_stall()
    }

    fn writes_may_stall(&self) -> bool {
        self.0.writes_may_stall()
    }
    fn turn(&self, bytes: u64) -> Option<BoxFuture<'static, ()>> {
        self.0.turn(bytes)
    }
    fn info(&self) -> ExportInfo {
        Permission::ReadOnly.limit_info(self.0.info())
    }
    fn read(&self, offset: u64, length: u32) -> Outcome<Vec<ReadPiece>> {
        self.0.read(offset, length)
    }
    fn write(&self, _: u64, _: Buf, _: bool) -> Outcome<()> {
        refuse()
    }
    fn flush(&self) -> Outcome<()> {
        self.0.flush()
    }
    fn trim(&self, _: u64, _: u64, _: bool) -> Outcome<()> {
        refuse()
    }
    fn zero(&self, _: u64, _: u64, _: bool, _: bool) -> Outcome<()> {
        refuse()
    }
    fn status(&self, offset: u64, length: u64, extents_max: usize) -> Outcome<Vec<StatusExtent>> {
        self.0.status(offset, length, extents_max)
    }
    fn base(&self, other: usize) -> Option<Base> {
        self.0.base(other)
    }
    fn changes(&self, other: usize, offset: u64, length: u64, extents_max: usize) -> Outcome<Vec<ChangedExtent>> {
        self.0.changes(other, offset, length, extents_max)
    }
}
