//! The task that owns a volume. It passes each event to the write path or to the job that waits for it, and connects the jobs:
//! every rule that involves more than one of them is here. After each event, [`Owner::advance`] starts what has become possible.
//!
//! The order of the calls in this file is significant: it is part of the protocol, and the simulator's seeds depend on it.

use super::checkpoint::conversion::Conversion;
use super::checkpoint::reclaim::Reclaimer;
use super::checkpoint::{Activity, Checkpointer};
use super::clean::{self, Cleaner};
use super::context::{Context, Event};
use super::recover::Recovered;
use super::register::{Purpose, RegisterClient};
use super::repair::ShardRepair;
use super::repair::reconcile::{self, Reconciler};
use super::request::{Done, Operation, Request};
use super::resize::Resizer;
use super::shared::{Health, Shared};
use super::snapshot::barrier::Barrier;
use super::snapshot::pins::{PinRequest, Pins};
use super::tier::{self, TierEvent, Tiering};
use super::write::{Backpressure, SealOutcome, SetEvent, Writer};
use crate::error::VolumeError;
use crate::store::Cooling;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;
use xsan_types::{ErrorKind, RegisterChange, RegisterView, SegmentName};

/// Journals are neither scrubbed nor moved to the cold tier, so even a small segment is sealed after this time.
const SMALL_SEGMENT_OPEN_FOR: Duration = Duration::from_secs(24 * 3600);

/// Why the loop woke up.
#[expect(clippy::large_enum_variant, reason = "made and taken apart at once")]
enum Wakeup {
    Event(Event),
    Requests,
    /// A reader suspects a journal member.
    Suspects,
    /// A guest has read from the cold tier, or encryption has changed.
    Cleaner,
    Stop,
}

pub(super) struct Owner {
    shared: Arc<Shared>,
    writer: Writer,
    register: RegisterClient,
    checkpoints: Checkpointer,
    reclaimer: Reclaimer,
    conversion: Conversion,
    reconciler: Reconciler,
    cleaner: Cleaner,
    tiering: Tiering,
    repair: ShardRepair,
    resizer: Resizer,
    pins: Pins,
    barrier: Barrier,
    /// They are answered when no frozen segment is left.
    seal_waiters: Vec<Done>,
    has_idle_timer: bool,
    /// [`Event::SealSmallSegment`] is scheduled.
    has_seal_timer: bool,
}

impl Owner {
    pub(super) fn new(shared: Arc<Shared>, recovered: Recovered) -> Self {
        Self {
            writer: Writer::new(Arc::clone(&shared), recovered.set),
            register: RegisterClient::new(recovered.register),
            checkpoints: Checkpointer::default(),
            reclaimer: Reclaimer::new(recovered.dead),
            conversion: Conversion::default(),
            reconciler: Reconciler::default(),
            cleaner: Cleaner::default(),
            tiering: Tiering::default(),
            repair: ShardRepair::default(),
            resizer: Resizer::default(),
            pins: Pins::default(),
            barrier: Barrier::default(),
            seal_waiters: Vec::new(),
            has_idle_timer: false,
            has_seal_timer: false,
            shared,
        }
    }

    /// Runs until the volume is closed or fenced.
    pub(super) async fn run(mut self) {
        self.start();
        loop {
            match std::future::poll_fn(|context| self.poll(context)).await {
                Wakeup::Stop => break,
                Wakeup::Event(Event::Write(event)) if self.writer.is_early_answer(&event) => {
                    self.writer.handle(event);
                    continue;
                }
                Wakeup::Event(event) => self.handle(event),
                Wakeup::Requests => self.writer.take_requests(),
                Wakeup::Suspects => self.writer.check_suspects(),
                Wakeup::Cleaner => self.wake_cleaner(),
            }
            self.advance();
            self.shared.note_activity();
            // Calls that fail immediately can produce events without end. Let other tasks run.
            tokio::task::coop::consume_budget().await;
        }
        self.shared.env.pin_to_worker(false);
        self.fail_requests();
        self.shared.note_activity();
    }

