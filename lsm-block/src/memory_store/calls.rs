//! The calls that the engine makes to a store in memory.

use super::{MemoryStore, SHORTAGE_DIVISOR, concat, rows};
use crate::segment::Band;
use crate::store::{
    Check, Cooling, GroupLoss, HeldShard, Holes, NewMember, Permit, PoolSpace, RowWriter, SegmentRead, SegmentStore,
    StoreError, StoreResult, TargetPool, Work,
};
use std::sync::Arc;
use tokio::sync::{oneshot, watch};
use xsan_env::Buf;
use xsan_env::runtime::BoxFuture;
use xsan_types::{
    Appended, BLOCK_BYTES, ClosedMember, DeviceId, Epoch, FlushRequest, Generation, MemberRef, PgId, PoolId,
    RegisterView, SEGMENT_BYTES_MAX, SealedSegment, SegmentName, SetId, ShardId, ShardIndex, VolumeId,
};

impl SegmentStore for MemoryStore {
    fn target_pool(&self) -> TargetPool {
        self.state().target_pool
    }

    fn data_shards(&self, _: PgId) -> usize {
        self.0.config.scheme.k()
    }

    fn rows_possible(&self) -> bool {
        let state = self.state();
        (0..state.groups()).any(|index| state.positions_up(index) == state.scheme.width())
    }

