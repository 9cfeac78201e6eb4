//! What must hold of the whole cluster when nothing goes wrong any more: a file for each invariant, with its reason.
//! They are looked at again and again until all of them hold, or time is up. What guests may read is judged all the
//! time, by [`crate::model`].

pub mod garbage;
pub mod homes;
pub mod idle;
pub mod metadata;
pub mod redundancy;
pub mod settled;
pub mod space;

use crate::world::World;
use std::sync::atomic::Ordering;

/// What does not hold yet, for people.
pub type Broken = String;

/// Whether the cluster has healed; once guests are quiet, also whether nothing is left behind.
///
/// # Errors
/// The first thing that does not hold yet.
pub async fn at_rest(world: &World) -> Result<(), Broken> {
    metadata::holds(world)?;
    homes::holds(world)?;
    redundancy::holds(world).await?;
    idle::holds(world).await?;
    if world.quiet.load(Ordering::Relaxed) {
        garbage::holds(world).await?;
    }
    Ok(())
}
