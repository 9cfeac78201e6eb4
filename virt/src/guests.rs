//! The volumes of this host's guests: listing, attaching, detaching and resizing them.

use crate::definition::{self, Disk};
use crate::error::{Error, error};
use crate::libvirt::{Libvirt, Scope, connect};
use crate::{disk, monitor};
use serde::Serialize;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::{ChangeVolume, ClusterStatus, Done, VolumeInfo, route};
use xsan_env::{os, quote};
use xsan_types::ErrorKind::{Exists, Invalid, NotFound, Unavailable};
use xsan_types::VolumeId;

/// Time that a guest has to release a disk, or to see its new size.
const GUEST_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often a guest is checked for a pause after its disk has reconnected.
const PAUSE_CHECKS: u32 = 4;

/// A volume that is a disk of a guest.
#[derive(Debug, Serialize)]
pub struct Attachment {
    /// The guest.
    pub domain: String,
    /// The volume's name in the guest's definition.
    pub volume: String,
    /// The target device, such as `vda`.
    pub target: String,
    /// The running guest has the disk.
    pub now: bool,
    /// The guest has the disk after its next start.
    pub config: bool,
    /// The guest's state, as `virsh domstate --reason` prints it.
    pub state: String,
    /// No volume has that name: it was deleted or renamed.
    pub missing: bool,
    /// The volume that has the name now is not the one that was attached.
    pub replaced: bool,
}

/// The result of [`attach`].
#[derive(Debug, Serialize)]
pub struct Attached {
    /// The `<disk>` element that was added.
    pub xml: String,
    /// Its target device.
    #[serde(skip)]
    pub target: String,
    /// The running guest has the disk; otherwise it has it from its next start.
    #[serde(skip)]
    pub live: bool,
}

/// The volumes of all guests, including disks whose volume no longer exists.
pub async fn list(client: &Client) -> Result<Vec<Attachment>, Error> {
    let volumes = client.status().await?.volumes;
    attachments(&connect().await?, &volumes).await
}

pub(crate) async fn attachments(libvirt: &impl Libvirt, volumes: &[VolumeInfo]) -> Result<Vec<Attachment>, Error> {
    let mut found = Vec::new();
    for domain in libvirt.domains().await? {
        // The guest may have been removed meanwhile.
        let Ok((current, persistent)) = disks(libvirt, &domain).await else { continue };
        let Ok(state) = libvirt.state(&domain).await else { continue };
        for disk in current.iter().chain(persistent.iter().filter(|disk| !disk.is_in(&current))) {
            let volume = volumes.iter().find(|volume| disk.is_volume(&volume.name));
            // Guests may also have NBD disks of other servers.
            let Some(name) = disk.export.clone().filter(|_| volume.is_some() || disk.volume_id.is_some()) else {
                continue;
            };
            found.push(Attachment {
                domain: domain.clone(),
                volume: name,
                target: disk.target.clone(),
                now: state.is_active() && disk.is_in(&current),
                config: disk.is_in(&persistent),
                state: state.0.clone(),
                missing: volume.is_none(),
                replaced: volume.zip(disk.volume_id).is_some_and(|(volume, id)| volume.id != id),
            });
        }
    }
    Ok(found)
}

/// The guest's current disks, and those for its next start.
async fn disks(libvirt: &impl Libvirt, domain: &str) -> Result<(Vec<Disk>, Vec<Disk>), Error> {
    let current = definition::disks(&libvirt.definition(domain, false).await?)?;
    Ok((current, definition::disks(&libvirt.definition(domain, true).await?)?))
}

/// Resolves an empty scope: the persistent definition, and the guest if it is running.
fn or_both(scope: Scope, is_active: bool) -> Scope {
    if scope.live || scope.config { scope } else { Scope { live: is_active, config: true } }
}

/// Adds a volume to a guest, as the device `target` or the first free one. An empty `scope` means both.
pub async fn attach(
    client: &Client,
    domain: &str,
    name: &str,
    target: Option<String>,
    scope: Scope,
) -> Result<Attached, Error> {
    let status = client.status().await?;
    let (volume, libvirt) = (status.volume(name)?, &connect().await?);
    let (current, persistent) = disks(libvirt, domain).await?;
    let all = attachments(libvirt, &status.volumes).await?;
    if let Some(other) = all.iter().find(|other| other.volume == name && (!volume.shared || other.domain == domain)) {
        let text = format!("volume {name} is already attached as disk {} of guest {}", other.target, other.domain);
        let guest = quote::shell(&other.domain);
        let next = format!(
            "detach it with `xsan virt detach {guest} {name}`, or allow sharing with `xsan volume set-shared {name}`"
        );
        return Err(error(Exists, text, &next));
    }
    refuse_virtio_duplicate(libvirt, &status, volume, domain).await?;
    let taken = current.iter().chain(&persistent).map(|disk| disk.target.as_str());
    let target = target.or_else(|| disk::free_target(taken));
    let target = target.ok_or_else(|| error(Invalid, "the guest has too many disks", ""))?;
    let xml = disk::nbd(&status, volume, &target)?;
    let scope = or_both(scope, libvirt.state(domain).await?.is_active());
    match libvirt.attach_device(domain, &xml, scope).await {
        // QEMU does not pass the daemon's reason on.
        Err(cause) if cause.to_string().contains("Requested export not available") => Err(error(
            Unavailable,
            format!("volume {name} is currently unavailable on this host: {cause}"),
            "`xsan volume list` shows which node serves it and how many clients it has",
        )),
        attached => attached.map(|()| Attached { xml, target, live: scope.live }),
    }
}

