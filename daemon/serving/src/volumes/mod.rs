//! The volumes that this process has attached. A volume is attached for its first client, shared by all of them, and closed
//! cleanly when the process stops.

mod attached;
mod budgets;
pub mod capacity;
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
mod space;
mod turns;

pub use self::attached::Attached;
pub use self::budgets::BudgetRequest;
pub(crate) use self::changes::VolumeCursor;
pub(crate) use self::registers::TakeCondition;

use self::budgets::Budgets;
use self::capacity::WaitingWrites;
use self::encryption::VolumeKeys;
use self::findings::Findings;
use self::registers::{MetaRegisters, follow_pool};
use crate::lock;
use crate::qos::{Qos, Reservation};
use lsm_block::index::PageCache;
use lsm_block::{
    AckPolicy, BlockCache, Keys, SegmentMemory, SegmentStore, Tuning, Volume, VolumeConfig, VolumeError, VolumeStatus,
    WaitReason,
};
use raft_meta::format::{BANDS_SINCE, COMPACTION_SINCE, SPACE_SINCE};
use raft_meta::{Command, Consensus, MetaError, MetaState, PinId, RegisterClient};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::{Mutex as AsyncMutex, RwLock as AsyncRwLock, watch};
use xsan_cluster::growth::Growths;
use xsan_cluster::report::{Finding, Growth};
use xsan_cluster::{ClusterError, PoolAccess};
use xsan_env::workers::Work;
use xsan_env::{BufPool, Env, Moment};
use xsan_keys::Keyring;
use xsan_pool::{HomeStore, Pool, Pools};
use xsan_types::{
    ChangeToken, CheckpointRef, ErrorKind, Generation, PoolId, Register, RegisterChange, RegisterError, RegisterView,
    VolumeId,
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

/// The sizes of the caches that all volumes of a process share.
#[derive(Clone, Copy, Debug)]
pub struct CacheSizes {
    /// Bytes for index pages.
    pub page_bytes: usize,
    /// Bytes for data blocks.
    pub block_bytes: u64,
}

struct Takeover {
    began: Moment,
    waits_for: watch::Receiver<Option<String>>,
}

impl Takeover {
    fn runs(&self) -> bool {
        self.waits_for.has_changed().is_ok()
    }
}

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
    /// Counts volumes that were attached.
    arrivals: watch::Sender<u64>,
    changes: changes::Changes,
    findings: Findings,
    growths: Growths,
    waiting: Arc<WaitingWrites>,
    budgets: Arc<Budgets>,
    qos: Arc<Qos>,
    keyring: OnceLock<Arc<Keyring>>,
    node: OnceLock<Option<xsan_types::NodeId>>,
    witness: OnceLock<Arc<crate::power_cut::Witness>>,
    keys: OnceLock<Arc<dyn Keys>>,
    on_attach: OnceLock<OnAttach>,
}

/// Prepares a volume before any client can use it.
type OnAttach = Box<dyn Fn(&Arc<Attached>) + Send + Sync>;

/// The attached volumes of this process; cheap to clone.
#[derive(Clone)]
pub struct VolumeManager(Arc<Inner>);

impl VolumeManager {
    /// No volume is attached yet.
    pub fn new(env: Env, buffers: BufPool, caches: CacheSizes, meta: Arc<dyn Consensus>, tuning: Tuning) -> Self {
        let cache = Arc::new(PageCache::new(caches.page_bytes));
        Self::with_memory(env, buffers, cache, Arc::default(), caches.block_bytes, meta, tuning)
    }

    /// The same with an index cache, and an account of segments and deltas, that are part of a host's memory budget.
    #[must_use]
    pub fn with_memory(
        env: Env,
        buffers: BufPool,
        cache: Arc<PageCache>,
        memory: Arc<SegmentMemory>,
        block_cache_bytes: u64,
        meta: Arc<dyn Consensus>,
        tuning: Tuning,
    ) -> Self {
        let pools = Pools::default();
        Self(Arc::new(Inner {
            findings: Findings::new(&env, tuning.reconcile_every),
            qos: Qos::new(&env),
            budgets: Arc::new(Budgets::new(&env, &meta, &pools)),
            env,
            buffers,
            cache,
            blocks: Arc::new(BlockCache::new(block_cache_bytes)),
            memory,
            meta,
            tuning,
            pools,
            attached: Mutex::new(BTreeMap::new()),
            locks: Mutex::new(BTreeMap::new()),
            takeovers: Mutex::default(),
            busy: AsyncRwLock::new(()),
            closing: watch::Sender::new(false),
            abandons: watch::Sender::new(false),
            arrivals: watch::Sender::new(0),
            changes: changes::Changes::default(),
            growths: Growths::default(),
            waiting: Arc::default(),

            keyring: OnceLock::new(),
            node: OnceLock::new(),
            witness: OnceLock::new(),
            keys: OnceLock::new(),
            on_attach: OnceLock::new(),
        }))
    }

