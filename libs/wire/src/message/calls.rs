//! The calls of [`NodeApi`] on the wire. One table declares them, and their requests, stubs and dispatch follow from it.

use super::answer::{Answer, NodeAnswer, PendingAnswer};
use super::part::{Message, Part};
use crate::codec::{Malformed, Reader};
use crate::handshake::Class;
use crate::node::{
    AppendMode, CreateMember, CreatedMember, DeviceStatus, HoldShard, NodeApi, NodeResult, Priority, PutShard,
    ShardInfo, SpaceClass,
};
use crate::payload::Payload;
use xsan_env::Buf;
use xsan_types::{
    Appended, ClosedMember, DeviceId, FlushRequest, Generation, Incarnation, MemberRef, RegisterView, SealedSegment,
    SegmentName, SetId, ShardId, VolumeId,
};

/// Passes all calls on to another node, and thereby implements [`NodeApi`].
pub trait NodeProxy: Send + Sync + 'static {
    /// `class` is that of the connection for the call, and `device` is `None` for a call to the whole node.
    fn send<T: Answer>(&self, class: Class, device: Option<DeviceId>, request: NodeRequest) -> NodeResult<T>;
}

/// A row has the variant of the request, its operation, the class of its connection, and the device that it is for. A second
/// operation may replace the first under a condition. The order of the arguments is that of the bytes.
macro_rules! calls {
    ($(
        #[call($variant:ident, $name:ident = $number:literal, $class:ident, $device:expr
            $(, $other:ident = $other_number:literal if $condition:expr)?)]
        fn $method:ident($($argument:ident: $type:ty),* $(,)?) -> $answer:ty;
    )*) => {
        /// The numbers of the calls. None is ever reused.
        #[allow(missing_docs, reason = "named as the calls of NodeApi")]
        pub mod operation {
            $(pub const $name: u16 = $number; $(pub const $other: u16 = $other_number;)?)*
            /// Another call, with a compressed payload.
            pub const COMPRESSED: u16 = 28;
        }

        /// A call of [`NodeApi`] with its arguments.
        #[allow(missing_docs, reason = "variants and fields are the calls and arguments of NodeApi")]
        #[derive(Clone, Debug)]
        pub enum NodeRequest { $($variant { $($argument: $type),* },)* }

        impl NodeRequest {
            /// The call's number.
            #[allow(unused_variables, reason = "few rows have a condition")]
            pub fn operation(&self) -> u16 {
                match self {$(
                    Self::$variant { $($argument),* } => $(if $condition { $other_number } else)? { $number },
                )*}
            }

            /// Takes the bulk bytes out; what is left is what [`NodeRequest::put`] writes.
            #[must_use]
            pub fn take_payload(&mut self) -> Payload {
                let mut payload = Payload::None;
                match self { $(Self::$variant { $($argument),* } => { $($argument.move_bulk(&mut payload);)* })* }
                payload
            }

            /// Writes the fixed part.
            pub fn put(&self, out: &mut Vec<u8>) {
                let space = implied_class(self.operation());
                match self { $(Self::$variant { $($argument),* } => { $($argument.encode(space, out);)* })* }
            }

            /// Reads a request. `None`: this version has no such call.
            ///
            /// # Errors
            /// [`Malformed`]: not what a request of that kind is.
            pub fn get(code: u16, fields: Reader<'_>, payload: Payload) -> Result<Option<Self>, Malformed> {
                let mut message = Message { fields, payload, implied_class: implied_class(code) };
                let request = match code {
                    $($number $(| $other_number)? => Self::$variant { $($argument: message.get()?),* },)*
                    _ => return Ok(None),
                };
                message.finish().map(|()| Some(request))
            }

            /// Makes the call, which has arrived on a connection of `class`.
            pub fn start(self, node: &dyn NodeApi, class: Class) -> PendingAnswer {
                match self {
                    Self::ReadShard { device, shard, offset, length } if class == Class::Bulk => {
                        Answer::wrap_pending(node.read_shard_in_bulk(device, shard, offset, length))
                    }
                    $(Self::$variant { $($argument),* } => Answer::wrap_pending(node.$method($($argument),*)),)*
                }
            }
        }

        impl NodeAnswer {
            /// Reads the answer to the operation `code`.
            ///
            /// # Errors
            /// [`Malformed`]: not what an answer to that call is.
            pub fn get(code: u16, fields: Reader<'_>, payload: Payload) -> Result<Self, Malformed> {
                let mut message = Message { fields, payload, implied_class: None };
                let answer = match code {
                    $($number $(| $other_number)? => message.get::<$answer>()?.wrap(),)*
                    _ => return Err(message.fields.malformed("unknown operation")),
                };
                message.finish().map(|()| answer)
            }
        }

        impl<S: NodeProxy> NodeApi for S {
            $(fn $method(&self, $($argument: $type),*) -> NodeResult<$answer> {
                self.send(Class::$class, $device, NodeRequest::$variant { $($argument),* })
            })*

            fn read_shard_in_bulk(
                &self, device: DeviceId, shard: ShardId, offset: u64, length: u32,
            ) -> NodeResult<Buf> {
                self.send(Class::Bulk, Some(device), NodeRequest::ReadShard { device, shard, offset, length })
            }
        }
    };
}

