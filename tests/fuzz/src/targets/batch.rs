//! The header of a batch of journal appends, and the map that is built from it. docs/format/device.md, "Chunks and batches".

use crate::crc::{seal, u32_at};
use crate::{Dice, Outcome, Target, shape_of};
use xsan_node::batch::{self, Batch, FIXED_BYTES};
use xsan_node::format::{Extent, LogRecord, ReplicaId};
use xsan_node::state::State;
use xsan_types::{Generation, Incarnation, SegmentName, SetId, VolumeId};

/// See the module.
pub const TARGET: Target = Target { name: "batch", sample, repair, run, ..Target::PLAIN };

const KEY: u128 = 0x0f0e_0d0c_0b0a_0908_0706_0504_0302_0100;
const BYTES: u64 = 1 << 20;

fn replica() -> ReplicaId {
    let (volume, generation) = (VolumeId(1), Generation(2));
    let segment = SegmentName { volume, generation, number: 4, pg: <_>::default() };
    ReplicaId { volume, set: SetId { generation, number: 3 }, segment }
}

fn sample(dice: &mut Dice) -> Vec<u8> {
    let appends = (0..1 + dice.roll(4)).map(|_| (replica(), 512 * dice.roll(64) as u32, 512 * dice.roll(9) as u32));
    Batch { key: KEY, appends: appends.collect(), position: 512 * dice.roll(2100) as u32, sector: 512 }.encode()
}

fn repair(bytes: &mut Vec<u8>) {
    let end = FIXED_BYTES + u32_at(bytes, 8).min(4096);
    bytes.resize(bytes.len().max(end), 0);
    bytes[8..12].copy_from_slice(&((end - FIXED_BYTES) as u32).to_le_bytes());
    bytes[16..32].copy_from_slice(&KEY.to_le_bytes());
    seal(&mut bytes[..end], 12);
}

fn run(bytes: &[u8]) -> Outcome {
    let ReplicaId { volume, set, segment } = replica();
    let (batches, mut state) = (batch::find(bytes, KEY), State::default());
    let accepted = !batches.is_empty();
    for record in [
        LogRecord::MemberCreated { volume, set, boot: 0, incarnation: Incarnation(1), manifest: Vec::new() },
        LogRecord::ReplicaGrew { volume, set, segment, extents: vec![Extent { offset: 0, bytes: BYTES }] },
        LogRecord::ChunkOpened { key: KEY, extents: vec![Extent { offset: BYTES, bytes: BYTES }] },
        batch::closing_record(KEY, batches),
    ] {
        state.apply(&record);
    }
    // Whatever a header says, the replica keeps its length and stays inside its extent and the chunk.
    let ranges = state.locate(&replica(), 0, BYTES).expect("reserved bytes have a place");
    assert_eq!(ranges.iter().map(|range| range.bytes).sum::<u64>(), BYTES);
    assert!(ranges.iter().all(|range| range.offset + range.bytes <= 2 * BYTES));
    Outcome { accepted, shape: shape_of(&ranges) }
}
