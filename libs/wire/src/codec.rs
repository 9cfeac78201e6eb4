//! Bytes of messages: little-endian fixed fields and counted lists, written and read without any derive.
//!
//! Why not a serialisation crate: what goes over the wire is then decided by Rust declarations in other crates, where a new
//! field silently changes the bytes. Here a change of the layout is a change of these files, and the golden bytes
//! fail. A list's count is checked against the bytes that are there *before* memory is taken for it.

use xsan_types::{
    ClosedMember, ClusterId, Crc32c, DeviceId, Epoch, FlushRequest, Generation, Incarnation, MemberRef, MemberState,
    NodeId, OpenReplica, PgId, PoolId, RegisterView, SealedSegment, SegmentName, SetId, ShardId, ShardIndex, VolumeId,
};

/// The wire version: that of release 0.3.0. The handshake refuses a peer that does not speak it.
pub const VERSION: u16 = 3;

/// A message is not what its kind says. The bytes passed their checksum, so the sender made them so.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed message: {what} at byte {at}")]
pub struct Malformed {
    /// What is wrong.
    pub what: &'static str,
    /// Where, counted from the start of the message's fixed part.
    pub at: usize,
}

/// Takes fields off a message's bytes. Never panics, whatever they are.
#[derive(Clone, Debug)]
pub struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    /// Begins at the first byte.
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0 }
    }

    fn rest(&self) -> &[u8] {
        &self.bytes[self.at..]
    }

    /// An error at the present place.
    pub fn malformed(&self, what: &'static str) -> Malformed {
        Malformed { what, at: self.at }
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let array = *self.rest().first_chunk().ok_or_else(|| self.malformed("truncated message"))?;
        self.at += N;
        Ok(array)
    }

    /// The next field.
    ///
    /// # Errors
    /// [`Malformed`]: it is not there, or has a value that it cannot have.
    pub fn get<T: Field>(&mut self) -> Result<T, Malformed> {
        T::get(self)
    }

    /// Ends the reading.
    ///
    /// # Errors
    /// [`Malformed`]: there are bytes that nobody asked for. Within one version no message has any.
    pub fn finish(self) -> Result<(), Malformed> {
        if self.rest().is_empty() { Ok(()) } else { Err(self.malformed("trailing bytes")) }
    }
}

/// Decodes a message that consists of one field.
///
/// # Errors
/// [`Malformed`]: the bytes are not exactly such a field.
pub fn decode<T: Field>(bytes: &[u8]) -> Result<T, Malformed> {
    let mut input = Reader::new(bytes);
    let field = input.get()?;
    input.finish().map(|()| field)
}

/// Something with a fixed place in a message.
pub trait Field: Sized {
    /// Bytes that its shortest value takes: bounds what a list may claim to hold.
    const BYTES_MIN: usize;

    /// Appends it.
    fn put(&self, out: &mut Vec<u8>);

    /// Takes it.
    ///
    /// # Errors
    /// [`Malformed`]: not there, or a value that it cannot have.
    fn get(input: &mut Reader<'_>) -> Result<Self, Malformed>;
}

macro_rules! integers {
    ($($type:ty),*) => {$(
        impl Field for $type {
            const BYTES_MIN: usize = size_of::<$type>();
            fn put(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.to_le_bytes());
            }
            fn get(input: &mut Reader<'_>) -> Result<Self, Malformed> {
                Ok(Self::from_le_bytes(input.array()?))
            }
        }
    )*};
}
integers!(u8, u16, u32, u64, u128);

macro_rules! newtypes {
    ($($type:ident($inner:ty)),*) => {$(
        impl Field for $type {
            const BYTES_MIN: usize = <$inner as Field>::BYTES_MIN;
            fn put(&self, out: &mut Vec<u8>) {
                self.0.put(out);
            }
            fn get(input: &mut Reader<'_>) -> Result<Self, Malformed> {
                Ok(Self(input.get()?))
            }
        }
    )*};
}
newtypes!(
    VolumeId(u64),
    Generation(u64),
    Epoch(u64),
    Incarnation(u64),
    PoolId(u32),
    NodeId(u32),
    DeviceId(u128),
    ClusterId(u128),
    Crc32c(u32),
    ShardIndex(u8)
);

