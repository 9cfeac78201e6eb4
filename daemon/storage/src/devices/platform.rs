//! What the devices of a host need of its operating system, apart from disk I/O. The simulator has an implementation of its own.

use super::DeviceSettings;
use crate::disks::{Storage, scan};
use crate::files::{discard_index, index_of};
use rustix::fs::OFlags;
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xsan_cluster::{ClusterError, Done};
use xsan_env::blocking::Queue;
use xsan_env::file::{free_bytes, write_file};
use xsan_env::runtime::BoxFuture;
use xsan_env::{BufPool, Disk};
use xsan_node::stamp::STAMP_OFFSETS;
use xsan_node::{DiskTest, Node, OpenProgress};
use xsan_types::{ClusterId, DeviceId};

/// A shard index is opened only with this much free space.
const INDEX_BYTES_MIN: u64 = 16 << 20;

/// A disk that is to be opened as a device.
pub struct Addition<'a> {
    /// The node that gets it.
    pub node: &'a Node,
    /// That node's name.
    pub name: &'a str,
    /// That node's directory.
    pub dir: &'a Path,
    /// The device on the disk's label.
    pub device: DeviceId,
    /// The open disk.
    pub disk: Arc<dyn Disk>,
    /// See [`Node::set_verified`].
    pub is_verified: bool,
    /// Shows how far the opening has come.
    pub progress: OpenProgress,
    /// Makes the error for a disk that is older than its index.
    pub outdated: &'a (dyn Fn(DeviceId) -> ClusterError + Sync),
}

/// The system disk of a host, and direct access to its data disks.
pub trait Platform: Send + Sync + 'static {
    /// Opens a device with its shard index. The error is `Io` if it may pass.
    fn open_device<'a>(&'a self, addition: Addition<'a>) -> Done<'a, DeviceId>;
    /// Deletes the shard index of a device that is not open.
    fn discard_index<'a>(&'a self, dir: &'a Path, device: DeviceId) -> Done<'a, ()>;
    /// Whether a shard index in `dir` could be written now.
    fn is_writable<'a>(&'a self, dir: &'a Path) -> BoxFuture<'a, bool>;
    /// Whether the disk at `path` passes a test through a new descriptor. The open one accepts no writes after a failed flush.
    fn passes<'a>(&'a self, path: &'a Path, test: DiskTest) -> BoxFuture<'a, bool>;
    /// The path of a disk that has the label of a device. It writes nothing.
    fn find_disk(&self, _: ClusterId, _: DeviceId) -> BoxFuture<'_, Option<PathBuf>> {
        Box::pin(async { None })
    }
    /// The settings that list the disks, if they are not in a file.
    fn settings(&self) -> Option<Arc<dyn DeviceSettings>> {
        None
    }
}

/// The operating system of this process.
pub struct Os(pub Storage);

impl Os {
    /// A path that hangs blocks no work on others.
    fn check<'a>(&'a self, path: &Path, check: impl FnOnce(&Path) -> bool + Send + 'static) -> BoxFuture<'a, bool> {
        let (path, queue) = (path.to_owned(), Queue::named(&path.to_string_lossy()));
        Box::pin(async move { self.0.env().blocking_in(&queue, move || check(&path)).await })
    }
}

impl Platform for Os {
    fn open_device<'a>(&'a self, addition: Addition<'a>) -> Done<'a, DeviceId> {
        let Addition { node, name, dir, device, disk, is_verified, progress, outdated } = addition;
        let opened = (disk, index_of(dir, device));
        Box::pin(async move {
            match self.0.add_device(node, name, &opened, is_verified, &progress, outdated).await {
                // The index cannot tell every error of the system disk from damage.
                Err(ClusterError::Node { node, reason }) if !self.is_writable(dir).await => {
                    Err(ClusterError::io(format!("node {node}"))(io::Error::other(reason)))
                }
                opened => opened,
            }
        })
    }

    fn discard_index<'a>(&'a self, dir: &'a Path, device: DeviceId) -> Done<'a, ()> {
        Box::pin(discard_index(self.0.env(), dir, device))
    }

    fn is_writable<'a>(&'a self, dir: &'a Path) -> BoxFuture<'a, bool> {
        self.check(dir, is_writable)
    }

    fn passes<'a>(&'a self, path: &'a Path, test: DiskTest) -> BoxFuture<'a, bool> {
        self.check(path, move |path| run_separately(path, &test).is_ok())
    }

    fn find_disk(&self, cluster: ClusterId, device: DeviceId) -> BoxFuture<'_, Option<PathBuf>> {
        let queue = Queue::named(&scan::link_of(device).to_string_lossy());
        Box::pin(async move { self.0.env().blocking_in(&queue, move || scan::find(cluster, device)).await })
    }
}

/// It writes only if `path` still leads to the disk that has the stamp.
fn run_separately(path: &Path, DiskTest { stamp, writes }: &DiskTest) -> io::Result<()> {
    let open = |flags| OpenOptions::new().read(true).write(true).custom_flags(flags).open(path);
    let file = match open(OFlags::DIRECT.bits().cast_signed()) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => open(0)?,
        opened => opened?,
    };
    let mut found = BufPool::new(0, 0).get(stamp.len());
    let mut has_stamp = |offset: &u64| file.read_exact_at(&mut found, *offset).is_ok() && *found == **stamp;
    if stamp.iter().all(|byte| *byte == 0) || !STAMP_OFFSETS.iter().any(&mut has_stamp) {
        return Err(io::ErrorKind::NotFound.into());
    }
    writes.iter().try_for_each(|(offset, bytes)| file.write_all_at(bytes, *offset).and_then(|()| file.sync_data()))
}

fn is_writable(dir: &Path) -> bool {
    let test = dir.join("write-test");
    free_bytes(dir).is_ok_and(|free| free >= INDEX_BYTES_MIN)
        && write_file(&test, &[0]).and_then(|()| std::fs::remove_file(&test)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_writes_only_to_the_disk_that_has_the_stamp() {
        let path = std::env::temp_dir().join(format!("xsan-test-write-{}", std::process::id()));
        let [stamp, other, none] = [7, 8, 0].map(|byte| BufPool::new(0, 0).copy_of(&[byte; 4096]));
        let mut disk = vec![0; 1 << 20];
        disk[STAMP_OFFSETS[0] as usize..][..4096].copy_from_slice(&stamp);
        std::fs::write(&path, &disk).expect("a file");
        let run = |stamp: &xsan_env::Buf| {
            run_separately(&path, &DiskTest { stamp: stamp.clone(), writes: vec![(STAMP_OFFSETS[1], stamp.clone())] })
        };
        assert!(run(&other).is_err() && run(&none).is_err());
        run(&stamp).expect("its own");
        disk[STAMP_OFFSETS[1] as usize..][..4096].copy_from_slice(&stamp);
        assert!(std::fs::read(&path).expect("a file") == disk);
        std::fs::remove_file(path).expect("removed");
    }
}
