//! Replication to the second site.

use super::{io, snapshots, volumes};
use crate::client::Client;
use crate::word;
use xsan_benches::cluster::items;
use xsan_benches::process::Result;

/// Steps that neither create nor delete a volume.
const MEANWHILE: [fn(&mut Client<'_>) -> Result<()>; 8] = [
    io::move_volume,
    io::migrate,
    volumes::resize,
    volumes::change_pool,
    volumes::compress,
    volumes::encrypt,
    snapshots::group,
    snapshots::rollback,
];

/// Replicates all volumes of the client, while other steps change them.
pub fn replicate(client: &mut Client<'_>) -> Result<()> {
    let (world, group) = (client.world, client.new_name("group"));
    let names: Vec<String> = client.volumes.iter().map(|volume| volume.name.clone()).collect();
    let create = format!("replication create {group} --to far --every 1s --volume {}", names.join(" --volume "));
    client.xsan(create).done_if("exists").run()?;
    for _ in 0..2 {
        io::write(client)?;
        client.random.pick(&MEANWHILE)(client)?;
        world.wait_for("the replica to equal the model", || difference(client, &group))?;
    }
    client.xsan(format!("replication delete {group} --yes")).done_if("not_found").run()?;
    // The second site would otherwise create its replica again from a list that it has just received.
    world.wait_for("the second site to miss the group", || {
        let shown = world.at_second_site(&format!("replication show {group}"))?;
        Ok((!shown["peer_role"].is_null()).then(|| shown.to_string()))
    })?;
    world.at_second_site(&format!("replication promote {group} --force --yes"))?;
    world.at_second_site(&format!("replication delete {group} --yes"))?;
    for name in names {
        world.at_second_site(&format!("volume delete {name} --yes --now --force --with-snapshots"))?;
    }
    Ok(())
}

/// Why the newest recovery point is not the model's state yet.
fn difference(client: &Client<'_>, group: &str) -> Result<Option<String>> {
    let (world, file) = (client.world, client.world.dir.join(format!("{}-replica.raw", client.name)));
    let shown = world.at_second_site(&format!("replication show {group}")).unwrap_or_default();
    let Some(point) = items(&shown["points"]).last().and_then(|point| point["name"].as_str()) else {
        return Ok(Some(format!("no recovery point: {shown}")));
    };
    for volume in &client.volumes {
        world.at_second_site(&format!(
            "volume export {}@{point} {} --force --allow-plain",
            volume.name,
            word(&file)
        ))?;
        let found = std::fs::read(&file)?;
        std::fs::remove_file(&file)?;
        if found != volume.image.bytes {
            return Ok(Some(format!("{}@{point} differs: {shown}", volume.name)));
        }
    }
    Ok(None)
}
