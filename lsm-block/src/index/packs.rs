//! Packs (RFC 0046): where a logical segment is stored, and how the cleaner forwards segments to a pack.

use super::Index;
use super::segments::Line;
use xsan_types::{Crc32c, SealedSegment, SegmentName, ShardIndex};

/// The page of a pack that has the map of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MapRef {
    /// Its position in the pack.
    pub position: u32,
    /// Its checksum.
    pub crc: Crc32c,
}

/// Where the blocks of a data segment are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentLocation {
    /// The segment that index entries refer to.
    pub name: SegmentName,
    /// The same segment, or its pack.
    pub stored: SealedSegment,
    /// The pool's bucket has `stored`.
    pub is_cold: bool,
    /// `None`: it is stored under its own name.
    pub map: Option<MapRef>,
}

/// A member of a new pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Forward {
    pub number: u64,
    pub pack: u64,
    pub map: MapRef,
    /// How many of its blocks the pack has.
    pub blocks: u32,
}

/// What the cleaner must know of a stored segment.
pub(crate) struct Members {
    /// The logical segments in it, each with its live count.
    pub segments: Vec<(SegmentLocation, u64)>,
    /// Pins may need their blocks, so they are packed and not copied.
    pub are_packed: bool,
}

impl Index {
    /// Permits packs, and counts space by blocks from now on. Returns whether they were not permitted before.
    pub(crate) fn allow_packing(&self) -> bool {
        let mut state = self.state();
        let is_new = !std::mem::replace(&mut state.can_pack, true);
        if is_new {
            state.update_usage();
        }
        is_new
    }

    pub(crate) fn can_pack(&self) -> bool {
        self.state().can_pack
    }

    /// The number of the newest pin's root, or 0.
    pub(crate) fn newest_pin(&self) -> u64 {
        self.state().pins.newest()
    }

    /// Where a listed data segment is stored.
    #[must_use]
    pub fn locate(&self, number: u64) -> Option<SegmentLocation> {
        self.state().segments.locate(number)
    }

    /// The same for a guest's read, which keeps the data out of the cold tier.
    pub(crate) fn locate_to_read(&self, number: u64) -> Option<SegmentLocation> {
        let segments = &mut self.state().segments;
        let location = segments.locate(number)?;
        segments.line_mut(location.stored.name.number)?.is_read = true;
        Some(location)
    }

    /// The logical segments in a stored data segment. `None`: it is not listed.
    pub(crate) fn members(&self, number: u64) -> Option<Members> {
        let state = self.state();
        let stored = state.segments.line(number).filter(|line| !line.is_member())?;
        let lines: Vec<&Line> = match stored.is_pack() {
            true => state.segments.members_of(number).collect(),
            false => vec![stored],
        };
        let is_pinned = lines.first().is_some_and(|oldest| oldest.number <= state.pins.newest());
        let is_settled = number < state.roots.root.border && !stored.fresh;
        let are_packed =
            state.can_pack && is_pinned && is_settled && !stored.is_cold && state.segments.is_packable(stored);
        let located = lines.iter().filter_map(|line| Some((state.segments.locate(line.number)?, line.live)));
        Some(Members { segments: located.collect(), are_packed })
    }

    /// Lists a pack. The next checkpoint forwards its members to it, and until then they are read where they are.
    pub(crate) fn pack_sealed(&self, sealed: SealedSegment, holes: &[ShardIndex], members: &[Forward]) {
        self.state().segments.pack_sealed(&sealed, holes, members);
    }

    /// Whether the checkpoint that is built next will be pinned.
    pub(crate) fn expect_pin(&self, is_expected: bool) {
        self.state().expects_pin = is_expected;
    }
}
