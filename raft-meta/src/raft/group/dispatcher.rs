//! Feeds a replica's core from its queues and its clock, and passes on what it puts out. While the replica waits for its disk, an
//! observer takes its place.
//!
//! Whatever waits is taken together, so that one flush serves all of it. Nothing runs when nothing happens: a group of one
//! voter sets no timer, a larger one ticks as often as its heartbeat needs.

use super::suspension::{ClockReading, is_routine};
use super::{GroupOptions, IndexAnswer, ProposalAnswer, RaftTransport, Request, Shared};
use crate::copy::Position;
use crate::error::MetaError;
use crate::raft::core::{Answer, Core, Fault, MembershipError};
use crate::raft::entry::ReplicaId;
use crate::raft::machine::Machine;
use crate::raft::message::{MessageError, decode};
use crate::raft::requests::Ticket;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot::error::RecvError;
use tokio::sync::{mpsc, oneshot};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Moment};

/// Messages that wait for the task; further ones are dropped, as the network may do: what they said is said again.
pub(super) const QUEUE_MESSAGES_MAX: usize = 1024;
/// Messages taken before what they ask for is done.
const BATCH_MESSAGES_MAX: usize = 64;
/// How long a proposal is repeated although its future was dropped. That covers an election.
const UNAWAITED_FOR: Duration = Duration::from_secs(2);
/// A write that takes this long gets an observer.
const OBSERVED_AFTER: Duration = Duration::from_millis(500);
/// One that takes this much longer is reported.
const HUNG_AFTER: Duration = Duration::from_secs(10);
/// A voter lapses after this time without a leader. It is longer than an election, and shorter than the restore of a host.
const LAPSES_AFTER: Duration = Duration::from_secs(10);

/// A snapshot that was written beside the log, or not.
pub(super) type Stored = (Machine, Arc<[u8]>, io::Result<()>);
type Received = (ReplicaId, Vec<u8>);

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

enum Event {
    Tick,
    History,
    Stored(Result<Stored, RecvError>),
    Message(Received),
    Request(Option<Request>),
}

pub(super) struct Dispatcher {
    pub env: Env,
    /// The replica, or its observer.
    pub core: Core,
    /// The replica, while it has an observer.
    parked: Option<Core>,
    /// The messages that the observer has received. A replica that is only slow must not miss them.
    backlog: VecDeque<Received>,
    transport: Arc<dyn RaftTransport>,
    pub shared: Arc<Shared>,
    pub options: GroupOptions,
    /// See [`super::RaftGroup::open_guarded`]. Any other replica stops at a fault that Raft does not expect.
    pub is_guarded: bool,
    requests: mpsc::Receiver<Request>,
    messages: mpsc::Receiver<Received>,
    /// Callers by ticket. Bounded by what the core takes.
    waiting: BTreeMap<Ticket, (Moment, Waiter)>,
    next_ticket: Ticket,
    pub closing: Option<oneshot::Sender<()>>,
    /// When it last had a leader, or was silent.
    led_at: Moment,
    /// It is silent because it has lapsed.
    has_lapsed: bool,
    /// When the next tick is due.
    due: Option<Moment>,
    /// With the moment at which it fires.
    timer: Option<(Moment, BoxFuture<'static, ()>)>,
}

impl Dispatcher {
    pub fn new(
        env: &Env,
        core: Core,
        transport: Arc<dyn RaftTransport>,
        shared: &Arc<Shared>,
        options: GroupOptions,
        (requests, messages): (mpsc::Receiver<Request>, mpsc::Receiver<Received>),
    ) -> Self {
        Self {
            env: env.clone(),
            is_guarded: core.guard.is_some(),
            core,
            parked: None,
            backlog: VecDeque::new(),
            transport,
            shared: Arc::clone(shared),
            options,
            requests,
            messages,
            waiting: BTreeMap::new(),
            next_ticket: 0,
            closing: None,
            led_at: env.now(),
            has_lapsed: false,
            due: None,
            timer: None,
        }
    }

