//! The shell around a replica's core: one task that owns core and files, fed by queues and a clock.
//!
//! Whatever waits is taken together, so that one flush serves all of it. Nothing runs when nothing happens: a group of one
//! voter sets no timer, a larger one ticks as often as its heartbeat needs.

use super::{
    Condition, GroupOptions, IndexAnswer, Mode, ProposalAnswer, RaftGroup, RaftTransport, Request, Shared, View,
    draw_replica,
};
use crate::copy::Position;
use crate::error::MetaError;
use crate::raft::core::{self, Answer, Core, Fault, MembershipError, Write};
use crate::raft::elections::Guard;
use crate::raft::entry::{LogEntry, ReplicaId};
use crate::raft::files::{self, Files};
use crate::raft::format::{HardState, encode_raft_snapshot};
use crate::raft::known::{HISTORY_FILE, KnownHistory};
use crate::raft::machine::Machine;
use crate::raft::message::{MessageError, decode};
use crate::raft::requests::Ticket;
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Moment};

/// Requests that wait for the task; further callers wait for a place.
const QUEUE_REQUESTS_MAX: usize = 256;
/// Messages that wait for the task; further ones are dropped, as the network may do: what they said is said again.
const QUEUE_MESSAGES_MAX: usize = 1024;
/// Messages taken before what they ask for is done.
const BATCH_MESSAGES_MAX: usize = 64;
/// The pause after a failed write.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// How long a proposal is repeated although its future was dropped. That covers an election.
const UNAWAITED_FOR: Duration = Duration::from_secs(2);

impl Mode {
    fn core(self, env: &Env, stored: core::Stored, options: GroupOptions) -> Core {
        let guard = (self == Self::Guarded).then(Guard::default);
        Core::with_guard(stored, options.ticks, env.random(), options.automatic_voters, guard)
    }
}

impl RaftGroup {
    pub(super) async fn start(
        env: &Env,
        (files, stored): (Files, core::Stored),
        transport: Arc<dyn RaftTransport>,
        options: GroupOptions,
        mode: Mode,
        known: Arc<KnownHistory>,
    ) -> Self {
        let core = mode.core(env, stored, options);
        let (requests, request_queue) = mpsc::channel(QUEUE_REQUESTS_MAX);
        let (messages, message_queue) = mpsc::channel(QUEUE_MESSAGES_MAX);
        let status = core.status();
        let replica = status.replica;
        tracing::info!(%replica, index = status.applied, term = status.term, "opened the metadata replica");
        let shared = Arc::new(Shared {
            replica: AtomicU64::new(replica.0),
            view: Mutex::new(View::new(Position::of(core.machine()), Arc::clone(&core.machine().state))),
            condition: Mutex::default(),
            known,
            has_asked: AtomicBool::new(false),
            takes_messages: AtomicBool::new(mode != Mode::Guarded),
            applied: watch::Sender::new(status.applied),
            status: watch::Sender::new(status),
        });
        let mut shell = Shell {
            env: env.clone(),
            core,
            snapshot_at_bytes: files.bytes() + options.log_bytes_max,
            files,
            transport,
            shared: Arc::clone(&shared),
            options,
            requests: request_queue,
            messages: message_queue,
            waiting: BTreeMap::new(),
            next_ticket: 0,
            snapshot_answers: Vec::new(),
            storing: None,
            closing: None,
            mode,
            stored_evidence: Default::default(),
        };
        shell.drive().await;
        // A halted host has applied only its own log. It needs the addresses of the others.
        shell.publish_view();
        env.spawn("meta raft", shell.run());
        Self { requests, messages, shared }
    }
}

enum Waiter {
    Proposal(ProposalAnswer),
    Read(IndexAnswer),
}

impl Waiter {
    fn give_up(self) {
        match self {
            Self::Proposal(answer) => drop(answer.send(Err(MetaError::NoAnswer))),
            Self::Read(answer) => drop(answer.send(Err(MetaError::NoAnswer))),
        }
    }
}

type Stored = (Machine, Arc<[u8]>, io::Result<()>);

