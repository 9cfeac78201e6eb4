//! The devices of a host's daemon: opened at its start, added and given up while it runs.

use crate::error::ClusterError;
use crate::host::Host;
use crate::join::identity::Identity;
use crate::settings::{self, Settings};
use crate::storage::adoption::{check_cluster, check_servable, older_copy, read_label};
use crate::storage::blank::{refuse_repeated, refuse_used};
use crate::storage::follow::hear_newest;
use crate::storage::probe::{self, DiskProbe};
use crate::storage::{Storage, lasting_name};
use raft_meta::{Command, MetaState};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use xsan_env::quote::shell;
use xsan_env::runtime::TaskHandle;
use xsan_env::{Disk, Env, input};
use xsan_node::{DeviceIdentity, DiskLabel, Node};
use xsan_types::DeviceId;
use xsan_wire::node::{NodeApi, NodeError};

/// How often a disk that is not there is looked for.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// The disks that the settings name.
#[derive(Debug, Default)]
pub struct Disks {
    served: BTreeMap<PathBuf, DeviceId>,
    /// Those that cannot be served, and why.
    unopened: BTreeMap<PathBuf, Unopened>,
    /// Those that were opened before the metadata answered, with their labels at that time.
    unverified: Vec<(PathBuf, DiskLabel)>,
}

impl Disks {
    /// Where each served device is, as text for people.
    pub(crate) fn paths(&self) -> BTreeMap<DeviceId, String> {
        self.served.iter().map(|(path, device)| (*device, path.display().to_string())).collect()
    }
}

#[derive(Clone, Debug)]
struct Unopened {
    why: String,
    /// It is tried again: there was no disk that could be read, or the metadata has yet to say whose it is.
    may_appear: bool,
}

impl Unopened {
    fn because(error: &ClusterError) -> Self {
        let why = match (error, error.next_step()) {
            (ClusterError::Foreign { .. } | ClusterError::OlderCopy { .. }, Some(next)) => format!("{error} ({next})"),
            _ => error.to_string(),
        };
        Self { why, may_appear: matches!(error, ClusterError::Disk(_) | ClusterError::Io { .. }) }
    }
}

/// Opens the devices that the settings name. One that cannot be opened keeps no other one from being served, nor this host's guests
/// from the volumes: its disk is lost, or returns. A disk that another node served last waits for [`look_for_disks`].
///
/// # Errors
/// None that is known.
pub(crate) async fn open_devices(
    storage: &Storage,
    dir: &Path,
    settings: &Settings,
    own: &Identity,
    node: &Node,
) -> Result<(BTreeMap<DeviceId, Arc<dyn Disk>>, Disks), ClusterError> {
    let (mut opened, mut disks) = (BTreeMap::new(), Disks::default());
    for path in settings.device_paths(dir) {
        if let Err(error) = refuse_repeated(&path, disks.served.keys()) {
            tracing::warn!(%error, "skipping an entry of `devices`");
            continue;
        }
        match open_device(storage, (dir, &settings.name), &path, own, node).await {
            Ok(Some((label, disk))) => {
                let device = label.identity.device;
                node.set_verified(device, false);
                opened.insert(device, disk);
                disks.served.insert(path.clone(), device);
                disks.unverified.push((path, label));
            }
            Ok(None) => {
                let why = format!(
                    "{} comes from another host or installation: if the metadata assigns it to this node, the node scans it \
                     and then serves it",
                    path.display()
                );
                disks.unopened.insert(path, Unopened { why, may_appear: true });
            }
            Err(error) => {
                tracing::error!(path = %path.display(), %error, "cannot open a device: the node runs without it");
                disks.unopened.insert(path, Unopened::because(&error));
            }
        }
    }
    if let Err(error) = keep_lasting_names(dir, &mut disks) {
        tracing::warn!(%error, "cannot record stable disk names in the settings; the current names may change at boot");
    }
    Ok((opened, disks))
}

