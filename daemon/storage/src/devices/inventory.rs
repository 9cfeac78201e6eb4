//! The disks that the settings list, and how they are opened when the daemon starts.

use super::opening::{Locks, Opening};
use super::platform::{Addition, Platform};
use crate::disks::blank::refuse_repeated;
use crate::disks::label::device_label;
use crate::disks::{Storage, stable_name};
use futures::future::MaybeDone;
use futures::{FutureExt, future};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;
use xsan_api::UnopenedDisk;
use xsan_api::text::in_words;
use xsan_cluster::ClusterError;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Disk, Env};
use xsan_node::{DiskLabel, Node, OpenProgress, OpenStep};
use xsan_types::DeviceId;

/// How long a daemon waits for the labels of its disks before it starts without the missing ones (docs/design/disks.md#opening-large-disks)...
const LABELS_WITHIN: Duration = Duration::from_secs(10);
/// ...and how long for their devices to open.
const OPEN_WITHIN: Duration = Duration::from_secs(20);
/// How often it checks whether the devices that it waits for can still open in time.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The open disks of a node, by device.
pub type OpenDisks = BTreeMap<DeviceId, Arc<dyn Disk>>;

/// The state of each disk that the settings list.
#[derive(Default)]
pub struct Disks {
    pub(super) served: BTreeMap<PathBuf, DeviceId>,
    pub(super) unopened: BTreeMap<PathBuf, Unopened>,
    /// The disks that were closed after a fault, and are to be opened again. One that has not failed itself is still open.
    pub(super) released: BTreeMap<PathBuf, Option<Arc<dyn Disk>>>,
    /// The disks that were opened before the metadata was current, with their labels at that time.
    pub(super) unverified: Vec<(PathBuf, DiskLabel)>,
    /// The disks that are being opened. An entry ends with its [`Opening`].
    opening: BTreeMap<PathBuf, (DeviceId, Weak<OpenProgress>)>,
    pub(super) locks: Locks,
    /// What they were opened with.
    pub(super) platform: Option<Arc<dyn Platform>>,
    /// What the start did not wait for. It continues when [`super::Devices`] runs.
    pub(super) late: Vec<Late>,
}

