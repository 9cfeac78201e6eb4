//! The real world: tokio tasks and timers, the kernel's clocks and randomness. Owner: the process; one per runtime.

use crate::blocking::{Queue, Threads};
use crate::runtime::{BlockingResult, BlockingWork, BoxFuture, Env, Moment, TaskHandle, ThreadSet};
use crate::topology::unbind_thread;
use rustix::rand::{GetRandomFlags, getrandom};
use rustix::time::{ClockId, clock_gettime};
use std::cell::RefCell;
use std::io;
use std::mem::DropGuard;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::runtime::{Builder, Handle, Runtime};

/// A [`crate::Runtime`] on a tokio runtime; cheap to clone.
#[derive(Clone, Debug)]
pub struct OsRuntime {
    handle: Handle,
    boot_id: u128,
    threads: Threads,
    computing: Queue,
}

static CPUS: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));

impl OsRuntime {
    /// A world on the given tokio runtime, with the host's boot id.
    ///
    /// # Errors
    /// When the kernel does not tell a boot id (no /proc): without one, P3 cannot tell a restart from a power loss.
    pub fn new(handle: Handle) -> io::Result<Self> {
        let boot_id = read_boot_id()?;
        #[cfg(any(test, feature = "faults"))]
        let boot_id = crate::faults::Faults::of_process().map_or(boot_id, |faults| faults.boot_id(boot_id));
        Ok(Self::with_boot_id(handle, boot_id))
    }

    /// A world that claims another boot id: tests of what happens after a restart of the host.
    #[must_use]
    pub fn with_boot_id(handle: Handle, boot_id: u128) -> Self {
        // With two threads per CPU, short work rarely waits for long work.
        let computing = Queue::with_threads(2 * *CPUS);
        Self { threads: Threads::of_runtime(handle.clone()), handle, boot_id, computing }
    }

    /// The same with threads of its own for blocking work.
    pub(crate) fn for_daemon(self) -> Self {
        Self { threads: Threads::of_daemon(self.handle.clone()), ..self }
    }

    /// The world of the tokio runtime that runs the caller.
    ///
    /// # Panics
    /// Outside a tokio runtime, or when the host has no boot id.
    pub fn current() -> Env {
        Self::new(Handle::current()).expect("the host has a boot id").into_env()
    }

    /// The handle on the world.
    pub fn into_env(self) -> Env {
        Env::new(Arc::new(self))
    }

    /// The real time that is left until `at`.
    pub(crate) fn time_until(&self, at: Moment) -> Duration {
        let wait = at.since(crate::Runtime::now(self));
        #[cfg(any(test, feature = "faults"))]
        let wait = crate::faults::Faults::of_process().map_or(wait, |faults| faults.real_time(wait));
        wait
    }
}

fn read_boot_id() -> io::Result<u128> {
    const PATH: &str = "/proc/sys/kernel/random/boot_id";
    let text = std::fs::read_to_string(PATH)
        .map_err(|source| crate::error::file_error("read", std::path::Path::new(PATH), source))?;
    u128::from_str_radix(&text.trim().replace('-', ""), 16).map_err(|_| io::ErrorKind::InvalidData.into())
}

/// Nanoseconds of CLOCK_BOOTTIME.
pub(crate) fn boot_time_nanos() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    time.tv_sec.cast_unsigned() * 1_000_000_000 + time.tv_nsec.cast_unsigned()
}

thread_local! {
    /// Random words and the number already used. They are fetched together because getrandom is a system call.
    static RANDOM: RefCell<([[u8; 8]; 32], usize)> = const { RefCell::new(([[0; 8]; 32], 32)) };
}

fn random_word() -> u64 {
    RANDOM.with_borrow_mut(|(words, used)| {
        if *used == words.len() {
            // Once the kernel's pool is initialized, requests of up to 256 bytes are never short.
            let bytes = words.as_flattened_mut();
            let filled = rustix::io::retry_on_intr(|| getrandom(&mut *bytes, GetRandomFlags::empty()));
            assert_eq!(filled, Ok(bytes.len()), "getrandom");
            *used = 0;
        }
        // A word is handed out once: identities and tokens are made of them.
        let word = std::mem::take(&mut words[*used]);
        *used += 1;
        u64::from_ne_bytes(word)
    })
}

pub(crate) fn spawn_on(handle: &Handle, name: &'static str, task: BoxFuture<'static, ()>) -> TaskHandle {
    let join = handle.spawn(async move {
        // tokio would keep a panic to itself until somebody joins.
        let _report = DropGuard::new(name, |task| {
            if std::thread::panicking() {
                tracing::error!(task, "task panicked");
            }
        });
        task.await;
    });
    let abort = join.abort_handle();
    TaskHandle { abort: Box::new(move || abort.abort()), ended: Box::pin(async move { drop(join.await) }) }
}

impl crate::Runtime for OsRuntime {
    fn now(&self) -> Moment {
        let nanos = boot_time_nanos();
        #[cfg(any(test, feature = "faults"))]
        let nanos = crate::faults::Faults::of_process().map_or(nanos, |faults| faults.now(nanos));
        Moment(nanos)
    }

