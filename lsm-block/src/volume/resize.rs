//! Changes the size of a volume (P2), one request at a time.

use super::context::{Context, Event};
use super::register::{Purpose, RegisterClient};
use super::request::{Done, Operation, Request};
use super::shared::Shared;
use crate::error::VolumeError;
use std::collections::VecDeque;
use xsan_types::RegisterChange;

/// The result of discarding the tail of a volume that shrinks from `old` to `size` bytes.
pub(super) struct TailDiscarded {
    old: u64,
    size: u64,
    done: Done,
    result: Result<(), VolumeError>,
}

#[derive(Default)]
pub(super) struct Resizer {
    waiting: VecDeque<(u64, bool, Done)>,
    is_running: bool,
    /// The running request, once its size can be registered.
    ready: Option<(u64, Done)>,
}

impl Resizer {
    pub(super) fn is_idle(&self) -> bool {
        !self.is_running && self.waiting.is_empty()
    }

    pub(super) fn take_waiters(&mut self) -> impl Iterator<Item = Done> {
        self.waiting.drain(..).map(|(.., done)| done).chain(self.ready.take().map(|(_, done)| done))
    }

    pub(super) fn enqueue(&mut self, size: u64, only_grows: bool, done: Done) {
        self.waiting.push_back((size, only_grows, done));
    }

    /// Begins the next resize unless one is running. For a shrink, returns the request that discards the tail.
    pub(super) fn begin(&mut self, cx: &Context) -> Option<Request> {
        if self.is_running {
            return None;
        }
        let (size, only_grows, done) = self.waiting.pop_front()?;
        self.is_running = true;
        let old = cx.shared.size();
        if size >= old || only_grows {
            self.ready = Some((size.max(old), done));
            return None;
        }
        // First refuse I/O above the new end, then discard the tail durably, then change the register.
        cx.shared.set_size(size);
        let (tail, discarded) = Done::new(done.since);
        cx.push(async move {
            let result = discarded.await.unwrap_or(Err(VolumeError::Closed));
            Event::TailDiscarded(TailDiscarded { old, size, done, result })
        });
        // Nothing was ever written beyond the largest size that is served.
        let length = old.min(super::SIZE_MAX) - size;
        Some(Request { operation: Operation::Zero { offset: size, length, fua: true }, done: tail })
    }

    pub(super) fn tail_discarded(&mut self, shared: &Shared, TailDiscarded { old, size, done, result }: TailDiscarded) {
        if result.is_ok() {
            self.ready = Some((size, done));
        } else {
            shared.set_size(old);
            done.send(result);
            self.is_running = false;
        }
    }

    pub(super) fn write_register(&mut self, cx: &Context, register: &mut RegisterClient) {
        if let Some((size, done)) = self.ready.take() {
            register.write(cx, RegisterChange::Resize(size), Purpose::Size { size, done });
        }
    }

    pub(super) fn registered(&mut self, shared: &Shared, size: u64, done: Done, result: Result<(), VolumeError>) {
        if result.is_ok() {
            shared.set_size(size);
        }
        done.send(result);
        self.is_running = false;
    }
}
