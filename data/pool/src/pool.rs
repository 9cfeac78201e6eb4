//! The pool itself: what it holds, and what its host tells it.

use crate::background::Background;
use crate::backlog::Backlog;
use crate::bucket::{Bucket, Cold, Troubles};
use crate::config::PoolConfig;
use crate::error::PoolError;
use crate::garbage::Garbage;
use crate::helper::{self, Order};
use crate::load::{self, HedgeBudget};
use crate::salvage::Salvages;
use crate::space::Full;
use crate::stats::{PoolStats, Stats};
use crate::view::{PoolView, View};
use crate::{holes, plan, task};
use lsm_block::store::{Cooling, Holes, StoreError};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use xsan_env::{Buf, BufPool, Env, Mutex, RwLock};
use xsan_erasure::{Codec, Stripe};
use xsan_types::{DeviceId, PgId, PoolId, SEGMENT_BYTES_MAX, Scheme, SegmentName, ShardId, VolumeId};

/// Unit of the memory budget of seals.
const BUDGET_UNIT: u64 = 64 << 10;
/// Repairs in place that may wait or run at once; more are left to the next read that meets the damage.
const REPAIRS_MAX: usize = 32;

/// Segments over devices; see the crate's documentation. A volume uses it through a [`VolumeStore`](crate::VolumeStore).
pub struct Pool {
    pub(crate) env: Env,
    pub(crate) config: PoolConfig,
    pub(crate) codec: Codec,
    pub(crate) bufs: BufPool,
    pub(crate) stats: Stats,
    view: RwLock<Arc<View>>,
    /// Held while the next view is made.
    updating: Mutex<()>,
    /// See [`Pool::set_departing`].
    pub(crate) departing: RwLock<BTreeSet<DeviceId>>,
    /// Nanoseconds after which a read is late.
    late_after: AtomicU64,
    pub(crate) hedges: HedgeBudget,
    /// In units of [`BUDGET_UNIT`]; fair.
    encode_budget: Semaphore,
    pub(crate) backlog: Backlog,
    pub(crate) repairs: Arc<Semaphore>,
    pub(crate) salvages: Salvages,
    /// Shards that are being verified, or were recently.
    pub(crate) suspects: Arc<Mutex<BTreeSet<ShardId>>>,
    pub(crate) full: Full,
    pub(crate) background: Background,
    pub(crate) cold: Cold,
    pub(crate) garbage: Garbage,
}

impl Pool {
    /// A pool under its first map. Memory for I/O comes from `bufs`.
    ///
    /// # Errors
    /// The map does not fit the scheme.
    pub fn new(env: Env, config: PoolConfig, map: Arc<PoolView>, bufs: BufPool) -> Result<Self, PoolError> {
        let view = View::resolve(config.id, config.scheme.width(), &map, &config.loads)?;
        let permits = (config.limits.bytes / BUDGET_UNIT).clamp(1, u64::from(u32::MAX)) as usize;
        Ok(Self {
            codec: Codec::new(config.scheme),
            stats: Stats::new(&config.registry, &config.name),
            view: RwLock::new(Arc::new(view)),
            updating: Mutex::default(),
            departing: RwLock::default(),
            late_after: AtomicU64::new(load::LATE_MIN.as_nanos() as u64),
            hedges: HedgeBudget::new(),
            encode_budget: Semaphore::new(permits.min(Semaphore::MAX_PERMITS)),
            backlog: Backlog::default(),
            repairs: Arc::new(Semaphore::new(REPAIRS_MAX)),
            salvages: Salvages::new(),
            suspects: Arc::default(),
            full: Full::default(),
            background: Background::new(config.limits),
            cold: Cold::default(),
            garbage: Garbage::default(),
            env,
            config,
            bufs,
        })
    }

    /// A shard of `bytes` as it should be, computed from the others of its segment, in pieces, with its hash.
    ///
    /// # Errors
    /// `TooFew` and `Corrupt`: there are too few good ones, for now or for good.
    pub async fn compute_shard(
        self: &Arc<Self>,
        shard: ShardId,
        bytes: u64,
    ) -> Result<(Vec<Buf>, [u8; 32]), StoreError> {
        let work = holes::compute(Arc::clone(self), shard, bytes);
        task::run_beside(&self.env, "compute shard", work).await
    }

