//! What can be asked of the metadata. Stored in the log: see docs/format/meta.md before touching a variant.

use crate::absence::Job;
use crate::addresses::AddressCommand;
use crate::attachments::AttachmentChange;
use crate::backups::BackupCommand;
use crate::format::{
    ABSENCE_SINCE, ATTACHMENTS_SINCE, BACKUP_SCHEDULES_SINCE, BANDS_SINCE, GIVE_UP_SINCE, INCOMPLETE_SINCE,
    LIMITS_SINCE, OPTIONS_SINCE, POOL_CHANGES_SINCE, REDIRECT_SINCE, RETURNS_SINCE, REVERT_SINCE, SAFEGUARDS_SINCE,
    SHARED_SINCE, SNAPSHOT_VERSION_UNREPORTED, SNAPSHOTS_SINCE, TRASH_SINCE,
};
use crate::hosts::{Authority, Candidacy, TokenRecord};
use crate::incomplete::IncompleteCommand;
use crate::name::Name;
use crate::options::{Changes, OnFull, Target};
use crate::policies::PolicyCommand;
use crate::pool_changes::PoolCommand;
use crate::safeguards::SafeguardCommand;
use crate::snapshots::SnapshotCommand;
use crate::state::{AckPolicy, MetaState, NodeState};
use crate::tiers::Tier;
use crate::trash::TrashCommand;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xsan_placement::{DeviceState, FailureDomain};
use xsan_types::{
    ChangeToken, DeviceId, Epoch, Generation, NodeId, PoolId, Register, RegisterChange, Scheme, SegmentName, VolumeId,
};

