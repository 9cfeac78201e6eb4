//! Reports checksum errors that a read could not repair. Only readers have the checksums of blocks, so the nodes are asked to verify
//! their shards. A node records the damage, reports it in `xsan health`, and retries the repair (docs/design/management.md#survival).

use crate::read::Reading;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use xsan_types::ShardId;

/// Most shards that are verified at a time. Others are verified when a read fails again, or by the next scrub.
const SHARDS_MAX: usize = 64;
/// A blocked read is retried often, and each verification reads a whole shard.
const VERIFY_AGAIN_AFTER: Duration = Duration::from_secs(30);

/// Has every reachable shard of the segment verified in the background: a wrong result does not show which source was damaged.
pub(crate) fn verify(reading: &Reading) {
    let pool = &reading.pool;
    for (holders, shard) in (0..pool.scheme().width()).filter_map(|index| reading.source(index)) {
        let admit = |shards: &mut BTreeSet<ShardId>| shards.len() < SHARDS_MAX && shards.insert(shard);
        if !admit(&mut pool.suspects.lock()) {
            continue;
        }
        let check = holders.ask(move |link| link.node.verify_shard(link.device, shard));
        let (env, suspects) = (pool.env.clone(), Arc::clone(&pool.suspects));
        drop(pool.env.spawn("suspect shard", async move {
            drop(check.await);
            env.sleep(VERIFY_AGAIN_AFTER).await;
            suspects.lock().remove(&shard);
        }));
    }
}
