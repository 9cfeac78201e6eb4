//! What a process reports about pools: their growth and their cold tiers.

use serde::{Deserialize, Serialize};
use xsan_tier::Requests;

/// What a process says of a pool's bucket. Travels between nodes as JSON: fields are added, never changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TierReport {
    /// The pool's `cold-after` setting as this process applies it.
    pub cold_after_seconds: Option<u32>,
    /// What it was asked for since the process runs.
    pub requests: Requests,
    /// Guests wait for what is there.
    pub reads_fail: Option<Trouble>,
    /// Nothing more goes there.
    pub writes_fail: Option<Trouble>,
}

/// What is wrong with a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trouble {
    /// For so long.
    pub seconds: u64,
    /// What it said last.
    pub reason: String,
}

/// By how much a pool has filled. Travels between nodes as JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Growth {
    /// Bytes of [`crate::capacity::PoolCapacity::taken_bytes`]; not 0.
    pub bytes: u64,
    /// Over what time.
    pub seconds: u64,
}

impl Growth {
    /// After how many seconds so many bytes more are taken.
    pub fn seconds_for(&self, bytes: u64) -> u64 {
        let seconds = u128::from(bytes) * u128::from(self.seconds) / u128::from(self.bytes.max(1));
        u64::try_from(seconds).unwrap_or(u64::MAX)
    }
}
