//! The pools as one volume sees them (RFC 0020): new data goes to its home, and what it has in others is found there by its name.
//! Every pool knows all devices, so what concerns devices alone is asked of the home.

use crate::pool::Pool;
use crate::put::Claim;
use crate::stand_ins::{self, Ledger, Protection};
use lsm_block::segment::Band;
use lsm_block::store::stand_ins::StandIn;
use lsm_block::store::{
    Cooling, GroupLoss, HeldShard, Holes, Home, Need, NewMember, RowWriter, SegmentRead, SegmentStore, StoreError,
    StoreResult, Turn, Work,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError, RwLock};
use tokio::sync::watch;
use xsan_env::Buf;
use xsan_env::runtime::BoxFuture;
use xsan_types::{
    ClosedMember, DeviceId, Epoch, FlushRequest, Generation, MemberRef, PgId, PoolId, RegisterView, SealedSegment,
    SegmentName, SetId, ShardId, ShardIndex, VolumeId,
};

/// The pools of a process, by id. Clones are the same.
#[derive(Clone, Default)]
pub struct Pools(Arc<RwLock<BTreeMap<PoolId, Arc<Pool>>>>);

impl Pools {
    /// One of them.
    #[must_use]
    pub fn get(&self, id: PoolId) -> Option<Arc<Pool>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).get(&id).cloned()
    }

    /// All of them.
    #[must_use]
    pub fn all(&self) -> BTreeMap<PoolId, Arc<Pool>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// One more.
    pub fn add(&self, pool: Arc<Pool>) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).insert(pool.id(), pool);
    }

    /// One is gone.
    pub fn remove(&self, id: PoolId) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).remove(&id);
    }
}

/// A volume's store.
pub struct HomeStore {
    pools: Pools,
    home: RwLock<(Home, Arc<Pool>)>,
    ledger: Arc<Ledger>,
}

impl HomeStore {
    /// New data goes to `home`, as the map of version `since` says.
    #[must_use]
    pub fn new(pools: Pools, home: Arc<Pool>, since: Epoch) -> Self {
        Self { pools, home: RwLock::new((Home { pool: home.id(), change: since.0 }, home)), ledger: Arc::default() }
    }

    /// How safe the volume's segments with holes are. It covers all of them once the volume has asked the devices (P7).
    #[must_use]
    pub fn protection(&self) -> Protection {
        stand_ins::protection(&self.ledger, self.at_home().shared(), |pg| Arc::clone(self.of(pg).shared()))
    }

    /// New data goes to this pool from now on, if the map that says so is no older than what is known. The volume is told.
    pub fn move_to(&self, pool: Arc<Pool>, since: Epoch) {
        {
            let mut home = self.home.write().unwrap_or_else(PoisonError::into_inner);
            if home.0.pool == pool.id() || since.0 < home.0.change {
                return;
            }
            *home = (Home { pool: pool.id(), change: since.0 }, Arc::clone(&pool));
        }
        pool.tell_changes();
    }

    fn at_home(&self) -> Arc<Pool> {
        Arc::clone(&self.home.read().unwrap_or_else(PoisonError::into_inner).1)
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
}

/// Whether all went well.
fn all(calls: Vec<StoreResult<()>>) -> StoreResult<()> {
    Box::pin(async move { futures::future::join_all(calls).await.into_iter().collect::<Result<(), StoreError>>() })
}

impl SegmentStore for HomeStore {
    fn home(&self) -> Home {
        self.home.read().unwrap_or_else(PoisonError::into_inner).0
    }

    fn data_shards(&self, pg: PgId) -> usize {
        self.of(pg).data_shards(pg)
    }

    fn rows_possible(&self) -> bool {
        self.at_home().rows_possible()
    }

    fn lacks_band(&self, segment: SegmentName, band: Band) -> BoxFuture<'static, bool> {
        self.of(segment.pg).lacks_band(segment, band)
    }

