//! Cleaning (docs/design/space.md#cleaning): copies the live blocks out of segments that are mostly garbage,
//! so that the next checkpoint frees them.
//!
//! One pass runs at a time: it asks how much space the pool needs, chooses victims, surveys them, and copies the live blocks into
//! new segments, on other workers. Under pressure it [paces](pace) the guests' writes, and then writes several copies at once
//! (docs/design/space.md#pressure). No copy is written while a checkpoint is in progress, because the checkpoint would decide the name of
//! the copy without listing it.
//!
//! Victims that snapshots may need are [packed](pack) instead of copied, so that shared blocks stay shared (docs/design/space.md#packs).
//! So are those of a large index, because a pack needs no merge (docs/design/space.md#merging).
//! A pass that finds no victims may [`defragment`] regions that guests read.

mod copy;
mod copying;
mod defragment;
mod encrypt;
mod limits;
mod load;
mod migrate;
mod pace;
mod pack;
mod purpose;
mod recount;
mod victims;

use super::checkpoint::Checkpointer;
use super::context::{Context, Event};
use super::segments::footers::BlockRef;
use super::shared::{Shared, count};
use crate::error::VolumeError;
use crate::index::{IndexError, PassLimits};
use crate::store::{Cooling, Permit, PoolSpace, StoreError};
use copy::{Copy, Survey, Victim};
use futures::FutureExt;
use limits::{BURST_SPACE_FROM, NEARLY_FULL, PASS_DIVISOR, has_garbage, limits};
use load::Load;
use migrate::Migration;
use pace::Pace;
use pack::Member;
use purpose::Purpose;
use recount::Recount;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::SegmentName;

/// The pool's need for space is checked each time this many segments were written, or this fraction of the spare space.
const CHECK_SEGMENTS: u64 = 4;
const SPARE_DIVISOR: u64 = 8;
/// Spare space, in segments, that guests are not granted: open segments are allocated ahead, and a checkpoint writes index pages.
const HEADROOM_SEGMENTS: u64 = 3;

/// A volume is reported as paced until no write was delayed for this time.
const PACING_REPORTED_FOR: Duration = Duration::from_secs(5);
/// How long the next pass waits for the devices to delete what a checkpoint has freed.
const DELETION_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay after a failed pass. It doubles with each further failure, unless space is short.
const BACKOFF: Duration = Duration::from_secs(2);

/// What the cleaner uses and knows of the rest of the volume.
pub(super) struct Handles<'a> {
    pub cx: &'a Context,
    pub checkpoints: &'a mut Checkpointer,
    /// Bytes that guests have written since the volume was opened.
    pub written_bytes: u64,
    /// The number of the next batch of writes.
    pub next_batch: u64,
    pub is_closing: bool,
}

pub(super) enum CleanEvent {
    /// A delay has ended.
    Timer,
    /// The pool is under high pressure, or has run out of space for new data.
    Shortage,
    /// The devices have deleted segments.
    Deleted,
    /// The delay of the guests' writes has ended.
    WritesResume,
    /// [`PACING_REPORTED_FOR`] has passed.
    PacingReport,
    /// The live lists of the pins were read.
    PinsCounted,
    /// The figures of a long live list were added up.
    AddedUp,
    /// A scan of the index has ended.
    Scanned { has_failed: bool },
    /// A step of the pass with this number has ended.
    Step(u64, Step),
}

/// The result of a step of a pass.
pub(super) enum Step {
    PoolSpace(PoolSpace),
    Surveyed(Result<Survey, IndexError>),
    /// The cold blocks of the next copy are in memory.
    Prefetched(Result<Permit, VolumeError>),
    Permit(Permit),
    /// `None`: guests have overwritten all of the blocks meanwhile.
    Copied(SegmentName, Result<Option<Copy>, VolumeError>),
    /// The task of a survey or a prefetch has ended without a result.
    Failed,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    /// The pass chooses or surveys victims, or waits for a permit.
    Preparing,
    /// The pass continues when the checkpoint in progress or a copy ends.
    Waiting,
}

