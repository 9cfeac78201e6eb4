//! What an encrypted volume still has in plain (docs/design/security.md#conversion): data segments, and index segments with the checksums
//! of their blocks.

use super::Index;
use super::format::IndexSegment;
use super::segments::{Line, NextList, Segments};
use xsan_types::{BLOCK_BYTES, VolumeId};

/// Sums over the list of the last checkpoint. All are 0 unless the volume is encrypted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Plain {
    /// Live data in the volume's own segments that have plain blocks.
    pub live_bytes: u64,
    /// The same in those of other volumes.
    pub borrowed_bytes: u64,
    /// Bytes of own segments that only pins need.
    pub held_bytes: u64,
    /// Own data segments that nothing needs. The next checkpoint drops them.
    pub dead_segments: u64,
    /// Live pages in own index segments that may have checksums of plain blocks. They count once no such block is live.
    pub page_bytes: u64,
    /// Own segments have encrypted blocks.
    pub needs_own_key: bool,
}

impl Segments {
    /// Whether the volume is encrypted, and a stored segment has plain blocks.
    pub fn is_plain(&self, line: &Line) -> bool {
        self.is_encrypted && line.has_plain_blocks()
    }

    /// Whether an index segment of the volume may have checksums of plain blocks, in live pages or in replaced ones. A segment
    /// of one block holds only a root, such as that of an empty volume.
    pub fn has_plain_checksums(&self, segment: &IndexSegment) -> bool {
        let is_old = self.clean_from == 0 || segment.name.number < self.clean_from;
        self.is_own(segment.name.number) && is_old && segment.bytes > BLOCK_BYTES
    }

    /// See [`Root::clean_from`](super::format::Root::clean_from): its value for a checkpoint with this list.
    pub fn next_clean_from(&self, list: &NextList, border: u64) -> u64 {
        match self.clean_from {
            _ if !self.is_encrypted || list.tally.plain > 0 => 0,
            0 => border,
            from => from,
        }
    }
}

impl Index {
    /// The volume is encrypted from now on, and its plain segments are unwanted. The next root records that for ever.
    pub(crate) fn set_encrypted(&self) {
        let mut state = self.state();
        if state.segments.set_encrypted() {
            state.update_usage();
        }
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.state().segments.is_encrypted
    }

    pub(crate) fn plain(&self) -> Plain {
        self.state().segments.plain()
    }

    /// The volume that a segment belongs to, and whose key its blocks need.
    pub(crate) fn owner(&self, number: u64) -> VolumeId {
        self.origins.owner(number)
    }
}
