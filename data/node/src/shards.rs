//! Shards and open shards on one device (P6, P7, P9).

use crate::allocator::Usage;
use crate::counters::count;
use crate::device::Device;
use crate::finish::spawned_while_wanted;
use crate::format::{Extent, LogRecord, SHARD_EXTENTS_MAX, SHARD_HEADER_BYTES, ShardEntry, UNIT};
use crate::places::Put;
use crate::scheduler::{SLICE_BYTES, Work};
use crate::state::{Growing, OpenShard, map_range, sets_of};
use std::collections::BTreeMap;
use std::sync::Arc;
use xsan_env::Buf;
use xsan_types::{Epoch, Incarnation, RegisterView, SEGMENT_BYTES_MAX, SegmentName, ShardId, VolumeId};
use xsan_wire::node::{HoldShard, NodeError, NodeResult, Priority, PutShard, ShardInfo, SpaceClass};

const HEADER: u64 = SHARD_HEADER_BYTES as u64;
/// A shard is verified in runs of this size, each with one seek. The last run may be a quarter longer.
const VERIFY_BYTES: u64 = 4 << 20;

type Calls<T> = Result<T, NodeError>;
/// Entries of the index. A request may name a shard twice, and its space is freed once.
type Found = BTreeMap<ShardId, ShardEntry>;

/// What callers learn of an entry of the index.
pub(crate) fn sealed_info((shard, entry): (ShardId, ShardEntry)) -> ShardInfo {
    ShardInfo { shard, bytes: entry.bytes, hash: entry.hash, open: false }
}

impl Device {
    pub(crate) fn put_shard(self: &Arc<Self>, request: PutShard, priority: Priority) -> NodeResult<()> {
        count(&self.counters.shard_puts, 1);
        self.spawn_call(|device| async move {
            device.check_writable()?;
            let bytes: u64 = request.data.iter().map(|piece| piece.len() as u64).sum();
            if bytes == 0 || !bytes.is_multiple_of(4096) || bytes > SEGMENT_BYTES_MAX {
                return Err(NodeError::Invalid);
            }
            let _put = device.admit_put(request.shard, request.epoch).await?;
            let work = device.work_on(request.shard, priority);
            if let Some(known) = device.locate(request.shard).await?
                && known.hash == request.hash
                && known.bytes == bytes
                && device.is_intact(work, &known).await?
            {
                // The call that put it may still be waiting for its flush.
                device.flush().await?;
                let _shard_lock = device.shard_lock.lock().await;
                if device.locate(request.shard).await?.is_some_and(|now| now.allocation == known.allocation) {
                    return Ok(());
                }
                // Freed since, as somebody else's (P11): written anew.
            }
            let extents = device.allocate(HEADER + bytes, request.space).await?;
            let entry = ShardEntry { bytes, hash: request.hash, extents, allocation: device.next_allocation() };
            let mut pieces = Vec::with_capacity(request.data.len() + 1);
            pieces.push(device.buffers.copy_of(&entry.header(device.id, request.shard)));
            pieces.extend(request.data);
            let extents = entry.extents.clone();
            let writing = (priority != Priority::Writes).then(|| device.writing_puts.begin());
            let mut entered = device.write_in_slices(work, &extents, pieces).await;
            if entered.is_ok() {
                if let Some(writing) = writing {
                    writing.finish(&device.env).await;
                }
                entered = device.enter_shard(request.shard, entry, priority).await;
            }
            // (A device that fails gives nothing away any more.)
            if matches!(entered, Err(NodeError::Closed | NodeError::NoSpace)) {
                device.give_back(&extents);
            }
            entered
        })
    }

    fn next_allocation(&self) -> u64 {
        let mut inner = self.lock();
        inner.allocation += 1;
        inner.allocation
    }

