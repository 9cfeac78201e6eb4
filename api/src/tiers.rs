//! The cold tiers of pools (docs/design/object-storage.md#cold-tier).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use xsan_tier::Requests;

/// Sets the cold tier of a pool, or recalls its data.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SetTier {
    /// `s3://BUCKET/PREFIX`, or a directory that all hosts share; `None`: unchanged.
    pub place: Option<String>,
    /// The time without access after which a segment moves to the tier; 0 recalls all data.
    pub cold_after_seconds: u32,
}

/// The status of a pool's cold tier.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TierInfo {
    /// The pool.
    pub pool: String,
    /// The bucket or directory.
    pub place: String,
    /// The time without access after which a segment moves to the tier; 0: all data is being recalled.
    pub cold_after_seconds: u32,
    /// Too few hosts can read the tier, so all data is being recalled, whatever the setting says.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unshared: bool,
    /// Bytes stored in the tier.
    pub bytes: u64,
    /// The volumes' current data in the tier. A full recall also copies what snapshots and clones need.
    pub live_bytes: u64,
    /// The volumes whose usage of the tier is not known yet.
    pub unknown: Vec<String>,
    /// The number of snapshots of the volumes that have data in the tier.
    pub snapshots: usize,
    /// The clones of those volumes.
    pub clones: Vec<String>,
    /// The volumes whose snapshots and clones keep data in the tier even after a recall, because they have changed their pool
    /// or are being encrypted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_for: Vec<String>,
    /// The read requests that a full recall needs.
    pub recall_reads: u64,
    /// The requests of all hosts since they started, or since the tier was set.
    #[schemars(with = "crate::schema::Requests")]
    pub requests: Requests,
    /// The hosts that cannot use the tier.
    pub troubles: Vec<TierTrouble>,
    /// The volumes, including those in the trash, of which objects are known to be missing or damaged.
    pub lost: Vec<String>,
    /// The scrub, which covers all tiers.
    pub scrub: TierScrub,
}

impl TierInfo {
    /// Why a recall will not end by itself, and what to do.
    pub fn obstacle(&self) -> Option<String> {
        let volumes = (!self.kept_for.is_empty()).then(|| self.kept_for.join(", "))?;
        Some(format!(
            "older snapshots and clones of {volumes} keep data there; delete those snapshots, and flatten the clones"
        ))
    }

    /// An upper bound on what a full recall copies.
    pub fn recall_bytes(&self) -> u64 {
        if self.snapshots == 0 && self.clones.is_empty() { self.live_bytes } else { self.bytes }
    }
}

/// The scrub of the cold tiers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TierScrub {
    /// The bytes that the running pass has read; absent if none runs.
    pub read_bytes: Option<u64>,
    /// When the last pass ended, in milliseconds since 1970; absent before the first.
    pub ended_millis: Option<u64>,
    /// That pass read every object. Otherwise it listed the objects in S3, and read samples.
    pub was_full: bool,
    /// The volumes that it could not check.
    pub unchecked_volumes: u32,
}

/// A host that cannot use a cold tier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TierTrouble {
    /// Its node.
    pub node: String,
    /// Reads fail, so guests wait. Otherwise only uploads fail.
    pub reads: bool,
    /// How long this has lasted.
    pub seconds: u64,
    /// The last error.
    pub reason: String,
}
