//! The cold tiers of pools (RFC 0018).

use serde::{Deserialize, Serialize};
use xsan_tier::Requests;

/// Gives a pool a bucket, or has what is there come back.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SetTier {
    /// `s3://BUCKET/PREFIX`, or a directory that all hosts share; `None`: the one that it has.
    pub place: Option<String>,
    /// After how many seconds a segment goes there that nobody touches; 0: all comes back.
    pub cold_after_seconds: u32,
}

/// A pool's bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TierInfo {
    /// The pool.
    pub pool: String,
    /// Where it is.
    pub place: String,
    /// After how many seconds a segment goes there that nobody touches; 0: all comes back.
    pub cold_after_seconds: u32,
    /// What is there.
    pub bytes: u64,
    /// Live data in it: what is copied if all of it comes back.
    pub live_bytes: u64,
    /// Volumes of which nobody knows what they have there.
    pub unknown: Vec<String>,
    /// Reads that it takes to bring all of it back.
    pub recall_reads: u64,
    /// What hosts have asked for since they were started, or since it was set.
    pub requests: Requests,
    /// Hosts that do not get on with it.
    pub troubles: Vec<TierTrouble>,
}

/// A host that does not get on with a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TierTrouble {
    /// Its node.
    pub node: String,
    /// Guests wait for data that is there; else nothing more goes there.
    pub reads: bool,
    /// For how long.
    pub seconds: u64,
    /// What it was told last.
    pub reason: String,
}
