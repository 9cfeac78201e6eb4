//! The one step that admits a change of a volume, and all that a change waits for (docs/design/space.md#permits).

use super::budget::{Charge, PoolBudget};
use super::turns::Kind;
use super::{Attached, Counted};
use lsm_block::{SegmentStore, VolumeError};
use raft_meta::OnFull;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::SemaphorePermit;
use xsan_cluster::budget::{Allowance, Fit};
use xsan_cluster::usage::with_overhead;
use xsan_env::{Buf, Moment};
use xsan_types::BLOCK_BYTES;

/// How often a waiting write asks the leader: for a budget, and about full devices.
const ASK_EVERY: Duration = Duration::from_millis(100);
const ASK_BLOCKED_EVERY: Duration = Duration::from_millis(500);
/// How long a write that may fit waits for exact figures.
const RECOUNT_WITHIN: Duration = Duration::from_secs(8);
/// How often a refused write is repeated with `on_full = wait`.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// What is to be admitted. Data comes with its offset.
#[derive(Clone, Copy)]
pub(super) enum Change<'a> {
    Write(u64, &'a Buf),
    /// Blocks of the volume's source. They are exempt from its quota, and their copy retries by itself.
    Fill(u64, &'a Buf),
    /// A trim or a zeroing. It needs no budget, but its record needs an open segment.
    Trim,
}

/// The right of one change to take space. Dropping it settles all accounts.
pub(super) struct Permit<'a> {
    attached: &'a Attached,
    change: Change<'a>,
    client_left: &'a AtomicBool,
    /// The size of its data, and of the blocks which that touches.
    data_bytes: u64,
    touched_bytes: u64,
    _quota: Option<Counted<'a>>,
    /// `None`: only the engine limits it.
    pool: Option<Arc<PoolBudget>>,
    /// `None`: it does not count against the budget.
    charge: Option<Charge>,
    /// Its place among the writes that wait without a time limit.
    waiting: Option<SemaphorePermit<'a>>,
}

impl<'a> Permit<'a> {
    /// Waits until a change fits into the quota of its volume and into its pool. The slow paths are boxed, because every write
    /// would carry their state.
    pub async fn admit(
        attached: &'a Attached,
        change: Change<'a>,
        client_left: &'a AtomicBool,
    ) -> Result<Self, VolumeError> {
        let (offset, data_bytes) = match change {
            Change::Write(offset, data) | Change::Fill(offset, data) => (offset, data.len() as u64),
            Change::Trim => (0, 0),
        };
        let touched_bytes = (offset % BLOCK_BYTES + data_bytes).next_multiple_of(BLOCK_BYTES);
        let (Attached { env, volume, .. }, quota) = (attached, &attached.account.quota);
        let limit = matches!(change, Change::Write(..)).then(|| attached.meta.view().quota(attached.id)).flatten();
        let (_quota, pool, charge, waiting) = (None, None, None, None);
        let mut permit =
            Self { attached, change, client_left, data_bytes, touched_bytes, _quota, pool, charge, waiting };
        if let Some(limit) = limit {
            permit._quota = Some(match quota.admit(volume, limit, touched_bytes) {
                Some(counted) => counted,
                None => {
                    Box::pin(quota.admit_exactly(env, volume, limit, offset, data_bytes, || permit.must_end())).await?
                }
            });
        }
        if let Err(error) = permit.enter_pool().await {
            Box::pin(permit.renew(error)).await?;
        }
        Ok(permit)
    }

    /// Calls the engine, and repeats that for as long as the change may wait for space or for a key.
    pub async fn run<F>(&mut self, operation: impl Fn() -> F) -> Result<(), VolumeError>
    where
        F: Future<Output = Result<(), VolumeError>>,
    {
        while let Err(error) = self.attempt(&operation).await {
            Box::pin(self.renew(error)).await?;
        }
        if self.charge.is_some() {
            *self.attached.account.refused_at.lock() = None;
        }
        Ok(())
    }

