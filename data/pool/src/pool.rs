//! The pool itself: what it holds, and the trait it implements.

use crate::background::{self, Background};
use crate::backlog::Backlog;
use crate::bucket::{self, Bucket, Cold, Troubles};
use crate::config::PoolConfig;
use crate::error::PoolError;
use crate::garbage::{self, Garbage};
use crate::helper::{self, Filled, Order};
use crate::load::{self, HedgeBudget};
use crate::put::Claim;
use crate::salvage::Salvages;
use crate::space::Full;
use crate::stand_ins::{self, Ledger};
use crate::stats::{PoolStats, Stats};
use crate::view::{JournalRank, PoolView, View};
use crate::{holes, members, plan, read, rows, seal, task};
use lsm_block::segment::Band;
use lsm_block::store::stand_ins::original;
use lsm_block::store::{
    Cooling, CopyOf, GroupLoss, HeldShard, Holes, Home, Move, NewMember, Permit, PoolSpace, RowWriter, SegmentRead,
    SegmentStore, StoreError, StoreResult, WantedBy, Work,
};
use std::collections::BTreeSet;
use std::convert::identity;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Buf, BufPool, Env, Mutex, RwLock};
use xsan_erasure::{Codec, Stripe};
use xsan_types::{
    Appended, ClosedMember, DeviceId, Epoch, FlushRequest, Generation, MemberRef, PgId, PoolId, RegisterView,
    SEGMENT_BYTES_MAX, Scheme, SealedSegment, SegmentName, SetId, ShardId, ShardIndex, VolumeId,
};
use xsan_wire::node::{CreateMember, CreatedMember};

/// Unit of the memory budget of seals.
const BUDGET_UNIT: u64 = 64 << 10;
/// Repairs in place that may wait or run at once; more are left to the next read that meets the damage.
const REPAIRS_MAX: usize = 32;

/// Segments over devices; see the crate's documentation. Cheap to clone, clones are the same pool.
#[derive(Clone)]
pub struct Pool {
    shared: Arc<Shared>,
}