/// The task's state.
struct Shell {
    env: Env,
    core: Core,
    files: Files,
    transport: Arc<dyn RaftTransport>,
    shared: Arc<Shared>,
    options: GroupOptions,
    requests: mpsc::Receiver<Request>,
    messages: mpsc::Receiver<(ReplicaId, Vec<u8>)>,
    /// Callers by ticket. Bounded by what the core takes.
    waiting: BTreeMap<Ticket, (Moment, Waiter)>,
    next_ticket: Ticket,
    snapshot_answers: Vec<IndexAnswer>,
    /// A snapshot being written beside the log; never two, and never while another one is installed.
    storing: Option<oneshot::Receiver<Stored>>,
    /// Size of the log at which the next snapshot is due.
    snapshot_at_bytes: u64,
    closing: Option<oneshot::Sender<()>>,
    mode: Mode,
    /// What [`Shell::store_evidence`] has stored: whether the history has diverged, and where it ends.
    stored_evidence: (bool, (u64, u64)),
}

enum Event {
    Tick,
    History,
    Stored(Option<Stored>),
    Message((ReplicaId, Vec<u8>)),
    Request(Option<Request>),
}

impl Shell {
    async fn run(mut self) {
        let mut timer: Option<BoxFuture<'static, ()>> = None;
        // When the next tick is due, and when the timer fires.
        let (mut due, mut armed): (Option<Moment>, Option<Moment>) = (None, None);
        let mut ended = false;
        while !ended && self.closing.is_none() {
            let (now, tick) = (self.env.now(), self.options.tick);
            due = self.core.needs_ticks().then(|| due.unwrap_or(now.after(tick)));
            // Quiet ticks are counted at the next event, so that an idle follower wakes only for the leader's heartbeats.
            let quiet = if self.waiting.is_empty() { self.core.quiet_ticks() } else { 0 };
            let wake_at = due.map(|due| due.after(tick * quiet));
            if wake_at != armed {
                (timer, armed) = (wake_at.map(|at| self.env.sleep(at.since(now))), wake_at);
            }
            let event = self.next(&mut timer).await;
            self.withdraw_abandoned();
            self.update_guard();
            for _ in 0..quiet {
                let Some(passed) = due.filter(|due| *due <= self.env.now()) else { break };
                self.core.tick();
                due = Some(passed.after(tick));
            }
            match event {
                Event::Tick => {
                    (timer, due, armed) = (None, None, None);
                    self.core.tick();
                }
                Event::History => {}
                Event::Stored(stored) => self.stored(stored).await,
                Event::Message(message) => self.take_messages(message),
                Event::Request(None) => ended = true,
                Event::Request(request) => self.take_requests(request),
            }
            self.drive().await;
            if let Some(damage) = self.repairable_fault().map(ToString::to_string) {
                self.replace(damage).await;
            }
            self.store_evidence().await;
        }
        self.end().await;
    }

    /// Tells the core what the host has learned from its disks and peers.
    fn update_guard(&mut self) {
        let Some(guard) = &mut self.core.guard else { return };
        guard.has_asked |= self.shared.has_asked.load(Ordering::Acquire);
        self.core.set_committed(self.shared.known.end());
        if self.check_history() {
            self.core.elect_itself();
        }
    }

    /// Compares what the core has applied with the known history, and stops it if there are two. Returns whether there is one.
    fn check_history(&mut self) -> bool {
        let Some(guard) = &mut self.core.guard else { return true };
        let (digests, known) = (std::mem::take(&mut guard.digests), &self.shared.known);
        known.follow(self.core.machine(), digests, self.core.log_end());
        if let Some(fault @ Fault::Conflict { .. }) = self.core.fault() {
            known.diverge(fault);
        }
        let has_diverged = known.has_diverged();
        if has_diverged && self.core.fault().is_none() {
            // No caller may act on an entry of the other history.
            self.core.answers.clear();
            self.core.fail(Fault::Diverged);
            std::mem::take(&mut self.waiting).into_values().for_each(|(_, waiter)| waiter.give_up());
        }
        !has_diverged
    }

    /// Stores a divergence, or committed entries that no leader supplies. The host that has shown them may be gone after a restart.
    async fn store_evidence(&mut self) {
        let known = &self.shared.known;
        let evidence = (known.has_diverged(), known.end());
        let is_needed = evidence.0 || (self.core.leader().is_none() && known.is_ahead_of_replica());
        // After an error, the next tick tries again.
        if is_needed
            && evidence != self.stored_evidence
            && self.files.directory().replace_atomic(HISTORY_FILE, known.file()).await.is_ok()
        {
            self.stored_evidence = evidence;
        }
    }

