//! Which lines a checkpoint changes (docs/design/index.md#the-live-list). The work is proportional to those, not to the list.

use super::{Line, Segments};
use crate::index::format::{IndexSegment, LIVE_NUMBER, LiveRow};
use crate::index::pins::Pins;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use xsan_types::SegmentName;

/// In [`Line::unsaved`]: no page has the line.
pub(in crate::index) const NEW: u16 = 1 << LIVE_NUMBER;

/// One bit for each column in which two rows differ.
pub(super) fn differences(a: &LiveRow, b: &LiveRow) -> u16 {
    (0..a.len()).fold(0, |mask, column| mask | u16::from(a[column] != b[column]) << column)
}

/// What a root needs to know of all lines. The sums wrap, so that they stay reversible in a damaged list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::index) struct Tally {
    /// Entries of the trees. The other fields count lines.
    pub entries: u64,
    pub held: u64,
    pub aged: u64,
    pub packed: u64,
    /// Stored segments with live blocks that may be plain.
    pub plain: u64,
}

impl Tally {
    pub fn add(&mut self, line: &Line) {
        self.apply(line, u64::wrapping_add);
    }

    pub fn remove(&mut self, line: &Line) {
        self.apply(line, u64::wrapping_sub);
    }

    fn apply(&mut self, line: &Line, apply: impl Fn(u64, u64) -> u64) {
        self.entries = apply(self.entries, if line.is_pack() { 0 } else { line.live });
        self.held = apply(self.held, (line.held > 0).into());
        self.aged = apply(self.aged, (line.touched > 0).into());
        self.packed = apply(self.packed, (line.pack > 0).into());
        self.plain = apply(self.plain, (!line.is_member() && line.live > 0 && line.has_plain_blocks()).into());
    }
}

/// The lines that checkpoints must look at, beside those whose counts change.
#[derive(Default)]
pub(super) struct Pending {
    /// For the next one: they are new or changed, or only the border keeps them.
    pub due: BTreeSet<u64>,
    /// Their age or holes have changed, which can wait.
    pub minor: BTreeSet<u64>,
    /// Lines of the installed root that a new clone has left out.
    pub forgotten: Vec<u64>,
    /// Every held line is needed by one of these. `None`: not known.
    holders: Option<Pins>,
    /// The installed checkpoint has postponed changes.
    is_behind: bool,
}

/// A line as a checkpoint will write it.
pub(in crate::index) struct Changed {
    pub line: Line,
    holes: u64,
}

impl Changed {
    pub fn row(&self) -> LiveRow {
        self.line.row(self.holes)
    }
}

/// How the live list of a checkpoint differs from the one in memory.
#[derive(Default)]
pub(in crate::index) struct NextList {
    /// By number.
    pub changed: Vec<Changed>,
    /// Numbers of the lines that it leaves out, in order.
    pub removed: Vec<u64>,
    /// Names that are no longer stored.
    pub dropped: Vec<SegmentName>,
    pub tally: Tally,
    /// See [`Pending`].
    holders: Option<Pins>,
    is_behind: bool,
}

impl NextList {
    fn append(&mut self, more: Self) {
        self.changed.extend(more.changed);
        self.changed.sort_by_key(|one| one.line.number);
        self.removed.extend(more.removed);
        self.removed.sort_unstable();
        self.dropped.extend(more.dropped);
        self.tally = more.tally;
    }
}

/// What is undecided, or unknown to the checkpoint, stays whatever the trees say.
fn is_needed(line: &Line, border: u64) -> bool {
    line.live > 0 || line.fresh || line.number >= border
}

/// The pack of a member, and what the member adds to its visible count or takes from it, wrapping.
fn visible_in_pack(line: &Line, sign: i32) -> Option<(u64, u32)> {
    line.is_member().then(|| (line.pack, (line.referenced() as u32).wrapping_mul(sign as u32)))
}

impl Segments {
    /// Whether the installed checkpoint has left changes to the next one.
    pub fn is_behind(&self) -> bool {
        self.pending.is_behind
    }

    /// Finds the released lines whose removal an earlier owner has postponed.
    pub fn resume_releases(&mut self, pins: &Pins) {
        let has_any = self.pending.holders.is_none() && self.released(pins).next().is_some();
        self.pending.is_behind |= has_any;
    }

