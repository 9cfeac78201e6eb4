//! Remembers the clients of volumes across lost connections, restarts and failovers (docs/design/ownership.md#clients).

mod first_write;
mod forget;
mod identity;
mod refusals;
mod returns;
mod snapshot_readers;
mod table;
#[cfg(test)]
mod tests;

pub(crate) use self::identity::{cluster_address, local_identity, process_of};

use self::identity::{Identity, describe};
use self::refusals::Refusals;
use self::returns::Returns;
use self::table::{Key, Table};
use crate::export::snapshot::{parts_of, pin_of};
use crate::guard::Confirmations;
use raft_meta::ownership::OwnershipCommand;
use raft_meta::{Attachment, AttachmentChange, Batch, ClientId, Command, Consensus, MetaError, MetaState, PinId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex as AsyncMutex, Notify};
use xsan_api::{ClientState, DisconnectedClient};
use xsan_cluster::changes::Cursor;
use xsan_cluster::mapped::{self, READER_PREFIX};
use xsan_cluster::report::{LockedOut, WriteConflict, disconnected_client};
use xsan_cluster::{ClusterError, Member};
use xsan_env::process::Process;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Moment, Mutex};
use xsan_gateway::Outcome;
use xsan_gateway::observer::{Connection, Departure, Requester};
use xsan_types::VolumeId;

/// How long one attempt to admit a client, or a shutdown, waits for the metadata.
pub(crate) const RECORD_FOR: Duration = Duration::from_secs(1);
/// The delay of removals and retries. A client that reconnects within it causes no metadata write.
const DELAY: Duration = Duration::from_secs(1);
/// The pause before a waiting client repeats a proposal that has failed.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// How long the source of a live migration may run after the destination's first write, before that is reported as a conflict.
const SOURCE_EXITS_WITHIN: Duration = Duration::from_secs(60);

#[derive(Default)]
struct State {
    table: Table,
    /// The processes that were disconnected when a client of this node wrote, and from when that is reported.
    conflicts: BTreeMap<Key, (WriteConflict, Moment)>,
    refusals: Refusals,
    returns: Returns,
    confirmations: Confirmations,
    /// The records that connections to snapshots use.
    snapshot_readers: BTreeSet<String>,
}

/// Whether the process with this key still runs; `None` if that is not certain, or the client is not a process.
fn is_running(key: &str) -> Option<bool> {
    Process::parse(key.trim_start_matches(READER_PREFIX).split(ClientId::SNAPSHOT_SEPARATOR).next()?)?.is_running()
}

/// Whether a client is a mapper whose device may have writes that wait for a successor. The next writer must fence it.
fn awaits_mapper(view: &MetaState, volume: VolumeId, client: &ClientId, attachment: &Attachment) -> bool {
    mapped::is_device(attachment)
        && client.is_process()
        && !client.is_reader()
        && !view.is_fenced(volume, client)
        && mapped::is_in_kernel(view, volume)
}

/// The fence that keeps a client from its volume or its snapshot.
fn fence_of(view: &MetaState, (volume, client): &Key) -> Option<String> {
    match client.snapshot() {
        Some(_) => view.snapshot_fence(*volume, client),
        None => view.is_fenced(*volume, client).then(|| client.fence()),
    }
}

/// Returns its changes when they have been applied.
type Proposal = BoxFuture<'static, Result<Vec<AttachmentChange>, MetaError>>;

/// The attachments of this process's clients.
pub(crate) struct Attachments {
    member: Member,
    state: Mutex<State>,
    /// The one proposal in flight. It outlives its caller, because Raft could apply an abandoned one after its successor.
    proposing: AsyncMutex<Option<Proposal>>,
    /// Held while a fence is lifted, so that a client that returns at once can wait for that.
    lifting: AsyncMutex<()>,
    changed: Notify,
}

impl Attachments {
    pub fn new(member: &Member) -> Arc<Self> {
        let (proposing, lifting, changed) = Default::default();
        let state = Mutex::new(State { table: Table::new(member.own()), ..State::default() });
        Arc::new(Self { member: member.clone(), state, proposing, lifting, changed })
    }

    /// The number of connections to a volume, including those that are about to be served.
    pub fn connections(&self, volume: VolumeId) -> usize {
        self.state.lock().table.connections(volume)
    }

