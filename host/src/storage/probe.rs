//! Asks a disk for its superblock now and then. Else one that hangs or is gone would be noticed only when it is needed.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use xsan_env::{BufPool, Disk, Env, Moment};
use xsan_node::Node;
use xsan_node::format::{SUPERBLOCK_OFFSETS, Superblock};
use xsan_types::DeviceId;

/// How often, and how much: the block that holds the superblock.
const PROBE_EVERY: Duration = Duration::from_millis(500);
const PROBE_BYTES: usize = 4096;

/// A disk under watch.
pub struct DiskProbe {
    env: Env,
    buffers: BufPool,
    disk: Arc<dyn Disk>,
    /// When the request that is out was made.
    asked: Mutex<Option<Moment>>,
}

impl DiskProbe {
    /// Not asked yet.
    #[must_use]
    pub fn new(env: &Env, buffers: &BufPool, disk: &Arc<dyn Disk>) -> Self {
        Self { env: env.clone(), buffers: buffers.clone(), disk: Arc::clone(disk), asked: Mutex::new(None) }
    }

    /// Age of the request that is out; zero if none is.
    #[must_use]
    pub fn silent_for(&self) -> Duration {
        let asked = *self.asked.lock().unwrap_or_else(PoisonError::into_inner);
        asked.map_or(Duration::ZERO, |asked| self.env.now().since(asked))
    }

    fn note(&self, asked: Option<Moment>) {
        *self.asked.lock().unwrap_or_else(PoisonError::into_inner) = asked;
    }

    /// One damaged copy is left to the scrub.
    async fn finds_superblock(&self) -> bool {
        for offset in SUPERBLOCK_OFFSETS {
            let block = self.disk.read(offset, self.buffers.get(PROBE_BYTES)).await;
            if block.is_ok_and(|block| Superblock::decode(&block).is_ok()) {
                return true;
            }
        }
        false
    }
}

/// Asks until it is aborted. One request at a time: a disk that hangs is not buried in them.
pub async fn run(probe: Arc<DiskProbe>, node: Arc<Node>, device: DeviceId) {
    loop {
        probe.note(Some(probe.env.now()));
        node.set_unreadable(device, !probe.finds_superblock().await);
        probe.note(None);
        probe.env.sleep(PROBE_EVERY).await;
    }
}