    fn start(&mut self) {
        let cx = &self.writer.cx;
        // Watch first, so that no change of the target pool is missed.
        cx.watch(self.shared.store.changes(), Event::NodesChanged);
        self.reclaimer.target_pool.update(&self.shared);
        clean::watch_shortages(cx);
        tier::watch_policy(cx);
        self.repair.start_pass(cx);
        self.checkpoints.schedule_upkeep(cx);
        self.cleaner.start(cx);
        if self.shared.encryption().is_converting {
            self.shared.wake_cleaner();
        }
        self.check_tiering();
        self.reclaimer.reclaim(&self.writer.cx);
        self.reconciler.schedule(&self.writer.cx);
        // Nodes that returned during the failover are not reported as a change.
        self.writer.cx.push(std::future::ready(Event::Set(SetEvent::RetryGrow)));
    }

    fn poll(&mut self, context: &mut std::task::Context<'_>) -> Poll<Wakeup> {
        self.shared.register_waker(context.waker());
        Poll::Ready(if self.shared.is_stopped() {
            Wakeup::Stop
        } else if let Poll::Ready(Some(event)) = self.writer.cx.poll_event(context) {
            Wakeup::Event(event)
        } else if self.shared.has_suspects() {
            Wakeup::Suspects
        } else if self.shared.take_cleaner_wakeup() {
            Wakeup::Cleaner
        } else if self.writer.has_work(self.backpressure()) {
            Wakeup::Requests
        } else {
            return Poll::Pending;
        })
    }

    fn handle(&mut self, event: Event) {
        let cx = &self.writer.cx;
        match event {
            Event::Write(event) => {
                if let Some(outcome) = self.writer.handle(event) {
                    segment_sealed(&self.writer.cx, &mut self.checkpoints, &mut self.repair, outcome);
                }
            }
            Event::Set(event) => self.writer.handle_set_event(event, &mut self.register),
            Event::Clean(event) => self.cleaner.handle(&mut handles(&self.writer, &mut self.checkpoints), event),
            Event::Tier(event) => self.handle_tier_event(event),
            Event::Reconcile(event) => {
                let degraded = self.shared.index.hole_count();
                let is_in_log = &|name: &SegmentName| self.writer.is_in_log(name);
                let (register, reclaimer, repair) = (self.register.current(), &mut self.reclaimer, &mut self.repair);
                self.reconciler.handle(&mut reconcile::Handles { cx, register, is_in_log, reclaimer, repair }, event);
                self.checkpoints.note_repairs(cx, degraded);
            }
            Event::Barrier(event) => {
                if let Some((request, reply)) = self.barrier.handle(event) {
                    self.pin(request);
                    reply.send(&self.writer.cx);
                }
            }
            Event::TailDiscarded(event) => {
                self.resizer.tail_discarded(&self.shared, event);
                self.begin_resize();
            }
            Event::Repaired(result) => {
                let degraded = self.shared.index.hole_count();
                if self.repair.finish(&self.shared, result) {
                    self.checkpoints.schedule_after_loss(cx, self.writer.oldest_in_manifest());
                }
                self.checkpoints.note_repairs(cx, degraded);
                self.repair.start_next(cx);
            }
            Event::RetryRepair => self.repair.retry(cx),
            Event::RetryReclaim => self.reclaimer.retry(cx),
            Event::CheckpointBuilt(Ok(reference)) => self.checkpoints.built(reference),
            Event::CheckpointBuilt(Err(error)) => {
                // It may have hit a lost page, so the next one reads no more than it must.
                self.shared.index.read_less(true);
                self.cleaner.note_unavailable(error.kind() == ErrorKind::Unavailable);
                self.checkpoint_failed(&error);
            }
            Event::Registered(purpose, answer) => {
                if let Some(result) = self.register.finish(&self.shared, answer) {
                    self.registered(purpose, result);
                    self.cleaner.add_up(&self.writer.cx);
                }
            }
            Event::SpaceChecked { found } => {
                let is_cleaning = self.cleaner.is_running() || self.cleaner.is_counting(&self.shared);
                self.writer.space_checked(found, !self.checkpoints.is_idle() || is_cleaning);
            }
            Event::StallCheck(due) => self.writer.check_stall(due, self.lasting_backpressure()),
            Event::Idle(next_batch) => self.idle(next_batch),
            Event::SealSmallSegment => {
                self.has_seal_timer = false;
                self.writer.rotate_all();
            }
            Event::NodesChanged => self.nodes_changed(),
            Event::Nothing => {}
        }
    }

