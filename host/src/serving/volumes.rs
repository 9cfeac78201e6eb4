//! The volumes this process serves. A volume is taken over at its first client, shared by all of them, and handed over
//! cleanly when the process stops.

use crate::error::ClusterError;
use crate::repair::findings::Findings;
use crate::serving::homes;
use crate::serving::homes::HomeCare;
use crate::serving::latency::Latency;
use crate::serving::limits::{Limits, Waiting};
use crate::serving::registers::{MetaRegisters, follow_home};
use crate::serving::shares::{Reservation, Share, Shares};
use crate::serving::snapshots::SnapshotCare;
use crate::serving::throttle::Throttle;
use crate::storage::growth::Growths;
use lsm_block::index::PageCache;
use lsm_block::{
    AckPolicy, BlockCache, SegmentMemory, SegmentStore, Tuning, Volume, VolumeConfig, VolumeError, VolumeStatus,
    WaitReason,
};
use raft_meta::format::BANDS_SINCE;
use raft_meta::{Consensus, MetaState, OnFull, RegisterClient, Terms};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;
use tokio::sync::{Mutex as AsyncMutex, RwLock as AsyncRwLock, watch};
use xsan_cluster::report::{Finding, Growth};
use xsan_env::{BufPool, Env, Moment};
use xsan_pool::{HomeStore, Pools};
use xsan_types::{ChangeToken, CheckpointRef, ErrorKind, Generation, PoolId, RegisterChange, RegisterView, VolumeId};

/// How long a volume may take to be handed over.
const HAND_OVER_FOR: Duration = Duration::from_secs(10);

/// How long after it was taken over the parts of a volume are counted that is only looked after.
const ASK_AFTER: Duration = Duration::from_millis(10);

/// A take-over that has waited for something is told of when it takes longer than this.
const TAKE_OVER_TOLD_AFTER: Duration = Duration::from_secs(2);

/// What became of a volume's data, for people.
fn lost_how(error: &VolumeError) -> String {
    match error {
        VolumeError::JournalLost { .. } => "the hosts that held its newest writes have lost them".into(),
        error if error.kind() == ErrorKind::NotFound => "too few shards of its data remain".into(),
        error => error.to_string(),
    }
}

fn ack_of(volume: &raft_meta::Volume) -> AckPolicy {
    match volume.ack {
        raft_meta::AckPolicy::Replicated => AckPolicy::Replicated,
        raft_meta::AckPolicy::Persisted => AckPolicy::Persisted,
    }
}

/// A served volume.
pub struct Attached {
    /// Its identity.
    pub id: VolumeId,
    /// Where its segments are.
    pub(super) store: Arc<HomeStore>,
    pub(crate) homes: HomeCare,
    meta: Arc<dyn Consensus>,
    /// The engine.
    pub volume: Arc<Volume>,
    pub(crate) limits: Limits,
    pub(crate) latency: Latency,
    pub(super) throttle: Throttle,
    pub(crate) share: Arc<Share>,
    name: RwLock<String>,
    /// Nanoseconds on the clock of its process.
    kept_until: AtomicU64,
    moved: AtomicBool,
    pub(crate) snapshots: SnapshotCare,
    /// It is here to be looked after, and for nobody's sake. Ends under the lock of the map of volumes.
    in_care: AtomicBool,
}

impl Attached {
    /// The pool of its new data.
    #[must_use]
    pub fn pool(&self) -> PoolId {
        self.store.home().pool
    }

    /// The pools that it may have data in.
    #[must_use]
    pub fn pools(&self) -> Vec<PoolId> {
        let view = self.meta.view();
        view.volume(self.id).map_or_else(|| vec![self.pool()], |volume| view.pools_of(volume).collect())
    }

