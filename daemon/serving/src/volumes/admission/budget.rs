//! This host's share of the free space of each pool, and its requests to the leader (docs/design/space.md#admission).

use super::turns::Turns;
use raft_meta::Consensus;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, oneshot};
use xsan_cluster::budget::{Allowance, Budget, Fit, HOST_RATE_MAX, SpaceBudget, Unsealed, Verdict};
use xsan_cluster::reserve::Limit;
use xsan_env::{Env, Moment, Mutex};
use xsan_pool::Pools;
use xsan_types::{BLOCK_BYTES, PoolId};

/// The shortest interval between two requests that no write waits for: if half of the share is used, and otherwise.
const RENEWED_EARLY_AFTER: Duration = Duration::from_millis(100);
const RENEWED_AFTER: Duration = Duration::from_secs(1);
/// How long work that is optional waits for the leader.
const OPTIONAL_WAIT: Duration = Duration::from_secs(1);

/// A pool has few requests in flight. If the queue is full, further ones wait.
const REQUESTS_MAX: usize = 64;
/// How many blocks may wait without a time limit in one process: half of what its gateway admits, so that other requests continue.
const WAITING_BLOCKS_MAX: usize = (128 << 20) / BLOCK_BYTES as usize;

/// A request for the leader, and where its response goes; `None` if there is none.
pub type BudgetRequest = (SpaceBudget, oneshot::Sender<Option<Verdict>>);

/// The state of one pool. It has no I/O and no clock.
#[derive(Default)]
pub(super) struct Share {
    /// The last response.
    pub budget: Option<Budget>,
    /// The last request got no response.
    pub is_unanswered: bool,
    /// When that request was made.
    pub asked_at: Option<Moment>,
    /// When the leader found that blocked writes wait in vain.
    pub exhausted_at: Option<Moment>,
    /// When a response last said [`Verdict::awaits_devices`].
    pub awaits_devices_at: Option<Moment>,
    is_renewing: bool,
    hosts: usize,
    /// Running totals of the admitted writes, of those that have ended, and of those that the budget includes.
    admitted_bytes: u64,
    ended_bytes: u64,
    counted_bytes: u64,
    is_revoked: bool,
    /// What was admitted while it was uncertain whether it fits, and is not counted yet.
    uncertain_bytes: u64,
    /// What overwrites of compressed blocks have added without a budget, and may not be counted yet.
    expanded_bytes: u64,
    /// See [`Verdict::can_recount`].
    can_recount: bool,
    /// Of the last response, and when that was requested.
    unsealed: Option<(Unsealed, Moment)>,
    /// What guests have written since, overwrites included.
    written_bytes: u64,
}

impl Share {
    /// What all hosts may have written since the last response.
    fn written_by_all(&self) -> u64 {
        self.written_bytes.saturating_mul(self.hosts as u64)
    }

    /// Counts a write, and returns the allowance of its volume for unsealed data; `None` before the first response.
    pub fn note_write(&mut self, bytes: u64, now: Moment) -> Option<Allowance> {
        self.written_bytes += bytes;
        let (unsealed, at) = self.unsealed?;
        // Others may have filled the devices while this host was idle.
        let overdue = now.since(at).saturating_sub(2 * RENEWED_AFTER).as_millis() as u64;
        let unseen = overdue.saturating_mul(HOST_RATE_MAX).saturating_mul(self.hosts as u64);
        Some(unsealed.allowance(self.written_by_all().max(unseen), self.hosts))
    }

    fn used_bytes(&self) -> u64 {
        self.admitted_bytes - self.counted_bytes
    }

    /// Whether so many bytes fit without a look at what they overwrite.
    fn has_plenty(&self, bytes: u64) -> bool {
        let is_ample = |budget: Budget| {
            budget.free_bytes() > 0 && self.used_bytes() + bytes <= budget.share_bytes(self.hosts) / 4 * 3
        };
        !self.is_revoked && self.budget.is_some_and(is_ample)
    }

