//! Restores backups to new volumes, alone or as the disks of a guest (docs/design/guest-backups.md#restoring).

use crate::{
    Catalog, Error, Guest, GuestRestore, GuestRestoreOptions, Observer, Restore, Store, StoredGuest, error, short_id,
};
use xsan_api::client::Client;
use xsan_api::{ClusterStatus, CreateImport, JobInfo, SourceLocation};
use xsan_backup::{Backup, GuestBackup, GuestDisk};
use xsan_types::ErrorKind::{Invalid, NotFound};
use xsan_virt::image::{Destination, NewVolume};

/// How the new volumes get their data.
#[derive(Clone, Default)]
pub struct RestoreOptions {
    /// Their pool and policy.
    pub new: NewVolume,
    /// Damaged ranges read as zeroes.
    pub skip_damaged: bool,
    /// They are usable at once, and jobs copy their data.
    pub instant: bool,
    /// The absolute path of the repository's key file, which those jobs need.
    pub key_file: Option<String>,
    /// They need not be encrypted, although their originals were.
    pub allow_plain: bool,
}

/// The volumes of one restore. Call [`Self::finish`] after success, and [`Self::undo`] after a failure or a cancellation.
pub struct Restores<'a> {
    client: &'a Client,
    store: &'a Store,
    options: RestoreOptions,
    volumes: Vec<Restore>,
    /// The volumes that were restored instantly, each with the job that copies its data.
    pub imports: Vec<(String, JobInfo)>,
}

impl<'a> Restores<'a> {
    /// It has no volume yet.
    pub fn new(client: &'a Client, store: &'a Store, options: RestoreOptions) -> Self {
        Self { client, store, options, volumes: Vec::new(), imports: Vec::new() }
    }

    /// Restores each backup to a new volume with the given name. See [`Restore::traits`] for `replaces`.
    pub async fn fill(
        &mut self,
        backups: &[(&Backup, String)],
        replaces: bool,
        observer: &Observer,
    ) -> Result<(), Error> {
        let (client, store) = (self.client, self.store);
        for (backup, name) in backups {
            let new = Restore::with_policy(client, store, backup.id, self.options.new.clone()).await?;
            // A volume that exists may be left by an interrupted restore.
            let restore = match self.options.instant && client.volume(name).await.is_err() {
                true => self.import(backup, name, new).await?,
                false => Restore::create(client, backup, name, new).await?,
            };
            self.volumes.push(restore);
        }
        if !self.options.allow_plain {
            refuse_plain_copies(&client.status().await?, backups)?;
        }
        Restore::fill(&mut self.volumes, store, self.options.skip_damaged, replaces, observer).await
    }

    /// Creates a volume that has the backup as its source.
    async fn import(
        &mut self,
        backup: &Backup,
        name: &str,
        NewVolume { pool, policy }: NewVolume,
    ) -> Result<Restore, Error> {
        let RestoreOptions { key_file, allow_plain, .. } = self.options.clone();
        let source =
            SourceLocation::Backup { place: self.store.place.to_string(), key_file, id: backup.id.to_string() };
        let mark = Destination::mark_for_backup(backup.id.0);
        let (token, incomplete) = (mark.token, Some(mark));
        let request = CreateImport {
            name: name.to_owned(),
            source,
            size: None,
            pool,
            policy,
            encrypt: false,
            allow_plain,
            incomplete,
        };
        let job = self.client.import_volume(&request).await?;
        self.imports.push((request.name, job));
        Restore::of_import(self.client, backup, name, token).await
    }

