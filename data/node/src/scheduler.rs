//! The I/O scheduler of a device (RFC 0024). Guests' requests go to the disk at once. Background work goes in slices, so many at
//! a time as guests do not notice.
//!
//! Bound: a waiting slice belongs to a call. Connections bound those of other hosts, and turns those of this one.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::oneshot;

/// Bytes of background work that go to the disk as one request.
pub(crate) const SLICE_BYTES: u64 = 512 << 10;
/// A shorter one counts as so many bytes: a disk has to find it.
const COST_MIN: u64 = SLICE_BYTES / 4;
/// Bytes at a time. With two slices the disk never waits for the next one, and work that guests wait for in the end goes on.
const DEPTH_MIN: u64 = 2 * SLICE_BYTES;
const DEPTH_MAX: u64 = 32 * SLICE_BYTES;
/// Longer requests of guests say more of their length than of the disk.
const SMALL_BYTES: u64 = 64 << 10;
/// Guests notice when one request in so many is late.
const LATE_DIVISOR: u32 = 8;

/// Background work, as far as a device can tell its kinds apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// Whole shards are written: by seals, repair, cleaning and moves.
    Put,
    /// Shards are read for repair, cleaning, moves and cooling.
    Read,
    /// Shards are read to see whether they are as they were.
    Scrub,
}

/// The order in which classes have their turns, each for a slice's worth. One that has nothing waiting is passed over.
const ROUND: [Class; 7] = [Class::Put, Class::Read, Class::Put, Class::Scrub, Class::Put, Class::Read, Class::Put];

/// Guests' small requests beside background work since the depth was set, and those of them that were late.
#[derive(Default)]
struct Guests {
    answered: AtomicU32,
    late: AtomicU32,
}

impl Guests {
    /// Whether they have noticed background work since this was asked last.
    fn have_noticed(&self) -> bool {
        self.late.swap(0, Ordering::Relaxed) > self.answered.swap(0, Ordering::Relaxed) / LATE_DIVISOR
    }
}

/// A slice that waits for its slot.
struct Waiting {
    cost: u64,
    give: oneshot::Sender<Slot>,
}

/// Slices that wait, and how many may run.
struct Queues {
    /// By [`Class`].
    waiting: [VecDeque<Waiting>; 3],
    /// Place in [`ROUND`], and the bytes that this turn has had.
    turn: usize,
    used: u64,
    depth: u64,
    /// Bytes that have ended since the depth was set.
    ended: u64,
}

impl Queues {
    /// Once for each depth's worth of slices: it is halved if guests have noticed, and grows by a slice if more was wanted.
    fn adapt(&mut self, cost: u64, guests: &Guests) {
        self.ended += cost;
        if self.ended < self.depth {
            return;
        }
        self.ended = 0;
        if guests.have_noticed() {
            self.depth = (self.depth / 2).max(DEPTH_MIN);
        } else if self.waiting.iter().any(|waiting| !waiting.is_empty()) {
            self.depth = (self.depth + SLICE_BYTES).min(DEPTH_MAX);
        }
    }

    fn next(&mut self) -> Option<Waiting> {
        (0..ROUND.len()).find_map(|_| {
            let waiting = &mut self.waiting[ROUND[self.turn] as usize];
            let slice = std::iter::from_fn(|| waiting.pop_front()).find(|slice| !slice.give.is_closed());
            self.used += slice.as_ref().map_or(SLICE_BYTES, |slice| slice.cost);
            if self.used >= SLICE_BYTES {
                (self.turn, self.used) = ((self.turn + 1) % ROUND.len(), 0);
            }
            slice
        })
    }
}

/// Of one device.
pub(crate) struct Scheduler {
    queues: Mutex<Queues>,
    /// Bytes of the slices on the disk. Changed under the lock; guests read it without.
    running: AtomicU64,
    /// Bytes of all slices that have ended: the clock by which guests' requests are timed.
    done: AtomicU64,
    guests: Guests,
}

/// Held while a slice is on the disk.
pub(crate) struct Slot {
    scheduler: Arc<Scheduler>,
    cost: u64,
}

/// A request of a guest that is on the disk.
#[derive(Clone, Copy)]
pub(crate) struct GuestRequest {
    done_before: u64,
}

impl Scheduler {
    pub(crate) fn new() -> Arc<Self> {
        let queues = Queues { waiting: Default::default(), turn: 0, used: 0, depth: DEPTH_MIN, ended: 0 };
        Arc::new(Self {
            queues: Mutex::new(queues),
            running: AtomicU64::new(0),
            done: AtomicU64::new(0),
            guests: Guests::default(),
        })
    }

