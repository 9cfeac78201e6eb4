//! A guest as its hypervisor describes it: its volumes, its definition, and the files that its host has for it.

use crate::definition::{self, Firmware};
use crate::{Error, Store};
use serde::{Deserialize, Serialize};
use xsan_api::ApiError;
use xsan_backup::{Backup, BackupId, Consistency, GuestBackup, GuestDisk, GuestFile, Platform};
use xsan_env::quote;
use xsan_proxmox::guests::Config;
use xsan_types::ErrorKind::{Invalid, Unavailable};
use xsan_types::{ClusterId, VolumeId};

/// The names of a guest's files (docs/format/backup.md#files-of-a-guest).
pub(crate) const NVRAM: &str = "nvram";
const TPM: &str = "tpm";
pub(crate) const TPM_PREFIX: &str = "tpm/";
pub(crate) const FIREWALL: &str = "firewall";

/// A guest of this host. Sent between hosts as JSON: fields are added, never changed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Guest {
    /// Its name.
    pub name: String,
    /// libvirt's domain XML or Proxmox's configuration, including passwords.
    pub definition: String,
    /// The layers of its disks that are volumes of this cluster.
    pub volumes: Vec<GuestVolume>,
    /// The targets of the other layers, except removable media that it cannot write to.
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
    /// The boot of its host in which it was read; 0 if that is unknown.
    #[serde(default)]
    pub boot: u64,
}

/// A disk of a [`Guest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GuestVolume {
    /// The target device, or that of a lower layer, such as `vda[1]`.
    pub target: String,
    /// The volume's name.
    pub name: String,
    /// Its ID.
    pub id: VolumeId,
}

/// A disk that names a volume of this cluster which does not exist.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MisnamedDisk {
    /// The target device.
    pub target: String,
    /// The volume's name in the definition.
    pub name: String,
    /// Release 0.3.0 also reports disks whose serial number is another volume's ID, as it is after every restore.
    pub is_missing: bool,
}

impl MisnamedDisk {
    pub(crate) fn new(target: &str, name: String) -> Self {
        Self { target: target.to_owned(), name, is_missing: true }
    }
}

/// What identifies a guest across renames, migrations and restores: libvirt's UUID, or Proxmox's `uid` or else its number and
/// time of creation. Without these, it is the name.
pub fn identity_of(platform: Platform, name: &str, definition: &str) -> String {
    let identity = match platform {
        Platform::Libvirt => Firmware::of(definition).ok().and_then(|firmware| firmware.uuid),
        Platform::Proxmox => Config::parse(definition).identities(name).into_iter().next(),
    };
    identity.unwrap_or_else(|| name.to_owned())
}

/// The name and the identity of the guest that a definition describes. One of Proxmox VE lacks its `number`.
pub fn described_by(definition: &str, number: &str) -> (String, String) {
    let (platform, name) = match Firmware::of(definition) {
        Ok(firmware) => (Platform::Libvirt, firmware.name),
        Err(_) => (Platform::Proxmox, number.to_owned()),
    };
    let identity = identity_of(platform, &name, definition);
    (name, identity)
}

/// Whether a backup has the UEFI variables and the TPM state that its guest had.
pub(crate) fn has_all_files(backup: &GuestBackup) -> bool {
    backup.skipped.iter().all(|name| name != NVRAM && name != TPM)
}

impl Guest {
    pub(crate) fn new(platform: Platform, name: String, definition: String) -> Self {
        Self { name, definition, is_proxmox: platform == Platform::Proxmox, ..Self::default() }
    }

    /// What runs it.
    pub fn platform(&self) -> Platform {
        if self.is_proxmox { Platform::Proxmox } else { Platform::Libvirt }
    }

    /// See [`identity_of`].
    pub fn identity(&self) -> String {
        identity_of(self.platform(), &self.name, &self.definition)
    }

    /// Whether it has UEFI variables in a file of its host. Under Proxmox VE they are a volume.
    pub fn has_firmware(&self) -> bool {
        !self.is_proxmox && Firmware::of(&self.definition).is_ok_and(|firmware| firmware.nvram.is_in_files())
    }

