//! Admits writes by the needed data of their pool, and keeps them waiting while garbage is in their way (docs/design/space.md).

use super::budgets::{Admitted, BudgetRequest, PoolBudget};
use super::capacity::Adding;
use super::turns::Kind;
use super::{Attached, Inner, VolumeManager};
use lsm_block::volume::SpaceQuery;
use lsm_block::{SegmentStore, VolumeError};
use raft_meta::format::SPACE_SINCE;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc;
use xsan_cluster::budget::{Allowance, Fit, Reclaim};
use xsan_cluster::reserve::Limit;
use xsan_cluster::usage::with_overhead;
use xsan_env::{Buf, Moment};
use xsan_pool::HomeStore;
use xsan_types::{BLOCK_BYTES, VolumeId};

/// How often a waiting write asks the leader: for a budget, and about full devices.
const ASK_EVERY: Duration = Duration::from_millis(100);
const ASK_BLOCKED_EVERY: Duration = Duration::from_millis(500);
/// How long a write that may fit waits for exact figures.
const RECOUNT_WITHIN: Duration = Duration::from_secs(8);
/// From so many bytes of waiting writes on a host, their volumes accept no further requests.
const DELAYED_BYTES_MAX: u64 = 64 << 20;
/// How long a refusal is reported. A guest that still needs the space retries.
const REFUSAL_REPORTED_FOR: Duration = Duration::from_secs(10);

impl VolumeManager {
    /// The requests that the caller must pass to the leader. Only the first call receives any.
    pub fn budget_requests(&self) -> mpsc::Receiver<BudgetRequest> {
        self.0.budgets.connect()
    }

    /// Does what the leader asks for.
    pub fn reclaim(&self, Reclaim { pool, revokes_budgets, .. }: Reclaim) {
        let view = self.view();
        let neighbors = view.pools.keys().copied().filter(|other| view.share_devices(pool, *other)).collect::<Vec<_>>();
        neighbors
            .iter()
            .filter(|_| revokes_budgets)
            .filter_map(|pool| self.0.budgets.of(*pool))
            .for_each(|budget| budget.revoke());
        let attached: Vec<Arc<Attached>> = self.0.attached.lock().values().cloned().collect();
        for attached in attached.iter().filter(|attached| neighbors.contains(&attached.pool())) {
            attached.volume.reclaim();
        }
    }
}

impl Attached {
    /// Whether a write was refused lately, and no new data was admitted since.
    pub(super) fn is_refused(&self) -> bool {
        self.refused_at.lock().is_some_and(|at| self.env.now().since(at) < REFUSAL_REPORTED_FOR)
    }

    /// Whether its writes wait, and may have to until offline devices return.
    pub(super) fn awaits_devices(&self) -> bool {
        let reported_at = || self.budgets.of(self.pool())?.share().awaits_devices_at;
        self.limits.delayed_bytes.load(Ordering::Relaxed) > 0
            && reported_at().is_some_and(|at| self.env.now().since(at) < REFUSAL_REPORTED_FOR)
    }

    /// Asks in the background whether stand-ins are still waived. A host without writes would not learn of the end otherwise.
    pub(super) fn renew_waiver(&self) {
        self.budgets.of(self.pool()).inspect(PoolBudget::renew_if_due);
    }

    /// Counts a write as waiting.
    fn delay(&self, data: &Buf) -> [Adding<'_>; 2] {
        self.limits.stalls.fetch_add(1, Ordering::Relaxed);
        [&self.limits.delayed_bytes, &self.budgets.delayed_bytes].map(|sum| Adding::to(sum, data.len() as u64))
    }

    pub(crate) fn waits_for_space(&self) -> bool {
        self.limits.delayed_bytes.load(Ordering::Relaxed) > 0 || self.store.is_full()
    }

