//! Verifies backups while prunes may delete them (docs/design/guest-backups.md#verification).

use crate::{Catalog, Error, Observer, Store, series};
use std::collections::BTreeSet;
use xsan_backup::{BackupId, Depth, Fault, GuestBackup, Report};

/// Verifies all backups, or `only` some. Those that a prune deletes meanwhile are left out of the report.
pub async fn verify_remaining(
    store: &Store,
    depth: Depth,
    mut only: Option<BTreeSet<BackupId>>,
    observer: &Observer,
) -> Result<Report, Error> {
    let mut report = loop {
        match store.repository.verify(depth, only.clone(), observer.progress()).await {
            Err(xsan_backup::Error::Unknown(id)) if only.as_mut().is_some_and(|only| only.remove(&id)) => {}
            verified => break verified.map_err(|cause| store.error(&cause))?,
        }
    };
    if report.objects.is_empty() && report.damaged.is_empty() {
        return Ok(report);
    }
    // A prune deletes a root before its data. So if the backup still exists, no prune has caused its damage.
    let mut catalog = Catalog::read(store).await?;
    catalog.add_missing(store).await?;
    let list = &catalog.list;
    let existing: BTreeSet<_> = list.backups.iter().map(|it| it.id).chain(list.damaged.iter().map(|it| it.0)).collect();
    report.damaged.retain(|backup| existing.contains(&backup.id));
    report.sound.retain(|id| existing.contains(id));
    let remaining = report.damaged.len() + report.sound.len();
    if remaining < report.backups && report.damaged.is_empty() {
        report.objects.clear();
    }
    report.backups = remaining;
    Ok(report)
}

/// Reads the files of these backups of guests, and returns the faults of those that still exist.
pub async fn damaged_files(store: &Store, guests: &[&GuestBackup]) -> Result<Vec<(BackupId, Fault)>, Error> {
    let mut damaged = Vec::new();
    for guest in guests {
        let files = store.repository.guest_files(guest).await.map_err(|cause| store.error(&cause))?;
        damaged.extend(files.err().map(|fault| (guest.id, fault)));
    }
    if !damaged.is_empty() {
        let existing = store.repository.guests().await.map_err(|cause| store.error(&cause))?.backups;
        damaged.retain(|(id, _)| existing.iter().any(|guest| guest.id == *id));
    }
    Ok(damaged)
}

/// Counts the backups of a series that are marked as damaged or have damaged files, and all that are unreadable.
pub async fn count_damaged(store: &Store, name: &str) -> Result<u64, Error> {
    let (catalog, mut unreadable) = read_unreadable(store).await?;
    if !unreadable.is_empty() {
        // An object that is deleted between its listing and its read looks missing once.
        unreadable = &unreadable & &read_unreadable(store).await?.1;
    }
    let own = catalog.list.backups.iter().filter(|backup| series(backup) == Some(name));
    let own: BTreeSet<BackupId> = own.map(|backup| backup.id).collect();
    let is_own = |guest: &&GuestBackup| guest.disks.iter().any(|disk| own.contains(&disk.backup));
    let guests = Vec::from_iter(catalog.guests.backups.iter().filter(is_own));
    let marked = catalog.list.marked.keys().filter(|id| own.contains(id)).count();
    Ok((unreadable.len() + marked + damaged_files(store, &guests).await?.len()) as u64)
}

async fn read_unreadable(store: &Store) -> Result<(Catalog, BTreeSet<BackupId>), Error> {
    let mut catalog = Catalog::read(store).await?;
    catalog.add_missing(store).await?;
    let unreadable = catalog.list.damaged.iter().chain(&catalog.guests.damaged).map(|(id, _)| *id).collect();
    Ok((catalog, unreadable))
}
