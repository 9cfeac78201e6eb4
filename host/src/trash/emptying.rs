//! Empties the trash. The process that leads the metadata does it: when the time of a volume is over, and earlier while its
//! pool is short of room, because guests' writes come before what somebody may want back.
//!
//! Time is what has passed on the steady clock of whoever leads. No wall clock that jumps empties the trash, and what is
//! not counted when another process takes the lead only makes volumes stay longer.

use crate::error::ClusterError;
use crate::keeper::Keeper;
use crate::repair::condition::Known;
use raft_meta::{Consensus, Pool, TrashCommand};
use std::sync::Arc;
use std::time::Duration;
use xsan_control::trash::{Count, PASS_SECONDS, next, taken_percent};

/// A pool that is fuller is looked at more often, in percent.
const NEARLY_PERCENT: u64 = 70;
const LOOK_EVERY: Duration = Duration::from_secs(10);
const LOOK_OFTEN: Duration = Duration::from_secs(1);

/// Completes when this process leads and something is in the trash; answers the term. `None`: the metadata ends.
async fn duty(keeper: &dyn Keeper, count: &mut Count) -> Option<u64> {
    let (mut status, mut applied) = (keeper.group().status(), keeper.group().subscribe());
    loop {
        applied.borrow_and_update();
        let term = {
            let status = status.borrow_and_update();
            (status.leader == Some(keeper.group().replica())).then_some(status.term)
        };
        if !keeper.group().view().trash.is_empty()
            && let Some(term) = term
        {
            return Some(term);
        }
        *count = Count::default();
        let changed = tokio::select! {
            biased;
            changed = status.changed() => changed,
            changed = applied.changed() => changed,
        };
        changed.ok()?;
    }
}

/// Empties the trash until it is aborted, while this process leads.
pub async fn run(keeper: Arc<dyn Keeper>) {
    let mut count = Count::default();
    while let Some(term) = duty(&*keeper, &mut count).await {
        let pause = match look(&*keeper, &mut count, term).await {
            Ok(pause) => pause,
            Err(error) => {
                tracing::warn!(%error, "cannot empty the trash; will retry");
                LOOK_EVERY
            }
        };
        keeper.env().sleep(pause).await;
    }
}

/// Counts time, and deletes one volume if one is due. Answers when to look again.
async fn look(keeper: &dyn Keeper, count: &mut Count, term: u64) -> Result<Duration, ClusterError> {
    let now = keeper.env().now();
    // A majority follows this process still: nobody else counts the same time.
    keeper.group().read_barrier().await?;
    if keeper.group().status().borrow().term != term {
        return Ok(LOOK_OFTEN);
    }
    if count.has_passed(term, now) {
        keeper.propose(TrashCommand::Pass { seconds: PASS_SECONDS }.into()).await?;
    }
    let view = keeper.group().view();
    let reports = keeper.reports(Arc::clone(&view)).await;
    let known = Known::new(&view, reports.all());
    let has_trash = |pool: &&Pool| view.trashed().any(|(volume, _)| volume.pool == pool.id);
    let pools = view.pools.values().filter(has_trash);
    let taken = pools.map(|pool| (pool.id, taken_percent(&view, &known, &reports, pool))).collect();
    let Some(volume) = next(&view, &taken, keeper.env().wall_millis()) else {
        let is_nearly_short = taken.values().any(|percent| *percent >= NEARLY_PERCENT);
        return Ok(if is_nearly_short { LOOK_OFTEN } else { LOOK_EVERY });
    };
    let (name, percent) = (volume.name.as_str(), taken.get(&volume.pool));
    tracing::info!(volume = name, percent, "permanently deleted a volume from the trash");
    let now_millis = keeper.env().wall_millis();
    keeper.propose(TrashCommand::GiveUp { volume: volume.id, now_millis }.into()).await?;
    keeper.volumes().delete(volume.id).await?;
    // Whether that was enough is seen then.
    Ok(LOOK_OFTEN)
}
