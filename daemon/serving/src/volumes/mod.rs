//! The volumes that this process has attached. A volume is attached for its first client, shared by all of them, and closed
//! cleanly when the process stops.

mod admission;
mod attached;
mod changes;
mod closing;
mod cold_losses;
mod encryption;
pub mod findings;
mod loss_check;
mod migration;
mod outage;
pub(crate) mod pins;
mod registers;
mod report;

pub use self::admission::BudgetRequest;
pub use self::attached::Attached;
pub(crate) use self::changes::VolumeCursor;
pub(crate) use self::registers::TakeCondition;

use self::admission::Ledger;
use self::encryption::VolumeKeys;
use self::findings::Findings;
use self::registers::{MetaRegisters, follow_pool};
use crate::qos::Qos;
use lsm_block::index::PageCache;
use lsm_block::{
    AckPolicy, BlockCache, Keys, SegmentMemory, SegmentStore, Tuning, Volume, VolumeConfig, VolumeError, VolumeStatus,
    WaitReason,
};
use raft_meta::{Command, Consensus, MetaError, MetaState, PinId, RegisterClient};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Mutex as AsyncMutex, RwLock as AsyncRwLock, watch};
use xsan_cluster::growth::Growths;
use xsan_cluster::{ClusterError, PoolAccess};
use xsan_env::workers::Work;
use xsan_env::{BufPool, Env, Moment, Mutex};
use xsan_keys::Keyring;
use xsan_pool::{Pool, Pools, VolumeStore};
use xsan_types::{
    ChangeToken, CheckpointRef, ErrorKind, Generation, NodeId, PoolId, RegisterChange, RegisterView, VolumeId,
};

/// How long after its takeover a volume that is attached for repair checks its shards.
const CHECK_AFTER: Duration = Duration::from_millis(10);

/// A takeover that waits for longer than this is reported.
const TAKEOVER_REPORTED_AFTER: Duration = Duration::from_secs(2);

/// How often a running takeover checks whether its volume was deleted.
const DELETION_CHECK_EVERY: Duration = Duration::from_secs(1);

/// Describes a loss of data for the user.
fn describe_loss(error: &VolumeError) -> String {
    match error {
        VolumeError::JournalLost { .. } => "the hosts that held its newest writes have lost them".into(),
        error if error.kind() == ErrorKind::NotFound => "too few shards of its data remain".into(),
        error => error.to_string(),
    }
}

/// Whether reads of a volume or of its snapshots can depend on a cold tier.
pub(crate) fn may_read_cold_data(view: &MetaState, id: VolumeId) -> bool {
    let has_tier =
        |volume| view.pools_of(volume).chain(view.pools_read_by(volume)).any(|pool| view.tiers.contains_key(&pool));
    !view.tiers.is_empty() && view.volume(id).is_some_and(has_tier)
}

fn ack_of(volume: &raft_meta::Volume) -> AckPolicy {
    match volume.ack {
        raft_meta::AckPolicy::Replicated => AckPolicy::Replicated,
        raft_meta::AckPolicy::Persisted => AckPolicy::Persisted,
    }
}

/// When a takeover began, and what it waits for. The channel is closed when it ends.
type Takeover = (Moment, watch::Receiver<Option<String>>);

struct Inner {
    env: Env,
    buffers: BufPool,
    cache: Arc<PageCache>,
    blocks: Arc<BlockCache>,
    memory: Arc<SegmentMemory>,
    meta: Arc<dyn Consensus>,
    tuning: Tuning,
    pools: Pools,
    attached: Mutex<BTreeMap<VolumeId, Arc<Attached>>>,
    /// Serializes the takeover, handover and deletion of each volume. A volume that waits for nodes blocks no other one.
    locks: Mutex<BTreeMap<VolumeId, Arc<AsyncMutex<()>>>>,
    /// Finished entries are removed when the next takeover begins.
    takeovers: Mutex<BTreeMap<VolumeId, Takeover>>,
    /// Held shared along with a volume's lock, so that `close` can wait for all operations.
    busy: AsyncRwLock<()>,
    /// Set once: no volume is attached any more, and running takeovers are cancelled.
    closing: watch::Sender<bool>,
    /// Set once: handovers are given up.
    abandons: watch::Sender<bool>,
    changes: changes::Changes,
    findings: Findings,
    growths: Growths,
    ledger: Arc<Ledger>,
    qos: Arc<Qos>,
    daemon: OnceLock<Daemon>,
    witness: OnceLock<Arc<crate::power_cut::Witness>>,
    keys: OnceLock<Arc<dyn Keys>>,
}

