//! What a node reports about its devices.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xsan_api::DeviceIo;
use xsan_node::Node;
use xsan_types::{DeviceId, PoolId, VolumeId};
use xsan_wire::node::{DeviceStatus, has_room};

/// A device.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DeviceReport {
    /// Which.
    pub id: DeviceId,
    /// Bytes for shards and replicas.
    pub capacity: u64,
    /// Of them allocated.
    pub used: u64,
    /// Shards on it.
    pub shards: u64,
    /// Journal members on it.
    pub members: u64,
    /// It takes no more writes, or cannot be read.
    pub failed: bool,
    /// The file system that it lies in as a file is full.
    #[serde(default)]
    pub lacks_room: bool,
    /// What was asked of it.
    #[serde(default)]
    pub io: DeviceIo,
}

impl DeviceReport {
    /// Whether it takes no new shards, for want of room on it or below it.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.lacks_room || is_full(self.capacity, self.used)
    }
}

/// Whether new data finds no room on a device. (One that is nearly so may hold garbage: cleaning begins there.)
#[must_use]
pub fn is_full(capacity: u64, used: u64) -> bool {
    capacity > 0 && !has_room(capacity, used)
}

pub(super) fn device_report(node: &Node, status: &DeviceStatus) -> DeviceReport {
    let &DeviceStatus { device, capacity, used, shards, members, failed, .. } = status;
    let counters = node.counters_of(device);
    let io = DeviceIo {
        reads: counters.device_reads,
        read_bytes: counters.device_read_bytes,
        writes: counters.device_writes,
        write_bytes: counters.device_write_bytes,
        flushes: counters.device_flushes,
        read_micros: counters.device_read_micros,
        write_micros: counters.device_write_micros,
        flush_micros: counters.device_flush_micros,
    };
    DeviceReport { id: device, capacity, used, shards, members, failed, lacks_room: node.lacks_room(device), io }
}

/// How far a device is with what it has to carry. Travels as JSON: fields are added, never changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CarryReport {
    /// The pool that moves.
    pub pool: PoolId,
    /// The device that is left.
    pub device: DeviceId,
    /// Bytes that were found at their new places, or brought there.
    pub done_bytes: u64,
    /// Bytes that it held of positions that leave it when it began.
    pub total_bytes: u64,
    /// Milliseconds since it began.
    pub running_millis: u64,
    /// Shards that were wrong and are left to be rebuilt from others.
    pub damaged: u64,
    /// Why it does not go on.
    pub waits_for: Option<String>,
    /// Volumes with rows on the device that only their owner can seal.
    #[serde(default)]
    pub open_volumes: BTreeSet<VolumeId>,
}

impl CarryReport {
    /// Bytes a second; 0: not known.
    pub fn rate(&self) -> u64 {
        self.done_bytes.saturating_mul(1000).checked_div(self.running_millis).unwrap_or(0)
    }

    /// The report of a backfill that has not started.
    #[must_use]
    pub fn of(pool: PoolId, device: DeviceId) -> Self {
        Self { pool, device, ..Self::default() }
    }
}

/// How a disk is slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Slowness {
    /// A request has been unanswered for long enough to have the host marked down.
    Waiting,
    /// One was, so recently that the host may still be marked down.
    Waited,
    /// It answers, but completes very few requests.
    LowThroughput,
}

/// A disk that answers too slowly.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowDisk {
    /// Which.
    pub device: DeviceId,
    /// How long the request took, or has taken so far. With low throughput, the average.
    pub delay_millis: u64,
    /// What was seen.
    pub slowness: Slowness,
}
