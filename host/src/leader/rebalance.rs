//! The leader's loop for data movement. It gathers reports, and proposes what [`xsan_control::rebalance`] decides.

use super::Leader;
use raft_meta::{Command, Consensus, MetaError, MetaState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use xsan_cluster::ClusterError;
use xsan_cluster::report::Reports;
use xsan_control::rebalance::{Rebuilds, next_plan};
use xsan_types::{Epoch, PoolId};

/// How long the map must be stable before a plan, so that three new hosts cause one move.
const STABLE_FOR: Duration = Duration::from_secs(2);
/// The interval of the loop while data moves or a plan is due.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// Plans moves and ends rebuilds while this process leads. Runs until it is aborted.
pub async fn run(process: Arc<dyn Leader>) {
    let mut applied = process.group().subscribe();
    let mut status = process.group().status();
    let (mut epoch, mut since) = (Epoch::default(), process.env().now());
    // A plan is not repeated until the map, the number of emptied holders or the command has changed.
    let mut tried: BTreeMap<PoolId, (Epoch, usize, Command)> = BTreeMap::new();
    loop {
        applied.borrow_and_update();
        if status.wait_for(|status| status.leads()).await.is_err() {
            return;
        }
        let view = process.group().view();
        let mut is_busy = view.pools.values().any(|pool| pool.next.is_some());
        let mut reports = Reports::default();
        if is_busy {
            reports = process.reports(Arc::clone(&view)).await;
            for command in rebuilds(&*process, &view, &reports).finished(&view, &reports) {
                match process.propose(command.clone()).await {
                    Ok(_) => tracing::info!(?command, "rebuild of a lost device finished"),
                    Err(error) => tracing::debug!(?command, %error, "cannot record the end of the rebuild"),
                }
            }
        }
        let (view, now) = (process.group().view(), process.env().now());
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
                match process.propose(command).await {
                    Ok(_) => tracing::info!(pool = %pool.name, "rebalancing started"),
                    Err(ClusterError::Meta(MetaError::NoAnswer)) => drop(tried.remove(&pool.id)),
                    Err(error) => tracing::warn!(pool = %pool.name, %error, "cannot plan a data move"),
                }
            }
        }
        let changed = applied.changed();
        if is_busy {
            let _ = process.env().timeout(CHECK_EVERY, changed).await;
        } else if changed.await.is_err() {
            return;
        }
    }
}

/// For each pool with a rebuild, the oldest epoch in which a check of its volumes counts.
pub fn rebuilt_since(process: &dyn Leader, view: &MetaState, reports: &Reports) -> BTreeMap<PoolId, Epoch> {
    rebuilds(process, view, reports).since()
}

/// The running rebuilds, after these reports.
fn rebuilds(process: &dyn Leader, view: &MetaState, reports: &Reports) -> Rebuilds {
    let absences = process.memory().absences.lock().unwrap_or_else(PoisonError::into_inner);
    let mut rebuilds = process.memory().rebuilds.lock().unwrap_or_else(PoisonError::into_inner);
    rebuilds.observe(process.env().now(), view, reports, &absences);
    rebuilds.clone()
}
