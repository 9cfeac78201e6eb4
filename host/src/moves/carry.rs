//! Carries what this node's devices hold of moved positions to where it belongs, and frees it afterwards (P11, RFC 0006).
//!
//! Nothing is remembered: a node that starts looks at its shards and at the map. Bounds: two shards of a device in memory at a
//! time, one page of names.

use crate::moves::maps::stand_in_successor;
use crate::peers::Peers;
use crate::storage::follow::hear_newest;
use lsm_block::store::stand_ins::original;
use raft_meta::{Command, Consensus, Job, MetaError, MetaState, Pool};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
pub use xsan_cluster::maps::{awaits_its_positions, places_before};
pub use xsan_cluster::report::CarryReport;
use xsan_env::Env;
use xsan_node::{Assignment, Node};
use xsan_placement::DeviceState;
use xsan_types::{DeviceId, Epoch, NodeId, PgId, PoolId, SegmentName, ShardId, ShardIndex, VolumeId};
use xsan_wire::node::{HoldShard, NodeApi, NodeError, PutShard, Room, ShardInfo};

/// Shards of one device on their way at a time.
const AT_ONCE: usize = 2;
/// Names listed, and freed, at a time.
const PAGE: u32 = 256;
/// Until what could not be done is tried again, if the map stays as it is.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// A node that starts has more urgent things to do than to look for what it may free.
const FREE_AFTER: Duration = Duration::from_secs(10);
/// How long the newest map is waited for.
const NEWEST_FOR: Duration = Duration::from_secs(5);

/// The device a position belongs to; `None` for a hole, and for groups that the metadata does not know.
#[must_use]
pub fn place(view: &MetaState, pg: PgId, index: ShardIndex) -> Option<DeviceId> {
    let group = view.pools.get(&pg.pool)?.places().group(pg)?;
    *group.get(usize::from(index.0))?
}

/// Whether a position has one place alone: nothing of it is on its way, and nobody looks for it anywhere else.
fn is_settled(view: &MetaState, shard: ShardId) -> bool {
    let (pg, index) = (shard.segment.pg, usize::from(shard.index.0));
    let place = place(view, pg, shard.index);
    let before = view.pools.get(&pg.pool).map(|pool| view.tables_before(pool)).unwrap_or_default();
    before.iter().all(|table| table.group(pg).and_then(|group| *group.get(index)?) == place)
}

/// Whether an owner may still read or seal the open rows of a segment. That ends for good when the register decides its name (P7).
///
/// A move must not wait until such rows are deleted: a failed device deletes nothing, and an owner does not repeat a delete that was lost.
fn may_be_unsealed(view: &MetaState, name: SegmentName) -> bool {
    let Some(volume) = view.volume(name.volume) else { return false };
    let register = volume.register();
    // The last generation that can have served. A newer one may be in the middle of a failover, which reads these rows.
    let served = register.set.as_ref().map_or(register.generation, |set| set.id.generation);
    let is_checkpointed = register.checkpoint.is_some_and(|checkpoint| name.number < checkpoint.border);
    match name.generation.cmp(&served) {
        // Its register is outdated and decides nothing (RFC 0040).
        _ if view.is_held(volume.id) => true,
        Ordering::Less => false,
        Ordering::Equal => !is_checkpointed && !volume.register.is_handed_over(),
        Ordering::Greater => true,
    }
}

/// The metadata as a storage node needs it.
pub struct HostMap(pub Arc<MetaState>);

impl Assignment for HostMap {
    fn epoch(&self) -> Epoch {
        self.0.epoch
    }

    fn is_elsewhere(&self, device: DeviceId, shard: ShardId) -> bool {
        place(&self.0, shard.segment.pg, shard.index).is_some_and(|place| place != device)
    }

    fn is_given_up(&self, device: DeviceId) -> bool {
        self.0.is_given_up(device)
    }
}

/// What became of one shard.
enum Brought {
    /// It is at its place.
    There,
    /// It was deleted meanwhile.
    Gone,
    /// Its bytes are wrong: of no use to anybody.
    Damaged,
}

/// What carries for the devices of one node.
pub struct Carrier {
    env: Env,
    own: NodeId,
    node: Arc<Node>,
    meta: Arc<dyn Consensus>,
    peers: Arc<dyn Peers>,
    reports: Mutex<BTreeMap<(PoolId, DeviceId), CarryReport>>,
}