    /// Restores the invariants after any change.
    fn advance(&mut self) {
        self.writer.acknowledge();
        self.writer.renew_set(&self.register);
        self.writer.overtake_paced_writes(self.backpressure());
        while self.writer.takes_requests(self.backpressure()) && self.writer.has_backlog() {
            // New requests join those that have waited.
            self.writer.take_requests();
            if self.writer.waits_for_more() || !self.build_batch() {
                break;
            }
            self.cleaner.note_written(&self.writer.cx, self.writer.written_bytes());
            self.writer.overtake_paced_writes(self.backpressure());
        }
        self.barrier.advance(&self.writer.cx, self.checkpoints.is_idle(), self.writer.is_drained());
        self.free_space();
        if self.cleaner.is_check_due(self.writer.written_bytes()) {
            self.wake_cleaner();
        }
        self.writer.start_seals();
        if !self.seal_waiters.is_empty() && self.writer.sealing() == 0 {
            self.seal_waiters.drain(..).for_each(|done| done.send(Ok(())));
        }
        self.writer.advance_flushes();
        self.advance_checkpoint();
        // A snapshot keeps the size that the volume had at its cut.
        if self.register_is_free() && !self.pins.has_next() {
            self.resizer.write_register(&self.writer.cx, &mut self.register);
        }
        if self.register_is_free() {
            self.pins.write_register(&self.writer.cx, &mut self.register);
        }
        self.advance_close();
        self.start_idle_timer();
        self.writer.start_stall_timer(self.lasting_backpressure());
        self.writer.sample_activity();
        // Appends keep their order only on the connections of one worker.
        self.shared.env.pin_to_worker(self.writer.is_appending());
    }

    /// What can stall the volume. A move cannot: it waits only for appends, which are watched themselves.
    fn lasting_backpressure(&self) -> Backpressure {
        Backpressure { is_held: self.barrier.holds_writes(), ..self.backpressure() }
    }

    fn backpressure(&self) -> Backpressure {
        Backpressure {
            is_delta_full: self.checkpoints.is_delta_full(),
            is_held: self.barrier.holds_writes() || self.shared.env.is_moving(),
            is_paced: self.cleaner.delays_writes(),
        }
    }

    /// Not during a set change: the new members have received the log as it was, so the next write must be theirs.
    fn register_is_free(&self) -> bool {
        !self.register.is_busy() && !self.writer.claims_register()
    }

    /// Builds and sends one batch from the backlog. Returns `false` if there was nothing to send.
    fn build_batch(&mut self) -> bool {
        let mut batch = self.writer.begin_batch();
        while let Some(request) =
            self.writer.fill_batch(&mut batch, &mut |cx, bytes| self.checkpoints.note_trimmed(cx, bytes))
        {
            self.control(request);
        }
        self.writer.send_batch(batch)
    }

    /// Executes a request that is not guest I/O, between two batches.
    fn control(&mut self, Request { operation, done }: Request) {
        match operation {
            Operation::Seal => {
                self.writer.rotate_all();
                self.seal_waiters.push(done);
            }
            Operation::ReviewSet => {
                self.writer.grow_set_soon();
                done.send(Ok(()));
            }
            Operation::Resize { size, only_grows } => {
                self.resizer.enqueue(size, only_grows, done);
                self.begin_resize();
            }
            Operation::Checkpoint(upkeep) => {
                self.checkpoints.request(upkeep, done);
                self.begin_checkpoint();
            }
            Operation::Pin(pinned) => self.pin(PinRequest { pinned, done }),
            Operation::Hold(channels, pinned) => self.barrier.enter(channels, PinRequest { pinned, done }),
            Operation::Unpin(roots) => self.pins.unpin(roots, done),
            Operation::Flatten(flattens) => {
                self.shared.index.set_flattening(flattens);
                if flattens {
                    self.cleaner.flatten(&mut handles(&self.writer, &mut self.checkpoints));
                }
                done.send(Ok(()));
            }
            Operation::Close => {
                self.writer.closing = Some(done);
                self.cleaner.stop();
            }
            Operation::Write { .. } | Operation::Zero { .. } | Operation::Flush => unreachable!("part of a batch"),
        }
    }

