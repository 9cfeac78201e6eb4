//! Objects as the metadata describes them. Unlike their status, this needs no request to other hosts.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The syntax of names, as a regular expression.
pub const NAME_PATTERN: &str = "^[A-Za-z0-9_][A-Za-z0-9._-]{0,62}$";
/// In a path, this prefix and an ID can replace the name of an object.
pub const ID_PREFIX: &str = "id:";

/// The identity and the settings of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeSummary {
    /// Its ID, which is never reused.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Its size in bytes.
    pub size: u64,
    /// Its pool.
    pub pool: String,
    /// Its policy, or that of its pool.
    pub policy: Option<String>,
    /// Multiple clients may write to it at the same time.
    pub shared: bool,
    /// Its new data is encrypted.
    pub encrypted: bool,
    /// The limit on its live data.
    pub quota_bytes: Option<u64>,
    /// The percentage of its size that it reserves, by its own option or by its policy.
    pub space_reservation_percent: u64,
    /// Its service address.
    pub address: Option<String>,
    /// The number of its snapshots.
    pub snapshots: usize,
    /// It shares data with a snapshot of another volume.
    pub is_clone: bool,
    /// An import or a restore has not finished, so guests cannot open it.
    pub incomplete: bool,
    /// The tenant that it belongs to.
    pub tenant: Option<String>,
    /// Its labels and its description.
    #[serde(flatten)]
    pub labels: crate::Labels,
}

/// The identity and the settings of a pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PoolSummary {
    /// Its ID, which is never reused.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Its redundancy: `replica(N)` or `rs(K,M)`.
    pub scheme: String,
    /// What its shards are spread over: `node`, `host`, `rack` or `zone`.
    pub failure_domain: String,
    /// All its volumes are encrypted.
    pub encrypt: bool,
    /// The policy of volumes that have none of their own.
    pub policy: Option<String>,
}

/// The identity of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeSummary {
    /// Its ID, which is never reused.
    pub id: u32,
    /// Its name.
    pub name: String,
    /// Its machine.
    pub host: String,
    /// Its rack.
    pub rack: Option<String>,
    /// Its zone.
    pub zone: Option<String>,
    /// It is the witness.
    pub witness: bool,
    /// Its last recorded state: `joining`, `up`, `suspect`, `down` or `draining`.
    pub state: String,
}

/// The identity of a device.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeviceSummary {
    /// Its ID.
    pub id: String,
    /// Its node.
    pub node: String,
    /// Its class.
    pub class: Option<String>,
    /// Its size in bytes.
    pub capacity: u64,
    /// It is neither being removed nor being rebuilt.
    pub takes_data: bool,
    /// It is marked as lost.
    pub given_up: bool,
}

/// Where clients on the network can open a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Endpoint {
    /// The node; null for the service address, which follows the volume.
    pub node: Option<String>,
    /// The IP address or host name.
    pub host: String,
    /// The NBD port.
    pub port: u16,
    /// The name of the NBD export.
    pub export: String,
}

/// What one device holds of a volume and its snapshots. Data in a cold tier, and that of a parent, is not included.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DataLocation {
    /// The ID of the device.
    pub device: String,
    /// Its node.
    pub node: String,
    /// The sealed shards that were counted, including redundancy and garbage.
    pub bytes: u64,
    /// False if it may hold more: the device did not respond, or has too many shards to count.
    pub complete: bool,
    /// It holds a copy of the journal, which has the newest writes.
    pub journal: bool,
}

/// A block device of a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HostDisk {
    /// Its name in `/dev`.
    pub path: String,
    /// A name that stays the same after a reboot.
    pub stable_path: String,
    /// Its size in bytes.
    pub size: u64,
    /// Its model.
    pub model: Option<String>,
    /// It is blank, and can become a device.
    pub usable: bool,
    /// Why it is not usable.
    pub reason: Option<String>,
}

/// Whether a request would be accepted now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Feasibility {
    /// The error that it would get; null if no obstacle is known.
    pub refusal: Option<crate::ApiError>,
}
