//! Which pages of the live list a checkpoint rewrites, and which corrections it appends (docs/design/index.md#corrections). Pure.

use super::format::{
    CorrectionPage, CorrectionRow, LIVE_COLUMNS, LIVE_NUMBER, LivePage, LiveRow, PAGE_ALIGN, PageRef, Root, Size,
};
use super::plan::Policy;
use super::segments::{NEW, NextList, Segments};
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// The sweep rewrites so many times the new corrections, which keeps all of them at about half of the list.
const SWEEP_FACTOR: u64 = 2;
/// Hardly any line takes more.
const LINE_BYTES_MAX: usize = 64;

/// A stretch of the new list.
pub(super) enum Part {
    Kept(LivePage),
    Written(Vec<LiveRow>),
}

/// The pages of a checkpoint's live list.
#[derive(Default)]
pub(super) struct ListPlan {
    pub parts: Vec<Part>,
    pub kept_corrections: Vec<CorrectionPage>,
    /// The new ones, by column and number.
    pub corrections: [Vec<CorrectionRow>; LIVE_COLUMNS],
    /// Pages of the installed root that the new one does not have.
    pub freed: Vec<PageRef>,
}

/// Index segments that are emptied.
#[derive(Default)]
pub(super) struct Moved {
    pub victims: BTreeSet<u64>,
    /// Their correction pages, each with the numbers on it. `None`: it is lost.
    pub corrections: Vec<(CorrectionPage, Option<Vec<u64>>)>,
}

/// Divides rows into pages.
pub(super) fn paginate<const N: usize>(mut rows: &[[u64; N]], bytes_max: usize) -> impl Iterator<Item = &[[u64; N]]> {
    std::iter::from_fn(move || {
        let mut size = Size::default();
        let fitting = rows.iter().take_while(|row| {
            size.add(row);
            size.bytes() <= bytes_max
        });
        rows.split_off(..fitting.count().max(1))
    })
}

pub(super) struct ListPlanner<'a> {
    policy: &'a Policy,
    root: &'a Root,
    segments: &'a Segments,
    next: &'a NextList,
    /// For each list page, or for the empty list.
    is_rewritten: Vec<bool>,
}

impl<'a> ListPlanner<'a> {
    pub fn new(policy: &'a Policy, root: &'a Root, segments: &'a Segments, next: &'a NextList) -> Self {
        Self { policy, root, segments, next, is_rewritten: vec![false; root.live.len().max(1)] }
    }

    pub fn plan(mut self, moved: &Moved) -> ListPlan {
        let (root, budget) = (self.root, self.policy.list_bytes());
        for (at, live) in root.live.iter().enumerate() {
            self.is_rewritten[at] = moved.victims.contains(&live.page.number);
        }
        for (lost, _) in moved.corrections.iter().filter(|(_, numbers)| numbers.is_none()) {
            root.corrected_by(lost).for_each(|at| self.is_rewritten[at] = true);
        }
        let (changed, mut spent) = (self.changed_pages(), 0);
        if changed.iter().map(|&at| self.cost(at)).sum::<u64>() <= budget {
            spent += changed.into_iter().map(|at| self.rewrite(at)).sum::<u64>();
        }
        let mut corrections = self.corrections(moved);
        let pages = corrections.iter().flat_map(|rows| paginate(rows, self.policy.list_page_bytes()));
        let bytes: u64 = pages.map(|rows| (Size::of(rows).bytes() as u64).next_multiple_of(PAGE_ALIGN)).sum();
        spent += self.sweep((SWEEP_FACTOR * bytes).min(budget.saturating_sub(spent)));
        self.join(budget.saturating_sub(spent));
        for rows in &mut corrections {
            rows.retain(|[number, _]| !self.is_rewritten[root.page_of(*number)]);
        }
        self.finish(ListPlan { corrections, ..ListPlan::default() }, &moved.victims)
    }

    /// The numbers that belong on a page.
    fn numbers(&self, at: usize) -> RangeInclusive<u64> {
        let first = if at == 0 { 0 } else { self.root.live[at].first };
        first..=self.root.live.get(at + 1).map_or(u64::MAX, |next| next.first - 1)
    }

    /// About what rewriting a page adds to the checkpoint.
    fn cost(&self, at: usize) -> u64 {
        self.root.live.get(at).filter(|_| !self.is_rewritten[at]).map_or(0, |live| live.page.footprint())
    }

    /// Returns the cost.
    fn rewrite(&mut self, at: usize) -> u64 {
        let cost = self.cost(at);
        self.is_rewritten[at] = true;
        cost
    }