    /// Keeps the last step of a stopped operation from taking effect when the quorum returns (RFC 0085).
    fn withdraw_abandoned(&mut self) {
        let old = self.waiting.iter().take_while(|(_, (since, _))| self.env.now().since(*since) >= UNAWAITED_FOR);
        let abandoned = old.filter(|(_, (_, waiter))| matches!(waiter, Waiter::Proposal(answer) if answer.is_closed()));
        for ticket in abandoned.map(|(ticket, _)| *ticket).collect::<Vec<_>>() {
            self.waiting.remove(&ticket);
            self.core.withdraw(ticket);
        }
    }

    fn repairable_fault(&self) -> Option<&Fault> {
        let is_replaced = |_: &&Fault| self.mode != Mode::Plain && !self.shared.known.has_diverged();
        self.core.fault().filter(|fault| matches!(fault, Fault::LogLost { .. })).filter(is_replaced)
    }

    /// Continues as an empty replica under a new id.
    async fn replace(&mut self, damage: String) {
        if let Some(storing) = self.storing.take() {
            storing.await.ok();
        }
        self.refuse_snapshots();
        let directory = Arc::clone(self.files.directory());
        let (mut files, stored) = files::replacement(directory, draw_replica(&self.env), self.core.cluster);
        // The old files can still be opened. They must be gone before the group learns the new id and removes the old one.
        while let Err(error) = files.create().await {
            tracing::error!(%error, "cannot replace the damaged metadata replica");
            if !self.survive(error).await {
                self.mode = Mode::Plain;
                return self.give_out();
            }
        }
        self.core = self.mode.core(&self.env, stored, self.options);
        self.snapshot_at_bytes = files.bytes() + self.options.log_bytes_max;
        self.files = files;
        tracing::warn!(replica = %self.core.replica, damage, "replaced the damaged metadata replica with an empty one");
        *self.shared.condition() = Condition { damage: Some(damage), ..Condition::default() };
        self.shared.replica.store(self.core.replica.0, Ordering::Relaxed);
        self.shared.status.send_replace(self.core.status());
    }

    /// The clock goes first: messages without end must not stop it.
    async fn next(&mut self, timer: &mut Option<BoxFuture<'static, ()>>) -> Event {
        let takes_messages = self.shared.takes_messages.load(Ordering::Acquire);
        tokio::select! {
            biased;
            () = ready_or_never(timer.as_mut()) => Event::Tick,
            stored = ready_or_never(self.storing.as_mut()) => Event::Stored(stored.ok()),
            () = self.shared.known.changed.notified() => Event::History,
            Some(message) = self.messages.recv(), if takes_messages => Event::Message(message),
            request = self.requests.recv(), if !self.core.is_full() => Event::Request(request),
        }
    }

    fn take_messages(&mut self, first: (ReplicaId, Vec<u8>)) {
        let mut batch = vec![first];
        while batch.len() < BATCH_MESSAGES_MAX
            && let Ok(message) = self.messages.try_recv()
        {
            batch.push(message);
        }
        for (from, bytes) in batch {
            match decode(&bytes).and_then(|message| self.core.deliver(from, message)) {
                Ok(()) => {}
                // The group writes to a replaced replica until it has removed it.
                Err(error @ MessageError::Recipient(_)) => tracing::debug!(%from, %error, "dropped a message"),
                Err(error) => tracing::warn!(%from, %error, "dropped a message"),
            }
        }
    }

    fn take_requests(&mut self, first: Option<Request>) {
        let mut next = first;
        while let Some(request) = next {
            self.take_request(request);
            next = if self.core.is_full() || self.closing.is_some() { None } else { self.requests.try_recv().ok() };
        }
    }

    fn take_request(&mut self, request: Request) {
        self.next_ticket += 1;
        let ticket = self.next_ticket;
        match request {
            Request::Propose { envelope, answer } => {
                self.waiting.insert(ticket, (self.env.now(), Waiter::Proposal(answer)));
                self.core.propose(ticket, envelope);
            }
            Request::Read { answer } => {
                self.waiting.insert(ticket, (self.env.now(), Waiter::Read(answer)));
                self.core.read(ticket);
            }
            Request::Snapshot { answer } => self.snapshot_answers.push(answer),
            // A caller that is gone needs no answer; so everywhere below.
            Request::Members { steps, answer } => drop(answer.send(self.core.change_members(&steps))),
            Request::Transfer { to, answer } => drop(answer.send(self.core.transfer_lead(to))),
            Request::Close { answer } => self.closing = Some(answer),
        }
    }