    /// Whether several clients may write to it at a time.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.meta.view().is_shared(self.id)
    }

    /// What becomes of its writes while its pool is full.
    #[must_use]
    pub fn on_full(&self) -> OnFull {
        self.meta.view().on_full(self.pool())
    }

    /// Most bytes of live data that it may have.
    #[must_use]
    pub fn quota(&self) -> Option<u64> {
        self.meta.view().quota(self.id)
    }

    /// Reads something of what its policy says; `None`: it has none.
    pub(super) fn policy<T>(&self, read: impl FnOnce(&Terms) -> Option<T>) -> Option<T> {
        read(self.meta.view().policy_of(self.id)?.1)
    }

    /// Its name now.
    #[must_use]
    pub fn name(&self) -> String {
        self.name.read().expect("name lock").clone()
    }

    /// Somebody wants it here: until then a client elsewhere is no reason to move it, though it has none here.
    pub fn keep_until(&self, until: Moment) {
        self.kept_until.store(until.0, Ordering::Relaxed);
    }

    /// Another owner has it: clients are to ask elsewhere, whatever their requests fail with here.
    pub fn move_away(&self) {
        self.moved.store(true, Ordering::Relaxed);
    }

    /// Whether another owner has it.
    #[must_use]
    pub fn has_moved(&self) -> bool {
        self.moved.load(Ordering::Relaxed)
    }

    /// Whether it is here only to be looked after ([`crate::repair::care`]).
    #[must_use]
    pub fn is_in_care(&self) -> bool {
        self.in_care.load(Ordering::Relaxed)
    }

    /// Whether somebody wants it here, with or without clients.
    #[must_use]
    pub fn is_kept(&self, now: Moment) -> bool {
        now.0 < self.kept_until.load(Ordering::Relaxed)
    }
}

/// Memory for what the volumes of a process have read.
#[derive(Clone, Copy, Debug)]
pub struct CacheSizes {
    /// For pages of their indexes.
    pub page_bytes: usize,
    /// For their blocks.
    pub block_bytes: u64,
}

struct TakeOver {
    began: Moment,
    waits_for: watch::Receiver<Option<String>>,
}

impl TakeOver {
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
    /// One take-over, hand-over or deletion of a volume at a time; a volume that waits for nodes keeps no other one waiting.
    turns: Mutex<BTreeMap<VolumeId, Arc<AsyncMutex<()>>>>,
    /// Those that have ended are dropped when the next one begins.
    take_overs: Mutex<BTreeMap<VolumeId, TakeOver>>,
    /// Held shared by whoever has a turn: what `close` waits for.
    busy: AsyncRwLock<()>,
    /// Set once: no volume is attached any more, and take-overs that run are given up.
    closing: watch::Sender<bool>,
    /// Counts volumes that were attached.
    arrivals: watch::Sender<u64>,
    findings: Findings,
    growths: Growths,
    waiting: Arc<Waiting>,
    shares: Arc<Shares>,
}

/// Volumes of this process; cheap to clone.
#[derive(Clone)]
pub struct VolumeManager(Arc<Inner>);

impl VolumeManager {
    /// No volume is attached yet.
    #[must_use]
    pub fn new(env: Env, buffers: BufPool, caches: CacheSizes, meta: Arc<dyn Consensus>, tuning: Tuning) -> Self {
        Self(Arc::new(Inner {
            findings: Findings::new(&env, tuning.reconcile_every),
            shares: Shares::new(&env),
            env,
            buffers,
            cache: Arc::new(PageCache::new(caches.page_bytes)),
            blocks: Arc::new(BlockCache::new(caches.block_bytes)),
            memory: Arc::default(),
            meta,
            tuning,
            pools: Pools::default(),
            attached: Mutex::new(BTreeMap::new()),
            turns: Mutex::new(BTreeMap::new()),
            take_overs: Mutex::default(),
            busy: AsyncRwLock::new(()),
            closing: watch::Sender::new(false),
            arrivals: watch::Sender::new(0),
            growths: Growths::default(),
            waiting: Arc::default(),
        }))
    }

