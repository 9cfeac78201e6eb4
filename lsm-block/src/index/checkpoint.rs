//! Checkpoints: which trees to write, the live list and the root (P7).
//!
//! A checkpoint costs what changed. The frozen delta is laid over the base while that rewrites little; else it becomes a
//! run above it, merged with runs of its own size, and all runs go into the base when they are a quarter of it. Garbage in
//! index segments is bounded: beyond a third of the live pages the emptiest segments are cleared in the same pass.

use super::build::{Counts, Merger};
use super::cache::PageKey;
use super::damage::Damage;
use super::delta::Delta;
use super::entry::{Found, IndexError, LBA_MAX};
use super::format::{
    IndexSegment, LIVE_PAGE_BYTES_MAX, LivePage, PageKind, Root, Size, TREE_PAGE_BYTES_MAX, TREES_MAX, Tree,
};
use super::origins::Origin;
use super::overlay::{DeltaCursor, Overlay, TreeCursor};
use super::pages::{Held, Pages, Roots};
use super::rewrite::Rewriter;
use super::segments::{NextList, Segments};
use super::sorted::Sorted;
use super::writer::{SEGMENT_BYTES, Writer};
use super::{Index, lookup};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use xsan_env::yield_now;
use xsan_types::{BLOCK_BYTES, BlockRange, CheckpointRef, Lba, SegmentName, Version, VolumeId};

/// When a checkpoint does what. The defaults need no tuning: simulated volumes are too small for them.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// Merging into the base may always rewrite so much…
    pub rewrite_bytes_free: u64,
    /// …or so many times the size of the delta.
    pub rewrite_factor: u64,
    /// Runs go into the base when they are this part of it.
    pub runs_divisor: u64,
    /// The same while room is short: what runs hide cannot be given back.
    pub runs_divisor_short: u64,
    /// Garbage that does not matter.
    pub garbage_bytes_free: u64,
    /// Index segments that do not matter, however empty.
    pub segments_free: u64,
    /// Largest page of a tree.
    pub page_bytes_max: usize,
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
        }
    }
}

/// What a checkpoint does beside writing what is new: merging runs, and moving pages out of index segments that hold much garbage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Upkeep {
    /// Whatever is due.
    #[default]
    Due,
    /// The same, and more of what runs hide is let go of: room is short.
    Room,
    /// Nothing that can wait for the next checkpoint, because a guest waits for this one. It costs what is new, not what the
    /// volume holds.
    Later,
    /// All trees become one, whatever it costs: what is live is known exactly then.
    All,
}

/// While a guest waits, trees go into the base only if all of them have no more than this part of what any checkpoint may rewrite.
const QUICK_DIVISOR: u64 = 8;
/// A snapshot waits for an early merge only if the trees are at most this multiple of what any checkpoint may rewrite.
const PIN_MERGE_FACTOR: u64 = 16;
/// Items between two chances for other tasks.
const ITEMS_PER_TURN: usize = 1024;
/// About the bytes of an entry in a tree.
const ENTRY_BYTES: u64 = 16;

/// A built checkpoint that waits for the register.
pub(super) struct Built {
    pub roots: Arc<Roots>,
    pub list: NextList,
    /// Replaced index segments.
    pub dead: Vec<SegmentName>,
    /// The lost segments whose pages it has rewritten.
    pub damage: Damage,
    /// Pages that it no longer has.
    pub replaced: Vec<PageKey>,
}

/// What a checkpoint will say beside where it lies.
pub(super) struct Next {
    pub border: u64,
    pub horizon: Version,
    pub trees: Vec<Tree>,
    /// See [`Roots::zeroed_blocks`].
    pub zeroed_blocks: u64,
    pub list: NextList,
    /// Bytes of live pages by index segment; `None`: as they are.
    pub alive: Option<BTreeMap<u64, u64>>,
    /// What is not alive any more of that.
    pub freed: BTreeMap<u64, u64>,
}

/// What to do with the trees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Plan {
    /// Runs, newest first, that are merged with the delta.
    runs: usize,
    /// Whether all of it goes into the base.
    into_base: bool,
}

