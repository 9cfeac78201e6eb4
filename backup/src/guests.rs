//! Backups of whole guests. A guest record only refers to ordinary backups, so releases that do not know it can still
//! restore, verify and prune those.

use crate::error::Error;
use crate::format::Fault;
use crate::format::guest::{self, GUEST_BYTES_MAX, GuestBackup, GuestFile};
use crate::format::name::{self, BackupId};
use crate::repository::{self, Repository};

/// The guest records of a repository.
#[derive(Debug, Default)]
pub struct Guests {
    /// By date. Only the backups of their disks give the true order.
    pub backups: Vec<GuestBackup>,
    /// The records that cannot be read, and why.
    pub damaged: Vec<(BackupId, Fault)>,
}

impl Repository {
    /// Stores a guest record. The backups of its disks must be complete, and its ID must be random.
    ///
    /// # Errors
    /// The record is too large, or the store fails.
    pub async fn add_guest(&self, backup: &GuestBackup) -> Result<(), Error> {
        let object = guest::encode(&self.key, backup, self.salt()).ok_or(Error::GuestTooLarge)?;
        self.objects.put(name::guest(backup.id), object).await?;
        self.lock_guest(backup).await
    }

    /// Stores the files of a guest record, which must be added afterwards.
    ///
    /// # Errors
    /// They are too large, or the store fails.
    pub async fn add_guest_files(&self, id: BackupId, files: &[GuestFile]) -> Result<(), Error> {
        let object = guest::encode_files(&self.key, id, files, self.salt()).ok_or(Error::GuestTooLarge)?;
        Ok(self.objects.put(name::guest_files(id), object).await?)
    }

    /// The files of a guest record, or why they cannot be read.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn guest_files(&self, backup: &GuestBackup) -> Result<Result<Vec<GuestFile>, Fault>, Error> {
        if !backup.has_files {
            return Ok(Ok(Vec::new()));
        }
        let parse = |object| guest::read_files(&self.key, backup.id, object);
        repository::read(&*self.objects, name::guest_files(backup.id), None, GUEST_BYTES_MAX, parse).await
    }

    /// One guest record, or its fault.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn guest(&self, id: BackupId) -> Result<Result<GuestBackup, Fault>, Error> {
        let parse = move |object| guest::read(&self.key, id, object);
        repository::read(&*self.objects, name::guest(id), None, GUEST_BYTES_MAX, parse).await
    }

    /// All guest records. Call this before [`Repository::list`]: a disk that the list then lacks was deleted.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn guests(&self) -> Result<Guests, Error> {
        let records = self.read_listed(name::GUESTS, |_| true, |id| self.guest(id)).await?;
        let mut guests = Guests::default();
        for (id, record) in records {
            match record {
                Ok(backup) => guests.backups.push(backup),
                Err(fault) => guests.damaged.push((id, fault)),
            }
        }
        guests.backups.sort_by_key(|backup| (backup.made_at, backup.id));
        Ok(guests)
    }

    /// Deletes guest records and their files, but not the backups of their disks.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn remove_guests(&self, ids: &[BackupId]) -> Result<(), Error> {
        self.delete(ids.iter().copied().map(name::guest).collect()).await?;
        self.delete(ids.iter().copied().map(name::guest_files).collect()).await
    }
}
