//! The devices that a daemon serves. They are opened at its start (`inventory`), and added, adopted from other hosts (`adoption`) and
//! removed while it runs. `stamps` keeps older copies of disks out, `reopening` brings failed ones back, and `search` finds renamed ones.

mod adoption;
mod inventory;
mod opening;
mod platform;
mod reopening;
mod search;
mod stamps;

pub use inventory::{Disks, OpenDisks};
pub use platform::{Addition, Os, Platform};

use crate::disks::blank::{refuse_repeated, refuse_used};
use crate::disks::label::{check_cluster, check_servable, device_label, older_copy, read_label};
use crate::disks::{Storage, stable_name};
use crate::follow::free_outdated;
use crate::map::wait_for_newest;
use crate::probe::{self, DiskProbe, WRITE_HANGS_AFTER};
use futures::future::join_all;
use inventory::{Late, Unopened};
use opening::{Locks, Opening};
use raft_meta::Command;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use xsan_cluster::report::NodeReport;
use xsan_cluster::{ClusterError, Member};
use xsan_env::runtime::TaskHandle;
use xsan_env::{Disk, Mutex};
use xsan_node::{DeviceIdentity, DiskLabel, Node, PassingFault};
use xsan_types::DeviceId;
use xsan_wire::node::NodeError;

/// How often a missing disk is looked for.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// How often the registration of a late device is retried.
const REGISTER_EVERY: Duration = Duration::from_secs(1);

/// The settings of a node, as far as they concern its devices.
pub trait DeviceSettings: Send + Sync + 'static {
    /// The node's name.
    fn name(&self) -> &str;
    /// The node's directory, which holds the shard indexes.
    fn dir(&self) -> &Path;
    /// The settings file, for messages.
    fn file(&self) -> PathBuf;
    /// Reads the paths of the disks.
    ///
    /// # Errors
    /// The file is unreadable or invalid.
    fn paths(&self) -> Result<Vec<PathBuf>, ClusterError>;
    /// Durably replaces the `devices` setting, and returns its previous value. `None` is the default.
    ///
    /// # Errors
    /// The file cannot be read or written.
    fn set_paths(&self, paths: Option<Vec<PathBuf>>) -> Result<Option<Vec<PathBuf>>, ClusterError>;
}

/// The devices of this host.
pub struct Devices {
    member: Member,
    storage: Storage,
    platform: Arc<dyn Platform>,
    node: Arc<Node>,
    settings: Arc<dyn DeviceSettings>,
    on_change: Box<dyn Fn() + Send + Sync>,
    disks: Mutex<Disks>,
    probes: Mutex<BTreeMap<DeviceId, (Arc<DiskProbe>, TaskHandle)>>,
    locks: Locks,
    /// Held while the settings are read and rewritten.
    editing: Mutex<()>,
    /// A failed device was closed, so its disk is looked for.
    released: Notify,
}

impl Devices {
    /// Takes over the result of [`Disks::open`], and starts to probe the disks. `on_change` is called when a device was opened or closed.
    pub fn new(
        member: &Member,
        storage: Storage,
        node: &Arc<Node>,
        (disks, opened): (Disks, OpenDisks),
        settings: Arc<dyn DeviceSettings>,
        on_change: impl Fn() + Send + Sync + 'static,
    ) -> Arc<Self> {
        let (member, node, on_change) = (member.clone(), Arc::clone(node), Box::new(on_change));
        let (probes, editing, released) = Default::default();
        let locks = disks.locks.clone();
        let platform = disks.platform.clone().unwrap_or_else(|| Arc::new(Os(storage.clone())));
        let (settings, disks) = (platform.settings().unwrap_or(settings), Mutex::new(disks));
        let devices =
            Self { member, storage, platform, node, settings, on_change, disks, probes, locks, editing, released };
        opened.iter().for_each(|(device, disk)| devices.start_probe(*device, disk));
        Arc::new(devices)
    }