#[derive(Default)]
pub(super) struct Cleaner {
    stage: Stage,
    /// The number of the current pass. Results of the steps of an aborted pass are ignored.
    pass: u64,
    /// The copies that are being written. A pass ends only after all of them.
    copying: BTreeSet<SegmentName>,
    /// Tells them that a checkpoint waits.
    is_checkpoint_waiting: Arc<AtomicBool>,
    /// A write was delayed since the pass began.
    has_paced_pass: bool,
    /// Why the pass is aborted when they have ended.
    failure: Option<String>,
    pace: Pace,
    recount: Recount,
    /// A scan has ended since victims were last chosen, so the pass waits for no other.
    has_scanned: bool,
    /// [`CleanEvent::AddedUp`] will follow.
    is_adding_up: bool,
    /// The next batch of writes waits for [`CleanEvent::WritesResume`].
    delays_writes: bool,
    /// Writes were delayed since the last [`CleanEvent::PacingReport`].
    has_delayed_writes: bool,
    /// Bytes that the last complete pass has gained.
    gained_bytes: u64,
    /// A pass has gained space or evened out devices, as soon as a checkpoint frees its victims.
    was_useful: bool,
    /// No pass begins before this time, or before [`CleanEvent::Deleted`]: it would not see the space that the last one freed.
    deleted_by: Moment,
    /// The pool's need for space when the pass began.
    pool_space: PoolSpace,
    /// The need is checked again when guests have written this many bytes.
    check_at_bytes: u64,
    victims: Arc<BTreeMap<u64, Victim>>,
    /// Live blocks of the victims that are not copied yet, the next ones last.
    survivors: Vec<BlockRef>,
    /// Pinned victims that are not packed yet.
    members: Vec<Member>,
    /// Fragmented regions that are not rewritten yet, the first one last.
    regions: Vec<u64>,
    /// None is rewritten before this time, because the last attempt found nothing that it may copy.
    rewrites_at: Moment,
    /// A checkpoint was scheduled for the next rewrite.
    awaits_checkpoint: bool,
    /// Held from the prefetch of cold blocks until their copy begins, which bounds the memory of all volumes.
    prefetched: Option<Permit>,
    /// The newest pin when the victims were chosen.
    newest_pin: u64,
    /// Survivors were left in their victims, because a newer pin shares them.
    is_partial: bool,
    /// A pin was released, and its blocks are not reclaimed yet. An idle volume does that even if it has little garbage.
    has_released: bool,
    /// Bytes of the segments that the pass has written.
    copied_bytes: u64,
    /// Segments whose live blocks are all copied. They stay listed until the next checkpoint, or until runs are merged.
    emptied: BTreeSet<u64>,
    /// Tells other volumes that space is being freed, from the start of a pass under pressure until its victims are deleted.
    freeing_space: Option<Permit>,
    /// Segments that cannot be read. They are skipped until nodes change.
    unreadable: BTreeSet<u64>,
    /// A read failed because devices did not answer. A node that restarts quickly is not reported as a change.
    met_unavailable: bool,
    /// The delay after the last failed pass. Zero after a success.
    backoff: Duration,
    /// The last pass found nothing to do, although nothing was in its way.
    is_finished: bool,
    /// The last pass has failed, or gained nothing.
    has_failed: bool,
    /// No pass begins before this time, unless space is short.
    begins_at: Moment,
    /// No pass begins before this time, because the last one failed or gained nothing.
    resumes_at: Moment,
    /// The number of the next batch when the volume was last found idle.
    quiet_at: u64,
    load: Load,
    purpose: Purpose,
    /// See [`crate::store::Move::permit`].
    moving: Option<Permit>,
    /// The last migration failed, so the next pass collects garbage instead.
    migration_failed: bool,
    /// The copies of the last victims needed no stand-ins.
    took_bare: bool,
    /// While devices keep their garbage, they free no segment below this number.
    kept_below: Option<u64>,
}

