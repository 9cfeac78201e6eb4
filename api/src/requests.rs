//! Requests that change pools, volumes, nodes, devices, join tokens and jobs, and their responses.

use raft_meta::{OnFull, UnprotectedWrites};
use serde::{Deserialize, Serialize};
use xsan_placement::FailureDomain;
use xsan_types::Scheme;

/// Pauses work, or lets it go on.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct PauseJob {
    /// Whether it rests.
    pub paused: bool,
}

/// Nodes that did not hear that they are to read their shards.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScrubStarted {
    /// Their names.
    pub silent: Vec<String>,
}

/// Makes a pool.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CreatePool {
    /// Its name; `None`: one is derived from the scheme.
    pub name: Option<String>,
    /// Redundancy.
    pub scheme: Scheme,
    /// What fails together: no two shards are put there; `None`: the host, or the node if all are on one host.
    #[serde(default)]
    pub failure_domain: Option<FailureDomain>,
    /// What becomes of writes while it is full.
    #[serde(default)]
    pub on_full: OnFull,
    /// What becomes of writes during an outage that find no space for their redundancy; `None`: they are allowed.
    #[serde(default)]
    pub unprotected_writes: Option<UnprotectedWrites>,
    /// How long nodes and disks may be away before their data is rebuilt on others. 0: until somebody says so; `None`: 600, if all
    /// hosts know it.
    #[serde(default)]
    pub rebuild_after_seconds: Option<u32>,
}

/// Changes a pool. What is `None` stays.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ChangePool {
    /// What becomes of writes while it is full.
    pub on_full: Option<OnFull>,
    /// What becomes of writes during an outage that find no space for their redundancy.
    pub unprotected_writes: Option<UnprotectedWrites>,
    /// As for a new one.
    pub rebuild_after_seconds: Option<u32>,
}

/// Says that a node will be away.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Maintenance {
    /// For so long at most; 0: it is over.
    pub seconds: u32,
}

/// A pool that was made.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CreatedPool {
    /// Its name.
    pub name: String,
}

/// Makes a volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CreateVolume {
    /// Its name.
    pub name: String,
    /// Bytes; rounded up to 4096.
    pub size: u64,
    /// Its pool; `None`: the one called `default`, else the oldest with redundancy, else the oldest.
    pub pool: Option<String>,
    /// `replicated` or `persisted`; `None`: the pool's.
    pub ack: Option<String>,
    /// Its service address.
    #[serde(default)]
    pub address: Option<SetAddress>,
    /// Several clients may write to it at a time.
    #[serde(default)]
    pub shared: bool,
    /// Most bytes of live data; `None`: no limit.
    #[serde(default)]
    pub quota_bytes: Option<u64>,
    /// What it is held to; `None`: what its pool says.
    #[serde(default)]
    pub policy: Option<String>,
}

/// Limits how much live data a volume may have.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SetQuota {
    /// Bytes, rounded up to 4096; `None`: no limit any more.
    pub quota_bytes: Option<u64>,
}

/// Marks a volume as shared, or takes the mark away.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ShareVolume {
    /// Whether several clients may write to it at a time.
    pub shared: bool,
}

/// Gives a volume a service address, or none.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SetAddress {
    /// `ADDRESS/PREFIX`; `None`: none any more.
    pub address: Option<String>,
    /// The interface it is put on, of that name on every host; `None`: the one in its subnet.
    #[serde(default)]
    pub interface: Option<String>,
}

/// Changes a volume.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ChangeVolume {
    /// A new size in bytes.
    pub size: Option<u64>,
    /// Lets a size shrink (data beyond it is discarded).
    #[serde(default)]
    pub shrink: bool,
    /// A new name.
    pub name: Option<String>,
}

/// Makes a token that lets hosts in.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct CreateToken {
    /// How long it is good.
    pub seconds: u64,
    /// How many hosts it lets in.
    pub uses: u32,
}

/// A token that was made, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenInfo {
    /// What it is called where it is not shown; as text, because many JSON readers round numbers of 64 bits.
    pub number: String,
    /// How many hosts it still lets in.
    pub uses_left: u32,
    /// How long it is still good; 0: it lets nobody in any more.
    pub seconds_left: u64,
}

/// A token that lets hosts in; a secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JoinToken {
    /// Its text.
    pub token: String,
}

/// Gives a node another name.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RenameNode {
    /// The new one.
    pub name: String,
}

/// Empties a node.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct DrainNode {
    /// Takes it back in.
    #[serde(default)]
    pub cancel: bool,
}

/// Makes a disk of the host that is asked a device.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AddDevice {
    /// Its path there.
    pub path: std::path::PathBuf,
    /// A device whose data it takes over.
    #[serde(default)]
    pub replaces: Option<String>,
    /// An older copy of a missing device is accepted as that device.
    #[serde(default)]
    pub accept_data_loss: bool,
}

/// A device that was added.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AddedDevice {
    /// Its identity.
    pub device: String,
}

/// How a device is removed.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct RemoveDevice {
    /// It is missing and will not return: what it held is to be rebuilt from others, and nobody waits for it any more. Cannot be
    /// taken back.
    #[serde(default)]
    pub lost: bool,
    /// Give it up even if that loses data.
    #[serde(default)]
    pub accept_data_loss: bool,
}

/// What became of a device that is to be removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RemovedDevice {
    /// Its data moves away first: ask again when it has.
    Leaving,
    /// It is forgotten.
    Removed,
}

/// How a node is stopped.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct StopNode {
    /// As a crash of its process.
    #[serde(default)]
    pub crash: bool,
}

/// An empty answer.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Done {}

/// Gives a volume another pool.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SetPool {
    /// Its name.
    pub pool: String,
}

/// Changes when a volume's writes are acknowledged.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SetAck {
    /// `replicated` or `persisted`.
    pub ack: String,
}