    /// Verifies and stamps the disks, opens those that appear or recover, and closes removed ones, until it is aborted.
    pub async fn run(self: Arc<Self>) {
        futures::future::join5(
            futures::future::join(self.reopen_failed(), self.search_missing()),
            self.serve_missing(),
            self.keep_stamps(),
            self.follow_removals(),
            self.register_returning(),
        )
        .await;
    }

    /// Stops probing the disks.
    pub fn stop_probes(&self) {
        std::mem::take(&mut *self.probes.lock()).into_values().for_each(|(_, task)| task.abort());
    }

    /// What opens the disks.
    pub fn storage(&self) -> &Storage {
        &self.storage
    }

    /// The disks that are served, with their devices.
    pub fn served(&self) -> BTreeMap<PathBuf, DeviceId> {
        self.disks.lock().served.clone()
    }

    /// The age of the oldest unanswered probe, or of a write that hangs. A disk that is handled as stalled does not count against its host.
    pub fn silent_for(&self) -> Duration {
        let write = self.node.oldest_unanswered().map(|began| self.member.env.now().since(began));
        let probes = self.probes.lock();
        let responsive = probes.iter().filter(|(id, _)| !self.node.is_stalled(**id));
        let probe = responsive.map(|(id, (probe, _))| probe.unresponsive_for(&self.node, *id)).max();
        probe.max(write.filter(|age| *age > WRITE_HANGS_AFTER)).unwrap_or_default()
    }

    /// Adds the paths of the disks to a report, and the disks that are slow or not served.
    pub fn fill_report(&self, report: &mut NodeReport) {
        report.paths = self.disks.lock().served.iter().map(|(path, id)| (*id, path.display().to_string())).collect();
        report.slow_disks =
            self.probes.lock().iter().filter_map(|(id, (probe, _))| probe.slowness(&self.node, *id)).collect();
        report.unopened = self.disks.lock().not_served();
        let errors = |(id, (probe, _)): (&DeviceId, &(Arc<DiskProbe>, _))| (*id, probe.errors());
        report.disk_errors = self.probes.lock().iter().map(errors).collect();
        report.failed_indexes = self.node.device_ids();
        report.failed_indexes.retain(|device| self.fault(*device) == Some(PassingFault::Index));
    }

    /// Formats a blank disk as a new device, reopens a missing or failed device, or adopts one that another node no longer serves. With
    /// `accept_older`, an older copy of a missing device becomes that device. Repeating an interrupted call completes it.
    ///
    /// # Errors
    /// The disk holds other data, is an older copy, is still served by its node, or cannot be read.
    pub async fn add(&self, path: &Path, accept_older: bool) -> Result<DeviceId, ClusterError> {
        let mut path = std::path::absolute(path).map_err(ClusterError::io("cannot resolve the path of the device"))?;
        if !self.settings.paths()?.contains(&path) {
            path = stable_name(path);
        }
        let _path = self.locks.path(&path).await;
        let device = self.disks.lock().device_at(&path);
        if let Some(device) = device {
            // It may be being opened or closed.
            drop(self.locks.device(device).await);
        }
        if let Some(device) = device.filter(|device| self.fault(*device).is_some()) {
            self.release(&path, device).await?;
        }
        let served = self.disks.lock().served.clone();
        if let Some(&device) = served.get(&path).filter(|device| !self.member.view().devices.contains_key(device)) {
            return self.register(device).await;
        }
        let is_same = |other: &PathBuf| *other == path || refuse_repeated(&path, [other]).is_err();
        if let Some((_, device)) = served.iter().find(|(other, _)| is_same(other)) {
            let message = format!("{} is already device {device} of this node", path.display());
            let next_step = "if the disk was missing, it has returned by itself: check `xsan health`. To finish a `device \
                             replace`, or to release the path of a failed disk, run `xsan device remove OLD`";
            return Err(xsan_cluster::refused(xsan_types::ErrorKind::Invalid, message, next_step));
        }
        let disk = self.open_disk(&path).await?;
        self.release_renamed(&disk, &path).await?;
        let own: BTreeSet<DeviceId> = self.member.view().devices_of(self.node.id()).map(|device| device.id).collect();
        let label = self.claim(&disk, &path, accept_older).await?;
        let device = label.identity.device;
        self.serve_and_list(path, &disk, &label, own.contains(&device), accept_older).await?;
        self.register(device).await
    }

