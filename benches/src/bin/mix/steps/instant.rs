//! Volumes that are used while they are restored or imported.

use super::copies::{back_up, pool_for, repository};
use super::{io, volumes};
use crate::client::{Client, Volume};
use crate::image::Image;
use crate::word;
use xsan_benches::process::Result;

/// Steps that need no snapshot, and neither create nor delete a volume.
const MEANWHILE: [fn(&mut Client<'_>) -> Result<()>; 8] = [
    io::read,
    io::restart_guest,
    io::move_volume,
    io::migrate,
    volumes::resize,
    volumes::change_pool,
    volumes::compress,
    volumes::encrypt,
];

/// The backup is pruned during its restore.
pub fn restore(client: &mut Client<'_>) -> Result<()> {
    let volume = client.pick_volume();
    let (source, image) = (client.volumes[volume].name.clone(), client.volumes[volume].image.clone());
    let from = repository(client, image.is_secret)?;
    back_up(client, &source, image)?;
    let backup = client.backups.pop().ok_or("the backup is missing")?;
    let (name, id) = (client.new_name("instant"), backup.id);
    let create = format!("backup restore {id} {name} --allow-plain --from {from}");
    use_while_copied(client, &create, name, backup.image, Some(format!("backup prune {from} {id} --yes")))
}

pub fn import(client: &mut Client<'_>) -> Result<()> {
    let (volume, name) = (client.pick_volume(), client.new_name("instant"));
    let (image, file) = (client.volumes[volume].image.clone(), client.world.dir.join(format!("{name}.raw")));
    std::fs::write(&file, &image.bytes)?;
    use_while_copied(client, &format!("volume import {} {name} --format raw", word(&file)), name, image, None)?;
    Ok(std::fs::remove_file(file)?)
}

fn use_while_copied(
    client: &mut Client<'_>,
    create: &str,
    name: String,
    image: Image,
    then: Option<String>,
) -> Result<()> {
    let pool = pool_for(client, &image);
    client.xsan("job pause fetch".into()).run()?;
    client.xsan(format!("{create} --instant --pool {pool}")).filling(&name).run()?;
    if let Some(words) = then {
        client.xsan(words).run()?;
    }
    let guest = client.guest(&name)?;
    let volume = Volume { name: name.clone(), image, snapshots: Vec::new(), depth: 0, guest, attached: None };
    // The steps then have no other volume to choose.
    let others = std::mem::replace(&mut client.volumes, vec![volume]);
    for round in 0..4 {
        if round == 3 {
            client.xsan("job resume fetch".into()).run()?;
        }
        io::write(client)?;
        client.random.pick(&MEANWHILE)(client)?;
    }
    let world = client.world;
    world.wait_for("the copy to end", || {
        // Another client may have paused it again.
        world.ask("job resume fetch")?;
        let source = world.ask(&format!("volume stat {name}"))?["source"].take();
        Ok((!source.is_null()).then(|| source.to_string()))
    })?;
    io::verify(client)?;
    client.volumes.extend(others);
    Ok(())
}
