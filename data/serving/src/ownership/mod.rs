//! Which host serves a volume: takeover, handover, and the answer to a client that connects to the wrong host (RFC 0005).
//! Only a client that may write keeps a volume on its host (RFC 0067).
//!
//! The owner recorded in the metadata is only a hint, and nothing here fences anything: if two hosts both open a volume, its
//! register decides (P2). A daemon that runs all nodes records no owner.

mod forced;

use crate::attachments::Attachments;
use crate::export::export_key;
use crate::intent::{self, Intent, OwnerIntents};
use crate::lock;
use crate::protocol::{Guarded, GuardedReply, Release, Reply};
use crate::volumes::{Attached, TakeCondition, VolumeCursor, VolumeManager};
use futures::future::OptionFuture;
use raft_meta::{Command, Consensus, MetaError, MetaState, Outcome, Served};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::{Mutex as AsyncMutex, Notify, OwnedMutexGuard, Semaphore};
use xsan_cluster::maps::answers;
use xsan_cluster::rpc::Request;
use xsan_cluster::{ClusterError, Member};
use xsan_env::{Env, Moment};
use xsan_gateway::server::Server;
use xsan_types::{ErrorKind, Generation, NodeId, VolumeId};

/// How long the owner has to hand a volume over before it is taken without a handover.
const RELEASE_FOR: Duration = Duration::from_secs(2);
/// How long a client waits for an owner that does not respond. By then the owner is marked down.
const SILENCE_MAX: Duration = Duration::from_secs(6);
/// How long one attempt to open a volume waits for a takeover or handover. The gateway then repeats it.
const BUSY_MAX: Duration = Duration::from_secs(15);
/// How long anyone but a writer waits for the owner record that another node is expected to write.
const ASSIGNED_WITHIN: Duration = Duration::from_secs(5);
/// The pause before a busy owner is asked again.
pub(crate) const POLL_EVERY: Duration = Duration::from_millis(50);
/// The pause before an owner that did not respond is asked again.
const RETRY_AFTER: Duration = Duration::from_millis(250);
/// How long to wait for the owner's last client to disconnect: it is often the same guest that connects here.
const LEFT_FOR: Duration = Duration::from_secs(1);
/// How long a released volume is not taken back automatically.
const RELEASED_FOR: Duration = Duration::from_secs(5);
/// How many reads of read-only clients may be at other nodes at a time.
const FORWARDED_MAX: usize = 16;
/// How long a client waits for the newest metadata in one attempt.
pub(crate) const NEWEST_FOR: Duration = Duration::from_secs(5);
/// How long to wait for the metadata to record the owner.
const RECORD_FOR: Duration = Duration::from_secs(1);

/// The volume with this name.
pub(crate) fn find(view: &MetaState, name: &str) -> Result<VolumeId, ClusterError> {
    view.volume_named(name).map(|volume| volume.id).ok_or_else(|| ClusterError::NoVolume(name.to_owned()))
}

/// For whom a volume is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Demand {
    /// A client that may write. It gets the volume unless another such client has it.
    Writer,
    /// A client that may not write. It gets the volume only if that has no clients.
    Reader,
    /// A snapshot or another operation. It gets the volume only if that has no owner.
    Routine,
}

/// Decides which volumes this process serves.
pub(crate) struct Ownership {
    pub member: Member,
    pub volumes: VolumeManager,
    /// The gateway whose clients are counted and disconnected.
    pub gateway: OnceLock<Server>,
    /// Notified when this process starts or stops serving a volume.
    pub changed: Notify,
    /// Limits the requests of read-only clients at other nodes, because journal appends share their connections.
    pub forwarded: Semaphore,
    attachments: Arc<Attachments>,
    /// When volumes were released to another node, and in which generation.
    released: Mutex<BTreeMap<VolumeId, (Moment, Generation)>>,
    /// The volumes that are being handed over.
    handovers: Mutex<BTreeSet<VolumeId>>,
    /// One lock for each volume that is being taken over.
    takeovers: Mutex<BTreeMap<VolumeId, Arc<AsyncMutex<()>>>>,
    /// What [`Ownership::fence`] has examined.
    fenced: Mutex<VolumeCursor>,
}

