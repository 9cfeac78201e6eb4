//! The guests of libvirt.

use super::{Hypervisor, Pending, State};
use crate::Error;
use crate::definition::{self, Firmware};
use crate::guest::{Guest, GuestVolume, MisnamedDisk};
use crate::os::LibvirtFiles;
use xsan_api::ClusterStatus;
use xsan_backup::Platform;
use xsan_env::os::OsRuntime;
use xsan_env::quote;
use xsan_types::VolumeId;
use xsan_virt::definition::{Layer, disks};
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

    fn describe<'a>(
        &'a self,
        status: &'a ClusterStatus,
        guests: &'a [String],
        with_files: bool,
    ) -> Pending<'a, Vec<Result<Guest, Error>>> {
        Box::pin(async move {
            let (libvirt, mut described) = (connect().await?, Vec::new());
            for guest in guests {
                described.push(describe(&libvirt, status, guest, with_files).await);
            }
            Ok(described)
        })
    }

    fn state<'a>(&'a self, guest: &'a str) -> Pending<'a, State> {
        Box::pin(async move {
            let libvirt = connect().await?;
            let state = libvirt.state(guest).await?;
            let has = |reasons: &[&str]| reasons.iter().any(|reason| state.0.contains(reason));
            Ok(match state.is_active() {
                true if state.is_paused() => State::Paused,
                true => State::Running,
                false if has(&["migrated"]) => State::Migrated,
                false if libvirt.has_saved_memory(guest).await.unwrap_or(true) => State::Saved,
                // `virsh save` puts the memory in a file that libvirt does not track.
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

/// It makes two calls, and a third for a guest that runs.
async fn describe(
    libvirt: &impl Libvirt,
    status: &ClusterStatus,
    name: &str,
    with_files: bool,
) -> Result<Guest, Error> {
    let (persistent, state) = (libvirt.full_definition(name).await?, libvirt.state(name).await?);
    let (is_active, firmware) = (state.is_active(), Firmware::of(&persistent)?);
    let live = if is_active { Some(libvirt.definition(name, false).await?) } else { None };
    let mut guest = Guest {
        is_active,
        is_paused: state.is_paused(),
        has_tpm: firmware.tpm.is_in_files(),
        ..Guest::new(Platform::Libvirt, firmware.name.clone(), persistent.clone())
    };
    let mut seen: Vec<(String, Option<String>)> = Vec::new();
    for xml in [persistent].iter().chain(&live) {
        for disk in disks(xml)? {
            for layer in &disk.layers {
                let (mut target, name) = (layer.target.clone(), layer.name_in(status));
                match seen.iter().find(|(other, _)| *other == target) {
                    Some((_, other)) if *other == name => continue,
                    // A restore must not put it in the place of the persistent disk.
                    Some(_) => target.push_str("-live"),
                    None => seen.push((target.clone(), name)),
                }
                add(&mut guest, target, layer, disk.is_removable, status);
            }
        }
        let mut omitted = definition::omissions(xml)?;
        omitted.retain(|text| !guest.unsupported.contains(text));
        guest.unsupported.extend(omitted);
    }
    if with_files {
        let read = move || LibvirtFiles::of_this_host().read(&firmware, is_active);
        (guest.files, guest.unread) = OsRuntime::current().blocking(read).await;
    }
    Ok(guest)
}

fn add(guest: &mut Guest, target: String, layer: &Layer, is_removable: bool, status: &ClusterStatus) {
    if let Some(volume) = layer.volume(status) {
        guest.volumes.push(GuestVolume { target, name: volume.name.clone(), id: VolumeId(volume.id) });
    } else if !(is_removable && layer.is_read_only) {
        guest.misnamed.extend(layer.missing_in(status).map(|name| MisnamedDisk::new(&target, name)));
        guest.skipped.push(target);
    }
}