    fn registered(&mut self, purpose: Purpose, result: Result<(), VolumeError>) {
        match purpose {
            Purpose::Checkpoint { border } => match result {
                Ok(()) => self.checkpoint_registered(border),
                Err(error) => self.checkpoint_failed(&error),
            },
            Purpose::Set(set) => {
                let on_sealed =
                    &mut |cx: &_, outcome| segment_sealed(cx, &mut self.checkpoints, &mut self.repair, outcome);
                self.writer.set_registered(set, result, self.register.current().generation, on_sealed);
            }
            Purpose::Size { size, done } => {
                self.resizer.registered(&self.shared, size, done, result);
                self.begin_resize();
            }
            Purpose::Pin => {
                self.checkpoints.end_pinning();
                self.pins.finish(result.and(self.register.current().checkpoint.ok_or(VolumeError::Closed)));
                self.cleaner.checkpoint_ended(&mut handles(&self.writer, &mut self.checkpoints));
            }
            Purpose::Unpin(done) => {
                if result.is_ok() {
                    self.checkpoints.schedule_reclaim(&self.writer.cx);
                    self.cleaner.pin_released(&self.writer.cx);
                }
                done.send(result);
            }
            Purpose::HandOver => self.handed_over(result),
        }
    }

    fn nodes_changed(&mut self) {
        self.writer.cx.watch(self.shared.store.changes(), Event::NodesChanged);
        self.cleaner.retry_unreadable(&self.shared);
        let has_new_pool = self.reclaimer.target_pool.update(&self.shared);
        if has_new_pool {
            // New data goes to the new pool.
            self.writer.rotate();
        }
        self.shared.unchecked.store(true, Ordering::Relaxed);
        self.repair.start_pass(&self.writer.cx);
        self.writer.nodes_changed();
        self.reconciler.schedule(&self.writer.cx);
        if has_new_pool || self.cleaner.depends_on_nodes(&self.shared) {
            self.wake_cleaner();
        }
        self.check_tiering();
    }

    fn advance_conversion(&mut self) {
        if self.conversion.update(&self.shared) {
            self.checkpoints.schedule(&self.writer.cx, Duration::ZERO);
        }
    }

    fn wake_cleaner(&mut self) {
        if self.shared.jobs.has_cold_garbage.load(Ordering::Relaxed) {
            self.reconciler.list_bucket(&self.writer.cx);
        }
        self.advance_conversion();
        self.cleaner.wake(&mut handles(&self.writer, &mut self.checkpoints));
    }

    fn handle_tier_event(&mut self, event: TierEvent) {
        let cx = &self.writer.cx;
        if matches!(event, TierEvent::PolicyChanged) {
            // The pool may have a bucket now, or a different one.
            tier::watch_policy(cx);
            self.cleaner.retry_unreadable(&self.shared);
            self.reconciler.list_bucket(cx);
            self.wake_cleaner();
            if self.writer.has_small_segment() && self.shared.store.cooling() != Cooling::Never {
                self.writer.rotate();
            }
        }
        if self.tiering.handle(&self.writer.cx, &mut self.checkpoints, event) {
            self.check_tiering();
        }
    }

    fn check_tiering(&mut self) {
        // It is the cleaner that copies data back from the bucket.
        if self.tiering.check(&self.writer.cx, &mut self.checkpoints, self.writer.closing.is_some()) {
            self.wake_cleaner();
        }
    }

