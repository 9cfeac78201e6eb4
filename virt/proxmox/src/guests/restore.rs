//! Creates a guest from its stored configuration, or returns one to that.

use super::config::{Change, snapshots};
use super::{Config, Host, StorageEntry, firewall_file};
use crate::names::{Disk, OWNER_LABEL, invalid};
use crate::os::{Installation, MACHINES};
use std::collections::BTreeMap;
use xsan_api::client::Client;
use xsan_api::{ApiError, ChangeLabels, ClusterStatus};
use xsan_env::process::Process;
use xsan_types::ErrorKind::Exists;

/// Begins a configuration that only reserves its number. The process of the restore follows.
const RESERVATION: &str = "lock: create\n#xsan restore ";

/// A guest that is being restored.
pub struct NewGuest {
    host: Host,
    number: u32,
    /// The new disk of each drive.
    disks: BTreeMap<String, (StorageEntry, Disk)>,
    /// The configuration that names those disks.
    pub configuration: String,
    /// The keys of the settings that are only comments in it.
    pub removed: Vec<String>,
    is_reserved: bool,
}

/// Where a guest is restored.
pub struct Placement<'a> {
    /// Its number.
    pub number: u32,
    /// The storage for all its disks. By default, each stays on its former one.
    pub storage: Option<&'a str>,
    /// Its volumes exist under their given names. Otherwise free names are chosen.
    pub volumes_exist: bool,
    /// It is to run beside its original.
    pub is_copy: bool,
    /// The configuration that it replaces.
    pub present: Option<&'a Config>,
}

impl NewGuest {
    /// Chooses a disk for each pair of a drive and its volume, on the `storages` of this cluster. It writes nothing.
    pub fn plan(
        host: &Host,
        (status, storages): (&ClusterStatus, &[StorageEntry]),
        (config, drives): (&Config, &[(String, String)]),
        &Placement { number, storage, volumes_exist, is_copy, present }: &Placement<'_>,
    ) -> Result<Self, ApiError> {
        let mut disks: BTreeMap<String, (StorageEntry, Disk)> = BTreeMap::new();
        for (key, volume) in drives {
            let drive = config.drives().find(|drive| drive.key == *key);
            let former = drive.as_ref().and_then(|drive| drive.disk());
            let (id, former) = former.ok_or_else(|| invalid(format!("the configuration has no disk {key:?}"), ""))?;
            let id = storage.unwrap_or(id);
            let chosen = if volumes_exist {
                // Only the present configuration knows whether it is a linked clone.
                let mut drives = present.iter().flat_map(|present| present.drives());
                let used = drives.find(|drive| drive.volume(storages).as_ref() == Some(volume));
                let (id, used) =
                    used.as_ref().and_then(|drive| drive.disk()).map_or((id, None), |it| (it.0, Some(it.1)));
                let found = storages.iter().filter_map(|entry| Some((entry, Disk::of_volume(&entry.prefix, volume)?)));
                let (entry, disk) = found.max_by_key(|(entry, _)| entry.id == id).ok_or_else(|| {
                    let text = format!("volume {volume} is not a disk of any storage of this host");
                    invalid(text, "add a storage with that `xsan-prefix` with `pvesm add xsan`")
                })?;
                (entry.clone(), used.unwrap_or(disk))
            } else {
                let entry = storages.iter().find(|entry| entry.id == id).ok_or_else(|| {
                    let text = format!("this host has no storage {id:?} that uses this XSAN cluster");
                    invalid(text, "choose one from `pvesm status` with --storage, or add it with `pvesm add xsan`")
                })?;
                let is_free = |disk: &Disk| {
                    let is_chosen = disks.values().any(|(other, it)| other.prefix == entry.prefix && it == disk);
                    !is_chosen && !disk.volume(&entry.prefix).is_ok_and(|name| status.volume(&name).is_ok())
                };
                let labels = [former.label].into_iter().chain((0..u32::MAX).map(|index| format!("disk-{index}")));
                let mut free = labels.map(|label| Disk { template: None, is_template: false, guest: number, label });
                let disk = free.find(is_free).ok_or_else(|| invalid("no name is free for a disk".into(), ""))?;
                disk.volume(&entry.prefix)?;
                (entry.clone(), disk)
            };
            disks.insert(key.clone(), chosen);
        }
        let sources =
            &disks.iter().map(|(key, (storage, disk))| (key.clone(), format!("{}:{disk}", storage.id))).collect();
        let change = Change { number, sources, storage, is_copy, present, now_millis: host.env.wall_millis() };
        let (configuration, removed) = config.restored(&change, || host.env.random_u128());
        Ok(Self { host: host.clone(), number, disks, configuration, removed, is_reserved: false })
    }

