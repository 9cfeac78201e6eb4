//! Turns the backup of a guest into a guest of this host (docs/design/guest-backups.md#restoring). The caller restores the volumes
//! between [`GuestRestore::plan`] and [`GuestRestore::define`].

use crate::definition::{self, Firmware, Location, adapt_definition};
use crate::guest::{FIREWALL, NVRAM, TPM_PREFIX};
use crate::os::{LibvirtFiles, NewFile};
use crate::{Error, Observer, Store, error, hypervisor, short_id};
use xsan_api::client::Client;
use xsan_api::{ClusterStatus, Name};
use xsan_backup::{GuestBackup, GuestFile, Platform};
use xsan_env::quote;
use xsan_proxmox::guests::{Config, NewGuest, number, uuid};
use xsan_types::ErrorKind::{Corrupt, Exists, Invalid, NotFound};
use xsan_virt::libvirt::{self, Libvirt};

/// How a guest is restored.
#[derive(Clone, Debug, Default)]
pub struct GuestRestoreOptions {
    /// The name or number of a copy.
    pub name: Option<String>,
    /// Is appended to the names of the volumes of a libvirt guest.
    pub suffix: Option<String>,
    /// The storage for all disks of a Proxmox guest.
    pub storage: Option<String>,
    /// The caller only writes the definition to a file, so this host needs no hypervisor.
    pub is_definition_only: bool,
    /// Continue without the guest's files if they are damaged.
    pub skip_damaged: bool,
}

/// A restore whose names are known to be free. Dropping it releases the number of a Proxmox guest.
pub struct GuestRestore {
    /// The name or number of the new guest.
    pub name: String,
    /// The new volume of each disk of the backup, in the same order.
    pub volumes: Vec<String>,
    /// What the user must know afterwards.
    pub warnings: Vec<String>,
    host: OnHost,
}

enum OnHost {
    Libvirt { definition: String, targets: Vec<String>, files: Vec<NewFile> },
    Proxmox { guest: Box<NewGuest>, is_copy: bool, firewall: Option<Vec<u8>> },
}

impl GuestRestore {
    /// Makes every check that needs no restored volume.
    pub async fn plan(
        store: &Store,
        status: &ClusterStatus,
        backup: &GuestBackup,
        options: &GuestRestoreOptions,
    ) -> Result<Self, Error> {
        let files = match store.repository.guest_files(backup).await.map_err(|cause| store.error(&cause))? {
            Err(fault) if !options.skip_damaged && !options.is_definition_only => {
                let (id, advice) = (short_id(backup.id), "choose another backup, or pass --skip-damaged");
                let text =
                    format!("the UEFI variables, TPM state or firewall rules of backup {id} are damaged: {fault}");
                return Err(error(Corrupt, text, advice));
            }
            files => files,
        };
        let damage = files.as_ref().err().map(|fault| format!("the guest's files were not restored: {fault}"));
        let (name, files) = (options.name.as_deref().unwrap_or(&backup.name), files.unwrap_or_default());
        let mut this = match backup.platform {
            Platform::Libvirt => Self::of_libvirt(store, status, backup, name, files, options).await?,
            Platform::Proxmox => Self::of_proxmox(store, status, backup, name, files, options).await?,
        };
        this.warnings.extend(damage);
        Ok(this)
    }

