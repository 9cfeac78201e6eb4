//! Backs up snapshots that exist, and chooses the base of each backup.

use crate::source::Snapshot;
use crate::{Error, Observer, Store, error, short_id, snapshots};
use std::num::NonZeroU64;
use std::sync::Arc;
use xsan_api::client::Client;
use xsan_api::{ClusterStatus, SnapshotInfo, VolumeInfo};
use xsan_backup::Error as RepositoryError;
use xsan_backup::{Backup, BackupId, List, NewBackup, Provenance, snapshot_number};
use xsan_types::{ClusterId, ErrorKind, VolumeId};

/// Backs up snapshots, incrementally where possible. It creates and deletes no snapshot, and takes no lock.
///
/// If a snapshot already has an intact backup with the store's label, that backup is returned.
pub async fn back_up_snapshots(
    client: &Client,
    store: &Store,
    snapshots: &[SnapshotInfo],
    observer: &Observer,
) -> Result<Vec<Backup>, Error> {
    let mut transfer = Transfer::new(client, store.clone(), client.status().await?, observer).await?;
    transfer.back_up_all(snapshots, false).await
}

/// As [`back_up_snapshots`], with an earlier listing of the repository, to which it adds the new backup.
pub async fn back_up_listed(
    client: &Client,
    store: &Store,
    list: &mut List,
    snapshot: &SnapshotInfo,
    observer: &Observer,
) -> Result<Backup, Error> {
    let (status, store) = (client.status().await?, store.clone());
    let own = List { backups: list.backups.clone(), damaged: Vec::new(), marked: list.marked.clone() };
    let mut transfer = Transfer { client, store, observer, cluster: cluster_id(&status)?, status, list: own };
    let backup = transfer.back_up(snapshot, false).await?;
    list.backups = transfer.list.backups;
    Ok(backup)
}

pub(crate) fn cluster_id(status: &ClusterStatus) -> Result<ClusterId, Error> {
    status.cluster.parse().map_err(|_| error(ErrorKind::Internal, "the daemon reported an invalid cluster ID", ""))
}

/// What the backups of one run share.
pub(crate) struct Transfer<'a> {
    pub client: &'a Client,
    pub store: Store,
    pub observer: &'a Observer,
    pub cluster: ClusterId,
    status: ClusterStatus,
    /// The backups in the repository, including those of this run.
    list: List,
}

impl<'a> Transfer<'a> {
    pub async fn new(
        client: &'a Client,
        store: Store,
        status: ClusterStatus,
        observer: &'a Observer,
    ) -> Result<Self, Error> {
        let (cluster, list) = (cluster_id(&status)?, store.list().await?);
        store.lock_warnings().await.iter().for_each(|warning| observer.notice(&format!("warning: {warning}")));
        Ok(Self { client, store, observer, cluster, status, list })
    }

    /// The backups of a snapshot, oldest first. Its ID is unique in the cluster.
    pub fn backups_of(&self, snapshot: &SnapshotInfo) -> Vec<&Backup> {
        let is_of_it = |backup: &&Backup| backup.cluster == self.cluster && backup.snapshot == snapshot.id;
        self.list.backups.iter().filter(is_of_it).collect()
    }

    fn is_intact(&self, backup: &Backup) -> bool {
        !self.list.marked.contains_key(&backup.id)
    }

    /// With `whole`, the backups are full ones.
    pub async fn back_up_all(&mut self, snapshots: &[SnapshotInfo], whole: bool) -> Result<Vec<Backup>, Error> {
        let mut backups = Vec::new();
        for snapshot in snapshots {
            backups.push(self.back_up(snapshot, whole).await?);
        }
        Ok(backups)
    }

