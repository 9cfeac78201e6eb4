//! Cleaning (RFC 0013): copies the live blocks out of segments that are mostly garbage, so that the next checkpoint frees them.
//!
//! One pass runs at a time: it asks how much space the pool needs, chooses victims, surveys them, and copies the live blocks one
//! segment at a time. No acknowledgement waits for it. No copy is written while a checkpoint is in progress, because the
//! checkpoint would decide the name of the copy without listing it.

mod copy;
mod migrate;

use super::Tuning;
use super::checkpoint::Checkpointer;
use super::context::{Context, Event};
use super::segments::footers::BlockRef;
use super::shared::{Shared, count};
use crate::error::VolumeError;
use crate::index::{IndexError, PassLimits};
use crate::segment::footer::footer_bytes;
use crate::store::{Cooling, Need, Permit, StoreError, Work};
use copy::{Copy, Survey, Victim};
use futures::FutureExt;
use migrate::Migration;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::{BLOCK_BYTES, SegmentName};

/// The largest live fraction of a victim while guests write and the pool has space: cleaning frees more than it copies.
const LIVE_FRACTION_BUSY: f64 = 0.25;
/// An idle volume is cleaned until only this fraction of it is garbage.
const GARBAGE_FRACTION_QUIET: f64 = 0.08;
/// The largest live fraction of a victim in an idle volume.
const LIVE_FRACTION_QUIET: f64 = 0.95;
/// The same when the pool begins to need space, and when it is full. Lower values would spare old segments, where garbage stays
/// longest.
const LIVE_FRACTION_URGENT: (f64, f64) = (0.85, 0.97);
/// A pass copies this fraction of the volume, within bounds in segments, so that its gain justifies its checkpoint.
const PASS_DIVISOR: u64 = 16;
const PASS_SEGMENTS: (u64, u64) = (4, 32);
/// The pool's need for space is checked each time this many segments were written.
const CHECK_SEGMENTS: u64 = 4;
/// A pass uses this fraction of the space that is available for copies.
const SPACE_DIVISOR: u64 = 3;
/// A copy that takes longer is aborted, because a checkpoint may be waiting for it.
const COPY_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a migration, which may read from a bucket.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(30);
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
    /// The pool has run out of space for new data.
    Shortage,
    /// A step of the pass with this number has ended.
    Step(u64, Step),
}

/// The result of a step of a pass.
pub(super) enum Step {
    Need(Need),
    Surveyed(Result<Survey, IndexError>),
    Permit(Permit),
    /// `None`: guests have overwritten all of the blocks meanwhile.
    Copied(Result<Option<Copy>, VolumeError>),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    /// The pass chooses or surveys victims, or waits for a permit.
    Preparing,
    /// The pass continues after the checkpoint in progress.
    Waiting,
    /// A copy is being written under this name.
    Copying(SegmentName),
}

#[derive(Default)]
pub(super) struct Cleaner {
    stage: Stage,
    /// The number of the current pass. Results of the steps of an aborted pass are ignored.
    pass: u64,
    /// The pool's need for space when the pass began.
    need: Need,
    /// The need is checked again when guests have written this many bytes.
    check_at_bytes: u64,
    victims: Arc<BTreeMap<u64, Victim>>,
    /// Live blocks of the victims that are not copied yet, the oldest last.
    survivors: Vec<BlockRef>,
    /// Bytes of the segments that the pass has written.
    copied_bytes: u64,
    /// Segments whose live blocks are all copied. They stay listed until the next checkpoint, or until runs are merged.
    emptied: BTreeSet<u64>,
    /// Tells other volumes that space is being freed, from the start of an urgent pass until its victims are deleted.
    freeing_space: Option<Permit>,
    /// Segments that cannot be read. They are skipped until nodes change.
    unreadable: BTreeSet<u64>,
    /// A read failed because devices did not answer. A node that restarts quickly is not reported as a change.
    met_unavailable: bool,
    /// The delay after the last failed pass. Zero after a success.
    backoff: Duration,
    /// No pass begins before this time, unless space is short.
    begins_at: Moment,
    /// No pass begins before this time, because the last one failed or gained nothing.
    resumes_at: Moment,
    /// The number of the next batch when the volume was last found idle.
    quiet_at: u64,
    /// The pass is a [`Migration`].
    is_migrating: bool,
    /// The last migration failed, so the next pass collects garbage instead.
    migration_failed: bool,
}

