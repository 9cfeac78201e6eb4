//! Bytes of index pages and roots; the table stands in docs/format/index.md.
//!
//! A page is a header, a table of columns and the columns, each a frame of reference: `base + row[width]`. The columns of
//! a page are as wide as its values need, up to eight bytes, so nothing can wrap. In memory a page is packed more tightly.

use super::entry::{IndexError, LBA_MAX, NUMBER_MAX, POSITIONS_MAX, PageError};
use super::origins::{ORIGINS_MAX, Origin, Origins};
use super::packed::Packed;
use crate::segment::record::put;
use crate::segment::tags::Protection;
use std::ops::Range;
use xsan_types::bytes::{Reader, u16_at, u32_at, u64_at};
use xsan_types::{Crc32c, Generation, SEGMENT_BYTES_MAX, SegmentName, Sequence, Version, VolumeId, crc32c};

/// First bytes of a page.
pub const PAGE_MAGIC: u32 = u32::from_le_bytes(*b"XIPG");
/// First bytes of a root.
pub const ROOT_MAGIC: u32 = u32::from_le_bytes(*b"XIRT");
/// The version written, of pages and roots.
pub const INDEX_VERSION: u16 = 1;
/// Pages start at multiples of this; offsets are counted in it.
pub const PAGE_ALIGN: u64 = 4096;
/// Largest page of a tree: one aligned read on one device.
pub const TREE_PAGE_BYTES_MAX: usize = 4096;
/// Largest page of the live list.
pub const LIVE_PAGE_BYTES_MAX: usize = 16 << 10;
/// Levels of a tree are below this: 2^48 blocks at the smallest fan-out need fewer.
pub const LEVELS_MAX: u8 = 32;
/// Most trees of a root: the base and eight runs.
pub const TREES_MAX: usize = 9;

/// Pages of a tree together: far above what 2^48 blocks need, far below where sums would wrap.
const TREE_BYTES_MAX: u64 = 1 << 56;

/// Columns of a leaf: block, blocks zeroed (0: one block of data), segment, position, CRC, version.
pub const LEAF_COLUMNS: usize = 7;
/// Columns of an inner page: first block, segment, offset, bytes, CRC, data blocks below.
pub const INNER_COLUMNS: usize = 6;
/// Columns of the live list.
pub const LIVE_COLUMNS: usize = 13;
/// Columns of a correction page.
pub const CORRECTION_COLUMNS: usize = 2;

/// Row of a leaf: lba, zeroes, number, position, crc, generation, sequence.
pub type LeafRow = [u64; LEAF_COLUMNS];
/// Row of an inner page: first, number, offset / 4096, bytes, crc, blocks.
pub type InnerRow = [u64; INNER_COLUMNS];
/// Row of the live list: number, generation, pool, group, bytes, footer offset, footer CRC and protection, live blocks, holes (bit per
/// position), when it was touched, whether it is cold, the last pin that needs it, and its pack.
pub type LiveRow = [u64; LIVE_COLUMNS];
/// Row of a correction page: the number of a line, and its new value in one column.
pub type CorrectionRow = [u64; CORRECTION_COLUMNS];

/// Column of the live list. A correction of it removes the line.
pub const LIVE_NUMBER: usize = 0;
/// Column of the live list.
pub const LIVE_HOLES: usize = 8;
/// Column of the live list.
pub const LIVE_TOUCHED: usize = 9;

/// Column of a leaf.
pub const LBA: usize = 0;
/// Column of a leaf: 0 for data, else the number of zeroed blocks.
pub const ZEROES: usize = 1;
/// Column of a leaf.
pub const NUMBER: usize = 2;
/// Column of a leaf.
pub const POSITION: usize = 3;
/// Column of a leaf.
pub const CRC: usize = 4;
/// Column of a leaf.
pub const GENERATION: usize = 5;
/// Column of a leaf.
pub const SEQUENCE: usize = 6;

/// The position of a row without data whose blocks are unfetched, not zeroed.
pub const UNFETCHED: u32 = 1;

const MAGIC_AT: usize = 0;
const VERSION_AT: usize = MAGIC_AT + 4;
const KIND_AT: usize = VERSION_AT + 2;
const LEVEL_AT: usize = KIND_AT + 1;
const VOLUME_AT: usize = LEVEL_AT + 1;
const NUMBER_AT: usize = VOLUME_AT + 8;
const OFFSET_AT: usize = NUMBER_AT + 8;
const ROWS_AT: usize = OFFSET_AT + 4;
const COLUMNS_AT: usize = ROWS_AT + 4;
const COMPRESSION_AT: usize = COLUMNS_AT + 2;
const ENCRYPTION_AT: usize = COMPRESSION_AT + 1;
const FLAGS_AT: usize = ENCRYPTION_AT + 1;
const BYTES_AT: usize = FLAGS_AT + 4;
const CRC_AT: usize = BYTES_AT + 4;
/// Bytes of a page header.
pub const HEADER_BYTES: usize = CRC_AT + 4;
/// Bytes of a line of the column table: base, width.
pub const COLUMN_BYTES: usize = 9;

