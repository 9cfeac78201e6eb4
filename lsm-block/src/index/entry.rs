//! The words of the index: what is changed, what is found, what is listed.

use crate::store::StoreError;
use xsan_types::{BlockRange, Crc32c, ErrorKind, Lba, SealedSegment, ShardIndex, Version};

/// Where a block's bytes lie, and their checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Place {
    /// Number of the segment in the volume's log; unique per volume.
    pub number: u64,
    /// Block ordinal in the segment's dense layout. Below [`POSITIONS_MAX`].
    pub position: u32,
    /// CRC-32C of the block.
    pub crc: Crc32c,
}

/// Block ordinals of a segment are below this: the largest segment has 16384 blocks.
pub const POSITIONS_MAX: u32 = 1 << 16;
/// Blocks of a volume are below this: 2^60 bytes.
pub const LBA_MAX: u64 = 1 << 48;

/// No segment's number is believed beyond this: names are given out by counting on, and never twice.
pub const NUMBER_MAX: u64 = 1 << 62;

/// An acknowledged change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// One block of data.
    Data {
        /// Which block.
        lba: Lba,
        /// Version of the guest write.
        version: Version,
        /// Where its bytes are.
        place: Place,
    },
    /// The range reads as zeroes from here on: a TRIM or write-zeroes record.
    Zero {
        /// Which blocks.
        range: BlockRange,
        /// Version of the guest request.
        version: Version,
        /// Number of the segment that holds the record.
        number: u64,
    },
}

impl Change {
    pub(crate) fn version(&self) -> Version {
        let (Self::Data { version, .. } | Self::Zero { version, .. }) = *self;
        version
    }

    /// The blocks that it changes.
    pub(crate) fn range(&self) -> BlockRange {
        match *self {
            Self::Data { lba, .. } => BlockRange { start: lba, count: 1 },
            Self::Zero { range, .. } => range,
        }
    }

    /// The segment whose log holds it.
    pub fn number(&self) -> u64 {
        match *self {
            Self::Data { place, .. } => place.number,
            Self::Zero { number, .. } => number,
        }
    }
}

/// What a block is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// Never written, or zeroed: reads as zeroes.
    Hole,
    /// Data.
    Data {
        /// Where.
        place: Place,
        /// Version of the guest write.
        version: Version,
    },
    /// Never changed, and still in the volume's source (P14).
    Unfetched,
}

/// What a listed segment holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SegmentKind {
    /// Guest blocks and zero records.
    Data,
    /// Index pages.
    Index,
}

/// A line of the live list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentRecord {
    /// Name and lengths. An index segment has no footer: `footer_offset` is `bytes`.
    pub sealed: SealedSegment,
    /// Data: blocks that the trees of the last checkpoint refer to. Index: bytes of live pages.
    pub live: u64,
    /// Positions that could not be written yet.
    pub holes: Vec<ShardIndex>,
    /// What it holds.
    pub kind: SegmentKind,
    /// The pool's bucket has it.
    pub is_cold: bool,
    /// No registered checkpoint calls it cold: devices must have it, and it is repaired (P13).
    pub needs_shards: bool,
}

/// A run of blocks that are alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StatusRun {
    /// Length in blocks.
    pub blocks: u64,
    /// Whether they are holes.
    pub hole: bool,
}

/// Why bytes are not a page or a root.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PageError {
    /// Too short, or a length field that does not fit.
    #[error("wrong length")]
    Length,
    /// Not an index page.
    #[error("wrong magic")]
    Magic,
    /// Written by a newer program.
    #[error("format version {0} is newer than this program")]
    Version(u16),
    /// Uses something this program does not know (compression, encryption, a flag).
    #[error("unknown feature")]
    Feature,
    /// The checksum inside differs.
    #[error("wrong checksum")]
    Checksum,
    /// A page of another volume, place or kind.
    #[error("the page is not the one that was requested")]
    Misplaced,
    /// Checksum right, content contradictory.
    #[error("contradictory content")]
    Content,
}

/// Why the index could not answer or build.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IndexError {
    /// The layer below.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A page or root cannot be read, whichever host returns.
    #[error("part of the index is lost: too few intact shards of segment {number} are left")]
    Lost {
        /// Segment number.
        number: u64,
    },
    /// A page is not what its pointer says, although its checksum holds.
    #[error("index page at segment {number} offset {offset}: {error}")]
    Page {
        /// Segment number.
        number: u64,
        /// Byte offset.
        offset: u64,
        /// What is wrong.
        error: PageError,
    },
    /// The index refers to a segment that is not listed: a frozen change of an unsealed segment, or a damaged index.
    #[error("the index refers to segment {number}, which is not listed")]
    Unlisted {
        /// Segment number.
        number: u64,
    },
    /// A change that is newer than the checkpoint lies below its border: replay would miss it.
    #[error("segment {number} lies below the border {border} but has changes after the freeze")]
    Border {
        /// Segment number.
        number: u64,
        /// The border asked for.
        border: u64,
    },
}

impl IndexError {
    /// What the caller can do.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Store(error) => error.kind(),
            Self::Lost { .. } | Self::Page { .. } => ErrorKind::Corrupt,
            Self::Unlisted { .. } | Self::Border { .. } => ErrorKind::Internal,
        }
    }
}

const _: () = assert!(xsan_types::SEGMENT_BYTES_MAX / xsan_types::BLOCK_BYTES < POSITIONS_MAX as u64);