impl Ownership {
    pub fn new(member: Member, volumes: VolumeManager, attachments: Arc<Attachments>) -> Self {
        let (released, handovers, takeovers, fenced) = Default::default();
        Self {
            member,
            volumes,
            gateway: OnceLock::new(),
            changed: Notify::new(),
            forwarded: Semaphore::new(FORWARDED_MAX),
            attachments,
            released,
            handovers,
            takeovers,
            fenced,
        }
    }

    fn env(&self) -> &Env {
        &self.member.env
    }

    /// The number of clients that are connected to a volume here.
    pub fn clients(&self, id: VolumeId) -> usize {
        self.gateway.get().map_or(0, |gateway| gateway.clients(&export_key(id)).len())
    }

    /// Disconnects all clients of a volume.
    pub async fn disconnect(&self, id: VolumeId) {
        if let Some(gateway) = self.gateway.get() {
            gateway.disconnect(&export_key(id)).await;
        }
    }

    /// Disconnects the clients that may write, after they have had `grace` to receive their responses.
    pub async fn disconnect_writers(&self, id: VolumeId, grace: Duration) {
        if let Some(gateway) = self.gateway.get() {
            gateway.disconnect_writers(&export_key(id), grace).await;
        }
    }

    /// Whether the metadata records this node as the owner.
    pub fn is_recorded(&self, view: &MetaState, id: VolumeId) -> bool {
        view.hosts.served.get(&id).is_some_and(|served| self.member.is(served.node))
    }

    /// The recorded owner, if it is another node and online.
    pub fn other_owner(&self, view: &MetaState, id: VolumeId) -> Option<NodeId> {
        let Served { node, .. } = *view.hosts.served.get(&id)?;
        let is_online = view.node(node).is_some_and(|node| answers(node.state));
        (!self.member.is(node) && is_online).then_some(node)
    }

    /// The node that has to perform an operation on a volume; `None` if it is this one.
    pub fn remote_owner(&self, view: &MetaState, id: VolumeId) -> Option<NodeId> {
        self.other_owner(view, id).filter(|_| self.volumes.serving(id).is_none())
    }

    /// Looks a volume up in the newest metadata, and returns it with its [remote owner](Self::remote_owner).
    pub async fn locate(&self, name: &str) -> Result<(VolumeId, Option<NodeId>), ClusterError> {
        let view = self.member.newest_view().await?;
        let id = find(&view, name)?;
        Ok((id, self.remote_owner(&view, id)))
    }

    /// As [`VolumeManager::claim`]. If the volume was attached only for repair, this node is now recorded as its owner.
    pub fn claim(&self, id: VolumeId) -> Option<Arc<Attached>> {
        let was_for_repair = self.volumes.serving(id).filter(|_| !self.is_handing_over(id))?.is_for_repair();
        let attached = self.volumes.claim(id)?;
        if was_for_repair {
            self.announce(&attached);
        }
        Some(attached)
    }

    /// Serves a volume that is asked for here. Fails if it stays with another node.
    pub async fn open_named(&self, name: &str, demand: Demand) -> Result<Arc<Attached>, ClusterError> {
        if let Some(attached) = self.member.view().volume_named(name).and_then(|volume| self.claim(volume.id)) {
            return Ok(attached);
        }
        // With a stale view, a node that was fenced or partitioned would take the volume from its owner.
        let newest = self.env().timeout(NEWEST_FOR, self.member.newest_view()).await;
        let view = newest.unwrap_or(Err(MetaError::NoAnswer.into()))?;
        self.open(find(&view, name)?, name, demand).await
    }