    /// Log record, flush, index and location of a shard whose bytes are written, in this order: the index survives power
    /// loss by its own rules, and must never show a shard whose record (and bytes) may be lost. What it replaces is free.
    async fn enter_shard(self: &Arc<Self>, shard: ShardId, entry: ShardEntry, priority: Priority) -> Calls<()> {
        let logging = (priority != Priority::Writes).then(|| self.logging_puts.begin());
        let hold = (logging.is_some() && entry.bytes > SLICE_BYTES).then(|| self.scheduler.hold_reads());
        let (committed, replaced) = {
            let _shard_lock = self.shard_lock.lock().await;
            let volume = shard.segment.volume;
            let deleted = self.lock().closed_below.get(&volume).is_some_and(|below| below.0 == u64::MAX);
            if deleted {
                return Err(NodeError::Closed);
            }
            let committed = self.commit(vec![LogRecord::ShardPut { shard, entry: entry.clone() }]).await?;
            let replaced = self.withdraw_puts(&committed, |put| *put == shard);
            (committed, replaced)
        };
        if let Some(logging) = logging {
            logging.finish(&self.env).await;
        }
        self.flush().await?;
        drop(hold);
        self.give_back(&replaced);
        self.give_back(&committed.freed);
        let _shard_lock = self.shard_lock.lock().await;
        if !self.is_unindexed(&committed) {
            // Freed or replaced meanwhile, and its space given back.
            return Ok(());
        }
        let (stored, stable) = (entry.clone(), self.stable());
        let old = self
            .index_call(move |index| {
                let old = index.get(shard)?;
                index.set_log_position(stable)?;
                index.put(shard, &stored)?;
                Ok(old)
            })
            .await?;
        {
            let mut inner = self.lock();
            Self::forget(&mut inner, &[shard]);
            inner.locations.insert(shard, &entry);
            inner.shards.change(shard, old.is_none().into());
        }
        self.indexed(&committed);
        if let Some(old) = old {
            self.give_back(&old.extents);
        }
        Ok(())
    }

    pub(crate) fn read_shard(self: &Arc<Self>, shard: ShardId, offset: u64, length: u32) -> NodeResult<Buf> {
        let device = Arc::clone(self);
        Box::pin(async move { device.read_ranges(&device.find_ranges(shard, offset, length).await?).await })
    }

    pub(crate) fn read_shard_with(
        self: &Arc<Self>,
        shard: ShardId,
        offset: u64,
        length: u32,
        priority: Priority,
    ) -> NodeResult<Buf> {
        let device = Arc::clone(self);
        // As a task: a caller that does not poll for a while must not keep a slot.
        spawned_while_wanted(&self.env, async move {
            let ranges = device.find_ranges(shard, offset, length).await?;
            device.read_in_slices(device.work_on(shard, priority), &ranges).await
        })
    }

    /// Where bytes of a shard lie, open or not.
    async fn find_ranges(&self, shard: ShardId, offset: u64, length: u32) -> Calls<Vec<Extent>> {
        self.check_alive()?;
        let open = self.lock().state.open_shards.get(&shard).map(|open| open.space.extents.clone());
        let Some(extents) = open else {
            return self.locate_ranges(shard, offset, length.into()).await?.ok_or_else(|| self.absent(shard));
        };
        if !offset.is_multiple_of(4096) || !length.is_multiple_of(4096) {
            return Err(NodeError::Invalid);
        }
        map_range(&extents, HEADER.saturating_add(offset), length.into()).ok_or(NodeError::NotFound)
    }

    pub(crate) fn repair_shard(self: &Arc<Self>, shard: ShardId, offset: u64, data: Buf) -> NodeResult<()> {
        self.spawn_call(|device| async move {
            device.check_writable()?;
            {
                // Until the write is done the place must stay this shard's.
                let _shard_lock = device.shard_lock.lock().await;
                let entry = device.locate(shard).await?.ok_or(NodeError::NotFound)?;
                count(&device.counters.corrupt_found, 1);
                let ranges = Self::shard_ranges(&entry, offset, data.len() as u64)?;
                device.start_write(&ranges, vec![data]).await?;
            }
            device.flush().await
        })
    }