    /// Reserves its number with a locked configuration, until it is defined or dropped. It takes over what a killed restore has
    /// left. `firewall` has the rules that it will get.
    pub async fn reserve(&mut self, firewall: Option<String>) -> Result<(), ApiError> {
        let number = self.number;
        let reserved = self.host.with_files(move |files| {
            let name = format!("{MACHINES}/{number}.conf");
            files.numbers()?;
            let holder = files.read(&name)?.and_then(|text| Process::parse(text.strip_prefix(RESERVATION)?.trim()));
            if holder.is_some_and(|holder| holder.is_running() == Some(false)) {
                files.remove(&name);
            }
            if files.is_taken(number)? {
                let advice = "restore a copy with --vmid NUMBER, or remove that guest first";
                return Err(ApiError::new(Exists, format!("guest {number} already exists"), advice));
            }
            if files.read(&firewall_file(number))?.is_some_and(|rules| Some(rules) != firewall) {
                let path = files.dir.join(firewall_file(number));
                let text = format!("{} has the firewall rules of a former guest {number}", path.display());
                return Err(ApiError::new(Exists, text, "remove that file, or choose another number with --vmid"));
            }
            let own = i32::try_from(std::process::id()).ok().and_then(Process::with_id);
            files.create(
                &name,
                format!("{RESERVATION}{}\n", own.map(|it| it.to_string()).unwrap_or_default()).as_bytes(),
            )
        });
        reserved.await?;
        self.is_reserved = true;
        Ok(())
    }

    /// The volume of a drive.
    pub fn volume(&self, drive: &str) -> Option<String> {
        self.disks.get(drive).and_then(|(storage, disk)| disk.volume(&storage.prefix).ok())
    }

    /// The pool that its storages use for new volumes.
    ///
    /// # Errors
    /// They use different ones.
    pub fn pool(&self) -> Result<Option<String>, ApiError> {
        let mut pools = self.disks.values().map(|(storage, _)| &storage.pool);
        let first = pools.next().cloned().flatten();
        match pools.all(|pool| *pool == first) {
            true => Ok(first),
            false => {
                Err(invalid("the guest's storages use different pools".into(), "choose one with --storage or --pool"))
            }
        }
    }

    /// Gives the restored volumes to their storages, and writes the firewall rules and the configuration.
    pub async fn define(&mut self, client: &Client, text: &str, firewall: Option<String>) -> Result<(), ApiError> {
        for (storage, disk) in self.disks.values() {
            let storage_id = storage.id.clone();
            let owner =
                self.host.with_files(|files| Installation { dir: files.dir.clone(), storage: storage_id }.owner());
            let Some(owner) = owner.await? else { continue };
            let request = ChangeLabels { labels: [(OWNER_LABEL.to_owned(), Some(owner))].into(), ..Default::default() };
            // Without the label, the storage takes the disk at its first use, because the configuration names it.
            let _ = client.label_volume(&disk.volume(&storage.prefix)?, &request).await;
        }
        let (number, text) = (self.number, text.to_owned());
        let written = self.host.with_files(move |files| {
            let name = format!("{MACHINES}/{number}.conf");
            firewall.iter().try_for_each(|rules| files.replace(&firewall_file(number), rules))?;
            files.replace(&name, &(text + &snapshots(&files.read(&name)?.unwrap_or_default())))
        });
        written.await?;
        self.is_reserved = false;
        Ok(())
    }
}

impl Drop for NewGuest {
    fn drop(&mut self) {
        if self.is_reserved {
            self.host.files.remove(&format!("{MACHINES}/{}.conf", self.number));
        }
    }
}