const _: () = assert!(HEADER_BYTES == 48);
const _: () = assert!(TREE_PAGE_BYTES_MAX as u64 == PAGE_ALIGN);

/// What a page holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum PageKind {
    /// Entries of a tree.
    Leaf = 1,
    /// Pointers to pages one level below.
    Inner = 2,
    /// Lines of the live list.
    Live = 3,
    /// New values for lines of the live list.
    Correction = 4,
}

/// Where a page lies: its owner, segment and offset. Part of its header, so that a misdirected page is noticed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Location {
    /// The volume.
    pub volume: VolumeId,
    /// Number of the index segment.
    pub number: u64,
    /// Offset in units of [`PAGE_ALIGN`].
    pub offset: u32,
}

/// A pointer to a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageRef {
    /// Number of the index segment.
    pub number: u64,
    /// Offset in units of [`PAGE_ALIGN`].
    pub offset: u32,
    /// Length.
    pub bytes: u32,
    /// CRC-32C of the bytes as stored.
    pub crc: Crc32c,
}

impl PageRef {
    /// Whether it was written later.
    pub fn is_newer_than(&self, other: &Self) -> bool {
        (self.number, self.offset) > (other.number, other.offset)
    }

    /// The error for this page.
    pub fn error(&self, error: PageError) -> IndexError {
        IndexError::Page { number: self.number, offset: u64::from(self.offset) * PAGE_ALIGN, error }
    }

    /// Bytes it takes in its segment.
    pub fn footprint(&self) -> u64 {
        u64::from(self.bytes).next_multiple_of(PAGE_ALIGN)
    }
}

/// A pointer to a page and what lies below it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Child {
    /// First block of the first entry.
    pub first: u64,
    /// The page.
    pub page: PageRef,
    /// Data blocks in the leaves below.
    pub blocks: u64,
}

impl Child {
    /// From a row of an inner page.
    pub fn from_row([first, number, offset, bytes, crc, blocks]: InnerRow) -> Self {
        let page = PageRef { number, offset: offset as u32, bytes: bytes as u32, crc: Crc32c(crc as u32) };
        Self { first, page, blocks }
    }

    /// As a row of an inner page.
    pub fn row(&self) -> InnerRow {
        let page = &self.page;
        [self.first, page.number, page.offset.into(), page.bytes.into(), page.crc.0.into(), self.blocks]
    }
}

/// Bytes of a page with so many rows of so many bytes.
fn page_bytes(columns: usize, rows: usize, row_bytes: usize) -> usize {
    HEADER_BYTES + columns * COLUMN_BYTES + rows * row_bytes
}

/// Bytes needed for values up to `span` above the base.
fn width_of(span: u64) -> usize {
    (64 - span.leading_zeros() as usize).div_ceil(8)
}

/// Length of a page as rows are added to it, without encoding.
#[derive(Clone, Copy, Debug)]
pub struct Size<const N: usize> {
    low: [u64; N],
    high: [u64; N],
    rows: usize,
}

impl<const N: usize> Default for Size<N> {
    fn default() -> Self {
        Self { low: [u64::MAX; N], high: [0; N], rows: 0 }
    }
}

impl<const N: usize> Size<N> {
    /// Of these rows.
    pub fn of(rows: &[[u64; N]]) -> Self {
        let mut size = Self::default();
        rows.iter().for_each(|row| size.add(row));
        size
    }

    /// One more row.
    pub fn add(&mut self, row: &[u64; N]) {
        for ((low, high), value) in self.low.iter_mut().zip(&mut self.high).zip(row) {
            *low = (*low).min(*value);
            *high = (*high).max(*value);
        }
        self.rows += 1;
    }

    /// Encoded length.
    pub fn bytes(&self) -> usize {
        if self.rows == 0 {
            return 0;
        }
        let row_bytes = self.low.iter().zip(&self.high).map(|(low, high)| width_of(high - low)).sum();
        page_bytes(N, self.rows, row_bytes)
    }
}

