//! Finds the backups that a user names.

use crate::{Commands, Error, Store, error};
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::text::time_of;
use xsan_backup::{Backup, BackupId, Fault, GuestBackup, GuestDisk, Guests, List, Place};
use xsan_types::ErrorKind::{Invalid, NotFound};

/// The start of an ID, which is enough to name a backup.
pub fn short_id(id: BackupId) -> String {
    id.to_string()[..8].to_owned()
}

/// The schedule that has created a backup. Its labels have the form `SERIES#ATTEMPT`.
pub fn series(backup: &Backup) -> Option<&str> {
    backup.label.as_deref()?.split('#').next()
}

/// The name of that schedule. A series has the form `NAME-ID`.
pub fn schedule_name(backup: &Backup) -> Option<&str> {
    Some(series(backup)?.rsplit_once('-')?.0)
}

/// All backups in a repository.
#[derive(Debug)]
pub struct Catalog {
    /// Those of volumes, including the disks of guests.
    pub list: List,
    /// Those of guests, in the order of their disks' backups.
    pub guests: Guests,
    pub(crate) place: Place,
    commands: Commands,
}

impl Catalog {
    /// Reads it from a repository.
    pub async fn read(store: &Store) -> Result<Self, Error> {
        // A guest record is written after its disks, so it must be read before them.
        let guests = store.repository.guests().await.map_err(|cause| store.error(&cause))?;
        let (place, commands) = (store.place.clone(), store.commands.clone());
        let mut catalog = Self { list: store.list().await?, guests, place, commands };
        catalog.sort_guests();
        Ok(catalog)
    }

    /// Adds the backups whose root is missing, as unreadable ones. That lists all packs.
    pub async fn add_missing(&mut self, store: &Store) -> Result<(), Error> {
        let mut missing = store.repository.missing().await.map_err(|cause| store.error(&cause))?;
        missing.retain(|id| self.id(&id.to_string()).is_err());
        self.list.damaged.extend(missing.into_iter().map(|id| (id, Fault::Missing)));
        Ok(())
    }

    /// Refuses a backup that was selected as the newest, if one that cannot be read may be newer.
    pub async fn check_newest(&self, store: &Store, selected: BackupId) -> Result<(), Error> {
        let doubt = match store.repository.missing().await {
            Ok(mut ids) => {
                ids.extend(self.list.damaged.iter().chain(&self.guests.damaged).map(|(id, _)| *id));
                if ids.is_empty() {
                    return Ok(());
                }
                format!("others are unreadable: {}", Vec::from_iter(ids.into_iter().map(short_id)).join(", "))
            }
            Err(cause) => format!("the check for missing ones has failed: {cause}"),
        };
        let (id, list) = (short_id(selected), self.commands.list());
        let text = format!("backup {id} may not be the newest one, because {doubt}");
        Err(error(Invalid, text, &format!("see `{list}`; to use this backup, specify {id} in place of the name")))
    }

    fn sort_guests(&mut self) {
        let positions: BTreeMap<BackupId, usize> = self.list.backups.iter().map(|it| it.id).zip(0..).collect();
        let position = |guest: &GuestBackup| guest.disks.iter().find_map(|disk| positions.get(&disk.backup).copied());
        self.guests.backups.sort_by_key(position);
    }

    /// The newest backup of the volume with this name, or the backup of a volume whose ID starts with it.
    pub fn volume(&self, named: &str) -> Result<&Backup, Error> {
        let namesakes: Vec<&Backup> = self.list.backups.iter().filter(|backup| backup.name == named).collect();
        self.check_one_cluster("volume", named, namesakes.iter().map(|backup| backup.cluster.0))?;
        if let Some(last) = namesakes.last() {
            let newest = namesakes.iter().rfind(|one| namesakes.iter().all(|other| one.is_as_new_as(other)));
            return newest.copied().ok_or_else(|| self.doubtful("volume", named, last.id, last.made_at));
        }
        let found = self.by_id("backup", named, self.list.backups.iter().map(|backup| (backup.id, backup)));
        found.map_err(|cause| match self.guest(named) {
            Ok(guest) => {
                let next = format!("restore it with `{}`", self.commands.restore_guest(&short_id(guest.id)));
                error(NotFound, format!("{named:?} is a backup of a guest, not of a volume"), &next)
            }
            Err(_) => cause,
        })
    }

