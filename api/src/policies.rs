//! Storage policies and IOPS reservations (docs/design/scheduling.md).

use raft_meta::MetaState;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The settings of a policy. In a request, `None` keeps a setting, and 0, `false` or `none` removes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PolicyTerms {
    /// The IOPS reserved for each volume.
    pub min_iops: Option<u64>,
    /// The IOPS limit of each volume.
    pub max_iops: Option<u64>,
    /// The throughput limit of each volume, in bytes per second.
    pub max_bandwidth: Option<u64>,
    /// How many seconds of unused allowance a volume can accumulate.
    pub burst_seconds: Option<u64>,
    /// The pool of the volumes to which the policy is assigned directly.
    pub pool: Option<String>,
    /// When writes are acknowledged: `replicated` or `persisted`.
    pub ack: Option<String>,
    /// Whether new data is compressed.
    pub compress: Option<bool>,
    /// Whether its volumes must be encrypted. Encrypted volumes stay encrypted.
    pub encrypt: Option<bool>,
    /// The space reserved for each volume, as a percentage of its size, up to 400.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub space_reservation_percent: Option<u64>,
}

/// Creates a policy.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct CreatePolicy {
    /// Its name.
    pub name: String,
    /// Its settings.
    #[serde(flatten)]
    pub terms: PolicyTerms,
}

/// Changes a policy.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ChangePolicy {
    /// The settings that change.
    #[serde(flatten)]
    pub terms: PolicyTerms,
    /// Move its volumes although the new pool tolerates fewer failures.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_less_redundancy: bool,
}

/// Assigns a policy to a pool or a volume.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SetPolicy {
    /// Its name. `None` removes the policy; a volume then uses its pool's.
    pub policy: Option<String>,
    /// Move the volume although the policy's pool tolerates fewer failures.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_less_redundancy: bool,
}

/// A policy and its users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PolicyInfo {
    /// Its name.
    pub name: String,
    /// Its settings.
    #[serde(flatten)]
    pub terms: PolicyTerms,
    /// The pools that have it as their default policy.
    pub pools: Vec<String>,
    /// The volumes that it applies to.
    pub volumes: Vec<String>,
}

/// The queue depth at which the reservable IOPS are measured.
pub const MEASURED_DEPTH: u32 = 32;

/// The IOPS totals of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Reservable {
    /// The IOPS that policies can reserve.
    pub iops: u64,
    /// The IOPS that they have reserved.
    pub reserved_iops: u64,
}

/// Sets the IOPS that policies can reserve.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SetReservable {
    /// The total for all volumes.
    pub iops: u64,
}

impl Reservable {
    /// The present figures of a cluster.
    pub fn of(view: &MetaState) -> Self {
        Self { iops: view.reservable_iops, reserved_iops: view.reserved_iops() }
    }
}

/// The value that removes a policy setting that is not a number.
pub const NO_TERM: &str = "none";