/// What a daemon adds to its volumes. A simulation of the data path has none.
pub(crate) struct Daemon {
    /// `None` if it runs all nodes.
    pub node: Option<NodeId>,
    pub keyring: Arc<Keyring>,
    pub on_attach: OnAttach,
}

/// Prepares a volume before any client can use it.
type OnAttach = Box<dyn Fn(&Arc<Attached>) + Send + Sync>;

/// The attached volumes of this process; cheap to clone.
#[derive(Clone)]
pub struct VolumeManager(Arc<Inner>);

impl VolumeManager {
    /// No volume is attached yet. The index cache, and the account of segments and deltas, are part of a host's memory budget.
    pub fn new(
        env: Env,
        buffers: BufPool,
        cache: Arc<PageCache>,
        memory: Arc<SegmentMemory>,
        block_cache_bytes: u64,
        meta: Arc<dyn Consensus>,
        tuning: Tuning,
    ) -> Self {
        Self(Arc::new(Inner {
            findings: Findings::new(&env, tuning.reconcile_every),
            qos: Qos::new(&env),
            ledger: Arc::new(Ledger::new()),
            env,
            buffers,
            cache,
            blocks: Arc::new(BlockCache::new(block_cache_bytes)),
            memory,
            meta,
            tuning,
            pools: Pools::default(),
            attached: Mutex::new(BTreeMap::new()),
            locks: Mutex::new(BTreeMap::new()),
            takeovers: Mutex::default(),
            busy: AsyncRwLock::new(()),
            closing: watch::Sender::new(false),
            abandons: watch::Sender::new(false),
            changes: changes::Changes::default(),
            growths: Growths::default(),
            daemon: OnceLock::new(),
            witness: OnceLock::new(),
            keys: OnceLock::new(),
        }))
    }

    /// Only the first call has an effect.
    pub(crate) fn set_daemon(&self, daemon: Daemon) {
        let _ = self.0.daemon.set(daemon);
    }

    fn keyring(&self) -> Option<&Arc<Keyring>> {
        Some(&self.0.daemon.get()?.keyring)
    }

    /// Replaces the keys in the metadata, for a simulation that has no cluster key. Only the first call has an effect.
    pub fn set_keys(&self, keys: Arc<dyn Keys>) {
        let _ = self.0.keys.set(keys);
    }

    /// The node that this process is; `None` if it runs all nodes.
    pub(crate) fn node(&self) -> Option<NodeId> {
        self.0.daemon.get()?.node
    }

    /// Checks that this process may open volumes.
    ///
    /// # Errors
    /// It is the witness.
    pub fn refuse_on_witness(&self) -> Result<(), ClusterError> {
        xsan_cluster::witness::refuse(&self.view(), self.node())
    }

    /// Fails on the witness, and if a volume is encrypted and this process lacks the cluster key.
    pub(crate) async fn check_may_serve(&self, id: VolumeId) -> Result<(), ClusterError> {
        self.refuse_on_witness()?;
        let Some(keyring) = self.keyring() else { return Ok(()) };
        keyring.check(id).await
    }

    /// Reads do not wait for a key, and the former owner may have created it during the takeover.
    async fn require_key(&self, attached: &Attached) -> Result<(), ClusterError> {
        self.check_may_serve(attached.id).await?;
        let has_encrypted_data = self.0.keys.get().is_none() && attached.volume.encryption().needs_own_key;
        if has_encrypted_data { attached.prepare_key().await } else { Ok(()) }
    }

    /// The metadata as this process knows it.
    pub fn view(&self) -> Arc<MetaState> {
        self.0.meta.view()
    }

    pub(crate) fn env(&self) -> &Env {
        &self.0.env
    }

    pub(crate) fn meta(&self) -> &Arc<dyn Consensus> {
        &self.0.meta
    }

    /// What this process knows about the redundancy of volumes.
    pub fn findings(&self) -> &Findings {
        &self.0.findings
    }

