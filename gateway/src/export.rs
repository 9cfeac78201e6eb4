//! What a gateway serves: the consumer's view of a volume.
//!
//! The gateway owns these traits; the composition root implements them over `lsm-block`. Operations take `self: &Self`,
//! start at the call (not at the first poll) in the order of the calls, and may complete in any order.

use std::sync::Arc;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Buf, Env};

/// Errors a client can be told. Each maps to one NBD errno (docs/errors.md).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExportError {
    /// EINVAL: the request breaks a rule (unaligned beyond what is allowed, outside the volume, unknown flag).
    #[error("invalid request")]
    Invalid,
    /// ENOSPC: no space left in the pool, or a write beyond the end of the volume.
    #[error("no space left")]
    NoSpace,
    /// EPERM: a write to a read-only export.
    #[error("read-only export")]
    ReadOnly,
    /// EIO: no good copy of the data is left, or something else has failed for good.
    #[error("input/output error")]
    Io,
    /// EPERM: another client changes the volume.
    #[error("another client is writing to the volume")]
    Taken,
    /// Another owner has the volume, or it is closing. The client is not answered: its connection ends, so that one
    /// that connects again sends the request again, to whoever serves the volume then. (Error numbers are handed to
    /// guests.)
    #[error("the volume has moved")]
    Moved,
    /// Hosts or disks were offline for too long. The gateway repeats the request while its client is connected, so a change that
    /// has failed in this way must not take effect after its repetition. Only a client that has asked for a time limit gets EIO.
    #[error("the data is offline")]
    Unavailable,
}

/// The result of an operation on an export.
pub type Outcome<T> = BoxFuture<'static, Result<T, ExportError>>;

/// The outcome of an operation that is complete already.
pub fn ready<T: Send + 'static>(result: Result<T, ExportError>) -> Outcome<T> {
    Box::pin(std::future::ready(result))
}

/// The answer to a client that opens an export.
pub type Opened = Result<Arc<dyn Export>, OpenError>;

/// Size, limits and capabilities of an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportInfo {
    /// Export name (the volume's name).
    pub name: String,
    /// Human description; may be empty.
    pub description: String,
    /// Bytes.
    pub size: u64,
    /// Smallest request granularity in bytes; clients that do not ask expect 1.
    pub block_min: u32,
    /// Best request granularity in bytes (4096).
    pub block_preferred: u32,
    /// Largest payload of a read or write in bytes (32 MiB).
    pub payload_max: u32,
    /// Writes are refused.
    pub read_only: bool,
    /// A flush on one connection covers completed writes of all (P12).
    pub multi_conn: bool,
    /// Names of other states of the same disk that it can be compared with.
    pub others: Arc<[String]>,
}

/// A piece of a read's answer; pieces follow each other without gaps from the request's offset.
#[derive(Clone, Debug)]
pub enum ReadPiece {
    /// Bytes.
    Data(Buf),
    /// So many zero bytes that are not stored.
    Hole(u64),
}

impl ReadPiece {
    pub(crate) fn is_hole(&self) -> bool {
        matches!(self, Self::Hole(_))
    }

    /// Its length.
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Self::Data(data) => data.len() as u64,
            Self::Hole(bytes) => *bytes,
        }
    }
}

/// A run of the allocation map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StatusExtent {
    /// Bytes of the run.
    pub length: u64,
    /// Nothing is stored (and it reads as zeroes).
    pub hole: bool,
    /// Reads as zeroes.
    pub zero: bool,
}

/// A run of bytes that differ from another state of the disk, or do not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangedExtent {
    /// Bytes of the run.
    pub length: u64,
    /// Whether they may differ.
    pub changed: bool,
}

/// The export with which another one is compared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Base {
    /// The name under which a client would open it.
    pub name: String,
    /// Its [`Export::key`].
    pub key: String,
}

