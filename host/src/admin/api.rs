//! Requests and answers of the admin API. Field names are stable: scripts read them.

use super::homes::PoolMove;
use super::snapshots::SetSchedule;
use crate::repair::scrub::ScrubReport;
use crate::report::{MetadataRole, UnopenedDisk};
pub use crate::serving::losses::{LostRange, Unreadable};
use raft_meta::{OnFull, UnprotectedWrites};
use serde::{Deserialize, Serialize};
use xsan_env::metrics::Distribution;
use xsan_placement::FailureDomain;
use xsan_types::Scheme;

/// An error as the API tells it. `kind` is the name of an `ErrorKind` in lower case (docs/errors.md).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiError {
    /// What a program can decide on.
    pub kind: String,
    /// What is wrong, for people.
    pub message: String,
    /// What to do about it, for people.
    pub next_step: Option<String>,
}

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

/// Something that is not as it should be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// What kind, for programs, as `NODE_DOWN`. All are listed in [`super::codes`].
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
        super::codes::HEALTH_CODES.iter().any(|known| known.code == self.code && known.stalls)
    }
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

/// A volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VolumeInfo {
    /// Its name.
    pub name: String,
    /// Its identity.
    pub id: u64,
    /// Its pool.
    pub pool: String,
    /// How far it is if it changes its pool; `None`: all of it is there.
    #[serde(default)]
    pub pool_move: Option<PoolMove>,
    /// Bytes.
    pub size: u64,
    /// What guests have written and not discarded, at most; `None`: not known.
    #[serde(default)]
    pub live_bytes: Option<u64>,
    /// What is stored of it, without parity and copies; `None`: not known.
    #[serde(default)]
    pub stored_bytes: Option<u64>,
    /// By so much live data takes less of it, because it is compressed; `None`: not known.
    #[serde(default)]
    pub saved_bytes: Option<u64>,
    /// Of what is stored, what only snapshots need; `None`: not known.
    #[serde(default)]
    pub snapshot_bytes: Option<u64>,
    /// Live data that lies in the pool's bucket; `None`: not known.
    #[serde(default)]
    pub cold_bytes: Option<u64>,
    /// Live data that is stored with other volumes, because this one is a clone; `None`: it is none, or not known.
    #[serde(default)]
    pub borrowed_bytes: Option<u64>,
    /// Other pools in which that is: as safe as they are.
    #[serde(default)]
    pub borrowed_from: Vec<String>,
    /// It copies that, because somebody asked for it.
    #[serde(default)]
    pub flattens: bool,
    /// Its snapshots.
    #[serde(default)]
    pub snapshots: usize,
    /// When it is snapshotted by itself; `None`: it is not.
    #[serde(default)]
    pub schedule: Option<SetSchedule>,
    /// For how many seconds the schedule's next snapshot is late; `None`: it is not.
    #[serde(default)]
    pub snapshot_late_seconds: Option<u64>,
    /// Most that may be live; `None`: no limit.
    #[serde(default)]
    pub quota_bytes: Option<u64>,
    /// What it is held to; `None`: nothing.
    #[serde(default)]
    pub policy: Option<String>,
    /// `replicated` or `persisted`.
    pub ack: String,
    /// `idle` (no client yet), `serving`, `waiting` or `closed`.
    pub state: String,
    /// Why it waits, or cannot be served.
    pub reason: Option<String>,
    /// Whether every host has its part of it: `empty` (there is nothing of it), `whole`, `unchecked` (it is being checked), `mending` (shards are
    /// missing on online devices; see `repair_waits`), `lacking` (until hosts return), `waiting` (requests that need them wait),
    /// `damaged` (a scrub could not mend a part) or `lost`.
    #[serde(default)]
    pub redundancy: String,
    /// Why a `mending` or `lacking` volume is not being repaired; `None`: repair is making progress, or the volume is neither.
    #[serde(default)]
    pub repair_waits: Option<super::status::RepairWait>,
    /// Why it may lack flushed writes although reads succeed; `None`: it is not suspect.
    #[serde(default)]
    pub suspect: Option<String>,
    /// A recovery found newer data on the disks: it is closed, and nothing of it is freed, until the suspicion is cleared.
    #[serde(default)]
    pub held: bool,
    /// Nodes that lack parts of it.
    #[serde(default)]
    pub lacks: Vec<String>,
    /// The node that serves it.
    pub node: Option<String>,
    /// Its NBD clients.
    pub clients: usize,
    /// Several clients may write to it at a time.
    #[serde(default)]
    pub shared: bool,
    /// Ownership.
    pub generation: u64,
    /// URI on the unix socket of the node that serves it; if none does, of the node that was asked.
    pub uri: String,
    /// Where it is reached on the network, whichever node serves it.
    #[serde(default)]
    pub address: Option<AddressInfo>,
    /// The engine, if it serves.
    pub engine: Option<EngineStatus>,
    /// How long its guests waited since it is served there; `None`: nobody serves it.
    #[serde(default)]
    pub latency_us: Option<GuestLatency>,
    /// Its policy has what is written compressed.
    #[serde(default)]
    pub compress: bool,
    /// Reads and writes a second that its policy reserves for it.
    #[serde(default)]
    pub reserved_iops: Option<u64>,
    /// It has lately got less than its policy reserves, though all others gave way.
    #[serde(default)]
    pub reservation_missed: bool,
}

