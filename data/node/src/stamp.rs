//! The stamp of a disk: which node serves it, and a number that distinguishes it from its older copies (docs/design/disks.md#stamps).
//! Bytes: docs/format/stamp.md.
//!
//! The log position cannot serve for this. Opening a device advances it, also when the disk is an older copy.

use crate::bad_sectors::read_again;
use crate::device::Device;
use crate::node::{DeviceIdentity, Node};
use futures::TryFutureExt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use xsan_env::{Buf, BufPool, Disk};
use xsan_types::{DeviceId, ErrorKind, NodeId, crc32c};
use xsan_wire::node::{NodeError, NodeResult};

/// Where the two copies lie.
pub const STAMP_OFFSETS: [u64; 2] = [32 << 10, 96 << 10];
const BLOCK_BYTES: usize = 4096;
const MAGIC: [u8; 8] = *b"XSANSTMP";
const VERSION: u16 = 1;
/// Bytes before the checksum.
const BODY_BYTES: usize = 40;
/// How long a takeover waits for a device to be verified. A starting node does that as soon as it reaches the metadata.
const VERIFY_WAIT: Duration = Duration::from_secs(2);

/// What a disk says about itself.
#[derive(Clone, Copy, Debug)]
pub struct DiskLabel {
    /// Its device, and the node that served it last.
    pub identity: DeviceIdentity,
    /// It was formatted and never opened.
    pub is_new: bool,
    /// Its stamp; 0 if it has none.
    pub stamp: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    node: NodeId,
    pub(crate) value: u64,
}

impl Stamp {
    fn encode(self, device: DeviceId) -> Vec<u8> {
        let node = self.node.0.to_le_bytes();
        let (device, value) = (device.0.to_le_bytes(), self.value.to_le_bytes());
        let mut block = [&MAGIC[..], &VERSION.to_le_bytes(), &[0; 2], &node, &device, &value].concat();
        block.extend(crc32c(&block).0.to_le_bytes());
        block.resize(BLOCK_BYTES, 0);
        block
    }

    fn decode(block: &[u8], device: DeviceId) -> Option<Self> {
        let node = NodeId(u32::from_le_bytes(block.get(12..16)?.try_into().ok()?));
        let stamp = Self { node, value: u64::from_le_bytes(block.get(32..BODY_BYTES)?.try_into().ok()?) };
        (block.get(..BODY_BYTES + 4) == stamp.encode(device).get(..BODY_BYTES + 4)).then_some(stamp)
    }
}

/// Whether the first bytes of a disk contain a stamp, intact or not.
pub fn is_in(start: &[u8]) -> bool {
    STAMP_OFFSETS.iter().any(|offset| start.get(*offset as usize..).is_some_and(|rest| rest.starts_with(&MAGIC)))
}

/// The copies that have no bad sector.
async fn read_copies(disk: &Arc<dyn Disk>, buffers: &BufPool, device: DeviceId) -> io::Result<Vec<Option<Stamp>>> {
    let mut copies = Vec::new();
    for offset in STAMP_OFFSETS {
        let block = match disk.read(offset, buffers.get(BLOCK_BYTES)).await {
            Ok(block) => Some(block),
            Err(_) => read_again(disk, buffers, offset, disk.geometry().sector as usize).await?,
        };
        copies.extend(block.map(|block| Stamp::decode(&block, device)));
    }
    Ok(copies)
}

fn highest(copies: Vec<Option<Stamp>>) -> Option<Stamp> {
    copies.into_iter().flatten().max_by_key(|stamp| stamp.value)
}

/// The higher of the two copies. Fails if neither can be read.
pub(crate) async fn read(disk: &Arc<dyn Disk>, buffers: &BufPool, device: DeviceId) -> io::Result<Option<Stamp>> {
    let copies = read_copies(disk, buffers, device).await?;
    if copies.is_empty() {
        return Err(io::Error::other("both copies of the disk's stamp are unreadable"));
    }
    Ok(highest(copies))
}

impl Node {
    /// Reads the superblock and the stamp of a disk; `None`: it has no readable superblock.
    ///
    /// # Errors
    /// The disk's.
    pub async fn read_label(disk: &Arc<dyn Disk>) -> io::Result<Option<DiskLabel>> {
        let Some((formatted, is_new)) = Self::identify(disk).await? else { return Ok(None) };
        let stamp = read(disk, &BufPool::new(0, 0), formatted.device).await?;
        let Stamp { node, value } = stamp.unwrap_or(Stamp { node: formatted.node, value: 0 });
        Ok(Some(DiskLabel { identity: DeviceIdentity { node, ..formatted }, is_new, stamp: value }))
    }

    /// Stamps a disk that is not open. If the upper 32 bits of `stamp` change, its journal members count as after a power loss.
    ///
    /// # Errors
    /// The disk's.
    pub async fn write_stamp(disk: &Arc<dyn Disk>, identity: DeviceIdentity, stamp: u64) -> io::Result<()> {
        let block = Buf::copied(&Stamp { node: identity.node, value: stamp }.encode(identity.device));
        for offset in STAMP_OFFSETS {
            disk.write(offset, block.clone()).await?;
            disk.flush().await?;
        }
        Ok(())
    }

    /// Increases the stamp of a device and returns it when it is stable.
    ///
    /// # Errors
    /// The device is not here, is not verified, is stalled, or takes no writes. It fails if its disk has a stamp that this node did not write.
    pub fn advance_stamp(&self, device: DeviceId) -> NodeResult<u64> {
        self.on(device, |device| device.advance_stamp(self.id()))
    }