    pub async fn back_up(&mut self, snapshot: &SnapshotInfo, whole: bool) -> Result<Backup, Error> {
        if !whole && let Some(backup) = self.existing(snapshot).await? {
            // An earlier run may have failed to lock it.
            let locked = self.store.repository.lock_backup(backup.id, &self.observer.progress()).await;
            locked.map_err(|cause| self.store.error(&cause))?;
            let SnapshotInfo { volume, name, .. } = snapshot;
            self.observer.notice(&format!("snapshot {volume}@{name} already has a backup; nothing was sent"));
            return Ok(backup);
        }
        let volume = self.status.volume(&snapshot.volume)?;
        if !snapshot.id.starts_with(&format!("{}@", VolumeId(volume.id))) {
            let text = format!("volume {} was renamed during the backup", volume.name);
            return Err(error(ErrorKind::NotFound, text, "run the command again"));
        }
        let base = if whole { None } else { self.base(snapshot, snapshots::list(self.client).await?) };
        let has_base = base.is_some();
        let sent = match self.send(volume, snapshot, base).await? {
            Err(cause) if has_base && is_of_base(&cause) => {
                let text = format!("cannot use the previous backup as a base; creating a full backup: {cause}");
                self.observer.notice(&text);
                self.send(volume, snapshot, None).await?
            }
            sent => sent,
        };
        let backup = sent.map_err(|cause| self.store.error(&cause))?;
        self.list.backups.push(backup.clone());
        Ok(backup)
    }

    /// A backup of the snapshot in the store's series, if all its objects exist.
    async fn existing(&self, snapshot: &SnapshotInfo) -> Result<Option<Backup>, Error> {
        let mut backups = self.backups_of(snapshot);
        backups.retain(|backup| backup.label.as_deref() == self.store.repository.label() && self.is_intact(backup));
        if backups.is_empty() {
            return Ok(None);
        }
        let lacking = self.store.repository.lacking().await.map_err(|cause| self.store.error(&cause))?;
        Ok(backups.into_iter().rfind(|backup| !lacking.contains(&backup.id)).cloned())
    }

    /// The intact backup whose snapshot is nearest to this one, among those that still exist.
    fn base(&self, snapshot: &SnapshotInfo, mut others: Vec<SnapshotInfo>) -> Option<(BackupId, SnapshotInfo)> {
        others.retain(|other| other.volume == snapshot.volume);
        let number = |snapshot: &SnapshotInfo| snapshot_number(&snapshot.id).unwrap_or(0);
        others.sort_by_key(|other| number(other).abs_diff(number(snapshot)));
        for other in others {
            for backup in self.backups_of(&other).into_iter().rev() {
                if self.is_intact(backup) {
                    return Some((backup.id, other));
                }
                self.observer.notice(&format!("backup {} is damaged and is not used as a base", short_id(backup.id)));
            }
        }
        None
    }

    /// Sends what differs from the base, or everything. The outer error is the cluster's.
    async fn send(
        &self,
        volume: &VolumeInfo,
        snapshot: &SnapshotInfo,
        base: Option<(BackupId, SnapshotInfo)>,
    ) -> Result<Result<Backup, RepositoryError>, Error> {
        let (base, since) = base.unzip();
        let source = Snapshot::open(self.client, volume, snapshot, since.as_ref()).await?;
        let new = NewBackup {
            cluster: self.cluster,
            volume: VolumeId(volume.id),
            name: volume.name.clone(),
            snapshot: snapshot.id.clone(),
            made_at: Some(snapshot.created_millis),
            base,
        };
        let highest = self.list.backups.iter().filter_map(|backup| backup.provenance.sequence).max();
        let sequence = Some(highest.map_or(NonZeroU64::MIN, |highest| highest.saturating_add(1)));
        let access = self.client.list_grants(&volume.name).await?;
        let (was_encrypted, was_restricted) = (Some(volume.encryption.is_on()), Some(access.restricted));
        let provenance = Provenance { sequence, was_encrypted, was_restricted };
        let repository = self.store.repository.clone().with_provenance(provenance);
        Ok(repository.back_up(Arc::new(source), new, self.observer.progress()).await)
    }
}

/// Whether a full backup avoids the error.
fn is_of_base(error: &RepositoryError) -> bool {
    use RepositoryError::{BaseDamaged, BaseGone, Damaged};
    matches!(error, BaseGone(_) | BaseDamaged { .. } | Damaged { .. })
}
