//! Requests that change pools, volumes, nodes, devices, join tokens and jobs, and their responses.

use raft_meta::{OnFull, UnprotectedWrites};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use xsan_placement::FailureDomain;
use xsan_types::Scheme;

/// Pauses or resumes a background job.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct PauseJob {
    /// `false` resumes it.
    pub paused: bool,
}

/// The response to starting a scrub.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ScrubStarted {
    /// The names of the nodes that did not start one.
    pub silent: Vec<String>,
    /// Its job; absent without quorum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<crate::JobInfo>,
}

/// Creates a pool.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct CreatePool {
    /// Its name; `None`: one is derived from the scheme.
    #[schemars(regex(pattern = crate::NAME_PATTERN))]
    pub name: Option<String>,
    /// Redundancy: `replica(N)`, or `K+M` or `rs(K,M)` for erasure coding.
    #[schemars(with = "String", regex(pattern = r"^(replica\([0-9]+\)|rs\([0-9]+,[0-9]+\)|[0-9]+[+:][0-9]+)$"))]
    pub scheme: Scheme,
    /// The shards of a segment are placed in different ones. `None`: the host, or the node if all are on one host.
    /// Zones share the replicas equally if these are a multiple of them.
    #[schemars(with = "Option<crate::schema::FailureDomain>")]
    pub failure_domain: Option<FailureDomain>,
    /// What happens to writes while the pool is full.
    #[serde(default)]
    #[schemars(with = "crate::schema::OnFull")]
    pub on_full: OnFull,
    /// What happens to writes during an outage if there is no space for their redundancy; `None`: they are allowed.
    #[schemars(with = "Option<crate::schema::UnprotectedWrites>")]
    pub unprotected_writes: Option<UnprotectedWrites>,
    /// How long a node or disk may be offline before its data is rebuilt. 0: no automatic rebuild; `None`: 600.
    pub rebuild_after_seconds: Option<u32>,
    /// Encrypt all its volumes.
    #[serde(default)]
    pub encrypt: bool,
    /// Reserve the space that a rebuild needs.
    #[serde(default)]
    pub rebuild_reserve: bool,
    /// The device class of its data. By default it uses all devices.
    pub class: Option<String>,
    /// Another device class, for its journals and its index.
    pub journal_class: Option<String>,
}

impl CreatePool {
    /// A request with the default settings.
    pub fn new(name: Option<String>, scheme: Scheme, failure_domain: Option<FailureDomain>) -> Self {
        let on_full = OnFull::default();
        let (unprotected_writes, rebuild_after_seconds) = (None, None);
        Self {
            name,
            scheme,
            failure_domain,
            on_full,
            unprotected_writes,
            rebuild_after_seconds,
            encrypt: false,
            rebuild_reserve: false,
            class: None,
            journal_class: None,
        }
    }
}

/// Changes a pool. `None` keeps a setting.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ChangePool {
    /// What happens to writes while the pool is full.
    #[schemars(with = "Option<crate::schema::OnFull>")]
    pub on_full: Option<OnFull>,
    /// What happens to writes during an outage if there is no space for their redundancy.
    #[schemars(with = "Option<crate::schema::UnprotectedWrites>")]
    pub unprotected_writes: Option<UnprotectedWrites>,
    /// Whether all its volumes must be encrypted. Encrypted volumes stay encrypted.
    pub encrypt: Option<bool>,
    /// See [`CreatePool::rebuild_after_seconds`].
    pub rebuild_after_seconds: Option<u32>,
    /// Whether to reserve the space that a rebuild needs.
    pub rebuild_reserve: Option<bool>,
}

/// Begins or ends a node's maintenance mode.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Maintenance {
    /// How long the node may be offline; 0 ends maintenance mode.
    pub seconds: u32,
    /// Begin although guests are expected to fill a pool meanwhile, and then to wait for the node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_waiting: bool,
}

