//! One device of a running node: its disk, log, state, free space and shard index, and what every call is made of.

mod close;
mod commit;
mod slices;

use crate::activity::Activity;
use crate::allocator::{Allocator, Usage, sum};
use crate::counters::{Counters, count, count_time};
use crate::error::NodeOpenError;
use crate::faults::Faults;
use crate::finish::{finishing, spawned};
use crate::flush::{Flushes, Unflushed};
use crate::format::{Extent, LogRecord, ReplicaId, Superblock, Unreadable};
use crate::kept_garbage::{GarbagePolicy, Kept};
use crate::log::{Log, Newest, read_superblock};
use crate::node::DeviceHandle;
use crate::places::Places;
use crate::put_batches::Step;
use crate::reclaim::Reclaim;
use crate::scheduler::Scheduler;
use crate::shard_index::backlog::Backlog;
use crate::shard_index::cache::{LocationMemory, Locations};
use crate::shard_index::count::ShardCount;
use crate::shard_index::free_map::FreeMap;
use crate::shard_index::load::{Loaded, load, store};
use crate::shard_index::progress::OpenProgress;
use crate::shard_index::{IndexError, IndexResult, LogPosition, ShardIndex, end_epoch, is_outdated};
use crate::sharing::{OpenChunk, Sharing};
use crate::state::{IndexChange, State};
use crate::unanswered::Unanswered;
use crate::watermarks::Watermarks;
use futures::FutureExt;
use slices::take_front;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use tokio::sync::{Mutex as AsyncMutex, Notify};
use xsan_env::blocking::Queue;
use xsan_env::{Buf, BufPool, Disk, Env};
use xsan_types::{ClusterId, DeviceId, ErrorKind, Generation, Incarnation, ShardId, VolumeId};
use xsan_wire::node::{DeviceStatus, NodeError, NodeResult, SpaceClass, reserve_bytes};

/// Replicas and open shards grow by at least this, while there is space.
const GROWTH_BYTES: u64 = 1 << 20;
/// Open shards grow by a whole shard of a 4+2 pool while a device has [`AMPLE_BYTES`] free. In smaller steps, those of several volumes
/// would alternate on the disk, and every rebuild, drain and scrub would seek for each step.
const SHARD_GROWTH_BYTES: u64 = (4 << 20) + crate::format::SHARD_HEADER_BYTES as u64;
const AMPLE_BYTES: u64 = 2 << 30;

/// What changes under one short lock.
pub(crate) struct Inner {
    pub(crate) state: State,
    pub(crate) space: Allocator,
    /// The newest generation each volume was closed for, in memory only: a restart closes all members anyway (H1).
    pub(crate) closed_below: BTreeMap<VolumeId, Generation>,
    /// Whose positions are whose (P11).
    pub(crate) places: Places,
    pub(crate) watermarks: Watermarks,
    /// The number of appends in progress, for the replicas that have any.
    pub(crate) appending: BTreeMap<ReplicaId, u32>,
    pub(crate) sharing: Sharing,
    pub(crate) reclaim: Reclaim,
    pub(crate) flushes: Flushes,
    /// Bound: each belongs to a call.
    uncommitted: VecDeque<commit::Uncommitted>,

    pub(crate) locations: Locations,
    /// Records whose effect is in `state` already, in the order of that; the next log frame begins with them. Several
    /// growths of one replica run at a time: read back in another order, its bytes would be found in the wrong places.
    unlogged: Vec<LogRecord>,
    /// Changes of the shard index so far: tells a reader that what it read there may be old.
    pub(crate) index_changes: u64,
    /// Records of the log that the shard index does not show yet, by number. A new log half repeats them.
    pub(crate) unindexed: BTreeMap<u64, LogRecord>,
    next_unindexed: u64,
    pub(crate) shards: ShardCount,
    pub(crate) allocation: u64,
}

/// Whose request goes to the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Issuer {
    Guest,
    Scheduler,
}

/// What a log frame did.
#[must_use]
pub(crate) struct Committed {
    /// Space that is free once the frame is stable; for [`Device::give_back`].
    pub(crate) freed: Vec<Extent>,
    /// What the caller has to bring into the shard index; for [`Device::indexed`].
    unindexed: Vec<u64>,
}

