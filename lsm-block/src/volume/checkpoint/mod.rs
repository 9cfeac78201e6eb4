//! Checkpoints (P7): cut the log, wait until everything before the cut is sealed, build the index, and register it.
//! [`reclaim`] then deletes the segments that the checkpoint does not list.

pub mod conversion;
pub mod reclaim;
mod target_pool;

use super::context::{Context, Event};
use super::register::{Purpose, RegisterClient};
use super::request::Done;
use super::segments::memory::DeltaCharge;
use super::shared::{Shared, count};
use crate::error::VolumeError;
use crate::index::Upkeep;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::{CheckpointRef, RegisterChange, SegmentName};

/// Delay after a failed checkpoint. It doubles with each further failure.
const BACKOFF: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// A checkpoint begins at [`crate::Tuning::delta_bytes_max`]. At this multiple of it, writes wait for one.
const DELTA_TIMES_MAX: usize = 4;
/// A host that is short of memory lowers both limits, but by no more than this factor: small checkpoints cost more than they free.
const DELTA_DIVISOR_MAX: usize = 64;
/// How long an abandoned segment may occupy devices, which prevents their evacuation.
const ABANDONED_WITHIN: Duration = Duration::from_secs(2);
/// How soon the progress of a running repair is recorded.
const REPAIRS_WITHIN: Duration = Duration::from_secs(5);
/// Index maintenance that was postponed while a guest waited runs this long after the volume is opened.
const UPKEEP_AFTER: Duration = Duration::from_secs(30);
/// Segments that cleaning has emptied, or that a pin no longer holds, are freed within this time.
const RECLAIM_WITHIN: Duration = Duration::from_secs(5);
/// After this many bytes were written or trimmed, a checkpoint may free enough to be worth its cost.
const RECLAIM_BYTES: u64 = 64 << 20;
/// A takeover reads the footer of each segment since the checkpoint, however small it is.
const MANIFEST_SEGMENTS_MAX: usize = 256;
/// Changes of this fraction of a volume are noticeable in its space figures.
const NOTICEABLE_DIVISOR: u64 = 64;
/// Delay of that checkpoint after trims, which come in bursts: normally, and in a full pool.
const TRIM_DELAY: Duration = Duration::from_secs(3);
const TRIM_DELAY_WHEN_FULL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    /// The write path acknowledges and seals everything before the cut.
    Sealing,
    /// The index is being built.
    Building,
    /// It waits until the register is free.
    Built(CheckpointRef),
    Registering,
    /// It is valid, and must be pinned before another one begins (P7).
    Registered,
    Pinning,
}

/// What the rest of the volume does.
#[derive(Clone, Copy)]
pub(super) struct Activity {
    pub written_bytes: u64,
    pub manifest_segments: usize,
    /// A snapshot needs another checkpoint.
    pub is_pin_waiting: bool,
    /// A snapshot or a handover waits for the checkpoint in progress, or for the next one.
    pub is_awaited: bool,
    pub is_cleaning: bool,
}

/// The checkpoint in progress, and the schedule of the next one.
#[derive(Default)]
pub(super) struct Checkpointer {
    stage: Stage,
    waiters: Vec<Done>,
    /// The index delta has reached its memory limit, so writes wait for a checkpoint.
    is_delta_full: bool,
    charge: Option<DeltaCharge>,
    /// The delay after the last failure, and when it ends. `None` after a success.
    backoff: Option<(Duration, Moment)>,
    /// The latest start of the next checkpoint, whatever guests do.
    due: Option<Moment>,
    /// Repairs that must be recorded have finished since the last build began.
    has_new_repairs: bool,
    /// Segments became unreferenced too late for the checkpoint in progress.
    reclaims_again: bool,
    /// How much the next checkpoint merges.
    upkeep: Upkeep,
    /// A large index has another step to do.
    has_next_step: bool,
    /// No step is done before this time, because a checkpoint has failed.
    steps_at: Moment,
    /// See [`crate::index::Index::is_congested`].
    is_congested: bool,
    /// Names that will never be listed. They are deleted when a checkpoint has decided them.
    abandoned: Vec<SegmentName>,
    /// Bytes that guests had written when the last checkpoint began.
    written_bytes: u64,
    /// Bytes that they have trimmed since.
    trimmed_bytes: u64,
}

