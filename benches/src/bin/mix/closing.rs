//! The checks after the load. They leave the cluster empty.

use crate::image::SECRET;
use crate::world::World;
use crate::{alarms, operator};
use serde_json::Value;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};
use xsan_benches::cluster::{Cluster, items};
use xsan_benches::process::Result;

const NAME: &str = "closing";
/// A disk keeps its log and a copy of the metadata.
const EMPTY_DISK_BYTES_MAX: u64 = 32 << 20;

pub fn check(world: &World) -> Result<()> {
    world.with_cluster(Cluster::check_running)?;
    operator::wait_until_healthy(world)?;
    scrub(world)?;
    find_secrets(world)?;
    delete_everything(world)?;
    alarms::check_history(world)
}

fn scrub(world: &World) -> Result<()> {
    let began = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as u64;
    world.xsan(NAME, 0, "scrub start").run()?;
    world.wait_for("the scrub", || {
        let reports = world.ask("scrub report")?;
        let mut hosts = reports.as_object().into_iter().flat_map(|hosts| hosts.values());
        if hosts.clone().any(|report| !items(&report["damage"]).is_empty()) {
            return Err(format!("a scrub found damage: {reports}").into());
        }
        let is_done = reports.is_object() && hosts.all(|report| report["ended_millis"].as_u64() >= Some(began));
        Ok((!is_done).then(|| reports.to_string()))
    })
}

/// Searches the disks, the cold tiers, the repositories and the nodes' directories.
fn find_secrets(world: &World) -> Result<()> {
    let mut grep = Command::new("grep");
    grep.env("LC_ALL", "C").args(["-rlsF", "--exclude=steps.log", "--exclude=*.raw", SECRET]).arg(&world.dir);
    let files = String::from_utf8(grep.output()?.stdout)?;
    if files.is_empty() { Ok(()) } else { Err(format!("plain data of encrypted volumes is in {files}").into()) }
}

/// Afterwards all jobs must end, and the space must return.
fn delete_everything(world: &World) -> Result<()> {
    let name = |volume: &Value| volume["name"].as_str().unwrap_or_default().to_owned();
    for volume in items(&world.ask("volume list")?) {
        world.xsan(NAME, 0, format!("volume delete {} --yes --force --with-snapshots", name(volume))).run()?;
    }
    world.wait_for("an empty trash", || {
        let trash = world.ask("volume trash")?;
        for volume in items(&trash).iter().filter(|volume| items(&volume["clones"]).is_empty()) {
            world.xsan(NAME, 0, format!("volume delete {} --yes --now --with-snapshots", name(volume))).run()?;
        }
        Ok(items(&trash).first().map(Value::to_string))
    })?;
    world.wait_for("all jobs to end", || Ok(items(&world.ask("job list")?).first().map(Value::to_string)))?;
    world.wait_for("empty disks", || {
        let is_used = |device: &&Value| device["used"].as_u64() > Some(EMPTY_DISK_BYTES_MAX);
        Ok(items(&world.ask("device list")?).iter().find(is_used).map(Value::to_string))
    })
}
