//! `xsan backup list`, and how backups are shown.

use super::place::Repository;
use crate::commands::{Failure, Output, output};
use clap::Args;
use serde::Serialize;
use std::collections::BTreeMap;
use xsan_api::client::Client;
use xsan_api::text::time_of;
use xsan_backup::{Backup, Consistency, GuestBackup, GuestDisk, List, Lock, LockMode, Locks, Platform};
use xsan_backup_client::{Catalog, Commands, lock_mode, series, short_id};
use xsan_env::OsRuntime;
use xsan_types::format_bytes;

#[derive(Debug, Args)]
pub struct ListArgs {
    #[command(flatten)]
    pub(super) repository: Repository,
    /// List only the backups of whole guests, which `xsan virt backup` creates.
    #[arg(long)]
    guests: bool,
}

/// The JSON form of a volume's backup. If it is unreadable, only `id` and `damage` are set.
#[derive(Default, Serialize)]
pub(super) struct BackupInfo {
    id: String,
    volume: Option<String>,
    /// Distinguishes volumes that had the same name.
    volume_id: Option<u64>,
    cluster: Option<String>,
    /// The schedule that created it.
    label: Option<String>,
    made_at_millis: Option<u64>,
    size: Option<u64>,
    sent_bytes: Option<u64>,
    /// Absent in the backups of earlier releases.
    volume_encrypted: Option<bool>,
    /// Why it cannot be restored as it was.
    damage: Option<String>,
    #[serde(flatten)]
    lock: LockInfo,
}

/// The weakest lock of all that a backup needs, as last checked. It may have expired.
#[derive(Default, Serialize)]
struct LockInfo {
    #[serde(skip_serializing_if = "Option::is_none")]
    locked_until_millis: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lock_mode: Option<&'static str>,
}

impl LockInfo {
    fn of(lock: Option<&Lock>) -> Self {
        Self { locked_until_millis: lock.map(|it| it.until), lock_mode: lock.map(|it| lock_mode(it.mode)) }
    }
}

/// The text form of the same.
fn locked_until(lock: Option<&Lock>) -> String {
    match lock {
        None => "not locked".to_owned(),
        Some(lock) if lock.until <= OsRuntime::current().wall_millis() => format!("{} (expired)", time_of(lock.until)),
        Some(lock) if lock.mode == LockMode::Governance => format!("{} (governance)", time_of(lock.until)),
        Some(lock) => time_of(lock.until),
    }
}

impl BackupInfo {
    pub fn of(backup: &Backup, locks: &Locks) -> Self {
        Self {
            id: backup.id.to_string(),
            volume: Some(backup.name.clone()),
            volume_id: Some(backup.volume.0),
            cluster: Some(backup.cluster.to_string()),
            label: backup.label.clone(),
            made_at_millis: Some(backup.made_at),
            size: Some(backup.bytes),
            sent_bytes: Some(backup.sent_bytes),
            volume_encrypted: backup.provenance.was_encrypted,
            damage: None,
            lock: LockInfo::of(locks.get(&backup.id)),
        }
    }
}

/// The JSON form of a guest's backup. If it is unreadable, only `id` and `damage` are set.
#[derive(Default, Serialize)]
pub(super) struct GuestInfo {
    id: String,
    guest: Option<String>,
    cluster: Option<String>,
    made_at_millis: Option<u64>,
    consistency: Option<&'static str>,
    disks: Vec<DiskInfo>,
    /// The disks that are not in the backup.
    skipped: Vec<String>,
    /// `libvirt` or `proxmox`.
    platform: Option<&'static str>,
    /// It has UEFI variables, TPM state or firewall rules from the guest's host.
    has_host_files: bool,
    damage: Option<String>,
    #[serde(flatten)]
    lock: LockInfo,
}

#[derive(Serialize)]
struct DiskInfo {
    target: String,
    volume: String,
    backup: String,
}

