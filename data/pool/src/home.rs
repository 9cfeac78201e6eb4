//! The pools as one volume sees them (docs/design/index.md#changing-pools): new data goes to its home, and what it has in others is found
//! there by its name. Every pool knows all devices, so what concerns devices alone is asked of the home.

use crate::pool::Pool;
use crate::put::Claim;
use crate::stand_ins::{self, Ledger, Protection};
use lsm_block::segment::Band;
use lsm_block::store::stand_ins::StandIn;
use lsm_block::store::{
    Cooling, CopyOf, GroupLoss, HeldShard, Holes, Home, Move, NewMember, Permit, PoolSpace, RowWriter, SegmentRead,
    SegmentStore, StoreError, StoreResult, Work,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Buf, RwLock};
use xsan_types::{
    Appended, ClosedMember, DeviceId, Epoch, FlushRequest, Generation, MemberRef, PgId, PoolId, RegisterView,
    SealedSegment, SegmentName, SetId, ShardId, ShardIndex, VolumeId,
};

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
pub struct HomeStore {
    pools: Pools,
    home: RwLock<(Home, Arc<Pool>)>,
    ledger: Arc<Ledger>,
    /// The moment until which the index pool is avoided.
    index_avoided_until: Arc<AtomicU64>,
}

impl HomeStore {
    /// New data goes to `home`, as the map of version `since` says.
    pub fn new(pools: Pools, home: Arc<Pool>, since: Epoch) -> Self {
        Self {
            pools,
            home: RwLock::new((Home { change: since.0, ..home.home() }, home)),
            ledger: Arc::default(),
            index_avoided_until: Arc::default(),
        }
    }

    /// How safe the volume's segments with holes are. It covers all of them once the volume has asked the devices (P7).
    pub fn protection(&self) -> Protection {
        stand_ins::protection(&self.ledger, |pg| Arc::clone(self.of(pg).shared()))
    }

    /// The size of those segments that one more loss would destroy, although offline devices count with what they hold.
    pub fn single_copy_bytes(&self) -> u64 {
        stand_ins::single_copy_bytes(&self.ledger, |pg| Arc::clone(self.of(pg).shared()))
    }

    /// The space of the volume's known stand-ins, as the amount of data that would fit in their place.
    pub fn stand_in_bytes(&self) -> u64 {
        stand_ins::bytes(&self.ledger, |pg| self.of(pg).shared().scheme().width())
    }

    /// New data goes to this pool from now on, if the map that says so is no older than what is known. The volume is told.
    pub fn move_to(&self, pool: Arc<Pool>, since: Epoch) {
        {
            let mut home = self.home.write();
            if home.0.pool == pool.id() || since.0 < home.0.change {
                return;
            }
            *home = (Home { change: since.0, ..pool.home() }, Arc::clone(&pool));
        }
        pool.report_changes();
    }

    fn at_home(&self) -> Arc<Pool> {
        Arc::clone(&self.home.read().1)
    }

    /// The pool of a placement group. Of one that is gone the home knows nothing, and says so.
    fn of(&self, pg: PgId) -> Arc<Pool> {
        let home = self.at_home();
        if home.id() == pg.pool { home } else { self.pools.get(pg.pool).unwrap_or(home) }
    }

    /// What to free in each pool for these segments: their names and those of their stand-ins.
    fn by_pool(&self, mut segments: Vec<SegmentName>) -> impl Iterator<Item = (Arc<Pool>, Vec<SegmentName>)> {
        segments.extend(stand_ins::forget(&self.ledger, &segments));
        let mut by_pool: BTreeMap<PoolId, Vec<SegmentName>> = BTreeMap::new();
        segments.into_iter().for_each(|name| by_pool.entry(name.pg.pool).or_default().push(name));
        by_pool.into_iter().map(|(pool, names)| (self.of(PgId { pool, index: 0 }), names))
    }

    /// Lists every bucket, because deletes may have been lost where the volume was before.
    fn in_all_buckets(&self, list: impl Fn(&Pool) -> StoreResult<Vec<SegmentName>>) -> StoreResult<Vec<SegmentName>> {
        let pools = self.pools.all().into_values().filter(|pool| pool.has_bucket());
        let lists: Vec<_> = pools.map(|pool| list(&pool)).collect();
        Box::pin(async move {
            let lists: Vec<Vec<SegmentName>> = futures::future::try_join_all(lists).await?;
            // Pools may share a bucket.
            Ok(BTreeSet::from_iter(lists.into_iter().flatten()).into_iter().collect())
        })
    }
}