pub(crate) struct Device {
    pub(crate) env: Env,
    pub(crate) id: DeviceId,
    pub(crate) incarnation: Incarnation,
    /// As long as it is the same, nothing that was completed is lost from the disk's cache.
    pub(crate) boot: u128,
    /// It was in use before, and is open for the first time since its host started.
    pub(crate) has_lost_power: bool,
    /// Log frames and journal records are padded to this, so that no write shares a physical sector with flushed data. It only grows.
    pub(crate) sector: AtomicU32,
    pub(crate) buffers: BufPool,
    pub(crate) counters: Counters,
    pub(crate) index: Arc<dyn ShardIndex>,
    /// When a host fails, its peers ask for thousands of shards at once.
    index_calls: Queue,
    pub(crate) running_index_calls: Arc<Unanswered>,
    pub(crate) backlog: Backlog,
    /// Something completed: appends in flight, lengths.
    pub(crate) progress: Notify,
    /// Held while shards change hands: from the log record to the index and the free map, so that what is freed is what
    /// was taken out, once. Only tasks of the node hold it.
    pub(crate) shard_lock: AsyncMutex<()>,
    pub(crate) garbage_policy: OnceLock<Arc<dyn GarbagePolicy>>,
    pub(crate) kept: xsan_env::Mutex<Option<Kept>>,
    pub(crate) disk: Arc<dyn Disk>,
    /// The disk is being told what is free.
    pub(crate) discards: AtomicBool,
    pub(crate) scheduler: Scheduler,
    inner: Mutex<Inner>,
    pub(crate) log: AsyncMutex<Log>,
    /// Held while a batch is written, and while the chunk is replaced.
    pub(crate) open_chunk: AsyncMutex<Option<OpenChunk>>,
    pub(crate) unflushed: Unflushed,
    /// Background puts that write their data, and those that write their log records.
    pub(crate) writing_puts: Step,
    pub(crate) logging_puts: Step,
    pub(crate) unanswered: Unanswered,
    pub(crate) activity: Arc<Activity>,
    /// How far a flush has covered the log.
    stable: Mutex<LogPosition>,
    pub(crate) failed: AtomicBool,
    pub(crate) faults: Faults,
    /// The stamp on the disk. Held while the next one is written.
    pub(crate) stamp: AsyncMutex<u64>,
    /// See [`crate::Node::set_verified`].
    pub(crate) unverified: AtomicBool,
    /// See [`crate::Node::set_unreadable`].
    pub(crate) unreadable: AtomicBool,
    /// The last write of data found no space below the device.
    pub(crate) lacks_room: AtomicBool,
    /// Calls that touch the disk and are not finished.
    pub(crate) running: AtomicU64,
    /// The process is (as if) dead: nothing is answered any more.
    pub(crate) dead: AtomicBool,
}