/// Structures whose fields follow each other in the order given. The order *is* the layout: see docs/protocol/wire.md.
macro_rules! structures {
    ($($type:ident { $($field:ident: $kind:ty),* $(,)? })*) => {$(
        impl $crate::codec::Field for $type {
            const BYTES_MIN: usize = 0 $(+ <$kind as $crate::codec::Field>::BYTES_MIN)*;
            fn put(&self, out: &mut Vec<u8>) {
                $($crate::codec::Field::put(&self.$field, out);)*
            }
            fn get(
                input: &mut $crate::codec::Reader<'_>,
            ) -> Result<Self, $crate::codec::Malformed> {
                // Evaluated in the order written here, which is the order of the bytes.
                $(let $field: $kind = input.get()?;)*
                Ok(Self { $($field),* })
            }
        }
    )*};
}
pub(crate) use structures;

structures! {
    PgId { pool: PoolId, index: u32 }
    SetId { generation: Generation, number: u64 }
    SegmentName { volume: VolumeId, generation: Generation, number: u64, pg: PgId }
    ShardId { segment: SegmentName, index: ShardIndex }
    MemberRef { device: DeviceId, volume: VolumeId, set: SetId, incarnation: Incarnation }
    SealedSegment { name: SegmentName, bytes: u64, footer_offset: u64, footer_crc: Crc32c, holes: u64 }
    OpenReplica { segment: SegmentName, length: u64, complete: u64 }
    ClosedMember { set: SetId, state: MemberState, manifest: Vec<SealedSegment>, replicas: Vec<OpenReplica> }
    FlushRequest {
        device: DeviceId,
        incarnation: Incarnation,
        member: Option<MemberRef>,
        replicas: Vec<(SegmentName, u64)>,
        shards: Vec<(ShardId, u64)>,
    }
    RegisterView { volume: VolumeId, generation: Generation, set: Option<SetId>, deleted: bool }
}

/// Enumerations that take one byte, and the error for any other value.
macro_rules! enumerations {
    ($($type:ident { $($variant:ident = $number:literal),* } else $unknown:literal)*) => {$(
        impl $crate::codec::Field for $type {
            const BYTES_MIN: usize = 1;
            fn put(&self, out: &mut Vec<u8>) {
                out.push(match self { $(Self::$variant => $number,)* });
            }
            fn get(input: &mut $crate::codec::Reader<'_>) -> Result<Self, $crate::codec::Malformed> {
                match input.get::<u8>()? {
                    $($number => Ok(Self::$variant),)*
                    _ => Err(input.malformed($unknown)),
                }
            }
        }
    )*};
}
pub(crate) use enumerations;

enumerations! {
    MemberState { Flushed = 1, Whole = 2, Live = 3 } else "unknown state of a member"
}

impl Field for bool {
    const BYTES_MIN: usize = 1;
    fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }
    fn get(input: &mut Reader<'_>) -> Result<Self, Malformed> {
        match input.get::<u8>()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(input.malformed("invalid boolean")),
        }
    }
}

impl Field for () {
    const BYTES_MIN: usize = 0;
    fn put(&self, _: &mut Vec<u8>) {}
    fn get(_: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(())
    }
}

impl<const N: usize> Field for [u8; N] {
    const BYTES_MIN: usize = N;
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }
    fn get(input: &mut Reader<'_>) -> Result<Self, Malformed> {
        input.array()
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    const BYTES_MIN: usize = A::BYTES_MIN + B::BYTES_MIN;
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }
    fn get(input: &mut Reader<'_>) -> Result<Self, Malformed> {
        let first = input.get()?;
        Ok((first, input.get()?))
    }
}

impl<T: Field> Field for Option<T> {
    const BYTES_MIN: usize = 1;
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        if let Some(inner) = self {
            inner.put(out);
        }
    }
    fn get(input: &mut Reader<'_>) -> Result<Self, Malformed> {
        if input.get()? { Ok(Some(input.get()?)) } else { Ok(None) }
    }
}

impl<T: Field> Field for Vec<T> {
    const BYTES_MIN: usize = 4;
    fn put(&self, out: &mut Vec<u8>) {
        // A list of 2^32 items does not fit a message; the frame's bound refuses it before it is sent.
        u32::try_from(self.len()).unwrap_or(u32::MAX).put(out);
        self.iter().for_each(|item| item.put(out));
    }
    fn get(input: &mut Reader<'_>) -> Result<Self, Malformed> {
        const { assert!(T::BYTES_MIN > 0, "a count of nothings would bound nothing") };
        let count = input.get::<u32>()? as usize;
        // Before any memory is taken: as many as the bytes that are left can hold at most.
        if count > input.rest().len() / T::BYTES_MIN {
            return Err(input.malformed("a list longer than its message"));
        }
        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            items.push(input.get()?);
        }
        Ok(items)
    }
}
