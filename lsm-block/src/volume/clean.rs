//! Cleaning (RFC 0013): copies what is alive out of segments that are mostly dead, so that the next checkpoint lets them go.
//!
//! One pass at a time, one step after the other: ask what the pool needs, choose victims, survey them, then copy one segment's worth
//! of survivors after the other. Nothing of it is on the way of an acknowledgement, and no copy is made while a checkpoint is: what is
//! being copied would have a name that is decided and not listed.

use super::Tuning;
use super::copy::{self, Copy, Survey, Victim};
use super::fetch::Fetch;
use super::footers::Moving;
use super::shared::count;
use super::writer::{Event, Writer};
use crate::error::VolumeError;
use crate::index::{IndexError, PassLimits};
use crate::segment::footer::footer_bytes;
use crate::store::{Cooling, Need, StoreError, Turn, Work};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;
use xsan_env::Moment;
use xsan_types::{BLOCK_BYTES, DeviceId, SegmentName};

/// So much of a victim may be alive while guests write and the pool has room: less to copy than to get back.
const LIVE_PART_BUSY: f64 = 0.25;
/// When nobody writes, a volume is tidied until so little of what it stores is garbage.
const GARBAGE_PART_QUIET: f64 = 0.08;
/// A victim may be alive by so much then.
const LIVE_PART_QUIET: f64 = 0.95;
/// The same when the pool begins to need room, and when it has none left. Less would spare old segments, and garbage stays
/// longest in those.
const LIVE_PART_NEED: (f64, f64) = (0.85, 0.97);
/// A pass copies this part of what the volume stores, within bounds in segments. What it gives back pays for its checkpoint.
const PASS_DIVISOR: u64 = 16;
const PASS_SEGMENTS: (u64, u64) = (4, 32);
/// The pool is asked whether it needs room each time so many segments were written.
const ASKS_SEGMENTS: u64 = 4;
/// A pass takes this part of the room that copies may have.
const ROOM_DIVISOR: u64 = 3;
/// A copy that takes longer is given up: a checkpoint may wait for it.
const COPY_TIME_MAX: Duration = Duration::from_secs(5);
/// The same of what comes from a bucket.
const BRING_TIME_MAX: Duration = Duration::from_secs(30);
/// After a pass that met trouble. It doubles with each further one, unless room is short.
const TROUBLE_PAUSE: Duration = Duration::from_secs(2);
/// What a pass has emptied goes with a checkpoint after this time, if none comes sooner.
const FREED_WITHIN: Duration = Duration::from_secs(5);

/// How far a pass is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Resting,
    /// Looking for victims, into them, or waiting for a turn to copy.
    Looking,
    /// A checkpoint is being made: the pass goes on behind it.
    Waiting,
    /// A copy is being written under this name.
    Copying(SegmentName),
}

/// What the cleaner knows.
#[derive(Default)]
pub(super) struct Cleaning {
    stage: Stage,
    /// Counts passes: a step that one left behind when it was given up means nothing to the next.
    pass: u64,
    /// How much the pool needed room when the pass began.
    need: Need,
    /// When so many bytes were written the pool is asked again.
    asks_at: u64,
    /// Victims of the pass, and what is alive in them and not copied yet, the oldest last.
    victims: Arc<BTreeMap<u64, Victim>>,
    survivors: Vec<Moving>,
    /// Bytes of the segments that its copies made.
    copied_bytes: u64,
    /// Segments whose survivors all stand elsewhere: they are listed until the next checkpoint, or until runs are merged.
    emptied: BTreeSet<u64>,
    /// Held from the beginning of a pass that is made for room until what it has emptied is gone.
    making_room: Option<Turn>,
    /// Segments that cannot be read: left alone until nodes come or go.
    unreadable: BTreeSet<u64>,
    /// Something was unreadable because devices did not answer. Nobody tells of a node that is restarted at once.
    pub has_met_silence: bool,
    /// The last pause after trouble. Zero since a pass was done.
    pause: Duration,
    /// No pass begins before, unless room is short.
    begins_at: Moment,
    /// The last pass met trouble or gave nothing back: the next one begins then.
    resumes_at: Moment,
    /// The number of the next batch when nobody had written for a while.
    quiet_at: u64,
    /// The pass copies what is wanted here, and not to get room back.
    brings_here: bool,
    /// The last such pass came to nothing: the next one is for what takes room.
    pub fetch_failed: bool,
}

