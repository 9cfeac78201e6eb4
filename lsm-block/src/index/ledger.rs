//! The space figures of the live list, kept for parts of it (docs/design/index.md#parts).
//!
//! No call holds the state lock for more than a slice of lines. The figures of the other changed parts follow in the background.

use super::format::IndexSegment;
use super::garbage::{LIVE_PART_MAX, doubtful_bytes, kept_bytes, score};
use super::plan::garbage_and_allowance;
use super::usage::Stored;
use super::{Index, State};
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, RangeInclusive};
use xsan_env::yield_now;
use xsan_types::BLOCK_BYTES;
use xsan_types::random::first_word;

/// A slice has so many parts, if each of them then has [`PART_LINES_MIN`].
const PARTS_PER_SLICE: usize = 256;
const PART_LINES_MIN: usize = 4;

/// Sums over stored segments. They wrap, so that they stay reversible in a damaged list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Figures {
    /// Stored bytes about which another checkpoint alone would find nothing new.
    pub counted_bytes: u64,
    pub garbage_bytes: u64,
    pub reclaimable_bytes: u64,
    pub doubtful_bytes: u64,
    /// See [`Index::held_bytes`].
    pub held_bytes: u64,
    /// See [`Index::pinned_garbage_bytes`].
    pub pinned_garbage_bytes: u64,
}

impl Figures {
    fn combine(self, other: Self, apply: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            counted_bytes: apply(self.counted_bytes, other.counted_bytes),
            garbage_bytes: apply(self.garbage_bytes, other.garbage_bytes),
            reclaimable_bytes: apply(self.reclaimable_bytes, other.reclaimable_bytes),
            doubtful_bytes: apply(self.doubtful_bytes, other.doubtful_bytes),
            held_bytes: apply(self.held_bytes, other.held_bytes),
            pinned_garbage_bytes: apply(self.pinned_garbage_bytes, other.pinned_garbage_bytes),
        }
    }
}

/// The segments from one number up to the next part. One without figures counts as needed, and as uncounted.
#[derive(Default)]
struct Part {
    figures: Figures,
    /// The root of a pin, and the needed bytes of the segments whose first pin it is.
    pinned_bytes: Vec<(u64, u64)>,
    /// Of its best victim: the bytes that cleaning gains for each one that it copies.
    gain_ratio: f32,
    has_segments: bool,
    is_queued: bool,
}

/// What a sample is taken of.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sample {
    /// All lines, including the members of packs.
    Lines,
    /// The volume's own segments on devices.
    Segments,
    /// Those that may hide garbage, because they are compressed.
    Doubtful,
    /// All segments, and beside the sample, the parts that had the best victims when they were added up.
    Victims,
}

/// The figures of the installed checkpoint.
#[derive(Default)]
pub(super) struct Ledger {
    /// By their first number. The lowest one begins at 0.
    parts: BTreeMap<u64, Part>,
    /// The parts that have changed, in the order in which they are added up again.
    queue: VecDeque<u64>,
    /// So many of those predate a change of all segments, such as a scan.
    outdated: usize,
    /// The entries that checkpoints have dropped since the queue was last empty.
    lagging_blocks: u64,
    data: Figures,
    index: Figures,
    pinned_bytes: BTreeMap<u64, u64>,
    /// What [`State::is_large`] was for these figures.
    is_large: bool,
    /// Selects the next sample of parts.
    samples: u64,
    #[cfg(test)]
    pub summed_lines: u64,
}

impl Ledger {
    pub fn figures(&self) -> Figures {
        self.data.combine(self.index, u64::wrapping_add)
    }

    /// The needed bytes of the segments whose first pin has this root.
    pub fn pinned_bytes(&self, root: u64) -> u64 {
        self.pinned_bytes.get(&root).copied().unwrap_or(0)
    }

    /// How much garbage the queued parts may be missing.
    pub fn lagging_bytes(&self) -> u64 {
        if self.outdated > 0 { u64::MAX } else { self.lagging_blocks.saturating_mul(BLOCK_BYTES) }
    }

    pub fn note_dropped(&mut self, entries: u64) {
        self.lagging_blocks = self.lagging_blocks.saturating_add(entries);
    }

    pub fn memory(&self) -> usize {
        self.parts.len() * 2 * size_of::<Part>()
    }

    /// Any segment may count differently now.
    pub fn outdate(&mut self) {
        self.parts.entry(0).or_default();
        self.note_changed(0..=u64::MAX);
        self.outdated = self.queue.len();
    }

    pub fn note_changed(&mut self, numbers: RangeInclusive<u64>) {
        let first = self.first_of(*numbers.start());
        for (&first, part) in self.parts.range_mut(first..=*numbers.end()) {
            if !std::mem::replace(&mut part.is_queued, true) {
                self.queue.push_back(first);
            }
        }
    }

