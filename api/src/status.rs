//! The status of the cluster, its pools and its jobs.

use crate::{ApiError, DeviceInfo, HealthCode, NodeStatus, Problem, ProcessCounters, VolumeInfo, command};
use raft_meta::{OnFull, UnprotectedWrites};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use xsan_placement::FailureDomain;
use xsan_types::Scheme;
use xsan_types::format_bytes;

/// The status of the cluster, computed for each request.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ClusterStatus {
    /// `ok`, `settling` (nothing is wrong; something is being checked or moved), `degraded` (served, with less redundancy than wanted) or
    /// `stalled` (some I/O waits, or data is lost).
    #[schemars(extend("enum" = ["ok", "settling", "degraded", "stalled"]))]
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
    /// The cluster's feature version. The problem `UPGRADE_HELD` says that it is held.
    pub feature_version: Option<u16>,
    /// NBD addresses; a volume's URI is one of these with its name.
    pub nbd: Vec<String>,
    /// Nodes.
    pub nodes: Vec<NodeStatus>,
    /// Pools.
    pub pools: Vec<PoolStatus>,
    /// The device classes.
    pub classes: Option<Vec<crate::ClassStatus>>,
    /// Volumes.
    pub volumes: Vec<VolumeInfo>,
    /// The data that is being moved off devices.
    pub moves: Vec<MoveStatus>,
    /// All background jobs, including those moves.
    pub jobs: Vec<JobStatus>,
    /// Backup schedules.
    pub backup_schedules: Vec<crate::BackupScheduleInfo>,
    /// The snapshot schedules of guests, labels and several volumes. They have no `place`.
    #[serde(default)]
    pub snapshot_schedules: Vec<crate::BackupScheduleInfo>,
    /// The guests of all hosts, by name.
    #[serde(default)]
    pub guests: Vec<crate::GuestInfo>,
    /// The groups that are replicated to or from other sites.
    pub replication: Vec<crate::ReplicationInfo>,
    /// The I/O counters of the process.
    pub counters: ProcessCounters,
}

impl PoolStatus {
    /// `2 copies in each of the zones a, b`, if it has [zones](Self::zones).
    pub fn zones_in_text(&self) -> Option<String> {
        let copies = self.scheme.width().checked_div(self.zones.len())?;
        Some(format!("{copies} copies in each of the zones {}", self.zones.join(", ")))
    }

    /// Its classes, for people.
    pub fn classes_in_text(&self) -> String {
        let class = self.class.as_deref().unwrap_or("any");
        match (&self.journal_class, &self.index_of) {
            (Some(journal), _) => format!("{class}, journal on {journal}"),
            (None, Some(pool)) => format!("{class}, index of {pool}"),
            (None, None) => class.to_owned(),
        }
    }
}

impl ClusterStatus {
    /// `data lost`, `data possibly lost` or `data suspect`, if so. `health` does not say that.
    pub fn data_alarm(&self) -> Option<&'static str> {
        match self.problems.iter().filter(|problem| problem.is_data_loss()).map(|problem| problem.unconfirmed).min() {
            Some(false) => Some("data lost"),
            Some(true) => Some(crate::problems::POSSIBLE_LOSS),
            None => {
                self.problems.iter().any(|problem| problem.code == HealthCode::VOLUME_SUSPECT).then_some("data suspect")
            }
        }
    }

    /// The node with this name.
    pub fn node(&self, name: &str) -> Result<&NodeStatus, ApiError> {
        self.nodes.iter().find(|node| node.name == name).ok_or_else(|| ApiError::not_found("node", name))
    }

    /// The pool with this name.
    pub fn pool(&self, name: &str) -> Result<&PoolStatus, ApiError> {
        self.pools.iter().find(|pool| pool.name == name).ok_or_else(|| ApiError::not_found("pool", name))
    }

    /// The volume with this name.
    pub fn volume(&self, name: &str) -> Result<&VolumeInfo, ApiError> {
        self.volumes.iter().find(|volume| volume.name == name).ok_or_else(|| ApiError::not_found("volume", name))
    }

    /// All devices, each with its node.
    pub fn devices(&self) -> impl Iterator<Item = (&NodeStatus, &DeviceInfo)> {
        self.nodes.iter().flat_map(|node| node.devices.iter().map(move |device| (node, device)))
    }
}

