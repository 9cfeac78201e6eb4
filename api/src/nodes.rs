//! The status of nodes, their devices and their scrubs.

use crate::{DeviceIo, MemoryStatus};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use xsan_types::{DeviceId, NodeId, ShardId, VolumeId};

/// The role of a node's metadata replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum MetadataRole {
    /// Orders all changes.
    Leader,
    /// Counts towards the quorum.
    Voter,
    /// Follows the log without voting, and can replace a lost voter.
    Learner,
}

impl MetadataRole {
    /// The role of `node`, according to one replica's view of the group.
    pub fn of(node: NodeId, group: &raft_meta::raft::Status) -> Option<Self> {
        // A replaced replica is a member until its successor has caught up, but it will never vote again.
        let on_node = group.members.iter().filter(|(_, member)| member.node == node);
        let (&replica, _) = on_node.max_by_key(|(_, member)| member.since)?;
        Some(if group.leader == Some(replica) {
            Self::Leader
        } else if group.configuration.voters.contains(&replica) {
            Self::Voter
        } else {
            Self::Learner
        })
    }
}

impl std::fmt::Display for MetadataRole {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(out)
    }
}

/// A disk in a node's settings that the node does not serve.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnopenedDisk {
    /// Its configured path.
    pub path: std::path::PathBuf,
    /// Why it is not served.
    pub why: String,
    /// While it is being opened: how much of the current step, such as a scan, is done.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percent: Option<u64>,
    /// The estimated time until that step ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seconds_left: Option<u64>,
    /// The device of which it is an older copy, if that is the reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub older_copy_of: Option<String>,
}

/// The status of a node.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct NodeStatus {
    /// Its name.
    pub name: String,
    /// Its ID.
    pub id: u32,
    /// It is the witness: it votes, but serves no volumes, and holds data only during an outage.
    pub witness: bool,
    /// `joining`, `up`, `suspect`, `down` or `draining`.
    pub state: String,
    /// When it entered this state, in milliseconds since 1970.
    pub since_millis: u64,
    /// Why it is in this state.
    pub reason: String,
    /// Its worst problem; null: it has none.
    pub condition: Option<crate::ObjectCondition>,
    /// It responded to this status request.
    pub answers: bool,
    /// The machine it runs on.
    pub host: String,
    /// Where other nodes connect to it; empty for nodes that share a process.
    pub address: String,
    /// `leader`, `voter` or `learner` of the metadata; null: it holds no replica, or all nodes share a process.
    pub metadata: Option<MetadataRole>,
    /// Its devices.
    pub devices: Vec<DeviceInfo>,
    /// The first of its devices.
    pub device: String,
    /// Bytes for shards and replicas (0 while it is down).
    pub capacity: u64,
    /// Bytes allocated.
    pub used: u64,
    /// Shards on it.
    pub shards: u64,
    /// Journal members on it.
    pub members: u64,
    /// Its device accepts no more writes.
    pub failed: bool,
    /// Configured disks that it cannot open.
    pub unopened: Vec<UnopenedDisk>,
    /// The state of the rebuild while the node or one of its disks is offline; null: all are online.
    pub rebuild: Option<Rebuild>,
    /// The progress and findings of its scrub; null: not reported.
    pub scrub: Option<ScrubReport>,
    /// How long it may be offline before a rebuild, if it is in maintenance mode.
    pub maintenance_seconds: Option<u64>,
    /// The version and commit that its daemon runs; null if it does not respond.
    pub version: Option<String>,
    /// The memory budget of its daemon; null if it is not reported. Of nodes that share a process, only the first reports it.
    pub memory: Option<MemoryStatus>,
    /// The number of its daemon's I/O threads; null if it is not reported. Of nodes that share a process, only the first reports it.
    pub workers: Option<usize>,
}