/// A release before this one noted disks as they were typed: `/dev/sdb` may be another one after the next boot.
fn keep_lasting_names(dir: &Path, disks: &mut Disks) -> Result<(), ClusterError> {
    let named = disks.served.keys().map(|path| (path.clone(), lasting_name(path.clone())));
    let renamed: BTreeMap<PathBuf, PathBuf> = named.filter(|(path, name)| path != name).collect();
    if renamed.is_empty() {
        return Ok(());
    }
    let file = dir.join(settings::FILE);
    let unreadable = |source| ClusterError::io(format!("cannot read {}", file.display()))(source);
    // In the text: what people wrote beside them stays.
    let text = renamed
        .iter()
        .fold(input::read_to_string(&file, settings::FILE_BYTES_MAX).map_err(unreadable)?, |text, (path, name)| {
            text.replace(&format!("{path:?}"), &format!("{name:?}"))
        });
    settings::replace(&file, text.as_bytes()).map_err(ClusterError::io(format!("cannot write {}", file.display())))?;
    let served = std::mem::take(&mut disks.served).into_iter();
    disks.served = served.map(|(path, device)| (renamed.get(&path).cloned().unwrap_or(path), device)).collect();
    Ok(())
}

/// Where a host keeps the shard index of a device. By its id, because disks come and go.
pub(crate) fn index_of(dir: &Path, device: DeviceId) -> PathBuf {
    dir.join(format!("index-{device}"))
}

/// Deletes the shard index of a device that is not open. The next opening scans the disk.
pub(crate) async fn discard_index(env: &Env, dir: &Path, device: DeviceId) -> Result<(), ClusterError> {
    let (dir, index) = (dir.to_owned(), index_of(dir, device));
    let failed = ClusterError::io(format!("cannot remove {}", index.display()));
    // Renamed first, and durably: neither a part of it nor all of it may be found again after a crash.
    let discard = move || {
        let aside = index.with_extension("discarded");
        if aside.exists() {
            std::fs::remove_dir_all(&aside)?;
        }
        if index.exists() {
            std::fs::rename(&index, &aside)?;
            std::fs::File::open(dir)?.sync_all()?;
            std::fs::remove_dir_all(&aside)?;
        }
        Ok(())
    };
    env.blocking(discard).await.map_err(failed)
}

/// `None`: another node served the disk last.
async fn open_device(
    storage: &Storage,
    (dir, name): (&Path, &str),
    path: &Path,
    own: &Identity,
    node: &Node,
) -> Result<Option<(DiskLabel, Arc<dyn Disk>)>, ClusterError> {
    let disk = storage.open_disk(path, None).await?;
    let label = label_of_device(&disk, path, own).await?;
    if label.identity.node != own.node {
        return Ok(None);
    }
    let outdated = |device| ClusterError::OlderCopy { path: path.to_owned(), device, volumes: Vec::new() };
    let opened = (disk, index_of(dir, label.identity.device));
    storage.add_unless_outdated(node, name, &opened, outdated).await?;
    Ok(Some((label, opened.0)))
}

/// The label of a disk that should be a device of this cluster.
async fn label_of_device(disk: &Arc<dyn Disk>, path: &Path, own: &Identity) -> Result<DiskLabel, ClusterError> {
    let blank = || {
        let text = format!(
            "{} is not an XSAN device: `xsan device add {}` adds it if it is blank",
            path.display(),
            shell(path)
        );
        ClusterError::Invalid(text)
    };
    let label = read_label(disk, path).await?.ok_or_else(blank)?;
    check_cluster(&label, path, own.cluster)?;
    Ok(label)
}

/// Disks under watch.
#[derive(Default)]
pub(crate) struct Probes(BTreeMap<DeviceId, (Arc<DiskProbe>, TaskHandle)>);

impl Probes {
    /// Watches one more.
    fn watch(&mut self, env: &Env, node: &Arc<Node>, device: DeviceId, probe: DiskProbe) {
        let probe = Arc::new(probe);
        let task = env.spawn("disk probe", probe::run(Arc::clone(&probe), Arc::clone(node), device));
        self.0.insert(device, (probe, task));
    }

    fn forget(&mut self, device: DeviceId) {
        if let Some((_, task)) = self.0.remove(&device) {
            task.abort();
        }
    }

    /// Ends all watching.
    pub(crate) fn end(&mut self) {
        std::mem::take(&mut self.0).into_values().for_each(|(_, task)| task.abort());
    }

    /// The disks that answer too slowly.
    pub(crate) fn slow(&self, node: &Node) -> Vec<probe::SlowDisk> {
        self.0.iter().filter_map(|(device, (probe, _))| probe.slowness(node, *device)).collect()
    }

    /// Age of the oldest request that is out.
    pub(crate) fn silent_for(&self) -> Duration {
        self.0.values().map(|(probe, _)| probe.silent_for()).max().unwrap_or_default()
    }
}

