//! Runtimes for work that computes over whole objects, and must not delay the worker that serves guests.

use std::sync::OnceLock;
use tokio::runtime::{Builder, Runtime};
use xsan_env::{Env, OsRuntime};

/// With two, a small request need not wait for the checksum of a large one.
const WORKERS: usize = 2;

/// A runtime with its own threads, for use in a `static`. They start on first use.
pub struct Background {
    name: &'static str,
    runtime: OnceLock<Option<Runtime>>,
}

impl Background {
    /// `name` is that of its threads.
    pub const fn new(name: &'static str) -> Self {
        Self { name, runtime: OnceLock::new() }
    }

    /// Its environment, or `fallback` if its threads cannot be created.
    pub fn env(&self, fallback: &Env) -> Env {
        let runtime = self.runtime.get_or_init(|| {
            let built = Builder::new_multi_thread().worker_threads(WORKERS).thread_name(self.name).enable_all().build();
            built.inspect_err(|error| tracing::warn!(name = self.name, %error, "cannot create a runtime")).ok()
        });
        let Some(runtime) = runtime else { return fallback.clone() };
        let _context = runtime.enter();
        OsRuntime::current()
    }

    /// Runs `work` as a task of `env`. Dropping the future cancels the task, and a panic is passed on to the caller.
    pub async fn run<T: Send + 'static>(env: &Env, work: impl Future<Output = T> + Send + 'static) -> T {
        env.run_as_task("background", Box::pin(work)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn work_runs_on_another_thread_until_its_future_is_dropped() {
        static BACKGROUND: Background = Background::new("other");
        let env = BACKGROUND.env(&OsRuntime::current());
        let ((started, thread), (held, released)) = (oneshot::channel(), oneshot::channel::<()>());
        let work = async move {
            let _held = held;
            started.send(std::thread::current().name().map(str::to_owned)).unwrap();
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = Background::run(&env, work) => unreachable!(),
            thread = thread => assert_eq!(thread.unwrap().as_deref(), Some("other")),
        }
        assert!(released.await.is_err());
    }
}