    fn lacks_band(&self, segment: SegmentName, band: Band) -> BoxFuture<'static, bool> {
        let answer = self.call(None, move |state| Ok(state.lacks_band(segment, band)));
        Box::pin(async move { answer.await.unwrap_or(false) })
    }

    fn group_loss(&self, _: PgId) -> BoxFuture<'static, GroupLoss> {
        Box::pin(std::future::ready(self.state().group_loss))
    }

    fn plan_set(&self, volume: VolumeId, avoid: &[DeviceId]) -> Result<Vec<DeviceId>, StoreError> {
        self.state().plan_set(volume, avoid)
    }

    fn domains(&self, devices: &[DeviceId]) -> usize {
        devices.len()
    }

    fn overhead(&self, pool: PoolId) -> f64 {
        self.0.config.scheme.overhead() / f64::from(pool.0)
    }

    fn set_size(&self) -> usize {
        self.0.config.scheme.tolerates() + 1
    }

    fn choose_pg(&self, volume: VolumeId, number: u64) -> PgId {
        let state = self.state();
        let (groups, pool) = (u64::from(state.groups()), state.target_pool.pool);
        PgId { pool, index: (volume.0.wrapping_mul(31).wrapping_add(number) % groups) as u32 }
    }

    fn create_member(
        &self,
        device: DeviceId,
        volume: VolumeId,
        set: SetId,
        manifest: Vec<SealedSegment>,
    ) -> StoreResult<NewMember> {
        self.call(Some(device), move |state| {
            state.check_disk(device)?;
            state.create_member(device, volume, set, manifest)
        })
    }

    fn append(
        &self,
        member: MemberRef,
        segment: SegmentName,
        offset: u64,
        data: Buf,
        flush: bool,
    ) -> StoreResult<Appended> {
        self.record(segment, &data);
        self.call(Some(member.device), move |state| {
            let length = state.append(member, segment, offset, data)?;
            Ok(Appended { length, is_flushed: state.flush_after_append(member.device, flush) })
        })
    }

    fn flush(&self, request: FlushRequest) -> StoreResult<()> {
        self.call(Some(request.device), move |state| state.flush(&request))
    }

    fn confirm(&self, member: MemberRef) -> StoreResult<()> {
        self.call(Some(member.device), move |state| state.live(member).map(|_| ()))
    }

    fn close(&self, device: DeviceId, volume: VolumeId, generation: Generation) -> StoreResult<Vec<ClosedMember>> {
        self.call(Some(device), move |state| state.close(device, volume, generation))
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
        self.call(Some(device), move |state| state.read_replica(device, (volume, set), segment, offset, length))
    }

    fn sealed(&self, member: MemberRef, segment: SealedSegment) -> StoreResult<()> {
        self.call(Some(member.device), move |state| state.sealed(member, segment))
    }

    fn trim_manifest(&self, member: MemberRef, border: u64) -> StoreResult<()> {
        self.call(Some(member.device), move |state| {
            state.check_decided(member.volume, border.saturating_sub(1));
            let manifest = &mut state.live(member)?.manifest;
            manifest.retain(|line| line.name.number >= border);
            Ok(())
        })
    }

    fn registered(&self, view: RegisterView) -> StoreResult<()> {
        self.call(None, move |state| {
            state.registered(view);
            Ok(())
        })
    }

    fn seal(&self, segment: SegmentName, body: Vec<Buf>) -> StoreResult<Holes> {
        let (last, rest) = body.split_last().map_or((0, &[][..]), |(last, rest)| (last.len(), rest));
        assert!(last > 0, "a segment has bytes");
        assert!(rest.iter().all(|piece| piece.len().is_multiple_of(BLOCK_BYTES as usize)), "whole blocks but the last");
        let body = concat(&body);
        assert!(body.len() as u64 <= SEGMENT_BYTES_MAX, "{segment} is too large");
        self.record(segment, &body);
        let capacity = self.state().test.capacity;
        let fits = capacity.is_none_or(|capacity| self.used() + body.len() <= capacity);
        self.call(None, move |state| if fits { state.seal(segment, body) } else { Err(StoreError::NoSpace) })
    }

    fn seal_copy(&self, segment: SegmentName, body: Vec<Buf>, _: crate::store::CopyOf) -> StoreResult<Holes> {
        let (release, released) = oneshot::channel();
        let copies = self.state().test.copies.clone();
        let is_held = copies.is_some_and(|copies| copies.try_send(release).is_ok());
        let store = self.clone();
        Box::pin(async move {
            if is_held {
                released.await.map_err(|_| StoreError::NoSpace)?;
            }
            let (holes, needed) = (store.seal(segment, body).await?, store.0.config.scheme.width());
            // There are no stand-ins here, so a copy needs every position.
            if holes.0.is_empty() {
                Ok(holes)
            } else {
                Err(StoreError::TooFew { found: needed - holes.0.len(), needed })
            }
        })
    }

    fn read(&self, read: SegmentRead) -> StoreResult<Buf> {
        assert!(read.offset.is_multiple_of(BLOCK_BYTES), "reads start at a block");
        assert!(read.length > 0, "reads have a length");
        self.state().test.reads += 1;
        if self.state().bucket.hangs(&read) {
            return Box::pin(std::future::pending());
        }
        self.call(None, move |state| {
            let data = state.read(&read)?;
            if let Check::Blocks(crcs) = &read.check {
                assert_eq!(crcs.len() * BLOCK_BYTES as usize, data.len(), "one checksum per block");
            }
            let damaged = StoreError::Corrupt { segment: read.segment, offset: read.offset };
            if read.check.holds(&data) { Ok(data) } else { Err(damaged) }
        })
    }

    fn delete(&self, segments: Vec<SegmentName>) -> StoreResult<()> {
        let store = self.clone();
        self.call(None, move |state| {
            for name in segments {
                state.check_garbage(name);
                state.delete(name);
            }
            store.0.limit.send_modify(|_| {});
            Ok(())
        })
    }

    fn discard(&self, segments: Vec<SegmentName>) -> StoreResult<()> {
        let store = self.clone();
        self.call(None, move |state| {
            segments.into_iter().for_each(|name| state.delete(name));
            store.0.limit.send_modify(|_| {});
            Ok(())
        })
    }

    fn coolings(&self) -> watch::Receiver<u64> {
        self.0.coolings.subscribe()
    }

    fn cooling(&self) -> Cooling {
        self.state().bucket.cooling
    }

    fn store_cold(&self, segment: SegmentName, body: Vec<Buf>) -> StoreResult<()> {
        let body = concat(&body);
        self.record(segment, &body);
        self.call(None, move |state| state.store_cold(segment, body))
    }

    fn free_shards(&self, segments: Vec<SegmentName>) -> StoreResult<()> {
        self.call(None, move |state| {
            segments.into_iter().for_each(|segment| state.free_shards(segment));
            Ok(())
        })
    }

    fn list_cold(&self, volume: VolumeId) -> StoreResult<Vec<SegmentName>> {
        let own = move |names: Vec<SegmentName>| names.into_iter().filter(|name| name.volume == volume).collect();
        self.call(None, move |state| state.bucket.names().map(own))
    }

    fn is_full(&self) -> bool {
        let limit = *self.0.limit.borrow();
        limit < usize::MAX && self.used() >= limit
    }

    fn shortages(&self) -> watch::Receiver<u64> {
        self.0.shortages.subscribe()
    }

    fn is_freeing_space(&self) -> bool {
        false
    }

    fn begin_freeing(&self) -> Permit {
        Box::new(())
    }

    fn admit(&self, _: Work) -> BoxFuture<'static, Permit> {
        Box::pin(async { Box::new(()) as Permit })
    }

    fn pool_space(&self) -> BoxFuture<'static, PoolSpace> {
        let (limit, used) = (*self.0.limit.borrow(), self.used());
        let shortage = 1.0 - limit.saturating_sub(used) as f64 / (limit as f64 / SHORTAGE_DIVISOR);
        let (shortage, spare_bytes, taken) =
            (shortage.max(0.0), limit.saturating_sub(used) as u64, used as f64 / limit as f64);
        let has_pressure = self.state().test.has_pressure;
        let (pressure, spare_bytes) = if has_pressure { (1.0, 0) } else { (shortage, spare_bytes) };
        // There is no end of the reserve here.
        Box::pin(async move {
            PoolSpace { shortage, pressure, spare_bytes, taken, copy_bytes: u64::MAX, ..PoolSpace::default() }
        })
    }

    fn wait_for_space(&self) -> BoxFuture<'static, ()> {
        let store = self.clone();
        let mut changes = self.0.limit.subscribe();
        Box::pin(async move { while store.is_full() && changes.changed().await.is_ok() {} })
    }

    fn positions(&self, pg: PgId) -> Vec<Option<DeviceId>> {
        self.state().positions(pg.index).into_iter().map(Some).collect()
    }

    fn devices(&self) -> Vec<DeviceId> {
        let state = self.state();
        state.order.iter().copied().filter(|device| state.device(*device).up).collect()
    }

    fn is_backfilled_from(&self, pg: PgId, index: usize, device: DeviceId) -> bool {
        self.state().test.before.get(&(pg.index, index as u8)) == Some(&device)
    }

    fn sector(&self, device: DeviceId) -> Option<u32> {
        self.state().test.large_sectors.contains_key(&device).then_some(4096)
    }

    fn is_avoided(&self, device: DeviceId) -> bool {
        self.state().test.leaving.contains(&device)
    }

    fn is_departing(&self, device: DeviceId) -> bool {
        self.state().test.departing == Some(device)
    }

    fn responds(&self, device: DeviceId) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(!self.state().test.unresponsive.contains(&device)))
    }

    fn map_epoch(&self) -> Epoch {
        Epoch(1 + *self.0.changes.borrow())
    }

    fn list(&self, device: DeviceId, volume: VolumeId, after: Option<ShardId>) -> StoreResult<Vec<HeldShard>> {
        self.call(Some(device), move |state| Ok(state.list(device, volume, after)))
    }

    fn survives(&self, pg: PgId, holes: &[ShardIndex]) -> usize {
        let state = self.state();
        let is_there =
            |(index, device): &(u8, DeviceId)| !holes.contains(&ShardIndex(*index)) && state.device(*device).up;
        (0..).zip(state.positions(pg.index)).filter(is_there).count().saturating_sub(state.scheme.k())
    }

    fn repairs_at_once(&self) -> usize {
        4
    }

    fn repair_holes(&self, segment: SegmentName, segment_bytes: u64, holes: Holes) -> StoreResult<Holes> {
        self.call(None, move |state| state.repair_holes(segment, segment_bytes, &holes))
    }

    fn open_rows(&self, segment: SegmentName) -> StoreResult<Arc<dyn RowWriter>> {
        let store = self.clone();
        self.call(None, move |state| {
            state.open_rows(segment)?;
            Ok(Arc::new(rows::MemoryRows::new(store, segment)) as Arc<dyn RowWriter>)
        })
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }
}
