//! The task that owns a volume's log. One loop: an event or waiting requests come in, state changes, and [`Writer::advance`]
//! restores the invariants (acknowledge in order, seal what can be sealed, flush for who waits, checkpoint when due).

use super::batch::{Base, Queued};
use super::checkpoint::Checkpoints;
use super::clean::{Cleaning, Step};
use super::cooling::CoolingDown;
use super::flush::Flushing;
use super::graves::Burial;
use super::holes::HoleFilling;
use super::home::AtHome;
use super::journal::{Batch, RowSegment, Segment, Stage};
use super::lost_rows::list_as_lost;
use super::open::OpenSegment;
use super::pins::{Pinning, Wanted};
use super::reconcile::Reconcile;
use super::recover::Recovered;
use super::register::Purpose;
use super::resize::Resizes;
use super::room::{WORTH_BYTES, Want};
use super::seal::Written;
use super::set_change::{SetChanges, SetFailure};
use super::shared::{Done, Request, ServingSet, Shared, count, count_time};
use super::stall::Stall;
use super::together::Together;
use super::ways::Ways;
use crate::error::VolumeError;
use crate::store::{HeldShard, Holes, RowWriter, StoreError};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use tokio::sync::{oneshot, watch};
use xsan_env::runtime::BoxFuture;
use xsan_env::{BufMut, Moment};
use xsan_types::{
    BLOCK_BYTES, CheckpointRef, Register, RegisterError, SealedSegment, SegmentName, Sequence, SetId, ShardIndex,
};

/// What the writer waits for besides requests.
pub(super) enum Event {
    /// A member answered an append.
    Appended { set: SetId, member: usize, number: u64, result: Result<u64, StoreError>, sent: Moment },
    /// All positions answered the rows of a batch.
    RowsWritten { batch: u64, result: Result<(), StoreError> },
    /// A row segment was opened.
    RowsOpened { name: SegmentName, result: Result<Arc<dyn RowWriter>, StoreError> },
    /// The shards of a segment are written (or of the one that stands for it).
    ShardsWritten { number: u64, written: Written },
    /// A member entered a sealed name in its manifest.
    Entered { set: SetId, member: usize, number: u64, result: Result<(), StoreError> },
    /// The positions of unflushed rows answered a flush.
    RowsFlushed { has_failed: bool },
    /// A flush round of the journal ended; the error names the member that failed.
    Flushed { set: SetId, result: Result<(), (usize, StoreError)> },
    /// The old content of a partial block arrived.
    Fetched { parked: u64, base: Result<Base, VolumeError> },
    /// An index build ended.
    CheckpointBuilt(Result<CheckpointRef, VolumeError>),
    /// The register answered a change.
    Registered(Purpose, Result<Register, RegisterError>),
    /// Nobody wrote for a while.
    Idle { written: u64 },
    /// Old reads may be gone.
    Bury,
    /// Nodes came or went.
    NodesChanged,
    /// Holes of a segment were looked after.
    HolesFilled { number: u64, asked: Vec<ShardIndex>, filled: Result<Holes, StoreError> },
    /// Somebody waits for room: whether there was some in time.
    Looked { found: bool },
    /// Some segments still miss positions.
    HolesAgain,
    /// The tail of a volume that shrinks from `old` is discarded, or not.
    TailDiscarded { old: u64, size: u64, done: Done, result: Result<(), VolumeError> },
    /// What the register says, while a member has failed.
    RegisterRead(Result<Register, RegisterError>),
    /// The members of the next journal set hold what they must, or there is none.
    SetFilled(Result<ServingSet, SetFailure>),
    /// Time to look for a journal set again.
    SetAgain,
    /// Every member was asked whether it is live.
    Confirmed { set: SetId, sent: Moment, results: Vec<Result<(), StoreError>> },
    /// Time to ask devices what they hold.
    Reconcile,
    /// They are asked though nothing has happened.
    ReconcileDue(Moment),
    /// What a device holds.
    Names(Result<Vec<HeldShard>, StoreError>),
    /// Time to see whether the set can have more members.
    GrowAgain,
    /// The register was asked whether it answers.
    RegisterAsked { answers: bool },
    /// A step of the cleaner ended.
    Cleaning { pass: u64, step: Step },
    /// Time to see whether cleaning is worth it.
    LookForGarbage,
    /// The pool has no room for new data any more.
    Shortage,
    /// The pool was told anew what becomes of cold segments.
    CoolingSet,
    /// Time to see whether something is cold.
    LookForCold,
    /// The pool's bucket has a segment, or not.
    Stored { number: u64, result: Result<(), VolumeError> },
    /// What the bucket has of the volume.
    NamesInBucket(Result<Vec<SegmentName>, StoreError>),
    /// Time to see whether what waits still moves.
    StallCheck { due: Moment },
    /// The volumes that are pinned together all hold, or this one has waited for too long.
    Cut { cuts: Option<(oneshot::Sender<()>, oneshot::Receiver<()>)>, wanted: Wanted },
    /// Writes go on that were held.
    GoOn,
    /// Done, nothing to do.
    Nothing,
}

