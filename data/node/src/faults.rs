//! Why a device has failed, and whether opening it again can help (docs/design/disks.md#reopening).

use crate::Node;
use crate::device::Device;
use crate::format::SUPERBLOCK_OFFSETS;
use crate::log::{Log, Newest, read_superblock};
use crate::stamp::STAMP_OFFSETS;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use xsan_env::Buf;
use xsan_types::{DeviceId, Incarnation};
use xsan_wire::node::{NodeError, NodeResult};

/// How much of each copy in the unused half of the log is tested. That is all of the smallest half.
const TESTED_LOG_BYTES: usize = 512 << 10;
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

/// What a [`DiskTest`] shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestDepth {
    /// The disk accepts a write.
    Write,
    /// It also has all that opening the device reads, and accepts all that it writes.
    Opening,
}

/// Writes that change nothing on a failed device. Each must be flushed before the next.
#[derive(Clone)]
pub struct DiskTest {
    /// The block that identifies the disk, at one of [`STAMP_OFFSETS`].
    pub stamp: Buf,
    /// With their offsets.
    pub writes: Vec<(u64, Buf)>,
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

    /// Reads the log as an opening would, and returns writes to the places that it would write.
    async fn writes_of_opening(&self) -> Result<Vec<(u64, Buf)>, NodeError> {
        // A failed device begins no further change of the half.
        let _log = self.log.lock().await;
        let newest = read_superblock(&self.disk, &self.buffers).await.ok().and_then(Result::ok);
        let newest = newest.filter(|_| self.check_writable().is_err()).ok_or(NodeError::DeviceFailed)?;
        let replay = Log::open(Arc::clone(&self.disk), self.buffers.clone(), newest).await;
        if !replay.is_ok_and(|replay| replay.log.position() >= self.stable()) {
            return Err(NodeError::DeviceFailed);
        }
        let Newest { block, has_mirror, offset: good_copy } = newest;
        let mut offsets = SUPERBLOCK_OFFSETS;
        offsets.sort_by_key(|offset| *offset == good_copy);
        let superblocks = offsets.map(|offset| (offset, self.buffers.copy_of(&block.encode_with(has_mirror))));
        let (half, zeroes) =
            (block.half_offset(block.active_half ^ 1), self.buffers.get_zeroed(TESTED_LOG_BYTES).freeze());
        let unused = [half, half + crate::mirror::distance(&block)].map(|offset| (offset, zeroes.clone()));
        Ok([superblocks, unused].concat())
    }
}

impl Node {
    /// The fault of a device that opening it again would clear, once its cause has passed.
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
    pub fn is_unreadable(&self, id: DeviceId) -> bool {
        self.device(id).is_ok_and(|device| device.unreadable.load(Ordering::Relaxed))
    }

    /// The incarnation of a device that is open. It changes when the device is reopened.
    pub fn incarnation_of(&self, id: DeviceId) -> Option<Incarnation> {
        self.device(id).ok().map(|device| device.incarnation)
    }

    /// Prepares a test of a disk that has failed a write.
    ///
    /// # Errors
    /// What it needs cannot be read, or another host has stamped the disk.
    pub fn prepare_test(&self, id: DeviceId, depth: TestDepth) -> NodeResult<DiskTest> {
        let node = self.id();
        self.on(id, |device| {
            device.spawn_call(move |device| async move {
                let rehearsal =
                    if depth == TestDepth::Opening { device.writes_of_opening().await? } else { Vec::new() };
                // Last, so that little time passes before the writes.
                let stamp = device.own_stamp(node).await?;
                // A host that adopts the disk meanwhile keeps the first copy.
                let writes = [(STAMP_OFFSETS[1], stamp.clone())].into_iter().chain(rehearsal).collect();
                Ok(DiskTest { stamp, writes })
            })
        })
    }

    /// Runs that test on the open disk.
    ///
    /// # Errors
    /// Those of the disk. After a failed flush, it refuses all writes (P4).
    pub fn run_test(&self, id: DeviceId, test: DiskTest) -> NodeResult<()> {
        self.on(id, |device| {
            device.spawn_call(move |device| async move {
                for (offset, bytes) in test.writes {
                    device.disk.write(offset, bytes).await.map_err(|_| NodeError::DeviceFailed)?;
                    device.disk.flush().await.map_err(|_| NodeError::DeviceFailed)?;
                }
                Ok(())
            })
        })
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