    /// As [`Self::open_named`], for a known volume. `name` appears in messages.
    pub async fn open(&self, id: VolumeId, name: &str, demand: Demand) -> Result<Arc<Attached>, ClusterError> {
        if let Some(attached) = self.claim(id) {
            return Ok(attached);
        }
        self.volumes.check_may_serve(id).await?;
        let since = self.env().now();
        loop {
            let known = self.wait_for_release(id, name, demand, since).await?;
            if let Some(attached) = self.take_unserved(id, known, demand).await? {
                return Ok(attached);
            }
            // Competing takeovers may have left this node's record in place of the winner's, who then renews it.
            if demand != Demand::Writer && self.is_recorded(&self.member.view(), id) {
                self.env().sleep(RECORD_FOR).await;
            }
        }
    }

    /// Waits until a volume that was asked for at `since` may be taken: it has no owner, or its owner has released it. Returns the
    /// owner record on which that conclusion is based.
    async fn wait_for_release(
        &self,
        id: VolumeId,
        name: &str,
        demand: Demand,
        since: Moment,
    ) -> Result<Option<Served>, ClusterError> {
        let resumes = demand == Demand::Writer && self.attachments.has_running_guest(id);
        let request = Release { volume: id, force: false, counts_readers: demand == Demand::Reader, resumes };
        let mut responded = self.env().now();
        while self.env().now().since(since) < BUSY_MAX {
            let view = self.member.view();
            let known = view.hosts.served.get(&id).copied();
            let defers = demand != Demand::Writer && self.env().now().since(since) < ASSIGNED_WITHIN;
            if defers && self.expects_owner(&view, id) || self.is_leaving(&view, id) {
                self.env().sleep(POLL_EVERY).await;
                continue;
            }
            let Some(owner) = self.other_owner(&view, id).and_then(|owner| view.node(owner)) else { return Ok(known) };
            let elsewhere =
                || Err(ClusterError::ServedElsewhere { name: name.to_owned(), node: owner.name.to_string() });
            if demand == Demand::Routine {
                return elsewhere();
            }
            let release = self.member.call(owner.id, &request, RELEASE_FOR);
            let Some(answer) = self.unless_gone(id, owner.id, release).await else { return Ok(known) };
            let now = self.env().now();
            let pause = match answer {
                Some(Reply::Done) => return Ok(known),
                Some(Reply::Failed { message, .. }) => {
                    tracing::warn!(volume = name, owner = %owner.id, message, "took over the volume without a clean handover");
                    return Ok(known);
                }
                _ if demand == Demand::Reader => return elsewhere(),
                Some(Reply::Busy) => {
                    responded = now;
                    POLL_EVERY
                }
                // A client that has just disconnected may still be counted.
                Some(Reply::InUse { clients: 1.. }) if now.since(responded) < LEFT_FOR => POLL_EVERY,
                // The owner will soon be marked down, or respond again.
                None if now.since(responded) <= SILENCE_MAX => RETRY_AFTER,
                Some(Reply::InUse { .. }) | None => return elsewhere(),
            };
            self.unless_gone(id, owner.id, self.env().sleep(pause)).await;
        }
        Err(ClusterError::HandOver(name.to_owned()))
    }

    /// Takes over a volume that had no owner according to the record `known`. Returns `None` if another node has taken it since, or
    /// is about to.
    pub async fn take_unserved(
        &self,
        id: VolumeId,
        known: Option<Served>,
        demand: Demand,
    ) -> Result<Option<Arc<Attached>>, ClusterError> {
        let _takeover = Takeover::begin(self, id).await;
        // The previous holder of the lock may have attached it.
        if let Some(attached) = self.claim(id) {
            return Ok(Some(attached));
        }
        let view = self.member.view();
        let has_another = view.hosts.served.get(&id).copied() != known && self.other_owner(&view, id).is_some();
        if has_another || self.is_leaving(&view, id) {
            return Ok(None);
        }
        let generation = self.begin_takeover(id);
        if !self.record_first(id, generation, known, demand).await {
            return Ok(None);
        }
        match self.take(id, generation, None).await {
            Err(error) if demand != Demand::Writer && error.kind() == ErrorKind::Fenced => Ok(None),
            attached => attached.map(Some),
        }
    }