impl Checkpointer {
    pub(super) fn is_idle(&self) -> bool {
        self.stage == Stage::Idle
    }

    pub(super) fn is_sealing(&self) -> bool {
        self.stage == Stage::Sealing
    }

    pub(super) fn is_delta_full(&self) -> bool {
        self.is_delta_full
    }

    /// Whether a checkpoint is running or scheduled for reclaiming space.
    pub(super) fn is_pending(&self, now: Moment) -> bool {
        !self.is_idle() || self.due.is_some_and(|due| due.since(now) <= RECLAIM_WITHIN)
    }

    /// Whether so much has changed that an idle volume should write a checkpoint.
    pub(super) fn is_worthwhile(&self, shared: &Shared, written_bytes: u64) -> bool {
        let written = self.bytes_since(written_bytes);
        // Until a checkpoint, overwritten blocks that a snapshot keeps are reported as garbage.
        let noticeable = (shared.index.stored_bytes() / NOTICEABLE_DIVISOR).max(shared.tuning.segment_bytes / 16);
        let is_pinned = shared.index.newest_pin() > 0;
        let needs_memory = !shared.memory.keeps_idle_deltas() && shared.index.delta_bytes() > 0;
        written >= RECLAIM_BYTES
            || needs_memory
            || (is_pinned && written.saturating_add(self.trimmed_bytes) >= noticeable)
    }

    /// Whether the last checkpoint failed.
    pub(super) fn has_failed(&self) -> bool {
        self.backoff.is_some()
    }

    /// Whether the backoff after a failure is over.
    pub(super) fn may_retry(&self, shared: &Shared) -> bool {
        self.backoff.is_none_or(|(_, ends)| shared.env.now() >= ends)
    }

    /// Bytes written since the last checkpoint began, given the total.
    pub(super) fn bytes_since(&self, written_bytes: u64) -> u64 {
        written_bytes.saturating_sub(self.written_bytes)
    }

    pub(super) fn trimmed_bytes(&self) -> u64 {
        self.trimmed_bytes
    }

    pub(super) fn take_waiters(&mut self) -> impl Iterator<Item = Done> {
        self.waiters.drain(..)
    }

    /// `done` completes with the checkpoint in progress, or else with the next one.
    pub(super) fn request(&mut self, upkeep: Upkeep, done: Done) {
        self.waiters.push(done);
        self.upkeep = upkeep;
    }

    /// Makes a checkpoint begin after `delay` at the latest.
    pub(super) fn schedule(&mut self, cx: &Context, delay: Duration) {
        cx.schedule(&mut self.due, delay, |_| Event::Nothing);
    }

    /// Schedules a checkpoint for segments that have become unreferenced.
    pub(super) fn schedule_reclaim(&mut self, cx: &Context) {
        self.reclaims_again |= matches!(self.stage, Stage::Building | Stage::Built(_) | Stage::Registering);
        self.schedule(cx, RECLAIM_WITHIN);
    }

    /// Schedules an immediate checkpoint that frees space, unless a caller has chosen what the next one merges.
    pub(super) fn schedule_for_space(&mut self, cx: &Context) {
        if self.upkeep == Upkeep::Due {
            self.upkeep = Upkeep::Space;
        }
        self.schedule(cx, Duration::ZERO);
    }

    /// Schedules an immediate checkpoint that begins to merge the index into one tree.
    pub(super) fn schedule_full_merge(&mut self, cx: &Context) {
        self.upkeep = Upkeep::All;
        self.schedule(cx, Duration::ZERO);
    }

    /// A volume with few writes would otherwise never do its postponed index maintenance.
    pub(super) fn schedule_upkeep(&mut self, cx: &Context) {
        if cx.shared.index.upkeep_is_due() {
            self.schedule(cx, UPKEEP_AFTER);
        }
    }

