//! Makes all disks of one host reject writes for a while. They are files, so a file size limit of zero does that, to any build of
//! the program and without privileges.

use crate::alarms;
use crate::world::World;
use std::process::Command;
use std::time::Duration;
use xsan_benches::cluster::items;
use xsan_benches::process::{self, Result};

/// A device that has no back-off is reopened by then.
const REOPENED_WITHIN: Duration = Duration::from_secs(20);

/// Daemons inherit this. The signal would end them at their first refused write.
#[allow(unsafe_code, reason = "std cannot ignore a signal")]
pub fn prepare() {
    // SAFETY: no handler is installed.
    unsafe { libc::signal(libc::SIGXFSZ, libc::SIG_IGN) };
}

pub fn set_writable(world: &World, host: usize, is_writable: bool) -> Result<()> {
    let limit = if is_writable { "--fsize=unlimited:" } else { "--fsize=0:" };
    process::run(Command::new("prlimit").args([limit, "--pid", &world.pid(host).to_string()])).map(drop)
}

/// Does what health advises for disks that have failed repeatedly.
pub fn end_backoff(world: &World, host: usize) -> Result<()> {
    world.pause(REOPENED_WITHIN)?;
    let (problems, devices) = (alarms::problems(world, host)?, world.ask("device list")?);
    for device in items(&devices).iter().filter(|device| device["node"] == format!("n{host}")) {
        let (Some(id), Some(path)) = (device["id"].as_str(), device["path"].as_str()) else { continue };
        if problems.iter().any(|problem| problem.to_string().contains(id)) {
            // It is refused if the device has just returned by itself.
            let added = world.with_cluster(|cluster| cluster.xsan(host, &format!("device add {path}")));
            world.note("operator", format_args!("device add {path}: {added:?}"));
        }
    }
    Ok(())
}