impl GuestInfo {
    pub fn of(guest: &GuestBackup) -> Self {
        let disk = |disk: &GuestDisk| DiskInfo {
            target: disk.target.clone(),
            volume: disk.volume.clone(),
            backup: disk.backup.to_string(),
        };
        Self {
            id: guest.id.to_string(),
            guest: Some(guest.name.clone()),
            cluster: Some(guest.cluster.to_string()),
            made_at_millis: Some(guest.made_at),
            consistency: Some(consistency(guest)),
            disks: guest.disks.iter().map(disk).collect(),
            skipped: guest.skipped.clone(),
            platform: Some(if guest.platform == Platform::Proxmox { "proxmox" } else { "libvirt" }),
            has_host_files: guest.has_files,
            damage: None,
            lock: LockInfo::default(),
        }
    }
}

pub(super) fn consistency(guest: &GuestBackup) -> &'static str {
    match guest.consistency {
        Consistency::Crash => "crash-consistent",
        Consistency::Frozen => "frozen",
        Consistency::ShutOff => "shut-off",
    }
}

pub(super) async fn list(client: Option<&Client>, mut args: ListArgs, output: Output) -> Result<(), Failure> {
    let (store, mut catalog) = args.repository.read(client).await?;
    catalog.add_missing(&store).await?;
    store.lock_warnings().await.iter().for_each(|warning| output::warning!("{warning}"));
    let locks = store.repository.locks(&catalog.guests.backups).await.map_err(|cause| store.error(&cause))?;
    let shown = Some(&locks).filter(|locks| !locks.is_empty());
    let has_guests = !catalog.guests.backups.is_empty() || !catalog.guests.damaged.is_empty();
    if args.guests {
        let text = || if has_guests { print_guests(&catalog, shown) } else { output::put("no backups of guests") };
        output::show(output, &guest_infos(&catalog, &locks), text);
        return Ok(());
    }
    output::show(output, &infos(&catalog.list, &locks), || {
        print(&catalog.list, shown, &store.commands);
        if has_guests {
            output::put("");
            print_guests(&catalog, shown);
        }
    });
    Ok(())
}

fn print(list: &List, locks: Option<&Locks>, commands: &Commands) {
    if list.backups.is_empty() && list.damaged.is_empty() {
        return output::put("no backups");
    }
    table(list, locks, &list.backups);
    if !list.marked.is_empty() {
        output::put(&format!("`{}` shows what is damaged and what to do", commands.verify()));
    }
    for (id, fault) in &list.damaged {
        output::put(&format!("backup {id} is damaged and its volume is unknown: {fault}"));
    }
}

fn print_guests(catalog: &Catalog, locks: Option<&Locks>) {
    guest_table(catalog, locks, &catalog.guests.backups);
    for (id, fault) in &catalog.guests.damaged {
        output::put(&format!("guest backup {id} is unreadable: {fault}"));
    }
}

pub(super) fn infos(list: &List, locks: &Locks) -> Vec<BackupInfo> {
    let damaged = list.damaged.iter().map(|(id, fault)| BackupInfo {
        id: id.to_string(),
        damage: Some(fault.to_string()),
        ..BackupInfo::default()
    });
    let backup = |backup: &Backup| {
        let is_damaged = list.marked.contains_key(&backup.id);
        let damage = is_damaged.then(|| "`xsan backup verify` found missing data".to_owned());
        BackupInfo { damage, ..BackupInfo::of(backup, locks) }
    };
    list.backups.iter().map(backup).chain(damaged).collect()
}

fn guest_infos(catalog: &Catalog, locks: &Locks) -> Vec<GuestInfo> {
    let damaged = catalog.guests.damaged.iter().map(|(id, fault)| GuestInfo {
        id: id.to_string(),
        damage: Some(fault.to_string()),
        ..GuestInfo::default()
    });
    let guest = |guest: &GuestBackup| {
        let damage = (!catalog.is_intact(guest)).then(|| "the backup of a disk is missing or damaged".to_owned());
        GuestInfo { damage, lock: LockInfo::of(locks.get(&guest.id)), ..GuestInfo::of(guest) }
    };
    catalog.guests.backups.iter().map(guest).chain(damaged).collect()
}