    /// Serves a disk, and lists it in the settings: if the device `was_here`, in place of its former path. The caller has locked
    /// the path.
    async fn serve_and_list(
        &self,
        path: PathBuf,
        disk: &Arc<dyn Disk>,
        label: &DiskLabel,
        was_here: bool,
        accept_older: bool,
    ) -> Result<(), ClusterError> {
        let device = label.identity.device;
        let opening = Opening::begin(&self.locks, device).await;
        let serve = async {
            match self.serve(&path, disk, label, &opening).await {
                Err(ClusterError::OlderCopy { .. }) if accept_older => {
                    self.serve(&path, disk, &self.accept_copy(disk, label).await?, &opening).await
                }
                served => served,
            }
        };
        if self.settings.paths()?.contains(&path) {
            return serve.await;
        }
        let old_name = self.path_of(device).filter(|_| was_here);
        let (before, written) = self.replace_path(old_name.as_ref(), Some(&path))?;
        if let Err(error) = serve.await {
            if !self.restore_paths(before, &written)? {
                self.replace_path(Some(&path), old_name.as_ref())?;
            }
            return Err(error);
        }
        if let Some(old_name) = old_name {
            self.disks.lock().unopened.remove(&old_name);
        }
        Ok(())
    }

    /// Deletes `old` from the settings and appends `new`. Returns the previous setting and the new one.
    fn replace_path(
        &self,
        old: Option<&PathBuf>,
        new: Option<&PathBuf>,
    ) -> Result<(Option<Vec<PathBuf>>, Vec<PathBuf>), ClusterError> {
        let _editing = self.editing.lock();
        let mut paths = self.settings.paths()?;
        paths.retain(|kept| Some(kept) != old);
        paths.extend(new.cloned());
        Ok((self.settings.set_paths(Some(paths.clone()))?, paths))
    }

    /// Restores the setting from `before`, unless another disk has changed it since it was `written`. Returns whether it did.
    fn restore_paths(&self, before: Option<Vec<PathBuf>>, written: &[PathBuf]) -> Result<bool, ClusterError> {
        let _editing = self.editing.lock();
        let is_unchanged = self.settings.paths()? == written;
        if is_unchanged {
            self.settings.set_paths(before)?;
        }
        Ok(is_unchanged)
    }

    /// Formats a blank disk, or has the metadata assign a disk of this cluster to this node.
    async fn claim(&self, disk: &Arc<dyn Disk>, path: &Path, accept_older: bool) -> Result<DiskLabel, ClusterError> {
        let (cluster, node) = (self.node.cluster(), self.node.id());
        if let Some(label) = read_label(disk, path).await? {
            check_cluster(&label, path, cluster)?;
            let is_known = self.member.view().devices.contains_key(&label.identity.device);
            if label.is_new && label.identity.node != node && !is_known {
                // Formatted by a join that never completed, so it holds no data.
                return Err(ClusterError::Used(path.to_owned()));
            }
            self.adopt(&label, path, accept_older).await?;
            return Ok(label);
        }
        refuse_used(self.storage.buffers(), disk, path).await?;
        let identity = DeviceIdentity { cluster, node, device: DeviceId(self.member.env.random_u128()) };
        self.storage.format(disk, identity).await?;
        Ok(DiskLabel { identity, is_new: true, stamp: 0 })
    }

