//! The priority of rebuilds and moves, and whether devices throttle them (docs/design/scheduling.md#the-device-scheduler).

use raft_meta::MetaState;
use raft_meta::options::{REBUILD_PRIORITY, Target};
use xsan_api::MoveStatus;
use xsan_cluster::report::Facts;
use xsan_types::PoolId;

/// The value of a pool's option `rebuild-priority`.
pub(super) fn of_pool(view: &MetaState, pool: PoolId) -> String {
    REBUILD_PRIORITY.definition().format(view.option(Target::Pool(pool), REBUILD_PRIORITY), view)
}

/// Adds the priority to each move, and whether it is throttled.
pub(super) fn add_to(facts: &Facts, mut moves: Vec<MoveStatus>) -> Vec<MoveStatus> {
    for status in &mut moves {
        let Some(pool) = facts.view.pool_named(&status.pool).map(|pool| pool.id) else { continue };
        let is_throttled = facts.reports().any(|report| report.throttled_pools.contains(&pool));
        status.priority = Some(of_pool(&facts.view, pool));
        status.gives_way = is_throttled && status.waits_for.is_none() && !facts.view.prefers_redundancy(pool);
    }
    moves
}
