//! One single-threaded runtime per core, and the assignment of work to them (docs/design/scheduling.md#workers).
//!
//! The [`Env`] that [`start`] returns starts each task on the caller's worker, or on the control runtime if the caller is not a worker.
//! [`Env::assign`], [`Env::on_worker`] and [`Env::on_control`] return one that is bound to a thread. Without workers, as in the
//! simulator, they return a clone. Volumes and guest connections later change their worker with the load
//! (docs/design/scheduling.md#balancing).

mod assignment;
mod balance;

use crate::os::{self, OsRuntime};
use crate::runtime::{BlockingResult, BlockingWork, BoxFuture, Env, Moment, Runtime, TaskHandle, ThreadSet};
use crate::topology::{self, NumaNode};
use assignment::{Assignment, Balancer, CpuClock};
use futures::FutureExt;
use parking_lot::Mutex;
use std::cell::{Cell, RefCell};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Waker};
use std::time::Duration;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep};

/// Most workers of a process.
pub const WORKERS_MAX: usize = 256;

/// From this size on, a request costs much more than the two wake-ups of a move to another worker.
pub const LARGE_REQUEST_BYTES: usize = 256 << 10;

const NEIGHBORS: u64 = 4;
/// By default there is at most one worker for this many open files. A worker uses five, and more for its connections.
const FILES_PER_WORKER: usize = 64;

thread_local! {
    /// The group and the number of the worker that this thread is.
    static CURRENT: Cell<Option<(u64, usize)>> = const { Cell::new(None) };
    /// See [`keep_driver_armed`].
    static EARLIEST: RefCell<Option<Pin<Box<Sleep>>>> = const { RefCell::new(None) };
}

/// What is assigned to workers. Each kind is spread separately, because their costs cannot be compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// An open volume or snapshot, with its clients.
    Volume,
    /// The requests for a disk that do not come from a worker.
    Disk,
    /// A connection from a peer that carries guest I/O.
    GuestConnection,
    /// A connection from a peer that carries background I/O.
    BulkConnection,
}

/// The number of assignments of each kind of [`Work`].
type Assigned = [usize; 4];

/// The load of one worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerLoad {
    /// The NUMA node to which it is restricted.
    pub numa_node: Option<usize>,
    /// The time in which it had work, since its start.
    pub busy: Duration,
    /// Its volumes and snapshots.
    pub volumes: usize,
    /// Its disks.
    pub disks: usize,
    /// Its connections from peers.
    pub connections: usize,
}

/// The number of workers that uses all CPUs, given the affinity mask and the cgroup's CPU quota.
pub fn default_count() -> usize {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    cpus.min(crate::descriptors::limit() / FILES_PER_WORKER).clamp(1, WORKERS_MAX)
}

/// Starts `count` workers, or [`default_count`] if it is 0. The caller's tokio runtime becomes the control runtime. The workers stop
/// when the last [`Env`] is dropped.
///
/// # Errors
/// A thread or a runtime cannot be created, or the host has no boot id.
pub fn start(count: usize) -> io::Result<Env> {
    start_on(topology::nodes_of_workers(if count == 0 { default_count() } else { count }))
}

fn start_on(nodes: Vec<Option<NumaNode>>) -> io::Result<Env> {
    static GROUPS: AtomicU64 = AtomicU64::new(0);
    let id = GROUPS.fetch_add(1, Ordering::Relaxed);
    let control = OsRuntime::new(Handle::try_current().map_err(io::Error::other)?)?.for_daemon();
    let assigned = Mutex::new(vec![Assigned::default(); nodes.len()]);
    let balancer = Balancer::new(nodes.len());
    let workers = nodes.into_iter().enumerate().map(|(number, node)| Worker::start(id, number, node));
    let group = Group { id, control, workers: workers.collect::<io::Result<_>>()?, assigned, balancer };
    Ok(Placement::env(&Arc::new(group), Target::Caller))
}

/// The number of the worker that the calling thread is.
pub(crate) fn current() -> Option<usize> {
    CURRENT.get().map(|(_, number)| number)
}

struct Worker {
    handle: Handle,
    numa_node: Option<usize>,
    cpu_clock: CpuClock,
    /// It was overloaded or served guests when the workers were last compared.
    is_occupied: AtomicBool,
    /// Dropping it stops the thread.
    _running: oneshot::Sender<()>,
}

impl Worker {
    fn start(group: u64, number: usize, node: Option<NumaNode>) -> io::Result<Self> {
        let (running, stopped) = oneshot::channel();
        let (started, handle) = std::sync::mpsc::sync_channel(1);
        let numa_node = node.as_ref().map(|node| node.id);
        std::thread::Builder::new().name(format!("xsan-worker-{number}")).spawn(move || {
            // First, so that the runtime's memory is local.
            if let Some(node) = node {
                node.bind_thread();
            }
            let runtime = match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime,
                Err(error) => return drop(started.send(Err(error))),
            };
            drop(started.send(Ok((runtime.handle().clone(), CpuClock::of_this_thread()))));
            CURRENT.set(Some((group, number)));
            let _ = runtime.block_on(stopped);
            CURRENT.set(None);
            drop(EARLIEST.take());
        })?;
        let (handle, cpu_clock) = handle.recv().map_err(io::Error::other)??;
        Ok(Self { handle, numa_node, cpu_clock, is_occupied: false.into(), _running: running })
    }
}

