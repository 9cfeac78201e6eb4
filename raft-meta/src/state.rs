//! What the cluster knows about itself. Data and queries; every change goes through [`MetaState::apply`].

use crate::absence::Job;
use crate::addresses::AddressRecord;
use crate::attachments::{Attachment, ClientId};
use crate::backups::BackupSchedule;
use crate::format::SNAPSHOT_VERSION_UNREPORTED;
use crate::hosts::Hosts;
use crate::incomplete::Incomplete;
use crate::name::Name;
use crate::options::{SHARED, Tag, Target};
use crate::policies::Policies;
use crate::pool_changes::Leaving;
use crate::records::RecordKey;
use crate::register::VolumeRegister;
use crate::safeguards::Safeguards;
use crate::sharing::{Shared, SharedMap};
use crate::snapshots::{PinId, PinRecord, Schedule};
use crate::tiers::Tier;
use crate::tombstones::Tombstones;
use crate::trash::Trashed;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use xsan_placement::{Device, DeviceState, FailureDomain, FormerPositions, PgTable, PlacementError, Topology};
use xsan_types::{
    BLOCK_BYTES, ClusterId, DeviceId, Epoch, NodeId, PoolId, Register, RegisterView, Scheme, VolumeId, VolumeState,
};

/// Largest size of a volume: what a signed 64-bit file offset of a client can name, in whole blocks.
pub const VOLUME_BYTES_MAX: u64 = (1 << 63) - BLOCK_BYTES;

/// Where a node is in its life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// Known; holds no data yet: placement does not use it.
    #[default]
    Joining,
    /// Serves.
    Up,
    /// Did not answer of late.
    Suspect,
    /// Away; its positions wait for it.
    Down,
    /// Is being emptied: placement does not use it.
    Draining,
    /// Gone for good; the id stays used.
    Removed,
}

impl NodeState {
    /// Whether placement may put data on the node's devices.
    #[must_use]
    pub fn takes_data(self) -> bool {
        matches!(self, Self::Up | Self::Suspect | Self::Down)
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// A storage process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Identity.
    pub id: NodeId,
    /// What people call it; unique among nodes that are not removed.
    pub name: Name,
    /// The machine it runs on.
    pub host: Name,
    /// The rack of the machine.
    pub rack: Option<Name>,
    /// The zone of the rack.
    pub zone: Option<Name>,
    /// Where it is in its life.
    pub state: NodeState,
}

/// A disk of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceRecord {
    /// Identity, from its superblock.
    pub id: DeviceId,
    /// The node that serves it.
    pub node: NodeId,
    /// Capacity in bytes: its weight in placement.
    pub capacity: u64,
    /// Whether placement may use it.
    pub state: DeviceState,
}

/// When a write is acknowledged (R1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AckPolicy {
    /// All members of the journal set have it.
    #[default]
    Replicated,
    /// All members have flushed it.
    Persisted,
}

impl fmt::Display for AckPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Volumes with one redundancy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// Identity.
    pub id: PoolId,
    /// What people call it; unique among pools.
    pub name: Name,
    /// Redundancy of its segments.
    pub scheme: Scheme,
    /// No two positions of a group share one.
    pub failure_domain: FailureDomain,
    /// Acknowledgement of new volumes.
    pub ack: AckPolicy,
    /// Epoch in which `table` or `next` changed last: shard writes older than it are refused for positions that moved (P11).
    pub map_epoch: Epoch,
    /// Where data is.
    pub table: Arc<PgTable>,
    /// Where data is going, while it moves: written there, and read there first (P11).
    pub next: Option<Arc<PgTable>>,
}

impl Pool {
    /// The table by which positions have their places now.
    pub fn places(&self) -> &PgTable {
        self.next.as_deref().unwrap_or(&self.table)
    }
}

/// A virtual disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Identity; never used again, not even after deletion.
    pub id: VolumeId,
    /// What people call it; unique among volumes, and in the trash. Of a deleted one: its last name.
    pub name: Name,
    /// Where its segments go.
    pub pool: PoolId,
    /// When its writes are acknowledged.
    pub ack: AckPolicy,
    /// Its register, with what makes repeated changes answerable.
    pub register: VolumeRegister,
}

