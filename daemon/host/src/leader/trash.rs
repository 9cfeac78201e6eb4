//! Empties the trash while this process leads, as [`xsan_control::trash`] decides.

use super::{Leader, cached_reports, report_versions};
use raft_meta::{Consensus, MetaState, Pool, TrashCommand};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::error::ClusterError;
use xsan_cluster::redundancy::Known;
use xsan_cluster::report::{Detail, Versions};
use xsan_control::trash::{PASS_SECONDS, RetentionClock, next, taken_percent};
use xsan_types::PoolId;

/// A pool that is fuller than this percentage is checked more often.
const NEARLY_PERCENT: u64 = 70;
const INTERVAL: Duration = Duration::from_secs(10);
const SHORT_INTERVAL: Duration = Duration::from_secs(1);
/// A waiting write asks again within this time, even if its count waits for a silent host.
const ASKED_AGAIN_WITHIN: Duration = Duration::from_secs(4);

/// How full the pools with trash are, and the state from which that was computed.
#[derive(Default)]
struct Usage {
    percent: BTreeMap<PoolId, u64>,
    basis: Option<(Arc<MetaState>, Versions)>,
}

impl Usage {
    async fn update(&mut self, process: &dyn Leader, view: &Arc<MetaState>) -> &BTreeMap<PoolId, u64> {
        let basis = report_versions(process, view).map(|versions| (Arc::clone(view), versions));
        let both = self.basis.as_ref().zip(basis.as_ref());
        if !both.is_some_and(|(old, new)| Arc::ptr_eq(&old.0, &new.0) && old.1 == new.1) {
            let reports = cached_reports(process, view, Detail::All).await;
            let known = Known::new(view, reports.all());
            let has_trash = |pool: &&Pool| view.trashed().any(|(volume, _)| volume.pool == pool.id);
            let pools = view.pools.values().filter(has_trash);
            self.percent = pools.map(|pool| (pool.id, taken_percent(view, &known, &reports, pool))).collect();
            self.basis = basis.filter(|_| xsan_control::repair::silent(view, &reports).is_empty());
        }
        &self.percent
    }
}

/// Waits until this process leads and the trash is not empty, and returns the term; `None` when the metadata shuts down.
async fn wait_for_trash(process: &dyn Leader, count: &mut RetentionClock) -> Option<u64> {
    let (mut status, mut applied) = (process.group().status(), process.group().subscribe());
    loop {
        applied.borrow_and_update();
        let term = {
            let status = status.borrow_and_update();
            (status.leader == Some(process.group().replica())).then_some(status.term)
        };
        if !process.group().view().trash.is_empty()
            && let Some(term) = term
        {
            return Some(term);
        }
        *count = RetentionClock::default();
        let changed = tokio::select! {
            biased;
            changed = status.changed() => changed,
            changed = applied.changed() => changed,
        };
        changed.ok()?;
    }
}

/// Empties the trash until it is aborted, while this process leads.
pub async fn run(process: Arc<dyn Leader>) {
    let (mut count, mut usage) = (RetentionClock::default(), Usage::default());
    let mut is_needed = false;
    while let Some(term) = wait_for_trash(&*process, &mut count).await {
        let pause = match check(&*process, &mut count, &mut usage, term, is_needed).await {
            Ok(pause) => pause,
            Err(error) => {
                tracing::warn!(%error, "cannot empty the trash; will retry");
                INTERVAL
            }
        };
        is_needed = next_request(&*process, pause).await.is_some();
    }
}

/// The pool of the next write that only the trash can help. Earlier ones may have found space since, and otherwise ask again.
async fn next_request(process: &dyn Leader, within: Duration) -> Option<PoolId> {
    let mut requests = process.memory().space.needs_trash.subscribe();
    process.env().timeout(within, requests.changed()).await?.ok()?;
    *requests.borrow()
}

/// Advances the retention clock, and deletes one volume if one is due, or if the trash `is_needed` and a write asks for it again.
/// Returns the delay until the next check.
async fn check(
    process: &dyn Leader,
    count: &mut RetentionClock,
    usage: &mut Usage,
    term: u64,
    is_needed: bool,
) -> Result<Duration, ClusterError> {
    let now = process.env().now();
    // This process still has a quorum, so no other leader counts the same time.
    process.group().read_barrier().await?;
    if process.group().status().borrow().term != term {
        return Ok(SHORT_INTERVAL);
    }
    if count.has_passed(term, now) {
        process.propose(TrashCommand::Pass { seconds: PASS_SECONDS }.into()).await?;
    }
    let view = process.group().view();
    let mut taken = usage.update(process, &view).await.clone();
    if is_needed {
        taken.extend(next_request(process, ASKED_AGAIN_WITHIN).await.map(|pool| (pool, 100)));
    }
    let now_millis = process.time().confirmed_millis;
    let Some(volume) = next(&view, &taken, now_millis) else {
        let is_nearly_short = taken.values().any(|percent| *percent >= NEARLY_PERCENT);
        return Ok(if is_nearly_short { SHORT_INTERVAL } else { INTERVAL });
    };
    let trashed = view.trash.get(&volume.id).filter(|trashed| !trashed.is_given_up);
    let reason = trashed.map(|trashed| match trashed.left_seconds {
        0 => "its retention has expired".to_owned(),
        _ => format!("its pool is {} % full", taken.get(&volume.pool).unwrap_or(&100)),
    });
    process.propose(TrashCommand::GiveUp { volume: volume.id, now_millis }.into()).await?;
    if let Some(reason) = reason {
        let message = format!("volume {} is deleted permanently from the trash because {reason}", volume.name);
        process.publish(vec![("trash_emptied".to_owned(), volume.name.to_string(), message)]);
    }
    process.volumes().delete(volume.id).await?;
    process.memory().space.spaces.lock().note_purged(volume.pool);
    // The next check shows whether that freed enough space.
    Ok(SHORT_INTERVAL)
}
