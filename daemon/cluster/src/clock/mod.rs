//! The cluster's time (RFC 0068): a date has passed when the clocks of most hosts have passed it.

mod timers;

use crate::error::ClusterError;
use crate::member::Member;
use raft_meta::format::CLOCKS_SINCE;
use raft_meta::{Consensus, MetaError, MetaState, NodeState, Transaction};
use std::sync::Arc;
use std::time::Duration;
use timers::{RETENTION_TIMERS_MAX, Timers};
use xsan_api::text::in_words;
use xsan_env::Moment;
use xsan_types::ErrorKind;

/// Health reports a clock that differs by more.
pub(crate) const SKEW_MILLIS_MAX: u64 = 10_000;

/// How often, and how many times, a host that has just started looks for the clock of a peer before it refuses a lock.
const READING_EVERY: Duration = Duration::from_millis(250);
const READING_TRIES: u32 = 40;

/// How often running timers are stored. A reboot loses the time since then.
const STORE_EVERY: Duration = Duration::from_secs(600);
const STORE_RETRY_AFTER: Duration = Duration::from_secs(5);
const DAY_SECONDS: u64 = 86_400;

/// A recorded time that is further in the future came from a wrong clock.
pub const FUTURE_MILLIS_MAX: u64 = 300_000;

/// Returns the cluster's time.
pub type Clock = Arc<dyn Fn() -> ClusterTime + Send + Sync>;

/// The present, in milliseconds since 1970. If three or more clocks are known, one wrong clock affects none of the fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterTime {
    /// The median of the known clocks; of two middle ones, the earlier. Dates and schedules use it.
    pub millis: u64,
    /// The later of two middle clocks. Locks start, and API tokens expire, by this time.
    pub latest_millis: u64,
    /// Locks that end by this time have expired. It is earlier than `millis` if only this host's wall clock supports that.
    pub confirmed_millis: u64,
    /// What the time may be, if a clock has jumped. Retention keeps what each of them requires; `None`: it keeps everything.
    pub possible_millis: Option<[u64; RETENTION_TIMERS_MAX + 1]>,
}

impl ClusterTime {
    /// The time by this host's clock and those of the other hosts.
    #[must_use]
    pub fn of_clocks(own: u64, mut clocks: Vec<u64>) -> Self {
        clocks.push(own);
        clocks.sort_unstable();
        let (millis, latest_millis) = (clocks[(clocks.len() - 1) / 2], clocks[clocks.len() / 2]);
        let possible_millis = Some([latest_millis; RETENTION_TIMERS_MAX + 1]);
        Self { millis, latest_millis, confirmed_millis: millis, possible_millis }
    }

    /// The time by a single clock.
    #[must_use]
    pub fn of_clock(millis: u64) -> Self {
        Self::of_clocks(millis, Vec::new())
    }

    /// How far `clock` is ahead of the others, or behind if negative; `None` if the difference is harmless. If two middle clocks
    /// disagree, both are skewed, because nothing shows which one is right.
    #[must_use]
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

/// For how long any schedule keeps a snapshot or backup; 0 if there is no schedule.
fn retention_span_millis(view: &MetaState) -> u64 {
    let rules = view.schedules.values().chain(view.backup_schedules.values().map(|schedule| &schedule.settings.rule));
    let spans = rules.flat_map(|rule| {
        [(rule.keep, rule.every_seconds.into()), (rule.daily, DAY_SECONDS), (rule.weekly, 7 * DAY_SECONDS)]
    });
    let longest = spans.map(|(count, seconds)| u64::from(count).saturating_mul(seconds)).max();
    // A timer must outlast the interval at which it is extended.
    longest.map_or(0, |seconds| seconds.saturating_add(2 * STORE_EVERY.as_secs()).saturating_mul(1000))
}

/// When a host that is still down last went down. That date has passed, even if no other clock is known now.
fn last_failure_millis(view: &MetaState) -> u64 {
    let down = view.nodes.values().filter(|node| node.state == NodeState::Down);
    down.filter_map(|node| view.hosts.nodes.get(&node.id)).map(|host| host.since_millis).max().unwrap_or(0)
}

impl Member {
    /// The cluster's time. It uses the readings that link probes have brought, and sends no message.
    #[must_use]
    pub fn time(&self) -> ClusterTime {
        let view = self.view();
        let mut time = ClusterTime::of_clocks(self.env.wall_millis(), self.peers.clocks(self.env.now()));
        let Some(timers) = self.timers(&view).ok().filter(|_| !self.lacks_readings(&view)) else {
            return ClusterTime { confirmed_millis: 0, possible_millis: None, ..time };
        };
        time.confirmed_millis = time.millis.min(timers.confirmed_millis());
        for (possible, shown) in time.possible_millis.iter_mut().flatten().skip(1).zip(timers.retention_millis()) {
            *possible = shown;
        }
        time
    }