    /// Lines that the installed root has, and the next one has not.
    fn removed(&self) -> impl Iterator<Item = u64> + use<'a> {
        let segments = self.segments;
        self.next.removed.iter().copied().filter(|&it| segments.line(it).is_none_or(|line| line.unsaved & NEW == 0))
    }

    /// Pages that gain a line, or lose their last one, are rewritten in any case.
    fn changed_pages(&mut self) -> Vec<usize> {
        let mut changed: Vec<usize> = self.removed().map(|number| self.root.page_of(number)).collect();
        changed.dedup();
        for &at in &changed {
            self.is_rewritten[at] |= self.segments.next_lines(self.next, self.numbers(at)).next().is_none();
        }
        for one in self.next.changed.iter().filter(|one| one.line.unsaved != 0) {
            let at = self.root.page_of(one.line.number);
            self.is_rewritten[at] |= one.line.unsaved & NEW != 0;
            changed.extend((changed.last() != Some(&at)).then_some(at));
        }
        changed.sort_unstable();
        changed.dedup();
        changed
    }

    /// What the pages that stay would miss.
    fn corrections(&self, moved: &Moved) -> [Vec<CorrectionRow>; LIVE_COLUMNS] {
        let kept_page = |number: u64| {
            let at = self.root.page_of(number);
            self.root.live.get(at).filter(|_| !self.is_rewritten[at])
        };
        let mut columns: [Vec<CorrectionRow>; LIVE_COLUMNS] = Default::default();
        columns[LIVE_NUMBER].extend(self.removed().filter(|&it| kept_page(it).is_some()).map(|number| [number, 0]));
        for one in self.next.changed.iter().filter(|one| kept_page(one.line.number).is_some()) {
            let row = one.row();
            for column in (0..LIVE_COLUMNS).filter(|column| one.line.unsaved >> column & 1 == 1) {
                columns[column].push([one.line.number, row[column]]);
            }
        }
        for (old, numbers) in &moved.corrections {
            let applies = |number: &&u64| kept_page(**number).is_some_and(|live| old.page.is_newer_than(&live.page));
            for &number in numbers.iter().flatten().filter(applies) {
                match (old.column, self.segments.next_lines(self.next, number..=number).next()) {
                    (LIVE_NUMBER, None) => columns[LIVE_NUMBER].push([number, 0]),
                    (LIVE_NUMBER, Some(_)) | (_, None) => {}
                    (column, Some(line)) => columns[column].push([number, self.segments.row(line)[column]]),
                }
            }
        }
        for rows in &mut columns {
            rows.sort_unstable();
            rows.dedup();
        }
        columns
    }

    /// Rewrites the pages that keep the oldest corrections alive: at least one, and about so many bytes. Returns the cost.
    fn sweep(&mut self, bytes: u64) -> u64 {
        let (root, mut spent) = (self.root, 0);
        for at in root.corrections.iter().flat_map(|correction| root.corrected_by(correction)) {
            spent += self.rewrite(at);
            if spent >= bytes.max(1) {
                break;
            }
        }
        spent
    }

    /// If the list has many small pages, joins neighbours: at least two, and about so many bytes.
    fn join(&mut self, bytes: u64) {
        let (pages, mut spent) = (&self.root.live, 0);
        let rows = |pages: &[LivePage]| pages.iter().map(|page| page.rows as usize).sum::<usize>();
        let rows_per_page = self.policy.list_page_bytes().div_ceil(LINE_BYTES_MAX);
        if pages.len() > 4 + 2 * (rows(pages) / rows_per_page) {
            for (at, _) in pages.windows(2).enumerate().filter(|(_, pair)| rows(pair) <= rows_per_page) {
                spent += self.rewrite(at) + self.rewrite(at + 1);
                if spent >= bytes.max(1) {
                    break;
                }
            }
        }
    }

    fn finish(&self, mut plan: ListPlan, victims: &BTreeSet<u64>) -> ListPlan {
        for (at, &is_rewritten) in self.is_rewritten.iter().enumerate() {
            let old = self.root.live.get(at).copied();
            if !is_rewritten {
                plan.parts.extend(old.map(Part::Kept));
                continue;
            }
            plan.freed.extend(old.map(|old| old.page));
            let rows = self.segments.next_lines(self.next, self.numbers(at)).map(|line| self.segments.row(line));
            match plan.parts.last_mut() {
                Some(Part::Written(before)) => before.extend(rows),
                _ => plan.parts.push(Part::Written(rows.collect())),
            }
        }
        for old in &self.root.corrections {
            // From the end, because the sweep begins at the start.
            let applies = self.root.corrected_by(old).rev().any(|at| !self.is_rewritten[at]);
            match applies && !victims.contains(&old.page.number) {
                true => plan.kept_corrections.push(*old),
                false => plan.freed.push(old.page),
            }
        }
        plan
    }
}

impl Root {
    /// The position of the list page on which a number belongs; 0 if there is none.
    pub(super) fn page_of(&self, number: u64) -> usize {
        self.live.partition_point(|page| page.first <= number).saturating_sub(1)
    }

    /// Positions of the list pages to which a correction page may apply.
    fn corrected_by(&self, correction: &CorrectionPage) -> impl DoubleEndedIterator<Item = usize> {
        let is_older = |at: &usize| self.live.get(*at).is_some_and(|live| correction.page.is_newer_than(&live.page));
        (self.page_of(correction.first)..=self.page_of(correction.last)).filter(is_older)
    }
}