/// Carries and frees until it is aborted.
pub async fn run(carrier: Arc<Carrier>) {
    let mut applied = carrier.meta.subscribe();
    hear_newest(&carrier.env, &*carrier.meta).await;
    let began = carrier.env.now();
    let mut freed = BTreeMap::new();
    loop {
        applied.borrow_and_update();
        let view = carrier.meta.view();
        if view.is_paused(Job::Moves) {
            if applied.changed().await.is_err() {
                return;
            }
            continue;
        }
        let mut left = carry(&carrier, &view).await;
        left |= match FREE_AFTER.checked_sub(carrier.env.now().since(began)) {
            Some(_) => true,
            None => free(&carrier, &view, &mut freed).await,
        };
        let changed = applied.changed();
        if left {
            let _ = carrier.env.timeout(RETRY_AFTER, changed).await;
        } else if changed.await.is_err() {
            return;
        }
    }
}

/// Carries for all pools that move; whether something is left to be done.
async fn carry(carrier: &Carrier, view: &Arc<MetaState>) -> bool {
    let mut left = false;
    let mut reports = Vec::new();
    for pool in view.pools.values().filter(|pool| pool.next.is_some()) {
        for device in view.devices_to_empty(pool) {
            // What is not open here is rebuilt from others (rule 5), or its disk returns.
            if !carrier.node.has_device(device) {
                left |= view.devices.get(&device).is_some_and(|record| record.node == carrier.own);
                continue;
            }
            reports.push((pool.id, device));
            let outcome = Carrying { carrier, view, pool: pool.id, device }.carry().await;
            let outcome = match outcome {
                Ok(()) => tell(carrier, pool, device).await,
                Err(reason) => Err(reason),
            };
            if let Err(reason) = &outcome {
                tracing::info!(pool = %pool.name, %device, reason, "data move is waiting");
            }
            left |= outcome.is_err();
            carrier.note_carry(pool.id, device, |report| report.waits_for = outcome.err());
        }
    }
    carrier.keep_carry_reports(&reports);
    left
}

async fn tell(carrier: &Carrier, pool: &Pool, device: DeviceId) -> Result<(), String> {
    let command = Command::PlaceEmptied { pool: pool.id, map_epoch: pool.map_epoch, device };
    carrier.meta.propose(command).await.map_err(|error| error.to_string())?;
    tracing::info!(pool = %pool.name, %device, "finished moving data off this device");
    Ok(())
}

/// One device of a pool that moves.
struct Carrying<'a> {
    carrier: &'a Carrier,
    view: &'a Arc<MetaState>,
    pool: PoolId,
    device: DeviceId,
}

