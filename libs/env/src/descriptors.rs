//! The limit on open files, and the reserve that keeps clients from exhausting it (docs/reference/limits.md#open-files).
//!
//! The kernel always assigns the lowest free descriptor number. A purpose that may only keep descriptors below some number
//! therefore leaves all higher ones to the others, without any accounting.

use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::fs::File;
use std::io;
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The daemon raises its limit no further. This is the kernel's default maximum (`fs.nr_open`).
const WANTED: u64 = 1 << 20;
/// A smaller limit cannot hold the gateway's 4,096 connections and is reported at startup.
const RECOMMENDED: usize = 16_384;
/// Refusals are logged at most this often for each service.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Kept open so that a listener can still accept and close a connection when no descriptor is free.
static SPARE: Mutex<Option<File>> = Mutex::new(None);

/// The number of files that this process may open. It is read at each call, so `prlimit` affects a running daemon.
pub fn limit() -> usize {
    getrlimit(Resource::Nofile).current.and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX)
}

/// Raises the soft limit to the hard limit and opens the spare descriptor. A daemon calls this before it opens its disks.
pub fn raise_limit() {
    if let Err(error) = raise_soft_limit() {
        tracing::warn!(%error, "cannot raise the limit on open files");
    }
    if limit() < RECOMMENDED {
        tracing::warn!(
            limit = limit(),
            recommended = RECOMMENDED,
            "the limit on open files restricts the number of clients; raise LimitNOFILE or `ulimit -Hn`"
        );
    }
    *SPARE.lock() = open_spare();
}

pub(crate) fn raise_soft_limit() -> rustix::io::Result<()> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let current = current.map(|current| maximum.unwrap_or(WANTED).min(WANTED).max(current));
    setrlimit(Resource::Nofile, Rlimit { current, maximum })
}

fn open_spare() -> Option<File> {
    File::open("/dev/null").ok()
}

/// Runs `work` with one free descriptor, which `work` must close again. Returns `None` if there is no spare.
pub(crate) fn with_spare<T>(work: impl FnOnce() -> T) -> Option<T> {
    let mut spare = SPARE.lock();
    let result = spare.take().map(drop).map(|()| work());
    *spare = open_spare();
    result
}

/// Whether the error says that the process or the system has no free descriptor.
pub(crate) fn is_exhausted(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
}

/// What a descriptor is used for. Disks, outgoing connections, administration and metrics may use any descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A new NBD or vhost-user connection, or a vhost-user socket: up to 5/8 of the limit.
    NewClient,
    /// Further files of a client that is already connected: up to 6/8.
    ConnectedClient,
    /// A connection from another host: up to 7/8.
    Peer,
}

impl Purpose {
    /// Whether this purpose may keep the descriptor.
    pub fn may_keep(self, descriptor: RawFd) -> bool {
        usize::try_from(descriptor).is_ok_and(|number| number < self.limit())
    }

    /// It may keep the descriptors below this number.
    pub fn limit(self) -> usize {
        let eighths = match self {
            Self::NewClient => 5,
            Self::ConnectedClient => 6,
            Self::Peer => 7,
        };
        limit() / 8 * eighths
    }

    /// Like [`Purpose::may_keep`], with an error for the log.
    pub(crate) fn check(self, descriptor: RawFd) -> io::Result<()> {
        if self.may_keep(descriptor) { Ok(()) } else { Err(io::Error::other(NEAR_LIMIT)) }
    }
}

/// The reason for a refusal that protects the reserve.
pub const NEAR_LIMIT: &str =
    "the daemon is near its limit on open files; raise LimitNOFILE or `ulimit -Hn` and restart it";

/// Counts and logs the connections that one service of this process refused or closed because of a limit.
#[derive(Debug)]
pub struct Refusals {
    service: &'static str,
    count: AtomicU64,
    logged: Mutex<Option<Instant>>,
}

/// NBD and vhost-user.
pub static CLIENTS: Refusals = Refusals::new("clients");
/// Other hosts, and hosts that join.
pub static PEERS: Refusals = Refusals::new("peers");
/// The admin API.
pub static ADMIN: Refusals = Refusals::new("admin");
/// The metrics endpoint.
pub static METRICS: Refusals = Refusals::new("metrics");
/// Any listener, while no descriptor is free.
pub(crate) static ANY: Refusals = Refusals::new("any");

/// The number of refusals of each service since the process started.
pub fn refusals() -> [(&'static str, u64); 5] {
    [&CLIENTS, &PEERS, &ADMIN, &METRICS, &ANY].map(|one| (one.service, one.count.load(Ordering::Relaxed)))
}

impl Refusals {
    const fn new(service: &'static str) -> Self {
        Self { service, count: AtomicU64::new(0), logged: Mutex::new(None) }
    }

    /// Records one refusal. The log is rate-limited, because refused clients usually retry.
    pub fn record(&self, reason: &str) {
        let total = self.count.fetch_add(1, Ordering::Relaxed) + 1;
        let mut logged = self.logged.lock();
        if logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *logged = Some(Instant::now());
            tracing::warn!(service = self.service, reason, total, files_max = limit(), "connection refused");
        }
    }
}