impl Volume {
    /// The register (P2).
    pub fn register(&self) -> &Register {
        self.register.get()
    }

    /// Whether it is deleted: only the tombstone is left.
    pub fn is_deleted(&self) -> bool {
        self.register().state == VolumeState::Deleted
    }

    /// What nodes need to know of the register to free what no longer counts.
    pub fn register_view(&self) -> RegisterView {
        self.register.view(self.id)
    }
}

/// The whole metadata of a cluster. Maps are ordered by id; sums of everything fit memory many times over (a volume costs
/// under 1 KiB, a placement group about 32 bytes a position). Clones share everything that grows with the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaState {
    /// Identity of the cluster.
    pub cluster: ClusterId,
    /// All nodes share one host and that is known (`xsan dev`): nodes count as failure domains.
    pub single_host: bool,
    /// Version of the cluster map.
    pub epoch: Epoch,
    /// All nodes ever known, removed ones too.
    pub nodes: Shared<BTreeMap<NodeId, Node>>,
    /// All devices of nodes that are not removed.
    pub devices: Shared<BTreeMap<DeviceId, DeviceRecord>>,
    /// All pools.
    pub pools: BTreeMap<PoolId, Pool>,
    /// All volumes, and recently deleted ones. Absence frees nothing (P2): see [`Self::is_deleted`].
    pub volumes: SharedMap<VolumeId, Volume>,
    /// Names of volumes that are neither deleted nor in the trash.
    pub volume_names: SharedMap<Name, VolumeId>,
    /// The next node's id.
    pub(crate) next_node: NodeId,
    /// The next pool's id.
    pub(crate) next_pool: PoolId,
    /// The next volume's id.
    pub(crate) next_volume: VolumeId,
    /// Hosts as members of the cluster.
    pub hosts: Hosts,
    /// Of pools that move: devices that hold nothing any more which is not at its new place (docs/design/placement.md#moves).
    pub emptied: Shared<BTreeMap<PoolId, BTreeSet<DeviceId>>>,
    /// Devices that were removed: a node that was offline then must not bring them back.
    pub removed_devices: Shared<BTreeSet<DeviceId>>,
    /// Of volumes that have one (docs/design/hosts.md#service-addresses).
    pub addresses: SharedMap<VolumeId, AddressRecord>,
    /// Devices that somebody has said are lost with all they held, and that are still named by tables or journal sets
    /// (docs/design/disks.md#giving-up). They are out for good.
    pub lost_devices: BTreeSet<DeviceId>,
    /// Derived from the option `shared`; use [`Self::is_shared`].
    pub shared: Shared<BTreeSet<VolumeId>>,
    /// Derived from the option `on-full`; use [`Self::on_full`].
    pub waiting_pools: BTreeSet<PoolId>,
    /// Derived from the option `quota`; use [`Self::quota`].
    pub quotas: SharedMap<VolumeId, u64>,
    /// Derived from the option `rebuild-after`; use [`Self::rebuild_after`].
    pub(crate) rebuild_after: BTreeMap<PoolId, u32>,
    /// Devices that are out because they were offline for too long. They are taken in again when they are back.
    pub auto_out: BTreeSet<DeviceId>,
    /// Nodes that will be offline for so many seconds at most.
    pub(crate) maintenance: BTreeMap<NodeId, u32>,
    /// Work that rests until somebody lets it go on.
    pub(crate) paused: BTreeSet<Job>,
    /// Of pools that move: what `next` was before it was changed, the oldest first (docs/design/placement.md#older-feature-versions).
    pub(crate) redirected: BTreeMap<PoolId, Vec<Arc<PgTable>>>,
    /// What is kept of pinned checkpoints, by volume and by the number of the root's segment.
    pub(crate) pins: SharedMap<VolumeId, BTreeMap<u64, PinRecord>>,
    /// Pins of other volumes that clones need.
    pub(crate) origins: SharedMap<VolumeId, BTreeSet<PinId>>,
    /// Clones that copy what they read of others.
    pub flattening: Shared<BTreeSet<VolumeId>>,
    /// Volumes that are snapshotted regularly.
    pub schedules: SharedMap<VolumeId, Schedule>,
    /// Deleted volumes that can be had back.
    pub trash: SharedMap<VolumeId, Trashed>,
    /// Buckets of pools.
    pub tiers: BTreeMap<PoolId, Tier>,
    /// What volumes are held to.
    pub policies: Policies,
    /// Volumes that may have data in pools that are not their own any more.
    pub leaving: SharedMap<VolumeId, Leaving>,
    /// Reads and writes a second that may be reserved, for all volumes together.
    pub reservable_iops: u64,
    /// What devices held when they were marked out automatically. One that returns stays listed, without positions, while its share moves back.
    pub(crate) former_positions: Shared<BTreeMap<PoolId, FormerPositions>>,
    /// What version 18 adds.
    pub safeguards: Safeguards,
    /// Backup schedules, by name.
    pub backup_schedules: Shared<BTreeMap<Name, BackupSchedule>>,
    /// The clients of each volume that has any.
    #[serde(serialize_with = "crate::attachments::as_pairs")]
    pub attachments: SharedMap<VolumeId, BTreeMap<ClientId, Attachment>>,
    /// Volumes that an import or restore has not finished writing.
    pub incomplete: SharedMap<VolumeId, Incomplete>,
    /// Deleted volumes.
    pub(crate) tombstones: Tombstones,
    /// For each pool whose placement groups were split, how many it had at first.
    pub(crate) first_groups: BTreeMap<PoolId, u32>,
    /// See [`Self::record`].
    #[serde(serialize_with = "crate::records::without_secrets_if_shown")]
    pub(crate) records: SharedMap<RecordKey, Vec<u8>>,
    // A new field goes here, with a row in `migration::snapshot` and a comparison in `changes`.
    /// Derived from `origins`: each pin with each clone that needs it.
    #[serde(skip)]
    pub(crate) clones: SharedMap<(PinId, VolumeId), ()>,
    /// Derived from `trash`: its volumes by name.
    #[serde(skip)]
    pub(crate) trash_names: SharedMap<Name, VolumeId>,
    // The following two are stored before all others.
    /// The options that are set; see [`Self::option`].
    #[serde(skip)]
    pub(crate) options: SharedMap<(Target, Tag), u64>,
    /// See [`Self::version`].
    #[serde(skip)]
    pub(crate) version: u16,
}

