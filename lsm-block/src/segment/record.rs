//! A journal record: one batch of guest writes as it lies in the open replicas (docs/format/segment.md, "Record").
//!
//! A record is a header of whole sectors followed by its data blocks. The header names the segment and the offset it lies
//! at and carries a CRC per block, so a stale, torn or misdirected record is a mismatch (H8). The data may
//! lie in a band of a row segment instead (P9, [`RowsRef`]).

use super::tags::{TAG_BYTES, Tags};
use crate::index::{LBA_MAX, NUMBER_MAX};
use xsan_types::bytes::{Reader, u32_at};
use xsan_types::name::SEGMENT_NAME_BYTES;
use xsan_types::{BLOCK_BYTES, Crc32c, Lba, PgId, PoolId, SegmentName, Sequence, crc32c};

/// First bytes of a record header: "XREC".
pub const RECORD_MAGIC: u32 = u32::from_le_bytes(*b"XREC");
/// The version written, unless a record needs the next one.
pub const RECORD_VERSION: u16 = 1;
/// The version of a record whose band is not whole rows.
pub const RECORD_VERSION_BANDS: u16 = 2;
/// The version of a record that has the tags of encrypted blocks.
pub const RECORD_VERSION_TAGS: u16 = 3;
/// Flag: the blocks lie in rows of another segment; a [`RowsRef`] follows the fixed part.
pub const FLAG_ROWS: u16 = 1;
/// Flag: see [`Durability::follows_rows`].
const FLAG_FOLLOWS_ROWS: u16 = 2;
/// Flag: the header carries a [`FlushMark`].
const FLAG_MARK: u16 = 4;
/// Flag of version 3: its band is whole rows.
const FLAG_WHOLE_ROWS: u16 = 8;

const FIXED_BYTES: usize = 96;
const CRC_AT: usize = 88;
const ROWS_BYTES: usize = 32;
const ENTRY_BYTES: usize = 16;
const CRC_BYTES: usize = 4;
/// Largest header accepted: bounds what a damaged length field can ask for.
pub const HEADER_BYTES_MAX: usize = 1 << 20;
/// Most data blocks of one record.
pub const RECORD_BLOCKS_MAX: usize = 8192;

/// What an entry does. The values are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// `count` blocks of data follow, in order.
    Data = 1,
    /// `count` blocks read as zeroes from here on (write-zeroes or trim).
    Zero = 2,
    /// In footers only: `count` positions hold nothing of the volume. They fill the last row of a row segment.
    Unused = 3,
}

/// One guest write (or a part of one) in a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// What.
    pub kind: EntryKind,
    /// First block.
    pub lba: Lba,
    /// Blocks.
    pub count: u32,
    /// The guest write's order; its generation is the segment's.
    pub sequence: Sequence,
}

/// Where the blocks of a record lie that has none itself: in a [`Band`](super::Band).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowsRef {
    /// Number of the row segment; volume and generation are the record's.
    pub number: u64,
    /// Its placement group.
    pub pg: PgId,
    /// Block ordinal of the record's first block in it.
    pub first_block: u32,
    /// Else an older release must not read the record: it would look for the blocks in other places.
    pub is_whole_rows: bool,
}

/// States that every position of a row segment has flushed the start of its shard (P9).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlushMark {
    /// Number of the row segment; volume and generation are the record's.
    pub number: u64,
    /// Flushed blocks of each shard.
    pub shard_blocks: u32,
}

/// What the owner knew to be stored when it wrote a record (docs/design/writes.md#takeover).
/// Older releases write zeroes here and ignore these fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Durability {
    /// All k+m positions had stored the record's rows.
    pub follows_rows: bool,
    /// Bytes of this segment that every member had flushed.
    pub flushed_bytes: u32,
    /// Rows that were flushed.
    pub mark: Option<FlushMark>,
}