    /// The reservations of its volumes.
    pub fn qos(&self) -> &Arc<Qos> {
        &self.0.qos
    }

    /// The history of pool usage, as far as this process has recorded it.
    pub fn growths(&self) -> &Growths {
        &self.0.growths
    }

    /// The open pools.
    pub fn pools(&self) -> &Pools {
        &self.0.pools
    }

    /// Attaches a volume, unless it is attached already.
    ///
    /// # Errors
    /// `NotFound`, or why the takeover failed.
    pub async fn attach(&self, id: VolumeId) -> Result<Arc<Attached>, ClusterError> {
        self.attach_as(id, false, TakeCondition::default()).await
    }

    /// Attaches an idle volume in order to check and repair it. If a client claims it, it stays; otherwise
    /// [`VolumeManager::end_repair`] detaches it. It fences no owner that takes the volume after this call has begun.
    ///
    /// # Errors
    /// As [`VolumeManager::attach`].
    pub async fn attach_for_repair(&self, id: VolumeId) -> Result<Arc<Attached>, ClusterError> {
        self.attach_as(id, true, TakeCondition::after(self.view().volume(id))).await
    }

    pub(crate) async fn attach_as(
        &self,
        id: VolumeId,
        for_repair: bool,
        take_only_if: TakeCondition,
    ) -> Result<Arc<Attached>, ClusterError> {
        self.refuse_on_witness()?;
        let _busy = self.0.busy.read().await;
        let mut closing = self.0.closing.subscribe();
        if *closing.borrow() {
            return Err(ClusterError::Closing);
        }
        let _guard = self.lock_of(id).lock_owned().await;
        if !for_repair {
            self.check_may_serve(id).await?;
        }
        // Another task may have attached, renamed or deleted it meanwhile.
        let view = self.view();
        let record = view.volume(id).filter(|_| for_repair || !view.is_trashed(id));
        let record = record.ok_or_else(|| ClusterError::NoVolume(id.to_string()))?;
        let name = record.name.as_str();
        let served = if for_repair { self.serving(id) } else { self.claim(id) };
        if let Some(attached) = served {
            return Ok(attached);
        }
        if let Some(reason) = view.suspicion(id).filter(|_| view.is_held(id)) {
            return Err(ClusterError::Invalid(format!("volume {name} cannot be opened: {reason}; see `xsan health`")));
        }
        let (mut config, store, keys) = self.configure(record, take_only_if)?;
        let worker = self.0.env.assign(Work::Volume);
        config.env = worker.clone();
        if for_repair {
            // No guest is starting, so the check need not wait.
            config.tuning.reconcile_after = CHECK_AFTER;
        }
        let began = self.0.env.now();
        let opening = worker.run("takeover", Volume::open_reporting(config, self.watch_takeover(id)));
        let exists = |view: &MetaState| view.volume(id).is_some() && (for_repair || !view.is_trashed(id));
        let deleted = async {
            while exists(&self.view()) {
                self.0.env.sleep(DELETION_CHECK_EVERY).await;
            }
        };
        let volume = tokio::select! {
            biased;
            // A takeover can be cancelled at any point: the next owner starts again.
            _ = closing.wait_for(|&closing| closing) => return Err(ClusterError::Closing),
            opened = opening => opened.map_err(|error| self.not_opened(record, error))?,
            () = deleted => return Err(ClusterError::NoVolume(name.to_owned())),
        };
        tracing::info!(volume = name, took = ?self.0.env.now().since(began), "attached");
        let attached = Arc::new(Attached::new(&self.0, worker, record, store, keys, volume, for_repair));
        attached.answer_space_queries();
        // The takeover may have revealed that it is encrypted.
        if !for_repair && let Err(error) = self.require_key(&attached).await {
            return self.hand_over(&attached).await.and(Err(error));
        }
        self.0.daemon.get().inspect(|daemon| (daemon.on_attach)(&attached));
        self.0.attached.lock().insert(record.id, Arc::clone(&attached));
        // Its settings may have changed during the takeover.
        self.follow(&attached, &self.view());
        self.note_arrival(id);
        Ok(attached)
    }

