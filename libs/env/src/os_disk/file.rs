//! Opening a file or block device for direct I/O, alone.

#[cfg(any(test, feature = "faults"))]
use super::witness::Witness;
use super::write_cache::WriteCache;
use crate::disk::Geometry;
use crate::error::{disk_error, file_error, poisoned};
use crate::exit_monitor::as_disk_thread;
use crate::runtime::Env;
use rustix::fs::{AtFlags, FsWord, StatxFlags};
use std::fs::{File, Metadata, OpenOptions, TryLockError};
use std::io::{self, Seek, SeekFrom};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long an open waits for a lock that a handle just dropped, or a process just killed, still holds: its last requests run out first.
const LOCK_WAIT: Duration = Duration::from_secs(5);

/// The type of a FUSE file system in `statfs`.
const FUSE_MAGIC: FsWord = 0x6573_5546;

/// What to open.
#[derive(Clone, Debug)]
pub struct DiskOptions {
    /// A file or a raw block device.
    pub path: PathBuf,
    /// Size of the file if it does not exist or is empty (then it is made, sparse); `None` opens only what exists. A block
    /// device keeps its size.
    pub create_bytes: Option<u64>,
}

impl DiskOptions {
    /// Opens what exists.
    pub fn existing(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), create_bytes: None }
    }

    /// Makes a file of `bytes` if there is none.
    pub fn create(path: impl Into<PathBuf>, bytes: u64) -> Self {
        Self { path: path.into(), create_bytes: Some(bytes) }
    }
}

/// An open disk, which nobody else can open meanwhile.
pub(crate) struct DiskFile {
    file: File,
    path: PathBuf,
    pub(super) geometry: Geometry,
    pub(super) physical_sector: u32,
    pub(super) attachment: u64,
    poisoned: AtomicBool,
    pub(super) numa_node: Option<usize>,
    /// It is on FUSE, where `io_uring_enter` itself may wait for the file system, and with it a whole worker.
    pub(super) blocks_rings: bool,
    /// `None` for a file: a flush also commits the metadata of its file system.
    pub(super) write_cache: Option<Arc<WriteCache>>,
    /// Told of every call that changes it.
    #[cfg(any(test, feature = "faults"))]
    pub(super) witness: Option<Arc<dyn Witness>>,
}

impl DiskFile {
    pub(crate) async fn open(env: &Env, options: DiskOptions) -> io::Result<Self> {
        let deadline = env.now().after(LOCK_WAIT);
        loop {
            let attempt = options.clone();
            match env.blocking(move || as_disk_thread(|| open_locked(attempt))).await {
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy && env.now() < deadline => {
                    env.sleep(Duration::from_millis(10)).await;
                }
                result => return result,
            }
        }
    }

    pub(crate) fn descriptor(&self) -> RawFd {
        self.file.as_raw_fd()
    }

    /// udev examines a block device when a writer closes it. The daemon's unit forbids the other way, a write to sysfs.
    pub(crate) fn announce_change(&self) {
        if self.file.metadata().is_ok_and(|found| found.file_type().is_block_device())
            && let Err(error) = OpenOptions::new().write(true).open(&self.path)
        {
            tracing::warn!(disk = %self.path.display(), %error, "cannot notify udev; run `udevadm trigger` on this disk");
        }
    }

    /// Refuses every later write and flush (P4: a repeated flush may lie).
    pub(crate) fn poison(&self) {
        if !self.poisoned.swap(true, Ordering::AcqRel) {
            tracing::error!(disk = %self.path.display(), "flush failed; the disk accepts no more writes");
        }
    }

    pub(crate) fn check_poison(&self) -> io::Result<()> {
        if self.poisoned.load(Ordering::Acquire) { Err(poisoned(self.path.display())) } else { Ok(()) }
    }

    pub(crate) fn error(&self, operation: &'static str, offset: u64, bytes: u64, source: io::Error) -> io::Error {
        // An unplugged disk has no size, and Linux answers a write beyond the end of a block device with ENOSPC.
        let has_vanished = source.raw_os_error() == Some(libc::ENOSPC)
            && device_geometry(&self.file).is_ok_and(|now| now.bytes <= offset);
        let source = if has_vanished { io::Error::from_raw_os_error(libc::ENODEV) } else { source };
        disk_error(operation, self.path.display(), offset, bytes, source)
    }
}

impl Drop for DiskFile {
    fn drop(&mut self) {
        // A child process may hold the open file until its `exec`. No request is in flight: each holds the file.
        let _ = self.file.unlock();
    }
}

