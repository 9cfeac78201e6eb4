//! What a volume needs from the layer below: journal members and segments. `lsm-block` owns the trait, `pool` implements it.

pub mod stand_ins;

use crate::segment::Band;
use stand_ins::StandIn;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Buf;
use xsan_env::runtime::BoxFuture;
use xsan_types::{
    Appended, BLOCK_BYTES, ChangeToken, CheckpointRef, ClosedMember, Crc32c, DeviceId, Epoch, ErrorKind, FlushRequest,
    Generation, Incarnation, MemberRef, PgId, PoolId, Register, RegisterChange, RegisterError, RegisterView,
    SealedSegment, SegmentName, SetId, ShardId, ShardIndex, VolumeId, crc32c,
};

/// Result of a store call.
pub type StoreResult<T> = BoxFuture<'static, Result<T, StoreError>>;

/// Why the store refused or failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// A device does not answer; nothing is known of the outcome.
    #[error("device {device} does not answer")]
    Unavailable {
        /// Which.
        device: DeviceId,
    },
    /// Fewer healthy positions or shards than needed; waits until a node returns.
    #[error("only {found} of the {needed} required shards are reachable")]
    TooFew {
        /// Reachable.
        found: usize,
        /// Needed.
        needed: usize,
    },
    /// The member is closed or its process is gone: its set takes no more (P3).
    #[error("the journal member on device {device} is closed")]
    Closed {
        /// Which.
        device: DeviceId,
    },
    /// No space.
    #[error("no space left in the pool")]
    NoSpace,
    /// No such set, segment or shard there.
    #[error("not found")]
    NotFound,
    /// No k good shards give bytes with the right checksum.
    #[error("segment {segment} is damaged at {offset} beyond repair")]
    Corrupt {
        /// Which.
        segment: SegmentName,
        /// Where.
        offset: u64,
    },
    /// The bytes lie in the pool's bucket, and cannot be had from there for now.
    #[error("cannot read cold data from the pool's bucket: {reason}")]
    Bucket {
        /// What the server said, or that it said nothing.
        reason: String,
    },
    /// The segment may have moved to a pack, and its owner's register or live list cannot be read for now (docs/design/space.md#packs).
    #[error("the current location of shared data is unknown: the metadata service or some hosts do not respond")]
    Unlocated,
    /// A bug or a broken rule.
    #[error("internal error of the store")]
    Internal,
}

impl StoreError {
    /// What the caller can do.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Unavailable { .. } | Self::TooFew { .. } | Self::Bucket { .. } | Self::Unlocated => {
                ErrorKind::Unavailable
            }
            Self::Closed { .. } => ErrorKind::Fenced,
            Self::NoSpace => ErrorKind::NoSpace,
            Self::NotFound => ErrorKind::NotFound,
            Self::Corrupt { .. } => ErrorKind::Corrupt,
            Self::Internal => ErrorKind::Internal,
        }
    }
}

/// How many disks of a placement group are known to be gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupLoss {
    /// No more than its scheme tolerates.
    Tolerated,
    /// More, with those that have failed. This one of them may be read again.
    Failed(DeviceId),
    /// More were marked lost.
    MarkedLost,
}

/// A member as made by [`SegmentStore::create_member`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewMember {
    /// The process that made it.
    pub incarnation: Incarnation,
    /// The size to which its device wants records padded.
    pub sector: u32,
}

/// How the bytes of a read prove themselves (R6). The store tries other shards until the check holds, repairs what was
/// wrong, and returns nothing unverified.
#[derive(Clone, Debug)]
pub enum Check {
    /// One CRC-32C per 4 KiB block of the range.
    Blocks(Vec<Crc32c>),
    /// One CRC-32C over the whole range.
    Whole(Crc32c),
    /// None, and nothing is repaired. The caller verifies these bytes before any of them reaches a guest or a disk.
    Unverified,
}

impl Check {
    /// Whether these are the bytes that it proves.
    pub fn holds(&self, bytes: &[u8]) -> bool {
        match self {
            Self::Unverified => true,
            Self::Whole(crc) => crc32c(bytes) == *crc,
            Self::Blocks(crcs) => bytes.chunks(BLOCK_BYTES as usize).map(crc32c).eq(crcs.iter().copied()),
        }
    }
}