struct Group {
    id: u64,
    /// Also runs the blocking work of all workers, so that they share one thread pool.
    control: OsRuntime,
    workers: Vec<Worker>,
    assigned: Mutex<Vec<Assigned>>,
    balancer: Balancer,
}

impl Group {
    fn current(&self) -> Option<usize> {
        CURRENT.get().filter(|(group, _)| *group == self.id).map(|(_, number)| number)
    }
}

/// The worker with the least of this work, preferably a near one. Ties go to the one with the least work of all kinds.
fn least_loaded(assigned: &[Assigned], work: Work, is_near: impl Fn(usize) -> bool) -> usize {
    let cost =
        |&worker: &usize| (!is_near(worker), assigned[worker][work as usize], assigned[worker].iter().sum::<usize>());
    (0..assigned.len()).min_by_key(cost).unwrap_or(0)
}

/// Where tasks start.
enum Target {
    Caller,
    Control,
    Worker(usize),
    Assigned(Arc<Assignment>),
}

impl Target {
    fn assigned(group: &Arc<Group>, work: Work, numa_node: Option<usize>) -> Self {
        let mut assigned = group.assigned.lock();
        let is_near = |number: usize| group.workers[number].numa_node == numa_node;
        let number = group.current().unwrap_or_else(|| least_loaded(&assigned, work, is_near));
        assigned[number][work as usize] += 1;
        Self::Assigned(Assignment::new(group, work, number))
    }
}

/// The workers of a process, and the thread on which one [`Env`] starts its tasks.
pub struct Placement {
    group: Arc<Group>,
    target: Target,
}

impl Placement {
    fn env(group: &Arc<Group>, target: Target) -> Env {
        Env::new(Arc::new(Self { group: Arc::clone(group), target }))
    }

    /// The worker for a task that the calling thread starts; `None` is the control runtime.
    fn worker(&self) -> Option<usize> {
        match &self.target {
            Target::Caller => self.group.current(),
            Target::Control => None,
            Target::Worker(number) => Some(*number),
            Target::Assigned(assignment) => Some(assignment.worker()),
        }
    }

    /// The assignment that its tasks follow, if that can move.
    fn movable(&self) -> Option<&Arc<Assignment>> {
        match &self.target {
            Target::Assigned(assignment) if assignment.is_movable() && self.group.workers.len() > 1 => Some(assignment),
            _ => None,
        }
    }
}

/// Notices that a task has changed its worker. It must then register its sockets there.
#[derive(Debug, Default)]
pub struct LastWorker(Option<usize>);

impl LastWorker {
    /// Whether the caller runs on another worker than at the last call. Before the first one, it ran on none.
    pub fn has_changed(&mut self) -> bool {
        let now = current();
        std::mem::replace(&mut self.0, now) != now
    }
}

impl Runtime for Placement {
    fn now(&self) -> Moment {
        self.group.control.now()
    }

    fn wall_millis(&self) -> u64 {
        self.group.control.wall_millis()
    }

    fn hardware_millis(&self) -> u64 {
        self.group.control.hardware_millis()
    }

    fn random(&self) -> u64 {
        self.group.control.random()
    }

    fn boot_id(&self) -> u128 {
        self.group.control.boot_id()
    }

    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> TaskHandle {
        if let Some(assignment) = self.movable() {
            return assignment.spawn(name, task);
        }
        match self.worker() {
            Some(number) => os::spawn_on(&self.group.workers[number].handle, name, task),
            None => self.group.control.spawn(name, task),
        }
    }

    fn sleep_until(&self, at: Moment) -> BoxFuture<'static, ()> {
        if self.group.current().is_none() {
            return self.group.control.sleep_until(at);
        }
        let sleep = tokio::time::sleep(self.group.control.time_until(at));
        keep_driver_armed(sleep.deadline());
        Box::pin(sleep)
    }

    fn blocking(&self, work: BlockingWork) -> BoxFuture<'static, BlockingResult> {
        self.group.control.blocking(work)
    }

    fn blocking_on(&self, threads: ThreadSet<'_>, work: BlockingWork) -> BoxFuture<'static, BlockingResult> {
        self.group.control.blocking_on(threads, work)
    }

    fn placement(&self) -> Option<&Placement> {
        Some(self)
    }

    fn assign(&self, work: Work) -> Option<Env> {
        Some(Self::env(&self.group, Target::assigned(&self.group, work, None)))
    }

    fn pin_to_worker(&self, is_pinned: bool) {
        self.movable().inspect(|assignment| assignment.pin(is_pinned));
    }

    fn is_moving(&self) -> bool {
        self.movable().is_some_and(|assignment| assignment.is_moving())
    }
}