    /// Provides the keys of encrypted volumes. Only the first call has an effect.
    pub(crate) fn set_keyring(&self, keyring: &Arc<Keyring>) {
        let _ = self.0.keyring.set(Arc::clone(keyring));
    }

    /// Replaces the keys in the metadata, for a simulation that has no cluster key. Only the first call has an effect.
    pub fn set_keys(&self, keys: Arc<dyn Keys>) {
        let _ = self.0.keys.set(keys);
    }

    /// Only the first call has an effect.
    pub(crate) fn on_attach(&self, prepare: OnAttach) {
        self.0.on_attach.get_or_init(|| prepare);
    }

    /// Names the node that this process is. Only the first call has an effect.
    pub(crate) fn set_node(&self, node: Option<xsan_types::NodeId>) {
        let _ = self.0.node.set(node);
    }

    /// The node that this process is; `None` if it runs all nodes.
    pub(crate) fn node(&self) -> Option<xsan_types::NodeId> {
        self.0.node.get().copied().flatten()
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
        let Some(keyring) = self.0.keyring.get() else { return Ok(()) };
        keyring.check(id).await
    }

    fn refuse_lost_key(&self, attached: &Attached) -> Result<(), ClusterError> {
        if self.0.keys.get().is_some() { Ok(()) } else { attached.refuse_lost_key() }
    }

    /// Reads do not wait for a key, and the former owner may have created it during the takeover.
    async fn require_key(&self, attached: &Attached) -> Result<(), ClusterError> {
        self.check_may_serve(attached.id).await?;
        let has_encrypted_data = self.0.keys.get().is_none() && attached.volume.encryption().needs_own_key;
        if has_encrypted_data { attached.prepare_key().await } else { Ok(()) }
    }

    fn has_key(&self, id: VolumeId) -> bool {
        self.0.keyring.get().is_none_or(|keyring| keyring.can_open(id))
    }

    /// The metadata as this process knows it.
    pub fn view(&self) -> Arc<MetaState> {
        self.0.meta.view()
    }

    /// The current time.
    pub fn now(&self) -> Moment {
        self.0.env.now()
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

    /// The pools whose usage grows.
    pub fn growth_reports(&self) -> BTreeMap<PoolId, Growth> {
        self.0.growths.reported(self.0.env.now())
    }

    /// The findings to report, including those of the attached volumes.
    pub fn all_findings(&self) -> Vec<Finding> {
        let served: Vec<_> = lock(&self.0.attached).values().cloned().collect();
        let mut all = self.0.findings.retained(&self.view());
        all.extend(served.iter().map(|attached| self.0.findings.of(attached, false)));
        all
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
        let store = self.store(record)?;
        let worker = self.0.env.assign(Work::Volume);
        let keys = self.keys_of(id);
        let mut config = self.config(record, Arc::clone(&store), &keys, take_only_if);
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
        // The takeover may have revealed that it is encrypted.
        if !for_repair && let Err(error) = self.require_key(&attached).await {
            return self.hand_over(&attached).await.and(Err(error));
        }
        self.0.on_attach.get().inspect(|prepare| prepare(&attached));
        lock(&self.0.attached).insert(record.id, Arc::clone(&attached));
        // Its settings may have changed during the takeover.
        self.follow_one(&attached, &self.view());
        self.note_arrival(id);
        Ok(attached)
    }

    fn watch_takeover(&self, id: VolumeId) -> WaitReason {
        let (reason, waits_for) = watch::channel(None);
        let mut takeovers = lock(&self.0.takeovers);
        takeovers.retain(|_, takeover| takeover.runs());
        takeovers.insert(id, Takeover { began: self.now(), waits_for });
        reason
    }

    /// The takeovers that are slow, and what each one last waited for.
    #[must_use]
    pub fn take_overs_waiting(&self) -> BTreeMap<VolumeId, String> {
        let takeovers = lock(&self.0.takeovers);
        let late =
            takeovers.iter().filter(|(_, one)| one.runs() && self.now().since(one.began) > TAKEOVER_REPORTED_AFTER);
        late.filter_map(|(&id, one)| Some((id, one.waits_for.borrow().clone()?))).collect()
    }

    /// Lets takeovers find out about power cuts.
    pub(crate) fn set_witness(&self, witness: &Arc<crate::power_cut::Witness>) {
        self.0.witness.get_or_init(|| Arc::clone(witness));
    }

    /// The segment store of a volume.
    fn store(&self, record: &raft_meta::Volume) -> Result<Arc<HomeStore>, ClusterError> {
        let open = |pool: PoolId| self.0.pools.get(pool).ok_or(ClusterError::NoPool(pool.to_string()));
        self.view().index_pool(record.pool).map(open).transpose()?;
        let pool = open(record.pool)?;
        Ok(Arc::new(HomeStore::new(self.0.pools.clone(), pool, self.view().epoch)))
    }

    fn keys_of(&self, id: VolumeId) -> Arc<VolumeKeys> {
        VolumeKeys::new(id, &self.0.meta, self.0.keyring.get().cloned())
    }

    fn config(
        &self,
        record: &raft_meta::Volume,
        store: Arc<HomeStore>,
        keys: &Arc<VolumeKeys>,
        take_only_if: TakeCondition,
    ) -> VolumeConfig {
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
            store,
            cache: Arc::clone(&self.0.cache),
            blocks: Arc::clone(&self.0.blocks),
            memory: Arc::clone(&self.0.memory),
            ack: ack_of(record),
            tuning: self.0.tuning,
        };
        config.with_keys(self.0.keys.get().cloned().unwrap_or_else(|| Arc::<VolumeKeys>::clone(keys)))
    }