// Whatever a guest's request or a takeover waits for is guest traffic.
calls! {
    #[call(Devices, DEVICES = 1, Bulk, None)]
    fn devices() -> Vec<DeviceStatus>;
    #[call(CreateMember, CREATE_MEMBER = 2, Guest, Some(request.device))]
    fn create_member(request: CreateMember) -> CreatedMember;
    #[call(Append, APPEND = 3, Guest, Some(member.device), APPEND_RESERVE = 21 if *space == SpaceClass::Reserve)]
    fn append(member: MemberRef, segment: SegmentName, offset: u64, data: Buf, space: SpaceClass) -> u64;
    #[call(Flush, FLUSH = 4, Guest, Some(request.device))]
    fn flush(request: FlushRequest) -> ();
    #[call(Confirm, CONFIRM = 5, Guest, Some(member.device))]
    fn confirm(member: MemberRef) -> ();
    #[call(Close, CLOSE = 6, Guest, Some(device))]
    fn close(device: DeviceId, volume: VolumeId, generation: Generation) -> Vec<ClosedMember>;
    #[call(ReadReplica, READ_REPLICA = 7, Guest, Some(device))]
    fn read_replica(
        device: DeviceId, volume: VolumeId, set: SetId, segment: SegmentName, offset: u64, length: u32,
    ) -> Buf;
    #[call(Sealed, SEALED = 8, Guest, Some(member.device))]
    fn sealed(member: MemberRef, segment: SealedSegment) -> ();
    #[call(TrimManifest, TRIM_MANIFEST = 9, Guest, Some(member.device))]
    fn trim_manifest(member: MemberRef, border: u64, undecided: Vec<u64>) -> ();
    #[call(Registered, REGISTERED = 10, Bulk, None)]
    fn registered(view: RegisterView) -> ();
    #[call(PutShard, PUT_SHARD = 11, Bulk, Some(request.device), PUT_SHARD_FREE = 23 if request.space == SpaceClass::Free)]
    fn put_shard(request: PutShard) -> ();
    #[call(ReadShard, READ_SHARD = 12, Guest, Some(device))]
    fn read_shard(device: DeviceId, shard: ShardId, offset: u64, length: u32) -> Buf;
    #[call(RepairShard, REPAIR_SHARD = 13, Bulk, Some(device))]
    fn repair_shard(device: DeviceId, shard: ShardId, offset: u64, data: Buf) -> ();
    #[call(ShardInfo, SHARD_INFO = 14, Guest, Some(device))]
    fn shard_info(device: DeviceId, shard: ShardId) -> ShardInfo;
    #[call(VerifyShard, VERIFY_SHARD = 15, Bulk, Some(device))]
    fn verify_shard(device: DeviceId, shard: ShardId) -> ();
    #[call(DeleteSegments, DELETE_SEGMENTS = 16, Bulk, None)]
    fn delete_segments(segments: Vec<SegmentName>) -> ();
    #[call(ListShards, LIST_SHARDS = 17, Bulk, Some(device))]
    fn list_shards(device: DeviceId, volume: VolumeId, after: Option<ShardId>, limit: u32) -> Vec<ShardInfo>;
    #[call(AppendShard, APPEND_SHARD = 18, Guest, Some(device), APPEND_SHARD_RESERVE = 22 if *space == SpaceClass::Reserve)]
    fn append_shard(
        device: DeviceId, incarnation: Incarnation, shard: ShardId, offset: u64, data: Vec<Buf>, space: SpaceClass,
    ) -> u64;
    #[call(FinishShard, FINISH_SHARD = 19, Guest, Some(device))]
    fn finish_shard(device: DeviceId, incarnation: Incarnation, shard: ShardId, bytes: u64, hash: [u8; 32]) -> ();
    #[call(HoldShard, HOLD_SHARD = 20, Bulk, Some(request.device))]
    fn hold_shard(request: HoldShard) -> ();
    #[call(PutShardWith, PUT_SHARD_WITH = 24, Bulk, Some(request.device))]
    fn put_shard_with(request: PutShard, priority: Priority) -> ();
    #[call(ReadShardWith, READ_SHARD_WITH = 25, Bulk, Some(device))]
    fn read_shard_with(device: DeviceId, shard: ShardId, offset: u64, length: u32, priority: Priority) -> Buf;
    #[call(AppendWith, APPEND_WITH = 26, Guest, Some(member.device))]
    fn append_with(member: MemberRef, segment: SegmentName, offset: u64, data: Buf, mode: AppendMode) -> Appended;
    #[call(AppendShardWith, APPEND_SHARD_WITH = 27, Guest, Some(device))]
    fn append_shard_with(
        device: DeviceId, incarnation: Incarnation, shard: ShardId, offset: u64, data: Vec<Buf>, mode: AppendMode,
    ) -> Appended;
}

/// See [`Message::implied_class`].
fn implied_class(code: u16) -> Option<SpaceClass> {
    match code {
        operation::APPEND | operation::APPEND_SHARD | operation::PUT_SHARD_FREE => Some(SpaceClass::Free),
        operation::APPEND_RESERVE | operation::APPEND_SHARD_RESERVE | operation::PUT_SHARD => Some(SpaceClass::Reserve),
        _ => None,
    }
}

impl NodeRequest {
    /// Bulk bytes that the answer will have.
    pub(crate) fn answer_bytes(&self) -> u32 {
        match *self {
            Self::ReadReplica { length, .. } | Self::ReadShard { length, .. } | Self::ReadShardWith { length, .. } => {
                length
            }
            _ => 0,
        }
    }
}