impl VolumeInfo {
    /// Whether a pool is its own, or one that it moves out of.
    #[must_use]
    pub fn has_data_in(&self, pool: &str) -> bool {
        self.pool == pool || self.pool_move.iter().flat_map(|told| &told.from).any(|from| from == pool)
    }
}

/// How long guests waited for what was answered. The time for which a policy held requests back is not in it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestLatency {
    /// Reads.
    pub reads: Distribution,
    /// Writes.
    pub writes: Distribution,
    /// For how long its policy held requests back, each counted by itself: no part of the times above.
    #[serde(default)]
    pub held: u64,
    /// The same for how long they gave way to reservations.
    pub gave_way: u64,
}

/// A volume's service address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressInfo {
    /// `ADDRESS/PREFIX`.
    pub address: String,
    /// The interface that was asked for.
    pub interface: Option<String>,
    /// The node that has it now.
    pub node: Option<String>,
    /// Its URI there.
    pub uri: String,
    /// Why no node has it, or what does not work.
    pub fault: Option<String>,
    /// Clients there, as noted for whoever serves it next.
    pub clients: Vec<String>,
}

/// A served volume's engine.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct EngineStatus {
    /// Journal members.
    pub members: usize,
    /// Journal members when all is well.
    pub members_wanted: usize,
    /// Sealed segments.
    pub segments: usize,
    /// Of them with missing positions, being filled as nodes return.
    pub segments_with_holes: usize,
    /// Of them those that cannot be read any more.
    #[serde(default)]
    pub segments_lost: usize,
    /// Bytes of segments a second whose missing positions are filled; 0: not known.
    #[serde(default)]
    pub repair_rate: u64,
    /// Repair rests between its turns, because guests were slowed.
    #[serde(default)]
    pub repair_gives_way: bool,
    /// It was taken over, or nodes have changed, and what they hold is being compared with what they should hold.
    #[serde(default)]
    pub unchecked: bool,
    /// Version of the newest map under which every shard was looked for.
    #[serde(default)]
    pub checked_epoch: u64,
    /// Why nothing is copied at the moment out of other volumes or pools.
    #[serde(default)]
    pub copy_waits_for: Option<String>,
    /// Segments open or being sealed.
    pub open_segments: usize,
    /// Memory of unregistered index entries.
    pub delta_bytes: usize,
    /// Guest reads.
    pub reads: u64,
    /// Guest bytes read.
    pub read_bytes: u64,
    /// Blocks that were looked for in the block cache, and found.
    #[serde(default)]
    pub cache_hits: u64,
    /// Those that were not found.
    #[serde(default)]
    pub cache_misses: u64,
    /// Guest writes.
    pub writes: u64,
    /// Guest bytes written.
    pub write_bytes: u64,
    /// Guest flushes.
    pub flushes: u64,
    /// Batches appended.
    pub batches: u64,
    /// Journal bytes per member.
    pub journal_bytes: u64,
    /// Bytes written by rows, before parity.
    pub row_bytes: u64,
    /// Blocks read to merge sub-block writes.
    pub merge_reads: u64,
    /// Segments sealed.
    pub seals: u64,
    /// Checkpoints registered.
    pub checkpoints: u64,
    /// Journal set changes.
    pub set_changes: u64,
    /// Segments freed.
    pub freed_segments: u64,
    /// Bytes copied by the cleaner, before parity.
    #[serde(default)]
    pub copied_bytes: u64,
    /// Microseconds for which changes waited before they were sent to the journal, each counted by itself.
    #[serde(default)]
    pub queue_micros: u64,
    /// The same from then until all members of the journal had them.
    #[serde(default)]
    pub journal_micros: u64,
    /// The same from then until they were on stable media, of those that asked for it.
    #[serde(default)]
    pub flush_micros: u64,
}

