//! Footers of sealed segments. docs/format/segment.md, "Footer".

use super::record::{entries, tags};
use crate::crc::seal_end;
use crate::{Dice, Outcome, Target};
use lsm_block::segment::{Footer, FooterEntry};
use xsan_types::{Crc32c, Generation, PgId, PoolId, SegmentName, Version, VolumeId};

/// See the module.
pub const TARGET: Target = Target { name: "footer", sample, repair, run, ..Target::PLAIN };

const SEGMENT: SegmentName =
    SegmentName { volume: VolumeId(1), generation: Generation(1), number: 1, pg: PgId { pool: PoolId(1), index: 0 } };

/// A footer of `segment`.
pub fn footer(segment: SegmentName, dice: &mut Dice) -> Footer {
    let (entries, blocks) = entries(dice);
    let version = |sequence| Version { generation: Generation(1), sequence };
    let entries = entries.into_iter().map(|entry| FooterEntry {
        kind: entry.kind,
        lba: entry.lba,
        count: entry.count.into(),
        version: version(entry.sequence),
    });
    Footer { segment, entries: entries.collect(), crcs: vec![Crc32c(7); blocks], ..Footer::default() }
}

fn sample(dice: &mut Dice) -> Vec<u8> {
    let footer = footer(SEGMENT, dice);
    Footer { tags: tags(footer.crcs.len(), dice), ..footer }.encode()
}

/// Right at its end: the length, the magic and the CRC.
pub fn repair(bytes: &mut Vec<u8>) {
    let length = bytes.len().next_multiple_of(4096).max(4096);
    bytes.resize(length, 0);
    bytes[length - 12..length - 8].copy_from_slice(&(length as u32).to_le_bytes());
    bytes[length - 8..length - 4].copy_from_slice(b"XFTR");
    seal_end(bytes, length);
}

fn run(bytes: &[u8]) -> Outcome {
    let read = Footer::decode(bytes, SEGMENT);
    assert!(bytes.len() >= 12 || Footer::length_at_end(bytes).is_none());
    if let Ok(footer) = &read {
        assert_eq!(Footer::decode(&footer.encode(), SEGMENT), read);
    }
    Outcome::of(&read)
}
