//! What a node is asked.

use crate::codec::{Field, Malformed, Reader, Writer, structures};
use crate::node::{AppendMode, CreateMember, HoldShard, Priority, PutShard, Room};
use crate::payload::Payload;
use xsan_env::{Buf, BufPool};
use xsan_types::{
    DeviceId, Epoch, FlushRequest, Generation, Incarnation, MemberRef, RegisterView, SealedSegment, SegmentName, SetId,
    ShardId, VolumeId,
};

/// Numbers of the calls: never used for another one.
#[allow(missing_docs, reason = "named as the calls of NodeApi")]
pub mod operation {
    pub const DEVICES: u16 = 1;
    pub const CREATE_MEMBER: u16 = 2;
    pub const APPEND: u16 = 3;
    pub const FLUSH: u16 = 4;
    pub const CONFIRM: u16 = 5;
    pub const CLOSE: u16 = 6;
    pub const READ_REPLICA: u16 = 7;
    pub const SEALED: u16 = 8;
    pub const TRIM_MANIFEST: u16 = 9;
    pub const REGISTERED: u16 = 10;
    pub const PUT_SHARD: u16 = 11;
    pub const READ_SHARD: u16 = 12;
    pub const REPAIR_SHARD: u16 = 13;
    pub const SHARD_INFO: u16 = 14;
    pub const VERIFY_SHARD: u16 = 15;
    pub const DELETE_SEGMENTS: u16 = 16;
    pub const LIST_SHARDS: u16 = 17;
    pub const APPEND_SHARD: u16 = 18;
    pub const FINISH_SHARD: u16 = 19;
    pub const HOLD_SHARD: u16 = 20;
    /// `append` that may take the reserve.
    pub const APPEND_RESERVE: u16 = 21;
    /// `append_shard` that may take the reserve.
    pub const APPEND_SHARD_RESERVE: u16 = 22;
    /// `put_shard` that leaves the reserve alone.
    pub const PUT_SHARD_FREE: u16 = 23;
    pub const PUT_SHARD_WITH: u16 = 24;
    pub const READ_SHARD_WITH: u16 = 25;
    pub const APPEND_WITH: u16 = 26;
    pub const APPEND_SHARD_WITH: u16 = 27;
    /// Another call, with a compressed payload.
    pub const COMPRESSED: u16 = 28;
}

/// A call of `NodeApi` with its arguments. Each variant is the call of that name.
#[allow(missing_docs, reason = "variants and fields are the calls and arguments of NodeApi")]
#[derive(Clone, Debug)]
pub enum NodeRequest {
    Devices,
    CreateMember(CreateMember),
    Append {
        member: MemberRef,
        segment: SegmentName,
        offset: u64,
        data: Buf,
        room: Room,
    },
    Flush(FlushRequest),
    Confirm(MemberRef),
    Close {
        device: DeviceId,
        volume: VolumeId,
        generation: Generation,
    },
    ReadReplica {
        device: DeviceId,
        volume: VolumeId,
        set: SetId,
        segment: SegmentName,
        offset: u64,
        length: u32,
    },
    Sealed {
        member: MemberRef,
        segment: SealedSegment,
    },
    TrimManifest {
        member: MemberRef,
        border: u64,
        undecided: Vec<u64>,
    },
    Registered(RegisterView),
    PutShard(PutShard),
    ReadShard {
        device: DeviceId,
        shard: ShardId,
        offset: u64,
        length: u32,
    },
    RepairShard {
        device: DeviceId,
        shard: ShardId,
        offset: u64,
        data: Buf,
    },
    ShardInfo {
        device: DeviceId,
        shard: ShardId,
    },
    VerifyShard {
        device: DeviceId,
        shard: ShardId,
    },
    DeleteSegments(Vec<SegmentName>),
    ListShards {
        device: DeviceId,
        volume: VolumeId,
        after: Option<ShardId>,
        limit: u32,
    },
    AppendShard {
        device: DeviceId,
        incarnation: Incarnation,
        shard: ShardId,
        offset: u64,
        data: Vec<Buf>,
        room: Room,
    },
    FinishShard {
        device: DeviceId,
        incarnation: Incarnation,
        shard: ShardId,
        bytes: u64,
        hash: [u8; 32],
    },
    HoldShard(HoldShard),
    PutShardWith(PutShard, Priority),
    ReadShardWith {
        device: DeviceId,
        shard: ShardId,
        offset: u64,
        length: u32,
        priority: Priority,
    },
    AppendWith {
        member: MemberRef,
        segment: SegmentName,
        offset: u64,
        data: Buf,
        mode: AppendMode,
    },
    AppendShardWith {
        device: DeviceId,
        incarnation: Incarnation,
        shard: ShardId,
        offset: u64,
        data: Vec<Buf>,
        mode: AppendMode,
    },
}