    /// Records this node as the owner before a takeover, so that others do not start one too. Returns false if another node was
    /// faster: a second takeover would fence its clients.
    async fn record_first(
        &self,
        volume: VolumeId,
        generation: Generation,
        known: Option<Served>,
        demand: Demand,
    ) -> bool {
        let Some(own) = self.member.own() else { return true };
        let record = |node| self.member.group.propose(Command::VolumeServed { volume, generation, node: Some(node) });
        let outcome = match demand {
            // A failover must not wait for a proposal that a dying leader has lost.
            Demand::Writer => self.env().timeout(RECORD_FOR, record(own)).await.unwrap_or(Err(MetaError::NoAnswer)),
            Demand::Reader | Demand::Routine => record(own).await,
        };
        let view = self.member.view();
        match outcome {
            Ok(Outcome::Displaced(other))
                if Some(other) != known && view.node(other.node).is_some_and(|node| answers(node.state)) =>
            {
                while matches!(record(other.node).await, Err(MetaError::NoAnswer)) {
                    self.env().sleep(RETRY_AFTER).await;
                }
                false
            }
            Err(MetaError::Outdated) => self.other_owner(&view, volume).is_none(),
            Err(MetaError::NoAnswer) if demand != Demand::Writer => {
                self.env().sleep(RETRY_AFTER).await;
                false
            }
            _ => true,
        }
    }

    /// Whether another node may be about to name the owner of a volume.
    fn expects_owner(&self, view: &MetaState, id: VolumeId) -> bool {
        match view.hosts.served.get(&id).filter(|served| self.member.is(served.node)) {
            // This node has abandoned a takeover, and the real owner restores its record.
            Some(served) => served.generation == self.next_generation(id) && !self.is_taking_over(id),
            // The leader chooses a node that can hold the service address.
            None => view.addresses.contains_key(&id) && self.other_owner(view, id).is_none(),
        }
    }

    /// Whether the volume is on its way to a node that cannot be asked yet, because the metadata does not name it.
    fn is_leaving(&self, view: &MetaState, id: VolumeId) -> bool {
        let is_taken = |released| view.volume(id).is_none_or(|volume| volume.register().generation > released);
        let is_unnamed = view.hosts.served.get(&id).is_none_or(|served| self.member.is(served.node));
        self.is_handing_over(id) || is_unnamed && self.released_in(id).is_some_and(|released| !is_taken(released))
    }

    /// Sends a request to the owner of a volume. Returns `None` if it does not respond, goes offline or ceases to be the owner.
    pub async fn call_owner<R: Request>(
        &self,
        id: VolumeId,
        owner: NodeId,
        request: &R,
        timeout: Duration,
    ) -> Option<R::Response> {
        self.unless_gone(id, owner, self.member.call(owner, request, timeout)).await.flatten()
    }

    /// Sends a request to an owner. If it `needs_intent`, it has no effect once `is_wanted` is false, or on a client that arrives
    /// after that.
    pub async fn call_guarded<R: Request>(
        &self,
        owner: NodeId,
        request: R,
        needs_intent: bool,
        timeout: Duration,
        is_wanted: impl Fn() -> bool,
    ) -> Option<Reply> {
        let (mut guarded, since) =
            (Guarded { request, intent: needs_intent.then_some(OwnerIntents::NONE) }, self.env().now());
        while is_wanted() && self.env().now().since(since) < timeout {
            match self.member.call(owner, &guarded, since.after(timeout).since(self.env().now())).await? {
                GuardedReply::Confirm { intent } => guarded.intent = Some(intent),
                GuardedReply::Executed(reply) => return Some(reply),
            }
        }
        None
    }

    /// Waits for `future`; `None` if `owner` goes offline or ceases to be the owner first.
    pub async fn unless_gone<T>(&self, id: VolumeId, owner: NodeId, future: impl Future<Output = T>) -> Option<T> {
        let mut applied = self.member.group.subscribe();
        let gone = async {
            while self.other_owner(&self.member.view(), id) == Some(owner) && applied.changed().await.is_ok() {}
        };
        tokio::select! {
            biased;
            output = future => Some(output),
            () = gone => None,
        }
    }