    fn wall_millis(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let millis = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
        #[cfg(any(test, feature = "faults"))]
        let millis = crate::faults::Faults::of_process().map_or(millis, |faults| faults.wall_millis(millis));
        millis
    }

    fn hardware_millis(&self) -> u64 {
        let Some(millis) = crate::real_time_clock::millis() else { return self.wall_millis() };
        #[cfg(any(test, feature = "faults"))]
        let millis = crate::faults::Faults::of_process().map_or(millis, |faults| faults.wall_millis(millis));
        millis
    }

    fn random(&self) -> u64 {
        random_word()
    }

    fn boot_id(&self) -> u128 {
        self.boot_id
    }

    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> TaskHandle {
        spawn_on(&self.handle, name, task)
    }

    fn sleep_until(&self, at: Moment) -> BoxFuture<'static, ()> {
        let wait = self.time_until(at);
        let _context = self.handle.enter();
        Box::pin(tokio::time::sleep(wait))
    }

    fn blocking(&self, work: BlockingWork) -> BoxFuture<'static, BlockingResult> {
        self.threads.run(work)
    }

    fn blocking_on(&self, threads: ThreadSet<'_>, work: BlockingWork) -> BoxFuture<'static, BlockingResult> {
        match threads {
            ThreadSet::Queue(queue) => queue.run(&self.threads, work),
            ThreadSet::Compute => self.computing.run(&self.threads, work),
            ThreadSet::LowPriority if let Some(behind) = &*BEHIND => {
                Threads::of_runtime(behind.handle().clone()).run(work)
            }
            ThreadSet::LowPriority | ThreadSet::Any => self.threads.run(work),
        }
    }
}

/// How far threads stand back that compute for nobody in particular: a tenth of a processor is left to them if others want all of it.
const NICE: i32 = 10;

/// Threads for work that no guest waits for, on half of the processors; `None` if they cannot be had.
static BEHIND: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    let stand_back = || {
        unbind_thread();
        // On Linux this affects only the calling thread. If it fails, the thread competes with the others.
        let _ = rustix::process::setpriority_process(None, NICE);
    };
    let threads = CPUS.div_ceil(2);
    let builder = &mut Builder::new_current_thread();
    let builder = builder.thread_name("xsan-behind").max_blocking_threads(threads).on_thread_start(stand_back);
    builder
        .build()
        .inspect_err(|error| tracing::warn!(%error, "cannot create low-priority threads for background work"))
        .ok()
});

/// A tokio runtime with `workers` threads, for a command or as the control runtime of a daemon (see [`crate::workers`]).
///
/// # Errors
/// When threads or the reactor cannot be created.
pub fn build_runtime(workers: usize) -> io::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(workers.max(1)).thread_name("xsan").on_thread_start(unbind_thread).enable_all().build()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicBool, Ordering};

    #[tokio::test]
    async fn time_passes_while_sleeping_and_random_words_differ() {
        let env = OsRuntime::current();
        let before = env.now();
        env.sleep(Duration::from_millis(5)).await;
        assert!(env.now().since(before) >= Duration::from_millis(5));
        let mut words: Vec<u64> = (0..1000).map(|_| env.random()).collect();
        words.sort_unstable();
        words.dedup();
        assert_eq!(words.len(), 1000);
        assert!(env.wall_millis() > 1_700_000_000_000);
        assert_ne!(env.boot_id(), 0);
        assert_eq!(env.boot_id(), OsRuntime::current().boot_id());
    }

    #[tokio::test]
    async fn a_task_runs_without_its_handle_and_ends_when_aborted() {
        let env = OsRuntime::current();
        let (sender, receiver) = tokio::sync::oneshot::channel();
        drop(env.spawn("free", async move { sender.send(7).expect("the test waits") }));
        assert_eq!(receiver.await, Ok(7));
        let stuck = env.spawn("stuck", std::future::pending());
        stuck.abort();
        stuck.join().await;
    }

    #[tokio::test]
    async fn blocking_work_returns_its_value_and_a_timeout_drops_what_is_late() {
        let env = OsRuntime::current();
        assert_eq!(env.blocking(|| 6 * 7).await, 42);
        static DROPPED: AtomicBool = AtomicBool::new(false);
        let late = async {
            let _note = DropGuard::new((), |()| DROPPED.store(true, Ordering::Relaxed));
            std::future::pending::<()>().await;
        };
        assert_eq!(env.timeout(Duration::from_millis(1), late).await, None);
        assert!(DROPPED.load(Ordering::Relaxed));
    }

    #[test]
    fn a_built_runtime_carries_an_env_across_threads() {
        let runtime = build_runtime(2).expect("threads");
        let env = OsRuntime::with_boot_id(runtime.handle().clone(), 9).into_env();
        assert_eq!(env.boot_id(), 9);
        // A sleep may be made outside the runtime.
        let sleep = env.sleep(Duration::from_millis(1));
        runtime.block_on(sleep);
    }
}
