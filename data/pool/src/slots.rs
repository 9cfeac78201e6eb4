//! Admits jobs that need several disks and some memory at once (docs/design/placement.md#rebuild).
//!
//! A job gets all that it needs or nothing, so one that waits for a busy disk holds nothing, and jobs on other disks pass it.
//! Bound: the callers limit the number of waiting jobs.

use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::oneshot;
use xsan_env::{Moment, Mutex};
use xsan_types::DeviceId;

/// Something that serves a limited number of jobs at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Resource {
    Disk(DeviceId),
    /// A node, named by its first device.
    Node(DeviceId),
}

/// A slot that a job can use.
#[derive(Clone, Copy)]
pub(crate) struct Slot {
    pub(crate) resource: Resource,
    /// How many slots the resource has.
    pub(crate) limit: usize,
    /// The relative time that the resource takes for a job.
    pub(crate) cost: u64,
}

/// What a job needs.
#[derive(Default)]
pub(crate) struct Demand {
    /// It needs all of these.
    pub(crate) required: Vec<Slot>,
    /// It needs `count` of these, and gets those with the least work ahead. Among equals, the first ones.
    pub(crate) candidates: Vec<Slot>,
    pub(crate) count: usize,
    pub(crate) bytes: u64,
    /// The memory of all jobs together. A larger job runs alone.
    pub(crate) bytes_max: u64,
}

/// The slots and the memory that are in use.
#[derive(Default)]
struct Usage {
    slots: BTreeMap<Resource, usize>,
    bytes: u64,
}

impl Usage {
    fn of(&self, slot: &Slot) -> usize {
        self.slots.get(&slot.resource).copied().unwrap_or(0)
    }

    fn take(&mut self, resource: Resource) {
        *self.slots.entry(resource).or_default() += 1;
    }

    fn release(&mut self, resource: Resource) {
        if let Some(used) = self.slots.remove(&resource).filter(|used| *used > 1) {
            self.slots.insert(resource, used - 1);
        }
    }

    /// The indexes of the candidates that a job would get; `None` if too few slots are free.
    fn choose(&self, demand: &Demand) -> Option<Vec<usize>> {
        let (is_free, candidates) = (|slot: &Slot| self.of(slot) < slot.limit, &demand.candidates);
        if !demand.required.iter().all(is_free) {
            return None;
        }
        let mut free: Vec<usize> = (0..candidates.len()).filter(|&at| is_free(&candidates[at])).collect();
        free.sort_by_key(|&at| candidates[at].cost.saturating_mul(self.of(&candidates[at]) as u64 + 1));
        free.truncate(demand.count);
        (free.len() == demand.count.min(candidates.len())).then_some(free)
    }
}

#[derive(Default)]
struct State {
    usage: Usage,
    /// By rank, and then by arrival.
    waiting: BTreeMap<(Moment, u64), (Demand, oneshot::Sender<Grant>)>,
    arrivals: u64,
}

/// A queue of jobs, and the slots of those that run.
#[derive(Default)]
pub(crate) struct Slots(Mutex<State>);

impl Slots {
    /// Waits until a job can run. Jobs with an earlier `rank` go first.
    pub(crate) async fn acquire(self: &Arc<Self>, rank: Moment, demand: Demand) -> Grant {
        let (sender, grant) = oneshot::channel();
        self.update(|state| {
            state.arrivals += 1;
            state.waiting.insert((rank, state.arrivals), (demand, sender));
        });
        grant.await.expect("a job stays queued while its caller waits")
    }

    /// Changes the state, and starts the jobs that can run then.
    fn update(self: &Arc<Self>, change: impl FnOnce(&mut State)) {
        let started = {
            let mut state = self.0.lock();
            change(&mut state);
            self.admit(&mut state)
        };
        // Without the lock: a grant whose caller has gone is released at once.
        for (sender, grant) in started {
            drop(sender.send(grant));
        }
    }

    fn admit(self: &Arc<Self>, State { usage, waiting, .. }: &mut State) -> Vec<(oneshot::Sender<Grant>, Grant)> {
        waiting.retain(|_, (_, sender)| !sender.is_closed());
        let (mut admitted, mut reserved) = (Vec::new(), Vec::new());
        for (key, (demand, _)) in waiting.iter() {
            let Some(chosen) = usage.choose(demand) else {
                // Later jobs leave the first one a slot everywhere. Otherwise its disks might never be free together.
                if reserved.is_empty() {
                    reserved.extend(demand.required.iter().chain(&demand.candidates).map(|slot| slot.resource));
                    reserved.iter().for_each(|resource| usage.take(*resource));
                }
                continue;
            };
            // Smaller jobs do not pass one that waits only for memory.
            if usage.bytes > 0 && usage.bytes + demand.bytes > demand.bytes_max {
                break;
            }
            let slots = demand.required.iter().chain(chosen.iter().map(|&at| &demand.candidates[at]));
            let held = Held { slots: slots.map(|slot| slot.resource).collect(), bytes: demand.bytes };
            held.slots.iter().for_each(|resource| usage.take(*resource));
            usage.bytes += held.bytes;
            admitted.push((*key, Grant { slots: Arc::clone(self), chosen, held: Mutex::new(held) }));
        }
        reserved.into_iter().for_each(|resource| usage.release(resource));
        let start = |(key, grant)| (waiting.remove(&key).expect("it was waiting").1, grant);
        admitted.into_iter().map(start).collect()
    }
}

