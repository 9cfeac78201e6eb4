//! `xsan backup verify`.

use super::observed;
use super::place::Repository;
use crate::commands::output::{self, line};
use crate::commands::{Failure, Output};
use clap::Args;
use serde::Serialize;
use std::collections::BTreeSet;
use xsan_api::client::Client;
use xsan_api::command;
use xsan_api::text::counted;
use xsan_backup::{BackupId, DamagedBackup, Depth, Fault, GuestBackup, List, Report};
use xsan_backup_client::{Catalog, Store, damaged_files, run_schedules, schedule_name, verify_remaining};
use xsan_types::{BLOCK_BYTES, format_bytes};

#[derive(Debug, Args)]
pub struct VerifyArgs {
    #[command(flatten)]
    pub(super) repository: Repository,
    /// Verify only these backups: IDs, or the name of a volume or guest for its newest backup.
    #[arg(value_name = "BACKUP")]
    backups: Vec<String>,
    /// Read every byte. By default, only the indexes are read and other objects are checked for presence, size and
    /// readability.
    #[arg(long)]
    full: bool,
}

/// What was found, as programs read it.
#[derive(Serialize)]
struct Found {
    backups: usize,
    damaged: Vec<Damaged>,
    /// Those that were damaged when every byte was read. This look cannot tell whether they still are.
    damaged_before: Vec<String>,
    damaged_guests: Vec<DamagedGuest>,
    objects: Vec<Object>,
    /// How many of `objects` are in an archive storage class.
    archived_objects: usize,
    /// The schedules that were run to replace their damaged backups.
    schedules_started: Vec<String>,
}

#[derive(Serialize)]
struct Damaged {
    id: String,
    volume: Option<String>,
    /// The schedule that created it.
    schedule: Option<String>,
    lost_bytes: u64,
    /// Offset and length, in bytes.
    lost: Vec<(u64, u64)>,
}

#[derive(Serialize)]
struct Object {
    name: String,
    fault: String,
}

/// A guest's backup that cannot be restored completely.
#[derive(Serialize)]
struct DamagedGuest {
    id: String,
    guest: Option<String>,
    damage: String,
}

pub(super) async fn verify(client: Option<&Client>, mut args: VerifyArgs, output: Output) -> Result<(), Failure> {
    let (store, mut catalog) = args.repository.read(client).await?;
    let (mut volumes, mut guests) = (BTreeSet::new(), Vec::new());
    for named in &args.backups {
        let guest = catalog.guest(named).ok();
        // A guest and its volume often have the same name.
        match catalog.volume(named) {
            Ok(backup) => volumes.extend([backup.id]),
            Err(error) if guest.is_none() => return Err(error.into()),
            Err(_) => {}
        }
        volumes.extend(guest.iter().flat_map(|guest| &guest.disks).filter_map(|disk| Some(catalog.disk(disk)?.id)));
        guests.extend(guest.map(|guest| guest.id));
    }
    let is_all = args.backups.is_empty();
    let depth = if args.full { Depth::Full } else { Depth::Quick };
    let only = (!is_all).then_some(volumes);
    let report = observed(async |observer| Ok(verify_remaining(&store, depth, only, observer).await?)).await?;
    if let Err(error) = store.repository.remember(depth, &report).await {
        let text = "cannot record the result in the repository, so `create` and `prune` will not use it";
        output::warning!("{text}: {error}");
    }
    let mut found = found(&report, &catalog.list, depth);
    let is_wanted = |id| is_all || guests.contains(&id);
    // A disk that was listed and is not in the report has been pruned, together with its guest's backup.
    let reported = BTreeSet::from_iter(report.sound.iter().copied().chain(report.damaged.iter().map(|it| it.id)));
    let pruned = BTreeSet::from_iter(catalog.list.backups.iter().map(|it| it.id).filter(|id| !reported.contains(id)));
    catalog.guests.backups.retain(|it| is_wanted(it.id) && it.disks.iter().all(|disk| !pruned.contains(&disk.backup)));
    found.damaged_guests = damaged_guests(&catalog, &report, is_wanted);
    for (id, fault) in damaged_files(&store, &Vec::from_iter(&catalog.guests.backups)).await? {
        let guest = catalog.guests.backups.iter().find(|guest| guest.id == id).map(|guest| guest.name.clone());
        let damage = format!("its UEFI variables, TPM state or firewall rules are damaged: {fault}");
        found.damaged_guests.push(DamagedGuest { id: id.to_string(), guest, damage });
    }
    if let Some(client) = client {
        let damaged = catalog.list.backups.iter().filter(|it| report.damaged.iter().any(|one| one.id == it.id));
        found.schedules_started = run_schedules(client, damaged).await;
    }
    let locked = if found.is_nothing() { None } else { store.with_locked_versions().await };
    output::show(output, &found, || print(&found, &store, args.full));
    if let Some(locked) = locked {
        output::remark(&format!(
            "the repository is locked, so its bucket may still have intact versions: {}",
            locked.verify()
        ));
    }
    if found.is_nothing() { Ok(()) } else { Err(Failure::Unhealthy) }
}

