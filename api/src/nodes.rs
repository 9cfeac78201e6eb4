//! The status of nodes, their devices and their scrubs.

use crate::DeviceIo;
use serde::{Deserialize, Serialize};
use xsan_types::{DeviceId, NodeId, ShardId, VolumeId};

/// What a node's replica of the metadata is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MetadataRole {
    /// Decides what comes next.
    Leader,
    /// A majority of these decides.
    Voter,
    /// Follows, and takes the place of a voter that is lost.
    Learner,
}

impl MetadataRole {
    /// Of `node`'s replica, as one replica sees the group.
    #[must_use]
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
        out.write_str(match self {
            Self::Leader => "leader",
            Self::Voter => "voter",
            Self::Learner => "learner",
        })
    }
}

/// A disk of a node's settings that is not served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnopenedDisk {
    /// Where it should be.
    pub path: std::path::PathBuf,
    /// Why it is not served.
    pub why: String,
}

/// A node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Its name.
    pub name: String,
    /// Its number.
    pub id: u32,
    /// `joining`, `up`, `suspect`, `down` or `draining`.
    pub state: String,
    /// Since when it is so, milliseconds since 1970.
    pub since_millis: u64,
    /// Why it is so.
    pub reason: String,
    /// It answered just now.
    pub answers: bool,
    /// The machine it runs on.
    pub host: String,
    /// Where other nodes reach it; empty for nodes that share a process.
    pub address: String,
    /// `leader`, `voter` or `learner` of the metadata; null: it holds no replica, or all nodes share a process.
    pub metadata: Option<MetadataRole>,
    /// Its devices.
    pub devices: Vec<DeviceInfo>,
    /// The first of its devices.
    pub device: String,
    /// Bytes for shards and replicas (0 while it is down).
    pub capacity: u64,
    /// Of them allocated.
    pub used: u64,
    /// Shards on it.
    pub shards: u64,
    /// Journal members on it.
    pub members: u64,
    /// Its device takes no more writes.
    pub failed: bool,
    /// Disks of its settings that it cannot open.
    #[serde(default)]
    pub unopened: Vec<UnopenedDisk>,
    /// What becomes of its data while it, or a disk of it, is away; null: all of it is there.
    #[serde(default)]
    pub rebuild: Option<Rebuild>,
    /// How far it is with reading its shards again, and what it found; null: it does not say.
    #[serde(default)]
    pub scrub: Option<ScrubReport>,
    /// For how long it may be away at most, if it is in maintenance.
    #[serde(default)]
    pub maintenance_seconds: Option<u64>,
    /// The version and commit that its daemon runs; null if it does not respond or is too old to report them.
    #[serde(default)]
    pub version: Option<String>,
}

/// What becomes of data that is away (RFC 0014).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum Rebuild {
    /// It is waited for.
    Waits {
        /// So long; then it is rebuilt on other nodes.
        seconds: u64,
    },
    /// It is being rebuilt on other nodes.
    Runs,
    /// Other nodes have all of it.
    Done,
    /// It is not rebuilt before somebody does something.
    ByHand {
        /// Why.
        reason: String,
    },
}

/// A device.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeviceInfo {
    /// Its identity.
    pub id: String,
    /// Its path on its host; null if the node does not serve it, does not respond, or is too old to report it.
    #[serde(default)]
    pub path: Option<String>,
    /// Bytes for shards and replicas (of a node that does not answer: as it was known last).
    pub capacity: u64,
    /// Bytes by which its share of the data is counted: the capacity of the first disk that was this device.
    #[serde(default)]
    pub weight: u64,
    /// Bytes allocated (0 if its node does not answer).
    pub used: u64,
    /// It takes no more writes, or cannot be read.
    pub failed: bool,
    /// It is a file, and there is no room for it any more: writes that need some are refused.
    #[serde(default)]
    pub lacks_room: bool,
    /// Its node answers and does not serve it: its disk cannot be opened.
    #[serde(default)]
    pub missing: bool,
    /// Somebody has said that it is lost: it is never served again.
    #[serde(default)]
    pub given_up: bool,
    /// `in`, `leaving` (out, and data is still to be moved away) or `empty` (out, and nothing of it is needed).
    #[serde(default)]
    pub state: String,
    /// What was asked of it.
    #[serde(default)]
    pub io: DeviceIo,
}

/// What was found, and how far it is. Travels between nodes as JSON, and is kept as such: fields are added, never changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScrubReport {
    /// When the pass that runs, or ran last, began, milliseconds since 1970. At first: when the node began to count.
    pub began_millis: u64,
    /// When the last whole pass ended; null: none has yet.
    pub ended_millis: Option<u64>,
    /// A pass runs.
    pub is_running: bool,
    /// Bytes that it has read.
    pub done_bytes: u64,
    /// Bytes to be read, about.
    pub total_bytes: u64,
    /// Shards that could not be read in this pass, or the last one.
    pub unread: u64,
    /// Bytes a second, if it is hurried.
    pub rate: Option<u64>,
    /// Damaged shards, the newest last.
    pub damage: Vec<Damage>,
    /// The last shard that was read.
    pub at: Option<(DeviceId, ShardId)>,
}

/// A shard whose bytes were wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Damage {
    /// When it was found, milliseconds since 1970.
    pub at_millis: u64,
    /// On which device.
    pub device: DeviceId,
    /// Of which volume.
    pub volume: VolumeId,
    /// Which.
    pub shard: String,
    /// The same for programs; null if an earlier release has found it.
    #[serde(default)]
    pub id: Option<ShardId>,
    /// Why it could not be mended; null: it was.
    pub left: Option<String>,
}
