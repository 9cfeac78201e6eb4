//! One volume: the owner's state machine (P1-P10) and the handle its clients use.
//!
//! A [`Volume`] is a handle on [`Shared`] state. Reads run in the caller's task. All other requests go through a queue to the
//! [`owner`] task, which runs the write path and the jobs, each a type with private state.
//!
//! | Module | Job | Type |
//! |---|---|---|
//! | [`recover`] | take the volume over, before the owner task starts (P10) | |
//! | [`mod@write`] | batches, journal, rows, flushes, seals, set changes | `Writer` |
//! | [`read`] | reads and readahead | |
//! | [`checkpoint`] | checkpoints; deletion of unreferenced segments | `Checkpointer`, `Reclaimer` |
//! | [`clean`] | garbage collection and migration | `Cleaner` |
//! | [`repair`] | missing shards; reconciliation with the devices | `ShardRepair`, `Reconciler` |
//! | [`tier`] | the cold tier | `Tiering` |
//! | [`snapshot`] | snapshots | `Pins`, `Barrier` |
//! | [`resize`], [`register`] | the size; writes to the register (P2) | `Resizer`, `RegisterClient` |
//! | [`source`] | unfetched blocks and fills (P14) | |
//! | [`salvage`] | copy what is left of a damaged volume | |

mod checkpoint;
mod clean;
mod context;
mod growth;
mod owner;
mod read;
mod recover;
mod register;
mod repair;
mod request;
mod resize;
pub mod salvage;
mod segments;
mod shared;
mod snapshot;
mod source;
mod tier;
mod write;

use crate::BlockCache;
use crate::encryption::{Cipher, EncryptionStatus, Keys};
use crate::error::VolumeError;
use crate::index::{Held, Index, IndexError, LBA_MAX, PageCache, Policy, ScanTarget, SpaceUse, StatusRun, Upkeep};
use crate::store::{Registers, SegmentStore};
use repair::lost_bytes;
use request::Operation;
use shared::Shared;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Buf, BufPool, Env};
use xsan_types::{BLOCK_BYTES, BlockRange, CheckpointRef, DeviceId, Epoch, PgId, ShardIndex, VolumeId};

pub use recover::WaitReason;
pub use segments::memory::SegmentMemory;
pub use shared::{FREEING_SPACE, Health, Piece, UNREADABLE_ROWS, VolumeCounters, VolumeStatus, Waits};
pub use snapshot::Snapshot;
pub use snapshot::barrier::Hold;
pub use source::SourceReader;
pub use tier::scrub::ColdSegments;

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AckPolicy {
    /// On all journal members; a FLUSH makes it stable there.
    #[default]
    Replicated,
    /// On stable media of all journal members.
    Persisted,
}

/// The alternatives to the journal. Benchmarks turn them off to measure their gain; all are read in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WritePaths {
    /// Large writes go directly to their shards (P9).
    pub rows: bool,
    /// So do concurrent small writes (docs/design/writes.md#rows-and-bands). This needs `rows`.
    pub bands: bool,
    /// They take the journal instead while that is measured to be faster.
    pub choice: bool,
}

impl Default for WritePaths {
    fn default() -> Self {
        Self { rows: true, bands: true, choice: true }
    }
}

