//! Turns a stored guest into a guest of this host (docs/design/guest-backups.md#restoring). The caller provides the volumes
//! between [`GuestRestore::plan`] and [`GuestRestore::define`].

use crate::definition::{self, Firmware, Location};
use crate::guest::{FIREWALL, NVRAM, TPM_PREFIX};
use crate::hypervisor::{self, State};
use crate::os::{LibvirtFiles, NewFiles, already_exists};
use crate::{Error, Guest, Observer, Store, error, identity_of, list_guests, short_id};
use xsan_api::client::Client;
use xsan_api::{ClusterStatus, Name};
use xsan_backup::{GuestBackup, GuestFile, Platform};
use xsan_env::os::OsRuntime;
use xsan_env::quote;
use xsan_proxmox::guests::{Config, NewGuest, Placement, number, uuid};
use xsan_types::ErrorKind::{Corrupt, Exists, Invalid, NotFound};
use xsan_virt::definition::{Layer, layers};
use xsan_virt::libvirt::{self, Libvirt};

/// A guest in a backup, a snapshot or a replica.
#[derive(Clone, Debug, Default)]
pub struct StoredGuest {
    /// What runs it.
    pub platform: Platform,
    /// Its name or number at that time.
    pub name: String,
    /// libvirt's domain XML, or Proxmox's configuration.
    pub definition: String,
    /// Its UEFI variables, TPM state and firewall rules.
    pub files: Vec<GuestFile>,
    /// The target and the volume of each stored layer of its disks.
    pub disks: Vec<(String, String)>,
    /// The targets of the other layers.
    pub skipped: Vec<String>,
}

impl From<xsan_api::GuestDefinition> for StoredGuest {
    fn from(
        xsan_api::GuestDefinition { hypervisor, name, definition, disks, files }: xsan_api::GuestDefinition,
    ) -> Self {
        let platform = if hypervisor == "proxmox" { Platform::Proxmox } else { Platform::Libvirt };
        let files =
            files.into_iter().map(|xsan_api::HostFile { name, size, content }| GuestFile { name, size, content });
        Self { platform, name, definition, files: files.collect(), disks, skipped: Vec::new() }
    }
}

impl StoredGuest {
    /// Reads a backup. With `skip_damaged`, it continues without the guest's files if they are damaged.
    pub async fn read(
        store: &Store,
        backup: &GuestBackup,
        skip_damaged: bool,
        observer: &Observer,
    ) -> Result<Self, Error> {
        let files = store.repository.guest_files(backup).await.map_err(|cause| store.error(&cause))?;
        if let Err(fault) = &files {
            let id = short_id(backup.id);
            let text = format!("the UEFI variables, TPM state or firewall rules of backup {id} are damaged: {fault}");
            if !skip_damaged {
                return Err(error(Corrupt, text, "choose another backup, or pass --skip-damaged"));
            }
            observer.notice(&format!("warning: {text}"));
        }
        let GuestBackup { platform, name, definition, disks, skipped, .. } = backup.clone();
        let disks = disks.into_iter().map(|disk| (disk.target, disk.volume)).collect();
        Ok(Self { platform, name, definition, files: files.unwrap_or_default(), disks, skipped })
    }

    /// Whether this host has the guest, under any name.
    pub async fn is_defined_here(&self, status: &ClusterStatus) -> Result<bool, Error> {
        match stopped_guest(status, self).await {
            Err(Error::Refused(cause)) if cause.error_kind() == NotFound => Ok(false),
            found => found.map(|_| true),
        }
    }

    fn has(&self, layer: &Layer) -> bool {
        self.disks.iter().any(|(target, _)| *target == layer.target)
    }
}

/// How a guest is restored. By default it is defined again under its name, on new volumes.
#[derive(Clone, Debug, Default)]
pub struct GuestRestoreOptions {
    /// The name or number of a copy.
    pub name: Option<String>,
    /// Is appended to the names of the new volumes of a libvirt guest.
    pub suffix: Option<String>,
    /// The storage for all disks of a Proxmox guest.
    pub storage: Option<String>,
    /// The caller only needs the definition, so this host needs no libvirt.
    pub is_definition_only: bool,
    /// The volumes exist under the names in [`StoredGuest::disks`].
    pub volumes_exist: bool,
    /// Replace the definition and the files of the guest that has this identity on this host. It keeps its name, and must be shut
    /// off without saved memory. The caller keeps it from starting until [`GuestRestore::define`] has succeeded.
    pub in_place: bool,
    /// The guest continues from its present state: it keeps its generation ID, and replaces the files that it has left here.
    pub is_restart: bool,
}