impl Device {
    /// Opens a formatted device: superblock, log, index, free space.
    pub(crate) async fn open(
        env: &Env,
        handle: DeviceHandle,
        cluster: ClusterId,
        incarnation: Incarnation,
        buffers: BufPool,
        locations: Arc<LocationMemory>,
        progress: &OpenProgress,
    ) -> Result<Arc<Self>, NodeOpenError> {
        let DeviceHandle { disk, index } = handle;
        let activity = Arc::new(Activity::default());
        let disk = activity.watch(disk);
        let unknown = |source| NodeOpenError::Io { device: DeviceId(0), source };
        let newest @ Newest { block: superblock, .. } = match read_superblock(&disk, &buffers).await.map_err(unknown)? {
            Ok(newest) => newest,
            Err(Unreadable::Absent) => return Err(NodeOpenError::NotFormatted),
            Err(Unreadable::Version(version)) => {
                return Err(NodeOpenError::Version { device: DeviceId(0), version });
            }
            Err(Unreadable::Damaged) => return Err(NodeOpenError::SuperblockDamaged),
        };
        if superblock.cluster != cluster {
            let (device, found) = (superblock.device, superblock.cluster);
            return Err(NodeOpenError::OtherCluster { device, found, expected: cluster });
        }
        // A disk may have grown. That is written down with the log's next half, below.
        let superblock = Superblock { bytes: superblock.bytes.max(disk.geometry().bytes), ..superblock };
        let replay = Log::open(Arc::clone(&disk), buffers.clone(), Newest { block: superblock, ..newest }).await?;
        let stamp = crate::stamp::read(&disk, &buffers, superblock.device).await.map_err(unknown)?;
        let stamp = stamp.map_or(0, |stamp| stamp.value);
        let index: Arc<dyn ShardIndex> = Arc::from(index);
        let known = Arc::clone(&index);
        let read = move || (known.log_position(), known.watermarks(), is_outdated(&*known, superblock.log_epoch));
        let (indexed, words, is_index_outdated) = env.blocking(read).await;
        let (device, position) = (superblock.device, replay.log.position());
        // What was written in an earlier era of the stamp counts as after a power loss.
        let boot = boot(env.boot_id(), disk.attachment()) ^ u128::from(stamp >> 32);
        // Removing the index accepts an older copy (docs/design/disks.md#stamps).
        if position < indexed? || (Watermarks::is_ahead(&words, device, boot, position) && !index.is_new()) {
            return Err(NodeOpenError::Outdated(device));
        }
        if is_index_outdated? {
            tracing::warn!(%device, "the shard index is older than the device; the system disk may have been restored");
            return Err(IndexError::Damaged.into());
        }
        let is_same_boot = Watermarks::is_same_boot(&words, device, boot);
        let mut watermarks = Watermarks::open(words, device, boot, position, incarnation);
        let boot = boot ^ u128::from(watermarks.series());
        let mut state = State::default();
        let mut changes = Vec::new();
        for record in &replay.records {
            // Freed space follows from what is left: the free map is made from the end state.
            let (_, change) = state.apply(record);
            changes.extend(change);
        }
        replay.stop.adopt(&mut state, &mut watermarks, boot);
        let used_before = superblock.log_epoch > 1 || !replay.records.is_empty();
        if used_before && index.is_new() {
            tracing::warn!(device = %superblock.device, "the shard index is missing: scanning the device for shards");
            let mut used: Vec<Extent> = state.extents().collect();
            used.extend(crate::rebuild::places_of(&changes));
            let found =
                crate::rebuild::scan(env, &disk, &buffers, &superblock, &used, progress).await.map_err(unknown)?;
            tracing::warn!(device = %superblock.device, "shard index rebuilt from the scan and the device log");
            // The log's changes come after what the headers say.
            changes.splice(0..0, found.into_iter().map(|(shard, entry)| IndexChange::Put(shard, entry)));
        }
        // What was read may be in a volatile cache only, and the index must not get ahead of it.
        disk.flush().await.map_err(unknown)?;
        let Loaded { space, locations, shards, allocation } = {
            let (index, clock, progress) = (Arc::clone(&index), env.clone(), progress.clone());
            let used: Vec<Extent> = state.extents().collect();
            env.blocking(move || {
                let built = load(&clock, &*index, changes, used, &superblock, &locations, &progress)?;
                end_epoch(&*index, position)?;
                index.filled()?;
                Ok::<_, NodeOpenError>(built)
            })
            .await?
        };
        let io = |source| NodeOpenError::Io { device, source };
        crate::chunk_scan::close_open_chunks(&disk, &buffers, &mut state).await.map_err(io)?;
        crate::signature::restore(&disk, device).await;
        // A new half, a new epoch: frames behind a torn tail can never be read as a continuation, and numbers that carry
        // the epoch never repeat.
        let mut log = replay.log;
        log.flip(&state.snapshot(), &[], superblock.sector).await.map_err(io)?;
        watermarks.log_written(log.position());
        let (stable, known) = (log.position(), Arc::clone(&index));
        let allocation = allocation.max(log.epoch() << 32);
        let is_large = shards.total() >= index.free_map_threshold();
        let map = is_large.then(|| FreeMap::new(log.epoch(), &space, shards.total(), allocation));
        env.blocking(move || map.map_or_else(|| known.set_log_position(stable), |map| store(&*known, &map, stable)))
            .await?;
        // Whoever made them is not this process: one-way closed (P3).
        for member in state.members.values_mut() {
            member.closed = true;
        }
        let inner = Inner {
            appending: BTreeMap::new(),
            sharing: Sharing::new(&superblock, &state),
            reclaim: Reclaim::default(),
            flushes: Flushes::default(),
            uncommitted: VecDeque::new(),
            state,
            space,
            closed_below: BTreeMap::new(),
            places: Places::default(),
            watermarks,
            locations,
            unlogged: Vec::new(),
            index_changes: 0,
            unindexed: BTreeMap::new(),
            next_unindexed: 0,
            shards,
            allocation,
        };
        let device = Arc::new(Self {
            env: env.clone(),
            id: superblock.device,
            incarnation,
            boot,
            has_lost_power: used_before && !is_same_boot,
            sector: AtomicU32::new(disk.geometry().sector.max(superblock.sector)),
            buffers,
            counters: Counters::default(),
            index,
            index_calls: Queue::default(),
            running_index_calls: Arc::default(),
            backlog: Backlog::new(!inner.shards.is_exact()),
            progress: Notify::new(),
            shard_lock: AsyncMutex::new(()),
            garbage_policy: OnceLock::new(),
            kept: xsan_env::Mutex::default(),
            disk,
            discards: AtomicBool::new(false),
            scheduler: Scheduler::new(env),
            inner: Mutex::new(inner),
            log: AsyncMutex::new(log),
            open_chunk: AsyncMutex::new(None),
            unflushed: Unflushed::default(),
            writing_puts: Step::default(),
            logging_puts: Step::default(),
            unanswered: Unanswered::default(),
            activity,
            stable: Mutex::new(stable),
            failed: AtomicBool::new(false),
            faults: Faults::default(),
            stamp: AsyncMutex::new(stamp),
            unverified: AtomicBool::new(false),
            unreadable: AtomicBool::new(false),
            lacks_room: AtomicBool::new(false),
            running: AtomicU64::new(0),
            dead: AtomicBool::new(false),
        });
        count(&device.counters.read_errors, replay.has_bad_sectors.into());
        device.start_loading();
        device.start_reclaiming();
        Ok(device)
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("device lock")
    }

