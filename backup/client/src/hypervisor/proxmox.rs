//! The guests of Proxmox VE. The name of a guest is its number.

use super::{Hypervisor, Pending, State};
use crate::Error;
use crate::guest::{FIREWALL, Guest, GuestVolume, MisnamedDisk};
use xsan_api::ClusterStatus;
use xsan_backup::{GuestFile, Platform};
use xsan_proxmox::guests::{Found, Host, Process, StorageEntry, number, thaw_command};
use xsan_types::VolumeId;

/// The lock of a hibernated guest. It marks a state, and no operation.
const HIBERNATED: &str = "suspended";

pub(super) struct Proxmox(pub Host);

impl Proxmox {
    async fn describe_one(
        &self,
        status: &ClusterStatus,
        storages: &[StorageEntry],
        guest: &str,
        with_files: bool,
    ) -> Result<Guest, Error> {
        let number = number(guest)?;
        let new = |definition: &str| Guest::new(Platform::Proxmox, number.to_string(), definition.to_owned());
        let Found::Machine(config) = self.0.guest(number).await? else {
            return Ok(Guest { unsupported: vec!["it is a container".into()], ..new("") });
        };
        let process = self.0.process(number).await?;
        let mut guest = Guest {
            is_active: process != Process::Stopped,
            is_paused: process == Process::Paused,
            lock: config.get("lock").filter(|lock| *lock != HIBERNATED).map(str::to_owned),
            unsupported: config.host_devices().map(|key| format!("{key} belongs to the host")).collect(),
            ..new(config.text())
        };
        for drive in config.drives().filter(|drive| !drive.is_excluded) {
            let target = drive.key.to_owned();
            match drive.volume(storages).map(|name| status.volume(&name).map_err(|_| name)) {
                Some(Ok(volume)) => {
                    guest.has_tpm |= target.starts_with("tpmstate");
                    guest.volumes.push(GuestVolume { target, name: volume.name.clone(), id: VolumeId(volume.id) });
                }
                Some(Err(name)) => {
                    guest.skipped.push(target.clone());
                    guest.misnamed.push(MisnamedDisk::new(&target, name));
                }
                None => guest.skipped.push(target),
            }
        }
        if with_files && let Some(rules) = self.0.firewall(number).await? {
            guest.files.push(GuestFile { name: FIREWALL.into(), size: rules.len() as u64, content: rules.into() });
        }
        Ok(guest)
    }
}

impl Hypervisor for Proxmox {
    fn guests(&self) -> Pending<'_, Option<Vec<String>>> {
        Box::pin(async { Ok(Some(self.0.guests().await?.iter().map(u32::to_string).collect())) })
    }

    fn describe<'a>(
        &'a self,
        status: &'a ClusterStatus,
        guests: &'a [String],
        with_files: bool,
    ) -> Pending<'a, Vec<Result<Guest, Error>>> {
        Box::pin(async move {
            let (storages, mut described) = (self.0.storages(&xsan_virt::disk::node_dir(status)?).await?, Vec::new());
            for guest in guests {
                described.push(self.describe_one(status, &storages, guest, with_files).await);
            }
            Ok(described)
        })
    }

    fn state<'a>(&'a self, guest: &'a str) -> Pending<'a, State> {
        Box::pin(async move {
            let number = number(guest)?;
            let lock = match self.0.guest(number).await? {
                Found::Machine(config) => config.get("lock").map(|lock| lock == HIBERNATED),
                Found::Container => None,
            };
            Ok(match self.0.process(number).await? {
                Process::Running => State::Running,
                Process::Paused => State::Paused,
                Process::Stopped if lock == Some(true) => State::Saved,
                Process::Stopped if lock.is_some() => State::Interrupted,
                Process::Stopped => State::ShutOff,
            })
        })
    }

    fn freeze<'a>(&'a self, guest: &'a str) -> Pending<'a, Result<u32, String>> {
        Box::pin(async move { Ok(self.0.freeze(number(guest)?).await?) })
    }

    fn thaw<'a>(&'a self, guest: &'a str) -> Pending<'a, u32> {
        Box::pin(async move { Ok(self.0.thaw(number(guest)?).await?) })
    }

    fn thaw_command(&self, guest: &str) -> String {
        thaw_command(guest)
    }
}
