//! Finds the backups that a user names.

use crate::{Commands, Error, Store, error};
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::text::time_of;
use xsan_backup::{Backup, BackupId, GuestBackup, GuestDisk, Guests, List, Place};
use xsan_types::ErrorKind::{Invalid, NotFound};

/// The start of an ID, which is enough to name a backup.
#[must_use]
pub fn short_id(id: BackupId) -> String {
    id.to_string()[..8].to_owned()
}

/// The schedule that has created a backup. Its labels have the form `SERIES#ATTEMPT`.
#[must_use]
pub fn series(backup: &Backup) -> Option<&str> {
    backup.label.as_deref()?.split('#').next()
}

/// The name of that schedule. A series has the form `NAME-ID`.
#[must_use]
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

    /// Warnings for a backup that was selected by its name: renaming volumes can make that another one than the user means.
    #[must_use]
    pub fn warnings(&self, selected: &Backup) -> Vec<String> {
        let (name, list) = (&selected.name, self.commands.list());
        let has_namesake = self.list.backups.iter().any(|other| other.name == *name && !other.has_volume_of(selected));
        let shared = has_namesake.then(|| {
            let id = selected.volume.0;
            format!("warning: several volumes have had the name {name}; this is the one with ID {id}; see `{list}`")
        });
        let newest = self.list.backups.iter().rfind(|other| other.has_volume_of(selected));
        let renamed = newest.filter(|newest| !selected.is_as_new_as(newest)).map(|newest| {
            format!("warning: volume {name} has a newer backup under the name {}; see `{list}`", newest.name)
        });
        shared.into_iter().chain(renamed).collect()
    }

    /// The ID that starts with `start`: that of a volume's backup, or of a guest's, even if that is unreadable.
    pub fn id(&self, start: &str) -> Result<BackupId, Error> {
        let guests = self.guests.backups.iter().map(|guest| guest.id);
        let guests = guests.chain(self.guests.damaged.iter().map(|(id, _)| *id));
        self.by_id("backup", start, self.list.backups.iter().map(|backup| backup.id).chain(guests).map(|id| (id, id)))
    }

    /// The backup of a guest's disk, unless it was deleted or is unreadable.
    #[must_use]
    pub fn disk(&self, disk: &GuestDisk) -> Option<&Backup> {
        self.list.backups.iter().find(|backup| backup.id == disk.backup)
    }

    /// Whether all disks of a guest's backup exist, and none is known to be damaged.
    #[must_use]
    pub fn is_intact(&self, guest: &GuestBackup) -> bool {
        guest.disks.iter().all(|disk| self.disk(disk).is_some() && !self.list.marked.contains_key(&disk.backup))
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
    use xsan_backup::{Consistency, Provenance};
    use xsan_types::{ClusterId, VolumeId};

    pub fn backup(id: u128, name: &str, volume: u64, made_at: u64) -> Backup {
        Backup {
            id: BackupId(id << 96),
            cluster: ClusterId(1),
            volume: VolumeId(volume),
            name: name.into(),
            snapshot: String::new(),
            bytes: 0,
            made_at,
            base: None,
            sent_bytes: 0,
            label: None,
            provenance: Provenance::default(),
        }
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
        let disk = |id: &u128| GuestDisk { target: String::new(), volume: String::new(), backup: BackupId(id << 96) };
        GuestBackup {
            id: BackupId(id << 96),
            cluster: ClusterId(1),
            made_at,
            consistency: Consistency::Frozen,
            name: "web".into(),
            definition: String::new(),
            disks: disks.iter().map(disk).collect(),
            skipped: Vec::new(),
        }
    }

    #[test]
    fn a_wrong_date_never_selects_an_older_backup() {
        // Each is a volume, a snapshot and a sequence number. The second backup is dated before the first.
        let newest = |both: [(u64, &str, u64); 2]| {
            let stored = |((volume, snapshot, sequence), (id, made_at)): ((u64, &str, u64), (u128, u64))| Backup {
                snapshot: snapshot.into(),
                provenance: Provenance { sequence: sequence.try_into().ok(), was_encrypted: None },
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
    fn a_name_that_has_moved_between_volumes_is_reported() {
        let catalog = catalog(vec![backup(1, "db", 1, 1), backup(2, "other", 1, 2), backup(3, "db", 2, 3)]);
        let counts: Vec<_> = catalog.list.backups.iter().map(|backup| catalog.warnings(backup).len()).collect();
        assert_eq!(counts, [2, 0, 1]);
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