    /// Whether a client that may write is attached to a volume here, with or without a connection.
    pub fn has_writer(&self, volume: VolumeId) -> bool {
        let (view, table) = (self.member.view(), &self.state.lock().table);
        let mut writers = view.clients_of(volume).filter(|it| it.node == self.member.own() && !it.is_reader());
        writers.any(|client| table.is_attached(&view, &(volume, client.clone())))
    }

    /// The number of read-only connections to each volume that has some.
    pub fn readers(&self) -> BTreeMap<VolumeId, usize> {
        self.state.lock().table.readers()
    }

    /// This process's disconnected clients of a volume. Those whose process has exited are released, unless its device remains.
    pub fn disconnected(&self, volume: VolumeId) -> Vec<(ClientId, DisconnectedClient)> {
        let mut state = self.state.lock();
        let (view, mut found) = (self.member.view(), Vec::new());
        for (client, attachment) in state.table.disconnected(&view, volume) {
            let known = match is_running(&client.key) {
                Some(true) => ClientState::Running,
                None => ClientState::Unknown,
                Some(false) if awaits_mapper(&view, volume, &client, &attachment) => ClientState::Unknown,
                Some(false) => {
                    state.table.release((volume, client));
                    self.changed.notify_one();
                    continue;
                }
            };
            let shown = disconnected_client(&view, &client, &attachment, known);
            found.push((client, shown));
        }
        found
    }

    /// The same of all volumes, for the report.
    pub fn all_disconnected(&self) -> BTreeMap<VolumeId, Vec<DisconnectedClient>> {
        let volumes: BTreeSet<VolumeId> = self.state.lock().table.volumes(&self.member.view()).collect();
        let of = |volume| (volume, self.disconnected(volume).into_iter().map(|(_, shown)| shown).collect::<Vec<_>>());
        volumes.into_iter().map(of).filter(|(_, clients)| !clients.is_empty()).collect()
    }

    /// Whether a disconnected client of this process may write to a volume, and is known to be running.
    pub fn has_running_guest(&self, volume: VolumeId) -> bool {
        let (view, disconnected) = (self.member.view(), self.disconnected(volume));
        let may_write = |client: &ClientId| !client.is_reader() && !view.is_fenced(volume, client);
        disconnected.iter().any(|(client, shown)| may_write(client) && shown.state == ClientState::Running)
    }

    /// As [`Table::is_provisional`], unless an earlier client has written since the guest was disconnected.
    pub fn is_provisional(&self, volume: VolumeId) -> bool {
        let state = self.state.lock();
        state.table.is_provisional(volume) && state.conflicts.keys().all(|(changed, _)| *changed != volume)
    }

    /// Whether the report has write conflicts or refused clients, or will have soon.
    pub fn has_problems(&self) -> bool {
        let state = self.state.lock();
        !state.conflicts.is_empty() || !state.refusals.is_empty() || !state.returns.is_empty()
    }

    /// Remembers a client that was refused because the volume with this name is in use on another node.
    pub async fn refuse(&self, name: &str, peer: &str) {
        let Some(volume) = self.member.view().volume_named(name).map(|volume| volume.id) else { return };
        if let Some(identity) = Identity::of(&self.member.view(), self.member.own(), volume, peer, false) {
            let description = describe(&self.member.env, peer, None).await;
            self.state.lock().refusals.refuse(volume, identity.peer(), description, self.member.env.now());
        }
    }

    /// See [`Refusals::hold`].
    pub fn hold_refusal(&self, name: &str) -> Option<Arc<()>> {
        let volume = self.member.view().volume_named(name)?.id;
        self.state.lock().refusals.hold(volume)
    }

    /// The volume of an export and a client of it, with its fence from the export, if it has one.
    pub fn fenced(&self, export: &str, requester: &Requester) -> Option<(Key, String)> {
        let view = self.member.view();
        let (volume, root) = match parts_of(export) {
            // A mapper compares the ID of its snapshot.
            Some(_) if requester.is_device => return None,
            Some(_) => pin_of(&view, export).map(|pin| (pin.volume, Some(pin.root)))?,
            None => (view.volume_named(export)?.id, None),
        };
        let key = (volume, self.identify(volume, root, requester)?.client(self.member.own()));
        fence_of(&view, &key).map(|fence| (key, fence))
    }

