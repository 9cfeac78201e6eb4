//! The tasks of a volume or a connection, which change their worker together (docs/design/scheduling.md#balancing).
//!
//! They run only on the assignment's worker. Only that worker changes it, between two polls, so no two of them ever run at once.

use super::balance::{self, Item, Sample};
use super::{Group, Work, Worker};
use crate::os;
use crate::runtime::{BoxFuture, TaskHandle};
use futures::future::{AbortHandle, Abortable};
use parking_lot::Mutex;
use std::future::poll_fn;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// The loads of the workers are compared this often, while any assigned task runs.
const INTERVAL: Duration = Duration::from_millis(50);
/// The mean busy time covers about so many intervals.
const MEAN_INTERVALS: f64 = 5.0;
/// Work that has run less often since its last move gains nothing from sharing a worker.
const POLLS_BEFORE_PACKING: u64 = 32;
/// Work that takes less of its worker's time is only running its timers.
const SERVING_TIME: f64 = 0.005;
/// Work that has moved stays for this long, unless its worker is overloaded. Bursts would otherwise move it back and forth.
const STAYS_FOR: Duration = Duration::from_secs(2);

/// Work that counts as assigned to a worker.
pub(super) struct Assignment {
    group: Arc<Group>,
    work: Work,
    worker: AtomicUsize,
    /// Differs from `worker` while a move is pending. A pending move is never changed: the tasks may wait for it.
    target: AtomicUsize,
    is_pinned: AtomicBool,
    /// The time in its tasks since the last comparison.
    nanos: AtomicU64,
    polls: AtomicU64,
    /// On the balancer's clock.
    stays_until: AtomicU64,
}

impl Assignment {
    /// The caller has counted it for `worker`.
    pub(super) fn new(group: &Arc<Group>, work: Work, worker: usize) -> Arc<Self> {
        let (is_pinned, nanos, polls, stays_until) = Default::default();
        let (group, worker, target) = (Arc::clone(group), worker.into(), worker.into());
        Arc::new(Self { group, work, worker, target, is_pinned, nanos, polls, stays_until })
    }

    pub(super) fn worker(&self) -> usize {
        self.worker.load(Acquire)
    }

    pub(super) fn is_moving(&self) -> bool {
        self.target.load(Acquire) != self.worker()
    }

    pub(super) fn pin(&self, is_pinned: bool) {
        self.is_pinned.store(is_pinned, Relaxed);
    }

    pub(super) fn request_move(&self, target: usize) {
        let worker = self.worker();
        let _ = self.target.compare_exchange(worker, target, AcqRel, Relaxed);
    }

    /// Whether its tasks follow it. A disk stays near its NUMA node, and background connections have no small requests.
    pub(super) fn is_movable(&self) -> bool {
        matches!(self.work, Work::Volume | Work::GuestConnection)
    }

    /// Starts a task that follows the assignment.
    pub(super) fn spawn(self: &Arc<Self>, name: &'static str, task: BoxFuture<'static, ()>) -> TaskHandle {
        let ((abort, registration), (running, ended)) = (AbortHandle::new_pair(), oneshot::channel::<()>());
        let task = async move {
            let _running = running;
            let _ = Abortable::new(task, registration).await;
        };
        Arc::clone(self).resume(name, Box::pin(task));
        TaskHandle { abort: Box::new(move || abort.abort()), ended: Box::pin(async move { drop(ended.await) }) }
    }

    /// Polls `task` on the present worker until it ends or the assignment has moved.
    fn resume(self: Arc<Self>, name: &'static str, task: BoxFuture<'static, ()>) {
        let (worker, mut task) = (self.worker(), Some(task));
        let handle = self.group.workers[worker].handle.clone();
        let run = poll_fn(move |context| {
            if let Some(running) = task.as_mut().filter(|_| self.worker() == worker) {
                let began = Instant::now();
                if running.as_mut().poll(context).is_ready() {
                    task = None;
                }
                self.end_poll(began);
            }
            if self.worker() != worker
                && let Some(task) = task.take()
            {
                Arc::clone(&self).resume(name, task);
            }
            if task.is_some() { Poll::Pending } else { Poll::Ready(()) }
        });
        drop(os::spawn_on(&handle, name, Box::pin(run)));
    }

    fn end_poll(self: &Arc<Self>, began: Instant) {
        let (balancer, now) = (&self.group.balancer, Instant::now());
        self.polls.fetch_add(1, Relaxed);
        if self.nanos.fetch_add(nanos(now - began).max(1), Relaxed) == 0 {
            balancer.active.lock().push(Arc::downgrade(self));
        }
        balancer.compare(&self.group.workers, now);
        let (worker, target) = (self.worker(), self.target.load(Acquire));
        if target != worker && !self.is_pinned.load(Relaxed) {
            let mut assigned = self.group.assigned.lock();
            assigned[worker][self.work as usize] -= 1;
            assigned[target][self.work as usize] += 1;
            self.polls.store(0, Relaxed);
            self.stays_until.store(balancer.clock(now + STAYS_FOR), Relaxed);
            self.worker.store(target, Release);
        }
    }
}

