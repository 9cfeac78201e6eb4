//! What salvage needs of the index's internals: the newest change of each block, and recognizing index segments.

use super::Index;
use super::delta::Delta;
use super::entry::Place;
use super::format::{PAGE_MAGIC, ROOT_MAGIC};
use xsan_types::Version;

/// The newest change of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NewestChange {
    pub version: Version,
    /// See [`Change::number`](super::Change::number).
    pub number: u64,
    /// `None`: the block was zeroed.
    pub place: Option<Place>,
}

impl Delta {
    /// The newest change of a block.
    pub(crate) fn newest_change(&self, lba: u64) -> Option<NewestChange> {
        let data =
            self.get(lba).map(|(version, place)| NewestChange { version, number: place.number, place: Some(place) });
        let zero = self.zero_from(lba).filter(|(start, _)| *start == lba);
        let zero = zero.map(|(_, zero)| NewestChange { version: zero.version, number: zero.number, place: None });
        zero.into_iter().chain(data).max_by_key(|change| change.version)
    }
}

/// Whether a segment that has no footer and begins with this block holds index pages.
pub(crate) fn begins_index_segment(block: &[u8]) -> bool {
    [PAGE_MAGIC, ROOT_MAGIC].iter().any(|magic| block.starts_with(&magic.to_le_bytes()))
}

impl Index {
    /// Every change up to this version is in the installed checkpoint.
    pub(crate) fn horizon(&self) -> Version {
        self.state().roots.horizon()
    }
}