    /// See [`crate::Node::repair_header`].
    pub(crate) fn repair_header(self: &Arc<Self>, shard: ShardId) -> NodeResult<bool> {
        self.spawn_call(|device| async move {
            let Some(entry) = device.locate(shard).await? else { return Ok(false) };
            let header = entry.header(device.id, shard);
            let ranges = map_range(&entry.extents, 0, HEADER).ok_or(NodeError::Invalid)?;
            match device.read_in_slices(Priority::Low.into(), &ranges).await {
                Ok(found) if *found == *header => return Ok(false),
                Ok(_) | Err(NodeError::Corrupt) => {}
                Err(error) => return Err(error),
            }
            {
                // Until the write is done the place must stay this shard's.
                let _shard_lock = device.shard_lock.lock().await;
                if device.locate(shard).await? != Some(entry) {
                    return Ok(false);
                }
                device.check_writable()?;
                count(&device.counters.corrupt_found, 1);
                device.start_write(&ranges, vec![device.buffers.copy_of(&header)]).await?;
            }
            device.flush().await.map(|()| true)
        })
    }

    pub(crate) async fn shard_info(self: Arc<Self>, shard: ShardId) -> Calls<ShardInfo> {
        self.check_alive()?;
        if let Some(open) = self.lock().state.open_shards.get(&shard) {
            return Ok(self.open_info(shard, open));
        }
        Ok(sealed_info((shard, self.locate(shard).await?.ok_or_else(|| self.absent(shard))?)))
    }

    fn open_info(&self, shard: ShardId, open: &OpenShard) -> ShardInfo {
        let known = open.space.contiguous.max(HEADER) - HEADER;
        // A damaged log may tell of a shard without a place.
        let reserved = open.space.reserved().saturating_sub(HEADER);
        let bytes = match open {
            open if open.incarnation == self.incarnation => known,
            open if open.boot == self.boot && self.is_verified() => reserved,
            // What its log says now may be less than what it said.
            _ => SEGMENT_BYTES_MAX,
        };
        ShardInfo { shard, bytes, hash: [0; 32], open: true }
    }

    pub(crate) fn verify_shard(self: &Arc<Self>, shard: ShardId) -> NodeResult<()> {
        let device = Arc::clone(self);
        spawned_while_wanted(&self.env, async move {
            loop {
                let entry = device.locate(shard).await?.ok_or(NodeError::NotFound)?;
                match device.verify(Priority::Low.into(), shard, &entry).await {
                    // It may have been replaced.
                    Err(NodeError::NotFound) => {}
                    outcome => return outcome,
                }
            }
        })
    }

    /// Checks a stored shard, and counts it if it is `Corrupt`. `NotFound`: it was freed or replaced meanwhile, so its place may have
    /// held other bytes.
    async fn verify(&self, work: Work, shard: ShardId, entry: &ShardEntry) -> Calls<()> {
        if self.is_intact(work, entry).await? {
            return Ok(());
        }
        if self.locate(shard).await?.is_none_or(|now| now.allocation != entry.allocation) {
            return Err(NodeError::NotFound);
        }
        count(&self.counters.corrupt_found, 1);
        Err(NodeError::Corrupt)
    }

    /// Whether a shard's bytes can be read and have its hash.
    async fn is_intact(&self, work: Work, entry: &ShardEntry) -> Calls<bool> {
        let mut hasher = blake3::Hasher::new();
        let mut offset = 0;
        while offset < entry.bytes {
            let left = entry.bytes - offset;
            let bytes = if left <= VERIFY_BYTES / 4 * 5 { left } else { VERIFY_BYTES };
            let ranges = Self::shard_ranges(entry, offset, bytes)?;
            let mut read = BTreeMap::new();
            match self.read_slices(work, &ranges, |offset, slice| drop(read.insert(offset, slice))).await {
                Err(NodeError::Corrupt) => return Ok(false),
                outcome => outcome?,
            }
            let hashed = self.env.behind(move || {
                for slice in read.values() {
                    hasher.update(slice);
                }
                (hasher, read)
            });
            (hasher, _) = hashed.await;
            offset += bytes;
        }
        Ok(*hasher.finalize().as_bytes() == entry.hash)
    }

