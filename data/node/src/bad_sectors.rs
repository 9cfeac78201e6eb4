//! Reads a range of a disk around its bad sectors, so that each costs only its own bytes (docs/design/disks.md#bad-sectors).

use crate::format::SUPERBLOCK_OFFSETS;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use xsan_env::{BufMut, BufPool, Disk};

/// A range that cannot be read is tried again in this many parts.
const PARTS: u64 = 16;

/// The bytes of a range, with zeroes in place of the sectors that cannot be read.
pub(crate) struct Image {
    pub bytes: Vec<u8>,
    /// Where those sectors are in `bytes`, in ascending order.
    pub unreadable: Vec<Range<usize>>,
}

/// Fails if the disk does not respond, or more than `unreadable_max` sectors cannot be read: each can take seconds.
pub(crate) async fn read_around(
    disk: &Arc<dyn Disk>,
    buffers: &BufPool,
    (offset, bytes): (u64, u64),
    unreadable_max: usize,
) -> io::Result<Image> {
    let sector = u64::from(disk.geometry().sector);
    let mut image = Image { bytes: Vec::with_capacity(bytes as usize), unreadable: Vec::new() };
    // The next one is last.
    let mut lengths = vec![bytes];
    while let Some(length) = lengths.pop() {
        let at = image.bytes.len();
        match disk.read(offset.saturating_add(at as u64), buffers.get(length as usize)).await {
            Ok(part) => image.bytes.extend_from_slice(&part),
            Err(_) if length > sector => {
                let part = length.div_ceil(PARTS).next_multiple_of(sector);
                lengths.extend((0..length.div_ceil(part)).rev().map(|number| part.min(length - number * part)));
            }
            Err(error) if image.unreadable.len() == unreadable_max => return Err(error),
            Err(_) => match read_again(disk, buffers, offset.saturating_add(at as u64), length as usize).await? {
                Some(part) => image.bytes.extend_from_slice(&part),
                None => {
                    image.unreadable.push(at..at + length as usize);
                    image.bytes.resize(at + length as usize, 0);
                }
            },
        }
    }
    Ok(image)
}

/// Repeats a read that has failed. `None`: it has a bad sector. An error says nothing about the range: the whole disk fails reads.
pub(crate) async fn read_again(
    disk: &Arc<dyn Disk>,
    buffers: &BufPool,
    offset: u64,
    bytes: usize,
) -> io::Result<Option<BufMut>> {
    check_responds(disk, buffers).await?;
    match disk.read(offset, buffers.get(bytes)).await {
        Ok(found) => Ok(Some(found)),
        Err(_) => check_responds(disk, buffers).await.map(|()| None),
    }
}

/// Fails if the disk returns neither of its superblocks.
pub(crate) async fn check_responds(disk: &Arc<dyn Disk>, buffers: &BufPool) -> io::Result<()> {
    let read = |copy: usize| disk.read(SUPERBLOCK_OFFSETS[copy], buffers.get(disk.geometry().sector as usize));
    if read(0).await.is_err() {
        read(1).await?;
    }
    Ok(())
}
