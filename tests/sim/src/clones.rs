//! Clones among all faults. A clone starts with its snapshot and keeps what it was given, while its parent packs the shared
//! segments, that snapshot is deleted, and the clone itself is packed, taken over, rolled back or flattened.

use crate::executor::Dice;
use crate::gateway::Gateway;
use crate::operations::name_of;
use crate::snapshots::{Picture, propose, same};
use crate::world::{World, read_bytes};
use raft_meta::{Outcome, SnapshotCommand};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use xsan_cluster::error::ClusterError;
use xsan_env::Buf;
use xsan_serving::volumes::Attached;
use xsan_types::{BLOCK_BYTES, VolumeId};

/// An operation may wait forever on a gateway that has crashed.
const LIFETIME_MAX: Duration = Duration::from_secs(30);
/// Writes go to this many bytes at the start, so that they overlap and leave garbage.
const WRITTEN_BYTES: u64 = 1 << 20;

/// Uses one clone after another until the guests end.
pub async fn run(world: Arc<World>, mut dice: Dice) {
    loop {
        world.env.sleep(Duration::from_micros(dice.below(4_000_000))).await;
        if world.quiet.load(Ordering::Relaxed) {
            return;
        }
        if let Some(Err(error)) = world.env.timeout(LIFETIME_MAX, use_clone(&world, &mut dice)).await {
            world.executor.note(|| format!("clones: {error}"));
        }
    }
}

/// A clone that is left behind after an error is deleted at the end of the run.
async fn use_clone(world: &World, dice: &mut Dice) -> Result<(), ClusterError> {
    let Some(Picture { volume, name: snapshot, image: Some(image), .. }) = world.album.any(dice) else { return Ok(()) };
    let command = SnapshotCommand::Clone { volume, snapshot, name: name_of("clone", dice)? };
    let Outcome::Volume(id) = propose(world, command).await? else { return Ok(()) };
    world.executor.note(|| format!("{id} is created as a clone"));
    let mut image = image.to_vec();
    for _ in 0..dice.between(1, 3) {
        let (gateway, attached) = verify(world, id, &image).await?;
        write(&attached, &mut image, dice).await?;
        // This checkpoint seals those writes, and the next ones turn some into garbage that the pin retains.
        attached.volume.count_live().await?;
        write(&attached, &mut image, dice).await?;
        let (pin, pinned) = (attached.pin(&gateway.env).await?, image.clone());
        write(&attached, &mut image, dice).await?;
        attached.volume.count_live().await?;
        drop((gateway, attached));
        // All writes are durable, so the gateway may crash while the cleaners work.
        world.env.sleep(Duration::from_micros(dice.below(6_000_000))).await;
        match dice.below(3) {
            0 => propose(world, SnapshotCommand::Flatten { volume: id }).await.map(drop)?,
            _ => {
                let (gateway, attached) = verify(world, id, &image).await?;
                let kept = attached.pin(&gateway.env).await?;
                drop(attached);
                gateway.manager.roll_back(id, pin, image.len() as u64, kept).await?;
                world.executor.note(|| format!("{id} is rolled back"));
                image = pinned;
            }
        }
    }
    let (gateway, _) = verify(world, id, &image).await?;
    gateway.manager.delete(id).await
}

/// Opens the clone on the newest gateway, and compares it with `image`.
async fn verify(world: &World, id: VolumeId, image: &[u8]) -> Result<(Arc<Gateway>, Arc<Attached>), ClusterError> {
    let gateway = world.newest_gateway().ok_or(ClusterError::Closing)?;
    let attached = gateway.manager.attach(id).await?;
    same(world, image, &read_bytes(&attached.volume, 0, image.len() as u64).await?, &format!("clone {id}"));
    Ok((gateway, attached))
}

async fn write(attached: &Attached, image: &mut [u8], dice: &mut Dice) -> Result<(), ClusterError> {
    let blocks = WRITTEN_BYTES.min(image.len() as u64) / BLOCK_BYTES;
    for _ in 0..dice.below(20) {
        let count = dice.between(1, 32).min(blocks);
        let at = dice.below(blocks - count + 1) * BLOCK_BYTES;
        let data = vec![dice.word() as u8; (count * BLOCK_BYTES) as usize];
        attached.volume.write(at, Buf::copied(&data), false).await?;
        image[at as usize..][..data.len()].copy_from_slice(&data);
    }
    Ok(())
}
