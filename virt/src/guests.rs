//! The volumes of this host's guests: listing, attaching, detaching and resizing them.

use crate::definition::{self, Disk, Layer, UnfitMemory};
use crate::disk::SectorSize;
use crate::libvirt::{Libvirt, Scope, connect};
use crate::{Error, error};
use crate::{disk, monitor};
use serde::Serialize;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::{ChangeVolume, ClusterStatus, ReleaseClients, VolumeAccess, command};
use xsan_env::process::Process;
use xsan_env::{os, quote};
use xsan_types::ErrorKind::{Exists, Invalid, NotFound, Unavailable};

/// Time that a guest has to release a disk, or to see its new size.
const GUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a command that also works without the daemon waits for it.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(10);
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
    /// The target device, such as `vda`, or `vda[1]` for its backing volume.
    pub target: String,
    /// The running guest has the disk.
    pub now: bool,
    /// The guest has the disk after its next start.
    pub config: bool,
    /// The guest's state, as `virsh domstate --reason` prints it.
    pub state: String,
    /// No volume has that name: it was deleted or renamed.
    pub missing: bool,
    /// It is a virtio disk (vhost-user), not an NBD disk.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub virtio: bool,
    /// The guest's definition selects the volume by its ID, so the guest keeps it when it is renamed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub by_id: bool,
}

/// The settings of a disk that [`attach`] adds.
#[derive(Debug)]
pub struct NewDisk {
    /// The target device; `None` selects the first free one.
    pub target: Option<String>,
    /// Use vhost-user instead of NBD.
    pub virtio: bool,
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
    /// The I/O thread of an NBD disk; `None` is QEMU's main loop.
    pub iothread: Option<u32>,
}

/// The volumes of all guests, including disks whose volume no longer exists.
pub async fn list(client: &Client) -> Result<Vec<Attachment>, Error> {
    let status = client.status().await?;
    attachments(&connect().await?, &status).await
}

