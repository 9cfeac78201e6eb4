//! What people do to volumes while guests use them: they give them other sizes, and make short-lived ones. Each
//! operation runs in the newest gateway's process, and may end with it anywhere.

use crate::executor::Dice;
use crate::gateway::Gateway;
use crate::volume::TestVolume;
use crate::world::World;
use raft_meta::{Command, Consensus, Name, Outcome};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use xsan_cluster::error::ClusterError;
use xsan_env::Buf;

/// Sizes are multiples of it.
const STEP_BYTES: u64 = 64 << 10;

/// A volume shrinks or grows, up to the size it was made with.
pub fn resize(world: &Arc<World>, dice: &mut Dice) {
    let volume = Arc::clone(&world.volumes[dice.below(world.volumes.len() as u64) as usize]);
    let Some(gateway) = world.newest_gateway() else { return };
    let size = dice.between(volume.shape.bytes / STEP_BYTES / 2, volume.shape.bytes / STEP_BYTES) * STEP_BYTES;
    let (world, here) = (Arc::clone(world), Arc::clone(&gateway));
    drop(gateway.env.spawn("resize", async move {
        // One after the other: what a shrink discards depends on the size before.
        if !volume.resizing.swap(true, Ordering::Relaxed) {
            let _end = Resizing(Arc::clone(&volume));
            resize_to(&world, &here, &volume, size).await;
        }
    }));
}

async fn resize_to(world: &World, gateway: &Gateway, volume: &TestVolume, size: u64) {
    let Some(attached) = gateway.volume(volume.id) else { return };
    let before = attached.volume.size();
    world.executor.note(|| format!("{} has {before} bytes and shall have {size}", volume.name));
    let discarded = before.saturating_sub(size);
    let ticket = (discarded > 0).then(|| volume.model().begin(size, discarded, true));
    match attached.volume.resize(size).await {
        Ok(()) => {
            if let Some(Err(broken)) = ticket.map(|ticket| volume.model().acknowledge(ticket, true)) {
                world.executor.fail(format!("{}: {broken}", volume.name));
            }
        }
        Err(error) => world.executor.note(|| format!("{} keeps its size: {error}", volume.name)),
    }
}

/// Ends with its task, wherever that ends.
struct Resizing(Arc<TestVolume>);

impl Drop for Resizing {
    fn drop(&mut self) {
        self.0.resizing.store(false, Ordering::Relaxed);
    }
}

/// A volume is made, written to and deleted.
pub fn short_lived_volume(world: &Arc<World>, dice: &mut Dice) {
    let Some(gateway) = world.newest_gateway() else { return };
    let (world, here, mut dice) = (Arc::clone(world), Arc::clone(&gateway), Dice::new(dice.word()));
    drop(gateway.env.spawn("short-lived volume", async move {
        if let Err(error) = live_shortly(&world, &here, &mut dice).await {
            world.executor.note(|| format!("the short-lived volume: {error}"));
        }
    }));
}

async fn live_shortly(world: &World, gateway: &Gateway, dice: &mut Dice) -> Result<(), ClusterError> {
    let pool = world.pools[dice.below(world.pools.len() as u64) as usize];
    let name = name_of("short", dice)?;
    let command = Command::CreateVolume { name, pool, size: 4 << 20, ack: None };
    let Outcome::Volume(id) = world.meta.link().propose(command).await? else { return Ok(()) };
    world.executor.note(|| format!("{id} is made for a short time"));
    let attached = gateway.manager.attach(id).await?;
    for _ in 0..dice.skewed(40) {
        let data = Buf::copied(&vec![0x5a; dice.between(1, 48) as usize * 4096]);
        let offset = dice.below(900) * 4096;
        attached.volume.write(offset, data, dice.chance(50)).await?;
    }
    if dice.chance(300) {
        attached.volume.checkpoint().await?;
    }
    drop(attached);
    gateway.manager.delete(id).await
}

/// A name that nothing else has.
pub(crate) fn name_of(kind: &str, dice: &mut Dice) -> Result<Name, ClusterError> {
    Ok(format!("{kind}{}", dice.word()).parse()?)
}

/// Short-lived volumes that outlived their gateway are deleted.
pub async fn delete_rest(world: &World) {
    let view = world.meta.link().view();
    let is_known = |id| world.written().any(|volume| volume.id == id);
    for rest in view.volumes.values().filter(|volume| !volume.is_deleted() && !is_known(volume.id)) {
        let is_there = || world.meta.link().view().volume(rest.id).is_some_and(|volume| !volume.is_deleted());
        while let Some(gateway) = world.newest_gateway().filter(|_| is_there()) {
            match gateway.manager.delete(rest.id).await {
                Ok(()) => break,
                Err(error) => world.executor.note(|| format!("{} is not deleted: {error}", rest.id)),
            }
            world.env.sleep(Duration::from_millis(100)).await;
        }
    }
}