/// Other volumes of the pool may need the space that garbage takes in this one.
pub(super) fn watch_shortages(cx: &Context) {
    cx.watch(cx.shared.store.shortages(), Event::Clean(CleanEvent::Shortage));
}

impl Cleaner {
    pub(super) fn is_copying(&self) -> bool {
        !self.copying.is_empty()
    }

    pub(super) fn note_checkpoint_waiting(&self, is_waiting: bool) {
        self.is_checkpoint_waiting.store(is_waiting, Ordering::Relaxed);
    }

    pub(super) fn is_running(&self) -> bool {
        self.stage != Stage::Idle
    }

    /// Whether it may find more garbage soon.
    pub(super) fn is_counting(&self, shared: &Shared) -> bool {
        self.recount.is_scanning() || self.is_adding_up || shared.jobs.is_counting_pins.load(Ordering::Relaxed)
    }

    /// Whether a change of nodes may give it work. Each pass begins by asking all nodes for their free space.
    pub(super) fn depends_on_nodes(&self, shared: &Shared) -> bool {
        let has_space = shared.store.revisions().is_some_and(|known| known.has_free_space);
        !self.is_finished || !has_space || shared.index.has_uncounted_pins()
    }

    /// Whether cleaning cannot wait. That begins before the pool is short of space.
    fn is_under_pressure(&self) -> bool {
        self.pool_space.pressure > 0.0
    }

    /// Whether the pool is short of space.
    fn is_urgent(&self) -> bool {
        self.pool_space.shortage > 0.0
    }

    fn is_migrating(&self) -> bool {
        self.purpose == Purpose::Migration
    }

    /// Whether nothing was written since [`Self::note_quiet`].
    pub(super) fn is_quiet(&self, next_batch: u64) -> bool {
        self.quiet_at == next_batch
    }

    pub(super) fn note_quiet(&mut self, next_batch: u64) {
        self.quiet_at = next_batch;
    }

    /// An idle period has passed. Returns whether the cleaner should look for work, because guests now write little.
    pub(super) fn note_period(&mut self, shared: &Shared, written_bytes: u64) -> bool {
        let has_fallen = self.load.end_period(written_bytes, shared.tuning.segment_bytes);
        has_fallen && shared.jobs.is_nearly_full.load(Ordering::Relaxed)
    }

    pub(super) fn note_unavailable(&mut self, met_unavailable: bool) {
        self.met_unavailable |= met_unavailable;
    }

    /// Whether guests have written so much that the pool's need for space may have changed.
    pub(super) fn is_check_due(&self, written_bytes: u64) -> bool {
        written_bytes >= self.check_at_bytes
    }

    pub(super) fn delays_writes(&self) -> bool {
        self.delays_writes
    }

    /// A batch was sent. Delays the next one if guests write faster than cleaning frees space.
    pub(super) fn note_written(&mut self, cx: &Context, written_bytes: u64) {
        let delay = self.pace.delay(written_bytes, || cx.shared.env.now());
        let Some(delay) = delay.filter(|_| !self.delays_writes) else { return };
        (self.delays_writes, self.has_delayed_writes, self.has_paced_pass) = (true, true, true);
        count(&cx.shared.counters.paced_micros, delay.as_micros() as u64);
        cx.after(delay, Event::Clean(CleanEvent::WritesResume));
        if !cx.shared.jobs.is_paced.load(Ordering::Relaxed) {
            self.report_pacing(cx);
        }
    }

    fn report_pacing(&mut self, cx: &Context) {
        let is_paced = std::mem::take(&mut self.has_delayed_writes);
        cx.shared.jobs.is_paced.store(is_paced, Ordering::Relaxed);
        if is_paced {
            cx.after(PACING_REPORTED_FOR, Event::Clean(CleanEvent::PacingReport));
        }
    }

