//! Cold tiers of pools (docs/design/object-storage.md#cold-tier).

use super::handler::{Admin, Answer, Routes, done, find_pool, invalid};
use crate::cluster::Cluster;
use crate::commit;
use crate::paths::Path;
use axum::Json;
use raft_meta::{Command, Tier};
use xsan_api::op;
use xsan_api::{Done, ErrorCode, SetTier, TierInfo, command};
use xsan_cluster::capacity::Held;
use xsan_cluster::redundancy::Known;
use xsan_cluster::report::{Facts, NodeReport};
use xsan_cluster::{ClusterError, refused};
use xsan_control::status::tiers::infos;
use xsan_types::{ErrorKind, PoolId};

pub(super) fn routes() -> Routes {
    Routes::default().serve(op::list_tiers(), list).serve(op::set_tier(), change)
}

async fn list(admin: Admin) -> Answer<Vec<TierInfo>> {
    Ok(Json(infos(&admin.cluster.facts().await)))
}

async fn change(admin: Admin, Path(name): Path<String>, Json(request): Json<SetTier>) -> Answer<Done> {
    match request {
        SetTier { place: None, cold_after_seconds: 0 } => done(leave(&*admin.cluster, &name).await),
        SetTier { cold_after_seconds: 0, .. } => invalid("--cold-after must be greater than zero when a bucket is set"),
        SetTier { place, cold_after_seconds } => done(set(&*admin.cluster, &name, place, cold_after_seconds).await),
    }
}

async fn store(cluster: &dyn Cluster, pool: PoolId, tier: Option<Tier>) -> Result<(), ClusterError> {
    commit::set(cluster, Command::SetTier { pool, tier }).await?;
    cluster.follow_pools().await
}

/// Sends the segments of a pool to a bucket when they have been idle for so long. Without a place, the pool keeps its bucket.
pub async fn set(
    cluster: &dyn Cluster,
    name: &str,
    place: Option<String>,
    cold_after_seconds: u32,
) -> Result<(), ClusterError> {
    let view = cluster.view();
    let pool = find_pool(&view, name)?.id;
    let before = view.tiers.get(&pool).map(|tier| tier.place.clone());
    let place = place.or_else(|| before.clone());
    let place =
        place.ok_or_else(|| ClusterError::Invalid(format!("pool {name} has no bucket; specify one with --tier")))?;
    // Something may be on its way to the other one at any moment.
    if before.is_some_and(|before| before != place) {
        let message =
            format!("pool {name} already has a different bucket, which may hold data or have uploads in progress");
        let next_step = format!(
            "remove the current bucket first: run `{}`, and run it again when `xsan tier status` shows that the bucket \
             holds no needed data",
            command!("pool set {} --no-tier", name)
        );
        return Err(refused(ErrorKind::Invalid, message, next_step).with_code(ErrorCode::InUse));
    }
    // What is not as it was is not marked anew: data may be missing there.
    let is_new = view.tiers.values().all(|tier| tier.place != place);
    let serving = &cluster.daemon()?.serving;
    serving.pools().tiers().adopt(serving.member(), &place, is_new).await?;
    store(cluster, pool, Some(Tier { place, cold_after_seconds })).await
}

/// Whether every process knows that nothing more goes to a pool's bucket. What is said of its volumes is true from then on.
fn have_uploads_stopped(facts: &Facts, pool: PoolId) -> bool {
    let sends = |report: &NodeReport| {
        report.tiers.get(&pool).is_some_and(|tier| tier.cold_after_seconds.is_none_or(|seconds| seconds > 0))
    };
    facts.nodes.iter().all(|node| node.report.is_some()) && !facts.reports().any(sends)
}

/// Recalls the data in a pool's bucket. If it is repeated when nothing is left there, the pool forgets the bucket: the uploads
/// that were in progress at first have arrived by then, and are counted.
pub async fn leave(cluster: &dyn Cluster, name: &str) -> Result<(), ClusterError> {
    let view = cluster.view();
    let pool = find_pool(&view, name)?.id;
    let tier = view.tiers.get(&pool).ok_or_else(|| ClusterError::Invalid(format!("pool {name} has no bucket")))?;
    // First nothing more goes there.
    store(cluster, pool, Some(Tier { cold_after_seconds: 0, ..tier.clone() })).await?;
    let facts = cluster.facts().await;
    let held = Held::of(&facts.view, &Known::new(&facts.view, facts.reports()), find_pool(&facts.view, name)?);
    if tier.cold_after_seconds == 0 && held.is_nothing() && have_uploads_stopped(&facts, pool) {
        store(cluster, pool, None).await?;
    }
    Ok(())
}
