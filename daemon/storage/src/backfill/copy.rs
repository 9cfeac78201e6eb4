//! Copies the shards of moved positions from one device to their targets, and reports the device as emptied
//! (docs/design/placement.md#backfill).

use super::Work;
use super::cursors::Window;
use super::pass::{Pass, RETRY_MAX, may_be_needed};
use super::progress::Outcome;
use super::queue::LaneId;
use super::transfer::Transfer;
use crate::map::set_map;
use futures::future::{join, join_all};
use raft_meta::{Command, MetaState};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use xsan_env::Mutex;
use xsan_types::{SegmentName, ShardId, VolumeId};
use xsan_wire::node::{NodeApi, NodeError, ShardInfo};

/// The first pause while owners seal their rows, which usually takes a moment. It doubles.
const SEAL_PAUSE_MIN: Duration = Duration::from_millis(50);
/// How long a device that has finished waits for the other devices of its host, and how often it looks.
const REPORT_WITHIN: Duration = Duration::from_secs(2);
const REPORT_POLL_EVERY: Duration = Duration::from_millis(20);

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
        // Its register is outdated and decides nothing (docs/design/metadata.md#recovering-a-lost-quorum).
        _ if view.is_held(volume.id) => true,
        Ordering::Less => false,
        Ordering::Equal => !is_checkpointed && !volume.register.is_handed_over(),
        Ordering::Greater => true,
    }
}

pub(super) async fn run(pass: Pass) {
    copy_all(&pass).await;
    pass.backfill.env.timeout(REPORT_WITHIN, wait_for_other_devices(&pass)).await;
    pass.retry(None, || report_emptied(&pass)).await;
    tracing::info!(pool = %pass.work.pool, device = %pass.work.device, "finished moving data off this device");
}

/// The devices of a host report together, because every change of the metadata flushes all disks of the cluster.
async fn wait_for_other_devices(pass: &Pass) {
    let is_copying = || {
        let copies = pass.backfill.copies.lock();
        copies.iter().any(|(work, progress)| work.pool == pass.work.pool && !progress.lock().is_copied)
    };
    while is_copying() {
        pass.backfill.env.sleep(REPORT_POLL_EVERY).await;
    }
}

pub(super) async fn copy_all(pass: &Pass) {
    set_map(&pass.backfill.node, Arc::clone(&pass.view));
    // From here on, only these can become sealed shards of moved positions.
    let open = pass.retry(None, || open_shards(pass)).await;
    let (windows, has_open) = (&Mutex::<BTreeMap<LaneId, Window>>::default(), &AtomicBool::new(!open.is_empty()));
    let start = |lane, info: ShardInfo| {
        windows.lock().entry(lane).or_default().start(info.shard);
        async move {
            let outcome = pass.retry(Some(info.shard), || try_copy(pass, lane, info)).await;
            pass.progress.lock().record(pass.backfill.env.now(), lane, info.bytes, outcome);
            let finished = windows.lock().entry(lane).or_default().finish(info.shard);
            if let Some((route, shard)) = lane.and_then(|target| pass.drain_route(target)).zip(finished)
                && !has_open.load(Relaxed)
            {
                pass.backfill.cursors.advance(route, shard);
            }
        }
    };
    let sealed = async {
        pass.for_each_shard(start).await;
        pass.progress.lock().is_copied = true;
    };
    // The listing may pass these before they are sealed. No cursor may, until they are copied.
    let unsealed = async {
        wait_for_seals(pass).await;
        join_all(open.into_iter().map(|shard| copy_if_sealed(pass, shard))).await;
        has_open.store(false, Relaxed);
    };
    join(sealed, unsealed).await;
}

pub(super) async fn try_copy(pass: &Pass, lane: LaneId, info: ShardInfo) -> Result<Outcome, String> {
    if !may_be_needed(&pass.backfill.meta.view(), info.shard) {
        return Ok(Outcome::Gone);
    }
    let copy = async {
        let transfer = Transfer::new(pass, lane, info)?;
        if transfer.is_present().await? { Ok(Outcome::Present) } else { transfer.send().await }
    };
    match copy.await {
        // A shard that was deleted since the listing must not wait for its target, which may never return.
        Err(_) if is_deleted(pass, info.shard).await => Ok(Outcome::Gone),
        outcome => outcome,
    }
}

async fn is_deleted(pass: &Pass, shard: ShardId) -> bool {
    let info = pass.backfill.node.shard_info(pass.work.device, shard).await;
    matches!(info, Err(NodeError::NotFound | NodeError::StaleEpoch { .. }))
}

async fn copy_if_sealed(pass: &Pass, shard: ShardId) {
    let Some(lane) = pass.lane_of(shard) else { return };
    let attempt = || async move {
        match pass.backfill.node.shard_info(pass.work.device, shard).await {
            Ok(info) if !info.open => try_copy(pass, lane, info).await.map(drop),
            Ok(_) | Err(NodeError::NotFound | NodeError::StaleEpoch { .. }) => Ok(()),
            Err(error) => Err(pass.failed(&error)),
        }
    };
    pass.retry(Some(shard), attempt).await;
}

/// Waits for the writes that were admitted under older maps, and returns the pool's open shards of moved positions.
async fn open_shards(pass: &Pass) -> Result<Vec<ShardId>, String> {
    let mut open = pass.backfill.node.settle(pass.work.device).await.map_err(|error| pass.failed(&error))?;
    open.retain(|shard| shard.segment.pg.pool == pass.work.pool);
    Ok(open)
}

/// Waits until no owner needs open rows on the device.
async fn wait_for_seals(pass: &Pass) {
    let mut pause = SEAL_PAUSE_MIN;
    loop {
        let open = pass.retry(None, || open_shards(pass)).await;
        let (view, mut volumes) = (pass.backfill.meta.view(), BTreeSet::new());
        for shard in open {
            let volume = shard.segment.volume;
            if may_be_unsealed(&view, shard.segment)
                && !volumes.contains(&volume)
                && !is_sealed_there(pass, shard).await
            {
                volumes.insert(volume);
            }
        }
        if volumes.is_empty() {
            pass.progress.lock().unsealed = None;
            return;
        }
        let name = |id: &VolumeId| view.volume(*id).map_or_else(|| id.to_string(), |volume| volume.name.to_string());
        let reason = format!(
            "it holds unsealed data of {}; the serving host must seal that first, which needs enough hosts online",
            volumes.iter().map(name).collect::<Vec<_>>().join(", ")
        );
        pass.progress.lock().unsealed = Some((volumes, reason));
        pass.backfill.env.sleep(pause).await;
        pause = RETRY_MAX.min(pause * 2);
    }
}

/// Whether a shard that is open here was sealed at its target instead, so that nobody looks for it here any more.
async fn is_sealed_there(pass: &Pass, shard: ShardId) -> bool {
    let Some(target) = pass.lane_of(shard).flatten() else { return false };
    let Some(record) = pass.view.devices.get(&target) else { return false };
    let info = pass.backfill.peers.storage_of(record.node).shard_info(target, shard).await;
    info.is_ok_and(|info| !info.open)
}

async fn report_emptied(pass: &Pass) -> Result<(), String> {
    let Work { pool, map_epoch, device, .. } = pass.work;
    // A device that was given up meanwhile has reported its shards as deleted.
    if !pass.backfill.node.has_device(device) {
        return Err(pass.failed(&NodeError::DeviceFailed));
    }
    let command = Command::PlaceEmptied { pool, map_epoch, device };
    pass.backfill.meta.propose(command).await.map(drop).map_err(|error| error.to_string())
}