/// Encodes a page; `rows` is not empty.
pub fn encode<const N: usize>(kind: PageKind, level: u8, at: Location, rows: &[[u64; N]]) -> Vec<u8> {
    assert!(!rows.is_empty(), "a page has rows");
    let size = Size::of(rows);
    let length = size.bytes();
    let mut out = vec![0; HEADER_BYTES];
    out.reserve_exact(length - HEADER_BYTES);
    put(&mut out, MAGIC_AT, &PAGE_MAGIC.to_le_bytes());
    put(&mut out, VERSION_AT, &INDEX_VERSION.to_le_bytes());
    put(&mut out, KIND_AT, &[kind as u8]);
    put(&mut out, LEVEL_AT, &[level]);
    put(&mut out, VOLUME_AT, &at.volume.0.to_le_bytes());
    put(&mut out, NUMBER_AT, &at.number.to_le_bytes());
    put(&mut out, OFFSET_AT, &at.offset.to_le_bytes());
    put(&mut out, ROWS_AT, &(rows.len() as u32).to_le_bytes());
    put(&mut out, COLUMNS_AT, &(N as u16).to_le_bytes());
    put(&mut out, BYTES_AT, &(length as u32).to_le_bytes());
    let widths: [usize; N] = std::array::from_fn(|column| width_of(size.high[column] - size.low[column]));
    for (low, width) in size.low.iter().zip(widths) {
        out.extend_from_slice(&low.to_le_bytes());
        out.push(width as u8);
    }
    for (column, width) in widths.into_iter().enumerate() {
        for row in rows {
            out.extend_from_slice(&(row[column] - size.low[column]).to_le_bytes()[..width]);
        }
    }
    assert_eq!(out.len(), length, "a page is as long as planned");
    let crc = crc32c(&out);
    put(&mut out, CRC_AT, &crc.0.to_le_bytes());
    out
}

/// Verifies what pages and roots have in common, given where their length and their checksum are. `bytes` has a whole header.
fn verify(bytes: &[u8], magic: u32, bytes_at: usize, crc_at: usize) -> Result<(), PageError> {
    (u32_at(bytes, bytes_at).map(u64::from) == Some(bytes.len() as u64)).ok_or(PageError::Length)?;
    (u32_at(bytes, MAGIC_AT) == Some(magic)).ok_or(PageError::Magic)?;
    let mut without_crc = bytes.to_vec();
    put(&mut without_crc, crc_at, &[0; 4]);
    (u32_at(bytes, crc_at) == Some(crc32c(&without_crc).0)).ok_or(PageError::Checksum)?;
    let version = u16_at(bytes, VERSION_AT).unwrap_or(0);
    (version == INDEX_VERSION).ok_or(PageError::Version(version))
}

/// A column as it is stored.
#[derive(Clone, Copy, Debug, Default)]
struct Column {
    base: u64,
    at: usize,
    width: usize,
}

impl Column {
    /// Appends its values. `padded` is the page followed by eight more bytes.
    fn decode(self, padded: &[u8], rows: usize, out: &mut Vec<u64>) {
        let mask = ((1_u128 << (8 * self.width)) - 1) as u64;
        let raw = |row: usize| u64_at(padded, self.at + row * self.width).expect("the column is inside the page");
        out.extend((0..rows).map(|row| self.base.wrapping_add(raw(row) & mask)));
    }
}

/// Whether the values of a line are in their ranges.
pub fn live_row_is_sound(&[_, _, pool, group, bytes, footer, crc, ..]: &LiveRow) -> bool {
    pool.max(group) <= u64::from(u32::MAX)
        && crc >> 32 <= Protection::Mixed as u64
        // A compressed segment is shorter than its blocks.
        && footer <= bytes.max(SEGMENT_BYTES_MAX)
}

/// A verified page.
#[derive(Debug)]
pub struct Page {
    columns: Packed,
    kind: PageKind,
    level: u8,
}

impl Page {
    /// Verifies a page, in order of trust: length, magic, checksum, version, features, place, columns, content.
    ///
    /// # Errors
    /// What is wrong first.
    pub fn parse(bytes: &[u8], kind: PageKind, level: u8, at: Location) -> Result<Self, PageError> {
        let page = Self::structure(bytes, kind, level, at)?;
        let sound = match kind {
            PageKind::Leaf => page.leaf_is_sound(),
            PageKind::Inner => page.inner_is_sound(),
            PageKind::Live => page.is_ascending() && (0..page.rows()).all(|row| live_row_is_sound(&page.row(row))),
            PageKind::Correction => page.is_ascending(),
        };
        if sound { Ok(page) } else { Err(PageError::Content) }
    }

    /// Verifies the page at the start of `bytes` by its own header, without a pointer to it. Also returns its length.
    pub fn parse_first(bytes: &[u8], at: Location) -> Option<(Self, usize)> {
        let bytes = bytes.get(..u32_at(bytes, BYTES_AT)? as usize)?;
        let kinds = [PageKind::Leaf, PageKind::Inner, PageKind::Live, PageKind::Correction];
        let kind = kinds.into_iter().find(|kind| bytes.get(KIND_AT) == Some(&(*kind as u8)))?;
        Some((Self::parse(bytes, kind, *bytes.get(LEVEL_AT)?, at).ok()?, bytes.len()))
    }

