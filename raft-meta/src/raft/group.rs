//! The shell around a replica's core: one task that owns core and files, fed by queues and a clock.
//!
//! Whatever waits is taken together, so that one flush serves all of it. Nothing runs when nothing happens: a group of one
//! voter sets no timer, a larger one ticks as often as its heartbeat needs.

use crate::command::{Command, Outcome};
use crate::consensus::{Consensus, ask, envelope_of};
use crate::copy::{History, Position, Update};
use crate::error::{FormatError, MetaError};
use crate::raft::core::{self, Answer, Core, Fault, MembershipError, Status, Ticks, Write};
use crate::raft::elections::Guard;
use crate::raft::entry::{LogEntry, ReplicaId, Role, Step};
use crate::raft::files::{self, Files};
use crate::raft::format::{HardState, encode_raft_snapshot};
use crate::raft::known::{HISTORY_FILE, KnownHistory, Statement};
use crate::raft::machine::Machine;
use crate::raft::message::{MessageError, decode};
use crate::raft::requests::Ticket;
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Directory, Env, Moment};
use xsan_types::{ClusterId, DeviceId, NodeId};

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

/// Brings messages to other replicas: one way, lossy, without waiting. What cannot be sent now is dropped.
pub trait RaftTransport: Send + Sync + 'static {
    /// Sends `message` (at most [`crate::raft::message::MESSAGE_BYTES_MAX`] bytes); at the other end it goes into
    /// [`RaftGroup::deliver`], with the sender the connection belongs to.
    fn send(&self, to: ReplicaId, message: Vec<u8>);
}

/// Settings of a replica. All replicas of a group should have the same.
#[derive(Clone, Copy, Debug)]
pub struct GroupOptions {
    /// A snapshot is written and the log cut when the log has grown by this many bytes.
    pub log_bytes_max: u64,
    /// Length of a tick.
    pub tick: Duration,
    /// Times in ticks.
    pub ticks: Ticks,
    /// The leader makes learners voters and voters learners by itself ([`crate::raft::voters`]).
    pub automatic_voters: bool,
}

impl GroupOptions {
    /// For so long at least most voters have heard nothing of a leader when an election replaces it.
    #[must_use]
    pub fn silence_min(&self) -> Duration {
        self.tick * self.ticks.election
    }
}

impl Default for GroupOptions {
    fn default() -> Self {
        // Heartbeats every 100 ms; a silent leader is replaced after 0.8 to 1.6 s; callers wait 10 s for an outcome.
        let ticks = Ticks { heartbeat: 1, election: 8, answer: 100, resend: 3, transfer: 30 };
        Self { log_bytes_max: 4 << 20, tick: Duration::from_millis(100), ticks, automatic_voters: true }
    }
}

/// What keeps a replica from working; the default means nothing. Sent between nodes as JSON: fields are added, never changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Condition {
    /// The damage because of which it was replaced by an empty replica that the leader has not filled yet.
    pub damage: Option<String>,
    /// It waits for free space on its file system.
    pub is_out_of_space: bool,
    /// It repeats a write that has failed with this other error.
    pub write_error: Option<String>,
}

/// A replica of the group; clones share it. Ends when [`RaftGroup::close`] was called or the last clone is gone.
#[derive(Clone)]
pub struct RaftGroup {
    requests: mpsc::Sender<Request>,
    messages: mpsc::Sender<(ReplicaId, Vec<u8>)>,
    shared: Arc<Shared>,
}

/// What readers see without asking the task.
struct Shared {
    /// Changes when a damaged replica is replaced.
    replica: AtomicU64,
    view: Mutex<View>,
    applied: watch::Sender<u64>,
    status: watch::Sender<Status>,
    condition: Mutex<Condition>,
    known: Arc<KnownHistory>,
    /// See [`RaftGroup::allow_elections`].
    has_asked: AtomicBool,
}

/// What a replica does about faults that Raft does not expect.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// It stops.
    Plain,
    /// See [`RaftGroup::open_or_replace`].
    Replacing,
    /// See [`RaftGroup::open_guarded`].
    Guarded,
}

