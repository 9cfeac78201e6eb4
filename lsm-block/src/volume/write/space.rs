//! Writes that wait for free space in a full pool (docs/design/space.md#waiting-for-space).
//! All other requests continue: reads, trims, flushes, checkpoints, resizes and the close.

use super::Writer;
use super::batch::Queued;
use crate::error::VolumeError;
use crate::volume::context::Event;
use crate::volume::request::Done;
use crate::volume::shared::SpaceShortage;
use std::collections::VecDeque;
use std::time::Duration;
use xsan_env::Moment;

/// How long a write waits while nothing is being freed.
const WAITS_FOR: Duration = Duration::from_secs(2);
/// The same until a write has been refused: other hosts may have space to free, and learn only now that it is needed.
const FIRST_WAITS_FOR: Duration = Duration::from_secs(8);

#[derive(Default)]
pub(super) struct SpaceWait {
    writes: VecDeque<Queued>,
    is_checking: bool,
    /// A write was refused, and nothing was freed since.
    was_refused: bool,
    /// When segments were last freed.
    freed: Moment,
}

impl SpaceWait {
    pub(super) fn push(&mut self, write: Queued) {
        self.writes.push_back(write);
    }

    pub(super) fn take_waiters(&mut self) -> impl Iterator<Item = Done> {
        self.writes.drain(..).map(|queued| queued.request.done)
    }
}

impl Writer {
    /// Whether writes wait for space, and [`Self::wait_for_space`] must be called.
    pub fn needs_space(&self) -> bool {
        !self.space.writes.is_empty() && !self.space.is_checking
    }

    pub fn wait_for_space(&mut self) {
        self.space.is_checking = true;
        let (env, space) = (self.shared.env.clone(), self.shared.store.wait_for_space());
        self.cx.push(async move { Event::SpaceChecked { found: env.timeout(WAITS_FOR, space).await.is_some() } });
    }

    pub fn note_space_freed(&mut self) {
        (self.space.freed, self.space.was_refused) = (self.shared.env.now(), false);
    }

    /// `is_freeing`: a checkpoint or the cleaner of this volume is running.
    pub fn space_checked(&mut self, found: bool, is_freeing: bool) {
        self.space.is_checking = false;
        if found {
            self.space.was_refused = false;
            self.shared.note_shortage(None);
            // These writes go before the requests that came since.
            self.space.writes.append(&mut self.backlog);
            self.backlog = std::mem::take(&mut self.space.writes);
            return;
        }
        let now = self.shared.env.now();
        let is_freeing = is_freeing || now.since(self.space.freed) < WAITS_FOR || self.shared.store.is_freeing_space();
        let limit = match (is_freeing, self.space.was_refused) {
            (true, _) => self.shared.tuning.io_timeout,
            (false, true) => WAITS_FOR,
            (false, false) => FIRST_WAITS_FOR,
        };
        self.refuse_late_writes(now, limit);
    }

    /// Refuses writes that have waited for space for `limit`.
    pub(super) fn refuse_late_writes(&mut self, now: Moment, limit: Duration) {
        if self.space.writes.is_empty() {
            return;
        }
        let waits = |queued: &Queued| now.since(queued.request.done.since) < limit;
        let (kept, late): (VecDeque<Queued>, VecDeque<Queued>) =
            std::mem::take(&mut self.space.writes).into_iter().partition(waits);
        self.space.writes = kept;
        self.space.was_refused |= !late.is_empty();
        self.shared.note_shortage(Some(SpaceShortage { at: now, is_refused: self.space.was_refused }));
        late.into_iter().for_each(|queued| queued.request.done.send(Err(VolumeError::NoSpace)));
    }

    /// Fails the writes that wait for space, because the volume is closing.
    pub fn refuse_space_waiters(&mut self) {
        self.space.take_waiters().for_each(|done| done.send(Err(VolumeError::Closed)));
    }
}