/// Who waits for a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WantedBy {
    /// A guest. How long these take tells whether background work disturbs.
    Guest,
    /// The volume itself, for its index, a seal or a take-over. Guests may wait behind it.
    Engine,
    /// Repair, cleaning or cooling. It must not stand in a queue before the others.
    Background,
}

/// A read of a sealed segment, or of the full rows of one that is written by rows (P9).
#[derive(Clone, Debug)]
pub struct SegmentRead {
    /// Which.
    pub segment: SegmentName,
    /// Logical bytes of the segment, for the stripe geometry; for open rows: rows written x row bytes.
    pub segment_bytes: u64,
    /// First byte, a multiple of 4096.
    pub offset: u64,
    /// Bytes; with [`Check::Blocks`] a multiple of 4096.
    pub length: u32,
    /// The proof.
    pub check: Check,
    /// Who waits for it.
    pub wanted_by: WantedBy,
    /// It is a listed segment of data: if devices do not have it, the pool's bucket may (P13). Nothing else is waited for there.
    pub may_be_cold: bool,
    /// A live list calls the segment cold. If the bucket is asked and lacks it, the read fails without waiting for offline devices.
    pub is_cold: bool,
}

impl SegmentRead {
    /// A read of so many blocks, from block `position` on, of a segment that is not cold.
    pub(crate) fn new(segment: SegmentName, segment_bytes: u64, position: u64, blocks: usize, check: Check) -> Self {
        let (offset, length) = (position * BLOCK_BYTES, blocks as u32 * BLOCK_BYTES as u32);
        let wanted_by = WantedBy::Background;
        Self { segment, segment_bytes, offset, length, check, wanted_by, may_be_cold: false, is_cold: false }
    }

    /// The same with one block per checksum.
    pub(crate) fn blocks(segment: SegmentName, bytes: u64, position: u32, crcs: Vec<Crc32c>, by: WantedBy) -> Self {
        Self { wanted_by: by, ..Self::new(segment, bytes, position.into(), crcs.len(), Check::Blocks(crcs)) }
    }

    /// The engine's read of its own metadata, such as a footer or an index page, which has one checksum.
    pub(crate) fn metadata(segment: SegmentName, segment_bytes: u64, offset: u64, length: u32, crc: Crc32c) -> Self {
        let (check, wanted_by) = (Check::Whole(crc), WantedBy::Engine);
        Self { segment, segment_bytes, offset, length, check, wanted_by, may_be_cold: false, is_cold: false }
    }
}

/// A shard that a device holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldShard {
    /// Which.
    pub shard: ShardId,
    /// Its length, unless it is open.
    pub bytes: u64,
    /// Rows that were never finished there (P9).
    pub open: bool,
}

/// How much free space a pool has.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct PoolSpace {
    /// 0 as long as there is plenty, 1 where the reserve begins.
    pub shortage: f64,
    /// 0 as long as garbage can wait, 1 where cleaning must keep up with guests (docs/design/space.md#pressure). Never less than `shortage`.
    pub pressure: f64,
    /// Bytes of segments that can be written before that.
    pub spare_bytes: u64,
    /// How much of all devices is taken, 0 to 1.
    pub taken: f64,
    /// Bytes of segments that copies may take before anything is freed: the rest of the reserve is for those who cannot wait.
    pub copy_bytes: u64,
    /// By this fraction, stand-ins make a new segment take more of the devices that respond.
    pub stand_in_part: f64,
    /// The fraction of a copy's positions that do not respond.
    pub offline_part: f64,
    /// The most losses that a copy can [survive](SegmentStore::redundancy) now. `None`: no position is offline.
    pub copies_survive: Option<usize>,
    /// The same without stand-ins, if they are waived.
    pub bare_copies_survive: Option<usize>,
    /// Devices free only what was written since this began (docs/design/history.md#keeping-garbage).
    pub keeps_garbage: bool,
}

/// What a copy of the cleaner replaces.
#[derive(Clone, Debug, Default)]
pub struct CopyOf {
    /// The stored segments of its blocks. None: they are unknown, and may have all their redundancy.
    pub sources: Vec<SegmentName>,
    /// What must be sealed before they can be freed.
    pub unsealed_bytes: u64,
}

/// Segments that should be copied to emptier devices.
pub struct Move {
    /// The group of their copies.
    pub target: PgId,
    /// Their positions among those that were offered, the most urgent first.
    pub segments: Vec<usize>,
    /// Held until they are deleted. `None`: another volume is moving segments, which may outdate this plan.
    pub permit: Option<Permit>,
}