impl Drop for Assignment {
    fn drop(&mut self) {
        self.group.assigned.lock()[self.worker()][self.work as usize] -= 1;
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// The counters of a worker.
#[derive(Clone, Copy, Default)]
struct Reading {
    cpu: Duration,
    busy: Duration,
    /// Even while it is awake.
    sleeps_and_wakeups: u64,
    /// See [`Sample::mean_busy`].
    mean_busy: f64,
}

impl Reading {
    fn of(worker: &Worker) -> Self {
        let metrics = worker.handle.metrics();
        let (busy, sleeps_and_wakeups) = (metrics.worker_total_busy_duration(0), metrics.worker_park_unpark_count(0));
        Self { cpu: worker.cpu_clock.read(), busy, sleeps_and_wakeups, mean_busy: 0.0 }
    }

    fn since(&mut self, before: &Self, interval: Duration, numa_node: Option<usize>) -> Sample {
        // A blocked worker does not update its busy time.
        let never_slept = self.sleeps_and_wakeups == before.sleeps_and_wakeups && self.sleeps_and_wakeups & 1 == 0;
        let busy = if never_slept { interval } else { self.busy.saturating_sub(before.busy) };
        let cpu = self.cpu.saturating_sub(before.cpu);
        let [cpu, busy] = [cpu, busy].map(|time| time.div_duration_f64(interval).min(1.0));
        self.mean_busy = before.mean_busy + (busy - before.mean_busy) / MEAN_INTERVALS;
        Sample { cpu, busy, mean_busy: self.mean_busy, numa_node }
    }
}

/// Measures the workers, and requests moves. It has no task or timer: it runs after the polls that it measures.
pub(super) struct Balancer {
    origin: Instant,
    due: AtomicU64,
    /// What has run since the last comparison.
    active: Mutex<Vec<Weak<Assignment>>>,
    last: Mutex<(Instant, Vec<Reading>)>,
}

impl Balancer {
    pub(super) fn new(workers: usize) -> Self {
        let origin = Instant::now();
        let last = Mutex::new((origin, vec![Reading::default(); workers]));
        Self { origin, due: nanos(INTERVAL).into(), active: Mutex::default(), last }
    }

    fn clock(&self, at: Instant) -> u64 {
        nanos(at - self.origin)
    }

    fn compare(&self, workers: &[Worker], now: Instant) {
        let (clock, due) = (self.clock(now), self.due.load(Relaxed));
        if clock < due || self.due.compare_exchange(due, clock + nanos(INTERVAL), Relaxed, Relaxed).is_err() {
            return;
        }
        let Some(mut last) = self.last.try_lock() else { return };
        let (then, before) = std::mem::replace(&mut *last, (now, workers.iter().map(Reading::of).collect()));
        let interval = now - then;
        let active = std::mem::take(&mut *self.active.lock());
        let active: Vec<Arc<Assignment>> = active.iter().filter_map(Weak::upgrade).collect();
        let item = |it: &Arc<Assignment>| Item {
            worker: it.worker(),
            time: Duration::from_nanos(it.nanos.swap(0, Relaxed)).div_duration_f64(interval),
            may_pack: it.polls.load(Relaxed) >= POLLS_BEFORE_PACKING && it.stays_until.load(Relaxed) <= clock,
        };
        let items: Vec<Item> = active.iter().map(item).collect();
        // After a pause, the averages hide the load that has just begun.
        if interval > 2 * INTERVAL {
            return;
        }
        let sample =
            |(worker, (now, before)): (&Worker, (&mut Reading, _))| now.since(before, interval, worker.numa_node);
        let samples: Vec<Sample> = workers.iter().zip(last.1.iter_mut().zip(&before)).map(sample).collect();
        let mut occupied: Vec<bool> = samples.iter().map(Sample::is_overloaded).collect();
        items.iter().filter(|item| item.time >= SERVING_TIME).for_each(|item| occupied[item.worker] = true);
        workers.iter().zip(occupied).for_each(|(worker, is_occupied)| worker.is_occupied.store(is_occupied, Relaxed));
        for (index, target) in balance::plan(&samples, &items) {
            active[index].request_move(target);
        }
    }
}

/// The CPU time of one thread, which any thread can read.
pub(super) struct CpuClock(Option<libc::clockid_t>);

#[allow(unsafe_code, reason = "rustix reads only the caller's own clock")]
impl CpuClock {
    pub(super) fn of_this_thread() -> Self {
        let mut clock = 0;
        // SAFETY: the thread exists, and the call writes only to `clock`.
        let failed = unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &raw mut clock) };
        Self((failed == 0).then_some(clock))
    }

    /// Zero if the clock cannot be read.
    fn read(&self) -> Duration {
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: the call writes only to `time`. It fails if the thread has ended.
        self.0.map(|clock| unsafe { libc::clock_gettime(clock, &raw mut time) });
        Duration::new(time.tv_sec.cast_unsigned(), time.tv_nsec as u32)
    }
}
