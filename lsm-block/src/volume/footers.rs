//! What sealed segments say of themselves: their footers, read back, written, and turned into changes of the index.

use super::compression::Decompressor;
use super::shared::Shared;
use crate::error::VolumeError;
use crate::index::{Change, Place};
use crate::segment::{EntryKind, Footer, FooterEntry, FooterError};
use crate::store::{Check, SegmentRead, WantedBy};
use std::sync::Arc;
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, BlockRange, Lba, SealedSegment, SegmentName, Version, crc32c};

/// A block that is written elsewhere: which one, and where it stands now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Moving {
    pub lba: Lba,
    pub version: Version,
    pub place: Place,
}

impl Moving {
    /// The block that a change is about; `None` for zeroes.
    pub(super) fn of(change: Change) -> Option<Self> {
        match change {
            Change::Data { lba, version, place } => Some(Self { lba, version, place }),
            Change::Zero { .. } => None,
        }
    }
}

/// The footer of segment `name` that will hold these blocks in this order, versions kept, and what it changes in the index.
pub(super) fn describe_moved(name: SegmentName, blocks: &[Moving]) -> (Footer, Vec<Change>) {
    let mut footer = Footer { segment: name, entries: Vec::new(), crcs: Vec::with_capacity(blocks.len()) };
    blocks.iter().for_each(|block| push_block(&mut footer, block));
    let changes = changes_of(&footer);
    (footer, changes)
}

/// The footer of a row segment of so many `positions`. The blocks stay where they are, and come in that order.
/// Zeroes lie between them.
pub(super) fn describe_rows(name: SegmentName, blocks: &[Moving], positions: u32) -> Footer {
    let mut footer = Footer { segment: name, entries: Vec::new(), crcs: Vec::with_capacity(positions as usize) };
    for block in blocks {
        leave_unused(&mut footer, block.place.position);
        push_block(&mut footer, block);
    }
    leave_unused(&mut footer, positions);
    footer
}

fn push_block(footer: &mut Footer, &Moving { lba, version, place }: &Moving) {
    let goes_on =
        |last: &FooterEntry| (last.kind, last.version, last.lba.0 + last.count) == (EntryKind::Data, version, lba.0);
    match footer.entries.last_mut() {
        Some(last) if goes_on(last) => last.count += 1,
        _ => footer.entries.push(FooterEntry { kind: EntryKind::Data, lba, count: 1, version }),
    }
    footer.crcs.push(place.crc);
}

/// Positions before `end` that the footer does not tell of yet hold zeroes.
fn leave_unused(footer: &mut Footer, end: u32) {
    let count = u64::from(end) - footer.crcs.len() as u64;
    if count > 0 {
        footer.entries.push(FooterEntry { kind: EntryKind::Unused, lba: Lba(0), count, version: Version::default() });
        footer.crcs.resize(end as usize, crc32c(&[0; BLOCK_BYTES as usize]));
    }
}

/// For each block of a segment whether it is the newest of its place in the volume that the segment has.
pub(super) fn newest_of_each(footer: &Footer) -> Vec<bool> {
    let mut blocks: Vec<(Lba, Version, u32)> = Vec::with_capacity(footer.crcs.len());
    for block in changes_of(footer).into_iter().filter_map(Moving::of) {
        blocks.push((block.lba, block.version, block.place.position));
    }
    blocks.sort_unstable();
    let mut is_newest = vec![true; footer.crcs.len()];
    for pair in blocks.windows(2).filter(|pair| pair[0].0 == pair[1].0) {
        is_newest[pair[0].2 as usize] = false;
    }
    is_newest
}

/// The footer of the segment without those blocks that are not kept.
pub(super) fn footer_of(footer: &Footer, is_kept: &[bool]) -> Footer {
    let mut entries = Vec::with_capacity(footer.entries.len());
    let mut position = 0;
    for entry in &footer.entries {
        if entry.kind == EntryKind::Zero {
            entries.push(*entry);
            continue;
        }
        let mut lba = entry.lba.0;
        for run in is_kept[position..position + entry.count as usize].chunk_by(|a, b| a == b) {
            let count = run.len() as u64;
            if run[0] {
                entries.push(FooterEntry { lba: Lba(lba), count, ..*entry });
            }
            lba += count;
        }
        position += entry.count as usize;
    }
    let kept = footer.crcs.iter().zip(is_kept).filter(|(_, is_kept)| **is_kept);
    Footer { segment: footer.segment, entries, crcs: kept.map(|(crc, _)| *crc).collect() }
}

/// The footer's bytes and the manifest line of a segment whose blocks it describes.
pub(super) fn encode_footer(shared: &Shared, footer: &Footer) -> (Buf, SealedSegment) {
    let bytes = footer.encode();
    let sealed = sealed_line(footer, &bytes);
    (shared.buffers.copy_of(&bytes), sealed)
}

/// The manifest line of a segment with this footer.
pub(super) fn sealed_line(footer: &Footer, bytes: &[u8]) -> SealedSegment {
    let footer_offset = footer.crcs.len() as u64 * BLOCK_BYTES;
    SealedSegment {
        name: footer.segment,
        bytes: footer_offset + bytes.len() as u64,
        footer_offset,
        footer_crc: crc32c(bytes),
        holes: 0,
    }
}

/// Reads the footer of a sealed segment, and as it stands there. Nothing is waited for.
pub(super) async fn read_footer(
    decompressor: &Arc<Decompressor>,
    sealed: &SealedSegment,
    may_be_cold: bool,
) -> Result<(Footer, Buf), VolumeError> {
    let wrong = |error| VolumeError::Footer { segment: sealed.name, error };
    let length = u32::try_from(sealed.bytes.saturating_sub(sealed.footer_offset));
    let read = SegmentRead {
        segment: sealed.name,
        segment_bytes: sealed.bytes,
        offset: sealed.footer_offset,
        length: length.map_err(|_| wrong(FooterError::Damaged))?,
        check: Check::Whole(sealed.footer_crc),
        wanted_by: WantedBy::Engine,
        may_be_cold,
    };
    let bytes = match sealed.is_compressed() {
        true => decompressor.read_rest(&read).await?,
        false => decompressor.read(read, false).await?,
    };
    let footer = Footer::decode(&bytes, sealed.name).map_err(wrong)?;
    // The blocks that it tells of lie before it: nobody reads beyond the segment because of it.
    let lies_behind = footer.crcs.len() as u64 * BLOCK_BYTES <= sealed.footer_offset;
    if lies_behind { Ok((footer, bytes)) } else { Err(wrong(FooterError::Damaged)) }
}

/// Index changes that a footer stands for.
pub(super) fn changes_of(footer: &Footer) -> Vec<Change> {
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
