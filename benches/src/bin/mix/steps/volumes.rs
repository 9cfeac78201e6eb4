//! The life of a volume, and its settings.

use super::io;
use crate::client::Client;
use crate::image::{BLOCK, Image};
use crate::world::POOLS;
use xsan_benches::cluster::items;
use xsan_benches::process::Result;
use xsan_types::Random;

/// From 2 to 10 MiB.
fn random_size(random: &mut Random) -> usize {
    (512 + random.index(2048)) * BLOCK
}

pub fn create(client: &mut Client<'_>) -> Result<()> {
    let (name, size, pool) = (client.new_name("v"), random_size(&mut client.random), client.random.pick(&POOLS));
    let flags = client.random.pick(&["", "", "--policy small", "--ack persisted"]);
    client.xsan(format!("volume create {name} --size {size} --pool {pool} {flags}")).done_if("exists").run()?;
    client.adopt(name, Image { bytes: vec![0; size], is_secret: pool == "safe" }, 0)?;
    io::write_to(client, client.volumes.len() - 1)
}

/// A volume grows under its guest, and shrinks without one.
pub fn resize(client: &mut Client<'_>) -> Result<()> {
    let (index, size) = (client.pick_volume(), random_size(&mut client.random));
    let volume = &mut client.volumes[index];
    let mut words = format!("volume resize {} --size {size}", volume.name);
    if size < volume.image.bytes.len() {
        volume.guest.close()?;
        words += " --shrink";
    }
    client.xsan(words).run()?;
    let volume = &mut client.volumes[index];
    volume.image.bytes.resize(size, 0);
    volume.guest.close()?;
    volume.guest.verify(&volume.image)
}

/// Runs a command on a random volume, and writes while its effect begins.
fn set(client: &mut Client<'_>, words: impl FnOnce(&str) -> String) -> Result<()> {
    let volume = client.pick_volume();
    client.xsan(words(&client.volumes[volume].name)).run()?;
    io::write_to(client, volume)
}

pub fn change_pool(client: &mut Client<'_>) -> Result<()> {
    let pool = client.random.pick(&POOLS);
    set(client, |name| format!("volume set {name} --pool {pool} --allow-less-redundancy"))
}

pub fn rebuild_priority(client: &mut Client<'_>) -> Result<()> {
    let (pool, priority) = (client.random.pick(&POOLS), client.random.pick(&["guests", "redundancy"]));
    set(client, |_| format!("option set pool {pool} rebuild-priority={priority}"))
}

pub fn compress(client: &mut Client<'_>) -> Result<()> {
    let flag = client.random.pick(&["--policy small", "--policy small", "--no-policy"]);
    set(client, |name| format!("volume set {name} {flag}"))
}

pub fn encrypt(client: &mut Client<'_>) -> Result<()> {
    set(client, |name| format!("option set volume {name} encrypt=true"))
}

/// Moves a volume to the trash, and purges the client's older ones unless clones read them.
pub fn delete(client: &mut Client<'_>) -> Result<()> {
    let index = client.pick_volume();
    let mut volume = client.volumes.remove(index);
    volume.guest.close()?;
    for trashed in items(&client.world.ask("volume trash")?) {
        let name = trashed["name"].as_str().unwrap_or_default();
        if name.starts_with(&format!("{}-", client.name)) && items(&trashed["clones"]).is_empty() {
            let purge = format!("volume delete {name} --yes --now --with-snapshots");
            client.world.xsan(client.name, 0, purge).done_if("not_found").run()?;
        }
    }
    client.xsan(format!("volume delete {} --yes --with-snapshots", volume.name)).done_if("not_found").run()?;
    client.trashed = Some(volume);
    Ok(())
}

pub fn undelete(client: &mut Client<'_>) -> Result<()> {
    let Some(mut volume) = client.trashed.take() else { return delete(client).and_then(|()| undelete(client)) };
    client.xsan(format!("volume restore {}", volume.name)).done_if("not_found").run()?;
    volume.guest.verify(&volume.image)?;
    client.volumes.push(volume);
    Ok(())
}