/// Creates a volume.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct CreateVolume {
    /// Its name.
    #[schemars(regex(pattern = crate::NAME_PATTERN))]
    pub name: String,
    /// Bytes; rounded up to 4096.
    #[schemars(range(min = 1, max = 1_u64 << 60))]
    pub size: u64,
    /// Its pool; `None`: the one called `default`, else the oldest with redundancy, else the oldest.
    pub pool: Option<String>,
    /// `replicated` or `persisted`; `None`: the pool's.
    #[schemars(regex(pattern = "^(replicated|persisted)$"))]
    pub ack: Option<String>,
    /// Its service address.
    pub address: Option<SetAddress>,
    /// Multiple clients may write to it at the same time.
    #[serde(default)]
    pub shared: bool,
    /// The limit on its live data; `None`: no limit.
    pub quota_bytes: Option<u64>,
    /// The space to reserve, as a percentage of its size, up to 400; `None`: as its policy says.
    pub space_reservation_percent: Option<u64>,
    /// Its policy; `None`: that of its pool.
    pub policy: Option<String>,
    /// Marks it as incomplete from the start.
    pub incomplete: Option<crate::MarkIncomplete>,
    /// Encrypt it. A pool or a policy can require that regardless.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypt: bool,
    /// The volume that it will be a copy of.
    // Release 0.3.0 refuses the field, even if it is null.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_of: Option<crate::Original>,
    /// Its labels and its description.
    #[serde(flatten)]
    pub labels: crate::Labels,
}

/// Limits the live data of a volume.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SetQuota {
    /// Bytes, rounded up to 4096; `None` removes the quota.
    pub quota_bytes: Option<u64>,
}

/// Sets whether a volume is shared.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ShareVolume {
    /// Whether multiple clients may write to it at the same time.
    pub shared: bool,
}

/// Sets or removes the service address of a volume.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct SetAddress {
    /// `ADDRESS/PREFIX`; `None` removes the address.
    pub address: Option<String>,
    /// The network interface, which has this name on every host; empty: the one in the address's subnet.
    /// `None` keeps the volume's setting.
    pub interface: Option<String>,
    /// Grants that are added in the same step. An address serves only those that have a grant.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub grants: Vec<crate::Grant>,
}

/// Resizes or renames a volume.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ChangeVolume {
    /// A new size in bytes.
    pub size: Option<u64>,
    /// Allows a smaller size. Data beyond it is discarded.
    #[serde(default)]
    pub shrink: bool,
    /// A new name.
    #[schemars(regex(pattern = crate::NAME_PATTERN))]
    pub name: Option<String>,
}

/// Creates a join token.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct CreateToken {
    /// How long it is valid.
    pub seconds: u64,
    /// How many hosts can join with it.
    pub uses: u32,
}

/// A join token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TokenInfo {
    /// Its public identifier. It is a string because many JSON parsers round 64-bit numbers.
    pub number: String,
    /// How many more hosts can join with it.
    pub uses_left: u32,
    /// How long it remains valid; 0: it has expired.
    pub seconds_left: u64,
}

/// The response to [`CreateToken`].
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct JoinToken {
    /// The token, which is a secret.
    pub token: String,
}

/// Renames a node.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RenameNode {
    /// The new name.
    #[schemars(regex(pattern = crate::NAME_PATTERN))]
    pub name: String,
}

/// Moves all data off a node.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DrainNode {
    /// Cancels the drain instead.
    #[serde(default)]
    pub cancel: bool,
}

/// Adds a disk.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct AddDevice {
    /// The node that has the disk. By default it is the one that receives the request.
    pub node: Option<String>,
    /// Its path on that host.
    pub path: std::path::PathBuf,
    /// A device whose data it takes over.
    pub replaces: Option<String>,
    /// The class of a blank disk. By default it is that of the replaced device, or else it is detected.
    pub class: Option<String>,
    /// An older copy of a missing device is accepted as that device.
    #[serde(default)]
    pub accept_data_loss: bool,
}

/// The response to [`AddDevice`].
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct AddedDevice {
    /// The ID of the device.
    pub device: String,
}

/// Removes a device.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RemoveDevice {
    /// Gives the device up, so that its data is rebuilt from other devices. This cannot be undone. A device that works
    /// needs `accept_data_loss` too.
    pub lost: bool,
    /// Gives up a device that is missing, has failed or is on a node that is down, even if that loses data or redundancy.
    pub accept_data_loss: bool,
}

/// The response to [`RemoveDevice`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum RemovedDevice {
    /// It is being evacuated. Repeat the request afterwards.
    Leaving,
    /// It is no longer part of the cluster.
    Removed,
}

/// Stops a node of a test cluster.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct StopNode {
    /// Simulates a crash of its process.
    #[serde(default)]
    pub crash: bool,
}

/// An empty request or response.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Done {}

/// Moves a volume to another pool.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SetPool {
    /// The name of that pool.
    pub pool: String,
    /// Move it although that pool tolerates fewer failures.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_less_redundancy: bool,
}

/// Changes when a volume's writes are acknowledged.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SetAck {
    /// `replicated` or `persisted`.
    #[schemars(extend("enum" = ["replicated", "persisted"]))]
    pub ack: String,
}
