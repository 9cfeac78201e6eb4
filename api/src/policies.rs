//! Storage policies (RFC 0019) and IOPS reservations (RFC 0022).

use raft_meta::MetaState;
use serde::{Deserialize, Serialize};

/// What a policy says. In a request: `None` changes nothing, 0, `false` or `none` takes a term away.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyTerms {
    /// Reads and writes a second that are reserved for each volume.
    pub min_iops: Option<u64>,
    /// Most reads and writes a second.
    pub max_iops: Option<u64>,
    /// Most bytes a second that are read and written.
    pub max_bandwidth: Option<u64>,
    /// So many seconds' worth of the limits a volume may save up.
    pub burst_seconds: Option<u64>,
    /// The pool of the volumes that have the policy themselves.
    pub pool: Option<String>,
    /// When writes are acknowledged: `replicated` or `persisted`.
    pub ack: Option<String>,
    /// Whether what is written from now on is compressed.
    pub compress: Option<bool>,
}

/// Makes a policy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CreatePolicy {
    /// Its name.
    pub name: String,
    /// What it says.
    #[serde(flatten)]
    pub terms: PolicyTerms,
}

/// Gives a pool or a volume a policy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SetPolicy {
    /// Its name; `None`: no policy any more, a volume has that of its pool then.
    pub policy: Option<String>,
}

/// A policy, and who has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyInfo {
    /// Its name.
    pub name: String,
    /// What it says.
    #[serde(flatten)]
    pub terms: PolicyTerms,
    /// Pools whose volumes have it if they have none of their own.
    pub pools: Vec<String>,
    /// Volumes that are held to it.
    pub volumes: Vec<String>,
}

/// Reads and writes a second, for all volumes together (RFC 0022).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservable {
    /// So many may be reserved.
    pub iops: u64,
    /// So many are.
    pub reserved_iops: u64,
}

/// Says how many reads and writes a second may be reserved.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SetReservable {
    /// For all volumes together.
    pub iops: u64,
}

impl Reservable {
    /// The present figures of a cluster.
    #[must_use]
    pub fn of(view: &MetaState) -> Self {
        Self { iops: view.reservable_iops, reserved_iops: view.reserved_iops() }
    }
}

/// What takes a term away that is no number.
pub const NO_TERM: &str = "none";
