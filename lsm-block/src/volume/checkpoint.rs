//! Checkpoints (P7): cut the log, wait until everything before the cut is sealed, build the index, register it, free what
//! it does not list.

use super::register::Purpose;
use super::shared::{Done, count};
use super::writer::{Event, Writer, new_name};
use crate::error::VolumeError;
use crate::index::Upkeep;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;
use xsan_env::Moment;
use xsan_types::{CheckpointRef, ErrorKind, RegisterChange, SegmentName};

/// Pause after a checkpoint that failed; doubles with every further failure.
const CHECKPOINT_PAUSE: Duration = Duration::from_millis(100);
/// Longest pause.
const CHECKPOINT_PAUSE_MAX: Duration = Duration::from_secs(30);
/// Checkpoints begin at [`crate::Tuning::delta_bytes_max`]; at so many times that, writes wait for one.
const DELTA_TIMES_MAX: usize = 4;

/// How long the rows of a segment that stands elsewhere now may take room on devices, and keep them from being emptied.
const EVACUATED_FOR: Duration = Duration::from_secs(2);
/// What checkpoints put off while a guest waited is made up for when the volume has served for so long.
const UPKEEP_AFTER: Duration = Duration::from_secs(30);

/// How far a checkpoint is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CheckpointStage {
    Idle,
    /// Records before the cut are being acknowledged; then the index is frozen.
    Cutting {
        border: u64,
    },
    /// Segments before the border are being sealed.
    Sealing {
        border: u64,
    },
    /// The index is being built.
    Building,
    /// It is, and waits for its turn at the register.
    Built(CheckpointRef),
    /// The register decides.
    Registering {
        border: u64,
    },
    /// It counts. It is pinned before another one begins (P7).
    Registered,
    Pinning,
}

/// The checkpoint that is being made, and when the next one is.
pub(super) struct Checkpoints {
    stage: CheckpointStage,
    waiters: Vec<Done>,
    /// The last border: names below it belong to a checkpoint.
    border: u64,
    /// So much changed while no checkpoint could be registered that nothing more is taken: memory is bounded.
    is_delta_full: bool,
    /// After a failure the next one begins then, at the earliest.
    begins_after: Moment,
    pause: Duration,
    /// When the next one begins at the latest, whatever guests do.
    due: Option<Moment>,
    /// Of the next one.
    upkeep: Upkeep,
    /// Segments that stand elsewhere now, or came to nothing: deleted when a checkpoint has decided them.
    evacuated: Vec<SegmentName>,
    /// What guests had written when the last one began.
    written_bytes: u64,
}

impl Default for Checkpoints {
    fn default() -> Self {
        Self {
            stage: CheckpointStage::Idle,
            waiters: Vec::new(),
            border: 0,
            is_delta_full: false,
            begins_after: Moment(0),
            pause: CHECKPOINT_PAUSE,
            due: None,
            upkeep: Upkeep::Due,
            evacuated: Vec::new(),
            written_bytes: 0,
        }
    }
}

impl Checkpoints {
    pub(super) fn is_idle(&self) -> bool {
        self.stage == CheckpointStage::Idle
    }

    /// Whether writes wait for one.
    pub(super) fn is_overdue(&self) -> bool {
        self.is_delta_full
    }

    /// Whether the last one failed.
    pub(super) fn has_failed(&self) -> bool {
        self.pause > CHECKPOINT_PAUSE
    }

    /// Whether one cut the log behind this number.
    pub(super) fn has_cut(&self, number: u64) -> bool {
        number < self.border
    }

    /// The next one is made to get room back, unless somebody waits for it.
    pub(super) fn makes_room(&mut self) {
        if self.upkeep == Upkeep::Due {
            self.upkeep = Upkeep::Room;
        }
    }

    /// The register has answered whether the checkpoint is pinned.
    pub(super) fn end_pinning(&mut self) {
        self.stage = CheckpointStage::Idle;
    }

    /// The next one leaves one tree.
    pub(super) fn merges_all(&mut self) {
        self.upkeep = Upkeep::All;
    }

    pub(super) fn take_waiters(&mut self) -> Vec<Done> {
        std::mem::take(&mut self.waiters)
    }
}

impl Writer {
    /// Bytes that the index says were written; for checkpoints.
    pub(super) fn bytes_since_checkpoint(&self) -> u64 {
        self.written_bytes.saturating_sub(self.checkpoint.written_bytes)
    }

    pub(super) fn ask_for_checkpoint(&mut self, upkeep: Upkeep, done: Done) {
        self.checkpoint.waiters.push(done);
        self.checkpoint.upkeep = upkeep;
        self.begin_checkpoint();
    }