    fn queues(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A guest's request goes to the disk. `None`: its time would say nothing.
    pub(crate) fn guest_begins(&self, bytes: u64) -> Option<GuestRequest> {
        let is_timed = bytes <= SMALL_BYTES && self.running.load(Ordering::Relaxed) > 0;
        is_timed.then(|| GuestRequest { done_before: self.done.load(Ordering::Relaxed) })
    }

    /// It is late if the disk did more background work meanwhile than it has at the least depth.
    pub(crate) fn guest_ends(&self, request: Option<GuestRequest>) {
        let Some(GuestRequest { done_before }) = request else { return };
        let waited_for = self.done.load(Ordering::Relaxed).wrapping_sub(done_before);
        self.guests.answered.fetch_add(1, Ordering::Relaxed);
        self.guests.late.fetch_add(u32::from(waited_for > DEPTH_MIN), Ordering::Relaxed);
    }

    /// Waits until a slice of so many bytes may go to the disk.
    pub(crate) async fn slot(self: &Arc<Self>, class: Class, bytes: u64) -> Slot {
        let (give, slot) = oneshot::channel();
        self.queues().waiting[class as usize].push_back(Waiting { cost: bytes.max(COST_MIN), give });
        self.begin_slices();
        slot.await.expect("a slice that waits keeps its scheduler")
    }

    fn begin_slices(self: &Arc<Self>) {
        loop {
            let mut queues = self.queues();
            let has_room = self.running.load(Ordering::Relaxed) < queues.depth;
            let Some(Waiting { cost, give }) = has_room.then(|| queues.next()).flatten() else { return };
            self.running.fetch_add(cost, Ordering::Relaxed);
            // Not under the lock: a slot that nobody takes any more ends at once.
            drop(queues);
            drop(give.send(Slot { scheduler: Arc::clone(self), cost }));
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let Self { scheduler, cost } = self;
        let mut queues = scheduler.queues();
        scheduler.running.fetch_sub(*cost, Ordering::Relaxed);
        scheduler.done.fetch_add(*cost, Ordering::Relaxed);
        queues.adapt(*cost, &scheduler.guests);
        drop(queues);
        scheduler.begin_slices();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use futures::future::BoxFuture;

    /// Background work without end, on a disk that does so many slices at a time.
    struct Flood {
        scheduler: Arc<Scheduler>,
        parallel: usize,
        read_bytes: u64,
        waiting: Vec<(Class, BoxFuture<'static, Slot>)>,
        on_disk: VecDeque<(Class, Slot)>,
        /// A guest's request, and the slices that end before it does.
        guest: Option<(Option<GuestRequest>, usize)>,
    }

    impl Flood {
        fn new(parallel: usize, classes: &[Class]) -> Self {
            let scheduler = Scheduler::new();
            let mut flood = Self {
                scheduler,
                parallel,
                read_bytes: SLICE_BYTES,
                waiting: Vec::new(),
                on_disk: VecDeque::new(),
                guest: None,
            };
            classes.iter().cycle().take(200).for_each(|class| flood.ask(*class));
            flood
        }

        fn ask(&mut self, class: Class) {
            let scheduler = Arc::clone(&self.scheduler);
            let bytes = if class == Class::Read { self.read_bytes } else { SLICE_BYTES };
            self.waiting.push((class, async move { scheduler.slot(class, bytes).await }.boxed()));
        }

        /// One slice ends. A guest has one request after the other. Answers the slice's class.
        fn step(&mut self, has_guest: bool) -> Class {
            self.waiting.retain_mut(|(class, slot)| {
                slot.now_or_never().map(|slot| self.on_disk.push_back((*class, slot))).is_none()
            });
            if let Some((request, _)) = self.guest.take_if(|(_, ahead)| *ahead == 0) {
                self.scheduler.guest_ends(request);
            }
            if has_guest && self.guest.is_none() {
                let ahead = (self.on_disk.len() + 1).saturating_sub(self.parallel);
                self.guest = Some((self.scheduler.guest_begins(4096), ahead));
            }
            self.guest.iter_mut().for_each(|(_, ahead)| *ahead = ahead.saturating_sub(1));
            let (class, _) = self.on_disk.pop_front().expect("the disk never rests");
            self.ask(class);
            class
        }

        /// Most slices that are on the disk, once it has had time to settle.
        fn depth(&mut self, has_guest: bool) -> usize {
            (0..1000).for_each(|_| _ = self.step(has_guest));
            let mut depth = || (self.step(has_guest), self.on_disk.len() + 1).1;
            (0..300).map(|_| depth()).max().unwrap()
        }
    }

    #[test]
    fn the_depth_follows_what_a_disk_does_without_guests_noticing() {
        assert!(Flood::new(1, &[Class::Read]).depth(true) <= 4);
        assert!((12..=15).contains(&Flood::new(12, &[Class::Read]).depth(true)));
    }

    #[test]
    fn work_has_the_disk_while_no_guest_wants_it_and_gives_it_back() {
        let mut flood = Flood::new(1, &[Class::Read]);
        assert_eq!(flood.depth(false), 32);
        (0..200).for_each(|_| _ = flood.step(true));
        assert!(flood.on_disk.len() <= 4);
    }

    #[test]
    fn no_class_starves() {
        let mut flood = Flood::new(1, &[Class::Put, Class::Read, Class::Scrub]);
        flood.depth(true);
        let mut ended = [0; 3];
        (0..700).for_each(|_| ended[flood.step(true) as usize] += 1);
        assert_eq!(ended, [400, 200, 100]);

        flood.read_bytes = 4096;
        flood.depth(true);
        let mut ended = [0; 3];
        (0..1300).for_each(|_| ended[flood.step(true) as usize] += 1);
        assert_eq!(ended, [400, 800, 100], "four short ones are a turn");
    }

    #[test]
    fn a_slice_that_is_given_up_leaves_its_place() {
        let mut flood = Flood::new(1, &[Class::Read]);
        flood.step(true);
        flood.waiting.clear();
        flood.on_disk.clear();
        assert_eq!(flood.scheduler.running.load(Ordering::Relaxed), 0);
        assert!(flood.scheduler.slot(Class::Scrub, 4096).now_or_never().is_some());
    }
}
