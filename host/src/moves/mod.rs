//! The leader's loop for data movement. It gathers reports, and proposes what [`xsan_control::rebalance`] decides.

#[doc(hidden)]
pub use crate::compat::storage::carry;
pub use xsan_cluster::maps;
pub use xsan_control::headroom as room;
pub use xsan_control::survival::failed_device as failed;

use crate::keeper::Keeper;
use raft_meta::{Command, Consensus, MetaError, MetaState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use xsan_cluster::ClusterError;
use xsan_cluster::report::Reports;
pub(crate) use xsan_control::rebalance::Rebuilds;
use xsan_control::rebalance::next_plan;
use xsan_types::{Epoch, PoolId};

/// How long the map must be stable before a plan, so that three new hosts cause one move.
const STABLE_FOR: Duration = Duration::from_secs(2);
/// The interval of the loop while data moves or a plan is due.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// Plans moves and ends rebuilds while this process leads. Runs until it is aborted.
pub async fn plan(keeper: Arc<dyn Keeper>) {
    let mut applied = keeper.group().subscribe();
    let mut status = keeper.group().status();
    let (mut epoch, mut since) = (Epoch::default(), keeper.env().now());
    // A plan is not repeated until the map, the number of emptied holders or the command has changed.
    let mut tried: BTreeMap<PoolId, (Epoch, usize, Command)> = BTreeMap::new();
    loop {
        applied.borrow_and_update();
        if status.wait_for(|status| status.leads()).await.is_err() {
            return;
        }
        let view = keeper.group().view();
        let mut is_busy = view.pools.values().any(|pool| pool.next.is_some());
        let mut reports = Reports::default();
        if is_busy {
            reports = keeper.reports(Arc::clone(&view)).await;
            for command in rebuilds(&*keeper, &view, &reports).finished(&view, &reports) {
                match keeper.propose(command.clone()).await {
                    Ok(_) => tracing::info!(?command, "rebuild of a lost device finished"),
                    Err(error) => tracing::debug!(?command, %error, "cannot record the end of the rebuild"),
                }
            }
        }
        let (view, now) = (keeper.group().view(), keeper.env().now());
        if view.epoch != epoch {
            (epoch, since) = (view.epoch, now);
        }
        for pool in view.pools.values() {
            let Some(command) = next_plan(&view, pool, &reports) else { continue };
            let attempt = (epoch, view.emptied.get(&pool.id).map_or(0, BTreeSet::len), command.clone());
            let is_new = tried.get(&pool.id) != Some(&attempt);
            is_busy |= is_new;
            if is_new && now.since(since) >= STABLE_FOR {
                tried.insert(pool.id, attempt);
                match keeper.propose(command).await {
                    Ok(_) => tracing::info!(pool = %pool.name, "rebalancing started"),
                    Err(ClusterError::Meta(MetaError::NoAnswer)) => drop(tried.remove(&pool.id)),
                    Err(error) => tracing::warn!(pool = %pool.name, %error, "cannot plan a data move"),
                }
            }
        }
        let changed = applied.changed();
        if is_busy {
            let _ = keeper.env().timeout(CHECK_EVERY, changed).await;
        } else if changed.await.is_err() {
            return;
        }
    }
}

/// For each pool with a rebuild, the oldest epoch in which a check of its volumes counts.
pub fn rebuilt_since(keeper: &dyn Keeper, view: &MetaState, reports: &Reports) -> BTreeMap<PoolId, Epoch> {
    rebuilds(keeper, view, reports).since()
}

/// The running rebuilds, after these reports.
fn rebuilds(keeper: &dyn Keeper, view: &MetaState, reports: &Reports) -> Rebuilds {
    let absences = keeper.memory().absences.lock().unwrap_or_else(PoisonError::into_inner);
    let mut rebuilds = keeper.memory().rebuilds.lock().unwrap_or_else(PoisonError::into_inner);
    rebuilds.observe(keeper.env().now(), view, reports, &absences);
    rebuilds.clone()
}
