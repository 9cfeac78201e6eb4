//! One attached volume: its engine, and the state that this process keeps for it.

use super::Inner;
use super::admission::{Account, Ledger};
use super::cold_losses::Recorded;
use super::encryption::VolumeKeys;
use super::loss_check::LossCheck;
use super::migration::Migration;
use super::pins::Pins;
use crate::qos::VolumeQos;
use crate::qos::latency::Latency;
use crate::qos::throttle::{Rates, Throttle};
use lsm_block::{SegmentStore, Volume};
use raft_meta::Consensus;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use xsan_cluster::ClusterError;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Moment, Mutex, RwLock, TaskHandle};
use xsan_pool::VolumeStore;
use xsan_types::{CheckpointRef, PoolId, VolumeId};

/// How often a throttled request checks whether the rate limits have changed.
const RECHECK_EVERY: Duration = Duration::from_millis(250);

/// Which background tasks of [`crate::snapshots`] have been started for a volume.
#[derive(Default)]
pub(crate) struct SnapshotTasks {
    pub is_creating: AtomicBool,
    pub is_flattening: AtomicBool,
    pub is_watched: AtomicBool,
}

/// A volume that this process serves.
pub struct Attached {
    /// Its id.
    pub id: VolumeId,
    /// Its engine.
    pub volume: Arc<Volume>,
    pub(crate) latency: Arc<Latency>,
    pub(crate) qos: Arc<VolumeQos>,
    pub(crate) pins: Arc<Pins>,
    /// Held while a pin is made. The engine would give concurrent requests the same one, which takes only one name.
    pinning: tokio::sync::Mutex<()>,
    pub(crate) snapshot_tasks: SnapshotTasks,
    /// Held during a resize. A shrink waits here instead of in the engine, where it could not be stopped.
    pub(crate) resizing: Arc<tokio::sync::Mutex<()>>,
    /// Starts tasks on the volume's worker.
    pub(crate) env: Env,
    pub(crate) meta: Arc<dyn Consensus>,
    pub(super) store: Arc<VolumeStore>,
    pub(super) migration: Migration,
    pub(super) keys: Arc<VolumeKeys>,
    pub(super) account: Account,
    pub(super) ledger: Arc<Ledger>,
    pub(super) cold_losses: Recorded,
    pub(super) loss_check: LossCheck,
    pub(super) name: RwLock<String>,
    /// Cleared under the lock of the map of attached volumes.
    pub(super) for_repair: AtomicBool,
    throttle: Mutex<Throttle>,
    /// A [`Moment`].
    kept_until: AtomicU64,
    /// The sessions of clients that may write, including those that are still in their handshake.
    pub(crate) writers: AtomicUsize,
    /// A client that may write, or the operator, has asked for it here.
    pub(crate) is_requested: AtomicBool,
    /// It has another owner: clients are told to reconnect, whatever their requests fail with.
    pub(crate) has_moved: AtomicBool,
    pub(super) is_active: Arc<AtomicBool>,
}

impl Attached {
    pub(super) fn new(
        manager: &Inner,
        env: Env,
        record: &raft_meta::Volume,
        store: Arc<VolumeStore>,
        keys: Arc<VolumeKeys>,
        volume: Arc<Volume>,
        for_repair: bool,
    ) -> Self {
        volume.report_activity(Arc::clone(&manager.changes.is_active));
        Self {
            is_active: Arc::clone(&manager.changes.is_active),
            id: record.id,
            volume,
            latency: manager.qos.totals().add_volume(record.id),
            qos: manager.qos.add_volume(),
            pins: Arc::default(),
            pinning: tokio::sync::Mutex::default(),
            resizing: Arc::default(),
            snapshot_tasks: SnapshotTasks::default(),
            env,
            meta: Arc::clone(&manager.meta),
            store,
            keys,
            migration: Migration::default(),
            cold_losses: Recorded::default(),
            loss_check: LossCheck::default(),
            account: Account::default(),
            ledger: Arc::clone(&manager.ledger),
            name: RwLock::new(record.name.to_string()),
            for_repair: AtomicBool::new(for_repair),
            throttle: Mutex::default(),
            kept_until: AtomicU64::new(0),
            writers: AtomicUsize::new(0),
            is_requested: AtomicBool::new(false),
            has_moved: AtomicBool::new(false),
        }
    }

    /// Pins a checkpoint: a snapshot that has no name yet.
    ///
    /// # Errors
    /// Those of the engine.
    pub async fn pin(&self, env: &Env) -> Result<CheckpointRef, ClusterError> {
        let _turn = self.pinning.lock().await;
        let pinning = self.pins.begin();
        let pin = self.volume.pin().await?;
        pinning.end(pin.segment.number, env.now());
        Ok(pin)
    }

    /// Waits until its rate limits, and then the reservations of other volumes, allow a request; `None` if it may begin now.
    pub(crate) fn admit(self: &Arc<Self>, bytes: u64) -> Option<BoxFuture<'static, ()>> {
        let due = self.rates().map(|rates| (rates, self.throttle.lock().take(self.env.now(), rates, bytes)));
        let Some((rates, begins)) = due.filter(|(_, begins)| *begins > self.env.now()) else {
            return self.qos.admit(bytes);
        };
        let this = Arc::clone(self);
        Some(Box::pin(async move {
            while this.env.now() < begins && this.rates() == Some(rates) {
                let since = this.env.now();
                this.env.sleep(begins.since(since).min(RECHECK_EVERY)).await;
                this.latency.hold(this.env.now().since(since));
            }
            if let Some(admitted) = this.qos.admit(bytes) {
                admitted.await;
            }
        }))
    }

    /// A request has failed. A read can find a loss without the engine's owner task, so the leader must fetch the report.
    pub(crate) fn note_failure(&self) {
        self.is_active.store(true, Ordering::Release);
    }

    /// The rate limits of its policy.
    fn rates(&self) -> Option<Rates> {
        Rates::of(self.meta.view().policy_of(self.id)?.1)
    }

    /// The pool that receives its new data.
    pub fn pool(&self) -> PoolId {
        self.store.target_pool().pool
    }

    /// Starts a task that ends with the volume at the latest.
    pub(crate) fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) -> TaskHandle {
        let stopped = self.volume.stopped();
        self.env.spawn(name, async move { drop(futures::future::select(stopped, Box::pin(task)).await) })
    }

    /// Whether some of its data, or of the data that it shares with a parent, may be in a cold tier or a source.
    pub(crate) fn may_read_external_data(&self) -> bool {
        super::may_read_cold_data(&self.meta.view(), self.id) || self.volume.needs_source()
    }

    /// Its current name.
    pub fn name(&self) -> String {
        self.name.read().clone()
    }

    /// Keeps it here until then, even without clients: a client elsewhere does not move it.
    pub fn keep_until(&self, until: Moment) {
        self.is_requested.store(true, Ordering::Relaxed);
        self.kept_until.store(until.0, Ordering::Relaxed);
    }

    /// Whether it is attached only for the leader to check and repair it.
    pub fn is_for_repair(&self) -> bool {
        self.for_repair.load(Ordering::Relaxed)
    }

    /// Whether [`Attached::keep_until`] is in effect.
    pub fn is_kept(&self, now: Moment) -> bool {
        now.0 < self.kept_until.load(Ordering::Relaxed)
    }

    /// Whether [`Attached::keep_until`] was called: a command has moved the volume here.
    pub(crate) fn was_kept(&self) -> bool {
        self.kept_until.load(Ordering::Relaxed) > 0
    }
}
