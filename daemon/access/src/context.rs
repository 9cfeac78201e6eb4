//! What the gates of a host share.

use crate::offers::Offers;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::Mutex;
use xsan_cluster::Member;
use xsan_cluster::report::RefusedClients;

/// A connection that was refused. Each connection is reported at most once.
#[derive(Clone, Debug)]
pub struct Refusal {
    /// `client NAME`, `uid NUMBER` or `anonymous`.
    pub who: String,
    /// Its address, if it came over TCP.
    pub address: Option<IpAddr>,
    /// The export that it asked for, escaped; `None` if the TLS handshake failed.
    pub export: Option<String>,
    /// Why it was refused.
    pub reason: String,
}

/// What all connections of a host share.
pub(crate) struct Context {
    pub(crate) member: Member,
    /// The node's directory.
    pub(crate) dir: PathBuf,
    pub(crate) offers: Arc<Offers>,
    /// The refusals that health reports.
    pub(crate) refused: Arc<RefusedClients>,
    pub(crate) on_refusal: Box<dyn Fn(Refusal) + Send + Sync>,
    /// Locked for a short time by each TLS handshake, in order of arrival.
    pub(crate) tls_turn: Mutex<()>,
}