    fn group_loss(&self, pg: PgId) -> BoxFuture<'static, GroupLoss> {
        self.of(pg).group_loss(pg)
    }

    fn plan_set(&self, volume: VolumeId, avoid: &[DeviceId]) -> Result<Vec<DeviceId>, StoreError> {
        self.at_home().plan_set(volume, avoid)
    }

    fn domains(&self, devices: &[DeviceId]) -> usize {
        self.at_home().domains(devices)
    }

    fn overhead(&self, pool: PoolId) -> f64 {
        self.of(PgId { pool, index: 0 }).overhead(pool)
    }

    fn set_size(&self) -> usize {
        self.at_home().set_size()
    }

    fn choose_pg(&self, volume: VolumeId, number: u64) -> PgId {
        self.at_home().choose_pg(volume, number)
    }

    fn create_member(
        &self,
        device: DeviceId,
        volume: VolumeId,
        set: SetId,
        manifest: Vec<SealedSegment>,
    ) -> StoreResult<NewMember> {
        self.at_home().create_member(device, volume, set, manifest)
    }

    fn append(&self, member: MemberRef, segment: SegmentName, offset: u64, data: Buf) -> StoreResult<u64> {
        self.at_home().append(member, segment, offset, data)
    }

    fn flush(&self, request: FlushRequest) -> StoreResult<()> {
        self.at_home().flush(request)
    }

    fn confirm(&self, member: MemberRef) -> StoreResult<()> {
        self.at_home().confirm(member)
    }

    fn close(&self, device: DeviceId, volume: VolumeId, generation: Generation) -> StoreResult<Vec<ClosedMember>> {
        self.at_home().close(device, volume, generation)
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
        self.at_home().read_replica(device, volume, set, segment, offset, length)
    }

    fn sealed(&self, member: MemberRef, segment: SealedSegment) -> StoreResult<()> {
        self.at_home().sealed(member, segment)
    }

    fn trim_manifest(&self, member: MemberRef, border: u64, undecided: Vec<u64>) -> StoreResult<()> {
        self.at_home().trim_manifest(member, border, undecided)
    }

    fn registered(&self, view: RegisterView) -> StoreResult<()> {
        self.at_home().registered(view)
    }

    fn seal(&self, segment: SegmentName, body: Vec<Buf>) -> StoreResult<Holes> {
        self.of(segment.pg).seal_for(Arc::clone(&self.ledger), segment, body, Claim::Insisting)
    }

    fn seal_if_room(&self, segment: SegmentName, body: Vec<Buf>) -> StoreResult<Holes> {
        self.of(segment.pg).seal_for(Arc::clone(&self.ledger), segment, body, Claim::Copy)
    }

    fn read(&self, read: SegmentRead) -> StoreResult<Buf> {
        self.of(read.segment.pg).read(read)
    }

    fn delete(&self, segments: Vec<SegmentName>) -> StoreResult<()> {
        all(self.by_pool(segments).map(|(pool, names)| pool.delete(names)).collect())
    }

    fn gives_way(&self) -> bool {
        self.at_home().gives_way()
    }

    fn coolings(&self) -> watch::Receiver<u64> {
        self.at_home().coolings()
    }

    fn cooling(&self) -> Cooling {
        self.at_home().cooling()
    }

    fn store_cold(&self, segment: SegmentName, body: Vec<Buf>) -> StoreResult<()> {
        self.of(segment.pg).store_cold(segment, body)
    }

    fn free_shards(&self, segments: Vec<SegmentName>) -> StoreResult<()> {
        all(self.by_pool(segments).map(|(pool, names)| pool.free_shards(names)).collect())
    }

    fn list_cold(&self, volume: VolumeId) -> StoreResult<Vec<SegmentName>> {
        // Deletes may have been lost where it was before.
        let pools = self.pools.all().into_values().filter(|pool| pool.has_bucket());
        let lists: Vec<_> = pools.map(|pool| pool.list_cold(volume)).collect();
        Box::pin(async move {
            let lists: Vec<Vec<SegmentName>> = futures::future::try_join_all(lists).await?;
            // Pools may share a bucket.
            Ok(BTreeSet::from_iter(lists.into_iter().flatten()).into_iter().collect())
        })
    }

    fn positions(&self, pg: PgId) -> Vec<Option<DeviceId>> {
        self.of(pg).positions(pg)
    }

    fn is_carried_from(&self, pg: PgId, index: usize, device: DeviceId) -> bool {
        self.of(pg).is_carried_from(pg, index, device)
    }

    fn is_avoided(&self, device: DeviceId) -> bool {
        self.at_home().is_avoided(device)
    }

    fn is_full(&self) -> bool {
        self.at_home().is_full()
    }

    fn makes_room(&self) -> bool {
        self.at_home().makes_room()
    }

    fn make_room(&self) -> Turn {
        self.at_home().make_room()
    }

    fn turn(&self, work: Work) -> BoxFuture<'static, Turn> {
        self.at_home().turn(work)
    }

    fn need(&self) -> BoxFuture<'static, Need> {
        self.at_home().need()
    }

    fn shortages(&self) -> watch::Receiver<u64> {
        self.at_home().shortages()
    }

    fn room(&self) -> BoxFuture<'static, ()> {
        let (home, ledger) = (self.at_home(), Arc::clone(&self.ledger));
        Box::pin(async move {
            stand_ins::release_space(home.shared(), &ledger).await;
            home.room().await;
        })
    }

    fn map_epoch(&self) -> Epoch {
        self.at_home().map_epoch()
    }

    fn devices(&self) -> Vec<DeviceId> {
        self.at_home().devices()
    }

    fn list(&self, device: DeviceId, volume: VolumeId, after: Option<ShardId>) -> StoreResult<Vec<HeldShard>> {
        self.at_home().list(device, volume, after)
    }

    fn survives(&self, pg: PgId, holes: &[ShardIndex]) -> usize {
        self.of(pg).survives(pg, holes)
    }

    fn fills_at_once(&self) -> usize {
        self.at_home().fills_at_once()
    }

    fn fill_holes(&self, segment: SegmentName, segment_bytes: u64, holes: Holes) -> StoreResult<Holes> {
        self.of(segment.pg).fill_for(Arc::clone(&self.ledger), segment, segment_bytes, holes)
    }

    fn note_holes(&self, segment: SegmentName, holes: Holes, stand_ins: Vec<StandIn>) {
        stand_ins::note_found(&self.ledger, segment, holes.0, stand_ins);
    }

    fn allows_unprotected(&self) -> bool {
        self.at_home().allows_unprotected()
    }

    fn open_rows(&self, segment: SegmentName) -> StoreResult<Arc<dyn RowWriter>> {
        self.of(segment.pg).open_rows(segment)
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.at_home().changes()
    }
}