/// The header of a record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordHeader {
    /// The segment.
    pub segment: SegmentName,
    /// Byte offset of the record in its segment.
    pub offset: u64,
    /// Bytes of the header: whole sectors; inline data starts behind it.
    pub header_bytes: u32,
    /// Dense ordinal, in this segment, of the first inline block.
    pub first_block: u32,
    /// Where the data lies if not inline.
    pub rows: Option<RowsRef>,
    /// What was stored before it.
    pub durability: Durability,
    /// The writes.
    pub entries: Vec<Entry>,
    /// One per data block, in order of the entries.
    pub crcs: Vec<Crc32c>,
    /// Those of the same blocks.
    pub tags: Tags,
}

/// Why bytes are not a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// No record begins here: the log ends, or the header is torn.
    #[error("no record here")]
    Absent,
    /// A record of a newer format.
    #[error("record format version {0} is newer than this program")]
    Version(u16),
}

impl RecordHeader {
    /// Inline data blocks.
    pub fn inline_blocks(&self) -> u32 {
        if self.rows.is_some() { 0 } else { self.crcs.len() as u32 }
    }

    /// Bytes of the whole record.
    pub fn record_bytes(&self) -> u64 {
        u64::from(self.header_bytes) + u64::from(self.inline_blocks()) * BLOCK_BYTES
    }

    /// Header length of the record that may begin at `bytes` (at least one sector of it), from the fixed part alone:
    /// how much to read before [`RecordHeader::parse`].
    pub fn peek_header_bytes(bytes: &[u8]) -> Option<usize> {
        let (magic, length) = (u32_at(bytes, 0)?, u32_at(bytes, 8)? as usize);
        (magic == RECORD_MAGIC && (FIXED_BYTES..=HEADER_BYTES_MAX).contains(&length)).then_some(length)
    }

    /// Parses and verifies the header at `offset` of `segment`; the blocks are verified apart ([`RecordHeader::crcs`]).
    ///
    /// # Errors
    /// [`RecordError::Absent`] for anything that is not exactly this record; `Version` for a newer format.
    pub fn parse(bytes: &[u8], segment: SegmentName, offset: u64) -> Result<Self, RecordError> {
        let length = Self::peek_header_bytes(bytes).ok_or(RecordError::Absent)?;
        let bytes = bytes.get(..length).ok_or(RecordError::Absent)?;
        let (version, header) = Self::fields(bytes).ok_or(RecordError::Absent)?;
        if !(RECORD_VERSION..=RECORD_VERSION_TAGS).contains(&version) {
            return Err(RecordError::Version(version));
        }
        if header.segment != segment || header.offset != offset {
            return Err(RecordError::Absent);
        }
        Ok(header)
    }

    /// Whether `bytes` begin with the header of this record, intact or not. Two of magic, name and offset must match.
    /// An intact header of another segment, which a reused extent may hold, does not count.
    pub fn is_remnant(bytes: &[u8], segment: SegmentName, offset: u64) -> bool {
        let has = |at: usize, field: &[u8]| bytes.get(at..at + field.len()) == Some(field);
        let matches =
            [has(0, &RECORD_MAGIC.to_le_bytes()), has(24, &segment.to_bytes()), has(56, &offset.to_le_bytes())];
        let intact = || Self::fields(bytes.get(..Self::peek_header_bytes(bytes)?)?);
        matches.into_iter().filter(|matches| *matches).count() >= 2
            && intact().is_none_or(|(_, header)| (header.segment, header.offset) == (segment, offset))
    }

