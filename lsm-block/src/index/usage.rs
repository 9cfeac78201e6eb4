//! How many blocks of each segment the pins need (docs/design/space.md#packs).
//! These estimates choose victims and feed reports; they free nothing.
//!
//! References to a segment only become fewer, so the first pin after it needs all that the later ones need. Its live list has the count.

use super::entry::IndexError;
use super::scan::Scanned;
use super::segments::Line;
use super::{Held, Index, State, live_pages};
use crate::segment::map::map_bytes;
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use xsan_types::{BLOCK_BYTES, CheckpointRef};

/// Pins whose live lists are read at the same time.
const PINS_AT_ONCE: usize = 16;

/// The live counts of one pin for the segments from number `from` on.
pub(super) struct Counted {
    from: u64,
    pub scanned: Scanned,
    /// By number.
    pub live: Vec<(u64, u64)>,
}

/// A data segment of the volume that is stored on devices, with the sums over its members.
#[derive(Clone, Copy)]
pub(super) struct Stored {
    pub line: Line,
    /// 0 unless it is a pack.
    pub members: usize,
    /// The smallest number of a member.
    pub oldest: u64,
    /// Blocks that the volume or a pin needs. `None`: not known, or it cannot be packed.
    pub needed: Option<u64>,
    /// What the maps of its members take in a pack, at most.
    pub map_bytes: u64,
    /// A member is in a newer pack that no checkpoint lists yet.
    pub is_leaving: bool,
    /// Pins may need it.
    pub is_pinned: bool,
    /// Cleaning would pack it, and not copy it.
    pub is_packed: bool,
    /// It misses shards, and so probably has stand-ins.
    pub is_degraded: bool,
}

impl Stored {
    /// With a newer member of the same pack.
    fn and(self, more: Self) -> Self {
        Self {
            members: self.members + more.members,
            needed: self.needed.zip(more.needed).map(|(sum, more)| sum.saturating_add(more)),
            map_bytes: self.map_bytes.saturating_add(more.map_bytes),
            is_leaving: self.is_leaving || more.is_leaving,
            ..self
        }
    }
}

/// What is needed of a logical segment.
#[derive(Clone, Copy)]
struct Needed {
    blocks: u64,
    /// The root of its first pin, and the blocks that only this pin needs.
    alone: Option<(u64, u64)>,
}

impl State {
    /// The smallest number for which the pin at `index` is the first or the second.
    fn counted_from(&self, index: usize) -> u64 {
        index.checked_sub(2).map_or(0, |before| self.pins.all()[before].border)
    }

    /// Pins whose counts are missing, each with the number from which they are wanted.
    fn uncounted(&self) -> impl Iterator<Item = (CheckpointRef, u64)> {
        let pins = self.pins.all().iter().enumerate();
        let is_missing = |(pin, from): &(CheckpointRef, u64)| {
            self.counted.get(&pin.segment.number).is_none_or(|counted| counted.from > *from)
        };
        pins.map(|(index, pin)| (*pin, self.counted_from(index))).filter(is_missing)
    }

    fn needed_of(&self, line: &Line) -> Option<Needed> {
        self.counted_of(line).filter(|_| self.segments.is_packable(line))
    }

    /// The same, whether or not it can be packed.
    fn counted_of(&self, line: &Line) -> Option<Needed> {
        let pins = self.pins.all();
        let count = |index: usize| {
            let Some(pin) = pins.get(index) else { return Some(0) };
            let Counted { live, .. } = self.counted.get(&pin.segment.number).filter(|it| it.from <= line.number)?;
            Some(live.binary_search_by_key(&line.number, |(number, _)| *number).map_or(0, |at| live[at].1))
        };
        let index = pins.partition_point(|pin| pin.border <= line.number);
        let (first, later) = (count(index)?.min(line.blocks()), count(index + 1)?.max(line.referenced()));
        let blocks = first.max(later).max(line.surveyed.into()).min(line.blocks());
        let alone = pins.get(index).map(|pin| (pin.segment.number, first.saturating_sub(later)));
        Some(Needed { blocks, alone })
    }