    pub(crate) fn delete_segments(self: &Arc<Self>, mut segments: Vec<SegmentName>) -> NodeResult<()> {
        self.spawn_call(|device| async move {
            device.check_writable()?;
            let _shard_lock = device.shard_lock.lock().await;
            {
                // Segments whose rows are still being written are left alone: the owner asks again, or its next
                // generation does.
                let mut inner = device.lock();
                let busy = |name: &SegmentName| {
                    inner.state.open_shards.iter().any(|(shard, open)| shard.segment == *name && open.in_flight > 0)
                };
                segments.retain(|name| !busy(name));
                for (shard, open) in &mut inner.state.open_shards {
                    open.finishing |= segments.contains(&shard.segment);
                }
            }
            let asked = segments.clone();
            let mut found = device
                .index_call(move |index| {
                    let mut found = Found::new();
                    for segment in asked {
                        found.extend(index.of_segment(segment)?);
                    }
                    Ok(found)
                })
                .await?;
            let mut open = Vec::from_iter(device.lock().state.open_shards.keys().map(|shard| shard.segment));
            open.retain(|name| segments.contains(name));
            let postponed = device.postpone_deletion(&found, &open);
            found.retain(|shard, _| !postponed.contains(&shard.segment));
            for names in [&mut segments, &mut open] {
                names.retain(|name| !postponed.contains(name));
            }
            let is_unindexed = device.has_unindexed_puts(|put| segments.contains(&put.segment));
            if found.is_empty() && open.is_empty() && !is_unindexed {
                return Ok(());
            }
            let committed = device.commit(vec![LogRecord::SegmentsFreed { segments: segments.clone() }]).await?;
            device.give_back(&device.withdraw_puts(&committed, |put| segments.contains(&put.segment)));
            device.drop_entries(found).await?;
            device.indexed(&committed);
            device.give_back(&committed.freed);
            Ok(())
        })
    }

    /// Takes entries out of the index and frees their space; the caller holds the shard lock and found them under it. The log
    /// record stands before the space can be given to somebody else: log frames are written in order, and a later flush
    /// covers the earlier ones.
    async fn drop_entries(self: &Arc<Self>, found: Found) -> Calls<()> {
        let shards: Vec<ShardId> = found.keys().copied().collect();
        let removed = shards.clone();
        self.index_call(move |index| index.remove(&removed)).await?;
        {
            let mut inner = self.lock();
            Self::forget(&mut inner, &shards);
            shards.iter().for_each(|shard| inner.shards.change(*shard, -1));
            for entry in found.values() {
                inner.space.put_back(&entry.extents);
            }
        }
        self.discard_soon();
        Ok(())
    }

    /// Whether the shard is here; see `NodeApi::hold_shard`.
    pub(crate) fn hold_shard(self: &Arc<Self>, request: HoldShard) -> NodeResult<()> {
        self.spawn_call(|device| async move {
            device.check_writable()?;
            drop(device.admit_put(request.shard, request.epoch).await?);
            let known = device.locate(request.shard).await?.ok_or(NodeError::NotFound)?;
            // The asker may free the only other copy: a shard that was found by its header after a loss of power may never have
            // been whole, and bits rot.
            if known.hash != request.hash {
                return Err(NodeError::NotFound);
            }
            let verified = device.verify(device.work_on(request.shard, Priority::Rebuild), request.shard, &known).await;
            if verified == Err(NodeError::Corrupt) {
                tracing::warn!(device = %device.id, shard = %request.shard, "a stored shard is corrupt; it will be written again");
                return Err(NodeError::NotFound);
            }
            verified?;
            // What is being freed now is gone when this is answered.
            let _shard_lock = device.shard_lock.lock().await;
            if device.locate(request.shard).await?.is_none_or(|now| now.allocation != known.allocation) {
                return Err(NodeError::NotFound);
            }
            if device.has_unindexed_puts(|put| *put == request.shard) {
                // The call that put it is still waiting for its flush: the asker may free the only copy that survives power loss.
                device.flush().await?;
            }
            Ok(())
        })
    }

