//! Replicas of the metadata that have applied the same commands hold the same state, and its tables are legal. No two
//! positions of a placement group are in one failure domain: one loss would take more than the scheme counts on.

use super::Broken;
use crate::world::World;
use raft_meta::Consensus;
use xsan_placement::check::check;

/// All replicas agree, on legal tables.
///
/// # Errors
/// What is wrong, or not so far yet.
pub fn holds(world: &World) -> Result<(), Broken> {
    if let Some(disagreement) = world.meta.disagreement() {
        return Err(format!("the replicas of the metadata differ: {disagreement}"));
    }
    let view = world.meta.link().view();
    let topology = view.topology().map_err(|error| error.to_string())?;
    for pool in view.pools.values() {
        if pool.next.is_some() {
            return Err(format!("the data of {} still moves: {:?}", pool.name, view.devices_to_empty(pool)));
        }
        let violations = check(&topology, &pool.table).violations;
        if !violations.is_empty() {
            return Err(format!("the table of {} is not legal: {violations:?}", pool.name));
        }
    }
    Ok(())
}
