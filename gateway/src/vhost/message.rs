//! Messages of the vhost-user protocol, as far as a block device has to know them. Numbers are in the order of this machine.

use std::io;
use xsan_types::bytes::Reader;

/// Request, flags and length.
pub(super) const HEADER_BYTES: usize = 12;
/// The longest message that is known: a table of memory, or the device's description.
pub(super) const PAYLOAD_BYTES_MAX: usize = 4096;

const VERSION: u32 = 1;
const IS_REPLY: u32 = 1 << 2;
const NEEDS_REPLY: u32 = 1 << 3;
/// No file comes with the message.
const NO_FILE: u64 = 1 << 8;
/// Tells QEMU to read the device's description again.
const CONFIG_CHANGED: u32 = 2;

/// A piece of a guest's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Region {
    /// Its address in the guest.
    pub guest: u64,
    pub bytes: u64,
    /// Its address in QEMU.
    pub user: u64,
    /// Where it begins in its file.
    pub offset: u64,
}

/// Memory that remembers what is under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Tracking {
    pub bytes: u64,
    pub offset: u64,
    pub queues: u16,
    pub queue_size: u16,
}

/// What QEMU asks.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Request {
    GetFeatures,
    SetFeatures(u64),
    GetProtocolFeatures,
    SetProtocolFeatures(u64),
    SetMemory(Vec<Region>),
    CountRegions,
    AddRegion(Region),
    RemoveRegion(Region),
    SetQueueSize {
        queue: usize,
        size: u32,
    },
    SetQueuePlace {
        queue: usize,
        descriptors: u64,
        used: u64,
        available: u64,
    },
    SetQueueNext {
        queue: usize,
        next: u16,
    },
    StopQueue {
        queue: usize,
    },
    SetKick {
        queue: usize,
    },
    SetCall {
        queue: usize,
        has_file: bool,
    },
    CountQueues,
    EnableQueue {
        queue: usize,
        is_on: bool,
    },
    SetBackChannel,
    GetConfig {
        offset: u32,
        bytes: u32,
    },
    SetConfig {
        offset: u32,
        value: Vec<u8>,
    },
    GetTracking(Tracking),
    SetTracking(Tracking),
    /// Nothing has to be done.
    Noted,
    /// It was not offered.
    Unknown(u32),
}

/// The first part of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    code: u32,
    pub needs_reply: bool,
    pub payload_bytes: usize,
}

fn invalid(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

impl Header {
    pub(super) fn parse(bytes: &[u8; HEADER_BYTES]) -> io::Result<Self> {
        let mut input = Input(Reader::new(bytes));
        let (code, flags, length) = (input.u32()?, input.u32()?, input.u32()? as usize);
        if flags & 3 != VERSION || flags & IS_REPLY != 0 || length > PAYLOAD_BYTES_MAX {
            return Err(invalid("not a vhost-user message"));
        }
        Ok(Self { code, needs_reply: flags & NEEDS_REPLY != 0, payload_bytes: length })
    }

    /// The bytes of an answer.
    pub(super) fn reply(&self, payload: &[u8]) -> Vec<u8> {
        message(self.code, VERSION | IS_REPLY, payload)
    }
}

/// What is said without being asked.
pub(super) fn config_changed() -> Vec<u8> {
    message(CONFIG_CHANGED, VERSION, &[])
}

fn message(code: u32, flags: u32, payload: &[u8]) -> Vec<u8> {
    [&code.to_ne_bytes(), &flags.to_ne_bytes(), &(payload.len() as u32).to_ne_bytes(), payload].concat()
}

struct Input<'a>(Reader<'a>);

impl Input<'_> {
    fn take<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        self.0.array().ok_or_else(|| invalid("a vhost-user message is too short"))
    }
    fn u16(&mut self) -> io::Result<u16> {
        self.take().map(u16::from_ne_bytes)
    }
    fn u32(&mut self) -> io::Result<u32> {
        self.take().map(u32::from_ne_bytes)
    }
    fn u64(&mut self) -> io::Result<u64> {
        self.take().map(u64::from_ne_bytes)
    }
    fn region(&mut self) -> io::Result<Region> {
        Ok(Region { guest: self.u64()?, bytes: self.u64()?, user: self.u64()?, offset: self.u64()? })
    }
    fn tracking(&mut self) -> io::Result<Tracking> {
        Ok(Tracking { bytes: self.u64()?, offset: self.u64()?, queues: self.u16()?, queue_size: self.u16()? })
    }
    /// Of a message that says whether a file comes with it.
    fn queue_with_file(&mut self) -> io::Result<(usize, bool)> {
        let word = self.u64()?;
        Ok(((word & 0xff) as usize, word & NO_FILE == 0))
    }
}