    /// The garbage of a segment that has left the list must not count any longer, because its bytes do not.
    pub fn note_removed(&mut self, number: u64) {
        let first = self.first_of(number);
        if self.parts.get(&first).is_none_or(|part| !part.is_queued || part.figures != Figures::default()) {
            self.take(first);
            self.queue_first(first);
        }
    }

    fn first_of(&self, number: u64) -> u64 {
        self.parts.range(..=number).next_back().map_or(0, |(first, _)| *first)
    }

    /// The first number of the next part.
    fn after(&self, first: u64) -> Option<u64> {
        self.parts.range((Bound::Excluded(first), Bound::Unbounded)).next().map(|(next, _)| *next)
    }

    fn numbers(&self, first: u64) -> RangeInclusive<u64> {
        first..=self.after(first).map_or(u64::MAX, |next| next - 1)
    }

    /// Begins a part without figures.
    fn queue_first(&mut self, first: u64) {
        self.parts.insert(first, Part { is_queued: true, ..Part::default() });
        self.queue.push_front(first);
        self.outdated += usize::from(self.outdated > 0);
    }

    /// The queue may still name parts that were joined, or were queued twice.
    fn next_queued(&mut self) -> Option<u64> {
        loop {
            let first = self.queue.pop_front()?;
            self.outdated = self.outdated.saturating_sub(1);
            if self.parts.get(&first).is_some_and(|part| part.is_queued) {
                return Some(first);
            }
        }
    }

    fn take(&mut self, first: u64) {
        if let Some(part) = self.parts.remove(&first) {
            self.count(&part, u64::wrapping_sub);
        }
    }

    fn put(&mut self, first: u64, part: Part) {
        self.count(&part, u64::wrapping_add);
        self.parts.insert(first, part);
    }

    fn count(&mut self, part: &Part, apply: fn(u64, u64) -> u64) {
        self.data = self.data.combine(part.figures, apply);
        for &(root, bytes) in &part.pinned_bytes {
            match apply(self.pinned_bytes(root), bytes) {
                0 => self.pinned_bytes.remove(&root),
                sum => self.pinned_bytes.insert(root, sum),
            };
        }
    }
}

impl State {
    fn part_lines(&self) -> usize {
        (self.policy.slice_lines() / PARTS_PER_SLICE).max(PART_LINES_MIN)
    }

    /// Whether one slice has all lines.
    fn is_list_short(&self) -> bool {
        self.segments.all_lines().len() <= self.policy.slice_lines()
    }

    /// Adds up the changed parts: all of a short list, and otherwise a slice.
    pub(super) fn add_up_changes(&mut self) {
        let (is_short, is_large) = (self.is_list_short(), self.is_large());
        if std::mem::replace(&mut self.ledger.is_large, is_large) != is_large || is_short {
            self.ledger.outdate();
        }
        self.ledger.index = self.index_figures();
        self.add_up_parts(if is_short { usize::MAX } else { self.policy.slice_lines() });
    }

    /// Returns whether any part is left.
    fn add_up_parts(&mut self, lines_max: usize) -> bool {
        let mut lines = 0;
        while lines < lines_max
            && let Some(first) = self.ledger.next_queued()
        {
            self.ledger.take(first);
            self.resize_part(first);
            let (mut part, numbers) = (Part::default(), self.ledger.numbers(first));
            lines += self.segments.lines_in(&numbers).len().max(1);
            for one in self.stored_in(&numbers) {
                self.add_segment(&mut part, &one);
                lines += one.members;
            }
            self.ledger.put(first, part);
        }
        #[cfg(test)]
        {
            self.ledger.summed_lines += lines as u64;
        }
        let ledger = &mut self.ledger;
        if ledger.queue.is_empty() {
            ledger.lagging_blocks = 0;
        }
        !ledger.queue.is_empty()
    }

    /// Joins a small part with the next one, or cuts off the rest of a large one.
    fn resize_part(&mut self, first: u64) {
        let (size, ledger) = (self.part_lines(), &mut self.ledger);
        if let Some(next) = ledger.after(first)
            && self.segments.lines_in(&ledger.numbers(first)).len() < size / 2
        {
            ledger.take(next);
        }
        let lines = self.segments.lines_in(&ledger.numbers(first));
        if lines.len() > 2 * size {
            ledger.queue_first(lines[size].number);
        }
    }

