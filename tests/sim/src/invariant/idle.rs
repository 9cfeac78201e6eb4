//! R1 for volumes that nobody serves: the cluster brings their redundancy back without anybody opening them, and says so
//! only when it is true. Hosts are lost on the strength of its word.

use super::Broken;
use crate::world::World;
use raft_meta::Consensus;
use xsan_cluster::redundancy::{Condition, Known};

/// Of every idle volume the cluster says that it is whole.
///
/// # Errors
/// What it says of another one.
pub async fn holds(world: &World) -> Result<(), Broken> {
    let (view, reports) = (world.meta.link().view(), world.reports().await);
    let known = Known::new(&view, reports.all());
    for volume in &world.idle {
        let Some(record) = view.volume(volume.id) else { return Err(format!("{} is not known", volume.name)) };
        let condition = known.condition(record);
        if !matches!(condition, Condition::Blank | Condition::Whole) {
            return Err(format!("{} is idle, and {condition:?}", volume.name));
        }
    }
    Ok(())
}
