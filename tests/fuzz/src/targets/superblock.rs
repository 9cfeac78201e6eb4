//! What a device says it is. docs/format/device.md, "Superblock".

use crate::crc::seal_end;
use crate::{Dice, Outcome, Target};
use xsan_node::format::{DEVICE_BYTES_MIN, SUPERBLOCK_BYTES, Superblock};
use xsan_types::{ClusterId, DeviceId, NodeId};

/// See the module.
pub const TARGET: Target =
    Target { name: "superblock", sample, repair: |bytes| seal_end(bytes, SUPERBLOCK_BYTES), run, ..Target::PLAIN };

fn sample(dice: &mut Dice) -> Vec<u8> {
    Superblock {
        cluster: ClusterId(dice.word().into()),
        node: NodeId(dice.roll(9) as u32),
        device: DeviceId(dice.word().into()),
        bytes: DEVICE_BYTES_MIN << dice.roll(20),
        sector: dice.pick(&[512, 4096]),
        log_half_bytes: 1 << 20 << dice.roll(6),
        active_half: dice.roll(2) as u8,
        log_epoch: dice.number(),
    }
    .encode()
}

fn run(bytes: &[u8]) -> Outcome {
    let read = Superblock::decode(bytes);
    if let Ok(block) = &read {
        assert_eq!(Superblock::decode(&block.encode()), Ok(*block));
        if block.is_sound(block.bytes) {
            let log_end = block.half_offset(0).max(block.half_offset(1)) + block.log_half_bytes;
            assert!(log_end <= block.area_offset() && block.area_offset() < block.bytes, "log and area fit the device");
        }
    }
    Outcome::of(&read)
}