    /// The configuration with which a volume or one of its snapshots is opened.
    ///
    /// # Errors
    /// Its pool is not open.
    pub fn config_of(&self, volume: &raft_meta::Volume) -> Result<VolumeConfig, ClusterError> {
        Ok(self.config(volume, self.store(volume)?, &self.keys_of(volume.id), TakeCondition::default()))
    }

    /// Opens a snapshot for reading.
    ///
    /// # Errors
    /// It does not exist or cannot be read.
    pub async fn read_snapshot(&self, volume: VolumeId, name: &str) -> Result<Arc<lsm_block::Snapshot>, ClusterError> {
        let (pin, _) = self.view().snapshot_named(volume, name).ok_or(MetaError::NoSnapshot)?;
        self.open_snapshot_with(PinId { volume, root: pin.segment.number }, true).await
    }

    /// See [`lsm_block::Snapshot::open_with`]. Unlike a name, a pin never stands for another snapshot.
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
        Ok(lsm_block::Snapshot::open_with(self.config_of(record)?, pin, pinned.size, is_readable).await?)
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
        let config = self.config(record, self.store(record)?, &self.keys_of(id), TakeCondition::after(Some(record)));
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

    /// Applies each volume's pool, acknowledgement policy, compression, encryption and reservation from the metadata.
    pub fn follow(&self, view: &MetaState) {
        let served: Vec<_> = lock(&self.0.attached).values().cloned().collect();
        served.iter().for_each(|attached| self.follow_one(attached, view));
    }

    /// The same for the volumes that have changed since `cursor`.
    pub(crate) fn follow_changes(&self, cursor: &mut VolumeCursor, view: &MetaState) {
        self.changed(cursor, view).iter().for_each(|attached| self.follow_one(attached, view));
    }

    fn follow_one(&self, attached: &Arc<Attached>, view: &MetaState) {
        encryption::follow(attached, view);
        cold_losses::follow(attached);
        // Two tasks call this, so `view` may be older than one that was already applied.
        let is_old = view.epoch.0 < attached.store.home().change;
        let Some(record) = view.volume(attached.id).filter(|_| !is_old) else { return };
        attached.volume.set_ack(ack_of(record));
        attached.volume.set_compression(view.compresses(attached.id));
        if view.version() >= BANDS_SINCE {
            attached.volume.allow_bands();
        }
        if view.version() >= COMPACTION_SINCE {
            attached.volume.allow_packing();
        }
        if view.version() >= SPACE_SINCE {
            attached.volume.allow_list_corrections();
        }
        attached.qos.reserve(Reservation::of(view, attached.id));
        attached.qos.follow_volume(view, attached.id);
        let is_open = follow_pool(&attached.store, &self.0.pools, view, attached.id);
        if let Some(leaving) = view.leaving.get(&attached.id).filter(|_| is_open) {
            migration::watch(attached, leaving.since);
        }
    }