/// What the parts of a pool share.
pub(crate) struct Shared {
    pub(crate) env: Env,
    pub(crate) config: PoolConfig,
    pub(crate) codec: Codec,
    pub(crate) bufs: BufPool,
    pub(crate) stats: Stats,
    view: RwLock<Arc<View>>,
    /// Held while the next view is made.
    updating: Mutex<()>,
    /// See [`Pool::set_departing`].
    departing: RwLock<BTreeSet<DeviceId>>,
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
            shared: Arc::new(Shared {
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
            }),
        })
    }

    /// A shard of `bytes` as it should be, computed from the others of its segment, in pieces, with its hash.
    ///
    /// # Errors
    /// `TooFew` and `Corrupt`: there are too few good ones, for now or for good.
    pub async fn compute_shard(&self, shard: ShardId, bytes: u64) -> Result<(Vec<Buf>, [u8; 32]), StoreError> {
        let work = holes::compute(Arc::clone(&self.shared), shard, bytes);
        task::run_beside(&self.shared.env, "compute shard", work).await
    }

    /// Fills missing positions for an owner in another process. `None`: that has failed, has taken too long, or the owner
    /// has another map.
    pub async fn help(&self, order: Order) -> Option<Filled> {
        let worker = self.worker_for(order.segment);
        let work = helper::help(Arc::clone(&self.shared), order);
        task::run_beside(&worker, "help", async { Ok(work.await) }).await.ok()?
    }

    /// Goes on under another map; calls that have started may finish under the one before. A map of an older epoch than
    /// the one in use is ignored.
    ///
    /// # Errors
    /// The map does not fit the scheme; the pool keeps the one it has.
    pub fn set_view(&self, map: Arc<PoolView>) -> Result<(), PoolError> {
        let shared = &self.shared;
        let _alone = shared.updating.lock();
        let current = Arc::clone(&shared.view().map);
        if map.epoch < current.epoch {
            return Ok(());
        }
        let view = View::resolve(shared.config.id, shared.config.scheme.width(), &map, &shared.config.loads)?;
        let is_change = map.differs(&current);
        // Another process may have met them first.
        let full = map.devices.iter().filter(|(_, device)| device.is_full).map(|(id, _)| *id);
        let newly_full: Vec<DeviceId> = full.filter(|id| shared.full.devices.lock().insert(*id)).collect();
        shared.judge_space(&view);
        // Appends use the reserve of a disk that is known to be full, so no refusal would move their journals.
        let can_move = newly_full.iter().any(|id| view.link(*id).is_some()) && !shared.full.is_everywhere();
        *shared.view.write() = Arc::new(view);
        if is_change || can_move {
            shared.report_changes();
        }
        if !shared.full.devices.lock().is_empty() {
            // While nobody writes, nobody else notices that there is space again.
            let shared = Arc::clone(shared);
            drop(shared.env.clone().spawn("room", async move { shared.look_for_space().await }));
        }
        Ok(())
    }

    /// What becomes of segments that nobody touches, and the bucket where they lie then. One that is given up is still asked.
    pub fn set_cooling(&self, cooling: Cooling, bucket: Option<Arc<dyn Bucket>>) {
        self.shared.cold.set(cooling, bucket);
        self.shared.config.news.coolings.send_modify(|count| *count += 1);
    }

    /// While `may_be_needed` is true, the pool neither deletes nor uploads objects. Only the first call has an effect.
    pub fn keep_objects_while(&self, may_be_needed: impl Fn() -> bool + Send + Sync + 'static) {
        self.shared.garbage.may_be_needed.get_or_init(|| Box::new(may_be_needed));
    }

    /// Makes the cleaner treat devices as if they had only this share of their capacity (docs/design/space.md#the-rebuild-reserve).
    pub fn set_fill_percent(&self, percent: u8) {
        self.shared.full.reserved_percent.store(100_u8.saturating_sub(percent), Ordering::Relaxed);
    }

    /// Names the devices whose hosts are about to stop, and returns whether that is a change. The caller then tells the volumes:
    /// as a change of the map, it would make all of them check their shards.
    pub fn set_departing(&self, devices: &BTreeSet<DeviceId>) -> bool {
        let mut departing = self.shared.departing.write();
        std::mem::replace(&mut *departing, devices.clone()) != *devices
    }

    /// Sets whether new data goes without stand-ins, unless the pool requires them (docs/design/space.md#outages).
    pub fn waive_stand_ins(&self, is_waived: bool) {
        let before = self.shared.full.waiver.lock().replace(is_waived);
        if before == Some(true) && !is_waived {
            tracing::info!(pool = %self.id(), "stand-ins are written again");
            self.report_changes();
        }
    }

    /// Whether a device had no space for new data when it was last asked.
    pub fn is_device_full(&self, device: DeviceId) -> bool {
        self.shared.full.devices.lock().contains(&device)
    }

    /// Whether some group has all its positions online, and none on a full device.
    pub(crate) fn has_healthy_group(&self) -> bool {
        self.shared.view().best_up == self.scheme().width() && !self.shared.full.is_everywhere()
    }

    /// What is wrong with the bucket.
    pub fn bucket_troubles(&self) -> Troubles {
        self.shared.cold.troubles.lock().clone()
    }

    /// Its identity.
    pub fn id(&self) -> PoolId {
        self.shared.config.id
    }

    pub(crate) fn report_changes(&self) {
        self.shared.report_changes();
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Seals a segment, and records its stand-ins in the `ledger` of its volume.
    pub(crate) fn seal_for(
        &self,
        ledger: Arc<Ledger>,
        segment: SegmentName,
        body: Vec<Buf>,
        claim: Claim,
    ) -> StoreResult<Holes> {
        let name = if matches!(claim, Claim::Copy { .. }) { "copy" } else { "seal" };
        task::run_beside(&self.shared.env, name, seal::seal(Arc::clone(&self.shared), segment, body, claim, ledger))
    }

    /// Fills holes, and looks after their stand-ins.
    pub(crate) fn repair_for(
        &self,
        ledger: Arc<Ledger>,
        segment: SegmentName,
        bytes: u64,
        holes: Holes,
    ) -> StoreResult<Holes> {
        let (shared, offered) = (Arc::clone(&self.shared), background::offer(&self.shared, segment.volume));
        task::run_beside(&self.worker_for(segment), "fill holes", async move {
            let _offered = offered;
            let left = helper::repair(Arc::clone(&shared), segment, bytes, holes.clone()).await?;
            stand_ins::after_repair(&shared, &ledger, (segment, bytes), &holes.0, &left.0).await;
            Ok(shared.repairable(segment.pg, left))
        })
    }

    /// Where the repair of a segment runs. Each worker has its own connections, and one could not carry a rebuild.
    fn worker_for(&self, segment: SegmentName) -> Env {
        self.shared.env.on_worker(plan::hash(segment.volume.0, segment.number) as usize)
    }

    pub(crate) fn has_bucket(&self) -> bool {
        self.shared.cold.bucket().is_some()
    }

    /// What people call it.
    pub fn name(&self) -> &str {
        &self.shared.config.name
    }

    /// The pool's redundancy.
    pub fn scheme(&self) -> Scheme {
        self.shared.config.scheme
    }

    /// Counters so far.
    pub fn stats(&self) -> PoolStats {
        self.shared.stats.snapshot()
    }
}