/// The end of a step.
pub(super) enum Step {
    /// The pool said how much it needs room.
    Asked(Need),
    /// Victims were looked into.
    Surveyed(Result<Survey, IndexError>),
    /// It is this volume's turn to copy.
    Turn(Turn),
    /// A copy is written, or not.
    Copied(Result<Option<Copy>, VolumeError>),
}

impl Cleaning {
    pub(super) fn is_copying(&self) -> bool {
        matches!(self.stage, Stage::Copying(_))
    }

    pub(super) fn is_running(&self) -> bool {
        self.stage != Stage::Resting
    }

    /// Whether it was told that guests are quiet, and nothing was written since.
    pub(super) fn knows_quiet(&self, next_batch: u64) -> bool {
        self.quiet_at == next_batch
    }
}

impl Writer {
    /// The volume may have been opened with much garbage. First come those who waited for it.
    pub(super) fn clean_later(&mut self) {
        let pause = self.shared.tuning.clean_after;
        self.cleaning.begins_at = self.shared.env.now().after(pause);
        self.look_for_garbage_after(pause);
    }

    fn look_for_garbage_after(&mut self, pause: Duration) {
        let sleep = self.shared.env.sleep(pause);
        self.events.push(Box::pin(async move {
            sleep.await;
            Event::LookForGarbage
        }));
    }

    /// Nobody has written for a while.
    pub(super) fn clean_in_quiet(&mut self) {
        self.cleaning.quiet_at = self.next_batch;
        self.look_for_garbage();
    }

    /// Begins a pass if one is worth it. Called when counts are new, when guests have become quiet, and when somebody waits for room.
    pub(super) fn look_for_garbage(&mut self) {
        let is_time = self.shared.env.now() >= self.cleaning.resumes_at;
        // A checkpoint that failed would let nothing go.
        let may_begin = is_time && !self.checkpoint.has_failed() && self.closing.is_none();
        if self.cleaning.is_running() || !may_begin {
            return;
        }
        self.cleaning.stage = Stage::Looking;
        let need = self.shared.store.need();
        self.push_step(async move { Step::Asked(need.await) });
    }

    /// Others of the pool may need what is dead here.
    pub(super) fn watch_shortages(&mut self) {
        self.watch(self.shared.store.shortages(), Event::Shortage);
    }

    /// Much may have been written since the pool was asked whether it needs room.
    pub(super) fn ask_while_writing(&mut self) {
        if self.written_bytes >= self.cleaning.asks_at {
            self.look_for_garbage();
        }
    }

    /// Copies all that the volume reads of others, until nothing of them is left.
    pub(super) fn flatten(&mut self) {
        self.shared.index.flatten();
        self.cleaning.fetch_failed = false;
        self.look_for_garbage();
    }

    /// A checkpoint has ended.
    pub(super) fn go_on_cleaning(&mut self) {
        if !self.cleaning.is_running() {
            self.cleaning.making_room = None;
        }
        if self.cleaning.stage == Stage::Waiting {
            self.copy_next();
        }
        self.look_for_garbage();
    }

    /// Nodes have come or gone: what could not be read may be readable now.
    pub(super) fn try_unreadable_again(&mut self) {
        self.cleaning.unreadable.clear();
        self.cleaning.has_met_silence = false;
        self.cleaning.fetch_failed = false;
        self.shared.index.read_less(false);
    }

    /// The volume is handed over. Nobody waits for a copy: the next owner finds it.
    pub(super) fn stop_cleaning(&mut self) {
        self.cleaning.making_room = None;
        self.cleaning.stage = Stage::Resting;
    }

    fn push_step(&mut self, step: impl Future<Output = Step> + Send + 'static) {
        let pass = self.cleaning.pass;
        self.events.push(Box::pin(async move { Event::Cleaning { pass, step: step.await } }));
    }

    pub(super) fn cleaned(&mut self, pass: u64, step: Step) {
        if self.closing.is_some() || pass != self.cleaning.pass {
            return;
        }
        match step {
            Step::Asked(need) => self.choose_victims(need),
            Step::Surveyed(Ok(survey)) => self.surveyed(survey),
            Step::Surveyed(Err(error)) => self.give_up_pass(&error.to_string()),
            Step::Turn(turn) => self.copy(turn),
            Step::Copied(result) => self.copied(result),
        }
    }