/// Bounds of a volume; the defaults need no tuning.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    /// Logical bytes of a sealed segment.
    pub segment_bytes: u64,
    /// Appends in flight before the next batch waits (and grows).
    pub batches_in_flight: usize,
    /// For so long bands or the journal are tried, to see which is faster (docs/design/writes.md#rows-and-bands).
    pub path_trial: Duration,
    /// The write paths in use.
    pub write_paths: WritePaths,
    /// Segments being sealed before writes wait.
    pub seals_in_flight: usize,
    /// How long I/O waits for nodes to return.
    pub io_timeout: Duration,
    /// P8's T: how long a member's confirmation lets reads be answered.
    pub read_window: Duration,
    /// An idle volume seals its open segment after this time, to give its memory back (H18), unless that is very small.
    pub idle_seal_after: Duration,
    /// How long after the start, or after nodes have come back, devices are asked what they hold: nodes that return together are asked
    /// together, and not while they are busy starting.
    pub reconcile_after: Duration,
    /// How often they are asked though nothing has happened. A shard that has vanished is noticed in no other way.
    pub reconcile_every: Duration,
    /// No cleaning for so long after the start, and at most so long after a pass that met trouble (docs/design/space.md#cleaning).
    pub clean_after: Duration,
    /// A pass of the cleaner gives back so much at least.
    pub clean_gain_bytes: u64,
    /// Checkpoint after this much memory of unregistered index entries…
    pub delta_bytes_max: usize,
    /// …or after this many bytes written.
    pub checkpoint_bytes: u64,
    /// What a checkpoint merges.
    pub index: Policy,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            segment_bytes: crate::segment::SEGMENT_BYTES,
            batches_in_flight: 3,
            path_trial: Duration::from_millis(200),
            write_paths: WritePaths::default(),
            seals_in_flight: 2,
            io_timeout: Duration::from_secs(60),
            read_window: Duration::from_millis(500),
            idle_seal_after: Duration::from_secs(10),
            reconcile_after: Duration::from_secs(5),
            reconcile_every: Duration::from_secs(7 * 24 * 3600),
            clean_after: Duration::from_secs(30),
            clean_gain_bytes: crate::segment::SEGMENT_BYTES,
            delta_bytes_max: 32 << 20,
            checkpoint_bytes: 4 << 30,
            index: Policy::default(),
        }
    }
}

/// What a volume is opened with.
#[derive(Clone)]
pub struct VolumeConfig {
    /// The volume.
    pub id: VolumeId,
    /// The world.
    pub env: Env,
    /// I/O memory.
    pub buffers: BufPool,
    /// Members and segments.
    pub store: Arc<dyn SegmentStore>,
    /// The registers.
    pub registers: Arc<dyn Registers>,
    /// The keys of encrypted volumes (docs/design/security.md#encryption).
    pub keys: Option<Arc<dyn Keys>>,
    /// Index pages of all volumes of this gateway.
    pub cache: Arc<PageCache>,
    /// Blocks that guests of this gateway have read.
    pub blocks: Arc<BlockCache>,
    /// Bytes of the open segments of all volumes of this gateway.
    pub memory: Arc<SegmentMemory>,
    /// When writes are acknowledged.
    pub ack: AckPolicy,
    /// Bounds.
    pub tuning: Tuning,
}

impl VolumeConfig {
    /// `is_encrypted`: the index says so.
    fn cipher(&self, is_encrypted: bool) -> Cipher {
        Cipher::new(self.id, self.env.clone(), self.buffers.clone(), self.keys.clone(), is_encrypted)
    }

    async fn open_index(&self, volume: VolumeId, root: CheckpointRef) -> Result<Index, IndexError> {
        Index::open(volume, Arc::clone(&self.store), Arc::clone(&self.cache), root).await
    }
}

/// See [`Volume::ask_for_space_with`]. Checkpoints wait for the answer.
pub type SpaceQuery = Box<dyn Fn() -> futures::future::BoxFuture<'static, bool> + Send + Sync>;

/// A served volume. Operations start at the call, in the order of the calls; dropping a returned future does not undo it.
pub struct Volume {
    shared: Arc<Shared>,
}

/// Largest volume that is served, in bytes: a register may say more, but the index has no place for what lies beyond.
pub const SIZE_MAX: u64 = LBA_MAX * BLOCK_BYTES;

type Outcome<T> = BoxFuture<'static, Result<T, VolumeError>>;

impl Volume {
    /// Takes the volume over (P10) and serves it: a new generation, recovery from whatever the last owner left, a
    /// checkpoint and a new journal set in one commit.
    ///
    /// # Errors
    /// `NotFound` in the register, a newer owner, or too few nodes for `io_timeout`.
    pub async fn open(config: VolumeConfig) -> Result<Arc<Self>, VolumeError> {
        Self::open_reporting(config, WaitReason::default()).await
    }