/// The progress of moving a pool's data off one device.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MoveStatus {
    /// The pool.
    pub pool: String,
    /// The source device.
    pub device: String,
    /// Its node.
    pub node: String,
    /// Bytes moved.
    pub done_bytes: u64,
    /// Bytes to move in total; 0: not known yet.
    pub total_bytes: u64,
    /// The average in bytes per second.
    pub rate: u64,
    /// The time left at that rate.
    pub eta_seconds: Option<u64>,
    /// Why the move is blocked.
    pub waits_for: Option<String>,
    /// What unblocks it; `None` if it is not blocked, or continues by itself.
    pub remedy: Option<String>,
    /// A target device is full.
    pub lacks_room: bool,
    /// The device is offline and marked out. Its data is rebuilt from other devices, and the byte counts are estimates.
    pub is_rebuilt: bool,
    /// The move is throttled in favour of guest I/O.
    pub gives_way: bool,
    /// The pool's option `rebuild-priority`: `guests` or `redundancy`.
    pub priority: Option<String>,
}

impl MoveStatus {
    /// Describes the priority of a move that runs, and how to raise it if the move is throttled.
    pub fn priority_note(&self) -> Option<String> {
        match (self.priority.as_deref().filter(|_| self.waits_for.is_none()), self.gives_way) {
            (Some(_), true) => Some(format!(
                "throttled to protect guest I/O; to put redundancy first, run `{}`",
                command!("option set pool {} rebuild-priority=redundancy", self.pool)
            )),
            (Some(priority), false) => Some(format!("priority: {priority} first")),
            (None, gives_way) => gives_way.then(|| "throttled to protect guest I/O".to_owned()),
        }
    }
}

/// A background job. `None` means unknown or not applicable.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct JobStatus {
    /// `move`, `rebuild` (of offline devices), `change-pool`, `flatten`, `recall` (from the cold tier), `encrypt`,
    /// `check` (for missing shards), `repair`, `scrub`, `clean`, `backup`, `verify`, `restore` or `replicate`.
    pub job: String,
    /// What it works on.
    pub subject: String,
    /// `runs`, `waits` or `paused`.
    pub state: String,
    /// Bytes processed.
    pub done_bytes: Option<u64>,
    /// Bytes to process in total.
    pub total_bytes: Option<u64>,
    /// Bytes per second.
    pub rate: Option<u64>,
    /// The time left at that rate.
    pub eta_seconds: Option<u64>,
    /// Why it waits, or what is left.
    pub reason: Option<String>,
}

/// The status of a pool.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct PoolStatus {
    /// Its name.
    pub name: String,
    /// Redundancy.
    #[schemars(with = "String")]
    pub scheme: Scheme,
    /// The device class of its shards; null: it uses all devices.
    pub class: Option<String>,
    /// The device class of its journals and its index, if that is another one.
    pub journal_class: Option<String>,
    /// It has no volumes of its own, but holds the index of this pool's volumes.
    pub index_of: Option<String>,
    /// Placement groups.
    pub placement_groups: usize,
    /// `node`, `host`, `rack` or `zone`.
    #[schemars(with = "crate::schema::FailureDomain")]
    pub failure_domain: FailureDomain,
    /// The zones that share its replicas equally, if each has several. Its failure domain is then the host.
    pub zones: Vec<String>,
    /// How many failure domains a healthy pool can lose.
    pub tolerates: usize,
    /// The largest number of offline positions in one placement group.
    pub worst_down: usize,
    /// The number of offline positions in all placement groups.
    pub positions_down: usize,
    /// The names of the offline nodes and disks.
    pub away: Vec<String>,
    /// How many of them must return before all requests can complete.
    pub needed_back: usize,
    /// All positions.
    pub positions: usize,
    /// Volumes in it.
    pub volumes: usize,
    /// Failure domains that may be lost now; null: not known before its volumes have been checked.
    pub survives: Option<usize>,
    /// Failure domains that may be lost now before the metadata loses its quorum; null: all nodes share a process.
    pub quorum_survives: Option<usize>,
    /// A description for users: `whole` if the pool is healthy, otherwise what is wrong.
    pub state: String,
    /// What `state` says is wrong, as `xsan status` shows it; null if the pool is whole.
    pub fault: Option<String>,
    /// The volumes that are moving to another pool.
    #[serde(default)]
    pub leaving_volumes: usize,
    /// Its worst problem; null: it has none.
    pub condition: Option<crate::ObjectCondition>,
    /// `error` (writes are refused while it is full) or `wait` (they wait).
    #[schemars(with = "crate::schema::OnFull")]
    pub on_full: OnFull,
    /// `allow` or `wait`: what happens to writes during an outage if there is no space for their redundancy.
    #[schemars(with = "crate::schema::UnprotectedWrites")]
    pub unprotected_writes: UnprotectedWrites,
    /// All its volumes must be encrypted. Their own status says whether they are.
    pub encrypt: bool,
    /// The default policy of its volumes; null: none.
    pub policy: Option<String>,
    /// How long a node or disk may be offline before its data is rebuilt; null: no automatic rebuild.
    pub rebuild_after_seconds: Option<u64>,
    /// The option `rebuild-priority`: `guests` or `redundancy`.
    pub rebuild_priority: Option<String>,
    /// It has the option `rebuild-reserve`.
    pub rebuild_reserve: bool,
    /// Its space usage.
    #[serde(flatten)]
    pub space: PoolUsage,
}

