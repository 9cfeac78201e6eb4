//! What a checkpoint merges and compacts (docs/design/index.md#merging). Pure.
//!
//! A small index is merged in one checkpoint. A large one takes the delta as a run, and does one bounded [`Step`] beside it.

use super::delta::Delta;
use super::format::{IndexSegment, LIVE_PAGE_BYTES_MAX, PAGE_ALIGN, TREE_PAGE_BYTES_MAX, TREES_MAX, Tree};
use super::pages::Roots;
use std::collections::BTreeSet;
use xsan_types::BLOCK_BYTES;

/// When a checkpoint does what. The defaults need no tuning: simulated volumes are too small for them.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// Merging into the base may always rewrite so much…
    pub rewrite_bytes_free: u64,
    /// …or so many times the size of the delta.
    pub rewrite_factor: u64,
    /// A run goes into the next older tree when it is this part of it.
    pub runs_divisor: u64,
    /// All runs go into the base from this part of it, if space is short and only a merge frees it.
    pub runs_divisor_short: u64,
    /// Garbage that does not matter.
    pub garbage_bytes_free: u64,
    /// Index segments that do not matter, however empty.
    pub segments_free: u64,
    /// Largest page of a tree.
    pub page_bytes_max: usize,
    /// What one checkpoint may read or write to merge or compact, beside its delta.
    pub step_bytes: u64,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            rewrite_bytes_free: 8 << 20,
            rewrite_factor: 4,
            runs_divisor: 4,
            // An entry of 16 bytes hides a block of 4096: four times what is written anew.
            runs_divisor_short: 64,
            garbage_bytes_free: 4 << 20,
            segments_free: 32,
            page_bytes_max: TREE_PAGE_BYTES_MAX,
            step_bytes: 8 << 20,
        }
    }
}

/// What a checkpoint does beside writing what is new: merging runs, and moving pages out of index segments that hold much garbage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Upkeep {
    /// Whatever is due.
    #[default]
    Due,
    /// The same, and more of what runs hide is let go of: space is short.
    Space,
    /// Nothing that can wait for the next checkpoint, because a guest waits for this one. It costs what is new, not what the
    /// volume holds.
    Later,
    /// All trees become one. In a large index, that takes the steps of further checkpoints.
    All,
}

/// While a guest waits, trees go into the base only if all of them have no more than this part of what any checkpoint may rewrite.
const QUICK_DIVISOR: u64 = 8;
/// About the bytes of an entry in a tree.
const ENTRY_BYTES: u64 = 16;
/// More than the corrections of an age, of holes and of a removal take together.
const BULK_LINE_BYTES: u64 = 32;
/// A slice is this fraction of a bulk, and has at least so many lines.
const SLICE_DIVISOR: usize = 4;
const SLICE_LINES_MIN: usize = 64;
/// Index segments are compacted when their garbage exceeds this fraction of the live pages: normally, and when space is short.
const GARBAGE_DIVISOR: u64 = 3;
const GARBAGE_DIVISOR_SHORT: u64 = 16;
/// Each checkpoint replaces about this much beside the live list, so compaction cannot get below it.
const GARBAGE_BYTES_MIN: u64 = 16 * PAGE_ALIGN;

/// Work on the trees that the delta does not touch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Moves the lowest addresses of the run at this position into the next older tree.
    Merge(usize),
    /// Moves the pages out of [`Plan::victims`].
    Compact,
}

/// What to do with the trees.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// Runs, newest first, that are merged with the delta.
    pub runs: usize,
    /// Whether all of it goes into the base.
    pub into_base: bool,
    /// Index segments that are emptied.
    pub victims: BTreeSet<u64>,
    pub step: Option<Step>,
    /// Later steps move all runs of the new root into the base.
    pub drains_all: bool,
}

/// What a plan depends on, beside the delta.
pub(super) struct Planner<'a> {
    pub policy: &'a Policy,
    pub roots: &'a Roots,
    pub upkeep: Upkeep,
    /// The volume's own index segments that no pin holds. Compacting others frees nothing.
    pub unpinned: Vec<IndexSegment>,
    /// Index segments that must be emptied, however full they are.
    pub unwanted: BTreeSet<u64>,
    /// The checkpoint will be pinned, and would keep its garbage for the lifetime of the pin.
    pub prepares_pin: bool,
    /// No step is done, because somebody waits or the last one has failed.
    pub is_hurried: bool,
    pub is_pool_full: bool,
    /// The cleaner copies instead of packing, so its victims are freed only by a merge.
    pub frees_by_merging: bool,
}

fn bytes_of(trees: &[Tree]) -> u64 {
    trees.iter().map(|tree| tree.page_bytes).sum()
}

impl Policy {
    /// What one checkpoint may rewrite of the live list (docs/design/index.md#corrections).
    pub(super) fn list_bytes(&self) -> u64 {
        (self.step_bytes / 4).max(PAGE_ALIGN)
    }

