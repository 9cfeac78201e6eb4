//! Backs up snapshots that exist, and chooses the base of each backup.

use crate::source::Snapshot;
use crate::{Error, Observer, Store, error, short_id, snapshots};
use std::num::NonZeroU64;
use std::sync::Arc;
use xsan_api::client::Client;
use xsan_api::{ClusterStatus, SnapshotInfo, VolumeInfo};
use xsan_backup::Error as RepositoryError;
use xsan_backup::{Backup, BackupId, List, Provenance, snapshot_number};
use xsan_types::{ClusterId, ErrorKind, VolumeId};

pub(crate) fn cluster_id(status: &ClusterStatus) -> Result<ClusterId, Error> {
    status.cluster.parse().map_err(|_| error(ErrorKind::Internal, "the daemon reported an invalid cluster ID", ""))
}

/// Backs up snapshots, incrementally where possible. It creates and deletes no snapshot, and takes no lock.
pub struct Transfer<'a> {
    /// The daemon that has the snapshots.
    pub client: &'a Client,
    /// Its status.
    pub status: &'a ClusterStatus,
    /// Its cluster.
    pub cluster: ClusterId,
    /// The repository.
    pub store: &'a Store,
    /// An earlier listing of the repository, to which new backups are added.
    pub list: &'a mut List,
    /// The label of new backups.
    pub label: Option<&'a str>,
    /// Receives notices and progress.
    pub observer: &'a Observer,
}

impl Transfer<'_> {
    /// The backups of a snapshot, oldest first. Its ID is unique in the cluster.
    pub(crate) fn backups_of(&self, snapshot: &SnapshotInfo) -> Vec<&Backup> {
        let is_of_it = |backup: &&Backup| backup.cluster == self.cluster && backup.snapshot == snapshot.id;
        self.list.backups.iter().filter(is_of_it).collect()
    }

    /// With `whole`, it creates a full backup. Otherwise it returns the intact backup with this label, if the snapshot has one.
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

    /// A backup of the snapshot with this label, if all its objects exist.
    async fn existing(&self, snapshot: &SnapshotInfo) -> Result<Option<Backup>, Error> {
        let mut backups = self.backups_of(snapshot);
        backups.retain(|backup| backup.label.as_deref() == self.label && self.list.is_intact(backup));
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
                if self.list.is_intact(backup) {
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
        let highest = self.list.backups.iter().filter_map(|backup| backup.provenance.sequence).max();
        let sequence = Some(highest.map_or(NonZeroU64::MIN, |highest| highest.saturating_add(1)));
        let access = self.client.list_grants(&volume.name).await?;
        let (was_encrypted, was_restricted) = (Some(volume.encryption.is_on()), Some(access.restricted));
        let new = Backup {
            cluster: self.cluster,
            volume: VolumeId(volume.id),
            name: volume.name.clone(),
            snapshot: snapshot.id.clone(),
            made_at: snapshot.created_millis,
            base,
            label: self.label.map(str::to_owned),
            provenance: Provenance { sequence, was_encrypted, was_restricted },
            ..Backup::default()
        };
        Ok(self.store.repository.back_up(Arc::new(source), new, self.observer.progress()).await)
    }
}

/// Whether a full backup avoids the error.
fn is_of_base(error: &RepositoryError) -> bool {
    use RepositoryError::{BaseDamaged, BaseGone, Damaged};
    matches!(error, BaseGone(_) | BaseDamaged { .. } | Damaged { .. })
}