/// A column: its heading, whether it is shown, and its cells.
type Column = (&'static str, bool, fn(&List, &Backup) -> String);

/// Prints some backups of a list. `locks` adds a column.
pub(super) fn table<'a>(list: &List, locks: Option<&Locks>, backups: impl IntoIterator<Item = &'a Backup>) {
    let columns: [Column; 9] = [
        ("backup", true, |_, backup| short_id(backup.id)),
        ("volume", true, |_, backup| backup.name.clone()),
        ("volume id", namesakes_differ(list, |backup| backup.volume), |_, backup| backup.volume.0.to_string()),
        ("cluster", namesakes_differ(list, |backup| backup.cluster), |_, backup| {
            backup.cluster.to_string()[..8].to_owned()
        }),
        ("schedule", list.backups.iter().any(|backup| backup.label.is_some()), |_, backup| {
            series(backup).unwrap_or_default().to_owned()
        }),
        ("created", true, |_, backup| time_of(backup.made_at)),
        ("size", true, |_, backup| format_bytes(backup.bytes)),
        ("sent", true, |_, backup| format_bytes(backup.sent_bytes)),
        ("state", !list.marked.is_empty(), |list, backup| {
            if list.marked.contains_key(&backup.id) { "damaged".to_owned() } else { String::new() }
        }),
    ];
    let columns: Vec<Column> = columns.into_iter().filter(|(_, is_shown, _)| *is_shown).collect();
    let header: Vec<&str> = columns.iter().map(|(heading, ..)| *heading).chain(locks.map(|_| "locked until")).collect();
    let is_number = |&column: &usize| ["size", "sent"].contains(&header[column]);
    let numbers: Vec<usize> = (0..header.len()).filter(is_number).collect();
    let row = |backup: &Backup| {
        let lock = locks.map(|locks| locked_until(locks.get(&backup.id)));
        columns.iter().map(|(.., cell)| cell(list, backup)).chain(lock).collect()
    };
    output::table(&header, &numbers, backups.into_iter().map(row).collect());
}

/// Prints some backups of guests.
pub(super) fn guest_table<'a>(
    catalog: &Catalog,
    locks: Option<&Locks>,
    guests: impl IntoIterator<Item = &'a GuestBackup>,
) {
    let disk = |disk: &GuestDisk| {
        let state = match catalog.disk(disk) {
            None => " (missing)",
            Some(backup) if catalog.list.marked.contains_key(&backup.id) => " (damaged)",
            Some(_) => "",
        };
        format!("{}: {} {}{state}", disk.target, disk.volume, short_id(disk.backup))
    };
    let row = |guest: &GuestBackup| {
        let skipped = guest.skipped.iter().map(|target| format!("{target}: not included"));
        let disks = guest.disks.iter().map(disk).chain(skipped).collect::<Vec<_>>().join(", ");
        let cells =
            [short_id(guest.id), guest.name.clone(), time_of(guest.made_at), consistency(guest).to_owned(), disks];
        cells.into_iter().chain(locks.map(|locks| locked_until(locks.get(&guest.id)))).collect()
    };
    let header =
        ["backup", "guest", "created", "consistency", "disks"].into_iter().chain(locks.map(|_| "locked until"));
    output::table(&Vec::from_iter(header), &[], guests.into_iter().map(row).collect());
}

/// Whether two backups with the same volume name differ in `property`.
fn namesakes_differ<T: Copy + Eq>(list: &List, property: fn(&Backup) -> T) -> bool {
    let mut first = BTreeMap::new();
    list.backups.iter().any(|backup| *first.entry(&backup.name).or_insert(property(backup)) != property(backup))
}
