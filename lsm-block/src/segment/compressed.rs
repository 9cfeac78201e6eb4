//! Compressed segments (docs/format/segment.md, docs/design/index.md#compression). Pure.
//!
//! Every block of a sealed segment is compressed by itself, those of the footer too. The results lie one behind the other in pages,
//! and tables tell where. Positions stay what they are, so the index knows nothing of it.

use super::BLOCK;
use crate::index::POSITIONS_MAX;
use std::ops::Range;
use xsan_env::{Buf, BufPool};
use xsan_types::bytes::Reader;
use xsan_types::{Crc32c, SegmentName, crc32c};

/// Bytes of a page without its proof.
const PAYLOAD: usize = BLOCK - 4;
const MAGIC: u32 = u32::from_le_bytes(*b"XCMP");
const VERSION: u16 = 1;
const CODEC_LZ4: u16 = 1;
const TABLE_HEADER: usize = 12;
/// Blocks of which one table tells.
pub const TABLE_BLOCKS: u32 = ((PAYLOAD - TABLE_HEADER) / 4 - 1) as u32;
/// Blocks that are tried before all are.
const SAMPLES: usize = 64;

/// Space for what LZ4 makes of any block.
type Scratch = [u8; lz4_flex::block::get_maximum_output_size(BLOCK)];

/// What compression has to save of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Saving {
    /// Less is not worth what reads pay for it.
    Eighth,
    /// A page.
    Any,
}

/// Why the pages of a compressed segment give no blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CompressedError {
    /// They contradict themselves.
    #[error("the compressed segment is damaged")]
    Damaged,
    /// A version or a codec that a later release has brought.
    #[error("the segment's compression format is newer than this program")]
    Newer,
}

/// The block as it is stored: compressed if that is shorter, else as it is.
fn stored<'a>(block: &'a [u8], scratch: &'a mut Scratch) -> &'a [u8] {
    match lz4_flex::block::compress_into(block, scratch) {
        Ok(length) if length < BLOCK => &scratch[..length],
        _ => block,
    }
}

/// What a block takes in a compressed segment.
pub(crate) fn stored_bytes(block: &[u8]) -> usize {
    stored(block, &mut [0; size_of::<Scratch>()]).len()
}

/// Whether compression saves more than an eighth of these blocks.
pub fn shrinks<'a>(blocks: impl Iterator<Item = &'a [u8]>) -> bool {
    let mut scratch = [0; size_of::<Scratch>()];
    let (before, after) =
        blocks.fold((0, 0), |(before, after), block| (before + BLOCK, after + stored(block, &mut scratch).len()));
    after < before - before / 8
}

/// The pages of a segment, whose `plain` bytes are `data_blocks` blocks and a footer. `None`: it does not shrink enough.
///
/// Pieces are whole blocks.
pub fn compress(
    segment: SegmentName,
    plain: &[Buf],
    data_blocks: usize,
    saving: Saving,
    buffers: &BufPool,
) -> Option<Buf> {
    let blocks: Vec<&[u8]> = plain.iter().flat_map(|piece| piece.chunks(BLOCK)).collect();
    // An odd step: file systems repeat themselves in powers of two.
    let samples = blocks[..data_blocks].iter().copied().step_by((data_blocks / SAMPLES) | 1);
    let saved_pages = match saving {
        Saving::Eighth if shrinks(samples) => data_blocks.div_ceil(8),
        Saving::Eighth => return None,
        Saving::Any => 1,
    };
    // One page holds nothing but a table.
    let pages_max = data_blocks.checked_sub(saved_pages).filter(|pages| *pages > 1)?;
    let mut pages = buffers.get_zeroed(pages_max * BLOCK);
    let mut scratch = [0; size_of::<Scratch>()];
    let tables = blocks.chunks(TABLE_BLOCKS as usize);
    let mut end = tables.len() * PAYLOAD;
    for (number, of_table) in tables.enumerate() {
        let mut table = table_header(blocks.len());
        table.extend((end as u32).to_le_bytes());
        for block in of_table {
            end = put(&mut pages, end, stored(block, &mut scratch))?;
            table.extend((end as u32).to_le_bytes());
        }
        put(&mut pages, number * PAYLOAD, &table)?;
    }
    pages.truncate(end.div_ceil(PAYLOAD) * BLOCK);
    for (number, page) in (0..).zip(pages.as_chunks_mut::<BLOCK>().0) {
        prove(segment, number, page);
    }
    Some(pages.freeze())
}

fn table_header(blocks: usize) -> Vec<u8> {
    [&MAGIC.to_le_bytes()[..], &VERSION.to_le_bytes(), &CODEC_LZ4.to_le_bytes(), &(blocks as u32).to_le_bytes()]
        .concat()
}