    fn structure(bytes: &[u8], kind: PageKind, level: u8, at: Location) -> Result<Self, PageError> {
        let u32_of = |at| u32_at(bytes, at).ok_or(PageError::Length);
        (HEADER_BYTES..=LIVE_PAGE_BYTES_MAX).contains(&bytes.len()).ok_or(PageError::Length)?;
        verify(bytes, PAGE_MAGIC, BYTES_AT, CRC_AT)?;
        if bytes[COMPRESSION_AT] != 0 || bytes[ENCRYPTION_AT] != 0 || u32_of(FLAGS_AT)? != 0 {
            return Err(PageError::Feature);
        }
        let place = (u64_at(bytes, VOLUME_AT), u64_at(bytes, NUMBER_AT), u32_of(OFFSET_AT)?);
        if place != (Some(at.volume.0), Some(at.number), at.offset)
            || bytes[KIND_AT] != kind as u8
            || bytes[LEVEL_AT] != level
        {
            return Err(PageError::Misplaced);
        }
        let rows = u32_of(ROWS_AT)? as usize;
        let count = match kind {
            PageKind::Leaf => LEAF_COLUMNS,
            PageKind::Inner => INNER_COLUMNS,
            PageKind::Live => LIVE_COLUMNS,
            PageKind::Correction => CORRECTION_COLUMNS,
        };
        if u16_at(bytes, COLUMNS_AT).map(usize::from) != Some(count) || rows == 0 {
            return Err(PageError::Content);
        }
        let mut columns = [Column::default(); LIVE_COLUMNS];
        let mut end = HEADER_BYTES + count * COLUMN_BYTES;
        for (index, column) in columns.iter_mut().take(count).enumerate() {
            let line = HEADER_BYTES + index * COLUMN_BYTES;
            let base = u64_at(bytes, line).ok_or(PageError::Length)?;
            let width = *bytes.get(line + 8).ok_or(PageError::Length)?;
            if width > 8 {
                return Err(PageError::Content);
            }
            *column = Column { base, at: end, width: width.into() };
            end += rows * column.width;
            if end > bytes.len() {
                return Err(PageError::Length);
            }
        }
        if end != bytes.len() {
            return Err(PageError::Length);
        }
        // The first column increases, so each row takes at least one byte.
        if rows > bytes.len() {
            return Err(PageError::Content);
        }
        let (padded, mut values) = ([bytes, &[0; 8]].concat(), Vec::with_capacity(count * rows));
        columns[..count].iter().for_each(|column| column.decode(&padded, rows, &mut values));
        Ok(Self { columns: Packed::new(rows, &values), kind, level })
    }

    fn leaf_is_sound(&self) -> bool {
        let mut reached = 0;
        (0..self.rows()).all(|row| {
            let [lba, zeroes, position, crc] = [LBA, ZEROES, POSITION, CRC].map(|column| self.value(column, row));
            let end = lba.checked_add(zeroes.max(1));
            let sound = lba >= reached
                && end.is_some_and(|end| end <= LBA_MAX)
                && position < u64::from(POSITIONS_MAX)
                && crc <= u64::from(u32::MAX);
            reached = end.unwrap_or(u64::MAX);
            sound
        })
    }

    fn inner_is_sound(&self) -> bool {
        let mut before = None;
        (0..self.rows()).all(|row| {
            let [first, _, offset, bytes, crc, blocks] = self.row(row);
            let sound = before < Some(first)
                && first < LBA_MAX
                && blocks <= LBA_MAX
                && offset <= u64::from(u32::MAX)
                && bytes <= TREE_PAGE_BYTES_MAX as u64
                && bytes >= HEADER_BYTES as u64
                && crc <= u64::from(u32::MAX);
            before = Some(first);
            sound
        })
    }

    fn is_ascending(&self) -> bool {
        (0..self.rows()).map(|row| self.value(0, row)).is_sorted_by(|a, b| a < b)
    }

    /// Rows; at least one.
    pub fn rows(&self) -> usize {
        self.columns.rows()
    }

    /// 0 for leaves.
    pub fn level(&self) -> u8 {
        self.level
    }

    /// Whether it is a page of a tree.
    pub fn is_tree(&self) -> bool {
        matches!(self.kind, PageKind::Leaf | PageKind::Inner)
    }

    /// All its values.
    pub fn columns(&self) -> &Packed {
        &self.columns
    }

    /// A value.
    #[inline]
    pub fn value(&self, column: usize, row: usize) -> u64 {
        self.columns.value(column, row)
    }

    /// A row of a page that has `N` columns.
    pub fn row<const N: usize>(&self, row: usize) -> [u64; N] {
        std::array::from_fn(|column| self.value(column, row))
    }

    /// A pointer of an inner page.
    pub fn child(&self, row: usize) -> Child {
        Child::from_row(self.row(row))
    }

    /// The first block behind what that pointer covers, if the page covers those before `end`.
    pub fn end_of(&self, row: usize, end: u64) -> u64 {
        if row + 1 < self.rows() { self.value(0, row + 1) } else { end }
    }

