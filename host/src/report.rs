//! What is known of a cluster when somebody asks: gathered from the parts, nothing remembered.

use crate::admin::api::{DeviceIo, EngineStatus, GuestLatency, ProcessCounters};
use crate::moves::carry::CarryReport;
use crate::repair::condition::Finding;
use crate::repair::scrub::ScrubReport;
use crate::serving::addresses::AddressReport;
use crate::serving::export::KeptOut;
use crate::serving::homes::HomeMove;
use crate::serving::tiers::TierReport;
use crate::serving::volumes::VolumeManager;
use crate::storage::growth::Growth;
use lsm_block::{Health, VolumeStatus};
use raft_meta::{MetaState, Volume};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use xsan_node::Node;
use xsan_types::{BLOCK_BYTES, DeviceId, NodeId, PoolId, VolumeId};
use xsan_wire::node::{DeviceStatus, NodeApi, has_room};

/// A whole cluster.
pub struct Facts {
    /// The metadata.
    pub view: Arc<MetaState>,
    /// The metadata answers; else `view` may be old.
    pub metadata_answers: bool,
    /// Every node that is not removed, in order.
    pub nodes: Vec<NodeFacts>,
    /// What the process tells that is no node's: the volumes of a process whose nodes are all stopped.
    pub unplaced: Option<NodeReport>,
    /// `uring` or `threads`, of the process that was asked.
    pub io_backend: &'static str,
    /// The directory with the NBD socket of the process that was asked.
    pub dir: std::path::PathBuf,
}

/// A node.
pub struct NodeFacts {
    /// Which.
    pub id: NodeId,
    /// Its state as the metadata has it.
    pub state: raft_meta::NodeState,
    /// Since when, milliseconds since 1970.
    pub since_millis: u64,
    /// Why.
    pub reason: String,
    /// Where it listens; empty inside one process.
    pub address: String,
    /// Its part in the metadata; `None`: it holds no replica, or all nodes share a process.
    pub metadata: Option<MetadataRole>,
    /// What it says of itself; `None`: it did not answer, or is called down.
    pub report: Option<NodeReport>,
    /// What it says if it is called down. While a disk of it hangs, it may serve guests all the same.
    pub while_down: Option<NodeReport>,
}

impl NodeFacts {
    /// Either of the two.
    #[must_use]
    pub fn told(&self) -> Option<&NodeReport> {
        self.report.as_ref().or(self.while_down.as_ref())
    }
}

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

/// What a process says of itself. Travels between nodes as JSON: fields are added, never changed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NodeReport {
    /// The newest version of the metadata that it knows (RFC 0011).
    #[serde(default)]
    pub metadata_version: u16,
    /// The version and commit of its program. Release 8acb475 and older report none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Where it serves NBD to clients of its host.
    #[serde(default)]
    pub nbd_socket: Option<std::path::PathBuf>,
    /// Its devices.
    pub devices: Vec<DeviceReport>,
    /// Volumes that it serves.
    pub volumes: BTreeMap<VolumeId, VolumeReport>,
    /// Volumes that it is taking over.
    #[serde(default)]
    pub taking: BTreeSet<VolumeId>,
    /// Take-overs that are late, and what they have last waited for.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub take_overs_waiting: BTreeMap<VolumeId, String>,
    /// What it did.
    pub counters: ProcessCounters,
    /// Clients that may not write, because others do.
    #[serde(default)]
    pub kept_out: Vec<KeptOut>,
    /// What its devices carry elsewhere.
    #[serde(default)]
    pub carries: Vec<CarryReport>,
    /// Service addresses, of volumes that it serves or was asked to serve.
    #[serde(default)]
    pub addresses: BTreeMap<VolumeId, AddressReport>,
    /// Disks that it should serve and cannot.
    #[serde(default)]
    pub unopened: Vec<UnopenedDisk>,
    /// What it knows of volumes' redundancy.
    #[serde(default)]
    pub findings: Vec<Finding>,
    /// Pools that fill, if it leads.
    #[serde(default)]
    pub growths: BTreeMap<PoolId, Growth>,
    /// How far it is with reading its shards again, and what it found.
    #[serde(default)]
    pub scrub: Option<ScrubReport>,
    /// Buckets of pools, as it reaches them.
    #[serde(default)]
    pub tiers: BTreeMap<PoolId, TierReport>,
    /// For how many seconds devices are away, if it leads.
    #[serde(default)]
    pub away: BTreeMap<DeviceId, u64>,
    /// Its links to other hosts.
    #[serde(default)]
    pub links: crate::connectivity::LinkReport,
    /// Its disks that answer too slowly.
    #[serde(default)]
    pub slow_disks: Vec<crate::storage::probe::SlowDisk>,
    /// The paths of its devices.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub paths: BTreeMap<DeviceId, String>,
    /// Its devices on which the metadata copy cannot be written.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stale_copies: Vec<DeviceId>,
    /// What is wrong with its system disk or its metadata replica, if anything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub system_disk: Option<crate::system_disk::SystemDiskReport>,
}

