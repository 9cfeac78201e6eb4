//! What the backends ask of the kernel, call by call: enough to know what a disk holds after a loss of power at any moment. Only in
//! builds with the feature `faults`.

use super::request::Body;
use crate::buf::Buf;

/// A system call that changes a disk.
#[derive(Clone, Debug)]
pub enum Call {
    /// Bytes from an offset on.
    Write {
        /// Bytes from the disk's beginning.
        offset: u64,
        /// A copy.
        data: Buf,
    },
    /// What was done before it began is stable once it is done.
    Flush,
    /// A range is given back.
    Discard {
        /// Bytes from the disk's beginning.
        offset: u64,
        /// Its length.
        bytes: u64,
    },
}

/// Told of the calls of one disk, from the threads that make them.
pub trait Witness: Send + Sync + 'static {
    /// The kernel gets it next; answers a number for it.
    fn begins(&self, call: Call) -> u64;
    /// What the kernel answered: the bytes of a write that are done, or a negated errno.
    fn answered(&self, number: u64, answer: i32);
}

impl Call {
    /// The next call for `body`, of which `done` bytes are done; `None` for one that changes nothing.
    pub(super) fn of(body: &Body, offset: u64, bytes: u64, done: usize) -> Option<Self> {
        let write = |data| Some(Self::Write { offset: offset + done as u64, data });
        match body {
            Body::Write(data) => write(Buf::copied(&data[done..])),
            Body::Gather(pieces) => write(Buf::joined(pieces).slice(done..)),
            Body::Flush => Some(Self::Flush),
            Body::Discard => Some(Self::Discard { offset, bytes }),
            Body::Read(_) | Body::Taken => None,
        }
    }
}