/// Other volumes of the pool may need the space that garbage takes in this one.
pub(super) fn watch_shortages(cx: &Context) {
    cx.watch(cx.shared.store.shortages(), Event::Clean(CleanEvent::Shortage));
}

impl Cleaner {
    pub(super) fn is_copying(&self) -> bool {
        matches!(self.stage, Stage::Copying(_))
    }

    pub(super) fn is_running(&self) -> bool {
        self.stage != Stage::Idle
    }

    /// Whether the pool needs space.
    fn is_urgent(&self) -> bool {
        self.need.part > 0.0
    }

    /// Whether nothing was written since [`Self::note_quiet`].
    pub(super) fn is_quiet(&self, next_batch: u64) -> bool {
        self.quiet_at == next_batch
    }

    pub(super) fn note_quiet(&mut self, next_batch: u64) {
        self.quiet_at = next_batch;
    }

    pub(super) fn note_unavailable(&mut self, met_unavailable: bool) {
        self.met_unavailable |= met_unavailable;
    }

    /// Whether guests have written so much that the pool's need for space may have changed.
    pub(super) fn is_check_due(&self, written_bytes: u64) -> bool {
        written_bytes >= self.check_at_bytes
    }

    /// A volume may be opened with much garbage, but the guests that waited for it come first.
    pub(super) fn start(&mut self, cx: &Context) {
        self.begins_at = cx.shared.env.now().after(cx.shared.tuning.clean_after);
        cx.after(cx.shared.tuning.clean_after, Event::Clean(CleanEvent::Timer));
    }

    /// The volume is closing. Nothing waits for a copy in progress: the next owner deletes it.
    pub(super) fn stop(&mut self) {
        (self.freeing_space, self.stage) = (None, Stage::Idle);
    }

    /// Begins a pass if one is worthwhile.
    pub(super) fn wake(&mut self, volume: &mut Handles) {
        let is_time = volume.cx.shared.env.now() >= self.resumes_at;
        // While checkpoints fail, nothing can be freed.
        if is_time && !self.is_running() && !volume.checkpoints.has_failed() && !volume.is_closing {
            self.stage = Stage::Preparing;
            volume.cx.push(volume.cx.shared.store.need().map(Step::Need).map(self.step_event()));
        }
    }

    /// Copies everything that the volume reads from other volumes.
    pub(super) fn flatten(&mut self, volume: &mut Handles) {
        volume.cx.shared.index.flatten();
        self.migration_failed = false;
        self.wake(volume);
    }

    pub(super) fn checkpoint_ended(&mut self, volume: &mut Handles) {
        match self.stage {
            Stage::Idle => self.freeing_space = None,
            Stage::Waiting => self.copy_next(volume),
            Stage::Preparing | Stage::Copying(_) => {}
        }
        self.wake(volume);
    }

    /// Nodes have changed, so what could not be read may be readable now.
    pub(super) fn retry_unreadable(&mut self, shared: &Shared) {
        self.unreadable.clear();
        (self.met_unavailable, self.migration_failed) = (false, false);
        shared.index.read_less(false);
    }

    pub(super) fn handle(&mut self, volume: &mut Handles, event: CleanEvent) {
        match event {
            CleanEvent::Timer => self.wake(volume),
            CleanEvent::Shortage => {
                watch_shortages(volume.cx);
                self.wake(volume);
            }
            CleanEvent::Step(pass, _) if volume.is_closing || pass != self.pass => {}
            CleanEvent::Step(_, Step::Need(need)) => self.choose_victims(volume, need),
            CleanEvent::Step(_, Step::Surveyed(Ok(survey))) => self.surveyed(volume, survey),
            CleanEvent::Step(_, Step::Surveyed(Err(error))) => self.abort_pass(volume, &error.to_string()),
            CleanEvent::Step(_, Step::Permit(permit)) => self.copy(volume, permit),
            CleanEvent::Step(_, Step::Copied(result)) => self.copied(volume, result),
        }
    }