/// Cleaning leaves garbage of this part of the live data.
const GARBAGE_LEFT: u64 = 32;

/// What a volume takes, in guests' bytes: without parity and copies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    /// What guests have written and not discarded, at most.
    pub live_bytes: u64,
    /// What is stored of it, dead blocks and the index included.
    pub stored_bytes: u64,
    /// By so much live data takes less of it, because it is compressed.
    #[serde(default)]
    pub saved_bytes: u64,
    /// Of what is stored, what only snapshots need.
    #[serde(default)]
    pub held_bytes: u64,
    /// Garbage that cleaning cannot give back before snapshots go.
    #[serde(default)]
    pub pinned_garbage_bytes: u64,
    /// Live data that is stored with another volume: the volume is a clone.
    #[serde(default)]
    pub borrowed_bytes: u64,
    /// Bytes of segments in the pool's bucket, no part of what is stored.
    #[serde(default)]
    pub cold_bytes: u64,
    /// Live data in them.
    #[serde(default)]
    pub cold_live_bytes: u64,
    /// Segments in pools that are not its own any more.
    #[serde(default)]
    pub elsewhere_segments: u64,
    /// Live data in them.
    #[serde(default)]
    pub elsewhere_bytes: u64,
}

impl Space {
    /// Whether there is nothing to do about what the volume has elsewhere: its snapshots need it.
    /// Without snapshots the next checkpoint drops it.
    #[must_use]
    pub fn is_held_elsewhere(&self, volume: &Volume) -> bool {
        self.elsewhere_segments > 0 && self.elsewhere_bytes == 0 && !volume.register().pins.is_empty()
    }

    /// What is stored, not live, and needed by no snapshot.
    #[must_use]
    pub fn garbage_bytes(&self) -> u64 {
        let stored = self.stored_bytes + self.saved_bytes + self.borrowed_bytes + self.cold_live_bytes;
        stored.saturating_sub(self.live_bytes).saturating_sub(self.held_bytes)
    }

    /// What of that cleaning gives back.
    #[must_use]
    pub fn cleanable_bytes(&self) -> u64 {
        // A little stays in segments that are nearly all alive.
        self.garbage_bytes().saturating_sub(
            self.pinned_garbage_bytes.max(self.live_bytes.saturating_sub(self.saved_bytes) / GARBAGE_LEFT),
        )
    }
}

