//! What this process remembers for the restarts of guests.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Moment, Mutex};
use xsan_types::{NodeId, VolumeId};

/// Says why a guest with these volumes must not be restarted at this site.
pub(crate) type Veto = Box<dyn Fn(Vec<VolumeId>) -> BoxFuture<'static, Option<String>> + Send + Sync>;

pub(crate) struct Restarts {
    pub lease: Mutex<Lease>,
    /// When each node last asked for its lease. Any of them may have asked an earlier process.
    pub renewals: Mutex<(Moment, BTreeMap<NodeId, Moment>)>,
    pub offer: Mutex<Offer>,
    pub veto: OnceLock<Veto>,
}

impl Restarts {
    pub fn new(now: Moment) -> Self {
        Self {
            lease: Mutex::default(),
            renewals: Mutex::new((now, BTreeMap::new())),
            offer: Mutex::default(),
            veto: OnceLock::new(),
        }
    }
}

/// The lease of this daemon.
#[derive(Default)]
pub(crate) struct Lease {
    pub is_kept: bool,
    /// `None` until the first renewal has succeeded or failed.
    pub expiry: Option<Moment>,
    /// No guest is held that should run.
    pub has_released: bool,
    pub deputy_asked: Option<Moment>,
}

/// What this host offers to guests.
#[derive(Default)]
pub(crate) struct Offer {
    pub memory_bytes: u64,
    pub lacks: BTreeMap<u64, Option<String>>,
    pub expiry: Moment,
}