    /// Frees sealed shards of positions that are other devices' under the map of `epoch`, unless a put under a newer map has
    /// come since: the position may be this device's again (P11).
    pub(crate) fn free_misplaced(self: &Arc<Self>, shards: Vec<ShardId>, epoch: Epoch) -> NodeResult<()> {
        self.spawn_call(|device| async move {
            device.check_writable()?;
            // Puts look again for what they found under the same lock.
            let _shard_lock = device.shard_lock.lock().await;
            device.lock().places.check_newest(epoch)?;
            if device.keeps_garbage() {
                return Err(NodeError::Unavailable);
            }
            let asked = shards.clone();
            let found = device
                .index_call(move |index| {
                    let mut found = Found::new();
                    for shard in asked {
                        found.extend(index.get(shard)?.map(|entry| (shard, entry)));
                    }
                    Ok(found)
                })
                .await?;
            if found.is_empty() && !device.has_unindexed_puts(|put| shards.contains(put)) {
                return Ok(());
            }
            let withdrawn = shards.clone();
            let committed = device.commit(vec![LogRecord::ShardsFreed { shards }]).await?;
            // The position may be this device's again. What it lists then must not be what a loss of power brought back.
            device.flush().await?;
            device.give_back(&device.withdraw_puts(&committed, |put| withdrawn.contains(put)));
            device.drop_entries(found).await?;
            device.indexed(&committed);
            Ok(())
        })
    }

    pub(crate) async fn free_volume(self: &Arc<Self>, view: RegisterView) -> Calls<()> {
        let volume = view.volume;
        // One-way: nothing of the volume is taken any more.
        {
            let mut inner = self.lock();
            inner.closed_below.insert(volume, xsan_types::Generation(u64::MAX));

            for (_, member) in inner.state.members.range_mut(sets_of(volume)) {
                member.closed = true;
            }
        }
        self.wait_until(|| {
            let inner = self.lock();
            let mut members = inner.state.members.range(sets_of(volume));
            let mut shards = inner.state.open_shards.iter();
            !members.any(|(_, member)| member.in_flight > 0)
                && !shards.any(|(shard, open)| shard.segment.volume == volume && open.in_flight > 0)
        })
        .await;
        let _shard_lock = self.shard_lock.lock().await;
        let mut page = self.index_call(move |index| index.volume_page(volume, None, 1024)).await?;
        let holds = {
            let inner = self.lock();
            inner.state.members.range(sets_of(volume)).next().is_some()
                || inner.state.open_shards.keys().any(|shard| shard.segment.volume == volume)
        };
        if page.is_empty() && !holds && !self.has_unindexed_puts(|put| put.segment.volume == volume)
            || self.postpone_register(view)
        {
            return Ok(());
        }
        let committed = self.commit(vec![LogRecord::VolumeFreed { volume }]).await?;
        self.flush().await?;
        self.give_back(&self.withdraw_puts(&committed, |put| put.segment.volume == volume));
        self.give_back(&committed.freed);
        while !page.is_empty() {
            self.drop_entries(page.into_iter().collect()).await?;
            page = self.index_call(move |index| index.volume_page(volume, None, 1024)).await?;
        }
        self.indexed(&committed);
        Ok(())
    }

