//! Frees the misplaced shards of one device after their targets have verified them (docs/design/placement.md#freeing-moved-shards).
//!
//! Verified shards are freed within a moment, so an interrupted pass does not have to verify them again.

use super::pass::{Pass, RETRY_MAX, is_settled, may_be_needed};
use super::progress::Outcome;
use super::queue::LaneId;
use super::transfer::Transfer;
use super::{Backfill, Work};
use crate::map::set_map;
use futures::future::try_join;
use raft_meta::MetaState;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use xsan_cluster::maps::awaits_its_positions;
use xsan_env::Moment;
use xsan_types::ShardId;
use xsan_wire::node::{NodeApi, NodeError, ShardInfo};

/// The most shards that are freed at a time. Verifying waits while as many more are ready.
const BATCH_MAX: usize = 256;
/// The pause after a smaller batch, because each batch flushes the disk.
const BATCH_PAUSE: Duration = Duration::from_millis(500);
/// The deletion of a segment is sent to all nodes at once, and usually reaches the last one within this time.
const DELETION_SKEW: Duration = Duration::from_millis(250);
/// How often a device that keeps its garbage is asked again.
const KEPT_CHECK_EVERY: Duration = Duration::from_secs(5);
/// How long the newest map is waited for.
const NEWEST_FOR: Duration = Duration::from_secs(5);

pub(super) async fn run(backfill: Arc<Backfill>, work: Work, start_at: Moment) {
    backfill.env.sleep(start_at.since(backfill.env.now())).await;
    let mut logged = None;
    while let Err(reason) = free_all(&backfill, work).await {
        if logged.as_ref() != Some(&reason) {
            tracing::info!(pool = %work.pool, device = %work.device, reason, "cannot free moved shards yet");
        }
        logged = Some(reason);
        backfill.env.sleep(RETRY_MAX).await;
    }
}

pub(super) async fn free_all(backfill: &Arc<Backfill>, work: Work) -> Result<(), String> {
    while backfill.node.keeps_garbage(work.device) {
        backfill.env.sleep(KEPT_CHECK_EVERY).await;
    }
    backfill.wait_while_paused().await;
    let devices = backfill.node.devices().await.unwrap_or_default();
    if !devices.iter().any(|status| status.device == work.device && !status.failed) {
        return Err("the device is offline or has failed".to_owned());
    }
    // The position may have come back to this device under a map that is not known here yet.
    let view = newest_view(backfill).await?;
    check_map(&view, work)?;
    set_map(&backfill.node, Arc::clone(&view));
    backfill.meta.copy_barrier().await;
    let pass = &Pass::new(backfill, view, work);
    // Rows that are open in another's place end without being listed here; their shards are looked for next time.
    backfill.node.settle(work.device).await.map_err(|error| pass.failed(&error))?;
    let (verified, ready) = mpsc::channel(BATCH_MAX);
    let verify_all = async move {
        pass.for_each_shard(|lane, info| verify(pass, lane, info, verified.clone())).await;
        drop(verified);
        Ok(())
    };
    try_join(verify_all, free_verified(pass, ready)).await.map(drop)
}

async fn newest_view(backfill: &Backfill) -> Result<Arc<MetaState>, String> {
    let barrier = backfill.env.timeout(NEWEST_FOR, backfill.meta.read_barrier()).await;
    barrier.ok_or("the metadata does not respond")?.map_err(|error| error.to_string())?;
    Ok(backfill.meta.view())
}

/// Whether the device may still free shards of the pool under the map of `work`.
fn check_map(view: &MetaState, work: Work) -> Result<(), String> {
    match view.pools.get(&work.pool) {
        Some(pool) if pool.map_epoch == work.map_epoch && !awaits_its_positions(view, pool, work.device) => Ok(()),
        _ => Err("the pool's map has changed".to_owned()),
    }
}

async fn verify(pass: &Pass, lane: LaneId, info: ShardInfo, verified: mpsc::Sender<ShardId>) {
    if pass.retry(Some(info.shard), || try_verify(pass, lane, info)).await {
        // It cannot fail: the pass ends together with the receiver.
        let _ = verified.send(info.shard).await;
    }
}

/// Whether the shard may be freed. If its target lacks it, it is copied first.
pub(super) async fn try_verify(pass: &Pass, lane: LaneId, info: ShardInfo) -> Result<bool, String> {
    let view = pass.backfill.meta.view();
    if !may_be_needed(&view, info.shard) || !is_settled(&view, info.shard) {
        return Ok(false);
    }
    let transfer = Transfer::new(pass, lane, info)?;
    if transfer.is_verified().await? {
        return Ok(true);
    }
    // The target may have deleted it first. A copy would then stay there as garbage until the weekly reconciliation.
    pass.backfill.env.sleep(DELETION_SKEW).await;
    if transfer.send().await? != Outcome::Sent {
        return Ok(false);
    }
    // This may be the only good copy, so the target must verify what it has just stored.
    match transfer.is_verified().await? {
        true => Ok(true),
        false => Err(format!("shard {} is corrupt on its target after copying", info.shard)),
    }
}

async fn free_verified(pass: &Pass, mut ready: mpsc::Receiver<ShardId>) -> Result<(), String> {
    let (mut batch, mut freed) = (Vec::new(), 0);
    while ready.recv_many(&mut batch, BATCH_MAX).await > 0 {
        freed += free_batch(pass, &batch).await?;
        if batch.len() < BATCH_MAX {
            pass.backfill.env.sleep(BATCH_PAUSE).await;
        }
        batch.clear();
    }
    if freed > 0 {
        tracing::info!(device = %pass.work.device, shards = freed, "freed shards that have moved to other devices");
    }
    Ok(())
}

/// Frees under the current epoch. The confirmations stay valid as long as the pool's own map is the same. Returns the number of shards.
async fn free_batch(pass: &Pass, batch: &[ShardId]) -> Result<usize, String> {
    let (backfill, work) = (&pass.backfill, pass.work);
    let mut view = backfill.meta.view();
    loop {
        check_map(&view, work)?;
        // A target may have been given up since.
        let shards: Vec<ShardId> = batch.iter().copied().filter(|shard| is_settled(&view, *shard)).collect();
        let count = shards.len();
        match backfill.node.free_misplaced(work.device, shards, view.epoch).await {
            Ok(()) => return Ok(count),
            Err(error @ NodeError::StaleEpoch { current }) => {
                view = newest_view(backfill).await?;
                if view.epoch < current {
                    return Err(pass.failed(&error));
                }
            }
            Err(error) => return Err(pass.failed(&error)),
        }
    }
}
