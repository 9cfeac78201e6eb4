//! The operations of one storage.

mod ownership;

use crate::monitor::Monitor;
use crate::names::{Disk, TEMPLATE_SNAPSHOT, invalid, snapshot_name};
use crate::os::Installation;
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;
use xsan_api::client::{Client, ClientError};
use xsan_api::{
    ApiError, ChangeVolume, ClientState, CloneSnapshot, ClusterStatus, CreateSnapshot, CreateVolume, DeleteVolume,
    DisconnectedClient, Overview, PoolStatus, ReleasedClients, VolumeInfo, kind_name,
};
use xsan_env::Env;
use xsan_gateway::gate::RECONNECTS_SUFFIX;
use xsan_mapper::control::{self, Request};
use xsan_mapper::mapping::{ExportName, Source};
use xsan_types::ErrorKind;

/// Proxmox asks all its storages in turn, every ten seconds.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the destination of a migration may take to start the guest whose devices it has mapped.
const UNOPENED_FOR: Duration = Duration::from_secs(30);
/// By then, the status of another host has removed a device that was left there.
const ABANDONED_GONE_AFTER: Duration = Duration::from_secs(45);
/// How long QEMU waits for the daemon before its guest gets an error: a year.
const RECONNECT_SECONDS: u32 = 365 * 86_400;
const MONITOR_TIMEOUT: Duration = Duration::from_secs(30);

/// An entry of `storage.cfg`, on one host.
pub struct Storage {
    /// The world.
    pub env: Env,
    /// A client of this host's daemon.
    pub client: Client,
    /// The directory of that daemon's sockets.
    pub dir: PathBuf,
    /// Begins the names of its volumes.
    pub prefix: String,
    /// The pool of new volumes; `None`: the default pool.
    pub pool: Option<String>,
    /// Proxmox has the disk's guest on this host, so it cannot be running on another.
    pub is_guest_local: bool,
    /// Proxmox has it on another host, from which it may migrate. Neither holds if its host is unknown.
    pub is_guest_remote: bool,
    /// Where it is configured.
    pub installation: Installation,
}

/// The space of a storage, in bytes.
#[derive(Debug, Default, Serialize)]
pub struct Usage {
    /// Disks can be created and opened. Otherwise the figures are 0.
    pub active: bool,
    /// What fits into the empty pool.
    pub total: u64,
    /// An estimate while a host is offline.
    pub free: u64,
}

/// The clients of hosts that do not respond, at an activation.
#[derive(Debug, Default, Serialize)]
pub struct Activation {
    /// Those that can never write again.
    pub fenced: Vec<DisconnectedClient>,
    /// The others: the disk is shared, or its name is that of a guest on another host.
    pub unfenced: Vec<DisconnectedClient>,
}

/// A disk, with the fields of Proxmox's lists.
#[derive(Debug, Serialize)]
pub struct Image {
    /// With its template, if it is a linked clone.
    pub name: String,
    /// Its guest.
    pub vmid: u32,
    /// In bytes.
    pub size: u64,
    /// The live data, if it is known.
    pub used: Option<u64>,
}

fn is_kind(error: &ApiError, kind: ErrorKind) -> bool {
    error.kind == kind_name(kind)
}

/// Treats an object that is already gone as removed.
fn or_missing(outcome: Result<(), ApiError>) -> Result<(), ApiError> {
    outcome.or_else(|error| if is_kind(&error, ErrorKind::NotFound) { Ok(()) } else { Err(error) })
}