    /// All fields, the CRC checked before anything is believed.
    fn fields(bytes: &[u8]) -> Option<(u16, Self)> {
        let stored = u32_at(bytes, CRC_AT)?;
        let mut unsigned = bytes.to_vec();
        unsigned.get_mut(CRC_AT..CRC_AT + 4)?.fill(0);
        if crc32c(&unsigned).0 != stored {
            return None;
        }
        let mut reader = Reader::new(bytes);
        reader.u32()?;
        let version = reader.u16()?;
        let flags = reader.u16()?;
        let header_bytes = reader.u32()?;
        let entry_count = reader.u32()? as usize;
        let block_count = reader.u32()? as usize;
        let first_block = reader.u32()?;
        let segment = SegmentName::from_bytes(&reader.array::<SEGMENT_NAME_BYTES>()?);
        let offset = reader.u64()?;
        let base_sequence = reader.u64()?;
        let flushed_bytes = reader.u32()?;
        let mark = FlushMark { shard_blocks: reader.u32()?, number: reader.u64()? };
        let durability = Durability {
            follows_rows: flags & FLAG_FOLLOWS_ROWS != 0,
            flushed_bytes,
            mark: (flags & FLAG_MARK != 0).then_some(mark),
        };
        reader.take(FIXED_BYTES - CRC_AT)?;
        if block_count > RECORD_BLOCKS_MAX || entry_count > bytes.len() / ENTRY_BYTES {
            return None;
        }
        let rows = if flags & FLAG_ROWS == 0 {
            None
        } else {
            let rows = RowsRef {
                number: reader.u64().filter(|number| *number <= NUMBER_MAX)?,
                pg: PgId { pool: PoolId(reader.u32()?), index: reader.u32()? },
                first_block: reader.u32()?,
                is_whole_rows: version == RECORD_VERSION
                    || (version == RECORD_VERSION_TAGS && flags & FLAG_WHOLE_ROWS != 0),
            };
            reader.take(ROWS_BYTES - 20)?;
            Some(rows)
        };
        let mut entries = Vec::with_capacity(entry_count);
        for _ in 0..entry_count {
            let lba = reader.u64()?;
            let count = reader.u32()?;
            let tail = reader.u32()?;
            let kind = match tail & 0xff {
                1 => EntryKind::Data,
                2 => EntryKind::Zero,
                _ => return None,
            };
            let sequence = Sequence(base_sequence.checked_add(u64::from(tail >> 8))?);
            lba.checked_add(count.into()).filter(|&end| end <= LBA_MAX)?;
            entries.push(Entry { kind, lba: Lba(lba), count, sequence });
        }
        let blocks: u64 = entries.iter().filter(|e| e.kind == EntryKind::Data).map(|e| u64::from(e.count)).sum();
        if blocks != block_count as u64 {
            return None;
        }
        let crcs = (0..block_count).map(|_| reader.u32().map(Crc32c)).collect::<Option<Vec<_>>>()?;
        let tags =
            Tags::decode(reader.take(if version == RECORD_VERSION_TAGS { block_count * TAG_BYTES } else { 0 })?);
        Some((version, Self { segment, offset, header_bytes, first_block, rows, durability, entries, crcs, tags }))
    }