impl Shared {
    /// The map in use.
    pub(crate) fn view(&self) -> Arc<View> {
        Arc::clone(&self.view.read())
    }

    pub(crate) fn scheme(&self) -> Scheme {
        self.config.scheme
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
    fn plan_set(&self, volume: VolumeId, avoid: &[DeviceId]) -> Result<Vec<DeviceId>, StoreError> {
        let view = self.view();
        let plan =
            |avoid: &[DeviceId]| plan::plan_set(&view, volume, avoid, self.members_wanted(), self.members_least());
        let planned = plan(avoid)?;
        let mut others = avoid.to_vec();
        others.extend(self.full.devices.lock().iter());
        // The witness does not replace a device that is only full.
        if !planned.iter().filter_map(|device| view.link(*device)).any(|link| link.is_witness()) {
            others.extend(view.links().iter().filter(|link| link.is_witness()).map(|link| link.device));
        }
        // Full is not away: no member is missing because of it.
        Ok(plan(&others).ok().filter(|others| others.len() == planned.len()).unwrap_or(planned))
    }

    /// Members of a full set.
    fn members_wanted(&self) -> usize {
        self.scheme().tolerates() + 1
    }

    /// Members below which there is no set.
    fn members_least(&self) -> usize {
        if self.view().has_one_domain_left() || self.scheme().tolerates() == 0 { 1 } else { 2 }
    }

    /// The holes that an owner has to repair. It finds those of a lost target again when the position gets another one (P7).
    pub(crate) fn repairable(&self, pg: PgId, Holes(mut holes): Holes) -> Holes {
        let view = self.view();
        holes.retain(|index| !view.has_lost_target(pg, index.0.into()));
        Holes(holes)
    }
}

/// Reads from the positions, the bucket or stand-ins.
fn read_anywhere(shared: &Arc<Shared>, read: SegmentRead) -> StoreResult<Buf> {
    let bucket = shared.cold.bucket().filter(|_| read.may_be_cold);
    let has_bucket = bucket.is_some();
    let first = match bucket {
        None => read::read(shared, read.clone()),
        Some(bucket) => bucket::read(shared, bucket, read.clone()),
    };
    read::or_stand_ins(shared, read, has_bucket, first)
}

impl SegmentStore for Pool {
    fn home(&self) -> Home {
        Home { pool: self.id(), change: 0, index_pool: self.shared.view().map.index_pool }
    }

