//! Keeps encrypted volumes and TPM state out of repositories that are not encrypted (docs/design/guest-backups.md#plain-text).

use crate::guest::TPM_PREFIX;
use crate::transfer::cluster_id;
use crate::{Catalog, Error, Guest, Location, Observer, Store};
use xsan_api::{ClusterStatus, VolumeInfo, describe_secrets, is_tpm_state, plain_text_refusal};
use xsan_backup::{Backup, GuestBackup};
use xsan_types::VolumeId;

/// Refuses a backup that would expose a secret. One that the repository already has in plain text only causes a warning, so that
/// an established series continues. It creates nothing.
pub(crate) async fn check(
    location: &Location,
    status: &ClusterStatus,
    volumes: &[String],
    guest: Option<&Guest>,
    observer: &Observer,
) -> Result<(), Error> {
    let is_secret = |volume: &&VolumeInfo| volume.encryption.is_on() || is_tpm_state(&volume.name, volume.size);
    let mut secret = Vec::from_iter(volumes.iter().filter_map(|name| status.volume(name).ok()).filter(is_secret));
    let mut with_tpm = guest.filter(|guest| guest.has_tpm);
    let Some(all) = describe(&secret, with_tpm).filter(|_| !location.has_key()) else { return Ok(()) };
    if let Some(store) = location.find().await? {
        let (catalog, cluster) = (Catalog::read(&store).await?, cluster_id(status)?);
        let exposes = |backup: &Backup, volume: &VolumeInfo| {
            (backup.cluster, backup.volume) == (cluster, VolumeId(volume.id))
                && (backup.provenance.was_encrypted != Some(false) || !volume.encryption.is_on())
        };
        secret.retain(|volume| !catalog.list.backups.iter().any(|backup| exposes(backup, volume)));
        let is_of_guest =
            |it: &&GuestBackup| it.cluster == cluster && with_tpm.is_some_and(|guest| guest.name == it.name);
        if let Some(backup) = catalog.guests.backups.iter().rfind(is_of_guest)
            && has_tpm(&store, backup).await?
        {
            with_tpm = None;
        }
    }
    let place = &location.place;
    if let Some(new) = describe(&secret, with_tpm) {
        return Err(plain_text_refusal(place, &new).into());
    }
    observer.notice(&format!("warning: like earlier backups at {place}, this one has {all} in plain text; use a new repository with --key-file"));
    Ok(())
}

fn describe(secret: &[&VolumeInfo], with_tpm: Option<&Guest>) -> Option<String> {
    let volumes = secret.iter().map(|volume| (volume.name.as_str(), volume.encryption.is_on()));
    describe_secrets(volumes, with_tpm.map(|guest| guest.name.clone()).as_slice())
}

/// Under Proxmox VE, the TPM's state is a disk.
async fn has_tpm(store: &Store, backup: &GuestBackup) -> Result<bool, Error> {
    let files = store.repository.guest_files(backup).await.map_err(|cause| store.error(&cause))?.unwrap_or_default();
    Ok(files.iter().any(|file| file.name.starts_with(TPM_PREFIX))
        || backup.disks.iter().any(|disk| disk.target.starts_with("tpmstate")))
}