    /// Cuts the log. Every batch before the cut lies in a segment below the border, every later one above it, and batches
    /// are acknowledged in order: the index is frozen exactly between the two.
    pub(super) fn begin_checkpoint(&mut self) {
        if !self.checkpoint.is_idle() || self.together.holds_checkpoints() {
            return;
        }
        self.checkpoint.written_bytes = self.written_bytes;
        self.pinning.cut();
        self.want.trimmed = 0;
        self.cut();
        self.acknowledged_up_to_cut();
    }

    fn cut(&mut self) {
        self.rotate_rows();
        self.rotate();
        self.checkpoint.border = self.next_number.load(Ordering::Relaxed);
        self.checkpoint.stage = CheckpointStage::Cutting { border: self.checkpoint.border };
    }

    /// A batch from before the cut was written again, into a newer segment: the cut comes after it.
    pub(super) fn cut_again(&mut self) {
        if matches!(self.checkpoint.stage, CheckpointStage::Cutting { .. }) {
            self.cut();
        }
    }

    /// Called after each acknowledged batch.
    pub(super) fn acknowledged_up_to_cut(&mut self) {
        let CheckpointStage::Cutting { border } = self.checkpoint.stage else { return };
        if self.in_flight.iter().all(|batch| batch.number >= border) {
            self.shared.index.freeze();
            self.checkpoint.stage = CheckpointStage::Sealing { border };
        }
    }

    /// Whether the last failure is long enough ago for another attempt nobody asked for.
    pub(super) fn checkpoint_may_begin(&self) -> bool {
        self.checkpoint.pause == CHECKPOINT_PAUSE || self.shared.env.now() >= self.checkpoint.begins_after
    }

    /// A row segment stands elsewhere now. Guests may write nothing more for long: a checkpoint is made for its sake.
    pub(super) fn note_evacuated(&mut self, name: SegmentName) {
        self.checkpoint.evacuated.push(name);
        self.checkpoint_within(EVACUATED_FOR);
    }

    /// A taker reads every segment of the manifest. A lost one would keep all of the volume from opening.
    /// Pages of a lost index segment are rewritten while memory still has them.
    pub(super) fn checkpoint_behind_losses(&mut self) {
        let newest = self.shared.losses.numbers().pop();
        if self.shared.index_needs_rewrite() || self.manifest.iter().any(|sealed| Some(sealed.name.number) <= newest) {
            self.checkpoint_within(Duration::ZERO);
        }
    }

    /// Volumes that write little would never do it.
    pub(super) fn look_after_upkeep(&mut self) {
        if self.shared.index.upkeep_is_due() {
            self.checkpoint_within(UPKEEP_AFTER);
        }
    }

    pub(super) fn checkpoint_within(&mut self, time: Duration) {
        let at = self.shared.env.now().after(time);
        if self.checkpoint.due.is_none_or(|due| at < due) {
            self.checkpoint.due = Some(at);
            let sleep = self.shared.env.sleep(time);
            self.events.push(Box::pin(async move {
                sleep.await;
                Event::Nothing
            }));
        }
    }

    /// Moves a checkpoint on, or begins one that is due.
    pub(super) fn advance_checkpoint(&mut self) {
        self.register_checkpoint();
        self.pin_checkpoint();
        let tuning = &self.shared.tuning;
        let delta_bytes = self.shared.index.delta_bytes();
        self.checkpoint.is_delta_full = delta_bytes > tuning.delta_bytes_max * DELTA_TIMES_MAX;
        if self.checkpoint.is_idle()
            && self.checkpoint_may_begin()
            && (self.pinning.wants_checkpoint()
                || !self.checkpoint.waiters.is_empty()
                || delta_bytes > tuning.delta_bytes_max
                || self.bytes_since_checkpoint() > tuning.checkpoint_bytes
                || self.checkpoint.due.is_some_and(|at| self.shared.env.now() >= at))
        {
            self.begin_checkpoint();
            // It may be the last event for a while.
            self.start_seals();
        }
        let CheckpointStage::Sealing { border } = self.checkpoint.stage else { return };
        // A row segment that failed is sealed under a name above the border, its entries frozen: it must be done as well.
        let unsealed = |number: Option<&u64>| number.is_some_and(|&number| number < border);
        // The name of a copy that is not listed yet would be decided, or given out again (P7).
        let unsealed = unsealed(self.segments.keys().next()) || unsealed(self.row_segments.keys().next());
        if unsealed || self.cleaning.is_copying() {
            return;
        }
        self.checkpoint.stage = CheckpointStage::Building;
        self.note_touched();
        let shared = Arc::clone(&self.shared);
        let next_number = Arc::clone(&self.next_number);
        let upkeep = std::mem::replace(&mut self.checkpoint.upkeep, Upkeep::Due);
        let upkeep = if self.closing.is_some() { Upkeep::Later } else { upkeep };
        let (done, built) = oneshot::channel();
        self.shared.env.spawn("volume-checkpoint", async move {
            let mut names = || new_name(&shared, &next_number);
            let result = shared.index.build_checkpoint(border, upkeep, &mut names).await;
            let _ = done.send(result.map_err(VolumeError::from));
        });
        self.events
            .push(Box::pin(async move { Event::CheckpointBuilt(built.await.unwrap_or(Err(VolumeError::Closed))) }));
    }