impl Found {
    fn is_nothing(&self) -> bool {
        self.damaged.is_empty()
            && self.damaged_before.is_empty()
            && self.damaged_guests.is_empty()
            && self.objects.is_empty()
    }
}

fn found(report: &Report, list: &List, depth: Depth) -> Found {
    let backup = |id| list.backups.iter().find(|backup| backup.id == id);
    let damaged = |one: &DamagedBackup| Damaged {
        id: one.id.to_string(),
        volume: backup(one.id).map(|backup| backup.name.clone()),
        schedule: backup(one.id).and_then(schedule_name).map(str::to_owned),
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
        damaged_guests: Vec::new(),
        schedules_started: Vec::new(),
        objects: report.objects.iter().map(object).collect(),
        archived_objects: report.objects.iter().filter(|object| object.fault == Fault::Archived).count(),
    }
}

fn damaged_guests(catalog: &Catalog, report: &Report, is_wanted: impl Fn(BackupId) -> bool) -> Vec<DamagedGuest> {
    let incomplete = |guest: &GuestBackup| {
        let disk = guest.disks.iter().find(|disk| !report.sound.contains(&disk.backup))?;
        let state = if catalog.disk(disk).is_some() { "damaged" } else { "missing" };
        let damage = format!("the backup of disk {} (volume {}) is {state}", disk.target, disk.volume);
        Some(DamagedGuest { id: guest.id.to_string(), guest: Some(guest.name.clone()), damage })
    };
    let unreadable = catalog.guests.damaged.iter().filter(|(id, _)| is_wanted(*id));
    let unreadable =
        unreadable.map(|(id, fault)| DamagedGuest { id: id.to_string(), guest: None, damage: fault.to_string() });
    catalog.guests.backups.iter().filter_map(incomplete).chain(unreadable).collect()
}

fn print(found: &Found, store: &Store, is_full: bool) {
    let (commands, may_write) = (&store.commands, !store.is_read_only());
    for object in &found.objects {
        line!("{}: {}", object.name, object.fault);
    }
    let unreadable: Vec<&str> = found.damaged.iter().filter(|it| it.volume.is_none()).map(|it| &it.id[..8]).collect();
    for id in &unreadable {
        line!("backup {id} is unreadable and its volume is unknown");
    }
    if !unreadable.is_empty() && may_write {
        line!("  no other backup can be deleted meanwhile; check the store, and verify again");
        line!("  if all unreadable backups are lost, delete them: {} {}", commands.prune(), unreadable.join(" "));
    }
    for Damaged { id, volume, schedule, lost_bytes, .. } in &found.damaged {
        let (id, Some(volume)) = (&id[..8], volume) else { continue };
        line!("backup {id} of volume {volume} is damaged: {} cannot be read", format_bytes(*lost_bytes));
        if found.archived_objects == found.objects.len() {
            continue;
        }
        match schedule {
            Some(name) if found.schedules_started.contains(name) => line!("  schedule {name} is creating a new backup"),
            Some(name) => line!("  run its schedule now: {}", command!("backup schedule run {} --wait", name)),
            None => {}
        }
        line!("  restore the intact data: {} --skip-damaged", commands.restore(id));
        if may_write {
            line!("  create a new full backup: {} --whole", commands.create(volume));
            line!("  when you no longer need it, delete it: {} {id}", commands.prune());
        }
    }
    for id in &found.damaged_before {
        let id = &id[..8];
        line!("backup {id} was found damaged by an earlier full verification");
        line!("  check it again: {} {id}", commands.verify());
    }
    for DamagedGuest { id, guest, damage } in &found.damaged_guests {
        let (id, of) =
            (&id[..8], guest.as_ref().map_or_else(|| "an unknown guest".into(), |name| format!("guest {name}")));
        line!("backup {id} of {of} cannot be restored completely: {damage}");
        if found.archived_objects == 0 && may_write {
            line!("  when you no longer need it, delete it: {} {id}", commands.prune());
        }
    }
    if found.archived_objects > 0 {
        line!("the bucket has archived {}", counted(found.archived_objects, "object"));
        line!("  retrieve them from the archive, exclude the repository from the lifecycle rule, and verify again");
    }
    if found.is_nothing() {
        let how = if is_full { "every byte was read" } else { "all objects are present; --full reads every byte" };
        line!("{} intact: {how}", counted(found.backups, "backup"));
    }
}