    fn step_event(&self) -> impl Fn(Step) -> Event + use<> {
        let pass = self.pass;
        move |step| Event::Clean(CleanEvent::Step(pass, step))
    }

    fn spawn_step(&self, cx: &Context, work: impl Future<Output = Step> + Send + 'static) {
        let failed = self.step_event()(Step::Copied(Err(StoreError::Internal.into())));
        cx.spawn("volume-cleaning", failed, work.map(self.step_event()));
    }

    fn choose_victims(&mut self, volume: &mut Handles, need: Need) {
        let (cx, shared) = (volume.cx, &volume.cx.shared);
        let (index, store) = (&shared.index, &shared.store);
        let (stored, interval) = (index.stored_bytes(), CHECK_SEGMENTS * shared.tuning.segment_bytes);
        (self.need, self.check_at_bytes) = (need, volume.written_bytes + interval);
        let is_outdated = volume.checkpoints.trimmed_bytes() >= shared.tuning.segment_bytes
            || volume.checkpoints.bytes_since(volume.written_bytes) >= interval.max(stored / PASS_DIVISOR);
        if self.is_urgent() && (is_outdated || index.runs_hide_room()) {
            // Much garbage is not counted until the next checkpoint.
            (self.stage, self.freeing_space) = (Stage::Idle, Some(store.make_room()));
            return volume.checkpoints.schedule_for_space(cx);
        }
        self.emptied.retain(|&number| index.segment(number).is_some());
        // A guest may have read an object that was restored to the bucket.
        let is_cold = |number| index.segment(number).is_some_and(|record| record.is_cold);
        self.unreadable.retain(|&number| !is_cold(number) || shared.losses.has(number));
        let skipped = self.emptied.union(&self.unreadable).copied().collect();
        let has_garbage = index.garbage_bytes() as f64 > stored as f64 * GARBAGE_FRACTION_QUIET;
        let limits = limits(&shared.tuning, need, has_garbage && self.is_quiet(volume.next_batch), stored);
        let is_time = self.is_urgent() || shared.env.now() >= self.begins_at;
        let migration = self.plan_migration(shared, &skipped, limits.copied_bytes_max);
        self.is_migrating = matches!(migration, Migration::Segments(_));
        let victims = match migration {
            Migration::Segments(segments) => segments,
            Migration::References => {
                self.stage = Stage::Idle;
                volume.checkpoints.schedule_full_merge(cx);
                // Retry if that fails, but not immediately: it reads the entire index.
                return self.pause(cx, shared.tuning.clean_after);
            }
            Migration::Nothing if is_time && self.may_copy(shared) => {
                // In a pool with more overhead, a copy may take more space than its source.
                let is_dearer = |pool| store.overhead(store.home().pool) > store.overhead(pool);
                index.victims(&skipped, limits, |pool| !self.is_urgent() || !is_dearer(pool))
            }
            Migration::Nothing => Vec::new(),
        };
        if victims.is_empty() {
            tracing::debug!(volume = %shared.id, ?need, ?limits, "nothing is worth cleaning");
            return self.found_nothing(cx);
        }
        tracing::debug!(volume = %shared.id, victims = victims.len(), need = need.part, "cleaning");
        if self.is_urgent() {
            self.freeing_space = Some(store.make_room());
        }
        let shared = Arc::clone(shared);
        self.spawn_step(cx, async move { Step::Surveyed(copy::survey(&shared, victims).await) });
    }