/// What the loop does next.
#[expect(clippy::large_enum_variant, reason = "made and taken apart at once")]
enum Turn {
    Event(Event),
    Requests,
    Suspects,
    /// A guest has read what is cold.
    ColdRead,
    Stop,
}

pub(super) struct Writer {
    pub shared: Arc<Shared>,
    pub set: Arc<ServingSet>,
    pub register: Register,
    /// Whether it is being written to.
    pub registering: bool,
    /// Largest sector of the set's devices.
    pub sector: u32,
    pub sequence: Sequence,
    pub next_number: Arc<AtomicU64>,
    pub next_batch: u64,
    pub backlog: VecDeque<Queued>,
    pub events: FuturesUnordered<BoxFuture<'static, Event>>,
    pub in_flight: VecDeque<Batch>,
    pub segments: BTreeMap<u64, Segment>,
    /// The segment that takes records.
    pub current: Option<u64>,
    pub chunk: Option<BufMut>,
    pub row_segments: BTreeMap<u64, RowSegment>,
    /// The row segment that takes rows.
    pub rows: Option<u64>,
    /// The row segment that takes them next, opened before the open one is full. Nothing was written to it.
    pub rows_ahead: Option<u64>,
    pub rows_opening: bool,
    /// As `chunk`, for bands: they stay aligned.
    pub rows_chunk: Option<BufMut>,
    pub ways: Ways,
    pub manifest: Vec<SealedSegment>,
    pub flushing: Flushing,
    pub checkpoint: Checkpoints,
    pub burial: Burial,
    /// Requests that wait for the old content of a block.
    pub parked: Vec<(u64, Request)>,
    pub next_parked: u64,
    pub written_bytes: u64,
    pub idle_timer: bool,
    pub stall: Stall,
    pub closing: Option<Done>,
    pub sets: SetChanges,
    pub reconcile: Reconcile,
    /// The set whose members are being asked whether they are live.
    pub confirming: Option<SetId>,
    pub want: Want,
    pub cleaning: Cleaning,
    pub cooling: CoolingDown,
    pub holes: HoleFilling,
    pub resizes: Resizes,
    pub pinning: Pinning,
    pub together: Together,
    pub at_home: AtHome,
}

impl Writer {
    pub(super) fn new(shared: Arc<Shared>, recovered: Recovered) -> Self {
        Self {
            sector: recovered.set.members.iter().map(|member| member.sector).max().unwrap_or(512),
            sets: SetChanges::new(recovered.set.id.number),
            set: recovered.set,
            register: recovered.register,
            registering: false,
            sequence: Sequence(0),
            next_number: Arc::new(AtomicU64::new(recovered.next_number)),
            next_batch: 0,
            backlog: VecDeque::new(),
            events: FuturesUnordered::new(),
            in_flight: VecDeque::new(),
            segments: BTreeMap::new(),
            current: None,
            chunk: None,
            row_segments: BTreeMap::new(),
            rows: None,
            rows_ahead: None,
            rows_opening: false,
            rows_chunk: None,
            ways: Ways::default(),
            manifest: Vec::new(),
            flushing: Flushing::default(),
            checkpoint: Checkpoints::default(),
            burial: Burial::of(recovered.dead),
            parked: Vec::new(),
            next_parked: 0,
            written_bytes: 0,
            idle_timer: false,
            stall: Stall::default(),
            closing: None,
            reconcile: Reconcile::default(),
            confirming: None,
            want: Want::default(),
            cleaning: Cleaning::default(),
            cooling: CoolingDown::default(),
            holes: HoleFilling::default(),
            resizes: Resizes::default(),
            pinning: Pinning::default(),
            together: Together::default(),
            at_home: AtHome::default(),
            shared,
        }
    }

