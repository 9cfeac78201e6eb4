//! Which node serves a volume: taking over, letting go, and what a client is told that asks the wrong node (RFC 0005). Nothing here
//! fences anything: two nodes that both believe in their right are told apart by the register (P2).

pub mod addresses;
pub mod export;
pub mod homes;
pub mod latency;
pub mod limits;
pub mod losses;
pub mod pools;
mod registers;
mod report;
pub use xsan_cluster::schedule;
pub mod shares;
pub mod snapshots;
pub mod standby;
pub mod throttle;
pub mod tiers;
pub mod together;
pub mod volumes;

use crate::error::ClusterError;
use crate::host::Host;
use crate::membership::{Prepare, Release, Reply, Resize};
use crate::moves::maps::answers;
use crate::serving::export::{VolumeExport, export_key, volume_info};
use crate::serving::snapshots::{parts_of, snapshot_info};
use crate::serving::volumes::Attached;
use raft_meta::{Command, Consensus, MetaError, MetaState, Served};
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;
use xsan_env::Moment;
use xsan_env::runtime::BoxFuture;
use xsan_gateway::{Export, ExportInfo, Exports, OpenError, Transport};
use xsan_types::{ErrorKind, Generation, NodeId, VolumeId};

/// How long another node may prepare a hand-over. If it is well its guests go on meanwhile.
const PREPARE_FOR: Duration = Duration::from_secs(5);
/// How long another node has to hand a volume over before it is taken without its help.
const RELEASE_FOR: Duration = Duration::from_secs(2);
/// How long a client that opens a volume waits for the word of a node that does not answer: by then it is down.
const SILENCE_MAX: Duration = Duration::from_secs(6);
/// How long a client that is still counted elsewhere is given to be gone: one guest often follows itself.
const LEFT_FOR: Duration = Duration::from_secs(1);
/// How long a volume that was let go is not taken back by itself.
const AWAY_FOR: Duration = Duration::from_secs(5);
/// How often a volume that is moved here is asked for again when another node takes it at the same moment.
const MOVES_MAX: u32 = 10;
/// How long a volume that was moved stays where it has no clients. QEMU asks for its disk again 7 s after it was cut off,
/// then 15 s after.
const KEPT_FOR: Duration = Duration::from_secs(6);
/// A resize waits for what is being written.
const RESIZE_FOR: Duration = Duration::from_secs(30);
/// How long a client waits for the newest metadata in one attempt.
const NEWEST_FOR: Duration = Duration::from_secs(5);
/// The note of who serves is worth no longer wait at shutdown.
const NOTE_FOR: Duration = Duration::from_secs(1);

impl Host {
    fn find(&self, view: &MetaState, name: &str) -> Result<VolumeId, ClusterError> {
        view.volume_named(name).map(|volume| volume.id).ok_or_else(|| ClusterError::NoVolume(name.to_owned()))
    }

    /// Who else serves a volume, by the metadata's note, if that node should answer.
    pub(crate) fn other_owner(&self, view: &MetaState, volume: VolumeId) -> Option<NodeId> {
        let Served { node, .. } = *view.hosts.served.get(&volume)?;
        let answers = view.node(node).is_some_and(|node| answers(node.state));
        (node != self.node_id() && answers).then_some(node)
    }

    /// A volume that is served here, for somebody who wants it. If it was only looked after, others learn now who serves it.
    pub(crate) fn wanted(&self, id: VolumeId) -> Option<Arc<Attached>> {
        let was_in_care = self.volumes().serving(id)?.is_in_care();
        let attached = self.volumes().wanted(id)?;
        if was_in_care {
            self.note_served(&attached, Some(self.node_id()));
            self.addresses().look();
        }
        Some(attached)
    }

    /// Moves a volume here, from wherever it is served. Its clients there are cut off; they find it here. For a while it stays, so that the
    /// client comes for whom it was moved.
    ///
    /// # Errors
    /// No such volume; why the take-over failed.
    pub async fn attach(&self, name: &str) -> Result<Arc<Attached>, ClusterError> {
        let view = self.newest_view().await?;
        let id = self.find(&view, name)?;
        if let Some(owner) = self.other_owner(&view, id).filter(|_| self.volumes().serving(id).is_none()) {
            self.prepare_at(owner, id).await;
        }
        let attached = self.move_here(id, || true).await?;
        attached.keep_until(self.env().now().after(KEPT_FOR));
        Ok(attached)
    }

