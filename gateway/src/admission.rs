//! One budget of payload bytes for the whole gateway, instead of queues without bound.
//!
//! Before a connection starts a read, or takes in a write's payload, it charges the bytes here; they come back when the
//! reply has been handed to the socket. While the budget is spent, connections stop reading their sockets, which stops
//! their clients. Waiters are served in order of arrival, so a large request is not starved by small ones.
//!
//! Requests that wait for long, as for offline hosts, move to a second budget, so that they do not stop other volumes.
//! A tenant has a *share*: a smaller budget whose charges count in the whole one too.

use futures::task::AtomicWaker;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use xsan_env::Mutex;

/// Bytes taken in advance by a busy connection, so that small requests rarely come to the shared lock.
const QUANTUM: u64 = 256 << 10;

/// The size of the budget for parked requests, in multiples of the main one.
const PARKED_BUDGETS: u64 = 4;

struct Waiter {
    /// It changes only under the lock of the budget, until it is granted.
    need: AtomicU64,
    granted: AtomicBool,
    task: AtomicWaker,
}

struct State {
    available: u64,
    parked: u64,
    queue: VecDeque<Arc<Waiter>>,
}

/// The budget; cheap to clone.
#[derive(Clone)]
pub struct Admission {
    state: Arc<Mutex<State>>,
    total: u64,
    /// The budget of which it is a share.
    whole: Option<Arc<Admission>>,
}

impl Admission {
    /// A budget of `total` bytes (at least one quantum of 256 KiB).
    pub fn new(total: u64) -> Self {
        let total = total.max(QUANTUM);
        let state = Arc::new(Mutex::new(State { available: total, parked: 0, queue: VecDeque::new() }));
        Self { state, total, whole: None }
    }

    /// A budget of `total` bytes within this one.
    pub(crate) fn share(&self, total: u64) -> Self {
        Self { whole: Some(Arc::new(self.clone())), ..Self::new(total) }
    }

    /// Bytes charged now.
    pub fn used(&self) -> u64 {
        self.total - self.state.lock().available
    }

    /// Whether a connection waits for bytes.
    pub fn is_contended(&self) -> bool {
        let has_waiters = !self.state.lock().queue.is_empty();
        has_waiters || self.whole.as_ref().is_some_and(|whole| whole.is_contended())
    }

    /// An account for one connection.
    pub fn account(&self) -> Account {
        let whole = self.whole.as_ref().map(|whole| Box::new(whole.account()));
        Account { admission: self.clone(), held: 0, waiter: None, has_waited: false, whole }
    }

    /// Charges `bytes` to the budget for parked requests, if they fit.
    pub(crate) fn park(&self, bytes: u64) -> Option<Parked> {
        let whole = match &self.whole {
            Some(whole) => Some(Box::new(whole.park(bytes)?)),
            None => None,
        };
        let mut state = self.state.lock();
        (state.parked + bytes <= self.total.saturating_mul(PARKED_BUDGETS)).then(|| {
            state.parked += bytes;
            Parked { admission: self.clone(), bytes, _whole: whole }
        })
    }

    /// Returns false if it was granted already.
    fn change_need(&self, waiter: &Waiter, need: u64) -> bool {
        let _state = self.state.lock();
        let waits = !waiter.granted.load(Ordering::Acquire);
        if waits {
            waiter.need.store(need, Ordering::Relaxed);
        }
        waits
    }

    /// Returns bytes (maybe none: after a waiter left the queue) and serves those who wait, in order.
    fn give_back(&self, bytes: u64) {
        let mut state = self.state.lock();
        state.available += bytes;
        while let Some(front) = state.queue.front() {
            let need = front.need.load(Ordering::Relaxed);
            if need > state.available {
                break;
            }
            let Some(front) = state.queue.pop_front() else { break };
            state.available -= need;
            front.granted.store(true, Ordering::Release);
            front.task.wake();
        }
    }
}

/// The share of one request in the budget for parked requests, until it is dropped.
pub(crate) struct Parked {
    admission: Admission,
    bytes: u64,
    _whole: Option<Box<Parked>>,
}