    pub(super) fn checkpoint_built(&mut self, result: Result<CheckpointRef, VolumeError>) {
        match result {
            Ok(reference) => self.checkpoint.stage = CheckpointStage::Built(reference),
            Err(error) => {
                // It may have met a page that is lost: the next one reads no more than it must.
                self.shared.index.read_less(true);
                self.cleaning.has_met_silence |= error.kind() == ErrorKind::Unavailable;
                self.checkpoint_failed(&error);
            }
        }
    }

    fn register_checkpoint(&mut self) {
        if let CheckpointStage::Built(reference) = self.checkpoint.stage
            && self.register_is_free()
        {
            self.checkpoint.stage = CheckpointStage::Registering { border: reference.border };
            self.write_register(RegisterChange::Checkpoint(reference), Purpose::Checkpoint);
        }
    }

    fn pin_checkpoint(&mut self) {
        if self.checkpoint.stage == CheckpointStage::Registered && self.register_is_free() {
            self.checkpoint.stage = CheckpointStage::Pinning;
            self.write_register(RegisterChange::Pin, Purpose::Pin);
        }
    }

    fn checkpoint_failed(&mut self, error: &VolumeError) {
        tracing::warn!(volume = %self.shared.id, %error, "checkpoint failed; retrying later");
        self.shared.index.abandon();
        self.checkpoint.stage = CheckpointStage::Idle;
        self.checkpoint.begins_after = self.shared.env.now().after(self.checkpoint.pause);
        let pause = self.shared.env.sleep(self.checkpoint.pause);
        self.checkpoint.pause = (self.checkpoint.pause * 2).min(CHECKPOINT_PAUSE_MAX);
        self.events.push(Box::pin(async move {
            pause.await;
            Event::Nothing
        }));
        self.give_up_pass("a checkpoint failed");
        self.pinning.fail(error);
        for done in self.checkpoint.waiters.drain(..) {
            done.send(Err(error.clone()));
        }
    }

    pub(super) fn checkpoint_registered(&mut self, result: Result<(), VolumeError>) {
        let CheckpointStage::Registering { border } = self.checkpoint.stage else { return };
        if let Err(error) = result {
            return self.checkpoint_failed(&error);
        }
        self.checkpoint.pause = CHECKPOINT_PAUSE;
        count(&self.shared.counters.checkpoints, 1);
        self.shared.index.install();
        let is_pinned = self.pinning.has_next();
        self.checkpoint.stage = if is_pinned { CheckpointStage::Registered } else { CheckpointStage::Idle };
        self.manifest.retain(|sealed| sealed.name.number >= border);
        for member in &self.set.members {
            let trim = self.shared.store.trim_manifest(member.at, border, Vec::new());
            self.events.push(Box::pin(async move {
                // Lines that stay are read again at recovery: no harm.
                let _ = trim.await;
                Event::Nothing
            }));
        }
        let mut names = self.shared.index.take_dead();
        names.extend(self.checkpoint.evacuated.extract_if(.., |name| name.number < border));
        self.checkpoint.due = None;
        if !self.checkpoint.evacuated.is_empty() {
            self.checkpoint_within(EVACUATED_FOR);
        }
        self.checkpoint_behind_losses();
        // What was trimmed while it was made.
        self.note_trimmed(0);
        if !names.is_empty() {
            self.want.freed = self.shared.env.now();
            self.want.was_refused = false;
        }
        self.note_border(border);
        self.delete_behind_reads(names);
        self.free_cold();
        self.reconcile_rest();
        self.go_on_cleaning();
        // The checkpoint's own segments may have been sealed with positions missing; nobody else says so.
        self.fill_new_holes();
        for done in self.checkpoint.waiters.drain(..) {
            done.send(Ok(()));
        }
    }
}
