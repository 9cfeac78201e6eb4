//! The footer of a sealed segment: what its dense blocks are (docs/format/segment.md, "Footer"). With it a segment
//! explains itself, so the index can be rebuilt from segments alone (R4).

use super::record::EntryKind;
use super::tags::{self, Tags};
use crate::index::LBA_MAX;
use xsan_types::bytes::Reader;
use xsan_types::name::SEGMENT_NAME_BYTES;
use xsan_types::{BLOCK_BYTES, Crc32c, Generation, Lba, SegmentName, Sequence, Version, crc32c};

/// First bytes of a footer: "XFTR".
pub const FOOTER_MAGIC: u32 = u32::from_le_bytes(*b"XFTR");
/// The version written, unless a footer needs the next one.
pub const FOOTER_VERSION: u16 = 1;
/// The version of a footer that tells of unused positions.
pub const FOOTER_VERSION_UNUSED: u16 = 2;
/// The version of a footer that begins with the tags of encrypted blocks.
pub const FOOTER_VERSION_TAGS: u16 = 3;
const FIXED_BYTES: usize = 64;
const ENTRY_BYTES: usize = 32;
const CRC_BYTES: usize = 4;
/// Last bytes of the footer: length of the footer and the magic again, so that it can be found from the segment's end.
const TRAILER_BYTES: usize = 12;

/// A run of blocks, of zeroes, or of unused positions. Versions are those of the guest writes, kept by re-seal and cleaning (P1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FooterEntry {
    /// What.
    pub kind: EntryKind,
    /// First block.
    pub lba: Lba,
    /// Blocks; for zeroes any number.
    pub count: u64,
    /// Version of the guest write.
    pub version: Version,
}

/// A decoded footer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Footer {
    /// The segment it belongs to.
    pub segment: SegmentName,
    /// Its entries, in order; those of data and of unused positions lie dense from position 0.
    pub entries: Vec<FooterEntry>,
    /// One per position.
    pub crcs: Vec<Crc32c>,
    /// Those of the same positions.
    pub tags: Tags,
}

/// Why bytes are not a footer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FooterError {
    /// Damaged, or of another segment.
    #[error("the segment's footer is damaged")]
    Damaged,
    /// A newer format.
    #[error("footer format version {0} is newer than this program")]
    Version(u16),
}

/// Upper bound of the bytes of a footer with so many entries and blocks.
pub fn footer_bytes(entries: usize, blocks: usize) -> usize {
    (FIXED_BYTES + entries * ENTRY_BYTES + blocks * CRC_BYTES + TRAILER_BYTES).next_multiple_of(BLOCK_BYTES as usize)
}

