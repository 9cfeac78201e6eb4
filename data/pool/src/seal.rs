//! Writing a whole segment (P6): shards computed from memory, put on every reachable position at once. The others get stand-ins.

use crate::encode::{self, Body};
use crate::pool::Shared;
use crate::put::{Claim, PutFailure, put};
use crate::stand_ins::{self, Ledger, Sealed};
use futures::stream::{FuturesUnordered, StreamExt};
use lsm_block::store::{Holes, StoreError};
use std::sync::Arc;
use xsan_env::Buf;
use xsan_types::{SegmentName, ShardIndex};

/// Seals a segment; see `SegmentStore::seal` and `seal_if_room`.
pub(crate) async fn seal(
    shared: Arc<Shared>,
    segment: SegmentName,
    body: Vec<Buf>,
    claim: Claim,
    ledger: Arc<Ledger>,
) -> Result<Holes, StoreError> {
    let body = Body::new(body);
    let length = body.length();
    let stripe = shared.stripe(length)?;
    let (k, width) = (stripe.k(), stripe.scheme().width());
    let _turn = match (shared.full.is_everywhere(), claim) {
        (false, _) => None,
        (true, Claim::Insisting) => Some(shared.full.seal.lock().await),
        (true, _) => Some(shared.full.seal.try_lock().map_err(|_| StoreError::NoSpace)?),
    };
    let _memory = shared.encode_memory(stripe.shard_bytes() * width as u64).await;
    let reachable = count_up(&shared, segment, width);
    if reachable < k {
        // Before the work, not after it: the caller waits for a node and repeats.
        return Err(StoreError::TooFew { found: reachable, needed: k });
    }
    // It takes many milliseconds: not on the thread that answers guests.
    let encoding = Arc::clone(&shared);
    let shards = shared.env.compute(move || encode::encode(&encoding, &stripe, &body)).await?;
    let mut puts: FuturesUnordered<_> = (0..width)
        .filter_map(|index| Some((index, encode::shard_of(&shards, index)?.clone())))
        .map(|(index, shard)| {
            let shared = Arc::clone(&shared);
            async move { (index, put(shared, segment, index, shard, claim).await) }
        })
        .collect();
    let mut holes = Vec::new();
    let mut is_full = false;
    while let Some((index, result)) = puts.next().await {
        if let Err(failure) = result {
            is_full |= failure == PutFailure::NoSpace;
            holes.push(ShardIndex(index as u8));
        }
    }
    let written = width - holes.len();
    if written < k {
        return Err(if is_full { StoreError::NoSpace } else { StoreError::TooFew { found: written, needed: k } });
    }
    holes.sort_unstable();
    let shard = |hole: &ShardIndex| Some((*hole, encode::shard_of(&shards, hole.0.into())?.clone()));
    let (shard_bytes, missing) = (stripe.shard_bytes(), holes.iter().filter_map(shard).collect());
    stand_ins::complete(&shared, &ledger, Sealed { segment, shard_bytes, missing, is_full, claim }).await?;
    if !holes.is_empty() {
        tracing::warn!(%segment, holes = holes.len(), "sealed with missing shards");
    }
    shared.stats.seals.inc();
    shared.stats.seal_bytes.add(length);
    shared.stats.holes.add(holes.len() as u64);
    Ok(shared.repairable(segment.pg, Holes(holes)))
}

fn count_up(shared: &Shared, segment: SegmentName, width: usize) -> usize {
    let view = shared.view();
    (0..width).filter(|&index| view.up_position(segment.pg, index).is_some()).count()
}