impl Tracking {
    pub(super) fn payload(&self) -> Vec<u8> {
        let Self { bytes, offset, queues, queue_size } = self;
        // The numbers of 16 bits are followed by as many that fill the structure up.
        [&bytes.to_ne_bytes()[..], &offset.to_ne_bytes(), &queues.to_ne_bytes(), &queue_size.to_ne_bytes(), &[0; 4]]
            .concat()
    }
}

impl Request {
    pub(super) fn parse(header: &Header, payload: &[u8]) -> io::Result<Self> {
        let mut input = Input(Reader::new(payload));
        Ok(match header.code {
            1 => Self::GetFeatures,
            2 => Self::SetFeatures(input.u64()?),
            5 => {
                let (count, _) = (input.u32()?, input.u32()?);
                Self::SetMemory((0..count).map(|_| input.region()).collect::<io::Result<_>>()?)
            }
            8 => Self::SetQueueSize { queue: input.u32()? as usize, size: input.u32()? },
            9 => {
                let (queue, _flags) = (input.u32()? as usize, input.u32()?);
                Self::SetQueuePlace { queue, descriptors: input.u64()?, used: input.u64()?, available: input.u64()? }
            }
            10 => Self::SetQueueNext { queue: input.u32()? as usize, next: input.u32()? as u16 },
            11 => Self::StopQueue { queue: input.u32()? as usize },
            12 => Self::SetKick { queue: input.queue_with_file()?.0 },
            13 => input.queue_with_file().map(|(queue, has_file)| Self::SetCall { queue, has_file })?,
            15 => Self::GetProtocolFeatures,
            16 => Self::SetProtocolFeatures(input.u64()?),
            17 => Self::CountQueues,
            18 => Self::EnableQueue { queue: input.u32()? as usize, is_on: input.u32()? != 0 },
            21 => Self::SetBackChannel,
            24 => Self::GetConfig { offset: input.u32()?, bytes: input.u32()? },
            25 => {
                let (offset, _bytes, _flags) = (input.u32()?, input.u32()?, input.u32()?);
                Self::SetConfig { offset, value: input.0.rest().to_vec() }
            }
            31 => Self::GetTracking(input.tracking()?),
            32 => Self::SetTracking(input.tracking()?),
            36 => Self::CountRegions,
            37 | 38 => {
                let (_padding, region) = (input.u64()?, input.region()?);
                if header.code == 37 { Self::AddRegion(region) } else { Self::RemoveRegion(region) }
            }
            // Who owns the session, and where errors are told.
            3 | 4 | 14 => Self::Noted,
            code => Self::Unknown(code),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(code: u32, payload: &[u8]) -> io::Result<Request> {
        let bytes = message(code, VERSION | NEEDS_REPLY, payload);
        let header = Header::parse(bytes.first_chunk().expect("a header"))?;
        assert!(header.needs_reply && header.payload_bytes == payload.len());
        Request::parse(&header, payload)
    }

    #[test]
    fn messages_are_read_as_the_specification_lays_them_out() {
        let numbers = |words: &[u64]| words.iter().flat_map(|word| word.to_ne_bytes()).collect::<Vec<u8>>();
        let region = Region { guest: 1 << 32, bytes: 2, user: 3, offset: 4 };
        assert_eq!(parse(5, &numbers(&[1, 1 << 32, 2, 3, 4])).expect("read"), Request::SetMemory(vec![region]));
        assert_eq!(parse(12, &numbers(&[7])).expect("read"), Request::SetKick { queue: 7 });
        assert_eq!(parse(13, &numbers(&[0x102])).expect("read"), Request::SetCall { queue: 2, has_file: false });
        let tracking = Tracking { bytes: 9, offset: 0, queues: 2, queue_size: 128 };
        assert_eq!(parse(31, &tracking.payload()).expect("read"), Request::GetTracking(tracking));
        assert_eq!(parse(99, &[]).expect("read"), Request::Unknown(99));
    }

    #[test]
    fn what_is_too_short_too_long_or_an_answer_is_refused() {
        assert!(parse(5, &1_u64.to_ne_bytes()).is_err(), "a region is missing");
        assert!(parse(9, &[0; 8]).is_err());
        for flags in [0, VERSION | IS_REPLY] {
            assert!(Header::parse(message(1, flags, &[]).first_chunk().expect("a header")).is_err());
        }
        let long = [1, VERSION, PAYLOAD_BYTES_MAX as u32 + 1].map(u32::to_ne_bytes).concat();
        assert!(Header::parse(long.first_chunk().expect("a header")).is_err());
    }
}