    /// For how much more running time a timer holds a lock that ends at `until_millis`.
    #[must_use]
    pub fn timed_lock_millis(&self, until_millis: u64) -> u64 {
        self.timers(&self.view()).map_or(0, |timers| timers.millis_until(until_millis))
    }

    fn timers(&self, view: &MetaState) -> Result<Timers, MetaError> {
        Timers::load(view, self.env.boot_id(), self.env.now())
    }

    /// Whether other hosts have clocks, and none is known. Below that version, they may never report one.
    fn lacks_readings(&self, view: &MetaState) -> bool {
        view.version() >= CLOCKS_SINCE && self.has_peers(view) && self.peers.clocks(self.env.now()).is_empty()
    }

    fn has_peers(&self, view: &MetaState) -> bool {
        let is_member = |state| !matches!(state, NodeState::Joining | NodeState::Removed);
        self.own().is_some() && view.nodes.values().any(|node| is_member(node.state) && !self.is(node.id))
    }

    /// Why the end of a new lock cannot be determined, and what to do. Nobody could shorten a lock that a fast clock has started.
    fn lock_obstacle(&self) -> Option<(String, &'static str)> {
        if self.lacks_readings(&self.view()) {
            let advice = "see `xsan health`, and try again when another host is online";
            return Some(("no other host has confirmed this host's clock".into(), advice));
        }
        let time = self.time();
        let spread = time.latest_millis - time.millis;
        (spread > FUTURE_MILLIS_MAX).then(|| {
            let reason = format!("the hosts' clocks differ by {}, and none has a majority", in_words(spread / 1000));
            (reason, "correct the clocks that `xsan health` reports, and try again")
        })
    }

    /// Returns the end of a lock that starts now. A host without peers also starts a timer for the lock.
    ///
    /// # Errors
    /// No clock of a peer is known, the clocks have no majority, or the timer cannot be stored.
    pub async fn start_lock(&self, for_millis: u64) -> Result<u64, ClusterError> {
        let mut tries = 0;
        while let Some((reason, next_step)) = self.lock_obstacle() {
            tries += 1;
            if tries > READING_TRIES {
                let message = format!("cannot lock a snapshot, because {reason}");
                return Err(ClusterError::Refused {
                    kind: ErrorKind::Unavailable,
                    message,
                    next_step: next_step.into(),
                });
            }
            self.env.sleep(READING_EVERY).await;
        }
        if self.has_peers(&self.view()) {
            return Ok(self.time().latest_millis.saturating_add(for_millis));
        }
        let start = |view: &MetaState, changes: &mut Transaction| {
            let (mut timers, millis) = (self.timers(view)?, self.env.wall_millis());
            let until_millis = millis.saturating_add(for_millis);
            timers.start_lock(millis, until_millis);
            changes.put(view, None, "", &timers);
            Ok(until_millis)
        };
        self.transact(start).await
    }