/// What was asked of a device since its node was started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeviceIo {
    /// Reads.
    pub reads: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Writes.
    pub writes: u64,
    /// Bytes written.
    pub write_bytes: u64,
    /// Flushes.
    pub flushes: u64,
    /// Microseconds that reads took, each counted by itself…
    pub read_micros: u64,
    /// …and writes…
    pub write_micros: u64,
    /// …and flushes.
    pub flush_micros: u64,
}

/// Sums over the process.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct ProcessCounters {
    /// Guest bytes read since the start.
    pub guest_read_bytes: u64,
    /// Guest bytes written since the start.
    pub guest_write_bytes: u64,
    /// Bytes read from devices.
    pub device_read_bytes: u64,
    /// Reads from devices.
    pub device_reads: u64,
    /// Bytes written to devices.
    pub device_write_bytes: u64,
    /// Writes to devices.
    pub device_writes: u64,
    /// Device flushes.
    pub device_flushes: u64,
    /// Wrong bytes found by checksums (and repaired or read elsewhere).
    pub corrupt_found: u64,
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

/// What of a volume is lost for good: too few devices still have their part of it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LostData {
    /// In order.
    pub ranges: Vec<LostRange>,
    /// Segments that miss parts and are being looked at, or wait for devices that are away: more may be lost.
    #[serde(default)]
    pub unsure_segments: usize,
    /// Other reasons why more may be lost, one sentence each. Only reading the volume tells.
    #[serde(default)]
    pub doubts: Vec<String>,
    /// Pages of its index are gone, or it cannot be opened: salvage may find data that reads do not.
    #[serde(default)]
    pub is_index_lost: bool,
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

/// Asks what the loss of nodes would mean.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct WhatIf {
    /// Their names.
    pub lose: Vec<String>,
}

/// What the loss of nodes would mean.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outlook {
    /// Whether everything is still served, and nothing is lost; null: not known before volumes have been checked.
    pub survives: Option<bool>,
    /// Why not, one sentence each.
    pub reasons: Vec<String>,
    /// Volumes that these nodes serve: other hosts take them over.
    pub moves: Vec<String>,
    /// Why the others could not hold all data again; null: they can.
    pub no_rebuild: Option<String>,
    /// Whether the metadata keeps its quorum; null: answered by an older release.
    #[serde(default)]
    pub quorum: Option<bool>,
    /// Volumes that are not known to stay readable.
    #[serde(default)]
    pub volumes: Vec<VolumeOutlook>,
}

/// What the loss of nodes would mean for a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeOutlook {
    /// Its name.
    pub name: String,
    /// `unknown`, `waits` or `lost`.
    pub fate: crate::survival::Fate,
    /// The nodes and disks that it would wait for.
    pub waits_for: Vec<String>,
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