    /// The list under changed counts, with at most `bulk_max` minor changes and as many released lines.
    /// `Err`: a counted segment that is not listed.
    pub fn next(
        &self,
        border: u64,
        counts: &BTreeMap<u64, i64>,
        pins: &Pins,
        bulk_max: usize,
    ) -> Result<NextList, u64> {
        let Pending { due, minor, forgotten, .. } = &self.pending;
        let mut numbers: Vec<u64> = self.released(pins).take(bulk_max).collect();
        let holders = (numbers.len() < bulk_max).then(|| pins.clone());
        let is_behind = holders.is_none() || minor.len() > bulk_max;
        numbers.extend(counts.keys().chain(self.leaving.keys()).chain(due).chain(minor.iter().take(bulk_max)));
        numbers.sort_unstable();
        numbers.dedup();

        let changed = Vec::with_capacity(numbers.len());
        let mut next = NextList { changed, tally: self.tally, holders, is_behind, ..NextList::default() };
        let (mut counts, mut packs, mut from) = (counts.iter().peekable(), Vec::new(), 0);
        for number in numbers {
            let change = counts.next_if(|(counted, _)| **counted == number).map(|(_, change)| *change);
            let Some(old) = self.seek(&mut from, number).filter(|line| !line.is_pack()) else {
                if change.is_some() {
                    return Err(number);
                }
                packs.push((number, 0));
                continue;
            };
            let mut line = Line { live: old.live.checked_add_signed(change.unwrap_or(0)).ok_or(number)?, ..*old };
            if let Some(member) = self.leaving.get(&number) {
                next.dropped.extend((!old.is_member()).then(|| self.name(old)));
                line.forward(member);
            }
            line.held = if is_needed(&line, border) { 0 } else { pins.last_that_needs(number, line.held) };
            packs.extend(old.is_member().then_some((old.pack, old.live.wrapping_neg())));
            packs.extend(line.is_member().then_some((line.pack, line.live)));
            self.decide(&mut next, old, line, is_needed(&line, border) || line.held > 0);
        }
        let mut more = self.next_packs(&next, packs, border);
        more.removed.extend(forgotten.iter().filter(|number| self.line(**number).is_none()));
        next.append(more);
        Ok(next)
    }

    /// Lines that are held for pins which are gone. The list is searched only after a release.
    fn released(&self, pins: &Pins) -> impl Iterator<Item = u64> {
        let is_known = self.pending.holders.as_ref().is_some_and(|known| pins.all().starts_with(known.all()));
        let lines = if is_known || self.tally.held == 0 { &[] } else { &self.lines[..] };
        let held = lines.iter().filter(|line| line.held > 0 && !line.is_pack());
        held.filter(|line| pins.last_that_needs(line.number, line.held) == 0).map(|line| line.number)
    }

    /// What follows for packs from the changes of their `members`. `changes`: wrapping differences of their counts.
    fn next_packs(&self, members: &NextList, mut changes: Vec<(u64, u64)>, border: u64) -> NextList {
        let (mut next, mut from) = (NextList { tally: members.tally, ..NextList::default() }, 0);
        let joining: BTreeSet<(u64, u64)> = self.leaving.values().map(|one| (one.pack, one.number)).collect();
        changes.sort_unstable_by_key(|(pack, _)| *pack);
        for changes in changes.chunk_by(|a, b| a.0 == b.0) {
            let number = changes[0].0;
            let Some(old) = self.seek(&mut from, number).filter(|line| line.is_pack()) else { continue };
            let live = changes.iter().fold(old.live, |live, (_, change)| live.wrapping_add(*change));
            let (mut line, mut held) = (Line { live, held: 0, ..*old }, None);
            if !is_needed(&line, border) {
                let all =
                    [&self.members, &joining].into_iter().flat_map(|set| set.range((number, 0)..(number, number)));
                let kept = all.flat_map(|&(_, member)| self.next_lines(members, member..=member));
                held = kept.filter(|member| member.pack == number).map(|member| member.held).max();
                line.held = held.unwrap_or(0);
            }
            self.decide(&mut next, old, line, is_needed(&line, border) || held.is_some());
        }
        next
    }

    fn decide(&self, next: &mut NextList, old: &Line, mut line: Line, is_kept: bool) {
        next.tally.remove(old);
        if is_kept {
            let holes = self.missing.get(line.number);
            line.unsaved |= differences(&old.row(holes), &line.row(holes));
            next.tally.add(&line);
            next.changed.push(Changed { line, holes });
        } else {
            next.removed.push(line.number);
            next.dropped.extend((!line.is_member()).then(|| self.name(&line)));
        }
    }

    /// Finds a line at or behind position `from`, and moves that there. Near lines take few cache misses.
    fn seek(&self, from: &mut usize, number: u64) -> Option<&Line> {
        let (rest, mut span) = (&self.lines[*from..], 1);
        while rest.get(span).is_some_and(|line| line.number < number) {
            span *= 2;
        }
        *from += rest[..span.min(rest.len())].partition_point(|line| line.number < number);
        self.lines.get(*from).filter(|line| line.number == number)
    }

