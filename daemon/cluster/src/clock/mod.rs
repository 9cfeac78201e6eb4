//! The cluster's time (docs/design/metadata.md#the-clusters-time): a date has passed when the clocks of most hosts have passed it.

mod jumps;
mod keeper;
#[cfg(test)]
mod tests;
mod timers;

pub use jumps::Jumps;
pub use keeper::RecordedTime;

use crate::member::Member;
use crate::rule::{Rule, rule_of};
use crate::{ClusterError, refused};
use raft_meta::{MetaState, NodeState, ScheduleId, Transaction};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use timers::{Change, Clocks, Timers};
use xsan_api::text::in_words;
use xsan_env::Moment;
use xsan_types::ErrorKind;

/// Health reports a clock that differs by more.
pub(crate) const SKEW_MILLIS_MAX: u64 = 10_000;

/// How often, and how many times, a host that has just started looks for the clock of an online peer.
const READING_EVERY: Duration = Duration::from_millis(250);
const READING_TRIES: u32 = 40;

/// A recorded time that is further in the future came from a wrong clock.
pub const FUTURE_MILLIS_MAX: u64 = 300_000;

/// Returns the cluster's time.
pub type Clock = Arc<dyn Fn() -> ClusterTime + Send + Sync>;

/// The present, in milliseconds since 1970. While three or more clocks are known, one wrong clock affects none of the fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterTime {
    /// The median of the known clocks; of two middle ones, the earlier. Dates and schedules use it.
    pub millis: u64,
    /// The later of two middle clocks. Locks start, and API tokens expire, by this time.
    pub latest_millis: u64,
    /// Locks that end by this time have expired. It is earlier than `millis` if only this host's wall clock supports that.
    pub confirmed_millis: u64,
    /// The recent jumps of `millis`, which extend retention. `None` if they are unknown: retention then deletes nothing.
    pub jumps: Option<Jumps>,
}

impl ClusterTime {
    /// The time by this host's clock and those of the other hosts.
    pub fn of_clocks(own: u64, mut clocks: Vec<u64>) -> Self {
        clocks.push(own);
        clocks.sort_unstable();
        let (millis, latest_millis) = (clocks[(clocks.len() - 1) / 2], clocks[clocks.len() / 2]);
        Self { millis, latest_millis, confirmed_millis: millis, jumps: Some(Jumps::default()) }
    }

    /// The same date, by which no lock ends and retention deletes nothing.
    fn in_doubt(self) -> Self {
        Self { confirmed_millis: 0, jumps: None, ..self }
    }

    /// What a schedule keeps now, so that runs which jumps have caused displace nothing; `None` if it keeps everything.
    pub fn retention(&self, rule: &Rule) -> Option<Rule> {
        self.jumps.map(|jumps| jumps.extend(rule))
    }

    /// The time by a single clock.
    pub fn of_clock(millis: u64) -> Self {
        Self::of_clocks(millis, Vec::new())
    }

    /// How far `clock` is ahead of the others, or behind if negative; `None` if the difference is harmless. If two middle clocks
    /// disagree, both are skewed, because nothing shows which one is right.
    pub fn skew_millis(&self, clock: u64) -> Option<i64> {
        let (ahead, behind) = (clock.saturating_sub(self.millis), self.latest_millis.saturating_sub(clock));
        let skew = i64::try_from(ahead.max(behind)).unwrap_or(i64::MAX);
        (ahead.max(behind) > SKEW_MILLIS_MAX).then_some(if ahead > behind { skew } else { -skew })
    }

    /// Whether most known clocks contradict `clock`.
    pub(crate) fn outvotes(&self, clock: u64) -> bool {
        clock.saturating_sub(self.latest_millis).max(self.millis.saturating_sub(clock)) > SKEW_MILLIS_MAX
    }
}

/// A wall clock as it was at one moment of this host's monotonic clock. Later jumps of any wall clock do not affect it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reading {
    pub(crate) millis: u64,
    pub(crate) at: Moment,
}

impl Reading {
    /// What that clock shows at `now`, unless it has been set since.
    pub(crate) fn millis_at(self, now: Moment) -> u64 {
        self.millis.saturating_add(u64::try_from(now.since(self.at).as_millis()).unwrap_or(u64::MAX))
    }
}