    /// Whether its waiting writes, with those of other volumes, take too much memory.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.limits.delayed_bytes.load(Ordering::Relaxed) > 0
            && self.budgets.delayed_bytes.load(Ordering::Relaxed) >= DELAYED_BYTES_MAX
    }

    pub(crate) async fn wait_for_backlog(&self) {
        while self.is_backlogged() {
            self.env.sleep(ASK_EVERY).await;
        }
    }

    /// Counts a write of so many bytes, and passes the present allowance to the engine.
    fn note_write(&self, pool: &PoolBudget, bytes: u64) -> Allowance {
        let allowance = pool.share().note_write(bytes, self.env.now());
        // An older leader never gives one.
        let meanwhile =
            || if self.meta.view().version() < SPACE_SINCE { Allowance::UNLIMITED } else { Allowance::UNKNOWN };
        let allowance = allowance.unwrap_or_else(meanwhile);
        self.volume.limit_unsealed(allowance.bytes);
        allowance
    }

    fn refuse(&self) -> VolumeError {
        *self.refused_at.lock() = Some(self.env.now());
        self.note_failure();
        VolumeError::NoSpace
    }

    /// Completes when so many more bytes are within its reservation, or still may be after the time for a recount.
    async fn wait_for_reservation(&self, bytes: u64, arrived: Moment) {
        loop {
            self.env.sleep(ASK_EVERY).await;
            match self.fit_of_reservation(bytes) {
                Fit::Fits => return,
                Fit::Uncertain if self.env.now().since(arrived) >= RECOUNT_WITHIN => return,
                Fit::Uncertain | Fit::Full => {}
            }
        }
    }

    /// Whether no leader limits new data. An older one has no budgets, but records the limit of a rebuild reserve.
    fn is_unlimited(&self, pool: &PoolBudget) -> bool {
        let share = pool.share();
        (share.is_unanswered || share.budget.is_none())
            && share.budget.is_none_or(|budget| budget.fit(0) != Fit::Full)
            && Limit::of(&self.meta.view(), self.pool()).is_none_or(|limit| limit.free_bytes > 0)
    }

    /// Whether so many more bytes are within its reservation.
    fn fit_of_reservation(&self, bytes: u64) -> Fit {
        let reserved = self.meta.view().reserved_bytes(self.id);
        if reserved == 0 {
            return Fit::Full;
        }
        // The overhead of a small or scattered volume can exceed what its reservation adds for that.
        let is_unshared = self.meta.view().volume(self.id).is_some_and(|volume| volume.register().pins.is_empty());
        let (space, limit) = (self.volume.space_use(), with_overhead(reserved));
        if space.needed_bytes + bytes <= limit
            || is_unshared && self.volume.size().min(self.volume.live_bytes() + bytes) <= reserved
        {
            Fit::Fits
        } else if space.needed_bytes - space.uncounted_bytes + bytes <= reserved.midpoint(limit) {
            Fit::Uncertain
        } else {
            Fit::Full
        }
    }
}

/// Tells a volume whether it may store shared data twice: its pool is less than half full, and it has no reservation to use up.
pub(super) fn ample_space_query(manager: &Inner, id: VolumeId, store: &Arc<HomeStore>) -> SpaceQuery {
    let (budgets, meta, store) = (Arc::clone(&manager.budgets), Arc::clone(&manager.meta), Arc::clone(store));
    Box::new(move || {
        let pool = budgets.of(store.home().pool).filter(|_| meta.view().reserved_bytes(id) == 0);
        Box::pin(async move {
            let Some(pool) = pool else { return false };
            pool.is_half_free().await
        })
    })
}

/// Runs the `write` of this data unless needed data fills the pool. It stops waiting once `must_end` is true.
pub(super) async fn write<F: Future<Output = Result<(), VolumeError>>>(
    attached: &Attached,
    offset: u64,
    data: &Buf,
    write: impl Fn() -> F + Copy,
    must_end: impl Fn() -> bool,
) -> Result<(), VolumeError> {
    let end = offset.checked_add(data.len() as u64).filter(|end| *end <= attached.volume.size());
    let Some((pool, end)) = attached.budgets.of(attached.pool()).zip(end) else { return write().await };
    let touched_bytes = (end.div_ceil(BLOCK_BYTES) - offset / BLOCK_BYTES) * BLOCK_BYTES;
    // The slow paths are boxed, because every write would carry their state.
    let admitted = match pool.admit_if_plenty(touched_bytes) {
        None => Box::pin(admit(attached, &pool, offset, data, touched_bytes, &must_end)).await?,
        admitted => admitted,
    };
    let outcome = if attached.store.is_full() {
        Err(VolumeError::NoSpace)
    } else {
        let mut delayed = None;
        let gives_up = || {
            delayed.get_or_insert_with(|| attached.delay(data));
            if must_end() {
                Some(VolumeError::Closed)
            } else {
                attached.store.is_full().then_some(VolumeError::NoSpace)
            }
        };
        pool.turns.run(attached, Kind::Write, attached.note_write(&pool, touched_bytes), write, gives_up).await
    };
    let outcome = match outcome {
        Err(VolumeError::NoSpace) => {
            let _delayed = attached.delay(data);
            Box::pin(write_when_freed(attached, &pool, touched_bytes, write, &must_end)).await
        }
        outcome => outcome,
    };
    if outcome.is_ok() && admitted.is_some() {
        *attached.refused_at.lock() = None;
    }
    outcome
}

/// Runs a trim or a zeroing. It needs no budget, but its record needs an open segment.
pub(super) async fn trim<F: Future<Output = Result<(), VolumeError>>>(
    attached: &Attached,
    trim: impl FnOnce() -> F,
    must_end: impl Fn() -> bool,
) -> Result<(), VolumeError> {
    let Some(pool) = attached.budgets.of(attached.pool()) else { return trim().await };
    ask_at_first_use(attached, &pool).await;
    pool.renew_if_due();
    let gives_up = || must_end().then_some(VolumeError::Closed);
    pool.turns.run(attached, Kind::Trim, attached.note_write(&pool, 0), trim, gives_up).await
}

