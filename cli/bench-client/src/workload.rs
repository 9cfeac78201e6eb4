//! The named workloads.

use clap::ValueEnum;
use serde::Serialize;

pub(crate) const MIB: u64 = 1 << 20;

/// A named workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Workload {
    /// 32 volumes of 128 MiB: random 4 KiB requests at queue depth 2, half of them reads.
    Guests,
    /// One volume of 2 GiB: random 8 KiB requests at queue depth 16, 70 % reads, and a flush after every 8 writes.
    Database,
    /// One volume of 2 GiB: sequential 1 MiB writes, then reads, at queue depth 8.
    Streaming,
}

/// The volumes of a workload, and the requests in flight on each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Shape {
    pub volumes: u32,
    /// A multiple of 1 MiB.
    pub volume_bytes: u64,
    pub queue_depth: u32,
}

/// The requests of one phase of a workload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pattern {
    /// A divisor of 1 MiB.
    pub request_bytes: u64,
    pub is_random: bool,
    pub read_percent: u64,
    pub writes_per_flush: Option<u64>,
}

impl Shape {
    pub fn data_bytes(self) -> u64 {
        self.volume_bytes.saturating_mul(self.volumes.into())
    }
}

impl Pattern {
    pub const SEQUENTIAL_WRITES: Self =
        Self { request_bytes: MIB, is_random: false, read_percent: 0, writes_per_flush: None };
    const SEQUENTIAL_READS: Self = Self { read_percent: 100, ..Self::SEQUENTIAL_WRITES };

    pub fn activity(self) -> &'static str {
        match self.read_percent {
            0 => "writes",
            100 => "reads",
            _ => "reads and writes",
        }
    }
}

impl Workload {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Guests => "guests",
            Self::Database => "database",
            Self::Streaming => "streaming",
        }
    }

    pub(crate) fn default_shape(self) -> Shape {
        let (volumes, mib, queue_depth) = match self {
            Self::Guests => (32, 128, 2),
            Self::Database => (1, 2048, 16),
            Self::Streaming => (1, 2048, 8),
        };
        Shape { volumes, volume_bytes: mib * MIB, queue_depth }
    }

    pub(crate) fn phases(self) -> &'static [Pattern] {
        match self {
            Self::Guests => {
                &[Pattern { request_bytes: 4096, is_random: true, read_percent: 50, writes_per_flush: None }]
            }
            Self::Database => {
                &[Pattern { request_bytes: 8192, is_random: true, read_percent: 70, writes_per_flush: Some(8) }]
            }
            Self::Streaming => &[Pattern::SEQUENTIAL_WRITES, Pattern::SEQUENTIAL_READS],
        }
    }
}