    /// Has the owner write a checkpoint while its clients go on: what it writes when it lets go, while they wait, is little then.
    async fn prepare_at(&self, owner: NodeId, id: VolumeId) {
        let prepare = Prepare { volume: id };
        let answer = tokio::select! {
            biased;
            answer = self.ask_prepare(owner, &prepare, PREPARE_FOR) => answer,
            () = self.owner_is_gone(id, owner) => None,
        };
        tracing::info!(volume = %id, %owner, ?answer, "asked the current owner to prepare the handover");
    }

    /// Writes a checkpoint of a volume that another node is about to ask for.
    pub async fn prepare_here(&self, id: VolumeId) -> Reply {
        let Some(attached) = self.volumes().serving(id) else { return Reply::Done };
        match attached.volume.prepare_close().await {
            Ok(()) => Reply::Done,
            Err(error) => Reply::Failed { message: error.to_string() },
        }
    }

    /// As [`Host::attach`]; it stays as long as it has clients here. Nothing is taken from anybody once it is not wanted any more.
    pub(crate) async fn move_here(
        &self,
        id: VolumeId,
        is_wanted: impl Fn() -> bool,
    ) -> Result<Arc<Attached>, ClusterError> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            match self.move_once(id, &is_wanted).await {
                // A client elsewhere asked for it at the same moment, and its node was quicker: this one was told where it shall be.
                Err(error) if error.kind() == ErrorKind::Fenced && attempts < MOVES_MAX => {
                    tracing::info!(volume = %id, %error, attempts, "another node opened the volume at the same time");
                    self.newest_view().await?;
                }
                outcome => return outcome,
            }
        }
    }

    async fn move_once(&self, id: VolumeId, is_wanted: impl Fn() -> bool) -> Result<Arc<Attached>, ClusterError> {
        // From here on clients that ask for it here wait for the outcome.
        let taking = Taking::begin(self, id).await;
        if let Some(attached) = self.wanted(id) {
            return Ok(attached);
        }
        if !is_wanted() {
            return Err(ClusterError::Left);
        }
        let owner = self.other_owner(&self.view(), id);
        // Before the other one lets go: its clients ask around at once, and no third node shall take the volume for one of them.
        let generation = self.note_taking(id).await;
        if let Some(owner) = owner {
            match self.ask_release(owner, &Release { volume: id, force: true }, RELEASE_FOR).await {
                Some(Reply::Done) => {}
                // Without its help the volume is recovered, and the other one is fenced.
                answer => {
                    tracing::warn!(volume = %id, %owner, ?answer, "took over the volume without a clean handover")
                }
            }
        }
        self.take(taking, generation).await
    }

    /// Serves a volume for a client that asks for it here.
    ///
    /// # Errors
    /// No such volume; it is served by another node, for other clients; why the take-over failed.
    pub async fn open_for_client(&self, name: &str) -> Result<Arc<Attached>, ClusterError> {
        if let Some(attached) = self.view().volume_named(name).and_then(|volume| self.wanted(volume.id)) {
            return Ok(attached);
        }
        // By an old view somebody who has been fenced, or cut off, would take the volume from its owner.
        let newest = self.env().timeout(NEWEST_FOR, self.newest_view()).await;
        let view = newest.unwrap_or(Err(MetaError::NoAnswer.into()))?;
        let id = self.find(&view, name)?;
        self.open_volume_for_client(id, name).await
    }

    /// As [`Host::open_for_client`], of a volume that is known; `name` is for people.
    pub(crate) async fn open_volume_for_client(&self, id: VolumeId, name: &str) -> Result<Arc<Attached>, ClusterError> {
        if let Some(attached) = self.wanted(id) {
            return Ok(attached);
        }
        let since = self.env().now();
        loop {
            let known = self.ask_owner(id, name, since).await?;
            if let Some(attached) = self.take_unserved(id, known).await? {
                return Ok(attached);
            }
        }
    }

    /// Waits until the volume may be taken for a client that came at `since`: nobody serves it, or whoever did has let it go. Answers
    /// the note of who serves it by which that was found.
    async fn ask_owner(&self, id: VolumeId, name: &str, since: Moment) -> Result<Option<Served>, ClusterError> {
        loop {
            let view = self.view();
            let known = view.hosts.served.get(&id).copied();
            let owner = self.other_owner(&view, id);
            let owner_name = owner.and_then(|owner| view.node(owner)).map(|node| node.name.to_string());
            if self.is_moved_away(&view, id) {
                let node = owner_name.unwrap_or_else(|| "another node".to_owned());
                return Err(ClusterError::ServedElsewhere { name: name.to_owned(), node });
            }
            let (Some(owner), Some(owner_name)) = (owner, owner_name) else { return Ok(known) };
            let release = Release { volume: id, force: false };
            let answer = tokio::select! {
                biased;
                answer = self.ask_release(owner, &release, RELEASE_FOR) => answer,
                // Then nobody needs its word any more.
                () = self.owner_is_gone(id, owner) => return Ok(known),
            };
            match answer {
                Some(Reply::Done) => return Ok(known),
                // A client that has just left is forgotten in a moment.
                Some(Reply::InUse { clients: 1.. }) if self.env().now().since(since) < LEFT_FOR => {
                    let _ = self.env().timeout(Duration::from_millis(50), self.owner_is_gone(id, owner)).await;
                }
                Some(Reply::InUse { .. }) => {
                    return Err(ClusterError::ServedElsewhere { name: name.to_owned(), node: owner_name });
                }
                Some(Reply::Failed { message }) => {
                    tracing::warn!(volume = name, %owner, message, "took over the volume without a clean handover");
                    return Ok(known);
                }
                None if self.env().now().since(since) > SILENCE_MAX => {
                    return Err(ClusterError::ServedElsewhere { name: name.to_owned(), node: owner_name });
                }
                // It is down soon, or answers again.
                None => {
                    let _ = self.env().timeout(Duration::from_millis(250), self.owner_is_gone(id, owner)).await;
                }
            }
        }
    }

    /// Takes a volume over that nobody serves, for a client or so that it is reached at its address. `known` is the note of who serves it
    /// by which that was found; `None`: another node has taken it since, or is about to.
    ///
    /// # Errors
    /// Why the take-over failed.
    pub(crate) async fn take_unserved(
        &self,
        id: VolumeId,
        known: Option<Served>,
    ) -> Result<Option<Arc<Attached>>, ClusterError> {
        let taking = Taking::begin(self, id).await;
        // Whoever had the turn before may have done it.
        if let Some(attached) = self.wanted(id) {
            return Ok(Some(attached));
        }
        let view = self.view();
        let has_another = view.hosts.served.get(&id).copied() != known && self.other_owner(&view, id).is_some();
        if has_another || self.is_moved_away(&view, id) {
            return Ok(None);
        }
        let generation = self.note_taking(id).await;
        self.take(taking, generation).await.map(Some)
    }

    /// Whether it was let go for another node that is not known yet. One that is known is asked.
    fn is_moved_away(&self, view: &MetaState, id: VolumeId) -> bool {
        let is_unknown = view.hosts.served.get(&id).is_none_or(|served| served.node == self.node_id());
        self.is_leaving(id) && is_unknown
    }

    /// Completes when `owner` should not answer any more, or another one serves the volume.
    async fn owner_is_gone(&self, id: VolumeId, owner: NodeId) {
        let mut applied = self.group().subscribe();
        while self.other_owner(&self.view(), id) == Some(owner) && applied.changed().await.is_ok() {}
    }

    /// Notes that the volume will be served here, so that others do not begin the same: recovery may take a while. Answers the
    /// generation that it is noted under.
    async fn note_taking(&self, id: VolumeId) -> Generation {
        self.releasing.lock().unwrap_or_else(PoisonError::into_inner).remove(&id);
        let generation = self.view().volume(id).map(|volume| volume.register().generation.next()).unwrap_or_default();
        let note = Command::VolumeServed { volume: id, generation, node: Some(self.node_id()) };
        let _ = self.env().timeout(NOTE_FOR, self.group().propose(note)).await;
        generation
    }

    async fn take(&self, taking: Taking<'_>, generation: Generation) -> Result<Arc<Attached>, ClusterError> {
        match self.volumes().attach(taking.volume).await {
            Ok(attached) => {
                self.note_served(&attached, Some(self.node_id()));
                self.addresses().look();
                Ok(attached)
            }
            Err(error) => {
                // Not another's note: one that was quicker may have taken the very generation that was foreseen here.
                let id = taking.volume;
                if self.view().hosts.served.get(&id).is_some_and(|served| served.node == self.node_id()) {
                    let note = Command::VolumeServed { volume: id, generation, node: None };
                    let noted = self.group().propose(note);
                    // Else the next one asks this node, which says so itself.
                    drop(self.env().spawn("not served", async move { drop(noted.await) }));
                }
                Err(error)
            }
        }
    }

    pub(crate) fn is_taking(&self, id: VolumeId) -> bool {
        self.taking.lock().unwrap_or_else(PoisonError::into_inner).contains_key(&id)
    }

    /// Notes in the metadata who serves; nobody waits for it.
    fn note_served(&self, attached: &Attached, node: Option<NodeId>) {
        let generation = attached.volume.status().generation;
        let noted = self.group().propose(Command::VolumeServed { volume: attached.id, generation, node });
        drop(self.env().spawn("served", async move {
            if let Err(error) = noted.await {
                tracing::debug!(%error, "cannot record which node serves the volume");
            }
        }));
    }

    pub(crate) fn is_leaving(&self, id: VolumeId) -> bool {
        let mut releasing = self.releasing.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.env().now();
        releasing.retain(|_, since| now.since(*since) < AWAY_FOR);
        releasing.contains_key(&id)
    }

    /// Lets a volume go for another node.
    pub async fn release(&self, id: VolumeId, force: bool) -> Reply {
        let Some(attached) = self.volumes().serving(id) else {
            // It is going to be served here: nobody waits for that to end.
            if self.is_taking(id) {
                if !force {
                    return Reply::InUse { clients: 0 };
                }
                // Nor do others that want it here take it back.
                self.releasing.lock().unwrap_or_else(PoisonError::into_inner).insert(id, self.env().now());
            }
            return Reply::Done;
        };
        let clients = self.clients(id);
        if (clients > 0 || attached.is_kept(self.env().now())) && !force {
            return Reply::InUse { clients };
        }
        self.releasing.lock().unwrap_or_else(PoisonError::into_inner).insert(id, self.env().now());
        tracing::info!(volume = attached.name(), clients, "handed the volume over to another node");
        // First what is under way, so that clients are told of all that was done for them.
        self.give_address_up(id).await;
        match self.volumes().detach(id).await {
            Ok(()) => {
                // Who asked for it says so next; for the moment between nobody else is to be looked for.
                if !self.view().addresses.contains_key(&id) {
                    self.note_served(&attached, None);
                }
                Reply::Done
            }
            Err(error) => Reply::Failed { message: error.to_string() },
        }
    }

    /// Another size for a volume, wherever it is served.
    ///
    /// # Errors
    /// Its owner refused or does not answer.
    pub async fn resize(&self, name: &str, size: u64) -> Result<(), ClusterError> {
        let view = self.newest_view().await?;
        let id = self.find(&view, name)?;
        let Some(owner) = self.other_owner(&view, id).filter(|_| self.volumes().serving(id).is_none()) else {
            let attached = self.open_for_client(name).await?;
            attached.volume.resize(size).await?;
            self.tell_guests_of_size(id);
            return Ok(());
        };
        match self.ask_resize(owner, &Resize { volume: id, size }, RESIZE_FOR).await {
            Some(Reply::Done) => Ok(()),
            Some(Reply::Failed { message }) => Err(ClusterError::Invalid(message)),
            // It let the volume go meanwhile.
            Some(Reply::InUse { .. }) | None => Err(self.no_answer(owner)),
        }
    }

    /// A volume that another node believes to be served here. After a crash it was, and takes it over again: whoever asks would
    /// be told the same for ever.
    pub(crate) async fn serving_for_others(&self, id: VolumeId) -> Option<Arc<Attached>> {
        if let Some(attached) = self.volumes().serving(id) {
            return Some(attached);
        }
        let view = self.view();
        let is_noted = view.hosts.served.get(&id).is_some_and(|served| served.node == self.node_id());
        let name = view.volume(id).filter(|_| is_noted && !self.is_leaving(id))?.name.as_str();
        self.open_volume_for_client(id, name).await.ok()
    }

    /// Another size for a volume that this node serves.
    pub async fn resize_here(&self, id: VolumeId, size: u64) -> Reply {
        let Some(attached) = self.serving_for_others(id).await else {
            return Reply::Failed { message: "the volume has just moved to another node; try again".into() };
        };
        match attached.volume.resize(size).await {
            Ok(()) => {
                self.tell_guests_of_size(id);
                Reply::Done
            }
            Err(error) => Reply::Failed { message: error.to_string() },
        }
    }

    fn tell_guests_of_size(&self, id: VolumeId) {
        if let Some(gateway) = self.gateway.get() {
            gateway.resized(&export_key(id));
        }
    }

    /// Has the node let a volume go that serves it, if that is another one.
    ///
    /// # Errors
    /// It has clients, unless `force`.
    pub(crate) async fn vacate(&self, id: VolumeId, force: bool) -> Result<(), ClusterError> {
        let view = self.newest_view().await?;
        let name = view.volume(id).ok_or_else(|| ClusterError::NoVolume(id.to_string()))?.name.to_string();
        let in_use = |clients| ClusterError::InUse { name: name.clone(), clients };
        let clients = self.clients(id);
        if clients > 0 && !force {
            return Err(in_use(clients));
        }
        if let Some(owner) = self.other_owner(&view, id) {
            match self.ask_release(owner, &Release { volume: id, force }, RELEASE_FOR).await {
                Some(Reply::InUse { clients: clients @ 1.. }) => return Err(in_use(clients)),
                // It was attached there, and nobody uses it.
                Some(Reply::InUse { .. }) => {
                    self.ask_release(owner, &Release { volume: id, force: true }, RELEASE_FOR).await;
                }
                Some(_) => {}
                // What it serves ends with the register; unasked it is not done to clients that may be there.
                None if force => {}
                None => return Err(self.no_answer(owner)),
            }
        }
        Ok(())
    }

    /// Deletes a volume for good that was vacated.
    ///
    /// # Errors
    /// Those of the register.
    pub(crate) async fn retire(&self, id: VolumeId) -> Result<(), ClusterError> {
        self.volumes().delete(id).await?;
        if let Some(gateway) = self.gateway.get() {
            gateway.disconnect(&export_key(id)).await;
        }
        Ok(())
    }

    /// Serves a volume to nobody any more that is in the trash.
    pub(crate) async fn close_trashed(&self, id: VolumeId) {
        if let Some(gateway) = self.gateway.get() {
            gateway.disconnect(&export_key(id)).await;
        }
        self.give_volume_up(id).await;
    }

    /// Cuts the clients of volumes off that have a newer owner, or are deleted.
    pub async fn fence(self: &Arc<Self>, view: &MetaState) {
        #[cfg(feature = "canary")]
        if crate::canary::keeps_replaced_owners() {
            return;
        }
        // Whoever restores one is not to wait until it is forgotten that it was let go.
        self.releasing.lock().unwrap_or_else(PoisonError::into_inner).retain(|id, _| !view.is_trashed(*id));
        for (id, status) in self.volumes().statuses() {
            if view.is_trashed(id) && self.volumes().serving(id).is_some_and(|attached| !attached.is_in_care()) {
                // A client came back before the volume was in the trash.
                let host = Arc::clone(self);
                drop(self.env().spawn("trashed volume", async move { host.close_trashed(id).await }));
                continue;
            }
            let register = view.volumes.get(&id).map(raft_meta::Volume::register);
            let newer = register.is_some_and(|register| register.generation > status.generation);
            let deleted = view.volume(id).is_none() && view.volumes.contains_key(&id);
            if !(newer || deleted || status.health.is_final()) {
                if let Some(volume) = view.volume(id) {
                    self.volumes().renamed(id, volume.name.as_str());
                }
                continue;
            }
            let Some(attached) = self.volumes().let_go(id) else { continue };
            let host = Arc::clone(self);
            tracing::info!(volume = attached.name(), generation = %status.generation, "another node has taken over the volume");
            attached.move_away();
            attached.volume.abandon();
            self.addresses().look();
            drop(self.env().spawn("fenced volume", async move {
                if let Some(gateway) = host.gateway.get() {
                    gateway.disconnect(&export_key(id)).await;
                }
            }));
        }
    }

    /// Hands a volume over, to whoever is next.
    pub(crate) async fn give_volume_up(&self, id: VolumeId) {
        let Some(attached) = self.volumes().serving(id) else { return };
        if let Err(error) = self.volumes().detach(id).await {
            tracing::warn!(volume = attached.name(), %error, "cannot hand over the volume");
        }
        let generation = attached.volume.status().generation;
        let note = Command::VolumeServed { volume: id, generation, node: None };
        let _ = self.env().timeout(NOTE_FOR, self.group().propose(note)).await;
    }

    /// Hands every volume over, before the process ends.
    pub(crate) async fn give_volumes_up(&self) {
        let served: Vec<Arc<Attached>> =
            self.volumes().statuses().keys().filter_map(|&id| self.volumes().serving(id)).collect();
        self.volumes().close().await;
        let notes = served.iter().map(|attached| {
            let generation = attached.volume.status().generation;
            self.group().propose(Command::VolumeServed { volume: attached.id, generation, node: None })
        });
        // Without them the next owner asks a node that is gone, and finds it down.
        let _ = self.env().timeout(NOTE_FOR, futures::future::join_all(notes)).await;
    }
}

