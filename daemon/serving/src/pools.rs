//! Opens the pools of a process, and keeps their maps current with the metadata and the state of the devices.

use crate::cold_tier::{BucketOpener, ColdTiers};
use crate::power_cut::Witness;
use crate::volumes::{VolumeCursor, VolumeManager};
use raft_meta::MetaState;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use xsan_cluster::ClusterError;
use xsan_cluster::cold_readers::Unshared;
use xsan_cluster::maps::{Maps, stand_ins};
use xsan_cluster::peers::Peers;
use xsan_cluster::reserve;
use xsan_env::{BufPool, Env, Mutex, Registry};
use xsan_placement::DeviceState;
use xsan_pool::{Loads, News, Pool, PoolConfig, WorkLimits};
use xsan_types::{DeviceId, Incarnation, NodeId};

/// How often a node is polled that does not announce its changes, or did not respond.
const POLL_EVERY: Duration = Duration::from_secs(10);

/// The pools of this process.
pub struct Pools {
    env: Env,
    registry: Registry,
    buffers: BufPool,
    maps: Arc<Maps>,
    witness: Arc<Witness>,
    volumes: VolumeManager,
    news: News,
    loads: Arc<Loads>,
    limits: WorkLimits,
    tiers: Arc<ColdTiers>,
    /// Notified when the devices should be polled.
    changed: Notify,
    /// Held while the pools get new maps, so that they get them in order.
    following: Mutex<()>,
    /// The devices whose daemons have announced their stop.
    stopping: Mutex<BTreeMap<DeviceId, Incarnation>>,
}

impl Pools {
    /// Has opened no pool yet.
    pub fn new(
        env: &Env,
        registry: &Registry,
        buffers: &BufPool,
        peers: &Arc<dyn Peers>,
        volumes: &VolumeManager,
        opener: BucketOpener,
    ) -> Self {
        let maps = Arc::new(Maps::new(Arc::clone(peers)));
        let witness = Arc::new(Witness::new(Arc::clone(peers), Arc::clone(&maps)));
        volumes.set_witness(&witness);
        Self {
            env: env.clone(),
            registry: registry.clone(),
            buffers: buffers.clone(),
            maps,
            witness,
            volumes: volumes.clone(),
            news: News::default(),
            loads: Arc::default(),
            limits: WorkLimits::default(),
            tiers: Arc::new(ColdTiers::new(env, registry, opener, peers)),
            changed: Notify::new(),
            following: Mutex::default(),
            stopping: Mutex::default(),
        }
    }

    /// The pools that it opens work within these limits.
    #[must_use]
    pub fn with_limits(self, limits: WorkLimits) -> Self {
        Self { limits, ..self }
    }

    /// What this process can prove about power cuts.
    pub fn witness(&self) -> &Witness {
        &self.witness
    }

    /// Opens, updates and closes pools according to the metadata.
    ///
    /// # Errors
    /// A map is invalid for its pool.
    pub fn follow(&self, view: &MetaState) -> Result<(), ClusterError> {
        let _following = self.following.lock();
        let Some(revisions) = self.maps.revise(view) else { return Ok(()) };
        self.volumes.findings().follow(view);
        self.volumes.findings().renew(view, &revisions);
        let served = self.volumes.pools().all();
        // Index pools first, so that no pool refers to one that is not open.
        let (index, others): (Vec<_>, Vec<_>) = view.pools.values().partition(|pool| view.data_pool(pool.id).is_some());
        for pool in index.into_iter().chain(others) {
            let map = self.maps.pool_view(view, pool);
            if let Some(served) = served.get(&pool.id) {
                served.set_view(map)?;
                self.tiers.follow(view, pool.id, served);
                continue;
            }
            let mut config = PoolConfig::new(pool.id, pool.name.as_str(), pool.scheme);
            config.limits = self.limits;
            (config.registry, config.news) = (self.registry.clone(), self.news.clone());
            config.loads = Arc::clone(&self.loads);
            let made = Pool::new(self.env.clone(), config, map, self.buffers.clone())?;
            made.set_fill_percent(reserve::fill_percent(view, pool.id));
            self.tiers.follow(view, pool.id, &made);
            self.volumes.pools().add(Arc::new(made));
        }
        for id in served.keys().filter(|id| !view.pools.contains_key(id)) {
            self.volumes.pools().remove(*id);
        }
        self.follow_departures([]);
        Ok(())
    }

