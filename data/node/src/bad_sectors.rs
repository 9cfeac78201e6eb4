//! Reads a range of a disk around its bad sectors, so that each costs only its own bytes (docs/design/evidence.md, "Disks").

use std::io;
use std::sync::Arc;
use xsan_env::{BufPool, Disk};

/// A range that cannot be read is tried again in this many parts.
const PARTS: u64 = 16;

/// The bytes of a range, with zeroes in place of the sectors that cannot be read.
pub(crate) struct Image {
    pub bytes: Vec<u8>,
    /// Where those sectors begin in `bytes`, in ascending order.
    pub unreadable: Vec<usize>,
}

/// Fails if more than `unreadable_max` sectors cannot be read: each can take seconds, and the whole disk may have failed.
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
        match disk.read(offset + at as u64, buffers.get(length as usize)).await {
            Ok(part) => image.bytes.extend_from_slice(&part),
            Err(_) if length > sector => {
                let part = length.div_ceil(PARTS).next_multiple_of(sector);
                lengths.extend((0..length.div_ceil(part)).rev().map(|number| part.min(length - number * part)));
            }
            Err(error) if image.unreadable.len() == unreadable_max => return Err(error),
            Err(_) => {
                image.unreadable.push(at);
                image.bytes.resize(at + length as usize, 0);
            }
        }
    }
    Ok(image)
}