    /// How many lines one checkpoint takes of each kind of change that can wait.
    pub(super) fn bulk_lines(&self) -> usize {
        (self.list_bytes() / BULK_LINE_BYTES) as usize
    }

    /// How many lines are added up, or searched for victims, under one lock.
    pub(super) fn slice_lines(&self) -> usize {
        (self.bulk_lines() / SLICE_DIVISOR).max(SLICE_LINES_MIN)
    }

    /// The largest page of the live list. It shrinks with those of trees, so that small volumes can have long lists.
    pub(super) fn list_page_bytes(&self) -> usize {
        if self.page_bytes_max < TREE_PAGE_BYTES_MAX { self.page_bytes_max } else { LIVE_PAGE_BYTES_MAX }
    }

    /// Whether one checkpoint cannot merge all trees.
    pub(super) fn is_large(&self, roots: &Roots) -> bool {
        roots.tree_bytes() > self.step_bytes / 2
    }

    /// Whether another delta could be written only together with a run that exceeds a step.
    pub(super) fn is_congested(&self, roots: &Roots) -> bool {
        roots.root.trees.len() == TREES_MAX && roots.root.trees[0].page_bytes > self.step_bytes
    }
}

impl Plan {
    /// The delta becomes a run, and no more is read than the limit on trees requires.
    pub fn least(delta: &Delta, roots: &Roots) -> Self {
        let trees = roots.root.trees.len() + usize::from(!delta.is_empty());
        Self { runs: trees.saturating_sub(TREES_MAX), ..Self::default() }
    }

    /// Whether a plan for an empty delta changes anything.
    pub fn has_work(&self) -> bool {
        self.runs > 0 || !self.victims.is_empty() || self.step.is_some() || self.drains_all
    }
}

