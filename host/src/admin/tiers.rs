//! Buckets of pools in the admin API.

use super::api::Done;
use super::server::{Admin, Answer};
use crate::error::ClusterError;
use crate::repair::condition::Known;
use crate::report::Facts;
use crate::serving::tiers::TierReport;
use crate::tiers::{self, Held};
use axum::extract::{Path, State};
use axum::routing::{get, post};
use axum::{Json, Router};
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

pub(super) fn routes() -> Router<Admin> {
    Router::new().route("/v1/tiers", get(list)).route("/v1/pools/{name}/tier", post(set))
}

async fn list(State(admin): State<Admin>) -> Answer<Vec<TierInfo>> {
    Ok(Json(infos(&admin.cluster.facts().await)))
}

/// Those of all pools.
pub(super) fn infos(facts: &Facts) -> Vec<TierInfo> {
    let known = Known::new(&facts.view, facts.reports());
    let info = |pool: &raft_meta::Pool| {
        let tier = facts.view.tiers.get(&pool.id)?;
        let Held { bytes, live_bytes, unknown } = Held::of(&facts.view, &known, pool);
        // Compressed data comes back compressed.
        let live_bytes = live_bytes.min(bytes);
        let told: Vec<&TierReport> = facts.reports().filter_map(|report| report.tiers.get(&pool.id)).collect();
        Some(TierInfo {
            pool: pool.name.to_string(),
            place: tier.place.clone(),
            cold_after_seconds: tier.cold_after_seconds,
            bytes,
            live_bytes,
            unknown,
            recall_reads: live_bytes.div_ceil(xsan_tier::PIECE_BYTES),
            requests: told.iter().map(|report| report.requests).sum(),
            troubles: troubles(facts, pool.id),
        })
    };
    facts.view.pools.values().filter_map(info).collect()
}

fn troubles(facts: &Facts, pool: xsan_types::PoolId) -> Vec<TierTrouble> {
    let trouble = |node: &crate::report::NodeFacts| {
        let told = node.told()?.tiers.get(&pool)?;
        let trouble = told.reads_fail.clone().or_else(|| told.writes_fail.clone())?;
        let name = facts.view.nodes.get(&node.id).map_or_else(String::new, |node| node.name.to_string());
        let reads = told.reads_fail.is_some();
        Some(TierTrouble { node: name, reads, seconds: trouble.seconds, reason: trouble.reason })
    };
    facts.nodes.iter().filter_map(trouble).collect()
}

async fn set(State(admin): State<Admin>, Path(name): Path<String>, Json(request): Json<SetTier>) -> Answer<Done> {
    match request {
        SetTier { place: None, cold_after_seconds: 0 } => drop(tiers::leave(&*admin.cluster, &name).await?),
        SetTier { cold_after_seconds: 0, .. } => {
            return Err(
                ClusterError::Invalid("--cold-after must be greater than zero when a bucket is set".into()).into()
            );
        }
        SetTier { place, cold_after_seconds } => {
            tiers::set(&*admin.cluster, &name, place, cold_after_seconds).await?;
        }
    }
    Ok(Json(Done {}))
}
