//! Copies outside the cluster: backups and images.

use super::snapshots;
use crate::client::{Backup, Client};
use crate::image::Image;
use crate::word;
use crate::world::POOLS;
use xsan_benches::cluster::items;
use xsan_benches::process::Result;

/// The place of one of the client's two repositories, with its options.
pub fn repository(client: &Client<'_>, is_secret: bool) -> Result<String> {
    let place = client.world.dir.join(format!("backups-{}{}", client.name, if is_secret { "-encrypted" } else { "" }));
    std::fs::create_dir_all(&place)?;
    if !is_secret {
        return Ok(word(&place));
    }
    let key = place.with_extension("key");
    std::fs::write(&key, "a passphrase for the backups of the mix")?;
    Ok(format!("{} --key-file {}", word(&place), word(&key)))
}

pub fn pool_for(client: &mut Client<'_>, image: &Image) -> &'static str {
    let pool = client.random.pick(&POOLS);
    if image.is_secret { "safe" } else { pool }
}

/// A volume, or one of its snapshots.
fn pick_source(client: &mut Client<'_>) -> Result<(usize, String, Image)> {
    if client.random.one_in(3) {
        return snapshots::pick(client).map(|(volume, snapshot, export)| (volume, export, snapshot.image));
    }
    let volume = client.pick_volume();
    Ok((volume, client.volumes[volume].name.clone(), client.volumes[volume].image.clone()))
}

pub fn backup(client: &mut Client<'_>) -> Result<()> {
    let (_, source, image) = pick_source(client)?;
    back_up(client, &source, image)
}

pub fn back_up(client: &mut Client<'_>, source: &str, image: Image) -> Result<()> {
    // An image that is no secret can be in an encrypted volume too.
    let plain = if image.is_secret { "" } else { " --allow-plain" };
    let words = format!("backup create {source}{plain} --to {}", repository(client, image.is_secret)?);
    let id = client.xsan(words).run()?.json()["id"].as_str().ok_or("a backup has no ID")?.to_owned();
    // A snapshot that has a backup gets no second one.
    client.backups.retain(|backup| backup.id != id);
    client.backups.push(Backup { id, image });
    Ok(())
}

pub fn restore(client: &mut Client<'_>) -> Result<()> {
    if client.backups.is_empty() {
        backup(client)?;
    }
    let Backup { id, image } = &client.backups[client.random.index(client.backups.len())];
    let (id, image) = (id.clone(), image.clone());
    restore_from(client, &id, image)
}

/// The name of a volume restores its newest state, although one of its snapshots was backed up later.
pub fn restore_newest(client: &mut Client<'_>) -> Result<()> {
    let (volume, snapshot, export) = snapshots::pick(client)?;
    let (name, image) = (client.volumes[volume].name.clone(), client.volumes[volume].image.clone());
    back_up(client, &name, image.clone())?;
    back_up(client, &export, snapshot.image)?;
    restore_from(client, &name, image)
}

fn restore_from(client: &mut Client<'_>, backup: &str, image: Image) -> Result<()> {
    let (name, pool) = (client.new_name("restored"), pool_for(client, &image));
    let from = repository(client, image.is_secret)?;
    client
        .xsan(format!("backup restore {backup} {name} --pool {pool} --allow-plain --from {from}"))
        .filling(&name)
        .run()?;
    client.adopt(name, image, 0)
}

/// The cluster backs up and restores by itself, so its jobs must survive the failures of their hosts.
pub fn with_jobs(client: &mut Client<'_>) -> Result<()> {
    let (repository, place) = (client.name.to_string(), repository(client, true)?);
    if items(&client.world.ask("backup repository list")?).iter().all(|known| known["name"] != repository) {
        client.xsan(format!("backup repository add {repository} {place}")).done_if("exists").run()?;
    }
    let volume = client.pick_volume();
    let (source, image) = (client.volumes[volume].name.clone(), client.volumes[volume].image.clone());
    let job = client.xsan(format!("job backup {source} --to {repository}")).run()?.json();
    let backup = job["result"].as_str().ok_or("the job has no result")?;
    let (name, pool) = (client.new_name("restored"), pool_for(client, &image));
    client
        .xsan(format!("job restore {backup} {name} --from {repository} --pool {pool} --no-wait"))
        .done_if("exists")
        .run()?;
    let jobs = client.world.ask("job history")?;
    let job = items(&jobs).iter().find(|job| job["subject"] == name).and_then(|job| job["id"].as_str());
    client.xsan(format!("job wait {}", job.ok_or("the restore has no job")?)).run()?;
    client.xsan(format!("backup prune {place} {backup} --yes")).run()?;
    client.adopt(name, image, 0)
}

pub fn prune(client: &mut Client<'_>) -> Result<()> {
    let backup = client.backups.remove(client.random.index(client.backups.len()));
    let words = format!("backup prune {} {} --yes", repository(client, backup.image.is_secret)?, backup.id);
    client.xsan(words).run().map(drop)
}

pub fn verify_repositories(client: &mut Client<'_>) -> Result<()> {
    for is_secret in [false, true] {
        if client.backups.iter().any(|backup| backup.image.is_secret == is_secret) {
            client.xsan(format!("backup verify {} --full", repository(client, is_secret)?)).run()?;
        }
    }
    Ok(())
}

pub fn export_and_import(client: &mut Client<'_>) -> Result<()> {
    let (volume, source, image) = pick_source(client)?;
    if !source.contains('@') {
        client.volumes[volume].guest.close()?;
    }
    let file = client.world.dir.join(format!("{}.raw", client.name));
    client.xsan(format!("volume export {source} {} --force --allow-plain", word(&file))).run()?;
    let exported = std::fs::read(&file)?;
    image.compare(0, &exported).map_err(|error| format!("the export of {source}: {error}"))?;
    let (name, pool) = (client.new_name("imported"), pool_for(client, &image));
    client.xsan(format!("volume import {} {name} --format raw --pool {pool}", word(&file))).filling(&name).run()?;
    std::fs::remove_file(file)?;
    client.adopt(name, image, 0)
}