fn plan(policy: &Policy, delta: &Delta, roots: &Roots, upkeep: Upkeep, clearing: bool) -> Plan {
    let trees = &roots.root.trees;
    let Some((base, runs)) = trees.split_last() else { return Plan { runs: 0, into_base: false } };
    let all = Plan { runs: runs.len(), into_base: true };
    if upkeep == Upkeep::All {
        return all;
    }
    let entries = (delta.len() + delta.zero_count()) as u64;
    let runs_bytes: u64 = runs.iter().map(|run| run.page_bytes).sum();
    let run_entries: u64 = runs.iter().map(|run| run.entries).sum();
    let leaves = base.page_bytes / TREE_PAGE_BYTES_MAX as u64 + 1;
    // A zeroed range may touch any number of leaves; most touch few.
    let touched = (delta.regions() * 2 + delta.zero_count() as u64 * 4 + run_entries).min(leaves);
    // Each touched leaf is read and written.
    let rewrite = touched * 2 * TREE_PAGE_BYTES_MAX as u64;
    let delta_bytes = entries * ENTRY_BYTES;
    if upkeep == Upkeep::Later {
        // Few pages are no wait, and a small volume that is moved often stays one tree.
        let is_quick = rewrite <= policy.rewrite_bytes_free / QUICK_DIVISOR;
        return if is_quick {
            all
        } else {
            Plan { runs: (trees.len() + 1).saturating_sub(TREES_MAX), into_base: false }
        };
    }
    let divisor = if upkeep == Upkeep::Room { policy.runs_divisor_short } else { policy.runs_divisor };
    // However few entries they are, what zeroed ranges cover counts as live until they are in the base.
    let zeroed_blocks = roots.zeroed_blocks.saturating_add(delta.zeroed_blocks());
    if clearing
        || rewrite / BLOCK_BYTES <= zeroed_blocks
        || rewrite <= policy.rewrite_bytes_free
        || rewrite <= policy.rewrite_factor * (delta_bytes + runs_bytes)
        || (delta_bytes + runs_bytes) >= base.page_bytes / divisor
    {
        return all;
    }
    let mut merged = delta_bytes;
    let mut count = 0;
    while count < runs.len() && (runs[count].page_bytes <= 2 * merged || runs.len() - count + 2 > TREES_MAX) {
        merged += runs[count].page_bytes;
        count += 1;
    }
    Plan { runs: count, into_base: false }
}

/// The plan while pages are lost: the delta becomes a run, and no more is read than the limit on trees requires.
fn plan_around_damage(delta: &Delta, roots: &Roots) -> Plan {
    let trees = roots.root.trees.len() + usize::from(!delta.is_empty());
    Plan { runs: trees.saturating_sub(TREES_MAX), into_base: false }
}