    /// Waits until a change that has failed is admitted again. Returns the error if it must not wait.
    async fn renew(&mut self, mut error: VolumeError) -> Result<(), VolumeError> {
        let attached = self.attached;
        self.charge = None;
        loop {
            let lacks_key = matches!(error, VolumeError::MissingKey { .. });
            let lacks_space = matches!((&error, self.change), (VolumeError::NoSpace, Change::Write(..)))
                && attached.meta.view().on_full(attached.pool()) == OnFull::Wait;
            if !(lacks_key || lacks_space) || self.must_end() {
                return Err(error);
            }
            attached.account.stalls.fetch_add(1, Ordering::Relaxed);
            // A key that is only being stored arrives soon, so such a change must not fail.
            if self.waiting.is_none() && (lacks_space || attached.is_cluster_key_missing()) {
                let blocks = u32::try_from(self.data_bytes / BLOCK_BYTES + 1).unwrap_or(u32::MAX);
                self.waiting = match self.change {
                    Change::Write(..) => Some(attached.ledger.waiting.try_acquire_many(blocks).map_err(|_| error)?),
                    Change::Fill(..) => return Err(error),
                    Change::Trim => None,
                };
            }
            if lacks_key {
                attached.wait_for_key().await;
            } else if attached.env.timeout(RETRY_AFTER, attached.volume.stopped()).await.is_some() {
                return Err(VolumeError::Closed);
            }
            let Err(next) = self.enter_pool().await else { return Ok(()) };
            error = next;
        }
    }

    fn must_end(&self) -> bool {
        self.client_left.load(Ordering::Relaxed) || self.attached.ledger.waiting.is_closed()
    }

    /// Counts it as waiting.
    fn delay(&self) -> [Counted<'a>; 2] {
        let Attached { account, ledger, .. } = self.attached;
        account.stalls.fetch_add(1, Ordering::Relaxed);
        [&account.delayed_bytes, &ledger.delayed_bytes].map(|sum| {
            sum.fetch_add(self.data_bytes, Ordering::Relaxed);
            Counted(sum, self.data_bytes)
        })
    }

    fn refuse(&self) -> VolumeError {
        *self.attached.account.refused_at.lock() = Some(self.attached.env.now());
        self.attached.note_failure();
        VolumeError::NoSpace
    }

    /// Charges it to the budget of the pool that the volume has now.
    async fn enter_pool(&mut self) -> Result<(), VolumeError> {
        self.pool = self.attached.ledger.of(self.attached.pool());
        let Some(pool) = &self.pool else { return Ok(()) };
        match self.change {
            Change::Trim => {
                self.ask_at_first_use(pool).await;
                pool.renew_if_due();
            }
            // The engine rejects it.
            Change::Write(offset, _) | Change::Fill(offset, _)
                if offset.checked_add(self.data_bytes).is_none_or(|end| end > self.attached.volume.size()) =>
            {
                self.pool = None
            }
            Change::Write(offset, data) | Change::Fill(offset, data) => {
                self.charge = match pool.charge_if_plenty(self.touched_bytes) {
                    None => Box::pin(self.charge_exactly(pool, offset, data)).await?,
                    charge => charge,
                }
            }
        }
        Ok(())
    }

    /// Waits briefly for the first budget of a pool.
    async fn ask_at_first_use(&self, pool: &PoolBudget) {
        let is_first = || pool.share.lock().asked_at.is_none();
        if is_first() {
            let _queued = pool.queue.lock().await;
            if is_first() && self.attached.env.timeout(ASK_EVERY, pool.ask(None, None)).await.is_none() {
                pool.share.lock().asked_at.get_or_insert_default();
            }
        }
    }