    /// Lets no overtaken client of a volume keep its connection.
    pub fn condemn_overtaken(&self, volume: VolumeId) {
        self.state.lock().table.condemn(volume, |_| true);
    }

    /// Reports a fenced client in health, at least for as long as the result is kept.
    pub async fn note_return(&self, key: Key, requester: &Requester) -> Arc<()> {
        let device = requester.is_device.then(|| mapped::description(&self.member.view(), key.0, None));
        let description = describe(&self.member.env, &requester.peer.address, device.as_deref()).await;
        self.state.lock().returns.note(key, description, self.member.env.now())
    }

    /// The refused and the fenced clients that still ask for their volume, for the report.
    pub fn locked_out(&self) -> Vec<LockedOut> {
        let (State { table, refusals, returns, .. }, member) = (&mut *self.state.lock(), &self.member);
        let (view, now, has_exited) = (member.view(), member.env.now(), |key: &str| is_running(key) == Some(false));
        let exists = |volume| view.volume(volume).is_some() && !view.is_trashed(volume);
        let fenced =
            returns.report(now, |key| fence_of(&view, key).filter(|_| exists(key.0) && !has_exited(&key.1.key)));
        [refusals.locked_out(&view, member.own(), table, now, has_exited), fenced].concat()
    }

    /// The conflicts whose client is still attached, for the report.
    pub fn write_conflicts(&self) -> Vec<WriteConflict> {
        let (mut state, now) = (self.state.lock(), self.member.env.now());
        let (State { table, conflicts, .. }, view) = (&mut *state, self.member.view());
        conflicts.retain(|key, _| table.is_attached(&view, key));
        conflicts.values().filter(|(_, from)| *from <= now).map(|(conflict, _)| conflict.clone()).collect()
    }

    /// Notes the disconnected processes that the first write of a connection concerns.
    fn note_conflicts(&self, key: &Key, is_migrating: bool) {
        let mut state = self.state.lock();
        let (view, volume) = (self.member.view(), key.0);
        let from = self.member.env.now().after(if is_migrating { SOURCE_EXITS_WITHIN } else { Duration::ZERO });
        let writer = state.table.attachment(key).map(|it| it.description.clone()).unwrap_or_default();
        let mut overwritten = state.table.overwritten_by(&view, key);
        overwritten.retain(|(client, _)| !view.is_destination(volume, client, &key.1));
        for (client, attachment) in overwritten {
            let shown = disconnected_client(&view, &client, &attachment, ClientState::Unknown);
            let conflict = WriteConflict { volume, client: shown, node: client.node, writer: writer.clone() };
            state.conflicts.entry((volume, client)).or_insert((conflict, from));
        }
    }

    /// A connection has fenced the clients that it displaces, and writes now. Only then may their records be removed.
    fn replace_clients(self: &Arc<Self>, key: &Key) {
        if self.state.lock().table.writes(&self.member.view(), key) {
            // The node that a replaced client was connected to reports it until the metadata changes.
            self.changed.notify_one();
            let this = Arc::clone(self);
            drop(self.member.env.spawn("replaced client", async move {
                this.member.env.timeout(RECORD_FOR, this.record(false)).await;
            }));
        }
    }

    /// Ends an attachment, unless its client is connected here.
    pub fn release(&self, volume: VolumeId, client: ClientId) {
        tracing::info!(%volume, client = client.key, "released a disconnected client");
        self.state.lock().table.release((volume, client));
        self.changed.notify_one();
    }

    /// See [`Confirmations::confirm`]. A request that names no number needs none.
    pub fn confirm(&self, volume: VolumeId, named: Option<u64>) -> Result<(), u64> {
        named.map_or(Ok(()), |named| self.state.lock().confirmations.confirm(volume, named, self.member.env.random()))
    }

