//! Keeps changes of one disk or device apart, without making those of others wait: opening a disk can take hours.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use xsan_env::Mutex;
use xsan_node::OpenProgress;
use xsan_types::DeviceId;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Path(PathBuf),
    Device(DeviceId),
}

/// A lock for each path and each device. A path is locked before its device. Clones share the locks.
#[derive(Clone, Default)]
pub(super) struct Locks(Arc<Mutex<BTreeMap<Key, Arc<AsyncMutex<()>>>>>);

impl Locks {
    pub(super) async fn path(&self, path: &Path) -> OwnedMutexGuard<()> {
        self.of(Key::Path(path.to_owned())).lock_owned().await
    }

    pub(super) async fn device(&self, device: DeviceId) -> OwnedMutexGuard<()> {
        self.of(Key::Device(device)).lock_owned().await
    }

    fn of(&self, key: Key) -> Arc<AsyncMutex<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(key).or_default())
    }
}

/// A device that is being opened: its lock and its progress.
pub(super) struct Opening {
    pub(super) device: DeviceId,
    _locked: OwnedMutexGuard<()>,
    progress: Arc<OpenProgress>,
}

impl Opening {
    /// Waits until nothing else opens or closes the device.
    pub(super) async fn begin(locks: &Locks, device: DeviceId) -> Self {
        Self { device, _locked: locks.device(device).await, progress: Arc::default() }
    }

    pub(super) fn progress(&self) -> OpenProgress {
        OpenProgress::clone(&self.progress)
    }

    /// Its progress, until it is dropped.
    pub(super) fn watch(&self) -> Weak<OpenProgress> {
        Arc::downgrade(&self.progress)
    }
}