    /// Charges only what a write adds, in a pool that may be short of space.
    async fn charge_exactly(
        &self,
        pool: &Arc<PoolBudget>,
        offset: u64,
        data: &Buf,
    ) -> Result<Option<Charge>, VolumeError> {
        let (volume, arrived) = (&self.attached.volume, self.attached.env.now());
        self.ask_at_first_use(pool).await;
        if pool.is_unlimited() {
            return Ok(None);
        }
        if let Some(charge) = pool.charge_if_plenty(self.touched_bytes) {
            return Ok(Some(charge));
        }
        // A write does not need the index, so it must not fail with it.
        let bytes = volume.growth(offset, data, true).await.unwrap_or(0);
        if bytes == 0 || self.fit_of_reservation(bytes) == Fit::Fits {
            return Ok(None);
        }
        let is_overwrite =
            bytes < self.touched_bytes && volume.growth(offset, data, false).await.is_ok_and(|new| new == 0);
        if is_overwrite && pool.share.lock().tolerates_expansion(bytes) {
            return Ok(None);
        }
        let _delayed = self.delay();
        // A reservation does not depend on the writes of other volumes that are ahead in the queue.
        tokio::select! {
            biased;
            outcome = self.wait_for_budget(pool, bytes, arrived) => outcome,
            () = self.wait_for_reservation(bytes, arrived) => Ok(None),
        }
    }

    /// Queues a write that adds so many bytes, until a budget covers it or a count refuses it.
    async fn wait_for_budget(
        &self,
        pool: &Arc<PoolBudget>,
        bytes: u64,
        arrived: Moment,
    ) -> Result<Option<Charge>, VolumeError> {
        let (env, mut is_exhausted) = (&self.attached.env, false);
        let _queued = pool.queue.lock().await;
        for round in 0.. {
            if let Some(charge) = pool.charge_if_covered(bytes, env.now().since(arrived) >= RECOUNT_WITHIN) {
                return Ok(Some(charge));
            }
            let reservation = self.fit_of_reservation(bytes);
            if pool.is_unlimited() || reservation == Fit::Fits {
                break;
            }
            let is_full = {
                let share = pool.share.lock();
                (round > 0 || share.asked_at > Some(arrived))
                    && (share.is_unanswered || share.budget.is_none_or(|budget| budget.fit(bytes) == Fit::Full))
            };
            if (is_full || is_exhausted) && reservation == Fit::Full {
                return Err(self.refuse());
            }
            if self.must_end() {
                return Err(VolumeError::Closed);
            }
            // A volume that was closed or has another owner answers the write itself.
            if round > 0 && env.timeout(ASK_EVERY, self.attached.volume.stopped()).await.is_some() {
                break;
            }
            let waited = (round > 0).then(|| env.now().since(arrived));
            is_exhausted = pool.ask(Some(bytes), waited).await.is_some_and(|verdict| verdict.is_exhausted);
        }
        Ok(None)
    }

    /// Completes when so many more bytes are within the volume's reservation, or still may be after the time for a recount.
    async fn wait_for_reservation(&self, bytes: u64, arrived: Moment) {
        let env = &self.attached.env;
        loop {
            env.sleep(ASK_EVERY).await;
            match self.fit_of_reservation(bytes) {
                Fit::Fits => return,
                Fit::Uncertain if env.now().since(arrived) >= RECOUNT_WITHIN => return,
                Fit::Uncertain | Fit::Full => {}
            }
        }
    }

    /// Whether so many more bytes are within the volume's reservation.
    fn fit_of_reservation(&self, bytes: u64) -> Fit {
        let (Attached { id, volume, .. }, view) = (self.attached, self.attached.meta.view());
        let reserved = view.reserved_bytes(*id);
        if reserved == 0 {
            return Fit::Full;
        }
        // The overhead of a small or scattered volume can exceed what its reservation adds for that.
        let is_unshared = view.volume(*id).is_some_and(|volume| volume.register().pins.is_empty());
        let (space, limit) = (volume.space_use(), with_overhead(reserved));
        if space.needed_bytes + bytes <= limit
            || is_unshared && volume.size().min(volume.live_bytes() + bytes) <= reserved
        {
            Fit::Fits
        } else if space.needed_bytes - space.uncounted_bytes + bytes <= reserved.midpoint(limit) {
            Fit::Uncertain
        } else {
            Fit::Full
        }
    }

