//! Snapshots among all faults: a snapshot returns what its first read returned for as long as it exists, wherever its blocks move.

use crate::executor::Dice;
use crate::gateway::Gateway;
use crate::operations::name_of;
use crate::volume::TestVolume;
use crate::world::World;
use raft_meta::{Command, Consensus, Name, Outcome, PinId, Snapshot, SnapshotCommand};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use xsan_cluster::error::ClusterError;
use xsan_gateway::{ReadPiece, Transport};
use xsan_serving::volumes::Attached;
use xsan_types::VolumeId;

/// How long a checkpoint may take while hosts are offline.
const PINNED_WITHIN: Duration = Duration::from_secs(20);
/// How long a snapshot may be unreadable when all hosts are back.
const READ_WITHIN: Duration = Duration::from_secs(120);
/// An operation may wait forever on a gateway that has crashed.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(30);
const READ_BYTES: u64 = 1 << 20;

/// A snapshot, and what it must hold: known when it was read once.
#[derive(Clone)]
pub(crate) struct Picture {
    pub volume: VolumeId,
    of: String,
    pub name: Name,
    pub image: Option<Arc<Vec<u8>>>,
}

/// All snapshots that were made.
#[derive(Default)]
pub struct Album(Mutex<Vec<Picture>>);

impl Album {
    fn pictures(&self) -> std::sync::MutexGuard<'_, Vec<Picture>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn any(&self, dice: &mut Dice) -> Option<Picture> {
        let pictures = self.pictures();
        pictures.get(dice.below(pictures.len().max(1) as u64) as usize).cloned()
    }
}

/// Creates, reads and deletes snapshots until the guests end.
pub async fn run(world: Arc<World>, mut dice: Dice) {
    while !world.quiet.load(Ordering::Relaxed) {
        world.env.sleep(Duration::from_micros(dice.skewed(1_500_000))).await;
        let Some(gateway) = world.newest_gateway() else { continue };
        let operation = async {
            match dice.below(10) {
                0..=3 => take(&world, &gateway, &mut dice).await,
                4..=5 => delete(&world, &mut dice).await,
                _ => look(&world, &gateway, &mut dice).await,
            }
        };
        if let Some(Err(error)) = world.env.timeout(OPERATION_TIMEOUT, operation).await {
            world.executor.note(|| format!("snapshots: {error}"));
        }
    }
}

pub(crate) async fn propose(world: &World, command: SnapshotCommand) -> Result<Outcome, ClusterError> {
    Ok(world.meta.link().propose(Command::Snapshot(command)).await?)
}

/// What was acknowledged before is in it, and what came meanwhile is there or not.
async fn take(world: &World, gateway: &Gateway, dice: &mut Dice) -> Result<(), ClusterError> {
    let volume = &world.volumes[dice.below(world.volumes.len() as u64) as usize];
    let Some(attached) = gateway.volume(volume.id) else { return Ok(()) };
    let ticket = volume.model().reading(0);
    let image = match picture(world, gateway, volume, &attached, dice).await {
        Ok(image) => image,
        Err(error) => {
            volume.model().not_read(&ticket);
            return Err(error);
        }
    };
    if let Err(broken) = volume.model().read(&ticket, &image) {
        world.executor.fail(format!("a snapshot of {}: {broken}", volume.name));
    }
    Ok(())
}

async fn picture(
    world: &World,
    gateway: &Gateway,
    volume: &TestVolume,
    attached: &Arc<Attached>,
    dice: &mut Dice,
) -> Result<Arc<Vec<u8>>, ClusterError> {
    let pinned = world.env.timeout(PINNED_WITHIN, attached.pin(&gateway.env)).await;
    let pin = pinned.unwrap_or(Err(ClusterError::Closing))?;
    let name = name_of("s", dice)?;
    let snapshot = Snapshot { name: name.clone(), created_millis: 0, locked_until_millis: 0, is_scheduled: false };
    let pins = vec![PinId { volume: volume.id, root: pin.segment.number }];
    propose(world, SnapshotCommand::Name { pins, snapshot }).await?;
    world.executor.note(|| format!("snapshot {name} of {} is made", volume.name));
    let mut made = Picture { volume: volume.id, of: volume.name.clone(), name, image: None };
    let image = read(gateway, &made).await;
    made.image = image.as_ref().ok().cloned();
    world.album.pictures().push(made);
    image
}

async fn read(gateway: &Gateway, picture: &Picture) -> Result<Arc<Vec<u8>>, ClusterError> {
    let unreadable = |error: &dyn std::fmt::Display| ClusterError::Invalid(error.to_string());
    let name = format!("{}@{}", picture.of, picture.name);
    let export = gateway.manager.open_snapshot(&name, Transport::Unix).await.map_err(|error| unreadable(&error))?;
    let (size, mut image) = (export.info().size, Vec::new());
    while (image.len() as u64) < size {
        let at = image.len() as u64;
        let pieces = export.read(at, (size - at).min(READ_BYTES) as u32).await.map_err(|error| unreadable(&error))?;
        for piece in pieces {
            match piece {
                ReadPiece::Data(bytes) => image.extend_from_slice(&bytes),
                ReadPiece::Hole(bytes) => image.resize(image.len() + bytes as usize, 0),
            }
        }
    }
    Ok(Arc::new(image))
}

async fn delete(world: &World, dice: &mut Dice) -> Result<(), ClusterError> {
    let Some(Picture { volume, name, .. }) = world.album.any(dice) else { return Ok(()) };
    // First here: whoever hears no answer does not know whether it is there.
    world.album.pictures().retain(|picture| picture.name != name);
    world.executor.note(|| format!("snapshot {name} is deleted"));
    propose(world, SnapshotCommand::Delete { volume, name, now_millis: 0 }).await.map(drop)
}

async fn look(world: &World, gateway: &Gateway, dice: &mut Dice) -> Result<(), ClusterError> {
    let Some(picture) = world.album.any(dice) else { return Ok(()) };
    compare(world, &picture, &read(gateway, &picture).await?);
    Ok(())
}

fn compare(world: &World, picture: &Picture, found: &Arc<Vec<u8>>) {
    match &picture.image {
        Some(image) => same(world, image, found, &format!("snapshot {}", picture.name)),
        None => {
            let mut pictures = world.album.pictures();
            let known = pictures.iter_mut().find(|known| known.name == picture.name);
            known.into_iter().for_each(|known| known.image = Some(Arc::clone(found)));
        }
    }
}

pub(crate) fn same(world: &World, expected: &[u8], found: &[u8], what: &str) {
    if expected != found {
        let at = expected.iter().zip(found).position(|(a, b)| a != b).unwrap_or(expected.len().min(found.len()));
        world.executor.fail(format!("{what}: sector at {} has changed", at / 512 * 512));
    }
}

/// Every snapshot that is left holds what it held; the run fails if not.
pub async fn check_all(world: &World) {
    let pictures = world.album.pictures().clone();
    for picture in &pictures {
        let reading = async {
            loop {
                if let Some(gateway) = world.newest_gateway()
                    && let Ok(found) = read(&gateway, picture).await
                {
                    return compare(world, picture, &found);
                }
                world.env.sleep(Duration::from_millis(500)).await;
            }
        };
        if world.env.timeout(READ_WITHIN, reading).await.is_none() {
            world.missing(format!("the last read of snapshot {} fails", picture.name));
        }
    }
}
