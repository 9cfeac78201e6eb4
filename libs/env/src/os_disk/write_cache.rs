//! Whether the kernel reports a volatile write cache for a block device (docs/design/writes.md#commits).

use crate::runtime::Env;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The attribute cannot be watched.
const READ_EVERY: Duration = Duration::from_secs(1);

pub(super) struct WriteCache {
    attribute: PathBuf,
    is_write_through: AtomicBool,
}

impl WriteCache {
    /// `sysfs` is the directory of a disk or a partition. `None`: the kernel does not report the cache.
    pub(super) fn of(sysfs: &Path) -> Option<Arc<Self>> {
        let paths = ["queue/write_cache", "../queue/write_cache"].map(|name| sysfs.join(name));
        let cache = Self { attribute: paths.into_iter().find(|path| path.exists())?, is_write_through: false.into() };
        cache.read();
        Some(Arc::new(cache))
    }

    fn read(&self) {
        let mode = std::fs::read_to_string(&self.attribute).unwrap_or_default();
        self.is_write_through.store(mode.trim() == "write through", Ordering::Relaxed);
    }

    pub(super) fn is_write_through(&self) -> bool {
        self.is_write_through.load(Ordering::Relaxed)
    }

    /// Follows changes until the disk is closed.
    pub(super) fn follow(self: &Arc<Self>, env: &Env) {
        let (cache, env) = (Arc::downgrade(self), env.on_control());
        drop(env.clone().spawn("write cache", async move {
            while let Some(cache) = cache.upgrade() {
                // sysfs may wait for a lock of the disk's queue.
                env.blocking(move || crate::exit_monitor::as_disk_thread(|| cache.read())).await;
                env.sleep(READ_EVERY).await;
            }
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_partition_follows_the_cache_mode_of_its_disk() {
        let (env, disk) = (crate::OsRuntime::current(), tempfile::TempDir::with_prefix("sysfs").expect("a directory"));
        let (partition, queue) = (disk.path().join("sda1"), disk.path().join("queue"));
        [&partition, &queue].into_iter().try_for_each(std::fs::create_dir).expect("created");
        assert!(WriteCache::of(&partition).is_none());
        std::fs::write(queue.join("write_cache"), "write through\n").expect("written");
        let cache = WriteCache::of(&partition).expect("it is reported");
        assert!(cache.is_write_through());
        cache.follow(&env);
        std::fs::write(queue.join("write_cache"), "write back\n").expect("written");
        while cache.is_write_through() {
            env.sleep(Duration::from_millis(1)).await;
        }
    }
}