pub(crate) async fn attachments(libvirt: &impl Libvirt, status: &ClusterStatus) -> Result<Vec<Attachment>, Error> {
    let mut found = Vec::new();
    for domain in libvirt.domains().await? {
        // The guest may have been removed meanwhile.
        let Ok((current, persistent)) = disks(libvirt, &domain).await else { continue };
        let Ok(state) = libvirt.state(&domain).await else { continue };
        let [current, persistent] = [current, persistent].map(|disks| {
            let layers = disks.into_iter().flat_map(|disk| disk.layers);
            Vec::from_iter(layers.filter_map(|layer| Some((layer.name_in(status)?, layer))))
        });
        let has = |all: &[(String, Layer)], (name, layer): &(String, Layer)| {
            all.iter().any(|(other_name, other)| other.target == layer.target && other_name == name)
        };
        for one @ (name, layer) in current.iter().chain(persistent.iter().filter(|one| !has(&current, one))) {
            found.push(Attachment {
                domain: domain.clone(),
                volume: name.clone(),
                target: layer.target.clone(),
                now: state.is_active() && has(&current, one),
                config: has(&persistent, one),
                state: state.0.clone(),
                missing: layer.missing_in(status).is_some(),
                virtio: layer.is_virtio(),
                by_id: layer.by_id.is_some(),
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

/// The disk whose source is this volume. Without the daemon, only the name can tell.
fn disk_of(disks: Vec<Disk>, volume: &str, status: Option<&ClusterStatus>) -> Option<Disk> {
    let name = |top: &Layer| status.map_or_else(|| top.export.clone(), |status| top.name_in(status));
    disks.into_iter().find(|disk| disk.layers.first().and_then(name).as_deref() == Some(volume))
}

/// A `<disk>` that reaches a volume by its best grant, or else at the shared socket, for which a guest's definition suffices.
pub async fn element(client: &Client, status: &ClusterStatus, name: &str, is_virtio: bool) -> Result<String, Error> {
    let (volume, open) = (status.volume(name)?, VolumeAccess::default());
    if is_virtio {
        return disk::virtio(status, volume, &open, "vda").await;
    }
    let mut access = client.list_grants(name).await?;
    access.grants.retain(|grant| !grant.read_only);
    disk::nbd(status, volume, &access, "vda").or_else(|_| disk::nbd(status, volume, &open, "vda"))
}

/// Restored disks keep the serial numbers and aliases of their former volumes, whose IDs a volume of this cluster may have.
fn with_unique_serial<'a>(element: String, id: u64, target: &str, others: impl Iterator<Item = &'a Disk>) -> String {
    let forms = |serial: &str| [format!(">{serial}</serial>"), format!("'ua-{serial}'")];
    let ([serial, alias], [new_serial, new_alias]) =
        (forms(&format!("xsan-{id}")), forms(&format!("xsan-{id}-{target}")));
    match { others }.any(|other| other.xml.contains(&serial) || other.xml.contains(&alias)) {
        true => element.replace(&serial, &new_serial).replace(&alias, &new_alias),
        false => element,
    }
}

/// Resolves an empty scope: the persistent definition, and the guest if it is running.
fn or_both(scope: Scope, is_active: bool) -> Scope {
    if scope.live || scope.config { scope } else { Scope { live: is_active, config: true } }
}

/// Adds a volume to a guest, as a disk. An empty `scope` means both for NBD, and the next start for vhost-user.
pub async fn attach(
    client: &Client,
    domain: &str,
    name: &str,
    NewDisk { target, virtio }: NewDisk,
    sector_size: SectorSize,
    scope: Scope,
) -> Result<Attached, Error> {
    sector_size.check(virtio)?;
    let status = client.status().await?;
    status.volume(name)?.check_complete()?;
    let (volume, libvirt) = (status.volume(name)?, &connect().await?);
    let (current, persistent) = disks(libvirt, domain).await?;
    let all = attachments(libvirt, &status).await?;
    if let Some(other) = all.iter().find(|other| other.volume == name && (!volume.shared || other.domain == domain)) {
        let kind = if other.virtio { "virtio disk" } else { "disk" };
        let text = format!("volume {name} is already attached as {kind} {} of guest {}", other.target, other.domain);
        let next = format!(
            "detach it with `{}`, or allow sharing with `{}`",
            command!("virt detach {} {}", other.domain, name),
            command!("volume set-shared {}", name)
        );
        return Err(error(Exists, text, &next));
    }
    let taken = current.iter().chain(&persistent).map(|disk| disk.target.as_str());
    let target = target.or_else(|| disk::free_target(taken));
    let target = target.ok_or_else(|| error(Invalid, "the guest has too many disks", ""))?;
    // libvirt 9.0 drops `<reconnect>` from a vhost-user disk that it hot-plugs, so that happens only on request.
    let scope = or_both(scope, !virtio && libvirt.state(domain).await?.is_active());
    let access = client.list_grants(name).await?;
    let iothread = if virtio { None } else { io_thread(libvirt, domain, scope).await? };
    let xml = if virtio {
        require_shared_memory(libvirt, domain, scope).await?;
        disk::virtio(&status, volume, &access, &target).await?
    } else {
        let element = sector_size.apply(&disk::nbd(&status, volume, &access, &target)?);
        disk::on_io_thread(element, iothread)
    };
    let xml = with_unique_serial(xml, volume.id, &target, current.iter().chain(&persistent));
    match libvirt.attach_device(domain, &xml, scope).await {
        // QEMU does not pass the daemon's reason on.
        Err(cause)
            if ["Requested export not available", "Denied by server"]
                .iter()
                .any(|text| cause.to_string().contains(text)) =>
        {
            Err(error(
                Unavailable,
                format!("volume {name} is currently unavailable on this host: {cause}"),
                "`xsan volume list` shows which node serves it and how many clients it has; see also `xsan grant list`",
            ))
        }
        attached => attached.map(|()| Attached { xml, target, live: scope.live, iothread }),
    }
}

/// The least used I/O thread that the guest has in all of `scope`.
async fn io_thread(libvirt: &impl Libvirt, domain: &str, scope: Scope) -> Result<Option<u32>, Error> {
    let mut threads = definition::io_threads(&libvirt.definition(domain, !scope.live).await?);
    if scope.live && scope.config && !threads.is_empty() {
        let persistent = definition::io_threads(&libvirt.definition(domain, true).await?);
        threads.retain(|thread| persistent.contains(thread));
    }
    Ok(threads.first().copied())
}

/// libvirt would accept the disk, and the guest would then fail to start.
async fn require_shared_memory(libvirt: &impl Libvirt, domain: &str, scope: Scope) -> Result<(), Error> {
    for inactive in [scope.live.then_some(false), scope.config.then_some(true)].into_iter().flatten() {
        let Err(unfit) = definition::check_memory(&libvirt.definition(domain, inactive).await?) else { continue };
        let backing =
            "set `<memoryBacking><source type='memfd'/><access mode='shared'/></memoryBacking>` under <domain>";
        let (needs, edit) = match unfit {
            UnfitMemory::Private => ("shared memory", format!("{backing}, make no NUMA cell or DIMM private")),
            UnfitMemory::InFile => ("shared memory in a memfd", format!("{backing} (<hugepages> can stay)")),
            UnfitMemory::DeviceFile => ("all memory in a memfd", "remove the NVDIMM or virtio-pmem device".to_owned()),
        };
        let next =
            format!("omit --virtio, or run `virsh edit {}`, {edit}, and restart the guest", quote::shell(domain));
        return Err(error(Invalid, format!("a virtio disk needs {needs}, which guest {domain} lacks"), &next));
    }
    Ok(())
}

/// Removes a volume from a guest, and waits until the guest has released it. An empty `scope` means both. It also works without the
/// daemon, except for a virtio disk that selects its volume by ID.
pub async fn detach(client: Option<&Client>, domain: &str, volume: &str, scope: Scope) -> Result<(), Error> {
    let libvirt = &connect().await?;
    let status = match client {
        Some(client) => os::OsRuntime::current().timeout(DAEMON_TIMEOUT, client.status()).await.and_then(Result::ok),
        None => None,
    };
    let status = status.as_ref();
    let find = |disks| disk_of(disks, volume, status);
    let (current, persistent) = disks(libvirt, domain).await?;
    let is_active = libvirt.state(domain).await?.is_active();
    let scope = or_both(scope, is_active);
    let live = find(current).filter(|_| is_active && scope.live);
    if live.is_none() && !(scope.config && find(persistent).is_some()) {
        return Err(not_attached(domain, volume, "`xsan virt list --disks` shows the attached volumes"));
    }
    if let Some(disk) = live {
        if monitor::is_paused_by_error(libvirt, domain).await? || libvirt.state(domain).await?.is_paused() {
            let text = format!("guest {domain} is paused and cannot release volume {volume}");
            return Err(error(Unavailable, text, &format!("run `virsh resume {}` and retry", quote::shell(domain))));
        }
        libvirt.detach_device(domain, &disk.xml, Scope { live: true, config: false }).await?;
        wait_until_released(libvirt, domain, volume, &disk.target).await?;
        if let Some(client) = client.filter(|_| status.is_some()) {
            release(client, domain, volume).await?;
        }
    }
    // Last, so that a guest that keeps the disk also has it after its next start. A transient guest has none left here.
    if let Some(disk) = find(disks(libvirt, domain).await?.1).filter(|_| scope.config) {
        libvirt.detach_device(domain, &disk.xml, Scope { live: false, config: true }).await?;
    }
    Ok(())
}

/// QEMU does not reconnect in order to close a disk, so the daemon would take the running guest for a disconnected client.
async fn release(client: &Client, domain: &str, volume: &str) -> Result<(), Error> {
    let (status, guest) = (client.status().await?, format!("guest {domain} (pid "));
    let Ok(found) = status.volume(volume) else { return Ok(()) };
    // Another host may have a guest of the same name.
    let is_local = |pid: &str| {
        let process = pid.parse().ok().and_then(Process::with_id);
        process.is_some_and(|process| process.arguments().iter().any(|argument| argument.starts_with("guest=")))
    };
    for one in &found.disconnected_clients {
        if one.description.strip_prefix(&guest).and_then(|rest| rest.strip_suffix(')')).is_some_and(is_local) {
            let request = ReleaseClients { client: Some(one.id.clone()) };
            client.release_clients(volume, &request).await?;
        }
    }
    Ok(())
}

fn not_attached(domain: &str, volume: &str, next_step: &str) -> Error {
    error(NotFound, format!("volume {volume} is not attached to guest {domain}"), next_step)
}

/// The guest's operating system must agree to the removal.
async fn wait_until_released(libvirt: &impl Libvirt, domain: &str, volume: &str, target: &str) -> Result<(), Error> {
    let env = os::OsRuntime::current();
    let until = env.now().after(GUEST_TIMEOUT);
    while disks(libvirt, domain).await?.0.iter().any(|disk| disk.target == target) {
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
    let (current, _) = disks(libvirt, domain).await?;
    let Some(disk) = disk_of(current, volume, Some(&client.status().await?)) else {
        return Err(not_attached(domain, volume, "use `xsan volume resize` for a volume that is not attached"));
    };

    let request = ChangeVolume { size: Some(size), shrink: false, name: None };
    client.change_volume(volume, &request).await?;
    // The daemon notifies the guest of a virtio disk.
    if disk.layers.iter().any(Layer::is_virtio) {
        return Ok(());
    }
    if !libvirt.state(domain).await?.is_active() || libvirt.resize_disk(domain, &disk.target, size).await.is_ok() {
        return Ok(());
    }
    // QEMU learns the size of an export only when it connects.
    client.reconnect_clients(volume).await?;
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
            libvirt.order(domain, crate::libvirt::Order::Resume).await?;
        }
        env.sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
