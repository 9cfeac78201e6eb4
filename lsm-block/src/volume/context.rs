//! The owner task's event queue, through which the write path and the jobs start I/O, timers and tasks.
//!
//! There is one queue for all of them, so events are handled in the order in which they complete.

use super::clean::CleanEvent;
use super::register::Purpose;
use super::repair::RepairResult;
use super::repair::reconcile::ReconcileEvent;
use super::resize::TailDiscarded;
use super::shared::Shared;
use super::snapshot::barrier::BarrierEvent;
use super::tier::TierEvent;
use super::write::{SetEvent, WriteEvent};
use crate::error::VolumeError;
use crate::store::StoreResult;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use xsan_env::Moment;
use xsan_env::runtime::BoxFuture;
use xsan_types::{CheckpointRef, Register, RegisterError};

/// What the owner task waits for, besides requests.
pub(super) enum Event {
    Write(WriteEvent),
    Set(SetEvent),
    Clean(CleanEvent),
    Tier(TierEvent),
    Reconcile(ReconcileEvent),
    Barrier(BarrierEvent),
    TailDiscarded(TailDiscarded),
    Repaired(RepairResult),
    RetryRepair,
    RetryReclaim,
    CheckpointBuilt(Result<CheckpointRef, VolumeError>),
    /// The register answered a change.
    Registered(Purpose, Result<Register, RegisterError>),
    /// The wait for free space has ended.
    SpaceChecked {
        found: bool,
    },
    /// The stall timer that was set for this moment has expired.
    StallCheck(Moment),
    /// The idle timer has expired. It was set when this was the number of the next batch.
    Idle(u64),
    /// A small segment has stayed open for long enough.
    SealSmallSegment,
    /// Nodes went online or offline, or the target pool changed.
    NodesChanged,
    /// Only wakes the loop.
    Nothing,
}

/// The shared state of a volume, and the operations whose results its owner task waits for.
pub(super) struct Context {
    pub shared: Arc<Shared>,
    pending: FuturesUnordered<BoxFuture<'static, Event>>,
}

impl Context {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, pending: FuturesUnordered::new() }
    }

    pub(super) fn poll_event(&mut self, context: &mut std::task::Context<'_>) -> Poll<Option<Event>> {
        self.pending.poll_next_unpin(context)
    }

    /// Runs `future` in the owner task.
    pub(super) fn push(&self, future: impl Future<Output = Event> + Send + 'static) {
        self.pending.push(Box::pin(future));
    }

    /// Runs a call whose failure does no harm.
    pub(super) fn best_effort(&self, call: StoreResult<()>) {
        self.push(call.map(|_| Event::Nothing));
    }

    /// Runs CPU-intensive work in its own task. With a `spread`, that is on another worker if the host has one, and successive values
    /// select them in turn. `fallback` is delivered if the task ends without a result.
    pub(super) fn spawn(
        &self,
        task: &'static str,
        spread: Option<u64>,
        fallback: Event,
        work: impl Future<Output = Event> + Send + 'static,
    ) {
        let (env, (done, result)) = (&self.shared.env, oneshot::channel());
        let other = spread.and_then(|spread| env.on_other_worker(spread));
        other.as_ref().unwrap_or(env).spawn(task, work.map(|event| drop(done.send(event))));
        let log = move |_: &_| tracing::error!(task, "a task ended without a result");
        self.push(result.map(move |result| result.inspect_err(log).unwrap_or(fallback)));
    }

    /// Delivers `event` after `delay`.
    pub(super) fn after(&self, delay: Duration, event: Event) {
        self.push(self.shared.env.sleep(delay).map(|()| event));
    }

    /// Moves `deadline` to `delay` from now and sets a timer for it, unless it is earlier already. Older timers still fire.
    pub(super) fn schedule(&self, deadline: &mut Option<Moment>, delay: Duration, event: fn(Moment) -> Event) {
        let at = self.shared.env.now().after(delay);
        if deadline.is_none_or(|due| at < due) {
            *deadline = Some(at);
            self.after(delay, event(at));
        }
    }

    /// Delivers `event` once, when the counter changes.
    pub(super) fn watch(&self, mut counter: watch::Receiver<u64>, event: Event) {
        self.push(async move { if counter.changed().await.is_ok() { event } else { Event::Nothing } });
    }
}