/// A restore that has passed its checks. Dropping it releases the number of a Proxmox guest.
pub struct GuestRestore {
    /// The name or number of the guest.
    pub name: String,
    /// The volume of each of [`StoredGuest::disks`], in the same order.
    pub volumes: Vec<String>,
    /// It is another guest than the stored one.
    pub is_copy: bool,
    /// What the user must know afterwards.
    pub warnings: Vec<String>,
    host: OnHost,
}

enum OnHost {
    /// `moved` has the target and the volume of each layer that gets a new location.
    Libvirt {
        definition: String,
        moved: Vec<(String, String)>,
        files: NewFiles,
    },
    Proxmox {
        guest: Box<NewGuest>,
        firewall: Option<String>,
    },
}

impl GuestRestore {
    /// Makes every check that needs no restored volume. After an interruption at any later point, it succeeds again, unless a
    /// new guest was defined.
    pub async fn plan(
        status: &ClusterStatus,
        stored: &StoredGuest,
        options: &GuestRestoreOptions,
    ) -> Result<Self, Error> {
        let present = if options.in_place { Some(stopped_guest(status, stored).await?) } else { None };
        if options.volumes_exist {
            stored.disks.iter().try_for_each(|(_, volume)| status.volume(volume).map(drop))?;
        }
        let name = present.as_ref().map(|guest| &guest.name).or(options.name.as_ref()).unwrap_or(&stored.name);
        match stored.platform {
            Platform::Libvirt => Self::of_libvirt(status, stored, name, present.as_ref(), options).await,
            Platform::Proxmox => Self::of_proxmox(status, stored, name, present.as_ref(), options).await,
        }
    }

