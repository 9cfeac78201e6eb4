//! Repositories that an admin has named, so that jobs can use them without a path (docs/design/management.md#jobs).

use crate::runner::Destination;
use crate::scheduler::Scheduler;
use crate::system::{self, OpenRepository};
use raft_meta::{BackupSettings, MetaState, Record, Table};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use xsan_api::{ApiError, BackupInfo, GuestBackupInfo, VolumeBackup};
use xsan_backup::{Background, BackupId, Platform};
use xsan_backup_client::{Catalog, Store};
use xsan_cluster::ClusterError;
use xsan_control::backups::plain;
use xsan_types::ErrorKind::{Invalid, NotFound, Unavailable};
use xsan_types::VolumeId;

/// How long it may take to open or to list a repository.
pub(crate) const LIST_TIMEOUT: Duration = Duration::from_secs(30);

/// The record of a repository, under its name (docs/format/automation.md).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedRepository {
    /// Its location.
    pub place: String,
    /// The path of its key file on every host.
    pub key_file: Option<String>,
    /// A host that finds another repository at the location does not use it.
    pub identity: String,
}

impl Record for NamedRepository {
    const TABLE: Table = Table::Repositories;
}

impl NamedRepository {
    /// The repository with this name.
    ///
    /// # Errors
    /// There is none.
    pub fn find(view: &MetaState, name: &str) -> Result<Self, ClusterError> {
        view.record(None, name)?.ok_or_else(|| Self::unknown(name).into())
    }

    /// The error for a name that no repository has.
    pub fn unknown(name: &str) -> ApiError {
        ApiError::new(NotFound, format!("repository {name:?} does not exist"), "see `xsan backup repository list`")
    }

    fn unusable(&self, why: &str) -> ApiError {
        ApiError::new(Unavailable, format!("{} {why}", self.place), "check the mount or the network on every host")
    }
}

/// The backups of guests, by the backups of their disks.
fn guests_by_disk(Catalog { list, guests, .. }: &Catalog) -> BTreeMap<BackupId, Vec<GuestBackupInfo>> {
    let intact = BTreeSet::from_iter(list.backups.iter().filter(|it| list.is_intact(it)).map(|it| it.id));
    let mut by_disk = BTreeMap::<_, Vec<_>>::new();
    for guest in &guests.backups {
        let disks = BTreeSet::from_iter(guest.disks.iter().map(|disk| disk.backup));
        let info = GuestBackupInfo {
            id: guest.id.to_string(),
            guest: guest.name.clone(),
            made_at_millis: guest.made_at,
            is_proxmox: guest.platform == Platform::Proxmox,
            damaged: !disks.is_subset(&intact),
        };
        disks.into_iter().for_each(|disk| by_disk.entry(disk).or_default().push(info.clone()));
    }
    by_disk
}

impl Scheduler {
    /// Checks that all online hosts reach the same repository, and creates it if there is none.
    ///
    /// # Errors
    /// A path is invalid, or a host cannot use the repository.
    pub async fn prepare(&self, place: &str, key_file: Option<String>) -> Result<NamedRepository, ClusterError> {
        let place = system::normalize(place, key_file.as_deref())?;
        let destination = Destination { place: place.clone(), key_file: key_file.clone() };
        let (identity, _) = self.check(&self.member.view(), destination, None, true).await?;
        Ok(NamedRepository { place, key_file, identity })
    }

    /// Opens a repository for a backup or a restore on this host.
    ///
    /// # Errors
    /// It cannot be reached, or another one has its location.
    pub async fn open(&self, named: &NamedRepository) -> Result<OpenRepository, ApiError> {
        Ok(OpenRepository::new(self.store(named).await?, self.member.view().cluster, self.admin_socket()?))
    }

    async fn store(&self, named: &NamedRepository) -> Result<Store, ApiError> {
        let destination = Destination { place: named.place.clone(), key_file: named.key_file.clone() };
        match self.member.env.timeout(LIST_TIMEOUT, system::open(self.runner()?, &destination, false)).await {
            None => Err(named.unusable("does not respond")),
            Some(Ok(store)) if store.repository.id() != named.identity => Err(named.unusable("has another repository")),
            // It was valid when it was added, so a mount or a file is missing. The runner's advice is for a new one.
            Some(Err(error)) if matches!(error.error_kind(), NotFound | Invalid) => {
                Err(ApiError::new(Unavailable, error.message, "check the mount and the key file on every host"))
            }
            Some(opened) => opened,
        }
    }

    /// The backups in a repository, by ID.
    ///
    /// # Errors
    /// This host cannot read it.
    pub async fn backups(&self, named: &NamedRepository) -> Result<Vec<BackupInfo>, ApiError> {
        let store = self.store(named).await?;
        let (env, listing) = (store.env.clone(), async move { Catalog::read(&store).await });
        let catalog = self.member.env.timeout(LIST_TIMEOUT, Background::run(&env, listing)).await;
        let catalog = catalog.ok_or_else(|| named.unusable("does not respond"))??;
        let (list, mut guests) = (&catalog.list, guests_by_disk(&catalog));
        let view = self.member.view();
        let original = |backup: &xsan_backup::Backup| (backup.cluster == view.cluster).then_some(backup.volume);
        let backups = list.backups.iter().map(|backup| BackupInfo {
            id: backup.id.to_string(),
            volume: backup.name.clone(),
            volume_id: original(backup).map(|volume| volume.0),
            made_at_millis: backup.made_at,
            size: backup.bytes,
            sent_bytes: backup.sent_bytes,
            was_encrypted: plain::was_encrypted(&view, original(backup), backup.provenance.was_encrypted),
            was_restricted: backup.provenance.was_restricted,
            damaged: !list.is_intact(backup),
            guests: guests.remove(&backup.id).unwrap_or_default(),
        });
        let mut backups: Vec<BackupInfo> = backups.collect();
        backups.sort_by(|one, other| one.id.cmp(&other.id));
        Ok(backups)
    }

    /// The backups of this cluster's volumes in the repository of a schedule.
    ///
    /// # Errors
    /// This host cannot read it.
    pub async fn list(&self, settings: &BackupSettings) -> Result<BTreeMap<VolumeId, Vec<VolumeBackup>>, ApiError> {
        let BackupSettings { place, key_file, repository: identity, nodes, .. } = settings.clone();
        if !nodes.is_empty() && !nodes.iter().any(|node| self.member.is(*node)) {
            let message = format!("cannot list {place}: this node does not run the schedule");
            return Err(ApiError::new(Unavailable, message, "ask one of the schedule's nodes"));
        }
        let mut volumes = BTreeMap::<_, Vec<_>>::new();
        for backup in self.backups(&NamedRepository { place, key_file, identity }).await? {
            let BackupInfo { id, volume_id: Some(volume), made_at_millis, size, sent_bytes, damaged, .. } = backup
            else {
                continue;
            };
            let backup = VolumeBackup { id, place: settings.place.clone(), made_at_millis, size, sent_bytes, damaged };
            volumes.entry(VolumeId(volume)).or_default().push(backup);
        }
        Ok(volumes)
    }
}
