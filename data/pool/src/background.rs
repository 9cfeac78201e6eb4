//! Work that no guest waits for: repair, cleaning and scrubbing. Each kind has turns of its own. What can wait rests between
//! its turns. It rests longer when guests' small reads and writes become slower.

use crate::pool::Shared;
use lsm_block::store::Work;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use xsan_env::Moment;

/// Guests may become so many times slower.
const STRAIN_MAX: f64 = 1.5;
/// Longer calls say more of their length than of the device.
pub(crate) const SMALL_BYTES: usize = 64 << 10;
/// Fewer answers of a device say nothing: those of several turns are counted together.
const ANSWERS_MIN: u32 = 4;
/// The least part of its time that work gets which can wait.
const SHARE_MIN: f64 = 1.0 / 16.0;
/// The same for repair.
const REPAIR_SHARE_MIN: f64 = 0.25;
/// Repairs at a time, while no guest notices them; then one alone.
pub(crate) const REPAIRS: u32 = 4;
/// Urgent repairs at a time, whatever guests notice.
const URGENT_REPAIRS: usize = 4;
/// Orders to helpers at a time, while no guest notices them; then one alone. As many urgent ones go beside them.
pub(crate) const ORDERS: u32 = 64;
/// Longest rest between two turns.
const REST_MAX: Duration = Duration::from_secs(10);

/// What guests have felt of a turn at one device. The greatest of all devices counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Felt {
    NobodyAsked,
    TooFewAsked,
    Little,
    Much,
}

/// How long a device takes for one kind of small calls, with background work and without.
#[derive(Default)]
pub(crate) struct Strain {
    quiet_ns: AtomicU64,
    busy_ns: AtomicU64,
    /// Beside background work: in this turn, and in those before that had too few.
    answers: AtomicU32,
    earlier_answers: AtomicU32,
}

impl Strain {
    /// Racing notes may be lost: a few among many.
    pub(crate) fn note(&self, took: Duration, is_busy: bool) {
        let mean = if is_busy { &self.busy_ns } else { &self.quiet_ns };
        let (took, known) = (u64::try_from(took.as_nanos()).unwrap_or(u64::MAX), mean.load(Ordering::Relaxed));
        let next = if known == 0 { took } else { known - known / 16 + took / 16 };
        mean.store(next.max(1), Ordering::Relaxed);
        self.answers.fetch_add(u32::from(is_busy), Ordering::Relaxed);
    }

    /// A turn has ended. While no time without work is known, work counts as felt: its rest tells.
    fn take(&self) -> Felt {
        let answers = self.answers.swap(0, Ordering::Relaxed);
        if answers == 0 {
            return Felt::NobodyAsked;
        }
        if self.earlier_answers.fetch_add(answers, Ordering::Relaxed).saturating_add(answers) < ANSWERS_MIN {
            return Felt::TooFewAsked;
        }
        self.earlier_answers.store(0, Ordering::Relaxed);
        let (quiet, busy) = (self.quiet_ns.load(Ordering::Relaxed), self.busy_ns.load(Ordering::Relaxed));
        if busy as f64 > quiet as f64 * STRAIN_MAX { Felt::Much } else { Felt::Little }
    }
}

/// How much time work may take that can wait.
struct Pace {
    share: f64,
    /// No work of a kind begins before its time here. Urgent work has no entry.
    rests: BTreeMap<Kind, Moment>,
    /// Until then a helper may rest, by its last answer.
    helper_rests: Moment,
}

/// Who works, and how long the others rest.
pub(crate) struct Background {
    urgent_repairs: Arc<Semaphore>,
    repairs: Arc<Semaphore>,
    urgent_orders: Arc<Semaphore>,
    orders: Arc<Semaphore>,
    urgent_copies: Arc<Semaphore>,
    copies: Arc<Semaphore>,
    scrubs: Arc<Semaphore>,
    coolings: Arc<Semaphore>,
    pace: Mutex<Pace>,
}

impl Default for Background {
    fn default() -> Self {
        let turns = |count| Arc::new(Semaphore::new(count));
        Self {
            urgent_repairs: turns(URGENT_REPAIRS),
            repairs: turns(REPAIRS as usize),
            urgent_orders: turns(ORDERS as usize),
            orders: turns(ORDERS as usize),
            urgent_copies: turns(2),
            copies: turns(1),
            scrubs: turns(1),
            coolings: turns(2),
            pace: Mutex::new(Pace { share: 1.0, rests: BTreeMap::new(), helper_rests: Moment::default() }),
        }
    }
}

impl Background {
    fn pace(&self) -> MutexGuard<'_, Pace> {
        self.pace.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether work that can wait rests between its turns.
    pub(crate) fn gives_way(&self) -> bool {
        self.pace().share < 1.0
    }

