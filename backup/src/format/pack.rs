//! Packs: changed blocks in order of the volume, in pieces that are read one by one, behind a table of their lengths.

use super::codec::Reader;
use super::compression::{METHOD_BYTES, compress, decompress};
use super::guard::{Guarded, HEADER_BYTES, Kind, ObjectKey, RepositoryKey, SALT_BYTES, TAG_BYTES};
use super::{Fault, name};
use crate::format::name::BackupId;
use std::ops::Range;
use xsan_types::BLOCK_BYTES;

/// Most blocks of a pack; positions count as if each had so many. 32 MiB: a thousandth of a cent for each request, and
/// seconds to send again.
pub const PACK_BLOCKS: u64 = 8192;
/// Blocks of a piece. 128 KiB: LZ4 finds no more in longer ones, and few blocks are read in vain.
pub const PIECE_BLOCKS: u64 = 32;
/// Most bytes of a piece, unpacked.
pub const PIECE_BYTES: usize = (PIECE_BLOCKS * BLOCK_BYTES) as usize;
const PIECES_MAX: usize = (PACK_BLOCKS / PIECE_BLOCKS) as usize;
const PLAN_BYTES: usize = 32;
const TABLE_BYTES: usize = 4 + PIECES_MAX * 4 + PLAN_BYTES;
/// What must be read of a pack to know where its pieces are.
pub const TABLE_END: u64 = (HEADER_BYTES + TABLE_BYTES + TAG_BYTES) as u64;
const STORED_PIECE_BYTES_MAX: usize = METHOD_BYTES + PIECE_BYTES + TAG_BYTES;
/// Longest pack as it is stored.
pub const STORED_PACK_BYTES_MAX: u64 = TABLE_END + (PIECES_MAX * STORED_PIECE_BYTES_MAX) as u64;

/// A hash of the ranges whose blocks a pack holds.
pub type PlanHash = [u8; PLAN_BYTES];

/// A pack while it is written.
pub struct PackWriter {
    object: Guarded,
    lengths: Vec<u32>,
    blocks: u64,
}

impl PackWriter {
    /// For `blocks` blocks.
    pub fn new(key: &RepositoryKey, id: BackupId, number: u32, salt: [u8; SALT_BYTES], blocks: u64) -> Self {
        assert!((1..=PACK_BLOCKS).contains(&blocks), "a pack of {blocks} blocks");
        let pieces = blocks.div_ceil(PIECE_BLOCKS) as usize;
        let capacity = TABLE_END as usize - HEADER_BYTES + pieces * STORED_PIECE_BYTES_MAX;
        let mut object = Guarded::new(key, Kind::Pack, &name::pack_stem(id, number), salt, capacity);
        object.reserve(TABLE_BYTES);
        Self { object, lengths: Vec::with_capacity(pieces), blocks }
    }

    /// Adds the next piece: [`PIECE_BYTES`], or what is left for the last one.
    pub fn add(&mut self, blocks: &[u8]) {
        let number = self.lengths.len() as u32 + 1;
        let length = self.object.piece(number, |into| compress(blocks, true, into));
        self.lengths.push(length as u32);
    }

    /// The pack as it is stored.
    pub fn finish(mut self, plan: &PlanHash) -> Vec<u8> {
        assert_eq!(self.lengths.len() as u64, self.blocks.div_ceil(PIECE_BLOCKS), "a pack is whole");
        let mut table = Vec::with_capacity(TABLE_BYTES);
        table.extend_from_slice(&(self.blocks as u32).to_le_bytes());
        self.lengths.resize(PIECES_MAX, 0);
        self.lengths.iter().for_each(|length| table.extend_from_slice(&length.to_le_bytes()));
        table.extend_from_slice(plan);
        self.object.fill_first(0, &table);
        self.object.finish()
    }
}

/// Where the pieces of a pack are.
pub struct PackTable {
    key: ObjectKey,
    /// Blocks in it.
    pub blocks: u64,
    /// Hash of the ranges that they are of.
    pub plan: PlanHash,
    /// Where each piece begins, and the end of the last.
    offsets: Vec<u64>,
}