/// Disks that were still being opened when the daemon started.
pub(super) enum Late {
    /// The future ends when the disk has answered.
    Silent(PathBuf, BoxFuture<'static, ()>),
    /// The disks of one device.
    Opening(Vec<OwnDisk>, Opening, BoxFuture<'static, Vec<Added>>),
}

pub(super) type Added = Result<DeviceId, ClusterError>;

/// Why a disk is not served.
#[derive(Clone, Debug)]
pub(super) struct Unopened {
    pub why: String,
    /// Whether it is retried: it or its index was unreadable or absent, or the metadata has yet to confirm its owner.
    pub may_appear: bool,
    pub older_copy_of: Option<DeviceId>,
}

impl Unopened {
    pub fn because(error: &ClusterError) -> Self {
        let why = match (error, error.next_step()) {
            (ClusterError::Foreign { .. } | ClusterError::OlderCopy { .. }, Some(next)) => format!("{error} ({next})"),
            _ => error.to_string(),
        };
        let older_copy_of = if let ClusterError::OlderCopy { device, .. } = error { Some(*device) } else { None };
        Self { why, older_copy_of, may_appear: matches!(error, ClusterError::Disk(_) | ClusterError::Io { .. }) }
    }
}

impl Disks {
    /// Adds the disks at `paths` to `node`, whose name is `name`. The node runs without any disk that cannot be opened. A disk that
    /// another node served last stays closed until the metadata is current. One that takes long is served later.
    pub async fn open(
        platform: Arc<dyn Platform>,
        storage: &Storage,
        node: &Arc<Node>,
        name: &str,
        dir: &Path,
        paths: Vec<PathBuf>,
    ) -> (Self, OpenDisks) {
        let (mut disks, mut opened) =
            (Self { platform: Some(Arc::clone(&platform)), ..Self::default() }, OpenDisks::new());
        let (mut devices, mut adding) = (Vec::new(), Vec::new());
        for (device, copies) in disks.read_labels(storage, node, paths).await {
            let opening = Opening::begin(&disks.locks, device).await;
            let (platform, node, name, dir) =
                (Arc::clone(&platform), Arc::clone(node), name.to_owned(), dir.to_owned());
            adding.push(future::maybe_done(
                add_each(platform, node, name, dir, copies.clone(), opening.progress()).boxed(),
            ));
            devices.push((copies, opening));
        }
        let step = |at: usize| devices[at].1.progress().step();
        wait_for(storage.env(), OPEN_WITHIN, &mut adding, step).await;
        for ((copies, opening), added) in devices.into_iter().zip(adding) {
            match added {
                MaybeDone::Done(added) => opened.extend(disks.note_added(copies, added)),
                MaybeDone::Future(adding) => {
                    for OwnDisk { path, .. } in &copies {
                        disks.note_late(path, "is still being opened");
                        disks.show(path, &opening);
                    }
                    disks.late.push(Late::Opening(copies, opening, adding));
                }
                MaybeDone::Gone => {}
            }
        }
        (disks, opened)
    }

    /// The disks that this node served last. By device, because copies of one disk share a shard index, and must be tried one
    /// after the other.
    async fn read_labels(
        &mut self,
        storage: &Storage,
        node: &Arc<Node>,
        paths: Vec<PathBuf>,
    ) -> BTreeMap<DeviceId, Vec<OwnDisk>> {
        let mut distinct: Vec<PathBuf> = Vec::new();
        for path in paths {
            match refuse_repeated(&path, &distinct) {
                Ok(()) => distinct.push(path),
                Err(error) => tracing::warn!(%error, "skipping an entry of `devices`"),
            }
        }
        let read =
            |path: &PathBuf| future::maybe_done(open_own(storage.clone(), Arc::clone(node), path.clone()).boxed());
        let mut labels: Vec<_> = distinct.iter().map(read).collect();
        wait_for(storage.env(), LABELS_WITHIN, &mut labels, |_| None).await;
        let mut own: BTreeMap<DeviceId, Vec<OwnDisk>> = BTreeMap::new();
        for (path, label) in distinct.into_iter().zip(labels) {
            match label {
                MaybeDone::Done(Ok(Some(disk))) => own.entry(disk.label.identity.device).or_default().push(disk),
                MaybeDone::Done(Ok(None)) => {
                    let why = format!(
                        "{} comes from another host or installation: if the metadata assigns it to this node, the node scans it \
                         and then serves it",
                        path.display()
                    );
                    self.unopened.insert(path, Unopened { why, may_appear: true, older_copy_of: None });
                }
                MaybeDone::Done(Err(error)) => self.note_failure(path, &error),
                MaybeDone::Future(reading) => {
                    self.note_late(&path, "does not respond; the node serves it as soon as it does");
                    self.late.push(Late::Silent(path, reading.map(drop).boxed()));
                }
                MaybeDone::Gone => {}
            }
        }
        own
    }

    /// Records how the disks of one device have fared. Returns the one that is served.
    pub(super) fn note_added(&mut self, copies: Vec<OwnDisk>, added: Vec<Added>) -> Option<(DeviceId, Arc<dyn Disk>)> {
        let mut served = None;
        for (OwnDisk { path, label, disk }, added) in copies.into_iter().zip(added) {
            match added {
                Ok(device) => {
                    served = Some((device, disk));
                    self.unopened.remove(&path);
                    self.served.insert(path.clone(), device);
                    self.unverified.push((path, label));
                }
                Err(error) => self.note_failure(path, &error),
            }
        }
        served
    }

    fn note_late(&mut self, path: &Path, state: &str) {
        let why = format!("{} {state}", path.display());
        tracing::warn!("the node starts without a disk: {why}");
        self.unopened.insert(path.to_owned(), Unopened { why, may_appear: false, older_copy_of: None });
    }

    /// Includes the progress of `opening` in [`Disks::not_served`] for as long as it lasts.
    pub(super) fn show(&mut self, path: &Path, opening: &Opening) {
        self.opening.retain(|_, (_, progress)| progress.strong_count() > 0);
        self.opening.insert(path.to_owned(), (opening.device, opening.watch()));
    }

    /// The disks that are not served, with the reason or the progress of each.
    pub(super) fn not_served(&self) -> Vec<UnopenedDisk> {
        let entry = |path: &PathBuf, why| UnopenedDisk {
            path: path.clone(),
            why,
            percent: None,
            seconds_left: None,
            older_copy_of: None,
        };
        let mut all = BTreeMap::new();
        for (path, disk) in &self.unopened {
            let older_copy_of = disk.older_copy_of.map(|device| device.to_string());
            all.insert(path, UnopenedDisk { older_copy_of, ..entry(path, disk.why.clone()) });
        }
        for (path, (_, progress)) in self.opening.iter().filter(|(path, _)| !self.served.contains_key(*path)) {
            if let Some(OpenStep { name, percent, seconds_left }) = progress.upgrade().and_then(|it| it.step()) {
                let why = format!(
                    "{} is being opened ({name}: {percent} %, {} left)",
                    path.display(),
                    in_words(seconds_left)
                );
                all.insert(
                    path,
                    UnopenedDisk { percent: Some(percent), seconds_left: Some(seconds_left), ..entry(path, why) },
                );
            }
        }
        all.into_values().collect()
    }

    /// The disks that the start did not wait for although they respond, as a scanned one does. Their metadata copies can be read.
    pub fn responding(&self) -> OpenDisks {
        let disks = self.late.iter().filter_map(|late| match late {
            Late::Opening(copies, opening, _) => opening.progress().step().and(copies.first()),
            Late::Silent(..) => None,
        });
        disks.map(|own| (own.label.identity.device, Arc::clone(&own.disk))).collect()
    }

    fn note_failure(&mut self, path: PathBuf, error: &ClusterError) {
        tracing::error!(path = %path.display(), %error, "cannot open a device: the node runs without it");
        self.unopened.insert(path, Unopened::because(error));
    }

    /// Replaces names such as `/dev/sdb`, which may be another disk after a reboot. `save` receives the new name for each old one.
    pub fn use_stable_names(&mut self, save: impl FnOnce(&BTreeMap<PathBuf, PathBuf>) -> Result<(), ClusterError>) {
        let names = self.served.keys().map(|path| (path.clone(), stable_name(path.clone())));
        let renamed: BTreeMap<PathBuf, PathBuf> = names.filter(|(path, name)| path != name).collect();
        if renamed.is_empty() {
            return;
        }
        if let Err(error) = save(&renamed) {
            tracing::warn!(%error, "cannot record stable disk names in the settings; the current names may change at boot");
            return;
        }
        let served = std::mem::take(&mut self.served).into_iter();
        self.served = served.map(|(path, device)| (renamed.get(&path).cloned().unwrap_or(path), device)).collect();
    }

    /// The device of a disk that is served or being opened.
    pub(super) fn device_at(&self, path: &Path) -> Option<DeviceId> {
        let opening = self.opening.get(path).filter(|(_, progress)| progress.strong_count() > 0);
        self.served.get(path).or(opening.map(|(device, _)| device)).copied()
    }

    /// The disks that are not served, apart from those that are known to belong to a device that is being opened.
    pub(super) fn unidentified(&self) -> Vec<&PathBuf> {
        self.unopened.keys().filter(|path| self.device_at(path).is_none()).collect()
    }

    /// Whether a disk of this device is being opened.
    pub(super) fn is_opening(&self, device: DeviceId) -> bool {
        self.opening.values().any(|(of, progress)| *of == device && progress.strong_count() > 0)
    }

    pub(super) fn path_of_served(&self, device: DeviceId) -> Option<PathBuf> {
        self.served.iter().find(|(_, served)| **served == device).map(|(path, _)| path.clone())
    }

    /// The disks that are retried.
    pub(super) fn awaited(&self) -> Vec<PathBuf> {
        self.unopened.iter().filter(|(_, disk)| disk.may_appear).map(|(path, _)| path.clone()).collect()
    }
}

/// An open disk that this node served last.
#[derive(Clone)]
pub(super) struct OwnDisk {
    pub path: PathBuf,
    label: DiskLabel,
    disk: Arc<dyn Disk>,
}

/// Returns `None` if another node served the disk last.
async fn open_own(storage: Storage, node: Arc<Node>, path: PathBuf) -> Result<Option<OwnDisk>, ClusterError> {
    let disk = storage.open_disk(&path, None).await?;
    let label = device_label(&disk, &path, node.cluster()).await?;
    Ok((label.identity.node == node.id()).then_some(OwnDisk { path, label, disk }))
}

/// Adds the disks of one device to the node, one after the other.
async fn add_each(
    platform: Arc<dyn Platform>,
    node: Arc<Node>,
    name: String,
    dir: PathBuf,
    disks: Vec<OwnDisk>,
    progress: OpenProgress,
) -> Vec<Added> {
    let mut results = Vec::new();
    for OwnDisk { path, disk, label } in disks {
        let outdated = &|device| ClusterError::OlderCopy { path: path.clone(), device, volumes: Vec::new() };
        let (node, name, dir, device, progress) = (&*node, &*name, &*dir, label.identity.device, progress.clone());
        let addition = Addition { node, name, dir, device, disk, is_verified: false, progress, outdated };
        results.push(platform.open_device(addition).await);
    }
    results
}

/// Polls `work` until it is done, `limit` has passed, or the `step` of all that remains shows that it will take longer.
async fn wait_for<T>(
    env: &Env,
    limit: Duration,
    work: &mut [MaybeDone<BoxFuture<'static, T>>],
    step: impl Fn(usize) -> Option<OpenStep>,
) {
    let deadline = env.now().after(limit);
    while env.timeout(CHECK_EVERY, future::join_all(work.iter_mut())).await.is_none() {
        let left = deadline.since(env.now());
        let mut pending = (0..work.len()).filter(|at| matches!(work[*at], MaybeDone::Future(_)));
        if left.is_zero() || pending.all(|at| step(at).is_some_and(|step| step.seconds_left > limit.as_secs())) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_env::OsRuntime;

    #[tokio::test]
    async fn a_start_waits_neither_for_a_long_scan_nor_for_a_disk_that_hangs() {
        let scan = OpenStep { name: "scanning for shards", percent: 0, seconds_left: 80_000 };
        for (limit, step) in [(Duration::from_secs(3600), Some(scan)), (Duration::ZERO, None)] {
            let mut work = [future::ready(()).boxed(), future::pending().boxed()].map(future::maybe_done);
            wait_for(&OsRuntime::current(), limit, &mut work, |_| step).await;
            assert!(matches!(work, [MaybeDone::Done(()), MaybeDone::Future(_)]));
        }
    }
}