impl Footer {
    /// Encodes the footer, a multiple of 4096 bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = tags::encode_pages(self.segment, self.crcs.len() as u32, &self.tags);
        let start = out.len();
        let length = start + footer_bytes(self.entries.len(), self.crcs.len());
        out.reserve_exact(length - start);
        out.extend_from_slice(&FOOTER_MAGIC.to_le_bytes());
        let has_unused = self.entries.iter().any(|entry| entry.kind == EntryKind::Unused);
        out.extend_from_slice(&if has_unused { FOOTER_VERSION_UNUSED } else { FOOTER_VERSION }.to_le_bytes());
        out.extend_from_slice(&0u16.to_le_bytes());
        out.extend_from_slice(&self.segment.to_bytes());
        out.extend_from_slice(&(self.entries.len() as u32).to_le_bytes());
        out.extend_from_slice(&(self.crcs.len() as u32).to_le_bytes());
        out.resize(start + FIXED_BYTES, 0);
        for entry in &self.entries {
            let kind = entry.kind as u64;
            assert!(entry.lba.0 < 1 << 56, "volumes have fewer than 2^56 blocks");
            out.extend_from_slice(&(entry.lba.0 | kind << 56).to_le_bytes());
            out.extend_from_slice(&entry.count.to_le_bytes());
            out.extend_from_slice(&entry.version.generation.0.to_le_bytes());
            out.extend_from_slice(&entry.version.sequence.0.to_le_bytes());
        }
        for crc in &self.crcs {
            out.extend_from_slice(&crc.0.to_le_bytes());
        }
        out.resize(length - TRAILER_BYTES, 0);
        out.extend_from_slice(&(length as u32).to_le_bytes());
        out.extend_from_slice(&FOOTER_MAGIC.to_le_bytes());
        let crc = crc32c(&out);
        out.extend_from_slice(&crc.0.to_le_bytes());
        out
    }

    /// Decodes and verifies a whole footer of `segment`.
    ///
    /// # Errors
    /// [`FooterError`].
    pub fn decode(bytes: &[u8], segment: SegmentName) -> Result<Self, FooterError> {
        if bytes.split_last_chunk().is_none_or(|(body, crc)| crc32c(body).0 != u32::from_le_bytes(*crc)) {
            return Err(FooterError::Damaged);
        }
        let (pages, rest) = tags::split_pages(bytes).unwrap_or((&[], bytes));
        let (version, footer) = Self::fields(rest).ok_or(FooterError::Damaged)?;
        let tags = match version {
            FOOTER_VERSION | FOOTER_VERSION_UNUSED if pages.is_empty() => Some(Tags::default()),
            FOOTER_VERSION | FOOTER_VERSION_UNUSED => tags::decode_pages(pages, footer.crcs.len()),
            FOOTER_VERSION_TAGS => None,
            _ => return Err(FooterError::Version(version)),
        };
        let tags = tags.filter(|_| footer.segment == segment).ok_or(FooterError::Damaged)?;
        Ok(Self { tags, ..footer })
    }

    /// The length of the footer with which `bytes` end, according to its trailer.
    pub fn length_at_end(bytes: &[u8]) -> Option<usize> {
        let mut reader = Reader::new(bytes.last_chunk::<TRAILER_BYTES>()?);
        let length = reader.u32()? as usize;
        (reader.u32()? == FOOTER_MAGIC).then_some(length)
    }

    fn fields(bytes: &[u8]) -> Option<(u16, Self)> {
        let mut reader = Reader::new(bytes);
        if reader.u32()? != FOOTER_MAGIC {
            return None;
        }
        let version = reader.u16()?;
        let knows_unused = version != FOOTER_VERSION;
        reader.u16()?;
        let segment = SegmentName::from_bytes(&reader.array::<SEGMENT_NAME_BYTES>()?);
        let entry_count = reader.u32()? as usize;
        let block_count = reader.u32()? as usize;
        reader.take(FIXED_BYTES - 48)?;
        if entry_count > bytes.len() / ENTRY_BYTES || block_count > bytes.len() / CRC_BYTES {
            return None;
        }
        let mut entries = Vec::with_capacity(entry_count);
        let mut blocks = 0u64;
        for _ in 0..entry_count {
            let head = reader.u64()?;
            let count = reader.u64()?;
            let version = Version { generation: Generation(reader.u64()?), sequence: Sequence(reader.u64()?) };
            let lba = head & ((1 << 56) - 1);
            lba.checked_add(count).filter(|&end| end <= LBA_MAX)?;
            let kind = match head >> 56 {
                1 => EntryKind::Data,
                2 => EntryKind::Zero,
                3 if knows_unused => EntryKind::Unused,
                _ => return None,
            };
            if kind != EntryKind::Zero {
                blocks = blocks.checked_add(count)?;
            }
            entries.push(FooterEntry { kind, lba: Lba(lba), count, version });
        }
        if blocks != block_count as u64 {
            return None;
        }
        let crcs = (0..block_count).map(|_| reader.u32().map(Crc32c)).collect::<Option<Vec<_>>>()?;
        Some((version, Self { segment, entries, crcs, tags: Tags::default() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use xsan_types::{PgId, VolumeId};

    fn sample() -> Footer {
        let version = |sequence| Version { generation: Generation(2), sequence: Sequence(sequence) };
        Footer {
            segment: SegmentName { volume: VolumeId(1), generation: Generation(2), number: 3, pg: PgId::default() },
            entries: vec![
                FooterEntry { kind: EntryKind::Data, lba: Lba(5), count: 2, version: version(9) },
                FooterEntry { kind: EntryKind::Zero, lba: Lba(0), count: 1 << 32, version: version(10) },
            ],
            crcs: vec![Crc32c(11), Crc32c(12)],
            tags: Tags::default(),
        }
    }

    #[test]
    fn a_footer_is_read_back_as_written_and_found_from_the_end() {
        let footer = sample();
        let bytes = footer.encode();
        assert_eq!(bytes.len(), 4096);
        assert_eq!(Footer::decode(&bytes, footer.segment), Ok(footer.clone()));
        let mut segment = vec![1; 8192];
        segment.extend_from_slice(&bytes);
        assert_eq!(Footer::length_at_end(&segment), Some(4096));
        // Golden: changing it means a new version and a reader for this one.
        // (Without the CRC at the end: a CRC over itself is the same for every footer.)
        assert_eq!(crc32c(&bytes[..bytes.len() - 4]), Crc32c(GOLDEN));
    }
    const GOLDEN: u32 = 1_652_534_328;

    #[test]
    fn unused_positions_are_told_in_version_2_whose_bytes_stay_as_they_are() {
        let mut footer = sample();
        footer
            .entries
            .insert(0, FooterEntry { kind: EntryKind::Unused, lba: Lba(0), count: 1, version: Version::default() });
        footer.crcs.insert(0, Crc32c(10));
        let bytes = footer.encode();
        assert_eq!((&bytes[4..6], crc32c(&bytes[..bytes.len() - 4])), (&[2, 0][..], Crc32c(4_036_948_840)));
        assert_eq!(Footer::decode(&bytes, footer.segment), Ok(footer));
    }

    #[test]
    fn tags_precede_the_footer_in_version_3_whose_bytes_stay_as_they_are() {
        let footer = Footer { tags: Tags::from_iter([tags::BlockTag::default(), tags::BlockTag([7; 32])]), ..sample() };
        let bytes = footer.encode();
        // A page's CRC does not depend on its payload.
        assert_eq!([crc32c(&bytes[..4092]).0, crc32c(&bytes[4092..bytes.len() - 4]).0], [1_557_507_360, 1_771_580_725]);
        assert_eq!(Footer::length_at_end(&bytes), Some(bytes.len()));
        assert_eq!(Footer::fields(&bytes).map(|(version, _)| version), Some(3), "what older releases see, and refuse");
        assert_eq!(Footer::decode(&bytes, footer.segment), Ok(footer));
    }

    #[test]
    fn a_footer_that_names_blocks_beyond_any_volume_is_damaged() {
        for (lba, is_footer) in [(LBA_MAX - 2, true), (LBA_MAX - 1, false), ((1 << 56) - 1, false)] {
            let mut footer = sample();
            footer.entries[0].lba = Lba(lba);
            assert_eq!(Footer::decode(&footer.encode(), footer.segment).is_ok(), is_footer, "block {lba}");
        }
    }

    proptest! {
        #[test]
        fn damaged_footers_are_refused(at in 0usize..4096, bit in 0u8..8) {
            let footer = sample();
            let mut bytes = footer.encode();
            bytes[at] ^= 1 << bit;
            prop_assert!(Footer::decode(&bytes, footer.segment).is_err());
        }
    }
}