    /// Does what follows from what was taken, until nothing is left.
    async fn drive(&mut self) {
        loop {
            let write = self.core.poll();
            self.give_out();
            let Some(write) = write.filter(|_| self.core.fault().is_none()) else { break };
            if !self.persist(&write).await {
                break;
            }
            self.core.written();
            self.give_out();
        }
        self.start_snapshot();
    }

    /// Shows the new state, answers, sends: in this order.
    fn give_out(&mut self) {
        if self.check_history() {
            self.publish_view();
        }
        // Who the members are changes with the index only.
        let changed = {
            let shown = self.shared.status.borrow();
            (shown.term, shown.leader, shown.applied, shown.faulty) != self.core.glance()
        };
        // A fault that will be repaired is not published: the daemon would exit.
        if changed && self.repairable_fault().is_none() {
            if self.core.machine().index > 0 && self.shared.condition().damage.take().is_some() {
                tracing::info!(replica = %self.core.replica, "the metadata replica was repaired");
            }
            self.shared.status.send_replace(self.core.status());
        }
        for answer in self.core.take_answers() {
            match answer {
                Answer::Proposed(ticket, outcome) => {
                    if let Some((_, Waiter::Proposal(answer))) = self.waiting.remove(&ticket) {
                        answer.send(outcome).ok();
                    }
                }
                Answer::Read(ticket, index) => {
                    if let Some((_, Waiter::Read(answer))) = self.waiting.remove(&ticket) {
                        answer.send(index).ok();
                    }
                }
            }
        }
        for (to, message) in self.core.take_outbox() {
            self.transport.send(to, message);
        }
    }

    fn publish_view(&mut self) {
        let position = Position::of(self.core.machine());
        let mut view = self.shared.view();
        if position <= view.position {
            return;
        }
        for (index, envelope) in self.core.changes.drain(..) {
            view.history.push(index, envelope);
        }
        (view.position, view.state) = (position, Arc::clone(&self.core.machine.state));
        drop(view);
        self.shared.applied.send_replace(position.index);
    }

    /// Makes a write durable, however long that takes; `false`: the replica has stopped.
    async fn persist(&mut self, write: &Write) -> bool {
        if matches!(write, Write::Install { .. }) {
            // A snapshot of our own that is still being written must not end up over the newer one.
            if let Some(storing) = self.storing.take() {
                storing.await.ok();
            }
            self.refuse_snapshots();
        }
        // The header must get a start count that the core has raised.
        let mut may_append = self.files.start() == self.core.start;
        loop {
            let result = match write {
                Write::Append { state, entries } if may_append => self.files.append(state, entries).await,
                Write::Append { state, entries } => self.rewrite_and_append(state, entries).await,
                Write::Install { snapshot, base, state, entries } => {
                    let result = self.files.install(Arc::clone(snapshot), *base, state, entries).await;
                    self.snapshot_at_bytes = self.files.bytes() + self.options.log_bytes_max;
                    result
                }
            };
            match result {
                Ok(()) => {
                    self.note_write(None);
                    return true;
                }
                Err(error) => {
                    may_append &= is_out_of_space(&error);
                    if !self.survive(error).await {
                        return false;
                    }
                }
            }
        }
    }

    /// After an I/O error the content of the log is unknown, and a second flush would prove nothing. So it is replaced from memory.
    async fn rewrite_and_append(&mut self, state: &HardState, entries: &[LogEntry]) -> io::Result<()> {
        let (header, stored_state, stored) = self.core.stored_log();
        self.files.create().await?;
        self.files.replace(&header, &stored_state, &stored).await?;
        self.files.append(state, entries).await
    }

    fn note_write(&self, error: Option<&io::Error>) {
        let mut condition = self.shared.condition();
        condition.is_out_of_space = error.is_some_and(is_out_of_space);
        condition.write_error = error.filter(|error| !is_out_of_space(error)).map(ToString::to_string);
    }