    /// Records in the metadata that this node is, or is no longer, the owner.
    fn record(&self, volume: VolumeId, generation: Generation, is_owner: bool) -> impl Future<Output = ()> + use<> {
        let command = |own| Command::VolumeServed { volume, generation, node: is_owner.then_some(own) };
        let proposal = self.member.own().map(|own| self.member.group.propose(command(own)));
        async move {
            if let Some(proposal) = proposal
                && let Err(error) = proposal.await
            {
                tracing::debug!(%error, "cannot record which node serves the volume");
            }
        }
    }

    fn record_release(&self, attached: &Attached) -> impl Future<Output = ()> + use<> {
        self.record(attached.id, attached.volume.status().generation, false)
    }

    /// Returns the generation that a takeover will have.
    fn begin_takeover(&self, id: VolumeId) -> Generation {
        lock(&self.released).remove(&id);
        self.next_generation(id)
    }

    fn next_generation(&self, id: VolumeId) -> Generation {
        self.member.view().volume(id).map(|volume| volume.register().generation.next()).unwrap_or_default()
    }

    /// Records this node as the owner of an attached volume, without waiting.
    fn announce(&self, attached: &Attached) {
        drop(self.env().spawn("served", self.record(attached.id, attached.volume.status().generation, true)));
        self.changed.notify_one();
    }

    /// Attaches a volume, unless another node has taken `generation` meanwhile. The caller holds its [`Takeover`].
    async fn take(
        &self,
        id: VolumeId,
        generation: Generation,
        intent: Option<&Intent>,
    ) -> Result<Arc<Attached>, ClusterError> {
        let condition =
            TakeCondition { seen: generation.0.checked_sub(1).map(Generation), records: Intent::condition(intent) };
        let attached = self.volumes.attach_as(id, false, condition).await;
        attached.inspect(|attached| self.announce(attached)).inspect_err(|_| self.cancel_takeover(id, generation, None))
    }

    /// Replaces the record of a takeover by `previous`.
    fn cancel_takeover(&self, id: VolumeId, generation: Generation, previous: Option<Served>) {
        // Only this node's own record: a faster node may have taken the very generation that was expected here.
        if self.is_recorded(&self.member.view(), id) {
            let removal = self.record(id, generation, false);
            let restored = OptionFuture::from(previous.map(|Served { node, generation }| {
                self.member.group.propose(Command::VolumeServed { volume: id, generation, node: Some(node) })
            }));
            drop(self.env().spawn("not served", async move { drop(futures::future::join(removal, restored).await) }));
        }
    }

    /// The volumes that are being taken over or handed over.
    pub fn in_transit(&self) -> BTreeSet<VolumeId> {
        let mut volumes = lock(&self.handovers).clone();
        volumes.extend(lock(&self.takeovers).keys());
        volumes
    }

    pub fn is_taking_over(&self, id: VolumeId) -> bool {
        lock(&self.takeovers).contains_key(&id)
    }

    fn is_handing_over(&self, id: VolumeId) -> bool {
        lock(&self.handovers).contains(&id)
    }

    /// Whether the volume was recently released to another node.
    pub fn is_released(&self, id: VolumeId) -> bool {
        self.released_in(id).is_some()
    }

    fn released_in(&self, id: VolumeId) -> Option<Generation> {
        let (mut released, now) = (lock(&self.released), self.env().now());
        released.retain(|_, (since, _)| now.since(*since) < RELEASED_FOR);
        released.get(&id).map(|(_, generation)| *generation)
    }

    fn note_released(&self, id: VolumeId, generation: Generation) {
        lock(&self.released).insert(id, (self.env().now(), generation));
    }