    /// Whether that is why repair is slow, here or at a helper. Urgent repair never rests.
    pub(crate) fn repair_gives_way(&self, now: Moment) -> bool {
        let is_urgent = self.urgent_repairs.available_permits() < URGENT_REPAIRS
            || self.urgent_orders.available_permits() < ORDERS as usize;
        !is_urgent && (self.gives_way() || now < self.pace().helper_rests)
    }

    /// A helper has said that it rests.
    pub(crate) fn helper_gives_way(&self, now: Moment) {
        self.pace().helper_rests = now.after(REST_MAX);
    }

    /// Until when work of this kind rests.
    fn rests_until(&self, kind: Kind) -> Moment {
        self.pace().rests.get(&kind).copied().unwrap_or_default()
    }

    /// The turns of a kind, and how many of them one piece of work takes now. With all of them it runs alone.
    fn turns(&self, kind: Kind) -> (&Arc<Semaphore>, u32) {
        let of = |all| if self.gives_way() { all } else { 1 };
        match kind {
            Kind::UrgentOrder => (&self.urgent_orders, 1),
            Kind::Order => (&self.orders, of(ORDERS)),
            Kind::Own(Work::UrgentRepair) => (&self.urgent_repairs, 1),
            Kind::Own(Work::Repair) => (&self.repairs, of(REPAIRS)),
            Kind::Own(Work::UrgentCleaning) => (&self.urgent_copies, 1),
            Kind::Own(Work::Cleaning) => (&self.copies, 1),
            Kind::Own(Work::Scrub) => (&self.scrubs, 1),
            Kind::Own(Work::Cooling) => (&self.coolings, 1),
        }
    }
}

/// What a turn is for. Orders have turns and rests apart from repairs: else two hosts that help each other would hold
/// what the other one waits for, and each would rest for the other's rests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// Work of this process.
    Own(Work),
    /// Repair by a helper. Guests here feel that, too: they share the devices.
    Order,
    /// The same where one more loss would lose data.
    UrgentOrder,
}

/// A turn; dropped when the work is done.
pub(crate) struct Permit {
    shared: Arc<Shared>,
    kind: Kind,
    began: Moment,
    _permit: OwnedSemaphorePermit,
}

/// Waits for a turn.
pub(crate) async fn turn(shared: Arc<Shared>, kind: Kind) -> Permit {
    let background = &shared.background;
    let (turns, permits) = background.turns(kind);
    let permit = Arc::clone(turns).acquire_many_owned(permits).await.expect("the turns are never closed");
    while let rest = background.rests_until(kind).since(shared.env.now())
        && !rest.is_zero()
    {
        shared.env.sleep(rest).await;
    }
    shared.config.loads.turns.fetch_add(1, Ordering::Relaxed);
    Permit { began: shared.env.now(), kind, _permit: permit, shared }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Self { shared, kind, began, .. } = self;
        shared.config.loads.turns.fetch_sub(1, Ordering::Relaxed);
        let view = shared.view();
        let strains = view.links().iter().flat_map(|link| [link.load.reads.take(), link.load.appends.take()]);
        let felt = strains.max().unwrap_or(Felt::NobodyAsked);
        let mut pace = shared.background.pace();
        let share = match felt {
            Felt::NobodyAsked | Felt::Little => pace.share * 1.25,
            Felt::TooFewAsked => pace.share,
            Felt::Much => pace.share / 2.0,
        };
        pace.share = share.clamp(SHARE_MIN, 1.0);
        let now = shared.env.now();
        let share = match kind {
            Kind::UrgentOrder | Kind::Own(Work::UrgentRepair | Work::UrgentCleaning) => return,
            Kind::Order | Kind::Own(Work::Repair) => pace.share.max(REPAIR_SHARE_MIN),
            Kind::Own(Work::Cleaning | Work::Scrub | Work::Cooling) => pace.share,
        };
        pace.rests.insert(*kind, now.after(now.since(*began).mul_f64(1.0 / share - 1.0).min(REST_MAX)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_is_strained_when_small_calls_take_longer_beside_background_work() {
        let strain = Strain::default();
        let note = |us, is_busy| (0..64).for_each(|_| strain.note(Duration::from_micros(us), is_busy));
        note(100, false);
        assert_eq!(strain.take(), Felt::NobodyAsked, "no work ran");
        note(120, true);
        assert_eq!(strain.take(), Felt::Little);
        note(300, true);
        assert_eq!([strain.take(), strain.take()], [Felt::Much, Felt::NobodyAsked]);
    }

    #[test]
    fn a_guest_that_asks_once_a_turn_is_noticed_also_if_it_has_never_known_quiet() {
        let strain = Strain::default();
        let turn = |_| {
            strain.note(Duration::from_micros(300), true);
            strain.take()
        };
        assert_eq!((0..ANSWERS_MIN).map(turn).max(), Some(Felt::Much));
    }
}