    /// Serves a disk if the metadata assigns it to this node and knows no newer copy. The caller has made the metadata current.
    async fn serve(
        &self,
        path: &Path,
        disk: &Arc<dyn Disk>,
        label: &DiskLabel,
        opening: &Opening,
    ) -> Result<(), ClusterError> {
        let (device, name) = (label.identity.device, self.settings.name());
        if self.node.has_device(device) {
            return Err(ClusterError::Needed { path: path.to_owned(), device, node: name.to_owned() });
        }
        check_servable(&self.member.view(), self.node.id(), label, path)?;
        if label.identity.node != self.node.id() {
            self.relabel(disk, label).await?;
        }
        let (node, dir, progress) = (&*self.node, self.settings.dir(), opening.progress());
        let outdated = &|device| older_copy(&self.member.view(), device, path);
        self.disks.lock().show(path, opening);
        let addition =
            Addition { node, name, dir, device, disk: Arc::clone(disk), is_verified: true, progress, outdated };
        self.platform.open_device(addition).await?;
        {
            let mut disks = self.disks.lock();
            disks.unopened.remove(path);
            disks.served.insert(path.to_owned(), device);
        }
        self.start_probe(device, disk);
        tracing::info!(%device, path = %path.display(), "serving a device");
        if !label.is_new {
            self.record_stamps(&[device]).await;
            // While it was closed, the device missed deleted volumes and new journal sets.
            free_outdated(&self.node, &*self.member.consensus, &self.member.view()).await;
        }
        (self.on_change)();
        Ok(())
    }

    /// Adds an open device to the metadata, unless it is there.
    async fn register(&self, device: DeviceId) -> Result<DeviceId, ClusterError> {
        if self.member.view().devices.contains_key(&device) {
            (self.on_change)();
            return Ok(device);
        }
        let mut own = self.node.statuses().into_iter().map(|(status, _)| status);
        let status = own.find(|status| status.device == device).ok_or(NodeError::NotFound);
        let capacity = status.map_err(|error| ClusterError::Invalid(format!("device {device}: {error}")))?.capacity;
        self.member.propose(Command::AddDevice { device, node: self.node.id(), capacity }).await?;
        Ok(device)
    }

    /// Serves the disks that the daemon started without. None waits for another.
    async fn serve_missing(self: &Arc<Self>) {
        let (late, awaited) = {
            let mut disks = self.disks.lock();
            (std::mem::take(&mut disks.late), disks.awaited())
        };
        let late = join_all(late.into_iter().map(|late| self.finish_opening(late)));
        futures::future::join(late, join_all(awaited.into_iter().map(|path| self.await_disk(path)))).await;
    }

    /// Completes what [`Disks::open`] has begun.
    async fn finish_opening(self: &Arc<Self>, late: Late) {
        let (copies, opening, adding) = match late {
            Late::Opening(copies, opening, adding) => (copies, opening, adding),
            Late::Silent(path, answered) => {
                let locked = self.locks.path(&path).await;
                answered.await;
                self.disks.lock().unopened.entry(path.clone()).and_modify(|disk| disk.may_appear = true);
                drop(locked);
                return self.await_disk(path).await;
            }
        };
        let paths: Vec<PathBuf> = copies.iter().map(|own| own.path.clone()).collect();
        let added = adding.await;
        let served = self.disks.lock().note_added(copies, added);
        if let Some((device, disk)) = served {
            self.start_probe(device, &disk);
            tracing::info!(%device, "serving a device");
            (self.on_change)();
            drop(opening);
            self.catch_up(device).await;
        } else {
            drop(opening);
            join_all(paths.into_iter().map(|path| self.await_disk(path))).await;
        }
    }

    /// Does for a device that has opened late what the daemon did for the others when it started.
    async fn catch_up(self: &Arc<Self>, device: DeviceId) {
        wait_for_newest(&self.member.env, &self.member.group).await;
        if self.member.view().is_given_up(device) {
            self.disks.lock().unverified.retain(|(_, label)| label.identity.device != device);
            // If that happened while it was being opened, `follow_removals` closes it first.
            drop(self.locks.device(device).await);
            if self.node.has_device(device) {
                self.remove_or_log(device).await;
            }
            return;
        }
        self.verify();
        self.record_late(device).await;
        self.record_stamps(&[device]).await;
        free_outdated(&self.node, &*self.member.consensus, &self.member.view()).await;
    }

    /// Records a device that has missed the start of the daemon: its stable name in the settings, and a new device in the metadata.
    async fn record_late(&self, device: DeviceId) {
        self.disks.lock().use_stable_names(|renamed| {
            let _editing = self.editing.lock();
            let paths = self.settings.paths()?.into_iter().map(|path| renamed.get(&path).cloned().unwrap_or(path));
            self.settings.set_paths(Some(paths.collect())).map(drop)
        });
        let is_wanted = || self.node.has_device(device) && !self.member.view().is_given_up(device);
        while is_wanted() && self.register(device).await.is_err() {
            self.member.env.sleep(REGISTER_EVERY).await;
        }
    }

