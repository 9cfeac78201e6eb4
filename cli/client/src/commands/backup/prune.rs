//! `xsan backup prune`.

use super::list::{guest_table, table};
use super::place::Repository;
use crate::commands::arguments::{count, name};
use crate::commands::consent::confirm;
use crate::commands::{Failure, Output, output, refused};
use clap::Args;
use serde::Serialize;
use std::collections::BTreeSet;
use xsan_api::client::Client;
use xsan_api::text::counted;
use xsan_api::{ChangeSchedule, SetSchedule};
use xsan_backup::{Backup, BackupId, List, Pruned};
use xsan_backup_client::{Commands, Prune, PruneOptions, Retain};
use xsan_types::format_bytes;

/// Selects the backups that a schedule keeps. They are passed with their dates, the oldest first.
pub type Retention = fn(&SetSchedule, Vec<(u64, BackupId)>) -> BTreeSet<BackupId>;

#[derive(Debug, Args)]
pub struct PruneArgs {
    #[command(flatten)]
    pub(super) repository: Repository,
    /// IDs of backups to delete, regardless of the retention options. The ID of a guest's backup includes its disks.
    #[arg(value_name = "BACKUP")]
    backups: Vec<String>,
    /// Keep this many of the newest backups of each volume and guest.
    #[arg(long, value_parser = count::<u32>, value_name = "COUNT")]
    keep: Option<u32>,
    #[command(flatten)]
    periods: crate::commands::retention::Periods,
    /// Apply the retention options only to this volume.
    #[arg(long, value_parser = name, value_name = "NAME")]
    volume: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

/// What was done, as programs read it.
#[derive(Serialize)]
struct Done {
    deleted: Vec<String>,
    deleted_guests: Vec<String>,
    freed_bytes: u64,
    /// The bytes of deleted objects that the bucket keeps as old versions.
    retained_bytes: u64,
    /// Backups that were never completed, and were given up.
    given_up: usize,
    /// Backups that are in progress or can be resumed.
    unfinished: usize,
    /// Damaged ones that stay.
    damaged: Vec<String>,
}

pub(super) async fn prune(
    client: Option<&Client>,
    mut args: PruneArgs,
    retention: Retention,
    output: Output,
) -> Result<(), Failure> {
    let store = args.repository.locate(client).await?.open().await?;
    let filter = |backup: &Backup| args.volume.as_ref().is_none_or(|name| backup.name == *name);
    let retain = rule(&args).map(|rule| move |made| retention(&rule, made));
    let retain = retain.as_ref().map(|retain| retain as Retain<'_>);
    let options = PruneOptions { retain, filter: Some(&filter), ids: &args.backups };
    let prune = Prune::plan(&store, &options).await?;
    let list = &prune.catalog.list;
    if let Some(name) = args.volume.as_ref().filter(|_| !list.backups.iter().any(filter)) {
        let text = format!("there is no backup of volume {name} at {}", store.place);
        let next = format!("list the backups with `{}`", store.commands.list());
        return Err(refused("not_found", text, &next));
    }
    if !prune.backups.is_empty() || !prune.guests.is_empty() {
        if !args.yes && output == Output::Text {
            table(list, None, list.backups.iter().filter(|backup| prune.backups.contains(&backup.id)));
            if !prune.guests.is_empty() {
                let guests = prune.catalog.guests.backups.iter();
                guest_table(&prune.catalog, None, guests.filter(|guest| prune.guests.contains(&guest.id)));
            }
        }
        let lost = if list.damaged.is_empty() { "" } else { ", including the unreadable ones" };
        confirm(args.yes, &format!("Delete {}{lost}? This cannot be undone.", count_of(&prune)))?;
    }
    let pruned = prune.run(&store).await.map_err(|error| store.error(&error))?;
    // A rule keeps the newest backups, but named ones may be those that protect a guest.
    if let Some(client) = client.filter(|_| !args.backups.is_empty()) {
        recheck(client, &Vec::from_iter(list.backups.iter().filter(|it| prune.backups.contains(&it.id)))).await;
    }
    let staying: Vec<_> = list.backups.iter().filter(|one| filter(one) && !prune.backups.contains(&one.id)).collect();
    print(&prune, pruned, store.repository.keeps_deleted(), warn_of_damage(&staying, list, &store.commands), output);
    Ok(())
}

/// Has the schedules that have lost backups verify theirs. Without a daemon, their hourly check finds the loss.
async fn recheck(client: &Client, deleted: &[&Backup]) {
    for schedule in client.list_backup_schedules().await.unwrap_or_default() {
        let prefix = format!("{}#", schedule.label);
        if deleted.iter().filter_map(|backup| backup.label.as_ref()).any(|label| label.starts_with(&prefix)) {
            drop(client.verify_backup_schedule(&schedule.name).await);
        }
    }
}

fn count_of(prune: &Prune) -> String {
    let backups = counted(prune.backups.len(), "backup");
    if prune.guests.is_empty() {
        backups
    } else {
        format!("{backups} and {}", counted(prune.guests.len(), "guest backup"))
    }
}

/// `None`: nothing was said, so all stay.
fn rule(args: &PruneArgs) -> Option<SetSchedule> {
    let said = args.periods.with(None, args.keep, None);
    // The newest one stays, whatever was said.
    let rule = ChangeSchedule { every_seconds: Some(0), keep: Some(args.keep.unwrap_or(1).max(1)), ..said.clone() };
    rule.applied_to(None).filter(|_| said != ChangeSchedule::default())
}

/// Says which of the backups that stay are damaged, and of which volumes there is no sound one; answers the ids.
fn warn_of_damage(staying: &[&Backup], list: &List, commands: &Commands) -> Vec<String> {
    let (damaged, sound): (Vec<&Backup>, Vec<&Backup>) =
        staying.iter().partition(|backup| list.marked.contains_key(&backup.id));
    if !damaged.is_empty() {
        let text = format!("{} of the remaining backups are damaged and do not count towards retention", damaged.len());
        output::warning!("{text}; `{}` shows details", commands.verify());
    }
    let volume = |backup: &&Backup| (backup.cluster, backup.volume);
    let sound: BTreeSet<_> = sound.iter().map(volume).collect();
    let lost = damaged.iter().filter(|backup| !sound.contains(&volume(backup)));
    for name in lost.map(|backup| &backup.name).collect::<BTreeSet<_>>() {
        let create = commands.create(name);
        output::warning!("volume {name} has no intact backup; run `{create}`");
    }
    damaged.iter().map(|backup| backup.id.to_string()).collect()
}

fn print(prune: &Prune, pruned: Pruned, keeps_deleted: bool, damaged: Vec<String>, output: Output) {
    let Pruned { bytes, given_up, unfinished, .. } = pruned;
    let [deleted, deleted_guests] =
        [&prune.backups, &prune.guests].map(|ids| ids.iter().map(BackupId::to_string).collect());
    let (freed_bytes, retained_bytes) = if keeps_deleted { (0, bytes) } else { (bytes, 0) };
    let done = Done { deleted, deleted_guests, freed_bytes, retained_bytes, given_up, unfinished, damaged };
    let more = match unfinished {
        0 => String::new(),
        unfinished => format!("; {unfinished} in progress or resumable"),
    };
    let bytes = format_bytes(bytes);
    let space = if keeps_deleted {
        format!("; the bucket keeps {bytes} as old versions until a lifecycle rule expires them")
    } else {
        format!(", {bytes} freed")
    };
    let text = format!("{} deleted{space}{more}", count_of(prune));
    output::done(output, &done, &text);
}