    /// As [`Volume::open`], and says meanwhile what it waits for.
    ///
    /// # Errors
    /// As there.
    pub async fn open_reporting(config: VolumeConfig, waits: WaitReason) -> Result<Arc<Self>, VolumeError> {
        let recovered = recover::take_over(&config, waits).await?;
        let shared = Shared::new(config, &recovered);
        let owner = owner::Owner::new(Arc::clone(&shared), recovered);
        shared.env.spawn("volume-writer", owner.run());
        Ok(Arc::new(Self { shared }))
    }

    /// Current size in bytes.
    pub fn size(&self) -> u64 {
        self.shared.size()
    }

    /// State and counters, for people and metrics.
    pub fn status(&self) -> VolumeStatus {
        self.shared.status()
    }

    /// Bytes of live data, at most: see [`VolumeStatus::live_bytes`].
    pub fn live_bytes(&self) -> u64 {
        self.shared.live_bytes()
    }

    /// Devices that lack something of the volume or did not say whether they do, and the map under which they were asked. `None`: they were
    /// not, under map `since` or a newer one.
    pub fn lacks(&self, since: Epoch) -> Option<(Epoch, BTreeSet<DeviceId>)> {
        let shared = &self.shared;
        // Before the holes, as in `Shared::status`.
        let checked = Epoch(shared.checked_epoch.load(Ordering::Acquire));
        let (epoch, mut lacks) = match checked >= since {
            true => (checked, BTreeSet::new()),
            false => shared.jobs.asked.lock().expect("asked lock").clone(),
        };
        let unreadable = shared.open.unreadable();
        lacks.extend(unreadable.into_iter().flat_map(|(rows, _)| shared.store.positions(rows.pg)).flatten());
        let missing = shared.index.missing();
        let device = |(pg, index): (PgId, ShardIndex)| *shared.store.positions(pg).get(usize::from(index.0))?;
        lacks.extend(missing.into_iter().filter_map(device));
        (epoch >= since).then_some((epoch, lacks))
    }

    /// Sets `flag` from now on whenever its owner task has run, and so may have changed the status. Reads do not set it.
    pub fn report_activity(&self, flag: Arc<std::sync::atomic::AtomicBool>) {
        self.shared.settings.activity.get_or_init(|| flag);
    }

    /// Lets it defragment data that snapshots share, whenever `has_ample_space` says so.
    pub fn ask_for_space_with(&self, has_ample_space: SpaceQuery) {
        self.shared.settings.has_ample_space.get_or_init(|| has_ample_space);
    }

    /// The map under which devices were asked last, and those that did not answer.
    pub fn asked_last(&self) -> (Epoch, BTreeSet<DeviceId>) {
        self.shared.jobs.asked.lock().expect("asked lock").clone()
    }

