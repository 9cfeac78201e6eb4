//! Grants, read-only clients and fences.

use super::io;
use crate::client::Client;
use crate::guest::Guest;
use std::os::unix::fs::MetadataExt;
use xsan_benches::process::Result;

/// A client with a read-only grant sees the guest's data, cannot write, and does not disturb the guest.
pub fn read_only_client(client: &mut Client<'_>) -> Result<()> {
    let (world, index) = (client.world, client.pick_volume());
    let name = client.volumes[index].name.clone();
    let grant = format!("{name} --socket {}", world.dir.metadata()?.uid());
    client.xsan(format!("grant add {grant} --read-only --yes")).done_if("exists").run()?;
    let mut reader = client.guest(&name)?;
    reader.socket = format!("volumes/{name}.sock");
    world.wait_for("the volume's socket", || {
        let mut sockets = (0..world.hosts).map(|host| world.host_dir(world.online(host)).join(&reader.socket));
        Ok(sockets.find(|socket| !socket.exists()).map(|socket| crate::word(&socket)))
    })?;
    for _ in 0..2 {
        io::write_to(client, index)?;
        let volume = &mut client.volumes[index];
        reader.host = volume.guest.host;
        reader.verify(&volume.image)?;
        let refusal = reader.call(async |connection| match connection.write(0, &[1; 512], 0).await {
            Err(error) if error.errno().is_none() => Err(error),
            written => Ok(written.err().and_then(|error| error.errno())),
        })?;
        if refusal != Some(libc::EPERM as u32) {
            return Err(format!("a read-only client's write to {name} ended with {refusal:?}").into());
        }
        reader.close()?;
    }
    client.xsan(format!("grant remove {grant}")).done_if("not_found").run()?;
    client.xsan(format!("grant reset {name} --yes")).run().map(drop)
}

/// Without a grant, TCP opens no volume and no snapshot, also if it is a clone, a restore or an import.
pub fn stranger(client: &mut Client<'_>) -> Result<()> {
    let snapshots =
        client.volumes.iter().flat_map(|it| it.snapshots.iter().map(|of| format!("{}@{}", it.name, of.name)));
    for export in Vec::from_iter(client.volumes.iter().map(|volume| volume.name.clone()).chain(snapshots)) {
        if client.guest(&export)?.try_tcp(async |_| Ok(()))?.is_ok() {
            return Err(format!("a stranger has opened {export}").into());
        }
    }
    Ok(())
}

/// A guest on the network is fenced while it responds. It never writes again, and the data of its successor stays.
pub fn fence(client: &mut Client<'_>) -> Result<()> {
    let (world, index) = (client.world, client.pick_volume());
    let Some(_calm) = world.keep_calm() else { return Ok(()) };
    io::write_to(client, index)?;
    let volume = &mut client.volumes[index];
    volume.guest.close()?;
    let (name, first) = (volume.name.clone(), volume.image.bytes[..512].to_vec());
    let mut old = Guest::new(world, client.name, volume.guest.host, &name)?;
    client.xsan(format!("grant add {name} --network 127.0.0.1 --yes")).run()?;
    old.try_tcp(async |connection| connection.write(0, &first, 0).await)??;
    client.xsan(format!("volume fence {name} --client 127.0.0.1 --yes")).run()?;
    let stale = Vec::from_iter(first.iter().map(|byte| !byte));
    // On its open connection, and then on a new one.
    for _ in 0..2 {
        if old.try_tcp(async |connection| connection.write(0, &stale, 0).await)?.is_ok() {
            return Err(format!("a fenced guest has written to {name}").into());
        }
        io::write_to(client, index)?;
        client.volumes[index].guest.close()?;
    }
    let volume = &mut client.volumes[index];
    volume.guest.verify(&volume.image)?;
    client.xsan(format!("grant reset {name} --yes")).run()?;
    client.xsan(format!("volume unfence {name} --client 127.0.0.1 --force --yes")).run().map(drop)
}