impl MetaState {
    /// A cluster without anything. Ids start at 1: 0 never names a thing.
    pub fn new(cluster: ClusterId, single_host: bool) -> Self {
        Self {
            cluster,
            single_host,
            epoch: Epoch(1),
            next_node: NodeId(1),
            next_pool: PoolId(1),
            next_volume: VolumeId(1),
            version: SNAPSHOT_VERSION_UNREPORTED,
            ..Self::default()
        }
    }

    /// A copy that lists only this volume and those whose data it reads. It is for computing that volume's status, and is not a
    /// valid state: other tables still have entries for the other volumes.
    #[must_use]
    pub fn only(&self, volume: Option<VolumeId>) -> Self {
        let origins = volume.and_then(|id| self.origins.get(&id)).into_iter().flatten().map(|pin| pin.volume);
        let volumes = origins.chain(volume).filter_map(|id| Some((id, self.volume(id)?.clone()))).collect();
        let named = volume.filter(|id| !self.is_trashed(*id)).and_then(|id| self.volume(id));
        let volume_names = named.map(|volume| (volume.name.clone(), volume.id)).into_iter().collect();
        Self { volumes, volume_names, ..self.clone() }
    }

    /// Fills the derived indexes of a state that was decoded.
    pub(crate) fn build_indexes(&mut self) {
        let pairs = self.origins.iter().flat_map(|(clone, pins)| pins.iter().map(|pin| ((*pin, *clone), ())));
        self.clones = pairs.collect();
        self.trash_names = self.trashed().map(|(volume, _)| (volume.name.clone(), volume.id)).collect();
    }

