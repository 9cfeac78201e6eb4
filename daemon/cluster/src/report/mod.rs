//! What processes report about themselves, and the [`Facts`] of a cluster that are gathered from these reports on request.
//!
//! Reports travel between nodes as JSON: fields are added, never changed. A field that the sender lacks has its default.

mod cache;
mod clients;
mod device;
mod finding;
mod host;
mod pool;
mod refused;
mod version;
mod volume;

pub use crate::wait_cause::WaitCause;
pub use cache::*;
pub use clients::*;
pub use device::*;
pub use finding::*;
pub use host::*;
pub use pool::*;
pub use refused::*;
pub use version::*;
pub use volume::*;

use raft_meta::MetaState;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use xsan_api::{DisconnectedClient, MetadataRole, UnopenedDisk};
use xsan_api::{ProcessCounters, ScrubReport};
use xsan_node::{Availability, Node};
use xsan_types::{DeviceId, NodeId, PoolId, VolumeId};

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
    pub fn reported(&self) -> Option<&NodeReport> {
        self.report.as_ref().or(self.while_down.as_ref())
    }

    /// The class that a device will get when the feature version permits that. A new cluster reaches it with its first pool.
    pub fn detected_class(&self, device: DeviceId) -> Option<&str> {
        self.report.as_ref()?.disks.get(&device)?.class.as_deref()
    }
}

/// What a process says of itself. Travels between nodes as JSON: fields are added, never changed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeReport {
    /// The newest version of the metadata that it knows (docs/design/metadata.md#feature-versions).
    pub metadata_version: u16,
    /// The version and commit of its program.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The clients that it has recently refused access to a volume.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<RefusedClient>,
    /// Where it serves NBD to clients of its host.
    pub nbd_socket: Option<std::path::PathBuf>,
    /// Where it serves NBD over TCP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nbd_tcp: Option<std::net::SocketAddr>,
    /// Its devices.
    pub devices: Vec<DeviceReport>,
    /// Volumes that it serves.
    pub volumes: BTreeMap<VolumeId, VolumeReport>,
    /// Volumes that it is taking over or handing over.
    pub taking: BTreeSet<VolumeId>,
    /// Volumes that it is opening or closing, for any reason.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub in_transition: BTreeSet<VolumeId>,
    /// The tokens of incomplete volumes whose writers run on its host (docs/design/ownership.md#incomplete-volumes).
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub writers: BTreeSet<u64>,
    /// Take-overs that are late, and what they have last waited for.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub take_overs_waiting: BTreeMap<VolumeId, String>,
    /// What it did.
    pub counters: ProcessCounters,
    /// Its clients that use a volume without a connection (docs/design/ownership.md#clients).
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub disconnected: BTreeMap<VolumeId, Vec<DisconnectedClient>>,
    /// Disconnected processes whose volume one of its clients has written to. They may have exited.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub write_conflicts: Vec<WriteConflict>,
    /// The number of its read-only connections to each volume. It need not serve that volume (docs/design/ownership.md#owners).
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub readers: BTreeMap<VolumeId, usize>,
    /// The clients that it has refused, and that may still need their volume.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub locked_out: Vec<LockedOut>,
    /// Clients that may not write, because others do.
    pub kept_out: Vec<KeptOut>,
    /// What its devices copy to other ones.
    #[serde(rename = "carries")]
    pub backfills: Vec<BackfillReport>,
    /// Service addresses, of volumes that it serves or was asked to serve.
    pub addresses: BTreeMap<VolumeId, AddressReport>,
    /// Disks that it should serve and cannot.
    pub unopened: Vec<UnopenedDisk>,
    /// What it knows of volumes' redundancy.
    pub findings: Vec<Finding>,
    /// Pools that fill, if it leads.
    pub growths: BTreeMap<PoolId, Growth>,
    /// How far it is with reading its shards again, and what it found.
    pub scrub: Option<ScrubReport>,
    /// Buckets of pools, as it reaches them.
    pub tiers: BTreeMap<PoolId, TierReport>,
    /// For how many seconds devices are offline, if it leads.
    pub away: BTreeMap<DeviceId, u64>,
    /// Its links to other hosts.
    pub links: LinkReport,
    /// How far its wall clock is ahead of the others, or behind if negative, if that matters (docs/design/metadata.md#the-clusters-time).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_skew_millis: Option<i64>,
    /// Its disks that answer too slowly.
    pub slow_disks: Vec<SlowDisk>,
    /// Its devices that are offline because their disks have stalled (docs/design/disks.md#stalled-disks). They are not in `devices`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stalled_devices: Vec<DeviceId>,
    /// How often one of its devices was opened, bypassed, went offline or returned. Only its own process needs that.
    #[serde(skip)]
    pub availability_changes: u64,
    /// Its disk I/O runs on threads, not on io_uring.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_io_uring: bool,
    /// The pools whose rebuild or move one of its devices throttles.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub throttled_pools: BTreeSet<PoolId>,
    /// The health of its disks.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub disks: BTreeMap<DeviceId, DiskReport>,
    /// Their errors.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub disk_errors: BTreeMap<DeviceId, DiskErrors>,
    /// Its devices whose shard index cannot be used, although their disks work.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failed_indexes: Vec<DeviceId>,
    /// The paths of its devices.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub paths: BTreeMap<DeviceId, String>,
    /// The scheduled backups that it runs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub backups: Vec<BackupProgress>,
    /// Its guests that a backup has frozen, and that it cannot thaw.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub frozen_guests: Vec<FrozenGuest>,
    /// If it has read its guests recently, those that it could not read, each with the cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unread_guests: Option<BTreeMap<String, String>>,
    /// What restarts of guests need to know, while they are in use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standing: Option<crate::restarts::Standing>,
    /// Its devices on which the metadata copy cannot be written.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stale_copies: Vec<DeviceId>,
    /// What is wrong with its system disk or its metadata replica, if anything.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub system_disk: Option<SystemDiskReport>,
    /// The log of its metadata replica lacks an entry that a disk or another host knows to be committed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_committed: bool,
    /// It is halted, because the metadata has two histories.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_diverged: bool,
    /// The nodes for which it keeps garbage, because they may have a newer history.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unmet: Vec<NodeId>,
    /// See [`raft_meta::raft::Unmet::missed_at`].
    pub missed_at: u64,
    /// Whether it can restart, and its HTTPS certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start: Option<StartReport>,
    /// Its memory budget.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<xsan_api::MemoryStatus>,
    /// The number of its workers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workers: Option<usize>,
}