    fn lock_of(&self, id: VolumeId) -> Arc<AsyncMutex<()>> {
        Arc::clone(lock(&self.0.locks).entry(id).or_default())
    }

    /// The volume, if it is attached and neither fenced nor closed.
    pub fn serving(&self, id: VolumeId) -> Option<Arc<Attached>> {
        let mut attached = lock(&self.0.attached);
        if attached.get(&id).is_some_and(|attached| attached.volume.status().health.is_final()) {
            attached.remove(&id);
        }
        attached.get(&id).cloned()
    }

    /// All volumes that are served.
    pub(crate) fn all_serving(&self) -> Vec<Arc<Attached>> {
        let ids: Vec<VolumeId> = lock(&self.0.attached).keys().copied().collect();
        ids.into_iter().filter_map(|id| self.serving(id)).collect()
    }

    /// As [`VolumeManager::serving`], for a client or a command: the volume is no longer attached only for repair. Repair
    /// needs no key, but a client does.
    #[must_use]
    pub fn claim(&self, id: VolumeId) -> Option<Arc<Attached>> {
        let is_usable = |attached: &Arc<Attached>| {
            !attached.is_for_repair() || self.has_key(id) && self.refuse_lost_key(attached).is_ok()
        };
        self.serving(id).filter(is_usable).filter(|_| !self.view().is_trashed(id))?;
        let claim =
            |attached: &Arc<Attached>| (Arc::clone(attached), attached.for_repair.swap(false, Ordering::Relaxed));
        let (attached, was_for_repair) = lock(&self.0.attached).get(&id).map(claim)?;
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
        let _busy = self.0.busy.read().await;
        let _guard = self.lock_of(id).lock_owned().await;
        let for_repair = {
            let mut attached = lock(&self.0.attached);
            attached.get(&id).is_some_and(|attached| attached.is_for_repair()).then(|| attached.remove(&id)).flatten()
        };
        let Some(attached) = for_repair else { return Ok(false) };
        self.hand_over(&attached).await.map(|()| true)
    }

    /// Removes a volume without closing it, for example because it has another owner.
    pub fn evict(&self, id: VolumeId) -> Option<Arc<Attached>> {
        lock(&self.0.attached).remove(&id)
    }

    /// Changes whenever a volume was attached, or claimed from repair.
    pub fn arrivals(&self) -> watch::Receiver<u64> {
        self.0.arrivals.subscribe()
    }

    /// The status of every attached volume.
    pub fn statuses(&self) -> BTreeMap<VolumeId, VolumeStatus> {
        let attached = lock(&self.0.attached);
        attached.iter().map(|(&id, attached)| (id, attached.volume.status())).collect()
    }

    /// Applies the new name of a volume.
    pub fn renamed(&self, id: VolumeId, name: &str) {
        if let Some(attached) = self.serving(id) {
            name.clone_into(&mut attached.name.write().expect("name lock"));
        }
    }

    /// Closes a volume cleanly, so that the next owner needs no recovery. Does nothing if it is not attached.
    ///
    /// # Errors
    /// Those of the engine. The volume is detached nevertheless.
    pub async fn detach(&self, id: VolumeId) -> Result<(), ClusterError> {
        let _busy = self.0.busy.read().await;
        let _guard = self.lock_of(id).lock_owned().await;
        let Some(attached) = self.evict(id) else { return Ok(()) };
        self.hand_over(&attached).await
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
        let retired = self.retire_register(id, condition).await?;
        let _guard = self.lock_of(id).lock_owned().await;
        if let Some(attached) = lock(&self.0.attached).remove(&id) {
            attached.volume.abandon();
        }
        for pool in pools.into_iter().filter_map(|pool| self.0.pools.get(pool)) {
            let view = RegisterView { volume: id, generation: retired.generation, set: None, deleted: true };
            pool.registered(view).await?;
        }
        lock(&self.0.locks).remove(&id);
        Ok(())
    }

    async fn retire_register(&self, id: VolumeId, condition: Vec<Command>) -> Result<Register, RegisterError> {
        let registers = RegisterClient::new(Arc::clone(&self.0.meta)).between(condition, Vec::new());
        let (register, token) = (registers.read(id).await?, ChangeToken(self.0.env.random_u128()));
        registers.change(id, register.generation, register.version, token, RegisterChange::Retire).await
    }

    /// Fails the writes that wait for free space, before a shutdown. Their clients retry at the next owner.
    pub fn stop_waiting_for_space(&self) {
        self.0.waiting.end();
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