    fn index_figures(&self) -> Figures {
        let own = || self.segments.index.values().filter(|one| self.segments.is_own(one.name.number));
        let stays = |one: &&IndexSegment| one.live > 0 || self.pins.last_that_needs(one.name.number, one.held) > 0;
        let (garbage, allowed) = garbage_and_allowance(&self.policy, &self.roots, &self.unpinned_index(), true);
        let compactable = if self.damage.is_empty() { garbage.saturating_sub(allowed) } else { 0 };
        let add = |sum: u64, one: &IndexSegment| sum.saturating_add(one.bytes);
        Figures {
            counted_bytes: own().filter(stays).fold(0, add).saturating_sub(compactable),
            held_bytes: own().filter(|one| one.held > 0).fold(0, add),
            ..Figures::default()
        }
    }

    fn add_segment(&self, part: &mut Part, one: &Stored) {
        let add = |sum: &mut u64, more: u64| *sum = sum.wrapping_add(more);
        let (figures, line, bytes) = (&mut part.figures, &one.line, one.line.bytes);
        let live = line.live_share(bytes);
        part.has_segments = true;
        match one.needed {
            Some(needed) => add(&mut figures.held_bytes, line.share(needed, bytes).saturating_sub(live)),
            None if line.held > 0 => add(&mut figures.held_bytes, bytes),
            None if line.live > 0 && one.is_pinned => {
                add(&mut figures.pinned_garbage_bytes, bytes.saturating_sub(live));
            }
            None => {}
        }
        let kept = if one.is_pinned && one.needed.is_none() { bytes } else { kept_bytes(one) };
        let is_victim = kept as f64 <= bytes as f64 * LIVE_PART_MAX;
        // A fresh one can be packed only after the next checkpoint.
        if line.number >= self.roots.root.border || !self.keeps(one) || is_victim && one.is_packed && line.fresh {
            return;
        }
        add(&mut figures.counted_bytes, bytes);
        add(&mut figures.garbage_bytes, bytes - kept);
        add(&mut figures.doubtful_bytes, if kept < bytes { doubtful_bytes(one) } else { 0 });
        add(&mut figures.reclaimable_bytes, if is_victim { bytes - kept } else { 0 });
        part.gain_ratio = part.gain_ratio.max((bytes - kept) as f32 / kept.max(1) as f32);
        let pins = self.pins.all();
        if let Some(pin) = pins.get(pins.partition_point(|pin| pin.border <= one.oldest)) {
            match part.pinned_bytes.last_mut() {
                Some((root, sum)) if *root == pin.segment.number => add(sum, kept),
                _ => part.pinned_bytes.push((pin.segment.number, kept)),
            }
        }
    }

    /// A short list, or else parts with about half a slice of lines, spread evenly from a varying offset. Returns their numbers in
    /// ascending order, and one in how many parts they are.
    pub(super) fn sample(&mut self, of: Sample) -> (Vec<RangeInclusive<u64>>, usize) {
        if self.is_list_short() {
            return (vec![RangeInclusive::new(0, u64::MAX)], 1);
        }
        let (border, count) = (self.roots.root.border, self.policy.slice_lines() / 2 / self.part_lines());
        let ledger = &mut self.ledger;
        ledger.samples += 1;
        let is_eligible = |part: &Part| match of {
            Sample::Lines => true,
            Sample::Segments | Sample::Victims => part.has_segments,
            Sample::Doubtful => part.figures.doubtful_bytes > 0,
        };
        let eligible = || ledger.parts.iter().filter(|(_, part)| is_eligible(part));
        let stride = eligible().count().div_ceil(count).max(1);
        let offset = first_word(ledger.samples) as usize % stride;
        let mut firsts: Vec<u64> = eligible().skip(offset).step_by(stride).map(|(first, _)| *first).collect();
        if of == Sample::Victims {
            let ranked =
                |(&first, part): (_, &Part)| (score(part.gain_ratio.into(), border.saturating_sub(first)), first);
            let mut best: Vec<(f64, u64)> = eligible().filter(|(_, part)| part.gain_ratio > 0.0).map(ranked).collect();
            if best.len() > count {
                best.select_nth_unstable_by(count, |a, b| b.0.total_cmp(&a.0));
            }
            firsts.extend(best.into_iter().take(count).map(|(_, first)| first));
            firsts.sort_unstable();
            firsts.dedup();
        }
        (firsts.into_iter().map(|first| ledger.numbers(first)).collect(), stride)
    }
}

impl Index {
    /// Whether [`Index::add_up`] has work.
    pub(crate) fn has_lagging_figures(&self) -> bool {
        !self.state().ledger.queue.is_empty()
    }

    /// Brings the figures of a long list up to date, one slice at a time.
    pub(crate) async fn add_up(&self) {
        while self.state().add_up_parts(self.policy.slice_lines()) {
            yield_now().await;
        }
    }
}