    async fn of_libvirt(
        status: &ClusterStatus,
        stored: &StoredGuest,
        name: &str,
        present: Option<&Guest>,
        options: &GuestRestoreOptions,
    ) -> Result<Self, Error> {
        if options.storage.is_some() {
            return Err(error(Invalid, "--storage applies only to a guest of Proxmox VE", "use --pool"));
        }
        let is_copy = present.is_none() && name != stored.name;
        let (mut definition, mut warnings) = match options.is_restart {
            true => (definition::named(&stored.definition, name)?, Vec::new()),
            false => with_own_disks(status, stored, Some(name), is_copy, present)?,
        };
        let files = if options.is_definition_only { &[][..] } else { &stored.files };
        let has = |is_it: fn(&str) -> bool| files.iter().any(|file| is_it(&file.name));
        let (has_nvram, has_tpm) = (has(|name| name == NVRAM), has(|name| name.starts_with(TPM_PREFIX)));
        let host = LibvirtFiles::of_this_host();
        let own = present.map(|guest| Firmware::of(&guest.definition).map(|it| host.paths(&it))).transpose()?;
        let firmware = Firmware::of(&definition)?;
        // A stored path is trusted only if the present guest has it too.
        let named = host.paths(&firmware);
        if is_copy || has_nvram && own.as_ref().is_none_or(|own| own.nvram != named.nvram) {
            definition = definition::with_nvram(&definition, &host.nvram(&firmware)?)?;
        }
        if is_copy || has_tpm && own.as_ref().is_none_or(|own| own.tpm != named.tpm) {
            definition = definition::with_default_tpm(&definition)?;
        }
        let firmware = Firmware::of(&definition)?;
        let why =
            if files.len() < stored.files.len() { "a definition does not have" } else { "the recovery point lacks" };
        let lacking = [(&firmware.nvram, has_nvram, "UEFI variables"), (&firmware.tpm, has_tpm, "TPM state")];
        let lacking = lacking.iter().filter(|(location, is_restored, _)| **location != Location::None && !is_restored);
        warnings.extend(lacking.map(|(.., part)| format!("{why} the guest's {part}")));
        if definition.contains(definition::NO_PASSWORD) {
            let advice = "set `passwd` and remove `passwdValidTo` with `virsh edit`";
            warnings.push(format!("the console is locked, because its password was not stored; {advice}"));
        }
        if present.is_none() && !options.is_definition_only {
            check_undefined(&firmware).await?;
        }
        let left = (options.is_restart && own.is_none() && !files.is_empty()).then(|| host.defaults(&firmware));
        let files = host.place(&firmware, files, own.as_ref().or(left.as_ref()))?;
        if let Some(path) = files.adopted.as_ref().or(left.as_ref().and_then(|it| it.nvram.as_ref())) {
            let uses = |guest: &Guest| {
                Firmware::of(&guest.definition).is_ok_and(|it| host.paths(&it).nvram.as_ref() == Some(path))
            };
            if all_guests(status).await?.iter().any(uses) {
                return Err(already_exists(path));
            }
        }
        let volume = |old: &str| {
            let volume = match &options.suffix {
                _ if options.volumes_exist => return Ok(old.to_owned()),
                Some(suffix) => format!("{old}{suffix}"),
                None if is_copy => volume_of_copy(old, &stored.name, name),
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
        let volumes: Vec<String> = stored.disks.iter().map(|(_, old)| volume(old)).collect::<Result<_, _>>()?;
        let mut moved = Vec::from_iter(stored.disks.iter().map(|(target, _)| target.clone()).zip(volumes.clone()));
        if present.is_some() || options.is_restart {
            let layers = layers(&definition)?;
            moved.retain(|(target, volume)| {
                !layers.iter().any(|it| it.target == *target && it.name_in(status).as_ref() == Some(volume))
            });
        }
        Ok(Self {
            name: name.to_owned(),
            volumes,
            is_copy,
            warnings,
            host: OnHost::Libvirt { definition, moved, files },
        })
    }

    async fn of_proxmox(
        status: &ClusterStatus,
        stored: &StoredGuest,
        name: &str,
        present: Option<&Guest>,
        options: &GuestRestoreOptions,
    ) -> Result<Self, Error> {
        let &GuestRestoreOptions { volumes_exist, is_definition_only, .. } = options;
        if is_definition_only && !volumes_exist || options.suffix.is_some() {
            return Err(error(Invalid, "--xml and --suffix do not apply to a guest of Proxmox VE", "omit them"));
        }
        let host = hypervisor::proxmox_host().ok_or_else(|| {
            let advice = "run the command there, or restore its disks as volumes";
            error(Invalid, format!("guest {} needs a host with Proxmox VE", stored.name), advice)
        })?;
        let (number, config) = (number(name)?, Config::parse(&stored.definition));
        let present = present.map(|guest| Config::parse(&guest.definition));
        let is_copy = present.is_none() && number.to_string() != stored.name;
        let placement = Placement {
            number,
            storage: options.storage.as_deref(),
            volumes_exist,
            is_copy,
            present: present.as_ref(),
        };
        let storages = host.storages(&xsan_virt::disk::node_dir(status)?).await?;
        let mut guest = Box::new(NewGuest::plan(&host, (status, &storages), (&config, &stored.disks), &placement)?);
        let firewall = stored.files.iter().find(|file| file.name == FIREWALL);
        let firewall = firewall.map(|file| String::from_utf8_lossy(&file.content).into_owned());
        if present.is_none() && !is_definition_only {
            guest.reserve(firewall.clone()).await?;
        }
        let mut warnings = Vec::from_iter(guest.removed.iter().map(|key| {
            let why = if config.drives().any(|it| it.key == key) {
                "is not in the recovery point"
            } else {
                "belongs to the original"
            };
            format!("{key} {why}, and is only a comment in the configuration")
        }));
        if present.is_none() && config.get("template") == Some("1") {
            warnings.push(format!("the guest was a template; to make it one again, run `qm template {number}`"));
        }
        let volumes = stored.disks.iter().filter_map(|(drive, _)| guest.volume(drive)).collect();
        Ok(Self { name: number.to_string(), volumes, is_copy, warnings, host: OnHost::Proxmox { guest, firewall } })
    }

    /// The pool that Proxmox's storage uses for new volumes.
    pub fn pool(&self) -> Result<Option<String>, Error> {
        match &self.host {
            OnHost::Libvirt { .. } => Ok(None),
            OnHost::Proxmox { guest, .. } => Ok(guest.pool()?),
        }
    }

    /// The definition that uses the volumes, which must exist by now.
    pub async fn definition(&self, client: &Client) -> Result<String, Error> {
        match &self.host {
            OnHost::Libvirt { definition, moved, .. } => {
                relocate(client, &client.status().await?, definition, moved).await
            }
            OnHost::Proxmox { guest, .. } => Ok(guest.configuration.clone()),
        }
    }

    /// Writes the guest's files, and defines it. If only that fails, the files stay for a corrected definition.
    pub async fn define(&mut self, client: &Client, definition: &str) -> Result<(), Error> {
        match &mut self.host {
            OnHost::Libvirt { files, .. } => {
                files.write()?;
                libvirt::define(definition).await
            }
            OnHost::Proxmox { guest, firewall } => Ok(guest.define(client, definition, firewall.clone()).await?),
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

/// The definition of a libvirt guest whose volumes are now in this cluster. `volumes` has pairs of a target and a volume's name.
pub async fn adapt_definition(
    client: &Client,
    definition: &str,
    volumes: &[(&str, String)],
    observer: &Observer,
) -> Result<String, Error> {
    let disks = volumes.iter().map(|(target, volume)| ((*target).to_owned(), volume.clone())).collect();
    let (status, stored) =
        (client.status().await?, StoredGuest { definition: definition.to_owned(), disks, ..Default::default() });
    let (definition, warnings) = with_own_disks(&status, &stored, None, false, None)?;
    warnings.iter().for_each(|warning| observer.notice(&format!("warning: {warning}")));
    relocate(client, &status, &definition, &stored.disks).await
}

/// The definition without what the guest must not have, and warnings about all that the recovery point does not provide.
fn with_own_disks(
    status: &ClusterStatus,
    stored: &StoredGuest,
    name: Option<&str>,
    is_copy: bool,
    present: Option<&Guest>,
) -> Result<(String, Vec<String>), Error> {
    // A definition grants access to the volumes that it names, so it may only keep the access that the guest has.
    let kept = present.map(|guest| layers(&guest.definition)).transpose()?.unwrap_or_default();
    let is_kept = |layer: &Layer| {
        kept.iter().any(|it| it.name_in(status) == layer.name_in(status) && (layer.is_read_only || !it.is_read_only))
    };
    let is_forbidden = |layer: &Layer| {
        !stored.has(layer) && (layer.name_in(status).is_some() && !is_kept(layer) || is_copy && !layer.is_read_only)
    };
    let (mut definition, removed) = definition::restored(&stored.definition, name, is_forbidden)?;
    let lacks = |target: &String, consequence| format!("disk {target} is not in the recovery point{consequence}");
    let mut warnings = Vec::from_iter(removed.iter().map(|target| lacks(target, ", so the guest does not have it")));
    let layers = layers(&definition)?;
    let has = |target: &String| layers.iter().any(|layer| layer.target == *target);
    let foreign = stored.skipped.iter().filter(|target| has(target));
    warnings.extend(foreign.map(|target| lacks(target, "; restore it separately, or remove it from the definition")));
    let unused = stored.disks.iter().filter(|(target, _)| !has(target));
    warnings.extend(
        unused.map(|(target, volume)| format!("the definition does not use volume {volume}, which was {target}")),
    );
    if is_copy {
        let lost;
        (definition, lost) = definition::copied(&definition, &uuid(OsRuntime::current().random_u128()))?;
        warnings.extend(
            lost.iter().map(|device| format!("{device} belongs to the original, so the copy does not have it")),
        );
    }
    warnings.extend(definition::omissions(&definition)?);
    Ok((definition, warnings))
}

async fn relocate(
    client: &Client,
    status: &ClusterStatus,
    xml: &str,
    moved: &[(String, String)],
) -> Result<String, Error> {
    let mut elements = Vec::new();
    for layer in layers(xml)? {
        if let Some((target, volume)) = moved.iter().find(|(target, _)| *target == layer.target) {
            elements
                .push((target.clone(), xsan_virt::guests::element(client, status, volume, layer.is_virtio()).await?));
        }
    }
    definition::relocated(xml, &elements)
}

/// The guests of this host that can be read.
async fn all_guests(status: &ClusterStatus) -> Result<Vec<Guest>, Error> {
    Ok(Guest::describe_all(status, &list_guests().await?.unwrap_or_default()).await?.into_iter().flatten().collect())
}

/// The guest of this host that has the stored one's identity, if it can be replaced.
async fn stopped_guest(status: &ClusterStatus, stored: &StoredGuest) -> Result<Guest, Error> {
    let identity = identity_of(stored.platform, &stored.name, &stored.definition);
    let is_it = |guest: &Guest| match guest.platform() {
        platform if platform != stored.platform => false,
        Platform::Libvirt => guest.identity() == identity,
        Platform::Proxmox => Config::parse(&guest.definition).identities(&guest.name).contains(&identity),
    };
    let found = match Guest::describe(status, &stored.name, false).await {
        Ok(guest) if is_it(&guest) => Some(guest),
        Err(Error::Refused(cause)) if cause.error_kind() != NotFound => return Err(cause.into()),
        // It may have been renamed.
        _ => all_guests(status).await?.into_iter().find(is_it),
    };
    let text = format!("guest {} ({identity}) is not defined on this host", stored.name);
    let guest =
        found.ok_or_else(|| error(NotFound, text, "run the command on its host, or restore it as a new guest"))?;
    guest.check_unlocked()?;
    let name = &guest.name;
    match hypervisor::of_this_host().state(name).await? {
        State::Running | State::Paused => Err(error(Invalid, format!("guest {name} is running"), "shut it down first")),
        State::Saved => {
            let text = format!("guest {name} may have saved memory, which would not match its disks");
            Err(error(Invalid, text, "start it and shut it down, or discard that memory"))
        }
        State::ShutOff | State::Interrupted | State::Migrated => Ok(guest),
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
