//! The guests of Proxmox VE. The name of a guest is its number.

use super::{Hypervisor, Pending, State};
use crate::guest::{FIREWALL, Guest, GuestVolume};
use xsan_api::ClusterStatus;
use xsan_backup::{GuestFile, Platform};
use xsan_proxmox::guests::{Found, Host, Process, number, thaw_command};
use xsan_types::VolumeId;
use xsan_virt::guests::MisnamedDisk;

/// The lock of a hibernated guest. It marks a state, and no operation.
const HIBERNATED: &str = "suspended";

pub(super) struct Proxmox(pub Host);

impl Hypervisor for Proxmox {
    fn guests(&self) -> Pending<'_, Option<Vec<String>>> {
        Box::pin(async { Ok(Some(self.0.guests().await?.iter().map(u32::to_string).collect())) })
    }

    fn describe<'a>(&'a self, status: &'a ClusterStatus, guest: &'a str, with_files: bool) -> Pending<'a, Guest> {
        Box::pin(async move {
            let number = number(guest)?;
            let new = |definition: &str| Guest::new(Platform::Proxmox, number.to_string(), definition.to_owned());
            let Found::Machine(config) = self.0.guest(number).await? else {
                return Ok(Guest { unsupported: vec!["it is a container".into()], ..new("") });
            };
            let process = self.0.process(number).await?;
            let storages = self.0.storages(&xsan_virt::disk::node_dir(status)?).await?;
            let mut guest = Guest {
                is_active: process != Process::Stopped,
                is_paused: process == Process::Paused,
                lock: config.get("lock").filter(|lock| *lock != HIBERNATED).map(str::to_owned),
                ..new(config.text())
            };
            for drive in config.drives().filter(|drive| !drive.is_excluded) {
                let target = drive.key.to_owned();
                match drive.volume(&storages).map(|name| status.volume(&name).map_err(|_| name)) {
                    Some(Ok(volume)) => {
                        guest.has_tpm |= target.starts_with("tpmstate");
                        guest.volumes.push(GuestVolume { target, name: volume.name.clone(), id: VolumeId(volume.id) });
                    }
                    Some(Err(name)) => {
                        guest.skipped.push(target.clone());
                        guest.misnamed.push(MisnamedDisk { target, name, is_missing: true, original: None });
                    }
                    None => guest.skipped.push(target),
                }
            }
            if with_files && let Some(rules) = self.0.firewall(number).await? {
                guest.files.push(GuestFile { name: FIREWALL.into(), size: rules.len() as u64, content: rules.into() });
            }
            Ok(guest)
        })
    }

    fn state<'a>(&'a self, guest: &'a str) -> Pending<'a, State> {
        Box::pin(async move {
            let number = number(guest)?;
            let is_locked =
                matches!(self.0.guest(number).await?, Found::Machine(config) if config.get("lock").is_some());
            Ok(match self.0.process(number).await? {
                Process::Running => State::Running,
                Process::Paused => State::Paused,
                Process::Stopped if is_locked => State::Interrupted,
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
