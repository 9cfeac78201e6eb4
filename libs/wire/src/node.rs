//! The calls of a storage node: journal members, shards, open shards. Served by `node`, used by `pool`.
//!
//! Every call is safe to repeat. A dropped future may or may not have taken effect. Bytes travel as `Buf` without
//! copies when caller and node share a process.

use xsan_env::Buf;
use xsan_env::runtime::BoxFuture;
use xsan_types::{
    Appended, ClosedMember, DeviceId, Epoch, ErrorKind, FlushRequest, Generation, Incarnation, MemberRef, RegisterView,
    SealedSegment, SegmentName, SetId, ShardId, UNIT_BYTES, VolumeId,
};

/// Result of a node call.
pub type NodeResult<T> = BoxFuture<'static, Result<T, NodeError>>;

/// Why a node refused or failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeError {
    /// The node is down or does not answer; nothing is known of the outcome.
    #[error("the node does not answer")]
    Unavailable,
    /// The member is closed: a newer owner exists, or the set was given up. Final.
    #[error("the journal member is closed")]
    Closed,
    /// Another process runs on that device now: what the caller created is not live any more. Final for that member.
    #[error("the storage process was restarted (incarnation {current} now)")]
    NotLive {
        /// The incarnation now.
        current: Incarnation,
    },
    /// The device does not know the set, the segment or the shard.
    #[error("not on this device")]
    NotFound,
    /// No space on the device; nothing was changed.
    #[error("the device is full")]
    NoSpace,
    /// The shard write belongs to an older map.
    #[error("the cluster map is newer (epoch {current})")]
    StaleEpoch {
        /// The node's epoch for that position.
        current: Epoch,
    },
    /// A read found bytes the device cannot give (latent error) or that fail their own checks.
    #[error("the data on the device is corrupt")]
    Corrupt,
    /// The device failed (I/O error, poisoned by a failed flush).
    #[error("the device failed")]
    DeviceFailed,
    /// The request breaks a rule (unaligned, gap too far, too large).
    #[error("the request violates the protocol")]
    Invalid,
}

impl NodeError {
    /// What the caller can do.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Unavailable | Self::DeviceFailed | Self::StaleEpoch { .. } => ErrorKind::Unavailable,
            Self::Closed | Self::NotLive { .. } => ErrorKind::Fenced,
            Self::NotFound => ErrorKind::NotFound,
            Self::NoSpace => ErrorKind::NoSpace,
            Self::Corrupt => ErrorKind::Corrupt,
            Self::Invalid => ErrorKind::Invalid,
        }
    }
}

/// Which space of a device a write may take (docs/design/space.md#the-device-reserve).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpaceClass {
    /// What is free beyond the reserve: for all that can wait.
    Free,
    /// The reserve as well: for what must always work.
    Reserve,
}

/// The options of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendMode {
    /// Which space it may take.
    pub space: SpaceClass,
    /// The node should flush before it answers. A disk without a volatile cache always does.
    pub flush: bool,
}

/// The answer of a node that cannot flush with an append.
pub fn unflushed(length: NodeResult<u64>) -> NodeResult<Appended> {
    Box::pin(async move { length.await.map(Appended::unflushed) })
}

/// How a device schedules a background call beside guests' requests (docs/design/scheduling.md#the-device-scheduler).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// Guests' writes wait for it: seals, and cleaning when space is short. Not throttled.
    Writes,
    /// Repair of a segment that one more failure would destroy. Not throttled.
    Urgent,
    /// Other repair, and moves. Throttled, unless the pool's option `rebuild-priority` says otherwise.
    Rebuild,
    /// Work that can wait. Throttled.
    Low,
}

/// Least space that is worth telling of: more than any single write asks for.
const AVAILABLE_BYTES_MIN: u64 = 16 << 20;

