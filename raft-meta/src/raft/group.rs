//! The handle of a replica: opening it, its view, and requests to its task.

mod continuity;
mod dispatcher;
mod shell;
mod suspension;

use crate::command::{Command, Outcome};
use crate::consensus::{Consensus, ask, envelope_of};
use crate::copy::{History, Position, Update};
use crate::error::{FormatError, MetaError};
use crate::raft::core::{MembershipError, Status, Ticks};
use crate::raft::elections::SKIPPED_MAX;
use crate::raft::entry::{ReplicaId, Role, Step};
use crate::raft::files;
use crate::raft::known::{HISTORY_FILE, KnownHistory, Statement};
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use suspension::ClockReading;
use tokio::sync::{mpsc, oneshot, watch};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Directory, Env, Mutex};
use xsan_types::{ClusterId, DeviceId, NodeId};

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
}

impl GroupOptions {
    /// For so long at least most voters have heard nothing of a leader when an election replaces it.
    pub fn silence_min(&self) -> Duration {
        self.tick * self.ticks.election
    }
}

impl Default for GroupOptions {
    fn default() -> Self {
        // Heartbeats every 100 ms; a silent leader is replaced after 0.8 to 1.1 s; callers wait 10 s for an outcome.
        let ticks = Ticks { heartbeat: 1, election: 8, answer: 100, resend: 3, transfer: 30 };
        Self { log_bytes_max: 4 << 20, tick: Duration::from_millis(100), ticks }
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
    /// It repeats a write that has failed with this other error, or waits for one that hangs.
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
    /// See [`RaftGroup::allow_messages`].
    takes_messages: watch::Sender<bool>,
    /// The last reading that the replica has acted on.
    clocks: watch::Sender<ClockReading>,
    continuity: Mutex<continuity::Continuity>,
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

type ProposalAnswer = oneshot::Sender<Result<Outcome, MetaError>>;
type IndexAnswer = oneshot::Sender<Result<u64, MetaError>>;
type MembersAnswer = oneshot::Sender<Result<(), MembershipError>>;

enum Request {
    Propose { envelope: Vec<u8>, answer: ProposalAnswer },
    Read { answer: IndexAnswer },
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
        let opened = files::open(directory, 0).await?;
        Ok(Self::start(env, opened, transport, options, None).await)
    }

    /// Converts the files of a single replica on `node`, if there are any, so that [`RaftGroup::open`] finds them.
    ///
    /// # Errors
    /// They are damaged, and were left unchanged.
    pub async fn convert_single(env: &Env, directory: &dyn Directory, node: NodeId) -> Result<(), FormatError> {
        super::single::convert(directory, draw_replica(env), node).await
    }

    /// As [`RaftGroup::open`], for a host. The replica repeats every failed write.
    ///
    /// One that is damaged or missing, or that turns out later to have lost entries, is replaced by an empty one of `cluster`
    /// (docs/design/metadata.md#damaged-replicas). That has a new id, because the old one may have forgotten a vote. Its
    /// [`Status::applied`] is 0 until the leader has made it a learner; files that could not be opened are unchanged until then.
    ///
    /// The host may have been restored from an image (docs/design/history.md), so the replica handles no message before
    /// [`RaftGroup::allow_messages`], and neither leads nor votes before [`RaftGroup::allow_elections`].
    ///
    /// # Errors
    /// The files are of a newer release, or the file system refused.
    pub async fn open_guarded(
        env: &Env,
        directory: Arc<dyn Directory>,
        transport: Arc<dyn RaftTransport>,
        options: GroupOptions,
        cluster: ClusterId,
    ) -> Result<Self, FormatError> {
        let known = Arc::<KnownHistory>::default();
        if let Some(stored) = directory.read(HISTORY_FILE).await?.as_deref().and_then(Statement::of_file) {
            known.learn("an earlier run of this daemon", &stored);
        }
        // Otherwise a restored replica could take the outcome of a forgotten proposal for that of a new one.
        let skipped_starts = env.random() % SKIPPED_MAX;
        let damage = match files::open(Arc::clone(&directory), skipped_starts).await {
            Ok(opened) => return Ok(Self::start(env, opened, transport, options, Some(known)).await),
            Err(error) => error,
        };
        if !files::is_damage(&directory, &damage).await {
            return Err(damage);
        }
        let replacement = files::replacement(directory, draw_replica(env), cluster);
        let group = Self::start(env, replacement, transport, options, Some(known)).await;
        group.shared.condition.lock().damage = Some(damage.to_string());
        Ok(group)
    }

    /// This replica. The id changes when a damaged replica is replaced.
    pub fn replica(&self) -> ReplicaId {
        ReplicaId(self.shared.replica.load(Ordering::Relaxed))
    }

    /// What keeps this replica from working.
    pub fn condition(&self) -> Condition {
        self.shared.condition.lock().clone()
    }

    /// The committed history that this host knows of.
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

    /// Lets a guarded replica follow a leader, because its greeting names the hosts that it has not met.
    pub fn allow_messages(&self) {
        self.shared.continuity.lock().doubted_at = None;
        self.shared.takes_messages.send_replace(true);
        self.shared.known.changed.notify_one();
    }

    /// Returns when a guarded replica waits for [`RaftGroup::allow_messages`]: at its start, and when it has lapsed, that is, is a
    /// voter that has had no leader for 10 s or whose host was suspended.
    pub async fn wait_until_silent(&self) {
        self.shared.takes_messages.subscribe().wait_for(|takes| !takes).await.ok();
    }

    /// Lets a guarded replica lead and vote, because the host has asked its disks and peers for their history.
    pub fn allow_elections(&self) {
        self.shared.has_asked.store(true, Ordering::Release);
        self.shared.known.changed.notify_one();
    }

    /// Whether another host may have a newer history, and need the data that this one calls garbage. Only for a guarded replica.
    pub fn may_be_outdated(&self) -> bool {
        let Shared { has_asked, takes_messages, known, .. } = &*self.shared;
        let is_asking = !has_asked.load(Ordering::Acquire) || !*takes_messages.borrow();
        is_asking || !known.unmet().borrow().hosts.is_empty() || known.has_diverged()
    }

    /// Whether the host was suspended, and the replica has not noticed that yet. It takes a system call.
    pub fn was_just_suspended(&self, env: &Env) -> bool {
        let last = *self.shared.clocks.borrow();
        ClockReading::take(env).has_jumped_since(&last)
    }

    /// The position of the view.
    pub fn position(&self) -> Position {
        self.shared.view.lock().position
    }

    /// What a copy at position `stored` lacks; `None` if it is at least as new as the view.
    pub fn update_after(&self, stored: Position) -> Option<Update> {
        let view = self.shared.view.lock();
        (view.position > stored).then(|| Update {
            position: view.position,
            state: Arc::clone(&view.state),
            commands: view.history.after(stored.index).filter(|_| stored.recoveries == view.position.recoveries),
        })
    }

    /// Uses a state that this node applied earlier as the view, until the replica has passed it. It tells the node of an empty
    /// replica where the other hosts are.
    pub fn preload_view(&self, position: Position, state: MetaState) {
        let mut view = self.shared.view.lock();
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
        Arc::clone(&self.shared.view.lock().state)
    }

    fn subscribe(&self) -> watch::Receiver<u64> {
        self.shared.applied.subscribe()
    }
}
