//! Writing a whole segment (P6): shards computed from memory, put on every reachable position at once. The others get stand-ins.

use crate::backlog;
use crate::encode::{self, Body};
use crate::pool::Pool;
use crate::put::{Claim, PutFailure, put};
use crate::stand_ins::{self, Ledger, Sealed};
use futures::stream::{FuturesUnordered, StreamExt};
use lsm_block::store::{Holes, StoreError};
use std::collections::BTreeMap;
use std::sync::Arc;

use xsan_env::Buf;
use xsan_types::{SegmentName, ShardIndex};

/// A smaller seal does not wait for the one that is using the reserve. It may be the checkpoint that frees space for that one.
const QUEUED_BYTES_MIN: u64 = 1 << 20;

/// Seals a segment; see `SegmentStore::seal` and `seal_copy`.
pub(crate) async fn seal(
    pool: Arc<Pool>,
    segment: SegmentName,
    body: Vec<Buf>,
    claim: Claim,
    ledger: Arc<Ledger>,
) -> Result<Holes, StoreError> {
    let body = Body::new(body);
    let length = body.length();
    let stripe = pool.stripe(length)?;
    let (k, width) = (stripe.k(), stripe.scheme().width());
    let is_queued = claim == Claim::Insisting && length >= QUEUED_BYTES_MIN && pool.full.is_everywhere();
    let _permit = if is_queued { Some(pool.full.seal.lock().await) } else { None };
    let shard_bytes = stripe.shard_bytes();
    let queued = backlog::admit(&pool, segment.pg, shard_bytes).await;
    let mut memory = pool.encode_memory(shard_bytes * width as u64).await;
    let reachable = {
        let view = pool.view();
        (0..width).filter(|&index| view.up_position(segment.pg, index).is_some()).count()
    };
    if reachable < k {
        // Before the work, not after it: the caller waits for a node and repeats.
        return Err(StoreError::TooFew { found: reachable, needed: k });
    }
    // It takes many milliseconds: not on the thread that answers guests.
    let encoding = Arc::clone(&pool);
    let shards = pool.env.compute(move || encode::encode(&encoding, &stripe, &body)).await?;
    let (mut puts, share) = (FuturesUnordered::new(), memory.num_permits() / width);
    for (index, queued) in queued.into_iter().enumerate() {
        let shard = encode::shard_of(&shards, index).ok_or(StoreError::Internal)?.clone();
        let (pool, memory) = (Arc::clone(&pool), memory.split(share));
        // A shard that is written frees its memory at once, so a slow disk holds only its own.
        puts.push(async move {
            let result = put(pool, segment, index, shard.clone(), claim).await;
            drop(queued);
            result.err().map(|failure| (ShardIndex(index as u8), shard, failure, memory))
        });
    }
    drop(shards);
    let (mut missing, mut is_full) = (BTreeMap::new(), false);
    while let Some(failed) = puts.next().await {
        if let Some((index, shard, failure, held)) = failed {
            is_full |= failure == PutFailure::NoSpace;
            missing.insert(index, shard);
            if let Some(held) = held {
                memory.merge(held);
            }
        }
    }
    let holes: Vec<ShardIndex> = missing.keys().copied().collect();
    let written = width - holes.len();
    if written < k {
        return Err(if is_full { StoreError::NoSpace } else { StoreError::TooFew { found: written, needed: k } });
    }
    stand_ins::complete(&pool, &ledger, Sealed { segment, bytes: length, shard_bytes, missing, is_full, claim })
        .await?;
    if !holes.is_empty() {
        tracing::warn!(%segment, holes = holes.len(), "sealed with missing shards");
    }
    pool.stats.seals.inc();
    pool.stats.seal_bytes.add(length);
    pool.stats.holes.add(holes.len() as u64);
    Ok(pool.repairable(segment.pg, Holes(holes)))
}
