//! The figures by which writes are admitted (docs/design/space.md#accounting).

use super::entry::{Found, IndexError, Place};
use super::format::IndexSegment;
use super::garbage::{Cleanable, doubtful_bytes, kept_bytes};
use super::ledger::{Figures, Sample};
use super::scan::{Hiding, ScanTarget};
use super::usage::Stored;
use super::{Index, State};
use xsan_types::{BLOCK_BYTES, BlockRange};

/// What a volume needs of its pool, in stored bytes before redundancy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpaceUse {
    /// An upper bound on what the volume and its snapshots need, with footers and the index.
    pub needed_bytes: u64,
    /// By how much a recount may lower that.
    pub uncounted_bytes: u64,
    /// What the cleaner would gain in a full pool.
    pub reclaimable_bytes: u64,
}

/// See [`Index::sharing`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sharing {
    Nobody,
    Snapshots,
    Parent,
}

impl State {
    pub(super) fn is_large(&self) -> bool {
        self.policy.is_large(&self.roots)
    }

    /// The volume's own index segments that no pin holds.
    pub(super) fn unpinned_index(&self) -> Vec<IndexSegment> {
        let newer = self.segments.index.range(self.pins.newest().saturating_add(1)..).map(|(_, one)| *one);
        newer.filter(|one| self.segments.is_own(one.name.number)).collect()
    }

    /// Whether the next checkpoint keeps a segment that is not cleaned.
    pub(super) fn keeps(&self, one: &Stored) -> bool {
        !one.is_leaving && (one.line.live > 0 || self.pins.last_that_needs(one.oldest, one.line.held) > 0)
    }

    /// Whether the cleaner may choose a segment. One that nothing needs goes with the next checkpoint, without a pack.
    pub(super) fn is_candidate(&self, one: &Stored) -> bool {
        self.keeps(one) && if one.is_packed { one.needed.is_some() && !one.line.fresh } else { one.line.live > 0 }
    }

    /// The mean stored size of a live block.
    fn block_bytes(&self) -> u64 {
        BLOCK_BYTES.saturating_sub(self.segments.saved_bytes(0) / self.segments.live_blocks().max(1)).max(1)
    }

    /// The counted bytes that a change of the volume can make garbage.
    fn unpinned_bytes(&self) -> u64 {
        let Figures { counted_bytes, garbage_bytes, .. } = self.ledger.figures();
        let pinned = self.pins.all().iter().map(|pin| self.ledger.pinned_bytes(pin.segment.number));
        pinned.fold(counted_bytes.saturating_sub(garbage_bytes), u64::saturating_sub)
    }

    /// How much garbage a scan of each checkpoint may find.
    pub(super) fn hidden_bytes(&self) -> Vec<(ScanTarget, u64)> {
        let ledger = &self.ledger;
        let pins = self.pins.all().iter().filter_map(|pin| {
            let root = pin.segment.number;
            Some((ScanTarget::Pin(*pin), self.counted.get(&root)?.scanned.hiding(), ledger.pinned_bytes(root)))
        });
        let all = pins.chain([(ScanTarget::Installed, self.scanned.hiding(), ledger.figures().counted_bytes)]);
        all.map(|(target, hiding, most)| (target, hiding.bytes(self.block_bytes()).min(most))).collect()
    }

    fn unregistered_bytes(&self, open_bytes: u64) -> u64 {
        let changes =
            Hiding::of_delta(&self.active).plus(self.frozen.as_deref().map(Hiding::of_delta).unwrap_or_default());
        let replaced = |changes: Hiding| changes.bytes(self.block_bytes()).min(self.unpinned_bytes());
        let counted_bytes = self.ledger.figures().counted_bytes;
        let new = self.segments.stored_bytes().saturating_sub(counted_bytes).saturating_add(open_bytes);
        // A write makes one block garbage, which is either new or counted.
        new.max(replaced(Hiding { zeroed: 0, ..changes })).saturating_add(replaced(Hiding { written: 0, ..changes }))
    }
}

impl Index {
    /// `open_bytes`: the size of the segments that are not listed yet.
    pub(crate) fn space_use(&self, open_bytes: u64) -> SpaceUse {
        let state = self.state();
        let Figures { garbage_bytes, reclaimable_bytes, .. } = state.ledger.figures();
        let needed_bytes = state.segments.stored_bytes().saturating_sub(garbage_bytes).saturating_add(open_bytes);
        let hidden = state.hidden_bytes().into_iter().map(|(_, bytes)| bytes);
        let unregistered = state.unregistered_bytes(open_bytes).saturating_add(state.ledger.lagging_bytes());
        let uncounted_bytes = hidden.fold(unregistered, u64::saturating_add).min(needed_bytes);
        SpaceUse { needed_bytes, uncounted_bytes, reclaimable_bytes }
    }

    /// The part of [`SpaceUse::uncounted_bytes`] that needs a checkpoint, and not a scan.
    pub(crate) fn unregistered_bytes(&self, open_bytes: u64) -> u64 {
        self.state().unregistered_bytes(open_bytes)
    }

    /// How many bytes of guests take one stored byte, on average.
    pub(crate) fn compression_ratio(&self) -> u64 {
        BLOCK_BYTES / self.state().block_bytes()
    }

    /// How much garbage the mean sizes of compressed blocks may hide.
    pub(crate) fn doubtful_bytes(&self) -> u64 {
        self.state().ledger.figures().doubtful_bytes
    }

    /// The segments that cleaning can free, with or without garbage, the oldest first. Of a long list, a sample.
    pub(crate) fn cleanable(&self, of: Sample) -> Vec<Cleanable> {
        let mut state = self.state();
        let (sample, _) = state.sample(of);
        let is_freed = |one: &Stored| {
            state.is_candidate(one) && one.line.number < state.roots.root.border && (one.is_packed || !one.is_pinned)
        };
        let describe = |one: &Stored| Cleanable {
            number: one.line.number,
            pg: one.line.pg,
            bytes: one.line.bytes,
            kept_bytes: kept_bytes(one),
            doubtful_bytes: doubtful_bytes(one),
        };
        sample.iter().flat_map(|numbers| state.stored_in(numbers)).filter(is_freed).map(|one| describe(&one)).collect()
    }

    /// Who else may need the blocks of a segment.
    pub(crate) fn sharing(&self, number: u64) -> Sharing {
        match self.origins.is_own(number) {
            false => Sharing::Parent,
            true if self.state().pins.all().last().is_some_and(|pin| number < pin.border) => Sharing::Snapshots,
            true => Sharing::Nobody,
        }
    }

    /// For each block, the place on the devices that a write makes garbage. Holes, shared blocks and cold ones have none.
    pub(crate) async fn replaced(&self, range: BlockRange) -> Result<Vec<Option<Place>>, IndexError> {
        let mut found = Vec::new();
        self.lookup(range, &mut found).await?;
        let is_freed =
            |number| self.sharing(number) == Sharing::Nobody && self.locate(number).is_none_or(|it| !it.is_cold);
        let place = |found| match found {
            Found::Data { place, .. } if is_freed(place.number) => Some(place),
            _ => None,
        };
        Ok(found.into_iter().map(place).collect())
    }
}