/// Looks for disks of the settings that could not be served at the start, until all have appeared or were refused.
pub(crate) async fn look_for_disks(host: Arc<Host>) {
    while !host.awaited().is_empty() {
        hear_newest(host.env(), host.group()).await;
        host.serve_appeared().await;
        host.env().sleep(LOOK_EVERY).await;
    }
}

impl Host {
    /// Makes a blank disk of this host a device, takes a missing one back, or adopts one that another node no longer serves. Asked
    /// for again after it was cut short, it goes on.
    ///
    /// # Errors
    /// The disk holds something else, is an older copy, is still served by its node, or cannot be read.
    pub async fn add_device(&self, path: &Path) -> Result<DeviceId, ClusterError> {
        self.add_disk(path, false).await
    }

    /// As [`Host::add_device`]. With `accept_older`, an older copy of a missing device becomes that device.
    ///
    /// # Errors
    /// As [`Host::add_device`].
    pub async fn add_disk(&self, path: &Path, accept_older: bool) -> Result<DeviceId, ClusterError> {
        let mut path = std::path::absolute(path).map_err(ClusterError::io("cannot resolve the path of the device"))?;
        // One at a time: the settings are read, changed and written.
        let _changing = self.changing_devices.lock().await;
        let file = self.settings_file();
        let mut changed = Settings::read(&file)?;
        let mut paths = changed.device_paths(self.dir());
        if !paths.contains(&path) {
            path = lasting_name(path);
        }
        let served = self.disks.lock().unwrap_or_else(PoisonError::into_inner).served.get(&path).copied();
        if let Some(device) = served {
            return match self.view().devices.contains_key(&device) {
                true => Err(ClusterError::AddedAlready { path, device }),
                false => self.make_known(device).await,
            };
        }
        let served = self.disks.lock().unwrap_or_else(PoisonError::into_inner).served.clone();
        if let Some((_, &device)) = served.iter().find(|(other, _)| refuse_repeated(&path, [*other]).is_err()) {
            return Err(ClusterError::AddedAlready { path, device });
        }
        let disk = self.storage().open_disk(&path, None).await?;
        let own: BTreeSet<DeviceId> = self.view().devices_of(self.node_id()).map(|device| device.id).collect();
        let label = self.claim(&disk, &path, accept_older).await?;
        let device = label.identity.device;
        if paths.contains(&path) {
            self.serve_or_accept(&path, &disk, &label, accept_older).await?;
            return self.make_known(device).await;
        }
        let old_name = self.path_of(device).filter(|_| own.contains(&device));
        paths.retain(|kept| Some(kept) != old_name.as_ref());
        paths.push(path.clone());
        let before = changed.devices.replace(paths);
        changed.write(&file)?;
        if let Err(error) = self.serve_or_accept(&path, &disk, &label, accept_older).await {
            changed.devices = before;
            changed.write(&file)?;
            return Err(error);
        }
        if let Some(old_name) = old_name {
            self.disks.lock().unwrap_or_else(PoisonError::into_inner).unopened.remove(&old_name);
        }
        self.make_known(device).await
    }

    async fn serve_or_accept(
        &self,
        path: &Path,
        disk: &Arc<dyn Disk>,
        label: &DiskLabel,
        accept_older: bool,
    ) -> Result<(), ClusterError> {
        match self.serve_disk(path, disk, label).await {
            Err(ClusterError::OlderCopy { .. }) if accept_older => {
                self.serve_disk(path, disk, &self.accept_copy(disk, label).await?).await
            }
            served => served,
        }
    }

    /// Serves a disk if the metadata, which the caller has just heard, assigns it to this node and knows no newer one.
    async fn serve_disk(&self, path: &Path, disk: &Arc<dyn Disk>, label: &DiskLabel) -> Result<(), ClusterError> {
        let (device, name) = (label.identity.device, &self.settings().name);
        if self.node().has_device(device) {
            return Err(ClusterError::Needed { path: path.to_owned(), device, node: name.clone() });
        }
        check_servable(&self.view(), self.node_id(), label, path)?;
        if label.identity.node != self.node_id() {
            self.relabel(disk, label).await?;
        }
        let opened = (Arc::clone(disk), index_of(self.dir(), device));
        let outdated = |device| older_copy(&self.view(), device, path);
        self.storage().add_unless_outdated(self.node(), name, &opened, outdated).await?;
        self.note_served_disk(path, device);
        self.watch(device, disk);
        tracing::info!(%device, path = %path.display(), "serving a device");
        if !label.is_new {
            self.witness(&[device]).await;
            // The device has missed deleted volumes and new journal sets while it was not open.
            super::follow::free_outdated(self.node(), &*self.consensus, &mut BTreeMap::new()).await;
        }
        self.pools().look();
        Ok(())
    }

