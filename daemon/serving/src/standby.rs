//! Standby for live migration (docs/design/ownership.md#migration): QEMU opens a volume on the destination host while the source
//! host still serves it. Reads are forwarded to the owner, until the first write or the end of the source moves the volume here.

use crate::attachments::{cluster_address, local_identity};
use crate::export::{VolumeExport, export_key, volume_info};
use crate::ownership::{Demand, Ownership};
use crate::remote::read_at_owner;
use crate::volumes::{Attached, may_read_cold_data};
use raft_meta::MetaState;
use raft_meta::fences::{ADDRESS_PREFIX, Fenced};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::OnceCell;
use xsan_cluster::{ClusterError, Member};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Buf, Env, Moment, Mutex};
use xsan_gateway::export::ready;
use xsan_gateway::{Export, ExportError, ExportInfo, Outcome, ReadPiece, StatusExtent, Transport};
use xsan_types::{ErrorKind, VolumeId};

/// How long a grant allows clients to connect.
const OPEN_WITHIN: Duration = Duration::from_secs(600);
/// How long the owner may take for one request.
const READ_WITHIN: Duration = Duration::from_secs(2);
/// How long a read is retried.
const READ_FOR: Duration = Duration::from_secs(60);
/// How long reads fail before an online owner is asked to release the volume. Until then its own client may reconnect.
const ASK_AFTER: Duration = Duration::from_secs(10);
/// How long a write may wait for the volume to move. After that, its client may have resent it elsewhere.
const CHANGE_WITHIN: Duration = Duration::from_secs(10);
/// The pause before a read is retried, or a session looks for its source again.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Permission to open a volume here while another node serves it, and to move it here once.
#[derive(Debug)]
struct Grant {
    since: Moment,
    is_used: AtomicBool,
    /// The volume's fenced clients when it was given. A later fence may concern its sessions, and ends it.
    fenced: Option<Fenced>,
}

impl Grant {
    fn is_fenced(&self, view: &MetaState, volume: VolumeId) -> bool {
        Fenced::of(view, volume).ok().zip(self.fenced.as_ref()).is_none_or(|(now, then)| now.has_additions_since(then))
    }
}

/// The volumes for which this host is on standby.
pub(crate) struct Standby {
    ownership: Arc<Ownership>,
    grants: Mutex<BTreeMap<VolumeId, Arc<Grant>>>,
}

impl Standby {
    pub fn new(ownership: &Arc<Ownership>) -> Arc<Self> {
        Arc::new(Self { ownership: Arc::clone(ownership), grants: Mutex::default() })
    }

    /// Lets clients open a volume here while another node serves it.
    pub async fn grant(&self, name: &str) -> Result<(), ClusterError> {
        let member = &self.ownership.member;
        let (volume, _) = self.ownership.locate(name).await?;
        self.ownership.volumes.check_may_serve(volume).await?;
        tracing::info!(volume = name, "on standby for a live migration to this node");
        self.unfence_this_host(volume).await?;
        let fenced = Fenced::of(&member.view(), volume).ok();
        let grant = Grant { since: member.env.now(), is_used: AtomicBool::new(false), fenced };
        self.grants.lock().insert(volume, Arc::new(grant));
        Ok(())
    }

    /// The source of an earlier migration may have been fenced by this host's address. A guest that migrates here does not run here.
    pub(crate) async fn unfence_this_host(&self, volume: VolumeId) -> Result<(), ClusterError> {
        let (member, view) = (&self.ownership.member, self.ownership.member.view());
        let address =
            member.own().and_then(|own| cluster_address(&view, own)).map(|it| format!("{ADDRESS_PREFIX}{it}"));
        let Fenced(mut own) = Fenced::of(&view, volume).unwrap_or_default();
        own.retain(|fence| Some(fence) == address.as_ref() || *fence == local_identity(member.own()));
        if own.is_empty() {
            return Ok(());
        }
        let is_own = |fence: &str| own.iter().any(|own| own == fence);
        member.transact(|view, records| Ok(records.unfence(view, volume, is_own))).await.map(drop)
    }

    /// Admits no further clients. An open session may be a guest that has migrated, and has not written yet.
    pub fn withdraw(&self, volume: VolumeId) {
        if self.grants.lock().remove(&volume).is_some() {
            tracing::info!(%volume, "no longer on standby for a live migration");
        }
    }