impl Drop for Parked {
    fn drop(&mut self) {
        self.admission.state.lock().parked -= self.bytes;
    }
}

/// What one connection holds of the budget. Gives everything back when dropped.
pub struct Account {
    admission: Admission,
    held: u64,
    waiter: Option<Arc<Waiter>>,
    /// A charge had to wait since the last [`Account::settle`].
    has_waited: bool,
    /// It is charged last, so that what waits for a share holds nothing of the whole.
    whole: Option<Box<Account>>,
}

impl Account {
    /// Ready when the account holds at least `used + need` bytes. A request larger than the whole budget is let in
    /// alone.
    ///
    /// `Pending` wakes the task when bytes are granted; if the account's own `used` bytes stand in the way, that they
    /// come back is the caller's to see.
    pub fn poll_charge(&mut self, context: &mut Context<'_>, used: u64, need: u64) -> Poll<()> {
        std::task::ready!(self.poll_own(context, used, need));
        self.whole.as_mut().map_or(Poll::Ready(()), |whole| whole.poll_charge(context, used, need))
    }

    fn poll_own(&mut self, context: &mut Context<'_>, used: u64, need: u64) -> Poll<()> {
        let total = self.admission.total;
        let wanted = if used == 0 { need.min(total) } else { used.saturating_add(need) };
        if wanted > total {
            return Poll::Pending;
        }
        if self.held >= wanted {
            return Poll::Ready(());
        }
        if let Some(waiter) = &self.waiter {
            waiter.task.register(context.waker());
            // If waiters kept what their finished requests have used, they could all wait for each other.
            if self.held > used && self.admission.change_need(waiter, wanted - used) {
                self.admission.give_back(self.held - used);
                self.held = used;
            }
            if !waiter.granted.load(Ordering::Acquire) {
                self.has_waited = true;
                return Poll::Pending;
            }
            self.held += waiter.need.load(Ordering::Relaxed);
            self.waiter = None;
            return self.poll_own(context, used, need);
        }
        let missing = wanted - self.held;
        let mut state = self.admission.state.lock();
        if state.queue.is_empty() {
            for take in [missing + QUANTUM, missing] {
                if state.available >= take {
                    state.available -= take;
                    self.held += take;
                    return Poll::Ready(());
                }
            }
        }
        let waiter =
            Arc::new(Waiter { need: missing.into(), granted: AtomicBool::new(false), task: AtomicWaker::new() });
        waiter.task.register(context.waker());
        state.queue.push_back(Arc::clone(&waiter));
        drop(state);
        self.waiter = Some(waiter);
        self.poll_own(context, used, need)
    }

    /// Whether any connection waits for bytes.
    pub fn is_contended(&self) -> bool {
        self.admission.is_contended()
    }

    /// Gives back what is not needed for `used` bytes; an idle account keeps nothing. An account that has stopped asking for
    /// more leaves the queue. Returns whether it waits. It then keeps what it has been granted of a share, or it would lose its place.
    pub fn settle(&mut self, used: u64) -> bool {
        let waits_for_whole = self.whole.as_mut().is_some_and(|whole| whole.settle(used));
        if std::mem::take(&mut self.has_waited) && self.waiter.is_some() || waits_for_whole {
            return true;
        }
        self.leave_queue();
        let keep = if used == 0 { 0 } else { used + 2 * QUANTUM };
        if self.held > keep {
            let keep = if used == 0 { 0 } else { used + QUANTUM };
            self.admission.give_back(self.held - keep);
            self.held = keep;
        }
        false
    }