    /// Checks the disks that were opened at the start against the metadata, which the caller has just heard. One that is an older
    /// copy, or has become another node's, is closed.
    pub(crate) fn verify_disks(self: &Arc<Self>) {
        let unverified = std::mem::take(&mut self.disks.lock().unwrap_or_else(PoisonError::into_inner).unverified);
        for (path, label) in unverified {
            let device = label.identity.device;
            match check_servable(&self.view(), self.node_id(), &label, &path) {
                Ok(()) => self.node().set_verified(device, true),
                // See `forget_devices`.
                Err(ClusterError::GivenUp { .. }) => {}
                Err(error) => {
                    tracing::error!(path = %path.display(), %error, "refused a disk: the node runs without it");
                    let (host, why) = (Arc::clone(self), Unopened::because(&error));
                    // Its disk may hang.
                    drop(self.env().spawn("refused disk", async move { host.close_refused(device, why).await }));
                }
            }
        }
    }

    async fn close_refused(&self, device: DeviceId, why: Unopened) {
        let _changing = self.changing_devices.lock().await;
        self.node().remove_device(device).await;
        self.probes.lock().unwrap_or_else(PoisonError::into_inner).forget(device);
        // It describes the refused disk now, and would mislead when the current one returns.
        if let Err(error) = discard_index(self.env(), self.dir(), device).await {
            tracing::error!(%device, %error, "cannot delete the index of a refused disk");
        }
        let mut disks = self.disks.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(path) = disks.served.iter().find(|(_, served)| **served == device).map(|(path, _)| path.clone()) {
            disks.served.remove(&path);
            disks.unopened.insert(path, why);
        }
        drop(disks);
        self.pools().look();
    }

    /// Disks of the settings that are tried again.
    fn awaited(&self) -> Vec<PathBuf> {
        let disks = self.disks.lock().unwrap_or_else(PoisonError::into_inner);
        disks.unopened.iter().filter(|(_, disk)| disk.may_appear).map(|(path, _)| path.clone()).collect()
    }

    /// Serves those that are there now, scanning them side by side. Never one that is blank, or that is another node's.
    async fn serve_appeared(&self) {
        let _changing = self.changing_devices.lock().await;
        let refuse = |path: PathBuf, error: ClusterError| {
            tracing::warn!(path = %path.display(), %error, "cannot serve a disk that has appeared");
            // Not again before somebody says so.
            let why = Unopened { may_appear: false, ..Unopened::because(&error) };
            self.disks.lock().unwrap_or_else(PoisonError::into_inner).unopened.insert(path, why);
        };
        let mut found: Vec<(PathBuf, Arc<dyn Disk>, DiskLabel)> = Vec::new();
        for path in self.awaited() {
            let Ok(disk) = self.storage().open_disk(&path, None).await else { continue };
            match label_of_device(&disk, &path, self.identity()).await {
                // A second disk of one device is refused in the next round.
                Ok(label) if found.iter().any(|(.., other)| other.identity.device == label.identity.device) => {}
                Ok(label) => found.push((path, disk, label)),
                Err(error) => refuse(path, error),
            }
        }
        let served = found.iter().map(|(path, disk, label)| self.serve_disk(path, disk, label));
        for (outcome, (path, ..)) in futures::future::join_all(served).await.into_iter().zip(&found) {
            if let Err(error) = outcome {
                refuse(path.clone(), error);
            }
        }
    }

    async fn make_known(&self, device: DeviceId) -> Result<DeviceId, ClusterError> {
        if self.view().devices.contains_key(&device) {
            self.pools().look();
            return Ok(device);
        }
        let mut own = self.node().devices().await.unwrap_or_default().into_iter();
        let status = own.find(|status| status.device == device).ok_or(NodeError::NotFound);
        let capacity = status.map_err(|error| ClusterError::Invalid(format!("device {device}: {error}")))?.capacity;
        self.propose(Command::AddDevice { device, node: self.node_id(), capacity }).await?;
        Ok(device)
    }

