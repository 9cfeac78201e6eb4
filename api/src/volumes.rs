//! The status of volumes.

use crate::text::counted;
use crate::{ApiError, EngineStatus, GuestLatency, SetSchedule, command};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;
use xsan_types::ErrorKind;

/// The status of one volume, with what commands need for their warnings.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct VolumeDetails {
    /// The volume.
    pub volume: VolumeInfo,
    /// The usable capacity of its pool; `None`: unknown.
    pub pool_usable_bytes: Option<u64>,
    /// How many failure domains its pool may lose.
    pub pool_tolerates: usize,
    /// The oldest pool with redundancy.
    pub redundant_pool: Option<String>,
    /// The number of nodes in the cluster.
    pub nodes: usize,
}

/// The status of a volume.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct VolumeInfo {
    /// Its name.
    pub name: String,
    /// Its ID.
    pub id: u64,
    /// Its labels and its description.
    #[serde(flatten)]
    pub labels: crate::Labels,
    /// Its pool.
    pub pool: String,
    /// The progress of its move to that pool; `None`: it is not moving.
    pub pool_move: Option<PoolMove>,
    /// Its size in bytes.
    pub size: u64,
    /// An upper bound of the data that guests have written and not discarded; `None`: unknown.
    pub live_bytes: Option<u64>,
    /// Its stored data, without redundancy; `None`: unknown.
    pub stored_bytes: Option<u64>,
    /// The space saved by compression; `None`: unknown.
    pub saved_bytes: Option<u64>,
    /// Stored data that only snapshots need; `None`: unknown.
    pub snapshot_bytes: Option<u64>,
    /// Live data in the pool's cold tier; `None`: unknown.
    pub cold_bytes: Option<u64>,
    /// Live data that a clone shares with its parents; `None`: unknown, or it is not a clone.
    pub borrowed_bytes: Option<u64>,
    /// Other pools that hold the shared data, and so determine its redundancy.
    pub borrowed_from: Vec<String>,
    /// The clone is being flattened.
    pub flattens: bool,
    /// The number of its snapshots.
    pub snapshots: usize,
    /// Its snapshot schedule, if any.
    pub schedule: Option<SetSchedule>,
    /// The time zone of that schedule; `None`: UTC.
    pub schedule_time_zone: Option<String>,
    /// How long the next scheduled snapshot is overdue, if it is.
    pub snapshot_late_seconds: Option<u64>,
    /// The limit on its live data; `None`: no limit.
    pub quota_bytes: Option<u64>,
    /// The percentage of its size that it reserves, by its own option or by its policy.
    pub space_reservation_percent: u64,
    /// The same in bytes, without redundancy.
    pub space_reservation_bytes: u64,
    /// The policy that applies to it, if any.
    pub policy: Option<String>,
    /// `replicated` or `persisted`.
    #[schemars(extend("enum" = ["replicated", "persisted"]))]
    pub ack: String,
    /// `idle` (no client yet), `serving`, `waiting` or `closed`.
    #[schemars(extend("enum" = ["idle", "serving", "waiting", "closed"]))]
    pub state: String,
    /// Why it waits, or cannot be served. A volume whose condition is an error always has one.
    pub reason: Option<String>,
    /// Its worst problem; null: it has none.
    pub condition: Option<crate::ObjectCondition>,
    /// `empty` (no data), `whole` (healthy), `unchecked` (being checked), `mending` (shards are missing on online devices; see
    /// `repair_waits`), `lacking` (degraded until hosts return), `waiting` (some requests wait for offline hosts), `damaged` (a scrub
    /// could not repair a shard) or `lost`. For a clone, it includes the data of its parents.
    pub redundancy: String,
    /// Stored bytes that lack shards, and that one more loss would destroy even if all offline hosts returned. It includes overwritten
    /// data that is not reclaimed yet. Absent if it is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub single_copy_bytes: Option<u64>,
    /// It is `lost` because segments are damaged beyond repair, but no block that it uses is known to be unreadable.
    pub loss_unconfirmed: bool,
    /// Why a `mending` or `lacking` volume is not being repaired; `None`: repair is making progress, or the volume is neither.
    pub repair_waits: Option<crate::RepairWait>,
    /// Why it may lack flushed writes although reads succeed; `None`: it is not suspect.
    pub suspect: Option<String>,
    /// A recovery found newer data on the disks. The volume stays closed, and none of its space is freed, until the suspect mark is
    /// cleared.
    pub held: bool,
    /// Its mark, while an import, a restore or a salvage has not finished writing it.
    pub incomplete: Option<crate::IncompleteInfo>,
    /// Another site is its primary, so it refuses clients.
    pub is_replica: bool,
    /// Where some of its data still is, after an instant restore or import.
    pub source: Option<crate::SourceInfo>,
    /// The names of the nodes that `redundancy` refers to: those to be repaired if it is `mending`, those with damaged shards if
    /// `damaged`, the offline ones if `waiting`, and the offline or else the full ones if `lacking`.
    pub lacks: Vec<String>,
    /// It also lacks shards of a removed disk, which has no node.
    pub lacks_removed_disk: bool,
    /// The node that serves it.
    pub node: Option<String>,
    /// The connections of its clients.
    pub clients: usize,
    /// The clients that use it without a known connection, for example since a restart of their daemon.
    pub disconnected_clients: Vec<DisconnectedClient>,
    /// The clients with a certificate that are refused until they are unfenced.
    pub fenced_certificates: Vec<String>,
    /// The IP addresses that are refused until they are unfenced. `unix/NODE` stands for a node's unidentified local clients.
    #[serde(default)]
    pub fenced_addresses: Vec<String>,
    /// The further pools that may hold its index.
    pub index_pools: Vec<String>,
    /// The block devices of the volume and of its snapshots, on all hosts.
    pub mapped_devices: Vec<MappedDevice>,
    /// Multiple clients may write to it at the same time.
    pub shared: bool,
    /// The ownership generation, which increases with each new owner.
    pub generation: u64,
    /// Its URI on the Unix socket of the node that serves it, or else of the node that responds.
    pub uri: String,
    /// Its service address, which follows it on failover.
    pub address: Option<AddressInfo>,
    /// The state of its engine, if it is attached.
    pub engine: Option<EngineStatus>,
    /// Guest latency since it was attached on this node; `None`: it is not attached.
    pub latency_us: Option<GuestLatency>,
    /// Its policy compresses new data.
    pub compress: bool,
    /// Whether its data is encrypted at rest.
    pub encryption: crate::Encryption,
    /// The IOPS that its policy reserves.
    pub reserved_iops: Option<u64>,
    /// It has recently received less than its reservation, although all other volumes were throttled.
    pub reservation_missed: bool,
}