    fn leave_queue(&mut self) {
        let Some(waiter) = self.waiter.take() else { return };
        self.admission.state.lock().queue.retain(|queued| !Arc::ptr_eq(queued, &waiter));
        let is_granted = waiter.granted.load(Ordering::Acquire);
        self.admission.give_back(if is_granted { waiter.need.load(Ordering::Relaxed) } else { 0 });
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.leave_queue();
        self.admission.give_back(self.held);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;

    fn charge(account: &mut Account, used: u64, need: u64) -> bool {
        account.poll_charge(&mut Context::from_waker(Waker::noop()), used, need).is_ready()
    }

    #[test]
    fn the_sum_of_all_accounts_never_exceeds_the_budget_and_comes_back() {
        let admission = Admission::new(1 << 20);
        let (mut first, mut second) = (admission.account(), admission.account());
        assert!(charge(&mut first, 0, 700 << 10));
        assert!(!charge(&mut second, 0, 700 << 10));
        assert!(admission.is_contended());
        first.settle(0);
        assert!(charge(&mut second, 0, 700 << 10), "granted when the first settles");
        assert!(admission.used() <= 1 << 20);
        drop((first, second));
        assert_eq!(admission.used(), 0);
    }

    #[test]
    fn a_large_request_in_the_queue_is_not_overtaken() {
        let admission = Admission::new(1 << 20);
        let (mut holder, mut large, mut small) = (admission.account(), admission.account(), admission.account());
        assert!(charge(&mut holder, 0, 600 << 10));
        assert!(!charge(&mut large, 0, 900 << 10));
        assert!(!charge(&mut small, 0, 1 << 10), "the large one is first");
        drop(holder);
        assert!(charge(&mut large, 0, 900 << 10));
        drop(large);
        assert!(charge(&mut small, 0, 1 << 10));
    }

    #[test]
    fn a_waiter_that_leaves_lets_the_next_one_through() {
        let admission = Admission::new(1 << 20);
        let (mut holder, mut large, mut small) = (admission.account(), admission.account(), admission.account());
        assert!(charge(&mut holder, 0, 700 << 10));
        assert!(!charge(&mut large, 0, 900 << 10));
        assert!(!charge(&mut small, 0, 10 << 10));
        drop(large);
        assert!(charge(&mut small, 0, 10 << 10));
        drop((holder, small));
        assert_eq!(admission.used(), 0);
    }

    #[test]
    fn an_account_that_has_the_whole_budget_gets_no_more() {
        let admission = Admission::new(1 << 20);
        let mut account = admission.account();
        assert!(charge(&mut account, 0, 1 << 20));
        assert!(!charge(&mut account, 1 << 20, 1));
        assert!(!admission.is_contended(), "it waits for itself only");
        assert!(charge(&mut account, 1 << 19, 1 << 19));
    }

    #[test]
    fn accounts_that_wait_for_their_share_delay_nobody_else() {
        let whole = Admission::new(4 << 20);
        let share = whole.share(1 << 20);
        let (mut first, mut second, mut other) = (share.account(), share.account(), whole.account());
        assert!(charge(&mut first, 0, 1 << 20) && !charge(&mut second, 0, 1 << 20));
        assert!(!whole.is_contended() && charge(&mut other, 0, 2 << 20));
        drop(first);
        assert!(charge(&mut second, 0, 1 << 20));
        let parked = share.park(PARKED_BUDGETS << 20);
        assert!(parked.is_some() && share.park(1).is_none() && whole.park(1).is_some());
        drop((second, other));
        assert_eq!((whole.used(), share.used()), (0, 0));
    }

    #[test]
    fn accounts_that_wait_return_what_their_finished_requests_have_used() {
        let admission = Admission::new(64 << 20);
        let mut accounts = [admission.account(), admission.account()];
        assert!(accounts.iter_mut().all(|account| charge(account, 0, 20 << 20)));
        assert!(accounts.iter_mut().all(|account| !charge(account, 20 << 20, 40 << 20)));
        accounts.iter_mut().for_each(|account| _ = charge(account, 0, 40 << 20));
        assert!(charge(&mut accounts[0], 0, 40 << 20));
    }

    #[test]
    fn parked_requests_are_bounded_too() {
        let admission = Admission::new(1 << 20);
        let all = admission.park(PARKED_BUDGETS << 20);
        assert!(all.is_some() && admission.park(1).is_none());
        drop(all);
        assert!(admission.park(1).is_some());
    }

    #[test]
    fn a_request_larger_than_the_budget_is_served_alone() {
        let admission = Admission::new(1 << 20);
        let mut account = admission.account();
        assert!(charge(&mut account, 0, 32 << 20));
        account.settle(0);
        assert_eq!(admission.used(), 0);
    }
}