    /// The number of clients that keep a volume here.
    fn holders(&self, attached: &Attached, counts_readers: bool) -> usize {
        let clients = self.gateway.get().map(|gateway| gateway.clients(&export_key(attached.id))).unwrap_or_default();
        let connected = clients.iter().filter(|client| counts_readers || !client.read_only).count();
        connected.max(attached.writers.load(Ordering::Relaxed))
    }

    /// Handles [`Release`]. If the volume is handed over, `drain` runs first: it completes the requests of the clients and
    /// disconnects them.
    pub async fn release(&self, request: Release, drain: impl Future<Output = ()>) -> Reply {
        let Release { volume: id, force, counts_readers, resumes } = request;
        let Some(attached) = self.volumes.serving(id) else {
            // A forced move does not wait for a takeover to end. Other clients that wait here must not take the volume back.
            if force && self.is_taking_over(id) {
                self.note_released(id, self.next_generation(id));
                return Reply::Done;
            }
            return if self.is_taking_over(id) || self.is_handing_over(id) { Reply::Busy } else { Reply::Done };
        };
        let clients = self.holders(&attached, counts_readers);
        // NBD clients do not say that they only read, so a tool may have opened the volume while the guest's daemon was down.
        let yields = resumes && !attached.was_kept() && self.attachments.is_provisional(id);
        if (clients > 0 || attached.is_kept(self.env().now())) && !force && !yields {
            return Reply::InUse { clients };
        }
        let Some(_handover) = Handover::begin(self, id) else { return Reply::Busy };
        let generation = attached.volume.status().generation;
        self.note_released(id, generation);
        tracing::info!(volume = attached.name(), clients, "handed the volume over to another node");
        drain.await;
        let detached = self.volumes.detach(id).await;
        // The requester needs time to record itself, however long this has taken.
        lock(&self.released).entry(id).and_modify(|(since, _)| *since = self.env().now());
        // With a service address and no recorded owner, the leader would choose one before the requester records itself.
        if detached.is_ok() && !self.member.view().addresses.contains_key(&id) {
            drop(self.env().spawn("not served", self.record_release(&attached)));
        }
        detached.into()
    }

    /// The volume for a request from another node. If this node is still the recorded owner after a crash, it takes the volume over
    /// again; otherwise the requester would be sent here forever.
    pub async fn open_for_peer(&self, id: VolumeId) -> Option<Arc<Attached>> {
        if let Some(attached) = self.volumes.serving(id) {
            return Some(attached);
        }
        let view = self.member.view();
        let volume = view.volume(id).filter(|_| self.is_recorded(&view, id) && !self.is_released(id))?;
        self.open(id, volume.name.as_str(), Demand::Routine).await.ok()
    }

    /// Stops serving a volume that is in the trash.
    pub async fn close_trashed(&self, id: VolumeId) {
        self.disconnect(id).await;
        self.hand_over(id).await;
    }

    /// Stops serving the volumes that have a newer owner or were deleted, and applies renames.
    pub fn fence(self: &Arc<Self>, view: &MetaState) {
        // A volume that is restored from the trash can be opened at once.
        lock(&self.released).retain(|id, _| !view.is_trashed(*id));
        let changed = self.volumes.changed(&mut lock(&self.fenced), view);
        for (id, status) in changed.iter().map(|attached| (attached.id, attached.volume.status())) {
            let this = Arc::clone(self);
            if view.is_trashed(id) && self.volumes.serving(id).is_some_and(|attached| !attached.is_for_repair()) {
                // A client reconnected before the volume was in the trash.
                drop(self.env().spawn("trashed volume", async move { this.close_trashed(id).await }));
                continue;
            }
            let register = view.volumes.get(&id).map(raft_meta::Volume::register);
            let newer = register.is_some_and(|register| register.generation > status.generation);
            let deleted = view.is_deleted(id);
            if !(newer || deleted || status.health.is_final()) {
                if let Some(volume) = view.volume(id) {
                    self.volumes.renamed(id, volume.name.as_str());
                }
                intent::expire(&self.member, view, id);
                if self.member.own().is_some() && !self.is_recorded(view, id) {
                    let served = view.hosts.served.get(&id).copied();
                    drop(self.env().spawn("correct owner", this.correct_record(id, served, status.generation)));
                }
                continue;
            }
            let Some(attached) = self.volumes.evict(id) else { continue };
            tracing::info!(volume = attached.name(), generation = %status.generation, "another node has taken over the volume");
            attached.mark_moved();
            attached.volume.abandon();
            self.changed.notify_one();
            drop(self.env().spawn("fenced volume", async move {
                // Read-only clients follow a volume that has moved.
                if deleted { this.disconnect(id).await } else { this.disconnect_writers(id, Duration::ZERO).await }
            }));
        }
    }

