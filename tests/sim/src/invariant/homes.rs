//! Once nobody gives volumes other pools any more, all of each is in its own (docs/design/index.md#changing-pools).

use super::Broken;
use crate::world::World;
use raft_meta::Consensus;

/// No volume has anything elsewhere. (What snapshots need may stay.)
///
/// # Errors
/// Which one does.
pub fn holds(world: &World) -> Result<(), Broken> {
    let view = world.meta.link().view();
    match view.leaving.iter().next().filter(|_| !world.has_snapshots) {
        Some((volume, leaving)) => Err(format!("{volume} still has data in {:?}", leaving.pools)),
        None => Ok(()),
    }
}