/// The part of a device that [`SpaceClass::Free`] leaves alone: 1/32, at least 32 MiB and at most 1 GiB, but never more than 1/8.
#[must_use]
pub fn reserve_bytes(capacity: u64) -> u64 {
    (capacity / 32).clamp(32 << 20, 1 << 30).min(capacity / 8)
}

/// What must be free of a device before new data finds space there.
fn free_bytes_min(capacity: u64) -> u64 {
    let reserve = reserve_bytes(capacity);
    reserve + reserve.min(AVAILABLE_BYTES_MIN)
}

/// Whether new data finds space on a device that has so many bytes, of them so many used.
pub fn has_space(capacity: u64, used: u64) -> bool {
    capacity.saturating_sub(used) >= free_bytes_min(capacity)
}

/// For how much new data there is space on such a device.
pub fn available_bytes(capacity: u64, used: u64) -> u64 {
    capacity.saturating_sub(used).saturating_sub(free_bytes_min(capacity))
}

/// Makes a journal member (P3).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateMember {
    /// Where.
    pub device: DeviceId,
    /// Whose.
    pub volume: VolumeId,
    /// Of which set.
    pub set: SetId,
    /// Manifest copied from the set before (P5); empty for a recovered volume, whose checkpoint decides everything.
    pub manifest: Vec<SealedSegment>,
}

/// A made member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CreatedMember {
    /// The process that made it.
    pub incarnation: Incarnation,
    /// The size to which records should be padded. A 512e disk reports 4096, and also accepts multiples of 512.
    pub sector: u32,
}

/// Writes a whole shard.
#[derive(Clone, Debug)]
pub struct PutShard {
    /// Where.
    pub device: DeviceId,
    /// Which.
    pub shard: ShardId,
    /// The writer's map.
    pub epoch: Epoch,
    /// BLAKE3 of all bytes.
    pub hash: [u8; 32],
    /// The bytes, concatenated; total a multiple of 4096. Pieces are aligned to 4096 in memory and length.
    pub data: Vec<Buf>,
    /// Which space it may take.
    pub space: SpaceClass,
}

/// Asks whether a shard is at its place (P11).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HoldShard {
    /// Its place.
    pub device: DeviceId,
    /// Which.
    pub shard: ShardId,
    /// The asker's map, in which that is the shard's place.
    pub epoch: Epoch,
    /// BLAKE3 of its bytes.
    pub hash: [u8; 32],
}

/// What a device knows of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardInfo {
    /// Which.
    pub shard: ShardId,
    /// Bytes. Of an open shard no more than these was ever answered for; as long as a shard can be, if the host has lost power since.
    pub bytes: u64,
    /// BLAKE3 of the bytes; zeroes for an open shard.
    pub hash: [u8; 32],
    /// Still an append target (P9).
    pub open: bool,
}

/// State of one device of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceStatus {
    /// Which.
    pub device: DeviceId,
    /// The storage process now.
    pub incarnation: Incarnation,
    /// Bytes that shards and replicas can use.
    pub capacity: u64,
    /// Of them allocated.
    pub used: u64,
    /// See [`CreatedMember::sector`].
    pub sector: u32,
    /// Shards on it.
    pub shards: u64,
    /// Journal members on it.
    pub members: u64,
    /// A flush or write failed: it takes no more writes.
    pub failed: bool,
}

impl DeviceStatus {
    /// Whether new data finds space.
    pub fn has_space(&self) -> bool {
        has_space(self.capacity, self.used)
    }

    /// How much space is needed: 0 as long as there is plenty, 1 where the reserve begins (docs/design/space.md#pressure).
    pub fn shortage(&self) -> f64 {
        let plenty = (self.capacity / 64).max(32 << 20).min(self.capacity / 8).max(1);
        let left = self.free().saturating_sub(reserve_bytes(self.capacity));
        1.0 - (left as f64 / plenty as f64).min(1.0)
    }

