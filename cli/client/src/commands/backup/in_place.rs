//! Writes the backup of a guest to the volumes that it has, for `xsan virt rollback`.

use super::place::Repository;
use super::{observed, observer};
use crate::commands::image::unless_interrupted;
use crate::commands::{Failure, refused};
use std::collections::BTreeMap;
use std::path::PathBuf;
use xsan_api::client::Client;
use xsan_api::{ClusterStatus, GuestDiskInfo, GuestInfo, VolumeInfo};
use xsan_backup_client::{Backup, Restore, Store, StoredGuest, has_content, identity_of, short_id};
use xsan_types::format_bytes;
use xsan_virt::image::spare_bytes;

/// A backup that has passed its checks.
pub(in crate::commands) struct InPlace {
    /// The guest, with the present names of its volumes.
    pub stored: StoredGuest,
    pub created_millis: u64,
    store: Store,
    backups: BTreeMap<String, Backup>,
}

/// The volume that takes the backup of a disk: its original, or if that is gone, the present volume of the disk.
fn destination<'a>(
    status: &'a ClusterStatus,
    guest: &GuestInfo,
    target: &str,
    backup: &Backup,
) -> Option<&'a VolumeInfo> {
    let is_original = |it: &&VolumeInfo| it.id == backup.volume.0 && backup.cluster.to_string() == status.cluster;
    let of_target = |disk: &GuestDiskInfo| status.volume(&disk.volume).ok().filter(|_| disk.target == target);
    status.volumes.iter().find(is_original).or_else(|| guest.disks.iter().find_map(of_target))
}

fn is_of_other(status: &ClusterStatus, guest: &GuestInfo, volume: &VolumeInfo) -> bool {
    status.guests.iter().any(|other| other.id != guest.id && other.has_volume(&volume.name))
}

impl InPlace {
    pub async fn open(
        client: &Client,
        (place, key_file): (String, Option<PathBuf>),
        (status, guest): (&ClusterStatus, &GuestInfo),
        named: &str,
    ) -> Result<Self, Failure> {
        let (store, catalog) = Repository { place, key_file }.read(Some(client)).await?;
        let record = catalog.guest_to_restore(named)?;
        let (id, instead) = (short_id(record.id), "restore it to new volumes with `xsan virt restore`");
        if record.name == named {
            catalog.check_newest(&store, record.id).await?;
        }
        if !catalog.is_intact(record) {
            return Err(refused("corrupt", format!("backup {id} is damaged or incomplete"), "choose another backup"));
        }
        let (mut stored, mut backups) = (StoredGuest::read(&store, record, false, &observer()).await?, BTreeMap::new());
        let identity = |it: &StoredGuest| identity_of(it.platform, &it.name, &it.definition);
        if identity(&stored) != identity(&client.guest_definition(&guest.id).await?.into()) {
            return Err(refused("invalid", format!("backup {id} is not one of guest {}", guest.name), instead));
        }
        for ((target, name), backup) in
            stored.disks.iter_mut().zip(record.disks.iter().filter_map(|it| catalog.disk(it)))
        {
            let fault = |text: &str| refused("invalid", format!("disk {target} of backup {id} {text}"), instead);
            let volume = destination(status, guest, target, backup).ok_or_else(|| fault("no longer has a volume"))?;
            if backup.provenance.was_encrypted == Some(true) && !volume.encryption.is_on() {
                return Err(fault(&format!("was encrypted, but volume {} is not", volume.name)));
            }
            if backups.insert(volume.name.clone(), backup.clone()).is_some_and(|other| other.id != backup.id) {
                return Err(fault(&format!("would overwrite another disk in volume {}", volume.name)));
            }
            if volume.id != backup.volume.0 {
                crate::output::remark(&format!("volume {} gets the backup of the former volume {name}", volume.name));
            }
            name.clone_from(&volume.name);
        }
        // The daemon refuses to change a volume that another guest uses. A backing volume usually needs no change.
        for volume in status.volumes.iter().filter(|it| is_of_other(status, guest, it)) {
            if let Some(backup) = backups.get(&volume.name)
                && has_content(volume, &store, backup).await?
            {
                backups.remove(&volume.name);
            }
        }
        // The present content stays in a recovery point, so nothing is freed.
        let mut needed = BTreeMap::<&str, u64>::new();
        for (name, backup) in &backups {
            let bytes = store.repository.data_bytes(backup.id).await.map_err(|cause| store.error(&cause))?;
            let volume = status.volume(name)?;
            *needed.entry(&volume.pool).or_default() += if volume.compress { 0 } else { bytes };
        }
        for (pool, bytes) in needed {
            if let Some(free) = spare_bytes(client, pool).await.filter(|free| *free < bytes) {
                let (bytes, free) = (format_bytes(bytes), format_bytes(free));
                let text = format!("backup {id} needs {bytes} in pool {pool}, which has only {free} of free space");
                return Err(refused("no_space", text, "free some space; see `xsan pool list`"));
            }
        }
        Ok(Self { stored, created_millis: record.made_at, store, backups })
    }

    /// The volumes whose content must be replaced.
    pub fn volumes(&self) -> Vec<String> {
        self.backups.keys().cloned().collect()
    }

    /// Replaces the content of the volumes, which have the mark `token`.
    pub async fn write(&self, client: &Client, token: u64) -> Result<(), Failure> {
        unless_interrupted(observed(async |observer| {
            for (name, backup) in &self.backups {
                Restore::in_place(client, &self.store, backup, (name, token), observer).await?;
            }
            Ok(())
        }))
        .await
    }
}