    /// Waits for the next event, and gives it to the core. The outcome of `storing` is returned instead. It may be cancelled.
    pub async fn handle_event(
        &mut self,
        storing: Option<&mut oneshot::Receiver<Stored>>,
    ) -> Option<Result<Stored, RecvError>> {
        let (now, tick) = (self.env.now(), self.options.tick);
        self.due = self.core.needs_ticks().then(|| self.due.unwrap_or(now.after(tick)));
        // Quiet ticks are counted at the next event, so that an idle follower wakes only for the leader's heartbeats.
        let quiet = if self.waiting.is_empty() { self.core.quiet_ticks() } else { 0 };
        let wake_at = self.due.map(|due| due.after(tick * quiet));
        if wake_at != self.timer.as_ref().map(|timer| timer.0) {
            self.timer = wake_at.map(|at| (at, self.env.sleep(at.since(now))));
        }
        let event = self.next(storing).await;
        self.withdraw_abandoned();
        self.check_leader();
        if matches!(event, Event::Request(_)) || self.shared.clocks.borrow().is_old(self.env.now()) {
            self.check_clocks();
        }
        self.update_guard();
        for _ in 0..quiet {
            let Some(passed) = self.due.filter(|due| *due <= self.env.now()) else { break };
            self.core.tick();
            self.due = Some(passed.after(tick));
        }
        match event {
            Event::Tick => {
                (self.timer, self.due) = (None, None);
                self.core.tick();
            }
            Event::History => {}
            Event::Stored(stored) => return Some(stored),
            Event::Message(message) if self.takes_messages() => self.take_messages(message),
            Event::Message(_) => {}
            Event::Request(None) => self.closing = Some(oneshot::channel().0),
            Event::Request(request) => self.take_requests(request),
        }
        None
    }

    fn takes_messages(&self) -> bool {
        *self.shared.takes_messages.borrow()
    }

    fn may_lapse(&self) -> bool {
        let is_voter = self.core.machine().configuration.voters.contains(&self.core.replica);
        self.is_guarded && is_voter && !self.core.is_alone() && self.takes_messages()
    }

    /// A voter without a leader may miss entries. A process that was frozen lapses before it handles its first message.
    fn check_leader(&mut self) {
        let now = self.env.now();
        if self.may_lapse() && now.since(self.led_at) >= LAPSES_AFTER {
            self.lapse("the metadata has had no leader for a long time");
        }
        if !self.may_lapse() || self.core.leader().is_some() {
            self.led_at = now;
        }
    }

    /// A leader that waits for its disk without an observer handles no events, but has not been frozen.
    fn note_running(&mut self) {
        let now = self.env.now();
        if self.core.leader().is_some() && now.since(self.led_at) < LAPSES_AFTER {
            self.led_at = now;
        }
    }

    /// Precedes every entry, vote and read. A jump during a silence counts afterwards, because the responses may be from before it.
    fn check_clocks(&mut self) {
        if !self.takes_messages() {
            return;
        }
        let (reading, now) = (ClockReading::take(&self.env), self.env.now());
        let has_stepped = reading.has_stepped_since(self.shared.clocks.borrow().most_millis);
        // A quorum that has gone back has named its unmet hosts before it elects a leader.
        let has_led = |since: &mut Moment| self.core.leader().is_some() && now.since(*since) >= LAPSES_AFTER;
        match &mut self.shared.continuity.lock().doubted_at {
            doubted_at if has_stepped => *doubted_at = Some(now),
            doubted_at => drop(doubted_at.take_if(has_led)),
        }
        if reading.has_jumped_since(&self.shared.clocks.borrow()) && self.may_lapse() {
            self.lapse("the hardware clock has jumped, as it does when a host is restored with its memory");
        }
        self.shared.clocks.send_replace(reading);
    }

    /// Silences a voter until its host has asked the others (docs/design/history.md#keeping-garbage).
    fn lapse(&mut self, cause: &str) {
        tracing::info!("{cause}; asking all hosts for their history");
        self.shared.takes_messages.send_replace(false);
        self.has_lapsed = true;
        self.core.set_lapsed(true);
    }

