//! Checks the health problems regularly, for the event log (docs/design/management.md#events) and for notifications.

use super::Host;
use crate::leader;
use std::sync::{Arc, Weak};
use std::time::Duration;
use xsan_admin::Cluster;
use xsan_cluster::rpc::{Handlers, Operation};
use xsan_control::problem_events::CurrentProblems;

const CHECK_EVERY: Duration = Duration::from_secs(10);
/// A status fetches the report of every volume, so a large cluster is checked less often.
const PAUSE_PER_VOLUME: Duration = Duration::from_millis(5);
/// While there are targets of notifications, no check is later or skipped, so that a message is sent within a minute.
const NOTIFYING_CHECK_EVERY: Duration = Duration::from_secs(20);
/// An idle cluster is checked this rarely, for what changes neither the metadata nor a report's version, such as a late backup.
const QUIET_CHECK_EVERY: Duration = Duration::from_secs(600);
/// A host checks for itself if no leader has told it for this many intervals, and twice [`QUIET_CHECK_EVERY`]. A learner does not
/// notice the loss of the quorum.
const MISSED_CHECKS_MAX: u32 = 3;

/// The longest time from a change of the metadata to the next check of the problems.
pub fn problem_check_interval(view: &raft_meta::MetaState) -> Duration {
    CHECK_EVERY + PAUSE_PER_VOLUME * u32::try_from(view.volumes.len()).unwrap_or(u32::MAX)
}

/// Handles the messages of other hosts about problems and notifications.
pub(super) fn add_handlers(handlers: &mut Handlers, host: &Arc<Weak<Host>>) {
    let recorder = Weak::clone(host);
    handlers.on_message(Operation::Problems, move |_, problems| {
        recorder.upgrade().inspect(|host| host.record_problems(&problems));
    });
    handlers.on(host, |host, _, request| async move { Some(host.upgrade()?.daemon.notifier.deliver(request).await) });
    let learner = Weak::clone(host);
    handlers.on_message(Operation::Notified, move |_, notified| {
        if let Some(host) = learner.upgrade() {
            host.daemon.notifier.learn(notified);
        }
    });
}

impl Host {
    /// Runs until it is aborted. The leader checks for all hosts; a host without one checks for itself.
    pub(super) async fn follow_problems(self: Arc<Self>) {
        let (env, status, mut last) = (self.env(), self.group().status(), None);
        let mut alarms = xsan_control::alarms::Alarms::default();
        loop {
            let interval = problem_check_interval(&self.view());
            let delay = self.daemon.notifier.shortest_delay();
            env.sleep(delay.map_or(interval, |delay| interval.min(delay).min(NOTIFYING_CHECK_EVERY))).await;
            let (leads, notifies) = (self.member.leads(), delay.is_some());
            let patience = 2 * QUIET_CHECK_EVERY + MISSED_CHECKS_MAX * interval;
            let is_informed = env.now().since(*self.problems_recorded_at.lock()) < patience;
            if !leads && is_informed && status.borrow().leader.is_some() && (!notifies || self.catch_up().await) {
                continue;
            }
            let versions = leader::report_versions(&*self, &self.view()).filter(|_| leads && !notifies);
            let state = versions.map(|versions| (self.group().position(), versions));
            let is_quiet = |(at, before): &(_, _)| *before == state && env.now().since(*at) < QUIET_CHECK_EVERY;
            if state.is_some() && last.as_ref().is_some_and(is_quiet) {
                continue;
            }
            last = Some((env.now(), state));
            let (checked, has_quorum) = xsan_admin::status::check(&*self).await;
            self.daemon.notifier.observe(&checked, has_quorum);
            let problems = CurrentProblems::of(&checked.problems);
            if self.member.leads() {
                leader::Leader::publish(&*self, alarms.update(&checked));
                self.member.broadcast(Operation::Problems, &problems);
            }
            self.record_problems(&problems);
        }
    }

    fn record_problems(&self, problems: &CurrentProblems) {
        *self.problems_recorded_at.lock() = self.env().now();
        self.daemon
            .logs
            .events
            .record(self.env().wall_millis(), self.daemon.logs.events.inspect(|log| problems.missing_from(log)));
    }
}