    /// Encodes it into the first [`Self::header_bytes`] of `record`.
    ///
    /// # Panics
    /// When those are too few or the sequences of the entries span more than 2^24: bugs of the batch builder.
    pub fn encode(&self, record: &mut [u8]) {
        let Self { header_bytes: length, durability, entries, crcs, tags, .. } = self;
        let out = &mut record[..*length as usize];
        let base = entries.iter().map(|entry| entry.sequence.0).min().unwrap_or(0);
        out.fill(0);
        put(out, 0, &RECORD_MAGIC.to_le_bytes());
        let is_known_to_all = self.rows.is_none_or(|rows| rows.is_whole_rows);
        let version = match (tags.is_empty(), is_known_to_all) {
            (true, true) => RECORD_VERSION,
            (true, false) => RECORD_VERSION_BANDS,
            (false, _) => RECORD_VERSION_TAGS,
        };
        put(out, 4, &version.to_le_bytes());
        let flag = |is_set: bool, flag: u16| if is_set { flag } else { 0 };
        let flags = flag(self.rows.is_some(), FLAG_ROWS)
            | flag(durability.follows_rows, FLAG_FOLLOWS_ROWS)
            | flag(durability.mark.is_some(), FLAG_MARK)
            | flag(!tags.is_empty() && self.rows.is_some_and(|rows| rows.is_whole_rows), FLAG_WHOLE_ROWS);
        put(out, 6, &flags.to_le_bytes());
        put(out, 8, &length.to_le_bytes());
        put(out, 12, &(entries.len() as u32).to_le_bytes());
        put(out, 16, &(crcs.len() as u32).to_le_bytes());
        put(out, 20, &self.first_block.to_le_bytes());
        put(out, 24, &self.segment.to_bytes());
        put(out, 56, &self.offset.to_le_bytes());
        put(out, 64, &base.to_le_bytes());
        put(out, 72, &durability.flushed_bytes.to_le_bytes());
        if let Some(mark) = durability.mark {
            put(out, 76, &mark.shard_blocks.to_le_bytes());
            put(out, 80, &mark.number.to_le_bytes());
        }
        let mut at = FIXED_BYTES;
        if let Some(rows) = self.rows {
            put(out, at, &rows.number.to_le_bytes());
            put(out, at + 8, &rows.pg.pool.0.to_le_bytes());
            put(out, at + 12, &rows.pg.index.to_le_bytes());
            put(out, at + 16, &rows.first_block.to_le_bytes());
            at += ROWS_BYTES;
        }
        for entry in entries {
            let delta = u32::try_from(entry.sequence.0 - base).expect("sequences of a record lie close");
            assert!(delta < 1 << 24, "sequences of a record lie close");
            let kind = entry.kind as u32;
            put(out, at, &entry.lba.0.to_le_bytes());
            put(out, at + 8, &entry.count.to_le_bytes());
            put(out, at + 12, &(delta << 8 | kind).to_le_bytes());
            at += ENTRY_BYTES;
        }
        for crc in crcs {
            put(out, at, &crc.0.to_le_bytes());
            at += CRC_BYTES;
        }
        if !tags.is_empty() {
            (0..crcs.len()).for_each(|block| put(out, at + block * TAG_BYTES, &tags.get(block as u32).0));
        }
        let crc = crc32c(out);
        put(out, CRC_AT, &crc.0.to_le_bytes());
    }
}

/// Bytes of the header of a record with so many entries and blocks, in whole sectors.
pub fn header_bytes(entries: usize, blocks: usize, has_rows: bool, has_tags: bool, sector: u32) -> usize {
    let block_bytes = CRC_BYTES + if has_tags { TAG_BYTES } else { 0 };
    let bytes = FIXED_BYTES + if has_rows { ROWS_BYTES } else { 0 } + entries * ENTRY_BYTES + blocks * block_bytes;
    bytes.next_multiple_of(sector as usize)
}