fn open_locked(options: DiskOptions) -> io::Result<DiskFile> {
    let DiskOptions { path, create_bytes } = options;
    let fail = |operation| {
        let path = path.clone();
        move |source| file_error(operation, &path, source)
    };
    let is_device = std::fs::metadata(&path).is_ok_and(|found| found.file_type().is_block_device());
    let (file, direct) = open_direct(&path, create_bytes.is_some() && !is_device, is_device)?;
    // A device was claimed by opening it. A lock would keep udev from it as well (systemd: BLOCK_DEVICE_LOCKING).
    if !is_device {
        lock(&file, &path)?;
    }
    let found = file.metadata().map_err(fail("inspect"))?;
    let geometry = if found.file_type().is_block_device() {
        device_geometry(&file).map_err(fail("measure"))?
    } else if found.is_file() {
        if let (0, Some(bytes)) = (found.len(), create_bytes) {
            size_new(&file, &path, bytes)?;
        }
        let sector = if direct { file_sector(&file) } else { 512 };
        let bytes = file.metadata().map_err(fail("inspect"))?.len();
        Geometry { bytes: bytes / u64::from(sector) * u64::from(sector), sector }
    } else {
        return Err(fail("use as a disk")(io::ErrorKind::InvalidInput.into()));
    };
    if geometry.bytes == 0 || !matches!(geometry.sector, 512 | 1024 | 2048 | 4096) {
        return Err(fail("use as a disk")(io::ErrorKind::InvalidData.into()));
    }
    let physical_sector = match found.file_type().is_block_device() {
        true => rustix::fs::ioctl_blkpbszget(&file).map_err(|errno| fail("measure")(errno.into()))?,
        false => disk_attribute(&found, "queue/physical_block_size").unwrap_or(0),
    };
    // `diskseq` exists since Linux 5.15.
    let attachment = disk_attribute(&found, "diskseq").unwrap_or(0);
    let blocks_rings = found.is_file() && rustix::fs::fstatfs(&file).is_ok_and(|found| found.f_type == FUSE_MAGIC);
    Ok(DiskFile {
        blocks_rings,
        write_cache: if direct && !found.is_file() { WriteCache::of(&sysfs_directory(&found)) } else { None },
        file,
        path,
        geometry,
        physical_sector: physical_sector.max(geometry.sector),
        attachment,
        poisoned: AtomicBool::new(false),
        numa_node: crate::topology::node_of_device(&sysfs_directory(&found)),
        #[cfg(any(test, feature = "faults"))]
        witness: None,
    })
}

/// Opens with O_DIRECT, or without it where the file system refuses (with a warning); says which.
fn open_direct(path: &Path, create: bool, is_device: bool) -> io::Result<(File, bool)> {
    // O_EXCL on a block device: refused while it is mounted, or open in this way elsewhere.
    let exclusive = if is_device { libc::O_EXCL } else { 0 };
    let open = |flags| {
        OpenOptions::new().read(true).write(true).create(create).mode(0o600).custom_flags(flags | exclusive).open(path)
    };
    match open(libc::O_DIRECT) {
        Ok(file) => Ok((file, true)),
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
            let file = open(0).map_err(|source| file_error("open", path, source))?;
            tracing::warn!(disk = %path.display(), "this file system does not support direct I/O; using the page cache");
            Ok((file, false))
        }
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => Err(in_use(path)),
        Err(source) => Err(file_error("open", path, source)),
    }
}

fn in_use(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::ResourceBusy, format!("{} is in use by another process", path.display()))
}

fn lock(file: &File, path: &Path) -> io::Result<()> {
    file.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => in_use(path),
        TryLockError::Error(source) => file_error("lock", path, source),
    })
}

/// Gives a new file its size and makes that and its name durable.
fn size_new(file: &File, path: &Path, bytes: u64) -> io::Result<()> {
    let fail = |source| file_error("size", path, source);
    file.set_len(bytes).map_err(fail)?;
    file.sync_all().map_err(fail)?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(parent).and_then(|directory| directory.sync_all()).map_err(|source| file_error("sync", parent, source))
}

fn device_geometry(mut file: &File) -> io::Result<Geometry> {
    let (bytes, sector) = (file.seek(SeekFrom::End(0))?, rustix::fs::ioctl_blksszget(file)?);
    Ok(Geometry { bytes: bytes / u64::from(sector.max(1)) * u64::from(sector), sector })
}

/// A sysfs attribute of a block device, or of the one that holds a file. A partition has the attributes of its disk. `None` if the
/// kernel does not report it, as for a file system that is not on a single disk.
fn disk_attribute<T: std::str::FromStr>(found: &Metadata, name: &str) -> Option<T> {
    let disk = sysfs_directory(found);
    let read = |path: PathBuf| std::fs::read_to_string(path).ok()?.trim().parse().ok();
    read(disk.join(name)).or_else(|| read(disk.join("..").join(name)))
}

/// The sysfs directory of a block device, or of the one that holds a file.
fn sysfs_directory(found: &Metadata) -> PathBuf {
    let number = if found.file_type().is_block_device() { found.rdev() } else { found.dev() };
    PathBuf::from(format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number)))
}

/// What direct I/O on this file asks of offsets, lengths and memory; 512 where the kernel does not tell.
fn file_sector(file: &File) -> u32 {
    rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN)
        .ok()
        .filter(|found| found.stx_mask & StatxFlags::DIOALIGN.bits() != 0)
        .map_or(512, |found| found.stx_dio_offset_align.max(found.stx_dio_mem_align).max(512))
}