impl NodeStatus {
    /// For how many seconds it has had its state; `None` if a wrong clock has dated the change in the future.
    pub fn seconds_in_state(&self, now_millis: u64) -> Option<u64> {
        // Health tolerates this difference between clocks.
        const SKEW_MILLIS: u64 = 10_000;
        let is_plausible = self.since_millis.saturating_sub(now_millis) <= SKEW_MILLIS;
        is_plausible.then(|| now_millis.saturating_sub(self.since_millis) / 1000)
    }
}

/// The state of the rebuild of an offline node or disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum Rebuild {
    /// The rebuild has not started, because the node or disk may return.
    Waits {
        /// The time until it starts.
        seconds: u64,
    },
    /// The data is being rebuilt on other nodes.
    Runs,
    /// The rebuild is complete.
    Done,
    /// The rebuild needs an administrator's action.
    ByHand {
        /// Why it does not start automatically.
        reason: String,
    },
}

/// The status of a device.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct DeviceInfo {
    /// Its ID.
    pub id: String,
    /// Its path on its host; null if the node does not serve it, or does not respond.
    pub path: Option<String>,
    /// Its class; null until all hosts support classes and its node has detected it.
    pub class: Option<String>,
    /// Bytes for shards and replicas. The last known value if its node does not respond.
    pub capacity: u64,
    /// Its placement weight in bytes: the capacity of the first disk that held this device.
    pub weight: u64,
    /// Bytes allocated; 0 if its node does not respond.
    pub used: u64,
    /// It accepts no more writes, or cannot be read.
    pub failed: bool,
    /// It is a file on a full file system, so writes that need more space fail.
    pub lacks_room: bool,
    /// The kernel reports no volatile write cache, so flushes cost nothing. False for a file; null if its node does not report it.
    pub write_through: Option<bool>,
    /// Its node responds, but cannot open its disk.
    pub missing: bool,
    /// It is marked lost, and is never served again.
    pub given_up: bool,
    /// `in`, `leaving` (marked out, and still holds data) or `empty` (marked out, and no longer needed).
    pub state: String,
    /// Its worst problem; null: it has none.
    pub condition: Option<crate::ObjectCondition>,
    /// Its I/O counters.
    pub io: DeviceIo,
}

impl DeviceInfo {
    /// [`DeviceInfo::write_through`] in words.
    pub fn cache_mode(&self) -> Option<&'static str> {
        self.write_through.map(|is_so| if is_so { "write-through" } else { "write-back" })
    }
}

/// The progress and findings of a node's scrub. It is exchanged and stored as JSON, so fields may be added but never changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ScrubReport {
    /// When the current or last pass began, in milliseconds since 1970. Before the first pass, when the schedule began.
    pub began_millis: u64,
    /// When the last complete pass ended; null: none has yet.
    pub ended_millis: Option<u64>,
    /// A pass is in progress.
    pub is_running: bool,
    /// Bytes read in this pass.
    pub done_bytes: u64,
    /// An estimate of the bytes to read.
    pub total_bytes: u64,
    /// Shards that could not be read in this pass, or the last one. A device that stayed offline counts as one.
    pub unread: u64,
    /// Bytes per second, if the pass runs at full speed.
    pub rate: Option<u64>,
    /// The time left on the slowest device; null: not known.
    pub eta_seconds: Option<u64>,
    /// Damaged shards, the newest last.
    pub damage: Vec<Damage>,
    /// A shard up to which all devices, in the order of their IDs, have been read.
    #[schemars(with = "Option<(String, crate::schema::ShardId)>")]
    pub at: Option<(DeviceId, ShardId)>,
}

/// A corrupt shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Damage {
    /// When it was found, milliseconds since 1970.
    pub at_millis: u64,
    /// Its device.
    #[schemars(with = "String")]
    pub device: DeviceId,
    /// Its volume.
    #[schemars(with = "u64")]
    pub volume: VolumeId,
    /// Its name.
    pub shard: String,
    /// Its ID; null if an earlier release found it.
    #[schemars(with = "Option<crate::schema::ShardId>")]
    pub id: Option<ShardId>,
    /// Why it could not be repaired; null: it was repaired.
    pub left: Option<String>,
}