    /// Starts the timers that a host without peers needs, and stores the progress of all. Runs until the metadata shuts down.
    pub async fn keep_timers(&self) {
        let mut applied = self.group.subscribe();
        // `confirmed`: the last time that was confirmed while this host had peers.
        let (mut needs, mut due, mut confirmed) = (None, None, None);
        loop {
            applied.borrow_and_update();
            let (view, now) = (self.view(), self.env.now());
            if self.has_peers(&view) {
                confirmed = match self.time().confirmed_millis {
                    0 => confirmed.max(Some(last_failure_millis(&view))),
                    millis => Some(millis),
                };
            }
            let are_running = self.timers(&view).is_ok_and(|timers| !timers.is_empty());
            let current = Some((self.starts_timers(&view).then(|| retention_span_millis(&view)), are_running));
            drop(view);
            if current != needs || due.is_some_and(|due| due <= now) {
                needs = current;
                due = match self.store_timers(confirmed).await {
                    Ok(are_running) => are_running.then(|| now.after(STORE_EVERY)),
                    Err(error) => {
                        tracing::debug!(%error, "cannot store the timers of locks and retention; will retry");
                        Some(self.env.now().after(STORE_RETRY_AFTER))
                    }
                };
            }
            let changed = match due {
                Some(due) => self.env.timeout(due.since(self.env.now()), applied.changed()).await,
                None => Some(applied.changed().await),
            };
            if changed.is_some_and(|changed| changed.is_err()) {
                return;
            }
        }
    }

    /// A background task must not raise the feature version.
    fn starts_timers(&self, view: &MetaState) -> bool {
        view.version() >= CLOCKS_SINCE && !self.has_peers(view)
    }

    /// Returns whether any timer runs.
    async fn store_timers(&self, confirmed: Option<u64>) -> Result<bool, ClusterError> {
        let view = self.view();
        let Some(timers) = self.updated_timers(&view, confirmed)? else { return Ok(false) };
        // Hosts that have joined since must not take the timers from each other.
        if self.leads() || !self.has_peers(&view) {
            let store = |view: &MetaState, changes: &mut Transaction| {
                if let Some(timers) = self.updated_timers(view, confirmed)? {
                    changes.put(view, None, "", &timers);
                }
                Ok(())
            };
            self.transact(store).await?;
        }
        Ok(!timers.is_empty())
    }

    /// The timers as they should be stored now; `None` if none is stored or needed.
    fn updated_timers(&self, view: &MetaState, confirmed: Option<u64>) -> Result<Option<Timers>, MetaError> {
        let (mut timers, millis) = (self.timers(view)?, self.env.wall_millis());
        let mut is_needed = view.record::<Timers>(None, "")?.is_some_and(|stored| !stored.is_empty());
        let mut span_millis = 0;
        if self.starts_timers(view) {
            span_millis = retention_span_millis(view);
            // A lock has no timer yet if an older release set it, or if the other hosts have been removed since.
            let snapshots = view.volumes.keys().flat_map(|volume| view.snapshots_of(*volume)).map(|(.., it)| it);
            let last = snapshots.max_by_key(|it| it.locked_until_millis);
            if let Some(last) = last.filter(|last| !timers.covers(last.locked_until_millis)) {
                timers.start_lock(confirmed.unwrap_or(millis).max(last.created_millis), last.locked_until_millis);
                is_needed = true;
            }
        }
        timers.follow_for_retention(millis, span_millis);
        Ok((is_needed || span_millis > 0).then_some(timers))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000_000;
    const DAY: u64 = 86_400_000;

    #[test]
    fn one_wrong_clock_does_not_change_the_time_and_only_it_is_skewed() {
        for wrong in [0, NOW - DAY, NOW + DAY, u64::MAX] {
            for right in 2..6 {
                let time = ClusterTime::of_clocks(wrong, vec![NOW; right]);
                assert_eq!(time, ClusterTime::of_clock(NOW));
                assert_eq!(time.skew_millis(wrong).map(i64::is_positive), Some(wrong > NOW));
                assert_eq!(time.skew_millis(NOW + SKEW_MILLIS_MAX), None);
            }
        }
    }

    #[test]
    fn of_two_clocks_the_later_starts_a_lock_and_the_earlier_ends_it() {
        let time = ClusterTime::of_clocks(NOW + DAY, vec![NOW]);
        assert_eq!((time.latest_millis, time.confirmed_millis), (NOW + DAY, NOW));
        assert_eq!([NOW, NOW + DAY].map(|clock| time.skew_millis(clock)), [Some(-86_400_000), Some(86_400_000)]);
    }
}
