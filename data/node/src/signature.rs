//! The signature by which other programs see that a disk is in use (docs/design/disks.md#signature). Bytes: docs/format/device.md.

use std::io;
use std::sync::Arc;
use xsan_env::{Buf, BufPool, Disk};
use xsan_types::DeviceId;

const OFFSET: u64 = 8 << 10;
const BLOCK_BYTES: usize = 4096;
const MAGIC: &[u8] = b"OracleCFS";
const LABEL: &[u8] = b"XSAN";

fn encode(device: DeviceId) -> Vec<u8> {
    let mut block = vec![0; BLOCK_BYTES];
    // Big-endian, so that the UUID reads like the id.
    let uuid = device.0.to_be_bytes();
    for (at, field) in [(0, MAGIC), (560, LABEL), (624, &[LABEL.len() as u8]), (626, &uuid)] {
        block[at..at + field.len()].copy_from_slice(field);
    }
    block
}

async fn is_present(disk: &Arc<dyn Disk>, device: DeviceId) -> io::Result<bool> {
    Ok(*disk.read(OFFSET, BufPool::new(0, 0).get(BLOCK_BYTES)).await? == *encode(device))
}

/// Writes the signature if the disk lacks it, and returns whether it did. The caller flushes.
pub(crate) async fn restore(disk: &Arc<dyn Disk>, device: DeviceId) -> bool {
    if is_present(disk, device).await.unwrap_or(false) {
        return false;
    }
    // No data depends on it, and it may be a hole of a file on a full file system.
    if let Err(error) = disk.write(OFFSET, Buf::copied(&encode(device))).await {
        tracing::warn!(%device, %error, "cannot write the disk's signature; other programs may show the disk as unused");
        return false;
    }
    disk.announce_change();
    true
}

/// Erases the signature of a device that is closed and no longer needed.
///
/// # Errors
/// The disk's.
pub async fn erase(disk: &Arc<dyn Disk>, device: DeviceId) -> io::Result<()> {
    if is_present(disk, device).await? {
        disk.write(OFFSET, Buf::copied(&[0; BLOCK_BYTES])).await?;
        disk.flush().await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_of_the_signature_are_pinned() {
        assert_eq!(encode(DeviceId(0x0001_0203_0405_0607_0809_0a0b_0c0d_0e0f)), include_bytes!("golden/signature-1"));
    }
}