impl VolumeInfo {
    /// Checks that no client uses it without a connection.
    ///
    /// # Errors
    /// Names the clients, and how to release them.
    pub fn refuse_disconnected(&self) -> Result<(), ApiError> {
        let mut clients = self.disconnected_clients.clone();
        clients.retain(|client| !client.has_snapshot_among(&self.mapped_devices));
        if clients.is_empty() {
            return Ok(());
        }
        let message = DisconnectedClient::refusal(&self.name, &clients);
        Err(ApiError::new(ErrorKind::Invalid, message, &DisconnectedClient::advice(&self.name)))
    }

    /// Where it lacks shards, for messages: the nodes of `lacks`, and a removed disk.
    pub fn lacking_places(&self) -> Vec<String> {
        self.lacks.iter().cloned().chain(self.lacks_removed_disk.then(|| "a removed disk".to_owned())).collect()
    }

    /// Whether `pool` is its pool, one that it is moving out of, or one with its index.
    pub fn has_data_in(&self, pool: &str) -> bool {
        self.pool == pool
            || self
                .pool_move
                .iter()
                .flat_map(|pool_move| &pool_move.from)
                .chain(&self.index_pools)
                .any(|from| from == pool)
    }
}

/// A block device that `xsan volume map` has created. It stays listed for about a second after it is unmapped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MappedDevice {
    /// `VOLUME` or `VOLUME@SNAPSHOT`.
    pub name: String,
    /// Its ID as a client of the volume.
    pub client: String,
    /// The node on whose host it is, or the address of its host if it connects over the network. Absent in `xsan dev`.
    pub host: Option<String>,
    /// It refuses writes.
    pub read_only: bool,
}