    /// Tells the pools and volumes which devices are about to stop: those in maintenance mode, and those `announced` now or earlier.
    pub(crate) fn follow_departures(&self, announced: impl IntoIterator<Item = (DeviceId, Incarnation)>) {
        let mut stopping = self.stopping.lock();
        stopping.extend(announced);
        stopping.retain(|device, incarnation| self.maps.last_seen(*device) == Some(*incarnation));
        let view = self.volumes.view();
        let in_maintenance = view.data_nodes().filter(|node| view.maintenance(node.id).is_some());
        let mut departing: BTreeSet<DeviceId> =
            in_maintenance.flat_map(|node| view.devices_of(node.id)).map(|device| device.id).collect();
        departing.extend(stopping.keys());
        // Its volumes are about to be handed over, which frees their journals.
        if self.volumes.node().is_some_and(|own| view.maintenance(own).is_some()) {
            departing.clear();
        }
        if self.volumes.pools().all().values().filter(|pool| pool.set_departing(&departing)).count() > 0 {
            self.volumes.all_serving().iter().for_each(|attached| attached.volume.review_set());
        }
    }

    /// Their cold tiers.
    pub fn tiers(&self) -> &Arc<ColdTiers> {
        &self.tiers
    }

    /// Has the devices polled soon, because one of this process, a link or the map has changed.
    pub fn poll_soon(&self) {
        self.maps.outdate(None);
        self.changed.notify_one();
    }

    /// A node has announced a change of its devices.
    pub(crate) fn devices_changed(&self, node: NodeId) {
        self.maps.outdate(Some(node));
        self.changed.notify_one();
    }

    fn has_full_device(&self) -> bool {
        let (view, pools) = (self.volumes.view(), self.volumes.pools().all());
        let mut devices = view.devices.values().filter(|device| device.state == DeviceState::In);
        devices.any(|device| pools.values().any(|pool| pool.is_device_full(device.id)))
    }

    /// Polls all nodes for the state of their devices, and updates the maps.
    ///
    /// # Errors
    /// As [`Pools::follow`].
    pub async fn poll(&self) -> Result<(), ClusterError> {
        self.maps.ask(&self.volumes.view()).await;
        self.follow(&self.volumes.view())
    }
}

fn log_failure(outcome: Result<(), ClusterError>) {
    if let Err(error) = outcome {
        tracing::error!(%error, "cannot open a pool");
    }
}

/// Follows the metadata until it ends.
pub async fn follow(pools: Arc<Pools>) {
    let mut applied = pools.volumes.meta().subscribe();
    let (mut followed, mut cursor) = (None, VolumeCursor::default());
    loop {
        applied.borrow_and_update();
        let view = pools.volumes.view();
        let modes: Vec<_> = view.pools.keys().map(|&pool| stand_ins(&view, pool)).collect();
        let unshared: Vec<_> = view.tiers.keys().map(|&pool| Unshared::of(&view, pool)).collect();
        let map = (view.epoch, view.version(), modes, view.tiers.clone(), unshared);
        if followed.as_ref() != Some(&map) {
            followed = Some(map);
            log_failure(pools.follow(&view));
            pools.poll_soon();
        }
        for pool in pools.volumes.pools().all().values() {
            pool.set_fill_percent(reserve::fill_percent(&view, pool.id()));
        }
        pools.follow_departures([]);
        pools.volumes.changed(&mut cursor, &view).iter().for_each(|attached| pools.volumes.follow(attached, &view));
        if applied.changed().await.is_err() {
            return;
        }
    }
}

/// Asks nodes for their devices when they may have changed. Nodes that do not announce that are polled after each change of the
/// map, and periodically while volumes are served or a device is missing. Runs until it is aborted.
pub async fn poll_devices(pools: Arc<Pools>) {
    loop {
        let view = pools.volumes.view();
        let (have_answered, polls) = match pools.maps.nodes_announce() {
            true => (pools.maps.ask_changed(&view).await, false),
            false => {
                pools.maps.ask(&view).await;
                (!pools.maps.lacks_devices(), true)
            }
        };
        drop(view);
        log_failure(pools.follow(&pools.volumes.view()));
        // A pool also marks a device as full when it refuses a write, which may end too soon for an announcement. Each new map
        // makes the pool check those devices.
        let is_due = || !have_answered || pools.volumes.has_attached() && (polls || pools.has_full_device());
        while pools.env.timeout(POLL_EVERY, pools.changed.notified()).await.is_none() && !is_due() {}
    }
}
