//! What a node answers.

use super::part::Part;
use crate::codec::{Field, Malformed, Reader};
use crate::node::{CreatedMember, DeviceStatus, NodeError, NodeResult, ShardInfo};
use crate::payload::Payload;
use std::task::{Context, Poll};
use xsan_env::Buf;
use xsan_types::{Appended, ClosedMember};

/// A type that calls return.
pub trait Answer: Sized + Send + 'static {
    /// The variant for this type.
    fn wrap(self) -> NodeAnswer;
    /// The inverse of `wrap`; `None` for an answer of another type.
    fn pick(answer: NodeAnswer) -> Option<Self>;
    /// The variant for a future of this type.
    fn wrap_pending(call: NodeResult<Self>) -> PendingAnswer;
    /// The inverse of `wrap_pending`.
    ///
    /// # Panics
    /// The call returns another type.
    fn pick_pending(call: PendingAnswer) -> NodeResult<Self>;
}

macro_rules! answers {
    ($($variant:ident($type:ty),)*) => {
        /// What a call returns when it succeeds.
        #[allow(missing_docs, reason = "one variant for each type")]
        #[derive(Clone, Debug)]
        pub enum NodeAnswer { $($variant($type),)* }

        /// The node's own future, without another box around it.
        #[allow(missing_docs, reason = "one variant for each type")]
        pub enum PendingAnswer { $($variant(NodeResult<$type>),)* }

        impl NodeAnswer {
            /// Takes the bulk bytes out; what is left is what [`NodeAnswer::put`] writes.
            #[must_use]
            pub fn take_payload(&mut self) -> Payload {
                let mut payload = Payload::None;
                match self { $(Self::$variant(answer) => answer.move_bulk(&mut payload),)* }
                payload
            }

            /// Writes the fixed part.
            pub fn put(&self, out: &mut Vec<u8>) {
                match self { $(Self::$variant(answer) => answer.encode(None, out),)* }
            }
        }

        impl PendingAnswer {
            pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<NodeAnswer, NodeError>> {
                match self { $(Self::$variant(call) => call.as_mut().poll(context).map_ok(NodeAnswer::$variant),)* }
            }
        }

        $(impl Answer for $type {
            fn wrap(self) -> NodeAnswer {
                NodeAnswer::$variant(self)
            }
            fn pick(answer: NodeAnswer) -> Option<Self> {
                if let NodeAnswer::$variant(answer) = answer { Some(answer) } else { None }
            }
            fn wrap_pending(call: NodeResult<Self>) -> PendingAnswer {
                PendingAnswer::$variant(call)
            }
            fn pick_pending(call: PendingAnswer) -> NodeResult<Self> {
                if let PendingAnswer::$variant(call) = call { call } else { panic!("the call returns another type") }
            }
        })*
    };
}

answers! {
    Done(()),
    Devices(Vec<DeviceStatus>),
    Created(CreatedMember),
    Length(u64),
    Closed(Vec<ClosedMember>),
    Bytes(Buf),
    Shard(ShardInfo),
    Shards(Vec<ShardInfo>),
    Appended(Appended),
}

/// Its number, then what it carries.
impl Field for NodeError {
    const BYTES_MIN: usize = 1;

    fn put(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Unavailable => out.push(1),
            Self::Closed => out.push(2),
            Self::NotLive { current } => (3_u8, current).put(out),
            Self::NotFound => out.push(4),
            Self::NoSpace => out.push(5),
            Self::StaleEpoch { current } => (6_u8, current).put(out),
            Self::Corrupt => out.push(7),
            Self::DeviceFailed => out.push(8),
            Self::Invalid => out.push(9),
        }
    }

    fn get(input: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(match input.get::<u8>()? {
            1 => Self::Unavailable,
            2 => Self::Closed,
            3 => Self::NotLive { current: input.get()? },
            4 => Self::NotFound,
            5 => Self::NoSpace,
            6 => Self::StaleEpoch { current: input.get()? },
            7 => Self::Corrupt,
            8 => Self::DeviceFailed,
            9 => Self::Invalid,
            _ => return Err(input.malformed("unknown error")),
        })
    }
}