    /// The cluster's feature version: that of the newest command applied so far. Every host must support it. It never
    /// drops, because the log may still contain the command.
    pub fn version(&self) -> u16 {
        self.version
    }

    /// A node that is not removed, by id.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id).filter(|node| node.state != NodeState::Removed)
    }

    /// A node that is not removed, by name.
    pub fn node_named(&self, name: &str) -> Option<&Node> {
        self.nodes.values().find(|node| node.state != NodeState::Removed && node.name.as_str() == name)
    }

    /// A pool by name.
    pub fn pool_named(&self, name: &str) -> Option<&Pool> {
        self.pools.values().find(|pool| pool.name.as_str() == name)
    }

    /// The pool named `default`, or else the oldest with redundancy, or else the oldest. Only a single node has a default pool
    /// without redundancy.
    pub fn default_pool(&self) -> Option<&Pool> {
        let is_redundant = |pool: &&Pool| pool.scheme.tolerates() > 0;
        let pool = self.pool_named("default").or_else(|| self.pools.values().find(is_redundant));
        pool.or_else(|| self.pools.values().next()).filter(|pool| is_redundant(pool) || self.data_nodes().count() <= 1)
    }

    /// A volume that is not deleted, by id. It may be in the trash.
    pub fn volume(&self, id: VolumeId) -> Option<&Volume> {
        self.volumes.get(&id).filter(|volume| !volume.is_deleted())
    }

    /// The volumes that are not deleted, by id. It includes those in the trash.
    pub fn live_volumes(&self) -> impl DoubleEndedIterator<Item = &Volume> {
        self.volumes.values().filter(|volume| !volume.is_deleted())
    }

    /// A volume that is neither deleted nor in the trash, by name.
    pub fn volume_named(&self, name: &str) -> Option<&Volume> {
        self.volume_names.get(name).and_then(|id| self.volumes.get(id))
    }

    /// Whether several clients may write to a volume at a time: a cluster file system in the guests, or an application that sees to it.
    pub fn is_shared(&self, volume: VolumeId) -> bool {
        self.flag(Target::Volume(volume), SHARED)
    }

    /// Whether nothing will ever be had of a device again: it was lost, or removed.
    pub fn is_given_up(&self, device: DeviceId) -> bool {
        self.lost_devices.contains(&device) || self.removed_devices.contains(&device)
    }

    /// Devices of a node.
    pub fn devices_of(&self, node: NodeId) -> impl Iterator<Item = &DeviceRecord> {
        self.devices.values().filter(move |device| device.node == node)
    }

    /// Volumes whose registered journal set names a device. It may be all that has their newest writes, whether anybody serves them or not.
    pub fn journals_on(&self, device: DeviceId) -> impl Iterator<Item = &Volume> {
        let is_named = move |volume: &&Volume| {
            let set = volume.register().set.as_ref().filter(|_| !volume.is_deleted());
            set.is_some_and(|set| set.members.iter().any(|member| member.device == device))
        };
        self.volumes.values().filter(is_named)
    }

    /// The devices as placement sees them. Devices of nodes that join, drain or are removed are out.
    ///
    /// # Errors
    /// None that [`MetaState::apply`] lets happen; the checks of [`Topology::new`] are repeated.
    pub fn topology(&self) -> Result<Topology, PlacementError> {
        self.topology_in(None)
    }

    /// The same with the devices of other classes out. They stay listed, because they may be holders (P11).
    pub(crate) fn topology_in(&self, class: Option<&Name>) -> Result<Topology, PlacementError> {
        let text = |name: &Option<Name>| name.as_ref().map_or_else(String::new, |name| name.as_str().to_owned());
        let device = |device: &DeviceRecord| {
            let node = self.nodes.get(&device.node)?;
            Some(Device {
                id: device.id,
                node: device.node,
                host: node.host.as_str().to_owned(),
                rack: text(&node.rack),
                zone: text(&node.zone),
                weight: device.capacity,
                state: if node.state.takes_data() && self.is_in_class(device.id, class) {
                    device.state
                } else {
                    DeviceState::Out
                },
            })
        };
        Topology::new(self.devices.values().filter_map(device).collect())
    }
}