/// A command. Version 1 of the envelope holds exactly this enum in postcard: variants are numbered in order and their fields
/// are positional, so new variants go to the end and a changed field makes a new version. What is new waits until all
/// hosts know it: [`Command::version`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Makes a node known (state joining). Answer: [`Outcome::Node`].
    AddNode {
        /// Its name.
        name: Name,
        /// The machine it runs on.
        host: Name,
        /// The machine's rack.
        rack: Option<Name>,
        /// The rack's zone.
        zone: Option<Name>,
    },
    /// Makes a device known (state in).
    AddDevice {
        /// From its superblock.
        device: DeviceId,
        /// The node that serves it.
        node: NodeId,
        /// Bytes it can hold.
        capacity: u64,
    },
    /// A node changes its state. Removal needs that no placement group names its devices.
    SetNodeState {
        /// Which.
        node: NodeId,
        /// Its new state.
        state: NodeState,
    },
    /// A device is taken out of placement or back in.
    SetDeviceState {
        /// Which.
        device: DeviceId,
        /// Its new state.
        state: DeviceState,
    },
    /// Makes a pool and places its groups. Answer: [`Outcome::Pool`].
    CreatePool {
        /// Its name.
        name: Name,
        /// Redundancy.
        scheme: Scheme,
        /// What fails together; default: node in a cluster on one host, else host. On several hosts `node` means host, because
        /// nodes of one host fail together.
        failure_domain: Option<FailureDomain>,
        /// Number of placement groups; default: about 100 positions a device.
        pg_count: Option<u32>,
        /// Acknowledgement of new volumes.
        ack: AckPolicy,
    },
    /// Removes a pool that has no volumes.
    DeletePool {
        /// Which.
        pool: PoolId,
    },
    /// Plans where the pool's data goes under the nodes and devices as they are now (P11). No change: no move.
    PlanMove {
        /// Which.
        pool: PoolId,
        /// Leave holes if there are fewer failure domains than positions (at least k).
        holes_allowed: bool,
    },
    /// The planned table is the table at once, whatever has been carried. Moves end by `PlaceEmptied`.
    FinishMove {
        /// Which.
        pool: PoolId,
    },
    /// The planned table is forgotten at once: only before anybody has written by it.
    CancelMove {
        /// Which.
        pool: PoolId,
    },
    /// Makes a volume. Answer: [`Outcome::Volume`].
    CreateVolume {
        /// Its name.
        name: Name,
        /// Its pool.
        pool: PoolId,
        /// Bytes, a multiple of 4096.
        size: u64,
        /// Default: the pool's.
        ack: Option<AckPolicy>,
    },
    /// Gives a volume another name; nothing else changes (P2).
    RenameVolume {
        /// Which.
        volume: VolumeId,
        /// Its new name.
        name: Name,
    },
    /// Changes when a volume's writes are acknowledged; its owner sees it at its next start.
    SetVolumePolicy {
        /// Which.
        volume: VolumeId,
        /// The new policy.
        ack: AckPolicy,
    },
    /// A change of a volume's register, conditional as P2 says. Answer: [`Outcome::Register`].
    ChangeRegister {
        /// Which.
        volume: VolumeId,
        /// The writer's generation.
        generation: Generation,
        /// The version it knows.
        version: u64,
        /// Drawn at random by the writer, once per change: a repeat carries the same.
        token: ChangeToken,
        /// What.
        change: RegisterChange,
    },
    /// As [`RegisterChange::Pin`], of the first release. Nobody proposes it.
    PinCheckpoint {
        /// Which.
        volume: VolumeId,
        /// The writer's generation.
        generation: Generation,
        /// The version it knows.
        version: u64,
        /// As in `ChangeRegister`.
        token: ChangeToken,
    },
    /// As [`RegisterChange::Unpin`], of the first release. Nobody proposes it.
    UnpinCheckpoint {
        /// Which.
        volume: VolumeId,
        /// The writer's generation.
        generation: Generation,
        /// The version it knows.
        version: u64,
        /// As in `ChangeRegister`.
        token: ChangeToken,
        /// Segment of the pinned root.
        segment: SegmentName,
    },
    /// The cluster's certificate authority; once.
    SetAuthority(Authority),
    /// Makes a join token. Its secret never comes here.
    AddToken {
        /// Drawn at random by whoever makes it.
        number: u64,
        /// What is kept of it.
        token: TokenRecord,
        /// The wall clock of whoever makes it: expired tokens are forgotten.
        now_millis: u64,
    },
    /// A token lets nobody in any more.
    RevokeToken {
        /// Which.
        number: u64,
    },
    /// A host joins (state joining). The same request again changes nothing. Answer: [`Outcome::Node`].
    AdmitNode(Candidacy),
    /// A node listens elsewhere.
    SetNodeAddress {
        /// Which.
        node: NodeId,
        /// `host:port`.
        address: String,
    },
    /// Gives a node another name.
    RenameNode {
        /// Which.
        node: NodeId,
        /// Its new name.
        name: Name,
    },
    /// A node was seen to be in another state than the metadata says.
    ReportNode {
        /// Which.
        node: NodeId,
        /// The term of the leader that saw it: refused in the log of a later one, which sees for itself.
        term: u64,
        /// What the metadata said then: refused if it says something else by now.
        from: NodeState,
        /// What was seen.
        to: NodeState,
        /// When, milliseconds since 1970.
        now_millis: u64,
        /// Why, for people.
        reason: String,
    },
    /// A node took a volume over, or let it go. Refused if a newer generation was noted.
    VolumeServed {
        /// Which.
        volume: VolumeId,
        /// The ownership.
        generation: Generation,
        /// Who; `None`: nobody any more.
        node: Option<NodeId>,
    },
    /// All that a device held of positions that leave it is at their new places. When that is so for all of them the planned
    /// table is the table (docs/design/placement.md#moves).
    PlaceEmptied {
        /// The pool that moves.
        pool: PoolId,
        /// The `map_epoch` of the pool under which it was seen: refused under another one.
        map_epoch: Epoch,
        /// Which.
        device: DeviceId,
    },
    /// Forgets a device that no table names.
    RemoveDevice {
        /// Which.
        device: DeviceId,
    },
    /// Service addresses (docs/design/hosts.md#service-addresses).
    ServiceAddress(AddressCommand),
    /// A device is lost with all it held: it is out for good, and nobody waits for it any more.
    LoseDevice {
        /// Which.
        device: DeviceId,
    },
    /// Sets the option `shared` in a cluster below version 19.
    ShareVolume {
        /// Which.
        volume: VolumeId,
        /// Whether several clients may write to it at a time.
        shared: bool,
    },
    /// Sets the option `on-full` in a cluster below version 19.
    SetOnFull {
        /// Which.
        pool: PoolId,
        /// What.
        on_full: OnFull,
    },
    /// Sets the option `quota` in a cluster below version 19.
    SetQuota {
        /// Which.
        volume: VolumeId,
        /// Bytes; `None`: no limit any more.
        bytes: Option<u64>,
    },
    /// Sets the option `rebuild-after` in a cluster below version 19.
    SetRebuildAfter {
        /// Which.
        pool: PoolId,
        /// 0: not before somebody says so.
        seconds: u32,
    },
    /// Devices are offline for too long: they are out until they come back.
    AutoOut {
        /// Those of them that are in.
        devices: BTreeSet<DeviceId>,
        /// The map under which that was decided: refused under another one.
        epoch: Epoch,
    },
    /// A node will be offline for a while: nobody else is to rebuild what it holds. Ends when it is up after it was down.
    SetMaintenance {
        /// Which.
        node: NodeId,
        /// How long it may be offline; 0: it is over.
        seconds: u32,
    },
    /// Pauses work of the cluster, or lets it go on.
    PauseJob {
        /// What.
        job: Job,
        /// Whether it rests.
        paused: bool,
    },
    /// While the pool moves: what is on its way to devices that are out goes to others (docs/design/placement.md#older-feature-versions).
    /// No change: nothing happens.
    RedirectMove {
        /// Which.
        pool: PoolId,
    },
    /// Snapshots and clones (docs/design/index.md#snapshots).
    Snapshot(SnapshotCommand),
    /// Deleted volumes that can be had back.
    Trash(TrashCommand),
    /// Gives a pool a bucket, or takes it away (docs/design/object-storage.md#cold-tier).
    SetTier {
        /// Which.
        pool: PoolId,
        /// `None`: it has none any more, and nothing is there that anybody needs.
        tier: Option<Tier>,
    },
    /// What volumes are held to (docs/design/scheduling.md#policies-and-rate-limits).
    Policy(PolicyCommand),
    /// Volumes that change their pool (docs/design/index.md#changing-pools).
    Pool(PoolCommand),
    /// Volumes may write bands (docs/design/writes.md#rows-and-bands). It changes nothing but the version of the state.
    AllowBands,
    /// From now on the positions of devices that are marked out automatically are remembered (docs/design/disks.md#returning-disks).
    /// It changes nothing but the version.
    RememberPositions,
    /// Positions that are on their way from devices which have returned go back to these (docs/design/placement.md#older-feature-versions).
    /// If there are none it changes nothing but the version.
    RevertMove {
        /// Whose data moves.
        pool: PoolId,
    },
    /// Positions that are on their way to full devices go to devices without positions instead
    /// (docs/design/placement.md#older-feature-versions).
    Divert {
        /// Whose data moves.
        pool: PoolId,
        /// The full devices.
        from: BTreeSet<DeviceId>,
        /// Devices that have space. Those that have positions of the pool are left out.
        to: BTreeSet<DeviceId>,
    },
    /// Suspect volumes, and the other safeguards of version 18.
    Safeguard(SafeguardCommand),
    /// Raises the cluster's feature version (docs/design/metadata.md#feature-versions). See [`crate::MetaState::raise_command`].
    RaiseVersion {
        /// A version that all hosts support.
        version: u16,
    },
    /// Sets or resets options of one object, all or none (docs/design/metadata.md#options). See [`crate::MetaState::option_commands`].
    SetOptions {
        /// The volume, pool or policy.
        target: Target,
        /// The new values.
        changes: Changes,
    },
    /// Starts a move, or changes the targets of the running one (docs/design/placement.md#the-planner).
    /// It replaces `PlanMove`, `RedirectMove`, `RevertMove` and `Divert`.
    Rebalance(crate::moves::Rebalance),
    /// Backup schedules (docs/design/management.md#scheduled-backups).
    Backup(BackupCommand),
    /// Clients attach to volumes or detach from them, in this order (docs/design/ownership.md#clients). It is never refused.
    Attachments(Vec<AttachmentChange>),
    /// Volumes that an import or restore is writing (docs/design/ownership.md#incomplete-volumes).
    Incomplete(IncompleteCommand),
    /// Changes records (docs/design/metadata.md#records).
    Records(crate::records::Transaction),
    /// Removes a device that is marked lost, also while tables or journal sets name it (docs/design/disks.md#giving-up). It can be repeated.
    RemoveLostDevice {
        /// The device.
        device: DeviceId,
    },
    /// Creates a volume, pool or policy together with its settings (docs/design/metadata.md#options).
    Create(Box<crate::Creation>),
    /// Sets a schedule and changes its records, both or neither. See [`crate::NewSchedule::with`].
    SetSchedule {
        /// The schedule.
        schedule: crate::NewSchedule,
        /// Its time zone and its guest.
        records: crate::records::Transaction,
    },
    /// Device classes (docs/design/placement.md#device-classes).
    Class(Box<crate::ClassCommand>),
    /// As [`Command::AdmitNode`], for the witness (docs/design/hosts.md#the-witness).
    AdmitWitness(Candidacy),
    /// Applies several commands together or not at all (docs/design/management.md#repeated-requests).
    Batch(Box<crate::Batch>),
    /// Claims a volume, fences its former writers, or guards a batch against new clients.
    Ownership(crate::ownership::OwnershipCommand),
}