    /// Its definition without passwords.
    pub fn public_definition(&self) -> Result<String, Error> {
        match self.platform() {
            Platform::Libvirt => definition::without_passwords(&self.definition),
            Platform::Proxmox => Ok(Config::parse(&self.definition).without_password()),
        }
    }

    /// Everything that holds its state, but that no recovery point can contain.
    pub fn omissions(&self) -> Vec<String> {
        let disks = self.skipped.iter().map(|target| format!("disk {target} is not a volume of this cluster"));
        let omissions = Vec::from_iter(disks.chain(self.unsupported.iter().cloned()));
        if omissions.is_empty() && self.volumes.is_empty() {
            vec!["it has no disk to back up".into()]
        } else {
            omissions
        }
    }

    /// Describes the disks that its definition excludes from recovery points.
    pub fn exclusions(&self) -> Vec<String> {
        let config = Config::parse(if self.is_proxmox { &self.definition } else { "" });
        config.drives().filter(|it| it.is_excluded).map(|it| format!("disk {} has backup=0", it.key)).collect()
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

    /// The entry in [`GuestBackup::skipped`] and the description of each part whose files it lacks.
    fn absent_files(&self) -> Vec<(&'static str, &'static str)> {
        let has = |prefix| self.files.iter().any(|file| file.name.starts_with(prefix));
        let nvram = (self.has_firmware() && !has(NVRAM)).then_some((NVRAM, "its UEFI variables"));
        let tpm = (self.has_tpm && !self.is_proxmox && !has(TPM_PREFIX)).then_some((TPM, "the state of its TPM"));
        nvram.into_iter().chain(tpm).collect()
    }

    /// Counts absent files as unread. Only a guest that has never run lacks them for a good reason.
    pub fn expect_files(&mut self) {
        if self.unread.is_empty() {
            self.unread =
                self.absent_files().iter().map(|(_, part)| format!("{part} (its host has no such file)")).collect();
        }
    }

    /// Why some of its files are not in its backup.
    pub fn file_fault(&self) -> Option<ApiError> {
        let text = format!("the backup of guest {} lacks {}", self.name, self.unread.join(", and "));
        (!self.unread.is_empty()).then(|| ApiError::new(Invalid, text, "check that file on the guest's host"))
    }

    /// Why a disk is missing from its backup, if the volume was renamed or deleted.
    pub fn naming_fault(&self) -> Option<ApiError> {
        let (fault, advice) = self.explain(self.misnamed.iter().find(|disk| disk.is_missing)?);
        Some(ApiError::new(Invalid, fault, &advice))
    }

    /// Stores its record, without passwords unless the repository is encrypted. Absent files, and a volume that has none of
    /// `backups`, are listed as skipped.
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
            made_at: 0,
            consistency,
            name: self.name.clone(),
            definition: if store.repository.is_encrypted() {
                self.definition.clone()
            } else {
                self.public_definition()?
            },
            disks: Vec::new(),
            skipped: self.skipped.clone(),
            platform: self.platform(),
            has_files: !self.files.is_empty(),
        };
        for volume in &self.volumes {
            let target = volume.target.clone();
            match backups.iter().rfind(|backup| backup.volume == volume.id) {
                Some(backup) => {
                    guest.made_at = guest.made_at.max(backup.made_at);
                    guest.disks.push(GuestDisk { target, volume: backup.name.clone(), backup: backup.id });
                }
                None => guest.skipped.push(target),
            }
        }
        guest.skipped.extend(self.absent_files().iter().map(|(name, _)| (*name).to_owned()));
        if guest.has_files {
            store.repository.add_guest_files(guest.id, &self.files).await.map_err(|cause| store.error(&cause))?;
        }
        store.repository.add_guest(&guest).await.map_err(|cause| store.error(&cause))?;
        Ok(guest)
    }

    /// The fault of a disk, and its remedy.
    pub(crate) fn explain(&self, MisnamedDisk { target, name, .. }: &MisnamedDisk) -> (String, String) {
        let (guest, edit) = (&self.name, if self.is_proxmox { "qm set" } else { "virsh edit" });
        (
            format!(
                "disk {target} of guest {guest} is not in the guest's backup: its volume {name} was renamed or deleted"
            ),
            format!(
                "see `xsan volume list` and `xsan volume trash`, or correct the disk with `{edit} {}`",
                quote::shell(guest)
            ),
        )
    }
}