    /// Whether the budget covers a write that adds so many bytes. One write may exceed the share, if it is the only one.
    fn covers(&mut self, bytes: u64, is_overdue: bool) -> bool {
        let Some(budget) = self.budget else { return false };
        let is_within = |used: u64| used == 0 || used + bytes <= budget.share_bytes(self.hosts);
        match budget.fit(bytes) {
            Fit::Fits => !self.is_revoked && is_within(self.used_bytes()),
            Fit::Uncertain => {
                // A large write first waits for the recount. That is quick in so small a pool, but busy volumes can outdate each one.
                let is_due = is_overdue || bytes <= budget.share_bytes(1);
                let is_covered = self.can_recount && is_within(self.uncertain_bytes) && is_due;
                if is_covered {
                    self.uncertain_bytes += bytes;
                }
                is_covered
            }
            Fit::Full => false,
        }
    }

    /// Whether an overwrite may add so many bytes without a budget, because it compresses less well than the old data.
    pub fn tolerates_expansion(&mut self, bytes: u64) -> bool {
        let is_tolerated =
            self.budget.is_some_and(|budget| self.expanded_bytes + bytes <= budget.expansion_bytes(self.hosts));
        self.expanded_bytes += if is_tolerated { bytes } else { 0 };
        is_tolerated
    }

    fn is_renewal_due(&self, now: Moment) -> bool {
        let Some(age) = self.asked_at.map(|at| now.since(at)) else { return true };
        let is_filling = self.unsealed.is_some_and(|(unsealed, _)| self.written_by_all() > unsealed.free_bytes / 2);
        match self.budget.filter(|_| !self.is_unanswered) {
            Some(budget) if is_filling || self.used_bytes() > budget.share_bytes(self.hosts) / 2 => {
                age >= RENEWED_EARLY_AFTER
            }
            Some(budget) => {
                let of_allowance = self.unsealed.map_or(Duration::MAX, |(unsealed, _)| unsealed.lifetime(self.hosts));
                age >= budget.lifetime(self.hosts).min(of_allowance).max(RENEWED_AFTER)
            }
            None => age >= RENEWED_AFTER,
        }
    }

    /// Takes in the outcome of a request that was made when `ended_bytes` had been written.
    fn update(&mut self, verdict: Option<Verdict>, hosts: usize, asked_at: Moment, ended_bytes: u64) {
        if self.asked_at > Some(asked_at) {
            return;
        }
        (self.asked_at, self.is_unanswered) = (Some(asked_at), verdict.is_none());
        let Some(Verdict { budget, unsealed, can_recount, awaits_devices, .. }) = verdict else { return };
        self.awaits_devices_at = awaits_devices.then_some(asked_at).or(self.awaits_devices_at);
        (self.can_recount, self.unsealed, self.written_bytes) = (can_recount, Some((unsealed, asked_at)), 0);
        if budget.is_within_margin() {
            self.expanded_bytes = 0;
        }
        let counted = budget.least_bytes.saturating_sub(self.budget.map_or(0, |old| old.least_bytes));
        self.uncertain_bytes = if budget.free_bytes() > 0 {
            0
        } else {
            self.uncertain_bytes.saturating_sub(counted / hosts.max(1) as u64)
        };
        (self.budget, self.hosts, self.counted_bytes, self.is_revoked) = (Some(budget), hosts, ended_bytes, false);
    }
}

/// A write that counts against the share. Reports include it only when it has ended.
pub(super) struct Charge(Arc<PoolBudget>, u64);

impl Drop for Charge {
    fn drop(&mut self) {
        self.0.share.lock().ended_bytes += self.1;
    }
}

/// What the budgets of all pools need of their host.
struct Context {
    env: Env,
    meta: Arc<dyn Consensus>,
    stores: Pools,
    leader: mpsc::Sender<BudgetRequest>,
}