    /// Version of a leaf's entry.
    pub fn version(&self, row: usize) -> Version {
        Version { generation: Generation(self.value(GENERATION, row)), sequence: Sequence(self.value(SEQUENCE, row)) }
    }

    /// The last row whose first column is at most `key`.
    pub fn last_at_most(&self, key: u64) -> Option<usize> {
        self.columns.last_at_most(key)
    }
}

/// A listed index segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexSegment {
    /// Its name.
    pub name: SegmentName,
    /// Its length.
    pub bytes: u64,
    /// Bytes of live pages in it, padding included.
    pub live: u64,
    /// Positions not written yet, one bit each.
    pub holes: u64,
    /// It has no live page, and is kept for pins up to this one; 0: it has some.
    pub held: u64,
}

/// A tree of a root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tree {
    /// Its root page.
    pub page: PageRef,
    /// Level of the root page; 0: the tree is one leaf.
    pub level: u8,
    /// First block of its first entry.
    pub first: u64,
    /// No entry ends behind this block.
    pub end: u64,
    /// Entries.
    pub entries: u64,
    /// Data blocks among them.
    pub blocks: u64,
    /// Bytes of its pages, padding included.
    pub page_bytes: u64,
}

impl Tree {
    /// The pointer to its root page.
    pub fn root(&self) -> Child {
        Child { first: self.first, page: self.page, blocks: self.blocks }
    }
}

/// A page of the live list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LivePage {
    /// Where.
    pub page: PageRef,
    /// Lines on it.
    pub rows: u32,
    /// Number of the first segment on it.
    pub first: u64,
}

/// A page of corrections to the lines on older pages of the live list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CorrectionPage {
    /// Where.
    pub page: PageRef,
    /// The column that it corrects.
    pub column: usize,
    /// Number of the first segment on it.
    pub first: u64,
    /// Number of the last one.
    pub last: u64,
}

/// The root of a checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Root {
    /// Names with a smaller number are decided.
    pub border: u64,
    /// Every change up to this version is in the trees.
    pub horizon: Version,
    /// All index segments, by number.
    pub segments: Vec<IndexSegment>,
    /// Newest first; the last is the base, which has no zeroed ranges. Only it has unfetched ones.
    pub trees: Vec<Tree>,
    /// The live list of data segments, by number.
    pub live: Vec<LivePage>,
    /// Corrections to it, oldest first.
    pub corrections: Vec<CorrectionPage>,
    /// Other volumes whose segments are listed.
    pub origins: Vec<Origin>,
    /// Lines of the live list say which pin they are kept for.
    pub holds: bool,
    /// …when they were touched last, and whether they are cold.
    pub has_ages: bool,
    /// …and in which pack they are.
    pub has_packs: bool,
    /// The volume is encrypted, and lines of the live list say which of their blocks are.
    pub is_encrypted: bool,
    /// Index segments from this number on have no checksum of a plain block. 0: any of them may.
    pub clean_from: u64,
    /// No block outside of these is unfetched; `0..0` if none is.
    pub unfetched: Range<u64>,
}

const ROOT_COMPRESSION_AT: usize = 6;
const ROOT_ENCRYPTION_AT: usize = 7;
const ROOT_VOLUME_AT: usize = 8;
const ROOT_FLAGS_AT: usize = 16;
const ROOT_BORDER_AT: usize = 24;
const ROOT_HORIZON_AT: usize = 32;
const ROOT_NUMBER_AT: usize = 48;
const ROOT_OFFSET_AT: usize = 56;
const ROOT_BYTES_AT: usize = 60;
const ROOT_SEGMENTS_AT: usize = 64;
const ROOT_TREES_AT: usize = 68;
const ROOT_LIVE_AT: usize = 72;
/// Counts of tables that no release has written.
const ROOT_UNUSED_AT: Range<usize> = 76..88;
const ROOT_ORIGINS_AT: usize = 88;
const ROOT_CLEAN_FROM_AT: usize = 92;
/// Releases before feature version 25 refuse a root in which this count is not zero.
const ROOT_CORRECTIONS_AT: usize = 100;
/// They also refuse one that has these bounds.
const ROOT_UNFETCHED_AT: usize = 104;
const ROOT_RESERVED_AT: Range<usize> = 120..124;
const ROOT_CRC_AT: usize = 124;
/// Flag: segments are kept for pins, or are another volume's. Releases without snapshots refuse such a root.
const FLAG_PINS: u64 = 1;
/// Flag: the live list says when segments were touched, and which are in the pool's bucket alone. Releases without buckets refuse such a root.
const FLAG_AGES: u64 = 2;
/// Flag: the live list has packs. Releases before feature version 20 refuse such a root.
const FLAG_PACKS: u64 = 4;
/// Flag: the volume is encrypted. Releases before feature version 22 refuse such a root.
const FLAG_ENCRYPTED: u64 = 8;
/// Bytes of a root's fixed part.
pub const ROOT_HEADER_BYTES: usize = 128;
/// Bytes of a line of the root's tables.
pub const ROOT_SEGMENT_BYTES: usize = 64;
/// See [`ROOT_SEGMENT_BYTES`].
pub const ROOT_TREE_BYTES: usize = 80;
/// See [`ROOT_SEGMENT_BYTES`].
pub const ROOT_LIVE_BYTES: usize = 32;
/// See [`ROOT_SEGMENT_BYTES`].
const ROOT_ORIGIN_BYTES: usize = 16;
/// See [`ROOT_SEGMENT_BYTES`].
const ROOT_CORRECTION_BYTES: usize = 40;