    /// Opens a session on a volume that another node serves, if that was granted.
    pub fn open(self: &Arc<Self>, name: &str, transport: Transport) -> Option<Arc<dyn Export>> {
        let view = self.ownership.member.view();
        let volume = view.volume_named(name)?.id;
        let mut grants = self.grants.lock();
        grants.retain(|id, grant| self.is_valid(*id, grant));
        let grant = Arc::clone(grants.get(&volume)?);
        // Until the volume is here, a flush does not cover the writes of other connections.
        let info = ExportInfo { multi_conn: false, ..volume_info(&view, name, transport)? };
        let (standby, here, ended) = (Arc::clone(self), OnceCell::new(), AtomicBool::new(false));
        let session = Arc::new(Session { standby, volume, info, transport, grant, here, ended });
        let env = &self.ownership.member.env;
        drop(env.spawn("standby", await_source(env.clone(), Arc::downgrade(&session))));
        Some(Arc::new(StandbyExport(session)))
    }

    /// Whether a live migration of the volume to this node is expected.
    pub fn is_granted(&self, volume: VolumeId) -> bool {
        self.grants.lock().get(&volume).is_some_and(|grant| self.is_valid(volume, grant))
    }

    fn is_valid(&self, volume: VolumeId, grant: &Grant) -> bool {
        let member = &self.ownership.member;
        member.env.now().since(grant.since) < OPEN_WITHIN && !grant.is_fenced(&member.view(), volume)
    }
}

/// A client's session on a volume that another node served when it was opened. It is dropped when the connection ends, although
/// its requests may still be running.
struct StandbyExport(Arc<Session>);

impl Drop for StandbyExport {
    fn drop(&mut self) {
        self.client_left();
    }
}

struct Session {
    standby: Arc<Standby>,
    volume: VolumeId,
    /// As of the start of the session.
    info: ExportInfo,
    transport: Transport,
    grant: Arc<Grant>,
    /// Set when the volume is served here.
    here: OnceCell<VolumeExport>,
    /// Set when the connection has ended: the client may have made newer writes elsewhere.
    ended: AtomicBool,
}

impl Session {
    fn member(&self) -> &Member {
        &self.standby.ownership.member
    }

    fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Relaxed)
    }

    /// A source that is only disconnected keeps its record.
    fn has_source_left(&self) -> bool {
        let (view, own) = (self.member().view(), self.member().own());
        view.clients_of(self.volume).all(|it| it.is_reader() || it.node == own)
    }

    /// Opens the volume as for a new client, which never takes it from other clients.
    async fn opened(&self) -> Result<&VolumeExport, ClusterError> {
        let open = || async { self.serve(self.standby.ownership.open(self.volume, Demand::Writer).await?) };
        self.here.get_or_try_init(open).await
    }

    /// Moves the volume here, and disconnects its other clients.
    async fn moved(&self) -> Result<&VolumeExport, ClusterError> {
        if self.grant.is_used.load(Ordering::Relaxed) {
            return self.opened().await;
        }
        let is_wanted = || !self.has_ended();
        let move_here = || async {
            self.end_if_fenced(&*self.member().newest_view().await?)?;
            let (attached, _transition) = self.standby.ownership.move_here(self.volume, is_wanted).await?;
            self.serve(attached)
        };
        self.here.get_or_try_init(move_here).await
    }

    /// After a fence the client must reconnect, so that it is checked.
    fn end_if_fenced(&self, view: &MetaState) -> Result<(), ClusterError> {
        if self.grant.is_fenced(view, self.volume) {
            self.ended.store(true, Ordering::Relaxed);
            return Err(ClusterError::Left);
        }
        Ok(())
    }

    /// Uses up the grant, now that the volume is served here.
    fn serve(&self, attached: Arc<Attached>) -> Result<VolumeExport, ClusterError> {
        self.end_if_fenced(&self.member().view())?;
        self.grant.is_used.store(true, Ordering::Relaxed);
        let mut grants = self.standby.grants.lock();
        if grants.get(&self.volume).is_some_and(|grant| Arc::ptr_eq(grant, &self.grant)) {
            grants.remove(&self.volume);
        }
        Ok(VolumeExport::new(attached, self.transport))
    }

    /// The export for a write that arrived at `since`. On an error the client reconnects and resends the write.
    async fn changed(&self, since: Moment) -> Result<&VolumeExport, ExportError> {
        let moved = match self.has_ended() {
            true => Err(ClusterError::Left),
            false => self.moved().await,
        };
        let here = moved.map_err(|error| {
            tracing::warn!(volume = %self.volume, %error, "cannot move the volume to this node");
            ExportError::Moved
        })?;
        let waited = self.member().env.now().since(since);
        if self.has_ended() || waited > CHANGE_WITHIN {
            tracing::warn!(volume = %self.volume, ?waited, "rejected a write that was waiting for the volume to move to this node");
            return Err(ExportError::Moved);
        }
        Ok(here)
    }

    async fn read(&self, offset: u64, length: u32) -> Result<Vec<ReadPiece>, ExportError> {
        let env = &self.member().env;
        let since = env.now();
        while !self.has_ended() {
            if let Some(read) = read_at_owner(&self.standby.ownership, self.volume, offset, length, READ_WITHIN).await {
                return read;
            }
            let failing_for = env.now().since(since);
            let is_served = self.standby.ownership.other_owner(&self.member().view(), self.volume).is_some();
            if is_served && failing_for < ASK_AFTER {
                env.sleep(RETRY_AFTER).await;
                continue;
            }
            match self.opened().await {
                Ok(here) => return here.read(offset, length).await,
                Err(error) if error.kind() == ErrorKind::NotFound => return Err(ExportError::Moved),
                Err(error) if failing_for > READ_FOR => {
                    tracing::warn!(volume = %self.volume, %error, "a standby read failed");
                    let is_lost = error.kind() == ErrorKind::Corrupt;
                    return Err(if is_lost { ExportError::Io } else { ExportError::Unavailable });
                }
                Err(_) => env.sleep(RETRY_AFTER).await,
            }
        }
        Err(ExportError::Moved)
    }
}