    fn found_nothing(&mut self, cx: &Context) {
        let shared = &cx.shared;
        self.stage = Stage::Idle;
        let retries = self.met_unavailable && self.may_copy(shared);
        if retries {
            self.retry_unreadable(shared);
        }
        let recalls = shared.store.cooling() == Cooling::Back && shared.index.cold().live_bytes > 0;
        if retries || recalls || shared.index.has_unwanted() {
            // Space was short or a node is offline, and no event reports the end of that.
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
        (self.victims, self.survivors) = (Arc::new(survey.victims), survey.survivors);
        self.copy_next(volume);
    }

    /// Waits for a permit to copy, or for the checkpoint in progress.
    fn copy_next(&mut self, volume: &mut Handles) {
        if self.survivors.is_empty() {
            self.end_pass(volume, true);
        } else if volume.checkpoints.is_idle() {
            self.stage = Stage::Preparing;
            let work = if self.is_urgent() { Work::UrgentCleaning } else { Work::Cleaning };
            volume.cx.push(volume.cx.shared.store.turn(work).map(Step::Permit).map(self.step_event()));
        } else {
            self.stage = Stage::Waiting;
        }
    }

    fn copy(&mut self, volume: &mut Handles, permit: Permit) {
        if !volume.checkpoints.is_idle() {
            // It began during the wait for the permit.
            return self.copy_next(volume);
        }
        let (shared, victims) = (Arc::clone(&volume.cx.shared), Arc::clone(&self.victims));
        let left = self.survivors.len().saturating_sub(blocks_of_copy(shared.tuning.segment_bytes));
        let (next, name) = (self.survivors.split_off(left), shared.new_name());
        self.stage = Stage::Copying(name);
        let timeout = if self.is_migrating { MIGRATION_TIMEOUT } else { COPY_TIMEOUT };
        self.spawn_step(volume.cx, async move {
            let copy = shared.env.timeout(timeout, copy::copy(&shared, &victims, next, name)).await;
            drop(permit);
            Step::Copied(copy.unwrap_or(Err(VolumeError::TimedOut)))
        });
    }

    fn copied(&mut self, volume: &mut Handles, result: Result<Option<Copy>, VolumeError>) {
        let shared = &volume.cx.shared;
        match result {
            Ok(None) => {}
            Ok(Some(copy)) if self.is_redundant_enough(shared, &copy) => {
                count(&shared.counters.copied_blocks, copy.changes.len() as u64);
                self.copied_bytes += copy.sealed.bytes;
                // Nothing may come between these two: a checkpoint would drop a listed segment that nothing refers to.
                shared.index.segment_sealed(copy.sealed, copy.holes.0);
                shared.index.apply(&copy.changes);
            }
            Ok(Some(_)) => return self.abort_pass(volume, "shards of a copy are missing"),
            Err(error) => {
                if let VolumeError::Store(StoreError::Corrupt { segment, .. }) = &error {
                    // Otherwise every pass would choose it again.
                    self.unreadable.insert(segment.number);
                }
                return self.abort_pass(volume, &error.to_string());
            }
        }
        self.copy_next(volume);
    }

    /// Whether a copy could replace its sources, given the devices that are known to be offline.
    fn may_copy(&self, shared: &Shared) -> bool {
        let (store, up) = (&shared.store, shared.store.devices());
        let pg = store.choose_pg(shared.id, shared.next_number());
        let devices = store.positions(pg).into_iter().flatten();
        let online = devices.clone().filter(|device| up.contains(device)).count();
        online == devices.count() || (self.may_lose_redundancy(shared) && online > store.data_shards(pg))
    }

    fn may_lose_redundancy(&self, shared: &Shared) -> bool {
        self.is_urgent() && shared.store.allows_unprotected()
    }

    /// A copy replaces its sources only if it has a shard at every position that has a device. When space is short, shards of offline
    /// devices may be missing, if the copy survives one more loss and the pool allows it. They are repaired when the devices return.
    fn is_redundant_enough(&self, shared: &Shared, copy: &Copy) -> bool {
        let (store, pg) = (&shared.store, copy.sealed.name.pg);
        let (positions, up) = (store.positions(pg), store.devices());
        let survives_loss = positions.len().saturating_sub(copy.holes.0.len()) > store.data_shards(pg);
        let mut missing = copy.holes.0.iter().filter_map(|hole| *positions.get(usize::from(hole.0))?);
        let are_offline = missing.clone().all(|device| !up.contains(&device));
        missing.next().is_none() || (self.may_lose_redundancy(shared) && survives_loss && are_offline)
    }

    /// Ends the running pass, if any, and delays the next one.
    pub(super) fn abort_pass(&mut self, volume: &mut Handles, why: &str) {
        if !self.is_running() {
            return;
        }
        tracing::info!(volume = %volume.cx.shared.id, why, "cleaning is paused");
        if let Stage::Copying(name) = self.stage {
            volume.checkpoints.note_abandoned(volume.cx, name);
        }
        self.migration_failed = self.is_migrating;
        self.end_pass(volume, false);
        let delay = if self.is_urgent() { BACKOFF } else { self.next_backoff(&volume.cx.shared) };
        self.pause(volume.cx, delay);
    }

    fn pause(&mut self, cx: &Context, delay: Duration) {
        self.resumes_at = cx.shared.env.now().after(delay);
        cx.after(delay, Event::Clean(CleanEvent::Timer));
    }

    /// `is_complete`: all live blocks of the victims were copied.
    fn end_pass(&mut self, volume: &mut Handles, is_complete: bool) {
        let (victims, copied_bytes) = (std::mem::take(&mut self.victims), std::mem::take(&mut self.copied_bytes));
        (self.survivors, self.stage) = (Vec::new(), Stage::Idle);
        self.pass += 1;
        if victims.is_empty() {
            self.freeing_space = None;
            return;
        }
        if is_complete {
            self.backoff = Duration::ZERO;
            self.emptied.extend(victims.keys());
            if victims.values().map(Victim::bytes).sum::<u64>() <= copied_bytes && !self.is_migrating {
                // The next pass would gain as little.
                self.pause(volume.cx, volume.cx.shared.tuning.clean_after);
            }
        }
        match self.is_urgent() || self.is_migrating {
            true => volume.checkpoints.schedule_for_space(volume.cx),
            false => volume.checkpoints.schedule_reclaim(volume.cx),
        }
    }
}

/// What a pass may cost and must gain. `is_thorough`: the volume is idle and has too much garbage.
fn limits(tuning: &Tuning, need: Need, is_thorough: bool, stored_bytes: u64) -> PassLimits {
    let &Tuning { segment_bytes, clean_gain_bytes, .. } = tuning;
    let without_need = if is_thorough { LIVE_FRACTION_QUIET } else { LIVE_FRACTION_BUSY };
    let with_need = LIVE_FRACTION_URGENT.0 + (LIVE_FRACTION_URGENT.1 - LIVE_FRACTION_URGENT.0) * need.part;
    let (least, most) = (PASS_SEGMENTS.0 * segment_bytes, PASS_SEGMENTS.1 * segment_bytes);
    let most = (stored_bytes / PASS_DIVISOR).clamp(least, most);
    // Copy no more than is needed now: the rest may be garbage later.
    let fraction = if need.part > 0.0 { need.part.min(1.0) } else { 1.0 };
    let copied_bytes = least + ((most - least) as f64 * fraction) as u64;
    PassLimits {
        live_part_max: if need.part > 0.0 { with_need } else { without_need },
        // When space is short, a second copy of pinned data does not help.
        pinned_part_max: if need.part > 0.0 { 0.0 } else { LIVE_FRACTION_BUSY },
        // Copies need space before their sources are freed, and guests write meanwhile. At least one victim must fit.
        copied_bytes_max: copied_bytes.min((need.copy_bytes / SPACE_DIVISOR).max(segment_bytes.min(need.copy_bytes))),
        // When space is short, any gain counts.
        gain_bytes_min: if need.part > 0.0 { clean_gain_bytes / 64 } else { clean_gain_bytes },
    }
}

/// The number of blocks that fit into a segment together with their largest possible footer.
fn blocks_of_copy(segment_bytes: u64) -> usize {
    let most = (segment_bytes / BLOCK_BYTES) as usize;
    most.saturating_sub(footer_bytes(most, most) / BLOCK_BYTES as usize).max(1)
}