    /// Free bytes above what cleaning keeps free: 1/18 of the device, and enough that it is not full (docs/design/space.md#pressure).
    pub fn spare_bytes(&self) -> u64 {
        self.free().saturating_sub(self.capacity / 18).min(available_bytes(self.capacity, self.used))
    }

    /// How hard cleaning must work: 0 while 1/50 of the device is spare, 1 when nothing is. Never less than [`Self::shortage`].
    pub fn pressure(&self) -> f64 {
        // A small device needs more, for the copies of a pass.
        let ample = (self.capacity / 50).max(24 << 20).min(self.capacity / 25).max(1);
        (1.0 - self.spare_bytes() as f64 / ample as f64).max(self.shortage())
    }

    /// Bytes that copies may take: a quarter of the reserve stays for those who cannot wait.
    pub fn for_copies(&self) -> u64 {
        self.free().saturating_sub(reserve_bytes(self.capacity) / 4)
    }

    /// Free bytes, the reserve included.
    pub fn free(&self) -> u64 {
        self.capacity.saturating_sub(self.used)
    }

    /// Whether a shard of so many bytes finds space without the reserve.
    #[must_use]
    pub fn takes(&self, bytes: u64) -> bool {
        // The node adds a header.
        self.free() >= reserve_bytes(self.capacity) + bytes + UNIT_BYTES
    }
}