    pub(crate) async fn list_shards(
        self: Arc<Self>,
        volume: VolumeId,
        after: Option<ShardId>,
        limit: u32,
    ) -> Calls<Vec<ShardInfo>> {
        self.check_alive()?;
        // First what is open: a shard that is being finished is in one of the two.
        let mut open: Vec<ShardInfo> = {
            let inner = self.lock();
            let of_volume = inner.state.open_shards.iter().filter(|(shard, _)| shard.segment.volume == volume);
            let behind = of_volume.filter(|(shard, _)| after.is_none_or(|after| **shard > after));
            behind.map(|(&shard, open)| self.open_info(shard, open)).collect()
        };
        let found = self.index_call(move |index| index.volume_page(volume, after, limit as usize)).await?;
        if found.len() == limit as usize {
            open.retain(|info| found.last().is_some_and(|(last, _)| info.shard < *last));
        }
        open.retain(|info| found.binary_search_by_key(&info.shard, |(shard, _)| *shard).is_err());
        open.extend(found.into_iter().map(sealed_info));
        open.sort_unstable_by_key(|info| info.shard);
        open.truncate(limit as usize);
        Ok(open)
    }

    pub(crate) fn append_shard(
        self: &Arc<Self>,
        incarnation: Incarnation,
        shard: ShardId,
        offset: u64,
        data: Vec<Buf>,
        space: SpaceClass,
    ) -> NodeResult<u64> {
        count(&self.counters.shard_appends, 1);
        self.start_in_order(data, move |device, data| {
            device.start_shard_append(incarnation, shard, offset, data, space)
        })
    }

    fn start_shard_append(
        self: &Arc<Self>,
        incarnation: Incarnation,
        shard: ShardId,
        offset: u64,
        data: Vec<Buf>,
        space: SpaceClass,
    ) -> Calls<NodeResult<u64>> {
        self.check_writable()?;
        if incarnation != self.incarnation {
            return Err(NodeError::NotLive { current: self.incarnation });
        }
        let bytes: u64 = data.iter().map(|piece| piece.len() as u64).sum();
        let end = offset.checked_add(bytes).filter(|&end| end <= SEGMENT_BYTES_MAX).ok_or(NodeError::Invalid)?;
        if bytes == 0 || !offset.is_multiple_of(4096) || !bytes.is_multiple_of(4096) {
            return Err(NodeError::Invalid);
        }
        let (ranges, awaits_log) = {
            let mut inner = self.lock();
            let below = inner.closed_below.get(&shard.segment.volume);
            if below.is_some_and(|&below| shard.segment.generation < below) {
                return Err(NodeError::Closed);
            }
            let reserved = match inner.state.open_shards.get(&shard) {
                Some(open) if open.incarnation != self.incarnation => {
                    return Err(NodeError::NotLive { current: self.incarnation });
                }
                Some(open) if open.finishing => return Err(NodeError::Invalid),
                Some(open) => open.space.reserved(),
                None => {
                    // Which map the writer knows is not said: rows of a position that moves are begun under the new one.
                    inner.places.check(self.id, shard)?;
                    0
                }
            };
            // Appends come in order of rows and may overlap in time.
            let grown = Self::grow(&mut inner, Usage::Shard, reserved, offset, HEADER + end, space)?;
            let fresh = OpenShard {
                boot: self.boot,
                incarnation,
                // The header's place counts as written: it will be, when the shard is finished.
                space: Growing::from(HEADER),
                in_flight: 0,
                finishing: false,
            };

            let open = inner.state.open_shards.entry(shard).or_insert(fresh);
            open.space.grow(grown.clone());
            open.in_flight += 1;
            let ranges = map_range(&open.space.extents, HEADER + offset, bytes).ok_or(NodeError::Invalid)?;
            // A repeat may be in extents that another append has reserved, and whose record is not written yet.
            let awaits_log = open.space.accept(offset, end) || !grown.is_empty();
            if !grown.is_empty() {
                let boot = self.boot;
                Self::log_next(&mut inner, LogRecord::OpenShardGrew { shard, boot, incarnation, extents: grown });
            }
            (ranges, awaits_log)
        };
        Ok(self.finish_append(self.start_write(&ranges, data), awaits_log, move |inner, stored| {
            let open = inner.state.open_shards.get_mut(&shard).ok_or(NodeError::NotFound)?;
            open.in_flight -= 1;
            stored?;
            open.space.complete(HEADER + offset, HEADER + end);
            Ok(open.space.contiguous - HEADER)
        }))
    }