    /// Restores the disks of a guest. Returns the names of their volumes, and the guest, which the caller must define, unless an
    /// interrupted restore has done that.
    pub async fn fill_guest(
        &mut self,
        (catalog, guest): (&Catalog, &GuestBackup),
        options: &GuestRestoreOptions,
        observer: &Observer,
    ) -> Result<(Vec<String>, Option<GuestRestore>), Error> {
        let (mut status, backups) = (self.client.status().await?, disk_backups(self.store, catalog, guest)?);
        let name = options.name.as_ref().unwrap_or(&guest.name);
        if !options.is_definition_only
            && let Some(volumes) = finish_defined(self.client, &status, &backups, name).await?
        {
            return Ok((volumes, None));
        }
        // The names of the volumes that an interrupted restore has left are free for this one.
        status.volumes.retain(|volume| backups.iter().all(|backup| Restore::progress_in(volume, backup).is_none()));
        let stored =
            StoredGuest::read(self.store, guest, self.options.skip_damaged || options.is_definition_only, observer)
                .await?;
        let new = GuestRestore::plan(&status, &stored, options).await?;
        if let NewVolume { pool: pool @ None, policy: None } = &mut self.options.new {
            *pool = new.pool()?;
        }
        let mut distinct: Vec<(&Backup, String)> = Vec::new();
        for (backup, volume) in backups.iter().zip(&new.volumes) {
            // A volume can be attached twice. If two volumes get one name, the creation of the second fails.
            if !distinct.iter().any(|(other, name)| other.id == backup.id && name == volume) {
                distinct.push((backup, volume.clone()));
            }
        }
        self.fill(&distinct, !new.is_copy, observer).await?;
        Restore::await_guest(&self.volumes).await;
        Ok((distinct.into_iter().map(|(_, volume)| volume).collect(), Some(new)))
    }

    /// Makes the volumes available to guests.
    pub async fn finish(&mut self) -> Result<(), Error> {
        Restore::finish(&mut self.volumes).await
    }

    /// The names of the volumes so far.
    pub fn names(&self) -> Vec<String> {
        self.volumes.iter().map(Restore::name).collect()
    }

    /// Deletes the volumes, unless they have all their data, and describes the outcome for each.
    pub async fn undo(self) -> Vec<String> {
        let mut outcomes = Vec::new();
        for restore in self.volumes {
            outcomes.push(restore.undo().await);
        }
        outcomes
    }
}

/// Completes a restore that was interrupted after its guest was defined, and returns the guest's volumes.
async fn finish_defined(
    client: &Client,
    status: &ClusterStatus,
    backups: &[&Backup],
    name: &str,
) -> Result<Option<Vec<String>>, Error> {
    let is_filled = |volume: &&_| backups.iter().any(|backup| Restore::progress_in(volume, backup) == Some(true));
    let mut filled = Vec::from_iter(status.volumes.iter().filter(is_filled));
    if filled.is_empty() {
        return Ok(None);
    }
    let used = Guest::describe(status, name, false).await.map(|guest| guest.volumes).unwrap_or_default();
    filled.retain(|volume| used.iter().any(|used| used.name == volume.name));
    for volume in &filled {
        xsan_virt::image::accept(client, volume).await?;
    }
    Ok((!filled.is_empty()).then(|| used.into_iter().map(|volume| volume.name).collect()))
}

/// The backup of each disk.
fn disk_backups<'a>(store: &Store, catalog: &'a Catalog, guest: &GuestBackup) -> Result<Vec<&'a Backup>, Error> {
    let missing = |disk: &GuestDisk| {
        let text =
            format!("backup {} is incomplete: the backup of disk {} is missing", short_id(guest.id), disk.target);
        let (list, restore) = (store.commands.list(), store.commands.restore("ID"));
        error(
            NotFound,
            text,
            &format!("choose another backup from `{list}`, or restore the other disks with `{restore}`"),
        )
    };
    guest.disks.iter().map(|disk| catalog.disk(disk).ok_or_else(|| missing(disk))).collect()
}

/// Refuses to put the data of an encrypted volume into a plain one.
fn refuse_plain_copies(status: &ClusterStatus, backups: &[(&Backup, String)]) -> Result<(), Error> {
    let is_encrypted = |name: &str| status.volume(name).ok().map(|volume| volume.encryption.is_on());
    for (backup, name) in backups.iter().filter(|(_, name)| is_encrypted(name) == Some(false)) {
        let original = &backup.name;
        let was = match (backup.provenance.was_encrypted, is_encrypted(original).filter(|_| original != name)) {
            (_, Some(true)) => "is",
            (Some(true), _) => "was",
            (Some(false), _) | (None, Some(false)) => continue,
            // The backup is of an earlier release, and its volume is gone.
            (None, None) => "may have been",
        };
        return Err(error(
            Invalid,
            format!("volume {original} {was} encrypted, but the new volume {name} would not be"),
            "choose a --pool or --policy that encrypts, or pass --allow-plain",
        ));
    }
    Ok(())
}
