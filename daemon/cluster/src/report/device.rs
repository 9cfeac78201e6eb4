//! What a node reports about its devices.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xsan_api::{DeviceIo, DiskKind, Smart};
use xsan_node::Node;
use xsan_types::{DeviceId, PoolId, VolumeId};
use xsan_wire::node::{DeviceStatus, has_space};

/// A device.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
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
    pub lacks_room: bool,
    /// Its disk has no volatile write cache.
    pub write_through: Option<bool>,
    /// What was asked of it.
    pub io: DeviceIo,
}

impl DeviceReport {
    /// Whether it takes no new shards, for want of space on it or below it.
    pub fn is_full(&self) -> bool {
        self.lacks_room || is_full(self.capacity, self.used)
    }
}

/// Whether new data finds no space on a device. (One that is nearly so may hold garbage: cleaning begins there.)
pub fn is_full(capacity: u64, used: u64) -> bool {
    capacity > 0 && !has_space(capacity, used)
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
    DeviceReport {
        id: device,
        capacity,
        used,
        shards,
        members,
        failed,
        lacks_room: node.lacks_room(device),
        write_through: node.is_write_through(device),
        io,
    }
}

/// The progress of the backfill from a device. Travels as JSON: fields are added, never changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackfillReport {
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
    pub open_volumes: BTreeSet<VolumeId>,
    /// Bytes a second that it has sent lately; 0: not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recent_rate: Option<u64>,
    /// The seconds that its slowest target still needs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub eta_seconds: Option<u64>,
}

impl BackfillReport {
    /// Bytes a second; 0: not known.
    pub fn rate(&self) -> u64 {
        let average = || self.done_bytes.saturating_mul(1000).checked_div(self.running_millis);
        self.recent_rate.or_else(average).unwrap_or(0)
    }

    /// The report of a backfill that has not started.
    pub fn of(pool: PoolId, device: DeviceId) -> Self {
        Self { pool, device, ..Self::default() }
    }
}

/// How a disk is slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Slowness {
    /// A request has been unanswered for long enough to have the device taken offline, or the host marked down.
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

/// Completed requests of guests, or of a device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IoCounts {
    /// Reads.
    pub reads: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// The total latency of reads.
    pub read_micros: u64,
    /// Writes.
    pub writes: u64,
    /// Bytes written.
    pub write_bytes: u64,
    /// The total latency of writes.
    pub write_micros: u64,
    /// Flushes; counted only for devices.
    pub flushes: u64,
}

impl IoCounts {
    /// The counters of a device since it was opened.
    pub fn of_device(node: &Node, device: DeviceId) -> Self {
        let counters = node.counters_of(device);
        Self {
            reads: counters.device_reads,
            read_bytes: counters.device_read_bytes,
            read_micros: counters.device_read_micros,
            writes: counters.device_writes,
            write_bytes: counters.device_write_bytes,
            write_micros: counters.device_write_micros,
            flushes: counters.device_flushes,
        }
    }

    /// The sum of both.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    /// The growth since `earlier`.
    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        self.combine(earlier, u64::saturating_sub)
    }

    fn combine(self, other: Self, with: fn(u64, u64) -> u64) -> Self {
        Self {
            reads: with(self.reads, other.reads),
            read_bytes: with(self.read_bytes, other.read_bytes),
            read_micros: with(self.read_micros, other.read_micros),
            writes: with(self.writes, other.writes),
            write_bytes: with(self.write_bytes, other.write_bytes),
            write_micros: with(self.write_micros, other.write_micros),
            flushes: with(self.flushes, other.flushes),
        }
    }

    /// The mean latency of the reads in microseconds, if there are any.
    pub fn read_latency(&self) -> Option<u64> {
        self.read_micros.checked_div(self.reads)
    }

    /// The same for writes.
    pub fn write_latency(&self) -> Option<u64> {
        self.write_micros.checked_div(self.writes)
    }
}

/// The health of a device's disk (docs/design/management.md#telemetry). Fields are added, never changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskReport {
    /// Its kind.
    pub kind: DiskKind,
    /// Its last SMART check.
    pub smart: Smart,
    /// The mean latency of its reads in the last minute.
    pub read_latency_us: Option<u64>,
    /// The same for writes.
    pub write_latency_us: Option<u64>,
    /// Its last busy minutes, oldest first.
    pub minutes: Vec<BusyMinute>,
    /// The class that its host has detected, if the metadata had none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
}

/// The errors of a disk in the last 24 hours, or since its device was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskErrors {
    /// Reads that the disk has failed.
    pub read_errors: u64,
    /// How often a check has found damaged data, or a repair has rewritten some.
    pub damage_found: u64,
    /// In how many different hours they occurred.
    pub hours: u32,
}

/// A minute in which a physical disk had enough requests to be compared with others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BusyMinute {
    /// Counted from 1970.
    pub minute: u64,
    /// Reads and writes.
    pub requests: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Flushes.
    pub flushes: u64,
    /// The mean latency of the reads and writes.
    pub latency_us: u64,
}
