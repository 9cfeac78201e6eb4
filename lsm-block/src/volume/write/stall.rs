//! Detects stalls. If requests wait and none completes, the volume reports why, and fails them after `io_timeout`.
//! Their changes keep their place in the log, so a failed write may or may not take effect.

use super::batch::Queued;
use super::{Backpressure, Writer};
use crate::error::VolumeError;
use crate::volume::context::Event;
use crate::volume::request::Done;
use crate::volume::shared::Health;
use std::collections::VecDeque;
use std::time::Duration;
use xsan_env::Moment;

/// Interval between checks for progress.
const STALL_CHECK_AFTER: Duration = Duration::from_secs(2);

/// Progress of the waiting requests.
#[derive(Default)]
pub(super) struct Stall {
    timer: bool,
    /// Nothing was completed for a while although a request waits.
    pub stalled: bool,
    /// When something was completed last, or a request began to wait.
    progress: Moment,
}

impl Stall {
    /// Whether the stall timer is set.
    pub(super) fn is_watched(&self) -> bool {
        self.timer
    }
}

impl Writer {
    /// Whether a request waits, or would if there were one: nobody else wakes the writer for it.
    fn is_held_up(&self, backpressure: Backpressure) -> bool {
        !self.in_flight.is_empty()
            || !self.backlog.is_empty()
            || !self.parked.is_empty()
            || !self.flushing.is_idle()
            || self.shared.has_requests()
            || !self.takes_requests(backpressure)
    }

    pub fn start_stall_timer(&mut self, backpressure: Backpressure) {
        let waits = self.stall.stalled || self.is_held_up(backpressure);
        if self.stall.timer && !waits {
            // The timer must not take a later wait for the same one.
            self.note_progress();
        }
        if self.stall.timer || !waits {
            return;
        }
        self.stall.timer = true;
        let now = self.shared.env.now();
        if !self.stall.stalled {
            self.stall.progress = now;
        }
        self.cx.after(STALL_CHECK_AFTER, Event::StallCheck(now.after(STALL_CHECK_AFTER)));
    }

    /// `due`: when this look was to be made.
    pub fn check_stall(&mut self, due: Moment, backpressure: Backpressure) {
        self.stall.timer = false;
        if !self.is_held_up(backpressure) {
            return self.note_progress();
        }
        if due.since(self.stall.progress) >= STALL_CHECK_AFTER {
            let (since, reason) = self.held_up_by(backpressure);
            self.stall.stalled = true;
            self.shared.set_health(Health::Waiting { since, reason });
        }
        self.time_out_requests(due);
    }

    fn held_up_by(&self, backpressure: Backpressure) -> (Moment, String) {
        let began = self.stall.progress;
        if let Some((since, reason)) = self.sets.waits_for() {
            return (since.unwrap_or(began), reason);
        }
        if let Some(&(_, since)) = self.shared.open.unreadable().first() {
            return (since, crate::volume::shared::UNREADABLE_ROWS.to_owned());
        }
        let sealing = self.sealing();
        let segments = if sealing == 1 { "segment waits for its seal" } else { "segments wait for their seals" };
        let mut reason = format!("no write or flush was completed; {sealing} {segments}");
        if backpressure.is_delta_full {
            reason.push_str(", and changes fill memory until a checkpoint is registered");
        }
        (began, reason)
    }

    /// Something was acknowledged or flushed.
    pub(super) fn note_progress(&mut self) {
        self.stall.progress = self.shared.env.now();
        if std::mem::take(&mut self.stall.stalled) {
            self.shared.set_health(Health::Serving);
        }
    }

    /// Answers requests that by `now` have waited for `io_timeout` while nothing was completed. `now` is when a timer was due and not
    /// when it rang: after a pause of the whole host the answers that wait come first.
    pub(super) fn time_out_requests(&mut self, now: Moment) {
        if self.closing.is_some() {
            // Nothing that came behind a close is served any more.
            self.shared.take_requests().into_iter().for_each(|request| request.done.send(Err(VolumeError::Closed)));
        }
        self.take_requests();
        let (progress, limit) = (self.stall.progress, self.shared.tuning.io_timeout);
        self.refuse_late_writes(now, limit);
        let is_late = |done: &Done| now.since(done.since.max(progress)) >= limit;
        let (late, kept): (VecDeque<Queued>, _) =
            std::mem::take(&mut self.backlog).into_iter().partition(|queued| is_late(&queued.request.done));
        self.backlog = kept;
        let mut late: Vec<Done> = late.into_iter().map(|queued| queued.request.done).collect();
        let parked = self.parked.extract_if(.., |(_, request)| is_late(&request.done));
        late.extend(parked.map(|(_, request)| request.done));
        for batch in &mut self.in_flight {
            late.extend(batch.requests.extract_if(.., |(done, _)| is_late(done)).map(|(done, _)| done));
        }
        // Writes may go on while a flush waits for rows that are sealed elsewhere.
        late.extend(self.flushing.take_late(now, limit));
        for done in late {
            done.send(Err(VolumeError::TimedOut));
        }
    }
}