#[derive(Default)]
struct Held {
    slots: Vec<Resource>,
    bytes: u64,
}

/// What a running job holds. Dropping it releases the rest.
pub(crate) struct Grant {
    slots: Arc<Slots>,
    /// Indexes into [`Demand::candidates`], the best first.
    pub(crate) chosen: Vec<usize>,
    held: Mutex<Held>,
}

impl Grant {
    /// Releases its slot of a resource, if it has one.
    pub(crate) fn release_slot(&self, resource: Resource) {
        self.release(|held| {
            let at = held.slots.iter().position(|other| *other == resource);
            Held { slots: at.map(|at| held.slots.swap_remove(at)).into_iter().collect(), bytes: 0 }
        });
    }

    /// Releases all its memory but `bytes`.
    pub(crate) fn keep_memory(&self, bytes: u64) {
        self.release(|held| {
            let surplus = held.bytes.saturating_sub(bytes);
            held.bytes -= surplus;
            Held { slots: Vec::new(), bytes: surplus }
        });
    }

    fn release(&self, split_off: impl FnOnce(&mut Held) -> Held) {
        let Held { slots, bytes } = split_off(&mut self.held.lock());
        self.slots.update(|state| {
            slots.into_iter().for_each(|resource| state.usage.release(resource));
            state.usage.bytes -= bytes;
        });
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.release(std::mem::take);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use futures::future::BoxFuture;

    fn disk(number: u128) -> Slot {
        Slot { resource: Resource::Disk(DeviceId(number)), limit: 2, cost: 1 }
    }

    fn on(disks: &[u128]) -> Demand {
        Demand { required: disks.iter().copied().map(disk).collect(), ..Demand::default() }
    }

    fn memory(bytes: u64) -> Demand {
        Demand { bytes, bytes_max: 10, ..Demand::default() }
    }

    fn start(slots: &Arc<Slots>, demand: Demand) -> Option<Grant> {
        slots.acquire(Moment(9), demand).now_or_never()
    }

    fn queue(slots: &Arc<Slots>, rank: u64, demand: Demand) -> BoxFuture<'_, Grant> {
        let mut job = slots.acquire(Moment(rank), demand).boxed();
        assert!((&mut job).now_or_never().is_none(), "it has started");
        job
    }

    #[test]
    fn jobs_that_wait_for_one_disk_do_not_hold_up_the_others() {
        let slots = Arc::default();
        let _stalled = [start(&slots, on(&[1])), start(&slots, on(&[1]))];
        let _waiting: Vec<_> = (0..20).map(|_| queue(&slots, 0, on(&[1, 2]))).collect();
        assert!(start(&slots, on(&[2, 3])).is_some());
    }

    #[test]
    fn a_job_that_needs_two_busy_disks_is_not_passed_for_ever() {
        let slots = Arc::default();
        let mut running: Vec<_> = [1, 1, 2, 2].map(|number| start(&slots, on(&[number]))).into();
        let both = queue(&slots, 0, on(&[1, 2]));
        let _later = [queue(&slots, 1, on(&[1])), queue(&slots, 1, on(&[2]))];
        running.remove(0);
        running.pop();
        assert!(both.now_or_never().is_some());
    }

    #[test]
    fn the_candidates_with_the_least_work_ahead_are_chosen() {
        let slots = Arc::default();
        let two_of = |candidates| Demand { candidates, count: 2, ..Demand::default() };
        let first = start(&slots, two_of(vec![Slot { cost: 5, ..disk(1) }, disk(2), disk(3)])).unwrap();
        assert_eq!(first.chosen, [1, 2], "the first one is slow");
        first.release_slot(disk(3).resource);
        assert_eq!(start(&slots, two_of(vec![disk(2), disk(3), disk(4)])).unwrap().chosen, [1, 2]);
    }

    #[test]
    fn memory_is_bounded_and_goes_to_the_most_urgent_job() {
        let slots = Arc::default();
        let large = start(&slots, memory(50)).expect("it runs alone");
        let (mut small, urgent) = (queue(&slots, 1, memory(1)), queue(&slots, 0, memory(6)));
        large.keep_memory(5);
        assert!((&mut small).now_or_never().is_none());
        large.keep_memory(4);
        let urgent = urgent.now_or_never().expect("it fits");
        assert!((&mut small).now_or_never().is_none());
        drop((small, urgent, large));
        let state = slots.0.lock();
        assert!(state.usage.bytes == 0 && state.waiting.is_empty());
    }
}
