//! Refuses a rebuild reserve that a pool's data already fills (docs/design/space.md#the-rebuild-reserve).

use super::handler::invalid;
use crate::cluster::Cluster;
use raft_meta::options::{Changes, REBUILD_RESERVE};
use raft_meta::{Creation, MetaState, Outcome};
use xsan_cluster::error::ClusterError;
use xsan_cluster::redundancy::Known;
use xsan_cluster::report::Facts;
use xsan_cluster::reserve::{RebuildSpace, Usage, is_enabled};
use xsan_types::{PoolId, format_bytes};

fn enables(changes: &Changes) -> bool {
    matches!(changes.get(&REBUILD_RESERVE), Some(Some(1..)))
}

/// Checks changes of a pool's options.
pub(super) async fn check_change(cluster: &dyn Cluster, pool: PoolId, changes: &Changes) -> Result<(), ClusterError> {
    if !enables(changes) || is_enabled(&cluster.view(), pool) {
        return Ok(());
    }
    let facts = cluster.facts().await;
    check(&facts, &facts.view, pool)
}

/// Checks the options of a new pool, whose disks hold the data of the other pools.
pub(super) async fn check_new_pool(cluster: &dyn Cluster, pool: &Creation) -> Result<(), ClusterError> {
    if !enables(&pool.options) {
        return Ok(());
    }
    let facts = cluster.facts().await;
    let mut after = MetaState::clone(&facts.view);
    match after.apply(&pool.first_step()) {
        Ok(Outcome::Pool(pool)) => check(&facts, &after, pool),
        // The creation itself reports the error, or waits for joining nodes.
        _ => Ok(()),
    }
}

fn check(facts: &Facts, view: &MetaState, pool: PoolId) -> Result<(), ClusterError> {
    let known = Known::new(view, facts.reports());
    let Some(pool) = view.pools.get(&pool) else { return Ok(()) };
    let Some(space) = RebuildSpace::of(view, &known, pool) else { return Ok(()) };
    let (needed, usable) = (Usage::of(view, &known).needed_bytes(pool), space.usable_bytes());
    if needed < usable {
        return Ok(());
    }
    invalid(format!(
        "cannot reserve space for a rebuild: pool {} would be full at once, because it could then hold {} and its disks \
         already hold {}; add devices (`xsan device add PATH`) or delete data first (`xsan volume trash` lists deleted \
         volumes that still use space)",
        pool.name,
        format_bytes(usable),
        format_bytes(needed)
    ))
}