impl Mode {
    fn core(self, env: &Env, stored: core::Stored, options: GroupOptions) -> Core {
        let guard = (self == Self::Guarded).then(Guard::default);
        Core::with_guard(stored, options.ticks, env.random(), options.automatic_voters, guard)
    }
}

/// The state that readers see. It never goes back: while an empty replica catches up, the last known state stays.
struct View {
    position: Position,
    state: Arc<MetaState>,
    history: History,
}

impl View {
    fn new(position: Position, state: Arc<MetaState>) -> Self {
        Self { position, state, history: History::new(position.index) }
    }
}

impl Shared {
    fn view(&self) -> MutexGuard<'_, View> {
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn condition(&self) -> MutexGuard<'_, Condition> {
        self.condition.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

type ProposalAnswer = oneshot::Sender<Result<Outcome, MetaError>>;
type IndexAnswer = oneshot::Sender<Result<u64, MetaError>>;
type MembersAnswer = oneshot::Sender<Result<(), MembershipError>>;

enum Request {
    Propose { envelope: Vec<u8>, answer: ProposalAnswer },
    Read { answer: IndexAnswer },
    Snapshot { answer: IndexAnswer },
    Members { steps: Vec<Step>, answer: MembersAnswer },
    Transfer { to: ReplicaId, answer: MembersAnswer },
    Close { answer: oneshot::Sender<()> },
}

impl RaftGroup {
    /// Makes the first replica of a new cluster on `node`, its only voter, and opens it.
    ///
    /// # Errors
    /// `Exists` if there is metadata; `Io`.
    pub async fn create(
        env: &Env,
        directory: Arc<dyn Directory>,
        transport: Arc<dyn RaftTransport>,
        options: GroupOptions,
        node: NodeId,
        genesis: MetaState,
    ) -> Result<Self, FormatError> {
        files::create_first(&directory, draw_replica(env), node, genesis).await?;
        Self::open(env, directory, transport, options).await
    }

    /// Makes a replica that is to join `cluster`, under an id never used before, and opens it. It knows nothing until the
    /// leader has made it a learner ([`RaftGroup::add_learner`] with [`RaftGroup::replica`]).
    ///
    /// # Errors
    /// `Exists` if there is metadata; `Io`.
    pub async fn join(
        env: &Env,
        directory: Arc<dyn Directory>,
        transport: Arc<dyn RaftTransport>,
        options: GroupOptions,
        cluster: ClusterId,
    ) -> Result<Self, FormatError> {
        files::create_joining(&directory, draw_replica(env), cluster).await?;
        Self::open(env, directory, transport, options).await
    }

    /// Opens what is there. A single voter is up to date when this returns.
    ///
    /// # Errors
    /// `Absent` if there is nothing (create or join); everything else needs a person.
    pub async fn open(
        env: &Env,
        directory: Arc<dyn Directory>,
        transport: Arc<dyn RaftTransport>,
        options: GroupOptions,
    ) -> Result<Self, FormatError> {
        let opened = files::open(directory).await?;
        Ok(Self::start(env, opened, transport, options, Mode::Plain, Arc::default()).await)
    }

    /// As [`RaftGroup::open`], but a replica that is damaged or missing, or that turns out later to have lost entries, is replaced
    /// by an empty one of `cluster` (RFC 0038). The replacement has a new id, because the old one may have forgotten a vote. Its
    /// [`Status::applied`] is 0 until the leader has made it a learner; files that could not be opened are unchanged until then.
    ///
    /// # Errors
    /// The files are of a newer release, or the file system refused.
    pub async fn open_or_replace(
        env: &Env,
        directory: Arc<dyn Directory>,
        transport: Arc<dyn RaftTransport>,
        options: GroupOptions,
        cluster: ClusterId,
    ) -> Result<Self, FormatError> {
        Self::open_repairing(env, directory, transport, options, cluster, Mode::Replacing).await
    }