    /// A new owner reads every segment of the manifest, so a lost one would prevent the volume from opening.
    /// Also, the pages of a lost index segment must be rewritten while they are still in memory.
    pub(super) fn schedule_after_loss(&mut self, cx: &Context, oldest_in_manifest: Option<u64>) {
        let newest_lost = cx.shared.losses.numbers().pop();
        if cx.shared.index_needs_rewrite() || (oldest_in_manifest.is_some() && oldest_in_manifest <= newest_lost) {
            self.schedule(cx, Duration::ZERO);
        }
    }

    /// Schedules the deletion of a row segment that was sealed under another name, or of a failed copy.
    pub(super) fn note_abandoned(&mut self, cx: &Context, name: SegmentName) {
        self.abandoned.push(name);
        self.schedule(cx, ABANDONED_WITHIN);
    }

    /// Records repairs, given the number of degraded segments `before` them. Otherwise the next owner would spend the limited space
    /// of a witness on stand-ins for shards that are no longer missing.
    pub(super) fn note_repairs(&mut self, cx: &Context, before: usize) {
        let degraded = cx.shared.index.hole_count();
        self.has_new_repairs |= degraded < before && !cx.shared.store.witness_devices().is_empty();
        if self.has_new_repairs {
            self.schedule(cx, if degraded == 0 { Duration::ZERO } else { REPAIRS_WITHIN });
        }
    }

    /// Trimmed space is freed soon, even on an idle volume.
    pub(super) fn note_trimmed(&mut self, cx: &Context, bytes: u64) {
        self.trimmed_bytes = self.trimmed_bytes.saturating_add(bytes);
        if cx.shared.store.is_full() && self.trimmed_bytes >= cx.shared.tuning.segment_bytes {
            self.schedule(cx, TRIM_DELAY_WHEN_FULL);
        } else if self.trimmed_bytes >= RECLAIM_BYTES {
            self.schedule(cx, TRIM_DELAY);
        }
    }

    /// Updates [`Self::is_delta_full`], and returns whether a checkpoint should begin now.
    pub(super) fn check_due(&mut self, shared: &Shared, activity: Activity) -> bool {
        let Activity { written_bytes, manifest_segments, is_pin_waiting, is_awaited, is_cleaning } = activity;
        let may_step = self.steps_at == Moment::default() || !self.has_failed() && shared.env.now() >= self.steps_at;
        let must_step = self.is_congested && may_step;
        shared.index.hurry(!must_step && (!may_step || is_awaited || self.upkeep == Upkeep::Later));
        let delta_bytes = shared.index.delta_bytes();
        self.charge.get_or_insert_with(|| DeltaCharge::new(&shared.memory)).set(delta_bytes);
        let exceeds = |own: usize, of_host: usize| delta_bytes > of_host.clamp(own / DELTA_DIVISOR_MAX, own);
        let [due_at, full_at] = shared.memory.delta_limits();
        self.is_delta_full = must_step || exceeds(shared.tuning.delta_bytes_max * DELTA_TIMES_MAX, full_at);
        // No copy is written during a checkpoint, and each pass ends with one.
        let steps = must_step || self.has_next_step && may_step && !is_cleaning && !is_awaited;
        self.is_idle()
            && self.may_retry(shared)
            && (is_pin_waiting
                || steps
                || manifest_segments >= MANIFEST_SEGMENTS_MAX
                || !self.waiters.is_empty()
                || exceeds(shared.tuning.delta_bytes_max, due_at)
                || self.bytes_since(written_bytes) > shared.tuning.checkpoint_bytes
                || self.due.is_some_and(|at| shared.env.now() >= at))
    }

    /// The log is being cut.
    pub(super) fn begin(&mut self, written_bytes: u64) {
        (self.stage, self.written_bytes, self.trimmed_bytes) = (Stage::Sealing, written_bytes, 0);
    }

