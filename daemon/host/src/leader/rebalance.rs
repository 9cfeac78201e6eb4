//! The leader's loop for data movement. It gathers reports, and proposes what [`xsan_control::rebalance`] decides.

use super::{Leader, cached_reports};
use raft_meta::{Command, Consensus, MetaError, MetaState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch::error::RecvError;
use xsan_cluster::ClusterError;
use xsan_cluster::changes::Cursor;
use xsan_cluster::report::{Detail, Reports};
use xsan_control::rebalance::{Rebuilds, next_plan};
use xsan_control::repair::check_spacing;
use xsan_types::{Epoch, PoolId};

/// How long the map must be stable before a plan, so that three new hosts cause one move.
const STABLE_FOR: Duration = Duration::from_secs(2);
/// The interval of the loop while data moves or a plan is due.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// The shortest interval in which the volumes are examined for the end of a rebuild.
const REBUILDS_EVERY: Duration = Duration::from_secs(1);

/// Plans moves and ends rebuilds while this process leads. Runs until it is aborted.
pub async fn run(process: Arc<dyn Leader>) {
    let mut applied = process.group().subscribe();
    let mut status = process.group().status();
    let (mut epoch, mut since) = (Epoch::default(), process.env().now());
    // A plan is not repeated until the map, the number of emptied holders or the command has changed.
    let mut tried: BTreeMap<PoolId, (Epoch, usize, Command)> = BTreeMap::new();
    let (mut cursor, mut check_rebuilds_at) = (Cursor::default(), since);
    loop {
        applied.borrow_and_update();
        if status.wait_for(|status| status.leads()).await.is_err() {
            return;
        }
        let (view, term) = (process.group().view(), status.borrow().term);
        cursor.advance(&view);
        let mut is_busy = view.pools.values().any(|pool| pool.next.is_some());
        let mut reports = Reports::default();
        if is_busy {
            reports = cached_reports(&*process, &view, Detail::Devices).await;
            if !rebuilds(&*process, &view, &reports).since().is_empty() && process.env().now() >= check_rebuilds_at {
                finish_rebuilds(&*process, &view).await;
                check_rebuilds_at = process.env().now().after(check_spacing(&view).max(REBUILDS_EVERY));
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
        // Plans do not depend on single volumes.
        let changed = async {
            loop {
                applied.changed().await?;
                if cursor.advance(&process.group().view()).is_none() || status.borrow().term != term {
                    return Ok::<(), RecvError>(());
                }
            }
        };
        if is_busy {
            let _ = process.env().timeout(CHECK_EVERY, changed).await;
        } else if changed.await.is_err() {
            return;
        }
    }
}

/// Marks the lost holders as emptied whose shards all volumes have rebuilt.
async fn finish_rebuilds(process: &dyn Leader, view: &Arc<MetaState>) {
    let finished = |reports: Reports| rebuilds(process, view, &reports).finished(view, &reports);
    if finished(cached_reports(process, view, Detail::All).await).is_empty() {
        return;
    }
    // This cannot be undone, so it does not rely on copies.
    for command in finished(process.reports(Arc::clone(view)).await) {
        match process.propose(command.clone()).await {
            Ok(_) => tracing::info!(?command, "rebuild of a lost device finished"),
            Err(error) => tracing::debug!(?command, %error, "cannot record the end of the rebuild"),
        }
    }
}

/// The running rebuilds, after these reports.
pub(super) fn rebuilds(process: &dyn Leader, view: &MetaState, reports: &Reports) -> Rebuilds {
    let absences = process.memory().absences.lock();
    let mut rebuilds = process.memory().rebuilds.lock();
    rebuilds.observe(process.env().now(), view, reports, &absences);
    rebuilds.clone()
}