    pub(crate) fn sector(&self) -> u32 {
        self.sector.load(Ordering::Relaxed)
    }

    pub(crate) fn status(&self) -> DeviceStatus {
        let inner = self.lock();
        DeviceStatus {
            device: self.id,
            incarnation: self.incarnation,
            capacity: inner.space.capacity(),
            // Chunks yield their space when it is needed.
            used: inner.space.used_bytes() - inner.reclaimable_bytes(),
            sector: self.sector(),
            shards: inner.shards.total(),
            members: inner.state.members.len() as u64,
            failed: self.failed.load(Ordering::Relaxed) || self.unreadable.load(Ordering::Relaxed),
        }
    }

    /// Refuses calls of a dead process and writes to a failed device.
    pub(crate) fn check_writable(&self) -> Result<(), NodeError> {
        self.check_alive()?;
        if self.failed.load(Ordering::Relaxed) { Err(NodeError::DeviceFailed) } else { Ok(()) }
    }

    pub(crate) fn check_alive(&self) -> Result<(), NodeError> {
        if self.dead.load(Ordering::Relaxed) { Err(NodeError::Unavailable) } else { Ok(()) }
    }

    /// Space for `bytes`, as far as they may take it.
    pub(crate) fn take_space(
        inner: &mut Inner,
        usage: Usage,
        bytes: u64,
        space: SpaceClass,
    ) -> Result<Vec<Extent>, NodeError> {
        let kept = match space {
            SpaceClass::Free => reserve_bytes(inner.space.capacity()),
            SpaceClass::Reserve => 0,
        };
        if inner.space.free_bytes() < bytes + kept {
            inner.reclaim_for(bytes + kept);
            return Err(NodeError::NoSpace);
        }
        inner.space.take(bytes, usage).ok_or(NodeError::NoSpace)
    }

