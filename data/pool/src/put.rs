//! One shard onto the device of its position, whatever the map does meanwhile.

use crate::encode::Encoded;
use crate::pool::Shared;
use crate::room::insist;
use crate::view::Link;
use std::sync::Arc;
use tokio::sync::watch;
use xsan_types::{SegmentName, ShardId, ShardIndex};
use xsan_wire::node::{NodeError, NodeResult, Priority, PutShard, Room};

/// Why a position stays a hole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PutFailure {
    /// No device, or one that is not up or does not answer.
    Away,
    /// Its device is full.
    NoSpace,
}

/// What a shard may do for its room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    /// Leave the reserve alone: it is rebuilt.
    Repair(Priority),
    /// Take of the copies' part of the reserve if no other room is left.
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
    shared: Arc<Shared>,
    segment: SegmentName,
    index: usize,
    shard: Encoded,
    claim: Claim,
) -> Result<(), PutFailure> {
    let mut changes = shared.changes();
    let bytes: u64 = shard.data.iter().map(|piece| piece.len() as u64).sum();
    let mut failure = PutFailure::Away;
    for _ in 0..2 {
        let seen = *changes.borrow_and_update();
        let view = shared.view();
        let Some(link) = view.up_position(segment.pg, index) else { return Err(failure) };
        let request = PutShard {
            device: link.device,
            shard: ShardId { segment, index: ShardIndex(index as u8) },
            epoch: view.epoch,
            hash: shard.hash,
            data: shard.data.clone(),
            room: Room::Free,
        };
        let started = match claim {
            Claim::Repair(priority) => link.node.put_shard_with(request, priority),
            Claim::Copy { unsealed_bytes, .. } => {
                let first = link.node.put_shard_with(request.clone(), shared.full.cleaning_priority());
                let (shared, link) = (Arc::clone(&shared), Arc::clone(link));
                Box::pin(async move {
                    match first.await {
                        Err(NodeError::NoSpace) => {
                            let _claim =
                                shared.claim_reserve(&link, bytes, unsealed_bytes / shared.scheme().k() as u64).await?;
                            link.node.put_shard(PutShard { room: Room::Reserve, ..request }).await
                        }
                        answer => answer,
                    }
                })
            }
            Claim::Insisting => insist(&shared, link, bytes, move |link, room| {
                link.node.put_shard(PutShard { room, ..request.clone() })
            }),
        };
        let error = match while_up(&shared, &mut changes, segment, index, link, started).await {
            Ok(()) => {
                shared.stats.shard_write_bytes.add(bytes);
                return Ok(());
            }
            Err(error) => error,
        };
        failure = if error == NodeError::NoSpace { PutFailure::NoSpace } else { PutFailure::Away };
        if let NodeError::StaleEpoch { current } = error {
            wait_for_epoch(&shared, current).await;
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

/// The node's answer, or `Unavailable` as soon as the map takes the position away from the device or says it is down.
async fn while_up(
    shared: &Shared,
    changes: &mut watch::Receiver<u64>,
    segment: SegmentName,
    index: usize,
    link: &Link,
    mut answer: NodeResult<()>,
) -> Result<(), NodeError> {
    loop {
        tokio::select! {
            biased;
            result = &mut answer => return result,
            changed = changes.changed() => {
                let view = shared.view();
                let is_there = view.up_position(segment.pg, index).is_some_and(|now| now.device == link.device);
                if changed.is_err() || !is_there {
                    return Err(NodeError::Unavailable);
                }
            }
        }
    }
}

/// Waits for a map that is as new as the node's, but not for ever.
pub(crate) async fn wait_for_epoch(shared: &Shared, epoch: xsan_types::Epoch) {
    let mut changes = shared.changes();
    let newer = async { while shared.view().epoch < epoch && changes.changed().await.is_ok() {} };
    if shared.env.timeout(shared.config.map_wait, newer).await.is_none() {
        tracing::warn!(%epoch, "a node has a newer placement map, which this host has not received");
    }
}