impl fmt::Display for MappedDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = self.host.as_ref().map(|host| format!(" on {host}")).unwrap_or_default();
        write!(f, "/dev/xsan/{}{host}{}", self.name, if self.read_only { " (read-only)" } else { "" })
    }
}

/// A client that has not closed its volume, and has no known connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DisconnectedClient {
    /// Selects it for a release.
    pub id: String,
    /// Its guest or program, or its address.
    pub description: String,
    /// The node that it was connected to; `None` in `xsan dev`.
    pub node: Option<String>,
    /// When it first connected, in milliseconds since 1970.
    pub since_millis: u64,
    /// Whether it still exists.
    pub state: ClientState,
}

/// What is known about a disconnected client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClientState {
    /// Its process is running.
    Running,
    /// The node that it was connected to does not respond.
    NodeOffline,
    /// Its process cannot be checked.
    #[serde(other)]
    Unknown,
}

impl DisconnectedClient {
    /// Whether it is the device of a snapshot, which no change to the volume's content concerns.
    pub fn has_snapshot_among(&self, devices: &[MappedDevice]) -> bool {
        devices.iter().any(|device| device.client == self.id && device.name.contains('@'))
    }

    /// The message of a command that these clients prevent.
    pub fn refusal(volume: &str, clients: &[Self]) -> String {
        let list: Vec<String> = clients.iter().map(ToString::to_string).collect();
        format!("volume {volume:?} is in use by {}: {}", counted(clients.len(), "disconnected client"), list.join("; "))
    }

    /// The advice for that message.
    pub fn advice(volume: &str) -> String {
        format!(
            "shut down the guest or detach the disk; if the client is gone or no longer uses the volume, run `{}`",
            command!("volume release {}", volume)
        )
    }
}

impl fmt::Display for DisconnectedClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = self.node.as_ref().map(|node| format!(" via node {node}")).unwrap_or_default();
        let state = match self.state {
            ClientState::Running => "is still running",
            ClientState::NodeOffline => "may still be connected (the node does not respond)",
            ClientState::Unknown => "may still be running",
        };
        write!(f, "{}{node} {state}", self.description)
    }
}

/// Releases disconnected clients of a volume.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ReleaseClients {
    /// The ID of one; `None` selects all.
    pub client: Option<String>,
}

/// The response to [`ReleaseClients`].
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ReleasedClients {
    /// The clients that were released.
    pub released: Vec<DisconnectedClient>,
}

/// The service address of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AddressInfo {
    /// `ADDRESS/PREFIX`.
    pub address: String,
    /// The configured network interface.
    pub interface: Option<String>,
    /// The node on which it is active.
    pub node: Option<String>,
    /// The volume's URI at this address.
    pub uri: String,
    /// Why it is not active, or what does not work.
    pub fault: Option<String>,
    /// The clients at this address, recorded for the next owner.
    pub clients: Vec<String>,
}

/// Why the missing shards of a volume are not being repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RepairWait {
    /// The devices that should hold them are offline or unreachable.
    Offline,
    /// The devices that should hold them are full.
    NoSpace,
    /// The pool has shard positions without a device.
    NoTarget,
    /// A cluster recovery keeps the volume closed, and only an open volume is repaired.
    Held,
    /// The volume is idle, and opening it needs the metadata.
    NoQuorum,
    /// The volume is idle, and the leader has not opened it yet.
    Queued,
    /// The owner is asking the devices which shards they hold.
    Checking,
    /// Nothing is known to be in the way, but the owner has measured no progress.
    NoProgress,
}