    /// Space for something that grows from `reserved` to `end` by an append at `offset`.
    ///
    /// What was sent behind a refused append finds a gap. It takes the space for both: the refused one comes again. Nothing begins with a
    /// gap, though: that may as well be an append that comes late, when what it belongs to was sealed.
    pub(crate) fn grow(
        inner: &mut Inner,
        usage: Usage,
        reserved: u64,
        offset: u64,
        end: u64,
        space: SpaceClass,
    ) -> Result<Vec<Extent>, NodeError> {
        if end <= reserved {
            return Ok(Vec::new());
        }
        if reserved == 0 && offset > 0 {
            return Err(NodeError::NoSpace);
        }
        if usage == Usage::Shard
            && inner.space.free_bytes() > AMPLE_BYTES
            && let Some(extents) = inner.space.take((end - reserved).max(SHARD_GROWTH_BYTES), usage)
        {
            return Ok(extents);
        }
        let ahead = match space {
            SpaceClass::Free => GROWTH_BYTES,
            SpaceClass::Reserve => 0,
        };
        Self::take_space(inner, usage, (end - reserved).max(ahead), space)
    }

    /// Starts writes of `data` (concatenated) over device ranges; the writes run whether or not the future is polled.
    ///
    /// `NoSpace`: the file system below a device that is a file is full. Some of the bytes may be there, and nothing says so: whoever
    /// asked notes only what was written, and may write the same again. (In the log there is space from the start: an error there
    /// leaves the device's state in doubt, and fails it.)
    pub(crate) fn start_write(
        self: &Arc<Self>,
        ranges: &[Extent],
        data: Vec<Buf>,
    ) -> impl Future<Output = Result<(), NodeError>> + Send + use<> {
        self.write_as(Issuer::Guest, ranges, data)
    }

    fn write_as(
        self: &Arc<Self>,
        issuer: Issuer,
        ranges: &[Extent],
        data: Vec<Buf>,
    ) -> impl Future<Output = Result<(), NodeError>> + Send + use<> {
        let total = sum(ranges);
        count(&self.counters.device_writes, ranges.len() as u64);
        count(&self.counters.device_write_bytes, total);
        self.flush_in_time(total);
        let writes = if let [range] = ranges {
            vec![match <[Buf; 1]>::try_from(data) {
                Ok([one]) => self.disk.write(range.offset, one),
                Err(many) => self.disk.write_vectored(range.offset, many),
            }]
        } else {
            let mut rest = VecDeque::from(data);
            let write =
                |range: &Extent| self.disk.write_vectored(range.offset, take_front(&mut rest, range.bytes as usize));
            ranges.iter().map(write).collect()
        };
        let (device, began, requests) = (Arc::clone(self), self.env.now(), ranges.len());
        let guest = (issuer == Issuer::Guest).then(|| self.scheduler.guest_begins(began, total));
        async move {
            let mut outcome = Ok(());
            for write in writes {
                match write.await {
                    Ok(()) => {}
                    Err(error) if xsan_env::error::kind(&error) == ErrorKind::NoSpace => {
                        if !device.lacks_room.swap(true, Ordering::Relaxed) {
                            tracing::warn!(device = %device.id, %error, "the file system that holds the device is full");
                        }
                        outcome = outcome.and(Err(NodeError::NoSpace));
                    }
                    Err(error) => outcome = Err(device.fail("a write", &error)),
                }
            }
            let ended = device.env.now();
            count_time(&device.counters.device_write_micros, began, ended, requests);
            if let Some(guest) = guest {
                guest.end(ended);
            }
            if outcome.is_ok() && device.lacks_room.load(Ordering::Relaxed) {
                device.lacks_room.store(false, Ordering::Relaxed);
            }
            outcome
        }
    }

    async fn write_frame(&self, log: &mut Log, records: &[LogRecord]) -> Result<(), NodeError> {
        let _watch = self.unanswered.watch(self.env.now());
        count(&self.counters.device_writes, log.copies().count() as u64);
        if !self.append_frame(log, records, &[]).await? {
            return Err(self.fail("a log write", &std::io::ErrorKind::StorageFull.into()));
        }
        Ok(())
    }

    /// Appends a frame, in a new half if necessary. `false`: even that has no space for it.
    async fn append_frame(&self, log: &mut Log, records: &[LogRecord], trailer: &[u8]) -> Result<bool, NodeError> {
        let failed = |error: std::io::Error| self.fail("a log write", &error);
        // All frames of a half have the same padding.
        let is_outdated = log.superblock.sector < self.sector();
        let mut is_written =
            !is_outdated && log.append(records, trailer, self.stable().frames).await.map_err(failed)?;
        if !is_written {
            self.flip(log, records).await?;
            is_written = log.append(records, trailer, self.stable().frames).await.map_err(failed)?;
        }
        self.lock().watermarks.log_written(log.position());
        Ok(is_written)
    }