impl Storage {
    fn pool<'a>(&self, status: &'a ClusterStatus) -> Result<&'a PoolStatus, ApiError> {
        if let Some(name) = &self.pool {
            return status.pool(name);
        }
        let redundant = || status.pools.iter().find(|pool| pool.tolerates > 0);
        let default = status.pool("default").ok().or_else(redundant).or(status.pools.first());
        default.ok_or_else(|| ApiError::new(ErrorKind::NotFound, "the cluster has no pool", "run `xsan pool create`"))
    }

    /// Checks the options of a new or changed storage.
    pub async fn check(&self) -> Result<(), ApiError> {
        let longest: Disk = "base-999999999-disk-255".parse()?;
        let advice = "choose an `xsan-prefix` of at most 39 letters, digits, `.`, `_` and `-`";
        longest.volume(&self.prefix).map_err(|error| invalid(error.message, advice))?;
        self.pool(&self.client.status().await?).map(drop)
    }

    /// The space of the pool. Also unmaps the unused devices of `remote_guests`, which Proxmox leaves behind when it migrates a
    /// stopped guest.
    pub async fn status(&self, remote_guests: &[u32]) -> Result<Usage, ApiError> {
        let overview = self.env.timeout(STATUS_TIMEOUT, self.client.overview()).await.transpose()?;
        let Some(Overview { status, has_quorum: true, .. }) = overview else { return Ok(Usage::default()) };
        let has_left = |name: &ExportName| {
            Disk::of_volume(&self.prefix, name.volume()).is_some_and(|disk| remote_guests.contains(&disk.guest))
        };
        for name in ExportName::mapped().into_iter().filter(has_left) {
            if self.is_foreign(name.volume()).await {
                continue;
            }
            // One that is in use is tried again next time.
            let _ = control::unmap_abandoned(&self.env, &name, UNOPENED_FOR).await;
        }
        let pool = self.pool(&status)?;
        let total = pool.space.limit_bytes.or(pool.space.usable_bytes).unwrap_or(0);
        let free = pool.space.free_bytes.or(pool.space.limit_bytes.and(pool.space.rebuildable_free_bytes));
        let stored =
            status.volumes.iter().filter(|volume| volume.pool == pool.name).filter_map(|volume| volume.stored_bytes);
        Ok(Usage { active: true, total, free: free.unwrap_or_else(|| total.saturating_sub(stored.sum())).min(total) })
    }

    /// All disks.
    pub async fn list(&self) -> Result<Vec<Image>, ApiError> {
        let (snapshots, base) = (self.client.list_snapshots().await?, snapshot_name(TEMPLATE_SNAPSHOT)?);
        let (owned, mut templates) = (self.owned().await?, BTreeMap::new());
        for snapshot in
            snapshots.into_iter().filter(|snapshot| snapshot.name == base && owned.contains(&snapshot.volume))
        {
            let template = Disk::of_volume(&self.prefix, &snapshot.volume).filter(|disk| disk.is_template);
            templates.extend(snapshot.clones.into_iter().filter_map(|clone| Some((clone, template.as_ref()?.name()))));
        }
        let image = |volume: VolumeInfo| {
            let disk =
                Disk { template: templates.remove(&volume.name), ..Disk::of_volume(&self.prefix, &volume.name)? };
            Some(Image { name: disk.to_string(), vmid: disk.guest, size: volume.size, used: volume.live_bytes })
        };
        Ok(self
            .client
            .status()
            .await?
            .volumes
            .into_iter()
            .filter(|it| owned.contains(&it.name))
            .filter_map(image)
            .collect())
    }

    /// One disk.
    pub async fn image(&self, disk: &Disk) -> Result<Image, ApiError> {
        self.check_owner(disk).await?;
        let volume = self.client.volume(&disk.volume(&self.prefix)?).await?;
        Ok(Image { name: disk.to_string(), vmid: disk.guest, size: volume.size, used: volume.live_bytes })
    }

    /// The disk that Proxmox has named, or else the first unused `disk-N` of the guest. Proxmox locks the storage meanwhile.
    async fn new_disk(&self, guest: u32, name: Option<Disk>) -> Result<Disk, ApiError> {
        if let Some(disk) = name {
            let is_valid = disk.guest == guest && !disk.is_template && disk.template.is_none();
            return if is_valid {
                Ok(disk)
            } else {
                Err(invalid(format!("the name {disk} must begin with vm-{guest}-"), ""))
            };
        }
        let volumes = self.client.status().await?.volumes;
        let disks = volumes.iter().filter_map(|volume| Disk::of_volume(&self.prefix, &volume.name));
        let taken: BTreeSet<String> = disks.filter(|disk| disk.guest == guest).map(|disk| disk.label).collect();
        let label = (0..=taken.len()).map(|number| format!("disk-{number}")).find(|label| !taken.contains(label));
        Ok(Disk { template: None, is_template: false, guest, label: label.unwrap_or_default() })
    }

    /// Creates a disk.
    pub async fn create(&self, guest: u32, name: Option<Disk>, size: u64) -> Result<Disk, ApiError> {
        let disk = self.new_disk(guest, name).await?;
        let request = CreateVolume {
            name: disk.volume(&self.prefix)?,
            size,
            pool: self.pool.clone(),
            labels: self.labels()?,
            ..Default::default()
        };
        self.client.create_volume(&request).await?;
        Ok(disk)
    }

    /// Creates a linked clone of a template, or a clone of a snapshot.
    pub async fn clone_disk(&self, source: &Disk, snapshot: Option<&str>, guest: u32) -> Result<Disk, ApiError> {
        if snapshot.is_none() && !source.is_template {
            return Err(invalid(format!("{source} is not a template, so its clone needs a snapshot"), ""));
        }
        let disk = Disk { template: snapshot.is_none().then(|| source.name()), ..self.new_disk(guest, None).await? };
        let (volume, snapshot) = (self.claim(source).await?, snapshot_name(snapshot.unwrap_or(TEMPLATE_SNAPSHOT))?);
        let request =
            CloneSnapshot { name: disk.volume(&self.prefix)?, labels: self.labels()?, ..CloneSnapshot::default() };
        self.client.clone_snapshot(&volume, &snapshot, &request).await?;
        Ok(disk)
    }

    /// Fences the clients of failed hosts, if Proxmox has taken the guest from them. Returns them.
    async fn fence(&self, volume: &VolumeInfo) -> Result<Vec<DisconnectedClient>, ApiError> {
        if !self.is_guest_local || volume.shared {
            return Ok(Vec::new());
        }
        match self.client.fence_clients(&volume.name).await {
            Ok(ReleasedClients { released }) => Ok(released),
            // A client that responds keeps the volume, and the operation that needs it says so.
            Err(ClientError::Refused(error)) if error.code == xsan_api::ErrorCode::InUse.name() => Ok(Vec::new()),
            Err(error) => Err(error.into()),
        }
    }

    /// Prepares an operation that needs the volume of a disk to be unused, and returns its name.
    async fn vacate(&self, disk: &Disk) -> Result<String, ApiError> {
        let volume = self.client.volume(&self.claim(disk).await?).await?;
        for name in ExportName::mapped().iter().filter(|name| name.volume() == volume.name) {
            or_missing(control::unmap(&self.env, name, false).await)?;
        }
        self.fence(&volume).await?;
        Ok(volume.name)
    }

    /// Deletes a disk with its snapshots.
    pub async fn delete(&self, disk: &Disk) -> Result<(), ApiError> {
        let request = DeleteVolume { force: false, with_snapshots: true, now: disk.is_temporary() };
        self.client.delete_volume(&self.vacate(disk).await?, &request).await?;
        Ok(())
    }

    async fn rename_volume(&self, volume: &str, to: &Disk) -> Result<(), ApiError> {
        let request = ChangeVolume { name: Some(to.volume(&self.prefix)?), ..Default::default() };
        self.client.change_volume(volume, &request).await?;
        Ok(())
    }

    /// Gives a disk to another guest.
    pub async fn rename(&self, disk: &Disk, guest: u32, name: Option<Disk>) -> Result<Disk, ApiError> {
        let renamed = Disk { template: disk.template.clone(), ..self.new_disk(guest, name).await? };
        self.rename_volume(&self.vacate(disk).await?, &renamed).await?;
        Ok(renamed)
    }

    /// Turns a disk into a template.
    pub async fn make_template(&self, disk: &Disk) -> Result<Disk, ApiError> {
        if disk.is_template {
            return Err(invalid(format!("{disk} is a template already"), ""));
        }
        let (volume, template) = (self.vacate(disk).await?, Disk { is_template: true, ..disk.clone() });
        // The snapshot comes first, so that every template has one. An interrupted attempt may have left an older one.
        self.delete_snapshot(disk, TEMPLATE_SNAPSHOT).await?;
        self.snapshot(disk, TEMPLATE_SNAPSHOT).await?;
        if let Err(error) = self.rename_volume(&volume, &template).await {
            self.delete_snapshot(disk, TEMPLATE_SNAPSHOT).await?;
            return Err(error);
        }
        Ok(template)
    }

    /// Grows a disk, and makes sure that its device, or the QEMU with this `monitor`, has seen the new size.
    pub async fn resize(&self, disk: &Disk, size: u64, monitor: Option<&Path>) -> Result<(), ApiError> {
        if disk.is_template {
            return Err(invalid(format!("{disk} belongs to a template, and cannot be changed"), "resize its clones"));
        }
        self.claim(disk).await?;
        let export = disk.export(&self.prefix, None)?;
        let request = ChangeVolume { size: Some(size), ..Default::default() };
        self.client.change_volume(export.volume(), &request).await?;
        let unseen = |cause: &dyn std::fmt::Display| {
            let message = format!("{disk} has grown, but its guest does not see that: {cause}");
            let advice =
                "do not repeat the resize; run `qm disk rescan` or `pct rescan`, then stop and start the guest";
            ApiError::new(ErrorKind::Unavailable, message, advice)
        };
        // Also for devices: one that has not written since a migration is not connected to the volume's owner.
        let reconnected = self.client.reconnect_clients(export.volume()).await;
        reconnected.map_err(|error| unseen(&error))?;
        // Volumes are rounded up to blocks.
        if control::wait_for_size(&self.env, &export, self.image(disk).await?.size).await == Some(false) {
            return Err(unseen(&"its device has not reconnected"));
        }
        let Some(socket) = monitor else { return Ok(()) };
        let reconnect = async {
            let mut monitor = Monitor::connect(socket).await.map_err(|error| unseen(&error))?;
            for node in
                monitor.nodes_of(&format!("{export}{RECONNECTS_SUFFIX}")).await.map_err(|error| unseen(&error))?
            {
                monitor.read(&node).await.map_err(|error| unseen(&error))?;
            }
            Ok(())
        };
        self.env.timeout(MONITOR_TIMEOUT, reconnect).await.unwrap_or_else(|| Err(unseen(&"QEMU does not respond")))
    }

    /// Creates a snapshot.
    pub async fn snapshot(&self, disk: &Disk, snapshot: &str) -> Result<(), ApiError> {
        let (name, volumes) = (Some(snapshot_name(snapshot)?), vec![self.claim(disk).await?]);
        self.client.create_snapshot(&CreateSnapshot { volumes, name, ..CreateSnapshot::default() }).await?;
        Ok(())
    }

    async fn remove_snapshot(&self, volume: &str, name: &str) -> Result<(), ApiError> {
        let removed = self.client.delete_snapshot(volume, name).await;
        or_missing(removed.map(drop).map_err(Into::into))
    }

    /// Deletes a snapshot, if it exists.
    pub async fn delete_snapshot(&self, disk: &Disk, snapshot: &str) -> Result<(), ApiError> {
        or_missing(self.claim(disk).await.map(drop))?;
        self.unmap(disk, Some(snapshot)).await?;
        self.remove_snapshot(&disk.volume(&self.prefix)?, &snapshot_name(snapshot)?).await
    }

    /// Rolls a disk back. Unlike `xsan snapshot rollback`, it keeps no snapshot of the state before: Proxmox could not delete it.
    pub async fn roll_back(&self, disk: &Disk, snapshot: &str) -> Result<(), ApiError> {
        let (snapshot, volume) = (snapshot_name(snapshot)?, self.vacate(disk).await?);
        let done = self.client.roll_back(&volume, &snapshot).await?;
        if done.before.is_empty() { Ok(()) } else { self.remove_snapshot(&volume, &done.before).await }
    }

    /// Lets clients of this host open a disk.
    pub async fn activate(&self, disk: &Disk, snapshot: Option<&str>) -> Result<Activation, ApiError> {
        let export = disk.export(&self.prefix, snapshot)?;
        // A host that cannot map the disk must not take it from another one.
        control::check_lvm(&export).await?;
        self.claim(disk).await?;
        if export.is_snapshot() {
            return Ok(Activation::default());
        }
        let volume = self.client.volume(export.volume()).await?;
        let fenced = self.fence(&volume).await?;
        if self.is_guest_remote {
            self.client.stand_by(&volume.name).await?;
        } else if self.is_guest_local {
            // A local guest never displaces a client of a host that responds, whatever an earlier migration has left.
            self.client.end_standby(&volume.name).await?;
        }
        let mut unfenced = volume.disconnected_clients;
        unfenced
            .retain(|client| client.state == ClientState::NodeOffline && fenced.iter().all(|it| it.id != client.id));
        Ok(Activation { fenced, unfenced })
    }

    /// Ends this host's use of a disk, and a migration to it that has failed or was cancelled.
    pub async fn deactivate(&self, disk: &Disk, snapshot: Option<&str>) -> Result<(), ApiError> {
        let export = disk.export(&self.prefix, snapshot)?;
        if !export.is_snapshot() && !self.is_foreign(export.volume()).await {
            // A guest must be able to stop while the daemon is down. Its next start here tries again.
            self.env.timeout(STATUS_TIMEOUT, self.client.end_standby(export.volume())).await;
        }
        self.unmap(disk, snapshot).await
    }

    /// The path that the device of a disk has while it is mapped. Needs no daemon.
    pub fn path(&self, disk: &Disk, snapshot: Option<&str>) -> Result<PathBuf, ApiError> {
        Ok(disk.export(&self.prefix, snapshot)?.link())
    }

    /// Maps a disk, and returns its path.
    pub async fn map(&self, disk: &Disk, snapshot: Option<&str>) -> Result<PathBuf, ApiError> {
        self.check_owner(disk).await?;
        let (source, patience) = (Source::Node { dir: self.dir.clone() }, ABANDONED_GONE_AFTER);
        let request = Request { source, read_only: false, persist: false, automatic: true, patience };
        Ok(control::map(&self.env, &disk.export(&self.prefix, snapshot)?, request).await?.path)
    }

    /// Unmaps a disk, if it is mapped. Other hosts are not affected.
    pub async fn unmap(&self, disk: &Disk, snapshot: Option<&str>) -> Result<(), ApiError> {
        let export = disk.export(&self.prefix, snapshot)?;
        if ExportName::mapped().contains(&export) && self.is_foreign(export.volume()).await {
            return Ok(());
        }
        or_missing(control::unmap(&self.env, &export, false).await)
    }

    /// The options of QEMU's `-blockdev`. QEMU connects directly, unless another program has the device open.
    pub async fn qemu_options(&self, disk: &Disk, snapshot: Option<&str>) -> Result<Value, ApiError> {
        self.check_owner(disk).await?;
        // A device that has written would remain the volume's only writer.
        match self.unmap(disk, snapshot).await {
            Ok(()) => Ok(json!({
                "driver": "nbd",
                "server": { "type": "unix", "path": self.dir.join("nbd.sock").to_string_lossy() },
                "export": format!("{}{RECONNECTS_SUFFIX}", disk.export(&self.prefix, snapshot)?),
                "reconnect-delay": RECONNECT_SECONDS,
            })),
            Err(error) if is_kind(&error, ErrorKind::Invalid) => {
                Ok(json!({ "driver": "host_device", "filename": self.path(disk, snapshot)? }))
            }
            Err(error) => Err(error),
        }
    }
}
