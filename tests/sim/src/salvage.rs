//! Bits rot in more shards of a segment than its scheme tolerates, each in another block. Scrubs must repair all of them.

use crate::planner::Planner;
use crate::world::{Host, World};
use futures::future::OptionFuture;
use std::time::Duration;
use xsan_types::{BLOCK_BYTES, SegmentName, ShardId};
use xsan_wire::node::NodeError;

/// Several passes of every scrub.
const REPAIRED_MAX: Duration = Duration::from_secs(120);

impl Planner {
    /// The run fails if a shard stays damaged.
    pub(crate) async fn rot_in_too_many_shards(&mut self) {
        let world = self.world.clone();
        if world.shape.scrub_every.is_none() {
            return;
        }
        let scheme_of = |segment: &SegmentName| {
            world.shape.pools[world.pools.iter().position(|pool| *pool == segment.pg.pool).expect("a pool")]
        };
        let held = world.written().flat_map(|volume| world.held(volume.id));
        // A segment has more shards or fewer while it is written, moved or deleted.
        let settled: Vec<_> = held.filter(|(segment, shards)| *shards == scheme_of(segment).width()).collect();
        let Some(&(segment, _)) = settled.get(self.dice.below(settled.len().max(1) as u64) as usize) else { return };
        let damaged = scheme_of(&segment).tolerates() as u64 + 1;
        self.note(&format!("fault: {damaged} shards of {segment} rot, in different blocks"));
        let mut rotten = Vec::new();
        let shards =
            world.hosts.iter().flat_map(|host| host.storage.shards().into_iter().map(move |held| (host, held)));
        for (nth, (host, (shard, entry))) in (0..damaged).zip(shards.filter(|(_, (shard, _))| shard.segment == segment))
        {
            // A shard of too few blocks stays as it is.
            if let rounds @ 1.. = entry.bytes / BLOCK_BYTES / damaged {
                let offset = (self.dice.below(rounds) * damaged + nth) * BLOCK_BYTES + self.dice.below(BLOCK_BYTES);
                host.storage.flip_bit(&entry, offset, &mut self.dice);
                rotten.push((host, shard));
            }
        }
        for (host, shard) in rotten {
            if world.env.timeout(REPAIRED_MAX, is_repaired(&world, host, shard)).await.is_none() {
                world.missing(format!("{shard} on n{} is not mended within {REPAIRED_MAX:?}", host.number));
            }
        }
    }
}

/// Completes when a shard has its hash again, or is not needed there any more.
async fn is_repaired(world: &World, host: &Host, shard: ShardId) {
    // Not as others ask: that would have the node repair it, and no scrub would have to find it.
    let check = || host.running().map(|running| running.node.check_shard(host.device(), shard));
    while !matches!(OptionFuture::from(check()).await, Some(Ok(()) | Err(NodeError::NotFound))) {
        world.env.sleep(Duration::from_millis(500)).await;
    }
}
