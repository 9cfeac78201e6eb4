//! The I/O scheduler of a device (docs/design/scheduling.md#the-device-scheduler). Guests' requests go to the disk at once.
//! Background calls are served one after the other, in slices. [`queue`] decides; this module runs the calls.
//!
//! Bound: connections bound the calls of other hosts, and the limits of background work those of this one.

mod depth;
mod guests;
mod queue;
#[cfg(test)]
mod tests;

pub(crate) use guests::GuestRequest;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use guests::Guests;
use queue::{CallId, Queue, Step};
use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use xsan_env::{Env, Moment, Mutex};
use xsan_types::PoolId;
use xsan_wire::node::{NodeError, Priority};

/// The size of a slice of work that is not throttled.
pub(crate) const SLICE_BYTES: u64 = 512 << 10;
/// A call that is held back asks again after this time, so that guests' requests need not wake it.
const POLL_EVERY: Duration = Duration::from_millis(2);
/// A rebuild is reported as throttled for this long after it was held back.
const THROTTLED_FOR: Duration = Duration::from_secs(5);

/// What a background call is for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Work {
    pub(crate) priority: Priority,
    /// The pool whose rebuild is throttled if the call is held back.
    pub(crate) rebuilds: Option<PoolId>,
}

impl From<Priority> for Work {
    fn from(priority: Priority) -> Self {
        Self { priority, rebuilds: None }
    }
}

/// Whether a call reads or writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Read,
    Write,
}

#[derive(Default)]
struct State {
    queue: Queue,
    wakers: BTreeMap<CallId, Arc<Notify>>,
    /// When the rebuild of each pool was last held back.
    throttled: BTreeMap<PoolId, Moment>,
}

impl State {
    /// Wakes the call that is next, unless that is the caller.
    fn wake_next(&self, caller: Option<CallId>) {
        if let Some(waker) = self.queue.head().filter(|id| Some(*id) != caller).and_then(|id| self.wakers.get(&id)) {
            waker.notify_one();
        }
    }
}

/// The scheduler of one device.
pub(crate) struct Scheduler {
    env: Env,
    state: Mutex<State>,
    guests: Arc<Guests>,
}

impl Scheduler {
    pub(crate) fn new(env: &Env) -> Self {
        Self { env: env.clone(), state: Mutex::default(), guests: Arc::default() }
    }

    /// A guest's request goes to the disk.
    pub(crate) fn guest_begins(&self, now: Moment, bytes: u64) -> GuestRequest {
        GuestRequest::begin(&self.guests, now, bytes)
    }

    /// The pools whose rebuild was recently held back for guests.
    pub(crate) fn throttled_pools(&self) -> Vec<PoolId> {
        let (mut state, now) = (self.state.lock(), self.env.now());
        state.throttled.retain(|_, at| now.since(*at) < THROTTLED_FOR);
        state.throttled.keys().copied().collect()
    }

    /// A put is being made stable. No background read begins until the result is dropped.
    pub(crate) fn hold_reads(&self) -> impl Drop {
        self.state.lock().queue.hold_reads();
        self.on_drop(|state| state.queue.release_reads())
    }

    /// When the result is dropped, applies `release` and wakes the call that is next.
    fn on_drop(&self, release: impl FnOnce(&mut State)) -> impl Drop {
        DropGuard::new(release, |release| {
            let mut state = self.state.lock();
            release(&mut state);
            state.wake_next(None);
        })
    }

    /// Serves a call of `bytes`. `start` gets the offset and length of each slice, in order; `finish` gets the offset and the
    /// result, in any order. After an error no slice starts, but those on the disk are awaited, so the caller may free their space.
    /// `flush` is awaited at the end if the disk's cache must not collect more.
    ///
    /// It must run in a task of the node: while it is not polled, all other calls wait.
    pub(crate) async fn run<T, F: Future<Output = Result<T, NodeError>>>(
        &self,
        work: Work,
        direction: Direction,
        bytes: u64,
        mut start: impl FnMut(u64, u64) -> F,
        mut finish: impl FnMut(u64, T),
        flush: impl Future<Output = Result<(), NodeError>>,
    ) -> Result<(), NodeError> {
        let woken = Arc::new(Notify::new());
        let id = {
            let mut state = self.state.lock();
            let id = state.queue.push(work.priority, direction, bytes);
            state.wakers.insert(id, Arc::clone(&woken));
            id
        };
        let _queued = self.on_drop(move |state| {
            state.queue.remove(id);
            state.wakers.remove(&id);
        });
        let (mut running, mut outcome) = (FuturesUnordered::new(), Ok(()));
        loop {
            let is_held = match self.step(id, work) {
                Step::Start(slice) => {
                    let slot = self.on_drop(move |state| state.queue.end(slice, self.env.now(), &self.guests));
                    let io = start(slice.offset, slice.bytes);
                    running.push(async move {
                        let _slot = slot;
                        (slice.offset, io.await)
                    });
                    continue;
                }
                Step::Done if running.is_empty() => break,
                Step::Done | Step::Wait => false,
                Step::Held => true,
            };
            let pause = async { self.env.sleep(POLL_EVERY).await };
            tokio::select! {
                biased;
                Some((offset, result)) = running.next() => match result {
                    Ok(value) => finish(offset, value),
                    Err(error) => {
                        outcome = outcome.and(Err(error));
                        self.state.lock().queue.remove(id);
                    }
                },
                () = woken.notified() => {}
                () = pause, if is_held => {}
            }
        }
        outcome?;
        let must_flush = self.state.lock().queue.must_flush(id);
        if must_flush { flush.await } else { Ok(()) }
    }

    fn step(&self, id: CallId, work: Work) -> Step {
        let (mut state, now) = (self.state.lock(), self.env.now());
        let step = state.queue.step(id, now, &self.guests);
        if let (Step::Held, Some(pool)) = (step, work.rebuilds) {
            state.throttled.insert(pool, now);
        }
        state.wake_next(Some(id));
        step
    }
}