    /// Runs until the volume is closed or fenced.
    pub(super) async fn run(mut self) {
        // In this order: no change of its home is missed.
        self.watch_nodes();
        self.follow_home();
        self.watch_shortages();
        self.watch_coolings();
        self.look_after_holes();
        self.look_after_upkeep();
        self.clean_later();
        self.look_for_cold();
        self.bury();
        self.reconcile_later();
        // Nodes that came back while the volume was taken over are no change any more.
        self.events.push(Box::pin(std::future::ready(Event::GrowAgain)));
        loop {
            match self.next_turn().await {
                Turn::Stop => break,
                Turn::Event(event) => self.handle(event),
                Turn::Requests => self.take_requests(),
                Turn::Suspects => self.look_at_suspects(),
                Turn::ColdRead => self.look_for_garbage(),
            }
            self.advance();
            // What is refused at once is an event at once: however many follow each other, other tasks get their turn.
            tokio::task::coop::consume_budget().await;
        }
        self.fail_everything();
    }

    async fn next_turn(&mut self) -> Turn {
        let shared = Arc::clone(&self.shared);
        std::future::poll_fn(|context| {
            shared.register_waker(context.waker());
            if shared.health.borrow().is_final() {
                return Poll::Ready(Turn::Stop);
            }
            if let Poll::Ready(Some(event)) = self.events.poll_next_unpin(context) {
                return Poll::Ready(Turn::Event(event));
            }
            if shared.has_suspects() {
                return Poll::Ready(Turn::Suspects);
            }
            if shared.take_cold_reads() {
                return Poll::Ready(Turn::ColdRead);
            }
            // Other volumes may have used up the memory since the last look: somebody must start the timer for whoever waits.
            let waits = shared.has_requests() || (!self.backlog.is_empty() && !self.gathers());
            if waits && (self.takes_requests() || !self.stall.is_watched()) {
                return Poll::Ready(Turn::Requests);
            }
            Poll::Pending
        })
        .await
    }

    /// Moves what guests ask for behind the backlog.
    pub(super) fn take_requests(&mut self) {
        let mut taken = VecDeque::new();
        self.shared.take_requests(&mut taken);
        self.backlog.extend(taken.into_iter().map(Queued::from));
    }

    /// Segments that take no more and are not sealed.
    pub(super) fn sealing(&self) -> usize {
        self.segments.values().filter(|segment| segment.frozen).count()
            + self.row_segments.values().filter(|rows| rows.frozen).count()
    }