impl Carrying<'_> {
    async fn carry(&self) -> Result<(), String> {
        let (carrier, began) = (self.carrier, self.carrier.env.now());
        let map: Arc<dyn Assignment> = Arc::new(HostMap(Arc::clone(self.view)));
        carrier.node.set_map(&map);
        let open = carrier.node.settle(self.device).await.map_err(|error| error.to_string())?;
        let mut open_volumes = BTreeSet::new();
        let may_be_needed = |name: SegmentName| name.pg.pool == self.pool && may_be_unsealed(self.view, name);
        for &shard in open.iter().filter(|shard| may_be_needed(shard.segment)) {
            if !open_volumes.contains(&shard.segment.volume) && !self.is_sealed_there(shard).await {
                open_volumes.insert(shard.segment.volume);
            }
        }
        if !open_volumes.is_empty() {
            let name = |id: &VolumeId| self.view.volume(*id).map_or_else(|| id.to_string(), |v| v.name.to_string());
            let names: Vec<String> = open_volumes.iter().map(name).collect();
            carrier.note_carry(self.pool, self.device, |report| report.open_volumes = open_volumes);
            return Err(format!(
                "it holds unsealed data of {}; the serving host must seal that first, which needs enough hosts online",
                names.join(", ")
            ));
        }
        let (mut total, mut pages) = (0, self.pages());
        while let Some(page) = pages.next().await? {
            total += page.iter().map(|info| info.bytes).sum::<u64>();
        }
        carrier.note_carry(self.pool, self.device, |report| {
            *report = CarryReport { total_bytes: total, ..CarryReport::of(self.pool, self.device) };
        });
        let mut pages = self.pages();
        while let Some(page) = pages.next().await? {
            for pair in page.chunks(AT_ONCE) {
                let outcomes = futures::future::join_all(pair.iter().map(|info| self.bring(info))).await;
                for (info, outcome) in pair.iter().zip(outcomes) {
                    let damaged = matches!(outcome?, Brought::Damaged);
                    carrier.note_carry(self.pool, self.device, |report| {
                        report.done_bytes += info.bytes;
                        report.damaged += u64::from(damaged);
                        report.running_millis = millis(carrier.env.now().since(began));
                    });
                }
            }
        }
        Ok(())
    }

    /// Whether a shard that is open here was sealed at its place instead: nobody looks for it here any more.
    async fn is_sealed_there(&self, shard: ShardId) -> bool {
        let Some(place) = place(self.view, shard.segment.pg, shard.index) else { return false };
        let Some(record) = self.view.devices.get(&place) else { return false };
        let info = self.carrier.peers.storage_of(record.node).shard_info(place, shard).await;
        info.is_ok_and(|info| !info.open)
    }

    /// The sealed shards that this device holds and that belong elsewhere; its stand-ins too, if it is drained (RFC 0035).
    fn pages(&self) -> Pages<'_> {
        let volumes = self.view.volumes_in(self.pool);
        Pages { of: self, volumes: volumes.map(|volume| volume.id).collect(), after: None }
    }

    /// Brings a shard to its place, unless it is there.
    async fn bring(&self, info: &ShardInfo) -> Result<Brought, String> {
        let ShardInfo { shard, hash, bytes, .. } = *info;
        let (view, node) = (self.view, &self.carrier.node);
        let place = match original(shard.segment).map(|missing| stand_in_successor(view, self.device, missing)) {
            Some(Some(successor)) => successor,
            Some(None) => return Err("no online device can take its stand-in shards".to_owned()),
            None => place(view, shard.segment.pg, shard.index).ok_or("a shard has no target device")?,
        };
        let record = view.devices.get(&place).ok_or("the target device of a shard is unknown")?;
        let there = self.carrier.peers.storage_of(record.node);
        let away = |error: &NodeError| {
            let name = view.node(record.node).map_or_else(|| record.node.to_string(), |node| node.name.to_string());
            format!("device {place} of {name}: {error}")
        };
        match there.hold_shard(HoldShard { device: place, shard, epoch: view.epoch, hash }).await {
            Ok(()) => return Ok(Brought::There),
            Err(NodeError::NotFound) => {}
            Err(error) => return Err(away(&error)),
        }
        let length = u32::try_from(bytes).map_err(|_| "a shard is too large")?;
        let data = match node.read_shard_in_bulk(self.device, shard, 0, length).await {
            Ok(data) => data,
            Err(NodeError::NotFound | NodeError::StaleEpoch { .. }) => return Ok(Brought::Gone),
            Err(NodeError::Corrupt) => return Ok(Brought::Damaged),
            Err(error) => return Err(format!("device {}: {error}", self.device)),
        };
        let (found, data) = self.carrier.env.behind(move || (blake3::hash(&data), data)).await;
        if *found.as_bytes() != hash {
            tracing::warn!(%shard, device = %self.device, "shard is corrupt; it will be rebuilt from the other shards");
            return Ok(Brought::Damaged);
        }
        let put = PutShard { device: place, shard, epoch: view.epoch, hash, data: vec![data], room: Room::Free };
        there.put_shard(put).await.map_err(|error| away(&error))?;
        Ok(Brought::There)
    }

    /// Frees what belongs elsewhere, each shard after it was seen there. What the pool is moving stays.
    async fn free(&self) -> Result<(), String> {
        let node = &self.carrier.node;
        self.carrier.meta.copy_barrier().await;
        // Rows that are open in another's place end without being listed here; their shards are looked for next time.
        node.settle(self.device).await.map_err(|error| error.to_string())?;
        let mut pages = self.pages();
        while let Some(page) = pages.next().await? {
            let mut there = Vec::with_capacity(page.len());
            // Stand-ins are freed by the volume's owner.
            let shards = page.iter().filter(|info| original(info.shard.segment).is_none());
            for info in shards.filter(|info| is_settled(self.view, info.shard)) {
                if let Brought::There = self.bring(info).await? {
                    there.push(info.shard);
                }
            }
            if !there.is_empty() {
                let freed = there.len();
                let done = node.free_misplaced(self.device, there, self.view.epoch).await;
                done.map_err(|error| format!("device {}: {error}", self.device))?;
                tracing::info!(device = %self.device, shards = freed, "freed shards that have moved to other devices");
            }
        }
        Ok(())
    }
}

