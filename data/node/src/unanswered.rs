//! Writes that a disk has not answered yet. A disk may answer reads while these hang, as a thin one does that has no space below it.
//!
//! Watched are flushes, the log and whole shards. Guests' appends are not: they are many, and repair follows one that hangs with a whole shard.

use std::mem::DropGuard;
use xsan_env::{Moment, Mutex};

/// When each of them began. Bound: one flush, one write of the log, and the scheduler's slices.
#[derive(Debug, Default)]
pub(crate) struct Unanswered(Mutex<Vec<Moment>>);

impl Unanswered {
    /// A write counts until the result is dropped.
    pub(crate) fn watch(&self, now: Moment) -> impl Drop {
        self.0.lock().push(now);
        DropGuard::new(now, |now| {
            let mut began = self.0.lock();
            if let Some(at) = began.iter().position(|began| *began == now) {
                began.swap_remove(at);
            }
        })
    }

    pub(crate) fn oldest(&self) -> Option<Moment> {
        self.0.lock().iter().copied().min()
    }
}
