//! R1: when all hosts are back, a volume gets all its redundancy back without being asked to. That is a full journal
//! set, and a shard for every position of every segment. Else the next loss would meet what the last one left.

use super::Broken;
use crate::volume::TestVolume;
use crate::world::World;
use lsm_block::{Volume, VolumeError};

/// Every volume is served, with all members and no holes.
///
/// # Errors
/// Which one is not, and why.
pub async fn holds(world: &World) -> Result<(), Broken> {
    if let Some(host) = world.hosts.iter().find(|host| !world.is_up(host)) {
        return Err(format!("n{} does not run", host.number));
    }
    for volume in &world.volumes {
        let Some(engine) = world.engine(volume) else { return Err(format!("{} is not served", volume.name)) };
        is_intact(volume, &engine).await?;
    }
    Ok(())
}

async fn is_intact(volume: &TestVolume, engine: &Volume) -> Result<(), Broken> {
    settled(engine).await.map_err(|error| format!("{}: {error}", volume.name))?;
    let status = engine.status();
    let (holes, members, wanted) = (status.segments_with_holes, status.members.len(), status.members_wanted);
    if holes == 0 && !status.unchecked && members == wanted {
        return Ok(());
    }
    let unchecked = if status.unchecked { ", not compared with what nodes hold" } else { "" };
    Err(format!("{}: {members} of {wanted} members, {holes} segments with holes{unchecked}", volume.name))
}

/// A checkpoint that succeeds has everything flushed that the volume listed when it began.
async fn settled(engine: &Volume) -> Result<(), VolumeError> {
    engine.flush().await?;
    engine.checkpoint().await?;
    engine.flush().await
}
