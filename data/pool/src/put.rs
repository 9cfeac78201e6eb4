//! One shard onto the device of its position, whatever the map does meanwhile.

use crate::encode::Encoded;
use crate::pool::Pool;
use crate::space::insist;
use crate::view::View;
use std::sync::Arc;
use xsan_types::{SegmentName, ShardId, ShardIndex};
use xsan_wire::node::{NodeError, Priority, PutShard, SpaceClass};

/// Why a position stays a hole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PutFailure {
    /// No device, or one that is not up or does not answer.
    Offline,
    /// Its device is full.
    NoSpace,
}

/// What a shard may do for its space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    /// Leave the reserve alone: it is rebuilt.
    Repair(Priority),
    /// Take of the copies' part of the reserve if no other space is left.
    Copy {
        /// Space for a segment of this size must remain.
        unsealed_bytes: u64,
        /// The most losses that any of its sources survives.
        sources_survive: usize,
    },
    /// Take of the reserve, and wait for it: an owner has taken it on.
    Insisting,
}

/// Writes a shard, flushed.
/// If a device fails meanwhile and there is a new map, the position is given one more try.
pub(crate) async fn put(
    pool: Arc<Pool>,
    segment: SegmentName,
    index: usize,
    shard: Encoded,
    claim: Claim,
) -> Result<(), PutFailure> {
    let changes = pool.changes();
    let bytes: u64 = shard.data.iter().map(|piece| piece.len() as u64).sum();
    let mut failure = PutFailure::Offline;
    for _ in 0..2 {
        let seen = *changes.borrow();
        let view = pool.view();
        let Some(link) = view.up_position(segment.pg, index) else { return Err(failure) };
        let request = PutShard {
            device: link.device,
            shard: ShardId { segment, index: ShardIndex(index as u8) },
            epoch: view.map.epoch,
            hash: shard.hash,
            data: shard.data.clone(),
            space: SpaceClass::Free,
        };
        let started = match claim {
            Claim::Repair(priority) => link.node.put_shard_with(request, priority),
            Claim::Copy { unsealed_bytes, .. } => {
                let first = link.node.put_shard_with(request.clone(), pool.full.cleaning_priority());
                let (pool, link) = (Arc::clone(&pool), Arc::clone(link));
                Box::pin(async move {
                    match first.await {
                        Err(NodeError::NoSpace) => {
                            let _claim =
                                pool.claim_reserve(&link, bytes, unsealed_bytes / pool.scheme().k() as u64).await?;
                            link.node.put_shard(PutShard { space: SpaceClass::Reserve, ..request }).await
                        }
                        answer => answer,
                    }
                })
            }
            Claim::Insisting => insist(&pool, link, bytes, move |link, space| {
                link.node.put_shard(PutShard { space, ..request.clone() })
            }),
        };
        let has_position = |now: &View| now.up_position(segment.pg, index).is_some_and(|it| it.device == link.device);
        let error = match pool.while_map(has_position, started).await.unwrap_or(Err(NodeError::Unavailable)) {
            Ok(()) => {
                pool.stats.shard_write_bytes.add(bytes);
                return Ok(());
            }
            Err(error) => error,
        };
        failure = if error == NodeError::NoSpace { PutFailure::NoSpace } else { PutFailure::Offline };
        if let NodeError::StaleEpoch { current } = error {
            wait_for_epoch(&pool, current).await;
        } else if matches!(error, NodeError::Unavailable | NodeError::NoSpace) {
            // One line per shard would flood the log. Offline and full devices are reported once.
            tracing::debug!(%segment, index, device = %link.device, %error, "a shard was not written");
        } else {
            tracing::warn!(%segment, index, device = %link.device, %error, "a shard was not written");
        }
        if *changes.borrow() == seen {
            break;
        }
    }
    Err(failure)
}

/// Waits for a map that is as new as the node's, but not for ever.
pub(crate) async fn wait_for_epoch(pool: &Pool, epoch: xsan_types::Epoch) {
    let newer = pool.until_map(|view| view.map.epoch >= epoch);
    if pool.env.timeout(pool.config.map_wait, newer).await.is_none() {
        tracing::warn!(%epoch, "a node has a newer placement map, which this host has not received");
    }
}