impl PackTable {
    /// From the first [`TABLE_END`] bytes of a pack.
    pub fn read(key: &RepositoryKey, id: BackupId, number: u32, start: &[u8]) -> Result<Self, Fault> {
        let key = key.open(Kind::Pack, &name::pack_stem(id, number), start)?;
        let mut table = start.get(HEADER_BYTES..TABLE_END as usize).ok_or(Fault::Short)?.to_vec();
        let mut reader = Reader(key.unlock(0, &mut table)?);
        let blocks = u64::from(u32::from_le_bytes(reader.read()?));
        if !(1..=PACK_BLOCKS).contains(&blocks) {
            return Err(Fault::Value("a number of blocks"));
        }
        let pieces = blocks.div_ceil(PIECE_BLOCKS) as usize;
        let mut offsets = vec![TABLE_END];
        for number in 0..PIECES_MAX {
            let length = u32::from_le_bytes(reader.read()?) as usize;
            if (number < pieces) != (TAG_BYTES..=STORED_PIECE_BYTES_MAX).contains(&length) {
                return Err(Fault::Value("a length"));
            }
            if number < pieces {
                offsets.push(offsets[number] + length as u64);
            }
        }
        Ok(Self { key, blocks, plan: reader.read()?, offsets })
    }

    /// Length of the whole pack.
    pub fn bytes(&self) -> u64 {
        self.offsets.last().copied().unwrap_or(TABLE_END)
    }

    /// How many pieces there are.
    pub fn pieces(&self) -> usize {
        self.offsets.len() - 1
    }

    /// Where pieces lie in the stored pack.
    pub fn range(&self, pieces: Range<usize>) -> Range<u64> {
        self.offsets[pieces.start]..self.offsets[pieces.end]
    }

    /// The blocks of a piece, from its stored bytes.
    pub fn piece(&self, number: usize, stored: &mut [u8]) -> Result<Vec<u8>, Fault> {
        let blocks = decompress(self.key.unlock(number as u32 + 1, stored)?, PIECE_BYTES)?;
        let expected = (self.blocks - number as u64 * PIECE_BLOCKS).min(PIECE_BLOCKS) * BLOCK_BYTES;
        if blocks.len() as u64 == expected { Ok(blocks) } else { Err(Fault::Value("a length")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: BackupId = BackupId(5);

    fn key(encrypts: bool) -> RepositoryKey {
        RepositoryKey { id: 1, secret: [4; 32], encrypts }
    }

    /// Blocks that hold their number, every second piece of them random.
    fn blocks(count: u64) -> Vec<u8> {
        let block = |number: u64| {
            let mut block = vec![number as u8; BLOCK_BYTES as usize];
            if number / PIECE_BLOCKS % 2 == 1 {
                blake3::Hasher::new().update(&number.to_le_bytes()).finalize_xof().fill(&mut block);
            }
            block
        };
        (0..count).flat_map(block).collect()
    }

    fn pack(key: &RepositoryKey, blocks: &[u8]) -> Vec<u8> {
        let mut writer = PackWriter::new(key, ID, 2, [9; SALT_BYTES], blocks.len() as u64 / BLOCK_BYTES);
        blocks.chunks(PIECE_BYTES).for_each(|piece| writer.add(piece));
        writer.finish(&[8; 32])
    }

    fn unpack(key: &RepositoryKey, pack: &[u8]) -> Result<Vec<u8>, Fault> {
        let table = PackTable::read(key, ID, 2, pack)?;
        let mut all = Vec::new();
        for number in 0..table.pieces() {
            let range = table.range(number..number + 1);
            let stored = pack.get(range.start as usize..range.end as usize).ok_or(Fault::Short)?;
            all.extend(table.piece(number, &mut stored.to_vec())?);
        }
        Ok(all)
    }

    #[test]
    fn blocks_come_back() {
        for count in [1, 32, 33, 100, PACK_BLOCKS] {
            for encrypts in [false, true] {
                let (key, blocks) = (key(encrypts), blocks(count));
                let pack = pack(&key, &blocks);
                let table = PackTable::read(&key, ID, 2, &pack).unwrap();
                assert_eq!((table.blocks, table.bytes(), table.plan), (count, pack.len() as u64, [8; 32]));
                assert!(pack.len() as u64 <= STORED_PACK_BYTES_MAX);
                assert!(unpack(&key, &pack).unwrap() == blocks);
            }
        }
    }

    #[test]
    fn every_changed_byte_is_noticed() {
        for key in [key(false), key(true)] {
            let pack = pack(&key, &blocks(33));
            for at in 0..pack.len() {
                let mut damaged = pack.clone();
                damaged[at] ^= 1;
                assert!(unpack(&key, &damaged).is_err(), "byte {at}");
            }
            assert_eq!(unpack(&key, &pack[..pack.len() - 1]), Err(Fault::Short));
        }
    }
}