    async fn of_libvirt(
        store: &Store,
        status: &ClusterStatus,
        backup: &GuestBackup,
        name: &str,
        files: Vec<GuestFile>,
        options: &GuestRestoreOptions,
    ) -> Result<Self, Error> {
        if options.storage.is_some() {
            return Err(error(Invalid, "--storage applies only to a guest of Proxmox VE", "use --pool"));
        }
        let (is_copy, host) = (name != backup.name, LibvirtFiles::of_this_host());
        let targets = Vec::from_iter(backup.disks.iter().map(|disk| disk.target.as_str()));
        let mut definition = match is_copy {
            true => definition::copied(&backup.definition, name, &uuid(store.env.random_u128()), &targets)?,
            false => backup.definition.clone(),
        };
        let firmware = Firmware::of(&definition)?;
        if firmware.name != name {
            return Err(error(Corrupt, format!("the stored definition is not that of guest {name}"), ""));
        }
        let has = |is_it: fn(&str) -> bool| !options.is_definition_only && files.iter().any(|file| is_it(&file.name));
        let (has_nvram, has_tpm) = (has(|name| name == NVRAM), has(|name| name.starts_with(TPM_PREFIX)));
        if is_copy || has_nvram || has_tpm {
            definition = definition::with_own_files(&definition, &host.nvram(&firmware)?)?;
        }
        let mut warnings = Vec::from_iter(backup.skipped.iter().map(|target| match is_copy {
            true => format!("disk {target} is not in the backup, so the copy does not have it"),
            false => {
                format!("disk {target} is not in the backup; restore it separately, or remove it from the definition")
            }
        }));
        let why =
            if options.is_definition_only && backup.has_files { "--xml does not restore" } else { "the backup lacks" };
        let lacking = [(&firmware.nvram, has_nvram, "UEFI variables"), (&firmware.tpm, has_tpm, "TPM state")];
        let lacking = lacking.iter().filter(|(location, is_restored, _)| **location != Location::None && !is_restored);
        warnings.extend(lacking.map(|(.., part)| format!("{why} the guest's {part}")));
        let secret = firmware.tpm_secret.iter().filter(|_| has_tpm);
        warnings
            .extend(secret.map(|secret| format!("the TPM state is encrypted, and needs the libvirt secret {secret}")));
        if definition.contains(definition::NO_PASSWORD) {
            let advice = "set `passwd` and remove `passwdValidTo` with `virsh edit`";
            warnings.push(format!("the console is locked, because a plain repository stores no passwords; {advice}"));
        }
        let mut placed = Vec::new();
        if !options.is_definition_only {
            check_undefined(&firmware).await?;
            placed = host.place(&firmware, files)?;
        }
        let volume = |old: &str| {
            let volume = match &options.suffix {
                Some(suffix) => format!("{old}{suffix}"),
                None if is_copy => volume_of_copy(old, &backup.name, name),
                None => old.to_owned(),
            };
            if let Err(why) = volume.parse::<Name>() {
                return Err(error(Invalid, format!("volume {volume:?}: {why}"), "choose other names with --suffix"));
            }
            if status.volume(&volume).is_ok() {
                let next = "delete or rename it, or restore under other names with --suffix=-restored";
                return Err(error(Exists, format!("volume {volume} already exists"), next));
            }
            Ok(volume)
        };
        let volumes: Vec<String> = backup.disks.iter().map(|disk| volume(&disk.volume)).collect::<Result<_, _>>()?;
        let host =
            OnHost::Libvirt { definition, targets: targets.into_iter().map(str::to_owned).collect(), files: placed };
        Ok(Self { name: name.to_owned(), volumes, warnings, host })
    }

    async fn of_proxmox(
        store: &Store,
        status: &ClusterStatus,
        backup: &GuestBackup,
        name: &str,
        files: Vec<GuestFile>,
        options: &GuestRestoreOptions,
    ) -> Result<Self, Error> {
        if options.is_definition_only || options.suffix.is_some() {
            return Err(error(Invalid, "--xml and --suffix do not apply to a guest of Proxmox VE", "omit them"));
        }
        let host = hypervisor::proxmox_host().ok_or_else(|| {
            let advice = format!("run the command there, or restore its disks with `{}`", store.commands.restore("ID"));
            error(Invalid, format!("guest {} needs a host with Proxmox VE", backup.name), &advice)
        })?;
        let (number, config) = (number(name)?, Config::parse(&backup.definition));
        let drives = Vec::from_iter(backup.disks.iter().map(|disk| disk.target.as_str()));
        let omitted = config.drives().filter(|drive| !drives.contains(&drive.key));
        let mut warnings = Vec::from_iter(omitted.map(|drive| {
            format!("disk {} is not in the backup, and is only a comment in the configuration", drive.key)
        }));
        if config.get("template") == Some("1") {
            warnings.push(format!("the guest was a template; to make it one again, run `qm template {number}`"));
        }
        let storages = host.storages(&xsan_virt::disk::node_dir(status)?).await?;
        let guest =
            NewGuest::reserve(&host, number, config, &drives, (&storages, options.storage.as_deref()), status).await?;
        let volumes = drives.iter().filter_map(|drive| guest.volume(drive)).collect();
        let firewall = files.into_iter().find(|file| file.name == FIREWALL).map(|file| file.content);
        let host = OnHost::Proxmox { guest: Box::new(guest), is_copy: number.to_string() != backup.name, firewall };
        Ok(Self { name: number.to_string(), volumes, warnings, host })
    }