/// Writes to the payload of pages, from its byte `at`. Answers where that ends; `None`: beyond the last page.
fn put(pages: &mut [u8], mut at: usize, mut bytes: &[u8]) -> Option<usize> {
    while !bytes.is_empty() {
        let (here, rest) = bytes.split_at(bytes.len().min(PAYLOAD - at % PAYLOAD));
        let from = at / PAYLOAD * BLOCK + at % PAYLOAD;
        pages.get_mut(from..from + here.len())?.copy_from_slice(here);
        (at, bytes) = (at + here.len(), rest);
    }
    Some(at)
}

/// Ends a page so that its CRC is [`page_crc`], whatever its payload is.
pub(super) fn prove(segment: SegmentName, number: u32, page: &mut [u8]) {
    let (payload, proof) = page.split_at_mut(PAYLOAD);
    proof.copy_from_slice(&(crc32c(payload).0 ^ tag(segment, number)).to_le_bytes());
}

fn tag(segment: SegmentName, number: u32) -> u32 {
    let name = segment.to_bytes();
    let mut place = [0; xsan_types::name::SEGMENT_NAME_BYTES + 4];
    place[..name.len()].copy_from_slice(&name);
    place[name.len()..].copy_from_slice(&number.to_le_bytes());
    crc32c(&place).0
}

/// The CRC of a page. It follows from the page's place, so the store verifies and repairs pages as it does blocks.
pub fn page_crc(segment: SegmentName, number: u32) -> Crc32c {
    crc32c(&tag(segment, number).to_le_bytes())
}

/// A page that tells where blocks lie: page `n` those from position `n` x [`TABLE_BLOCKS`] on.
pub struct Table<'a> {
    /// Of the whole segment, with those of its footer.
    pub blocks: u32,
    offsets: &'a [u8],
}

impl<'a> Table<'a> {
    /// Of a verified page.
    ///
    /// # Errors
    /// [`CompressedError`].
    pub fn decode(page: &'a [u8]) -> Result<Self, CompressedError> {
        let mut reader = Reader::new(page);
        match (reader.u32(), reader.u16(), reader.u16(), reader.u32(), reader.take(PAYLOAD - TABLE_HEADER)) {
            (Some(MAGIC), Some(VERSION), Some(CODEC_LZ4), Some(blocks @ ..=POSITIONS_MAX), Some(offsets)) => {
                Ok(Self { blocks, offsets })
            }
            (Some(MAGIC), Some(version), Some(codec), ..) if version > VERSION || codec > CODEC_LZ4 => {
                Err(CompressedError::Newer)
            }
            _ => Err(CompressedError::Damaged),
        }
    }

    /// Where a block of this table lies in the payload of the pages.
    ///
    /// # Errors
    /// The segment has no such block.
    pub fn place(&self, position: u32) -> Result<Range<usize>, CompressedError> {
        let mut reader = Reader::new(&self.offsets[(position % TABLE_BLOCKS) as usize * 4..]);
        let place = reader.u32().zip(reader.u32()).map(|(start, end)| start as usize..end as usize);
        place
            .filter(|place| position < self.blocks && (1..=BLOCK).contains(&place.len()))
            .ok_or(CompressedError::Damaged)
    }
}

/// The pages that hold places which follow each other.
pub fn pages_of(places: &[Range<usize>]) -> Range<u32> {
    let ends = places.first().zip(places.last());
    ends.map_or(0..0, |(first, last)| (first.start / PAYLOAD) as u32..last.end.div_ceil(PAYLOAD) as u32)
}