impl RepairWait {
    /// The cause, as a clause.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Offline => "redundancy is restored when the devices return or are rebuilt",
            Self::NoSpace => "repair is waiting for free space",
            Self::NoTarget => "repair is waiting for a device that can hold the shards",
            Self::Held => "repair cannot start while a cluster recovery keeps the volume closed",
            Self::NoQuorum => "repair cannot start until the metadata has quorum",
            Self::Queued => "repair is queued",
            Self::Checking => "XSAN is checking which shards need repair",
            Self::NoProgress => "repair has not made measurable progress recently",
        }
    }

    /// What the administrator can do.
    pub fn advice(self) -> &'static str {
        match self {
            Self::Offline => "a disk is missing or has failed (see `xsan device list`): reconnect it or replace it",
            Self::NoSpace => "add a device to each full host (`xsan device add PATH`), or delete data",
            Self::NoTarget => "add a host or a device: each shard needs its own failure domain",
            Self::Held => "follow the advice for VOLUME_SUSPECT",
            Self::NoQuorum => "follow the advice for METADATA_SILENT",
            Self::Queued => {
                "idle volumes are repaired a few at a time; if the volume stays queued, check the log of the metadata leader"
            }
            Self::Checking => "no action is needed; the check usually takes a few seconds",
            Self::NoProgress => {
                "wait one minute; if this persists, check `xsan device list` for full or failed disks, and the log of the node \
                 that serves the volume (for an idle volume, the metadata leader)"
            }
        }
    }
}

/// The progress of a volume's move to another pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PoolMove {
    /// The pools that still hold its data.
    pub from: Vec<String>,
    /// The live data in them when the current owner began the move; `None`: unknown.
    pub total_bytes: Option<u64>,
    /// The bytes that remain.
    pub left_bytes: Option<u64>,
    /// Bytes per second.
    pub rate: Option<u64>,
    /// The time left at that rate.
    pub eta_seconds: Option<u64>,
    /// Why the move is blocked or not finished.
    pub waits_for: Option<String>,
}

/// The NBD port of service addresses, if the settings name none.
pub const NBD_PORT: u16 = 10809;

impl VolumeInfo {
    /// Refuses an incomplete volume.
    ///
    /// # Errors
    /// Its state, with advice.
    pub fn check_complete(&self) -> Result<(), ApiError> {
        let Some(mark) = &self.incomplete else { return Ok(()) };
        let kind = if mark.running == Some(false) { ErrorKind::Invalid } else { ErrorKind::Unavailable };
        Err(ApiError::new(kind, mark.describe(&self.name), &mark.advice(&self.name)))
    }
}

/// The admission counter of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Admissions {
    /// It rises whenever a new client that may write opens the volume. `None`: the feature version is below 25.
    pub admissions: Option<u64>,
}

/// Selects the clients to fence, even if they respond. Without a field, those that do not respond are fenced, and the request fails
/// with the code `in_use` if a client that may write remains.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct FenceClients {
    /// The clients that run on this node's host, or are connected through it.
    #[serde(default)]
    pub node: Option<String>,
    /// The clients with this certificate name, IP address or ID.
    #[serde(default)]
    pub client: Option<String>,
}

/// How long an unfence that is not forced waits for an old guest to show itself. QEMU reconnects at least every 16 s.
pub const UNFENCE_WATCHES_FOR: std::time::Duration = std::time::Duration::from_secs(20);

/// Lets fenced clients use a volume again. The caller vouches that their old guests have stopped, which the cluster cannot check.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct UnfenceClients {
    /// A certificate name, an IP address, or the identity of a process; `None` selects all certificates and addresses.
    #[serde(default)]
    pub client: Option<String>,
    /// Do not watch for 20 s whether an old guest reconnects, whose waiting writes would be applied at once. Without
    /// `client`, it also selects the processes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// The clients that are fenced from a volume or its name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FencedClients {
    /// Their identities, such as `BOOT_ID:PID_NAMESPACE:PID:START_TIME`, `client=NAME` or `tcp/ADDRESS`. The newest come last.
    pub processes: Vec<String>,
}

impl FencedClients {
    /// Why the gateway refuses a mapped device, whatever has fenced it. Mappers recognize this text.
    pub const REFUSAL: &str =
        "this client was fenced while its host did not respond, and may never write to the volume again";
}