    pub(crate) fn finish_shard(
        self: &Arc<Self>,
        incarnation: Incarnation,
        shard: ShardId,
        bytes: u64,
        hash: [u8; 32],
    ) -> NodeResult<()> {
        self.spawn_call(|device| async move {
            // A sealed shard can be freed at any time, so no duplicate of an append may still be in progress.
            let is_written = |open: &OpenShard| open.in_flight > 0 && !open.finishing;
            device.wait_until(|| !device.lock().state.open_shards.get(&shard).is_some_and(is_written)).await;
            device.check_writable()?;
            if let Some((space, _put)) = device.begin_finish(incarnation, shard, bytes)? {
                let finished = device.finish_in_place(shard, space, bytes, hash).await;
                if let Some(open) = device.lock().state.open_shards.get_mut(&shard) {
                    // It failed: the shard is still open.
                    open.in_flight -= 1;
                    open.finishing = false;
                }
                device.progress.notify_waiters();
                return finished;
            }
            if incarnation != device.incarnation {
                return Err(NodeError::NotLive { current: device.incarnation });
            }
            // Finished already? The call that did it may still be waiting for its flush.
            match device.locate(shard).await? {
                Some(entry) if entry.hash == hash && entry.bytes == bytes => device.flush().await,
                Some(_) => Err(NodeError::Invalid),
                None => Err(NodeError::NotFound),
            }
        })
    }

    /// Marks an open shard as being finished: nothing is appended to it and nobody frees it meanwhile. `None`: it is not
    /// open.
    fn begin_finish(&self, incarnation: Incarnation, shard: ShardId, bytes: u64) -> Calls<Option<(Growing, Put)>> {
        let mut inner = self.lock();
        let below = inner.closed_below.get(&shard.segment.volume);
        if below.is_some_and(|&below| shard.segment.generation < below) {
            return Err(NodeError::Closed);
        }
        let Some(open) = inner.state.open_shards.get_mut(&shard) else { return Ok(None) };
        if incarnation != self.incarnation || open.incarnation != incarnation {
            return Err(NodeError::NotLive { current: self.incarnation });
        }
        if open.space.contiguous != HEADER + bytes || open.finishing {
            return Err(NodeError::Invalid);
        }
        open.finishing = true;
        open.in_flight += 1;
        let space = open.space.clone();
        Ok(Some((space, inner.places.put())))
    }

    /// Header, log record and index of an open shard that has all its bytes.
    async fn finish_in_place(
        self: &Arc<Self>,
        shard: ShardId,
        space: Growing,
        bytes: u64,
        hash: [u8; 32],
    ) -> Calls<()> {
        let (taken, reserved) = ((HEADER + bytes).next_multiple_of(UNIT), space.reserved());
        let extents = map_range(&space.extents, 0, taken).ok_or(NodeError::Invalid)?;
        let unused = map_range(&space.extents, taken, reserved - taken).ok_or(NodeError::Invalid)?;
        if extents.len() > SHARD_EXTENTS_MAX {
            // It grew by little and little, in the reserve. Its owner writes it elsewhere in one piece.
            return Err(NodeError::NoSpace);
        }
        let entry = ShardEntry { bytes, hash, extents, allocation: self.next_allocation() };
        let header = self.buffers.copy_of(&entry.header(self.id, shard));
        let ranges = map_range(&entry.extents, 0, HEADER).ok_or(NodeError::Invalid)?;
        self.start_write(&ranges, vec![header]).await?;
        // The record takes the extents over from the open shard. Once it is stable nothing claims what was reserved beyond them.
        self.enter_shard(shard, entry, Priority::Writes).await?;
        self.give_back(&unused);
        Ok(())
    }
}