/// Work that no guest waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// Garbage is in the way of guests' writes.
    UrgentCleaning,
    /// Garbage takes space that nobody needs yet.
    Cleaning,
    /// Shards are read to see whether they are as they were.
    Scrub,
    /// Segments that nobody touches go to the pool's bucket.
    Cooling,
}

/// What becomes of segments that nobody touches (docs/design/object-storage.md#cold-tier).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cooling {
    /// They stay where they are.
    #[default]
    Never,
    /// They go to the pool's bucket after so long.
    After(Duration),
    /// What is in the bucket comes back.
    Back,
}

/// Held while background work runs.
pub type Permit = Box<dyn std::any::Any + Send>;

/// Outcome of a seal: the positions that could not be written (their devices are offline). At most m.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Holes(pub Vec<ShardIndex>);

/// Where a volume's new segments go.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TargetPool {
    /// The pool.
    pub pool: PoolId,
    /// Since when, in an order: the version of the map.
    pub change: u64,
    /// A second pool that belongs to it, for the index (docs/design/placement.md#device-classes).
    pub index_pool: Option<PoolId>,
}

/// When devices and placement groups last changed, so that a volume checks only those (docs/design/placement.md#partial-checks).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revisions {
    /// Increases whenever the map or a device changes. It is meaningful only in this process.
    pub number: u64,
    /// The version of the map.
    pub epoch: Epoch,
    /// All devices.
    pub devices: BTreeMap<DeviceId, DeviceRevision>,
    /// The placement groups of each pool, by index.
    pub groups: BTreeMap<PoolId, Arc<[GroupRevision]>>,
    /// The newest [`GroupRevision::changed_in`].
    pub groups_changed_in: Epoch,
    /// No device is short of space, and hosts announce it if one becomes so.
    pub has_free_space: bool,
}

/// The last change of a device: it restarted, failed, went offline or returned, or its state in the metadata changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceRevision {
    /// The [`Revisions::number`] that brought the change.
    pub changed_at: u64,
    /// The process that serves it, if it is online and has not failed.
    pub healthy: Option<Incarnation>,
}

/// The last change of a placement group: a position got another holder, a move ended, or a holder was replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupRevision {
    /// The map that brought the change.
    pub changed_in: Epoch,
    /// The devices of its positions.
    pub targets: Vec<Option<DeviceId>>,
    /// The other holders of positions that are moving (P11).
    pub sources: Vec<DeviceId>,
}

impl Revisions {
    /// The last change of a group; `None` if it is unknown.
    pub fn group(&self, pg: PgId) -> Option<&GroupRevision> {
        self.groups.get(&pg.pool)?.get(pg.index as usize)
    }

    /// Whether the device of a journal member is healthy, and served by the process that created the member.
    pub fn is_healthy(&self, member: MemberRef) -> bool {
        self.devices.get(&member.device).is_some_and(|device| device.healthy == Some(member.incarnation))
    }
}