    /// In the order of their numbers. What is dead in a bucket costs less than reading what is alive, so cold ones are left out.
    pub(super) fn stored_in(&self, numbers: &RangeInclusive<u64>) -> impl Iterator<Item = Stored> + use<'_> {
        let is_large = self.is_large();
        let alone = |line: &Line| Stored {
            line: *line,
            members: line.is_member().into(),
            oldest: line.number,
            needed: self.counted_of(line).map(|needed| needed.blocks),
            map_bytes: map_bytes(line.footer_offset / BLOCK_BYTES),
            is_leaving: self.segments.is_leaving(line.number),
            is_pinned: line.number <= self.pins.newest(),
            is_packed: false,
            is_degraded: false,
        };
        let is_stored = |line: &&Line| self.segments.is_own(line.number) && !line.is_member() && !line.is_cold;
        self.segments.lines_in(numbers).iter().filter(is_stored).map(move |line| {
            let of_members = || self.segments.members_of(line.number).map(alone).reduce(Stored::and);
            let sum = line.is_pack().then(of_members).flatten().unwrap_or_else(|| alone(line));
            let needed = sum.needed.filter(|_| self.segments.is_packable(line));
            let is_packed = sum.is_pinned || is_large && needed.is_some();
            Stored { line: *line, needed, is_packed, is_degraded: self.segments.missing().get(line.number) != 0, ..sum }
        })
    }

    /// Updates the figures after a change that can affect any segment, such as one of the pins or their counts.
    pub(super) fn update_usage(&mut self) {
        self.counted.retain(|root, _| !self.pins.within(*root..=*root).is_empty());
        let installed = self.uncounted().find(|(pin, _)| Some(*pin) == self.roots.at);
        if let Some((pin, from)) = installed {
            let mut scanned = self.scanned.clone();
            // Merges may have outdated them, and only those of the installed checkpoint are checked for that.
            scanned.bitmaps.clear();
            let lines = self.segments.lines_in(&(from..=u64::MAX)).iter();
            let live = lines.map(|line| (line.number, line.referenced())).collect();
            self.counted.insert(pin.segment.number, Counted { from, live, scanned });
        }
        self.ledger.outdate();
        self.add_up_changes();
    }

    /// What is freed on devices with each pin, by the number of its root.
    fn held_alone(&self) -> BTreeMap<u64, u64> {
        let whole = |number: u64, held: u64, bytes: u64| match (held, self.pins.within(number..=held)) {
            (1.., [pin]) => Some((pin.segment.number, bytes)),
            _ => None,
        };
        let of_data = |line: &Line| {
            let stored = self.segments.stored_line(line).filter(|stored| !stored.is_cold && !line.is_pack())?;
            match self.needed_of(line) {
                Some(needed) => needed.alone.map(|(root, blocks)| (root, stored.share(blocks, stored.bytes))),
                None => whole(line.number, line.held, line.bytes),
            }
        };
        let index = self.segments.index.values().filter(|one| self.segments.is_own(one.name.number));
        let data = self.segments.all_lines().iter().filter(|line| self.segments.is_own(line.number));
        let index = index.filter_map(|one| whole(one.name.number, one.held, one.bytes));
        let mut alone = BTreeMap::new();
        for (root, bytes) in index.chain(data.filter_map(of_data)).filter(|(_, bytes)| *bytes > 0) {
            let sum: &mut u64 = alone.entry(root).or_default();
            *sum = sum.saturating_add(bytes);
        }
        alone
    }
}

impl Index {
    /// Stored bytes of the blocks and index segments that only pins need, before redundancy.
    pub fn held_bytes(&self) -> u64 {
        self.state().ledger.figures().held_bytes
    }

    /// Garbage that cleaning cannot reclaim, because pins need other blocks of its segments and these cannot be packed.
    pub fn pinned_garbage_bytes(&self) -> u64 {
        self.state().ledger.figures().pinned_garbage_bytes
    }

    /// What pins hold, as of the last checkpoint.
    pub fn held(&self) -> Held {
        let state = self.state();
        Held { bytes: state.ledger.figures().held_bytes, alone: state.held_alone() }
    }

    pub(crate) fn has_uncounted_pins(&self) -> bool {
        self.state().uncounted().next().is_some()
    }

    /// Reads the missing counts. The segments of a pin that cannot be read count as needed in full.
    pub(crate) async fn count_pins(&self) {
        let _alone = self.counting.lock().await;
        let mut tried = BTreeSet::new();
        loop {
            let missing: Vec<_> =
                self.state().uncounted().filter(|(pin, from)| tried.insert((pin.segment.number, *from))).collect();
            if missing.is_empty() {
                break;
            }
            for pins in missing.chunks(PINS_AT_ONCE) {
                let reads: Vec<_> = pins.iter().map(|&(pin, from)| self.read_counts(pin, from)).collect();
                for ((pin, _), counted) in pins.iter().zip(join_all(reads).await) {
                    match counted {
                        Ok(counted) => drop(self.state().counted.insert(pin.segment.number, counted)),
                        Err(error) => {
                            tracing::debug!(volume = %self.volume, %error, "cannot read the live list of a pin")
                        }
                    }
                }
            }
            self.state().update_usage();
        }
    }

    async fn read_counts(&self, pin: CheckpointRef, from: u64) -> Result<Counted, IndexError> {
        let pages = self.open_root(pin).await?;
        let rows = live_pages::read(&pages, from).await?;
        let live = rows.iter().map(|&[number, _, _, _, _, _, _, live, ..]| (number, live));
        Ok(Counted { from, scanned: Scanned::new(&pages.roots), live: live.filter(|(_, live)| *live > 0).collect() })
    }

    /// A survey has found so many needed blocks in a logical segment. After a rollback, that can be more than any one pin needs.
    pub(crate) fn note_surveyed(&self, counts: &[(u64, u32)]) {
        let (mut state, mut has_changed) = (self.state(), false);
        for &(number, blocks) in counts {
            // Otherwise the estimate stays in use, because it follows later overwrites.
            let estimate = state.segments.line(number).and_then(|line| state.needed_of(line));
            if estimate.is_some_and(|estimate| estimate.alone.is_some() && estimate.blocks < blocks.into())
                && let Some(line) = state.segments.line_mut(number)
            {
                (line.surveyed, has_changed) = (blocks, true);
                let stored = line.pack.max(number);
                state.ledger.note_changed(stored..=stored);
            }
        }
        if has_changed {
            state.add_up_changes();
        }
    }
}