    fn choose_victims(&mut self, need: Need) {
        let index = &self.shared.index;
        let stored = index.stored_bytes();
        // What was trimmed is dead for sure.
        let is_trimmed = self.want.trimmed >= self.shared.tuning.segment_bytes;
        let written = self.bytes_since_checkpoint();
        let cleaning = &mut self.cleaning;
        cleaning.need = need;
        let much = ASKS_SEGMENTS * self.shared.tuning.segment_bytes;
        cleaning.asks_at = self.written_bytes + much;
        let is_outdated = is_trimmed || written >= much.max(stored / PASS_DIVISOR);
        if need.part > 0.0 && (is_outdated || index.runs_hide_room()) {
            // Much is dead that is not counted yet.
            cleaning.stage = Stage::Resting;
            cleaning.making_room = Some(self.shared.store.make_room());
            self.checkpoint.makes_room();
            return self.checkpoint_within(Duration::ZERO);
        }
        cleaning.emptied.retain(|&number| index.segment(number).is_some());
        // A guest may have read an object that was put back.
        let is_cold = |number| index.segment(number).is_some_and(|record| record.is_cold);
        cleaning.unreadable.retain(|&number| !is_cold(number) || self.shared.losses.has(number));
        let skipped = cleaning.emptied.union(&cleaning.unreadable).copied().collect();
        let garbage = index.garbage_bytes();
        let is_untidy = garbage as f64 > stored as f64 * GARBAGE_PART_QUIET;
        let tidies_up = is_untidy && cleaning.knows_quiet(self.next_batch);
        let limits = limits(&self.shared.tuning, need, tidies_up, stored);
        let is_time = need.part > 0.0 || self.shared.env.now() >= cleaning.begins_at;
        let emptied = cleaning.emptied.clone();
        let fetched = self.fetch(&need, &emptied, &skipped, limits.copied_bytes_max);
        self.cleaning.brings_here = matches!(fetched, Fetch::Segments(_));
        let victims = match fetched {
            Fetch::Segments(segments) => segments,
            Fetch::References => {
                self.cleaning.stage = Stage::Resting;
                self.checkpoint.merges_all();
                self.checkpoint_within(Duration::ZERO);
                // Again if it came to nothing, but not at once: it reads all of the index.
                return self.rest(self.shared.tuning.clean_after);
            }
            Fetch::Nothing if is_time && self.may_copy() => {
                // In a dearer pool a copy may take more than its source.
                let gains = |pool| need.part == 0.0 || !self.is_cheaper_there(pool);
                self.shared.index.victims(&skipped, limits, gains)
            }
            Fetch::Nothing => Vec::new(),
        };
        if victims.is_empty() {
            tracing::debug!(volume = %self.shared.id, ?need, ?limits, "nothing is worth cleaning");
            return self.find_nothing();
        }
        tracing::debug!(volume = %self.shared.id, victims = victims.len(), need = need.part, "cleaning");
        if need.part > 0.0 {
            self.cleaning.making_room = Some(self.shared.store.make_room());
        }
        let shared = Arc::clone(&self.shared);
        self.spawn_step(async move { Step::Surveyed(copy::survey(&shared, victims).await) });
    }

    /// There are no victims now.
    fn find_nothing(&mut self) {
        self.cleaning.stage = Stage::Resting;
        let tries_again = self.cleaning.has_met_silence && self.may_copy();
        if tries_again {
            self.try_unreadable_again();
        }
        let returns = self.shared.store.cooling() == Cooling::Back && self.shared.index.cold().live_bytes > 0;
        if tries_again || returns || self.shared.index.has_unwanted() {
            // There was no room for it, or a node is away. Nobody says when that is over.
            let pause = self.next_pause();
            self.look_for_garbage_after(pause);
        }
    }

    fn next_pause(&mut self) -> Duration {
        self.cleaning.pause = (self.cleaning.pause * 2).max(TROUBLE_PAUSE).min(self.shared.tuning.clean_after);
        self.cleaning.pause
    }

    /// Steps that burn CPU run in tasks of their own.
    fn spawn_step(&mut self, work: impl Future<Output = Step> + Send + 'static) {
        let (done, step) = oneshot::channel();
        self.shared.env.spawn("volume-cleaning", async move {
            let _ = done.send(work.await);
        });
        let lost = || Step::Copied(Err(StoreError::Internal.into()));
        self.push_step(async move { step.await.unwrap_or_else(|_| lost()) });
    }

