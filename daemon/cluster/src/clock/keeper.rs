//! Stores the timers and the jumps of the cluster's time in the metadata (docs/design/metadata.md#the-clusters-time).

use super::timers::{Change, Clocks, Timers};
use super::{ClusterTime, READING_EVERY, READING_TRIES, jumps, schedule_rules};
use crate::error::ClusterError;
use crate::member::Member;
use raft_meta::raft::Status;
use raft_meta::{Consensus, MetaError, MetaState, Transaction};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use xsan_env::Moment;

/// How often running timers are stored. A reboot loses the time since then.
const STORE_EVERY: Duration = Duration::from_secs(600);
const STORE_RETRY_AFTER: Duration = Duration::from_secs(5);
/// The leader may wait for a reading, and then makes a proposal.
const ANSWER_WITHIN: Duration = Duration::from_secs(20);

/// Requests [`Member::record_time`] from the leader.
#[derive(Serialize, Deserialize)]
pub struct RecordedTime;
crate::request!(RecordedTime -> ClusterTime);

impl Member {
    /// The time by which a run of a schedule starts and is dated. Every jump that has led to it is stored, so retention allows for
    /// the run even if the clock is corrected at once. Unless two clocks confirm it, it is the leader's time.
    ///
    /// # Errors
    /// The leader does not respond, or cannot store a jump.
    pub async fn recorded_time(&self) -> Result<ClusterTime, ClusterError> {
        let view = self.view();
        let (timers, clocks, change) = self.compared(&view);
        if change.is_none() && clocks.are_confirmed() {
            return Ok(timers.time(&clocks));
        }
        if self.stores_timers(&view) {
            return self.record_time().await;
        }
        let leader_of = |status: &Status| Some(status.members.get(&status.leader?)?.node);
        let leader = leader_of(&self.group.status().borrow()).ok_or(MetaError::NoAnswer)?;
        let time = self.call(leader, &RecordedTime, ANSWER_WITHIN).await.ok_or_else(|| self.no_answer(leader))?;
        // This host's health reports that retention is paused.
        Ok(if clocks.lacks_readings { time.in_doubt() } else { time })
    }

    /// The cluster's time on the leader, which first stores a jump that it sees.
    ///
    /// # Errors
    /// This host does not lead, or cannot store the jump.
    pub async fn record_time(&self) -> Result<ClusterTime, ClusterError> {
        let view = self.view();
        if !self.stores_timers(&view) {
            return Err(MetaError::NoAnswer.into());
        }
        let (timers, clocks, change) = self.compared(&view);
        if change != Some(Change::Jump) {
            return Ok(timers.time(&clocks));
        }
        self.wait_for_first_reading().await;
        let record = |view: &MetaState, changes: &mut Transaction| {
            let (timers, clocks, change) = self.compared(view);
            if change == Some(Change::Jump) {
                changes.put(view, None, "", &timers);
            }
            Ok(timers.time(&clocks))
        };
        self.transact(record).await
    }

    /// Stores the timers while this host leads. Runs until the metadata shuts down.
    pub async fn keep_timers(&self) {
        let Self { env, group, .. } = self;
        self.wait_for_first_reading().await;
        let mut applied = group.subscribe();
        let (mut needs, mut due) = (None, None);
        loop {
            applied.borrow_and_update();
            let (view, now) = (self.view(), env.now());
            let (timers, Clocks { lacks_readings, .. }, change) = self.compared(&view);
            let (stores, has_schedules) = (self.stores_timers(&view), schedule_rules(&view).next().is_some());
            let current = Some([stores, has_schedules, !timers.is_empty(), lacks_readings]);
            drop(view);
            if current != needs || (stores && change.is_some()) || due.is_some_and(|due| due <= now) {
                needs = current;
                due = match self.store_timers().await {
                    Ok(are_running) => are_running.then(|| now.after(STORE_EVERY)),
                    Err(error) => {
                        tracing::debug!(%error, "cannot store the timers of locks and retention; will retry");
                        Some(env.now().after(STORE_RETRY_AFTER))
                    }
                };
            }
            // A reading does not change the metadata.
            let wake = due.map(|due: Moment| if lacks_readings { due.min(now.after(STORE_RETRY_AFTER)) } else { due });
            let changed = match wake {
                Some(wake) => env.timeout(wake.since(env.now()), applied.changed()).await,
                None => Some(applied.changed().await),
            };
            if changed.is_some_and(|changed| changed.is_err()) {
                return;
            }
        }
    }

    /// Without a reading, an outage would count as a jump.
    async fn wait_for_first_reading(&self) {
        for _ in 0..READING_TRIES {
            if !(self.clocks(&self.view()).lacks_readings && self.awaits_reading()) {
                return;
            }
            self.env.sleep(READING_EVERY).await;
        }
    }

    /// Hosts must not take the timers from each other.
    fn stores_timers(&self, view: &MetaState) -> bool {
        self.leads() || !self.has_peers(view)
    }

    /// Returns whether any timer runs.
    async fn store_timers(&self) -> Result<bool, ClusterError> {
        let view = self.view();
        let Some(timers) = self.updated_timers(&view) else { return Ok(false) };
        if self.stores_timers(&view) {
            let store = |view: &MetaState, changes: &mut Transaction| {
                if let Some(timers) = self.updated_timers(view) {
                    changes.put(view, None, "", &timers);
                }
                Ok(())
            };
            self.transact(store).await?;
        }
        Ok(!timers.is_empty())
    }

    /// The timers as they should be stored now; `None` if none is stored or needed.
    fn updated_timers(&self, view: &MetaState) -> Option<Timers> {
        let (mut timers, clocks, _) = self.compared(view);
        let mut is_needed = !Timers::stored(view).is_empty();
        // A lock has no timer yet if it was set at an earlier feature version.
        let snapshots = view.volumes.keys().flat_map(|volume| view.snapshots_of(*volume)).map(|(.., it)| it);
        let last = snapshots.max_by_key(|it| it.locked_until_millis);
        if let Some(last) = last.filter(|last| !clocks.lacks_readings && !timers.covers(last.locked_until_millis)) {
            timers.cover(&clocks, clocks.median.millis.max(last.created_millis), last.locked_until_millis);
            is_needed = true;
        }
        timers.follow(&clocks, schedule_rules(view).map(|rule| jumps::span_millis(&rule)).max().unwrap_or(0));
        (is_needed || !timers.is_empty()).then_some(timers)
    }
}

#[cfg(test)]
mod tests;