impl Field for AppendMode {
    const BYTES_MIN: usize = 2;
    fn put(&self, out: &mut Writer<'_>) {
        out.put(&(self.room == Room::Reserve));
        out.put(&self.flush);
    }
    fn get(input: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(Self { room: if input.get::<bool>()? { Room::Reserve } else { Room::Free }, flush: input.get()? })
    }
}

impl Field for Priority {
    const BYTES_MIN: usize = 1;
    fn put(&self, out: &mut Writer<'_>) {
        let number: u8 = match self {
            Self::Writes => 1,
            Self::Urgent => 2,
            Self::Rebuild => 3,
            Self::Low => 4,
        };
        out.put(&number);
    }
    fn get(input: &mut Reader<'_>) -> Result<Self, Malformed> {
        match input.get::<u8>()? {
            1 => Ok(Self::Writes),
            2 => Ok(Self::Urgent),
            3 => Ok(Self::Rebuild),
            4 => Ok(Self::Low),
            _ => Err(input.malformed("unknown priority")),
        }
    }
}

structures! {
    CreateMember { device: DeviceId, volume: VolumeId, set: SetId, manifest: Vec<SealedSegment> }
    HoldShard { device: DeviceId, shard: ShardId, epoch: Epoch, hash: [u8; 32] }
}

/// Writes the fixed part of a request field by field.
macro_rules! put {
    ($out:ident, $($field:expr),*) => {{ $($out.put($field);)* }};
}

impl NodeRequest {
    /// The call's number.
    pub fn operation(&self) -> u16 {
        match self {
            Self::Devices => operation::DEVICES,
            Self::CreateMember(_) => operation::CREATE_MEMBER,
            Self::Append { room: Room::Free, .. } => operation::APPEND,
            Self::Append { room: Room::Reserve, .. } => operation::APPEND_RESERVE,
            Self::Flush(_) => operation::FLUSH,
            Self::Confirm(_) => operation::CONFIRM,
            Self::Close { .. } => operation::CLOSE,
            Self::ReadReplica { .. } => operation::READ_REPLICA,
            Self::Sealed { .. } => operation::SEALED,
            Self::TrimManifest { .. } => operation::TRIM_MANIFEST,
            Self::Registered(_) => operation::REGISTERED,
            Self::PutShard(PutShard { room: Room::Reserve, .. }) => operation::PUT_SHARD,
            Self::PutShard(PutShard { room: Room::Free, .. }) => operation::PUT_SHARD_FREE,
            Self::ReadShard { .. } => operation::READ_SHARD,
            Self::RepairShard { .. } => operation::REPAIR_SHARD,
            Self::ShardInfo { .. } => operation::SHARD_INFO,
            Self::VerifyShard { .. } => operation::VERIFY_SHARD,
            Self::DeleteSegments(_) => operation::DELETE_SEGMENTS,
            Self::ListShards { .. } => operation::LIST_SHARDS,
            Self::AppendShard { room: Room::Free, .. } => operation::APPEND_SHARD,
            Self::AppendShard { room: Room::Reserve, .. } => operation::APPEND_SHARD_RESERVE,
            Self::FinishShard { .. } => operation::FINISH_SHARD,
            Self::HoldShard(_) => operation::HOLD_SHARD,
            Self::PutShardWith(..) => operation::PUT_SHARD_WITH,
            Self::ReadShardWith { .. } => operation::READ_SHARD_WITH,
            Self::AppendWith { .. } => operation::APPEND_WITH,
            Self::AppendShardWith { .. } => operation::APPEND_SHARD_WITH,
        }
    }

    /// The device that it is for; `None` for calls to the whole node.
    pub(crate) fn device(&self) -> Option<DeviceId> {
        match self {
            Self::Devices | Self::Registered(_) | Self::DeleteSegments(_) => None,
            Self::Append { member, .. }
            | Self::AppendWith { member, .. }
            | Self::Confirm(member)
            | Self::Sealed { member, .. }
            | Self::TrimManifest { member, .. } => Some(member.device),
            Self::CreateMember(CreateMember { device, .. })
            | Self::Flush(FlushRequest { device, .. })
            | Self::PutShard(PutShard { device, .. })
            | Self::PutShardWith(PutShard { device, .. }, _)
            | Self::HoldShard(HoldShard { device, .. })
            | Self::Close { device, .. }
            | Self::ReadReplica { device, .. }
            | Self::ReadShard { device, .. }
            | Self::ReadShardWith { device, .. }
            | Self::RepairShard { device, .. }
            | Self::ShardInfo { device, .. }
            | Self::VerifyShard { device, .. }
            | Self::ListShards { device, .. }
            | Self::AppendShard { device, .. }
            | Self::AppendShardWith { device, .. }
            | Self::FinishShard { device, .. } => Some(*device),
        }
    }