    /// Fails a device whose disk another node has labelled, so that a disk on shared storage never has two writers.
    pub async fn check_stamp(&self, device: DeviceId) {
        let Ok(device) = self.device(device) else { return };
        // Whoever holds the lock checks the stamp too.
        let Ok(known) = device.stamp.try_lock() else { return };
        let read = |copy: usize| device.disk.read(STAMP_OFFSETS[copy], device.buffers.get(BLOCK_BYTES));
        let block = read(0).or_else(|_| read(1)).await;
        if block.ok().and_then(|block| Stamp::decode(&block, device.id)).is_some_and(|found| found.value > *known) {
            device.fail_as(
                &device.faults.lasting,
                "the check of the stamp",
                &io::Error::other("another host has adopted the disk"),
            );
        }
    }

    /// An unverified device may be an older copy. It tells a takeover nothing about its journal members, and is not stamped.
    pub fn set_verified(&self, device: DeviceId, is_verified: bool) {
        if let Ok(device) = self.device(device) {
            device.unverified.store(!is_verified, Ordering::Release);
            device.progress.notify_waiters();
        }
    }

    /// How often a device was given data of a volume since it was opened.
    pub fn data_writes(&self, device: DeviceId) -> u64 {
        self.device(device).map_or(0, |device| device.data_writes())
    }

    /// Waits until [`Node::data_writes`] is no longer `seen`, or the device is removed; for ever if the device is not here.
    pub async fn next_data_write(&self, device: DeviceId, seen: u64) {
        let Ok(open) = self.device(device) else { return std::future::pending().await };
        open.wait_until(|| open.data_writes() != seen || !self.has_device(device)).await;
    }
}

impl Device {
    fn data_writes(&self) -> u64 {
        let counters = [&self.counters.appends, &self.counters.shard_appends, &self.counters.shard_puts];
        counters.iter().map(|counter| counter.load(Ordering::Relaxed)).sum()
    }

    pub(crate) fn is_verified(&self) -> bool {
        !self.unverified.load(Ordering::Acquire)
    }

    pub(crate) async fn wait_until_verified(&self) -> Result<(), NodeError> {
        if self.is_verified() {
            return Ok(());
        }
        self.env.timeout(VERIFY_WAIT, self.wait_until(|| self.is_verified())).await.ok_or(NodeError::Unavailable)
    }

    /// The block with the newest stamp, if this node has written it.
    pub(crate) async fn own_stamp(&self, node: NodeId) -> Result<Buf, NodeError> {
        let known = *self.stamp.lock().await;
        // A failed write may have stored the next stamp, and a failed flush may have lost the last one.
        let is_own = |it: &Stamp| it.value == known || it.node == node && it.value.abs_diff(known) == 1;
        let block = match read(&self.disk, &self.buffers, self.id).await {
            Ok(Some(found)) if is_own(&found) => found.encode(self.id),
            Ok(None) if known <= 1 => vec![0; BLOCK_BYTES],
            _ => return Err(NodeError::DeviceFailed),
        };
        Ok(self.buffers.copy_of(&block))
    }

    fn advance_stamp(self: &Arc<Self>, node: NodeId) -> NodeResult<u64> {
        self.spawn_call(|device| async move {
            let mut known = device.stamp.lock().await;
            device.check_writable()?;
            if !device.is_verified() || device.unreadable.load(Ordering::Relaxed) {
                return Err(NodeError::Unavailable);
            }
            // A disk that fails reads for a moment may have another host's stamp.
            let copies = read_copies(&device.disk, &device.buffers, device.id).await;
            if highest(copies.map_err(|_| NodeError::Unavailable)?).is_some_and(|found| found.value != *known) {
                let error = io::Error::other("the disk was restored from an image, or another host writes to it");
                return Err(device.fail_as(&device.faults.lasting, "the check of the stamp", &error));
            }
            let value = known.saturating_add(1);
            let block = device.buffers.copy_of(&Stamp { node, value }.encode(device.id));
            for offset in STAMP_OFFSETS {
                match device.disk.write(offset, block.clone()).await {
                    Ok(()) => *known = value,
                    // The block may be a hole of a file on a full file system.
                    Err(error) if xsan_env::error::kind(&error) == ErrorKind::NoSpace => {
                        return Err(NodeError::NoSpace);
                    }
                    Err(error) => return Err(device.fail("a write of the stamp", &error)),
                }
                device.flush().await?;
            }
            Ok(value)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_of_a_stamp_are_pinned_and_any_damage_is_seen() {
        let (device, stamp) = (DeviceId(0x0d), Stamp { node: NodeId(3), value: 2 << 32 | 7 });
        let block = stamp.encode(device);
        let golden =
            b"XSANSTMP\x01\0\0\0\x03\0\0\0\x0d\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x07\0\0\0\x02\0\0\0\x4b\xd6\xeb\x1c";
        assert_eq!(&block[..BODY_BYTES + 4], golden);
        assert_eq!(Stamp::decode(&block, device), Some(stamp));
        assert_eq!(Stamp::decode(&block, DeviceId(1)), None);
        for at in 0..BODY_BYTES + 4 {
            let mut damaged = block.clone();
            damaged[at] ^= 1;
            assert_eq!(Stamp::decode(&damaged, device), None, "byte {at}");
            assert_eq!(Stamp::decode(&block[..at], device), None, "{at} bytes");
        }
    }
}
