//! A daemon's threads for blocking work: never more than the calls that run at the same time.
//!
//! tokio's pool wakes or starts a thread for every call, even if a running thread then takes that call. On a busy machine, a series
//! of short calls therefore starts hundreds. It also uses them in turn, so that none is ever idle for long enough to end.

use crate::topology::unbind_thread;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::ThreadId;
use std::time::Duration;
use tokio::runtime::Handle;

/// It must not panic. It calls its argument once, before it announces its result, so that the caller's next call finds the thread idle.
pub(crate) type Task = Box<dyn FnOnce(&dyn Fn()) + Send>;

/// Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Pool {
    /// The last one is used first, so those that the load does not need stay idle.
    idle: Arc<Mutex<Vec<Idle>>>,
    idle_for: Duration,
}

type Idle = (ThreadId, SyncSender<Task>);

impl Pool {
    /// Threads end after `idle_for` without work.
    pub(crate) fn new(idle_for: Duration) -> Self {
        Self { idle: Arc::default(), idle_for }
    }

    /// Runs `task` in the context of `runtime`. Returns it if no thread can be started.
    pub(crate) fn run(&self, runtime: &Handle, task: Task) -> Result<(), Task> {
        let idle = self.idle.lock().pop();
        match idle.map(|(_, thread)| thread).or_else(|| self.start_thread(runtime.clone())) {
            Some(thread) => thread.send(task).map_err(|error| error.0),
            None => Err(task),
        }
    }

    fn start_thread(&self, runtime: Handle) -> Option<SyncSender<Task>> {
        let (sender, tasks) = sync_channel(1);
        let (pool, own) = (self.clone(), sender.clone());
        let serve = move || {
            unbind_thread();
            let _context = runtime.enter();
            pool.serve(&own, &tasks);
        };
        std::thread::Builder::new().name("xsan-blocking".into()).spawn(serve).ok().map(|_| sender)
    }

    fn serve(&self, own: &SyncSender<Task>, tasks: &Receiver<Task>) {
        let id = std::thread::current().id();
        loop {
            if let Ok(task) = tasks.recv_timeout(self.idle_for) {
                task(&|| self.idle.lock().push((id, own.clone())));
                continue;
            }
            // A thread that is no longer listed is about to get a task.
            let mut idle = self.idle.lock();
            if let Some(position) = idle.iter().position(|(other, _)| *other == id) {
                idle.remove(position);
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;
    use tokio::sync::oneshot;

    /// Runs so many calls at the same time, and returns their threads.
    async fn burst(pool: &Pool, calls: usize) -> Vec<ThreadId> {
        let barrier = Arc::new(Barrier::new(calls));
        let call = |_| {
            let (barrier, (done, thread)) = (Arc::clone(&barrier), oneshot::channel());
            let task = move |release: &dyn Fn()| {
                barrier.wait();
                release();
                done.send(std::thread::current().id()).expect("the test waits");
            };
            assert!(pool.run(&Handle::current(), Box::new(task)).is_ok());
            thread
        };
        futures::future::try_join_all((0..calls).map(call).collect::<Vec<_>>()).await.expect("they run")
    }

    #[tokio::test]
    async fn a_series_of_calls_takes_one_thread_and_those_of_a_burst_end_meanwhile() {
        let pool = Pool::new(Duration::from_secs(60));
        let first = burst(&pool, 1).await;
        for _ in 0..1000 {
            assert_eq!(burst(&pool, 1).await, first);
        }

        let pool = Pool::new(Duration::from_millis(50));
        burst(&pool, 20).await;
        while pool.idle.lock().len() > 1 {
            burst(&pool, 1).await;
        }
    }
}