    /// Pauses after a failed write, and gives all callers `NoAnswer`. Returns whether to try again. A replica that is not guarded
    /// waits only for space, and stops at any other error.
    async fn survive(&mut self, error: io::Error) -> bool {
        self.note_write(Some(&error));
        if !is_out_of_space(&error) && self.mode != Mode::Guarded {
            self.core.fail(Fault::Log(error));
            self.give_out();
            return false;
        }
        tracing::error!(%error, "cannot write the metadata log; retrying");
        self.core.give_up();
        self.give_out();
        let mut wait = self.env.sleep(RETRY_AFTER);
        loop {
            let request = tokio::select! {
                biased;
                () = &mut wait => return self.closing.is_none(),
                request = self.requests.recv(), if self.closing.is_none() => request,
                // Lost, as messages may be: this replica cannot say anything.
                _ = self.messages.recv() => continue,
            };
            match request {
                Some(Request::Propose { answer, .. }) => drop(answer.send(Err(MetaError::NoAnswer))),
                Some(Request::Read { answer } | Request::Snapshot { answer }) => {
                    drop(answer.send(Err(MetaError::NoAnswer)));
                }
                Some(Request::Members { answer, .. } | Request::Transfer { answer, .. }) => {
                    drop(answer.send(Err(MembershipError::Busy)));
                }
                Some(Request::Close { answer }) => {
                    self.closing = Some(answer);
                    return false;
                }
                None => {
                    self.closing = Some(oneshot::channel().0);
                    return false;
                }
            }
        }
    }

    /// Begins a snapshot when one is due; it is encoded and written beside everything else.
    fn start_snapshot(&mut self) {
        let asked = !self.snapshot_answers.is_empty() || self.core.wants_snapshot();
        let due = self.files.bytes() >= self.snapshot_at_bytes;
        if self.core.fault().is_some() || !self.files.exist() {
            return self.refuse_snapshots();
        }
        if self.storing.is_some() || !(asked || due) {
            return;
        }
        // If this fails, try again only after as much log again.
        self.snapshot_at_bytes = self.files.bytes() + self.options.log_bytes_max;
        let machine = self.core.machine().clone();
        let (done, storing) = oneshot::channel();
        self.storing = Some(storing);
        let (env, directory) = (self.env.clone(), Arc::clone(self.files.directory()));
        self.env.spawn("meta snapshot", async move {
            let (machine, bytes) = env
                .blocking(move || {
                    let bytes: Arc<[u8]> = encode_raft_snapshot(&machine).into();
                    (machine, bytes)
                })
                .await;
            let result = files::store_snapshot(directory, Arc::clone(&bytes)).await;
            // The replica is gone: so is who waits.
            done.send((machine, bytes, result)).ok();
        });
    }

    /// A snapshot was written, or not: cuts the log.
    async fn stored(&mut self, stored: Option<Stored>) {
        self.storing = None;
        let Some((machine, bytes, Ok(()))) = stored else {
            if let Some((_, _, Err(error))) = stored {
                tracing::warn!(%error, "cannot write a metadata snapshot; the log keeps growing");
            }
            return self.refuse_snapshots();
        };
        self.core.snapshot_stored(&machine, bytes);
        loop {
            let keep = usize::try_from(self.options.log_bytes_max / 4).unwrap_or(usize::MAX);
            let (header, state, entries) = self.core.shorter_log(keep);
            match self.files.replace(&header, &state, &entries).await {
                Ok(()) => {
                    self.note_write(None);
                    self.core.log_cut(header.base_index);
                    self.snapshot_at_bytes = self.files.bytes() + self.options.log_bytes_max;
                    for answer in self.snapshot_answers.drain(..) {
                        answer.send(Ok(machine.index)).ok();
                    }
                    return;
                }
                // Which of the two logs is there is not known, and whether it stays: nothing may be appended to either.
                Err(error) => {
                    if !self.survive(error).await {
                        return self.refuse_snapshots();
                    }
                }
            }
        }
    }

    fn refuse_snapshots(&mut self) {
        for answer in self.snapshot_answers.drain(..) {
            answer.send(Err(MetaError::NoAnswer)).ok();
        }
    }

    async fn end(mut self) {
        self.core.give_up();
        self.give_out();
        if let Some(storing) = self.storing.take() {
            // Whoever opens the directory next must not meet a snapshot still on its way.
            storing.await.ok();
        }
        let closing = self.closing.take();
        drop(self);
        if let Some(closing) = closing {
            closing.send(()).ok();
        }
    }
}

/// The future's output; for ever pending without one.
async fn ready_or_never<F: Future + Unpin>(future: Option<&mut F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
