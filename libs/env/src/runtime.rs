//! Time, randomness and tasks.

use crate::blocking::Queue;
use crate::workers::{Placement, Work};
use futures::FutureExt;
use std::any::Any;
use std::fmt;
use std::future::Future;
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::oneshot;

/// A boxed future that may move between threads.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Work for another thread. Its result is boxed, so that [`Runtime`] needs no type parameter.
pub type BlockingWork = Box<dyn FnOnce() -> BlockingResult + Send>;
/// What [`BlockingWork`] returns.
pub type BlockingResult = Box<dyn Any + Send>;

/// The threads that run blocking work.
#[derive(Clone, Copy, Debug)]
pub enum ThreadSet<'a> {
    /// See [`Env::blocking`].
    Any,
    /// See [`Env::blocking_in`].
    Queue(&'a Queue),
    /// See [`Env::compute`].
    Compute,
    /// See [`Env::behind`].
    LowPriority,
}

/// A point on a clock that never jumps and also runs while the host is suspended (CLOCK_BOOTTIME), in nanoseconds. P8
/// measures its read window with it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment(pub u64);

impl Moment {
    /// Time passed since `earlier`; zero if it lies in the future.
    pub fn since(self, earlier: Moment) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// This moment plus `duration`.
    pub fn after(self, duration: Duration) -> Moment {
        Moment(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }
}

/// What a world must offer. Implemented by the operating system ([`crate::os`]) and by the simulator.
pub trait Runtime: Send + Sync + 'static {
    /// The steady clock.
    fn now(&self) -> Moment;
    /// Milliseconds since 1970 by the host's wall clock; for people only, never for decisions.
    fn wall_millis(&self) -> u64;
    /// Milliseconds by a clock that also runs while a virtual machine is suspended: the real-time clock, or else the wall clock.
    fn hardware_millis(&self) -> u64 {
        self.wall_millis()
    }
    /// 64 random bits.
    fn random(&self) -> u64;
    /// Identity of this boot of the host; changes when the machine restarts (P3).
    fn boot_id(&self) -> u128;
    /// Starts a task.
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> TaskHandle;
    /// Completes at `at` or a little later.
    fn sleep_until(&self, at: Moment) -> BoxFuture<'static, ()>;
    /// Runs work that may block or burn CPU for long, away from the tasks.
    fn blocking(&self, work: BlockingWork) -> BoxFuture<'static, BlockingResult>;
    /// The same on particular threads, if it has any.
    fn blocking_on(&self, _threads: ThreadSet<'_>, work: BlockingWork) -> BoxFuture<'static, BlockingResult> {
        self.blocking(work)
    }
    /// Its workers, if it has any.
    fn placement(&self) -> Option<&Placement> {
        None
    }
    /// See [`Env::assign`]. `None` if all tasks share one thread.
    fn assign(&self, _work: Work) -> Option<Env> {
        None
    }
    /// Keeps its tasks on their worker, or lets them move again. Only one of these tasks may call it.
    fn pin_to_worker(&self, _is_pinned: bool) {}
    /// Whether its tasks move as soon as they are not pinned. The task that unpins them is polled again after the move.
    fn is_moving(&self) -> bool {
        false
    }
}

/// Handle on the world; cheap to clone. It also has the methods of [`Runtime`], such as `now` and `random`.
#[derive(Clone)]
pub struct Env(Arc<dyn Runtime>);

impl Deref for Env {
    type Target = dyn Runtime;
    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

impl fmt::Debug for Env {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Env")
    }
}

impl Env {
    /// Wraps a world.
    pub fn new(runtime: Arc<dyn Runtime>) -> Self {
        Self(runtime)
    }

    /// Starts its tasks on the worker that has the least of this work. It counts as assigned until the last clone is dropped.
    /// A worker that calls this keeps the work itself, because it is going to use it.
    ///
    /// The tasks of a volume or a guest connection may move to another worker together, at any await.
    #[must_use]
    pub fn assign(&self, work: Work) -> Self {
        self.0.assign(work).unwrap_or_else(|| self.clone())
    }

