//! Counts the calls and bytes between hosts by purpose, from the frames on their connections.

use crate::socket::Tap;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use xsan_cluster::rpc::Operation;
use xsan_wire::ServiceId;
use xsan_wire::frame::{HEADER_BYTES, Kind};
use xsan_wire::message::operation;

/// What a call is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// Heartbeats, probes of links, pings and handshakes.
    Detection,
    /// Raft, including its heartbeats, and the copies of the metadata on data disks.
    Metadata,
    /// Reports of hosts.
    Reports,
    /// The state and free space of devices.
    Devices,
    /// Listings of shards.
    Listings,
    /// Deletions, changed registers and events, which go to all hosts.
    Broadcasts,
    /// Journals, shards and the ownership of volumes.
    Data,
}

/// Requests and one-way messages, and their bytes with those of the responses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// Requests and one-way messages.
    pub calls: u64,
    /// Bytes in both directions.
    pub bytes: u64,
}

/// The counts of all connections.
#[derive(Default)]
pub(super) struct Traffic(Mutex<BTreeMap<Purpose, Count>>);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn purpose(service: ServiceId, code: u16) -> Purpose {
    let is = |operation: Operation| service == ServiceId::MEMBERSHIP && code == operation as u16;
    match (service, code) {
        (ServiceId::NODE, operation::DEVICES) => Purpose::Devices,
        (ServiceId::NODE, operation::LIST_SHARDS) => Purpose::Listings,
        (ServiceId::NODE, operation::DELETE_SEGMENTS | operation::REGISTERED) => Purpose::Broadcasts,
        _ if service == ServiceId::PROBE || is(Operation::Heartbeat) => Purpose::Detection,
        _ if service == ServiceId::META || is(Operation::CopyBarrier) => Purpose::Metadata,
        _ if is(Operation::Report) => Purpose::Reports,
        _ if is(Operation::DevicesChanged) => Purpose::Devices,
        _ if is(Operation::News) || is(Operation::Audit) => Purpose::Broadcasts,
        _ => Purpose::Data,
    }
}

impl Traffic {
    /// The counts since the last call.
    pub(super) fn take(&self) -> BTreeMap<Purpose, Count> {
        std::mem::take(&mut lock(&self.0))
    }

    /// Taps for the two directions of a new connection.
    pub(super) fn taps(self: &Arc<Self>) -> [Tap; 2] {
        let requests = Arc::<Mutex<BTreeMap<u64, Purpose>>>::default();
        std::array::from_fn(|_| {
            let (traffic, requests) = (Arc::clone(self), Arc::clone(&requests));
            let (mut header, mut body_left) = (Vec::new(), 0);
            Box::new(move |mut bytes: &[u8]| {
                while !bytes.is_empty() {
                    let skipped = bytes.len().min(body_left);
                    let (part, rest) =
                        bytes[skipped..].split_at((bytes.len() - skipped).min(HEADER_BYTES - header.len()));
                    header.extend_from_slice(part);
                    (bytes, body_left) = (rest, body_left - skipped);
                    if header.len() == HEADER_BYTES {
                        body_left = traffic.count(&header, &mut lock(&requests));
                        header.clear();
                    }
                }
            }) as Tap
        })
    }

    /// Counts a frame (docs/protocol/wire.md), and returns the length of what follows its header.
    fn count(&self, header: &[u8], requests: &mut BTreeMap<u64, Purpose>) -> usize {
        let number =
            |at: usize, bytes: usize| header[at..at + bytes].iter().rfold(0, |sum, byte| sum << 8 | u64::from(*byte));
        let (kind, id, body_bytes) = (header[5], number(16, 8), number(24, 4) + number(28, 4));
        let purpose = match ServiceId(header[6]) {
            _ if kind == Kind::Answer as u8 => requests.remove(&id).unwrap_or(Purpose::Data),
            ServiceId(0) => Purpose::Detection,
            service => purpose(service, number(8, 2) as u16),
        };
        if kind == Kind::Request as u8 {
            requests.insert(id, purpose);
        }
        let mut counts = lock(&self.0);
        let count = counts.entry(purpose).or_default();
        count.calls += u64::from(![Kind::Answer, Kind::Pong, Kind::Welcome].iter().any(|answer| kind == *answer as u8));
        count.bytes += HEADER_BYTES as u64 + body_bytes;
        body_bytes as usize
    }
}