    /// Formats a blank disk, or has a disk of this cluster assigned to this node.
    async fn claim(&self, disk: &Arc<dyn Disk>, path: &Path, accept_older: bool) -> Result<DiskLabel, ClusterError> {
        let (cluster, node) = (self.identity().cluster, self.node_id());
        if let Some(label) = read_label(disk, path).await? {
            check_cluster(&label, path, cluster)?;
            if label.is_new && label.identity.node != node && !self.view().devices.contains_key(&label.identity.device)
            {
                // Formatted by a join that never ended: it holds no data.
                return Err(ClusterError::Used(path.to_owned()));
            }
            self.adopt(&label, path, accept_older).await?;
            return Ok(label);
        }
        refuse_used(self.buffers(), disk, path).await?;
        let identity = DeviceIdentity { cluster, node, device: DeviceId(self.env().random_u128()) };
        self.storage().format(disk, identity).await?;
        Ok(DiskLabel { identity, is_new: true, stamp: 0 })
    }

    /// Lets devices go that the metadata knew and does not know any more, or that were given up.
    pub(crate) fn forget_devices(self: &Arc<Self>, view: &MetaState, known: &mut BTreeSet<DeviceId>) {
        let own = view.devices_of(self.node_id()).map(|device| device.id);
        let own: Vec<DeviceId> = own.filter(|device| !view.is_given_up(*device)).collect();
        let is_gone = |device: &&DeviceId| !own.contains(device);
        let gone: Vec<DeviceId> = known.iter().filter(is_gone).copied().collect();
        known.extend(own);
        for device in gone {
            known.remove(&device);
            let host = Arc::clone(self);
            // Its disk may hang.
            drop(self.env().spawn("removed device", async move {
                if let Err(error) = host.forget_device(device).await {
                    tracing::error!(%device, %error, "cannot delete a removed device from the settings of this node");
                }
            }));
        }
    }

    async fn forget_device(&self, device: DeviceId) -> Result<(), ClusterError> {
        let _changing = self.changing_devices.lock().await;
        self.node().remove_device(device).await;
        self.probes.lock().unwrap_or_else(PoisonError::into_inner).forget(device);
        let file = self.settings_file();
        let mut changed = Settings::read(&file)?;
        let mut paths = changed.device_paths(self.dir());
        let path = match self.path_of(device) {
            Some(path) => path,
            // Another disk has its place already.
            None if self.unopened().is_empty() => return Ok(()),
            None => {
                return Err(ClusterError::Invalid(format!(
                    "cannot tell which path in {} is device {device}: remove it from `devices` manually",
                    file.display()
                )));
            }
        };
        paths.retain(|kept| *kept != path);
        changed.devices = Some(paths);
        changed.write(&file)?;
        let mut disks = self.disks.lock().unwrap_or_else(PoisonError::into_inner);
        disks.served.remove(&path);
        disks.unopened.remove(&path);
        tracing::info!(%device, "this node no longer serves a device; its disk can be removed");
        Ok(())
    }

    fn note_served_disk(&self, path: &Path, device: DeviceId) {
        let mut disks = self.disks.lock().unwrap_or_else(PoisonError::into_inner);
        disks.unopened.remove(path);
        disks.served.insert(path.to_owned(), device);
    }

    /// Where a device's disk is or was. Of one that cannot be opened that is known if no other one is missing.
    fn path_of(&self, device: DeviceId) -> Option<PathBuf> {
        let disks = self.disks.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((path, _)) = disks.served.iter().find(|(_, served)| **served == device) {
            return Some(path.clone());
        }
        let view = self.view();
        let mut missing = view.devices_of(self.node_id()).filter(|other| !self.node().has_device(other.id));
        match disks.unopened.len() {
            1 if !missing.any(|other| other.id != device) => disks.unopened.keys().next().cloned(),
            _ => None,
        }
    }

    /// Disks of its settings that cannot be served, and why.
    #[must_use]
    pub fn unopened(&self) -> BTreeMap<PathBuf, String> {
        let disks = self.disks.lock().unwrap_or_else(PoisonError::into_inner);
        disks.unopened.iter().map(|(path, disk)| (path.clone(), disk.why.clone())).collect()
    }

    fn watch(&self, device: DeviceId, disk: &Arc<dyn Disk>) {
        let probe = DiskProbe::new(self.env(), self.buffers(), disk);
        self.probes.lock().unwrap_or_else(PoisonError::into_inner).watch(self.env(), self.node(), device, probe);
    }

    /// Watches the disks that the node was opened with.
    pub(crate) fn watch_all(&self, disks: &BTreeMap<DeviceId, Arc<dyn Disk>>) {
        disks.iter().for_each(|(device, disk)| self.watch(*device, disk));
    }
}