    /// The clock goes first: messages without end must not stop it.
    async fn next(&mut self, storing: Option<&mut oneshot::Receiver<Stored>>) -> Event {
        let takes_messages = self.takes_messages();
        let has_backlog = takes_messages && self.parked.is_none() && !self.backlog.is_empty();
        tokio::select! {
            biased;
            () = ready_or_never(self.timer.as_mut().map(|timer| &mut timer.1)) => Event::Tick,
            stored = ready_or_never(storing) => Event::Stored(stored),
            () = self.shared.known.changed.notified() => Event::History,
            Some(message) = async { self.backlog.pop_front() }, if has_backlog => Event::Message(message),
            Some(message) = self.messages.recv(), if takes_messages => Event::Message(message),
            request = self.requests.recv(), if !self.core.is_full() && self.closing.is_none() => Event::Request(request),
        }
    }

    /// The replica, also while it has an observer.
    pub fn replica(&self) -> &Core {
        self.parked.as_ref().unwrap_or(&self.core)
    }

    /// Waits for the disk. [`Self::resume`] must follow when the replica can continue.
    pub async fn wait_for<T>(&mut self, io: impl Future<Output = T>) -> T {
        let (env, mut io) = (self.env.clone(), std::pin::pin!(io));
        if self.parked.is_none()
            && let Some(done) = env.timeout(OBSERVED_AFTER, &mut io).await
        {
            return done;
        }
        if let Some(done) = env.timeout(HUNG_AFTER, self.observe_until(&mut io)).await {
            return done;
        }
        self.shared.condition.lock().write_error = Some(format!("a write takes more than {} s", HUNG_AFTER.as_secs()));
        let done = self.observe_until(io).await;
        self.shared.condition.lock().write_error = None;
        done
    }

    async fn observe_until<T>(&mut self, end: impl Future<Output = T>) -> T {
        if self.parked.is_none() && self.core.can_be_observed() {
            let observer = self.core.observer();
            self.parked = Some(std::mem::replace(&mut self.core, observer));
        }
        let mut end = std::pin::pin!(end);
        while self.parked.is_some() {
            assert!(self.core.poll().is_none(), "an observer writes nothing");
            self.publish();
            tokio::select! {
                biased;
                done = &mut end => return done,
                _ = self.handle_event(None) => {}
            }
        }
        loop {
            self.note_running();
            if let Some(done) = self.env.timeout(LAPSES_AFTER / 10, &mut end).await {
                return done;
            }
        }
    }

    /// Waits after a failed write. Without an observer, all callers get `NoAnswer`.
    pub async fn pause(&mut self, duration: Duration) {
        self.backlog.clear();
        self.note_running();
        let mut wait = self.env.sleep(duration);
        if self.parked.is_some() || self.core.can_be_observed() {
            return self.observe_until(wait).await;
        }
        self.core.give_up();
        self.publish();
        while self.closing.is_none() {
            let request = tokio::select! {
                biased;
                () = &mut wait => return,
                request = self.requests.recv() => request,
                // Lost, as messages may be: this replica cannot say anything.
                _ = self.messages.recv() => continue,
            };
            match request {
                Some(Request::Propose { answer, .. }) => drop(answer.send(Err(MetaError::NoAnswer))),
                Some(Request::Read { answer }) => drop(answer.send(Err(MetaError::NoAnswer))),
                Some(Request::Members { answer, .. } | Request::Transfer { answer, .. }) => {
                    drop(answer.send(Err(MembershipError::Busy)));
                }
                Some(Request::Close { answer }) => self.closing = Some(answer),
                None => self.closing = Some(oneshot::channel().0),
            }
        }
    }

    /// Lets the replica continue, because the disk has stored all that it has asked for.
    pub fn resume(&mut self) {
        match self.parked.take() {
            Some(replica) => {
                let observer = std::mem::replace(&mut self.core, replica);
                self.core.resume(observer);
            }
            None => self.core.written(),
        }
        self.publish();
    }

    /// Whether a leader waits for its disk, and no other is known. A slow write must not restart the work of a leader.
    fn may_still_lead(&self) -> bool {
        let is_unchallenged =
            |replica: &Core| replica.is_leader() && replica.node.raft.term == self.core.node.raft.term;
        self.core.fault().is_none() && self.parked.as_ref().is_some_and(is_unchallenged)
    }