    /// A checkpoint has freed segments, which are deleted next.
    pub(super) fn await_deletion(&mut self, cx: &Context) {
        count(&cx.shared.counters.useful_passes, std::mem::take(&mut self.was_useful).into());
        if self.is_under_pressure() {
            self.deleted_by = cx.shared.env.now().after(DELETION_TIMEOUT);
            cx.after(DELETION_TIMEOUT, Event::Clean(CleanEvent::Timer));
        }
    }

    /// A volume may be opened with much garbage, but the guests that waited for it come first.
    pub(super) fn start(&mut self, cx: &Context) {
        self.begins_at = cx.shared.env.now().after(cx.shared.tuning.clean_after);
        cx.after(cx.shared.tuning.clean_after, Event::Clean(CleanEvent::Timer));
        let (index, plenty) = (&cx.shared.index, PoolSpace { copy_bytes: u64::MAX, ..PoolSpace::default() });
        // With pins or a long live list, the figures do not show yet whether there is work.
        let must_count = index.newest_pin() > 0 || index.has_lagging_figures();
        let limits = limits(&cx.shared, plenty, has_garbage(index));
        cx.shared.set_settled(!must_count && index.victims(&BTreeSet::new(), limits, |_| true).is_empty());
        self.add_up(cx);
        if must_count {
            cx.shared.wake_cleaner();
        }
    }

    /// The volume is closing. Nothing waits for a copy in progress: the next owner deletes it.
    pub(super) fn stop(&mut self) {
        (self.freeing_space, self.prefetched, self.stage) = (None, None, Stage::Idle);
        self.copying.clear();
        self.moving = None;
        self.pace.lift();
    }

    /// Begins a pass if one is worthwhile.
    pub(super) fn wake(&mut self, volume: &mut Handles) {
        self.count_pins(volume.cx);
        self.add_up(volume.cx);
        self.begin_pass(volume);
    }

    /// What only that pin needed is garbage now. The checkpoint that follows wakes the cleaner.
    pub(super) fn pin_released(&mut self, cx: &Context) {
        cx.shared.set_settled(false);
        (self.begins_at, self.has_released) = (cx.shared.env.now(), true);
        self.count_pins(cx);
    }

    fn count_pins(&self, cx: &Context) {
        if cx.shared.index.has_uncounted_pins() && !cx.shared.jobs.is_counting_pins.swap(true, Ordering::Relaxed) {
            let index = Arc::clone(&cx.shared.index);
            let counted = || Event::Clean(CleanEvent::PinsCounted);
            cx.spawn("volume-pin-counts", None, counted(), async move { index.count_pins().map(|()| counted()).await });
        }
    }

    /// Brings the figures of a long live list up to date in the background.
    pub(super) fn add_up(&mut self, cx: &Context) {
        if !self.is_adding_up && cx.shared.index.has_lagging_figures() {
            self.is_adding_up = true;
            let (index, ended) = (Arc::clone(&cx.shared.index), || Event::Clean(CleanEvent::AddedUp));
            cx.spawn("volume-figures", None, ended(), async move { index.add_up().map(|()| ended()).await });
        }
    }

    fn begin_pass(&mut self, volume: &mut Handles) {
        let is_time = volume.cx.shared.env.now() >= self.resumes_at.max(self.deleted_by);
        // Until its checkpoint, the last pass has only taken space.
        let is_busy = self.is_running() || self.freeing_space.is_some();
        // While checkpoints fail, nothing can be freed.
        if is_time && !is_busy && !volume.checkpoints.has_failed() && !volume.is_closing {
            (self.stage, self.is_finished) = (Stage::Preparing, false);
            volume.cx.push(volume.cx.shared.store.pool_space().map(Step::PoolSpace).map(self.step_event()));
        }
    }

    /// Copies everything that the volume reads from other volumes, which the index now calls unwanted.
    pub(super) fn flatten(&mut self, volume: &mut Handles) {
        self.migration_failed = false;
        self.wake(volume);
    }

    pub(super) fn checkpoint_ended(&mut self, volume: &mut Handles) {
        match self.stage {
            Stage::Idle => self.freeing_space = None,
            Stage::Waiting => self.copy_next(volume),
            Stage::Preparing => {}
        }
        self.wake(volume);
    }