/// Names of one device, page by page.
struct Pages<'a> {
    of: &'a Carrying<'a>,
    /// Those not listed yet, the present one last.
    volumes: Vec<VolumeId>,
    after: Option<ShardId>,
}

impl Pages<'_> {
    /// The next page, which may be empty; `None` at the end.
    async fn next(&mut self) -> Result<Option<Vec<ShardInfo>>, String> {
        if self.of.carrier.meta.view().is_paused(Job::Moves) {
            return Err("data moves are paused".to_owned());
        }
        let Carrying { carrier, view, device, .. } = *self.of;
        while let Some(&volume) = self.volumes.last() {
            let page = carrier.node.list_shards(device, volume, self.after, PAGE).await;
            let mut page = page.map_err(|error| format!("device {device}: {error}"))?;
            self.after = page.last().map(|last| last.shard);
            if page.is_empty() {
                self.volumes.pop();
                continue;
            }
            let map = HostMap(Arc::clone(view));
            let is_drained = view.devices.get(&device).is_some_and(|record| record.state == DeviceState::Out);
            let must_leave = |shard: ShardId| match original(shard.segment) {
                Some(_) => is_drained && shard.segment.pg.pool == self.of.pool,
                None => map.is_elsewhere(device, shard),
            };
            page.retain(|info| !info.open && must_leave(info.shard));
            return Ok(Some(page));
        }
        Ok(None)
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Frees for all pools that changed since the last time, also while they move; whether something is left to be done.
async fn free(carrier: &Carrier, view: &MetaState, freed: &mut BTreeMap<(PoolId, DeviceId), Epoch>) -> bool {
    let own: Vec<DeviceId> = view.devices_of(carrier.own).map(|device| device.id).collect();
    // One whose disk is away is due when it returns; of one that failed nothing can be freed.
    let statuses = carrier.node.devices().await.unwrap_or_default();
    let is_open = |device: &DeviceId| statuses.iter().any(|status| status.device == *device && !status.failed);
    let own: Vec<DeviceId> = own.into_iter().filter(is_open).collect();
    let is_due = |pool: &Pool, device: DeviceId| {
        freed.get(&(pool.id, device)) != Some(&pool.map_epoch) && !awaits_its_positions(view, pool, device)
    };
    let due: Vec<(PoolId, DeviceId)> = view
        .pools
        .values()
        .flat_map(|pool| own.iter().filter(|device| is_due(pool, **device)).map(|device| (pool.id, *device)))
        .collect();
    if due.is_empty() {
        return false;
    }
    // The position may have come back to this device under a map that is not known here yet.
    let Some(Ok(newest)) = carrier.env.timeout(NEWEST_FOR, carrier.newest_view()).await else { return true };
    let map: Arc<dyn Assignment> = Arc::new(HostMap(Arc::clone(&newest)));
    carrier.node.set_map(&map);
    let mut left = false;
    for (pool, device) in due {
        let Some(pool) = newest.pools.get(&pool) else { continue };
        if !carrier.node.has_device(device) || awaits_its_positions(&newest, pool, device) {
            continue;
        }
        match (Carrying { carrier, view: &newest, pool: pool.id, device }.free().await) {
            Ok(()) => drop(freed.insert((pool.id, device), pool.map_epoch)),
            Err(reason) => {
                tracing::info!(pool = %pool.name, reason, "cannot free moved shards yet");
                left = true;
            }
        }
    }
    left
}

impl Carrier {
    /// For `node`, whose id is `own`.
    #[must_use]
    pub fn new(env: Env, own: NodeId, node: Arc<Node>, meta: Arc<dyn Consensus>, peers: Arc<dyn Peers>) -> Self {
        Self { env, own, node, meta, peers, reports: Mutex::default() }
    }

    /// What its devices have to carry, and how far they are.
    #[must_use]
    pub fn reports(&self) -> Vec<CarryReport> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    async fn newest_view(&self) -> Result<Arc<MetaState>, MetaError> {
        self.meta.read_barrier().await?;
        Ok(self.meta.view())
    }

    fn note_carry(&self, pool: PoolId, device: DeviceId, note: impl FnOnce(&mut CarryReport)) {
        let mut reports = self.reports.lock().unwrap_or_else(PoisonError::into_inner);
        note(reports.entry((pool, device)).or_insert_with(|| CarryReport::of(pool, device)));
    }

    fn keep_carry_reports(&self, of: &[(PoolId, DeviceId)]) {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner).retain(|key, _| of.contains(key));
    }
}
