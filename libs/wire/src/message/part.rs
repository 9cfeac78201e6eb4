//! The arguments and answers of calls, and where each is in its message.

use crate::codec::{Field, Malformed, Reader, enumerations, structures};
use crate::node::{
    AppendMode, CreateMember, CreatedMember, DeviceStatus, HoldShard, Priority, PutShard, ShardInfo, SpaceClass,
};
use crate::payload::Payload;
use xsan_env::Buf;
use xsan_types::{Appended, DeviceId, Epoch, Incarnation, SealedSegment, SetId, ShardId, VolumeId};

/// A message that is being decoded.
pub(super) struct Message<'a> {
    pub fields: Reader<'a>,
    pub payload: Payload,
    /// The space that the number of the operation stands for. The message then has no field for it.
    pub implied_class: Option<SpaceClass>,
}

impl Message<'_> {
    pub fn get<T: Part>(&mut self) -> Result<T, Malformed> {
        T::decode(self)
    }

    /// Fails if the message has more than was decoded.
    pub fn finish(self) -> Result<(), Malformed> {
        if self.payload.bytes() > 0 {
            return Err(self.fields.malformed("unexpected payload"));
        }
        self.fields.finish()
    }
}

/// An argument or an answer. Bulk bytes are in the payload, and everything else is in the fixed part.
pub(super) trait Part: Sized {
    /// Appends what belongs to the fixed part.
    fn encode(&self, _implied_class: Option<SpaceClass>, _out: &mut Vec<u8>) {}
    /// Moves its bulk bytes to `payload`.
    fn move_bulk(&mut self, _payload: &mut Payload) {}
    fn decode(message: &mut Message<'_>) -> Result<Self, Malformed>;
}

impl<T: Field> Part for T {
    fn encode(&self, _: Option<SpaceClass>, out: &mut Vec<u8>) {
        self.put(out);
    }
    fn decode(message: &mut Message<'_>) -> Result<Self, Malformed> {
        message.fields.get()
    }
}

impl Part for Buf {
    fn move_bulk(&mut self, payload: &mut Payload) {
        *payload = std::mem::take(self).into();
    }
    fn decode(message: &mut Message<'_>) -> Result<Self, Malformed> {
        Ok(std::mem::take(&mut message.payload).into_one())
    }
}

impl Part for Vec<Buf> {
    fn move_bulk(&mut self, payload: &mut Payload) {
        *payload = std::mem::take(self).into();
    }
    fn decode(message: &mut Message<'_>) -> Result<Self, Malformed> {
        Ok(std::mem::take(&mut message.payload).into_pieces())
    }
}

impl Part for SpaceClass {
    fn encode(&self, implied_class: Option<SpaceClass>, out: &mut Vec<u8>) {
        if implied_class.is_none() {
            (*self == Self::Reserve).put(out);
        }
    }
    fn decode(message: &mut Message<'_>) -> Result<Self, Malformed> {
        match message.implied_class {
            Some(space) => Ok(space),
            None => Ok(if message.get()? { Self::Reserve } else { Self::Free }),
        }
    }
}

impl Part for AppendMode {
    fn encode(&self, implied_class: Option<SpaceClass>, out: &mut Vec<u8>) {
        self.space.encode(implied_class, out);
        self.flush.put(out);
    }
    fn decode(message: &mut Message<'_>) -> Result<Self, Malformed> {
        Ok(Self { space: message.get()?, flush: message.get()? })
    }
}

impl Part for PutShard {
    fn encode(&self, implied_class: Option<SpaceClass>, out: &mut Vec<u8>) {
        self.device.put(out);
        self.shard.put(out);
        self.epoch.put(out);
        self.hash.put(out);
        self.space.encode(implied_class, out);
    }
    fn move_bulk(&mut self, payload: &mut Payload) {
        self.data.move_bulk(payload);
    }
    fn decode(message: &mut Message<'_>) -> Result<Self, Malformed> {
        let (device, shard, epoch, hash) = (message.get()?, message.get()?, message.get()?, message.get()?);
        Ok(Self { device, shard, epoch, hash, data: message.get()?, space: message.get()? })
    }
}

enumerations! {
    Priority { Writes = 1, Urgent = 2, Rebuild = 3, Low = 4 } else "unknown priority"
}

structures! {
    CreateMember { device: DeviceId, volume: VolumeId, set: SetId, manifest: Vec<SealedSegment> }
    HoldShard { device: DeviceId, shard: ShardId, epoch: Epoch, hash: [u8; 32] }
    Appended { length: u64, is_flushed: bool }
    CreatedMember { incarnation: Incarnation, sector: u32 }
    ShardInfo { shard: ShardId, bytes: u64, hash: [u8; 32], open: bool }
    DeviceStatus {
        device: DeviceId,
        incarnation: Incarnation,
        capacity: u64,
        used: u64,
        sector: u32,
        shards: u64,
        members: u64,
        failed: bool,
    }
}
