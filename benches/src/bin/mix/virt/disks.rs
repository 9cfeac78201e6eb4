//! Changes of the guest's disks and their volumes.

use super::model::{Disk, Volume};
use super::{Keeper, changes};
use crate::image::{BLOCK, Change, Image};
use crate::world::POOLS;
use std::rc::Rc;
use xsan_benches::process::Result;

const TARGETS: [&str; 4] = ["vda", "vdb", "vdc", "vdd"];

/// A disk that has its volume, with the name of that.
fn pick(keeper: &mut Keeper<'_>) -> Option<(&'static str, String)> {
    let whole = Vec::from_iter(keeper.domain.disks.iter().filter(|(_, disk)| disk.volume.is_some()));
    let (target, disk) = whole.get(keeper.random.index(whole.len().max(1)))?;
    Some((**target, disk.name.clone()))
}

fn disk<'a>(keeper: &'a mut Keeper<'_>, target: &str) -> Result<&'a mut Disk> {
    Ok(keeper.domain.disks.get_mut(target).ok_or("no such disk")?)
}

/// Adds a volume that exists to the model.
pub fn adopt(keeper: &mut Keeper<'_>, name: &str, image: Rc<Image>) -> Result<Volume> {
    let id = keeper.world.ask(&format!("volume stat {name}"))?["id"].as_u64().ok_or("a volume has no ID")?;
    keeper.volumes.insert(id, name.to_owned());
    Ok(Volume { id, image })
}

fn change(keeper: &mut Keeper<'_>, target: &str, changes: fn(&Image, &mut Keeper<'_>) -> Vec<Change>) -> Result<()> {
    let Disk { name, volume: Some(mut volume), .. } = disk(keeper, target)?.clone() else { return Ok(()) };
    changes::set_running(keeper, true)?;
    let changes = changes(&volume.image, keeper);
    keeper.with_disk(keeper.host, &name, |client| client.change(&changes))?;
    changes.iter().for_each(|change| Rc::make_mut(&mut volume.image).apply(change));
    disk(keeper, target)?.volume = Some(volume);
    keeper.apply()
}

pub fn write(keeper: &mut Keeper<'_>, target: &str) -> Result<()> {
    change(keeper, target, |image, keeper| image.random_changes(&mut keeper.random, 4))
}

/// Overwrites a whole disk, as ransomware does.
pub fn damage(keeper: &mut Keeper<'_>) -> Result<bool> {
    let Some((target, _)) = pick(keeper) else { return Ok(false) };
    change(keeper, target, |image, keeper| {
        vec![Change::Write { offset: 0, data: keeper.random.bytes(image.bytes.len()), is_fua: false }]
    })?;
    Ok(true)
}

fn attach_new(keeper: &mut Keeper<'_>, target: &'static str, name: String) -> Result<bool> {
    let (size, pool) = ((256 + keeper.random.index(128)) * BLOCK, keeper.random.pick(&POOLS));
    keeper.xsan(&format!("volume create {name} --size {size} --pool {pool}"), "exists")?;
    let volume = Some(adopt(keeper, &name, Rc::new(Image { bytes: vec![0; size], is_secret: false }))?);
    let serial = keeper.domain.disks.get(target).map_or(keeper.random.word(), |old| old.serial);
    keeper.domain.disks.insert(target, Disk { name, serial, volume });
    write(keeper, target).map(|()| true)
}

pub fn add(keeper: &mut Keeper<'_>) -> Result<bool> {
    let Some(target) = TARGETS.into_iter().find(|it| !keeper.domain.disks.contains_key(it)) else { return Ok(false) };
    let name = keeper.new_name("vm-disk");
    attach_new(keeper, target, name)
}

pub fn detach(keeper: &mut Keeper<'_>) -> Result<bool> {
    let Some((target, _)) = pick(keeper).filter(|_| keeper.domain.disks.len() > 2) else { return Ok(false) };
    keeper.domain.disks.remove(target);
    keeper.apply().map(|()| true)
}

/// Takes a disk's volume away, under a new name or to the trash.
fn lose(keeper: &mut Keeper<'_>, is_renamed: bool) -> Result<Option<&'static str>> {
    let Some((target, name)) = pick(keeper) else { return Ok(None) };
    let volume = disk(keeper, target)?.volume.take().ok_or("no volume")?;
    if is_renamed {
        let new = keeper.new_name("vm-disk");
        keeper.xsan(&format!("volume rename {name} {new}"), "not_found")?;
        keeper.volumes.insert(volume.id, new);
    } else {
        keeper.xsan(&format!("volume delete {name} --yes --with-snapshots"), "not_found")?;
    }
    keeper.lost.insert(target, volume);
    keeper.apply().map(|()| Some(target))
}

pub fn rename(keeper: &mut Keeper<'_>) -> Result<bool> {
    Ok(lose(keeper, true)?.is_some())
}

pub fn trash(keeper: &mut Keeper<'_>) -> Result<bool> {
    Ok(lose(keeper, false)?.is_some())
}

/// Another volume takes the name, so the definition stays as it is.
pub fn replace(keeper: &mut Keeper<'_>) -> Result<bool> {
    let Some(target) = lose(keeper, true)? else { return Ok(false) };
    keeper.lost.remove(target);
    let name = disk(keeper, target)?.name.clone();
    attach_new(keeper, target, name)
}

/// Undeletes a lost volume, or gives its new name to the definition.
pub fn repair(keeper: &mut Keeper<'_>) -> Result<bool> {
    let Some((target, volume)) = keeper.lost.pop_first() else { return Ok(false) };
    let name = keeper.volumes[&volume.id].clone();
    if disk(keeper, target)?.name == name {
        keeper.xsan(&format!("volume restore {name}"), "not_found")?;
    }
    let disk = disk(keeper, target)?;
    (disk.name, disk.volume) = (name, Some(volume));
    keeper.apply().map(|()| true)
}

pub fn purge(keeper: &mut Keeper<'_>, name: &str) -> Result<()> {
    keeper.xsan(&format!("volume delete {name} --yes --now --with-snapshots"), "not_found").map(drop)
}

pub fn purge_unused(keeper: &mut Keeper<'_>) -> Result<()> {
    let Keeper { domain, snapshot, lost, volumes, .. } = keeper;
    let is_used = |id: u64| {
        let in_snapshot = snapshot.as_ref().is_some_and(|(_, stored)| stored.has_volume(id));
        domain.has_volume(id) || in_snapshot || lost.values().any(|volume| volume.id == id)
    };
    let unused = Vec::from_iter(volumes.extract_if(.., |id, _| !is_used(*id)));
    unused.iter().try_for_each(|(_, name)| purge(keeper, name))
}