    /// The metadata now.
    #[must_use]
    pub fn view(&self) -> Arc<MetaState> {
        self.0.meta.view()
    }

    /// By the clock of this process.
    #[must_use]
    pub fn now(&self) -> Moment {
        self.0.env.now()
    }

    /// What is known here of volumes' redundancy.
    #[must_use]
    pub fn findings(&self) -> &Findings {
        &self.0.findings
    }

    /// How much its volumes give way to reservations.
    #[must_use]
    pub fn shares(&self) -> &Arc<Shares> {
        &self.0.shares
    }

    /// How full pools were, as far as this process has looked.
    #[must_use]
    pub fn growths(&self) -> &Growths {
        &self.0.growths
    }

    /// Pools that fill, as it is told to others.
    #[must_use]
    pub fn growths_told(&self) -> BTreeMap<PoolId, Growth> {
        self.0.growths.told(self.0.env.now())
    }

    /// What is known of redundancy, of volumes that are served too, as it is told to others.
    #[must_use]
    pub fn all_findings(&self) -> Vec<Finding> {
        let served: Vec<_> = self.0.attached.lock().expect("attached lock").values().cloned().collect();
        let mut all = self.0.findings.last_words(&self.view());
        all.extend(served.iter().map(|attached| self.0.findings.of(attached, false)));
        all
    }

    /// Where volumes keep their segments.
    #[must_use]
    pub fn pools(&self) -> &Pools {
        &self.0.pools
    }

    /// The served volume; takes it over if it is not served yet.
    ///
    /// # Errors
    /// `NotFound`, or why the take-over failed.
    pub async fn attach(&self, id: VolumeId) -> Result<Arc<Attached>, ClusterError> {
        self.attach_as(id, false).await
    }

    /// As [`VolumeManager::attach`], only to look after it: whoever wants it later has it, and else [`VolumeManager::end_care`] hands it over.
    ///
    /// # Errors
    /// As there.
    pub async fn attach_for_care(&self, id: VolumeId) -> Result<Arc<Attached>, ClusterError> {
        self.attach_as(id, true).await
    }

    async fn attach_as(&self, id: VolumeId, in_care: bool) -> Result<Arc<Attached>, ClusterError> {
        let _busy = self.0.busy.read().await;
        let mut closing = self.0.closing.subscribe();
        if *closing.borrow() {
            return Err(ClusterError::Closing);
        }
        let _turn = self.turn(id).lock_owned().await;
        // Another one may have attached, renamed or deleted it meanwhile.
        let view = self.view();
        let record = view.volume(id).filter(|_| in_care || !view.is_trashed(id));
        let record = record.ok_or_else(|| ClusterError::NoVolume(id.to_string()))?;
        let name = record.name.as_str();
        let served = if in_care { self.serving(id) } else { self.wanted(id) };
        if let Some(attached) = served {
            return Ok(attached);
        }
        if let Some(reason) = view.suspicion(id).filter(|_| view.is_held(id)) {
            return Err(ClusterError::Invalid(format!("volume {name} cannot be opened: {reason}; see `xsan health`")));
        }
        let store = self.store(record)?;
        let mut config = self.config(record, Arc::clone(&store));
        if in_care {
            // Nobody is starting that it would have to wait for.
            config.tuning.reconcile_after = ASK_AFTER;
        }
        let began = self.0.env.now();
        let opening = Volume::open_telling(config, self.watch_take_over(id));
        let volume = tokio::select! {
            biased;
            // A take-over may end anywhere: the next owner begins again.
            _ = closing.wait_for(|&closing| closing) => return Err(ClusterError::Closing),
            opened = opening => opened.map_err(|error| self.not_opened(record, error))?,
        };
        tracing::info!(volume = name, took = ?self.0.env.now().since(began), "attached");
        let attached = Arc::new(Attached {
            id: record.id,
            store,
            homes: HomeCare::default(),
            meta: Arc::clone(&self.0.meta),
            volume,
            limits: Limits::new(&self.0.env, &self.0.waiting),
            latency: Latency::new(&self.0.env),
            throttle: Throttle::default(),
            share: self.0.shares.share(),
            name: RwLock::new(name.to_owned()),
            kept_until: AtomicU64::new(0),
            moved: AtomicBool::new(false),
            snapshots: SnapshotCare::default(),
            in_care: AtomicBool::new(in_care),
        });
        self.0.attached.lock().expect("attached lock").insert(record.id, Arc::clone(&attached));
        // Its settings may have changed while it was taken over.
        self.follow_one(&attached, &self.view());
        self.0.arrivals.send_modify(|count| *count += 1);
        Ok(attached)
    }

