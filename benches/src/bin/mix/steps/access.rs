//! Grants and read-only clients.

use super::io;
use crate::client::Client;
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
