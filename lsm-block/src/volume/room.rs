//! A full pool (RFC 0010). What guests write waits aside until there is room; everything else goes on: reads, trims, flushes,
//! checkpoints, changes of the size, the end. A checkpoint is made for the sake of who waits, because it frees what is dead.

use super::batch::Queued;
use super::shared::NoRoom;
use super::writer::{Event, Writer};
use crate::error::VolumeError;
use std::collections::VecDeque;
use std::time::Duration;
use xsan_env::Moment;

/// How long a write waits while nothing is being freed…
const WAITS_FOR: Duration = Duration::from_secs(2);
/// …and the first one: other hosts may have something to free, and notice only now that it is needed.
const FIRST_WAITS_FOR: Duration = Duration::from_secs(8);
/// So much written or trimmed may have left so much dead that a checkpoint is worth its cost though nobody waits…
pub(super) const WORTH_BYTES: u64 = 64 << 20;
/// …so long after the first trim: many come together.
const TRIMMED_FOR: Duration = Duration::from_secs(3);
/// The same while there is no room.
const TRIMMED_FOR_ROOM: Duration = Duration::from_millis(200);

/// Writes that wait for room.
#[derive(Default)]
pub(super) struct Want {
    pub writes: VecDeque<Queued>,
    is_looking: bool,
    /// One was refused, and nothing was freed since.
    pub was_refused: bool,
    /// When segments were freed last.
    pub freed: Moment,
    /// Bytes trimmed since the last checkpoint began.
    pub trimmed: u64,
}

impl Writer {
    /// Looks for room if somebody waits.
    pub(super) fn look_for_room(&mut self) {
        if self.want.writes.is_empty() || self.want.is_looking {
            return;
        }
        self.want.is_looking = true;
        // What has not changed since the last checkpoint gives nothing back.
        if self.shared.index.delta_bytes() > 0 && self.checkpoint_may_begin() {
            self.begin_checkpoint();
        }
        self.look_for_garbage();
        let (env, room) = (self.shared.env.clone(), self.shared.store.room());
        self.events
            .push(Box::pin(async move { Event::Looked { found: env.timeout(WAITS_FOR, room).await.is_some() } }));
    }

    pub(super) fn looked_for_room(&mut self, found: bool) {
        self.want.is_looking = false;
        if found {
            self.want.was_refused = false;
            self.shared.note_no_room(None);
            // Ahead of what came since.
            let mut writes = std::mem::take(&mut self.want.writes);
            writes.append(&mut self.backlog);
            self.backlog = writes;
            return;
        }
        let now = self.shared.env.now();
        let is_freeing = !self.checkpoint.is_idle()
            || self.cleaning.is_running()
            || now.since(self.want.freed) < WAITS_FOR
            || self.shared.store.makes_room();
        let limit = match (is_freeing, self.want.was_refused) {
            (true, _) => self.shared.tuning.io_timeout,
            (false, true) => WAITS_FOR,
            (false, false) => FIRST_WAITS_FOR,
        };
        self.refuse_late_writes(now, limit);
    }

    /// Refuses writes that have waited for room for so long.
    pub(super) fn refuse_late_writes(&mut self, now: Moment, limit: Duration) {
        if self.want.writes.is_empty() {
            return;
        }
        let waits = |queued: &Queued| now.since(queued.request.done().since) < limit;
        let (kept, late): (VecDeque<Queued>, VecDeque<Queued>) =
            std::mem::take(&mut self.want.writes).into_iter().partition(waits);
        self.want.writes = kept;
        self.want.was_refused |= !late.is_empty();
        self.shared.note_no_room(Some(NoRoom { at: now, is_refused: self.want.was_refused }));
        late.into_iter().for_each(|queued| queued.request.into_done().send(Err(VolumeError::NoSpace)));
    }

    /// Nobody waits for room any more.
    pub(super) fn refuse_writes(&mut self, error: &VolumeError) {
        for queued in self.want.writes.drain(..) {
            queued.request.into_done().send(Err(error.clone()));
        }
    }

    /// Guests were told that their data is gone: its room comes back soon, on idle volumes as well.
    pub(super) fn note_trimmed(&mut self, bytes: u64) {
        self.want.trimmed = self.want.trimmed.saturating_add(bytes);
        if self.shared.store.is_full() && self.want.trimmed >= self.shared.tuning.segment_bytes {
            self.checkpoint_within(TRIMMED_FOR_ROOM);
        } else if self.want.trimmed >= WORTH_BYTES {
            self.checkpoint_within(TRIMMED_FOR);
        }
    }
}