/// A take-over under way, one at a time of a volume; ends when it is dropped.
struct Taking<'a> {
    host: &'a Host,
    volume: VolumeId,
    turn: Option<OwnedMutexGuard<()>>,
}

impl<'a> Taking<'a> {
    async fn begin(host: &'a Host, volume: VolumeId) -> Self {
        let turn = Arc::clone(host.taking.lock().unwrap_or_else(PoisonError::into_inner).entry(volume).or_default());
        // Made first: whoever is dropped while it waits tidies up as well.
        let mut taking = Self { host, volume, turn: None };
        taking.turn = Some(turn.lock_owned().await);
        taking
    }
}

impl Drop for Taking<'_> {
    fn drop(&mut self) {
        let mut taking = self.host.taking.lock().unwrap_or_else(PoisonError::into_inner);
        self.turn = None;
        // The map's own: nobody has the turn or waits for it.
        if taking.get(&self.volume).is_some_and(|turn| Arc::strong_count(turn) == 1) {
            taking.remove(&self.volume);
        }
    }
}

/// The volumes of the cluster as this node's NBD clients see them.
pub struct HostExports(pub Arc<Host>);

impl Exports for HostExports {
    fn list(&self) -> BoxFuture<'static, Vec<(String, String)>> {
        self.0.volumes().list()
    }

    fn info(&self, name: &str, transport: Transport) -> BoxFuture<'static, Option<ExportInfo>> {
        let (host, name) = (Arc::clone(&self.0), name.to_owned());
        Box::pin(async move {
            let is_known = |view: &MetaState| match parts_of(&name) {
                Some(_) => snapshot_info(view, &name, transport).is_some(),
                None => view.volume_named(&name).is_some(),
            };
            if !is_known(&host.view()) {
                // Made elsewhere a moment ago, perhaps; without an answer it is unknown here.
                let _ = host.env().timeout(Duration::from_secs(1), host.newest_view()).await;
            }
            let view = host.view();
            volume_info(&view, &name, transport).or_else(|| snapshot_info(&view, &name, transport))
        })
    }

    fn open(&self, name: &str, transport: Transport) -> BoxFuture<'static, Result<Arc<dyn Export>, OpenError>> {
        let (host, name) = (Arc::clone(&self.0), name.to_owned());
        Box::pin(async move {
            if parts_of(&name).is_some() {
                // By an old view one that was just made is unknown here.
                let has_quorum = matches!(host.env().timeout(NEWEST_FOR, host.newest_view()).await, Some(Ok(_)));
                return match host.volumes().open_snapshot(&name, transport).await {
                    Err(error) if !has_quorum => Err(OpenError::NotYet(error.to_string())),
                    opened => opened,
                };
            }
            match host.open_for_client(&name).await {
                Ok(attached) => Ok(Arc::new(VolumeExport::new(attached, transport)) as Arc<dyn Export>),
                Err(error) if error.kind() == ErrorKind::NotFound => Err(OpenError::NotFound),
                Err(error) => {
                    let elsewhere = matches!(error, ClusterError::ServedElsewhere { .. });
                    if let Some(export) = elsewhere.then(|| host.open_on_standby(&name, transport)).flatten() {
                        return Ok(export);
                    }
                    tracing::warn!(volume = name, %error, "cannot serve the volume");
                    // Clients take a refusal for "no such export", and give up.
                    match error.kind() == ErrorKind::Unavailable && !elsewhere {
                        true => Err(OpenError::NotYet(error.to_string())),
                        false => Err(OpenError::Unavailable(error.to_string())),
                    }
                }
            }
        })
    }
}
