//! Compression is switched on and off while everything else happens (docs/design/index.md#compression).

use crate::executor::Dice;
use crate::world::World;
use raft_meta::{Consensus, Name, PolicyCommand, Term, Terms};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Gives all pools one policy, and changes it until the faults stop. Most of the time it compresses.
pub async fn run(world: Arc<World>, mut dice: Dice) {
    let name: Name = "small".parse().expect("a name");
    while !world.healing.load(Ordering::Relaxed) {
        let compresses = dice.chance(800);
        world.executor.note(|| format!("segments are compressed: {compresses}"));
        let terms = Terms::from_iter(compresses.then_some((Term::Compress, 1)));
        let create = PolicyCommand::Create { name: name.clone(), terms: terms.clone() };
        let give = world.pools.iter().map(|&pool| PolicyCommand::OfPool { pool, policy: Some(name.clone()) });
        for command in [create, PolicyCommand::Change { name: name.clone(), terms }].into_iter().chain(give) {
            // What is lost is said again in the next round, and what is there already is refused.
            let _ = world.meta.link().propose(command.into()).await;
        }
        world.env.sleep(Duration::from_micros(1_000_000 + dice.skewed(8_000_000))).await;
    }
}
