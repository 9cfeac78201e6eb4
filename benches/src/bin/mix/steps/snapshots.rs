//! Snapshots and clones.

use crate::client::{Client, Snapshot};
use crate::image::{Change, Image, is_cut};
use std::time::Duration;
use xsan_benches::process::Result;
use xsan_gateway::nbd::proto::state;

const DEPTH_MAX: usize = 4;
/// Of the changes that are made while a snapshot is taken.
const CHANGES_MAX: usize = 60;

pub fn single(client: &mut Client<'_>) -> Result<()> {
    let volume = client.pick_volume();
    take(client, &[volume])
}

pub fn group(client: &mut Client<'_>) -> Result<()> {
    let first = client.pick_volume();
    take(client, &[first, (first + 1) % client.volumes.len()])
}

/// Takes a snapshot while guests start and write. It must contain a prefix of their changes, across all its volumes.
fn take(client: &mut Client<'_>, volumes: &[usize]) -> Result<()> {
    let name = client.new_name("s");
    let names: Vec<String> = volumes.iter().map(|&volume| client.volumes[volume].name.clone()).collect();
    let mut images: Vec<Image> = volumes.iter().map(|&volume| client.volumes[volume].image.clone()).collect();
    let command = client.xsan(format!("snapshot create {} --name {name}", names.join(" --with "))).done_if("exists");
    // The number of changes depends on timing, and must not affect the later steps of the seed.
    let mut random = client.random.fork();
    let mut changes: Vec<(usize, Change)> = Vec::new();
    std::thread::scope(|scope| -> Result<()> {
        let taking = scope.spawn(|| command.run().map(drop).map_err(|error| error.to_string()));
        while !taking.is_finished() && changes.len() < CHANGES_MAX {
            client.world.pause(Duration::from_millis(random.index(40) as u64))?;
            let member = random.index(volumes.len());
            let volume = &mut client.volumes[volumes[member]];
            for change in volume.image.random_changes(&mut random, 1) {
                volume.guest.change(std::slice::from_ref(&change))?;
                volume.image.apply(&change);
                changes.push((member, change));
            }
        }
        Ok(taking.join().map_err(|_| "a thread panicked")??)
    })?;
    let mut found = Vec::new();
    for volume in &names {
        let mut reader = client.guest(&format!("{volume}@{name}"))?;
        found.push(reader.read_all()?);
        reader.close()?;
    }
    if !is_cut(images.clone(), &changes, &found) {
        let compared = images.iter().zip(&found).map(|(image, found)| image.compare(0, found));
        let (before, count) = (compared.collect::<Vec<_>>(), changes.len());
        return Err(
            format!("snapshot {name} of {names:?} is no prefix of {count} writes; before them: {before:?}").into()
        );
    }
    images.iter_mut().zip(found).for_each(|(image, found)| image.bytes = found);
    for (&volume, image) in volumes.iter().zip(images) {
        client.volumes[volume].snapshots.push(Snapshot { name: name.clone(), image });
    }
    Ok(())
}

/// A random volume, one of its snapshots, and `VOLUME@SNAPSHOT`.
pub fn pick(client: &mut Client<'_>) -> Result<(usize, Snapshot, String)> {
    let index = client.pick_volume();
    if client.volumes[index].snapshots.is_empty() {
        take(client, &[index])?;
    }
    let volume = &client.volumes[index];
    let snapshot = volume.snapshots[client.random.index(volume.snapshots.len())].clone();
    let export = format!("{}@{}", volume.name, snapshot.name);
    Ok((index, snapshot, export))
}

/// Reads a snapshot, and checks that its dirty bitmap against the volume's oldest one misses no difference.
pub fn read(client: &mut Client<'_>) -> Result<()> {
    let (volume, snapshot, export) = pick(client)?;
    let mut reader = client.guest(&export)?;
    let oldest = &client.volumes[volume].snapshots[0];
    reader.how.since = (oldest.name != snapshot.name).then(|| oldest.name.clone());
    let ranges: Vec<_> = (0..24).map(|_| snapshot.image.random_range(&mut client.random)).collect();
    reader.verify_ranges(&snapshot.image, &ranges)?;
    reader.verify(&snapshot.image)?;
    if reader.how.since.is_some() {
        let mut before = oldest.image.bytes.clone();
        before.resize(snapshot.image.bytes.len(), 0);
        for (range, flags) in reader.map(|reply| reply.changes)? {
            if flags & u64::from(state::DIRTY) == 0 {
                let compared = snapshot.image.compare(range.start, &before[range]);
                compared.map_err(|error| format!("the bitmap of {export} since {} implies {error}", oldest.name))?;
            }
        }
    }
    reader.close()
}

pub fn delete(client: &mut Client<'_>, volume: usize) -> Result<()> {
    let volume = &mut client.volumes[volume];
    let snapshot = volume.snapshots.remove(client.random.index(volume.snapshots.len()));
    let words = format!("snapshot delete {}@{} --yes", volume.name, snapshot.name);
    client.xsan(words).done_if("not_found").run().map(drop)
}

pub fn rollback(client: &mut Client<'_>) -> Result<()> {
    let (index, snapshot, export) = pick(client)?;
    client.volumes[index].guest.close()?;
    let answer = client.xsan(format!("snapshot rollback {export} --yes")).run()?;
    let volume = &mut client.volumes[index];
    let image = std::mem::replace(&mut volume.image, snapshot.image);
    if !answer.was_repeated {
        let name = answer.json()["before"].as_str().ok_or("a rollback kept no snapshot")?.to_owned();
        volume.snapshots.push(Snapshot { name, image });
    }
    volume.guest.verify(&volume.image)
}

pub fn clone(client: &mut Client<'_>) -> Result<()> {
    let (parent, snapshot, export) = pick(client)?;
    let (name, depth) = (client.new_name("clone"), client.volumes[parent].depth + 1);
    if depth > DEPTH_MAX {
        return Ok(());
    }
    let (mut image, mut words) = (snapshot.image, format!("volume clone {export} {name}"));
    if client.random.one_in(2) {
        image.bytes.resize(image.bytes.len() + (64 << 10), 0);
        words += &format!(
            " --size {} --pool {} --label of={export}",
            image.bytes.len(),
            client.random.pick(&crate::world::POOLS)
        );
    }
    client.xsan(words).done_if("exists").run()?;
    client.adopt(name, image, depth)
}

/// Flattens a new clone while its guest writes.
pub fn flatten(client: &mut Client<'_>) -> Result<()> {
    let index = client.volumes.len();
    clone(client)?;
    let Some(volume) = client.volumes.get(index) else { return Ok(()) };
    client.xsan(format!("volume flatten {}", volume.name)).done_if("invalid").run()?;
    super::io::write_to(client, index)
}
