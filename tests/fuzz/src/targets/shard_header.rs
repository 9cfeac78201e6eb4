//! What lies before a sealed shard, and the keys of the shard index. docs/format/device.md, "Shard".

use crate::crc::seal_end;
use crate::{Dice, Outcome, Target};
use xsan_node::format::{Extent, SHARD_HEADER_BYTES, ShardEntry, UNIT};
use xsan_node::shard_index::{key_of, shard_of};
use xsan_node::state::map_range;
use xsan_types::{DeviceId, Generation, PgId, PoolId, SegmentName, ShardId, ShardIndex, VolumeId};

/// See the module.
pub const TARGET: Target =
    Target { name: "shard_header", sample, repair: |bytes| seal_end(bytes, SHARD_HEADER_BYTES), run, ..Target::PLAIN };

const DEVICE: DeviceId = DeviceId(3);
const OFFSET: u64 = 1 << 24;

/// A shard somewhere in the first GiB, the first part of it at [`OFFSET`].
pub fn shard(dice: &mut Dice) -> (ShardId, ShardEntry) {
    let pg = PgId { pool: PoolId(1), index: dice.roll(64) as u32 };
    let segment = SegmentName { volume: VolumeId(1), generation: Generation(2), number: dice.number(), pg };
    let more = (0..dice.roll(4)).map(|at| Extent { offset: OFFSET + (at as u64 + 8) * UNIT * 8, bytes: UNIT });
    let extents: Vec<Extent> = std::iter::once(Extent { offset: OFFSET, bytes: UNIT }).chain(more).collect();
    let bytes = extents.len() as u64 * UNIT - SHARD_HEADER_BYTES as u64;
    let entry = ShardEntry { bytes, hash: [5; 32], extents, allocation: dice.roll(1000) as u64 };
    (ShardId { segment, index: ShardIndex(dice.roll(6) as u8) }, entry)
}

fn sample(dice: &mut Dice) -> Vec<u8> {
    let (shard, entry) = shard(dice);
    entry.header(DEVICE, shard)
}

fn run(bytes: &[u8]) -> Outcome {
    let read = ShardEntry::parse_header(bytes, DEVICE, OFFSET);
    if let Ok((shard, entry)) = &read {
        assert_eq!(shard_of(&key_of(*shard)), Some(*shard));
        assert_eq!(
            ShardEntry::parse_header(&entry.header(DEVICE, *shard), DEVICE, OFFSET).as_ref(),
            Ok(&(*shard, entry.clone()))
        );
        // Where its bytes lie is worked out from numbers that nothing but the CRC vouches for.
        let ranges = map_range(&entry.extents, SHARD_HEADER_BYTES as u64, entry.bytes);
        assert!(ranges.is_none_or(|ranges| ranges.iter().map(|range| range.bytes).sum::<u64>() == entry.bytes));
    }
    Outcome::of(&read)
}
