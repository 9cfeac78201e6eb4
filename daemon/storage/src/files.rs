//! Files in a node's directory: its lock, the shard indexes, and small files that are replaced atomically.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use xsan_cluster::{ClusterError, refused};
use xsan_env::Env;
use xsan_types::{DeviceId, ErrorKind};

/// The smallest default size of a device file.
const DEVICE_BYTES_MIN: u64 = 1 << 30;

/// The default size of a device file: 80 % of the free space in `dir`, divided by `of`.
///
/// # Errors
/// Those of the operating system.
pub fn share_of_space(dir: &Path, of: usize) -> Result<u64, ClusterError> {
    let free = xsan_env::file::free_bytes(dir).map_err(ClusterError::io("cannot determine the free space"))?;
    Ok((free / 10 * 8 / of as u64).max(DEVICE_BYTES_MIN) / (1 << 20) * (1 << 20))
}

/// How long a lock is waited for: a process that was just killed holds it until the kernel has ended its disk requests.
const LOCK_FOR: Duration = Duration::from_secs(3);
const LOCK_AGAIN: Duration = Duration::from_millis(50);

/// Creates a directory and locks it for this process.
///
/// # Errors
/// Another process has it.
pub async fn lock_directory(env: &Env, dir: &Path) -> Result<std::fs::File, ClusterError> {
    let until = env.now().after(LOCK_FOR);
    loop {
        let path = dir.to_owned();
        match env.blocking(move || try_lock(&path)).await {
            Ok(lock) => return Ok(lock),
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                if env.now() >= until {
                    let message = format!("another process is already running the cluster in {}", dir.display());
                    let next_step = "a daemon that is stopping can need some seconds, so try again; otherwise use the \
                        running cluster, or stop the other process. If it was killed and `ps` shows it as <defunct>, it is \
                        waiting for a disk that hangs: remove that disk, or reboot the host";
                    return Err(refused(ErrorKind::Unavailable, message, next_step));
                }
                env.sleep(LOCK_AGAIN).await;
            }
            Err(source) => return Err(ClusterError::Io { what: format!("cannot use {}", dir.display()), source }),
        }
    }
}

fn try_lock(dir: &Path) -> std::io::Result<std::fs::File> {
    std::fs::create_dir_all(dir)?;
    let lock = std::fs::OpenOptions::new().create(true).truncate(false).write(true).open(dir.join("lock"))?;
    lock.try_lock()?;
    Ok(lock)
}

/// The directory of a device's shard index. It is named by the device id, because paths of disks change.
pub fn index_of(dir: &Path, device: DeviceId) -> PathBuf {
    dir.join(format!("index-{device}"))
}

/// Deletes the shard index of a device that is not open. The next opening scans the disk.
pub(crate) async fn discard_index(env: &Env, dir: &Path, device: DeviceId) -> Result<(), ClusterError> {
    let (dir, index) = (dir.to_owned(), index_of(dir, device));
    let failed = ClusterError::io(format!("cannot remove {}", index.display()));
    // Renamed first, and durably: neither a part of it nor all of it may be found again after a crash.
    let discard = move || {
        let aside = index.with_extension("discarded");
        if aside.try_exists()? {
            std::fs::remove_dir_all(&aside)?;
        }
        if index.try_exists()? {
            std::fs::rename(&index, &aside)?;
            std::fs::File::open(dir)?.sync_all()?;
            std::fs::remove_dir_all(&aside)?;
        }
        Ok(())
    };
    env.blocking(discard).await.map_err(failed)
}

/// Durably replaces a file, and gives it `mode` less the umask. A power failure leaves the old content or the new one.
///
/// # Errors
/// Those of the operating system.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> Result<(), ClusterError> {
    let new = path.with_extension("new");
    let write = || {
        let mut file = std::fs::OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(&new)?;
        file.write_all(content)?;
        file.sync_all()?;
        std::fs::rename(&new, path)?;
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
        std::fs::File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
    };
    write().map_err(ClusterError::io(format!("cannot write {}", path.display())))
}
