//! Footers of sealed segments: building them, reading them back, and turning them into index changes.

use super::compression::Decompressor;
use crate::error::VolumeError;
use crate::index::{Change, Place};
use crate::segment::tags::Tags;
use crate::segment::{Entry, EntryKind, Footer, FooterEntry, FooterError, RecordHeader};
use crate::store::{SegmentRead, WantedBy};
use std::sync::Arc;
use xsan_env::{Buf, BufPool};
use xsan_types::{BLOCK_BYTES, BlockRange, Crc32c, Generation, Lba, SealedSegment, SegmentName, Version, crc32c};

/// A version of a block, and its current place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockRef {
    pub lba: Lba,
    pub version: Version,
    pub place: Place,
}

impl BlockRef {
    /// The block that a change is about; `None` for zeroes.
    pub fn of(change: Change) -> Option<Self> {
        match change {
            Change::Data { lba, version, place } => Some(Self { lba, version, place }),
            Change::Zero { .. } => None,
        }
    }
}

/// The footer of segment `name` that will hold these blocks in this order, versions kept, and what it changes in the index.
pub fn describe_moved(name: SegmentName, blocks: &[BlockRef], tags: Tags) -> (Footer, Vec<Change>) {
    let footer = describe_pack(name, blocks, tags, &[]);
    let changes = changes_of(&footer);
    (footer, changes)
}

/// The footer of a pack: the blocks, and then the pages of maps with these checksums.
pub fn describe_pack(name: SegmentName, blocks: &[BlockRef], tags: Tags, pages: &[Crc32c]) -> Footer {
    let mut footer = Footer { segment: name, entries: Vec::new(), crcs: Vec::with_capacity(blocks.len()), tags };
    blocks.iter().for_each(|block| push_block(&mut footer, block));
    leave_unused(&mut footer, (blocks.len() + pages.len()) as u32);
    footer.crcs[blocks.len()..].copy_from_slice(pages);
    footer
}

/// The footer of a row segment of so many `positions`. The blocks stay where they are, and come in that order.
/// Zeroes lie between them.
pub fn describe_rows(name: SegmentName, blocks: &[BlockRef], tags: Tags, positions: u32) -> Footer {
    let mut footer = Footer { segment: name, entries: Vec::new(), crcs: Vec::with_capacity(positions as usize), tags };
    for block in blocks {
        leave_unused(&mut footer, block.place.position);
        push_block(&mut footer, block);
    }
    leave_unused(&mut footer, positions);
    footer
}

/// The footer entries for the entries of a record that an owner of this generation wrote.
pub fn footer_entries(entries: &[Entry], generation: Generation) -> impl Iterator<Item = FooterEntry> {
    entries.iter().map(move |&Entry { kind, lba, count, sequence }| FooterEntry {
        kind,
        lba,
        count: count.into(),
        version: Version { generation, sequence },
    })
}

/// Describes the writes of a record as if its blocks began at position 0 of its segment.
pub fn footer_of_record(header: &RecordHeader) -> Footer {
    let entries = footer_entries(&header.entries, header.segment.generation).collect();
    Footer { segment: header.segment, entries, crcs: header.crcs.clone(), tags: header.tags.clone() }
}

fn push_block(footer: &mut Footer, &BlockRef { lba, version, place }: &BlockRef) {
    let goes_on =
        |last: &FooterEntry| (last.kind, last.version, last.lba.0 + last.count) == (EntryKind::Data, version, lba.0);
    match footer.entries.last_mut() {
        Some(last) if goes_on(last) => last.count += 1,
        _ => footer.entries.push(FooterEntry { kind: EntryKind::Data, lba, count: 1, version }),
    }
    footer.crcs.push(place.crc);
}

/// Positions before `end` that the footer does not describe yet hold zeroes.
fn leave_unused(footer: &mut Footer, end: u32) {
    let count = u64::from(end) - footer.crcs.len() as u64;
    if count > 0 {
        footer.entries.push(FooterEntry { kind: EntryKind::Unused, lba: Lba(0), count, version: Version::default() });
        footer.crcs.resize(end as usize, crc32c(&[0; BLOCK_BYTES as usize]));
    }
}

