//! `xsan backup prune`.

use super::leftovers;
use super::list::{by_id, read, table};
use super::place::{KeyArgs, failure, place, quoted};
use crate::commands::arguments::{count, name};
use crate::commands::consent::confirm;
use crate::commands::{Failure, Output, output, refused};
use clap::Args;
use raft_meta::Schedule;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::text::counted;
use xsan_backup::{Backup, BackupId, Depth, GIVEN_UP_AFTER, List, Place, Pruned};
use xsan_cluster::schedule::kept;
use xsan_env::quote;
use xsan_types::format_bytes;

#[derive(Debug, Args)]
pub(in crate::commands) struct PruneArgs {
    /// The repository: `s3://BUCKET/PREFIX` or a directory.
    #[arg(value_parser = place)]
    place: Place,
    /// IDs of backups to delete, regardless of the retention options.
    #[arg(value_name = "BACKUP")]
    backups: Vec<String>,
    /// Keep this many of the newest backups of each volume.
    #[arg(long, value_parser = count::<u32>, value_name = "COUNT")]
    keep: Option<u32>,
    /// Also keep the last backup of each day, for this many days.
    #[arg(long, value_parser = count::<u32>, value_name = "COUNT")]
    daily: Option<u32>,
    /// Also keep the last backup of each week, for this many weeks.
    #[arg(long, value_parser = count::<u32>, value_name = "COUNT")]
    weekly: Option<u32>,
    /// Apply the retention options only to this volume.
    #[arg(long, value_parser = name, value_name = "NAME")]
    volume: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    key: KeyArgs,
}

/// What was done, as programs read it.
#[derive(Serialize)]
struct Done {
    deleted: Vec<String>,
    freed_bytes: u64,
    /// Backups that were never completed, and were given up.
    given_up: usize,
    /// Backups that are in progress or can be resumed.
    unfinished: usize,
    /// Damaged ones that stay.
    damaged: Vec<String>,
}

pub(super) async fn prune(args: PruneArgs, output: Output) -> Result<(), Failure> {
    let (repository, mut list) = read(&args.place, &args.key).await?;
    let lacking = repository.lacking().await.map_err(|error| failure(&args.place, &error))?;
    list.marked.extend(lacking.into_iter().map(|id| (id, Depth::Quick)));
    let of_it = |backup: &&Backup| args.volume.as_ref().is_none_or(|name| backup.name == *name);
    let backups: Vec<&Backup> = list.backups.iter().filter(of_it).collect();
    if let Some(name) = args.volume.as_ref().filter(|_| backups.is_empty()) {
        let text = format!("there is no backup of volume {name} at {}", args.place);
        let next = format!("list the backups with `xsan backup list {}`", quoted(&args.place));
        return Err(refused("not_found", text, &next));
    }
    let mut ids = rule(&args).map_or_else(BTreeSet::new, |rule| outdated(&backups, &list.marked, &rule));
    for named in &args.backups {
        ids.insert(by_id(&list, named, &args.place)?.id);
    }
    let going = list.backups.iter().filter(|backup| ids.contains(&backup.id));
    // Nobody knows what these need, so nothing could be deleted while they are there.
    let lost = list.damaged.iter().map(|(id, _)| *id);
    let ids: Vec<BackupId> = going.clone().map(|backup| backup.id).chain(lost).collect();
    if !ids.is_empty() {
        if !args.yes && output == Output::Text {
            table(&list, going);
        }
        let lost = if list.damaged.is_empty() { "" } else { ", including the unreadable ones" };
        confirm(args.yes, &format!("Delete {}{lost}? This cannot be undone.", counted(ids.len(), "backup")))?;
    }
    let mut pruned = repository.prune(&ids, GIVEN_UP_AFTER).await.map_err(|error| failure(&args.place, &error))?;
    if let Place::Directory(path) = &args.place {
        pruned.bytes += leftovers::remove(path);
    }
    let staying = backups.into_iter().filter(|backup| !ids.contains(&backup.id)).collect::<Vec<_>>();
    let damaged = warn_of_damage(&staying, &list, &args.place);
    print(&ids, pruned, damaged, output);
    Ok(())
}

/// `None`: nothing was said, so all stay.
fn rule(args: &PruneArgs) -> Option<Schedule> {
    args.keep.or(args.daily).or(args.weekly)?;
    Some(Schedule {
        every_seconds: 0,
        // The newest one stays, whatever was said.
        keep: args.keep.unwrap_or(1).max(1),
        daily: args.daily.unwrap_or(0),
        weekly: args.weekly.unwrap_or(0),
    })
}

/// What a rule does not keep, volume by volume. Damaged backups take no sound one's place: the rule is asked about the
/// sound ones alone, and about all.
fn outdated(backups: &[&Backup], damaged: &BTreeMap<BackupId, Depth>, rule: &Schedule) -> BTreeSet<BackupId> {
    let mut volumes: BTreeMap<_, Vec<(u64, BackupId)>> = BTreeMap::new();
    for backup in backups {
        let made = (backup.made_at, backup.id);
        volumes.entry((backup.cluster, backup.volume, false)).or_default().push(made);
        if !damaged.contains_key(&backup.id) {
            volumes.entry((backup.cluster, backup.volume, true)).or_default().push(made);
        }
    }
    let kept: BTreeSet<BackupId> = volumes.into_values().flat_map(|made| kept(rule, made)).collect();
    backups.iter().map(|backup| backup.id).filter(|id| !kept.contains(id)).collect()
}

/// Says which of the backups that stay are damaged, and of which volumes there is no sound one; answers the ids.
fn warn_of_damage(staying: &[&Backup], list: &List, place: &Place) -> Vec<String> {
    let place = quoted(place);
    let (damaged, sound): (Vec<&Backup>, Vec<&Backup>) =
        staying.iter().partition(|backup| list.marked.contains_key(&backup.id));
    if !damaged.is_empty() {
        let text = format!("{} of the remaining backups are damaged and do not count towards retention", damaged.len());
        output::remark(&format!("warning: {text}; `xsan backup verify {place} --full` shows details"));
    }
    let volume = |backup: &&Backup| (backup.cluster, backup.volume);
    let sound: BTreeSet<_> = sound.iter().map(volume).collect();
    let lost = damaged.iter().filter(|backup| !sound.contains(&volume(backup)));
    for name in lost.map(|backup| &backup.name).collect::<BTreeSet<_>>() {
        let create = format!("xsan backup create {} --to {place}", quote::shell(name));
        output::remark(&format!("warning: volume {name} has no intact backup; run `{create}`"));
    }
    damaged.iter().map(|backup| backup.id.to_string()).collect()
}

fn print(deleted: &[BackupId], pruned: Pruned, damaged: Vec<String>, output: Output) {
    let Pruned { bytes, given_up, unfinished, .. } = pruned;
    let deleted_ids = deleted.iter().map(BackupId::to_string).collect();
    let done = Done { deleted: deleted_ids, freed_bytes: bytes, given_up, unfinished, damaged };
    let more = match unfinished {
        0 => String::new(),
        unfinished => format!("; {unfinished} in progress or resumable"),
    };
    let text = format!("{} deleted, {} freed{more}", counted(deleted.len(), "backup"), format_bytes(bytes));
    output::done(output, &done, &text);
}