    fn surveyed(&mut self, survey: Survey) {
        for number in &survey.unreadable {
            tracing::warn!(volume = %self.shared.id, number, "a segment cannot be read and is not cleaned");
        }
        self.cleaning.has_met_silence |= survey.has_met_silence;
        let has_read_nothing = survey.victims.is_empty() && !survey.unreadable.is_empty();
        self.cleaning.unreadable.extend(survey.unreadable);
        if has_read_nothing {
            return self.give_up_pass("no victim can be read");
        }
        self.cleaning.victims = Arc::new(survey.victims);
        self.cleaning.survivors = survey.survivors;
        self.copy_next();
    }

    /// Waits for its turn to copy, or for a checkpoint that is being made.
    fn copy_next(&mut self) {
        if self.cleaning.survivors.is_empty() {
            return self.end_pass(true);
        }
        if !self.checkpoint.is_idle() {
            self.cleaning.stage = Stage::Waiting;
            return;
        }
        self.cleaning.stage = Stage::Looking;
        let work = if self.cleaning.need.part > 0.0 { Work::UrgentCleaning } else { Work::Cleaning };
        let turn = self.shared.store.turn(work);
        self.push_step(async move { Step::Turn(turn.await) });
    }

    fn copy(&mut self, turn: Turn) {
        if !self.checkpoint.is_idle() {
            // It began while this volume waited for its turn.
            return self.copy_next();
        }
        let blocks = blocks_of_copy(self.shared.tuning.segment_bytes);
        let left = self.cleaning.survivors.len().saturating_sub(blocks);
        let next = self.cleaning.survivors.split_off(left);
        let name = self.new_name();
        self.cleaning.stage = Stage::Copying(name);
        let (shared, victims) = (Arc::clone(&self.shared), Arc::clone(&self.cleaning.victims));
        let time_max = if self.cleaning.brings_here { BRING_TIME_MAX } else { COPY_TIME_MAX };
        self.spawn_step(async move {
            let copy = shared.env.timeout(time_max, copy::copy(&shared, &victims, next, name)).await;
            drop(turn);
            Step::Copied(copy.unwrap_or(Err(VolumeError::TimedOut)))
        });
    }

    fn copied(&mut self, result: Result<Option<Copy>, VolumeError>) {
        match result {
            // All of it was changed meanwhile.
            Ok(None) => {}
            Ok(Some(copy)) if self.may_miss(&copy) => {
                count(&self.shared.counters.copied_blocks, copy.changes.len() as u64);
                // Without anything in between: a checkpoint would drop a segment that is listed and that nothing refers to yet.
                self.cleaning.copied_bytes += copy.sealed.bytes;
                self.shared.index.segment_sealed(copy.sealed, copy.holes.0);
                self.shared.index.apply(&copy.changes);
            }
            Ok(Some(_)) => return self.give_up_pass("shards of a copy are missing"),
            Err(error) => {
                if let VolumeError::Store(StoreError::Corrupt { segment, .. }) = &error {
                    // Else every pass would choose it again.
                    self.cleaning.unreadable.insert(segment.number);
                }
                return self.give_up_pass(&error.to_string());
            }
        }
        self.copy_next();
    }

    /// Whether a copy could take the place of its sources, as far as it is known who is away.
    pub(super) fn may_copy(&self) -> bool {
        let store = &self.shared.store;
        let up = store.devices();
        let pg = store.choose_pg(self.shared.id, self.next_number.load(Ordering::Relaxed));
        let positions = store.positions(pg);
        let (wanted, there) = (positions.iter().flatten(), positions.iter().flatten().filter(|it| up.contains(it)));
        let there = there.count();
        there == wanted.count() || (self.may_lose_redundancy() && there > store.data_shards(pg))
    }

    fn may_lose_redundancy(&self) -> bool {
        self.cleaning.need.part > 0.0 && self.shared.store.allows_unprotected()
    }

    /// A source goes only when its copy has every position that has a device. Where room is short, those of devices that are
    /// away may be missing if one more can be lost and the pool allows it. They are filled when the devices come back.
    fn may_miss(&self, copy: &Copy) -> bool {
        let store = &self.shared.store;
        let (width, up) = (store.positions(copy.sealed.name.pg).len(), store.devices());
        let one_more = width.saturating_sub(copy.holes.0.len()) > store.data_shards(copy.sealed.name.pg);
        let missing = self.missing(copy);
        let are_offline = missing.iter().all(|device| !up.contains(device));
        missing.is_empty() || (self.may_lose_redundancy() && one_more && are_offline)
    }