/// Fails if `domain` has the volume as a vhost-user disk, or if another guest has and the volume is not shared.
async fn refuse_virtio_duplicate(
    libvirt: &impl Libvirt,
    status: &ClusterStatus,
    volume: &VolumeInfo,
    domain: &str,
) -> Result<(), Error> {
    let socket = disk::virtio_socket(&disk::nbd_socket(status)?.with_file_name(""), VolumeId(volume.id));
    let guests = if volume.shared { vec![domain.to_owned()] } else { libvirt.domains().await? };
    for guest in guests {
        let (current, persistent) = disks(libvirt, &guest).await.unwrap_or_default();
        let found = current.into_iter().chain(persistent).find(|disk| disk.vhost_socket.as_ref() == Some(&socket));
        if let Some(Disk { target, .. }) = found {
            let text = format!("volume {} is already attached as virtio disk {target} of guest {guest}", volume.name);
            let next =
                format!("detach it first with `virsh detach-disk {} {target} --persistent`", quote::shell(&guest));
            return Err(error(Exists, text, &next));
        }
    }
    Ok(())
}

/// Removes a volume from a guest, and waits until the guest has released it. An empty `scope` means both.
pub async fn detach(domain: &str, volume: &str, scope: Scope) -> Result<(), Error> {
    let libvirt = &connect().await?;
    let find = |disks: Vec<Disk>| disks.into_iter().find(|disk| disk.is_volume(volume));
    let (current, persistent) = disks(libvirt, domain).await?;
    let is_active = libvirt.state(domain).await?.is_active();
    let scope = or_both(scope, is_active);
    let live = find(current).filter(|_| is_active && scope.live);
    if live.is_none() && !(scope.config && find(persistent).is_some()) {
        return Err(not_attached(domain, volume, "`xsan virt list` shows the attached volumes"));
    }
    if let Some(disk) = live {
        if monitor::is_paused_by_error(libvirt, domain).await? || libvirt.state(domain).await?.is_paused() {
            let text = format!("guest {domain} is paused and cannot release volume {volume}");
            return Err(error(Unavailable, text, &format!("run `virsh resume {}` and retry", quote::shell(domain))));
        }
        libvirt.detach_device(domain, &disk.xml, Scope { live: true, config: false }).await?;
        wait_until_released(libvirt, domain, volume).await?;
    }
    // Last, so that a guest that keeps the disk also has it after its next start. A transient guest has none left here.
    if let Some(disk) = find(disks(libvirt, domain).await?.1).filter(|_| scope.config) {
        libvirt.detach_device(domain, &disk.xml, Scope { live: false, config: true }).await?;
    }
    Ok(())
}

fn not_attached(domain: &str, volume: &str, next_step: &str) -> Error {
    error(NotFound, format!("volume {volume} is not attached to guest {domain}"), next_step)
}

/// The guest's operating system must agree to the removal.
async fn wait_until_released(libvirt: &impl Libvirt, domain: &str, volume: &str) -> Result<(), Error> {
    let env = os::OsRuntime::current();
    let until = env.now().after(GUEST_TIMEOUT);
    while disks(libvirt, domain).await?.0.iter().any(|disk| disk.is_volume(volume)) {
        if env.now() > until {
            let text = format!("guest {domain} has not released volume {volume} yet; it may still do so");
            return Err(error(Unavailable, text, "unmount it in the guest and retry"));
        }
        env.sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Grows a guest's volume to `size` bytes, and notifies the guest if it is running.
pub async fn resize(client: &Client, domain: &str, volume: &str, size: u64) -> Result<(), Error> {
    let (libvirt, env) = (&connect().await?, os::OsRuntime::current());
    let Some(disk) = disks(libvirt, domain).await?.0.into_iter().find(|disk| disk.is_volume(volume)) else {
        return Err(not_attached(domain, volume, "use `xsan volume resize` for a volume that is not attached"));
    };
    let path = route!("/v1/volumes/{}", volume);
    let request = ChangeVolume { size: Some(size), shrink: false, name: None };
    let _: Done = client.patch(&path, &request).await?;
    if !libvirt.state(domain).await?.is_active() || libvirt.resize_disk(domain, &disk.target, size).await.is_ok() {
        return Ok(());
    }
    // QEMU learns the size of an export only when it connects.
    let _: Done = client.post(&format!("{path}/reconnect"), &Done {}).await?;
    let until = env.now().after(GUEST_TIMEOUT);
    while let Err(error) = libvirt.resize_disk(domain, &disk.target, size).await {
        if env.now() > until {
            return Err(error);
        }
        monitor::reconnect(libvirt, domain, volume).await;
        env.sleep(POLL_INTERVAL).await;
    }
    // Without `<reconnect>`, a request during the disconnect pauses the guest.
    for _ in 0..PAUSE_CHECKS {
        if monitor::is_paused_by_error(libvirt, domain).await? {
            libvirt.resume(domain).await?;
        }
        env.sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