pub(super) struct PoolBudget {
    id: PoolId,
    context: Arc<Context>,
    pub share: Mutex<Share>,
    /// Writes that need a new budget queue here, so that none overtakes another.
    pub queue: tokio::sync::Mutex<()>,
    /// Held by the blocked write that asks for all of them.
    pub blocked: tokio::sync::Mutex<()>,
    pub turns: Turns,
}

impl PoolBudget {
    /// Charges a write if there is plenty of space, and renews the budget in the background when that is due.
    pub fn charge_if_plenty(self: &Arc<Self>, bytes: u64) -> Option<Charge> {
        let mut share = self.share.lock();
        self.renew(&mut share);
        (share.has_plenty(bytes) && self.queue.try_lock().is_ok()).then(|| self.charge(&mut share, bytes))
    }

    pub fn renew_if_due(self: &Arc<Self>) {
        self.renew(&mut self.share.lock());
    }

    fn renew(self: &Arc<Self>, share: &mut Share) {
        if !share.is_renewing && share.is_renewal_due(self.context.env.now()) {
            share.is_renewing = true;
            let this = Arc::clone(self);
            drop(self.context.env.spawn("renew budget", async move {
                this.ask(None, None).await;
                this.share.lock().is_renewing = false;
            }));
        }
    }

    /// Charges a write that adds so many bytes, if the budget covers it.
    pub fn charge_if_covered(self: &Arc<Self>, bytes: u64, is_overdue: bool) -> Option<Charge> {
        let mut share = self.share.lock();
        share.covers(bytes, is_overdue).then(|| self.charge(&mut share, bytes))
    }

    fn charge(self: &Arc<Self>, share: &mut Share, bytes: u64) -> Charge {
        share.admitted_bytes += bytes;
        Charge(Arc::clone(self), bytes)
    }

    /// Whether the leader says promptly that needed data and reservations take less than half of the limit.
    pub async fn is_half_free(&self) -> bool {
        let verdict = self.context.env.timeout(OPTIONAL_WAIT, self.ask(None, None)).await.flatten();
        verdict.is_some_and(|Verdict { budget, .. }| budget.most_bytes < budget.limit_bytes / 2)
    }

    /// Whether nothing limits new data: the leader does not respond, and neither its last budget nor a rebuild reserve is used up.
    pub fn is_unlimited(&self) -> bool {
        let share = self.share.lock();
        share.budget.is_none_or(|budget| share.is_unanswered && budget.fit(0) != Fit::Full)
            && Limit::of(&self.context.meta.view(), self.id).is_none_or(|limit| limit.free_bytes > 0)
    }

    pub fn revoke(&self) {
        self.share.lock().is_revoked = true;
    }

    /// See [`SpaceBudget`].
    pub async fn ask(&self, new_bytes: Option<u64>, blocked_for: Option<Duration>) -> Option<Verdict> {
        let (asked_at, ended_bytes) = (self.context.env.now(), self.share.lock().ended_bytes);
        let (sender, response) = oneshot::channel();
        // If the host is stopping, the sender is dropped.
        drop(self.context.leader.send((SpaceBudget { pool: self.id, new_bytes, blocked_for }, sender)).await);
        let verdict = response.await.ok().flatten();
        if let Some((pool, is_waived)) =
            self.context.stores.get(self.id).zip(verdict.and_then(|it| it.waives_stand_ins))
        {
            pool.waive_stand_ins(is_waived);
        }
        let hosts = self.context.meta.view().hosts.nodes.len();
        self.share.lock().update(verdict, hosts, asked_at, ended_bytes);
        verdict
    }
}

/// The accounts that all volumes of a host share.
pub(in crate::volumes) struct Ledger {
    context: OnceLock<Arc<Context>>,
    pools: Mutex<BTreeMap<PoolId, Arc<PoolBudget>>>,
    /// The bytes of all writes that wait for a budget or for the cleaner.
    pub delayed_bytes: AtomicU64,
    /// Bounds the blocks that wait without a time limit. Further writes fail, and all do once it is closed.
    pub waiting: Semaphore,
}

