//! Reports checksum errors that a read could not repair. Only readers have the checksums of blocks, so the nodes are asked to verify
//! their shards. A node records the damage, reports it in `xsan health`, and retries the repair (docs/design/management.md#survival).

use crate::read::Reading;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use xsan_types::ShardId;

/// Most shards that are verified at a time. Others are verified when a read fails again, or by the next scrub.
const SHARDS_MAX: usize = 64;
/// A blocked read is retried often, and each verification reads a whole shard.
const VERIFY_AGAIN_AFTER: Duration = Duration::from_secs(30);

/// Shards that are being verified, or were recently.
#[derive(Clone, Default)]
pub(crate) struct Suspects(Arc<Mutex<BTreeSet<ShardId>>>);

impl Suspects {
    fn shards(&self) -> MutexGuard<'_, BTreeSet<ShardId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn admit(&self, shard: ShardId) -> bool {
        let mut shards = self.shards();
        shards.len() < SHARDS_MAX && shards.insert(shard)
    }
}

/// Has every reachable shard of the segment verified in the background: a wrong result does not show which source was damaged.
pub(crate) fn verify(reading: &Reading) {
    let shared = &reading.shared;
    for (places, shard) in (0..shared.scheme().width()).filter_map(|index| reading.source(index)) {
        if !shared.suspects.admit(shard) {
            continue;
        }
        let check = places.ask(move |link| link.node.verify_shard(link.device, shard));
        let (env, suspects) = (shared.env.clone(), shared.suspects.clone());
        drop(shared.env.spawn("suspect shard", async move {
            drop(check.await);
            env.sleep(VERIFY_AGAIN_AFTER).await;
            suspects.shards().remove(&shard);
        }));
    }
}