    fn watch_takeover(&self, id: VolumeId) -> WaitReason {
        let (reason, waits_for) = watch::channel(None);
        let mut takeovers = self.0.takeovers.lock();
        takeovers.retain(|_, (_, waits_for)| waits_for.has_changed().is_ok());
        takeovers.insert(id, (self.env().now(), waits_for));
        reason
    }

    /// The takeovers that are slow, and what each one last waited for.
    pub(crate) fn take_overs_waiting(&self) -> BTreeMap<VolumeId, String> {
        let (takeovers, now) = (self.0.takeovers.lock(), self.env().now());
        let running = takeovers.iter().filter(|(_, (_, waits_for))| waits_for.has_changed().is_ok());
        let late = running.filter(|(_, (began, _))| now.since(*began) > TAKEOVER_REPORTED_AFTER);
        late.filter_map(|(&id, (_, waits_for))| Some((id, waits_for.borrow().clone()?))).collect()
    }

    /// Lets takeovers find out about power cuts.
    pub(crate) fn set_witness(&self, witness: &Arc<crate::power_cut::Witness>) {
        self.0.witness.get_or_init(|| Arc::clone(witness));
    }

    /// The configuration of a volume's engine, with the segment store and the keys in it.
    fn configure(
        &self,
        record: &raft_meta::Volume,
        take_only_if: TakeCondition,
    ) -> Result<(VolumeConfig, Arc<VolumeStore>, Arc<VolumeKeys>), ClusterError> {
        let open = |pool: PoolId| self.0.pools.get(pool).ok_or(ClusterError::NoPool(pool.to_string()));
        self.view().index_pool(record.pool).map(open).transpose()?;
        let store = Arc::new(VolumeStore::new(self.0.pools.clone(), open(record.pool)?, self.view().epoch));
        let keys = VolumeKeys::new(record.id, &self.0.meta, self.keyring().cloned());
        let config = VolumeConfig {
            id: record.id,
            env: self.0.env.clone(),
            buffers: self.0.buffers.clone(),
            registers: Arc::new(MetaRegisters {
                env: self.0.env.clone(),
                meta: Arc::clone(&self.0.meta),
                pools: self.0.pools.clone(),
                store: Arc::clone(&store),
                witness: self.0.witness.get().cloned(),
                lost_power: Arc::default(),
                take_only_if,
            }),
            store: store.clone(),
            cache: Arc::clone(&self.0.cache),
            blocks: Arc::clone(&self.0.blocks),
            memory: Arc::clone(&self.0.memory),
            ack: ack_of(record),
            tuning: self.0.tuning,
            keys: Some(self.0.keys.get().cloned().unwrap_or_else(|| keys.clone())),
        };
        Ok((config, store, keys))
    }

    /// The configuration with which a volume or one of its snapshots is opened.
    ///
    /// # Errors
    /// Its pool is not open.
    pub fn config_of(&self, volume: &raft_meta::Volume) -> Result<VolumeConfig, ClusterError> {
        Ok(self.configure(volume, TakeCondition::default())?.0)
    }

    /// Opens a snapshot for reading.
    ///
    /// # Errors
    /// It does not exist or cannot be read.
    pub async fn read_snapshot(&self, volume: VolumeId, name: &str) -> Result<Arc<lsm_block::Snapshot>, ClusterError> {
        let (pin, _) = self.view().snapshot_named(volume, name).ok_or(MetaError::NoSnapshot)?;
        self.open_snapshot_with(PinId { volume, root: pin.segment.number }, true).await
    }

    /// See [`lsm_block::Snapshot::open`]. Unlike a name, a pin never stands for another snapshot.
    pub async fn open_snapshot_with(
        &self,
        PinId { volume, root }: PinId,
        is_readable: bool,
    ) -> Result<Arc<lsm_block::Snapshot>, ClusterError> {
        let view = self.view();
        let record = view.volume(volume).ok_or_else(|| ClusterError::NoVolume(volume.to_string()))?;
        let pin = record.register().pins.iter().find(|pin| pin.segment.number == root);
        let found = pin.zip(view.snapshots_of(volume).find(|(other, ..)| *other == root));
        let (&pin, (_, pinned, _)) = found.ok_or(MetaError::NoSnapshot)?;
        self.check_may_serve(volume).await?;
        Ok(lsm_block::Snapshot::open(self.config_of(record)?, pin, pinned.size, is_readable).await?)
    }