    /// Fills missing positions for an owner in another process, and returns those that are left. The others are on their
    /// devices, flushed. `None`: that has failed, has taken too long, or the owner has another map.
    pub async fn help(self: &Arc<Self>, order: Order) -> Option<Holes> {
        let worker = self.worker_for(order.segment);
        let work = helper::help(Arc::clone(self), order);
        task::run_beside(&worker, "help", async { Ok(work.await) }).await.ok()?
    }

    /// Goes on under another map; calls that have started may finish under the one before. A map of an older epoch than
    /// the one in use is ignored.
    ///
    /// # Errors
    /// The map does not fit the scheme; the pool keeps the one it has.
    pub fn set_view(self: &Arc<Self>, map: Arc<PoolView>) -> Result<(), PoolError> {
        let _alone = self.updating.lock();
        let current = Arc::clone(&self.view().map);
        if map.epoch < current.epoch {
            return Ok(());
        }
        let view = View::resolve(self.config.id, self.config.scheme.width(), &map, &self.config.loads)?;
        let is_change = map.differs(&current);
        // Another process may have met them first.
        let full = map.devices.iter().filter(|(_, device)| device.is_full).map(|(id, _)| *id);
        let newly_full: Vec<DeviceId> = full.filter(|id| self.full.devices.lock().insert(*id)).collect();
        self.judge_space(&view);
        // Appends use the reserve of a disk that is known to be full, so no refusal would move their journals.
        let can_move = newly_full.iter().any(|id| view.link(*id).is_some()) && !self.full.is_everywhere();
        *self.view.write() = Arc::new(view);
        if is_change || can_move {
            self.report_changes();
        }
        if !self.full.devices.lock().is_empty() {
            // While nobody writes, nobody else notices that there is space again.
            let pool = Arc::clone(self);
            drop(self.env.spawn("look for space", async move { pool.look_for_space().await }));
        }
        Ok(())
    }

    /// What becomes of segments that nobody touches, and the bucket where they lie then. The bucket is still read after cooling has ended.
    pub fn set_cooling(&self, cooling: Cooling, bucket: Option<Arc<dyn Bucket>>) {
        self.cold.set(cooling, bucket);
        self.config.news.coolings.send_modify(|count| *count += 1);
    }

    /// While `may_be_needed` is true, the pool neither deletes nor uploads objects. Only the first call has an effect.
    pub fn keep_objects_while(&self, may_be_needed: impl Fn() -> bool + Send + Sync + 'static) {
        self.garbage.may_be_needed.get_or_init(|| Box::new(may_be_needed));
    }

    /// Makes the cleaner treat devices as if they had only this share of their capacity (docs/design/space.md#the-rebuild-reserve).
    pub fn set_fill_percent(&self, percent: u8) {
        self.full.reserved_percent.store(100_u8.saturating_sub(percent), Ordering::Relaxed);
    }

    /// Names the devices whose hosts are about to stop, and returns whether that is a change. The caller then tells the volumes:
    /// as a change of the map, it would make all of them check their shards.
    pub fn set_departing(&self, devices: &BTreeSet<DeviceId>) -> bool {
        let mut departing = self.departing.write();
        std::mem::replace(&mut *departing, devices.clone()) != *devices
    }

    /// Sets whether new data goes without stand-ins, unless the pool requires them (docs/design/space.md#outages).
    pub fn waive_stand_ins(&self, is_waived: bool) {
        let before = self.full.waiver.lock().replace(is_waived);
        if before == Some(true) && !is_waived {
            tracing::info!(pool = %self.id(), "stand-ins are written again");
            self.report_changes();
        }
    }

    /// Whether a device had no space for new data when it was last asked.
    pub fn is_device_full(&self, device: DeviceId) -> bool {
        self.full.devices.lock().contains(&device)
    }

    /// Whether some group has all its positions online, and none on a full device.
    pub(crate) fn has_healthy_group(&self) -> bool {
        self.view().best_up == self.scheme().width() && !self.full.is_everywhere()
    }

    /// What is wrong with the bucket.
    pub fn bucket_troubles(&self) -> Troubles {
        self.cold.troubles(self.env.now()).clone()
    }

    /// Its identity.
    pub fn id(&self) -> PoolId {
        self.config.id
    }

    /// The devices that are online.
    pub fn devices(&self) -> Vec<DeviceId> {
        self.view().links().iter().filter(|link| link.up).map(|link| link.device).collect()
    }

