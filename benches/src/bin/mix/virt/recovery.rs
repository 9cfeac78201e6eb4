//! Returns the guest to an earlier state. These steps run at a certain host, so no failure begins during them.

use super::model::Domain;
use super::{Keeper, NAME, changes, disks, oracle, schedule};
use xsan_benches::cluster::items;
use xsan_benches::process::Result;

fn delete_snapshot(keeper: &mut Keeper<'_>, name: &str) -> Result<()> {
    let guest = keeper.id.as_ref().unwrap_or(&keeper.domain.name);
    keeper.xsan(&format!("virt delete-snapshot {guest} {name} --yes"), "not_found").map(drop)
}

pub fn snapshot(keeper: &mut Keeper<'_>) -> Result<bool> {
    let Some(_calm) = keeper.world.keep_calm().filter(|_| keeper.domain.is_whole()) else { return Ok(false) };
    let name = keeper.new_name("point");
    keeper.xsan(&format!("virt snapshot {} --name {name}", keeper.domain.name), "exists")?;
    if let Some((old, _)) = keeper.snapshot.replace((name, keeper.domain.clone())) {
        delete_snapshot(keeper, &old)?;
    }
    Ok(true)
}

/// The guest and its volumes keep their present names.
fn roll_back(keeper: &mut Keeper<'_>, point: &str, mut stored: Domain) -> Result<bool> {
    let Some(_calm) = keeper.world.keep_calm().filter(|_| keeper.domain.is_whole()) else { return Ok(false) };
    changes::work(keeper)?;
    changes::stop(keeper)?;
    let words = format!("virt rollback {} {point} --yes", keeper.domain.name);
    let done = keeper.world.xsan(NAME, keeper.host, words).run()?.json();
    stored.name.clone_from(&keeper.domain.name);
    for disk in stored.disks.values_mut() {
        disk.name = disk.volume.as_ref().map_or_default(|volume| keeper.volumes[&volume.id].clone());
    }
    oracle::compare(keeper, keeper.host, &[stored.clone()])?;
    keeper.domain = stored;
    keeper.apply()?;
    delete_snapshot(keeper, done["before"].as_str().ok_or("a rollback cannot be undone")?).map(|()| true)
}

pub fn roll_back_to_snapshot(keeper: &mut Keeper<'_>) -> Result<bool> {
    let Some((name, stored)) = keeper.snapshot.clone() else { return Ok(false) };
    roll_back(keeper, &name, stored)
}

/// The confirmed backup, while it is the newest. The next run does not prune that.
pub fn newest_backup(keeper: &Keeper<'_>) -> Result<Option<(String, Domain)>> {
    let Some((id, stored)) = keeper.backup.clone() else { return Ok(None) };
    let listed = schedule::backups(keeper)?;
    let newest = items(&listed).iter().max_by_key(|it| it["made_at_millis"].as_u64());
    Ok(newest.is_some_and(|it| it["id"] == id).then_some((id, stored)))
}

pub fn roll_back_to_backup(keeper: &mut Keeper<'_>) -> Result<bool> {
    let is_attached = |stored: &Domain| {
        stored.disks.values().all(|disk| disk.volume.as_ref().is_some_and(|it| keeper.domain.has_volume(it.id)))
    };
    let Some((id, stored)) = newest_backup(keeper)?.filter(|(_, it)| is_attached(it)) else { return Ok(false) };
    roll_back(keeper, &format!("{id} --from {}", schedule::place(keeper)), stored)
}

/// Deletes the guest with its files, its snapshot and its volumes.
pub fn delete(keeper: &mut Keeper<'_>) -> Result<()> {
    if let Some((name, _)) = keeper.snapshot.take() {
        delete_snapshot(keeper, &name)?;
    }
    keeper.undefine()?;
    keeper.domain.disks.clear();
    keeper.lost.clear();
    keeper.is_running = false;
    disks::purge_unused(keeper)
}

/// It returns on any host, on new volumes with the former names.
pub fn delete_and_restore(keeper: &mut Keeper<'_>) -> Result<bool> {
    let Some(_calm) = keeper.world.keep_calm() else { return Ok(false) };
    let Some((id, mut stored)) = newest_backup(keeper)? else { return Ok(false) };
    delete(keeper)?;
    oracle::consult(keeper)?;
    keeper.host = oracle::restore(keeper, &id, "")?.host;
    oracle::compare(keeper, keeper.host, &[stored.clone()])?;
    for disk in stored.disks.values_mut() {
        let image = disk.volume.take().ok_or("a backup lacks a volume")?.image;
        disk.volume = Some(disks::adopt(keeper, &disk.name, image)?);
    }
    keeper.domain = stored;
    keeper.apply().map(|()| true)
}