    /// Restores a volume without clients to the content and size of a pinned checkpoint, and detaches it.
    ///
    /// # Errors
    /// It cannot be closed or opened, a pin is gone, or it has changed since the pinned checkpoint `kept`.
    pub async fn roll_back(
        &self,
        id: VolumeId,
        to: CheckpointRef,
        size: u64,
        kept: CheckpointRef,
    ) -> Result<(), ClusterError> {
        let _busy = self.0.busy.read().await;
        let _guard = self.lock_of(id).lock_owned().await;
        if let Some(attached) = self.evict(id) {
            self.hand_over(&attached).await?;
        }
        let view = self.view();
        let record = view.volume(id).ok_or_else(|| ClusterError::NoVolume(id.to_string()))?;
        let (config, ..) = self.configure(record, TakeCondition::after(Some(record)))?;
        Ok(Volume::roll_back(config, to, size, kept).await?)
    }

    /// Records why a volume could not be opened, for the status.
    fn not_opened(&self, volume: &raft_meta::Volume, error: VolumeError) -> ClusterError {
        let (kind, name) = (error.kind(), volume.name.to_string());
        let error = match (error, kind) {
            (VolumeError::Register(error), _) => return error.into(),
            // The volume exists, so it is its data that was not found.
            (error, ErrorKind::NotFound | ErrorKind::Corrupt) => {
                ClusterError::Lost { name, why: describe_loss(&error) }
            }
            (error, _) => error.into(),
        };
        if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Unavailable | ErrorKind::NoSpace) {
            let generation =
                self.view().volume(volume.id).map_or_else(Generation::default, |v| v.register().generation);
            self.0.findings.note_fault(volume.id, generation, error.kind(), error.to_string());
        }
        error
    }

    /// Applies a volume's pool, acknowledgement policy, compression, encryption and reservation from the metadata.
    pub(crate) fn follow(&self, attached: &Arc<Attached>, view: &MetaState) {
        encryption::follow(attached, view);
        cold_losses::follow(attached);
        // Two tasks call this, so `view` may be older than one that was already applied.
        let is_old = view.epoch.0 < attached.store.target_pool().change;
        let Some(record) = view.volume(attached.id).filter(|_| !is_old) else { return };
        attached.volume.set_ack(ack_of(record));
        attached.volume.set_compression(view.compresses(attached.id));
        attached.qos.follow_volume(view, attached.id);
        let is_open = follow_pool(&attached.store, &self.0.pools, view, attached.id);
        if let Some(leaving) = view.leaving.get(&attached.id).filter(|_| is_open) {
            migration::watch(attached, leaving.since);
        }
    }

    fn lock_of(&self, id: VolumeId) -> Arc<AsyncMutex<()>> {
        Arc::clone(self.0.locks.lock().entry(id).or_default())
    }

    /// The volume, if it is attached and neither fenced nor closed.
    pub fn serving(&self, id: VolumeId) -> Option<Arc<Attached>> {
        let mut attached = self.0.attached.lock();
        if attached.get(&id).is_some_and(|attached| attached.volume.status().health.is_final()) {
            attached.remove(&id);
        }
        attached.get(&id).cloned()
    }

    /// All attached volumes, including those that are fenced or closed.
    fn all_attached(&self) -> Vec<Arc<Attached>> {
        self.0.attached.lock().values().cloned().collect()
    }

    /// All volumes that are served.
    pub(crate) fn all_serving(&self) -> Vec<Arc<Attached>> {
        self.all_attached().iter().filter_map(|attached| self.serving(attached.id)).collect()
    }

    /// As [`VolumeManager::serving`], for a client or a command: the volume is no longer attached only for repair. Repair
    /// needs no key, but a client does.
    fn claim(&self, id: VolumeId) -> Option<Arc<Attached>> {
        let has_key = |attached: &Attached| {
            self.keyring().is_none_or(|keyring| keyring.can_open(id))
                && (self.0.keys.get().is_some() || attached.refuse_lost_key().is_ok())
        };
        let is_usable = |attached: &Arc<Attached>| !attached.is_for_repair() || has_key(attached);
        self.serving(id).filter(is_usable).filter(|_| !self.view().is_trashed(id))?;
        let claim =
            |attached: &Arc<Attached>| (Arc::clone(attached), attached.for_repair.swap(false, Ordering::Relaxed));
        let (attached, was_for_repair) = self.0.attached.lock().get(&id).map(claim)?;
        if was_for_repair {
            self.note_arrival(id);
        }
        Some(attached)
    }

    /// Detaches a volume that was attached for repair. Returns false if it has been claimed, or has another owner.
    ///
    /// # Errors
    /// As [`VolumeManager::detach`].
    pub async fn end_repair(&self, id: VolumeId) -> Result<bool, ClusterError> {
        self.detach_if(id, Attached::is_for_repair).await
    }

    /// Removes a volume without closing it, for example because it has another owner.
    pub fn evict(&self, id: VolumeId) -> Option<Arc<Attached>> {
        self.0.attached.lock().remove(&id)
    }

    /// The status of every attached volume.
    pub fn statuses(&self) -> BTreeMap<VolumeId, VolumeStatus> {
        let attached = self.0.attached.lock();
        attached.iter().map(|(&id, attached)| (id, attached.volume.status())).collect()
    }

    /// Applies the new name of a volume.
    pub fn renamed(&self, id: VolumeId, name: &str) {
        if let Some(attached) = self.serving(id) {
            name.clone_into(&mut attached.name.write());
        }
    }

    /// Closes a volume cleanly, so that the next owner needs no recovery. Does nothing if it is not attached.
    ///
    /// # Errors
    /// Those of the engine. The volume is detached nevertheless.
    pub async fn detach(&self, id: VolumeId) -> Result<(), ClusterError> {
        self.detach_if(id, |_| true).await.map(drop)
    }

    /// The condition is checked under the lock that a claim takes.
    async fn detach_if(&self, id: VolumeId, condition: fn(&Attached) -> bool) -> Result<bool, ClusterError> {
        let _busy = self.0.busy.read().await;
        let _guard = self.lock_of(id).lock_owned().await;
        let removed = self.0.attached.lock().extract_if(id..=id, |_, attached| condition(attached)).next();
        let Some((_, attached)) = removed else { return Ok(false) };
        self.hand_over(&attached).await.map(|()| true)
    }

    /// Retires a volume's register and frees its data on the online nodes; the others free it when they return. The volume
    /// must have no clients.
    ///
    /// # Errors
    /// Those of the register, for example if the volume has snapshots.
    pub async fn delete(&self, id: VolumeId) -> Result<(), ClusterError> {
        self.delete_if(id, Vec::new()).await
    }

    /// As [`Self::delete`], unless one of these steps fails.
    pub(crate) async fn delete_if(&self, id: VolumeId, condition: Vec<Command>) -> Result<(), ClusterError> {
        let _busy = self.0.busy.read().await;
        let view = self.view();
        let pools: Vec<PoolId> = view.volume(id).into_iter().flat_map(|volume| view.pools_of(volume)).collect();
        // Before the lock: a takeover that waits for offline nodes holds that until it finds the volume deleted.
        let registers = RegisterClient::new(Arc::clone(&self.0.meta)).between(condition, Vec::new());
        let (register, token) = (registers.read(id).await?, ChangeToken(self.0.env.random_u128()));
        let retired =
            registers.change(id, register.generation, register.version, token, RegisterChange::Retire).await?;
        let _guard = self.lock_of(id).lock_owned().await;
        if let Some(attached) = self.0.attached.lock().remove(&id) {
            attached.volume.abandon();
        }
        for pool in pools.into_iter().filter_map(|pool| self.0.pools.get(pool)) {
            let view = RegisterView { volume: id, generation: retired.generation, set: None, deleted: true };
            pool.registered(view).await?;
        }
        self.0.locks.lock().remove(&id);
        Ok(())
    }

    /// Completes when [`VolumeManager::close`] has begun.
    pub async fn closing(&self) {
        // The sender lives as long as `self`.
        let _ = self.0.closing.subscribe().wait_for(|&closing| closing).await;
    }
}

impl PoolAccess for VolumeManager {
    fn view(&self) -> Arc<MetaState> {
        self.view()
    }

    fn pool(&self, id: PoolId) -> Option<Arc<Pool>> {
        self.0.pools.get(id)
    }
}