    /// The newest backup of the guest with this name, or the backup of a guest whose ID starts with it.
    pub fn guest(&self, named: &str) -> Result<&GuestBackup, Error> {
        let namesakes: Vec<&GuestBackup> = self.guests.backups.iter().filter(|guest| guest.name == named).collect();
        self.check_one_cluster("guest", named, namesakes.iter().map(|guest| guest.cluster.0))?;
        let Some(last) = namesakes.last() else {
            return self.by_id("guest backup", named, self.guests.backups.iter().map(|guest| (guest.id, guest)));
        };
        let newest = namesakes.iter().rfind(|one| namesakes.iter().all(|other| self.is_as_new_as(one, other)));
        newest.copied().ok_or_else(|| self.doubtful("guest", named, last.id, last.made_at))
    }

    /// Compares the backups of a volume that both have, or else of any of their disks.
    fn is_as_new_as(&self, one: &GuestBackup, other: &GuestBackup) -> bool {
        let [own, others] =
            [one, other].map(|guest| guest.disks.iter().filter_map(|disk| self.disk(disk)).collect::<Vec<_>>());
        let pairs = own.iter().flat_map(|disk| others.iter().map(move |other| (disk, other)));
        match pairs.min_by_key(|(disk, other)| !disk.has_volume_of(other)) {
            Some((disk, other)) => disk.is_as_new_as(other),
            // A record without disks cannot be restored.
            None => others.is_empty(),
        }
    }

    /// As [`Self::volume`], but refuses a name that several volumes have had, or whose volume has newer backups under another one.
    pub fn volume_to_restore(&self, named: &str) -> Result<&Backup, Error> {
        let selected = self.volume(named)?;
        let newest_of = |last: &Backup| self.list.backups.iter().rfind(|other| other.has_volume_of(last));
        let mut choices = Vec::new();
        for last in self.last_namesakes(selected) {
            choices.push(last);
            choices.extend(newest_of(last).filter(|newest| newest.name != named));
        }
        if selected.name != named || choices.len() == 1 {
            return Ok(selected);
        }
        let describe = |backup: &&Backup| {
            let (id, volume, made) = (short_id(backup.id), backup.volume.0, time_of(backup.made_at));
            format!("{id} (volume ID {volume}, named {}, {made})", backup.name)
        };
        let text =
            format!("{named:?} can mean several backups: {}", Vec::from_iter(choices.iter().map(describe)).join(", "));
        Err(error(Invalid, text, &format!("restore one by its ID: `{}`", self.commands.restore("ID"))))
    }

    /// As [`Self::guest`], but refuses a name if several volumes have had the name of a disk of its newest backup.
    pub fn guest_to_restore(&self, named: &str) -> Result<&GuestBackup, Error> {
        let selected = self.guest(named)?;
        let mut disks = selected.disks.iter().filter_map(|disk| self.disk(disk));
        let shared = disks.find(|disk| self.last_namesakes(disk).len() > 1);
        let Some(disk) = shared.filter(|_| selected.name == named) else { return Ok(selected) };
        let (name, id, made) = (&disk.name, short_id(selected.id), time_of(selected.made_at));
        let text =
            format!("several volumes have had the name {name}; the newest backup of guest {named:?} is {id} ({made})");
        let (list, restore) = (self.commands.list(), self.commands.restore_guest("ID"));
        Err(error(Invalid, text, &format!("see `{list}`, and restore one by its ID: `{restore}`")))
    }