    /// As [`RaftGroup::open_or_replace`], for a host that may have been restored from an image (docs/design/history.md). The replica
    /// neither leads nor votes before [`RaftGroup::allow_elections`]. It repeats every failed write.
    ///
    /// # Errors
    /// As [`RaftGroup::open_or_replace`].
    pub async fn open_guarded(
        env: &Env,
        directory: Arc<dyn Directory>,
        transport: Arc<dyn RaftTransport>,
        options: GroupOptions,
        cluster: ClusterId,
    ) -> Result<Self, FormatError> {
        Self::open_repairing(env, directory, transport, options, cluster, Mode::Guarded).await
    }

    async fn open_repairing(
        env: &Env,
        directory: Arc<dyn Directory>,
        transport: Arc<dyn RaftTransport>,
        options: GroupOptions,
        cluster: ClusterId,
        mode: Mode,
    ) -> Result<Self, FormatError> {
        let known = Arc::<KnownHistory>::default();
        if let Some(stored) = directory.read(HISTORY_FILE).await?.as_deref().and_then(Statement::of_file) {
            known.learn("an earlier run of this daemon", &stored);
        }
        let damage = match files::open(Arc::clone(&directory)).await {
            Ok(opened) => return Ok(Self::start(env, opened, transport, options, mode, known).await),
            Err(error) => error,
        };
        if !files::is_damage(&directory, &damage).await {
            return Err(damage);
        }
        let replacement = files::replacement(directory, draw_replica(env), cluster);
        let group = Self::start(env, replacement, transport, options, mode, known).await;
        group.shared.condition().damage = Some(damage.to_string());
        Ok(group)
    }

    async fn start(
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

    /// Opens what is there; what a [`crate::SingleReplica`] left becomes a group of one voter on `node`, for good.
    ///
    /// # Errors
    /// As [`RaftGroup::open`].
    pub async fn open_or_migrate(
        env: &Env,
        directory: Arc<dyn Directory>,
        transport: Arc<dyn RaftTransport>,
        options: GroupOptions,
        node: NodeId,
    ) -> Result<Self, FormatError> {
        files::migrate_single(&directory, draw_replica(env), node).await?;
        Self::open(env, directory, transport, options).await
    }

    /// This replica. The id changes when a damaged replica is replaced.
    #[must_use]
    pub fn replica(&self) -> ReplicaId {
        ReplicaId(self.shared.replica.load(Ordering::Relaxed))
    }

    /// What keeps this replica from working.
    #[must_use]
    pub fn condition(&self) -> Condition {
        self.shared.condition().clone()
    }

    /// The committed history that this host knows of.
    #[must_use]
    pub fn known_history(&self) -> &Arc<KnownHistory> {
        &self.shared.known
    }

    /// Adds the copy on a data disk to the known history. `authority` is the certificate of the cluster's CA: a copy with another
    /// one is from before or after a recovery.
    pub fn compare_copy(&self, disk: DeviceId, position: Position, state: &MetaState, authority: &str) {
        let disk = format!("device {disk}");
        if state.fenced_replicas().any(|fenced| fenced == self.replica().0) {
            self.shared.known.diverge(disk);
        } else if state.hosts.authority.as_ref().is_none_or(|theirs| theirs.certificate == authority) {
            self.shared.known.compare_copy(disk, position, state);
        }
    }

    /// Lets a guarded replica lead and vote, because the host has asked its disks and peers for their history.
    pub fn allow_elections(&self) {
        self.shared.has_asked.store(true, Ordering::Release);
        self.shared.known.changed.notify_one();
    }

    /// The position of the view.
    #[must_use]
    pub fn position(&self) -> Position {
        self.shared.view().position
    }

    /// What a copy at position `stored` lacks; `None` if it is at least as new as the view.
    #[must_use]
    pub fn update_after(&self, stored: Position) -> Option<Update> {
        let view = self.shared.view();
        (view.position > stored).then(|| Update {
            position: view.position,
            state: Arc::clone(&view.state),
            commands: view.history.after(stored.index).filter(|_| stored.recoveries == view.position.recoveries),
        })
    }

    /// Uses a state that this node applied earlier as the view, until the replica has passed it. It tells the node of an empty
    /// replica where the other hosts are.
    pub fn preload_view(&self, position: Position, state: MetaState) {
        let mut view = self.shared.view();
        if position > view.position {
            *view = View::new(position, Arc::new(state));
            drop(view);
            self.shared.applied.send_replace(position.index);
        }
    }

    /// A message from `from`, as the connection it came on tells. Never waits: dropped when too many wait.
    pub fn deliver(&self, from: ReplicaId, message: Vec<u8>) {
        // Full or closed: lost, as messages may be.
        self.messages.try_send((from, message)).ok();
    }

    /// Who leads, who votes, how far this replica is; follows every change.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<Status> {
        self.shared.status.subscribe()
    }

