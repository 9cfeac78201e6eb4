//! JSON schemas of the types of lower crates, for `#[schemars(with = "...")]`. Each mirrors the serialized form of its namesake.
#![allow(dead_code, reason = "only the schemas of these types are used")]

use schemars::JsonSchema;

/// The level at which the shards of a segment are kept apart.
#[derive(JsonSchema)]
#[schemars(rename_all = "lowercase")]
pub(crate) enum FailureDomain {
    Device,
    Node,
    Host,
    Rack,
    Zone,
}

/// What happens to writes while a pool is full.
#[derive(JsonSchema)]
#[schemars(rename_all = "lowercase")]
pub(crate) enum OnFull {
    Error,
    Wait,
}

/// What happens to writes during an outage if there is no space for their redundancy.
#[derive(JsonSchema)]
#[schemars(rename_all = "lowercase")]
pub(crate) enum UnprotectedWrites {
    Allow,
    Wait,
}

/// A histogram.
#[derive(JsonSchema)]
pub(crate) struct Distribution {
    /// Entry i counts the values below 2^i that no earlier entry counts.
    counts: Vec<u64>,
    /// The sum of all values.
    sum: u64,
}

/// Requests to a cold tier.
#[derive(JsonSchema)]
pub(crate) struct Requests {
    puts: u64,
    gets: u64,
    lists: u64,
    deletes: u64,
    put_bytes: u64,
    get_bytes: u64,
}

/// Identifies a shard. Its fields are internal.
pub(crate) type ShardId = serde_json::Map<String, serde_json::Value>;