impl Facts {
    /// Whether a device's node answers, and does not serve it.
    pub fn is_missing(&self, device: DeviceId) -> bool {
        let Some(record) = self.view.devices.get(&device) else { return false };
        let report = self.nodes.iter().find(|node| node.id == record.node).and_then(|node| node.report.as_ref());
        report.is_some_and(|report| !report.devices.iter().any(|served| served.id == device))
    }

    /// Whether a device has failed. What it holds may still be read, but nobody should count on that.
    pub fn has_failed(&self, device: DeviceId) -> bool {
        self.reports().flat_map(|report| &report.devices).any(|reported| reported.id == device && reported.failed)
    }

    /// All reports that came.
    pub fn reports(&self) -> impl Iterator<Item = &NodeReport> {
        self.nodes.iter().filter_map(NodeFacts::reported).chain(&self.unplaced)
    }

    /// A served volume; of two that both believe to serve it, the one that does not wait.
    pub fn volume(&self, id: VolumeId) -> Option<&VolumeReport> {
        let reported = self.reports().filter_map(|report| report.volumes.get(&id));
        reported.min_by_key(|volume| volume.state != "serving")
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
        Self { devices: Vec::new(), backfills: Vec::new(), unopened: Vec::new(), scrub: None, ..self }
    }

    /// What a storage node says.
    pub async fn of_storage(node: &Node) -> Self {
        let availability_changes = node.availability_changes();
        let (offline, devices): (Vec<_>, Vec<_>) =
            node.statuses().into_iter().partition(|(_, availability)| *availability == Availability::Offline);
        let counters = node.counters();
        Self {
            metadata_version: raft_meta::format::FEATURE_VERSION,
            version: crate::version::get(),
            throttled_pools: node.throttled_pools(),
            devices: devices.iter().map(|(status, _)| device_report(node, status)).collect(),
            stalled_devices: offline.iter().map(|(status, _)| status.device).collect(),
            availability_changes,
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
}

/// What processes say of themselves.
#[derive(Debug, Default)]
pub struct Reports {
    /// Nodes that answer.
    pub nodes: BTreeMap<NodeId, NodeReport>,
    /// Processes that serve volumes and are no node.
    pub others: Vec<NodeReport>,
}

impl Reports {
    /// All of them.
    pub fn all(&self) -> impl Iterator<Item = &NodeReport> {
        self.nodes.values().chain(&self.others)
    }
}