const _: () = assert!(ROOT_RESERVED_AT.end == ROOT_CRC_AT && ROOT_CRC_AT + 4 == ROOT_HEADER_BYTES);

fn root_bytes(segments: usize, trees: usize, live: usize, origins: usize, corrections: usize) -> usize {
    let tables = segments * ROOT_SEGMENT_BYTES + trees * ROOT_TREE_BYTES + live * ROOT_LIVE_BYTES;
    ROOT_HEADER_BYTES + tables + origins * ROOT_ORIGIN_BYTES + corrections * ROOT_CORRECTION_BYTES
}

fn put_page_ref(out: &mut Vec<u8>, page: &PageRef) {
    out.extend_from_slice(&page.number.to_le_bytes());
    out.extend_from_slice(&page.offset.to_le_bytes());
    out.extend_from_slice(&page.bytes.to_le_bytes());
    out.extend_from_slice(&page.crc.0.to_le_bytes());
}

fn read_page_ref(from: &mut Reader, bytes_max: usize) -> Option<PageRef> {
    let page = PageRef { number: from.u64()?, offset: from.u32()?, bytes: from.u32()?, crc: Crc32c(from.u32()?) };
    (HEADER_BYTES..=bytes_max).contains(&(page.bytes as usize)).then_some(page)
}

impl Root {
    /// Encoded length, with so many index segments.
    pub fn bytes(&self, segments: usize) -> usize {
        root_bytes(segments, self.trees.len(), self.live.len(), self.origins.len(), self.corrections.len())
    }

    /// All pages of the live list, corrections included.
    pub fn list_pages(&self) -> impl Iterator<Item = (PageRef, PageKind)> {
        let corrections = self.corrections.iter().map(|one| (one.page, PageKind::Correction));
        self.live.iter().map(|one| (one.page, PageKind::Live)).chain(corrections)
    }

    /// Encodes it for `at`.
    pub fn encode(&self, at: Location) -> Vec<u8> {
        let length = self.bytes(self.segments.len());
        let mut out = vec![0; ROOT_HEADER_BYTES];
        put(&mut out, MAGIC_AT, &ROOT_MAGIC.to_le_bytes());
        put(&mut out, VERSION_AT, &INDEX_VERSION.to_le_bytes());
        put(&mut out, ROOT_VOLUME_AT, &at.volume.0.to_le_bytes());
        put(&mut out, ROOT_BORDER_AT, &self.border.to_le_bytes());
        put(&mut out, ROOT_HORIZON_AT, &self.horizon.generation.0.to_le_bytes());
        put(&mut out, ROOT_HORIZON_AT + 8, &self.horizon.sequence.0.to_le_bytes());
        put(&mut out, ROOT_NUMBER_AT, &at.number.to_le_bytes());
        put(&mut out, ROOT_OFFSET_AT, &at.offset.to_le_bytes());
        put(&mut out, ROOT_BYTES_AT, &(length as u32).to_le_bytes());
        put(&mut out, ROOT_SEGMENTS_AT, &(self.segments.len() as u32).to_le_bytes());
        put(&mut out, ROOT_TREES_AT, &(self.trees.len() as u32).to_le_bytes());
        put(&mut out, ROOT_LIVE_AT, &(self.live.len() as u32).to_le_bytes());
        put(&mut out, ROOT_ORIGINS_AT, &(self.origins.len() as u32).to_le_bytes());
        put(&mut out, ROOT_CORRECTIONS_AT, &(self.corrections.len() as u32).to_le_bytes());
        let has_pins = self.holds || !self.origins.is_empty() || self.segments.iter().any(|one| one.held > 0);
        let flags = (u64::from(has_pins) * FLAG_PINS)
            | (u64::from(self.has_ages) * FLAG_AGES)
            | (u64::from(self.has_packs) * FLAG_PACKS)
            | (u64::from(self.is_encrypted) * FLAG_ENCRYPTED);
        put(&mut out, ROOT_CLEAN_FROM_AT, &self.clean_from.to_le_bytes());
        put(&mut out, ROOT_UNFETCHED_AT, &self.unfetched.start.to_le_bytes());
        put(&mut out, ROOT_UNFETCHED_AT + 8, &self.unfetched.end.to_le_bytes());
        put(&mut out, ROOT_FLAGS_AT, &flags.to_le_bytes());
        for segment in &self.segments {
            out.extend_from_slice(&segment.name.to_bytes());
            for value in [segment.bytes, segment.live, segment.holes, segment.held] {
                out.extend_from_slice(&value.to_le_bytes());
            }
        }
        for tree in &self.trees {
            put_page_ref(&mut out, &tree.page);
            out.extend_from_slice(&u32::from(tree.level).to_le_bytes());
            for value in [tree.first, tree.end, tree.entries, tree.blocks, tree.page_bytes, 0, 0] {
                out.extend_from_slice(&value.to_le_bytes());
            }
        }
        for live in &self.live {
            put_page_ref(&mut out, &live.page);
            out.extend_from_slice(&live.rows.to_le_bytes());
            out.extend_from_slice(&live.first.to_le_bytes());
        }
        for origin in &self.origins {
            out.extend_from_slice(&origin.volume.0.to_le_bytes());
            out.extend_from_slice(&origin.last.to_le_bytes());
        }
        for correction in &self.corrections {
            put_page_ref(&mut out, &correction.page);
            out.extend_from_slice(&(correction.column as u32).to_le_bytes());
            out.extend_from_slice(&correction.first.to_le_bytes());
            out.extend_from_slice(&correction.last.to_le_bytes());
        }
        assert_eq!(out.len(), length, "a root is as long as planned");
        let crc = crc32c(&out);
        put(&mut out, ROOT_CRC_AT, &crc.0.to_le_bytes());
        out
    }