    fn watch_take_over(&self, id: VolumeId) -> WaitReason {
        let (reason, waits_for) = watch::channel(None);
        let mut take_overs = self.0.take_overs.lock().expect("take-over lock");
        take_overs.retain(|_, take_over| take_over.runs());
        take_overs.insert(id, TakeOver { began: self.now(), waits_for });
        reason
    }

    /// Take-overs that are late, and what they have last waited for.
    #[must_use]
    pub fn take_overs_waiting(&self) -> BTreeMap<VolumeId, String> {
        let take_overs = self.0.take_overs.lock().expect("take-over lock");
        let late =
            take_overs.iter().filter(|(_, one)| one.runs() && self.now().since(one.began) > TAKE_OVER_TOLD_AFTER);
        late.filter_map(|(&id, one)| Some((id, one.waits_for.borrow().clone()?))).collect()
    }

    /// Where a volume has its segments.
    pub(super) fn store(&self, record: &raft_meta::Volume) -> Result<Arc<HomeStore>, ClusterError> {
        let pool = self.0.pools.get(record.pool).ok_or(ClusterError::NoPool(record.pool.to_string()))?;
        Ok(Arc::new(HomeStore::new(self.0.pools.clone(), pool, self.view().epoch)))
    }

    /// What a volume, or a snapshot of it, is opened with.
    pub(super) fn config(&self, record: &raft_meta::Volume, store: Arc<HomeStore>) -> VolumeConfig {
        VolumeConfig {
            id: record.id,
            env: self.0.env.clone(),
            buffers: self.0.buffers.clone(),
            registers: Arc::new(MetaRegisters {
                env: self.0.env.clone(),
                meta: Arc::clone(&self.0.meta),
                pools: self.0.pools.clone(),
                store: Arc::clone(&store),
            }),
            store,
            cache: Arc::clone(&self.0.cache),
            blocks: Arc::clone(&self.0.blocks),
            memory: Arc::clone(&self.0.memory),
            ack: ack_of(record),
            tuning: self.0.tuning,
        }
    }

    /// Gives a volume without clients the content of a pinned checkpoint, and the size that it had then. It is not
    /// served afterwards.
    ///
    /// # Errors
    /// It cannot be handed over or taken; a pin is gone; it has more than `kept`, which is pinned as well.
    pub async fn roll_back(
        &self,
        id: VolumeId,
        to: CheckpointRef,
        size: u64,
        kept: CheckpointRef,
    ) -> Result<(), ClusterError> {
        let _busy = self.0.busy.read().await;
        let _turn = self.turn(id).lock_owned().await;
        let attached = self.0.attached.lock().expect("attached lock").remove(&id);
        if let Some(attached) = attached {
            self.hand_over(&attached).await?;
        }
        let view = self.view();
        let record = view.volume(id).ok_or_else(|| ClusterError::NoVolume(id.to_string()))?;
        Ok(Volume::roll_back(self.config(record, self.store(record)?), to, size, kept).await?)
    }