    /// Notes a record for the log whose effect is in the state already. The caller commits (nothing more) afterwards.
    pub(crate) fn log_next(inner: &mut Inner, record: LogRecord) {
        inner.unlogged.push(record);
    }

    /// Completes an append to a replica or an open shard, even if its caller is dropped. `account` runs under the lock when `write`
    /// has ended, and returns the contiguous length.
    pub(crate) fn finish_append(
        self: &Arc<Self>,
        write: impl Future<Output = Result<(), NodeError>> + Send + 'static,
        awaits_log: bool,
        account: impl FnOnce(&mut Inner, Result<(), NodeError>) -> Result<u64, NodeError> + Send + 'static,
    ) -> NodeResult<u64> {
        // The reservation must be in the log before the bytes in it count. As a task, that does not depend on who polls the append.
        let logged = awaits_log.then(|| {
            let device = Arc::clone(self);
            spawned(&self.env, async move { device.commit(Vec::new()).await.map(drop) })
        });
        let (device, running) = (Arc::clone(self), Running::new(self));
        finishing(&self.env, async move {
            let _running = running;
            let mut stored = write.await;
            if let Some(logged) = logged {
                stored = stored.and(logged.await);
            }
            let outcome = account(&mut device.lock(), stored);
            device.progress.notify_waiters();
            outcome
        })
    }

    /// The shard index shows what was committed.
    pub(crate) fn indexed(&self, committed: &Committed) {
        let mut inner = self.lock();
        for number in &committed.unindexed {
            inner.unindexed.remove(number);
        }
    }

    /// Whether the shard index still lacks what was committed: nobody has freed or replaced it meanwhile.
    pub(crate) fn is_unindexed(&self, committed: &Committed) -> bool {
        let inner = self.lock();
        committed.unindexed.iter().all(|number| inner.unindexed.contains_key(number))
    }

    pub(crate) fn has_unindexed_puts(&self, which: impl Fn(&ShardId) -> bool) -> bool {
        let inner = self.lock();
        inner.unindexed.values().any(|record| matches!(record, LogRecord::ShardPut { shard, .. } if which(shard)))
    }

    /// Shards that wait for the index and that `committed` replaces or frees: they never reach it. Answers their space, which is free
    /// once `committed` is stable if it replaces them, and at once if it frees them: then nobody needs their bytes any more.
    pub(crate) fn withdraw_puts(&self, committed: &Committed, which: impl Fn(&ShardId) -> bool) -> Vec<Extent> {
        let mut freed = Vec::new();
        let Some(&before) = committed.unindexed.first() else { return freed };
        self.lock().unindexed.retain(|&number, record| match record {
            LogRecord::ShardPut { shard, entry } if number < before && which(shard) => {
                freed.append(&mut entry.extents);
                false
            }
            _ => true,
        });
        freed
    }

    async fn flip(&self, log: &mut Log, pending: &[LogRecord]) -> Result<(), NodeError> {
        if self.failed.load(Ordering::Relaxed) {
            return Err(NodeError::DeviceFailed);
        }
        // The shard records of the old half live on in the index alone, those that are on their way into it in the new
        // half. (Taken first: what reaches the index from now on is repeated, which changes nothing.)
        let unindexed: Vec<LogRecord> = self.lock().unindexed.values().cloned().collect();
        let (index, stable) = (Arc::clone(&self.index), self.stable());
        if let Err(error) = self.env.blocking(move || end_epoch(&*index, stable)).await {
            return Err(self.fail_as(&self.faults.index, "the shard index", &std::io::Error::other(error)));
        }
        let mut snapshot = self.lock().state.snapshot();
        snapshot.extend(unindexed);
        if self.unreadable.load(Ordering::Relaxed) {
            // With the superblocks that are written now, an overwritten disk would look well again.
            let is_overwritten = matches!(read_superblock(&self.disk, &self.buffers).await, Ok(Err(_)));
            let fault = if is_overwritten { &self.faults.lasting } else { &self.faults.disk };
            self.fail_as(fault, "a probe", &std::io::ErrorKind::InvalidData.into());
        }
        log.flip(&snapshot, pending, self.sector()).await.map_err(|error| self.fail("a log flip", &error))?;
        self.note_stable(log.position());
        count(&self.counters.device_flushes, 4);
        if self.stores_free_map() {
            // The log is held, so the record of every later allocation follows in this epoch.
            let map = {
                let inner = self.lock();
                FreeMap::new(log.epoch(), &inner.space, inner.shards.total(), inner.allocation)
            };
            let (index, stable) = (Arc::clone(&self.index), log.position());
            // Not behind the queued lookups, because journals wait for the log.
            if let Err(error) = self.env.blocking(move || store(&*index, &map, stable)).await {
                tracing::warn!(device = %self.id, %error, "cannot store the free map; the next start takes longer");
            }
        }
        Ok(())
    }

