//! The pools of a process: there, and with the map, as the metadata and the nodes say.

use crate::error::ClusterError;
use crate::moves::maps::{Maps, stand_ins};
use crate::peers::Peers;
use crate::serving::tiers::{Reach, TierReport, Tiers};
use crate::serving::volumes::{Attached, VolumeManager};
use raft_meta::{Consensus, MetaState};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use xsan_env::{BufPool, Env, Registry};
use xsan_pool::{Loads, News, Pool, PoolConfig, Protection};
use xsan_types::PoolId;

/// How often devices are asked how full they are, while volumes are served.
const ASK_EVERY: Duration = Duration::from_secs(10);

/// All of them.
pub struct Pools {
    env: Env,
    registry: Registry,
    buffers: BufPool,
    maps: Maps,
    volumes: VolumeManager,
    news: News,
    loads: Arc<Loads>,
    tiers: Tiers,
    /// Devices are to be asked again.
    changed: Notify,
}

impl Pools {
    /// None yet. `reach`: the way to their buckets.
    #[must_use]
    pub fn new(
        env: &Env,
        registry: &Registry,
        buffers: &BufPool,
        peers: &Arc<dyn Peers>,
        volumes: &VolumeManager,
        reach: Reach,
    ) -> Self {
        Self {
            env: env.clone(),
            registry: registry.clone(),
            buffers: buffers.clone(),
            maps: Maps::new(Arc::clone(peers)),
            volumes: volumes.clone(),
            news: News::default(),
            loads: Arc::default(),
            tiers: Tiers::new(env, registry, reach),
            changed: Notify::new(),
        }
    }

    /// Makes them as the metadata has them.
    ///
    /// # Errors
    /// A map that fits no pool.
    pub fn follow(&self, view: &MetaState) -> Result<(), ClusterError> {
        self.volumes.findings().follow(view);
        let served = self.volumes.pools().all();
        for pool in view.pools.values() {
            let map = self.maps.pool_view(view, pool);
            if let Some(served) = served.get(&pool.id) {
                served.set_view(map)?;
                self.tiers.follow(view, pool.id, served);
                continue;
            }
            let mut config = PoolConfig::new(pool.id, pool.name.as_str(), pool.scheme);
            (config.registry, config.news) = (self.registry.clone(), self.news.clone());
            config.loads = Arc::clone(&self.loads);
            let made = Pool::new(self.env.clone(), config, map, self.buffers.clone())?;
            self.tiers.follow(view, pool.id, &made);
            self.volumes.pools().add(Arc::new(made));
        }
        for id in served.keys().filter(|id| !view.pools.contains_key(id)) {
            self.volumes.pools().remove(*id);
        }
        Ok(())
    }

    /// Looks whether this process can use a place as the bucket of its cluster. It is marked as that if it is new.
    ///
    /// # Errors
    /// What the bucket said.
    pub async fn mark_bucket(&self, place: &str, is_new: bool) -> Result<(), ClusterError> {
        let tried = self.tiers.mark(place, self.volumes.view().cluster, is_new).await;
        tried.map_err(|why| ClusterError::NoBucket { place: place.to_owned(), why })
    }

    /// What this process knows of their buckets.
    #[must_use]
    pub fn tiers_told(&self) -> BTreeMap<PoolId, TierReport> {
        self.tiers.told(&self.volumes.pools().all())
    }

    /// Has devices asked at once: one was added, or is back.
    pub fn look(&self) {
        self.changed.notify_one();
    }

    /// Asks all nodes for their devices, and takes what they say into the maps.
    ///
    /// # Errors
    /// As [`Pools::follow`].
    pub async fn ask(&self) -> Result<(), ClusterError> {
        self.maps.ask(&self.volumes.view()).await;
        self.follow(&self.volumes.view())
    }
}

impl Attached {
    /// What its pools know of its segments that miss shards.
    pub(crate) fn protection(&self) -> Protection {
        self.store.protection()
    }
}

fn tell(outcome: Result<(), ClusterError>) {
    if let Err(error) = outcome {
        tracing::error!(%error, "cannot open a pool");
    }
}

/// Follows the metadata until it ends.
pub async fn follow(pools: Arc<Pools>, meta: Arc<dyn Consensus>) {
    let mut applied = meta.subscribe();
    let mut followed = None;
    loop {
        applied.borrow_and_update();
        let view = meta.view();
        let modes: Vec<_> = view.pools.keys().map(|&pool| stand_ins(&view, pool)).collect();
        let map = (view.epoch, modes, view.tiers.clone());
        if followed.as_ref() != Some(&map) {
            followed = Some(map);
            tell(pools.follow(&view));
            pools.look();
        }
        pools.volumes.follow(&view);
        if applied.changed().await.is_err() {
            return;
        }
    }
}

/// Keeps what is known of devices fresh, until it is aborted. They are asked after changes of the map, and from time to time
/// while volumes are served or a device is missing.
pub async fn ask_devices(pools: Arc<Pools>) {
    loop {
        tell(pools.ask().await);
        let changed = pools.changed.notified();
        if pools.volumes.statuses().is_empty() && !pools.maps.lacks_devices() {
            changed.await;
        } else {
            // Either way it is time to look again.
            let _ = pools.env.timeout(ASK_EVERY, changed).await;
        }
    }
}
