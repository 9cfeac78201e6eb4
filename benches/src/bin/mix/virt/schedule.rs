//! The guest's backup schedule and its repository.

use super::{Keeper, NAME, changes, now_millis, oracle};
use crate::word;
use serde_json::Value;
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;
use xsan_benches::cluster::items;
use xsan_benches::process::{self, Result};

/// Health may report these while the keeper works. [`close`] checks that they end.
pub const EXPECTED_PROBLEMS: [&str; 6] = [
    "PROTECTION_GAP",
    "BACKUP_FAILED",
    "BACKUP_GUEST_SKIPPED",
    "BACKUP_VERIFY_FAILED",
    "HA_BLOCKED",
    "GUEST_RESTARTED",
];

fn directory(keeper: &Keeper<'_>) -> PathBuf {
    keeper.world.dir.join(&keeper.schedule)
}

/// The place of the repository, with its key.
pub fn place(keeper: &Keeper<'_>) -> String {
    format!("{0} --key-file {0}.key", word(&directory(keeper)))
}

pub fn backups(keeper: &Keeper<'_>) -> Result<Value> {
    keeper.world.ask(&format!("backup list {} --guests", place(keeper)))
}

fn remove(keeper: &mut Keeper<'_>) -> Result<()> {
    keeper.backup = None;
    keeper.xsan(&format!("backup schedule remove {}", keeper.schedule), "not_found").map(drop)
}

/// Replaces the schedule with one for this guest or for all, in a new repository.
pub fn renew(keeper: &mut Keeper<'_>) -> Result<()> {
    if !keeper.schedule.is_empty() {
        remove(keeper)?;
    }
    // The guest's host must respond, or XSAN may not know the guest.
    let (world, mut calm) = (keeper.world, None);
    world.wait_for("a calm cluster", || {
        calm = world.keep_calm();
        Ok(calm.is_none().then(String::new))
    })?;
    keeper.schedule = keeper.new_name("guests");
    std::fs::create_dir(directory(keeper))?;
    std::fs::write(directory(keeper).with_extension("key"), "a passphrase for the guests of the mix")?;
    let selections = [format!("--guest {}", keeper.domain.name), format!("--all-guests --exclude {}", oracle::COPY)];
    let (name, selection) = (&keeper.schedule, &selections[keeper.random.index(2)]);
    let rule = "--every 1d --keep 3";
    keeper.xsan(&format!("backup schedule set {name} {selection} --to {} {rule}", place(keeper)), "exists").map(drop)
}

/// Starts a run that overlaps the following changes.
pub fn request(keeper: &mut Keeper<'_>) -> Result<bool> {
    keeper.xsan(&format!("backup schedule run {}", keeper.schedule), "exists")?;
    keeper.random.pick(&[changes::work, changes::edit, changes::rename, changes::migrate])(keeper)?;
    Ok(true)
}

/// Returns the error of the run.
fn await_run(keeper: &mut Keeper<'_>) -> Result<Option<Value>> {
    keeper.history.record(&keeper.domain, now_millis());
    let words = format!("backup schedule run {} --wait", keeper.schedule);
    let error = keeper.world.xsan(NAME, keeper.any_host(), words).once()?.err();
    if error.is_none() {
        keeper.history.note_finished_run(now_millis());
    }
    Ok(error)
}

/// A run must protect a guest that has all its volumes, unless a host fails.
pub fn run(keeper: &mut Keeper<'_>) -> Result<bool> {
    let (began, mut faults) = (Instant::now(), Vec::new());
    // The first request may join an attempt that began before the last change.
    for _ in 0..2 {
        let error = await_run(keeper)?;
        let shown = oracle::consult(keeper)?;
        let is_protected = error.is_none() && shown["protection"] == "protected";
        if is_protected || !keeper.domain.is_whole() || keeper.world.has_failure_since(began) {
            return Ok(true);
        }
        faults.push(format!("{}: {shown}", error.unwrap_or_default()));
    }
    Err(format!("two runs have not protected the guest: {}", faults.join("\n")).into())
}

/// Deletes a random object of the repository. XSAN cannot know that before a verification, but afterwards it must neither count a
/// damaged backup nor build on one.
pub fn damage_backup(keeper: &mut Keeper<'_>) -> Result<bool> {
    let Some(calm) = keeper.world.keep_calm().filter(|_| keeper.domain.is_whole()) else { return Ok(false) };
    run(keeper)?;
    let found = process::run(Command::new("find").arg(directory(keeper)).args(["-mindepth", "2", "-type", "f"]))?;
    let file = keeper.random.pick(&Vec::from_iter(found.lines()));
    keeper.world.note(NAME, format_args!("delete {file}"));
    std::fs::remove_file(file)?;
    keeper.world.xsan(NAME, 0, format!("backup schedule verify {} --wait", keeper.schedule)).answer()?;
    keeper.restored_millis = 0;
    oracle::consult(keeper)?;
    await_run(keeper)?;
    oracle::consult(keeper)?;
    drop(calm);
    renew(keeper).map(|()| true)
}

/// When the failures have ended, a run must protect the guest and end the problems of its schedule.
pub fn close(keeper: &mut Keeper<'_>) -> Result<()> {
    let world = keeper.world;
    world.wait_for("a run without a failure", || {
        let Some(_calm) = world.keep_calm() else { return Ok(Some(String::new())) };
        run(keeper).map(|_| None)
    })?;
    world.wait_for("the end of the schedule's problems", || {
        let is_own = |problem: &&Value| EXPECTED_PROBLEMS.iter().any(|code| problem["code"] == *code);
        Ok(items(&world.ask("health")?).iter().find(is_own).map(Value::to_string))
    })?;
    remove(keeper)
}