    fn stores_free_map(&self) -> bool {
        self.lock().shards.total() >= self.index.free_map_threshold()
    }

    /// Runs a call as a task, so that it completes even if its caller is dropped. Closing the device waits for it.
    pub(crate) fn spawn_call<T: Send + 'static, F>(self: &Arc<Self>, call: impl FnOnce(Arc<Self>) -> F) -> NodeResult<T>
    where
        F: Future<Output = Result<T, NodeError>> + Send + 'static,
    {
        let running = Running::new(self);
        spawned(&self.env, call(Arc::clone(self)).inspect(move |_| drop(running)))
    }

    /// See [`crate::Node::repair_log`].
    pub(crate) fn repair_log(self: &Arc<Self>) -> NodeResult<bool> {
        self.spawn_call(|device| async move {
            let (epoch, is_on_disk) = {
                let log = device.log.lock().await;
                (log.epoch(), log.is_on_disk(&device.env))
            };
            if is_on_disk.await {
                if device.check_writable().is_ok() && crate::signature::restore(&device.disk, device.id).await {
                    device.flush().await?;
                }
                return Ok(false);
            }
            device.check_responds().await?;
            let mut log = device.log.lock().await;
            device.check_writable()?;
            // Else it has gone over to the other half while it was read.
            let is_damaged = log.epoch() == epoch;
            if is_damaged {
                count(&device.counters.corrupt_found, 1);
                log.find_good_copy().await;
                crate::signature::restore(&device.disk, device.id).await;
                device.flip(&mut log, &[]).await?;
            }
            Ok(is_damaged)
        })
    }

    /// See [`crate::Node::restore_mirror`].
    pub(crate) fn restore_mirror(self: &Arc<Self>) -> NodeResult<()> {
        if self.log.try_lock().map_or(true, |log| log.has_mirror()) {
            return Box::pin(async { Ok(()) });
        }
        self.spawn_call(|device| async move {
            let mut log = device.log.lock().await;
            device.check_writable()?;
            let state = {
                let inner = device.lock();
                Vec::from_iter(inner.state.snapshot().into_iter().chain(inner.unindexed.values().cloned()))
            };
            if !log.has_mirror() && log.could_mirror(&state, device.sector()) {
                device.flip(&mut log, &[]).await?;
            }
            Ok(())
        })
    }

    /// How far a flush has covered the log. Always a place in the active half.
    pub(crate) fn stable(&self) -> LogPosition {
        *self.stable.lock().expect("position lock")
    }

    pub(crate) fn note_stable(&self, position: LogPosition) {
        let mut stable = self.stable.lock().expect("position lock");
        *stable = position.max(*stable);
        self.lock().watermarks.log_flushed(*stable);
    }

    /// Frees space; called when the records that freed it are stable.
    pub(crate) fn give_back(self: &Arc<Self>, extents: &[Extent]) {
        if !extents.is_empty() {
            let mut inner = self.lock();
            for extent in extents {
                if !inner.reclaim.defers(*extent) {
                    inner.space.put_back(&[*extent]);
                }
            }
            drop(inner);
            self.discard_soon();
        }
    }