    /// Builds the index, once every segment below `border` is sealed.
    pub(super) fn build(&mut self, cx: &Context, border: u64, is_closing: bool) {
        (self.stage, self.has_new_repairs) = (Stage::Building, false);
        let shared = Arc::clone(&cx.shared);
        let upkeep = std::mem::replace(&mut self.upkeep, Upkeep::Due);
        let upkeep = if is_closing { Upkeep::Later } else { upkeep };
        if upkeep == Upkeep::Later {
            self.postpone_steps(cx);
        }
        cx.spawn("volume-checkpoint", None, Event::CheckpointBuilt(Err(VolumeError::Closed)), async move {
            let result = shared.index.build_checkpoint(border, upkeep, &mut || shared.new_index_name()).await;
            Event::CheckpointBuilt(result.map_err(VolumeError::from))
        });
    }

    pub(super) fn built(&mut self, reference: CheckpointRef) {
        self.stage = Stage::Built(reference);
    }

    /// Registers a checkpoint that is built, or pins one that is registered.
    pub(super) fn write_register(&mut self, cx: &Context, register: &mut RegisterClient) {
        if let Stage::Built(reference) = self.stage {
            self.stage = Stage::Registering;
            register.write(cx, RegisterChange::Checkpoint(reference), Purpose::Checkpoint { border: reference.border });
        } else if self.stage == Stage::Registered {
            self.stage = Stage::Pinning;
            register.write(cx, RegisterChange::Pin, Purpose::Pin);
        }
    }

    pub(super) fn fail(&mut self, cx: &Context, error: &VolumeError) {
        tracing::warn!(volume = %cx.shared.id, %error, "checkpoint failed; retrying later");
        cx.shared.index.abandon();
        self.stage = Stage::Idle;
        let delay = self.backoff.map_or(BACKOFF, |(last, _)| (last * 2).min(BACKOFF_MAX));
        self.backoff = Some((delay, cx.shared.env.now().after(delay)));
        cx.after(delay, Event::Nothing);
        self.postpone_steps(cx);
    }

    /// Finds out whether a large index has a step to do.
    pub(super) fn plan_steps(&mut self, shared: &Shared) {
        self.has_next_step = shared.index.is_large() && shared.index.upkeep_is_due() || shared.index.is_list_behind();
        self.is_congested = shared.index.is_congested();
    }

    /// A step may have caused a failure, or would delay the handover that follows.
    fn postpone_steps(&mut self, cx: &Context) {
        if cx.shared.index.is_large() {
            self.steps_at = cx.shared.env.now().after(UPKEEP_AFTER);
            cx.after(UPKEEP_AFTER, Event::Nothing);
        }
    }

    /// Switches the index to the checkpoint that was just registered.
    pub(super) fn install(&mut self, shared: &Shared, needs_pin: bool) {
        self.backoff = None;
        count(&shared.counters.checkpoints, 1);
        shared.index.install();
        self.plan_steps(shared);
        shared.env.spawn("volume-evict", shared.index.evict_replaced());
        self.stage = if needs_pin { Stage::Registered } else { Stage::Idle };
    }

    /// Returns the names that the installed checkpoint frees, and schedules another checkpoint for what it did not cover.
    pub(super) fn take_dead(&mut self, cx: &Context, border: u64, oldest_in_manifest: Option<u64>) -> Vec<SegmentName> {
        let mut names = cx.shared.index.take_dead();
        names.extend(self.abandoned.extract_if(.., |name| name.number < border));
        self.due = None;
        if std::mem::take(&mut self.reclaims_again) {
            self.schedule_reclaim(cx);
        }
        if !self.abandoned.is_empty() {
            self.schedule(cx, ABANDONED_WITHIN);
        }
        self.schedule_after_loss(cx, oldest_in_manifest);
        self.note_trimmed(cx, 0);
        self.note_repairs(cx, 0);
        names
    }

    /// The register has answered the pin.
    pub(super) fn end_pinning(&mut self) {
        self.stage = Stage::Idle;
    }
}