    /// Completes when the volume stops serving, and why.
    pub fn stopped(&self) -> BoxFuture<'static, Health> {
        let mut health = self.shared.health.subscribe();
        Box::pin(async move {
            let _ = health.wait_for(Health::is_final).await;
            health.borrow().clone()
        })
    }

    /// Reads any range inside the volume.
    pub fn read(&self, offset: u64, length: u64) -> Outcome<Vec<Piece>> {
        if let Err(error) = self.check(offset, length) {
            return Box::pin(async move { Err(error) });
        }
        Box::pin(read::read(Arc::clone(&self.shared), offset, length))
    }

    /// Writes any range inside the volume; a block of which only a part is written is merged. Completes when acknowledged (and flushed, with
    /// `fua`).
    pub fn write(&self, offset: u64, data: Buf, fua: bool) -> Outcome<()> {
        self.change(offset, data.len() as u64, Operation::Write { offset, data, fua })
    }

    /// Makes the range read as zeroes.
    pub fn zero(&self, offset: u64, length: u64, fua: bool) -> Outcome<()> {
        self.change(offset, length, Operation::Zero { offset, length, fua })
    }

    /// Discards whole blocks inside the range.
    pub fn trim(&self, offset: u64, length: u64, fua: bool) -> Outcome<()> {
        if let Err(error) = self.check(offset, length) {
            return Box::pin(async move { Err(error) });
        }
        // The last partial block of a volume does not exist: sizes are whole blocks.
        let (start, end) = (offset.next_multiple_of(BLOCK_BYTES), (offset + length) / BLOCK_BYTES * BLOCK_BYTES);
        self.zero(start, end.saturating_sub(start), fua)
    }

    /// Completes when everything acknowledged before the call is on stable media.
    pub fn flush(&self) -> Outcome<()> {
        self.shared.submit(Operation::Flush)
    }

    /// Allocation map in whole blocks, from the block of `offset`.
    pub fn allocation(&self, offset: u64, length: u64, runs_max: usize) -> Outcome<Vec<StatusRun>> {
        let range = BlockRange::between(offset / BLOCK_BYTES, offset.saturating_add(length).div_ceil(BLOCK_BYTES));
        let shared = Arc::clone(&self.shared);
        let checked = self.check(offset, length);
        Box::pin(async move {
            checked?;
            let runs = shared.index.status(range, runs_max).await?;
            read::confirm(&shared).await?;
            Ok(runs)
        })
    }

    /// Which bytes lie in segments of which too little is left, in order. Reading some or all of them fails.
    /// What misses parts and is still looked at is not among them.
    pub fn lost(&self) -> Outcome<Vec<Range<u64>>> {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move { lost_bytes::in_lost_segments(&shared).await })
    }

    /// The listed cold segments that cannot be read, by number, with the blocks that have failed.
    pub fn cold_losses(&self) -> BTreeMap<u64, Range<u32>> {
        let mut losses = self.shared.losses.cold();
        losses.retain(|number, _| self.shared.index.segment(*number).is_some());
        losses
    }

    /// Changes when a read finds a cold segment lost, or readable again.
    pub fn cold_loss_changes(&self) -> watch::Receiver<()> {
        self.shared.losses.cold_changes()
    }

    /// Takes over what a scrub or an earlier owner has found of a cold segment: its lost blocks, or that it is intact.
    pub fn set_cold_loss(&self, number: u64, blocks: Option<Range<u32>>) {
        if self.shared.index.segment(number).is_some_and(|record| record.is_cold) {
            self.shared.losses.set_cold(number, blocks);
        }
    }

    /// Reads the blocks of a range, and answers the bytes of those that are lost, in order.
    /// It fails rather than waits if a host that is offline may have one of them.
    pub fn unreadable(&self, offset: u64, length: u64) -> Outcome<Vec<Range<u64>>> {
        if let Err(error) = self.check(offset, length) {
            return Box::pin(async move { Err(error) });
        }
        let blocks = offset / BLOCK_BYTES..(offset + length).div_ceil(BLOCK_BYTES);
        Box::pin(lost_bytes::unreadable(Arc::clone(&self.shared), blocks))
    }

    /// Changes the size (a positive multiple of 4096). A shrink discards the tail first, flushed, so that a later grow shows zeroes (P2).
    pub fn resize(&self, size: u64) -> Outcome<()> {
        self.change_size(size, false)
    }

    /// As [`Volume::resize`], but a volume that is larger by now keeps its size.
    pub fn grow(&self, size: u64) -> Outcome<()> {
        self.change_size(size, true)
    }

    fn change_size(&self, size: u64, only_grows: bool) -> Outcome<()> {
        if size == 0 || !size.is_multiple_of(BLOCK_BYTES) || size > SIZE_MAX {
            return Box::pin(async { Err(VolumeError::Invalid) });
        }
        self.shared.submit(Operation::Resize { size, only_grows })
    }

    /// Writes a checkpoint now; for tests and operators.
    pub fn checkpoint(&self) -> Outcome<()> {
        self.shared.submit(Operation::Checkpoint(Upkeep::Due))
    }

    /// Writes a checkpoint, quickly, so that there is little left to write for a [`Volume::close`] that follows soon. Guests go on
    /// meanwhile.
    pub fn prepare_close(&self) -> Outcome<()> {
        self.shared.submit(Operation::Checkpoint(Upkeep::Later))
    }

    /// Writes a checkpoint after which [`Volume::live_bytes`] is exact, but for what changes meanwhile. One that runs already ends first.
    pub fn count_live(&self) -> Outcome<()> {
        let shared = Arc::clone(&self.shared);
        let checkpoint = shared.submit(Operation::Checkpoint(Upkeep::Space));
        Box::pin(async move {
            checkpoint.await?;
            // The scan outlasts a caller that gives up, whose next attempt then finds the result.
            let (done, scanned) = oneshot::channel();
            shared.env.clone().spawn("volume-scan", async move {
                let _alone = shared.jobs.counting_live.lock().await;
                let result = if !done.is_closed() && shared.index.may_hide_entries() {
                    shared.scan(ScanTarget::Installed).await
                } else {
                    Ok(())
                };
                drop(done.send(result));
            });
            Ok(scanned.await.map_err(|_| VolumeError::Closed)??)
        })
    }

    /// What it needs of its pool.
    pub fn space_use(&self) -> SpaceUse {
        self.shared.space_use()
    }

    /// A write depends on the space of its garbage: it counts that in the background, and cleans as far as the pool needs it.
    pub fn reclaim(&self) {
        self.shared.settings.is_recount_requested.store(true, Ordering::Relaxed);
        self.shared.wake_cleaner();
    }

    /// Writes a checkpoint with everything that was acknowledged before the call, and pins it: a snapshot. Guests go on
    /// meanwhile.
    pub fn pin(&self) -> Outcome<CheckpointRef> {
        self.submit_pin(Operation::Pin)
    }

    /// The same together with other volumes, at one instant: first all hold, then all logs are cut, then all go on.
    #[must_use]
    pub fn hold(&self) -> Hold {
        Hold::new(|channels| self.submit_pin(|pinned| Operation::Hold(channels, pinned)))
    }

    /// Lets pins go, by the numbers of their roots' segments. What they alone held is freed soon.
    pub fn unpin(&self, roots: Vec<u64>) -> Outcome<()> {
        self.shared.submit(Operation::Unpin(roots))
    }

    /// Whether nothing more of it goes to the pool's bucket. What clones read of it would never come back from there.
    pub fn keep_warm(&self, keeps_warm: bool) {
        self.shared.settings.keeps_warm.store(keeps_warm, Ordering::Relaxed);
    }

    /// Begins to copy all that a clone reads of other volumes; [`VolumeStatus::is_flat`] tells the end.
    pub fn flatten(&self) -> Outcome<()> {
        self.shared.submit(Operation::Flatten(true))
    }

    /// Stops [`Volume::flatten`]. The volume keeps what it has copied.
    pub fn stop_flattening(&self) -> Outcome<()> {
        self.shared.submit(Operation::Flatten(false))
    }

    /// Completes when no segment of another volume is listed, nor read any more; not before the volume stops if that is never so.
    pub fn flattened(&self) -> BoxFuture<'static, bool> {
        self.wait_for(&self.shared.is_flat, |is_flat| *is_flat)
    }

    /// Changes when writes are acknowledged: it counts for all that come from now on.
    pub fn set_ack(&self, ack: AckPolicy) {
        self.shared.persists.store(ack == AckPolicy::Persisted, Ordering::Relaxed);
    }

    /// Whether segments are compressed from now on. Those that are sealed stay as they are.
    pub fn set_compression(&self, compresses: bool) {
        self.shared.settings.compresses.store(compresses, Ordering::Relaxed);
    }

    /// Asks its [`Keys`] again. If they say that it is encrypted, all later writes are, and the cleaner converts the plain data.
    pub fn refresh_encryption(&self) {
        self.shared.cipher.refresh();
        if self.shared.cipher.is_enabled() {
            self.shared.index.set_encrypted();
            self.shared.wake_cleaner();
        }
    }

    /// Whether the bucket may have segments that the volume no longer lists. If so, their deletion is repeated.
    pub async fn check_cold_garbage(&self) -> bool {
        let shared = &self.shared;
        if shared.store.cooling() == crate::Cooling::Never {
            return false;
        }
        let names = shared.store.list_cold(shared.id).await;
        let is_clean = names.is_ok_and(|names| names.iter().all(|name| repair::reconcile::is_listed(shared, name)));
        if !is_clean {
            shared.jobs.has_cold_garbage.store(true, Ordering::Relaxed);
            shared.wake_cleaner();
        }
        !is_clean
    }

    /// Whether it is encrypted, and what is still plain.
    pub fn encryption(&self) -> EncryptionStatus {
        self.shared.encryption()
    }

    /// Uses the hot stream however full the pool is. For the simulator, whose devices are too small to be nearly full for long.
    pub fn always_separate_lifetimes(&self) {
        self.shared.settings.always_separates_lifetimes.store(true, Ordering::Relaxed);
    }

    /// Makes it seal segments at this size, but at least 1 MiB, and keep about a quarter of that in flight.
    pub fn limit_unsealed(&self, bytes: u64) {
        self.shared.unsealed_bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// The bytes of its open segments.
    pub fn unsealed_bytes(&self) -> u64 {
        self.shared.open.size().1
    }

    /// Seals the segments that are open now, however small they are.
    pub fn seal(&self) -> Outcome<()> {
        self.shared.submit(Operation::Seal)
    }

    /// Replaces the journal set in the background if a better one is possible, because [`SegmentStore::is_departing`] has changed.
    pub fn review_set(&self) {
        drop(self.shared.submit(Operation::ReviewSet));
    }

    /// Whether the journal set has a member on a departing host, and will be replaced for that reason.
    pub fn is_journal_moving(&self) -> bool {
        let set = Arc::clone(&self.shared.set.borrow());
        write::can_leave_departing(&self.shared, &set, &[])
    }

    /// What pins hold, as of the last checkpoint. Waits until their live lists are read.
    pub fn held(&self) -> BoxFuture<'static, Held> {
        let index = Arc::clone(&self.shared.index);
        Box::pin(async move {
            index.count_pins().await;
            index.add_up().await;
            index.held()
        })
    }

    /// Completes when all of the volume is in its target pool, and no read needs another one.
    /// `change`: of the [`TargetPool`](crate::store::TargetPool) that is meant. Answers `false` if the volume stops before.
    pub fn settled(&self, change: u64) -> BoxFuture<'static, bool> {
        self.wait_for(&self.shared.jobs.settled, move |settled| *settled == Some(change))
    }

    /// Clean hand-over: seals, checkpoints, gives the set up, stops (P10). The next open needs no recovery.
    pub fn close(&self) -> Outcome<()> {
        self.shared.submit(Operation::Close)
    }

    /// Stops at once without sealing, as a crash would; for a volume that is being deleted, and for tests.
    pub fn abandon(&self) {
        self.shared.stop(Health::Closed);
    }

    /// Its index, for tools, which only read it.
    pub fn index(&self) -> &Arc<Index> {
        &self.shared.index
    }

    /// Submits an operation on a range, unless that is invalid or empty.
    fn change(&self, offset: u64, length: u64, operation: Operation) -> Outcome<()> {
        match self.check(offset, length) {
            Ok(()) if length > 0 => self.shared.submit(operation),
            result => Box::pin(std::future::ready(result)),
        }
    }

    fn submit_pin(
        &self,
        operation: impl FnOnce(oneshot::Sender<CheckpointRef>) -> Operation,
    ) -> Outcome<CheckpointRef> {
        if !self.unfetched_bounds().is_empty() {
            return Box::pin(async { Err(VolumeError::Unfetched) });
        }
        let (pinned, answer) = oneshot::channel();
        let done = self.shared.submit(operation(pinned));
        Box::pin(async move {
            done.await?;
            answer.await.map_err(|_| VolumeError::Closed)
        })
    }

    /// Completes with `true` when `watched` satisfies `is_reached`, or with `false` if the volume stops first.
    fn wait_for<T: Send + Sync + 'static>(
        &self,
        watched: &watch::Sender<T>,
        is_reached: impl Fn(&T) -> bool + Send + 'static,
    ) -> BoxFuture<'static, bool> {
        let (mut watched, stopped) = (watched.subscribe(), self.stopped());
        Box::pin(async move {
            tokio::select! {
                biased;
                reached = watched.wait_for(is_reached) => reached.is_ok(),
                _ = stopped => false,
            }
        })
    }

    fn check(&self, offset: u64, length: u64) -> Result<(), VolumeError> {
        match offset.checked_add(length) {
            Some(end) if end <= self.shared.size().min(SIZE_MAX) => Ok(()),
            _ => Err(VolumeError::Invalid),
        }
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        self.shared.stop(Health::Closed);
    }
}