    /// Nodes have changed, so what could not be read may be readable now.
    pub(super) fn retry_unreadable(&mut self, shared: &Shared) {
        self.unreadable.clear();
        // A device that has restarted keeps all that it has.
        (self.met_unavailable, self.migration_failed, self.kept_below) = (false, false, None);
        shared.index.read_less(false);
        // A sample may have failed for the same reason.
        shared.jobs.sampled_bytes.store(0, Ordering::Relaxed);
    }

    pub(super) fn handle(&mut self, volume: &mut Handles, event: CleanEvent) {
        match event {
            CleanEvent::Timer => self.wake(volume),
            CleanEvent::PinsCounted => {
                volume.cx.shared.jobs.is_counting_pins.store(false, Ordering::Relaxed);
                self.add_up(volume.cx);
                self.begin_pass(volume);
            }
            CleanEvent::AddedUp => {
                self.is_adding_up = false;
                self.wake(volume);
            }
            CleanEvent::Scanned { has_failed } => {
                self.recount.scanned(&volume.cx.shared, has_failed);
                self.has_scanned = true;
                self.wake(volume);
            }
            CleanEvent::Shortage => {
                watch_shortages(volume.cx);
                self.wake(volume);
            }
            CleanEvent::Deleted => {
                if std::mem::take(&mut self.deleted_by) > volume.cx.shared.env.now() {
                    self.wake(volume);
                }
            }
            CleanEvent::WritesResume => self.delays_writes = false,
            CleanEvent::PacingReport => self.report_pacing(volume.cx),
            CleanEvent::Step(pass, _) if volume.is_closing || pass != self.pass => {}
            CleanEvent::Step(_, Step::PoolSpace(pool_space)) => self.choose_victims(volume, pool_space),
            CleanEvent::Step(_, Step::Surveyed(Ok(survey))) => self.surveyed(volume, survey),
            CleanEvent::Step(_, Step::Surveyed(Err(error))) => self.abort_pass(volume, &error.to_string()),
            CleanEvent::Step(_, Step::Prefetched(Ok(permit))) => {
                self.prefetched = Some(permit);
                self.copy_next(volume);
            }
            CleanEvent::Step(_, Step::Prefetched(Err(error))) => self.step_failed(volume, &error),
            CleanEvent::Step(_, Step::Failed) => self.step_failed(volume, &StoreError::Internal.into()),
            CleanEvent::Step(_, Step::Permit(permit)) => self.copy(volume, permit),
            CleanEvent::Step(_, Step::Copied(name, result)) => self.copied(volume, name, result),
        }
    }

    fn step_event(&self) -> impl Fn(Step) -> Event + use<> {
        let pass = self.pass;
        move |step| Event::Clean(CleanEvent::Step(pass, step))
    }

    fn spawn_step(&self, cx: &Context, work: impl Future<Output = Step> + Send + 'static) {
        cx.spawn("volume-cleaning", None, self.step_event()(Step::Failed), work.map(self.step_event()));
    }