    /// Calls the engine. An admitted write that meets full devices waits for the cleaner.
    async fn attempt<F>(&self, operation: &impl Fn() -> F) -> Result<(), VolumeError>
    where
        F: Future<Output = Result<(), VolumeError>>,
    {
        let Some(pool) = &self.pool else { return operation().await };
        let is_write = !matches!(self.change, Change::Trim);
        let is_blocked = || is_write && self.attached.store.is_full();
        if !is_blocked() {
            let mut delayed = None;
            let gives_up = || {
                if is_write {
                    delayed.get_or_insert_with(|| self.delay());
                }
                if self.must_end() { Some(VolumeError::Closed) } else { is_blocked().then_some(VolumeError::NoSpace) }
            };
            match self.in_turn(pool, operation, gives_up).await {
                Err(VolumeError::NoSpace) if is_write => {}
                outcome => return outcome,
            }
        }
        Box::pin(self.write_when_freed(pool, operation)).await
    }

    /// Passes the present allowance for unsealed data to the engine, and calls it in a turn if that allowance requires one.
    fn in_turn<F: Future<Output = Result<(), VolumeError>>>(
        &self,
        pool: &PoolBudget,
        operation: impl FnOnce() -> F,
        gives_up: impl FnMut() -> Option<VolumeError>,
    ) -> impl Future<Output = Result<(), VolumeError>> {
        let now = self.attached.env.now();
        let allowance = pool.share.lock().note_write(self.touched_bytes, now).unwrap_or(Allowance::UNKNOWN);
        self.attached.volume.limit_unsealed(allowance.bytes);
        let kind = if matches!(self.change, Change::Trim) { Kind::Trim } else { Kind::Write };
        pool.turns.run(self.attached, kind, allowance, operation, gives_up)
    }

    /// Repeats a write that meets full devices, until the leader finds that nothing more can be reclaimed, now or later.
    async fn write_when_freed<F>(&self, pool: &PoolBudget, write: &impl Fn() -> F) -> Result<(), VolumeError>
    where
        F: Future<Output = Result<(), VolumeError>>,
    {
        let Attached { env, store, .. } = self.attached;
        let (_delayed, began) = (self.delay(), env.now());
        let ask = async {
            // The oldest write keeps the lock, because the decision depends on how long it has waited.
            let _asking = pool.blocked.lock().await;
            loop {
                env.sleep(ASK_BLOCKED_EVERY).await;
                let waits_for_turn = pool.turns.are_contended() && !store.is_full();
                let verdict = if waits_for_turn { None } else { pool.ask(None, Some(env.now().since(began))).await };
                pool.share.lock().exhausted_at = verdict.filter(|verdict| verdict.is_exhausted).map(|_| env.now());
            }
        };
        let retry = async {
            loop {
                let tried_at = env.now();
                let is_exhausted = || pool.share.lock().exhausted_at > Some(tried_at);
                let gives_up =
                    || (self.must_end() || store.is_full() && is_exhausted()).then_some(VolumeError::NoSpace);
                match self.in_turn(pool, write, gives_up).await {
                    Err(VolumeError::NoSpace) if self.must_end() => return Err(VolumeError::Closed),
                    Err(VolumeError::NoSpace) if is_exhausted() => return Err(self.refuse()),
                    Err(VolumeError::NoSpace) => {}
                    outcome => return outcome,
                }
            }
        };
        tokio::select! {
            biased;
            outcome = retry => outcome,
            never = ask => never,
        }
    }
}
