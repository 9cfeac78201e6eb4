//! Opens and formats disks, and adds them to a storage node with their shard indexes.

pub mod blank;
pub mod label;
pub mod scan;
mod signatures;

use crate::memory::Budget;
use raft_meta::RaftGroup;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xsan_cluster::ClusterError;
use xsan_env::file::Directory;
use xsan_env::os_disk::{Backend, DiskOptions, IoDriver};
use xsan_env::runtime::BoxFuture;
use xsan_env::{BufPool, Disk, Env};
use xsan_node::shard_index::IndexError;
use xsan_node::{DeviceHandle, DeviceIdentity, FjallIndex, Node, NodeConfig, NodeOpenError, OpenProgress};
use xsan_types::{ClusterId, DeviceId, NodeId};

/// A device's disk, and the directory of its index.
pub type OpenDisk = (Arc<dyn Disk>, PathBuf);

/// The I/O backend of a process.
pub trait DiskDriver: Send + Sync + 'static {
    /// Its name, for status output.
    fn name(&self) -> &'static str;
    /// Opens a disk for this process alone.
    fn open(&self, options: DiskOptions) -> BoxFuture<'_, std::io::Result<Arc<dyn Disk>>>;
}

impl DiskDriver for IoDriver {
    fn name(&self) -> &'static str {
        self.backend()
    }
    fn open(&self, options: DiskOptions) -> BoxFuture<'_, std::io::Result<Arc<dyn Disk>>> {
        Box::pin(self.open_disk(options))
    }
}

/// Opens and formats the disks of one process.
#[derive(Clone)]
pub struct Storage {
    env: Env,
    driver: Arc<dyn DiskDriver>,
    buffers: BufPool,
    budget: Budget,
    progress_directory: Option<Arc<dyn Directory>>,
    shares_writes: bool,
    history: Option<(RaftGroup, String)>,
}

impl Storage {
    /// Devices are reached through `driver`, with memory from `buffers`.
    pub fn new(env: &Env, driver: impl DiskDriver, buffers: &BufPool) -> Self {
        Self {
            env: env.clone(),
            driver: Arc::new(driver),
            buffers: buffers.clone(),
            budget: Budget::default(),
            progress_directory: None,
            shares_writes: true,
            history: None,
        }
    }

    /// The nodes that it opens share this budget.
    #[must_use]
    pub fn with_budget(self, budget: Budget) -> Self {
        Self { budget, ..self }
    }

    /// See [`NodeConfig::with_shared_writes`].
    #[must_use]
    pub fn with_shared_writes(self, shares_writes: bool) -> Self {
        Self { shares_writes, ..self }
    }

    /// Before it opens a device, it compares the metadata on it with this replica's; see [`RaftGroup::compare_copy`].
    #[must_use]
    pub fn with_history(self, group: &RaftGroup, authority: &str) -> Self {
        Self { history: Some((group.clone(), authority.to_owned())), ..self }
    }

    /// Keeps a disk closed if the metadata has two histories, so that neither overwrites the other. Opening a device
    /// begins with this.
    pub async fn check_history(&self, disk: &Arc<dyn Disk>) -> Result<(), ClusterError> {
        let Some((group, authority)) = &self.history else { return Ok(()) };
        match crate::metadata_copy::read(disk).await {
            Ok(Some(copy)) => group.compare_copy(copy.device.device, copy.position, &copy.state, authority),
            Ok(None) => {}
            Err(error @ ClusterError::Io { .. }) => return Err(error),
            Err(error) => tracing::warn!(%error, "cannot read a metadata copy"),
        }
        match group.known_history().has_diverged() {
            true => Err(ClusterError::Invalid("the metadata has diverged; see `xsan health`".to_owned())),
            false => Ok(()),
        }
    }

    /// The host saves the progress of drains in this directory.
    #[must_use]
    pub fn with_progress_directory(self, directory: Option<impl Directory>) -> Self {
        Self { progress_directory: directory.map(|it| Arc::new(it) as _), ..self }
    }

    /// See [`Storage::with_progress_directory`].
    pub fn progress_directory(&self) -> Option<Arc<dyn Directory>> {
        self.progress_directory.clone()
    }

    /// The memory budget of the process.
    pub fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Uses the disks of this machine, through `backend`.
    ///
    /// # Errors
    /// The backend is not available.
    pub fn start(env: &Env, backend: Backend, buffers: &BufPool) -> Result<Self, ClusterError> {
        let driver = IoDriver::start(env, buffers, backend).map_err(ClusterError::io("cannot start disk I/O"))?;
        Ok(Self::new(env, driver, buffers))
    }

    pub(crate) fn env(&self) -> &Env {
        &self.env
    }

    /// The memory for disk I/O.
    pub fn buffers(&self) -> &BufPool {
        &self.buffers
    }