    /// The last backup under the name of this one, for each volume of its cluster that has had that name.
    fn last_namesakes(&self, backup: &Backup) -> Vec<&Backup> {
        let namesakes = self.list.backups.iter().filter(|it| it.cluster == backup.cluster && it.name == backup.name);
        namesakes.map(|it| (it.volume, it)).collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// The ID that starts with `start`: that of a volume's backup, or of a guest's, even if that is unreadable.
    pub fn id(&self, start: &str) -> Result<BackupId, Error> {
        let ids = self.list.backups.iter().map(|it| it.id).chain(self.guests.backups.iter().map(|it| it.id));
        let unreadable = self.list.damaged.iter().chain(&self.guests.damaged).map(|(id, _)| *id);
        self.by_id("backup", start, ids.chain(unreadable).map(|id| (id, id)))
    }

    /// The backup of a guest's disk, unless it was deleted or is unreadable.
    pub fn disk(&self, disk: &GuestDisk) -> Option<&Backup> {
        self.list.backups.iter().find(|backup| backup.id == disk.backup)
    }

    /// Whether all disks of a guest's backup exist, and none is known to be damaged.
    pub fn is_intact(&self, guest: &GuestBackup) -> bool {
        guest.disks.iter().all(|disk| self.disk(disk).is_some_and(|backup| self.list.is_intact(backup)))
    }

    fn check_one_cluster(&self, noun: &str, named: &str, clusters: impl Iterator<Item = u128>) -> Result<(), Error> {
        if clusters.collect::<BTreeSet<_>>().len() > 1 {
            let text = format!("several clusters have backups of a {noun} named {named:?} in this repository");
            return Err(error(Invalid, text, &self.advice()));
        }
        Ok(())
    }

    fn by_id<T>(&self, noun: &str, start: &str, all: impl Iterator<Item = (BackupId, T)>) -> Result<T, Error> {
        let lower = start.to_ascii_lowercase();
        let mut found = all.filter(|(id, _)| !lower.is_empty() && id.to_string().starts_with(&lower));
        match (found.next(), found.next()) {
            (Some((_, one)), None) => Ok(one),
            (None, _) => {
                Err(error(NotFound, format!("there is no {noun} {start:?} at {}", self.place), &self.advice()))
            }
            _ => {
                let text = format!("several backup IDs begin with {start:?}");
                Err(error(Invalid, text, "specify more characters of the ID"))
            }
        }
    }

    fn doubtful(&self, noun: &str, named: &str, id: BackupId, made_at: u64) -> Error {
        let text = format!(
            "the newest backup of {noun} {named:?} is unknown: its backups are of different volumes, and the date of \
             backup {} ({}) may be wrong",
            short_id(id),
            time_of(made_at)
        );
        error(Invalid, text, &self.advice())
    }

    fn advice(&self) -> String {
        format!("run `{}` and specify the backup by its ID", self.commands.list())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use xsan_backup::Provenance;
    use xsan_types::{ClusterId, VolumeId};

    pub fn backup(id: u128, name: &str, volume: u64, made_at: u64) -> Backup {
        let (id, volume) = (BackupId(id << 96), VolumeId(volume));
        Backup { id, volume, name: name.into(), made_at, ..Backup::default() }
    }

    pub fn catalog(backups: Vec<Backup>) -> Catalog {
        Catalog {
            list: List { backups, ..List::default() },
            guests: Guests::default(),
            place: Place::Directory("/x".into()),
            commands: Commands::new(&"/x", None),
        }
    }

    pub fn guest(id: u128, made_at: u64, disks: &[u128]) -> GuestBackup {
        let disks = disks.iter().map(|id| GuestDisk { backup: BackupId(id << 96), ..GuestDisk::default() }).collect();
        GuestBackup { id: BackupId(id << 96), made_at, name: "web".into(), disks, ..GuestBackup::default() }
    }

    #[test]
    fn a_wrong_date_never_selects_an_older_backup() {
        // Each is a volume, a snapshot and a sequence number. The second backup is dated before the first.
        let newest = |both: [(u64, &str, u64); 2]| {
            let stored = |((volume, snapshot, sequence), (id, made_at)): ((u64, &str, u64), (u128, u64))| Backup {
                snapshot: snapshot.into(),
                provenance: Provenance { sequence: sequence.try_into().ok(), ..Provenance::default() },
                ..backup(id, "vm", volume, made_at)
            };
            let mut catalog = catalog(both.into_iter().zip([(1, 900), (2, 5)]).map(stored).rev().collect());
            catalog.guests.backups = vec![guest(12, 5, &[2]), guest(11, 900, &[1])];
            let of_volume = catalog.volume("vm").ok().map(|backup| backup.id.0 >> 96);
            assert_eq!(catalog.guest("web").ok().map(|guest| (guest.id.0 >> 96) - 10), of_volume);
            of_volume
        };
        assert_eq!(newest([(1, "v1@9", 0), (1, "v1@10", 0)]), Some(2));
        assert_eq!(newest([(1, "v1@10", 1), (1, "v1@9", 2)]), Some(1), "an older snapshot was backed up later");
        assert_eq!(newest([(2, "v2@9", 1), (1, "v1@3", 2)]), Some(2), "another volume has the name now");
        assert_eq!(newest([(1, "v1@9", 0), (2, "v2@3", 0)]), None, "nothing but the dates tells");
    }

    #[test]
    fn a_name_that_can_mean_several_volumes_restores_none() {
        // Each is the name and the volume of a backup, oldest first. Their IDs count from 1.
        let history = |backups: &[(&str, u64)]| {
            let stored = |(&(name, volume), number): (&(&str, u64), u64)| Backup {
                provenance: Provenance { sequence: number.try_into().ok(), ..Provenance::default() },
                ..backup(number.into(), name, volume, number)
            };
            catalog(backups.iter().zip(1..).map(stored).collect())
        };
        let restored = |backups: &[(&str, u64)]| match history(backups).volume_to_restore("db") {
            Ok(backup) => Ok(backup.id.0 >> 96),
            Err(error) => {
                Err((1..=4).filter(|id| error.to_string().contains(&format!("{id:08x}"))).collect::<Vec<u8>>())
            }
        };
        assert_eq!(restored(&[("db", 1), ("db", 2)]), Err(vec![1, 2]), "deleted, and created again");
        assert_eq!(restored(&[("new", 1), ("db", 1)]), Ok(2), "renamed to an unused name");
        assert_eq!(restored(&[("new", 1), ("db", 1), ("db", 2)]), Err(vec![2, 3]), "one after the other");
        assert_eq!(restored(&[("db", 1), ("old", 1)]), Err(vec![1, 2]), "its newest backup has another name");
        assert_eq!(
            restored(&[("db", 1), ("old", 1), ("db", 2)]),
            Err(vec![1, 2, 3]),
            "a new volume has taken the name"
        );
        assert_eq!(restored(&[("db", 1), ("tmp", 2), ("db", 2)]), Err(vec![1, 3]), "an old volume has taken the name");

        let mut swapped = history(&[("db", 1), ("tmp", 2), ("tmp", 1), ("db", 2)]);
        swapped.guests.backups = vec![guest(11, 1, &[1, 2]), guest(12, 3, &[4, 3])];
        let refusal = swapped.guest_to_restore("web").unwrap_err().to_string();
        assert!(refusal.contains("is 0000000c"), "{refusal}");
        assert!(swapped.volume_to_restore("db").is_err() && swapped.volume_to_restore("00000004").is_ok());
        assert!(swapped.guest_to_restore("0000000c").is_ok());
    }

    #[test]
    fn a_label_names_its_schedule() {
        let scheduled = Backup { label: Some("db-hourly-0000002a#7".into()), ..backup(1, "vm1", 1, 0) };
        assert_eq!((schedule_name(&scheduled), schedule_name(&backup(2, "vm1", 1, 0))), (Some("db-hourly"), None));
    }

    #[test]
    fn a_backup_is_named_by_its_volume_or_by_the_start_of_its_id() {
        let mut catalog = catalog(vec![backup(0xab10_0000, "vm1", 1, 0), backup(0xab20_0000, "vm1", 1, 1)]);
        let found = |catalog: &Catalog, named| catalog.volume(named).ok().map(|backup| short_id(backup.id));
        assert_eq!(found(&catalog, "vm1").as_deref(), Some("ab200000"), "the newest");
        assert_eq!(found(&catalog, "AB1").as_deref(), Some("ab100000"));
        assert_eq!(found(&catalog, "ab"), None, "ambiguous");
        assert_eq!(found(&catalog, "vm3"), None);
        catalog.list.backups.push(Backup { cluster: ClusterId(2), ..backup(1, "vm1", 1, 2) });
        assert_eq!(found(&catalog, "vm1"), None, "two clusters have that name");
    }
}