    /// The pool that Proxmox's storage uses for new volumes.
    pub fn pool(&self) -> Result<Option<String>, Error> {
        match &self.host {
            OnHost::Libvirt { .. } => Ok(None),
            OnHost::Proxmox { guest, .. } => Ok(guest.pool()?),
        }
    }

    /// The definition that uses the restored volumes.
    pub async fn definition(&self, client: &Client, observer: &Observer) -> Result<String, Error> {
        match &self.host {
            OnHost::Libvirt { definition, targets, .. } => {
                let disks = Vec::from_iter(targets.iter().map(String::as_str).zip(self.volumes.iter().cloned()));
                adapt_definition(client, definition, &disks, observer).await
            }
            OnHost::Proxmox { guest, is_copy, .. } => Ok(guest.configuration(*is_copy)),
        }
    }

    /// Writes the guest's files, and defines it. If only that fails, the files stay for a corrected definition.
    pub async fn define(&mut self, client: &Client, definition: &str) -> Result<(), Error> {
        match &mut self.host {
            OnHost::Libvirt { files, .. } => {
                files.iter().try_for_each(NewFile::write)?;
                libvirt::define(definition).await
            }
            OnHost::Proxmox { guest, firewall, .. } => Ok(guest.define(client, definition, firewall.take()).await?),
        }
    }

    /// The command that defines the guest from a file.
    pub fn define_command(&self, file: &std::path::Path) -> String {
        match self.host {
            OnHost::Libvirt { .. } => format!("virsh define {}", quote::shell(file)),
            OnHost::Proxmox { .. } => format!("cp -n {} /etc/pve/qemu-server/{}.conf", quote::shell(file), self.name),
        }
    }

    /// The command that starts the guest.
    #[must_use]
    pub fn start_command(&self) -> String {
        let program = if matches!(self.host, OnHost::Libvirt { .. }) { "virsh" } else { "qm" };
        format!("{program} start {}", quote::shell(&self.name))
    }
}

/// libvirt would replace the definition of a guest that has the same name and UUID.
async fn check_undefined(firmware: &Firmware) -> Result<(), Error> {
    let libvirt = libvirt::connect().await?;
    let mut exists = libvirt.domains().await?.contains(&firmware.name);
    if let Some(uuid) = firmware.uuid.as_ref().filter(|_| !exists) {
        exists = match libvirt.state(uuid).await {
            Err(Error::Refused(cause)) if cause.error_kind() == NotFound => false,
            state => state.map(|_| true)?,
        };
    }
    if !exists {
        return Ok(());
    }
    let text = format!("guest {} already exists, or another one has its UUID", firmware.name);
    Err(error(
        Exists,
        text,
        "restore a copy with --name NAME, or remove that guest first with `virsh undefine --nvram`",
    ))
}

/// `web1-root` becomes `web2-root`, and `data` becomes `data-web2`.
fn volume_of_copy(volume: &str, original: &str, copy: &str) -> String {
    match volume.strip_prefix(original).filter(|rest| rest.is_empty() || rest.starts_with(['-', '.'])) {
        Some(rest) => format!("{copy}{rest}"),
        None => format!("{volume}-{copy}"),
    }
}
