//! Backfill: copies the shards of moved positions from this node's devices to their targets, and then frees them (P11, RFC 0006).
//!
//! It keeps no state: after a start it compares the shards with the map. It holds two shards of a device and one page of names in memory.

use crate::lock;
use crate::map::{HostMap, place, set_map, wait_for_newest};
use lsm_block::store::stand_ins::original;
use raft_meta::{Command, Consensus, Job, MetaError, MetaState, Pool};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use xsan_cluster::maps::awaits_its_positions;
use xsan_cluster::maps::stand_in_successor;
use xsan_cluster::peers::Peers;
use xsan_cluster::report::CarryReport;
use xsan_env::Env;
use xsan_node::{Assignment, Node};
use xsan_placement::DeviceState;
use xsan_types::{DeviceId, Epoch, NodeId, PoolId, SegmentName, ShardId, VolumeId};
use xsan_wire::node::{HoldShard, NodeApi, NodeError, PutShard, Room, ShardInfo};

/// Shards of one device that are copied concurrently.
const AT_ONCE: usize = 2;
/// Names listed, and freed, at a time.
const PAGE: usize = 256;
/// The pause before a retry, unless the map changes.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Freeing waits this long after a start, when other work is more urgent.
const FREE_AFTER: Duration = Duration::from_secs(10);
/// How long the newest map is waited for.
const NEWEST_FOR: Duration = Duration::from_secs(5);

/// Whether only the target of a position may hold it, so that no reader looks anywhere else.
fn is_settled(view: &MetaState, shard: ShardId) -> bool {
    let (pg, index) = (shard.segment.pg, usize::from(shard.index.0));
    let place = place(view, pg, shard.index);
    let before = view.pools.get(&pg.pool).map(|pool| view.tables_before(pool)).unwrap_or_default();
    place.is_none_or(|target| !view.is_given_up(target))
        && before.iter().all(|table| table.group(pg).and_then(|group| *group.get(index)?) == place)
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

/// The result of copying one shard.
enum Copied {
    /// Its target has verified that it holds it.
    There,
    /// It was sent to its target, which has not read it back.
    Written,
    /// It was deleted meanwhile.
    Gone,
    /// It is corrupt, and must be rebuilt from the other shards.
    Damaged,
}

/// The backfill of one node's devices.
pub struct Backfill {
    env: Env,
    own: NodeId,
    node: Arc<Node>,
    meta: Arc<dyn Consensus>,
    peers: Arc<dyn Peers>,
    reports: Mutex<BTreeMap<(PoolId, DeviceId), CarryReport>>,
}

/// Copies and frees shards until it is aborted.
pub async fn run(backfill: Arc<Backfill>) {
    let mut applied = backfill.meta.subscribe();
    wait_for_newest(&backfill.env, &*backfill.meta).await;
    let began = backfill.env.now();
    let mut freed = BTreeMap::new();
    loop {
        applied.borrow_and_update();
        let view = backfill.meta.view();
        if view.is_paused(Job::Moves) {
            if applied.changed().await.is_err() {
                return;
            }
            continue;
        }
        let mut left = copy_all(&backfill, &view).await;
        left |= match FREE_AFTER.checked_sub(backfill.env.now().since(began)) {
            Some(_) => true,
            None => free(&backfill, &view, &mut freed).await,
        };
        let changed = applied.changed();
        if left {
            let _ = backfill.env.timeout(RETRY_AFTER, changed).await;
        } else if changed.await.is_err() {
            return;
        }
    }
}

/// Copies the shards of all pools that are rebalancing. Returns whether work remains.
async fn copy_all(backfill: &Backfill, view: &Arc<MetaState>) -> bool {
    let mut left = false;
    let mut reports = Vec::new();
    for pool in view.pools.values().filter(|pool| pool.next.is_some()) {
        for device in view.devices_to_empty(pool) {
            // What is not open here is rebuilt from others (rule 5), or its disk returns.
            if !backfill.node.has_device(device) {
                left |= view.devices.get(&device).is_some_and(|record| record.node == backfill.own);
                continue;
            }
            reports.push((pool.id, device));
            let outcome = DeviceBackfill { backfill, view, pool: pool.id, device }.copy().await;
            let outcome = match outcome {
                Ok(()) => report_emptied(backfill, pool, device).await,
                Err(reason) => Err(reason),
            };
            if let Err(reason) = &outcome {
                tracing::info!(pool = %pool.name, %device, reason, "data move is waiting");
            }
            left |= outcome.is_err();
            backfill.update_report(pool.id, device, |report| report.waits_for = outcome.err());
        }
    }
    backfill.retain_reports(&reports);
    left
}

async fn report_emptied(backfill: &Backfill, pool: &Pool, device: DeviceId) -> Result<(), String> {
    let command = Command::PlaceEmptied { pool: pool.id, map_epoch: pool.map_epoch, device };
    backfill.meta.propose(command).await.map_err(|error| error.to_string())?;
    tracing::info!(pool = %pool.name, %device, "finished moving data off this device");
    Ok(())
}

/// The backfill of one pool from one device.
struct DeviceBackfill<'a> {
    backfill: &'a Backfill,
    view: &'a Arc<MetaState>,
    pool: PoolId,
    device: DeviceId,
}

