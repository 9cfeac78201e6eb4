//! Headers of journal records. docs/format/segment.md, "Record".

use crate::crc::{seal, u32_at};
use crate::{Dice, Outcome, Target};
use lsm_block::segment::record::{RECORD_BLOCKS_MAX, header_bytes};
use lsm_block::segment::tags::{BlockTag, Tags};
use lsm_block::segment::{Durability, Entry, EntryKind, RecordHeader, RowsRef};
use xsan_types::{Crc32c, Generation, Lba, PgId, PoolId, SegmentName, Sequence, VolumeId};

/// See the module.
pub const TARGET: Target = Target { name: "record", sample, repair, run, ..Target::PLAIN };

const SEGMENT: SegmentName =
    SegmentName { volume: VolumeId(1), generation: Generation(1), number: 1, pg: PgId { pool: PoolId(1), index: 0 } };
const OFFSET: u64 = 8192;

/// Guest writes of one record: together so many blocks of data.
pub fn entries(dice: &mut Dice) -> (Vec<Entry>, usize) {
    let entry = |dice: &mut Dice| Entry {
        kind: dice.pick(&[EntryKind::Data, EntryKind::Data, EntryKind::Zero]),
        lba: Lba(dice.roll(1000) as u64),
        count: 1 + dice.roll(3) as u32,
        sequence: Sequence(100 + dice.roll(50) as u64),
    };
    let entries: Vec<Entry> = (0..1 + dice.roll(5)).map(|_| entry(dice)).collect();
    let data = entries.iter().filter(|entry| entry.kind == EntryKind::Data);
    let blocks = data.map(|entry| entry.count as usize).sum();
    (entries, blocks)
}

/// The tags of so many blocks. Half of the time all are plain.
pub fn tags(blocks: usize, dice: &mut Dice) -> Tags {
    let tagged = dice.roll(2) * blocks;
    (0..tagged).map(|_| BlockTag([dice.roll(3) as u8; 32])).collect()
}

fn sample(dice: &mut Dice) -> Vec<u8> {
    let (entries, blocks) = entries(dice);
    let rows = RowsRef { number: dice.number(), pg: SEGMENT.pg, first_block: 64, is_whole_rows: dice.roll(2) == 0 };
    let rows = (dice.roll(4) == 0).then_some(rows);
    let mut bytes = vec![0; header_bytes(entries.len(), blocks, rows.is_some(), true, 512)];
    let header = RecordHeader {
        segment: SEGMENT,
        offset: OFFSET,
        header_bytes: bytes.len() as u32,
        crcs: vec![Crc32c(dice.roll(9) as u32); blocks],
        first_block: dice.roll(999) as u32,
        rows,
        durability: Durability::default(),
        entries,
        tags: tags(blocks, dice),
    };
    header.encode(&mut bytes);
    bytes
}

fn repair(bytes: &mut Vec<u8>) {
    let length = u32_at(bytes, 8).clamp(96, 64 << 10);
    bytes.resize(length, 0);
    bytes[8..12].copy_from_slice(&(length as u32).to_le_bytes());
    seal(bytes, 88);
}

fn run(bytes: &[u8]) -> Outcome {
    let read = RecordHeader::parse(bytes, SEGMENT, OFFSET);
    if let Ok(header) = &read {
        assert!(header.crcs.len() <= RECORD_BLOCKS_MAX && header.record_bytes() >= 96);
        let mut again = vec![0; header.header_bytes as usize];
        header.encode(&mut again);
        assert_eq!(RecordHeader::parse(&again, SEGMENT, OFFSET), read);
    }
    Outcome::of(&read)
}
