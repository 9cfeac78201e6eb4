//! Why a device has failed, and whether opening it again can help (docs/design/evidence.md, "Reopening").

use crate::Node;
use crate::device::Device;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use xsan_types::DeviceId;
use xsan_wire::node::{NodeError, NodeResult};

/// How long tasks may take to let go of a closed device, and with it of the locks on its disk and index.
const RELEASED_WITHIN: Duration = Duration::from_secs(5);
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// The part of a device whose error may pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PassingFault {
    /// Its disk has failed a write or a flush.
    Disk,
    /// Its shard index, which is on the system disk, cannot be used.
    Index,
}

/// What has gone wrong since the device was opened.
#[derive(Default)]
pub(crate) struct Faults {
    pub disk: AtomicBool,
    pub index: AtomicBool,
    /// The disk was overwritten, has shrunk, or belongs to another host. Nothing may be written to it.
    pub lasting: AtomicBool,
}

impl Device {
    /// Stops writes, because the disk has failed one.
    pub(crate) fn fail(&self, what: &'static str, error: &std::io::Error) -> NodeError {
        self.fail_as(&self.faults.disk, what, error)
    }

    /// The same for any of its [`Faults`].
    pub(crate) fn fail_as(&self, fault: &AtomicBool, what: &'static str, error: &std::io::Error) -> NodeError {
        fault.store(true, Ordering::Relaxed);
        if !self.failed.swap(true, Ordering::Relaxed) {
            tracing::error!(device = %self.id, %error, "{what} failed: the device takes no more writes");
        }
        NodeError::DeviceFailed
    }
}

impl Node {
    /// The fault of a device that opening it again would clear, once its cause has passed.
    #[must_use]
    pub fn passing_fault(&self, id: DeviceId) -> Option<PassingFault> {
        let device = self.device(id).ok()?;
        let Faults { disk, index, lasting } = &device.faults;
        match [lasting, disk, index].map(|fault| fault.load(Ordering::Relaxed)) {
            [false, true, _] => Some(PassingFault::Disk),
            [false, false, true] => Some(PassingFault::Index),
            _ => None,
        }
    }

    /// See [`Node::set_unreadable`].
    #[must_use]
    pub fn is_unreadable(&self, id: DeviceId) -> bool {
        self.device(id).is_ok_and(|device| device.unreadable.load(Ordering::Relaxed))
    }

    /// Rewrites and flushes one block of a device with the bytes that it has.
    ///
    /// # Errors
    /// The disk still fails, or is no longer this node's.
    pub fn test_write(&self, id: DeviceId) -> NodeResult<()> {
        let node = self.id();
        self.on(id, |device| device.spawn_call(move |device| async move { device.rewrite_stamp(node).await }))
    }

    /// Closes a device so that it can be opened again. Unless only its index has failed, the disk may have lost its cache, so its
    /// journal members then count as after a power loss.
    pub async fn release_device(&self, id: DeviceId) {
        let Ok(device) = self.device(id) else { return };
        self.remove_device(id).await;
        let Faults { disk, lasting, .. } = &device.faults;
        if [disk, lasting, &device.unreadable].iter().any(|fault| fault.load(Ordering::Relaxed)) {
            device.lock().watermarks.end_series();
        }
        let env = device.env.clone();
        let until = env.now().after(RELEASED_WITHIN);
        while Arc::strong_count(&device) > 1 && env.now() < until {
            env.sleep(CHECK_EVERY).await;
        }
        // Closing the index may block.
        env.blocking(move || drop(device)).await;
    }
}