/// Gets the volume once the source has closed it. A disk that is never written would otherwise stay behind, open to any writer.
async fn await_source(env: Env, session: Weak<Session>) {
    loop {
        env.sleep(RETRY_AFTER).await;
        let Some(session) = session.upgrade().filter(|it| !it.has_ended() && !it.here.initialized()) else { return };
        if session.has_source_left() {
            let _ = session.opened().await;
        }
    }
}

impl StandbyExport {
    /// Performs a write here, after moving the volume if necessary.
    fn change<F>(&self, change: F) -> Outcome<()>
    where
        F: FnOnce(&VolumeExport) -> Outcome<()> + Send + 'static,
    {
        if let Some(here) = self.0.here.get() {
            return change(here);
        }
        let (session, since) = (Arc::clone(&self.0), self.0.member().env.now());
        Box::pin(async move { change(session.changed(since).await?).await })
    }
}

impl Export for StandbyExport {
    fn key(&self) -> String {
        export_key(self.0.volume)
    }

    fn is_shared(&self) -> bool {
        self.0.member().view().is_shared(self.0.volume)
    }

    fn client_left(&self) {
        self.0.ended.store(true, Ordering::Relaxed);
        if let Some(here) = self.0.here.get() {
            here.client_left();
        }
    }

    fn reads_may_stall(&self) -> bool {
        may_read_cold_data(&self.0.member().view(), self.0.volume)
    }

    fn writes_may_stall(&self) -> bool {
        self.0.here.get().is_some_and(VolumeExport::writes_may_stall)
    }

    fn throttle(&self, bytes: u64) -> Option<BoxFuture<'static, ()>> {
        self.0.here.get()?.throttle(bytes)
    }

    fn prepare_change(&self) -> Outcome<()> {
        self.change(|_| ready(Ok(())))
    }

    fn info(&self) -> ExportInfo {
        self.0.here.get().map_or_else(|| self.0.info.clone(), VolumeExport::info)
    }

    fn read(&self, offset: u64, length: u32) -> Outcome<Vec<ReadPiece>> {
        if let Some(here) = self.0.here.get() {
            return here.read(offset, length);
        }
        let session = Arc::clone(&self.0);
        Box::pin(async move { session.read(offset, length).await })
    }

    fn write(&self, offset: u64, data: Buf, fua: bool) -> Outcome<()> {
        self.change(move |here| here.write(offset, data, fua))
    }

    fn flush(&self) -> Outcome<()> {
        // Until the volume is here, this session has written nothing.
        self.0.here.get().map_or_else(|| ready(Ok(())), VolumeExport::flush)
    }

    fn trim(&self, offset: u64, length: u64, fua: bool) -> Outcome<()> {
        self.change(move |here| here.trim(offset, length, fua))
    }

    fn zero(&self, offset: u64, length: u64, fua: bool) -> Outcome<()> {
        self.change(move |here| here.zero(offset, length, fua))
    }

    fn status(&self, offset: u64, length: u64, extents_max: usize) -> Outcome<Vec<StatusExtent>> {
        match self.0.here.get() {
            Some(here) => here.status(offset, length, extents_max),
            None => ready(Ok(vec![StatusExtent { length, hole: false, zero: false }])),
        }
    }
}
