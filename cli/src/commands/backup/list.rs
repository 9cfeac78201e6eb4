//! `xsan backup list`, and how backups are shown and named.

use super::place::{KeyArgs, open, place, quoted};
use crate::commands::{Failure, Output, output, refused};
use clap::Args;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::text::time_of;
use xsan_backup::{Backup, List, Place};
use xsan_types::format_bytes;

#[derive(Debug, Args)]
pub(in crate::commands) struct ListArgs {
    /// The repository: `s3://BUCKET/PREFIX` or a directory.
    #[arg(value_parser = place)]
    place: Place,
    #[command(flatten)]
    key: KeyArgs,
}

/// A backup, as programs read it.
#[derive(Default, Serialize)]
pub(super) struct BackupInfo {
    id: String,
    /// Its volume's name; `None`: it is damaged, and nothing is known of it.
    volume: Option<String>,
    cluster: Option<String>,
    made_at_millis: Option<u64>,
    size: Option<u64>,
    sent_bytes: Option<u64>,
    /// Why it cannot be restored as it was.
    damage: Option<String>,
}

impl BackupInfo {
    pub fn of(backup: &Backup) -> Self {
        Self {
            id: backup.id.to_string(),
            volume: Some(backup.name.clone()),
            cluster: Some(backup.cluster.to_string()),
            made_at_millis: Some(backup.made_at),
            size: Some(backup.bytes),
            sent_bytes: Some(backup.sent_bytes),
            damage: None,
        }
    }

    /// Enough of an identity to type.
    pub fn short(backup: &Backup) -> String {
        backup.id.to_string()[..8].to_owned()
    }
}

pub(super) async fn list(args: ListArgs, output: Output) -> Result<(), Failure> {
    let list = read(&args.place, &args.key).await?.1;
    output::show(output, &infos(&list), || print(&list, &args.place));
    Ok(())
}

fn print(list: &List, place: &Place) {
    if list.backups.is_empty() && list.damaged.is_empty() {
        return output::put("no backups");
    }
    table(list, &list.backups);
    if !list.marked.is_empty() {
        output::put(&format!("`xsan backup verify {} --full` shows what is damaged and what to do", quoted(place)));
    }
    for (id, fault) in &list.damaged {
        output::put(&format!("backup {id} is damaged and its volume is unknown: {fault}"));
    }
}

/// Opens a repository and lists its backups.
pub(super) async fn read(place: &Place, key: &KeyArgs) -> Result<(xsan_backup::Repository, List), Failure> {
    let repository = open(place, key).await?;
    let list = repository.list().await.map_err(|error| super::place::failure(place, &error))?;
    Ok((repository, list))
}

fn infos(list: &List) -> Vec<BackupInfo> {
    let damaged = list.damaged.iter();
    let damaged = damaged.map(|(id, fault)| BackupInfo {
        id: id.to_string(),
        damage: Some(fault.to_string()),
        ..BackupInfo::default()
    });
    let backup = |backup: &Backup| {
        let is_damaged = list.marked.contains_key(&backup.id);
        let damage = is_damaged.then(|| "`xsan backup verify` found missing data".to_owned());
        BackupInfo { damage, ..BackupInfo::of(backup) }
    };
    list.backups.iter().map(backup).chain(damaged).collect()
}