/// Whether all went well.
fn all(calls: Vec<StoreResult<()>>) -> StoreResult<()> {
    Box::pin(async move { futures::future::join_all(calls).await.into_iter().collect::<Result<(), StoreError>>() })
}

/// Implements methods by calling the same method of the home pool, or, with `= group`, of the pool of that placement group.
macro_rules! forward {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self, $($argument: $type),*) -> $result { self.at_home().$name($($argument),*) })*
    };
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty = $group:expr;)*) => {
        $(fn $name(&self, $($argument: $type),*) -> $result { self.of($group).$name($($argument),*) })*
    };
}

impl SegmentStore for HomeStore {
    forward! {
        fn rows_possible() -> bool;
        fn plan_set(volume: VolumeId, avoid: &[DeviceId]) -> Result<Vec<DeviceId>, StoreError>;
        fn domains(devices: &[DeviceId]) -> usize;
        fn set_size() -> usize;
        fn plan_move(segments: &[(PgId, u64)], count_max: usize) -> Option<Move>;
        fn create_member(device: DeviceId, volume: VolumeId, set: SetId, manifest: Vec<SealedSegment>)
            -> StoreResult<NewMember>;
        fn flush(request: FlushRequest) -> StoreResult<()>;
        fn confirm(member: MemberRef) -> StoreResult<()>;
        fn close(device: DeviceId, volume: VolumeId, generation: Generation) -> StoreResult<Vec<ClosedMember>>;
        fn read_replica(
            device: DeviceId, volume: VolumeId, set: SetId, segment: SegmentName, offset: u64, length: u32
        ) -> StoreResult<Buf>;
        fn sealed(member: MemberRef, segment: SealedSegment) -> StoreResult<()>;
        fn trim_manifest(member: MemberRef, border: u64) -> StoreResult<()>;
        fn registered(view: RegisterView) -> StoreResult<()>;
        fn coolings() -> watch::Receiver<u64>;
        fn cooling() -> Cooling;
        fn is_avoided(device: DeviceId) -> bool;
        fn is_departing(device: DeviceId) -> bool;
        fn sector(device: DeviceId) -> Option<u32>;
        fn is_full() -> bool;
        fn witness_devices() -> Vec<DeviceId>;
        fn relies_on_witness() -> bool;
        fn responds(device: DeviceId) -> BoxFuture<'static, bool>;
        fn siblings(device: DeviceId) -> Vec<DeviceId>;
        fn is_full_witness(device: DeviceId) -> bool;
        fn is_freeing_space() -> bool;
        fn begin_freeing() -> Permit;
        fn admit(work: Work) -> BoxFuture<'static, Permit>;
        fn pool_space() -> BoxFuture<'static, PoolSpace>;
        fn shortages() -> watch::Receiver<u64>;
        fn map_epoch() -> Epoch;
        fn devices() -> Vec<DeviceId>;
        fn list(device: DeviceId, volume: VolumeId, after: Option<ShardId>) -> StoreResult<Vec<HeldShard>>;
        fn repairs_at_once() -> usize;
        fn wait_for_space() -> BoxFuture<'static, ()>;
        fn changes() -> watch::Receiver<u64>;
    }

    forward! {
        fn data_shards(pg: PgId) -> usize = pg;
        fn offline_part(pg: PgId) -> f64 = pg;
        fn lacks_band(segment: SegmentName, band: Band) -> BoxFuture<'static, bool> = segment.pg;
        fn group_loss(pg: PgId) -> BoxFuture<'static, GroupLoss> = pg;
        fn read(read: SegmentRead) -> StoreResult<Buf> = read.segment.pg;
        fn store_cold(segment: SegmentName, body: Vec<Buf>) -> StoreResult<()> = segment.pg;
        fn positions(pg: PgId) -> Vec<Option<DeviceId>> = pg;
        fn is_backfilled_from(pg: PgId, index: usize, device: DeviceId) -> bool = pg;
        fn survives(pg: PgId, holes: &[ShardIndex]) -> usize = pg;
        fn open_rows(segment: SegmentName) -> StoreResult<Arc<dyn RowWriter>> = segment.pg;
    }