    /// Brings the metadata up to date. This node's removals can be left for later, because its reports override its records.
    pub async fn record(&self, with_own_removals: bool) -> Result<(), ClusterError> {
        let mut proposing = self.proposing.lock().await;
        // If the proposal of an earlier caller fails, its changes are still due.
        drop(self.complete(&mut proposing).await);
        loop {
            // Once its removal is proposed, a record no longer lets its client reconnect without a quorum.
            if with_own_removals && self.member.group.status().borrow().leader.is_none() {
                return Err(MetaError::NoAnswer.into());
            }
            let (view, mut batch) = (self.member.view(), Batch::default());
            let changes = self.state.lock().table.changes(&view, with_own_removals);
            if changes.is_empty() {
                return Ok(());
            }
            batch.push(Command::Attachments(changes.clone()));
            for AttachmentChange { volume, client, .. } in changes.iter().cloned() {
                if self.state.lock().table.is_standby(&(volume, client.clone())) {
                    batch.push(OwnershipCommand::Standby { volume, client });
                }
            }
            let proposal = self.member.group.propose(batch.into());
            *proposing = Some(Box::pin(async { proposal.await.map(|_| changes) }));
            self.complete(&mut proposing).await?;
        }
    }

    /// As [`Attachments::record`], if a record of this volume may be out of date.
    pub async fn record_volume(&self, volume: VolumeId) -> Result<(), ClusterError> {
        let has_entries = self.state.lock().table.has_any(&BTreeSet::from([volume]));
        if has_entries { self.record(true).await } else { Ok(()) }
    }

    async fn complete(&self, pending: &mut Option<Proposal>) -> Result<(), MetaError> {
        let Some(proposal) = pending else { return Ok(()) };
        let outcome = proposal.await;
        *pending = None;
        outcome.map(|changes| self.state.lock().table.applied(changes))
    }

    /// Records changes and forgets needless fences in the background, until it is aborted.
    pub async fn maintain(self: Arc<Self>) {
        futures::future::join(self.record_changes(), forget::run(&self.member)).await;
    }

    async fn record_changes(&self) {
        let (env, mut applied) = (&self.member.env, self.member.group.subscribe());
        let mut cursor = Cursor::default();
        loop {
            // A higher feature version or a deleted volume can affect the entries.
            let has_entries = !self.state.lock().table.is_empty();
            tokio::select! {
                biased;
                () = self.changed.notified() => {}
                Ok(()) = applied.changed(), if has_entries => {
                    let changed = cursor.advance(&self.member.view());
                    if changed.is_some_and(|volumes| !self.state.lock().table.has_any(&volumes)) {
                        continue;
                    }
                }
            }
            env.sleep(DELAY).await;
            self.lift_needless().await;
            if self.record(true).await.is_err() {
                tracing::debug!("cannot record the clients of volumes; retrying");
                self.changed.notify_one();
            }
        }
    }

    /// The identity of a client of a volume, or of its snapshot with this root; `None` for a client in this process.
    fn identify(&self, volume: VolumeId, root: Option<u64>, requester: &Requester) -> Option<Identity> {
        let Requester { peer, may_write, is_device } = requester;
        let identity = Identity::of(&self.member.view(), self.member.own(), volume, &peer.address, *is_device)?;
        Some(match root {
            Some(root) => identity.of_snapshot(root),
            None if *may_write => identity,
            None => identity.read_only(),
        })
    }

    /// Admits a client to a volume, or to its snapshot with this root. Returns `None` if the client must open it again: it has no
    /// record yet, or a command may have changed the volume.
    pub async fn admit(
        self: Arc<Self>,
        export: Option<(VolumeId, Option<u64>)>,
        mut requester: Requester,
        is_migrating: bool,
    ) -> Option<Arc<dyn Connection>> {
        // A fenced client has opened a substitute.
        let Some((volume, root)) = export else { return Some(Arc::new(Untracked)) };
        if let Some(root) = root.filter(|_| !requester.is_device) {
            return self.admit_to_snapshot(PinId { volume, root }, &requester).await;
        }
        requester.may_write &= root.is_none();
        let may_write = requester.may_write;
        // What a command may have changed before the record. Readers follow a new owner.
        let state_in = |view: &MetaState| {
            let record = view.volume(volume).filter(|_| !view.is_trashed(volume))?;
            Some((record.name.clone(), may_write.then(|| record.register().generation)))
        };
        if may_write {
            self.state.lock().confirmations.revoke(volume);
        }
        let opened = state_in(&self.member.view());
        let connection = self.track(volume, root, &requester, is_migrating).await?;
        // Recording the client has brought the view up to date.
        let view = self.member.view();
        (state_in(&view) == opened && !(may_write && view.is_replica(volume))).then_some(connection)
    }

