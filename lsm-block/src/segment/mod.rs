//! Bytes of a volume's log: journal records of open segments, footers of sealed ones, their compression, the maps of packs, and the tags of encrypted blocks. Specified in
//! `docs/format/segment.md`.

pub mod band;
pub mod compressed;
pub mod footer;
pub mod map;
pub mod record;
pub mod tags;

pub use band::Band;
pub use footer::{Footer, FooterEntry, FooterError};
pub use record::{Durability, Entry, EntryKind, FlushMark, RecordError, RecordHeader, RowsRef};

/// The bytes of a block, as a length in memory.
pub(crate) const BLOCK: usize = xsan_types::BLOCK_BYTES as usize;
/// Logical bytes a sealed segment aims at, footer included: 16 MiB.
pub const SEGMENT_BYTES: u64 = 16 << 20;
