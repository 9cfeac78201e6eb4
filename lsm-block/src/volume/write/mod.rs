//! The write path: turns guest requests into batches, appends them to the journal or to rows, acknowledges them in order, flushes
//! them, and seals full segments. It knows nothing of the background jobs; [`owner`](super::owner) connects it to them.
//!
//! | Module | Step |
//! |---|---|
//! | [`gather`], [`path_selector`] | choose between bands and the journal |
//! | [`ciphertext`] | encrypt large writes on other workers |
//! | [`batch`], [`edges`], [`extents`], [`fills`] | split requests into block-aligned extents |
//! | [`lifetime`] | separate the extents that will soon be overwritten |
//! | [`records`], [`journal`], [`rows`] | lay the extents out in segments, and send them (P4, P9) |
//! | [`row_flush`], [`flush`], [`commits`] | make them durable |
//! | [`seal`] | turn a full segment into shards (P6) |
//! | [`set_change`], [`set_copy`], [`evacuation`] | replace the journal set (P5) |
//! | [`paced`], [`space`], [`stall`] | handle requests that cannot proceed |

mod batch;
mod ciphertext;
mod commits;
mod edges;
mod evacuation;
mod extents;
mod fills;
mod flush;
mod gather;
mod journal;
mod lifetime;
mod paced;
mod path_selector;
mod records;
mod row_flush;
mod rows;
mod seal;
mod set_change;
mod set_copy;
mod space;
mod stall;
mod unsealed;

pub(super) use evacuation::can_leave_departing;
pub use seal::SealOutcome;
pub use set_change::SetEvent;

use super::context::{Context, Event};
use super::request::{Done, Request};
use super::segments::memory::SMALL_SEGMENT_BYTES;
use super::shared::{ServingSet, Shared, count_time};
use crate::error::VolumeError;
use crate::store::{RowWriter, StoreError};
use batch::Queued;
use ciphertext::Ciphertext;
use commits::CommitPredictor;
use edges::Base;
use evacuation::Evacuation;
use flush::Flushing;
use journal::{Batch, RowSegment, Segment, Written};
use lifetime::Stream;
use path_selector::PathSelector;
use row_flush::RowFlush;
use set_change::SetChanges;
use space::SpaceWait;
use stall::Stall;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use xsan_env::{BufMut, Moment};
use xsan_types::{Appended, BLOCK_BYTES, SealedSegment, SegmentName, Sequence, SetId};

/// The result of an operation of the write path.
pub enum WriteEvent {
    /// A member answered an append.
    Appended { set: SetId, member: usize, number: u64, result: Result<Appended, StoreError>, sent: Moment },
    /// All positions answered the rows of a batch; `true` if they have also flushed them.
    RowsWritten { batch: u64, result: Result<bool, StoreError> },
    /// A row segment was opened.
    RowsOpened { name: SegmentName, result: Result<Arc<dyn RowWriter>, StoreError> },
    /// The shards of a segment, or of its replacement, are written.
    ShardsWritten { number: u64, written: Written },
    /// A member entered a sealed name in its manifest.
    Entered { set: SetId, member: usize, number: u64, result: Result<(), StoreError> },
    /// The positions of unflushed rows answered a flush.
    RowsFlushed { has_failed: bool },
    /// A flush round of the journal ended; the error names the member that failed.
    Flushed { set: SetId, result: Result<(), (usize, StoreError)> },
    /// The old content of the edges of a request arrived.
    Fetched { parked: u64, bases: Result<Vec<Base>, VolumeError> },
    /// A large write in the backlog is encrypted; `None` if its task has failed.
    Encrypted { request: u64, ciphertext: Option<Arc<Ciphertext>> },
    /// Every member was asked whether it is live.
    Confirmed { set: SetId, sent: Moment, results: Vec<Result<(), StoreError>> },
}

/// Reasons outside the write path for which new batches must wait.
#[derive(Clone, Copy)]
pub struct Backpressure {
    /// The index needs a checkpoint before it takes more changes.
    pub is_delta_full: bool,
    /// A snapshot of several volumes is being taken, or the volume is about to change its worker.
    pub is_held: bool,
    /// Guests write faster than cleaning frees space.
    pub is_paced: bool,
}