    /// Takes the bulk bytes out; what is left is what [`NodeRequest::put`] writes.
    #[must_use]
    pub fn take_payload(&mut self) -> Payload {
        match self {
            Self::Append { data, .. } | Self::AppendWith { data, .. } | Self::RepairShard { data, .. } => {
                std::mem::take(data).into()
            }
            Self::PutShard(request) | Self::PutShardWith(request, _) => std::mem::take(&mut request.data).into(),
            Self::AppendShard { data, .. } | Self::AppendShardWith { data, .. } => std::mem::take(data).into(),
            _ => Payload::None,
        }
    }

    /// Whether bulk bytes belong to the call.
    fn has_payload(&self) -> bool {
        self.takes_pieces() || matches!(self, Self::Append { .. } | Self::AppendWith { .. } | Self::RepairShard { .. })
    }

    /// Whether the node takes the bulk bytes in pieces.
    #[must_use]
    pub fn takes_pieces(&self) -> bool {
        matches!(
            self,
            Self::PutShard(_) | Self::PutShardWith(..) | Self::AppendShard { .. } | Self::AppendShardWith { .. }
        )
    }

    /// Bulk bytes that the answer will have.
    pub fn answer_bytes(&self) -> u32 {
        match self {
            Self::ReadReplica { length, .. } | Self::ReadShard { length, .. } | Self::ReadShardWith { length, .. } => {
                *length
            }
            _ => 0,
        }
    }

    /// Writes the fixed part.
    pub fn put(&self, out: &mut Writer<'_>) {
        match self {
            Self::Devices => {}
            Self::CreateMember(request) => out.put(request),
            Self::Append { member, segment, offset, data: _, room: _ } => put!(out, member, segment, offset),
            Self::AppendWith { member, segment, offset, data: _, mode } => put!(out, member, segment, offset, mode),
            Self::AppendShardWith { device, incarnation, shard, offset, data: _, mode } => {
                put!(out, device, incarnation, shard, offset, mode);
            }
            Self::Flush(request) => out.put(request),
            Self::Confirm(member) => out.put(member),
            Self::Close { device, volume, generation } => put!(out, device, volume, generation),
            Self::ReadReplica { device, volume, set, segment, offset, length } => {
                put!(out, device, volume, set, segment, offset, length);
            }
            Self::Sealed { member, segment } => put!(out, member, segment),
            Self::TrimManifest { member, border, undecided } => put!(out, member, border, undecided),
            Self::Registered(view) => out.put(view),
            Self::PutShard(PutShard { device, shard, epoch, hash, data: _, room: _ }) => {
                put!(out, device, shard, epoch, hash);
            }
            Self::ReadShard { device, shard, offset, length } => put!(out, device, shard, offset, length),
            Self::PutShardWith(PutShard { device, shard, epoch, hash, data: _, room }, priority) => {
                put!(out, device, shard, epoch, hash, &(*room == Room::Reserve), priority);
            }
            Self::ReadShardWith { device, shard, offset, length, priority } => {
                put!(out, device, shard, offset, length, priority);
            }
            Self::RepairShard { device, shard, offset, data: _ } => put!(out, device, shard, offset),
            Self::ShardInfo { device, shard } | Self::VerifyShard { device, shard } => put!(out, device, shard),
            Self::DeleteSegments(segments) => out.put(segments),
            Self::HoldShard(request) => out.put(request),
            Self::ListShards { device, volume, after, limit } => put!(out, device, volume, after, limit),
            Self::AppendShard { device, incarnation, shard, offset, data: _, room: _ } => {
                put!(out, device, incarnation, shard, offset);
            }
            Self::FinishShard { device, incarnation, shard, bytes, hash } => {
                put!(out, device, incarnation, shard, bytes, hash);
            }
        }
    }

    /// Reads a request. `None`: this version has no such call.
    ///
    /// # Errors
    /// [`Malformed`]: not what a request of that kind is.
    pub fn get(
        operation: u16,
        mut input: Reader<'_>,
        payload: Payload,
        pool: &BufPool,
    ) -> Result<Option<Self>, Malformed> {
        let has_payload = payload.bytes() > 0;
        // First: bulk bytes of a call that is not known say nothing.
        let Some(request) = Self::get_fields(operation, &mut input, payload, pool)? else { return Ok(None) };
        if has_payload && !request.has_payload() {
            return Err(input.malformed("unexpected payload in a request"));
        }
        input.finish()?;
        Ok(Some(request))
    }