    /// While writes wait for space, a checkpoint and the cleaner try to free some (docs/design/space.md#waiting-for-space).
    fn free_space(&mut self) {
        if self.writer.needs_space() {
            // Without changes since the last checkpoint, another one frees nothing.
            if self.shared.index.delta_bytes() > 0 && self.checkpoints.may_retry(&self.shared) {
                self.begin_checkpoint();
            }
            self.wake_cleaner();
            self.writer.wait_for_space();
        }
    }

    fn begin_resize(&mut self) {
        if let Some(request) = self.resizer.begin(&self.writer.cx) {
            self.writer.discard_tail(request);
        }
    }

    fn pin(&mut self, request: PinRequest) {
        self.pins.enqueue(request);
        self.begin_checkpoint();
    }

    fn begin_checkpoint(&mut self) {
        if self.checkpoints.is_idle() && !self.barrier.holds_checkpoints() {
            self.checkpoints.begin(self.writer.written_bytes());
            self.pins.cut();
            self.writer.cut();
        }
    }

    /// Moves the current checkpoint to its next stage, or begins one that is due.
    fn advance_checkpoint(&mut self) {
        if self.register_is_free() {
            self.checkpoints.write_register(&self.writer.cx, &mut self.register);
        }
        let is_pin_waiting = self.pins.wants_checkpoint();
        let activity = Activity {
            written_bytes: self.writer.written_bytes(),
            manifest_segments: self.writer.manifest_segments(),
            is_pin_waiting,
            is_awaited: is_pin_waiting
                || self.pins.has_next()
                || self.barrier.holds_checkpoints()
                || self.writer.closing.is_some(),
            is_cleaning: self.cleaner.is_running(),
        };
        if self.checkpoints.check_due(&self.shared, activity) {
            self.begin_checkpoint();
            // This may be the last event for a while.
            self.writer.start_seals();
        }
        self.cleaner.note_checkpoint_waiting(self.checkpoints.is_sealing());
        // The name of a copy that is not listed yet would be decided, or assigned again (P7).
        if self.checkpoints.is_sealing()
            && !self.cleaner.is_copying()
            && let Some(border) = self.writer.sealed_border()
        {
            tier::note_access_times(&self.shared);
            self.shared.index.expect_pin(self.pins.has_next());
            self.checkpoints.build(&self.writer.cx, border, self.writer.closing.is_some());
        }
    }

    fn checkpoint_failed(&mut self, error: &VolumeError) {
        self.checkpoints.fail(&self.writer.cx, error);
        self.cleaner.abort_pass(&mut handles(&self.writer, &mut self.checkpoints), "a checkpoint failed");
        self.pins.finish(Err(error.clone()));
        self.checkpoints.take_waiters().for_each(|done| done.send(Err(error.clone())));
    }

    fn checkpoint_registered(&mut self, border: u64) {
        self.checkpoints.install(&self.shared, self.pins.has_next());
        self.writer.trim_manifest(border);
        let dead = self.checkpoints.take_dead(&self.writer.cx, border, self.writer.oldest_in_manifest());
        if !dead.is_empty() {
            self.writer.note_space_freed();
            self.cleaner.await_deletion(&self.writer.cx);
        }
        let cx = &self.writer.cx;
        self.reclaimer.target_pool.note_border(border);
        self.reclaimer.delete(cx, dead);
        self.tiering.checkpoint_registered(cx);
        self.reconciler.checkpoint_registered(cx);
        self.cleaner.checkpoint_ended(&mut handles(&self.writer, &mut self.checkpoints));
        // The checkpoint's own segments may have been sealed with missing shards, which nothing else reports.
        self.repair.add_new_segments(cx);
        self.conversion.note_border(border);
        self.advance_conversion();
        self.checkpoints.take_waiters().for_each(|done| done.send(Ok(())));
    }

    fn start_idle_timer(&mut self) {
        let next_batch = self.writer.next_batch();
        if !self.has_idle_timer
            && (!self.cleaner.is_quiet(next_batch)
                || self.writer.has_open_segment() && !self.writer.has_small_segment())
        {
            self.has_idle_timer = true;
            self.writer.cx.after(self.shared.tuning.idle_seal_after, Event::Idle(next_batch));
        }
    }

