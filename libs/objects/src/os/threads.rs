//! A bounded number of threads for calls that may never return.

use crate::progress::Progress;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};
use xsan_env::{Env, Mutex};

/// Further calls wait in their own tasks, and use no thread.
const THREADS_MAX: usize = 8;

/// A hung thread keeps its entry alive, so opening a directory again does not add threads.
static BY_PATH: Mutex<BTreeMap<PathBuf, Weak<Threads>>> = Mutex::new(BTreeMap::new());

/// The threads of one path. Each call has its own detached thread, so an idle store has none, and the process exits without
/// waiting for those that hang.
#[derive(Debug)]
pub(crate) struct Threads {
    permits: Arc<Semaphore>,
    /// Of all running calls.
    progress: Progress,
}

impl Threads {
    pub fn of(path: &Path) -> Arc<Self> {
        let mut all = BY_PATH.lock();
        all.retain(|_, threads| threads.strong_count() > 0);
        all.get(path).and_then(Weak::upgrade).unwrap_or_else(|| {
            let permits = Arc::new(Semaphore::new(THREADS_MAX));
            let threads = Arc::new(Self { permits, progress: Progress::default() });
            all.insert(path.to_owned(), Arc::downgrade(&threads));
            threads
        })
    }

    /// The threads that read AWS settings and credentials.
    pub fn of_settings() -> Arc<Self> {
        Self::of(Path::new(""))
    }

    /// Runs `work`, which reports progress by calling its argument. Fails with `TimedOut` after `limit` without progress;
    /// the work may still complete later.
    pub async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        env: &Env,
        limit: Duration,
        work: impl FnOnce(&dyn Fn()) -> T + Send + 'static,
    ) -> io::Result<T> {
        let stalled = || io::Error::new(io::ErrorKind::TimedOut, format!("no response for {} s", limit.as_secs()));
        let permit = self.progress.watch(env, limit, Arc::clone(&self.permits).acquire_owned()).await;
        let permit = permit.ok_or_else(stalled)?.map_err(io::Error::other)?;
        let (sender, receiver) = oneshot::channel();
        let progress = Progress::default();
        let (threads, own) = (Arc::clone(self), progress.clone());
        std::thread::Builder::new().name("xsan-objects".into()).spawn(move || {
            let result = work(&|| {
                own.advance();
                threads.progress.advance();
            });
            threads.progress.advance();
            drop(permit);
            // The caller may have stopped waiting.
            drop(sender.send(result));
        })?;
        progress.watch(env, limit, receiver).await.ok_or_else(stalled)?.map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::RwLock;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[tokio::test]
    async fn calls_that_hang_use_a_bounded_number_of_threads_of_their_own_path() {
        static GATE: RwLock<()> = RwLock::new(());
        static STARTED: AtomicUsize = AtomicUsize::new(0);
        let env = xsan_env::OsRuntime::current();
        let run =
            async |path: &str, limit, work: fn(&dyn Fn())| Threads::of(Path::new(path)).run(&env, limit, work).await;
        let (short, long) = (Duration::from_millis(6), Duration::from_secs(60));
        let closed = Box::new(GATE.write());
        for _ in 0..3 * THREADS_MAX {
            let hang = |_: &dyn Fn()| {
                STARTED.fetch_add(1, Ordering::Relaxed);
                drop(GATE.read());
            };
            assert_eq!(run("hung", short, hang).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        }
        run("other", long, |_| {}).await.expect("another path is not affected");
        drop(closed);
        run("hung", long, |_| {}).await.expect("it recovers");
        assert!(STARTED.load(Ordering::Relaxed) <= THREADS_MAX);
    }
}