/// Members, segments and rows, as a volume sees them. Its new data goes to one pool; what it has in others is found by its name.
///
/// Calls start at once and in order; each future may be dropped without harm. The default methods describe a store without device
/// classes, stand-ins or a witness.
pub trait SegmentStore: Send + Sync + 'static {
    /// The pool of new segments. It may change at any time; [`SegmentStore::changes`] tells.
    fn target_pool(&self) -> TargetPool;

    /// Data shards k of the scheme of a group's pool: a row is k units of 64 KiB; 1 for replicas.
    fn data_shards(&self, pg: PgId) -> usize;

    /// Whether rows (P9) may be opened now: there is a placement group whose positions are all up.
    fn rows_possible(&self) -> bool;

    /// Whether one of a row segment's positions says for sure that it never completed a band: then no
    /// write in it was acknowledged (P9). Not so if nobody who answers can tell. Only records of older releases need this.
    fn lacks_band(&self, segment: SegmentName, band: Band) -> BoxFuture<'static, bool>;

    /// What has become of the disks of a group. It tells rows that are lost from rows that were never whole (P9).
    fn group_loss(&self, pg: PgId) -> BoxFuture<'static, GroupLoss>;

    /// Devices for a new journal set: f+1 in different failure domains, fewer while domains are down (never fewer than 2, 1 only by
    /// the scheme or in the last domain), none of `avoid`. Spread by volume.
    ///
    /// # Errors
    /// `TooFew`.
    fn plan_set(&self, volume: VolumeId, avoid: &[DeviceId]) -> Result<Vec<DeviceId>, StoreError>;

    /// In how many failure domains of the target pool these devices are.
    fn domains(&self, devices: &[DeviceId]) -> usize;

    /// Device bytes of a byte of sealed data in a pool.
    fn overhead(&self, pool: PoolId) -> f64;

    /// How many members a set has when all is well: f+1, or fewer when the pool has fewer domains.
    fn set_size(&self) -> usize;

    /// A placement group of the target pool for a new segment.
    fn choose_pg(&self, volume: VolumeId, number: u64) -> PgId;

    /// The same for a segment of the index. It is in [`TargetPool::pool`] or [`TargetPool::index_pool`].
    fn choose_index_pg(&self, volume: VolumeId, number: u64) -> PgId {
        self.choose_pg(volume, number)
    }

    /// Chooses at most `count_max` segments of the target pool, given their groups and sizes, as of the last [`Self::pool_space`].
    fn plan_move(&self, _segments: &[(PgId, u64)], _count_max: usize) -> Option<Move> {
        None
    }

    /// The fraction of a group's positions that did not respond to the last [`Self::pool_space`].
    fn offline_part(&self, _pg: PgId) -> f64 {
        0.0
    }

    /// Makes a member, durably (P3).
    fn create_member(
        &self,
        device: DeviceId,
        volume: VolumeId,
        set: SetId,
        manifest: Vec<SealedSegment>,
    ) -> StoreResult<NewMember>;

    /// See `NodeApi::append_with`. What is appended was taken on by its owner, so it finds space in the reserve when there is none for
    /// new data.
    fn append(
        &self,
        member: MemberRef,
        segment: SegmentName,
        offset: u64,
        data: Buf,
        flush: bool,
    ) -> StoreResult<Appended>;

    /// See `NodeApi::flush`.
    fn flush(&self, request: FlushRequest) -> StoreResult<()>;

    /// See `NodeApi::confirm`.
    fn confirm(&self, member: MemberRef) -> StoreResult<()>;

    /// See `NodeApi::close`.
    fn close(&self, device: DeviceId, volume: VolumeId, generation: Generation) -> StoreResult<Vec<ClosedMember>>;

    /// Raw bytes of an open replica; the caller verifies records.
    fn read_replica(
        &self,
        device: DeviceId,
        volume: VolumeId,
        set: SetId,
        segment: SegmentName,
        offset: u64,
        length: u32,
    ) -> StoreResult<Buf>;

    /// See `NodeApi::sealed`.
    fn sealed(&self, member: MemberRef, segment: SealedSegment) -> StoreResult<()>;

    /// See `NodeApi::trim_manifest`.
    fn trim_manifest(&self, member: MemberRef, border: u64) -> StoreResult<()>;

    /// Tells all nodes of a registered change so that they free what no longer counts; best effort.
    fn registered(&self, view: RegisterView) -> StoreResult<()>;

    /// Writes a whole segment (`body` concatenated) to every reachable position of its group, flushed, into the reserve if need be. Pieces are
    /// multiples of 4096 in length except the last; memory alignment is not required (unaligned pieces are copied).
    ///
    /// # Errors
    /// `TooFew` with fewer than k positions, or if the segment would survive no further failure. `NoSpace` if the pool
    /// requires stand-ins for its holes and has no space for them (docs/design/space.md#outages). The caller waits and repeats.
    fn seal(&self, segment: SegmentName, body: Vec<Buf>) -> StoreResult<Holes>;

    /// The same for a copy of the cleaner, which fails unless it is as safe as its sources (P7). It neither waits for space, nor takes
    /// that of the checkpoint which frees them.
    ///
    /// # Errors
    /// `NoSpace` as well.
    fn seal_copy(&self, segment: SegmentName, body: Vec<Buf>, of: CopyOf) -> StoreResult<Holes>;

    /// Reads and verifies; degraded when shards are missing, repaired in place when wrong.
    fn read(&self, read: SegmentRead) -> StoreResult<Buf>;

    /// Frees segments, also in the bucket; late, repeated or lost is all the same (P7).
    fn delete(&self, segments: Vec<SegmentName>) -> StoreResult<()>;

    /// The same for undecided names that no manifest or root has or will have: failed copies and failed index builds (P7).
    fn discard(&self, segments: Vec<SegmentName>) -> StoreResult<()> {
        self.delete(segments)
    }

    /// What becomes of segments that nobody touches.
    fn cooling(&self) -> Cooling;

    /// Counts up whenever that is set anew.
    fn coolings(&self) -> tokio::sync::watch::Receiver<u64>;

    /// Stores a whole segment in the pool's bucket, reads it back and compares.
    fn store_cold(&self, segment: SegmentName, body: Vec<Buf>) -> StoreResult<()>;

    /// Frees the shards of segments that the registered checkpoint calls cold (P13). Late, repeated or lost is all the same.
    fn free_shards(&self, segments: Vec<SegmentName>) -> StoreResult<()>;

    /// Names of a volume that the bucket has.
    fn list_cold(&self, volume: VolumeId) -> StoreResult<Vec<SegmentName>>;

    /// As [`Self::list_cold`], for a caller that does not own the volume: it leaves unfinished uploads alone.
    fn peek_cold(&self, volume: VolumeId) -> StoreResult<Vec<SegmentName>> {
        self.list_cold(volume)
    }

    /// Devices of a group's positions, in order; `None` where there is none.
    fn positions(&self, pg: PgId) -> Vec<Option<DeviceId>>;

    /// Whether a position was on a device before it moved, and what the device has of it is still carried from there (P11).
    fn is_backfilled_from(&self, pg: PgId, index: usize, device: DeviceId) -> bool;

    /// Whether journal members should leave a device if there are others: it is full or being emptied, or not of this pool any more.
    fn is_avoided(&self, device: DeviceId) -> bool;

    /// Whether the host of a device is about to stop. It still takes shards, but [`Self::plan_set`] leaves it out if it can.
    fn is_departing(&self, device: DeviceId) -> bool;

    /// Whether the node of a device responds now. The map still shows a failed node as online for some seconds.
    fn responds(&self, device: DeviceId) -> BoxFuture<'static, bool>;

    /// The devices that may have failed together with this one: those of its failure domain, unless that is the owner's.
    fn siblings(&self, _device: DeviceId) -> Vec<DeviceId> {
        Vec::new()
    }

    /// The sector size that a device last reported, if any. It can grow while the device is a journal member
    /// (docs/design/writes.md#physical-sectors).
    fn sector(&self, device: DeviceId) -> Option<u32>;

    /// Whether new data has no place. What is written all the same uses up the reserve (docs/design/space.md#the-device-reserve).
    fn is_full(&self) -> bool;

    /// Whether space is being freed, by any volume.
    fn is_freeing_space(&self) -> bool;

    /// Says that a volume is freeing space, until the answer is dropped.
    fn begin_freeing(&self) -> Permit;

    /// Waits for a permit to do work that no guest waits for.
    fn admit(&self, work: Work) -> BoxFuture<'static, Permit>;

    /// How much free space the pool has, by what its devices say now (docs/design/space.md#pressure).
    fn pool_space(&self) -> BoxFuture<'static, PoolSpace>;

    /// Counts up whenever the pressure becomes high, or new data finds no place any more: whoever has something to clean may help.
    fn shortages(&self) -> tokio::sync::watch::Receiver<u64>;

    /// Completes when new data has a place.
    fn wait_for_space(&self) -> BoxFuture<'static, ()>;

    /// Version of the map.
    fn map_epoch(&self) -> Epoch;

    /// Devices that can be asked what they hold.
    fn devices(&self) -> Vec<DeviceId>;

    /// Shards that a device holds of a volume, in order, the first behind `after`; empty at the end.
    fn list(&self, device: DeviceId, volume: VolumeId, after: Option<ShardId>) -> StoreResult<Vec<HeldShard>>;

    /// How many more losses a segment of this group survives that has these holes. Devices that are offline count as lost.
    fn survives(&self, pg: PgId, holes: &[ShardIndex]) -> usize;

    /// For how many segments at a time [`SegmentStore::repair_holes`] is worth calling now; one at least.
    fn repairs_at_once(&self) -> usize;

    /// Rebuilds missing positions of a segment that has holes; answers those that are still missing.
    fn repair_holes(&self, segment: SegmentName, segment_bytes: u64, holes: Holes) -> StoreResult<Holes>;

    /// Reports which positions a listed segment misses, and the stand-ins that devices hold for them (docs/design/writes.md#stand-ins).
    fn note_holes(&self, _segment: SealedSegment, _holes: Holes, _stand_ins: Vec<StandIn>) {}

    /// The devices of the witness, if the cluster has one.
    fn witness_devices(&self) -> Vec<DeviceId> {
        Vec::new()
    }

    /// Whether only one failure domain and the witness are online (docs/design/hosts.md#the-witness).
    fn relies_on_witness(&self) -> bool {
        false
    }

    /// Whether a device belongs to the witness and is full. Seals free its journals, and need no space there.
    fn is_full_witness(&self, _device: DeviceId) -> bool {
        false
    }

    /// Whether any stand-in of the volume is known.
    fn has_stand_ins(&self) -> bool {
        false
    }

    /// What has changed when. It is no newer than the map that other calls use. `None`: anything may have changed.
    fn revisions(&self) -> Option<Arc<Revisions>> {
        None
    }

    /// How many losses a segment survives, with its stand-ins. Offline devices count with what they hold.
    fn redundancy(&self, _segment: SegmentName) -> usize {
        0
    }

    /// Opens a segment for writing by rows (P9).
    fn open_rows(&self, segment: SegmentName) -> StoreResult<Arc<dyn RowWriter>>;

    /// Counts up whenever a node or device comes or goes, or the target pool changes; owners look at their sets and holes then.
    fn changes(&self) -> tokio::sync::watch::Receiver<u64>;
}

