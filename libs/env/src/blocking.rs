//! Limits on the threads that blocking work takes.
//!
//! Every blocking call takes a thread, so a burst of calls or a resource that hangs could take any number of them.
//! Work that can pile up therefore goes through the [`Queue`] of its resource, and delays only that resource.

mod pool;

use crate::runtime::{BlockingResult, BlockingWork, BoxFuture, joined};
use parking_lot::Mutex;
use pool::{Pool, Task};
use std::collections::{BTreeMap, VecDeque};
use std::mem::DropGuard;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// The most threads that work on one resource.
pub const THREADS_PER_QUEUE: usize = 4;

/// A thread ends after this time without work.
const IDLE_FOR: Duration = Duration::from_secs(10);

/// A thread that hangs keeps its entry alive, so asking for the name again adds no threads.
static BY_NAME: Mutex<BTreeMap<String, Weak<Shared>>> = Mutex::new(BTreeMap::new());

/// The blocking work of one resource, such as an index or a disk; cheap to clone. Bound: each waiting job has a waiting caller.
#[derive(Clone)]
pub struct Queue(Arc<Shared>);

struct Shared {
    threads_max: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    threads: usize,
}

struct Job {
    work: BlockingWork,
    done: oneshot::Sender<std::thread::Result<BlockingResult>>,
}

impl Default for Queue {
    fn default() -> Self {
        Self::with_threads(THREADS_PER_QUEUE)
    }
}

impl std::fmt::Debug for Queue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Queue")
    }
}

impl Queue {
    pub(crate) fn with_threads(threads_max: usize) -> Self {
        Self(Arc::new(Shared { threads_max, state: Mutex::default() }))
    }

    /// The process's queue for a resource that has no owner to keep one, such as a path or a host name.
    pub fn named(name: &str) -> Self {
        let mut all = BY_NAME.lock();
        all.retain(|_, queue| queue.strong_count() > 0);
        all.get(name).and_then(Weak::upgrade).map(Self).unwrap_or_else(|| {
            let queue = Self::default();
            all.insert(name.to_owned(), Arc::downgrade(&queue.0));
            queue
        })
    }

    /// Runs `work` on one of `threads`, unless the future is dropped before its turn. The future need not be polled for the queue to
    /// advance, which a semaphore would require.
    pub(crate) fn run(&self, threads: &Threads, work: BlockingWork) -> BoxFuture<'static, BlockingResult> {
        let (job, outcome) = Job::new(work);
        let mut state = self.0.state.lock();
        // Callers of a resource that hangs give up in the order in which they came.
        let abandoned = state.jobs.iter().take_while(|job| job.done.is_closed()).count();
        let abandoned: Vec<Job> = state.jobs.drain(..abandoned).collect();
        state.jobs.push_back(job);
        let needs_thread = state.threads < self.0.threads_max;
        state.threads += usize::from(needs_thread);
        drop(state);
        drop(abandoned);
        if needs_thread {
            // A runtime that is shutting down drops it without running it.
            let unstarted = DropGuard::new(Arc::clone(&self.0), |shared| shared.state.lock().threads -= 1);
            threads.start(Box::new(move |release| DropGuard::dismiss(unstarted).serve(release)));
        }
        outcome
    }
}

impl Job {
    fn new(work: BlockingWork) -> (Self, BoxFuture<'static, BlockingResult>) {
        let (done, outcome) = oneshot::channel();
        (Self { work, done }, Box::pin(joined(outcome)))
    }

    fn run(self, before_announcing: &dyn Fn()) {
        let outcome = catch_unwind(AssertUnwindSafe(self.work));
        before_announcing();
        drop(self.done.send(outcome));
    }
}

impl Shared {
    /// Runs jobs on the calling thread until none is left.
    fn serve(&self, release: &dyn Fn()) {
        loop {
            let mut state = self.state.lock();
            let Some(job) = state.jobs.pop_front() else {
                state.threads -= 1;
                return release();
            };
            drop(state);
            if !job.done.is_closed() {
                job.run(&|| {});
            }
        }
    }
}

/// Where blocking work runs: in a daemon's own pool, or else in that of the runtime.
#[derive(Clone, Debug)]
pub(crate) struct Threads {
    runtime: Handle,
    pool: Option<Pool>,
}

impl Threads {
    pub(crate) fn of_runtime(runtime: Handle) -> Self {
        Self { runtime, pool: None }
    }

    pub(crate) fn of_daemon(runtime: Handle) -> Self {
        Self { runtime, pool: Some(Pool::new(IDLE_FOR)) }
    }

    /// Runs `work` at once, and to its end even if the future is dropped.
    pub(crate) fn run(&self, work: BlockingWork) -> BoxFuture<'static, BlockingResult> {
        let (job, outcome) = Job::new(work);
        self.start(Box::new(move |release| job.run(release)));
        outcome
    }

    fn start(&self, task: Task) {
        let left = match &self.pool {
            Some(pool) => pool.run(&self.runtime, task).err(),
            None => Some(task),
        };
        if let Some(task) = left {
            drop(self.runtime.spawn_blocking(move || task(&|| {})));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::OsRuntime;
    use futures::FutureExt;
    use std::sync::RwLock;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[tokio::test]
    async fn a_resource_that_hangs_takes_few_threads_and_delays_no_other() {
        static GATE: RwLock<()> = RwLock::new(());
        static STARTED: AtomicUsize = AtomicUsize::new(0);
        let (env, hung) = (OsRuntime::current(), Queue::named("hung"));
        let hang = || {
            STARTED.fetch_add(1, Ordering::Relaxed);
            drop(GATE.read());
        };
        let closed = Box::new(GATE.write());
        let mut calls: Vec<_> = (0..1000).map(|_| Box::pin(env.blocking_in(&hung, hang))).collect();
        assert!(calls.iter_mut().all(|call| call.now_or_never().is_none()));
        while STARTED.load(Ordering::Relaxed) < THREADS_PER_QUEUE {
            env.sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(env.blocking_in(&Queue::named("other"), || 7).await, 7);
        drop(calls);

        let again = Queue::named("hung");
        let mut last = Box::pin(env.blocking_in(&again, || 8));
        assert!((&mut last).now_or_never().is_none());
        assert_eq!(hung.0.state.lock().jobs.len(), 1, "abandoned work does not pile up");
        drop(closed);
        assert_eq!(last.await, 8);
        assert_eq!(STARTED.load(Ordering::Relaxed), THREADS_PER_QUEUE);
    }

    #[tokio::test]
    async fn a_panic_reaches_its_caller_and_the_queue_continues() {
        let (env, queue) = (OsRuntime::current(), Queue::with_threads(1));
        assert!(AssertUnwindSafe(env.blocking_in::<()>(&queue, || panic!("on purpose"))).catch_unwind().await.is_err());
        assert_eq!(env.blocking_in(&queue, || 7).await, 7);
    }
}