    fn data_shards(&self, _: PgId) -> usize {
        self.shared.scheme().k()
    }

    fn rows_possible(&self) -> bool {
        let view = self.shared.view();
        // A flush would wait for the rows on the slow disks.
        view.best_up == self.shared.scheme().width()
            && view.map.journal_class.is_none()
            // When a host stops, a flush would wait until the open rows have crossed the link to the witness.
            && (view.witness.is_none() || self.shared.departing.read().is_empty())
    }

    fn lacks_band(&self, segment: SegmentName, band: Band) -> BoxFuture<'static, bool> {
        let shard_bytes = band.shard_bytes().end;
        let infos = holes::shard_infos(&self.shared, segment);
        Box::pin(async move { infos.await.any(|info| info.open && info.bytes < shard_bytes) })
    }

    fn group_loss(&self, pg: PgId) -> BoxFuture<'static, GroupLoss> {
        Box::pin(crate::loss::of_group(self.shared.view(), self.shared.scheme(), pg))
    }

    fn plan_set(&self, volume: VolumeId, avoid: &[DeviceId]) -> Result<Vec<DeviceId>, StoreError> {
        let planned = self.shared.plan_set(volume, avoid)?;
        if !planned.iter().any(|device| self.is_departing(*device)) {
            return Ok(planned);
        }
        let mut others = avoid.to_vec();
        others.extend(self.shared.departing.read().iter());
        // A departing device still works, so it is better than a smaller set or a full device.
        let is_as_good = |staying: &Vec<DeviceId>| {
            staying.len() == planned.len() && staying.iter().all(|it| planned.contains(it) || !self.is_device_full(*it))
        };
        Ok(self.shared.plan_set(volume, &others).ok().filter(is_as_good).unwrap_or(planned))
    }

    fn domains(&self, devices: &[DeviceId]) -> usize {
        let view = self.shared.view();
        let domains = devices.iter().map(|device| view.link(*device).map(|link| &link.domain));
        domains.collect::<BTreeSet<_>>().len()
    }

    fn overhead(&self, _: PoolId) -> f64 {
        self.scheme().overhead()
    }

    fn set_size(&self) -> usize {
        self.shared.members_wanted().min(self.shared.view().domains).max(1)
    }

    fn choose_pg(&self, volume: VolumeId, number: u64) -> PgId {
        let shared = &self.shared;
        let (view, full) = (shared.view(), &shared.full);
        plan::choose_pg(
            &view,
            &view.best,
            shared.config.id,
            (volume, number),
            &full.devices.lock(),
            full.is_under_pressure(),
            |group| full.left_in(&view, group),
        )
    }

    fn plan_move(&self, segments: &[(PgId, u64)], count_max: usize) -> Option<Move> {
        self.shared.plan_move(segments, count_max)
    }

    fn offline_part(&self, pg: PgId) -> f64 {
        let view = self.shared.view();
        let group = pg.index.checked_rem(view.groups().end).filter(|_| pg.pool == self.id());
        group.map_or(0.0, |group| 1.0 - self.shared.full.online_in(&view, group) as f64 / self.scheme().width() as f64)
    }

    fn create_member(
        &self,
        device: DeviceId,
        volume: VolumeId,
        set: SetId,
        manifest: Vec<SealedSegment>,
    ) -> StoreResult<NewMember> {
        let request = CreateMember { device, volume, set, manifest };
        let member = |made: CreatedMember| NewMember { incarnation: made.incarnation, sector: made.sector };
        members::call(&self.shared.view(), device, |link| link.node.create_member(request), member)
    }

    fn append(
        &self,
        member: MemberRef,
        segment: SegmentName,
        offset: u64,
        data: Buf,
        flush: bool,
    ) -> StoreResult<Appended> {
        members::append(&self.shared, member, segment, offset, data, flush)
    }

    fn flush(&self, request: FlushRequest) -> StoreResult<()> {
        members::call(&self.shared.view(), request.device, |link| link.node.flush(request), identity)
    }

    fn confirm(&self, member: MemberRef) -> StoreResult<()> {
        members::call(&self.shared.view(), member.device, |link| link.node.confirm(member), identity)
    }

    fn close(&self, device: DeviceId, volume: VolumeId, generation: Generation) -> StoreResult<Vec<ClosedMember>> {
        members::close(&self.shared.view(), device, volume, generation)
    }

    fn read_replica(
        &self,
        device: DeviceId,
        volume: VolumeId,
        set: SetId,
        segment: SegmentName,
        offset: u64,
        length: u32,
    ) -> StoreResult<Buf> {
        members::read_replica(&self.shared.view(), device, (volume, set), segment, offset, length)
    }

    fn sealed(&self, member: MemberRef, segment: SealedSegment) -> StoreResult<()> {
        members::call(&self.shared.view(), member.device, |link| link.node.sealed(member, segment), identity)
    }

    fn trim_manifest(&self, member: MemberRef, border: u64) -> StoreResult<()> {
        members::call(
            &self.shared.view(),
            member.device,
            |link| link.node.trim_manifest(member, border, Vec::new()),
            identity,
        )
    }

    fn registered(&self, view: RegisterView) -> StoreResult<()> {
        if view.deleted {
            bucket::forget(&self.shared, view.volume);
        }
        members::registered(&self.shared, view)
    }

    fn seal(&self, segment: SegmentName, body: Vec<Buf>) -> StoreResult<Holes> {
        self.seal_for(Arc::default(), segment, body, Claim::Insisting)
    }

    fn seal_copy(&self, segment: SegmentName, body: Vec<Buf>, of: CopyOf) -> StoreResult<Holes> {
        let claim =
            Claim::Copy { unsealed_bytes: of.unsealed_bytes, sources_survive: self.shared.scheme().tolerates() };
        self.seal_for(Arc::default(), segment, body, claim)
    }

    fn read(&self, read: SegmentRead) -> StoreResult<Buf> {
        // Background work has left the volume's worker already.
        let is_large =
            read.wanted_by != WantedBy::Background && read.length as usize >= xsan_env::workers::LARGE_REQUEST_BYTES;
        let worker = || self.shared.env.on_neighbor(plan::hash(read.segment.number, read.offset));
        let Some(worker) = is_large.then(worker).flatten() else {
            return read_anywhere(&self.shared, read);
        };
        let shared = Arc::clone(&self.shared);
        worker.run("large read", async move { read_anywhere(&shared, read).await })
    }

    fn delete(&self, segments: Vec<SegmentName>) -> StoreResult<()> {
        let deleted = members::delete(&self.shared, &segments);
        garbage::delete_objects(&self.shared, segments.into_iter().filter(|name| original(*name).is_none()).collect());
        deleted
    }

    fn coolings(&self) -> watch::Receiver<u64> {
        self.shared.config.news.coolings.subscribe()
    }

    fn cooling(&self) -> Cooling {
        self.shared.cold.cooling()
    }

    fn store_cold(&self, segment: SegmentName, body: Vec<Buf>) -> StoreResult<()> {
        bucket::store(&self.shared, segment, body)
    }

    fn free_shards(&self, segments: Vec<SegmentName>) -> StoreResult<()> {
        members::delete(&self.shared, &segments)
    }

    fn list_cold(&self, volume: VolumeId) -> StoreResult<Vec<SegmentName>> {
        bucket::list(&self.shared, move |bucket| bucket.list(volume))
    }

    fn peek_cold(&self, volume: VolumeId) -> StoreResult<Vec<SegmentName>> {
        bucket::list(&self.shared, move |bucket| bucket.peek(volume))
    }

    fn is_avoided(&self, device: DeviceId) -> bool {
        let view = self.shared.view();
        let has_better = || self.set_size() <= plan::preferred_domains(&view, &self.shared.full.devices.lock());
        self.is_device_full(device)
            || view.link(device).is_none_or(|link| {
                link.leaving || link.is_witness() || link.journal_rank != JournalRank::Preferred && has_better()
            })
    }

    fn is_departing(&self, device: DeviceId) -> bool {
        self.shared.departing.read().contains(&device)
    }

    fn responds(&self, device: DeviceId) -> BoxFuture<'static, bool> {
        let answer = members::call(&self.shared.view(), device, |link| link.node.devices(), drop);
        Box::pin(async move { answer.await.is_ok() })
    }

    fn siblings(&self, device: DeviceId) -> Vec<DeviceId> {
        let view = self.shared.view();
        let Some(link) = view.link(device).filter(|link| !link.is_local) else { return Vec::new() };
        let siblings = view.links().iter().filter(|other| other.domain == link.domain && !other.is_local);
        siblings.map(|other| other.device).collect()
    }

    fn witness_devices(&self) -> Vec<DeviceId> {
        self.shared.view().links().iter().filter(|link| link.is_witness()).map(|link| link.device).collect()
    }

    fn relies_on_witness(&self) -> bool {
        self.shared.view().relies_on_witness
    }

    fn is_full_witness(&self, device: DeviceId) -> bool {
        self.is_device_full(device) && self.shared.view().link(device).is_some_and(|link| link.is_witness())
    }

    fn sector(&self, device: DeviceId) -> Option<u32> {
        self.shared.full.sector(device)
    }

    fn is_full(&self) -> bool {
        self.shared.full.is_everywhere()
    }

    fn shortages(&self) -> watch::Receiver<u64> {
        self.shared.config.news.shortages.subscribe()
    }

    fn is_freeing_space(&self) -> bool {
        self.shared.is_freeing_space()
    }

    fn begin_freeing(&self) -> Permit {
        self.shared.begin_freeing()
    }

    fn admit(&self, work: Work) -> BoxFuture<'static, Permit> {
        self.shared.background.admit(work)
    }

    fn pool_space(&self) -> BoxFuture<'static, PoolSpace> {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move { shared.pool_space().await })
    }

    fn wait_for_space(&self) -> BoxFuture<'static, ()> {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move { shared.wait_for_space().await })
    }

    fn map_epoch(&self) -> Epoch {
        self.shared.view().map.epoch
    }

    fn is_backfilled_from(&self, pg: PgId, index: usize, device: DeviceId) -> bool {
        self.shared.view().former_holders(pg, index).iter().any(|link| link.device == device)
    }

    fn positions(&self, pg: PgId) -> Vec<Option<DeviceId>> {
        let view = self.shared.view();
        (0..self.shared.scheme().width()).map(|index| view.position(pg, index).map(|link| link.device)).collect()
    }

    fn devices(&self) -> Vec<DeviceId> {
        self.shared.view().links().iter().filter(|link| link.up).map(|link| link.device).collect()
    }

    fn list(&self, device: DeviceId, volume: VolumeId, after: Option<ShardId>) -> StoreResult<Vec<HeldShard>> {
        members::list(&self.shared.view(), device, volume, after)
    }

    fn survives(&self, pg: PgId, holes: &[ShardIndex]) -> usize {
        holes::survives(&self.shared, pg, holes)
    }

    fn repairs_at_once(&self) -> usize {
        background::repairs_at_once(&self.shared)
    }

    fn repair_holes(&self, segment: SegmentName, segment_bytes: u64, holes: Holes) -> StoreResult<Holes> {
        self.repair_for(Arc::default(), segment, segment_bytes, holes)
    }

    fn open_rows(&self, segment: SegmentName) -> StoreResult<Arc<dyn RowWriter>> {
        rows::open(&self.shared, segment)
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.shared.changes()
    }
}
