//! The header of a slot of the metadata copy, and its first frame. docs/format/metadata-copy.md.

use crate::crc::{seal_end, u32_at};
use crate::{Dice, Outcome, Target};
use xsan_node::format::Extent;
use xsan_node::metadata_copy::format::{BLOCK_BYTES, Header, decode_frame, encode_frame};
use xsan_types::{DeviceId, crc32c};

/// See the module.
pub const TARGET: Target = Target { name: "metadata_copy", sample, repair, run, ..Target::PLAIN };

const HEADER_BYTES: usize = BLOCK_BYTES as usize;

fn sample(dice: &mut Dice) -> Vec<u8> {
    let extents = (0..dice.roll(4)).map(|_| Extent { offset: dice.number(), bytes: dice.number() }).collect();
    let header = Header { device: DeviceId(dice.word().into()), salt: dice.word(), extents, is_clean: true };
    let position = [dice.number(), dice.number(), dice.number()];
    [header.encode(), encode_frame(header.salt, position, &vec![7; dice.roll(64)])].concat()
}

fn repair(bytes: &mut Vec<u8>) {
    let mut frame = bytes.split_off(HEADER_BYTES.min(bytes.len()));
    seal_end(bytes, HEADER_BYTES);
    if let Some(crc) = frame.get(8..48 + u32_at(&frame, 16)).map(crc32c) {
        frame[4..8].copy_from_slice(&crc.0.to_le_bytes());
    }
    bytes.extend(frame);
}

fn run(bytes: &[u8]) -> Outcome {
    let (block, frame) = bytes.split_at(HEADER_BYTES.min(bytes.len()));
    let read = Header::decode(block);
    if let Ok(header) = &read
        && let Some((position, payload)) = decode_frame(frame, header.salt)
    {
        let again = encode_frame(header.salt, position, payload);
        assert_eq!(decode_frame(&again, header.salt), Some((position, payload)));
    }
    Outcome::of(&read)
}