pub(crate) fn put(out: &mut [u8], at: usize, bytes: &[u8]) {
    out[at..at + bytes.len()].copy_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use xsan_types::{Generation, VolumeId};

    fn name() -> SegmentName {
        SegmentName {
            volume: VolumeId(7),
            generation: Generation(3),
            number: 42,
            pg: PgId { pool: PoolId(1), index: 5 },
        }
    }

    fn empty() -> RecordHeader {
        RecordHeader { segment: name(), offset: 8192, header_bytes: 512, first_block: 9, ..RecordHeader::default() }
    }

    fn encoded(header: &RecordHeader) -> Vec<u8> {
        let mut bytes = vec![0xee; 512];
        header.encode(&mut bytes);
        bytes
    }

    fn sample(is_whole_rows: bool) -> RecordHeader {
        let entries = vec![
            Entry { kind: EntryKind::Data, lba: Lba(10), count: 2, sequence: Sequence(100) },
            Entry { kind: EntryKind::Zero, lba: Lba(1 << 40), count: u32::MAX, sequence: Sequence(101) },
            Entry { kind: EntryKind::Data, lba: Lba(0), count: 1, sequence: Sequence(102) },
        ];
        let rows = RowsRef { number: 43, pg: PgId { pool: PoolId(1), index: 6 }, first_block: 64, is_whole_rows };
        RecordHeader { rows: Some(rows), entries, crcs: vec![Crc32c(1), Crc32c(2), Crc32c(3)], ..empty() }
    }

    #[test]
    fn a_header_of_another_name_or_offset_is_no_record() {
        let bytes = encoded(&sample(true));
        let mut other = name();
        other.number = 41;
        assert_eq!(RecordHeader::parse(&bytes, other, 8192), Err(RecordError::Absent));
        assert_eq!(RecordHeader::parse(&bytes, name(), 0), Err(RecordError::Absent));
    }

    #[test]
    fn the_bytes_of_version_1_stay_as_they_are() {
        // Golden: changing it means a new version and a reader for this one.
        let bytes = encoded(&sample(true));
        assert_eq!(header_bytes(3, 3, true, false, 512), 512);
        assert_eq!(crc32c(&bytes), Crc32c(GOLDEN));
        assert_eq!(RecordHeader::parse(&bytes, name(), 8192), Ok(sample(true)));
    }
    const GOLDEN: u32 = 2_582_558_365;

    #[test]
    fn a_band_that_is_not_whole_rows_is_named_in_version_2_whose_bytes_stay_as_they_are() {
        let bytes = encoded(&sample(false));
        assert_eq!((&bytes[4..6], crc32c(&bytes)), (&[2, 0][..], Crc32c(3_164_802_776)));
        assert!(!RecordHeader::parse(&bytes, name(), 8192).unwrap().rows.unwrap().is_whole_rows);
    }

    #[test]
    fn tags_follow_the_checksums_in_version_3_whose_bytes_stay_as_they_are() {
        let tags = (1..=3).map(|byte| crate::segment::tags::BlockTag([byte; 32])).collect();
        let header = RecordHeader { tags, ..sample(true) };
        let bytes = encoded(&header);
        assert_eq!((&bytes[4..8], crc32c(&bytes)), (&[3, 0, 9, 0][..], Crc32c(1_361_781_051)));
        assert_eq!(RecordHeader::parse(&bytes, name(), 8192), Ok(header));
    }

    #[test]
    fn durability_uses_only_bytes_that_older_releases_ignore() {
        let mark = Some(FlushMark { number: 0x0102, shard_blocks: 0x30 });
        let durability = Durability { follows_rows: true, flushed_bytes: 0x0400, mark };
        let (bytes, mut expected) = (encoded(&RecordHeader { durability, ..empty() }), encoded(&empty()));
        assert_eq!(RecordHeader::parse(&bytes, name(), 8192).unwrap().durability, durability);
        expected[6] = 6;
        expected[72..88].copy_from_slice(&[0, 4, 0, 0, 0x30, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0]);
        expected[CRC_AT..CRC_AT + 4].copy_from_slice(&bytes[CRC_AT..CRC_AT + 4]);
        assert_eq!(bytes, expected);
    }

    #[test]
    fn a_header_that_names_blocks_beyond_any_volume_is_no_record() {
        for (lba, is_record) in [(LBA_MAX - 2, true), (LBA_MAX - 1, false), (u64::MAX - 2, false)] {
            let entries = vec![Entry { kind: EntryKind::Zero, lba: Lba(lba), count: 2, sequence: Sequence(1) }];
            let bytes = encoded(&RecordHeader { entries, ..empty() });
            assert_eq!(RecordHeader::parse(&bytes, name(), 8192).is_ok(), is_record, "block {lba}");
        }
    }

    proptest! {
        #[test]
        fn damaged_headers_are_refused(at in 0usize..512, bit in 0u8..8) {
            let mut bytes = encoded(&sample(true));
            bytes[at] ^= 1 << bit;
            let other = SegmentName { number: 41, ..name() };
            prop_assert!(!RecordHeader::is_remnant(&encoded(&sample(true)), other, 8192));
            prop_assert!(RecordHeader::parse(&bytes, name(), 8192).is_err());
            prop_assert!(RecordHeader::is_remnant(&bytes, name(), 8192));
        }
    }
}