    fn home(&self) -> Home {
        let (known, pool) = &*self.home.read();
        // A pool can get its index pool at any time.
        Home { change: known.change, ..pool.home() }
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
        self.at_home().append(member, segment, offset, data, flush)
    }

    fn choose_pg(&self, volume: VolumeId, number: u64) -> PgId {
        let home = self.at_home();
        self.ledger.note_begun(number, stand_ins::are_waived(home.shared(), &home.shared().view()));
        home.choose_pg(volume, number)
    }

    fn choose_index_pg(&self, volume: VolumeId, number: u64) -> PgId {
        self.ledger.note_index_segment(number);
        let home = self.at_home();
        let view = home.shared().view();
        let is_usable = || {
            view.map.journal_class.is_some()
                && home.shared().env.now().0 >= self.index_avoided_until.load(Ordering::Relaxed)
        };
        let index_pool = view.map.index_pool.filter(|_| is_usable()).and_then(|id| self.pools.get(id));
        // Checkpoints free space, so they must not depend on the journal class.
        index_pool.filter(|pool| pool.has_healthy_group()).unwrap_or(home).choose_pg(volume, number)
    }

    fn overhead(&self, pool: PoolId) -> f64 {
        self.of(PgId { pool, index: 0 }).overhead(pool)
    }

    fn seal(&self, segment: SegmentName, body: Vec<Buf>) -> StoreResult<Holes> {
        let pool = self.of(segment.pg);
        let seal = pool.seal_for(Arc::clone(&self.ledger), segment, body, Claim::Insisting);
        if self.home().index_pool != Some(pool.id()) {
            return seal;
        }
        let until = Arc::clone(&self.index_avoided_until);
        Box::pin(async move {
            seal.await.inspect_err(|_| {
                until.store(pool.shared().env.now().after(INDEX_POOL_AVOIDED_FOR).0, Ordering::Relaxed)
            })
        })
    }

    fn seal_copy(&self, segment: SegmentName, body: Vec<Buf>, of: CopyOf) -> StoreResult<Holes> {
        let best = of.sources.into_iter().map(|source| self.redundancy(source)).max();
        let sources_survive = best.unwrap_or_else(|| self.redundancy(segment));
        let claim = Claim::Copy { unsealed_bytes: of.unsealed_bytes, sources_survive };
        self.of(segment.pg).seal_for(Arc::clone(&self.ledger), segment, body, claim)
    }

    fn redundancy(&self, segment: SegmentName) -> usize {
        stand_ins::survives(self.of(segment.pg).shared(), &self.ledger, segment)
    }

    fn delete(&self, segments: Vec<SegmentName>) -> StoreResult<()> {
        all(self.by_pool(segments).map(|(pool, names)| pool.delete(names)).collect())
    }

    fn free_shards(&self, segments: Vec<SegmentName>) -> StoreResult<()> {
        all(self.by_pool(segments).map(|(pool, names)| pool.free_shards(names)).collect())
    }

    fn list_cold(&self, volume: VolumeId) -> StoreResult<Vec<SegmentName>> {
        self.in_all_buckets(|pool| pool.list_cold(volume))
    }

    fn peek_cold(&self, volume: VolumeId) -> StoreResult<Vec<SegmentName>> {
        self.in_all_buckets(|pool| pool.peek_cold(volume))
    }

    fn repair_holes(&self, segment: SegmentName, segment_bytes: u64, holes: Holes) -> StoreResult<Holes> {
        self.of(segment.pg).repair_for(Arc::clone(&self.ledger), segment, segment_bytes, holes)
    }

    fn has_stand_ins(&self) -> bool {
        stand_ins::are_known(&self.ledger)
    }

    fn revisions(&self) -> Option<Arc<lsm_block::store::Revisions>> {
        // The pools get a new map one after the other, so only the oldest applies to all.
        let pools = self.pools.0.read();
        let all = pools.values().map(|pool| pool.shared().view().map.revisions.clone());
        all.min_by_key(|revisions| revisions.as_ref().map(|it| it.number))?
    }

    fn note_holes(&self, segment: SealedSegment, holes: Holes, stand_ins: Vec<StandIn>) {
        stand_ins::note_found(&self.ledger, (segment.name, segment.bytes), holes.0, stand_ins);
    }
}