/// One connection's session on an export.
///
/// Offsets and lengths are bytes, already checked by the gateway to lie inside the size (as of [`Export::info`]) and to
/// be multiples of `block_min`. `fua`: the change is on stable media on every journal member when the future completes.
/// A read-only export need not implement `write`, `trim` and `zero`.
pub trait Export: Send + Sync + 'static {
    /// Identity of what is served, in this process: it stays the same under every name the export gets, and no other
    /// export ever has it. Clients are counted, cut and kept apart by it (P12); names are for finding and for people.
    fn key(&self) -> String;
    /// Starts tasks on the worker that should serve its connections; `None` if any worker will do.
    fn worker(&self) -> Option<Env> {
        None
    }
    /// Clients may change it side by side: they agree among themselves who writes where.
    fn is_shared(&self) -> bool {
        false
    }
    /// The client sends nothing more, and may be gone: what has not begun need not be.
    fn client_left(&self) {}
    /// Whether a read can wait for a cold tier, without a time limit. Slow reads then return their share of the gateway's budget.
    fn reads_may_stall(&self) -> bool {
        false
    }
    /// Whether writes wait for space now. Slow ones then return their share too, and [`Self::turn`] must limit further ones.
    fn writes_may_stall(&self) -> bool {
        false
    }
    /// When a request may be taken that reads or writes `bytes`; `None`: now. It is asked once for each. Until then what comes
    /// behind it on the same connection waits as well.
    fn throttle(&self, _bytes: u64) -> Option<BoxFuture<'static, ()>> {
        None
    }
    /// Precedes the first change of a connection. When it completes, this process serves the export.
    fn prepare_change(&self) -> Outcome<()> {
        ready(Ok(()))
    }
    /// Current description; cheap. The size grows on resize (clients learn it at their next connection).
    fn info(&self) -> ExportInfo;
    /// Reads `length` bytes. The future is dropped if the connection ends first.
    fn read(&self, offset: u64, length: u32) -> Outcome<Vec<ReadPiece>>;
    /// Writes `data`. Zero copy when its memory is aligned to 4096.
    fn write(&self, _offset: u64, _data: Buf, _fua: bool) -> Outcome<()> {
        ready(Err(ExportError::ReadOnly))
    }
    /// Completes when everything acknowledged before the call, over any connection, is on stable media.
    fn flush(&self) -> Outcome<()>;
    /// Discards; may round inward to whole blocks. Cheap for any length.
    fn trim(&self, _offset: u64, _length: u64, _fua: bool) -> Outcome<()> {
        ready(Err(ExportError::ReadOnly))
    }
    /// Makes the range read as zeroes exactly. Cheap for any length. A log allocates when it writes, so no space is kept for it.
    fn zero(&self, _offset: u64, _length: u64, _fua: bool) -> Outcome<()> {
        ready(Err(ExportError::ReadOnly))
    }
    /// Allocation map from `offset` for at most `length` bytes, at most `extents_max` runs (>= 1), in order, without
    /// gaps; may stop early.
    fn status(&self, offset: u64, length: u64, extents_max: usize) -> Outcome<Vec<StatusExtent>>;
    /// The state that is number `other` of [`ExportInfo::others`].
    fn base(&self, _other: usize) -> Option<Base> {
        None
    }
    /// What differs from the state that is number `other` of [`ExportInfo::others`]; otherwise as [`Export::status`].
    fn changes(&self, _other: usize, _offset: u64, _length: u64, _extents_max: usize) -> Outcome<Vec<ChangedExtent>> {
        ready(Err(ExportError::Invalid))
    }
}

/// How a client came in; decides multi-conn (P12).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// A unix socket: a dead client is noticed at once, multi-conn is on.
    Unix,
    /// A unix socket, from a process that cannot be seen from here: one of them is in a container. Nothing tells its
    /// connections from those of others, so each is a client of its own.
    Container,
    /// TCP: a dead client may go unnoticed for long.
    Tcp {
        /// Who runs the gateway has opted in ([`crate::Limits::tcp_multi_conn`]).
        multi_conn: bool,
    },
}

impl Transport {
    /// Whether clients that come this way may share an export.
    pub fn multi_conn(self) -> bool {
        match self {
            Self::Unix => true,
            Self::Container => false,
            Self::Tcp { multi_conn } => multi_conn,
        }
    }
}

/// The exports a gateway offers.
pub trait Exports: Send + Sync + 'static {
    /// Names and descriptions, in order.
    fn list(&self) -> BoxFuture<'static, Vec<(String, String)>>;
    /// Looks an export up without serving it (NBD_OPT_INFO); `None` if there is none of that name.
    fn info(&self, name: &str, transport: Transport) -> BoxFuture<'static, Option<ExportInfo>>;
    /// Opens an export for serving: attaches the volume if it is not attached yet. Several opens share one volume.
    fn open(&self, name: &str, transport: Transport) -> BoxFuture<'static, Opened>;
    /// As [`Exports::open`], for a client that may not write. The gateway refuses its changes.
    fn open_read_only(&self, name: &str, transport: Transport) -> BoxFuture<'static, Opened> {
        self.open(name, transport)
    }
}

/// Why an export was not opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// No export of that name.
    #[error("no such export")]
    NotFound,
    /// It exists but cannot be served now, and why, for people.
    #[error("the export cannot be served now: {0}")]
    Unavailable(String),
    /// It may exist, and is expected to be served later. The client waits, and the gateway asks again.
    #[error("the export cannot be served yet: {0}")]
    NotYet(String),
}