    /// Whether another batch may be built now; else requests wait and the next batch grows.
    pub(super) fn takes_requests(&self) -> bool {
        let gives_back = || {
            self.segments.values().any(|segment| segment.frozen)
                || self.row_segments.values().any(|rows| rows.frozen && rows.held.bytes() > 0)
        };
        let has_room = !self.shared.memory.is_short() || !gives_back();
        has_room
            && self.in_flight.len() < self.shared.tuning.batches_in_flight
            && self.sealing() < self.shared.tuning.seals_in_flight * 2
            && !self.checkpoint.is_overdue()
            && self.sets.is_idle()
            && self.closing.is_none()
            // A write that is half on its way goes on.
            && (!self.together.holds_writes() || self.in_flight.back().is_some_and(|batch| batch.more))
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Appended { set, member, number, result, sent } => {
                self.appended(set, member, number, result, sent);
            }
            Event::RowsWritten { batch, result } => self.rows_written(batch, result),
            Event::RowsOpened { name, result } => self.rows_opened(name, result),
            Event::ShardsWritten { number, written } => self.shards_written(number, written),
            Event::Entered { set, member, number, result } => self.entered(set, member, number, result),
            Event::RowsFlushed { has_failed } => self.rows_flushed(has_failed),
            Event::Flushed { set, result } => self.flushed(set, result),
            Event::Fetched { parked, base } => self.fetched(parked, base),
            Event::CheckpointBuilt(result) => self.checkpoint_built(result),
            Event::Registered(purpose, answer) => self.registered(purpose, answer),
            Event::Idle { written } => self.idle(written),
            Event::Bury => {
                self.bury_again();
            }
            Event::NodesChanged => {
                self.watch_nodes();
                self.try_unreadable_again();
                if self.follow_home() {
                    // What comes now goes there.
                    self.rotate();
                }
                self.shared.unchecked.store(true, Ordering::Relaxed);
                self.look_after_holes();
                // What is open may have lost a part that nobody asks for while guests are quiet: members are asked, and rows are
                // sealed, which says what is missing and has it filled. The next losses then count from a whole volume.
                self.confirm_set();
                self.rotate_rows();
                self.try_set_again();
                self.grow_set_soon();
                self.reconcile_later();
                self.look_for_garbage();
                self.look_for_cold();
            }
            Event::HolesFilled { number, asked, filled } => self.holes_filled(number, &asked, filled),
            Event::HolesAgain => {
                self.look_after_holes_again();
            }
            Event::Looked { found } => self.looked_for_room(found),
            Event::Confirmed { set, sent, results } => self.confirmed(set, sent, results),
            Event::Reconcile => self.begin_reconcile(),
            Event::ReconcileDue(due) => self.reconcile_if_due(due),
            Event::Names(page) => self.names_told(page),
            Event::GrowAgain => {
                self.grow_set_again();
            }
            Event::TailDiscarded { old, size, done, result } => self.tail_discarded(old, size, done, result),
            Event::RegisterRead(answer) => self.register_read(answer),
            Event::SetFilled(result) => self.set_filled(result),
            Event::SetAgain => self.try_set_again(),
            Event::RegisterAsked { answers } => self.register_asked(answers),
            Event::Cleaning { pass, step } => self.cleaned(pass, step),
            Event::LookForGarbage => self.look_for_garbage(),
            Event::Shortage => {
                self.watch_shortages();
                self.look_for_garbage();
            }
            Event::CoolingSet => self.cooling_set(),
            Event::LookForCold => self.look_for_cold_again(),
            Event::Stored { number, result } => self.stored(number, result),
            Event::NamesInBucket(names) => self.names_in_bucket(names),
            Event::StallCheck { due } => self.check_stall(due),
            Event::Cut { cuts, wanted } => self.cut_together(cuts, wanted),
            Event::GoOn => self.together = Together::Alone,
            Event::Nothing => {}
        }
    }

    /// Restores the invariants after any change.
    fn advance(&mut self) {
        self.append_row_records();
        self.acknowledge();
        self.end_row_flush();
        self.renew_set();
        while self.takes_requests() && !self.backlog.is_empty() {
            // Those that have come since go with the ones that waited.
            self.take_requests();
            if self.gathers() || !self.build_batch() {
                break;
            }
        }
        self.advance_hold();
        self.look_for_room();
        self.ask_while_writing();
        self.start_seals();
        self.end_flush_round();
        self.start_row_flush();
        self.start_flush_round();
        self.advance_checkpoint();
        self.register_size();
        self.register_unpinned();
        self.advance_close();
        self.start_idle_timer();
        self.start_stall_timer();
        self.time_ways();
    }

    fn appended(&mut self, set: SetId, member: usize, number: u64, result: Result<u64, StoreError>, sent: Moment) {
        if set != self.set.id {
            return;
        }
        match result {
            Ok(contiguous) => {
                self.set.confirm(member, sent);
                if let Some(segment) = self.segments.get_mut(&number) {
                    let known = &mut segment.contiguous[member];
                    *known = (*known).max(contiguous);
                }
            }
            Err(error) => self.member_failed(member, &error),
        }
    }

    /// Acknowledges, in order, what all members have: batches that were built together at once. Among those a later one may
    /// have the older version of a block, and who merges with what is on its way must find both of them or neither.
    fn acknowledge(&mut self) {
        while let Some(batches) = self.complete_batches() {
            for _ in 0..batches {
                self.acknowledge_front();
            }
            self.acknowledged_up_to_cut();
        }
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
        self.moved();
        self.shared.index.apply(&batch.changes);
        self.ways.note_acknowledged(batch.changes.len() as u64 * BLOCK_BYTES);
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
        self.events.push(Box::pin(async move {
            let results = futures::future::join_all(calls).await;
            Event::Confirmed { set, sent, results }
        }));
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

    fn fetched(&mut self, parked: u64, base: Result<Base, VolumeError>) {
        // It may have been answered: it waited too long.
        let Some(index) = self.parked.iter().position(|(id, _)| *id == parked) else { return };
        let (_, request) = self.parked.swap_remove(index);
        match base {
            Ok(base) => self.backlog.push_front(Queued { base: Some(base), ..Queued::from(request) }),
            Err(error) => {
                request.into_done().send(Err(error));
            }
        }
    }

    /// Requests that are no writes: handled between batches.
    pub(super) fn control(&mut self, request: Request) {
        match request {
            Request::Resize { size, done } => self.resize(size, done),
            Request::Checkpoint { upkeep, done } => {
                self.ask_for_checkpoint(upkeep, done);
            }
            Request::Pin(wanted) => self.pin(wanted),
            Request::Hold { gate, wanted } => self.hold(gate, wanted),
            Request::Unpin { roots, done } => self.unpin(roots, done),
            Request::Flatten { done } => {
                self.flatten();
                done.send(Ok(()));
            }
            Request::Close { done } => {
                self.closing = Some(done);
                self.stop_cleaning();
            }
            _ => unreachable!("writes are peeled"),
        }
    }

    /// First byte that may not be written.
    pub(super) fn writable_end(&self) -> u64 {
        self.shared.size()
    }

    pub(super) fn new_name(&self) -> SegmentName {
        new_name(&self.shared, &self.next_number)
    }

    pub(super) fn publish_segment(&self, number: u64) {
        self.shared.open.insert(number, OpenSegment::Journal { records: Vec::new() });
    }

    /// Freezes the open segment (and the open rows it points to); the next record opens a new one.
    pub(super) fn rotate(&mut self) {
        let Some(number) = self.current.take() else { return };
        self.chunk = None;
        let segment = self.segments.get_mut(&number).expect("current segment");
        segment.frozen = true;
        let rows = segment.rows.clone();
        if self.rows.is_some_and(|open| rows.contains(&open)) {
            self.next_rows();
        }
    }

    fn start_idle_timer(&mut self) {
        let is_at_rest = self.current.is_none() && self.rows.is_none() && self.cleaning.knows_quiet(self.next_batch);
        if self.idle_timer || is_at_rest {
            return;
        }
        self.idle_timer = true;
        let sleep = self.shared.env.sleep(self.shared.tuning.idle_seal_after);
        let written = self.next_batch;
        self.events.push(Box::pin(async move {
            sleep.await;
            Event::Idle { written }
        }));
    }

    fn idle(&mut self, written: u64) {
        self.idle_timer = false;
        if written == self.next_batch && self.in_flight.is_empty() {
            self.rotate_rows();
            self.rotate();
            // Other volumes may need the room of what is dead here. What was lost may have been written anew.
            let may_end_loss = self.shared.segments_lost() > 0 && self.shared.index.delta_bytes() > 0;
            if self.bytes_since_checkpoint() >= WORTH_BYTES || may_end_loss {
                self.begin_checkpoint();
            }
            self.clean_in_quiet();
        }
    }

    /// Has `event` come when the store has such news.
    pub(super) fn watch(&mut self, mut news: watch::Receiver<u64>, event: Event) {
        self.events.push(Box::pin(async move { if news.changed().await.is_ok() { event } else { Event::Nothing } }));
    }

    fn watch_nodes(&mut self) {
        self.watch(self.shared.store.changes(), Event::NodesChanged);
    }

    fn fail_everything(&mut self) {
        let parked = self.parked.drain(..).map(|(_, request)| request);
        let requests = self.backlog.drain(..).map(|queued| queued.request).chain(parked).map(Request::into_done);
        let in_flight = self.in_flight.drain(..).flat_map(|batch| batch.requests).map(|(done, _)| done);
        let mut waiting: Vec<Done> = requests.chain(in_flight).chain(self.flushing.take_waiters()).collect();
        waiting.extend(self.want.writes.drain(..).map(|queued| queued.request.into_done()));
        waiting.append(&mut self.checkpoint.take_waiters());
        waiting.append(&mut self.pinning.take_waiters());
        waiting.extend(self.closing.take());
        waiting.extend(self.resizes.take_waiters());
        let late = self.shared.close_queue();
        waiting.extend(late.into_iter().map(Request::into_done));
        for done in waiting {
            done.send(Err(self.shared.final_error()));
        }
    }

    /// Shards of `number` are there: enter the name in the manifests (P6).
    fn shards_written(&mut self, number: u64, written: Written) {
        let Written { mut sealed, holes, changes, lost } = written;
        count(&self.shared.counters.seals, 1);
        sealed.holes = holes.0.iter().fold(0, |bits, index| bits | 1 << index.0);
        let stage = Stage::Manifest { sealed, holes, changes, answered: 0 };
        if let Some(segment) = self.segments.get_mut(&number) {
            segment.stage = stage;
        } else if let Some(rows) = self.row_segments.get_mut(&number) {
            (rows.stage, rows.lost) = (stage, lost);
        }
        self.send_sealed(number, sealed);
    }

    /// Asks every member to enter a name; while the set changes, later.
    pub(super) fn send_sealed(&mut self, number: u64, sealed: SealedSegment) {
        if self.sets.is_changing() {
            return;
        }
        let set = Arc::clone(&self.set);
        for (member, at) in set.members.iter().enumerate() {
            let call = self.shared.store.sealed(at.at, sealed);
            let id = set.id;
            self.events.push(Box::pin(async move { Event::Entered { set: id, member, number, result: call.await } }));
        }
    }

    fn entered(&mut self, set: SetId, member: usize, number: u64, result: Result<(), StoreError>) {
        if set != self.set.id {
            return;
        }
        if let Err(error) = result {
            self.member_failed(member, &error);
            return;
        }
        let members = self.set.members.len();
        let stage = match (self.segments.get_mut(&number), self.row_segments.get_mut(&number)) {
            (Some(segment), _) => &mut segment.stage,
            (None, Some(rows)) => &mut rows.stage,
            (None, None) => return,
        };
        let Stage::Manifest { answered, .. } = stage else { return };
        *answered += 1;
        if *answered == members {
            self.sealed(number);
        }
    }

    /// The segment is sealed: readers find it in the store from now on.
    pub(super) fn sealed(&mut self, number: u64) {
        let (stage, lost) = match self.segments.remove(&number) {
            Some(segment) => (segment.stage, Vec::new()),
            None => {
                let rows = self.row_segments.remove(&number).expect("a sealed segment was unsealed before");
                for segment in self.segments.values_mut() {
                    segment.rows.retain(|&pointed| pointed != number);
                }
                if rows.failed_over() {
                    self.note_evacuated(rows.name);
                }
                (rows.stage, rows.lost)
            }
        };
        let Stage::Manifest { sealed, holes, mut changes, .. } = stage else {
            unreachable!("sealed after its manifests")
        };
        let incomplete = !holes.0.is_empty() || !lost.is_empty();
        // First the live list, then the open table: a reader that misses it here finds it there.
        self.shared.index.segment_sealed(sealed, holes.0);
        if !lost.is_empty() {
            changes.extend(list_as_lost(&self.shared.index, &*self.shared.store, self.new_name(), &lost));
        }
        match changes.as_slice() {
            [] => self.shared.open.remove(number),
            changes => self.shared.open.replace(number, || self.shared.index.apply(changes)),
        }
        self.manifest.push(sealed);
        if incomplete {
            self.fill_new_holes();
        }
    }

    fn advance_close(&mut self) {
        if self.closing.is_none() {
            return;
        }
        // What was queued before the close is still written, if there is room. Else it is asked for again where the volume is served then.
        while !self.backlog.is_empty() && self.build_batch() {}
        self.refuse_writes(&VolumeError::Closed);
        if !self.resizes.is_idle() || !self.in_flight.is_empty() || !self.parked.is_empty() || !self.backlog.is_empty()
        {
            return;
        }
        self.rotate_rows();
        self.rotate();
        self.start_seals();
        if !self.segments.is_empty() || !self.row_segments.is_empty() || !self.checkpoint.is_idle() {
            return;
        }
        if !self.manifest.is_empty() {
            if self.checkpoint_may_begin() {
                self.begin_checkpoint();
                self.advance_checkpoint();
            }
            return;
        }
        if self.register_is_free() {
            self.hand_over();
        }
    }
}

/// The next name of the volume's log.
pub(super) fn new_name(shared: &Shared, next_number: &AtomicU64) -> SegmentName {
    let number = next_number.fetch_add(1, Ordering::Relaxed);
    SegmentName {
        volume: shared.id,
        generation: shared.generation,
        number,
        pg: shared.store.choose_pg(shared.id, number),
    }
}

const _: () = assert!(BLOCK_BYTES.is_power_of_two());