/// What a checkpoint does beside taking the delta in.
enum Task<'a> {
    /// Merges trees, and clears these index segments.
    Merge(Upkeep, &'a BTreeSet<u64>),
    /// Rewrites the pages of lost segments.
    Rewrite(&'a Damage),
}

/// Index segments whose pages should move, so that garbage and the number of segments stay bounded.
fn victims(policy: &Policy, segments: &BTreeMap<u64, IndexSegment>) -> BTreeSet<u64> {
    // What is kept for pins alone cannot be cleared.
    let segments = || segments.values().filter(|one| one.held == 0);
    let live: u64 = segments().map(|one| one.live).sum();
    let garbage: u64 = segments().map(|one| one.bytes.saturating_sub(one.live)).sum();
    let count = segments().count() as u64;
    let wasteful = garbage > live / 3 + policy.garbage_bytes_free;
    let scattered = count > policy.segments_free + 2 * (live / SEGMENT_BYTES);
    if !wasteful && !scattered {
        return BTreeSet::new();
    }
    let mut order: Vec<_> = segments().filter(|one| one.live > 0).collect();
    order.sort_by_key(|one| (one.live * 1024 / one.bytes.max(1), one.name.number));
    if scattered && !wasteful {
        order.sort_by_key(|one| (one.live, one.name.number));
    }
    let mut left = garbage;
    let mut chosen = BTreeSet::new();
    for one in order {
        let enough = left <= live / 8 && (!scattered || count - chosen.len() as u64 <= policy.segments_free / 2);
        if enough || one.live > SEGMENT_BYTES / 2 && !wasteful {
            break;
        }
        left = left.saturating_sub(one.bytes - one.live);
        chosen.insert(one.name.number);
    }
    chosen
}

/// Takes freed bytes off the segments they lay in.
fn settle_freed(segments: &mut BTreeMap<u64, IndexSegment>, freed: &BTreeMap<u64, u64>) -> Result<(), IndexError> {
    for (&number, &bytes) in freed {
        let segment = segments.get_mut(&number).ok_or(IndexError::Unlisted { number })?;
        segment.live = segment.live.checked_sub(bytes).ok_or(IndexError::Unlisted { number })?;
    }
    Ok(())
}

/// Trees of the new root, changed counts of data segments, and freed page bytes.
struct NewTrees {
    trees: Vec<Tree>,
    counts: BTreeMap<u64, i64>,
    freed: BTreeMap<u64, u64>,
}

impl Index {
    /// Whether a checkpoint would have something to do though nothing is new.
    pub(crate) fn upkeep_is_due(&self) -> bool {
        let roots = Arc::clone(&self.state().roots);
        let clearing = !victims(&self.policy, &roots.segments).is_empty();
        let plan = plan(&self.policy, &Delta::new(roots.horizon()), &roots, Upkeep::Due, clearing);
        (clearing || plan.runs > 0) && self.state().damage.is_empty()
    }

    /// Whether a checkpoint that is made for room would merge runs though nothing is new.
    pub(crate) fn runs_hide_room(&self) -> bool {
        let roots = Arc::clone(&self.state().roots);
        let plan = plan(&self.policy, &Delta::new(roots.horizon()), &roots, Upkeep::Room, false);
        // A merge that failed must not keep the cleaner from its work.
        let state = self.state();
        plan.into_base && plan.runs > 0 && !state.reads_less && state.damage.is_empty()
    }

    pub(super) async fn build(
        &self,
        border: u64,
        upkeep: Upkeep,
        names: &mut (dyn FnMut() -> SegmentName + Send),
    ) -> Result<(Built, CheckpointRef), IndexError> {
        let (frozen, roots) = self.start_build(border)?;
        let damage = self.state().damage.clone();
        // A pin is never merged, so what its runs hide would count as needed for its lifetime.
        let merges_early = upkeep == Upkeep::Due && self.prepares_pin(&roots, PIN_MERGE_FACTOR);
        let upkeep = if merges_early { Upkeep::Room } else { upkeep };
        let victims = match upkeep {
            _ if !damage.is_empty() => damage.segments(),
            Upkeep::Due | Upkeep::Room | Upkeep::All => {
                &(&victims(&self.policy, &roots.segments) | &self.unwanted_pages(&roots)) | &self.unpinned_pages(&roots)
            }
            Upkeep::Later => BTreeSet::new(),
        };
        let pages = self.pages();
        let mut recorded = || self.record(names());
        let mut writer = Writer::new(&pages.store, &pages.cache, &mut recorded);
        let task = if damage.is_empty() { Task::Merge(upkeep, &victims) } else { Task::Rewrite(&damage) };
        let new = self.build_trees(&pages, &roots, frozen.clone(), task, &mut writer).await?;
        let blocks: u64 = new.trees.iter().map(|tree| tree.blocks).sum();
        // A segment that is alive and counted as dead would be lost.
        let adds_up = |list: &NextList| {
            list.lines.iter().filter(|line| !line.is_pack()).map(|line| line.live).fold(0, u64::saturating_add)
                == blocks
        };
        let list = match self.next_list(border, &new.counts) {
            Ok(list) if adds_up(&list) => list,
            _ => {
                self.recount(&pages, &roots).await?;
                self.next_list(border, &new.counts)?
            }
        };
        let mut freed = new.freed;
        if let Some(at) = &roots.at {
            *freed.entry(at.segment.number).or_default() += u64::from(at.root_bytes).next_multiple_of(4096);
        }
        let horizon = frozen.newest.max(roots.horizon());
        let zeroed_blocks = roots.zeroed_blocks.saturating_add(frozen.zeroed_blocks());
        let next = Next { border, horizon, trees: new.trees, zeroed_blocks, list, alive: None, freed };
        let (built, at) = self.finish_build(&roots, next, &victims, writer).await?;
        Ok((Built { damage, ..built }, at))
    }

    /// Whether the checkpoint will be pinned, and the trees are no larger than `factor` times what any checkpoint may rewrite.
    fn prepares_pin(&self, roots: &Roots, factor: u64) -> bool {
        let state = self.state();
        let bytes = roots.root.trees.iter().map(|tree| tree.page_bytes).sum::<u64>();
        let is_small = bytes <= self.policy.rewrite_bytes_free.saturating_mul(factor);
        state.expects_pin && state.can_pack && !state.reads_less && is_small
    }

    /// Index segments that a checkpoint clears before it is pinned, because a pin would keep their garbage for its lifetime.
    /// Only in a small index: there the rewrite is cheap, and the tolerated garbage is large in comparison.
    fn unpinned_pages(&self, roots: &Roots) -> BTreeSet<u64> {
        if !self.prepares_pin(roots, 1) {
            return BTreeSet::new();
        }
        let unpinned = roots.segments.range(self.newest_pin() + 1..);
        unpinned
            .filter(|(number, one)| one.live > 0 && self.origins.is_own(**number))
            .map(|(number, _)| *number)
            .collect()
    }

    /// Evicts the pages that the installed checkpoint has replaced. They would otherwise fill the cache of a host that only writes.
    pub(crate) fn evict_replaced(&self) -> impl Future<Output = ()> + use<> {
        let (cache, replaced) = (Arc::clone(&self.cache), std::mem::take(&mut self.state().replaced));
        async move {
            for keys in replaced.chunks(ITEMS_PER_TURN) {
                keys.iter().for_each(|key| cache.remove(*key));
                yield_now().await;
            }
        }
    }

    /// Until a root lists it, it is an orphan that somebody must delete.
    pub(super) fn record(&self, name: SegmentName) -> SegmentName {
        self.state().drawn.push(name);
        name
    }

    /// Writes the live list and the root.
    pub(super) async fn finish_build(
        &self,
        roots: &Roots,
        next: Next,
        victims: &BTreeSet<u64>,
        mut writer: Writer<'_>,
    ) -> Result<(Built, CheckpointRef), IndexError> {
        let Next { border, horizon, trees, zeroed_blocks, list, alive, mut freed } = next;
        let live = write_live_list(roots, &list, victims, &mut writer, &mut freed).await?;
        let mut segments = self.state().segments.index.clone();
        if let Some(alive) = alive {
            segments.values_mut().for_each(|one| one.live = 0);
            for (number, bytes) in alive.into_iter().filter(|(_, bytes)| *bytes > 0) {
                segments.get_mut(&number).ok_or(IndexError::Unlisted { number })?.live = bytes;
            }
        }
        settle_freed(&mut segments, &freed)?;
        let pins = self.state().pins.clone();
        let is_needed = |one: &IndexSegment| one.live > 0 || one.name.number >= border;
        for one in segments.values_mut() {
            one.held = if is_needed(one) { 0 } else { pins.last_that_needs(one.name.number, one.held) };
        }
        let (kept, dead): (Vec<_>, Vec<_>) = segments.into_values().partition(|one| is_needed(one) || one.held > 0);
        let holds = list.lines.iter().any(|line| line.held > 0);
        let has_ages = list.lines.iter().any(|line| line.touched > 0);
        let has_packs = list.lines.iter().any(|line| line.pack > 0);
        let (is_encrypted, clean_from) = {
            let segments = &self.state().segments;
            (segments.is_encrypted, segments.next_clean_from(&list.lines, border))
        };
        let root = Root { border, horizon, segments: kept, trees, live, ..Root::default() };
        let root = Root { holds, has_ages, has_packs, is_encrypted, clean_from, ..root };
        let root = Root { origins: self.origins_of(&root, &list), ..root };
        let replaced = std::mem::take(&mut writer.replaced);
        let (root, at) = write_root(root, writer).await?;
        self.check_border(border)?;
        let dead = dead.into_iter().map(|one| one.name).collect();
        let mut roots = Roots::new(Some(at), root);
        roots.zeroed_blocks = roots.zeroed_blocks.min(zeroed_blocks);
        Ok((Built { roots: Arc::new(roots), list, dead, damage: Damage::default(), replaced }, at))
    }

    /// Other volumes of which something is still listed.
    fn origins_of(&self, root: &Root, list: &NextList) -> Vec<Origin> {
        let others = self.origins.others();
        if others.is_empty() {
            return Vec::new();
        }
        let index = root.segments.iter().map(|one| one.name.number);
        let owners = index.chain(list.lines.iter().map(|line| line.number)).map(|number| self.origins.owner(number));
        let owners: BTreeSet<VolumeId> = owners.collect();
        others.iter().filter(|origin| owners.contains(&origin.volume)).copied().collect()
    }

    /// What is merged, and onto what.
    pub(super) fn start_build(&self, border: u64) -> Result<(Arc<Delta>, Arc<Roots>), IndexError> {
        self.check_border(border)?;
        let state = self.state();
        let roots = Arc::clone(&state.roots);
        let frozen = state.frozen.clone().unwrap_or_else(|| Arc::new(Delta::new(roots.horizon())));
        Ok((frozen, roots))
    }

    /// Replay starts at the border: nothing below it may be newer than the checkpoint.
    fn check_border(&self, border: u64) -> Result<(), IndexError> {
        match self.state().active.number_min {
            Some(number) if number < border => Err(IndexError::Border { number, border }),
            _ => Ok(()),
        }
    }

    async fn build_trees(
        &self,
        pages: &Pages,
        roots: &Arc<Roots>,
        frozen: Arc<Delta>,
        task: Task<'_>,
        writer: &mut Writer<'_>,
    ) -> Result<NewTrees, IndexError> {
        let trees = &roots.root.trees;
        let erased = !trees.is_empty() && trees.iter().all(|tree| frozen.zeroes_cover(tree.first, tree.end));
        let stale = self.stale_copies(pages, roots, &frozen, erased).await?;
        let (plan, victims) = match task {
            Task::Merge(upkeep, victims) => {
                (plan(&self.policy, &frozen, roots, upkeep, !victims.is_empty()), victims.clone())
            }
            Task::Rewrite(_) => (plan_around_damage(&frozen, roots), BTreeSet::new()),
        };
        let page_bytes_max = self.policy.page_bytes_max;
        let cursor = DeltaCursor::new(frozen, &stale).await;
        if erased || trees.is_empty() {
            // Nothing below is left: no page of it need be read.
            let mut merger =
                Merger::new(pages, roots, writer, Overlay::new(cursor, Vec::new()), BTreeSet::new(), page_bytes_max);
            let tree = merger.write_run(false).await?;
            let freed = if erased { self.all_tree_bytes(roots) } else { BTreeMap::new() };
            let mut counts = merger.counts.finish();
            if erased {
                self.erase_counts(&mut counts);
            }
            return Ok(NewTrees { trees: tree.into_iter().collect(), counts, freed });
        }
        let runs = &trees[..plan.runs];
        let cursors = runs.iter().map(|tree| TreeCursor::new(pages.clone(), Arc::clone(roots), tree)).collect();
        let mut merger = Merger::new(pages, roots, writer, Overlay::new(cursor, cursors), victims, page_bytes_max);
        let (tree, below) = if plan.into_base {
            (merger.merge_base(&trees[trees.len() - 1]).await?, &trees[trees.len()..])
        } else {
            (merger.write_run(true).await?, &trees[plan.runs..])
        };
        let (counts, mut freed) = merger.finish();
        let mut below = below.to_vec();
        if let Task::Rewrite(damage) = task {
            let mut rewriter = Rewriter::new(pages, roots, writer, damage, page_bytes_max, &mut freed);
            for tree in &mut below {
                *tree = rewriter.tree(tree).await?;
            }
        }
        Ok(NewTrees { trees: tree.into_iter().chain(below).collect(), counts, freed })
    }

    /// Copies in the delta whose block has changed since: not the version that the trees have. All of them when the trees are `erased`.
    async fn stale_copies(
        &self,
        pages: &Pages,
        roots: &Arc<Roots>,
        frozen: &Arc<Delta>,
        erased: bool,
    ) -> Result<BTreeSet<u64>, IndexError> {
        let mut stale = BTreeSet::new();
        if frozen.oldest_data.is_none_or(|oldest| oldest > roots.horizon()) {
            return Ok(stale);
        }
        for (turn, lba) in Sorted::of(frozen.blocks()).await.enumerate() {
            if turn % ITEMS_PER_TURN == ITEMS_PER_TURN - 1 {
                yield_now().await;
            }
            let Some((copied, _)) = frozen.get(lba).filter(|(version, _)| *version <= roots.horizon()) else {
                continue;
            };
            if erased {
                stale.insert(lba);
                continue;
            }
            let mut found = [Found::Hole];
            let range = BlockRange { start: Lba(lba), count: 1 };
            match lookup_trees(pages, roots, &[(lba, lba + 1)], range, &mut found).await {
                // The copy is dropped. The lost entry keeps the source listed.
                Err(IndexError::Lost { .. }) => {}
                looked_up => looked_up?,
            }
            if !matches!(found[0], Found::Data { version, .. } if version == copied) {
                stale.insert(lba);
            }
        }
        Ok(stale)
    }

    /// Bytes of tree pages by segment: all live bytes but those of the root and the live list.
    pub(super) fn all_tree_bytes(&self, roots: &Roots) -> BTreeMap<u64, u64> {
        let mut freed: BTreeMap<u64, u64> = roots.segments.iter().map(|(&number, one)| (number, one.live)).collect();
        let root = roots.at.iter().map(|at| (at.segment.number, u64::from(at.root_bytes).next_multiple_of(4096)));
        let live = roots.root.live.iter().map(|live| (live.page.number, live.page.footprint()));
        for (number, bytes) in root.chain(live) {
            if let Some(sum) = freed.get_mut(&number) {
                *sum = sum.saturating_sub(bytes);
            }
        }
        freed
    }

    /// All trees went: every count starts from nothing.
    pub(super) fn erase_counts(&self, counts: &mut BTreeMap<u64, i64>) {
        for (number, live) in self.state().segments.live_counts() {
            *counts.entry(number).or_default() -= i64::try_from(live).unwrap_or(i64::MAX);
        }
    }

    pub(super) fn next_list(&self, border: u64, counts: &BTreeMap<u64, i64>) -> Result<NextList, IndexError> {
        let state = self.state();
        state.segments.next(border, counts, &state.pins).map_err(|number| IndexError::Unlisted { number })
    }

    /// Counts what the installed trees refer to anew, because the list is wrong.
    async fn recount(&self, pages: &Pages, roots: &Arc<Roots>) -> Result<(), IndexError> {
        tracing::error!(volume = %self.volume, "the count of live blocks was wrong; recounting");
        let mut counts = Counts::default();
        for tree in &roots.root.trees {
            let mut cursor = TreeCursor::new(pages.clone(), Arc::clone(roots), tree);
            while let Some(item) = cursor.next().await? {
                if item.data {
                    counts.enter(item.place.number);
                }
            }
        }
        self.state().segments.set_live(&counts.finish());
        Ok(())
    }
}

/// Answers blocks from the trees alone.
pub(super) async fn lookup_trees(
    pages: &Pages,
    roots: &Arc<Roots>,
    open: &[(u64, u64)],
    range: BlockRange,
    out: &mut [Found],
) -> Result<(), IndexError> {
    let mut held = Held::new();
    let mut sweep = lookup::Sweep::new(pages, roots, open);
    while let Err(missing) = sweep.fill(range.start.0, out, &held)? {
        pages.fetch(roots, missing, sweep.end().min(LBA_MAX), &mut held).await?;
    }
    Ok(())
}

/// Writes the pages of the live list on which something changed; the others stay where they are.
async fn write_live_list(
    roots: &Roots,
    list: &NextList,
    victims: &BTreeSet<u64>,
    writer: &mut Writer<'_>,
    freed: &mut BTreeMap<u64, u64>,
) -> Result<Vec<LivePage>, IndexError> {
    let old = &roots.root.live;
    // A list of many small pages is packed anew.
    let rows_per_page = LIVE_PAGE_BYTES_MAX / 64;
    let scattered = old.len() > 4 + 2 * (list.rows.len() / rows_per_page);
    let mut pages = Vec::new();
    let mut waiting: Vec<super::format::LiveRow> = Vec::new();
    let mut size = Size::default();
    let mut next = 0;
    for at in 0..old.len().max(1) {
        let end = old.get(at + 1).map_or(u64::MAX, |page| page.first);
        let from = next;
        while next < list.lines.len() && list.lines[next].number < end {
            next += 1;
        }
        let lines = from..next;
        if let Some(page) = old.get(at) {
            let same = lines.len() == page.rows as usize && list.lines[lines.clone()].iter().all(|line| line.stored);
            if same && !scattered && !victims.contains(&page.page.number) {
                write_live_page(&mut waiting, &mut size, writer, &mut pages).await?;
                pages.push(*page);
                continue;
            }
            *freed.entry(page.page.number).or_default() += page.page.footprint();
        }
        for row in &list.rows[lines] {
            let mut grown = size;
            grown.add(row);
            if grown.bytes() > LIVE_PAGE_BYTES_MAX {
                write_live_page(&mut waiting, &mut size, writer, &mut pages).await?;
                grown = Size::default();
                grown.add(row);
            }
            waiting.push(*row);
            size = grown;
        }
    }
    write_live_page(&mut waiting, &mut size, writer, &mut pages).await?;
    Ok(pages)
}

async fn write_live_page(
    waiting: &mut Vec<super::format::LiveRow>,
    size: &mut Size<{ super::format::LIVE_COLUMNS }>,
    writer: &mut Writer<'_>,
    pages: &mut Vec<LivePage>,
) -> Result<(), IndexError> {
    if !waiting.is_empty() {
        let page = writer.page(PageKind::Live, 0, waiting, false).await?;
        pages.push(LivePage { page, rows: waiting.len() as u32, first: waiting[0][0] });
        waiting.clear();
        *size = Size::default();
    }
    Ok(())
}

/// Writes the root as the last page of the checkpoint and seals everything.
async fn write_root(mut root: Root, mut writer: Writer<'_>) -> Result<(Root, CheckpointRef), IndexError> {
    // The root lists the segment it lies in itself, which exists only once there is a place; a new one adds a line.
    let segments_max = root.segments.len() + writer.segments.len() + 1;
    let at = writer.place(root.bytes(segments_max)).await?;
    writer.settle().await?;
    let known = writer.segments.contains_key(&at.number);
    let segments = root.segments.len() + writer.segments.len() + usize::from(!known);
    let bytes = root.bytes(segments);
    let end = u64::from(at.offset) * 4096 + (bytes as u64).next_multiple_of(4096);
    let own = writer.announce(end);
    root.segments.extend(writer.segments.values().filter(|one| one.name.number != own.name.number));
    root.segments.push(own);
    root.segments.sort_by_key(|one| one.name.number);
    let encoded = root.encode(at);
    assert_eq!(encoded.len(), bytes, "a root is as long as planned");
    let page = writer.append(&encoded);
    let sealed = writer.finish().await?;
    for one in &mut root.segments {
        if let Some(sealed) = sealed.get(&one.name.number) {
            assert_eq!((one.bytes, one.live), (sealed.bytes, sealed.live), "segment {} is as planned", one.name);
            one.holes = sealed.holes;
        }
    }
    let checkpoint = CheckpointRef {
        segment: own.name,
        segment_bytes: own.bytes,
        root_offset: u64::from(page.offset) * 4096,
        root_bytes: page.bytes,
        root_crc: page.crc,
        border: root.border,
    };
    Ok((root, checkpoint))
}

impl Segments {
    /// Listed data segments and their counts.
    pub fn live_counts(&self) -> Vec<(u64, u64)> {
        let referenced = self.all_lines().iter().filter(|line| line.live > 0 && !line.is_pack());
        referenced.map(|line| (line.number, line.live)).collect()
    }
}