/// The rules of all snapshot and backup schedules.
pub fn schedule_rules(view: &MetaState) -> impl Iterator<Item = Rule> {
    let of_volumes = view.schedules.iter().map(|(volume, stored)| (ScheduleId::Snapshots(*volume), stored));
    let others = view.backup_schedules.values().map(|it| (ScheduleId::Backups(it.id), &it.settings.rule));
    of_volumes.chain(others).map(|(id, stored)| rule_of(view, id, stored))
}

impl Member {
    /// The cluster's time. It uses the readings that link probes have brought, and sends no message.
    pub fn time(&self) -> ClusterTime {
        let (timers, clocks, _) = self.compared(&self.view());
        timers.time(&clocks)
    }

    /// For how much more running time a timer holds a lock that ends at `until_millis`; 0 if it waits for a clock instead.
    pub fn timed_lock_millis(&self, until_millis: u64) -> u64 {
        let (timers, clocks, _) = self.compared(&self.view());
        if clocks.lacks_readings { 0 } else { timers.millis_until(&clocks, until_millis) }
    }

    fn clocks(&self, view: &MetaState) -> Clocks {
        Clocks::new(self.env.wall_millis(), self.peers.clocks(self.env.now()), self.has_peers(view))
    }

    /// The stored timers after a comparison with the clocks, those clocks, and what the comparison has shown.
    fn compared(&self, view: &MetaState) -> (Timers, Clocks, Option<Change>) {
        let (mut timers, clocks) = (Timers::stored(view).at(self.env.boot_id(), self.env.now()), self.clocks(view));
        let change = timers.compare(&clocks);
        (timers, clocks, change)
    }

    /// The states of the other hosts that have joined.
    fn peer_states<'a>(&'a self, view: &'a MetaState) -> impl Iterator<Item = NodeState> + 'a {
        let others = view.nodes.values().filter(|node| !self.is(node.id));
        others.map(|node| node.state).filter(|state| !matches!(state, NodeState::Joining | NodeState::Removed))
    }

    fn has_peers(&self, view: &MetaState) -> bool {
        self.peer_states(view).next().is_some()
    }

    /// Whether the clock of an online peer is still unknown.
    fn awaits_reading(&self) -> bool {
        let view = self.view();
        self.clocks(&view).count <= self.peer_states(&view).filter(|state| *state != NodeState::Down).count()
    }

    /// Waits until the clocks can date a lock. Nobody could shorten one that a fast clock has started.
    async fn check_clocks_for_lock(&self) -> Result<(), ClusterError> {
        let mut tries = 0;
        loop {
            // First, so that a reading which arrives in between is not missed.
            let awaits_reading = self.awaits_reading();
            let clocks = self.clocks(&self.view());
            let spread = clocks.median.latest_millis - clocks.median.millis;
            let (reason, next_step) = if clocks.lacks_readings {
                let advice = "see `xsan health`, and try again when another host is online";
                ("no other host has confirmed this host's clock".to_owned(), advice)
            } else if spread > FUTURE_MILLIS_MAX {
                let reason =
                    format!("the hosts' clocks differ by {}, and none has a majority", in_words(spread / 1000));
                (reason, "correct the clocks that `xsan health` reports, and try again")
            } else {
                return Ok(());
            };
            tries += 1;
            if !awaits_reading || tries > READING_TRIES {
                let message = format!("cannot lock a snapshot, because {reason}");
                return Err(refused(ErrorKind::Unavailable, message, next_step));
            }
            self.env.sleep(READING_EVERY).await;
        }
    }

    /// Starts a timer for a lock that begins now, and returns the end of the lock.
    ///
    /// # Errors
    /// No clock of a peer is known, the clocks have no majority, or the timer cannot be stored.
    pub async fn start_lock(&self, for_millis: u64) -> Result<u64, ClusterError> {
        self.check_clocks_for_lock().await?;
        let start = |view: &MetaState, changes: &mut Transaction| {
            let (before, clocks, _) = self.compared(view);
            let mut timers = before.clone();
            let until_millis = timers.start_lock(&clocks, for_millis);
            if timers != before {
                changes.put(view, None, "", &timers);
            }
            Ok(until_millis)
        };
        self.transact(start).await
    }
}