    /// Verifies and decodes it.
    ///
    /// # Errors
    /// What is wrong first.
    pub fn parse(bytes: &[u8], at: Location) -> Result<Self, PageError> {
        let u32_of = |at| u32_at(bytes, at).ok_or(PageError::Length);
        let u64_of = |at| u64_at(bytes, at).ok_or(PageError::Length);
        (bytes.len() >= ROOT_HEADER_BYTES).ok_or(PageError::Length)?;
        verify(bytes, ROOT_MAGIC, ROOT_BYTES_AT, ROOT_CRC_AT)?;
        let flags = u64_of(ROOT_FLAGS_AT)?;
        let (is_encrypted, clean_from) = (flags & FLAG_ENCRYPTED != 0, u64_of(ROOT_CLEAN_FROM_AT)?);
        let is_known =
            flags & !(FLAG_PINS | FLAG_AGES | FLAG_PACKS | FLAG_ENCRYPTED) == 0 && (is_encrypted || clean_from == 0);
        let known = bytes[ROOT_COMPRESSION_AT] == 0 && bytes[ROOT_ENCRYPTION_AT] == 0 && is_known;
        let mut unused = bytes[ROOT_UNUSED_AT].iter().chain(&bytes[ROOT_RESERVED_AT]);
        if !known || unused.any(|&byte| byte != 0) {
            return Err(PageError::Feature);
        }
        let place = (u64_of(ROOT_VOLUME_AT)?, u64_of(ROOT_NUMBER_AT)?, u32_of(ROOT_OFFSET_AT)?);
        if place != (at.volume.0, at.number, at.offset) {
            return Err(PageError::Misplaced);
        }
        let count = |at| u32_of(at).map(|count| count as usize);
        let (segments, trees, live) = (count(ROOT_SEGMENTS_AT)?, count(ROOT_TREES_AT)?, count(ROOT_LIVE_AT)?);
        let (origins, corrections) = (count(ROOT_ORIGINS_AT)?, count(ROOT_CORRECTIONS_AT)?);
        if [segments, trees, live, origins, corrections].iter().any(|&count| count > bytes.len())
            || root_bytes(segments, trees, live, origins, corrections) != bytes.len()
        {
            return Err(PageError::Length);
        }
        let horizon = Version {
            generation: Generation(u64_of(ROOT_HORIZON_AT)?),
            sequence: Sequence(u64_of(ROOT_HORIZON_AT + 8)?),
        };
        let [holds, has_ages, has_packs] = [FLAG_PINS, FLAG_AGES, FLAG_PACKS].map(|flag| flags & flag != 0);
        let tables = &mut Reader::new(&bytes[ROOT_HEADER_BYTES..]);
        let root = Self {
            border: u64_of(ROOT_BORDER_AT)?,
            horizon,
            segments: read_table(tables, segments, read_segment)?,
            trees: read_table(tables, trees, read_tree)?,
            live: read_table(tables, live, read_live_page)?,
            origins: read_table(tables, origins, |from| {
                Some(Origin { volume: VolumeId(from.u64()?), last: from.u64()? })
            })?,
            corrections: read_table(tables, corrections, read_correction_page)?,
            holds,
            has_ages,
            has_packs,
            is_encrypted,
            clean_from,
            unfetched: u64_of(ROOT_UNFETCHED_AT)?..u64_of(ROOT_UNFETCHED_AT + 8)?,
        };
        if root.is_sound(at.volume) { Ok(root) } else { Err(PageError::Content) }
    }