    fn choose_victims(&mut self, volume: &mut Handles, pool_space: PoolSpace) {
        let (cx, shared) = (volume.cx, &volume.cx.shared);
        let (index, store) = (&shared.index, &shared.store);
        let (stored, interval) = (index.stored_bytes(), CHECK_SEGMENTS * shared.tuning.segment_bytes);
        let until_check = (pool_space.spare_bytes / SPARE_DIVISOR).clamp(shared.tuning.segment_bytes, interval);
        (self.pool_space, self.check_at_bytes) = (pool_space, volume.written_bytes + until_check);
        self.kept_below = pool_space.keeps_garbage.then(|| self.kept_below.unwrap_or_else(|| shared.next_number()));
        shared.jobs.is_nearly_full.store(self.is_under_pressure() || pool_space.taken > NEARLY_FULL, Ordering::Relaxed);
        let is_quiet = self.is_quiet(volume.next_batch);
        let prepares_for_burst = pool_space.taken > BURST_SPACE_FROM
            && self.load.is_light(volume.written_bytes, shared.tuning.segment_bytes);
        let is_thorough =
            (has_garbage(index) || self.has_released) && (is_quiet || prepares_for_burst) && !self.has_rewrites(shared);
        let limits = limits(shared, pool_space, is_thorough);
        let is_outdated = volume.checkpoints.trimmed_bytes() >= shared.tuning.segment_bytes
            || volume.checkpoints.bytes_since(volume.written_bytes) >= interval.max(stored / PASS_DIVISOR);
        let is_awaited = shared.settings.is_recount_requested.load(Ordering::Relaxed);
        self.moving = None;
        let needs_checkpoint =
            self.recount.advance(volume, pool_space, is_quiet) || self.is_under_pressure() && is_outdated;
        let is_scan_brief = self.recount.is_scanning() && index.is_cheap_to_scan() && !self.has_scanned;
        if !needs_checkpoint && is_scan_brief && self.is_under_pressure() && !self.is_urgent() {
            // It will show better victims, and its end wakes the cleaner.
            shared.set_settled(false);
            shared.jobs.is_stuck.store(self.has_failed, Ordering::Relaxed);
            self.stage = Stage::Idle;
            return;
        }
        self.set_pace(shared, limits);
        if needs_checkpoint {
            shared.jobs.is_stuck.store(self.has_failed, Ordering::Relaxed);
            // Much garbage is not counted until the next checkpoint.
            (self.stage, self.freeing_space) = (Stage::Idle, Some(store.begin_freeing()));
            return volume.checkpoints.schedule_for_space(cx);
        }
        self.has_scanned = false;
        // A full pool may have postponed them.
        volume.checkpoints.plan_steps(shared);
        self.newest_pin = index.newest_pin();
        if is_outdated && self.newest_pin > 0 {
            // Until then, what guests have overwritten is reported as garbage, although snapshots may keep it.
            volume.checkpoints.schedule_reclaim(cx);
        }
        self.emptied.retain(|&number| index.has_live_blocks(number));
        // A guest may have read an object that was restored to the bucket.
        let is_cold = |number| index.segment(number).is_some_and(|record| record.is_cold);
        self.unreadable.retain(|&number| !is_cold(number) || shared.losses.has(number));
        let skipped = self.emptied.union(&self.unreadable).copied().collect();
        let is_time = self.is_under_pressure() || shared.env.now() >= self.begins_at;
        let bytes_max = limits.copied_bytes_max.min(limits.space_bytes_max);
        let migration = self.plan_migration(shared, &skipped, bytes_max);
        self.purpose = if matches!(migration, Migration::Segments(_)) { Purpose::Migration } else { Purpose::Garbage };
        let victims = match migration {
            Migration::Segments(segments) => segments,
            Migration::References => {
                self.stage = Stage::Idle;
                volume.checkpoints.schedule_full_merge(cx);
                // Retry if that fails, but not immediately: it reads the entire index.
                return self.pause(cx, shared.tuning.clean_after);
            }
            Migration::Nothing if (is_time || is_awaited || !shared.is_settled()) && self.may_copy(shared) => {
                self.plan_cleaning(shared, limits, is_awaited)
            }
            Migration::Nothing => Vec::new(),
        };
        if victims.is_empty() && matches!(self.purpose, Purpose::Move(_)) {
            shared.jobs.is_stuck.store(self.has_failed, Ordering::Relaxed);
            self.stage = Stage::Idle;
            return self.pause(cx, DELETION_TIMEOUT);
        }
        let is_settled =
            victims.is_empty() && !self.is_counting(shared) && !volume.checkpoints.is_pending(shared.env.now());
        shared.set_settled(is_settled);
        // After a failure, only a copy that succeeds ends that.
        let is_stuck = if victims.is_empty() { !self.is_counting(shared) } else { self.has_failed };
        shared.jobs.is_stuck.store(is_stuck, Ordering::Relaxed);
        self.has_released &= !(is_settled && is_thorough);
        if victims.is_empty() || self.is_migrating() {
            // Nothing frees space that slower guests could wait for.
            self.pace.lift();
        }
        if victims.is_empty() && is_time && !pool_space.keeps_garbage {
            self.regions = self.plan_rewrite(volume, bytes_max);
            if !self.regions.is_empty() {
                self.purpose = Purpose::Rewrite { bytes_max };
                return self.copy_next(volume);
            }
        }
        if victims.is_empty() || !is_time && self.purpose == Purpose::Garbage {
            tracing::debug!(volume = %shared.id, ?pool_space, ?limits, "nothing is worth cleaning");
            return self.found_nothing(cx);
        }
        tracing::debug!(volume = %shared.id, victims = victims.len(), pressure = pool_space.pressure, "cleaning");
        if self.is_under_pressure() {
            self.freeing_space = Some(store.begin_freeing());
        }
        let (shared, needs_garbage) = (Arc::clone(shared), self.purpose == Purpose::Garbage || self.is_migrating());
        self.spawn_step(cx, async move { Step::Surveyed(copy::survey(&shared, victims, needs_garbage).await) });
    }