    /// Returns `None` after it has waited in vain for the record, and for a fenced client or a deleted
    /// snapshot, which the next attempt refuses.
    async fn track(
        self: &Arc<Self>,
        volume: VolumeId,
        root: Option<u64>,
        requester: &Requester,
        is_migrating: bool,
    ) -> Option<Arc<dyn Connection>> {
        let Some(identity) = self.identify(volume, root, requester) else { return Some(Arc::new(Untracked)) };
        let device = requester.is_device.then(|| mapped::description(&self.member.view(), volume, root));
        let description = describe(&self.member.env, &requester.peer.address, device.as_deref()).await;
        // A claim has just fetched the newest metadata, which the check before it may have lacked.
        let client = identity.client(self.member.own());
        if client.snapshot().is_none() && self.member.view().is_fenced(volume, &client) {
            return None;
        }
        let env = &self.member.env;
        let (key, is_recorded) = {
            let mut state = self.state.lock();
            state.refusals.admit(volume, identity.peer());
            let attachment = Attachment { description, since_millis: env.wall_millis() };
            let connected = state.table.connect(&self.member.view(), volume, identity, attachment);
            if is_migrating {
                state.table.mark_standby(&connected.0);
            }
            connected
        };
        let connection =
            Arc::new(Tracked { attachments: Arc::clone(self), key, is_migrating, has_written: AtomicBool::new(false) });
        self.changed.notify_one();
        // A command that does not reach this node knows its clients only by their records.
        let recorded = async {
            while self.record(false).await.is_err() {
                env.sleep(RETRY_AFTER).await;
            }
        };
        if !is_recorded && env.timeout(RECORD_FOR, recorded).await.is_none() {
            tracing::debug!(%volume, peer = requester.peer.address, "a client is waiting for its record");
            return None;
        }
        if requester.is_device && requester.may_write {
            // It takes the place of its predecessors, and checks their fences next.
            let table = &mut self.state.lock().table;
            let mut earlier = table.disconnected(&self.member.view(), volume);
            earlier.retain(|(client, it)| mapped::is_device(it) && is_running(&client.key) == Some(false));
            earlier.into_iter().for_each(|(client, _)| table.release((volume, client)));
        }
        // A deletion that follows the record is refused, and one that precedes it is visible now.
        if root.is_some_and(|root| !self.member.view().snapshots_of(volume).any(|it| it.0 == root)) {
            connection.ended(Departure::Left);
            return None;
        }
        Some(connection)
    }
}

struct Untracked;

impl Connection for Untracked {
    fn ended(&self, _: Departure) {}
}

struct Tracked {
    attachments: Arc<Attachments>,
    key: Key,
    is_migrating: bool,
    has_written: AtomicBool,
}

impl Connection for Tracked {
    fn writes(&self) {
        if !self.has_written.swap(true, Ordering::Relaxed) {
            self.attachments.note_conflicts(&self.key, self.is_migrating);
        }
    }

    fn prepare_write(self: Arc<Self>) -> Outcome<bool> {
        Box::pin(async move {
            let is_prepared = self.attachments.prepare_write(&self.key, self.is_migrating).await?;
            if is_prepared {
                self.attachments.replace_clients(&self.key);
            }
            Ok(is_prepared)
        })
    }

    fn is_fenced(&self) -> bool {
        self.key.1.snapshot().is_none()
            && self.attachments.member.view().is_fenced(self.key.0, &self.key.1)
            && !self.attachments.state.lock().table.is_overtaken(&self.key)
    }

    fn ended(&self, departure: Departure) {
        let (view, (volume, client)) = (self.attachments.member.view(), &self.key);
        let attachment = self.attachments.state.lock().table.attachment(&self.key).cloned();
        let remains = attachment.is_some_and(|attachment| awaits_mapper(&view, *volume, client, &attachment));
        let departure = if remains { Departure::Interrupted } else { departure };
        self.attachments.state.lock().table.ended(&view, &self.key, departure);
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        self.attachments.state.lock().table.disconnect(&self.attachments.member.view(), &self.key);
        self.attachments.changed.notify_one();
    }
}
