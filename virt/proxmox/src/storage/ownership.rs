//! Which volumes a storage owns (docs/design/ownership.md#proxmox-ve).

use super::{STATUS_TIMEOUT, Storage};
use crate::names::{Disk, OWNER_LABEL as LABEL, invalid};
use std::collections::BTreeSet;
use xsan_api::{ApiError, ChangeLabels, Labels, VolumeSummary, command};
use xsan_env::quote;

fn owner_of(volume: &VolumeSummary) -> Option<&String> {
    volume.labels.labels.get(LABEL)
}

impl Storage {
    /// Checks a new storage, and gives it a new owner ID, or the `former` one of a storage whose disks it takes over.
    pub async fn add(&self, former: Option<String>) -> Result<(), ApiError> {
        self.check().await?;
        let volumes = self.with_prefix().await?;
        let owned: Vec<_> = volumes.iter().filter_map(|(_, it)| Some((&it.name, owner_of(it)?))).collect();
        if let Some((name, owner)) = owned.first()
            && owned.iter().all(|(_, owner)| Some(*owner) != former.as_ref())
        {
            let advice = format!(
                "choose another `--xsan-prefix`; if that storage no longer exists, take over its disks with `--xsan-owner {}`",
                quote::shell(owner)
            );
            return Err(invalid(format!("the volume {name} belongs to another storage with this prefix"), &advice));
        }
        self.installation.set_owner(&former.unwrap_or_else(|| self.new_owner()), true)
    }

    fn new_owner(&self) -> String {
        format!("{:032x}", self.env.random_u128())
    }

    /// A storage that an older release has added gets its ID here.
    fn owner(&self) -> Result<String, ApiError> {
        if self.installation.owner()?.is_none() {
            self.installation.set_owner(&self.new_owner(), false)?;
        }
        let empty = || format!("{} is empty", self.installation.owner_file().display());
        self.installation.owner()?.ok_or_else(|| invalid(empty(), "try again; if it stays empty, delete it"))
    }

    async fn with_prefix(&self) -> Result<Vec<(Disk, VolumeSummary)>, ApiError> {
        let volumes = self.client.list_volumes().await?;
        Ok(volumes.into_iter().filter_map(|it| Some((Disk::of_volume(&self.prefix, &it.name)?, it))).collect())
    }

    /// The labels of a new volume.
    pub(super) fn labels(&self) -> Result<Labels, ApiError> {
        Ok(Labels { labels: [(LABEL.to_owned(), self.owner()?)].into(), ..Labels::default() })
    }

    /// The names of its volumes.
    pub(super) async fn owned(&self) -> Result<BTreeSet<String>, ApiError> {
        let mut volumes = self.with_prefix().await?;
        let are_labeled = volumes.iter().all(|(_, volume)| owner_of(volume).is_some());
        let configured = if are_labeled { BTreeSet::new() } else { self.installation.configured_disks()? };
        let own = self.installation.owner()?;
        volumes.retain(|(disk, volume)| match owner_of(volume) {
            None => configured.contains(&disk.name()),
            owner => owner == own.as_ref(),
        });
        Ok(volumes.into_iter().map(|(_, volume)| volume.name).collect())
    }

    /// Fails unless the storage owns the disk. Returns whether its volume still needs the label.
    pub(super) async fn check_owner(&self, disk: &Disk) -> Result<bool, ApiError> {
        let name = disk.volume(&self.prefix)?;
        let reason = match owner_of(&self.client.show_volume(&name).await?) {
            Some(owner) if Some(owner) == self.installation.owner()?.as_ref() => return Ok(false),
            Some(_) => "belongs to another storage",
            None if self.installation.configured_disks()?.contains(&disk.name()) => return Ok(true),
            None => "has no owner, and no guest here has it",
        };
        let own = self.owner()?;
        let advice = format!(
            "if no other storage uses it, take it over with `{}`",
            command!("volume label {} {}={}", name, LABEL, own)
        );
        Err(invalid(format!("the volume {name} {reason}"), &advice))
    }

    /// Precedes every use or change of a disk. Returns the name of its volume.
    pub(super) async fn claim(&self, disk: &Disk) -> Result<String, ApiError> {
        let name = disk.volume(&self.prefix)?;
        // A guest does not depend on the label, because its configuration names the disk. The next use tries again.
        if self.check_owner(disk).await?
            && let Ok(Labels { labels, .. }) = self.labels()
        {
            let labels = labels.into_iter().map(|(key, value)| (key, Some(value))).collect();
            let request = ChangeLabels { labels, ..ChangeLabels::default() };
            let _ = self.client.label_volume(&name, &request).await;
        }
        Ok(name)
    }

    /// Whether a volume is known to have another owner. An unused device must be removable while the daemon is down.
    pub(super) async fn is_foreign(&self, volume: &str) -> bool {
        let Ok(own) = self.installation.owner() else { return false };
        let Some(Ok(volume)) = self.env.timeout(STATUS_TIMEOUT, self.client.show_volume(volume)).await else {
            return false;
        };
        owner_of(&volume).is_some_and(|owner| Some(owner) != own.as_ref())
    }
}