    fn is_sound(&self, volume: VolumeId) -> bool {
        let owners = Origins::new(volume, &self.origins);
        let fits = |segment: &IndexSegment| {
            segment.name.volume == owners.owner(segment.name.number)
                && segment.live <= segment.bytes
                && segment.bytes <= SEGMENT_BYTES_MAX
        };
        self.trees.len() <= TREES_MAX
            && self.origins.len() <= ORIGINS_MAX
            && self.origins.is_sorted_by(|a, b| a.last < b.last)
            && (self.holds || self.origins.is_empty())
            && self.border <= NUMBER_MAX
            && (self.unfetched == (0..0) || !self.unfetched.is_empty() && self.unfetched.end < LBA_MAX)
            && self.segments.iter().all(fits)
            && self.segments.last().is_none_or(|last| last.name.number <= NUMBER_MAX)
            && self.segments.is_sorted_by(|a, b| a.name.number < b.name.number)
            && self.live.is_sorted_by(|a, b| a.first < b.first)
            && self.corrections.is_sorted_by(|a, b| b.page.is_newer_than(&a.page))
    }
}

fn read_table<T>(from: &mut Reader, count: usize, line: fn(&mut Reader) -> Option<T>) -> Result<Vec<T>, PageError> {
    (0..count).map(|_| line(from).ok_or(PageError::Content)).collect()
}

fn read_segment(from: &mut Reader) -> Option<IndexSegment> {
    let name = SegmentName::from_bytes(&from.array()?);
    Some(IndexSegment { name, bytes: from.u64()?, live: from.u64()?, holes: from.u64()?, held: from.u64()? })
}

fn read_tree(from: &mut Reader) -> Option<Tree> {
    let (page, level) = (read_page_ref(from, TREE_PAGE_BYTES_MAX)?, u8::try_from(from.u32()?).ok()?);
    let (first, end, entries, blocks, page_bytes) = (from.u64()?, from.u64()?, from.u64()?, from.u64()?, from.u64()?);
    let _reserved = from.take(16)?;
    let is_sound =
        level < LEVELS_MAX && first < end && end.max(entries).max(blocks) <= LBA_MAX && page_bytes <= TREE_BYTES_MAX;
    is_sound.then_some(Tree { page, level, first, end, entries, blocks, page_bytes })
}

fn read_live_page(from: &mut Reader) -> Option<LivePage> {
    Some(LivePage { page: read_page_ref(from, LIVE_PAGE_BYTES_MAX)?, rows: from.u32()?, first: from.u64()? })
}

fn read_correction_page(from: &mut Reader) -> Option<CorrectionPage> {
    let (page, column) = (read_page_ref(from, LIVE_PAGE_BYTES_MAX)?, from.u32()? as usize);
    let (first, last) = (from.u64()?, from.u64()?);
    (column < LIVE_COLUMNS && first <= last).then_some(CorrectionPage { page, column, first, last })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A root of one index segment and one tree, after a change.
    fn read(change: impl FnOnce(&mut Root)) -> Result<Root, PageError> {
        let at = Location { volume: VolumeId(1), number: 9, offset: 4 };
        let name = SegmentName { volume: at.volume, generation: Generation(1), number: at.number, pg: <_>::default() };
        let page = PageRef { number: at.number, offset: 0, bytes: 100, crc: Crc32c(1) };
        let tree = Tree { page, level: 0, first: 0, end: 8, entries: 8, blocks: 8, page_bytes: 4096 };
        let mut root = Root {
            border: 9,
            segments: vec![IndexSegment { name, bytes: 8192, live: 4096, holes: 0, held: 0 }],
            trees: vec![tree],
            ..Root::default()
        };
        change(&mut root);
        Root::parse(&root.encode(at), at)
    }

    #[test]
    fn a_root_whose_numbers_no_checkpoint_has_is_refused_before_anybody_reckons_with_them() {
        read(|_| {}).expect("sound");
        let changes: [fn(&mut Root); 7] = [
            |root| root.border = u64::MAX,
            |root| root.segments[0].name.number = u64::MAX,
            |root| root.segments[0].live = 8193,
            |root| root.segments[0].bytes = u64::MAX,
            |root| root.trees[0].entries = u64::MAX,
            |root| root.trees[0].blocks = u64::MAX,
            |root| root.trees[0].page_bytes = u64::MAX,
        ];
        for (number, change) in changes.into_iter().enumerate() {
            assert_eq!(read(change), Err(PageError::Content), "change {number}");
        }
    }
}