impl DeviceBackfill<'_> {
    async fn copy(&self) -> Result<(), String> {
        let (backfill, began) = (self.backfill, self.backfill.env.now());
        set_map(&backfill.node, Arc::clone(self.view));
        let open = backfill.node.settle(self.device).await.map_err(|error| error.to_string())?;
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
            backfill.update_report(self.pool, self.device, |report| report.open_volumes = open_volumes);
            return Err(format!(
                "it holds unsealed data of {}; the serving host must seal that first, which needs enough hosts online",
                names.join(", ")
            ));
        }
        let (mut total, mut pages) = (0, self.pages());
        while let Some(page) = pages.next().await? {
            total += page.iter().map(|info| info.bytes).sum::<u64>();
        }
        backfill.update_report(self.pool, self.device, |report| {
            *report = CarryReport { total_bytes: total, ..CarryReport::of(self.pool, self.device) };
        });
        let mut pages = self.pages();
        while let Some(page) = pages.next().await? {
            for pair in page.chunks(AT_ONCE) {
                let outcomes = futures::future::join_all(pair.iter().map(|info| self.copy_shard(info))).await;
                for (info, outcome) in pair.iter().zip(outcomes) {
                    let damaged = matches!(outcome?, Copied::Damaged);
                    backfill.update_report(self.pool, self.device, |report| {
                        report.done_bytes += info.bytes;
                        report.damaged += u64::from(damaged);
                        report.running_millis = millis(backfill.env.now().since(began));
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
        let info = self.backfill.peers.storage_of(record.node).shard_info(place, shard).await;
        info.is_ok_and(|info| !info.open)
    }

    /// The sealed shards that this device holds and that belong elsewhere; its stand-ins too, if it is drained (RFC 0035).
    fn pages(&self) -> Pages<'_> {
        Pages { of: self, after: None }
    }

    /// Copies a shard to its target, unless it is there.
    async fn copy_shard(&self, info: &ShardInfo) -> Result<Copied, String> {
        let ShardInfo { shard, hash, bytes, .. } = *info;
        let (view, node) = (self.view, &self.backfill.node);
        let place = match original(shard.segment).map(|missing| stand_in_successor(view, self.device, missing)) {
            Some(Some(successor)) => successor,
            Some(None) => return Err("no online device can take its stand-in shards".to_owned()),
            None => place(view, shard.segment.pg, shard.index).ok_or("a shard has no target device")?,
        };
        if view.is_given_up(place) {
            return Err("its target disk was given up, and no other disk can take its data yet".to_owned());
        }
        let record = view.devices.get(&place).ok_or("the target device of a shard is unknown")?;
        let there = self.backfill.peers.storage_of(record.node);
        let failed = |error: &NodeError| {
            let name = view.node(record.node).map_or_else(|| record.node.to_string(), |node| node.name.to_string());
            format!("device {place} of {name}: {error}")
        };
        match there.hold_shard(HoldShard { device: place, shard, epoch: view.epoch, hash }).await {
            Ok(()) => return Ok(Copied::There),
            Err(NodeError::NotFound) => {}
            Err(error) => return Err(failed(&error)),
        }
        let length = u32::try_from(bytes).map_err(|_| "a shard is too large")?;
        let data = match node.read_shard_in_bulk(self.device, shard, 0, length).await {
            Ok(data) => data,
            Err(NodeError::NotFound | NodeError::StaleEpoch { .. }) => return Ok(Copied::Gone),
            Err(NodeError::Corrupt) => return Ok(Copied::Damaged),
            Err(error) => return Err(format!("device {}: {error}", self.device)),
        };
        let (found, data) = self.backfill.env.behind(move || (blake3::hash(&data), data)).await;
        if *found.as_bytes() != hash {
            tracing::warn!(%shard, device = %self.device, "shard is corrupt; it will be rebuilt from the other shards");
            return Ok(Copied::Damaged);
        }
        let put = PutShard { device: place, shard, epoch: view.epoch, hash, data: vec![data], room: Room::Free };
        there.put_shard(put).await.map_err(|error| failed(&error))?;
        Ok(Copied::Written)
    }

    /// Frees each misplaced shard after its target has confirmed it. Positions that are still moving are kept.
    async fn free(&self) -> Result<(), String> {
        let node = &self.backfill.node;
        self.backfill.meta.copy_barrier().await;
        // Rows that are open in another's place end without being listed here; their shards are looked for next time.
        node.settle(self.device).await.map_err(|error| error.to_string())?;
        let mut pages = self.pages();
        while let Some(page) = pages.next().await? {
            let mut there = Vec::with_capacity(page.len());
            // Stand-ins are freed by the volume's owner.
            let shards = page.iter().filter(|info| original(info.shard.segment).is_none());
            for info in shards.filter(|info| is_settled(self.view, info.shard)) {
                let mut copied = self.copy_shard(info).await?;
                // This may be the only good copy, so the target must verify what it has just stored.
                if let Copied::Written = copied {
                    copied = self.copy_shard(info).await?;
                }
                match copied {
                    Copied::There => there.push(info.shard),
                    Copied::Written => {
                        return Err(format!("shard {} is corrupt on its target after copying", info.shard));
                    }
                    Copied::Gone | Copied::Damaged => {}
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
    of: &'a DeviceBackfill<'a>,
    after: Option<ShardId>,
}

impl Pages<'_> {
    /// The next page, which may be empty; `None` at the end.
    async fn next(&mut self) -> Result<Option<Vec<ShardInfo>>, String> {
        if self.of.backfill.meta.view().is_paused(Job::Moves) {
            return Err("data moves are paused".to_owned());
        }
        let DeviceBackfill { backfill, view, device, .. } = *self.of;
        let page = backfill.node.sealed_shards(device, self.after, PAGE).await;
        let mut page = page.map_err(|error| format!("device {device}: {error}"))?;
        let Some(last) = page.last() else { return Ok(None) };
        self.after = Some(last.shard);
        let map = HostMap(Arc::clone(view));
        let is_drained = view.devices.get(&device).is_some_and(|record| record.state == DeviceState::Out);
        let is_in_pool = |id| view.volume(id).is_some_and(|volume| view.pools_of(volume).any(|of| of == self.of.pool));
        let must_leave = |shard: ShardId| match original(shard.segment) {
            Some(_) => is_drained && shard.segment.pg.pool == self.of.pool,
            None => map.is_elsewhere(device, shard),
        };
        page.retain(|info| must_leave(info.shard) && is_in_pool(info.shard.segment.volume));
        Ok(Some(page))
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Frees for all pools that changed since the last time, also while they rebalance. Returns whether work remains.
async fn free(backfill: &Backfill, view: &MetaState, freed: &mut BTreeMap<(PoolId, DeviceId), Epoch>) -> bool {
    let own: Vec<DeviceId> = view.devices_of(backfill.own).map(|device| device.id).collect();
    // An offline device is due when it returns. Nothing can be freed on a failed one.
    let statuses = backfill.node.devices().await.unwrap_or_default();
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
    let Some(Ok(newest)) = backfill.env.timeout(NEWEST_FOR, backfill.newest_view()).await else { return true };
    set_map(&backfill.node, Arc::clone(&newest));
    let mut left = false;
    for (pool, device) in due {
        let Some(pool) = newest.pools.get(&pool) else { continue };
        if !backfill.node.has_device(device) || awaits_its_positions(&newest, pool, device) {
            continue;
        }
        match (DeviceBackfill { backfill, view: &newest, pool: pool.id, device }.free().await) {
            Ok(()) => drop(freed.insert((pool.id, device), pool.map_epoch)),
            Err(reason) => {
                tracing::info!(pool = %pool.name, reason, "cannot free moved shards yet");
                left = true;
            }
        }
    }
    left
}

impl Backfill {
    /// For `node`, whose id is `own`.
    #[must_use]
    pub fn new(env: Env, own: NodeId, node: Arc<Node>, meta: Arc<dyn Consensus>, peers: Arc<dyn Peers>) -> Self {
        Self { env, own, node, meta, peers, reports: Mutex::default() }
    }

    /// The progress of each device.
    #[must_use]
    pub fn reports(&self) -> Vec<CarryReport> {
        lock(&self.reports).values().cloned().collect()
    }

    async fn newest_view(&self) -> Result<Arc<MetaState>, MetaError> {
        self.meta.read_barrier().await?;
        Ok(self.meta.view())
    }

    fn update_report(&self, pool: PoolId, device: DeviceId, note: impl FnOnce(&mut CarryReport)) {
        let mut reports = lock(&self.reports);
        note(reports.entry((pool, device)).or_insert_with(|| CarryReport::of(pool, device)));
    }

    fn retain_reports(&self, of: &[(PoolId, DeviceId)]) {
        lock(&self.reports).retain(|key, _| of.contains(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{POOL, TestNode, metadata, shard};
    use xsan_env::OsRuntime;
    use xsan_env::memory::{Fault, Operation};

    struct OnePeer(Arc<Node>);

    impl Peers for OnePeer {
        fn storage_of(&self, _: NodeId) -> Arc<dyn NodeApi> {
            Arc::<Node>::clone(&self.0)
        }

        fn renew(&self, _: NodeId) {}
    }

    #[tokio::test]
    async fn a_source_keeps_its_shard_until_the_target_has_verified_the_copy() {
        let env = OsRuntime::current();
        let (source, target) = (TestNode::new(&env, 1).await, TestNode::new(&env, 2).await);
        let meta = metadata(&env).await;
        let view = meta.view();
        let is_targets = |shard: &ShardId| place(&view, shard.segment.pg, shard.index) == Some(target.device);
        let moved = [shard(0), shard(1)].into_iter().find(is_targets).expect("each device has a position");
        source.put(moved).await;
        let peers = Arc::new(OnePeer(Arc::clone(&target.node)));
        let backfill = Backfill::new(env, NodeId(1), Arc::clone(&source.node), meta, peers);
        let of_source = DeviceBackfill { backfill: &backfill, view: &view, pool: POOL, device: source.device };

        target.disk.fault_nth(Operation::Write, 1, Fault::Lost);
        assert!(of_source.free().await.is_err_and(|reason| reason.contains("corrupt on its target")));
        assert!(source.has(moved).await);

        assert_eq!(of_source.free().await, Ok(()));
        assert!(!source.has(moved).await);
        assert_eq!(target.node.verify_shard(target.device, moved).await, Ok(()));
    }
}