    /// Registers the new devices that were stalled when the node registered the others.
    async fn register_returning(&self) {
        let (mut changes, opened) = (self.node.device_changes(), self.node.device_ids());
        while changes.changed().await.is_ok() {
            for &device in &opened {
                if self.node.has_device(device) && !self.member.view().devices.contains_key(&device) {
                    wait_for_newest(&self.member.env, &self.member.group).await;
                    self.record_late(device).await;
                }
            }
        }
    }

    /// Retries a disk until it has appeared or was refused.
    async fn await_disk(&self, path: PathBuf) {
        let is_awaited = || self.disks.lock().awaited().contains(&path);
        while is_awaited() {
            wait_for_newest(&self.member.env, &self.member.group).await;
            let locked = self.locks.path(&path).await;
            if is_awaited()
                && let Err(error) = self.serve_appeared(&path).await
            {
                // Unless the error may pass, only `xsan device add` retries it.
                let refused = Unopened::because(&error);
                let before = self.disks.lock().unopened.insert(path.clone(), refused.clone());
                if before.is_none_or(|before| before.why != refused.why) {
                    tracing::warn!(path = %path.display(), %error, "cannot serve a disk that has appeared");
                }
            }
            drop(locked);
            let served = self.disks.lock().served.get(&path).copied();
            if let Some(device) = served {
                return self.record_late(device).await;
            }
            self.member.env.sleep(LOOK_EVERY).await;
        }
    }

    /// Serves an awaited disk if it is present. It never takes a blank disk or another node's.
    async fn serve_appeared(&self, path: &Path) -> Result<(), ClusterError> {
        let Ok(disk) = self.open_disk(path).await else { return Ok(()) };
        let label = device_label(&disk, path, self.node.cluster()).await?;
        let opening = Opening::begin(&self.locks, label.identity.device).await;
        self.serve(path, &disk, &label, &opening).await
    }

    /// Checks the disks that were opened at the start against the current metadata. Closes older copies, and disks that now
    /// belong to another node.
    fn verify(self: &Arc<Self>) {
        let unverified = std::mem::take(&mut self.disks.lock().unverified);
        for (path, label) in unverified {
            let device = label.identity.device;
            match check_servable(&self.member.view(), self.node.id(), &label, &path) {
                Ok(()) => self.node.set_verified(device, true),
                // See `follow_removals`.
                Err(ClusterError::GivenUp { .. }) => {}
                Err(error) => {
                    tracing::error!(path = %path.display(), %error, "refused a disk: the node runs without it");
                    let (this, why) = (Arc::clone(self), Unopened::because(&error));
                    // In a task, because the disk may hang.
                    drop(self.member.env.spawn("refused disk", async move { this.close_refused(device, why).await }));
                }
            }
        }
    }

    async fn close_refused(&self, device: DeviceId, why: Unopened) {
        let _device = self.locks.device(device).await;
        self.close(device).await;
        {
            let mut disks = self.disks.lock();
            if let Some(path) = disks.path_of_served(device) {
                disks.served.remove(&path);
                disks.unopened.insert(path, why);
            }
        }
        (self.on_change)();
        // The index now describes the refused disk, and would be wrong for the current one when that returns.
        let discard = || self.platform.discard_index(self.settings.dir(), device);
        self.retry(device, "cannot delete the index of a refused disk", discard).await;
    }

    /// Repeats a change of the system disk for as long as it fails with an I/O error.
    async fn retry<F>(&self, device: DeviceId, failure: &str, change: impl Fn() -> F)
    where
        F: Future<Output = Result<(), ClusterError>>,
    {
        let mut is_first = true;
        while let Err(error) = change().await {
            if std::mem::take(&mut is_first) {
                tracing::error!(%device, %error, "{failure}");
            }
            if !matches!(error, ClusterError::Io { .. }) {
                return;
            }
            self.member.env.sleep(LOOK_EVERY).await;
        }
    }

