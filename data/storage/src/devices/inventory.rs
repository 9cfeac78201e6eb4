//! The disks that the settings list, and how they are opened when the daemon starts.

use crate::disks::blank::refuse_repeated;
use crate::disks::label::device_label;
use crate::disks::{Storage, stable_name};
use crate::files::index_of;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xsan_cluster::ClusterError;
use xsan_env::Disk;
use xsan_node::{DiskLabel, Node};
use xsan_types::DeviceId;

/// The open disks of a node, by device.
pub type OpenDisks = BTreeMap<DeviceId, Arc<dyn Disk>>;

/// The state of each disk that the settings list.
#[derive(Debug, Default)]
pub struct Disks {
    pub(super) served: BTreeMap<PathBuf, DeviceId>,
    pub(super) unopened: BTreeMap<PathBuf, Unopened>,
    /// The disks that were opened before the metadata was current, with their labels at that time.
    pub(super) unverified: Vec<(PathBuf, DiskLabel)>,
}

/// Why a disk is not served.
#[derive(Clone, Debug)]
pub(super) struct Unopened {
    pub why: String,
    /// Whether it is retried: it was unreadable or absent, or the metadata has yet to confirm its owner.
    pub may_appear: bool,
}

impl Unopened {
    pub fn because(error: &ClusterError) -> Self {
        let why = match (error, error.next_step()) {
            (ClusterError::Foreign { .. } | ClusterError::OlderCopy { .. }, Some(next)) => format!("{error} ({next})"),
            _ => error.to_string(),
        };
        Self { why, may_appear: matches!(error, ClusterError::Disk(_) | ClusterError::Io { .. }) }
    }
}

impl Disks {
    /// Adds the disks at `paths` to `node`, whose name is `name`. The node runs without any disk that cannot be opened. A disk that
    /// another node served last stays closed until the metadata is current.
    pub async fn open(
        storage: &Storage,
        node: &Node,
        name: &str,
        dir: &Path,
        paths: Vec<PathBuf>,
    ) -> (Self, OpenDisks) {
        let (mut disks, mut opened) = (Self::default(), OpenDisks::new());
        // By device, because copies of one disk share a shard index, and must be tried one after the other.
        let mut own: BTreeMap<DeviceId, Vec<OwnDisk>> = BTreeMap::new();
        for path in paths {
            if let Err(error) = refuse_repeated(&path, own.values().flatten().map(|disk| &disk.path)) {
                tracing::warn!(%error, "skipping an entry of `devices`");
                continue;
            }
            match open_own(storage, node, &path).await {
                Ok(Some(disk)) => own.entry(disk.label.identity.device).or_default().push(disk),
                Ok(None) => {
                    let why = format!(
                        "{} comes from another host or installation: if the metadata assigns it to this node, the node scans it \
                         and then serves it",
                        path.display()
                    );
                    disks.unopened.insert(path, Unopened { why, may_appear: true });
                }
                Err(error) => disks.note_failure(path, &error),
            }
        }
        // Loading or rebuilding a shard index takes long, so all devices do it at the same time.
        let adding = own.into_values().map(|copies| add_each(storage, node, name, dir, copies));
        for (OwnDisk { path, label, disk }, added) in futures::future::join_all(adding).await.into_iter().flatten() {
            match added {
                Ok(device) => {
                    opened.insert(device, disk);
                    disks.served.insert(path.clone(), device);
                    disks.unverified.push((path, label));
                }
                Err(error) => disks.note_failure(path, &error),
            }
        }
        (disks, opened)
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

    pub(super) fn path_of_served(&self, device: DeviceId) -> Option<PathBuf> {
        self.served.iter().find(|(_, served)| **served == device).map(|(path, _)| path.clone())
    }

    /// The disks that are retried.
    pub(super) fn awaited(&self) -> Vec<PathBuf> {
        self.unopened.iter().filter(|(_, disk)| disk.may_appear).map(|(path, _)| path.clone()).collect()
    }
}

/// An open disk that this node served last.
struct OwnDisk {
    path: PathBuf,
    label: DiskLabel,
    disk: Arc<dyn Disk>,
}

/// Returns `None` if another node served the disk last.
async fn open_own(storage: &Storage, node: &Node, path: &Path) -> Result<Option<OwnDisk>, ClusterError> {
    let disk = storage.open_disk(path, None).await?;
    let label = device_label(&disk, path, node.cluster()).await?;
    Ok((label.identity.node == node.id()).then(|| OwnDisk { path: path.to_owned(), label, disk }))
}

/// Adds disks to the node, one after the other.
async fn add_each(
    storage: &Storage,
    node: &Node,
    name: &str,
    dir: &Path,
    disks: Vec<OwnDisk>,
) -> Vec<(OwnDisk, Result<DeviceId, ClusterError>)> {
    let mut results = Vec::new();
    for own in disks {
        let outdated = |device| ClusterError::OlderCopy { path: own.path.clone(), device, volumes: Vec::new() };
        let opened = (Arc::clone(&own.disk), index_of(dir, own.label.identity.device));
        let added = storage.add_unless_outdated(node, name, &opened, outdated).await;
        results.push((own, added.inspect(|device| node.set_verified(*device, false))));
    }
    results
}
