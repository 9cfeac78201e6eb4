//! How long a guest waits for its requests, including any reconnection.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The waits of one guest. Times are those since the start of the run.
#[derive(Default)]
pub(super) struct Waits(Mutex<State>);

#[derive(Default)]
struct State {
    since: Option<Duration>,
    longest: Duration,
}

impl Waits {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A request is sent. A repetition keeps the time of the first attempt.
    pub(super) fn begin(&self, now: Duration) {
        self.state().since.get_or_insert(now);
    }

    pub(super) fn end(&self, now: Duration) {
        let mut state = self.state();
        state.longest = state.longest.max(state.since.take().map_or(Duration::ZERO, |since| now - since));
    }

    /// The guest has stopped.
    pub(super) fn clear(&self) {
        *self.state() = State::default();
    }

    /// The longest wait since the last call, including one that still lasts.
    pub(super) fn take_longest(&self, now: Duration) -> Duration {
        let mut state = self.state();
        std::mem::take(&mut state.longest).max(state.since.map_or(Duration::ZERO, |since| now - since))
    }
}
