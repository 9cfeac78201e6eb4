//! Asks a disk for its superblock now and then. Else one that hangs or is gone would be noticed only when it is needed.

use crate::host::WRITE_HANGS_AFTER;
use raft_meta::detector::Options;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use xsan_env::{BufPool, Disk, Env, Moment};
use xsan_node::Node;
use xsan_node::format::{SUPERBLOCK_OFFSETS, Superblock};
use xsan_types::DeviceId;

/// How often, and how much: the block that holds the superblock.
const PROBE_EVERY: Duration = Duration::from_millis(500);
const PROBE_BYTES: usize = 4096;

/// A disk whose delay has had its host marked down, or will.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowDisk {
    /// Which.
    pub device: DeviceId,
    /// How long the request took, or has taken so far.
    pub delay_millis: u64,
    /// The request is still unanswered.
    pub is_waiting: bool,
}

/// A disk under watch.
pub struct DiskProbe {
    env: Env,
    buffers: BufPool,
    disk: Arc<dyn Disk>,
    /// When the request that is out was made.
    asked: Mutex<Option<Moment>>,
    /// The last excessive delay, and when it was seen.
    delayed: Mutex<Option<(Duration, Moment)>>,
}

impl DiskProbe {
    /// Not asked yet.
    #[must_use]
    pub fn new(env: &Env, buffers: &BufPool, disk: &Arc<dyn Disk>) -> Self {
        Self {
            env: env.clone(),
            buffers: buffers.clone(),
            disk: Arc::clone(disk),
            asked: Mutex::new(None),
            delayed: Mutex::new(None),
        }
    }

    /// Age of the request that is out; zero if none is.
    #[must_use]
    pub fn silent_for(&self) -> Duration {
        let asked = *self.asked.lock().unwrap_or_else(PoisonError::into_inner);
        asked.map_or(Duration::ZERO, |asked| self.env.now().since(asked))
    }

    /// The age of an unanswered request, if it is enough to have the host marked down.
    fn excessive_delay(&self, node: &Node, device: DeviceId) -> Option<Duration> {
        let write = node.oldest_unanswered_of(device).map(|began| self.env.now().since(began));
        let probe = Some(self.silent_for()).filter(|age| *age > Options::default().disk_silent_max);
        probe.max(write.filter(|age| *age > WRITE_HANGS_AFTER))
    }

    /// Whether the disk is slow now, or was so recently that its host may still be marked down.
    #[must_use]
    pub fn slowness(&self, node: &Node, device: DeviceId) -> Option<SlowDisk> {
        let options = Options::default();
        let is_recent = |at: Moment| self.env.now().since(at) < options.back_off_max + options.down_after;
        let past = *self.delayed.lock().unwrap_or_else(PoisonError::into_inner);
        let waiting = self.excessive_delay(node, device);
        let delay = waiting.or(past.filter(|(_, at)| is_recent(*at)).map(|(delay, _)| delay))?;
        let delay_millis = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        Some(SlowDisk { device, delay_millis, is_waiting: waiting.is_some() })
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
        if let Some(delay) = probe.excessive_delay(&node, device) {
            *probe.delayed.lock().unwrap_or_else(PoisonError::into_inner) = Some((delay, probe.env.now()));
        }
        probe.note(None);
        probe.env.sleep(PROBE_EVERY).await;
    }
}