/// The unsealed end of a volume's log, and the requests that are being written to it.
pub struct Writer {
    shared: Arc<Shared>,
    /// The Close request, once there is one. No further batches are admitted.
    pub closing: Option<Done>,

    /// Requests that are not in a batch yet.
    backlog: VecDeque<Queued>,
    /// The write path starts most operations, so it holds the event queue. The owner lends it to the jobs.
    pub cx: Context,
    /// Batches that are sent and not acknowledged, in order.
    in_flight: VecDeque<Batch>,
    /// Requests that wait for the old content of a block.
    parked: Vec<(u64, Request)>,
    next_parked: u64,
    next_encrypted: u64,
    next_batch: u64,
    sequence: Sequence,
    written_bytes: u64,

    set: Arc<ServingSet>,
    /// Records are padded to this: the largest sector size of any member so far.
    sector: u32,
    /// The set whose members are being asked whether they are live.
    confirming: Option<SetId>,
    sets: SetChanges,
    evacuation: Evacuation,

    segments: BTreeMap<u64, Segment>,
    /// The journal segment that takes records.
    current: Option<u64>,
    chunk: Option<BufMut>,
    row_segments: BTreeMap<u64, RowSegment>,
    /// The row segment that takes the rows of each [`Stream`].
    rows: [Option<u64>; 2],
    /// The next row segment, opened before a stream needs it. It is empty.
    spare_rows: Option<u64>,
    rows_opening: bool,
    /// Segments that are sealed and not covered by a checkpoint.
    manifest: Vec<SealedSegment>,
    /// The last cut: segments below this number belong to a checkpoint.
    border: u64,
    /// Batches from before the cut are still in flight.
    is_cutting: bool,

    /// How many requests guests have recently kept outstanding.
    depth: usize,
    selector: PathSelector,
    commits: CommitPredictor,
    flushing: Flushing,
    space: SpaceWait,
    stall: Stall,
}

impl Writer {
    pub fn new(shared: Arc<Shared>, set: Arc<ServingSet>) -> Self {
        Self {
            cx: Context::new(Arc::clone(&shared)),
            shared,
            closing: None,
            backlog: VecDeque::new(),
            in_flight: VecDeque::new(),
            parked: Vec::new(),
            next_parked: 0,
            next_encrypted: 0,
            next_batch: 0,
            sequence: Sequence(0),
            written_bytes: 0,
            sector: set.members.iter().map(|member| member.sector).max().unwrap_or(512),
            confirming: None,
            sets: SetChanges::new(set.id.number),
            evacuation: Evacuation::None,
            set,
            segments: BTreeMap::new(),
            current: None,
            chunk: None,
            row_segments: BTreeMap::new(),
            rows: [None; 2],
            spare_rows: None,
            rows_opening: false,
            manifest: Vec::new(),
            border: 0,
            is_cutting: false,
            depth: 0,
            selector: PathSelector::default(),
            commits: CommitPredictor::default(),
            flushing: Flushing::default(),
            space: SpaceWait::default(),
            stall: Stall::default(),
        }
    }

