//! `xsan backup verify`.

use super::list::{find, read};
use super::place::{KeyArgs, failure, place, quoted};
use super::progress;
use crate::commands::output::{self, line};
use crate::commands::{Failure, Output};
use clap::Args;
use serde::Serialize;
use xsan_api::text::counted;
use xsan_backup::{BackupId, DamagedBackup, Depth, List, Place, Report};
use xsan_env::quote;
use xsan_types::{BLOCK_BYTES, format_bytes};

#[derive(Debug, Args)]
pub(in crate::commands) struct VerifyArgs {
    /// The repository: `s3://BUCKET/PREFIX` or a directory.
    #[arg(value_parser = place)]
    place: Place,
    /// Verify only these backups: IDs, or volume names for the newest backup of a volume.
    #[arg(value_name = "BACKUP")]
    backups: Vec<String>,
    /// Read every byte. By default, only the indexes are read and other objects are checked for presence and size.
    #[arg(long)]
    full: bool,
    #[command(flatten)]
    key: KeyArgs,
}

/// What was found, as programs read it.
#[derive(Serialize)]
struct Found {
    backups: usize,
    damaged: Vec<Damaged>,
    /// Those that were damaged when every byte was read. This look cannot tell whether they still are.
    damaged_before: Vec<String>,
    objects: Vec<Object>,
}

#[derive(Serialize)]
struct Damaged {
    id: String,
    volume: Option<String>,
    lost_bytes: u64,
    /// Offset and length, in bytes.
    lost: Vec<(u64, u64)>,
}

#[derive(Serialize)]
struct Object {
    name: String,
    fault: String,
}

pub(super) async fn verify(args: VerifyArgs, output: Output) -> Result<(), Failure> {
    let place = &args.place;
    let (repository, list) = read(place, &args.key).await?;
    let named = args.backups.iter().map(|named| find(&list, named, place).map(|backup| backup.id));
    let only = if args.backups.is_empty() { None } else { Some(named.collect::<Result<_, _>>()?) };
    let depth = if args.full { Depth::Full } else { Depth::Quick };
    let (progress, on_progress) = progress();
    let report = progress.during(repository.verify(depth, only, on_progress)).await;
    let report = report.map_err(|error| failure(place, &error))?;
    if let Err(error) = repository.remember(depth, &report).await {
        let text = "cannot record the result in the repository, so `create` and `prune` will not use it";
        output::remark(&format!("warning: {text}: {error}"));
    }
    let found = found(&report, &list, depth);
    output::show(output, &found, || print(&found, &args));
    if found.is_nothing() { Ok(()) } else { Err(Failure::Unhealthy) }
}

impl Found {
    fn is_nothing(&self) -> bool {
        self.damaged.is_empty() && self.damaged_before.is_empty() && self.objects.is_empty()
    }
}

fn found(report: &Report, list: &List, depth: Depth) -> Found {
    let damaged = |one: &DamagedBackup| Damaged {
        id: one.id.to_string(),
        volume: list.backups.iter().find(|backup| backup.id == one.id).map(|backup| backup.name.clone()),
        lost_bytes: one.blocks * BLOCK_BYTES,
        lost: one.ranges.iter().map(|range| (range.start.0 * BLOCK_BYTES, range.count * BLOCK_BYTES)).collect(),
    };
    let object =
        |object: &xsan_backup::DamagedObject| Object { name: object.name.clone(), fault: object.fault.to_string() };
    let before = report.sound.iter().filter(|id| list.marked.get(id) > Some(&depth));
    Found {
        backups: report.backups,
        damaged: report.damaged.iter().map(damaged).collect(),
        damaged_before: before.map(BackupId::to_string).collect(),
        objects: report.objects.iter().map(object).collect(),
    }
}

fn print(found: &Found, args: &VerifyArgs) {
    for object in &found.objects {
        line!("{}: {}", object.name, object.fault);
    }
    let place = quoted(&args.place);
    for Damaged { id, volume, lost_bytes, .. } in &found.damaged {
        let id = &id[..8];
        let Some(volume) = volume else {
            line!("backup {id} is lost and its volume is unknown");
            line!("  remove it: xsan backup prune {place}");
            continue;
        };
        line!("backup {id} of volume {volume} is damaged: {} cannot be read", format_bytes(*lost_bytes));
        let volume = quote::shell(volume);
        line!("  create a new full backup: xsan backup create {volume} --to {place} --whole");
        line!("  restore the intact data: xsan backup restore {id} NEW-VOLUME --from {place} --skip-damaged");
    }
    for id in &found.damaged_before {
        let id = &id[..8];
        line!("backup {id} was found damaged by an earlier full verification");
        line!("  check it again: xsan backup verify {place} {id} --full");
    }
    if found.is_nothing() {
        let how = if args.full { "every byte was read" } else { "all objects are present; --full reads every byte" };
        line!("{} intact: {how}", counted(found.backups, "backup"));
    }
}
