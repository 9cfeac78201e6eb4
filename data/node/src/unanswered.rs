//! Writes that a disk has not answered yet. A disk may answer reads while these hang, as a thin one does that has no room below it.
//!
//! Watched are flushes, the log and whole shards. Guests' appends are not: they are many, and repair follows one that hangs with a whole shard.

use std::sync::{Mutex, MutexGuard, PoisonError};
use xsan_env::Moment;

/// When each of them began. Bound: one flush, one write of the log, and the scheduler's slices.
#[derive(Debug, Default)]
pub(crate) struct Unanswered(Mutex<Vec<Moment>>);

/// Held until a write is answered.
pub(crate) struct Watch<'a> {
    all: &'a Unanswered,
    began: Moment,
}

impl Unanswered {
    fn began(&self) -> MutexGuard<'_, Vec<Moment>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn watch(&self, now: Moment) -> Watch<'_> {
        self.began().push(now);
        Watch { all: self, began: now }
    }

    pub(crate) fn oldest(&self) -> Option<Moment> {
        self.began().iter().copied().min()
    }
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        let mut began = self.all.began();
        if let Some(at) = began.iter().position(|began| *began == self.began) {
            began.swap_remove(at);
        }
    }
}
