//! What a guest does, and where.

use crate::client::{Client, Volume};
use crate::guest::Guest;
use std::time::{Duration, Instant};
use xsan_benches::process::Result;

/// For six seconds after `volume attach`, other hosts refuse clients.
const RESERVED_FOR: Duration = Duration::from_secs(10);

/// Writes, zeroes and trims.
pub fn write(client: &mut Client<'_>) -> Result<()> {
    let volume = client.pick_volume();
    write_to(client, volume)
}

pub fn write_to(client: &mut Client<'_>, volume: usize) -> Result<()> {
    let (Volume { name, image, guest, .. }, random) = (&mut client.volumes[volume], &mut client.random);
    client.world.note(client.name, format_args!("write to {name}"));
    for _ in 0..=random.index(3) {
        let count = random.pick(&[1, 4, 24]);
        let changes = image.random_changes(random, count);
        guest.change(&changes)?;
        changes.iter().for_each(|change| image.apply(change));
    }
    if random.one_in(3) {
        guest.call(async |connection| connection.flush().await)?;
    }
    Ok(())
}

pub fn read(client: &mut Client<'_>) -> Result<()> {
    let volume = client.pick_volume();
    let Volume { image, guest, .. } = &mut client.volumes[volume];
    let ranges: Vec<_> = (0..24).map(|_| image.random_range(&mut client.random)).collect();
    guest.verify_ranges(image, &ranges)
}

pub fn verify(client: &mut Client<'_>) -> Result<()> {
    let volume = client.pick_volume();
    let Volume { image, guest, .. } = &mut client.volumes[volume];
    guest.verify(image)
}

/// Leaves the volume idle. Its next use is at a random host.
pub fn restart_guest(client: &mut Client<'_>) -> Result<()> {
    let (volume, host) = (client.pick_volume(), client.random.index(client.world.hosts));
    let Volume { guest, attached, .. } = &mut client.volumes[volume];
    guest.close()?;
    if attached.is_none_or(|at| at.elapsed() > RESERVED_FOR) {
        guest.follow(host);
    }
    Ok(())
}

/// Takes the volume away from under its guest.
pub fn move_volume(client: &mut Client<'_>) -> Result<()> {
    let volume = client.pick_volume();
    let host = client.xsan(format!("volume attach {}", client.volumes[volume].name)).run()?.host;
    let Volume { guest, attached, .. } = &mut client.volumes[volume];
    guest.follow(host);
    *attached = Some(Instant::now());
    write_to(client, volume)
}

/// A live migration: the destination reads while the source writes, and moves the volume with its first write.
pub fn migrate(client: &mut Client<'_>) -> Result<()> {
    let (world, index) = (client.world, client.pick_volume());
    let Some(_calm) = world.keep_calm() else { return Ok(()) };
    write_to(client, index)?;
    let Volume { name, guest: source, .. } = &client.volumes[index];
    let host = (source.host + 1 + client.random.index(world.hosts - 1)) % world.hosts;
    let (attach, mut destination) = (format!("volume attach {name}"), Guest::new(world, client.name, host, name)?);
    world.xsan(client.name, host, format!("{attach} --standby")).run()?;
    destination.size()?;
    write_to(client, index)?;
    let Volume { image, guest, .. } = &mut client.volumes[index];
    let _source = std::mem::replace(guest, destination);
    guest.verify(image)?;
    write_to(client, index)?;
    world.xsan(client.name, host, format!("{attach} --no-standby")).run()?;
    // A real source would exit, but both ends are this process.
    world.xsan(client.name, host, format!("volume release {}", client.volumes[index].name)).answer().map(drop)
}