    /// 128 random bits, for identities and tokens.
    pub fn random_u128(&self) -> u128 {
        u128::from(self.0.random()) << 64 | u128::from(self.0.random())
    }

    /// Starts a task. Dropping the handle lets it run on.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) -> TaskHandle {
        self.0.spawn(name, Box::pin(task))
    }

    /// Completes after `duration`.
    pub fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.0.sleep_until(self.now().after(duration))
    }

    /// Runs `future` for at most `limit`; `None` when the time is up (the future is dropped).
    pub async fn timeout<F: IntoFuture>(&self, limit: Duration, future: F) -> Option<F::Output> {
        let mut future = std::pin::pin!(future.into_future());
        let mut sleep: Option<BoxFuture<'static, ()>> = None;
        let deadline = self.now().after(limit);
        std::future::poll_fn(move |context| {
            if let Poll::Ready(output) = future.as_mut().poll(context) {
                return Poll::Ready(Some(output));
            }
            // The timer is made only when the future was not ready at once: the hot path pays nothing.
            sleep.get_or_insert_with(|| self.0.sleep_until(deadline)).as_mut().poll(context).map(|()| None)
        })
        .await
    }

    /// Runs work that may block, away from the tasks. Each call can take a thread, so the caller must bound their number. Otherwise, and
    /// if it may stop waiting, it uses [`Env::blocking_in`] or [`Env::compute`].
    pub async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        self.blocking_on(ThreadSet::Any, work).await
    }

    /// Runs work that may block on the few threads of `queue`. It is skipped if the future is dropped before its turn.
    pub async fn blocking_in<T: Send + 'static>(&self, queue: &Queue, work: impl FnOnce() -> T + Send + 'static) -> T {
        self.blocking_on(ThreadSet::Queue(queue), work).await
    }

    /// Runs work that computes for long and never blocks, away from the tasks. It is skipped if the future is dropped before its turn.
    pub async fn compute<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        self.blocking_on(ThreadSet::Compute, work).await
    }

    /// Runs work that burns CPU and that no guest waits for, on what others leave of the processors. It takes no locks that others wait for:
    /// they would wait as long as it does.
    pub async fn behind<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        self.blocking_on(ThreadSet::LowPriority, work).await
    }

    async fn blocking_on<T: Send + 'static>(
        &self,
        threads: ThreadSet<'_>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let done = self.0.blocking_on(threads, Box::new(move || Box::new(work()))).await;
        *done.downcast().expect("work returns its own type")
    }

    /// Runs `work` in a new task. Dropping the future cancels the task, and a panic is passed on to the caller.
    pub fn run_as_task<T: Send + 'static>(
        &self,
        name: &'static str,
        work: BoxFuture<'static, T>,
    ) -> BoxFuture<'static, T> {
        let (done, outcome) = oneshot::channel();
        let task = AbortOnDrop(
            self.spawn(name, AssertUnwindSafe(work).catch_unwind().map(move |outcome| drop(done.send(outcome)))),
        );
        Box::pin(async move {
            let _task = task;
            joined(outcome).await
        })
    }
}

/// The result of work on another task or thread, whose panic is passed on.
pub(crate) async fn joined<T>(outcome: oneshot::Receiver<std::thread::Result<T>>) -> T {
    match outcome.await {
        Ok(outcome) => outcome.unwrap_or_else(|panic| resume_unwind(panic)),
        // The runtime is shutting down, and drops the caller too.
        Err(_) => std::future::pending().await,
    }
}

/// A started task.
pub struct TaskHandle {
    /// Ends the task at its next await.
    pub abort: Box<dyn Fn() + Send + Sync>,
    /// Completes when the task has ended, however it ended.
    pub ended: BoxFuture<'static, ()>,
}

impl TaskHandle {
    /// Ends the task at its next await.
    pub fn abort(&self) {
        (self.abort)();
    }

    /// Waits until the task has ended.
    pub async fn join(self) {
        self.ended.await;
    }
}

/// Ends a task when it is dropped.
pub struct AbortOnDrop(pub TaskHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