    /// The lines that a checkpoint has in a range of numbers.
    pub fn next_lines<'a>(
        &'a self,
        next: &'a NextList,
        numbers: RangeInclusive<u64>,
    ) -> impl Iterator<Item = &'a Line> {
        let (first, last) = numbers.into_inner();
        let lines = self.lines[self.lines.partition_point(|line| line.number < first)..].iter();
        let changed = &next.changed[next.changed.partition_point(|one| one.line.number < first)..];
        let mut changed = changed.iter().map(|one| &one.line).peekable();
        let mut removed = next.removed[next.removed.partition_point(|number| *number < first)..].iter().peekable();
        lines.take_while(move |line| line.number <= last).filter_map(move |line| {
            while removed.next_if(|number| **number < line.number).is_some() {}
            let line = changed.next_if(|new| new.number == line.number).unwrap_or(line);
            (removed.peek() != Some(&&line.number)).then_some(line)
        })
    }

    /// The checkpoint with this list counts now.
    pub fn install(&mut self, next: &NextList, index: BTreeMap<u64, IndexSegment>) {
        for name in &next.dropped {
            self.missing.remove(name.number);
        }
        // A removed member has no live block, but may have had one until now.
        let removed = next.removed.iter().filter_map(|number| self.line(*number));
        let mut visible: Vec<(u64, u32)> = removed.filter_map(|line| visible_in_pack(line, -1)).collect();
        let mut at = 0;
        for written in &next.changed {
            if let Some(old) = self.seek(&mut at, written.line.number) {
                visible.extend(visible_in_pack(old, -1));
                self.install_line(at, written);
                visible.extend(visible_in_pack(&self.lines[at], 1));
            }
        }
        self.change_visible(visible);
        self.remove_lines(&next.removed);
        (self.pending.holders, self.pending.is_behind) = (next.holders.clone(), next.is_behind);
        self.pending.forgotten = Vec::new();
        let mut leaving = std::mem::take(&mut self.leaving);
        leaving.retain(|number, member| self.line(*number).is_some_and(|line| line.pack != member.pack));
        self.leaving = leaving;
        let before = std::mem::replace(&mut self.index, index);
        for (number, segment) in &mut self.index {
            // The present holes, not those at the time of the build.
            if let Some(known) = before.get(number) {
                segment.holes = known.holes;
            }
            let holes = if self.origins.is_own(*number) { segment.holes } else { 0 };
            self.missing.set(*number, segment.name.pg, holes);
        }
        for number in before.keys().filter(|number| !self.index.contains_key(number)) {
            self.missing.remove(*number);
        }
        self.add_up();
    }

    fn change_visible(&mut self, mut changes: Vec<(u64, u32)>) {
        changes.sort_unstable_by_key(|(pack, _)| *pack);
        let mut at = 0;
        for (pack, change) in changes {
            if self.seek(&mut at, pack).is_some_and(Line::is_pack) {
                self.change(at, |line| line.visible = line.visible.wrapping_add(change));
            }
        }
    }

    fn install_line(&mut self, at: usize, written: &Changed) {
        self.count(at, -1);
        let (line, number) = (&mut self.lines[at], written.line.number);
        self.tally.remove(line);
        (line.live, line.held) = (written.line.live, written.line.held);
        if let Some(member) = self.leaving.get(&number).filter(|member| member.pack == written.line.pack) {
            self.members.remove(&(line.pack, number));
            self.members.insert((member.pack, number));
            line.forward(member);
        }
        if written.line.is_cold {
            line.needs_shards = false;
            self.missing.remove(number);
        }
        self.tally.add(line);
        // It may have changed while the checkpoint was built.
        line.unsaved = differences(&line.row(self.missing.get(number)), &written.row());
        self.pending.due.remove(&number);
        self.pending.minor.remove(&number);
        self.count(at, 1);
        self.schedule(at);
    }

    /// `numbers` are in order. Only the lines behind the first one move.
    pub(super) fn remove_lines(&mut self, numbers: &[u64]) {
        let (mut at, mut positions) = (0, Vec::with_capacity(numbers.len()));
        for &number in numbers {
            let Some(&line) = self.seek(&mut at, number) else { continue };
            self.tally.remove(&line);
            self.count(at, -1);
            self.members.remove(&(line.pack, number));
            self.pending.due.remove(&number);
            self.pending.minor.remove(&number);
            positions.push(at);
            at += 1;
        }
        for (before, &at) in positions.iter().enumerate() {
            let end = positions.get(before + 1).copied().unwrap_or(self.lines.len());
            self.lines.copy_within(at + 1..end, at - before);
        }
        self.lines.truncate(self.lines.len() - positions.len());
    }
}
