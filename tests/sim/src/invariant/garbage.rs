//! R5 and P7: hosts hold what checkpoints list, neither less nor more. A name that is freed early is lost data. One
//! that nobody frees is space that never comes back. Of deleted volumes nothing is left (P2).

use super::Broken;
use crate::volume::TestVolume;
use crate::world::World;
use lsm_block::Volume;
use std::time::Duration;
use xsan_types::SegmentName;

/// Looks at a volume before what its last checkpoint decided must be gone: it goes in the background.
const LOOKS: u32 = 20;

/// Every listed segment lies on all its positions, and nothing else lies anywhere.
///
/// # Errors
/// What is missing or too much.
pub async fn holds(world: &World) -> Result<(), Broken> {
    for volume in &world.volumes {
        let Some(engine) = world.engine(volume) else { return Err(format!("{} is not served", volume.name)) };
        is_listed(world, volume, &engine).await?;
    }
    for volume in world.deleted_volumes() {
        let held = world.held(volume);
        if !held.is_empty() {
            return Err(format!("{} segments of the deleted volume {volume} are left", held.len()));
        }
    }
    Ok(())
}

async fn is_listed(world: &World, volume: &TestVolume, engine: &Volume) -> Result<(), Broken> {
    let width = |name: &SegmentName| {
        let at = world.pools.iter().position(|pool| *pool == name.pg.pool);
        at.map_or(0, |at| world.shape.pools[at].width())
    };
    let mut broken = Broken::new();
    for _ in 0..LOOKS {
        // Cold ones lie in the bucket, and nowhere else.
        let listed = engine.index().segments().into_iter().filter(|segment| !segment.is_cold).count();
        let held = world.held(volume.id);
        let torn: Vec<(&SegmentName, &usize)> = held.iter().filter(|(name, shards)| **shards != width(name)).collect();
        if held.len() == listed && torn.is_empty() {
            return Ok(());
        }
        let held = held.len();
        broken = format!("{}: {listed} segments are listed, {held} held, not on all positions: {torn:?}", volume.name);
        world.env.sleep(Duration::from_millis(20)).await;
    }
    Err(broken)
}
