//! The status of the cluster, its pools and its jobs, and the problems that `xsan health` reports.

use crate::{NodeStatus, ProcessCounters, VolumeInfo};
use raft_meta::{OnFull, UnprotectedWrites};
use serde::{Deserialize, Serialize};
use xsan_placement::FailureDomain;
use xsan_types::Scheme;

/// The cluster's state, computed when asked.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// `ok`, `settling` (nothing is wrong; something is being checked or moved), `degraded` (served, with less redundancy than wanted) or
    /// `stalled` (some I/O waits, or data is lost).
    pub health: String,
    /// Why it is not `ok`, one sentence each.
    pub reasons: Vec<String>,
    /// The same with a code and advice.
    pub problems: Vec<Problem>,
    /// Identity of the cluster.
    pub cluster: String,
    /// All nodes are on one host.
    pub single_host: bool,
    /// Version of the cluster map.
    pub epoch: u64,
    /// `uring` or `threads`.
    pub io_backend: String,
    /// Version of this program.
    pub version: String,
    /// NBD addresses; a volume's URI is one of these with its name.
    pub nbd: Vec<String>,
    /// Nodes.
    pub nodes: Vec<NodeStatus>,
    /// Pools.
    pub pools: Vec<PoolStatus>,
    /// Volumes.
    pub volumes: Vec<VolumeInfo>,
    /// Pools whose data moves.
    #[serde(default)]
    pub moves: Vec<MoveStatus>,
    /// The same, and what else the cluster does beside serving guests.
    #[serde(default)]
    pub jobs: Vec<JobStatus>,
    /// Sums over the process.
    pub counters: ProcessCounters,
}

/// Data on its way from one device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveStatus {
    /// The pool.
    pub pool: String,
    /// The device that is left.
    pub device: String,
    /// Its node.
    pub node: String,
    /// Bytes that are at their new places.
    pub done_bytes: u64,
    /// All of them; 0 while it is not known.
    pub total_bytes: u64,
    /// Bytes a second since it began.
    pub rate: u64,
    /// Seconds until it is done at that rate.
    pub eta_seconds: Option<u64>,
    /// Why it does not go on.
    pub waits_for: Option<String>,
    /// A device to which some of it is to go is full.
    #[serde(default)]
    pub lacks_room: bool,
    /// The device is away and out: what it held is rebuilt from others, and bytes are about.
    #[serde(default)]
    pub is_rebuilt: bool,
    /// It is slower than it could be, for guests' sake.
    #[serde(default)]
    pub gives_way: bool,
}

/// Work of the cluster beside serving guests. `None`: not known, or there is no such thing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobStatus {
    /// `move`, `rebuild` (of what is away), `check` (whether a volume misses something), `repair` (of that) or `scrub`.
    pub job: String,
    /// What it is about.
    pub subject: String,
    /// `runs`, `waits` or `paused`.
    pub state: String,
    /// Bytes that are done.
    pub done_bytes: Option<u64>,
    /// All of them.
    pub total_bytes: Option<u64>,
    /// Bytes a second.
    pub rate: Option<u64>,
    /// Seconds until it is done at that rate.
    pub eta_seconds: Option<u64>,
    /// Why it waits, or what is left.
    pub reason: Option<String>,
}

/// Something that is not as it should be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// What kind, for programs, as `NODE_DOWN`. All are listed in [`crate::health_codes`].
    pub code: String,
    /// `info` (a lasting limit of the configuration; the cluster is still `ok`), `notice` (nothing is wrong: it passes by itself), `warning`
    /// (served, with less redundancy or soon not) or `error` (some I/O waits or fails, or data is at risk).
    pub severity: String,
    /// What it is about.
    pub subject: String,
    /// For people.
    pub message: String,
    /// What to do, for people.
    pub advice: String,
}

impl Problem {
    /// Whether it keeps the cluster from being `ok`.
    #[must_use]
    pub fn affects_health(&self) -> bool {
        self.severity != "info"
    }

    /// Whether requests wait or fail because of it. Other errors put data at risk while it is served.
    #[must_use]
    pub fn stalls(&self) -> bool {
        crate::health_codes::HEALTH_CODES.iter().any(|known| known.code == self.code && known.stalls)
    }
}

/// A pool.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PoolStatus {
    /// Its name.
    pub name: String,
    /// Redundancy.
    pub scheme: Scheme,
    /// Placement groups.
    pub placement_groups: usize,
    /// What fails together: `node`, `host`, `rack` or `zone`.
    pub failure_domain: FailureDomain,
    /// Failure domains that may be lost when all is well.
    pub tolerates: usize,
    /// Most positions of one placement group whose node is down, or whose disk is missing.
    pub worst_down: usize,
    /// All such positions.
    pub positions_down: usize,
    /// Those nodes and disks, for people.
    #[serde(default)]
    pub away: Vec<String>,
    /// So many of them must return before every request is answered.
    #[serde(default)]
    pub needed_back: usize,
    /// All positions.
    pub positions: usize,
    /// Volumes in it.
    pub volumes: usize,
    /// Failure domains that may be lost now; null: not known before its volumes have been checked.
    #[serde(default)]
    pub survives: Option<usize>,
    /// Failure domains that may be lost now before the metadata loses its quorum; null: all nodes share a process.
    #[serde(default)]
    pub quorum_survives: Option<usize>,
    /// How it is, for people: `whole`, or what is not.
    #[serde(default)]
    pub state: String,
    /// `error` (writes are refused while it is full) or `wait` (they wait).
    #[serde(default)]
    pub on_full: OnFull,
    /// `allow` or `wait`: what becomes of writes during an outage that find no space for their redundancy.
    #[serde(default)]
    pub unprotected_writes: UnprotectedWrites,
    /// What its volumes are held to that have no policy of their own; null: nothing.
    #[serde(default)]
    pub policy: Option<String>,
    /// How long nodes and disks may be away before their data is rebuilt on others; null: until somebody says so.
    #[serde(default)]
    pub rebuild_after_seconds: Option<u64>,
    /// What it holds, and what still fits.
    #[serde(flatten)]
    pub room: PoolRoom,
}

/// Room of a pool, as if no other one lay on its devices. Bytes are guests' bytes, without parity and copies, where nothing else is said.
/// `None`: not known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolRoom {
    /// Of all its devices.
    pub raw_bytes: Option<u64>,
    /// Of them what guests' data never fills.
    pub reserved_bytes: Option<u64>,
    /// Of them what stays empty when the pool is full, because its failure domains differ in size.
    pub unusable_bytes: Option<u64>,
    /// What finds room in it while it is empty.
    pub usable_bytes: Option<u64>,
    /// What guests have written and not discarded, at most; not known if that of a volume is not.
    pub live_bytes: Option<u64>,
    /// By so much that takes less, because it is compressed.
    pub saved_bytes: Option<u64>,
    /// What is stored, not live, and needed by no snapshot.
    pub garbage_bytes: Option<u64>,
    /// What only snapshots need.
    pub snapshot_bytes: Option<u64>,
    /// Live data that lies in its bucket, and takes no room here.
    pub cold_bytes: Option<u64>,
    /// What is stored of deleted volumes that can still be had back.
    pub trash_bytes: Option<u64>,
    /// What finds room now; not known while one of its devices does not answer.
    pub free_bytes: Option<u64>,
    /// Sizes of its volumes, together.
    pub volume_bytes: Option<u64>,
    /// These in percent of the usable bytes: above 100 the volumes do not fit if guests fill them.
    pub committed_percent: Option<u64>,
}