    fn idle(&mut self, next_batch: u64) {
        self.has_idle_timer = false;
        let has_load_fallen = self.cleaner.note_period(&self.shared, self.writer.written_bytes());
        if next_batch == self.writer.next_batch() && self.writer.is_drained() {
            self.seal_unless_small();
            // Other volumes may need the space of dead data, and lost data may have been overwritten.
            let may_end_loss = self.shared.segments_lost() > 0 && self.shared.index.delta_bytes() > 0;
            if self.checkpoints.is_worthwhile(&self.shared, self.writer.written_bytes()) || may_end_loss {
                self.begin_checkpoint();
            }
            self.cleaner.note_quiet(next_batch);
            self.wake_cleaner();
        } else if has_load_fallen {
            self.wake_cleaner();
        }
    }

    /// A guest that writes a block now and then would otherwise get a segment for each.
    fn seal_unless_small(&mut self) {
        if !self.writer.has_small_segment() || !self.shared.memory.is_plenty() {
            return self.writer.rotate_all();
        }
        self.writer.flush_in_background();
        if !std::mem::replace(&mut self.has_seal_timer, true) {
            let cold_after = if let Cooling::After(time) = self.shared.store.cooling() { time } else { Duration::MAX };
            self.writer.cx.after(SMALL_SEGMENT_OPEN_FOR.min(cold_after), Event::SealSmallSegment);
        }
    }

    /// A close writes the backlog, seals everything, writes a checkpoint, and registers a set without members (P3, P10).
    fn advance_close(&mut self) {
        if self.writer.closing.is_none() {
            return;
        }
        while self.writer.has_backlog() && self.build_batch() {}
        // The client repeats these writes at the next owner.
        self.writer.refuse_space_waiters();
        if !self.resizer.is_idle() || !self.writer.seal_for_close() || !self.checkpoints.is_idle() {
            return;
        }
        if self.writer.oldest_in_manifest().is_some() {
            if self.checkpoints.may_retry(&self.shared) {
                self.begin_checkpoint();
                self.advance_checkpoint();
            }
        } else if self.register_is_free() {
            // From now on a new owner asks no member, so the old members must not confirm any read (P8).
            self.shared.pause_reads(true);
            self.register.write(&self.writer.cx, RegisterChange::Set(None), Purpose::HandOver);
        }
    }

    fn handed_over(&mut self, result: Result<(), VolumeError>) {
        let Some(done) = self.writer.closing.take() else { return };
        // Only this owner can declare its generation finished: in the register, it looks like one that has just been taken.
        let generation = self.register.current().generation.next();
        let view = RegisterView { volume: self.shared.id, generation, set: None, deleted: false };
        let report = result.is_ok().then(|| self.shared.store.registered(view));
        self.shared.env.spawn("volume-handed-over", async move {
            if let Some(report) = report {
                let _ = report.await;
            }
            done.send(result);
        });
        self.shared.stop(Health::Closed);
    }

    fn fail_requests(&mut self) {
        let mut waiting = self.writer.take_waiters();
        waiting.extend(self.checkpoints.take_waiters());
        waiting.extend(self.pins.take_waiters());
        waiting.extend(self.writer.closing.take());
        waiting.append(&mut self.seal_waiters);
        waiting.extend(self.resizer.take_waiters());
        waiting.extend(self.shared.close_queue().into_iter().map(|request| request.done));
        waiting.into_iter().for_each(|done| done.send(Err(self.shared.final_error())));
    }
}

fn handles<'a>(writer: &'a Writer, checkpoints: &'a mut Checkpointer) -> clean::Handles<'a> {
    let (written_bytes, next_batch) = (writer.written_bytes(), writer.next_batch());
    clean::Handles { cx: &writer.cx, checkpoints, written_bytes, next_batch, is_closing: writer.closing.is_some() }
}

fn segment_sealed(cx: &Context, checkpoints: &mut Checkpointer, repair: &mut ShardRepair, outcome: SealOutcome) {
    if let Some(name) = outcome.replaces {
        checkpoints.note_abandoned(cx, name);
    }
    if outcome.is_degraded {
        repair.add_new_segments(cx);
    }
}