/// A column: its heading, whether it is shown, and what stands in it.
type Column = (&'static str, bool, fn(&List, &Backup) -> String);

/// Some backups of a list.
pub(super) fn table<'a>(list: &List, backups: impl IntoIterator<Item = &'a Backup>) {
    let columns: [Column; 7] = [
        ("backup", true, |_, backup| BackupInfo::short(backup)),
        ("volume", true, |_, backup| backup.name.clone()),
        ("cluster", has_namesakes(list), |_, backup| backup.cluster.to_string()[..8].to_owned()),
        ("created", true, |_, backup| time_of(backup.made_at)),
        ("size", true, |_, backup| format_bytes(backup.bytes)),
        ("sent", true, |_, backup| format_bytes(backup.sent_bytes)),
        ("state", !list.marked.is_empty(), |list, backup| {
            if list.marked.contains_key(&backup.id) { "damaged".to_owned() } else { String::new() }
        }),
    ];
    let columns: Vec<Column> = columns.into_iter().filter(|(_, is_shown, _)| *is_shown).collect();
    let header: Vec<&str> = columns.iter().map(|(heading, ..)| *heading).collect();
    let is_number = |&column: &usize| ["size", "sent"].contains(&header[column]);
    let numbers: Vec<usize> = (0..header.len()).filter(is_number).collect();
    let row = |backup| columns.iter().map(|(.., cell)| cell(list, backup)).collect();
    output::table(&header, &numbers, backups.into_iter().map(row).collect());
}

/// Whether two clusters have a volume of one name.
fn has_namesakes(list: &List) -> bool {
    let mut clusters = BTreeMap::new();
    list.backups.iter().any(|backup| *clusters.entry(&backup.name).or_insert(backup.cluster) != backup.cluster)
}

/// The backup that somebody named: by its volume, which means the newest, or by how its identity begins.
pub(super) fn find<'a>(list: &'a List, named: &str, place: &Place) -> Result<&'a Backup, Failure> {
    let of_volume: Vec<&Backup> = list.backups.iter().filter(|backup| backup.name == named).collect();
    let clusters: BTreeSet<_> = of_volume.iter().map(|backup| backup.cluster).collect();
    if clusters.len() > 1 {
        let text = format!("several clusters have backups of a volume named {named:?} in this repository");
        return Err(Failure::Usage(text, Some(name_by_id(place))));
    }
    of_volume.last().map_or_else(|| by_id(list, named, place), |newest| Ok(newest))
}

/// The backup whose identity begins so.
pub(super) fn by_id<'a>(list: &'a List, begin: &str, place: &Place) -> Result<&'a Backup, Failure> {
    let begins_so = |backup: &&Backup| backup.id.to_string().starts_with(&begin.to_ascii_lowercase());
    match list.backups.iter().filter(begins_so).collect::<Vec<_>>()[..] {
        [one] => Ok(one),
        [] => Err(refused("not_found", format!("there is no backup {begin:?} at {place}"), &name_by_id(place))),
        _ => Err(Failure::Usage(
            format!("several backup IDs begin with {begin:?}"),
            Some("specify more characters of the ID".into()),
        )),
    }
}

fn name_by_id(place: &Place) -> String {
    format!("run `xsan backup list {}` and specify the backup by its ID", quoted(place))
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_backup::BackupId;
    use xsan_types::{ClusterId, VolumeId};

    fn backup(id: u128, name: &str, cluster: u128) -> Backup {
        Backup {
            id: BackupId(id << 96),
            cluster: ClusterId(cluster),
            volume: VolumeId(1),
            name: name.into(),
            snapshot: String::new(),
            bytes: 0,
            made_at: 0,
            base: None,
            sent_bytes: 0,
        }
    }

    #[test]
    fn a_backup_is_named_by_its_volume_or_by_how_its_id_begins() {
        let backups = vec![backup(0xab10_0000, "vm1", 1), backup(0xab20_0000, "vm1", 1), backup(0xcd00_0000, "vm2", 2)];
        let mut list = List { backups, ..List::default() };
        let found = |list: &List, named| find(list, named, &Place::Directory("/x".into())).ok().map(BackupInfo::short);
        assert_eq!(found(&list, "vm1").as_deref(), Some("ab200000"), "the newest");
        assert_eq!(found(&list, "AB1").as_deref(), Some("ab100000"));
        assert_eq!(found(&list, "ab"), None, "two begin so");
        assert_eq!(found(&list, "vm3"), None);
        assert!(!has_namesakes(&list));
        list.backups.push(backup(1, "vm1", 2));
        assert_eq!(found(&list, "vm1"), None, "of which cluster?");
        assert!(has_namesakes(&list), "so the list must tell");
    }
}