    /// Restores this node's record after a takeover by another one has lost or was abandoned, if it still serves `generation`.
    async fn correct_record(self: Arc<Self>, id: VolumeId, served: Option<Served>, generation: Generation) {
        let recorded = served.map_or(generation, |served| served.generation.max(generation));
        if recorded > generation {
            self.env().sleep(RECORD_FOR + RELEASE_FOR).await;
        }
        let view = self.member.view();
        if view.hosts.served.get(&id).copied() == served
            && view.volume(id).is_some_and(|volume| volume.register().generation == generation)
            && self.volumes.serving(id).is_some_and(|attached| !attached.is_for_repair() && !self.is_handing_over(id))
        {
            // A record is never replaced by one of an older generation. Both proposals are sent at once.
            let removal = OptionFuture::from((recorded > generation).then(|| self.record(id, recorded, false)));
            futures::future::join(removal, self.record(id, generation, true)).await;
            self.changed.notify_one();
        }
    }

    /// Closes a volume cleanly, so that any node can open it next.
    pub async fn hand_over(&self, id: VolumeId) {
        // A takeover that is still running is left to `fence`.
        let Some(attached) = self.volumes.serving(id) else { return };
        if let Err(error) = self.volumes.detach(id).await {
            tracing::warn!(volume = %id, %error, "cannot hand over the volume");
        }
        self.env().timeout(RECORD_FOR, self.record_release(&attached)).await;
    }

    /// Closes all volumes at shutdown.
    pub async fn close(&self) {
        let served = self.volumes.all_serving();
        self.volumes.close().await;
        // Without these records, the next owner waits until this node is marked down.
        let records = served.iter().map(|attached| self.record_release(attached));
        self.env().timeout(RECORD_FOR, futures::future::join_all(records)).await;
    }
}

/// The exclusive right to hand over one volume, until it is dropped.
struct Handover<'a>(&'a Ownership, VolumeId);

impl<'a> Handover<'a> {
    fn begin(ownership: &'a Ownership, volume: VolumeId) -> Option<Self> {
        let is_first = lock(&ownership.handovers).insert(volume);
        is_first.then(|| Self(ownership, volume))
    }
}

impl Drop for Handover<'_> {
    fn drop(&mut self) {
        lock(&self.0.handovers).remove(&self.1);
    }
}

/// The exclusive right to take over one volume, until it is dropped.
struct Takeover<'a> {
    ownership: &'a Ownership,
    volume: VolumeId,
    guard: Option<OwnedMutexGuard<()>>,
}

impl<'a> Takeover<'a> {
    async fn begin(ownership: &'a Ownership, volume: VolumeId) -> Self {
        let mutex = Arc::clone(lock(&ownership.takeovers).entry(volume).or_default());
        // Created before the wait, so that a waiter that is cancelled also cleans up.
        let mut takeover = Self { ownership, volume, guard: None };
        takeover.guard = Some(mutex.lock_owned().await);
        takeover
    }
}

impl Drop for Takeover<'_> {
    fn drop(&mut self) {
        let mut takeovers = lock(&self.ownership.takeovers);
        self.guard = None;
        // Only the map refers to the lock: nobody holds it or waits for it.
        if takeovers.get(&self.volume).is_some_and(|mutex| Arc::strong_count(mutex) == 1) {
            takeovers.remove(&self.volume);
        }
    }
}