    /// Bytes of blocks that were sent since the volume was opened.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    pub fn next_batch(&self) -> u64 {
        self.next_batch
    }

    pub fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Whether no batch is in flight.
    pub fn is_drained(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Whether an append may be in flight: of a batch, of a flush mark, or of a copy for a new set.
    pub fn is_appending(&self) -> bool {
        !self.is_drained() || self.flushing.rows.as_ref().is_some_and(RowFlush::is_marking) || !self.sets.is_idle()
    }

    pub fn has_open_segment(&self) -> bool {
        self.current.is_some() || self.rows != [None; 2]
    }

    /// Whether the only open segment is too small to be worth a seal.
    pub fn has_small_segment(&self) -> bool {
        self.rows == [None; 2] && self.current.is_some_and(|number| self.segments[&number].is_small())
    }

    pub fn manifest_segments(&self) -> usize {
        self.manifest.len()
    }

    /// Whether the segment is unsealed, or in the manifest.
    pub fn is_in_log(&self, name: &SegmentName) -> bool {
        self.manifest.iter().any(|sealed| sealed.name == *name) || self.is_unsealed(name.number)
    }

    fn is_unsealed(&self, number: u64) -> bool {
        self.segments.contains_key(&number) || self.row_segments.contains_key(&number)
    }

    pub fn oldest_in_manifest(&self) -> Option<u64> {
        self.manifest.iter().map(|sealed| sealed.name.number).min()
    }

    /// Whether waiting requests need the loop to run.
    pub fn has_work(&self, backpressure: Backpressure) -> bool {
        let waits = self.shared.has_requests() || (self.has_backlog() && !self.waits_for_more());
        // Other volumes may have used up the memory since the last event. The stall timer must then be started.
        (waits && (self.takes_requests(backpressure) || !self.stall.is_watched()))
            || (backpressure.is_paced && self.closing.is_none() && self.shared.has_requests())
    }

    /// Whether the backlog cannot go yet, although the writer takes requests.
    pub fn waits_for_more(&self) -> bool {
        self.backlog.front().is_some_and(Queued::is_being_encrypted) || self.gathers()
    }

    /// Appends new requests to the backlog.
    pub fn take_requests(&mut self) {
        self.backlog.extend(self.shared.take_requests().into_iter().map(Queued::from));
        self.encrypt_ahead();
        self.observe_depth();
    }

    /// Puts the request that discards the tail of a shrinking volume before all others.
    pub fn discard_tail(&mut self, request: Request) {
        self.backlog.push_front(Queued { beyond_end: true, ..Queued::from(request) });
    }

    /// The number of segments that are frozen and not sealed.
    pub fn sealing(&self) -> usize {
        self.segments.values().filter(|segment| segment.frozen).count()
            + self.row_segments.values().filter(|rows| rows.frozen).count()
    }

    /// Whether another batch may be built now. Otherwise requests wait, and the next batch grows.
    pub fn takes_requests(&self, backpressure: Backpressure) -> bool {
        let will_free_memory = || {
            self.segments.values().any(|segment| segment.frozen)
                || self.row_segments.values().any(|rows| rows.frozen && rows.held.bytes() > 0)
        };
        (!self.shared.memory.is_short() || !will_free_memory() || self.has_small_reserve())
            && self.in_flight.len() < self.shared.tuning.batches_in_flight
            && self.sealing() < self.shared.tuning.seals_in_flight * 2
            && self.is_within_allowance()
            && !backpressure.is_delta_full
            && (!backpressure.is_paced || self.has_control_request())
            && self.sets.is_idle()
            && self.closing.is_none()
            // A write that is partly sent continues.
            && (!(backpressure.is_held || self.evacuation.holds_writes()) || self.in_flight.back().is_some_and(|batch| batch.more))
    }

    /// Whether the volume may write although memory is short and its seals are running. A seal takes several round trips and
    /// flushes, for which guests would otherwise stand still.
    fn has_small_reserve(&self) -> bool {
        let journal = self.current.map_or(0, |number| self.segments[&number].held.bytes());
        let rows: usize = self.open_row_segments().map(|rows| rows.held.bytes()).sum();
        let frozen = self.segments.values().filter(|segment| segment.frozen).count();
        let frozen_rows = self.row_segments.values().filter(|rows| rows.frozen && rows.held.bytes() > 0).count();
        frozen <= 1 && frozen_rows <= Stream::ALL.len() && ((journal + rows) as u64) < SMALL_SEGMENT_BYTES / 2
    }

    /// Whether an event is a member's answer that completes nothing, because another member is further behind.
    pub fn is_early_answer(&self, event: &WriteEvent) -> bool {
        let WriteEvent::Appended { set, member, number, result: Ok(_), .. } = event else { return false };
        let is_behind =
            |lengths: &[u64]| (0..lengths.len()).any(|other| other != *member && lengths[other] <= lengths[*member]);
        *set == self.set.id && self.segments.get(number).is_some_and(|segment| is_behind(&segment.contiguous))
    }

    /// Returns the outcome of a seal, if the event completes one.
    pub fn handle(&mut self, event: WriteEvent) -> Option<SealOutcome> {
        match event {
            WriteEvent::Appended { set, member, number, result, sent } => {
                self.appended(set, member, number, result, sent)
            }
            WriteEvent::RowsWritten { batch, result } => self.rows_written(batch, result),
            WriteEvent::RowsOpened { name, result } => self.rows_opened(name, result),
            WriteEvent::ShardsWritten { number, written } => self.shards_written(number, written),
            WriteEvent::Entered { set, member, number, result } => return self.entered(set, member, number, result),
            WriteEvent::RowsFlushed { has_failed } => self.rows_flushed(has_failed),
            WriteEvent::Flushed { set, result } => self.flushed(set, result),
            WriteEvent::Fetched { parked, bases } => self.fetched(parked, bases),
            WriteEvent::Encrypted { request, ciphertext } => self.encrypted(request, ciphertext),
            WriteEvent::Confirmed { set, sent, results } => self.confirmed(set, sent, results),
        }
        None
    }

    /// An open segment may have lost a copy or a shard, which an idle volume would not notice. So the members are asked, and the rows
    /// are sealed, which reveals missing shards to repair. A later failure then finds the volume healthy.
    pub fn nodes_changed(&mut self) {
        let revisions = self.shared.store.revisions();
        if !revisions.is_some_and(|known| self.set.members.iter().all(|member| known.is_healthy(member.at))) {
            self.confirm_set();
        }
        self.rotate_rows();
        self.retry_set();
        self.grow_set_soon();
    }

    fn appended(&mut self, set: SetId, member: usize, number: u64, result: Result<Appended, StoreError>, sent: Moment) {
        if set != self.set.id {
            return;
        }
        match result {
            Ok(appended) => {
                self.set.confirm(member, sent);
                if let Some(segment) = self.segments.get_mut(&number) {
                    segment.note_answer(member, appended);
                }
            }
            Err(error) => self.member_failed(member, &error),
        }
    }

    /// Acknowledges, in order, what all members have. Batches that were built together are acknowledged together: a later one of
    /// them may have the older version of a block, so a merge with the data in flight must find both or neither.
    pub fn acknowledge(&mut self) {
        self.append_row_records();
        while let Some(batches) = self.complete_batches() {
            for _ in 0..batches {
                self.acknowledge_front();
            }
            self.freeze_at_cut();
        }
        self.end_row_flush();
    }

    /// How many of the first batches are acknowledged next, if they can be now.
    fn complete_batches(&self) -> Option<usize> {
        if self.sets.is_changing() {
            return None;
        }
        let count = self.in_flight.iter().position(|batch| !batch.more)? + 1;
        let is_complete = |batch: &Batch| batch.end.is_some_and(|end| self.segments[&batch.number].is_on_members(end));
        self.in_flight.range(..count).all(is_complete).then_some(count)
    }

    fn acknowledge_front(&mut self) {
        let batch = self.in_flight.pop_front().expect("just counted");
        let segment = self.segments.get_mut(&batch.number).expect("a batch's segment is unsealed");
        // (What was written again may lie behind the batches that follow it.)
        segment.acknowledged = segment.acknowledged.max(batch.end.expect("a complete batch has its record"));
        segment.pending -= 1;
        self.note_progress();
        self.shared.index.apply(&batch.changes);
        self.selector.note_acknowledged(batch.changes.len() as u64 * BLOCK_BYTES);
        if let Some(rows) = &batch.rows {
            self.rows_acknowledged(rows, &batch.changes);
        }
        let now = self.shared.env.now();
        for (mut done, fua) in batch.requests {
            count_time(&self.shared.counters.queue_micros, done.since, batch.sent);
            count_time(&self.shared.counters.journal_micros, batch.sent, now);
            if fua || self.shared.persists.load(Ordering::Relaxed) {
                done.is_change = true;
                self.await_flush(done);
            } else {
                done.send(Ok(()));
            }
        }
    }

    /// Asks every member whether it is live.
    /// A set that has failed is not asked. The next one is confirmed when it is made.
    fn confirm_set(&mut self) {
        if self.confirming == Some(self.set.id) || self.sets.has_failed() {
            return;
        }
        self.confirming = Some(self.set.id);
        let (set, sent) = (self.set.id, self.shared.env.now());
        let calls: Vec<_> = self.set.members.iter().map(|member| self.shared.store.confirm(member.at)).collect();
        self.cx.push(async move {
            let results = futures::future::join_all(calls).await;
            Event::Write(WriteEvent::Confirmed { set, sent, results })
        });
    }

    fn confirmed(&mut self, set: SetId, sent: Moment, results: Vec<Result<(), StoreError>>) {
        if set != self.set.id {
            return;
        }
        self.confirming = None;
        for (member, result) in results.into_iter().enumerate() {
            match result {
                Ok(()) => self.set.confirm(member, sent),
                Err(error) => self.member_failed(member, &error),
            }
        }
    }

    /// Freezes the open segment (and the open rows it points to); the next record opens a new one.
    pub fn rotate(&mut self) {
        let Some(number) = self.current.take() else { return };
        self.chunk = None;
        let segment = self.segments.get_mut(&number).expect("current segment");
        segment.frozen = true;
        let rows = segment.rows.clone();
        for stream in Stream::ALL {
            if self.rows[stream as usize].is_some_and(|open| rows.contains(&open)) {
                self.next_rows(stream);
            }
        }
    }

    /// Freezes all open segments.
    pub fn rotate_all(&mut self) {
        self.rotate_rows();
        self.rotate();
    }

    /// Cuts the log for a checkpoint (P7). Every earlier batch is in a segment below the border and every later one is above it.
    /// Batches are acknowledged in order, so the index is frozen exactly between the two.
    pub fn cut(&mut self) {
        self.move_border();
        self.freeze_at_cut();
    }

    fn move_border(&mut self) {
        self.rotate_all();
        (self.border, self.is_cutting) = (self.shared.next_number(), true);
    }

    fn freeze_at_cut(&mut self) {
        if self.is_cutting && self.in_flight.iter().all(|batch| batch.number >= self.border) {
            self.shared.index.freeze();
            self.is_cutting = false;
        }
    }

    /// The border of the last cut, once the index is frozen and everything below the border is sealed.
    pub fn sealed_border(&self) -> Option<u64> {
        // A row segment that failed is sealed under a name above the border, but its entries are frozen, so it counts too.
        let mut unsealed = self.segments.keys().chain(self.row_segments.keys());
        (!self.is_cutting && unsealed.all(|&number| number >= self.border)).then_some(self.border)
    }

    /// Drops the segments that a registered checkpoint covers from the manifests.
    pub fn trim_manifest(&mut self, border: u64) {
        self.manifest.retain(|sealed| sealed.name.number >= border);
        for member in &self.set.members {
            // Entries that remain are only read again by recovery.
            self.cx.best_effort(self.shared.store.trim_manifest(member.at, border));
        }
    }

    /// Once no write is left, seals the open segments. Returns whether all segments are sealed.
    pub fn seal_for_close(&mut self) -> bool {
        if !self.is_drained() || !self.parked.is_empty() || self.has_backlog() {
            return false;
        }
        self.rotate_all();
        self.start_seals();
        self.segments.is_empty() && self.row_segments.is_empty()
    }

    /// Removes all guest requests, so that they can be failed.
    pub fn take_waiters(&mut self) -> Vec<Done> {
        let parked = self.parked.drain(..).map(|(_, request)| request.done);
        let requests = self.backlog.drain(..).map(|queued| queued.request.done).chain(parked);
        let in_flight = self.in_flight.drain(..).flat_map(|batch| batch.requests).map(|(done, _)| done);
        requests.chain(in_flight).chain(self.flushing.take_waiters()).chain(self.space.take_waiters()).collect()
    }
}