    /// Devices that should have a part of the copy and do not.
    fn missing(&self, copy: &Copy) -> Vec<DeviceId> {
        let positions = self.shared.store.positions(copy.sealed.name.pg);
        copy.holes.0.iter().filter_map(|hole| *positions.get(usize::from(hole.0))?).collect()
    }

    /// Ends a pass that cannot go on, if one runs.
    pub(super) fn give_up_pass(&mut self, why: &str) {
        if !self.cleaning.is_running() {
            return;
        }
        tracing::info!(volume = %self.shared.id, why, "cleaning rests");
        if let Stage::Copying(name) = self.cleaning.stage {
            // Never listed; deleted when a checkpoint has decided its name.
            self.note_evacuated(name);
        }
        self.cleaning.fetch_failed = self.cleaning.brings_here;
        let is_short = self.cleaning.need.part > 0.0;
        self.end_pass(false);
        let pause = if is_short { TROUBLE_PAUSE } else { self.next_pause() };
        self.rest(pause);
    }

    /// No pass begins for so long; then it is looked whether one is worth it.
    fn rest(&mut self, pause: Duration) {
        self.cleaning.resumes_at = self.shared.env.now().after(pause);
        self.look_for_garbage_after(pause);
    }

    /// `is_done`: all that is alive in the victims stands elsewhere.
    fn end_pass(&mut self, is_done: bool) {
        let victims = std::mem::take(&mut self.cleaning.victims);
        let copied_bytes = std::mem::take(&mut self.cleaning.copied_bytes);
        self.cleaning.survivors = Vec::new();
        self.cleaning.stage = Stage::Resting;
        self.cleaning.pass += 1;
        if victims.is_empty() {
            self.cleaning.making_room = None;
            return;
        }
        if is_done {
            self.cleaning.pause = Duration::ZERO;
            self.cleaning.emptied.extend(victims.keys());
            let emptied: u64 = victims.values().map(Victim::bytes).sum();
            if emptied <= copied_bytes && !self.cleaning.brings_here {
                // The next one would give back as little.
                self.rest(self.shared.tuning.clean_after);
            }
        }
        let is_urgent = self.cleaning.need.part > 0.0 || self.cleaning.brings_here;
        if is_urgent {
            self.checkpoint.makes_room();
        }
        self.checkpoint_within(if is_urgent { Duration::ZERO } else { FREED_WITHIN });
    }
}

/// What a pass may cost and has to bring.
fn limits(tuning: &Tuning, need: Need, tidies_up: bool, stored_bytes: u64) -> PassLimits {
    let &Tuning { segment_bytes, clean_gain_bytes, .. } = tuning;
    let without_need = if tidies_up { LIVE_PART_QUIET } else { LIVE_PART_BUSY };
    let with_need = LIVE_PART_NEED.0 + (LIVE_PART_NEED.1 - LIVE_PART_NEED.0) * need.part;
    let (least, most) = (PASS_SEGMENTS.0 * segment_bytes, PASS_SEGMENTS.1 * segment_bytes);
    let most = (stored_bytes / PASS_DIVISOR).clamp(least, most);
    // What is copied later may be dead by then.
    let part = if need.part > 0.0 { need.part.min(1.0) } else { 1.0 };
    let copied_bytes = least + ((most - least) as f64 * part) as u64;
    PassLimits {
        live_part_max: if need.part > 0.0 { with_need } else { without_need },
        // Without room it is no help to write what pins hold a second time.
        pinned_part_max: if need.part > 0.0 { 0.0 } else { LIVE_PART_BUSY },
        // Copies need room before their sources go, and guests write meanwhile. One victim at least must fit.
        copied_bytes_max: copied_bytes.min((need.copy_bytes / ROOM_DIVISOR).max(segment_bytes.min(need.copy_bytes))),
        // Where room is short any gain counts.
        gain_bytes_min: if need.part > 0.0 { clean_gain_bytes / 64 } else { clean_gain_bytes },
    }
}

/// Blocks of a copy: with the largest footer they can have they fit a segment.
fn blocks_of_copy(segment_bytes: u64) -> usize {
    let most = (segment_bytes / BLOCK_BYTES) as usize;
    most.saturating_sub(footer_bytes(most, most) / BLOCK_BYTES as usize).max(1)
}
