//! Creates a guest from its backup.

use super::{Config, Host, StorageEntry, firewall_file};
use crate::names::{Disk, OWNER_LABEL, invalid};
use crate::os::{Installation, MACHINES};
use std::collections::BTreeMap;
use xsan_api::client::Client;
use xsan_api::{ApiError, ChangeLabels, ClusterStatus};
use xsan_types::ErrorKind::Exists;

/// A guest that is being restored. Its number is reserved by a locked configuration, until this is defined or dropped.
pub struct NewGuest {
    host: Host,
    number: u32,
    config: Config,
    /// The new disk of each drive.
    disks: BTreeMap<String, (StorageEntry, Disk)>,
    /// The one that the user has chosen.
    storage: Option<String>,
    is_reserved: bool,
}

impl NewGuest {
    /// Reserves the number, and chooses a disk for each of `drives`, on `storage` or else on its former one.
    pub async fn reserve(
        host: &Host,
        number: u32,
        config: Config,
        drives: &[&str],
        (storages, storage): (&[StorageEntry], Option<&str>),
        status: &ClusterStatus,
    ) -> Result<Self, ApiError> {
        let mut disks: BTreeMap<String, (StorageEntry, Disk)> = BTreeMap::new();
        for key in drives {
            let drive = config.drives().find(|drive| drive.key == *key);
            let former = drive.as_ref().and_then(|drive| drive.disk());
            let (id, former) = former.ok_or_else(|| invalid(format!("the configuration has no disk {key:?}"), ""))?;
            let id = storage.unwrap_or(id);
            let entry = storages.iter().find(|entry| entry.id == id).ok_or_else(|| {
                let text = format!("this host has no storage {id:?} that uses this XSAN cluster");
                invalid(text, "choose one from `pvesm status` with --storage, or add it with `pvesm add xsan`")
            })?;
            let is_free = |disk: &Disk| {
                let is_chosen = disks.values().any(|(other, it)| other.prefix == entry.prefix && it == disk);
                !is_chosen && !disk.volume(&entry.prefix).is_ok_and(|name| status.volume(&name).is_ok())
            };
            let labels = [former.label].into_iter().chain((0..u32::MAX).map(|index| format!("disk-{index}")));
            let mut candidates = labels.map(|label| Disk { template: None, is_template: false, guest: number, label });
            let disk = candidates.find(is_free).ok_or_else(|| invalid("no name is free for a disk".into(), ""))?;
            disk.volume(&entry.prefix)?;
            disks.insert((*key).to_owned(), (entry.clone(), disk));
        }
        let reserved = host.with_files(move |files| {
            files.numbers()?;
            if files.is_taken(number)? {
                let advice = "restore a copy with --vmid NUMBER, or remove that guest first";
                return Err(ApiError::new(Exists, format!("guest {number} already exists"), advice));
            }
            if files.read(&firewall_file(number))?.is_some() {
                let path = files.dir.join(firewall_file(number));
                let text = format!("{} has the firewall rules of a former guest {number}", path.display());
                return Err(ApiError::new(Exists, text, "remove that file, or choose another number with --vmid"));
            }
            files.create(&format!("{MACHINES}/{number}.conf"), b"lock: create\n")
        });
        reserved.await?;
        Ok(Self { host: host.clone(), number, config, disks, storage: storage.map(str::to_owned), is_reserved: true })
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

    /// The configuration that names its restored volumes.
    pub fn configuration(&self, is_copy: bool) -> String {
        let sources = self.disks.iter().map(|(key, (storage, disk))| (key.clone(), format!("{}:{disk}", storage.id)));
        self.config.restored(self.number, (&sources.collect(), self.storage.as_deref()), is_copy, || {
            self.host.env.random_u128()
        })
    }

    /// Gives the restored volumes to their storages, and writes the firewall rules and the configuration.
    pub async fn define(&mut self, client: &Client, text: &str, firewall: Option<Vec<u8>>) -> Result<(), ApiError> {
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
            firewall.iter().try_for_each(|rules| files.create(&firewall_file(number), rules))?;
            files.replace(&format!("{MACHINES}/{number}.conf"), &text)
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