/// The blocks of a segment, in the order of their positions.
pub fn blocks_of(footer: &Footer) -> Vec<BlockRef> {
    changes_of(footer).into_iter().filter_map(BlockRef::of).collect()
}

/// The newest version of each block, or the later one of equal versions, in the order of their addresses.
pub fn newest_by_address(mut blocks: Vec<BlockRef>) -> Vec<BlockRef> {
    blocks.sort_unstable_by_key(|block| (block.lba, std::cmp::Reverse((block.version, block.place.position))));
    blocks.dedup_by_key(|block| block.lba);
    blocks
}

/// The footer's bytes and the manifest line of a segment whose blocks it describes.
pub fn encode_footer(buffers: &BufPool, footer: &Footer) -> (Buf, SealedSegment) {
    let bytes = footer.encode();
    let sealed = sealed_line(footer, &bytes);
    (buffers.copy_of(&bytes), sealed)
}

/// The manifest line of a segment with this footer.
pub fn sealed_line(footer: &Footer, bytes: &[u8]) -> SealedSegment {
    let footer_offset = footer.crcs.len() as u64 * BLOCK_BYTES;
    SealedSegment {
        name: footer.segment,
        bytes: footer_offset + bytes.len() as u64,
        footer_offset,
        footer_crc: crc32c(bytes),
        holes: 0,
    }
}

/// What a reader knows about where a segment is stored (P13).
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Tier {
    Devices,
    Either,
    Cold,
}

/// Reads the footer of a sealed segment, and its bytes. Nothing is waited for.
pub async fn read_footer(
    decompressor: &Arc<Decompressor>,
    sealed: &SealedSegment,
    tier: Tier,
    wanted_by: WantedBy,
) -> Result<(Footer, Buf), VolumeError> {
    let wrong = |error| VolumeError::Footer { segment: sealed.name, error };
    let length = u32::try_from(sealed.bytes.saturating_sub(sealed.footer_offset));
    let length = length.map_err(|_| wrong(FooterError::Damaged))?;
    let read = SegmentRead::metadata(sealed.name, sealed.bytes, sealed.footer_offset, length, sealed.footer_crc);
    let read = SegmentRead { may_be_cold: tier != Tier::Devices, is_cold: tier == Tier::Cold, wanted_by, ..read };
    let bytes = match sealed.is_compressed() {
        true => decompressor.read_rest(&read).await?,
        false => decompressor.read(read, false).await?,
    };
    let footer = Footer::decode(&bytes, sealed.name).map_err(wrong)?;
    // The blocks that it describes lie before it: nobody reads beyond the segment because of it.
    let lies_behind = footer.crcs.len() as u64 * BLOCK_BYTES <= sealed.footer_offset;
    if lies_behind { Ok((footer, bytes)) } else { Err(wrong(FooterError::Damaged)) }
}

/// Index changes that a footer stands for.
pub fn changes_of(footer: &Footer) -> Vec<Change> {
    let number = footer.segment.number;
    let mut changes = Vec::with_capacity(footer.crcs.len());
    let mut position = 0u32;
    for entry in &footer.entries {
        let version = entry.version;
        match entry.kind {
            EntryKind::Zero => {
                let range = BlockRange { start: entry.lba, count: entry.count };
                changes.push(Change::Zero { range, version, number });
            }
            EntryKind::Unused => position += entry.count as u32,
            EntryKind::Data => {
                for i in 0..entry.count {
                    // The decoder checked that the counts add up to the checksums.
                    let crc = footer.crcs[position as usize];
                    let place = Place { number, position, crc };
                    changes.push(Change::Data { lba: Lba(entry.lba.0 + i), version, place });
                    position += 1;
                }
            }
        }
    }
    changes
}
