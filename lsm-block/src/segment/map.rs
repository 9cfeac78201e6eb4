//! The maps of a pack (docs/format/segment.md, docs/design/space.md#packs): where the remaining blocks of its members lie. Pure.

use crate::index::POSITIONS_MAX;
use xsan_types::bytes::Reader;
use xsan_types::{BLOCK_BYTES, SEGMENT_BYTES_MAX};

const PAGE: usize = BLOCK_BYTES as usize;
const MAGIC: u32 = u32::from_le_bytes(*b"XMAP");
const VERSION: u16 = 1;
const PAGE_HEADER: usize = 8;
const MAP_HEADER: usize = 16;
/// Positions of a member are below this, so that its map fits into a page.
pub const MEMBER_POSITIONS_MAX: u32 = (SEGMENT_BYTES_MAX / BLOCK_BYTES) as u32;

const _: () = assert!(PAGE_HEADER + map_bytes(MEMBER_POSITIONS_MAX as u64) as usize <= PAGE);

/// Why a page gives no maps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MapError {
    /// It is not a page of maps, or contradicts itself.
    #[error("the map of a pack is damaged")]
    Damaged,
    /// A later release has written it.
    #[error("the format of a pack's map is newer than this program")]
    Newer,
}

/// The largest encoded size of the map of a segment with so many positions.
pub const fn map_bytes(positions: u64) -> u64 {
    MAP_HEADER as u64 + positions.div_ceil(8)
}

/// The blocks that a pack has of one member. They lie one after the other, in their original order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockMap {
    /// The member's segment number.
    pub number: u64,
    /// The position of its first block in the pack.
    first: u32,
    /// One bit per position of the member.
    bits: Vec<u8>,
}

impl BlockMap {
    /// # Panics
    /// If a position is not below [`MEMBER_POSITIONS_MAX`].
    pub fn new(number: u64, first: u32, positions: impl IntoIterator<Item = u32>) -> Self {
        let mut bits = Vec::new();
        for position in positions {
            assert!(position < MEMBER_POSITIONS_MAX, "position {position} is beyond any segment");
            let byte = position as usize / 8;
            bits.resize(bits.len().max(byte + 1), 0);
            bits[byte] |= 1 << (position % 8);
        }
        Self { number, first, bits }
    }

    fn has(&self, position: u32) -> bool {
        self.bits.get(position as usize / 8).is_some_and(|byte| byte >> (position % 8) & 1 == 1)
    }

    /// Where `count` blocks of the member begin in the pack. `None`: one of them was dropped.
    pub fn translate(&self, position: u32, count: u32) -> Option<u32> {
        if !(position..position.checked_add(count.max(1))?).all(|position| self.has(position)) {
            return None;
        }
        let (before, rest) = self.bits.split_at(position as usize / 8);
        let in_byte = (rest[0] & ((1 << (position % 8)) - 1)).count_ones();
        Some(self.first + before.iter().map(|byte| byte.count_ones()).sum::<u32>() + in_byte)
    }

    /// The position of each block in the member and in the pack, in order.
    pub fn positions(&self) -> impl Iterator<Item = (u32, u32)> {
        (0..self.bits.len() as u32 * 8).filter(|position| self.has(*position)).zip(self.first..)
    }
}

/// Encodes maps into pages. Returns each page with the number of maps on it.
pub fn encode_maps(mut maps: &[BlockMap]) -> Vec<(Vec<u8>, usize)> {
    let mut pages = Vec::new();
    while !maps.is_empty() {
        let mut end = PAGE_HEADER;
        let fits = |map: &&BlockMap| {
            end += MAP_HEADER + map.bits.len();
            end <= PAGE
        };
        let (here, rest) = maps.split_at(maps.iter().take_while(fits).count());
        let mut page = [&MAGIC.to_le_bytes()[..], &VERSION.to_le_bytes(), &(here.len() as u16).to_le_bytes()].concat();
        for map in here {
            page.extend(map.number.to_le_bytes());
            page.extend(map.first.to_le_bytes());
            page.extend((map.bits.len() as u32).to_le_bytes());
            page.extend(&map.bits);
        }
        page.resize(PAGE, 0);
        pages.push((page, here.len()));
        maps = rest;
    }
    pages
}

/// The maps on a verified page whose member `is_wanted`.
///
/// # Errors
/// [`MapError`].
pub fn decode_maps(page: &[u8], is_wanted: impl Fn(u64) -> bool) -> Result<Vec<BlockMap>, MapError> {
    let mut reader = Reader::new(page);
    let count = match (reader.u32(), reader.u16(), reader.u16()) {
        (Some(MAGIC), Some(VERSION), Some(count)) => count,
        (Some(MAGIC), Some(version), _) if version > VERSION => return Err(MapError::Newer),
        _ => return Err(MapError::Damaged),
    };
    let mut next = || {
        let (number, first) = (reader.u64()?, reader.u32().filter(|first| *first < POSITIONS_MAX)?);
        let length = reader.u32().filter(|length| *length <= MEMBER_POSITIONS_MAX / 8)?;
        Some((number, first, reader.take(length as usize)?))
    };
    let mut maps = Vec::new();
    for _ in 0..count {
        let (number, first, bits) = next().ok_or(MapError::Damaged)?;
        if is_wanted(number) {
            maps.push(BlockMap { number, first, bits: bits.to_vec() });
        }
    }
    Ok(maps)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_is_written_and_read_as_specified() {
        let maps = [BlockMap::new(7, 0, [0, 3, 9]), BlockMap::new(0x0102, 3, [])];
        let mut golden = b"XMAP\x01\0\x02\0".to_vec();
        golden.extend(b"\x07\0\0\0\0\0\0\0\0\0\0\0\x02\0\0\0\x09\x02");
        golden.extend(b"\x02\x01\0\0\0\0\0\0\x03\0\0\0\0\0\0\0");
        golden.resize(PAGE, 0);
        assert_eq!(encode_maps(&maps), [(golden.clone(), 2)]);
        assert_eq!(decode_maps(&golden, |_| true).unwrap(), maps);
        golden[4] = 2;
        assert_eq!(decode_maps(&golden, |_| true), Err(MapError::Newer));
    }

    #[test]
    fn only_kept_blocks_are_translated() {
        let map = BlockMap::new(1, 100, [2, 7, 8, 9, MEMBER_POSITIONS_MAX - 1]);
        assert!(map.positions().all(|(position, packed)| map.translate(position, 1) == Some(packed)));
        assert_eq!([(7, 3), (7, 4), (3, 1)].map(|(at, count)| map.translate(at, count)), [Some(101), None, None]);
        assert_eq!(encode_maps(&[map.clone(), map]).len(), 2, "a map does not span pages");
    }
}
