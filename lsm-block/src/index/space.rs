//! The figures by which writes are admitted (docs/design/space.md, "Accounting").

use super::entry::{Found, IndexError, Place};
use super::format::IndexSegment;
use super::garbage::{Cleanable, LIVE_PART_MAX, doubtful_bytes, kept_bytes};
use super::plan::garbage_and_allowance;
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

/// Sums over the live list of the installed checkpoint.
#[derive(Default)]
pub(super) struct Ledger {
    /// Stored bytes about which another checkpoint alone would find nothing new.
    counted_bytes: u64,
    garbage_bytes: u64,
    reclaimable_bytes: u64,
    doubtful_bytes: u64,
    /// For each pin, the needed bytes of the segments whose first pin it is.
    pinned_bytes: Vec<u64>,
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

    pub(super) fn ledger(&self, stored: impl Iterator<Item = Stored>) -> Ledger {
        let add = |sum: &mut u64, more: u64| *sum = sum.saturating_add(more);
        let stays = |one: &&IndexSegment| one.live > 0 || self.pins.last_that_needs(one.name.number, one.held) > 0;
        let index = self.segments.index.values().filter(|one| self.segments.is_own(one.name.number)).filter(stays);
        let (garbage, allowed) = garbage_and_allowance(&self.policy, &self.roots, &self.unpinned_index(), true);
        let compactable = if self.damage.is_empty() { garbage.saturating_sub(allowed) } else { 0 };
        let mut ledger = Ledger {
            counted_bytes: index.map(|one| one.bytes).sum::<u64>().saturating_sub(compactable),
            pinned_bytes: vec![0; self.pins.all().len()],
            ..Ledger::default()
        };
        for one in stored.filter(|one| one.line.number < self.roots.root.border && self.keeps(one)) {
            let bytes = one.line.bytes;
            let kept = if one.is_pinned && one.needed.is_none() { bytes } else { kept_bytes(&one) };
            let is_victim = kept as f64 <= bytes as f64 * LIVE_PART_MAX;
            // It can be packed only after the next checkpoint.
            if is_victim && one.is_packed && one.line.fresh {
                continue;
            }
            add(&mut ledger.counted_bytes, bytes);
            add(&mut ledger.garbage_bytes, bytes - kept);
            add(&mut ledger.doubtful_bytes, if kept < bytes { doubtful_bytes(&one) } else { 0 });
            add(&mut ledger.reclaimable_bytes, if is_victim { bytes - kept } else { 0 });
            let first_pin = self.pins.all().partition_point(|pin| pin.border <= one.oldest);
            if let Some(sum) = ledger.pinned_bytes.get_mut(first_pin) {
                add(sum, kept);
            }
        }
        ledger
    }

    /// The mean stored size of a live block.
    fn block_bytes(&self) -> u64 {
        BLOCK_BYTES.saturating_sub(self.segments.saved_bytes(0) / self.segments.live_blocks().max(1)).max(1)
    }

    /// The counted bytes that a change of the volume can make garbage.
    fn unpinned_bytes(&self) -> u64 {
        let Ledger { counted_bytes, garbage_bytes, pinned_bytes, .. } = &self.usage.ledger;
        pinned_bytes
            .iter()
            .fold(counted_bytes.saturating_sub(*garbage_bytes), |left, bytes| left.saturating_sub(*bytes))
    }

    /// How much garbage a scan of each checkpoint may find.
    pub(super) fn hidden_bytes(&self) -> Vec<(ScanTarget, u64)> {
        let Ledger { counted_bytes, pinned_bytes, .. } = &self.usage.ledger;
        let pins = self.pins.all().iter().zip(pinned_bytes).filter_map(|(pin, bytes)| {
            Some((ScanTarget::Pin(*pin), self.usage.counted.get(&pin.segment.number)?.scanned.hiding(), *bytes))
        });
        let all = pins.chain([(ScanTarget::Installed, self.scanned.hiding(), *counted_bytes)]);
        all.map(|(target, hiding, most)| (target, hiding.bytes(self.block_bytes()).min(most))).collect()
    }

    fn unregistered_bytes(&self, open_bytes: u64) -> u64 {
        let changes =
            Hiding::of_delta(&self.active).plus(self.frozen.as_deref().map(Hiding::of_delta).unwrap_or_default());
        let replaced = |changes: Hiding| changes.bytes(self.block_bytes()).min(self.unpinned_bytes());
        let new =
            self.segments.stored_bytes().saturating_sub(self.usage.ledger.counted_bytes).saturating_add(open_bytes);
        // A write makes one block garbage, which is either new or counted.
        new.max(replaced(Hiding { zeroed: 0, ..changes })).saturating_add(replaced(Hiding { written: 0, ..changes }))
    }
}

impl Index {
    /// `open_bytes`: the size of the segments that are not listed yet.
    pub(crate) fn space_use(&self, open_bytes: u64) -> SpaceUse {
        let state = self.state();
        let Ledger { garbage_bytes, reclaimable_bytes, .. } = state.usage.ledger;
        let needed_bytes = state.segments.stored_bytes().saturating_sub(garbage_bytes).saturating_add(open_bytes);
        let hidden = state.hidden_bytes().into_iter().map(|(_, bytes)| bytes);
        let uncounted_bytes = hidden.fold(state.unregistered_bytes(open_bytes), u64::saturating_add).min(needed_bytes);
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
        self.state().usage.ledger.doubtful_bytes
    }

    /// All segments that cleaning can free, with or without garbage, the oldest first.
    pub(crate) fn cleanable(&self) -> Vec<Cleanable> {
        let state = self.state();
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
        state.each_stored().filter(is_freed).map(|one| describe(&one)).collect()
    }

    /// For each block, the place on the devices that a write makes garbage. Holes, shared blocks and cold ones have none.
    pub(crate) async fn replaced(&self, range: BlockRange) -> Result<Vec<Option<Place>>, IndexError> {
        let mut found = Vec::new();
        self.lookup(range, &mut found).await?;
        let state = self.state();
        let pinned_below = state.pins.all().last().map_or(0, |pin| pin.border);
        let is_freed = |number: u64| {
            number >= pinned_below
                && self.origins.is_own(number)
                && state.segments.locate(number).is_none_or(|it| !it.is_cold)
        };
        let place = |found| match found {
            Found::Data { place, .. } if is_freed(place.number) => Some(place),
            _ => None,
        };
        Ok(found.into_iter().map(place).collect())
    }
}
