//! The pools as one volume sees them (docs/design/index.md#changing-pools): new data goes to its target pool, and what it has in others is found
//! there by its name. Every pool knows all devices, so what concerns devices alone is asked of the target pool.

use crate::members::{self, answer_error, call, call_with, member_error};
use crate::pool::Pool;
use crate::put::Claim;
use crate::space::insist;
use crate::stand_ins::{self, Entry, Layout, Ledger, Protection};
use crate::view::{JournalRank, Link, View};
use crate::{background, bucket, garbage, helper, holes, loss, plan, read, rows, seal, task};
use lsm_block::segment::Band;
use lsm_block::store::stand_ins::{StandIn, original};
use lsm_block::store::{
    Cooling, CopyOf, GroupLoss, HeldShard, Holes, Move, NewMember, Permit, PoolSpace, RowWriter, SegmentRead,
    SegmentStore, StoreError, StoreResult, TargetPool, WantedBy, Work,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use xsan_env::runtime::BoxFuture;
use xsan_env::workers::LARGE_REQUEST_BYTES;
use xsan_env::{Buf, RwLock};
use xsan_types::{
    Appended, ClosedMember, DeviceId, Epoch, FlushRequest, Generation, MemberRef, PgId, PoolId, RegisterView,
    SealedSegment, SegmentName, SetId, ShardId, ShardIndex, VolumeId,
};
use xsan_wire::node::{AppendMode, CreateMember, CreatedMember, NodeError};

/// The pools of a process, by id. Clones are the same.
#[derive(Clone, Default)]
pub struct Pools(Arc<RwLock<BTreeMap<PoolId, Arc<Pool>>>>);

impl Pools {
    /// One of them.
    pub fn get(&self, id: PoolId) -> Option<Arc<Pool>> {
        self.0.read().get(&id).cloned()
    }

    /// All of them.
    pub fn all(&self) -> BTreeMap<PoolId, Arc<Pool>> {
        self.0.read().clone()
    }

    /// One more.
    pub fn add(&self, pool: Arc<Pool>) {
        self.0.write().insert(pool.id(), pool);
    }

    /// One is gone.
    pub fn remove(&self, id: PoolId) {
        self.0.write().remove(&id);
    }
}

/// After a failed seal. The map does not show every cause, such as a broken link.
const INDEX_POOL_AVOIDED_FOR: Duration = Duration::from_secs(60);

/// A volume's store.
pub struct VolumeStore {
    pools: Pools,
    /// The pool of new data, and the map that says so.
    target_pool: RwLock<(Arc<Pool>, Epoch)>,
    ledger: Arc<Ledger>,
    /// The moment until which the index pool is avoided.
    index_avoided_until: Arc<AtomicU64>,
}

impl VolumeStore {
    /// New data goes to `target_pool`, as the map of version `since` says.
    pub fn new(pools: Pools, target_pool: Arc<Pool>, since: Epoch) -> Self {
        Self {
            pools,
            target_pool: RwLock::new((target_pool, since)),
            ledger: Arc::default(),
            index_avoided_until: Arc::default(),
        }
    }

    /// How safe the volume's segments with holes are. It covers all of them once the volume has asked the devices (P7).
    pub fn protection(&self) -> Protection {
        let entries = self.ledger.entries.lock();
        let survives = entries.layouts().map(|(layout, _)| self.tolerance(layout)).min().flatten();
        Protection { survives, unprotected: entries.unprotected(), is_waiting: entries.is_waiting }
    }

    /// The size of those segments that one more loss would destroy, although offline devices count with what they hold.
    pub fn single_copy_bytes(&self) -> u64 {
        let entries = self.ledger.entries.lock();
        entries.layouts().filter(|(layout, _)| self.tolerance(layout) == Some(0)).map(|(_, bytes)| bytes).sum()
    }

    /// The space of the volume's known stand-ins, as the amount of data that would fit in their place.
    pub fn stand_in_bytes(&self) -> u64 {
        let share = |(layout, bytes): (&Layout, u64)| {
            let shards = self.of(layout.pg).scheme().width().saturating_sub(layout.holes.len());
            bytes * layout.stand_ins.len() as u64 / shards.max(1) as u64
        };
        self.ledger.entries.lock().layouts().map(share).sum()
    }

    /// See [`Layout::survives`].
    fn tolerance(&self, layout: &Layout) -> Option<usize> {
        let pool = self.of(layout.pg);
        layout.survives(&pool.view(), pool.scheme())
    }

    /// New data goes to this pool from now on, if the map that says so is no older than what is known. The volume is told.
    pub fn move_to(&self, pool: Arc<Pool>, since: Epoch) {
        {
            let mut target_pool = self.target_pool.write();
            if target_pool.0.id() == pool.id() || since < target_pool.1 {
                return;
            }
            *target_pool = (Arc::clone(&pool), since);
        }
        pool.report_changes();
    }

    fn current_pool(&self) -> Arc<Pool> {
        Arc::clone(&self.target_pool.read().0)
    }

    /// The map of the target pool.
    fn view(&self) -> Arc<View> {
        self.target_pool.read().0.view()
    }

    /// The pool of a placement group. Of one that is gone the target pool knows nothing, and says so.
    fn of(&self, pg: PgId) -> Arc<Pool> {
        let target_pool = self.current_pool();
        if target_pool.id() == pg.pool { target_pool } else { self.pools.get(pg.pool).unwrap_or(target_pool) }
    }

    /// Frees the shards of segments and their stand-ins, each in its pool. `then` sees the same names.
    fn free(&self, mut segments: Vec<SegmentName>, then: impl Fn(&Arc<Pool>, Vec<SegmentName>)) -> StoreResult<()> {
        segments.extend(stand_ins::forget(&self.ledger, &segments));
        let mut by_pool: BTreeMap<PoolId, Vec<SegmentName>> = BTreeMap::new();
        segments.into_iter().for_each(|name| by_pool.entry(name.pg.pool).or_default().push(name));
        let calls = futures::future::join_all(by_pool.into_values().map(|names| {
            let pool = self.of(names[0].pg);
            let deleted = members::delete(&pool, &names);
            then(&pool, names);
            deleted
        }));
        Box::pin(async move { calls.await.into_iter().collect() })
    }

    /// Lists every bucket, because deletes may have been lost where the volume was before.
    fn in_all_buckets(
        &self,
        list: impl Fn(&Arc<Pool>) -> StoreResult<Vec<SegmentName>>,
    ) -> StoreResult<Vec<SegmentName>> {
        let pools = self.pools.all().into_values().filter(|pool| pool.cold.bucket().is_some());
        let lists: Vec<_> = pools.map(|pool| list(&pool)).collect();
        Box::pin(async move {
            let lists: Vec<Vec<SegmentName>> = futures::future::try_join_all(lists).await?;
            // Pools may share a bucket.
            Ok(BTreeSet::from_iter(lists.into_iter().flatten()).into_iter().collect())
        })
    }
}

impl SegmentStore for VolumeStore {
    fn target_pool(&self) -> TargetPool {
        let (pool, since) = &*self.target_pool.read();
        TargetPool { pool: pool.id(), change: since.0, index_pool: pool.view().map.index_pool }
    }

    fn data_shards(&self, pg: PgId) -> usize {
        self.of(pg).scheme().k()
    }

    fn rows_possible(&self) -> bool {
        let pool = self.current_pool();
        let view = pool.view();
        // A flush would wait for the rows on the slow disks.
        view.best_up == pool.scheme().width()
            && view.map.journal_class.is_none()
            // When a host stops, a flush would wait until the open rows have crossed the link to the witness.
            && (view.witness.is_none() || pool.departing.read().is_empty())
    }

    fn lacks_band(&self, segment: SegmentName, band: Band) -> BoxFuture<'static, bool> {
        let infos = holes::shard_infos(&self.of(segment.pg), segment);
        Box::pin(async move { infos.await.any(|info| info.open && info.bytes < band.shard_bytes().end) })
    }

    fn group_loss(&self, pg: PgId) -> BoxFuture<'static, GroupLoss> {
        let pool = self.of(pg);
        Box::pin(loss::of_group(pool.view(), pool.scheme(), pg))
    }

    fn plan_set(&self, volume: VolumeId, avoid: &[DeviceId]) -> Result<Vec<DeviceId>, StoreError> {
        let pool = self.current_pool();
        let planned = pool.plan_set(volume, avoid)?;
        if !planned.iter().any(|device| self.is_departing(*device)) {
            return Ok(planned);
        }
        let mut others = avoid.to_vec();
        others.extend(pool.departing.read().iter());
        // A departing device still works, so it is better than a smaller set or a full device.
        let is_as_good = |staying: &Vec<DeviceId>| {
            staying.len() == planned.len() && staying.iter().all(|it| planned.contains(it) || !pool.is_device_full(*it))
        };
        Ok(pool.plan_set(volume, &others).ok().filter(is_as_good).unwrap_or(planned))
    }

    fn domains(&self, devices: &[DeviceId]) -> usize {
        let view = self.view();
        devices.iter().map(|device| view.link(*device).map(|link| &link.domain)).collect::<BTreeSet<_>>().len()
    }

    fn overhead(&self, pool: PoolId) -> f64 {
        self.of(PgId { pool, index: 0 }).scheme().overhead()
    }

    fn set_size(&self) -> usize {
        let pool = self.current_pool();
        (pool.scheme().tolerates() + 1).min(pool.view().domains).max(1)
    }

    fn choose_pg(&self, volume: VolumeId, number: u64) -> PgId {
        let target_pool = self.current_pool();
        self.ledger.note_begun(number, stand_ins::are_waived(&target_pool, &target_pool.view()));
        target_pool.choose_pg(volume, number)
    }

    fn choose_index_pg(&self, volume: VolumeId, number: u64) -> PgId {
        self.ledger.note_index_segment(number);
        let target_pool = self.current_pool();
        let map = &target_pool.view().map;
        let is_usable = || {
            map.journal_class.is_some() && target_pool.env.now().0 >= self.index_avoided_until.load(Ordering::Relaxed)
        };
        let index_pool = map.index_pool.filter(|_| is_usable()).and_then(|id| self.pools.get(id));
        // Checkpoints free space, so they must not depend on the journal class.
        index_pool.filter(|pool| pool.has_healthy_group()).unwrap_or(target_pool).choose_pg(volume, number)
    }

    fn plan_move(&self, segments: &[(PgId, u64)], count_max: usize) -> Option<Move> {
        self.current_pool().plan_move(segments, count_max)
    }

    fn offline_part(&self, pg: PgId) -> f64 {
        let pool = self.of(pg);
        let view = pool.view();
        let group = pg.index.checked_rem(view.groups().end).filter(|_| pg.pool == pool.id());
        group.map_or(0.0, |group| 1.0 - pool.full.online_in(&view, group) as f64 / pool.scheme().width() as f64)
    }

    fn create_member(
        &self,
        device: DeviceId,
        volume: VolumeId,
        set: SetId,
        manifest: Vec<SealedSegment>,
    ) -> StoreResult<NewMember> {
        let request = CreateMember { device, volume, set, manifest };
        let convert = move |answer| match answer {
            Ok(CreatedMember { incarnation, sector, .. }) => Ok(NewMember { incarnation, sector }),
            Err(error) => Err(member_error(device, &error)),
        };
        call_with(&self.view(), device, |link| link.node.create_member(request), convert)
    }

    fn append(
        &self,
        member: MemberRef,
        segment: SegmentName,
        offset: u64,
        data: Buf,
        flush: bool,
    ) -> StoreResult<Appended> {
        self.ledger.note_write();
        let (pool, bytes) = (self.current_pool(), data.len() as u64);
        let append = move |link: &Link, space| {
            link.node.append_with(member, segment, offset, data.clone(), AppendMode { space, flush })
        };
        call(&pool.view(), member.device, |link| insist(&pool, link, bytes, append))
    }

    fn flush(&self, request: FlushRequest) -> StoreResult<()> {
        call(&self.view(), request.device, |link| link.node.flush(request))
    }

    fn confirm(&self, member: MemberRef) -> StoreResult<()> {
        call(&self.view(), member.device, |link| link.node.confirm(member))
    }

    fn close(&self, device: DeviceId, volume: VolumeId, generation: Generation) -> StoreResult<Vec<ClosedMember>> {
        let view = self.view();
        // Any other unknown device may be newer than this map.
        if view.link(device).is_none() && view.map.lost.contains(&device) {
            return Box::pin(std::future::ready(Err(StoreError::NotFound)));
        }
        // `NotFound`: the device itself is gone. It is lost (C3), and has not refused.
        let convert = move |answer: Result<_, _>| answer.map_err(|error| answer_error(device, &error));
        call_with(&view, device, |link| link.node.close(device, volume, generation), convert)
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
        let refusal = move |error| match error {
            NodeError::Corrupt => StoreError::Corrupt { segment, offset },
            error => answer_error(device, &error),
        };
        let read = |link: &Arc<Link>| link.node.read_replica(device, volume, set, segment, offset, length);
        call_with(&self.view(), device, read, move |answer| answer.map_err(refusal))
    }

    fn sealed(&self, member: MemberRef, segment: SealedSegment) -> StoreResult<()> {
        call(&self.view(), member.device, |link| link.node.sealed(member, segment))
    }

    fn trim_manifest(&self, member: MemberRef, border: u64) -> StoreResult<()> {
        call(&self.view(), member.device, |link| link.node.trim_manifest(member, border, Vec::new()))
    }

    fn registered(&self, view: RegisterView) -> StoreResult<()> {
        self.current_pool().registered(view)
    }

    fn seal(&self, segment: SegmentName, body: Vec<Buf>) -> StoreResult<Holes> {
        let pool = self.of(segment.pg);
        let seal = seal::seal(Arc::clone(&pool), segment, body, Claim::Insisting, Arc::clone(&self.ledger));
        let seal = task::run_beside(&pool.env, "seal", seal);
        if self.target_pool().index_pool != Some(pool.id()) {
            return seal;
        }
        let until = Arc::clone(&self.index_avoided_until);
        Box::pin(async move {
            seal.await.inspect_err(|_| until.store(pool.env.now().after(INDEX_POOL_AVOIDED_FOR).0, Ordering::Relaxed))
        })
    }

    fn seal_copy(&self, segment: SegmentName, body: Vec<Buf>, of: CopyOf) -> StoreResult<Holes> {
        let best = of.sources.into_iter().map(|source| self.redundancy(source)).max();
        let sources_survive = best.unwrap_or_else(|| self.redundancy(segment));
        let (pool, claim) = (self.of(segment.pg), Claim::Copy { unsealed_bytes: of.unsealed_bytes, sources_survive });
        let seal = seal::seal(Arc::clone(&pool), segment, body, claim, Arc::clone(&self.ledger));
        task::run_beside(&pool.env, "copy", seal)
    }

    fn read(&self, read: SegmentRead) -> StoreResult<Buf> {
        let pool = self.of(read.segment.pg);
        // Background work has left the volume's worker already.
        let is_large = read.wanted_by != WantedBy::Background && read.length as usize >= LARGE_REQUEST_BYTES;
        match is_large.then(|| pool.env.on_neighbor(plan::hash(read.segment.number, read.offset))).flatten() {
            Some(worker) => worker.run("large read", async move { read::anywhere(&pool, read).await }),
            None => read::anywhere(&pool, read),
        }
    }

    fn delete(&self, segments: Vec<SegmentName>) -> StoreResult<()> {
        self.free(segments, |pool, names| {
            garbage::delete_objects(pool, names.into_iter().filter(|name| original(*name).is_none()).collect())
        })
    }

    fn free_shards(&self, segments: Vec<SegmentName>) -> StoreResult<()> {
        self.free(segments, |_, _| {})
    }

    fn coolings(&self) -> watch::Receiver<u64> {
        self.current_pool().config.news.coolings.subscribe()
    }

    fn cooling(&self) -> Cooling {
        self.current_pool().cold.cooling()
    }

    fn store_cold(&self, segment: SegmentName, body: Vec<Buf>) -> StoreResult<()> {
        bucket::store(&self.of(segment.pg), segment, body)
    }

    fn list_cold(&self, volume: VolumeId) -> StoreResult<Vec<SegmentName>> {
        self.in_all_buckets(|pool| bucket::list(pool, move |bucket| bucket.list(volume)))
    }

    fn peek_cold(&self, volume: VolumeId) -> StoreResult<Vec<SegmentName>> {
        self.in_all_buckets(|pool| bucket::list(pool, move |bucket| bucket.peek(volume)))
    }

    fn is_avoided(&self, device: DeviceId) -> bool {
        let pool = self.current_pool();
        let view = pool.view();
        let has_better = || self.set_size() <= plan::preferred_domains(&view, &pool.full.devices.lock());
        pool.is_device_full(device)
            || view.link(device).is_none_or(|link| {
                link.leaving || link.is_witness() || link.journal_rank != JournalRank::Preferred && has_better()
            })
    }

    fn is_departing(&self, device: DeviceId) -> bool {
        self.current_pool().departing.read().contains(&device)
    }

    fn responds(&self, device: DeviceId) -> BoxFuture<'static, bool> {
        let answer = call(&self.view(), device, |link| link.node.devices());
        Box::pin(async move { answer.await.is_ok() })
    }

    fn siblings(&self, device: DeviceId) -> Vec<DeviceId> {
        let view = self.view();
        let Some(link) = view.link(device).filter(|link| !link.is_local) else { return Vec::new() };
        let siblings = view.links().iter().filter(|other| other.domain == link.domain && !other.is_local);
        siblings.map(|other| other.device).collect()
    }

    fn witness_devices(&self) -> Vec<DeviceId> {
        self.view().links().iter().filter(|link| link.is_witness()).map(|link| link.device).collect()
    }

    fn relies_on_witness(&self) -> bool {
        self.view().relies_on_witness
    }

    fn is_full_witness(&self, device: DeviceId) -> bool {
        self.current_pool().is_device_full(device) && self.view().link(device).is_some_and(|link| link.is_witness())
    }

    fn sector(&self, device: DeviceId) -> Option<u32> {
        self.current_pool().full.sector(device)
    }

    fn is_full(&self) -> bool {
        self.current_pool().full.is_everywhere()
    }

    fn shortages(&self) -> watch::Receiver<u64> {
        self.current_pool().config.news.shortages.subscribe()
    }

    fn is_freeing_space(&self) -> bool {
        self.current_pool().is_freeing_space()
    }

    fn begin_freeing(&self) -> Permit {
        self.current_pool().begin_freeing()
    }

    fn admit(&self, work: Work) -> BoxFuture<'static, Permit> {
        self.current_pool().background.admit(work)
    }

    fn pool_space(&self) -> BoxFuture<'static, PoolSpace> {
        let pool = self.current_pool();
        Box::pin(async move { pool.pool_space().await })
    }

    fn wait_for_space(&self) -> BoxFuture<'static, ()> {
        let pool = self.current_pool();
        Box::pin(async move { pool.wait_for_space().await })
    }

    fn map_epoch(&self) -> Epoch {
        self.view().map.epoch
    }

    fn is_backfilled_from(&self, pg: PgId, index: usize, device: DeviceId) -> bool {
        self.of(pg).view().former_holders(pg, index).iter().any(|link| link.device == device)
    }

    fn positions(&self, pg: PgId) -> Vec<Option<DeviceId>> {
        let pool = self.of(pg);
        let view = pool.view();
        (0..pool.scheme().width()).map(|index| view.position(pg, index).map(|link| link.device)).collect()
    }

    fn devices(&self) -> Vec<DeviceId> {
        self.current_pool().devices()
    }

    fn list(&self, device: DeviceId, volume: VolumeId, after: Option<ShardId>) -> StoreResult<Vec<HeldShard>> {
        self.current_pool().list(device, volume, after)
    }

    fn survives(&self, pg: PgId, holes: &[ShardIndex]) -> usize {
        holes::survives(&self.of(pg), pg, holes)
    }

    fn repairs_at_once(&self) -> usize {
        background::repairs_at_once(&self.current_pool())
    }

    fn repair_holes(&self, segment: SegmentName, bytes: u64, holes: Holes) -> StoreResult<Holes> {
        let (pool, ledger) = (self.of(segment.pg), Arc::clone(&self.ledger));
        let offered = background::offer(&pool, segment.volume);
        task::run_beside(&pool.worker_for(segment), "fill holes", async move {
            let _offered = offered;
            let left = helper::repair(Arc::clone(&pool), segment, bytes, holes.clone()).await?;
            stand_ins::after_repair(&pool, &ledger, (segment, bytes), &holes.0, &left.0).await;
            Ok(pool.repairable(segment.pg, left))
        })
    }

    fn note_holes(
        &self,
        SealedSegment { name, bytes, .. }: SealedSegment,
        Holes(holes): Holes,
        stand_ins: Vec<StandIn>,
    ) {
        let layout = Layout { pg: name.pg, holes, stand_ins: stand_ins.into_iter().collect() };
        let mut entries = self.ledger.entries.lock();
        let is_unprotected = entries.get(name).is_some_and(|entry| entry.is_unprotected);
        entries.replace(name, Entry { layout, bytes, is_unprotected, tried: None });
    }

    fn has_stand_ins(&self) -> bool {
        self.ledger.entries.lock().layouts().any(|(layout, _)| !layout.stand_ins.is_empty())
    }

    fn redundancy(&self, segment: SegmentName) -> usize {
        let known = self.ledger.entries.lock().get(segment).map(|entry| entry.layout.clone());
        let layout = known.unwrap_or(Layout { pg: segment.pg, holes: Vec::new(), stand_ins: BTreeSet::new() });
        self.tolerance(&layout).unwrap_or(0)
    }

    fn revisions(&self) -> Option<Arc<lsm_block::store::Revisions>> {
        // The pools get a new map one after the other, so only the oldest applies to all.
        let pools = self.pools.0.read();
        let all = pools.values().map(|pool| pool.view().map.revisions.clone());
        all.min_by_key(|revisions| revisions.as_ref().map(|it| it.number))?
    }

    fn open_rows(&self, segment: SegmentName) -> StoreResult<Arc<dyn RowWriter>> {
        rows::open(&self.of(segment.pg), segment)
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.current_pool().changes()
    }
}
