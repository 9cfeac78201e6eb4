//! What clients do. To add a feature, write a function that uses it and updates the model, and give it a row in [`STEPS`].

mod access;
mod copies;
mod instant;
mod io;
mod replication;
mod snapshots;
mod volumes;

use crate::client::Client;
use xsan_benches::process::Result;

const VOLUMES_MIN: usize = 2;
const VOLUMES_MAX: usize = 4;
const SNAPSHOTS_MAX: usize = 3;
const BACKUPS_MAX: usize = 3;

pub struct Step {
    pub name: &'static str,
    /// Its share of all steps.
    pub weight: usize,
    pub run: fn(&mut Client<'_>) -> Result<()>,
}

const fn step(name: &'static str, weight: usize, run: fn(&mut Client<'_>) -> Result<()>) -> Step {
    Step { name, weight, run }
}

pub const STEPS: &[Step] = &[
    step("write", 24, io::write),
    step("read", 8, io::read),
    step("verify", 4, io::verify),
    step("restart-guest", 4, io::restart_guest),
    step("move", 3, io::move_volume),
    step("migrate", 3, io::migrate),
    step("create", 1, volumes::create),
    step("resize", 2, volumes::resize),
    step("change-pool", 3, volumes::change_pool),
    step("rebuild-priority", 1, volumes::rebuild_priority),
    step("compress", 2, volumes::compress),
    step("encrypt", 1, volumes::encrypt),
    step("undelete", 2, volumes::undelete),
    step("snapshot", 4, snapshots::single),
    step("group-snapshot", 2, snapshots::group),
    step("read-snapshot", 4, snapshots::read),
    step("rollback", 2, snapshots::rollback),
    step("clone", 2, snapshots::clone),
    step("flatten", 2, snapshots::flatten),
    step("backup", 3, copies::backup),
    step("restore", 1, copies::restore),
    step("restore-newest", 1, copies::restore_newest),
    step("jobs", 2, copies::with_jobs),
    step("export-import", 1, copies::export_and_import),
    step("instant-restore", 2, instant::restore),
    step("instant-import", 1, instant::import),
    step("replicate", 2, replication::replicate),
    step("read-only-client", 2, access::read_only_client),
    step("stranger", 2, access::stranger),
    step("fence", 2, access::fence),
];

/// Creates and deletes things, so that every step finds volumes and the amount of data stays constant.
pub fn balance(client: &mut Client<'_>) -> Result<()> {
    while client.volumes.len() < VOLUMES_MIN {
        volumes::create(client)?;
    }
    while client.volumes.len() > VOLUMES_MAX {
        volumes::delete(client)?;
    }
    while let Some(volume) = client.volumes.iter().position(|volume| volume.snapshots.len() > SNAPSHOTS_MAX) {
        snapshots::delete(client, volume)?;
    }
    while client.backups.len() > BACKUPS_MAX {
        copies::prune(client)?;
    }
    Ok(())
}

pub fn verify_everything(client: &mut Client<'_>) -> Result<()> {
    for mut volume in std::mem::take(&mut client.volumes) {
        volume.guest.verify(&volume.image)?;
        volume.guest.close()?;
        for snapshot in &volume.snapshots {
            let mut reader = client.guest(&format!("{}@{}", volume.name, snapshot.name))?;
            reader.verify(&snapshot.image)?;
            reader.close()?;
        }
    }
    copies::verify_repositories(client)
}