impl Ledger {
    pub fn new() -> Self {
        let (context, pools, delayed_bytes) = Default::default();
        Self { context, pools, delayed_bytes, waiting: Semaphore::new(WAITING_BLOCKS_MAX) }
    }

    pub fn connect(&self, env: &Env, meta: &Arc<dyn Consensus>, stores: &Pools) -> mpsc::Receiver<BudgetRequest> {
        let (leader, requests) = mpsc::channel(REQUESTS_MAX);
        let _ = self.context.set(Arc::new(Context {
            env: env.clone(),
            meta: Arc::clone(meta),
            stores: stores.clone(),
            leader,
        }));
        requests
    }

    /// `None` if nothing passes requests to a leader. Only full devices limit writes then.
    pub(super) fn of(&self, id: PoolId) -> Option<Arc<PoolBudget>> {
        let context = self.context.get()?;
        let new = || {
            let (share, queue, blocked, turns) = Default::default();
            Arc::new(PoolBudget { id, context: Arc::clone(context), share, queue, blocked, turns })
        };
        Some(Arc::clone(self.pools.lock().entry(id).or_insert_with(new)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many writes of ten bytes one of two hosts admits under a new budget.
    fn admitted(share: &mut Share, least_bytes: u64, most_bytes: u64) -> usize {
        let budget = Budget { limit_bytes: 20_000, least_bytes, most_bytes };
        share.update(
            Some(Verdict { budget, can_recount: true, ..Verdict::default() }),
            2,
            Moment(0),
            share.ended_bytes,
        );
        std::iter::from_fn(|| share.covers(10, false).then(|| share.admitted_bytes += 10)).count()
    }

    #[test]
    fn writes_in_flight_count_against_the_next_budget() {
        let mut share = Share::default();
        assert_eq!([(); 2].map(|()| admitted(&mut share, 0, 19_000)), [55, 0]);
        share.ended_bytes = 100;
        assert_eq!(admitted(&mut share, 0, 19_000), 10);
    }

    #[test]
    fn uncertain_admissions_end_until_a_recount_includes_them() {
        let mut share = Share::default();
        assert_eq!([10_000, 10_000, 10_040].map(|least| admitted(&mut share, least, 20_000)), [5, 0, 2]);
    }

    #[test]
    fn the_allowance_falls_to_that_of_the_reserve_with_writes_and_with_age() {
        let unsealed = Some((Unsealed { free_bytes: 1000, reserve_bytes: 100, parts: 10, volumes: 2 }, Moment(0)));
        let mut share = Share { unsealed, hosts: 2, ..Share::default() };
        let mut allowance = |bytes, now| share.note_write(bytes, now).map(|allowance| allowance.bytes);
        assert_eq!(allowance(0, Moment(0).after(3 * RENEWED_AFTER)), Some(10));
        assert_eq!([0, 200, 400].map(|bytes| allowance(bytes, Moment(0))), [100, 60, 10].map(Some));
    }

    #[test]
    fn expansion_in_a_full_pool_ends_until_a_count_shows_that_it_fits() {
        let mut share = Share::default();
        let tolerated = [20_000, 21_000, 20_100].map(|most| {
            admitted(&mut share, 20_000, most);
            (0..100).filter(|_| share.tolerates_expansion(10)).count()
        });
        assert_eq!(tolerated, [5, 0, 5]);
    }

    #[test]
    fn one_large_write_proceeds_if_recounts_stay_uncertain() {
        let budget = Some(Budget { limit_bytes: 20_000, least_bytes: 10_000, most_bytes: 20_000 });
        let mut share = Share { budget, can_recount: true, ..Share::default() };
        assert_eq!([false, true, true].map(|is_overdue| share.covers(500, is_overdue)), [false, true, false]);
    }
}