    /// During a pass, guests may write what it is expected to gain, and the spare space that its copies leave. The gain arrives only
    /// after they have written, so half of it is kept spare as well.
    fn set_pace(&mut self, shared: &Shared, limits: PassLimits) {
        if !self.is_under_pressure() {
            return self.pace.lift();
        }
        let ratio = shared.index.compression_ratio();
        let kept = (limits.copied_bytes_max / ratio).min(limits.space_bytes_max)
            + self.gained_bytes / 2
            + HEADROOM_SEGMENTS * shared.tuning.segment_bytes;
        let bytes = self.pool_space.spare_bytes.saturating_sub(kept).saturating_add(self.gained_bytes);
        self.pace.grant(shared.env.now(), bytes.saturating_mul(ratio).max(shared.tuning.segment_bytes));
    }

    fn found_nothing(&mut self, cx: &Context) {
        let shared = &cx.shared;
        self.stage = Stage::Idle;
        let is_hindered = self.pool_space.keeps_garbage
            || !self.may_copy(shared)
            || !self.unreadable.is_empty()
            || self.met_unavailable;
        self.is_finished = shared.is_settled() && !is_hindered && !self.is_urgent() && !shared.index.has_unwanted();
        let retries = self.met_unavailable && self.may_copy(shared);
        if retries {
            self.retry_unreadable(shared);
        }
        let recalls = shared.store.cooling() == Cooling::Back && shared.index.bytes_to_recall() > 0;
        // Repairs may fill a device, and then need moves to continue.
        let may_move = self.is_urgent() && shared.index.hole_count() > 0;
        if retries || recalls || may_move || self.pool_space.keeps_garbage || shared.index.has_unwanted() {
            // Space was short, a node is offline or garbage is kept, and no event reports the end of that.
            cx.after(self.next_backoff(shared), Event::Clean(CleanEvent::Timer));
        }
    }

    fn next_backoff(&mut self, shared: &Shared) -> Duration {
        self.backoff = (self.backoff * 2).max(BACKOFF).min(shared.tuning.clean_after);
        self.backoff
    }

    fn surveyed(&mut self, volume: &mut Handles, survey: Survey) {
        for number in &survey.unreadable {
            tracing::warn!(volume = %volume.cx.shared.id, number, "a segment cannot be read and is not cleaned");
        }
        self.met_unavailable |= survey.met_unavailable;
        self.unreadable.extend(&survey.unreadable);
        if survey.victims.is_empty() && !survey.unreadable.is_empty() {
            return self.abort_pass(volume, "no victim can be read");
        }
        if survey.victims.is_empty() {
            self.has_failed = true;
            // No checkpoint follows, and other victims may be worth a pass.
            volume.cx.after(BACKOFF, Event::Clean(CleanEvent::Timer));
        }
        (self.victims, self.survivors, self.members) = (Arc::new(survey.victims), survey.survivors, survey.members);
        self.copy_next(volume);
    }