/// A segment that is written band by band straight to its k+m extents (P9).
pub trait RowWriter: Send + Sync + 'static {
    /// Writes the band that follows the last one; `data` concatenated is its blocks. Complete when all k+m positions have
    /// it. Calls may overlap. Answers whether all positions have flushed this band and the earlier ones, which `flush` asks for.
    fn append(&self, band: Band, data: Vec<Buf>, flush: bool) -> StoreResult<bool>;

    /// Devices, incarnations and contiguous lengths to name in a FLUSH: everything whose append has completed.
    fn flush_requests(&self) -> Vec<FlushRequest>;

    /// Appends the footer behind the last row, which must be whole, and turns the extents into flushed shards.
    fn finish(&self, footer: Buf) -> StoreResult<()>;
}

/// The extent of a power loss that has hit journal members (docs/design/writes.md#power-cuts).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outage {
    /// More failure domains have provably lost power than the scheme tolerates, and missing hosts have had time to start.
    pub is_beyond_tolerance: bool,
    /// A client of the volume may have kept running, and so relies on writes that it has not flushed.
    pub has_surviving_clients: bool,
    /// The volume is suspect already. Its members may be older copies, which lack flushed writes too.
    pub is_suspect: bool,
}

/// The volume registers (P2), as an owner sees them.
pub trait Registers: Send + Sync + 'static {
    /// The register now.
    fn read(&self, volume: VolumeId) -> BoxFuture<'static, Result<Register, RegisterError>>;

    /// A checkpoint that is or was registered, as far as this host knows without asking others.
    fn last_known_checkpoint(&self, volume: VolumeId) -> Option<CheckpointRef>;

    /// A conditional change by a writer who knows `generation` and `version` (ignored by `Take` and `Retire`). `NoAnswer`: repeat it with the
    /// same token until there is an answer; until then neither outcome may be relied on.
    fn change(
        &self,
        volume: VolumeId,
        generation: Generation,
        version: u64,
        token: ChangeToken,
        change: RegisterChange,
    ) -> BoxFuture<'static, Result<Register, RegisterError>>;

    /// Records that a volume may lack writes although its reads succeed (P10). `NoAnswer`: repeat it.
    fn mark_suspect(&self, volume: VolumeId, reason: &str) -> BoxFuture<'static, Result<(), RegisterError>>;

    /// What is known of the power loss after which these members of a volume's journal set have restarted (P10).
    fn outage(&self, _volume: VolumeId, _members: Vec<xsan_types::SetMember>) -> BoxFuture<'static, Outage> {
        Box::pin(async { Outage::default() })
    }

    /// The blocks that are unfetched in a volume that has no checkpoint yet (P14); 0 if it has no source.
    fn source_blocks(&self, volume: VolumeId) -> u64;
}