    /// Tells the core what the host has learned from its disks and peers.
    fn update_guard(&mut self) {
        self.has_lapsed &= !self.takes_messages();
        self.core.set_lapsed(self.has_lapsed);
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

    /// Keeps the last step of a stopped operation from taking effect when the quorum returns (docs/design/management.md#delayed-requests).
    fn withdraw_abandoned(&mut self) {
        let old = self.waiting.iter().take_while(|(_, (since, _))| self.env.now().since(*since) >= UNAWAITED_FOR);
        let abandoned = old.filter(|(_, (_, waiter))| matches!(waiter, Waiter::Proposal(answer) if answer.is_closed()));
        for ticket in abandoned.map(|(ticket, _)| *ticket).collect::<Vec<_>>() {
            self.waiting.remove(&ticket);
            self.core.withdraw(ticket);
        }
    }

    pub fn repairable_fault(&self) -> Option<&Fault> {
        let is_replaced = |_: &&Fault| self.is_guarded && !self.shared.known.has_diverged();
        self.core.fault().filter(|fault| matches!(fault, Fault::LogLost { .. })).filter(is_replaced)
    }

    fn take_missed(&mut self) -> Option<Received> {
        if self.parked.is_none() { self.backlog.pop_front() } else { None }
    }

    fn take_messages(&mut self, first: Received) {
        let mut batch = vec![first];
        while batch.len() < BATCH_MESSAGES_MAX
            && let Some(message) = self.take_missed().or_else(|| self.messages.try_recv().ok())
        {
            batch.push(message);
        }
        let decoded = Vec::from_iter(batch.iter().map(|(_, bytes)| decode(bytes)));
        if !decoded.iter().flatten().all(is_routine) {
            self.check_clocks();
        }
        if !self.takes_messages() {
            return;
        }
        for ((from, bytes), message) in batch.into_iter().zip(decoded) {
            match message.and_then(|message| self.core.deliver(from, message)) {
                Ok(()) => {}
                // The group writes to a replaced replica until it has removed it.
                Err(error @ MessageError::Recipient(_)) => tracing::debug!(%from, %error, "dropped a message"),
                Err(error) => tracing::warn!(%from, %error, "dropped a message"),
            }
            if self.parked.is_some() && self.backlog.len() < QUEUE_MESSAGES_MAX {
                self.backlog.push_back((from, bytes));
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
            // A caller that is gone needs no answer; so everywhere below.
            Request::Members { steps, answer } => drop(answer.send(self.core.change_members(&steps))),
            Request::Transfer { to, answer } => drop(answer.send(self.core.transfer_lead(to))),
            Request::Close { answer } => self.closing = Some(answer),
        }
    }

    /// Shows the new state, answers, sends: in this order.
    pub fn publish(&mut self) {
        if self.check_history() {
            self.publish_view();
        }
        self.shared.leave_mark();
        // Who the members are changes with the index only.
        let changed = {
            let shown = self.shared.status.borrow();
            let current = (self.core.node.raft.term, self.core.leader(), self.core.fault.is_some());
            (shown.term, shown.leader, shown.faulty) != current || shown.applied < self.core.machine.index
        };
        // A fault that will be repaired is not published: the daemon would exit.
        if changed && self.repairable_fault().is_none() && !self.may_still_lead() {
            if self.core.machine().index > 0 && self.shared.condition.lock().damage.take().is_some() {
                tracing::info!(replica = %self.core.replica, "the metadata replica was repaired");
            }
            let status = self.core.status();
            self.shared.status.send_modify(|shown| match status.applied < shown.applied {
                // The replica has not caught up with its observer yet.
                true => (shown.term, shown.leader, shown.faulty) = (status.term, status.leader, status.faulty),
                false => *shown = status,
            });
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

    pub fn publish_view(&mut self) {
        let position = Position::of(self.core.machine());
        let mut view = self.shared.view.lock();
        if position <= view.position {
            return;
        }
        // An observer may have applied some of them first.
        let shown = (view.position.recoveries, view.position.index);
        for (index, envelope) in self.core.changes.drain(..).filter(|(index, _)| (position.recoveries, *index) > shown)
        {
            view.history.push(index, envelope);
        }
        (view.position, view.state) = (position, Arc::clone(&self.core.machine.state));
        drop(view);
        self.shared.applied.send_replace(position.index);
    }
}

/// The future's output; for ever pending without one.
async fn ready_or_never<F: Future + Unpin>(future: Option<&mut F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