impl std::iter::Sum for Space {
    fn sum<I: Iterator<Item = Self>>(spaces: I) -> Self {
        spaces.fold(Self::default(), |sum, one| Self {
            live_bytes: sum.live_bytes + one.live_bytes,
            stored_bytes: sum.stored_bytes + one.stored_bytes,
            saved_bytes: sum.saved_bytes + one.saved_bytes,
            held_bytes: sum.held_bytes + one.held_bytes,
            pinned_garbage_bytes: sum.pinned_garbage_bytes + one.pinned_garbage_bytes,
            borrowed_bytes: sum.borrowed_bytes + one.borrowed_bytes,
            cold_bytes: sum.cold_bytes + one.cold_bytes,
            cold_live_bytes: sum.cold_live_bytes + one.cold_live_bytes,
            elsewhere_segments: sum.elsewhere_segments + one.elsewhere_segments,
            elsewhere_bytes: sum.elsewhere_bytes + one.elsewhere_bytes,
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

/// A device.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DeviceReport {
    /// Which.
    pub id: DeviceId,
    /// Bytes for shards and replicas.
    pub capacity: u64,
    /// Of them allocated.
    pub used: u64,
    /// Shards on it.
    pub shards: u64,
    /// Journal members on it.
    pub members: u64,
    /// It takes no more writes, or cannot be read.
    pub failed: bool,
    /// The file system that it lies in as a file is full.
    #[serde(default)]
    pub lacks_room: bool,
    /// What was asked of it.
    #[serde(default)]
    pub io: DeviceIo,
}

impl DeviceReport {
    /// Whether it takes no new shards, for want of room on it or below it.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.lacks_room || is_full(self.capacity, self.used)
    }
}

/// Whether new data finds no room on a device. (One that is nearly so may hold garbage: cleaning begins there.)
#[must_use]
pub fn is_full(capacity: u64, used: u64) -> bool {
    capacity > 0 && !has_room(capacity, used)
}

/// A served volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VolumeReport {
    /// `serving`, `waiting` or `closed`.
    pub state: String,
    /// Why it waits.
    pub reason: Option<String>,
    /// Bytes.
    pub size: u64,
    /// NBD clients.
    pub clients: usize,
    /// It is only looked after there: nobody asked for it.
    #[serde(default)]
    pub in_care: bool,
    /// What it takes; `None`: told by an older release.
    #[serde(default)]
    pub space: Option<Space>,
    /// The engine.
    pub engine: EngineStatus,
    /// How long its guests waited.
    #[serde(default)]
    pub latency_us: GuestLatency,
    /// It has lately got less than its policy reserves.
    #[serde(default)]
    pub reservation_missed: bool,
    /// How far it is if it moves to another pool.
    #[serde(default)]
    pub home_move: Option<HomeMove>,
}

impl Facts {
    /// Whether a device's node answers, and does not serve it.
    #[must_use]
    pub fn is_missing(&self, device: DeviceId) -> bool {
        let Some(record) = self.view.devices.get(&device) else { return false };
        let report = self.nodes.iter().find(|node| node.id == record.node).and_then(|node| node.report.as_ref());
        report.is_some_and(|report| !report.devices.iter().any(|served| served.id == device))
    }

    /// Whether a device has failed. What it holds may still be read, but nobody should count on that.
    #[must_use]
    pub fn has_failed(&self, device: DeviceId) -> bool {
        self.reports().flat_map(|report| &report.devices).any(|told| told.id == device && told.failed)
    }

    /// All reports that came.
    pub fn reports(&self) -> impl Iterator<Item = &NodeReport> {
        self.nodes.iter().filter_map(NodeFacts::told).chain(&self.unplaced)
    }

    /// A served volume; of two that both believe to serve it, the one that does not wait.
    #[must_use]
    pub fn volume(&self, id: VolumeId) -> Option<&VolumeReport> {
        let told = self.reports().filter_map(|report| report.volumes.get(&id));
        told.min_by_key(|volume| volume.state != "serving")
    }
}

impl NodeReport {
    /// What of it counts while its node is called down: not its devices, nor volumes that others have taken.
    #[must_use]
    pub fn while_down(mut self, view: &MetaState) -> Self {
        let is_of_owner = |finding: &&Finding| {
            view.volume(finding.volume).is_some_and(|volume| volume.register().generation == finding.generation)
        };
        let owned: BTreeSet<VolumeId> =
            self.findings.iter().filter(is_of_owner).map(|finding| finding.volume).collect();
        self.volumes.retain(|id, _| owned.contains(id));
        Self { devices: Vec::new(), carries: Vec::new(), unopened: Vec::new(), scrub: None, ..self }
    }

    /// What a storage node says; empty if it does not answer.
    pub async fn of_storage(node: &Node) -> Self {
        let devices = node.devices().await.unwrap_or_default();
        let counters = node.counters();
        Self {
            metadata_version: raft_meta::format::SNAPSHOT_VERSION,
            version: crate::version::get(),
            devices: devices.iter().map(|status| device_report(node, status)).collect(),
            counters: ProcessCounters {
                device_read_bytes: counters.device_read_bytes,
                device_reads: counters.device_reads,
                device_write_bytes: counters.device_write_bytes,
                device_writes: counters.device_writes,
                device_flushes: counters.device_flushes,
                corrupt_found: counters.corrupt_found,
                ..ProcessCounters::default()
            },
            ..Self::default()
        }
    }