    /// `uring` or `threads`.
    pub fn backend(&self) -> &'static str {
        self.driver.name()
    }

    /// Opens a disk; a file of `create_bytes` is made if there is none.
    ///
    /// # Errors
    /// Those of the operating system.
    pub async fn open_disk(&self, path: &Path, create_bytes: Option<u64>) -> Result<Arc<dyn Disk>, ClusterError> {
        let options = DiskOptions { path: path.to_owned(), create_bytes };
        self.driver.open(options).await.map_err(ClusterError::Disk)
    }

    /// Makes a new disk a device of the cluster.
    ///
    /// # Errors
    /// It is too small, or a device already.
    pub async fn format(&self, disk: &Arc<dyn Disk>, identity: DeviceIdentity) -> Result<(), ClusterError> {
        Node::format(&self.env, disk, identity).await.map_err(|error| ClusterError::Invalid(error.to_string()))
    }

    /// Opens a node that has no device yet.
    ///
    /// # Errors
    /// None that is known.
    pub async fn open_node(&self, cluster: ClusterId, id: NodeId) -> Result<Arc<Node>, ClusterError> {
        let config = NodeConfig::new(cluster, id, self.buffers.clone()).with_location_memory(&self.budget.locations);
        let config = config.with_shared_writes(self.shares_writes);
        let node = Node::open(&self.env, config.awaiting_map(), Vec::new()).await;
        node.map_err(|error| ClusterError::Node { node: id.to_string(), reason: error.to_string() })
    }

    /// Opens a device of a node, as [`Node::add_device_with`]. A shard index is a view of its device: a damaged one is moved aside
    /// and rebuilt. `outdated` makes the error for a disk that is older than its index.
    ///
    /// # Errors
    /// The device is of another cluster, damaged, an older copy, or cannot be read.
    pub async fn add_device(
        &self,
        node: &Node,
        name: &str,
        disk: &OpenDisk,
        is_verified: bool,
        progress: &OpenProgress,
        outdated: impl FnOnce(DeviceId) -> ClusterError,
    ) -> Result<DeviceId, ClusterError> {
        self.check_history(&disk.0).await?;
        let opened = match self.open_device(node, disk, is_verified, progress).await {
            Err(error) if error.blames_index() => {
                let (_, index) = disk;
                let aside = index.with_extension(format!("damaged-{}", self.env.wall_millis()));
                tracing::warn!(
                    node = name, %error, aside = %aside.display(),
                    "the shard index is damaged: moving it aside and rebuilding it from the device"
                );
                let from = index.clone();
                let moved = self.env.blocking(move || std::fs::rename(from, aside)).await;
                moved.map_err(ClusterError::io(format!("cannot rename {}", index.display())))?;
                self.open_device(node, disk, is_verified, progress).await
            }
            opened => opened,
        };
        opened.map_err(|error| match error {
            NodeOpenError::Outdated(device) => outdated(device),
            // These may pass, so the disk is tried again.
            NodeOpenError::Io { .. } | NodeOpenError::Index(IndexError::Unavailable(_) | IndexError::Stopped) => {
                ClusterError::io(format!("node {name}"))(std::io::Error::other(error))
            }
            error => ClusterError::Node { node: name.to_owned(), reason: error.to_string() },
        })
    }

    async fn open_device(
        &self,
        node: &Node,
        (disk, index): &OpenDisk,
        is_verified: bool,
        progress: &OpenProgress,
    ) -> Result<DeviceId, NodeOpenError> {
        let index = FjallIndex::open(&self.env, index.clone()).await?;
        let handle = DeviceHandle { disk: Arc::clone(disk), index: Box::new(index) };
        node.add_device_with(handle, is_verified, progress).await
    }
}

/// The name of a disk in `/dev/disk/by-id`, if it has one: `/dev/sdb` can be another disk after a reboot. A symbolic link is
/// the user's choice, and is returned unchanged.
pub fn stable_name(path: PathBuf) -> PathBuf {
    stable_name_in(Path::new("/dev/disk/by-id"), path)
}

fn stable_name_in(names: &Path, path: PathBuf) -> PathBuf {
    let names = std::fs::read_dir(names).into_iter().flatten().flatten().map(|entry| entry.path());
    let of_it = names.filter(|name| name.canonicalize().is_ok_and(|disk| disk == path));
    // Always the same of several.
    of_it.min().unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_disk_is_remembered_by_a_name_that_stays_its_own() {
        let dir = std::env::temp_dir().join(format!("xsan-names-{}", std::process::id()));
        let (names, disk, other) = (dir.join("by-id"), dir.join("sdb"), dir.join("sdc"));
        std::fs::create_dir_all(&names).expect("made");
        for path in [&disk, &other] {
            std::fs::write(path, b"").expect("made");
        }
        for name in ["wwn-1", "ata-1"] {
            symlink("../sdb", names.join(name)).expect("made");
        }
        assert_eq!(stable_name_in(&names, disk.clone()), names.join("ata-1"));
        assert_eq!(stable_name_in(&names, names.join("wwn-1")), names.join("wwn-1"), "somebody chose it");
        assert_eq!(stable_name_in(&names, other.clone()), other, "it has no other name");
        assert_eq!(stable_name_in(&dir.join("none"), disk.clone()), disk, "no udev");
        std::fs::remove_dir_all(dir).expect("removed");
    }
}
