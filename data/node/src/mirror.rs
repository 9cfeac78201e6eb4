//! The second copy of the frames of a device log (docs/design/disks.md#bad-sectors). Bytes: docs/format/device.md. No I/O.

use crate::format::{Frame, Superblock, Unreadable};
use std::ops::Range;

/// How far the mirror lies behind the frames, which is also the space of each.
pub(crate) fn distance(block: &Superblock) -> u64 {
    block.log_half_bytes / 2 / 4096 * 4096
}

/// Reduces the image of a mirrored half to one copy, with every frame that the two have between them. `unreadable` lists
/// its bad sectors, which are of one size; only those that are bad in both copies remain.
pub fn merge(block: &Superblock, half: &mut Vec<u8>, unreadable: &mut Vec<Range<usize>>) {
    let distance = distance(block) as usize;
    half.resize(2 * distance, 0);
    let (first, second) = half.split_at_mut(distance);
    let mut lost = Vec::new();
    for bad in unreadable.iter().filter(|bad| bad.end <= 2 * distance) {
        let place = bad.start % distance..bad.start % distance + bad.len();
        if bad.start >= distance {
            second[place.clone()].copy_from_slice(&first[place]);
        } else if unreadable.iter().any(|other| other.start == bad.start + distance) {
            lost.push(place);
        } else {
            first[place.clone()].copy_from_slice(&second[place]);
        }
    }
    let Superblock { device, log_epoch, sector, .. } = *block;
    let has_checksum = |bytes: &[u8]| Frame::decode(bytes, device, log_epoch, sector).err() != Some(Unreadable::Absent);
    for at in (0..distance).step_by(sector as usize) {
        let (first, second) = (&mut first[at..], &second[at..]);
        if let Some((_, length)) = Frame::lengths(second, device, log_epoch, sector)
            && first.get(..length) != second.get(..length)
            && !has_checksum(first)
            && has_checksum(second)
        {
            first[..length].copy_from_slice(&second[..length]);
        }
    }
    half.truncate(distance);
    *unreadable = lost;
}