    /// Makes a replica on `node` a member that gets everything and does not vote yet.
    ///
    /// # Errors
    /// See [`MembershipError`]. `Ok`: it was proposed; done when [`Status::members`] says so.
    pub async fn add_learner(&self, replica: ReplicaId, node: NodeId) -> Result<(), MembershipError> {
        self.change_members(vec![Step { replica, node, role: Role::Learner }]).await
    }

    /// Proposes a change of members; several voters at once go through a joint configuration.
    ///
    /// # Errors
    /// As [`RaftGroup::add_learner`].
    pub async fn change_members(&self, steps: Vec<Step>) -> Result<(), MembershipError> {
        let (answer, answered) = oneshot::channel();
        self.requests.send(Request::Members { steps, answer }).await.ok();
        answered.await.unwrap_or(Err(MembershipError::NotLeader { leader: None }))
    }

    /// Asks the leader, this replica, to hand the lead to a voter. `Ok`: it has begun; [`RaftGroup::status`] shows the end.
    ///
    /// # Errors
    /// `NotLeader`, `Role`.
    pub async fn transfer_lead(&self, to: ReplicaId) -> Result<(), MembershipError> {
        let (answer, answered) = oneshot::channel();
        self.requests.send(Request::Transfer { to, answer }).await.ok();
        answered.await.unwrap_or(Err(MembershipError::NotLeader { leader: None }))
    }

    /// Ends the task; what waits gets `NoAnswer`, later requests `Closed`.
    pub async fn close(&self) {
        let (answer, done) = oneshot::channel();
        if self.requests.send(Request::Close { answer }).await.is_ok() {
            // An error says that the task ended before: closed all the same.
            done.await.ok();
        }
    }
}

fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Never 0, which means nobody.
fn draw_replica(env: &Env) -> ReplicaId {
    ReplicaId(env.random().max(1))
}

impl Consensus for RaftGroup {
    fn propose(&self, command: Command) -> BoxFuture<'static, Result<Outcome, MetaError>> {
        match envelope_of(&command) {
            Ok(envelope) => ask(&self.requests, |answer| Request::Propose { envelope, answer }),
            Err(error) => Box::pin(std::future::ready(Err(error))),
        }
    }

    fn read_barrier(&self) -> BoxFuture<'static, Result<u64, MetaError>> {
        ask(&self.requests, |answer| Request::Read { answer })
    }

    fn view(&self) -> Arc<MetaState> {
        Arc::clone(&self.shared.view().state)
    }

    fn subscribe(&self) -> watch::Receiver<u64> {
        self.shared.applied.subscribe()
    }

    fn snapshot(&self) -> BoxFuture<'static, Result<u64, MetaError>> {
        ask(&self.requests, |answer| Request::Snapshot { answer })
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
        tokio::select! {
            biased;
            () = ready_or_never(timer.as_mut()) => Event::Tick,
            stored = ready_or_never(self.storing.as_mut()) => Event::Stored(stored.ok()),
            () = self.shared.known.changed.notified() => Event::History,
            Some(message) = self.messages.recv() => Event::Message(message),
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
        let mut is_intact = true;
        loop {
            let result = match write {
                Write::Append { state, entries } if is_intact => self.files.append(state, entries).await,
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
                    is_intact &= is_out_of_space(&error);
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