/// Fills `blocks` with those that lie at `places`. `pages` are the [`pages_of`] them.
///
/// # Errors
/// `Damaged`.
pub fn decompress(pages: &[u8], places: &[Range<usize>], blocks: &mut [u8]) -> Result<(), CompressedError> {
    let first = pages_of(places).start as usize * PAYLOAD;
    let payloads: Vec<&[u8]> = pages.as_chunks::<BLOCK>().0.iter().map(|page| &page[..PAYLOAD]).collect();
    let payload = payloads.concat();
    for (place, block) in places.iter().zip(blocks.as_chunks_mut::<BLOCK>().0) {
        let stored = place.start.checked_sub(first).and_then(|from| payload.get(from..from + place.len()));
        match stored.ok_or(CompressedError::Damaged)? {
            plain if plain.len() == BLOCK => block.copy_from_slice(plain),
            compressed if lz4_flex::block::decompress_into(compressed, block).is_ok_and(|got| got == BLOCK) => {}
            _ => return Err(CompressedError::Damaged),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use xsan_types::{Generation, PgId, PoolId, VolumeId};

    const NAME: SegmentName = SegmentName {
        volume: VolumeId(7),
        generation: Generation(2),
        number: 300,
        pg: PgId { pool: PoolId(1), index: 5 },
    };

    /// A block of which the first `noisy` bytes do not shrink.
    fn block(seed: u64, noisy: usize) -> Vec<u8> {
        let mut word = seed;
        let noise = std::iter::repeat_with(|| {
            word = word.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (word >> 56) as u8
        });
        noise.take(noisy).chain(std::iter::repeat(seed as u8)).take(BLOCK).collect()
    }

    fn plain(noisy: &[usize]) -> Vec<u8> {
        (1..).zip(noisy).flat_map(|(seed, noisy)| block(seed, *noisy)).collect()
    }

    fn compressed(plain: &[u8]) -> Option<Buf> {
        compressed_for(Saving::Eighth, plain)
    }

    fn compressed_for(saving: Saving, plain: &[u8]) -> Option<Buf> {
        compress(NAME, &[Buf::copied(plain)], plain.len() / BLOCK - 1, saving, &BufPool::new(0, 1 << 20))
    }

    fn read(pages: &[u8], positions: Range<u32>) -> Result<Vec<u8>, CompressedError> {
        let place = |position| Table::decode(&pages[(position / TABLE_BLOCKS) as usize * BLOCK..])?.place(position);
        let places: Vec<_> = positions.map(place).collect::<Result<_, _>>()?;
        let wanted = pages_of(&places);
        let wanted = pages.get(wanted.start as usize * BLOCK..wanted.end as usize * BLOCK);
        let mut blocks = vec![0; places.len() * BLOCK];
        decompress(wanted.ok_or(CompressedError::Damaged)?, &places, &mut blocks)?;
        Ok(blocks)
    }

    const GOLDEN: [usize; 8] = [0, 100, BLOCK, 2000, 0, 0, 1, 64];

    /// Another version of the library may compress otherwise: what counts is that these bytes are read.
    #[test]
    fn a_segment_of_version_1_is_read_and_its_table_is_written_alike() {
        let golden = include_bytes!("golden/compressed-v1.bin");
        assert_eq!(read(golden, 0..8), Ok(plain(&GOLDEN)));
        assert!((0..).zip(golden.chunks(BLOCK)).all(|(number, page)| crc32c(page) == page_crc(NAME, number)));
        assert_eq!(compressed(&plain(&GOLDEN)).unwrap()[..16], golden[..16]);
    }

    #[test]
    fn a_page_holds_only_in_its_own_place() {
        let pages = compressed(&plain(&GOLDEN)).unwrap();
        let crc = crc32c(&pages[BLOCK..2 * BLOCK]);
        assert_eq!(crc, page_crc(NAME, 1));
        assert_ne!(crc, page_crc(NAME, 2));
        assert_ne!(crc, page_crc(SegmentName { number: 301, ..NAME }, 1));
    }

    #[test]
    fn what_saves_less_than_an_eighth_stays_as_it_is_unless_any_saving_counts() {
        assert!(compressed(&plain(&[BLOCK; 200])).is_none());
        assert!(compressed(&plain(&[3700; 200])).is_none());
        assert!(compressed(&plain(&[3300; 200])).is_some());
        assert!(compressed_for(Saving::Any, &plain(&[3700; 200])).is_some());
        assert!(compressed_for(Saving::Any, &plain(&[BLOCK; 200])).is_none());
        // Only the blocks that are tried first shrink.
        let misleading: Vec<usize> = (0..1000).map(|at| if at % 15 == 0 { 0 } else { BLOCK }).collect();
        assert!(compressed(&plain(&misleading)).is_none());
        assert!(compressed(&plain(&[0, 0])).is_none(), "one block and a footer");
        assert!(compressed(&plain(&[0])).is_none(), "a footer alone");
    }

    #[test]
    fn what_a_later_release_wrote_is_not_called_damaged() {
        for at in [4, 6] {
            let mut pages = compressed(&plain(&GOLDEN)).unwrap().to_vec();
            pages[at] = 2;
            assert_eq!(read(&pages, 0..1), Err(CompressedError::Newer));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn any_blocks_are_read_back(
            noisy in proptest::collection::vec(prop_oneof![3 => 0..2000usize, 1 => 4000..=BLOCK], 64..2200),
            ends in any::<[prop::sample::Index; 2]>(),
        ) {
            let plain = plain(&noisy);
            let pages = compressed(&plain).expect("it shrinks");
            prop_assert!(pages.len() < plain.len() - BLOCK, "shorter than its data: that is how it is known");
            let mut ends = ends.map(|end| end.index(noisy.len()));
            ends.sort_unstable();
            let found = read(&pages, ends[0] as u32..ends[1] as u32 + 1).unwrap();
            prop_assert!(found == plain[ends[0] * BLOCK..(ends[1] + 1) * BLOCK]);
        }
    }
}