    /// Notes why a volume could not be taken over, for whoever asks how it is.
    fn not_opened(&self, volume: &raft_meta::Volume, error: VolumeError) -> ClusterError {
        let (kind, name) = (error.kind(), volume.name.to_string());
        let error = match (error, kind) {
            (VolumeError::Register(error), _) => return error.into(),
            // The volume itself is known: what is not found is its data.
            (error, ErrorKind::NotFound | ErrorKind::Corrupt) => ClusterError::Lost { name, why: lost_how(&error) },
            (error, _) => error.into(),
        };
        if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Unavailable | ErrorKind::NoSpace) {
            let generation =
                self.view().volume(volume.id).map_or_else(Generation::default, |v| v.register().generation);
            self.0.findings.note_fault(volume.id, generation, error.kind(), error.to_string());
        }
        error
    }

    /// Has volumes go to the pools that the metadata names, and acknowledge writes, compress and have reservations as it says.
    pub fn follow(&self, view: &MetaState) {
        let served: Vec<_> = self.0.attached.lock().expect("attached lock").values().cloned().collect();
        served.iter().for_each(|attached| self.follow_one(attached, view));
    }

    fn follow_one(&self, attached: &Arc<Attached>, view: &MetaState) {
        // Two tasks may look: what is known already counts.
        let is_old = view.epoch.0 < attached.store.home().change;
        let Some(record) = view.volume(attached.id).filter(|_| !is_old) else { return };
        attached.volume.set_ack(ack_of(record));
        attached.volume.set_compression(view.compresses(attached.id));
        if view.version() >= BANDS_SINCE {
            attached.volume.allow_bands();
        }
        attached.share.reserve(Reservation::of(view, attached.id));
        if !follow_home(&attached.store, &self.0.pools, view, attached.id) {
            return;
        }
        if let Some(leaving) = view.leaving.get(&attached.id) {
            homes::watch(&self.0.env, attached, leaving.since, &self.0.meta);
        }
    }

    fn turn(&self, id: VolumeId) -> Arc<AsyncMutex<()>> {
        Arc::clone(self.0.turns.lock().expect("turns lock").entry(id).or_default())
    }

    /// The engine of a volume, if it serves.
    #[must_use]
    pub fn serving(&self, id: VolumeId) -> Option<Arc<Attached>> {
        let mut attached = self.0.attached.lock().expect("attached lock");
        if attached.get(&id).is_some_and(|attached| attached.volume.status().health.is_final()) {
            attached.remove(&id);
        }
        attached.get(&id).cloned()
    }

    /// As [`VolumeManager::serving`], for somebody who wants it here: it is not only looked after any more.
    #[must_use]
    pub fn wanted(&self, id: VolumeId) -> Option<Arc<Attached>> {
        self.serving(id).filter(|_| !self.view().is_trashed(id))?;
        let attached = self.0.attached.lock().expect("attached lock");
        attached.get(&id).inspect(|attached| attached.in_care.store(false, Ordering::Relaxed)).cloned()
    }

    /// Hands a volume over that was only looked after; `false`: somebody wants it now, or another owner has it.
    ///
    /// # Errors
    /// As [`VolumeManager::detach`].
    pub async fn end_care(&self, id: VolumeId) -> Result<bool, ClusterError> {
        let _busy = self.0.busy.read().await;
        let _turn = self.turn(id).lock_owned().await;
        let in_care = {
            let mut attached = self.0.attached.lock().expect("attached lock");
            attached.get(&id).is_some_and(|attached| attached.is_in_care()).then(|| attached.remove(&id)).flatten()
        };
        match in_care {
            Some(attached) => self.hand_over(&attached).await.map(|()| true),
            None => Ok(false),
        }
    }

    /// A volume that has another owner is not served here any more.
    #[must_use]
    pub fn let_go(&self, id: VolumeId) -> Option<Arc<Attached>> {
        self.0.attached.lock().expect("attached lock").remove(&id)
    }

    /// Changes whenever a volume was attached.
    #[must_use]
    pub fn arrivals(&self) -> watch::Receiver<u64> {
        self.0.arrivals.subscribe()
    }

    /// State of every served volume.
    #[must_use]
    pub fn statuses(&self) -> BTreeMap<VolumeId, VolumeStatus> {
        let attached = self.0.attached.lock().expect("attached lock");
        attached.iter().map(|(&id, attached)| (id, attached.volume.status())).collect()
    }

    /// A volume has another name now.
    pub fn renamed(&self, id: VolumeId, name: &str) {
        if let Some(attached) = self.serving(id) {
            name.clone_into(&mut attached.name.write().expect("name lock"));
        }
    }

    /// Hands a served volume over cleanly, so that the next owner needs no recovery. No-op if it is not served.
    ///
    /// # Errors
    /// Those of the volume; it is not served any more all the same.
    pub async fn detach(&self, id: VolumeId) -> Result<(), ClusterError> {
        let _busy = self.0.busy.read().await;
        let _turn = self.turn(id).lock_owned().await;
        let attached = self.0.attached.lock().expect("attached lock").remove(&id);
        match attached {
            Some(attached) => self.hand_over(&attached).await,
            None => Ok(()),
        }
    }

    /// Ends a volume here, cleanly if that is possible in time: too few nodes or no metadata must keep nobody waiting. What
    /// was acknowledged is in the journal either way.
    async fn hand_over(&self, attached: &Attached) -> Result<(), ClusterError> {
        match self.0.env.timeout(HAND_OVER_FOR, attached.volume.close()).await {
            Some(closed) => {
                closed?;
                self.0.findings.note(self.0.findings.of(attached, true));
                Ok(())
            }
            None => {
                attached.volume.abandon();
                Err(ClusterError::HandOver(attached.name()))
            }
        }
    }

    /// Retires a volume and frees everything of it on the nodes that are up; the others free it when they return. Its
    /// clients must be gone.
    ///
    /// # Errors
    /// Those of the register (it has snapshots …).
    pub async fn delete(&self, id: VolumeId) -> Result<(), ClusterError> {
        let _busy = self.0.busy.read().await;
        let _turn = self.turn(id).lock_owned().await;
        let view = self.view();
        let pools: Vec<PoolId> = view.volume(id).into_iter().flat_map(|volume| view.pools_of(volume)).collect();
        let registers = RegisterClient::new(Arc::clone(&self.0.meta));
        let register = registers.read(id).await?;
        let token = ChangeToken(self.0.env.random_u128());
        let retired =
            registers.change(id, register.generation, register.version, token, RegisterChange::Retire).await?;
        if let Some(attached) = self.0.attached.lock().expect("attached lock").remove(&id) {
            attached.volume.abandon();
        }
        for pool in pools.into_iter().filter_map(|pool| self.0.pools.get(pool)) {
            let view = RegisterView { volume: id, generation: retired.generation, set: None, deleted: true };
            pool.registered(view).await?;
        }
        self.0.turns.lock().expect("turns lock").remove(&id);
        Ok(())
    }

    /// The process ends soon: writes that wait for room are refused, and asked for again where their volumes are served then.
    pub fn wait_no_longer(&self) {
        self.0.waiting.end();
    }

    /// Completes when [`VolumeManager::close`] has begun.
    pub async fn closing(&self) {
        // The sender lives as long as `self`.
        let _ = self.0.closing.subscribe().wait_for(|&closing| closing).await;
    }

    /// Hands every volume over and refuses new clients.
    pub async fn close(&self) {
        self.0.closing.send_replace(true);
        let _all = self.0.busy.write().await;
        let attached = std::mem::take(&mut *self.0.attached.lock().expect("attached lock"));
        let closes = attached.into_values().map(|attached| async move {
            let name = attached.name();
            match self.hand_over(&attached).await {
                Ok(()) => tracing::info!(volume = name, "closed the volume cleanly"),
                Err(error) => {
                    tracing::warn!(volume = name, %error, "cannot close the volume cleanly; it will be recovered when it is next opened")
                }
            }
        });
        futures::future::join_all(closes).await;
    }
}