/// tokio signals its own thread through an eventfd whenever a new timer is earlier than all that it had when it last slept. With a
/// timeout per request, that is two system calls per request. One timer that is never cancelled and wakes no task avoids them.
fn keep_driver_armed(deadline: Instant) {
    EARLIEST.with_borrow_mut(|earliest| {
        if earliest.as_ref().is_none_or(|armed| armed.is_elapsed() || deadline < armed.deadline()) {
            let armed = earliest.insert(Box::pin(tokio::time::sleep_until(deadline)));
            // The first poll registers it, whatever is left of the task's budget.
            let _ = tokio::task::coop::unconstrained(armed).poll_unpin(&mut Context::from_waker(Waker::noop()));
        }
    });
}

impl Env {
    /// The number of workers; 0 if all tasks share one runtime.
    pub fn workers(&self) -> usize {
        self.placement().map_or(0, |placement| placement.group.workers.len())
    }

    /// The number of the worker that runs the caller.
    pub fn current_worker(&self) -> Option<usize> {
        self.placement()?.group.current()
    }

    /// Starts its tasks on this worker, modulo the number of workers.
    #[must_use]
    pub fn on_worker(&self, number: usize) -> Self {
        self.bound(|group| Target::Worker(number % group.workers.len()))
    }

    /// Starts its tasks on the `nth` worker after the caller's, never on that one. Workers that are overloaded or serve guests are
    /// skipped, unless all are. `None`: the caller is no worker, or the only one.
    #[must_use]
    pub fn on_other_worker(&self, nth: u64) -> Option<Self> {
        let (own, workers) = (self.current_worker()?, &self.placement()?.group.workers);
        let others = || (own + 1..workers.len()).chain(0..own);
        let spare = || others().filter(|other| !workers[*other].is_occupied.load(Ordering::Relaxed));
        let chosen = nth.checked_rem(spare().count() as u64).and_then(|nth| spare().nth(nth as usize));
        Some(self.on_worker(chosen.or_else(|| others().nth(nth.checked_rem(workers.len() as u64 - 1)? as usize))?))
    }

    /// As [`Env::on_other_worker`], among the few workers after the caller's. They are usually on its NUMA node.
    #[must_use]
    pub fn on_neighbor(&self, spread: u64) -> Option<Self> {
        self.on_other_worker(spread % NEIGHBORS)
    }

    /// Starts its tasks on the control runtime, which serves no guests.
    #[must_use]
    pub fn on_control(&self) -> Self {
        self.bound(|_| Target::Control)
    }

    /// As [`Env::assign`], among the workers of a NUMA node if it has any.
    pub(crate) fn assign_near(&self, work: Work, numa_node: Option<usize>) -> Self {
        self.bound(|group| Target::assigned(group, work, numa_node))
    }

    /// Moves its tasks to this worker, modulo the number of workers, after one of them has next run. Does nothing unless it is from
    /// [`Env::assign`], or while another move is pending.
    pub fn move_to_worker(&self, number: usize) {
        self.placement().and_then(Placement::movable).inspect(|it| it.request_move(number % self.workers()));
    }

    fn bound(&self, target: impl FnOnce(&Arc<Group>) -> Target) -> Self {
        match self.placement() {
            Some(Placement { group, .. }) => Placement::env(group, target(group)),
            None => self.clone(),
        }
    }

    /// Runs `work` on the thread on which this starts its tasks: in the caller's task if that is already there and need not move,
    /// otherwise in a new one.
    /// Dropping the future cancels the work at its next await.
    pub fn run<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl Future<Output = T> + Send + 'static,
    ) -> BoxFuture<'static, T> {
        let work: BoxFuture<'static, T> = Box::pin(work);
        if self.placement().is_none_or(|it| it.movable().is_none() && it.worker() == it.group.current()) {
            return work;
        }
        self.run_as_task(name, work)
    }

    /// The load of each worker, by number.
    pub fn worker_loads(&self) -> Vec<WorkerLoad> {
        let Some(Placement { group, .. }) = self.placement() else { return Vec::new() };
        let load = |(worker, assigned): (&Worker, &Assigned)| WorkerLoad {
            numa_node: worker.numa_node,
            busy: worker.handle.metrics().worker_total_busy_duration(0),
            volumes: assigned[Work::Volume as usize],
            disks: assigned[Work::Disk as usize],
            connections: assigned[Work::GuestConnection as usize] + assigned[Work::BulkConnection as usize],
        };
        group.workers.iter().zip(&*group.assigned.lock()).map(load).collect()
    }
}

#[cfg(test)]
mod tests;