    /// Where the repair of a segment runs. Each worker has its own connections, and one could not carry a rebuild.
    pub(crate) fn worker_for(&self, segment: SegmentName) -> Env {
        self.env.on_worker(plan::hash(segment.volume.0, segment.number) as usize)
    }

    /// What people call it.
    pub fn name(&self) -> &str {
        &self.config.name
    }

    /// The pool's redundancy.
    pub fn scheme(&self) -> Scheme {
        self.config.scheme
    }

    /// Counters so far.
    pub fn stats(&self) -> PoolStats {
        self.stats.snapshot()
    }

    /// The map in use.
    pub(crate) fn view(&self) -> Arc<View> {
        Arc::clone(&self.view.read())
    }

    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.config.news.changes.subscribe()
    }

    /// What `work` answers, or `None` as soon as the map fails the condition.
    pub(crate) async fn while_map<T>(&self, holds: impl Fn(&View) -> bool, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.until_map(|view| !holds(view)) => None,
        }
    }

    /// Completes when the map meets the condition.
    pub(crate) async fn until_map(&self, is_met: impl Fn(&View) -> bool) {
        let mut changes = self.changes();
        while !is_met(&self.view()) && changes.changed().await.is_ok() {}
    }

    /// Owners look at their sets and holes again.
    pub(crate) fn report_changes(&self) {
        self.config.news.changes.send_modify(|count| *count += 1);
    }

    /// Draws the conclusion for a map; whoever can give space back is told if there is none.
    pub(crate) fn judge_space(&self, view: &View) {
        if self.full.judge(view) {
            self.config.news.shortages.send_modify(|count| *count += 1);
        }
    }

    /// The geometry of a segment. Lengths come from registers and footers that were verified, so a wrong one is refused as
    /// a broken rule.
    pub(crate) fn stripe(&self, segment_bytes: u64) -> Result<Stripe, StoreError> {
        if segment_bytes > SEGMENT_BYTES_MAX {
            return Err(StoreError::Internal);
        }
        Stripe::new(self.scheme(), segment_bytes).map_err(|_| StoreError::Internal)
    }

    /// When a read counts as late.
    pub(crate) fn late_after(&self) -> Duration {
        Duration::from_nanos(self.late_after.load(Ordering::Relaxed))
    }

    /// Takes one device's new percentile into account.
    pub(crate) fn refresh_late_after(&self) {
        let view = self.view();
        let late = load::late_after(view.links().iter().filter(|link| link.is_eligible).map(|link| link.load.p99_us()));
        self.late_after.store(u64::try_from(late.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Waits until `bytes` of encoding memory are free; one job that is larger than all of it runs alone.
    pub(crate) async fn encode_memory(&self, bytes: u64) -> tokio::sync::SemaphorePermit<'_> {
        let most = (self.config.limits.bytes / BUDGET_UNIT).max(1);
        let units = u32::try_from(bytes.div_ceil(BUDGET_UNIT).min(most)).unwrap_or(u32::MAX);
        self.encode_budget.acquire_many(units).await.expect("the budget is never closed")
    }

    /// Devices for a journal set, whether or not they are departing.
    pub(crate) fn plan_set(&self, volume: VolumeId, avoid: &[DeviceId]) -> Result<Vec<DeviceId>, StoreError> {
        let (view, tolerates) = (self.view(), self.scheme().tolerates());
        let least = if view.has_one_domain_left() || tolerates == 0 { 1 } else { 2 };
        let plan = |avoid: &[DeviceId]| plan::plan_set(&view, volume, avoid, tolerates + 1, least);
        let planned = plan(avoid)?;
        let mut others = avoid.to_vec();
        others.extend(self.full.devices.lock().iter());
        // The witness does not replace a device that is only full.
        if !planned.iter().filter_map(|device| view.link(*device)).any(|link| link.is_witness()) {
            others.extend(view.links().iter().filter(|link| link.is_witness()).map(|link| link.device));
        }
        // A full device is not offline: no member is missing because of it.
        Ok(plan(&others).ok().filter(|others| others.len() == planned.len()).unwrap_or(planned))
    }

    /// The holes that an owner has to repair. It finds those of a lost target again when the position gets another one (P7).
    pub(crate) fn repairable(&self, pg: PgId, Holes(mut holes): Holes) -> Holes {
        let view = self.view();
        holes.retain(|index| !view.has_lost_target(pg, index.0.into()));
        Holes(holes)
    }
}
