//! A guest as its hypervisor describes it: its volumes, its definition, and the files that its host has for it.

use crate::{Error, Store, definition};
use serde::{Deserialize, Serialize};
use xsan_api::{ApiError, command};
use xsan_backup::{Backup, BackupId, Consistency, GuestBackup, GuestDisk, GuestFile, Platform};
use xsan_env::quote;
use xsan_proxmox::guests::Config;
use xsan_types::ErrorKind::{Invalid, Unavailable};
use xsan_types::{ClusterId, VolumeId};
use xsan_virt::guests::MisnamedDisk;

/// The names of a guest's files (docs/format/backup.md#files-of-a-guest).
pub(crate) const NVRAM: &str = "nvram";
pub(crate) const TPM_PREFIX: &str = "tpm/";
pub(crate) const FIREWALL: &str = "firewall";

/// A guest of this host. Sent between hosts as JSON: fields are added, never changed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Guest {
    /// Its name.
    pub name: String,
    /// libvirt's domain XML or Proxmox's configuration, including passwords.
    pub definition: String,
    /// Its disks that are volumes of this cluster.
    pub volumes: Vec<GuestVolume>,
    /// The target devices of its other disks, except removable media.
    pub skipped: Vec<String>,
    /// Its disks whose volumes were renamed or deleted.
    pub misnamed: Vec<MisnamedDisk>,
    /// It runs, or is paused.
    pub is_active: bool,
    /// It is paused.
    pub is_paused: bool,
    /// It is a guest of Proxmox VE.
    pub is_proxmox: bool,
    /// The operation for which Proxmox VE has locked it.
    pub lock: Option<String>,
    /// Its backups have the state of a TPM.
    pub has_tpm: bool,
    /// What no backup can contain, besides the skipped disks.
    pub unsupported: Vec<String>,
    /// What its host stores for it, if that was asked for.
    pub files: Vec<GuestFile>,
    /// The files that could not be read, and why.
    pub unread: Vec<String>,
}

/// A disk of a [`Guest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GuestVolume {
    /// The target device.
    pub target: String,
    /// The volume's name.
    pub name: String,
    /// Its ID.
    pub id: VolumeId,
}

impl Guest {
    pub(crate) fn new(platform: Platform, name: String, definition: String) -> Self {
        Self { name, definition, is_proxmox: platform == Platform::Proxmox, ..Self::default() }
    }

    /// What no backup of it can contain.
    pub fn omissions(&self) -> Vec<String> {
        let disks = self.skipped.iter().map(|target| format!("disk {target} is not a volume of this cluster"));
        let omissions = Vec::from_iter(disks.chain(self.unsupported.iter().cloned()));
        if omissions.is_empty() && self.volumes.is_empty() {
            vec!["it has no disk to back up".into()]
        } else {
            omissions
        }
    }

    /// Fails while Proxmox VE changes the guest: its disks and its configuration may not match then.
    pub fn check_unlocked(&self) -> Result<(), ApiError> {
        let Some(lock) = &self.lock else { return Ok(()) };
        let advice = format!("wait for that task; if none is running, run `qm unlock {}`", quote::shell(&self.name));
        Err(ApiError::new(Unavailable, format!("Proxmox has locked guest {} ({lock})", self.name), &advice))
    }

    /// Fails unless snapshots that were created since `before` was read are those of this guest's disks.
    pub fn check_unchanged(&self, before: &Self) -> Result<(), ApiError> {
        self.check_unlocked()?;
        let disks = |guest: &Self| Vec::from_iter(guest.volumes.iter().map(|it| (it.target.clone(), it.id)));
        if disks(self) == disks(before) {
            return Ok(());
        }
        Err(ApiError::new(
            Unavailable,
            format!("the disks of guest {} changed during its snapshots", self.name),
            "try again",
        ))
    }

    /// Why some of its files are not in its backup.
    pub fn file_fault(&self) -> Option<ApiError> {
        let text = format!("the backup of guest {} lacks {}", self.name, self.unread.join(", and "));
        (!self.unread.is_empty()).then(|| ApiError::new(Invalid, text, "check that file on the guest's host"))
    }

    /// What renaming or deleting a volume has done to a backup of `volumes`: a disk is missing, or has another one's data.
    pub fn naming_fault(&self, volumes: &[VolumeId]) -> Option<ApiError> {
        // A volume that was replaced on purpose has left the schedule.
        let is_displaced =
            |disk: &MisnamedDisk| disk.original.as_ref().is_some_and(|(id, _)| volumes.contains(&VolumeId(*id)));
        let (fault, advice) = self.explain(self.misnamed.iter().find(|disk| disk.is_missing || is_displaced(disk))?);
        Some(ApiError::new(Invalid, fault, &advice))
    }

    /// Stores its record, without passwords unless the repository is encrypted. A volume that has none of `backups` is listed as skipped.
    pub async fn store(
        &self,
        store: &Store,
        cluster: ClusterId,
        backups: &[Backup],
        consistency: Consistency,
    ) -> Result<GuestBackup, Error> {
        let mut guest = GuestBackup {
            id: BackupId(store.env.random_u128()),
            cluster,
            made_at: backups.first().map_or(0, |backup| backup.made_at),
            consistency,
            name: self.name.clone(),
            definition: match (store.repository.is_encrypted(), self.is_proxmox) {
                (true, _) => self.definition.clone(),
                (false, true) => Config::parse(&self.definition).without_password(),
                (false, false) => definition::without_passwords(&self.definition)?,
            },
            disks: Vec::new(),
            skipped: self.skipped.clone(),
            platform: if self.is_proxmox { Platform::Proxmox } else { Platform::Libvirt },
            has_files: !self.files.is_empty(),
        };
        for volume in &self.volumes {
            let target = volume.target.clone();
            match backups.iter().rfind(|backup| backup.volume == volume.id) {
                Some(backup) => guest.disks.push(GuestDisk { target, volume: backup.name.clone(), backup: backup.id }),
                None => guest.skipped.push(target),
            }
        }
        if guest.has_files {
            store.repository.add_guest_files(guest.id, &self.files).await.map_err(|cause| store.error(&cause))?;
        }
        store.repository.add_guest(&guest).await.map_err(|cause| store.error(&cause))?;
        Ok(guest)
    }

    /// The fault of a disk, and its remedy.
    pub(crate) fn explain(
        &self,
        MisnamedDisk { target, name, is_missing, original }: &MisnamedDisk,
    ) -> (String, String) {
        let (guest, edit) = (&self.name, if self.is_proxmox { "qm set" } else { "virsh edit" });
        let (disk, edit) = (format!("disk {target} of guest {guest}"), format!("`{edit} {}`", quote::shell(guest)));
        match original {
            Some((_, renamed)) if *is_missing => (
                format!("{disk} is not in the guest's backup: its volume {name} was renamed to {renamed}"),
                format!("run `{}`, or correct the disk with {edit}", command!("volume rename {} {}", renamed, name)),
            ),
            Some((_, renamed)) => (
                format!(
                    "{disk} was defined for the volume that is now named {renamed}, and another one has its name {name}"
                ),
                format!("restore the names of the volumes, or correct the disk's source and serial number with {edit}"),
            ),
            None => (
                format!("{disk} is not in the guest's backup: its volume {name} was renamed or deleted"),
                format!("see `xsan volume list` and `xsan volume trash`, or correct the disk with {edit}"),
            ),
        }
    }
}
