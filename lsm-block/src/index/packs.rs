//! Packs (docs/design/space.md#packs): where a logical segment is stored, and how the cleaner forwards segments to a pack.

use super::segments::{Line, first_of};
use super::{Index, Sample, State};
use crate::segment::tags::Protection;
use crate::store::Cooling;
use std::collections::BTreeSet;
use xsan_types::{Crc32c, SealedSegment, SegmentName, ShardIndex};

/// So many sparse members are tolerated, besides one per stored segment.
const SPARSE_MEMBERS_FREE: usize = 128;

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
    /// Which blocks of `stored` are encrypted.
    pub protection: Protection,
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
    /// Pins may need their blocks, or the index is large, so they are packed and not copied.
    pub are_packed: bool,
}

impl State {
    /// Whether the needed blocks of a stored segment would move to a pack, and not to a copy.
    pub(super) fn packs(&self, stored: &Line) -> bool {
        let oldest = self.segments.members_of(stored.number).next().unwrap_or(stored);
        let is_settled = !stored.is_member() && stored.number < self.roots.root.border && !stored.fresh;
        let is_pinned = oldest.number <= self.pins.newest();
        (is_pinned || self.is_large()) && is_settled && self.segments.is_packable(stored)
    }
}

impl Index {
    /// The number of the newest pin's root, or 0.
    pub(crate) fn newest_pin(&self) -> u64 {
        self.state().pins.newest()
    }

    /// Where a listed data segment is stored.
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

    /// The logical segments in a stored data segment, or a single member, which is then copied. `None`: it is not listed.
    pub(crate) fn members(&self, number: u64) -> Option<Members> {
        let recalls_all = self.store.cooling() == Cooling::Back;
        let state = self.state();
        let stored = state.segments.line(number)?;
        let lines: Vec<&Line> = match stored.is_pack() {
            true => state.segments.members_of(number).collect(),
            false => vec![stored],
        };
        // A guest's read does not recall what only pins need.
        let are_packed = state.packs(stored) && (recalls_all || !stored.is_cold);

        let located = lines.iter().filter_map(|line| Some((state.segments.locate(line.number)?, line.live)));
        Some(Members { segments: located.collect(), are_packed })
    }

    /// Whether a pack frees a segment sooner than a merge does, after its blocks were copied.
    pub(crate) fn frees_by_packing(&self, number: u64) -> bool {
        let state = self.state();
        state.is_large() && state.segments.line(number).is_some_and(|line| state.segments.is_packable(line))
    }

    /// Whether the installed checkpoint refers to a data segment, or to a member of it.
    pub(crate) fn has_live_blocks(&self, number: u64) -> bool {
        self.state().segments.line(number).is_some_and(|line| line.live > 0)
    }

    /// Members with at most `blocks_max` live blocks, if there are too many: the oldest half, with up to about `bytes_max`.
    ///
    /// Under a snapshot schedule every segment is pinned for as long as it has a live block, so the live list would grow with the
    /// bytes ever written. Once these blocks are copied, the lines go with the pins that exist now.
    pub(crate) fn sparse_members(&self, skipped: &BTreeSet<u64>, blocks_max: u64, bytes_max: u64) -> Vec<u64> {
        let mut state = self.state();
        let tolerated = SPARSE_MEMBERS_FREE + state.segments.len();
        if state.segments.member_count() <= tolerated {
            return Vec::new();
        }
        let ((sample, stride), segments) = (state.sample(Sample::Lines), &state.segments);
        let is_sparse = |line: &&Line| {
            line.is_member()
                && (1..=blocks_max).contains(&line.referenced())
                && segments.is_packable(line)
                && segments.stored_line(line).is_some_and(|pack| !pack.is_cold)
                && [line.number, line.pack].iter().all(|number| !skipped.contains(number))
        };
        let sparse: Vec<&Line> =
            sample.iter().flat_map(|numbers| segments.lines_in(numbers)).filter(is_sparse).collect();
        let count = if sparse.len() * stride > tolerated { sparse.len() / 2 } else { 0 };
        first_of(sparse.into_iter().take(count), bytes_max)
    }

    /// Lists a pack. The next checkpoint forwards its members to it, and until then they are read where they are.
    pub(crate) fn pack_sealed(
        &self,
        sealed: SealedSegment,
        holes: &[ShardIndex],
        protection: Protection,
        members: &[Forward],
    ) {
        self.state().segments.pack_sealed(&sealed, holes, protection, members);
    }

    /// Whether the checkpoint that is built next will be pinned.
    pub(crate) fn expect_pin(&self, is_expected: bool) {
        self.state().expects_pin = is_expected;
    }
}
