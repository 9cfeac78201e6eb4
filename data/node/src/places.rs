//! Which positions are this device's, by the cluster's map (P11, docs/design/placement.md#moves).

use crate::device::Device;
use crate::scheduler::Work;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use xsan_types::{DeviceId, Epoch, PoolId, ShardId};
use xsan_wire::node::{NodeError, Priority};

/// How long a put waits for the first map. A node that starts hears it within a moment of reaching the metadata.
const FIRST_MAP_WAIT: Duration = Duration::from_secs(2);

/// The map of the cluster, as far as a node needs it.
pub trait Assignment: Send + Sync + 'static {
    /// Its version.
    fn epoch(&self) -> Epoch;

    /// Whether the shard's position is another device's. Not so for what the map does not know.
    fn is_elsewhere(&self, device: DeviceId, shard: ShardId) -> bool;

    /// Whether somebody has said that the device is to be done without: what it held and cannot give is lost.
    fn is_given_up(&self, device: DeviceId) -> bool;

    /// The pools whose rebuilds and moves are not throttled (docs/design/scheduling.md#the-device-scheduler).
    fn unthrottled_pools(&self) -> BTreeSet<PoolId> {
        BTreeSet::new()
    }
}

/// What a device knows of the map. In memory only: a node that starts learns it anew.
#[derive(Default)]
pub(crate) struct Places {
    map: Option<Arc<dyn Assignment>>,
    /// From the latest map. Options change without a new epoch.
    unthrottled_pools: BTreeSet<PoolId>,
    /// There will be a map. Until it comes nobody can say here what belongs where.
    is_awaited: bool,
    /// The newest map under which a shard was put here.
    newest: Epoch,
    /// Held by every put that was let in, and every finish that began, since the last one who settled.
    puts: Arc<()>,
    /// The earlier values of `puts` that may still be held. Callers settle concurrently, and may stop waiting.
    earlier_puts: Vec<Weak<()>>,
}

impl Places {
    fn is_elsewhere(&self, device: DeviceId, shard: ShardId) -> bool {
        self.map.as_ref().is_some_and(|map| map.is_elsewhere(device, shard))
    }

    /// Not so until the first map comes, if one will.
    fn has_map(&self) -> bool {
        self.map.is_some() || !self.is_awaited
    }

    /// Refuses what is another device's.
    pub(crate) fn check(&self, device: DeviceId, shard: ShardId) -> Result<(), NodeError> {
        match &self.map {
            None if self.is_awaited => Err(NodeError::Unavailable),
            Some(map) if map.is_elsewhere(device, shard) => Err(NodeError::StaleEpoch { current: map.epoch() }),
            _ => Ok(()),
        }
    }

    /// Something that becomes a sealed shard and was let in.
    pub(crate) fn put(&self) -> Put {
        Put(Arc::clone(&self.puts))
    }

    /// Refuses what was decided under a map that is older than that of a put.
    pub(crate) fn check_newest(&self, epoch: Epoch) -> Result<(), NodeError> {
        if self.newest > epoch { Err(NodeError::StaleEpoch { current: self.newest }) } else { Ok(()) }
    }
}

/// A put that counts as under way as long as this lives. Dropped before a `Running`: that one wakes who waits for it.
pub(crate) struct Put(#[expect(dead_code, reason = "held, not read")] Arc<()>);

impl Device {
    /// Until a map comes nothing is taken, and of nothing is said that it is not here.
    pub(crate) fn await_map(&self) {
        self.lock().places.is_awaited = true;
    }

    /// From here on puts of positions that are others' are refused.
    pub(crate) fn set_map(&self, map: Arc<dyn Assignment>, shares_writes: bool) {
        if self.disk.physical_sector() > 512 {
            self.sector.store(4096, Ordering::Relaxed);
        }
        let unthrottled_pools = map.unthrottled_pools();
        let mut inner = self.lock();
        inner.places.unthrottled_pools = unthrottled_pools;
        inner.sharing.is_allowed = shares_writes;
        if inner.places.map.as_ref().is_none_or(|known| known.epoch() < map.epoch()) {
            inner.places.map = Some(map);
        }
        drop(inner);
        self.progress.notify_waiters();
    }

    /// How the scheduler treats a call for a shard, given the option of its pool.
    pub(crate) fn work_on(&self, shard: ShardId, priority: Priority) -> Work {
        let pool = shard.segment.pg.pool;
        match priority {
            Priority::Rebuild if self.lock().places.unthrottled_pools.contains(&pool) => Priority::Urgent.into(),
            Priority::Rebuild => Work { priority, rebuilds: Some(pool) },
            _ => priority.into(),
        }
    }

    /// Lets a put in, unless this device knows a newer map in which the position is another device's.
    ///
    /// Waits for the first map: after a loss of power owners seal while nodes start. A put that is refused leaves a hole, and its
    /// segment survives fewer losses until that is filled.
    pub(crate) async fn admit_put(&self, shard: ShardId, epoch: Epoch) -> Result<Put, NodeError> {
        let has_map = self.wait_until(|| self.lock().places.has_map());
        self.env.timeout(FIRST_MAP_WAIT, has_map).await;
        let mut inner = self.lock();
        let places = &mut inner.places;
        if places.map.as_ref().is_none_or(|map| epoch <= map.epoch()) {
            places.check(self.id, shard)?;
        }
        places.newest = places.newest.max(epoch);
        Ok(places.put())
    }

    /// What to say of a shard that is not here: whoever looks for it here may know an old map.
    pub(crate) fn absent(&self, shard: ShardId) -> NodeError {
        self.lock().places.check(self.id, shard).err().unwrap_or(NodeError::NotFound)
    }

    /// Waits for the puts that were let in, and the open shards that began to be finished, before this call; answers the shards in
    /// positions of others that were still open then, whoever opened them: nobody begins new ones.
    pub(crate) async fn settle(&self) -> Vec<ShardId> {
        let (before, open) = {
            let mut inner = self.lock();
            let latest = Arc::downgrade(&std::mem::take(&mut inner.places.puts));
            inner.places.earlier_puts.push(latest);
            inner.places.earlier_puts.retain(|puts| puts.strong_count() > 0);
            let before = inner.places.earlier_puts.clone();
            // Under one lock: a shard is either open, or its finish is waited for until it is listed.
            let open = inner.state.open_shards.keys().filter(|shard| inner.places.is_elsewhere(self.id, **shard));
            (before, open.copied().collect())
        };
        self.wait_until(|| before.iter().all(|puts| puts.strong_count() == 0)).await;
        open
    }
}