    /// Fields are evaluated in the order written, which is the order of the bytes.
    fn get_fields(
        operation: u16,
        input: &mut Reader<'_>,
        payload: Payload,
        pool: &BufPool,
    ) -> Result<Option<Self>, Malformed> {
        let room = match operation {
            operation::APPEND_RESERVE | operation::APPEND_SHARD_RESERVE | operation::PUT_SHARD => Room::Reserve,
            _ => Room::Free,
        };
        Ok(Some(match operation {
            operation::DEVICES => Self::Devices,
            operation::CREATE_MEMBER => Self::CreateMember(input.get()?),
            operation::APPEND | operation::APPEND_RESERVE => Self::Append {
                member: input.get()?,
                segment: input.get()?,
                offset: input.get()?,
                data: payload.into_one(pool),
                room,
            },
            operation::APPEND_WITH => Self::AppendWith {
                member: input.get()?,
                segment: input.get()?,
                offset: input.get()?,
                data: payload.into_one(pool),
                mode: input.get()?,
            },
            operation::APPEND_SHARD_WITH => Self::AppendShardWith {
                device: input.get()?,
                incarnation: input.get()?,
                shard: input.get()?,
                offset: input.get()?,
                data: payload.into_pieces(),
                mode: input.get()?,
            },
            operation::FLUSH => Self::Flush(input.get()?),
            operation::CONFIRM => Self::Confirm(input.get()?),
            operation::CLOSE => Self::Close { device: input.get()?, volume: input.get()?, generation: input.get()? },
            operation::READ_REPLICA => Self::ReadReplica {
                device: input.get()?,
                volume: input.get()?,
                set: input.get()?,
                segment: input.get()?,
                offset: input.get()?,
                length: input.get()?,
            },
            operation::SEALED => Self::Sealed { member: input.get()?, segment: input.get()? },
            operation::TRIM_MANIFEST => {
                Self::TrimManifest { member: input.get()?, border: input.get()?, undecided: input.get()? }
            }
            operation::REGISTERED => Self::Registered(input.get()?),
            operation::PUT_SHARD | operation::PUT_SHARD_FREE => Self::PutShard(PutShard {
                device: input.get::<DeviceId>()?,
                shard: input.get::<ShardId>()?,
                epoch: input.get::<Epoch>()?,
                hash: input.get()?,
                data: payload.into_pieces(),
                room,
            }),
            operation::READ_SHARD => Self::ReadShard {
                device: input.get()?,
                shard: input.get()?,
                offset: input.get()?,
                length: input.get()?,
            },
            operation::PUT_SHARD_WITH => {
                let (device, shard, epoch, hash) = (input.get()?, input.get()?, input.get()?, input.get()?);
                let room = if input.get::<bool>()? { Room::Reserve } else { Room::Free };
                let request = PutShard { device, shard, epoch, hash, data: payload.into_pieces(), room };
                Self::PutShardWith(request, input.get()?)
            }
            operation::READ_SHARD_WITH => Self::ReadShardWith {
                device: input.get()?,
                shard: input.get()?,
                offset: input.get()?,
                length: input.get()?,
                priority: input.get()?,
            },
            operation::REPAIR_SHARD => Self::RepairShard {
                device: input.get()?,
                shard: input.get()?,
                offset: input.get()?,
                data: payload.into_one(pool),
            },
            operation::SHARD_INFO => Self::ShardInfo { device: input.get()?, shard: input.get()? },
            operation::VERIFY_SHARD => Self::VerifyShard { device: input.get()?, shard: input.get()? },
            operation::DELETE_SEGMENTS => Self::DeleteSegments(input.get()?),
            operation::HOLD_SHARD => Self::HoldShard(input.get()?),
            operation::LIST_SHARDS => Self::ListShards {
                device: input.get()?,
                volume: input.get()?,
                after: input.get()?,
                limit: input.get()?,
            },
            operation::APPEND_SHARD | operation::APPEND_SHARD_RESERVE => Self::AppendShard {
                device: input.get()?,
                incarnation: input.get()?,
                shard: input.get()?,
                offset: input.get()?,
                data: payload.into_pieces(),
                room,
            },
            operation::FINISH_SHARD => Self::FinishShard {
                device: input.get()?,
                incarnation: input.get()?,
                shard: input.get()?,
                bytes: input.get()?,
                hash: input.get()?,
            },
            _ => return Ok(None),
        }))
    }
}