impl Command {
    /// The feature version that introduced this command. A replica of an older release stops at it (docs/design/metadata.md#feature-versions).
    pub fn version(&self) -> u16 {
        match self {
            Self::ShareVolume { .. } => SHARED_SINCE,
            Self::SetOnFull { .. } | Self::SetQuota { .. } => LIMITS_SINCE,
            Self::PauseJob { job: Job::Fetch, .. } => crate::format::HISTORY_SINCE,
            Self::SetRebuildAfter { .. }
            | Self::AutoOut { .. }
            | Self::SetMaintenance { .. }
            | Self::PauseJob { .. } => ABSENCE_SINCE,
            Self::RedirectMove { .. } => REDIRECT_SINCE,
            Self::Snapshot(SnapshotCommand::DeleteUnmapped { .. }) => crate::format::MAPPINGS_SINCE,
            Self::Snapshot(SnapshotCommand::StopFlattening { .. } | SnapshotCommand::Expect { .. }) => {
                crate::format::AUTOMATION_SINCE
            }
            Self::Batch(batch) => batch.version(),
            Self::Ownership(_) => crate::format::OWNERSHIP_SINCE,
            Self::ChangeRegister {
                change: RegisterChange::Pin | RegisterChange::Unpin(_) | RegisterChange::RollBack { .. },
                ..
            }
            | Self::Snapshot(_) => SNAPSHOTS_SINCE,
            Self::Trash(_) | Self::SetTier { .. } => TRASH_SINCE,
            Self::Policy(command) => command.version(),
            Self::Pool(_) => POOL_CHANGES_SINCE,
            Self::AllowBands => BANDS_SINCE,
            Self::RememberPositions => RETURNS_SINCE,
            Self::RevertMove { .. } | Self::Divert { .. } => REVERT_SINCE,
            Self::Safeguard(_) => SAFEGUARDS_SINCE,
            Self::Rebalance(_) => OPTIONS_SINCE,
            Self::Backup(_) => BACKUP_SCHEDULES_SINCE,
            Self::Attachments(_) => ATTACHMENTS_SINCE,
            Self::Incomplete(_) => INCOMPLETE_SINCE,
            Self::Records(transaction) => transaction.version(),
            Self::RemoveLostDevice { .. } => GIVE_UP_SINCE,
            Self::Class(command) => command.version(),
            Self::AdmitWitness(_) => crate::format::WITNESS_SINCE,
            Self::Create(creation) => creation.version(),
            Self::SetSchedule { records, .. } => records.version().max(crate::format::CLOCKS_SINCE),
            Self::RaiseVersion { version } => OPTIONS_SINCE.max(*version),
            Self::SetOptions { changes, .. } => {
                changes.keys().map(|tag| tag.definition().since).fold(OPTIONS_SINCE, u16::max)
            }
            _ => SNAPSHOT_VERSION_UNREPORTED,
        }
    }
}

impl MetaState {
    /// The command that raises the feature version to `version`, which all hosts must support; `None` if it is that high already.
    pub fn raise_command(&self, version: u16) -> Option<Command> {
        (version > self.version).then_some(Command::RaiseVersion { version })
    }
}

/// What a command that was not refused has done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It is done; there is nothing to tell.
    Done,
    /// A new node.
    Node(NodeId),
    /// A new pool.
    Pool(PoolId),
    /// A new volume.
    Volume(VolumeId),
    /// The register after the change.
    Register(Register),
    /// The record of a volume's owner has replaced this one, of another node.
    Displaced(crate::Served),
}