    /// Ends the running pass, if any, and delays the next one.
    pub(super) fn abort_pass(&mut self, volume: &mut Handles, why: &str) {
        volume.cx.shared.set_settled(true);
        self.pace.lift();
        (self.has_failed, self.moving) = (true, None);
        if volume.checkpoints.has_failed() {
            volume.cx.shared.jobs.is_stuck.store(true, Ordering::Relaxed);
        }
        if !self.is_running() {
            return;
        }
        tracing::info!(volume = %volume.cx.shared.id, why, "cleaning is paused");
        for name in std::mem::take(&mut self.copying) {
            volume.checkpoints.note_abandoned(volume.cx, name);
        }
        self.migration_failed = self.is_migrating();
        self.end_pass(volume, false);
        let delay = if self.is_urgent() { BACKOFF } else { self.next_backoff(&volume.cx.shared) };
        self.pause(volume.cx, delay);
    }

    fn pause(&mut self, cx: &Context, delay: Duration) {
        self.pace.lift();
        self.resumes_at = cx.shared.env.now().after(delay);
        cx.after(delay, Event::Clean(CleanEvent::Timer));
    }

    /// `is_complete`: all live blocks of the victims were copied.
    fn end_pass(&mut self, volume: &mut Handles, is_complete: bool) {
        let (victims, copied_bytes) = (std::mem::take(&mut self.victims), std::mem::take(&mut self.copied_bytes));
        (self.survivors, self.members, self.is_partial, self.stage) = (Vec::new(), Vec::new(), false, Stage::Idle);
        (self.prefetched, self.failure, self.has_paced_pass) = (None, None, false);
        self.pass += 1;
        self.judge_sample(&volume.cx.shared, (is_complete && !victims.is_empty()).then_some(copied_bytes));
        let has_rewritten = victims.is_empty() && copied_bytes > 0;
        self.regions.clear();
        if victims.is_empty() {
            self.freeing_space = None;
            self.pace.lift();
            // That checkpoint lists the copies, and wakes the cleaner for the next regions.
            if has_rewritten {
                volume.checkpoints.schedule_reclaim(volume.cx);
            } else if is_complete && matches!(self.purpose, Purpose::Rewrite { .. }) {
                self.postpone_rewrites(&volume.cx.shared);
                volume.cx.after(BACKOFF, Event::Clean(CleanEvent::Timer));
            } else if is_complete && volume.cx.shared.fragments.are_due() {
                volume.cx.after(BACKOFF, Event::Clean(CleanEvent::Timer));
            }
            return;
        }
        if is_complete {
            self.backoff = Duration::ZERO;
            let stored: BTreeMap<u64, u64> =
                victims.values().map(Victim::stored).map(|one| (one.name.number, one.bytes)).collect();
            self.emptied.extend(victims.values().filter_map(|victim| victim.emptied));
            self.gained_bytes = stored.values().sum::<u64>().saturating_sub(copied_bytes);

            self.was_useful |= self.gained_bytes > 0 || matches!(self.purpose, Purpose::Move(_));
            self.has_failed = self.gained_bytes == 0 && self.purpose == Purpose::Garbage;
            volume.cx.shared.jobs.is_stuck.store(self.has_failed, Ordering::Relaxed);
            if self.has_failed {
                volume.cx.shared.set_settled(true);
                // The next pass would gain as little.
                self.pause(volume.cx, if self.is_urgent() { BACKOFF } else { volume.cx.shared.tuning.clean_after });
            }
        }
        match self.is_under_pressure() || self.pool_space.taken > NEARLY_FULL || self.purpose != Purpose::Garbage {
            true => volume.checkpoints.schedule_for_space(volume.cx),
            false => volume.checkpoints.schedule_reclaim(volume.cx),
        }
    }
}
