//! Volumes change their pool while everything else happens (docs/design/index.md#changing-pools),
//! also before they have settled in the one before.

use crate::executor::Dice;
use crate::world::World;
use raft_meta::{Consensus, PoolCommand};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Has one volume after the other change its pool until the faults stop.
pub async fn run(world: Arc<World>, mut dice: Dice) {
    while !world.healing.load(Ordering::Relaxed) {
        world.env.sleep(Duration::from_micros(dice.skewed(4_000_000))).await;
        let volumes: Vec<_> = world.written().collect();
        let volume = volumes[dice.below(volumes.len() as u64) as usize];
        let pool = world.pools[dice.below(world.pools.len() as u64) as usize];
        world.executor.note(|| format!("{} goes to pool {pool}", volume.name));
        let change = PoolCommand::Change { volume: volume.id, pool };
        if let Err(error) = world.meta.link().propose(change.into()).await {
            world.executor.note(|| format!("nobody knows whether {} does: {error}", volume.name));
        }
    }
}