/// Waits briefly for the first budget of a pool.
async fn ask_at_first_use(attached: &Attached, pool: &PoolBudget) {
    let is_first = || pool.share().asked_at.is_none();
    if is_first() {
        let _queued = pool.queue.lock().await;
        if is_first() && attached.env.timeout(ASK_EVERY, pool.ask(None, None)).await.is_none() {
            pool.share().asked_at.get_or_insert(Moment::default());
        }
    }
}

/// Completes when a write may begin. `None`: it does not count against the budget.
async fn admit(
    attached: &Attached,
    pool: &Arc<PoolBudget>,
    offset: u64,
    data: &Buf,
    touched_bytes: u64,
    must_end: &impl Fn() -> bool,
) -> Result<Option<Admitted>, VolumeError> {
    let arrived = attached.env.now();
    ask_at_first_use(attached, pool).await;
    if attached.is_unlimited(pool) {
        return Ok(None);
    }
    if let Some(admitted) = pool.admit_if_plenty(touched_bytes) {
        return Ok(Some(admitted));
    }
    // A write does not need the index, so it must not fail with it.
    let bytes = attached.volume.growth(offset, data, true).await.unwrap_or(0);
    if bytes == 0 || attached.fit_of_reservation(bytes) == Fit::Fits {
        return Ok(None);
    }
    let is_overwrite =
        bytes < touched_bytes && attached.volume.growth(offset, data, false).await.is_ok_and(|new| new == 0);
    if is_overwrite && pool.share().tolerates_expansion(bytes) {
        return Ok(None);
    }
    let _delayed = attached.delay(data);
    // A reservation does not depend on the writes of other volumes that are ahead in the queue.
    tokio::select! {
        biased;
        outcome = wait_for_budget(attached, pool, bytes, arrived, must_end) => outcome,
        () = attached.wait_for_reservation(bytes, arrived) => Ok(None),
    }
}

/// Queues a write that adds so many bytes, until a budget covers it or a count refuses it.
async fn wait_for_budget(
    attached: &Attached,
    pool: &Arc<PoolBudget>,
    bytes: u64,
    arrived: Moment,
    must_end: &impl Fn() -> bool,
) -> Result<Option<Admitted>, VolumeError> {
    let (env, mut is_exhausted) = (&attached.env, false);
    let _queued = pool.queue.lock().await;
    for round in 0.. {
        if let Some(admitted) = pool.admit_if_covered(bytes, env.now().since(arrived) >= RECOUNT_WITHIN) {
            return Ok(Some(admitted));
        }
        let reservation = attached.fit_of_reservation(bytes);
        if attached.is_unlimited(pool) || reservation == Fit::Fits {
            break;
        }
        let is_full = {
            let share = pool.share();
            (round > 0 || share.asked_at > Some(arrived))
                && (share.is_unanswered || share.budget.is_none_or(|budget| budget.fit(bytes) == Fit::Full))
        };
        if (is_full || is_exhausted) && reservation == Fit::Full {
            return Err(attached.refuse());
        }
        if must_end() {
            return Err(VolumeError::Closed);
        }
        // A volume that was closed or has another owner answers the write itself.
        if round > 0 && env.timeout(ASK_EVERY, attached.volume.stopped()).await.is_some() {
            break;
        }
        let waited = (round > 0).then(|| env.now().since(arrived));
        is_exhausted = pool.ask(Some(bytes), waited).await.is_some_and(|verdict| verdict.is_exhausted);
    }
    Ok(None)
}

/// Repeats a write that meets full devices, until the leader finds that nothing more can be reclaimed, now or later.
async fn write_when_freed<F: Future<Output = Result<(), VolumeError>>>(
    attached: &Attached,
    pool: &PoolBudget,
    bytes: u64,
    write: impl Fn() -> F,
    must_end: &impl Fn() -> bool,
) -> Result<(), VolumeError> {
    let (env, began) = (&attached.env, attached.env.now());
    let ask = async {
        // The oldest write keeps the lock, because the decision depends on how long it has waited.
        let _asking = pool.blocked.lock().await;
        loop {
            env.sleep(ASK_BLOCKED_EVERY).await;
            let waits_for_turn = pool.turns.are_contended() && !attached.store.is_full();
            let verdict = if waits_for_turn { None } else { pool.ask(None, Some(env.now().since(began))).await };
            pool.share().exhausted_at = verdict.filter(|verdict| verdict.is_exhausted).map(|_| env.now());
        }
    };
    let retry = async {
        loop {
            let tried_at = env.now();
            let is_exhausted = || attached.store.is_full() && pool.share().exhausted_at > Some(tried_at);
            let gives_up = || (must_end() || is_exhausted()).then_some(VolumeError::NoSpace);
            match pool.turns.run(attached, Kind::Write, attached.note_write(pool, bytes), &write, gives_up).await {
                Err(VolumeError::NoSpace) if must_end() => return Err(VolumeError::Closed),
                Err(VolumeError::NoSpace) => {}
                outcome => return outcome,
            }
            if pool.share().exhausted_at > Some(tried_at) {
                return Err(attached.refuse());
            }
        }
    };
    tokio::select! {
        biased;
        outcome = retry => outcome,
        never = ask => never,
    }
}