/// A storage node.
pub trait NodeApi: Send + Sync + 'static {
    /// All devices.
    fn devices(&self) -> NodeResult<Vec<DeviceStatus>>;

    /// Makes a member; durable (flushed) when answered. Repeating it for a live member of the same set answers the same.
    fn create_member(&self, request: CreateMember) -> NodeResult<CreatedMember>;

    /// Appends at `offset` to the member's replica of `segment`, which is made by its first append. Answers the
    /// *contiguous* length completed on the device (P4), which may be less than `offset` + data when an earlier append is
    /// still running, and more when later ones are done. Offset and length are multiples of the sector. `NoSpace`: the same bytes may
    /// be sent again, for other space, and whatever was sent behind them is refused or waits for them.
    fn append(
        &self,
        member: MemberRef,
        segment: SegmentName,
        offset: u64,
        data: Buf,
        space: SpaceClass,
    ) -> NodeResult<u64>;

    /// The same, possibly followed by a flush (docs/design/writes.md#commits). Only the answer tells whether there was one.
    fn append_with(
        &self,
        member: MemberRef,
        segment: SegmentName,
        offset: u64,
        data: Buf,
        mode: AppendMode,
    ) -> NodeResult<Appended> {
        unflushed(self.append(member, segment, offset, data, mode.space))
    }

    /// One device flush that begins after everything named is complete (P4). Concurrent requests share the *next* flush.
    fn flush(&self, request: FlushRequest) -> NodeResult<()>;

    /// Answers iff the member is live and not closed (P8).
    fn confirm(&self, member: MemberRef) -> NodeResult<()>;

    /// Closes every member of the volume on the device whose set is older than `generation`, after finishing or refusing what is in
    /// flight; one-way. Answers them all, newest set first, closed earlier or not (none: `unknown`, P3). An older
    /// generation than the newest seen is refused with `Closed`.
    fn close(&self, device: DeviceId, volume: VolumeId, generation: Generation) -> NodeResult<Vec<ClosedMember>>;

    /// Raw bytes of an open replica, of any member state.
    fn read_replica(
        &self,
        device: DeviceId,
        volume: VolumeId,
        set: SetId,
        segment: SegmentName,
        offset: u64,
        length: u32,
    ) -> NodeResult<Buf>;

    /// Enters the segment in the manifest, durably (flushed), *then* frees its replica (P6). Repeats are no-ops.
    fn sealed(&self, member: MemberRef, segment: SealedSegment) -> NodeResult<()>;

    /// Drops manifest lines with a number below `border` that are not in `undecided` (P7).
    fn trim_manifest(&self, member: MemberRef, border: u64, undecided: Vec<u64>) -> NodeResult<()>;

    /// Frees what the register no longer counts (P2, P5), on all devices.
    fn registered(&self, view: RegisterView) -> NodeResult<()>;

    /// Writes a whole shard; flushed when answered. The same shard with the same hash is a no-op; with another hash it is replaced.
    fn put_shard(&self, request: PutShard) -> NodeResult<()>;

    /// The same with a priority other than [`Priority::Writes`].
    fn put_shard_with(&self, request: PutShard, _priority: Priority) -> NodeResult<()> {
        self.put_shard(request)
    }

    /// Answers iff the device holds exactly this shard, sealed (all of it is read); it frees it under no older map than the asker's from then on.
    /// `NotFound`: it does not hold it, or holds other bytes under its name.
    fn hold_shard(&self, request: HoldShard) -> NodeResult<()>;

    /// Raw bytes of a shard, open or not: offset and length are multiples of 4096 inside it. Unverified: the caller checks.
    fn read_shard(&self, device: DeviceId, shard: ShardId, offset: u64, length: u32) -> NodeResult<Buf>;

    /// The same for background work: it has its turns on the device, and not the connection of guests.
    fn read_shard_in_bulk(&self, device: DeviceId, shard: ShardId, offset: u64, length: u32) -> NodeResult<Buf> {
        self.read_shard(device, shard, offset, length)
    }

    /// The same with a priority other than [`Priority::Writes`].
    fn read_shard_with(
        &self,
        device: DeviceId,
        shard: ShardId,
        offset: u64,
        length: u32,
        _priority: Priority,
    ) -> NodeResult<Buf> {
        self.read_shard_in_bulk(device, shard, offset, length)
    }

    /// Overwrites a range of a sealed shard with its right bytes (repair in place, R6); flushed when answered.
    fn repair_shard(&self, device: DeviceId, shard: ShardId, offset: u64, data: Buf) -> NodeResult<()>;

    /// What the device knows of a shard.
    fn shard_info(&self, device: DeviceId, shard: ShardId) -> NodeResult<ShardInfo>;

    /// Reads the whole shard and compares its hash: `Corrupt` if it differs.
    fn verify_shard(&self, device: DeviceId, shard: ShardId) -> NodeResult<()>;

    /// Frees all shards of the segments on all devices; unknown names are no error (P7).
    fn delete_segments(&self, segments: Vec<SegmentName>) -> NodeResult<()>;

    /// Shards of a volume on a device, open ones as well, in order of (segment, index), after `after`, at most `limit`.
    fn list_shards(
        &self,
        device: DeviceId,
        volume: VolumeId,
        after: Option<ShardId>,
        limit: u32,
    ) -> NodeResult<Vec<ShardInfo>>;

    /// Appends to an open shard (P9), which is made by its first append; answers the contiguous length completed. A restart
    /// closes open shards: later appends get `NotLive`.
    fn append_shard(
        &self,
        device: DeviceId,
        incarnation: Incarnation,
        shard: ShardId,
        offset: u64,
        data: Vec<Buf>,
        space: SpaceClass,
    ) -> NodeResult<u64>;

    /// The same, possibly followed by a flush, as in [`NodeApi::append_with`].
    fn append_shard_with(
        &self,
        device: DeviceId,
        incarnation: Incarnation,
        shard: ShardId,
        offset: u64,
        data: Vec<Buf>,
        mode: AppendMode,
    ) -> NodeResult<Appended> {
        unflushed(self.append_shard(device, incarnation, shard, offset, data, mode.space))
    }

    /// Turns an open shard of exactly `bytes` bytes into a sealed one; flushed when answered. Repeats are no-ops.
    fn finish_shard(
        &self,
        device: DeviceId,
        incarnation: Incarnation,
        shard: ShardId,
        bytes: u64,
        hash: [u8; 32],
    ) -> NodeResult<()>;
}