    /// Removes the devices that the metadata no longer assigns to this node, or has marked lost.
    async fn follow_removals(self: &Arc<Self>) {
        let mut applied = self.member.consensus.subscribe();
        let (opened, mut known) = (self.node.device_ids(), BTreeSet::new());
        loop {
            applied.borrow_and_update();
            let view = self.member.view();
            // Some may have been marked lost while this process was not running.
            known.extend(opened.iter().copied().filter(|device| view.is_given_up(*device)));
            let own = view.devices_of(self.node.id()).map(|device| device.id);
            let own: BTreeSet<DeviceId> = own.filter(|device| !view.is_given_up(*device)).collect();
            for &device in known.difference(&own) {
                let this = Arc::clone(self);
                // In a task, because the disk may hang.
                drop(self.member.env.spawn("removed device", async move { this.remove_or_log(device).await }));
            }
            known = own;
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    async fn remove_or_log(&self, device: DeviceId) {
        let disk = self.probes.lock().get(&device).map(|(probe, _)| Arc::clone(&probe.disk));
        let locked = self.locks.device(device).await;
        self.close(device).await;
        let forget = || async { self.forget(device) };
        self.retry(device, "cannot delete a removed device from the settings of this node", forget).await;
        drop(locked);
        // One that is lost, or has moved to another host, may hold data that is needed. So may one that a newer history still has.
        let view = self.member.view();
        if let Some(disk) = disk.filter(|_| view.removed_devices.contains(&device) && !view.is_in_use(device))
            && !self.member.group.may_be_outdated()
            && let Err(error) = xsan_node::signature::erase(&disk, device).await
        {
            tracing::warn!(%device, %error, "cannot erase the signature of a removed disk; `wipefs -a` does that");
        }
    }

    /// Deletes the disk of a closed device from the settings.
    fn forget(&self, device: DeviceId) -> Result<(), ClusterError> {
        let path = match self.path_of(device) {
            Some(path) => path,
            // Another disk has replaced it already.
            None if self.disks.lock().unidentified().is_empty() => return Ok(()),
            None => {
                return Err(ClusterError::Invalid(format!(
                    "cannot tell which path in {} is device {device}: remove it from `devices` manually",
                    self.settings.file().display()
                )));
            }
        };
        self.replace_path(Some(&path), None)?;
        let mut disks = self.disks.lock();
        disks.served.remove(&path);
        disks.unopened.remove(&path);
        tracing::info!(%device, "this node no longer serves a device; its disk can be removed");
        Ok(())
    }

    async fn close(&self, device: DeviceId) {
        self.node.remove_device(device).await;
        self.stop_probe(device);
    }

    /// Returns its disk.
    fn stop_probe(&self, device: DeviceId) -> Option<Arc<dyn Disk>> {
        let (probe, task) = self.probes.lock().remove(&device)?;
        task.abort();
        Some(Arc::clone(&probe.disk))
    }

    /// The path of a device's disk. For a device that is not open, it is known only if no other device is missing.
    fn path_of(&self, device: DeviceId) -> Option<PathBuf> {
        let (disks, view) = (self.disks.lock(), self.member.view());
        let is_missing = |other: &DeviceId| !self.node.has_device(*other) && !disks.is_opening(*other);
        let mut missing = view.devices_of(self.node.id()).map(|other| other.id).filter(is_missing);
        let candidates = disks.unidentified();
        let is_unambiguous = candidates.len() == 1 && missing.all(|other| other == device);
        disks.path_of_served(device).or_else(|| is_unambiguous.then(|| candidates[0].clone()))
    }

    fn start_probe(&self, device: DeviceId, disk: &Arc<dyn Disk>) {
        let probe = Arc::new(DiskProbe::new(&self.member.env, self.storage.buffers(), disk));
        let task = self.member.env.spawn("disk probe", probe::run(Arc::clone(&probe), Arc::clone(&self.node), device));
        self.probes.lock().insert(device, (probe, task));
    }
}