/// The space usage of a pool, as if no other pool shared its devices. Except for raw space, the figures exclude redundancy. `None`
/// means unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PoolUsage {
    /// The raw space of all its devices.
    pub raw_bytes: Option<u64>,
    /// The raw space that guest data never fills.
    pub reserved_bytes: Option<u64>,
    /// The raw space that stays empty when the pool is full, because its failure domains differ in size.
    pub unusable_bytes: Option<u64>,
    /// The data that fits into the empty pool.
    pub usable_bytes: Option<u64>,
    /// An upper bound of the data that guests have written and not discarded. Unknown if that of any volume is.
    pub live_bytes: Option<u64>,
    /// The space saved by compression.
    pub saved_bytes: Option<u64>,
    /// Stored data that is not live and that no snapshot needs.
    pub garbage_bytes: Option<u64>,
    /// Data that only snapshots need.
    pub snapshot_bytes: Option<u64>,
    /// Live data in the cold tier, which takes no space in the pool.
    pub cold_bytes: Option<u64>,
    /// The stored data of volumes in the trash.
    pub trash_bytes: Option<u64>,
    /// The free space. Unknown while one of its devices does not respond.
    pub free_bytes: Option<u64>,
    /// The total size of its volumes.
    pub volume_bytes: Option<u64>,
    /// That size as a percentage of the usable space. Above 100, the pool is overcommitted.
    pub committed_percent: Option<u64>,
    /// The loss that can be rebuilt: that of a failure domain of the pool, or of a `device` if there is no spare domain. Null:
    /// none.
    #[schemars(with = "Option<crate::schema::FailureDomain>")]
    pub rebuild_covers: Option<FailureDomain>,
    /// The data that fits while that loss can still be rebuilt.
    pub rebuildable_bytes: Option<u64>,
    /// What is left of it, after the data of all pools. Garbage counts as free only in a pool with a limit.
    pub rebuildable_free_bytes: Option<u64>,
    /// The data that would not fit after that loss.
    pub rebuild_shortfall_bytes: Option<u64>,
    /// With a rebuild reserve, the pool counts as full for guests when it holds this much. Null: there is no such limit.
    pub limit_bytes: Option<u64>,
    /// The sum of the space reservations of its volumes.
    pub space_reservation_bytes: Option<u64>,
    /// The space that it lacks to keep them.
    pub reservation_shortfall_bytes: Option<u64>,
}

impl PoolUsage {
    /// [`PoolUsage::rebuild_covers`] as users call it: `host` or `disk`, for example.
    pub fn rebuildable_loss(&self) -> Option<String> {
        self.rebuild_covers.map(|unit| if unit == FailureDomain::Device { "disk".to_owned() } else { unit.to_string() })
    }
}

/// A pool is reported if it cannot use this much of its devices, in percent.
const UNUSABLE_PERCENT: u64 = 20;

/// A warning if a pool cannot use a large part of its devices. Each shard of a segment needs a failure domain of its own.
pub fn unusable_capacity(pool: &PoolStatus) -> Option<String> {
    let (raw, unusable) = (pool.space.raw_bytes?, pool.space.unusable_bytes?);
    (unusable > raw / 100 * UNUSABLE_PERCENT).then(|| {
        let (name, width, domain) = (&pool.name, pool.scheme.width(), pool.failure_domain);
        let (raw, unusable) = (format_bytes(raw), format_bytes(unusable));
        format!(
            "pool {name} cannot use {unusable} of its {raw}: every segment needs {width} different {domain}s, and the smaller ones fill first"
        )
    })
}
