//! Stores the timers and the jumps of the cluster's time in the metadata (RFC 0068).

use super::timers::{Change, Clocks, Timers};
use super::{ClusterTime, READING_EVERY, READING_TRIES, jumps, schedule_rules};
use crate::error::ClusterError;
use crate::member::Member;
use raft_meta::format::CLOCKS_SINCE;
use raft_meta::{Consensus, MetaState, Transaction};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use xsan_env::Moment;

/// How often running timers are stored. A reboot loses the time since then.
const STORE_EVERY: Duration = Duration::from_secs(600);
const STORE_RETRY_AFTER: Duration = Duration::from_secs(5);

/// Follows the stored timers on one host.
pub struct Timekeeper {
    member: Member,
    /// The stored timers, and when this process first saw them. They are at least that old, whichever host has stored them.
    seen: Mutex<(Timers, Moment)>,
}

impl Timekeeper {
    /// It stores nothing before [`Self::run`] or [`Self::recorded_time`] is called.
    #[must_use]
    pub fn new(member: &Member) -> Self {
        Self { member: member.clone(), seen: Mutex::new((Timers::default(), member.env.now())) }
    }

    /// The host that it serves.
    #[must_use]
    pub fn member(&self) -> &Member {
        &self.member
    }

    /// The cluster's time, to start or date a run of a schedule. A jump that has led to it is stored first, so that retention
    /// allows for the run even if the clock is corrected at once.
    ///
    /// # Errors
    /// The jump cannot be stored.
    pub async fn recorded_time(&self) -> Result<ClusterTime, ClusterError> {
        let (timers, clocks, change) = self.compared(&self.member.view());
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
        self.member.transact(record).await
    }

    /// Stores the timers while this host leads. Runs until the metadata shuts down.
    pub async fn run(&self) {
        let Member { env, group, .. } = &self.member;
        self.wait_for_first_reading().await;
        let mut applied = group.subscribe();
        let (mut needs, mut due) = (None, None);
        loop {
            applied.borrow_and_update();
            let (view, now) = (self.member.view(), env.now());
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
        let member = &self.member;
        for _ in 0..READING_TRIES {
            if !(member.clocks(&member.view()).lacks_readings && member.awaits_reading()) {
                return;
            }
            member.env.sleep(READING_EVERY).await;
        }
    }

    /// The stored timers after a comparison with the clocks, those clocks, and what the comparison has shown.
    fn compared(&self, view: &MetaState) -> (Timers, Clocks, Option<Change>) {
        let (stored, env) = (Timers::stored(view), &self.member.env);
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        if seen.0 != stored {
            *seen = (stored.clone(), env.now());
        }
        let mut timers = stored.at(env.boot_id(), seen.1).at(env.boot_id(), env.now());
        drop(seen);
        let clocks = self.member.clocks(view);
        let change = timers.compare(&clocks);
        (timers, clocks, change)
    }

    /// A background task must not raise the feature version, and hosts must not take the timers from each other.
    fn stores_timers(&self, view: &MetaState) -> bool {
        view.version() >= CLOCKS_SINCE && (self.member.leads() || !self.member.has_peers(view))
    }

    /// Returns whether any timer runs.
    async fn store_timers(&self) -> Result<bool, ClusterError> {
        let view = self.member.view();
        let Some(timers) = self.updated_timers(&view) else { return Ok(false) };
        if self.stores_timers(&view) {
            let store = |view: &MetaState, changes: &mut Transaction| {
                if let Some(timers) = self.updated_timers(view) {
                    changes.put(view, None, "", &timers);
                }
                Ok(())
            };
            self.member.transact(store).await?;
        }
        Ok(!timers.is_empty())
    }

    /// The timers as they should be stored now; `None` if none is stored or needed.
    fn updated_timers(&self, view: &MetaState) -> Option<Timers> {
        if view.version() < CLOCKS_SINCE {
            return None;
        }
        let (mut timers, clocks, _) = self.compared(view);
        let mut is_needed = !Timers::stored(view).is_empty();
        // A lock has no timer yet if it was set at an earlier feature version.
        let snapshots = view.volumes.keys().flat_map(|volume| view.snapshots_of(*volume)).map(|(.., it)| it);
        let last = snapshots.max_by_key(|it| it.locked_until_millis);
        if let Some(last) = last.filter(|last| !clocks.lacks_readings && !timers.covers(last.locked_until_millis)) {
            timers.cover(&clocks, clocks.median.millis.max(last.created_millis), last.locked_until_millis);
            is_needed = true;
        }
        timers.follow(&clocks, schedule_rules(view).map(jumps::span_millis).max().unwrap_or(0));
        (is_needed || !timers.is_empty()).then_some(timers)
    }
}

#[cfg(test)]
mod tests;
