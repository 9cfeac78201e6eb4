//! The operating system of a host whose daemon opens, verifies and reopens its disks itself.

mod bay;
mod system_disk;

pub(super) use bay::Bay;
pub(super) use system_disk::{SystemDisk, SystemFault};

use crate::disk::HostStorage;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use xsan_cluster::{ClusterError, Done};
use xsan_env::Disk;
use xsan_env::os_disk::DiskOptions;
use xsan_env::runtime::BoxFuture;
use xsan_node::shard_index::IndexError;
use xsan_node::{DeviceHandle, DiskTest, Node, NodeOpenError, ShardIndex};
use xsan_storage::devices::{Addition, DeviceSettings, Disks, OpenDisks, Platform};
use xsan_storage::disks::{DiskDriver, Storage};
use xsan_types::{ClusterId, DeviceId};

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Clones share it.
#[derive(Clone)]
pub(super) struct Chassis {
    name: String,
    dir: PathBuf,
    pub bays: Vec<Arc<Bay>>,
    pub system_disk: SystemDisk,
    /// The settings are on another file system, as `/etc` may be.
    pub settings_disk: SystemDisk,
    /// The setting `devices`.
    paths: Arc<Mutex<Vec<PathBuf>>>,
    /// An open index is locked.
    open_indexes: Arc<Mutex<BTreeMap<DeviceId, Weak<dyn ShardIndex>>>>,
}

impl Chassis {
    pub(super) fn new(name: String, dir: PathBuf, disks: impl Iterator<Item = HostStorage>) -> Self {
        let bay = |(number, storage)| Bay::new(storage, dir.join(format!("disk{number}")));
        let bays: Vec<_> = disks.enumerate().map(bay).collect();
        let paths = Arc::new(Mutex::new(bays.iter().map(|bay| bay.path()).collect()));
        let (system_disk, settings_disk, open_indexes) = Default::default();
        Self { name, dir, bays, system_disk, settings_disk, paths, open_indexes }
    }

    /// What a starting daemon does.
    pub(super) async fn open_disks(&self, storage: &Storage, node: &Arc<Node>) -> (Disks, OpenDisks) {
        let process = Arc::new(Process { chassis: self.clone(), storage: storage.clone() });
        let paths = lock(&self.paths).clone();
        Disks::open(process, storage, node, &self.name, &self.dir, paths).await
    }

    /// Releases the locks of the daemon.
    pub(super) fn end_process(&self) {
        self.bays.iter().for_each(|bay| bay.revoke_descriptors());
        lock(&self.open_indexes).clear();
    }

    fn open_path(&self, path: &Path, is_exclusive: bool) -> io::Result<Arc<dyn Disk>> {
        self.bays.iter().find(|bay| bay.path() == path).ok_or(io::ErrorKind::NotFound)?.open(is_exclusive)
    }

    fn storage_of(&self, device: DeviceId) -> &HostStorage {
        &self.bays.iter().find(|bay| bay.device() == device).expect("its label was read").storage
    }

    fn open_index(&self, device: DeviceId) -> io::Result<Box<dyn ShardIndex>> {
        self.system_disk.check_write()?;
        let mut open = lock(&self.open_indexes);
        if open.get(&device).is_some_and(|index| index.strong_count() > 0) {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        let index: Arc<dyn ShardIndex> = self.storage_of(device).open().index.into();
        open.insert(device, Arc::downgrade(&index));
        Ok(self.system_disk.index(index))
    }
}

impl DiskDriver for Chassis {
    fn name(&self) -> &'static str {
        "simulated"
    }
    fn open(&self, options: DiskOptions) -> BoxFuture<'_, io::Result<Arc<dyn Disk>>> {
        Box::pin(async move { self.open_path(&options.path, true) })
    }
}

/// The chassis as one daemon uses it.
struct Process {
    chassis: Chassis,
    storage: Storage,
}

impl Platform for Process {
    fn open_device<'a>(&'a self, addition: Addition<'a>) -> Done<'a, DeviceId> {
        let Addition { node, name, dir, device, disk, is_verified, progress, outdated } = addition;
        Box::pin(async move {
            self.storage.check_history(&disk).await?;
            let add = || async {
                let index = self.chassis.open_index(device).map_err(|error| IndexError::Unavailable(error.into()))?;
                node.add_device_with(DeviceHandle { disk: Arc::clone(&disk), index }, is_verified, &progress).await
            };
            let mut added = add().await;
            if added.as_ref().is_err_and(NodeOpenError::blames_index) {
                self.discard_index(dir, device).await?;
                added = add().await;
            }
            added.map_err(|error| match error {
                NodeOpenError::Outdated(device) => outdated(device),
                NodeOpenError::Io { .. } | NodeOpenError::Index(_) => ClusterError::io(name)(io::Error::other(error)),
                error => ClusterError::Node { node: name.to_owned(), reason: error.to_string() },
            })
        })
    }

    fn discard_index<'a>(&'a self, _: &'a Path, device: DeviceId) -> Done<'a, ()> {
        let discarded = self.chassis.system_disk.check_write().map(|()| self.chassis.storage_of(device).lose_index());
        Box::pin(async { discarded.map_err(ClusterError::io("cannot remove the index")) })
    }

    fn is_writable<'a>(&'a self, _: &'a Path) -> BoxFuture<'a, bool> {
        Box::pin(async { self.chassis.system_disk.check_write().is_ok() })
    }

    fn passes<'a>(&'a self, path: &'a Path, test: DiskTest) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let Ok(disk) = self.chassis.open_path(path, false) else { return false };
            for (offset, bytes) in test.writes {
                if disk.write(offset, bytes).await.is_err() || disk.flush().await.is_err() {
                    return false;
                }
            }
            true
        })
    }

    fn find_disk(&self, _: ClusterId, device: DeviceId) -> BoxFuture<'_, Option<PathBuf>> {
        Box::pin(async move { self.chassis.bays.iter().find(|bay| bay.shows(device)).map(|bay| bay.path()) })
    }

    fn settings(&self) -> Option<Arc<dyn DeviceSettings>> {
        Some(Arc::new(self.chassis.clone()))
    }
}

impl DeviceSettings for Chassis {
    fn name(&self) -> &str {
        &self.name
    }
    fn dir(&self) -> &Path {
        &self.dir
    }
    fn file(&self) -> PathBuf {
        self.dir.join("xsan.toml")
    }
    fn paths(&self) -> Result<Vec<PathBuf>, ClusterError> {
        self.settings_disk.check_read().map_err(ClusterError::io("cannot read the settings"))?;
        Ok(lock(&self.paths).clone())
    }
    fn set_paths(&self, paths: Option<Vec<PathBuf>>) -> Result<Option<Vec<PathBuf>>, ClusterError> {
        self.settings_disk.check_write().map_err(ClusterError::io("cannot write the settings"))?;
        Ok(Some(std::mem::replace(&mut *lock(&self.paths), paths.unwrap_or_default())))
    }
}
