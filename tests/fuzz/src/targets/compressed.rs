//! Pages of compressed segments. docs/format/segment.md, "Compressed segment".
//!
//! Input: the pages, as if the store had verified them. All blocks of the first table are read.

use crate::{Dice, Outcome, Target};
use lsm_block::segment::compressed::{CompressedError, Saving, TABLE_BLOCKS, Table, compress, decompress, pages_of};
use xsan_env::{Buf, BufPool};
use xsan_types::{BLOCK_BYTES, Generation, PgId, PoolId, SegmentName, VolumeId};

/// See the module.
pub const TARGET: Target = Target { name: "compressed", sample, run, ..Target::PLAIN };

const BLOCK: usize = BLOCK_BYTES as usize;
const SEGMENT: SegmentName =
    SegmentName { volume: VolumeId(1), generation: Generation(1), number: 1, pg: PgId { pool: PoolId(1), index: 0 } };

fn sample(dice: &mut Dice) -> Vec<u8> {
    let (blocks, period) = (4 + dice.roll(8), 1 + dice.roll(200));
    let pattern: Vec<u8> = (0..period).map(|_| dice.word() as u8).collect();
    let plain: Vec<u8> = pattern.into_iter().cycle().take(blocks * BLOCK).collect();
    compress(SEGMENT, &[Buf::copied(&plain)], blocks - 1, Saving::Any, &BufPool::new(0, 0))
        .expect("patterns shrink")
        .to_vec()
}

fn run(bytes: &[u8]) -> Outcome {
    Outcome::of(&read(bytes))
}

/// Answers how many blocks there are.
fn read(pages: &[u8]) -> Result<usize, CompressedError> {
    let table = Table::decode(pages)?;
    let places = (0..table.blocks.min(TABLE_BLOCKS)).map(|position| table.place(position));
    let places: Vec<_> = places.collect::<Result<_, _>>()?;
    let wanted = pages_of(&places);
    let wanted = pages.get(wanted.start as usize * BLOCK..wanted.end as usize * BLOCK);
    decompress(wanted.ok_or(CompressedError::Damaged)?, &places, &mut vec![0; places.len() * BLOCK])?;
    Ok(places.len())
}
