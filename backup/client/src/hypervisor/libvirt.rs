//! The guests of libvirt.

use super::{Hypervisor, Pending, State};
use crate::Error;
use crate::definition::{Firmware, Location};
use crate::guest::{Guest, GuestVolume};
use crate::os::LibvirtFiles;
use xsan_api::ClusterStatus;
use xsan_backup::Platform;
use xsan_env::os::OsRuntime;
use xsan_env::quote;
use xsan_types::VolumeId;
use xsan_virt::guests::{self, misnamed_in, volumes_in};
use xsan_virt::libvirt::{Libvirt, connect};

pub(super) struct Domains;

impl Hypervisor for Domains {
    fn guests(&self) -> Pending<'_, Option<Vec<String>>> {
        Box::pin(async {
            match async { connect().await?.domains().await }.await {
                Err(_) if !LibvirtFiles::of_this_host().is_installed() => Ok(None),
                listed => listed.map(Some),
            }
        })
    }

    fn describe<'a>(&'a self, status: &'a ClusterStatus, guest: &'a str, with_files: bool) -> Pending<'a, Guest> {
        Box::pin(async move {
            let libvirt = connect().await?;
            let definition = libvirt.full_definition(guest).await?;
            let (current, state) = (libvirt.definition(guest, false).await?, libvirt.state(guest).await?);
            let (is_active, firmware) = (state.is_active(), Firmware::of(&definition)?);
            let parts = [("its UEFI variables", &firmware.nvram), ("the state of its TPM", &firmware.tpm)];
            let elsewhere = parts.iter().filter(|(_, location)| **location == Location::Elsewhere);
            let mut unsupported: Vec<String> =
                elsewhere.map(|(part, _)| format!("{part} cannot be read from libvirt's files")).collect();
            let (name, has_tpm) = (firmware.name.clone(), matches!(firmware.tpm, Location::Default | Location::At(_)));
            let read = move || LibvirtFiles::of_this_host().read(&firmware, is_active);
            let (files, unread) =
                if with_files { OsRuntime::current().blocking(read).await } else { Default::default() };
            let (volumes, skipped) = disks(volumes_in(&definition, status)?, volumes_in(&current, status)?);
            for GuestVolume { target, .. } in &volumes {
                let lacks = |name| {
                    format!("disk {target} is useless without its backing image {name:?}, which is not backed up")
                };
                unsupported.extend(crate::definition::backing_of(&definition, target)?.map(lacks));
            }
            Ok(Guest {
                volumes,
                skipped,
                misnamed: misnamed_in(&definition, status)?,
                is_active,
                is_paused: state.is_paused(),
                has_tpm,
                unsupported,
                files,
                unread,
                ..Guest::new(Platform::Libvirt, name, definition)
            })
        })
    }

    fn state<'a>(&'a self, guest: &'a str) -> Pending<'a, State> {
        Box::pin(async move {
            let state = connect().await?.state(guest).await?;
            let has = |reasons: &[&str]| reasons.iter().any(|reason| state.0.contains(reason));
            Ok(match state.is_active() {
                true if state.is_paused() => State::Paused,
                true => State::Running,
                false if has(&["migrated"]) => State::Migrated,
                // A saved guest has its memory, and its unwritten data, in a file.
                false if has(&["saved", "crashed", "destroyed"]) => State::Interrupted,
                false => State::ShutOff,
            })
        })
    }

    fn freeze<'a>(&'a self, guest: &'a str) -> Pending<'a, Result<u32, String>> {
        Box::pin(async move {
            match async { connect().await?.freeze(guest).await }.await {
                Ok(count) => Ok(Ok(count)),
                Err(cause) => refusal(&cause.to_string(), &self.thaw_command(guest)).map(Err).ok_or(cause),
            }
        })
    }

    fn thaw<'a>(&'a self, guest: &'a str) -> Pending<'a, u32> {
        Box::pin(async move {
            let libvirt = connect().await?;
            let cause = match libvirt.thaw(guest).await {
                Err(cause) => cause,
                thawed => return thawed,
            };
            // libvirt refuses a paused guest with the same words as a stopped one.
            match libvirt.state(guest).await {
                Ok(state) if !state.is_active() => Ok(0),
                Err(Error::Refused(error)) if error.error_kind() == xsan_types::ErrorKind::NotFound => Ok(0),
                _ => Err(cause),
            }
        })
    }

    fn thaw_command(&self, guest: &str) -> String {
        format!("virsh domfsthaw {}", quote::shell(guest))
    }
}

/// The reason, if libvirt's error shows that no freeze has started. The guest must not be thawed then: another program may
/// have frozen it.
fn refusal(message: &str, thaw: &str) -> Option<String> {
    let has = |texts: &[&str]| texts.iter().any(|text| message.contains(text));
    if has(&["agent is not configured"]) {
        Some("it has no guest agent; add the channel org.qemu.guest_agent.0 to its definition, and install qemu-guest-agent in it".into())
    } else if has(&["agent is not connected"]) {
        Some("its guest agent is not running; install and start qemu-guest-agent in it".into())
    } else if has(&["has been disabled", "frozen state", "is not allowed"]) {
        Some(format!(
            "it is already frozen, or its agent forbids freezing; if no other backup is running, run `{thaw}`"
        ))
    } else {
        None
    }
}

/// The volumes and the other disks of the persistent definition, and those that only the running guest has.
fn disks(persistent: Vec<guests::GuestDisk>, mut current: Vec<guests::GuestDisk>) -> (Vec<GuestVolume>, Vec<String>) {
    let id = |disk: &guests::GuestDisk| disk.volume.as_ref().map(|volume| volume.id);
    current.retain(|disk| !persistent.iter().any(|other| other.target == disk.target && id(other) == id(disk)));
    for disk in &mut current {
        // A restore must not put it in the place of the persistent disk.
        if persistent.iter().any(|other| other.target == disk.target) {
            disk.target.push_str("-live");
        }
    }
    let (mut volumes, mut skipped) = (Vec::new(), Vec::new());
    for guests::GuestDisk { target, volume, is_removable, .. } in persistent.into_iter().chain(current) {
        match volume {
            Some(volume) => volumes.push(GuestVolume { target, name: volume.name, id: VolumeId(volume.id) }),
            None if is_removable => {}
            None => skipped.push(target),
        }
    }
    (volumes, skipped)
}