impl Planner<'_> {
    pub fn plan(&self, delta: &Delta) -> Plan {
        let Self { policy, roots, upkeep, .. } = *self;
        // Pins can keep the list long although the trees are small.
        let moved_max = if roots.live_list_bytes() > policy.step_bytes { policy.step_bytes } else { u64::MAX };
        let Some((base, runs)) = roots.root.trees.split_last() else {
            return Plan { victims: self.with_unwanted(Vec::new(), moved_max), ..Plan::default() };
        };
        let all = Plan { runs: runs.len(), into_base: true, ..Plan::default() };
        let delta_bytes = (delta.len() + delta.zero_count()) as u64 * ENTRY_BYTES;
        let new_bytes = delta_bytes + bytes_of(runs);
        let run_entries: u64 = runs.iter().map(|run| run.entries).sum();
        let zeroed_blocks = roots.zeroed_blocks.saturating_add(delta.zeroed_blocks());
        let leaf_bytes = TREE_PAGE_BYTES_MAX as u64;
        let zeroed_leaves = delta.zero_count() as u64 * 4 + zeroed_blocks / (leaf_bytes / ENTRY_BYTES);
        let touched = (delta.regions() * 2 + zeroed_leaves + run_entries).min(base.page_bytes / leaf_bytes + 1);
        // Each touched leaf is read and written.
        let rewrite = touched * 2 * leaf_bytes;
        let is_large = policy.is_large(roots);
        let fits = !is_large || rewrite + new_bytes <= policy.step_bytes && !roots.is_draining();
        if upkeep == Upkeep::Later {
            // Few pages are no wait, and a small volume that is moved often stays one tree.
            let is_quick = fits && rewrite <= policy.rewrite_bytes_free / QUICK_DIVISOR;
            return if is_quick { all } else { Plan::least(delta, roots) };
        }

        // However few entries they are, what zeroed ranges cover counts as live until they are in the base.
        let is_wanted = upkeep == Upkeep::All
            || zeroed_blocks > 0 && rewrite / BLOCK_BYTES <= zeroed_blocks
            || upkeep == Upkeep::Space
                && self.frees_by_merging
                && new_bytes >= base.page_bytes / policy.runs_divisor_short;
        let is_cheap = rewrite <= policy.rewrite_bytes_free.max(policy.rewrite_factor * new_bytes)
            || new_bytes >= base.page_bytes / policy.runs_divisor;
        let as_run =
            Plan { runs: self.absorbed(runs, delta_bytes).max(Plan::least(delta, roots).runs), ..Plan::default() };
        if !is_large {
            let victims = self.victims(upkeep == Upkeep::Space, moved_max);
            let is_due = is_wanted || is_cheap || upkeep == Upkeep::Space || self.prepares_pin || !victims.is_empty();
            return if is_due { Plan { victims, ..all } } else { as_run };
        }
        let drains_all = is_wanted && new_bytes > 0 && !roots.is_draining();
        let plan = self.with_step(Plan { drains_all, ..as_run });
        if fits && (is_wanted || is_cheap) && plan.step != Some(Step::Compact) && !self.is_pool_full {
            all
        } else {
            plan
        }
    }

    /// How many of the newest runs are of the delta's size, and fit into a step with it.
    fn absorbed(&self, runs: &[Tree], mut bytes: u64) -> usize {
        let joins = |(run, is_draining): &(&Tree, &bool)| {
            let is_similar = run.page_bytes <= 2 * bytes.next_multiple_of(PAGE_ALIGN);
            bytes += run.page_bytes;
            is_similar && bytes <= self.policy.step_bytes && !**is_draining
        };
        runs.iter().zip(&self.roots.draining).take_while(joins).count()
    }

    fn with_step(&self, plan: Plan) -> Plan {
        if self.is_hurried {
            return plan;
        }
        let merge = self.next_merge(plan.runs);
        let victims = self.victims(self.upkeep == Upkeep::Space && merge.is_none(), self.policy.step_bytes);
        match victims.is_empty() || self.policy.is_congested(self.roots) {
            true => Plan { step: merge.map(Step::Merge), ..plan },
            false => Plan { step: Some(Step::Compact), victims, ..plan },
        }
    }

    /// The run to merge next, from position `first` on.
    fn next_merge(&self, first: usize) -> Option<usize> {
        let (trees, draining) = (&self.roots.root.trees, &self.roots.draining);
        let pair_bytes = |at: &usize| bytes_of(&trees[*at..at + 2]);
        let is_due = |at: &usize| {
            let has_grown = trees[*at].page_bytes >= trees[at + 1].page_bytes / self.policy.runs_divisor;
            // Smaller runs are merged with a delta.
            draining[*at] || has_grown && !draining[at + 1] && pair_bytes(at) > self.policy.step_bytes / 2
        };
        let pairs = first..trees.len() - 1;
        match self.is_pool_full {
            true => pairs.filter(|_| self.policy.is_congested(self.roots)).min_by_key(pair_bytes),
            false => pairs.filter(|at| trees.len() + 1 >= TREES_MAX || is_due(at)).min_by_key(pair_bytes),
        }
    }

    /// Index segments to empty, with about `bytes_max` of live pages, so that garbage and their number stay bounded.
    fn victims(&self, is_short: bool, bytes_max: u64) -> BTreeSet<u64> {
        let mut order: Vec<&IndexSegment> = self.unpinned.iter().filter(|one| one.live > 0).collect();
        let is_small = |one: &&IndexSegment| one.live < self.policy.step_bytes / 4;
        let (mut garbage, allowed) = garbage_and_allowance(self.policy, self.roots, &self.unpinned, is_short);
        if self.prepares_pin && !self.policy.is_large(self.roots) {
            // All of them: the rewrite is cheap, and the tolerated garbage is large in comparison.
        } else if garbage > allowed {
            order.sort_by_key(|one| one.live * 1024 / one.bytes.max(1));
            order.retain(|one| {
                let left = garbage.saturating_sub(one.bytes - one.live);
                std::mem::replace(&mut garbage, left) > allowed / 4
            });
        } else if order.iter().copied().filter(is_small).count() as u64 > self.policy.segments_free.max(1) {
            order.retain(is_small);
            order.sort_by_key(|one| one.live);
        } else {
            order.clear();
        }
        self.with_unwanted(order, bytes_max)
    }

    /// The first of these and of the unwanted segments, with about `bytes_max` of live pages.
    fn with_unwanted<'a>(&'a self, mut order: Vec<&'a IndexSegment>, bytes_max: u64) -> BTreeSet<u64> {
        order.extend(self.unwanted.iter().filter_map(|number| self.roots.segments.get(number)));
        let mut bytes = 0;
        let fitting = order.into_iter().take_while(|one| {
            bytes += one.live;
            bytes <= bytes_max || bytes == one.live
        });
        fitting.map(|one| one.name.number).collect()
    }
}

/// The garbage in index segments, and how much of it is tolerated. When space `is_short`, that has almost no fixed part, so that
/// its sum over all volumes is bounded.
pub(super) fn garbage_and_allowance(
    policy: &Policy,
    roots: &Roots,
    segments: &[IndexSegment],
    is_short: bool,
) -> (u64, u64) {
    let live: u64 = segments.iter().map(|one| one.live).sum();
    let garbage = segments.iter().filter(|one| one.live > 0).map(|one| one.bytes.saturating_sub(one.live)).sum();
    let least = GARBAGE_BYTES_MIN + roots.live_list_bytes();
    match is_short {
        true => (garbage, live / GARBAGE_DIVISOR_SHORT + least),
        false => (garbage, live / GARBAGE_DIVISOR + least.max(policy.garbage_bytes_free)),
    }
}