    /// Adds the volumes of the process; `clients` counts those of a volume.
    pub fn add_volumes(&mut self, volumes: &VolumeManager, clients: impl Fn(VolumeId) -> usize) {
        for (id, status) in volumes.statuses() {
            self.counters.guest_read_bytes += status.counters.read_bytes;
            self.counters.guest_write_bytes += status.counters.write_bytes;
            let attached = volumes.serving(id);
            let in_care = attached.as_ref().is_some_and(|attached| attached.is_in_care());
            let latency_us = attached.as_ref().map(|one| one.latency.told(&one.share)).unwrap_or_default();
            let reservation_missed = attached.as_ref().is_some_and(|attached| attached.share.is_missed());
            let home_move = attached.and_then(|attached| attached.home_move(volumes.now()));
            let report = volume_report(&status, clients(id));
            self.volumes.insert(id, VolumeReport { in_care, latency_us, reservation_missed, home_move, ..report });
        }
        self.take_overs_waiting = volumes.take_overs_waiting();
        self.findings = volumes.all_findings();
        self.growths = volumes.growths_told();
    }
}

fn device_report(node: &Node, status: &DeviceStatus) -> DeviceReport {
    let &DeviceStatus { device, capacity, used, shards, members, failed, .. } = status;
    let counters = node.counters_of(device);
    let io = DeviceIo {
        reads: counters.device_reads,
        read_bytes: counters.device_read_bytes,
        writes: counters.device_writes,
        write_bytes: counters.device_write_bytes,
        flushes: counters.device_flushes,
        read_micros: counters.device_read_micros,
        write_micros: counters.device_write_micros,
        flush_micros: counters.device_flush_micros,
    };
    DeviceReport { id: device, capacity, used, shards, members, failed, lacks_room: node.lacks_room(device), io }
}

fn volume_report(status: &VolumeStatus, clients: usize) -> VolumeReport {
    let (state, reason) = match &status.health {
        Health::Serving => ("serving", None),
        Health::Waiting { reason, .. } => ("waiting", Some(reason.clone())),
        Health::Fenced(_) | Health::Closed => ("closed", None),
    };
    VolumeReport {
        state: state.into(),
        reason,
        size: status.size,
        clients,
        in_care: false,
        space: Some(space(status)),
        engine: engine_status(status),
        latency_us: GuestLatency::default(),
        reservation_missed: false,
        home_move: None,
    }
}

/// What an engine says that its volume takes.
#[must_use]
pub fn space(status: &VolumeStatus) -> Space {
    let &VolumeStatus { live_bytes, stored_bytes, held_bytes, borrowed_bytes, cold, elsewhere, .. } = status;
    Space {
        live_bytes,
        stored_bytes,
        saved_bytes: status.saved_bytes,
        held_bytes,
        pinned_garbage_bytes: status.pinned_garbage_bytes,
        borrowed_bytes,
        cold_bytes: cold.bytes,
        cold_live_bytes: cold.live_bytes,
        elsewhere_segments: elsewhere.segments,
        elsewhere_bytes: elsewhere.live_bytes,
    }
}

fn engine_status(status: &VolumeStatus) -> EngineStatus {
    let counters = status.counters;
    EngineStatus {
        members: status.members.len(),
        members_wanted: status.members_wanted,
        segments: status.segments,
        segments_with_holes: status.segments_with_holes,
        segments_lost: status.segments_lost,
        repair_rate: status.repair_rate,
        repair_gives_way: status.repair_gives_way,
        unchecked: status.unchecked,
        checked_epoch: status.checked_epoch.0,
        copy_waits_for: status.fetch_waits.map(str::to_owned),
        open_segments: status.open_segments,
        delta_bytes: status.delta_bytes,
        reads: counters.reads,
        read_bytes: counters.read_bytes,
        cache_hits: counters.cache_hits,
        cache_misses: counters.cache_misses,
        writes: counters.writes,
        write_bytes: counters.write_bytes,
        flushes: counters.flushes,
        batches: counters.batches,
        journal_bytes: counters.journal_bytes,
        row_bytes: counters.row_bytes,
        merge_reads: counters.merge_reads,
        seals: counters.seals,
        checkpoints: counters.checkpoints,
        set_changes: counters.set_changes,
        freed_segments: counters.freed_segments,
        copied_bytes: counters.copied_blocks * BLOCK_BYTES,
        queue_micros: counters.queue_micros,
        journal_micros: counters.journal_micros,
        flush_micros: counters.flush_micros,
    }
}