    /// Raw bytes over device ranges, for a guest.
    pub(crate) async fn read_ranges(&self, ranges: &[Extent]) -> Result<Buf, NodeError> {
        self.read_as(Issuer::Guest, ranges).await
    }

    async fn read_as(&self, issuer: Issuer, ranges: &[Extent]) -> Result<Buf, NodeError> {
        let began = self.env.now();
        let guest = (issuer == Issuer::Guest).then(|| self.scheduler.guest_begins(began, sum(ranges)));
        let read = self.read_untimed(ranges).await;
        let ended = self.env.now();
        count_time(&self.counters.device_read_micros, began, ended, ranges.len());
        if let Some(guest) = guest {
            guest.end(ended);
        }
        if matches!(read, Err(NodeError::Corrupt)) {
            // Boxed, so that every other read has a small future.
            Box::pin(self.check_responds()).await?;
        }
        read
    }

    /// A failed read shows damage only if the disk responds to others.
    async fn check_responds(&self) -> Result<(), NodeError> {
        crate::bad_sectors::check_responds(&self.disk, &self.buffers).await.map_err(|_| NodeError::Unavailable)
    }

    async fn read_untimed(&self, ranges: &[Extent]) -> Result<Buf, NodeError> {
        self.check_alive()?;
        count(&self.counters.device_reads, ranges.len() as u64);
        let total = sum(ranges);
        count(&self.counters.device_read_bytes, total);
        let failed = |error: std::io::Error| {
            tracing::warn!(device = %self.id, %error, "a read failed");
            count(&self.counters.read_errors, 1);
            if error.kind() == std::io::ErrorKind::UnexpectedEof {
                // The disk has shrunk. Repairs would hide that until the next start refuses it.
                self.fail_as(&self.faults.lasting, "a read", &error);
            }
            NodeError::Corrupt
        };
        if let [range] = ranges {
            let bytes = self.disk.read(range.offset, self.buffers.get(range.bytes as usize)).await.map_err(failed)?;
            return Ok(bytes.freeze());
        }
        let mut whole = self.buffers.get(total as usize);
        let reads: Vec<_> =
            ranges.iter().map(|range| self.disk.read(range.offset, self.buffers.get(range.bytes as usize))).collect();
        let mut at = 0;
        for read in reads {
            let bytes = read.await.map_err(failed)?;
            whole[at..at + bytes.len()].copy_from_slice(&bytes);
            at += bytes.len();
        }
        Ok(whole.freeze())
    }

    /// Calls the shard index on a blocking thread.
    pub(crate) async fn index_call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&dyn ShardIndex) -> IndexResult<T> + Send + 'static,
    ) -> Result<T, NodeError> {
        let (index, running, now) = (Arc::clone(&self.index), Arc::clone(&self.running_index_calls), self.env.now());
        let watched = move || {
            let _watch = running.watch(now);
            call(&*index)
        };
        self.env.blocking_in(&self.index_calls, watched).await.map_err(|error| {
            tracing::error!(device = %self.id, %error, "shard index");
            self.faults.index.fetch_or(matches!(error, IndexError::Stopped), Ordering::Relaxed);
            NodeError::DeviceFailed
        })
    }

    /// Waits until that is so; it is asked whenever a write or a call has ended.
    pub(crate) async fn wait_until(&self, mut is_so: impl FnMut() -> bool) {
        loop {
            // Listening before looking: no end in between is missed.
            let progress = self.progress.notified();
            if is_so() {
                return;
            }
            progress.await;
        }
    }

    /// Waits until every call that touches the disk is finished.
    pub(crate) async fn quiesce(&self) {
        self.wait_until(|| self.running.load(Ordering::Acquire) == 0).await;
    }
}

/// Counts a call that touches the disk, as long as it lives.
pub(crate) struct Running(Arc<Device>);

impl Running {
    pub(crate) fn new(device: &Arc<Device>) -> Self {
        device.running.fetch_add(1, Ordering::AcqRel);
        Self(Arc::clone(device))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::AcqRel);
        self.0.progress.notify_waiters();
    }
}

/// Two of a host's boots never share their number's upper half, so neither do two attachments in different boots.
fn boot(of_host: u128, attachment: u64) -> u128 {
    of_host ^ (u128::from(attachment) << 64)
}
