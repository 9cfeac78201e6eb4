//! Checkpoints: which trees to write, the live list and the root (P7).
//!
//! A checkpoint costs what changed, and at most one step of merging or compaction. [`super::plan`] decides which.

use super::build::{Budget, Counts, Merger};
use super::cache::PageKey;
use super::damage::Damage;
use super::delta::Delta;
use super::entry::{Found, IndexError, LBA_MAX, PageError};
use super::format::{IndexSegment, Root, Tree};
use super::live_plan::{ListPlan, ListPlanner, Moved};
use super::origins::Origin;
use super::overlay::{DeltaCursor, Overlay, TreeCursor};
use super::pages::{Held, Pages, Roots};
use super::plan::{Plan, Planner, Step, Upkeep};
use super::rewrite::Rewriter;
use super::segments::NextList;
use super::sorted::Sorted;
use super::writer::Writer;
use super::{Index, State, live_pages, lookup};
use crate::store::Cooling;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use xsan_env::yield_now;
use xsan_types::{BlockRange, CheckpointRef, Lba, SegmentName, Version};

/// Items between two chances for other tasks.
const ITEMS_PER_YIELD: usize = 1024;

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
    /// See [`Roots::draining`]; empty if no run is.
    pub draining: Vec<bool>,
    pub list: PlannedList,
    /// Bytes of live pages by index segment; `None`: as they are.
    pub alive: Option<BTreeMap<u64, u64>>,
    /// What is not alive any more of that.
    pub freed: BTreeMap<u64, u64>,
}

/// The live list of a checkpoint, as of one moment.
pub(super) struct PlannedList {
    lines: NextList,
    pages: ListPlan,
    /// Other volumes of which it has a line.
    origins: Vec<Origin>,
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
    /// Each with whether it is [draining](Roots::draining).
    trees: Vec<(Tree, bool)>,
    /// So many of the last ones are those of the installed root.
    untouched: usize,
    counts: BTreeMap<u64, i64>,
    freed: BTreeMap<u64, u64>,
}

impl Index {
    fn plan(&self, roots: &Roots, delta: &Delta, upkeep: Upkeep, is_hurried: bool) -> Plan {
        let (unwanted, is_pool_full) = (self.unwanted_pages(roots), self.store.is_full());
        let is_migrating = self.has_unwanted() || self.store.cooling() == Cooling::Back;
        let state = self.state();
        if !state.damage.is_empty() {
            return Plan::least(delta, roots);
        }
        let compacts = !state.is_compaction_futile || !delta.is_empty() || upkeep == Upkeep::Space;
        let planner = Planner {
            policy: &self.policy,
            roots,
            upkeep,
            unpinned: if compacts { state.unpinned_index() } else { Vec::new() },
            unwanted,
            prepares_pin: state.expects_pin && !state.reads_less,
            is_hurried,
            is_pool_full,
            frees_by_merging: is_migrating,
        };
        drop(state);
        planner.plan(delta)
    }

    /// Whether a checkpoint would have something to do though nothing is new.
    pub(crate) fn upkeep_is_due(&self) -> bool {
        let roots = Arc::clone(&self.state().roots);
        self.plan(&roots, &Delta::new(roots.horizon()), Upkeep::Due, false).has_work() || self.is_list_behind()
    }

    /// Whether the last checkpoint has postponed changes of the live list.
    pub(crate) fn is_list_behind(&self) -> bool {
        self.state().segments.is_behind()
    }

    /// Whether it is merged in steps, and its victims are packed.
    pub(crate) fn is_large(&self) -> bool {
        self.state().is_large()
    }

    /// Whether further steps will move runs into older trees.
    pub(crate) fn is_merging(&self) -> bool {
        self.state().roots.is_draining()
    }

    /// Whether writes should wait for a merge, so that the next checkpoints stay bounded.
    pub(crate) fn is_congested(&self) -> bool {
        let state = self.state();
        self.policy.is_congested(&state.roots) && state.damage.is_empty()
    }

    /// While this is set, a running merge step ends early, and no other step begins.
    pub(crate) fn hurry(&self, is_hurried: bool) {
        self.is_hurried.store(is_hurried, Ordering::Relaxed);
    }

    pub(super) async fn build(
        &self,
        border: u64,
        upkeep: Upkeep,
        names: &mut (dyn FnMut() -> SegmentName + Send),
    ) -> Result<(Built, CheckpointRef), IndexError> {
        let (frozen, roots) = self.start_build(border)?;
        let damage = self.state().damage.clone();
        let plan = match damage.is_empty() {
            true => self.plan(&roots, &frozen, upkeep, self.is_hurried.load(Ordering::Relaxed)),
            false => Plan { victims: damage.segments(), step: Some(Step::Compact), ..Plan::least(&frozen, &roots) },
        };
        let pages = self.pages_of(Arc::clone(&roots));
        let mut recorded = || self.record(names());
        let mut writer = Writer::new(&pages, self.policy.page_bytes_max, &mut recorded);
        let mut new = self.write_delta(Arc::clone(&frozen), &plan, &mut writer).await?;
        self.do_step(&plan, &damage, &mut new, &mut writer).await?;
        let (trees, draining): (Vec<Tree>, Vec<bool>) =
            new.trees.iter().map(|&(tree, is_draining)| (tree, is_draining || plan.drains_all)).unzip();
        let blocks: u64 = trees.iter().map(|tree| tree.blocks).sum();
        let moved = live_pages::read_moved(&pages, &plan.victims, &damage.segments()).await?;
        // A segment that is alive and counted as dead would be lost.
        let list = match self.next_list(border, &new.counts, &moved) {
            Ok(list) if list.lines.tally.entries == blocks => list,
            _ => {
                self.recount(&pages).await?;
                self.next_list(border, &new.counts, &moved)?
            }
        };
        let mut freed = new.freed;
        if let Some(at) = &roots.at {
            *freed.entry(at.segment.number).or_default() += u64::from(at.root_bytes).next_multiple_of(4096);
        }
        let horizon = frozen.newest.max(roots.horizon());
        let zeroed_blocks =
            if plan.drains_all { 0 } else { roots.zeroed_blocks.saturating_add(frozen.zeroed_blocks()) };
        let next = Next { border, horizon, trees, zeroed_blocks, draining, list, alive: None, freed };
        let (built, at) = self.finish_build(next, writer).await?;
        let stored = |roots: &Roots| roots.segments.values().map(|one| one.bytes).fold(0, u64::saturating_add);
        if plan.step.is_some() || !frozen.is_empty() {
            self.state().is_compaction_futile =
                plan.step == Some(Step::Compact) && frozen.is_empty() && stored(&built.roots) >= stored(&roots);
        }
        Ok((Built { damage, ..built }, at))
    }

    /// Evicts the pages that the installed checkpoint has replaced. They would otherwise fill the cache of a host that only writes.
    pub(crate) fn evict_replaced(&self) -> impl Future<Output = ()> + use<> {
        let (cache, replaced) = (Arc::clone(&self.cache), std::mem::take(&mut self.state().replaced));
        async move {
            for keys in replaced.chunks(ITEMS_PER_YIELD) {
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
        next: Next,
        mut writer: Writer<'_>,
    ) -> Result<(Built, CheckpointRef), IndexError> {
        let roots = &*writer.pages.roots;
        let Next { border, horizon, trees, zeroed_blocks, draining, list, alive, mut freed } = next;
        let PlannedList { lines: list, pages, origins } = list;
        for page in &pages.freed {
            *freed.entry(page.number).or_default() += page.footprint();
        }
        let (live, corrections) = live_pages::write(pages, self.policy.list_page_bytes(), &mut writer).await?;
        // Readers tell by the numbers of segments which corrections apply.
        if let Some(&number) = writer.segments.keys().next()
            && !corrections.is_empty()
            && roots.root.list_pages().any(|(page, _)| page.number >= number)
        {
            return Err(IndexError::Page { number, offset: 0, error: PageError::Misplaced });
        }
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
        let (holds, has_ages, has_packs) = (list.tally.held > 0, list.tally.aged > 0, list.tally.packed > 0);
        let (is_encrypted, clean_from, unfetched) = {
            let State { segments, frozen_unfetched, .. } = &*self.state();
            let unfetched = frozen_unfetched.as_ref().unwrap_or(&roots.root.unfetched).clone();
            (segments.is_encrypted, segments.next_clean_from(&list, border), unfetched)
        };
        let root = Root { border, horizon, segments: kept, trees, live, corrections, ..Root::default() };
        let root = Root { holds, has_ages, has_packs, is_encrypted, clean_from, unfetched, ..root };
        let root = Root { origins: self.origins_of(&root, &origins), ..root };
        let replaced = std::mem::take(&mut writer.replaced);
        let (root, at) = write_root(root, writer).await?;
        self.check_border(border)?;
        let dead = dead.into_iter().map(|one| one.name).collect();
        let mut roots = Roots::new(Some(at), root);
        roots.zeroed_blocks = roots.zeroed_blocks.min(zeroed_blocks);
        let runs = draining.len().saturating_sub(1);
        roots.draining[..runs].copy_from_slice(&draining[..runs]);
        Ok((Built { roots: Arc::new(roots), list, dead, damage: Damage::default(), replaced }, at))
    }

    /// Other volumes of which something is still listed.
    fn origins_of(&self, root: &Root, of_lines: &[Origin]) -> Vec<Origin> {
        let has_pages = |origin: &Origin| root.segments.iter().any(|one| one.name.volume == origin.volume);
        self.origins.others().iter().filter(|origin| of_lines.contains(origin) || has_pages(origin)).copied().collect()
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

    async fn write_delta(
        &self,
        frozen: Arc<Delta>,
        plan: &Plan,
        writer: &mut Writer<'_>,
    ) -> Result<NewTrees, IndexError> {
        let (pages, roots) = (writer.pages, &*writer.pages.roots);
        let trees = &roots.root.trees;
        let erased = !trees.is_empty() && trees.iter().all(|tree| frozen.zeroes_cover(tree.first, tree.end));
        let stale = self.stale_copies(pages, &frozen, erased).await?;

        let cursor = DeltaCursor::new(frozen, &stale).await;
        if erased || trees.is_empty() {
            // Nothing below is left: no page of it need be read.
            let unfetched = if roots.at.is_none() { self.unfetched_bounds() } else { 0..0 };
            let overlay = Overlay::new(cursor, Vec::new()).over_unfetched(unfetched);
            let mut merger = Merger::new(writer, overlay, BTreeSet::new());
            let tree = merger.write_run(false).await?;
            let freed = if erased { self.all_tree_bytes(roots) } else { BTreeMap::new() };
            let mut counts = merger.counts.finish();
            if erased {
                self.add_counts(&mut counts, -1);
            }
            let trees = tree.map(|tree| (tree, false)).into_iter().collect();
            return Ok(NewTrees { trees, untouched: 0, counts, freed });
        }
        let runs = &trees[..plan.runs];
        let cursors = runs.iter().map(|tree| TreeCursor::new(pages, tree, 0)).collect();
        let mut merger = Merger::new(writer, Overlay::new(cursor, cursors), plan.victims.clone());
        let (tree, replaced) = if plan.into_base {
            (merger.merge_base(&trees[trees.len() - 1]).await?, trees.len())
        } else {
            (merger.write_run(true).await?, plan.runs)
        };
        let (counts, freed) = merger.finish();
        let top = tree.map(|tree| (tree, roots.draining[..replaced].contains(&true)));
        let below = trees.iter().copied().zip(roots.draining.iter().copied()).skip(replaced);
        Ok(NewTrees { untouched: below.len(), trees: top.into_iter().chain(below).collect(), counts, freed })
    }

    /// A step leaves the tree of the delta alone, because its pages cannot be read before they are sealed.
    async fn do_step(
        &self,
        plan: &Plan,
        damage: &Damage,
        new: &mut NewTrees,
        writer: &mut Writer<'_>,
    ) -> Result<(), IndexError> {
        let first = new.trees.len() - new.untouched;
        match plan.step.filter(|_| new.untouched > 0) {
            None => {}
            Some(Step::Compact) => {
                let mut rewriter = Rewriter::new(writer, damage, &mut new.freed);
                rewriter.choose(&plan.victims).await;
                for (tree, _) in &mut new.trees[first..] {
                    *tree = rewriter.tree(tree).await?;
                }
            }
            Some(Step::Merge(position)) => {
                let at = first + position - plan.runs;
                let ((run, _), (older, is_draining)) = (new.trees[at], new.trees[at + 1]);
                let overlay = Overlay::of_tree(writer.pages, &run);
                let mut merger = Merger::new(writer, overlay, BTreeSet::new());
                merger.budget = Some(Budget { bytes: self.policy.step_bytes, is_hurried: &self.is_hurried });
                let merged = match at + 2 == new.trees.len() {
                    true => merger.merge_base(&older).await?,
                    false => merger.merge_run(&older).await?,
                };
                let (reached, entries) = merger.overlay.progress();
                let merged = match merged {
                    None if at > 0 || entries < run.entries => Some(merger.write_empty_base().await?),
                    merged => merged,
                };
                let Merger { counts, freed, .. } = merger;
                counts.finish().into_iter().for_each(|(number, by)| *new.counts.entry(number).or_default() += by);
                freed.into_iter().for_each(|(number, bytes)| *new.freed.entry(number).or_default() += bytes);
                let mut rewriter = Rewriter::new(writer, damage, &mut new.freed);
                let rest = rewriter.without_prefix(&run, reached, entries).await?;
                let pair = [rest.map(|rest| (rest, true)), merged.map(|merged| (merged, is_draining))];
                new.trees.splice(at..at + 2, pair.into_iter().flatten());
            }
        }
        Ok(())
    }

    /// Copies in the delta whose block has changed since: not the version that the trees have. All of them when the trees are `erased`.
    async fn stale_copies(
        &self,
        pages: &Pages,
        frozen: &Arc<Delta>,
        erased: bool,
    ) -> Result<BTreeSet<u64>, IndexError> {
        let (mut stale, horizon) = (BTreeSet::new(), pages.roots.horizon());
        if frozen.oldest_data.is_none_or(|oldest| oldest > horizon) {
            return Ok(stale);
        }
        for (done, lba) in Sorted::of(frozen.blocks()).await.enumerate() {
            if done % ITEMS_PER_YIELD == ITEMS_PER_YIELD - 1 {
                yield_now().await;
            }
            let Some((copied, _)) = frozen.get(lba).filter(|(version, _)| *version <= horizon) else {
                continue;
            };
            if erased {
                stale.insert(lba);
                continue;
            }
            let mut found = [Found::Hole];
            let range = BlockRange { start: Lba(lba), count: 1 };
            match lookup_trees(pages, &[(lba, lba + 1)], range, &mut found).await {
                // The copy is dropped. The lost entry keeps the source listed.
                Err(IndexError::Lost { .. }) => {}
                looked_up => _ = looked_up?,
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
        let live = roots.root.list_pages().map(|(page, _)| (page.number, page.footprint()));
        for (number, bytes) in root.chain(live) {
            if let Some(sum) = freed.get_mut(&number) {
                *sum = sum.saturating_sub(bytes);
            }
        }
        freed
    }

    /// Adds the counts of the installed trees, or with a `sign` of -1 takes them off.
    pub(super) fn add_counts(&self, counts: &mut BTreeMap<u64, i64>, sign: i64) {
        for line in self.state().segments.all_lines().iter().filter(|line| line.live > 0 && !line.is_pack()) {
            *counts.entry(line.number).or_default() += sign * i64::try_from(line.live).unwrap_or(i64::MAX);
        }
    }

    pub(super) fn next_list(
        &self,
        border: u64,
        counts: &BTreeMap<u64, i64>,
        moved: &Moved,
    ) -> Result<PlannedList, IndexError> {
        let state = self.state();
        let (segments, bulk_max) = (&state.segments, self.policy.bulk_lines());
        let lines =
            segments.next(border, counts, &state.pins, bulk_max).map_err(|number| IndexError::Unlisted { number })?;
        let pages = ListPlanner::new(&self.policy, &state.roots.root, segments, &lines).plan(moved);
        let (mut origins, mut first) = (Vec::new(), 0);
        for origin in self.origins.others() {
            origins.extend(segments.next_lines(&lines, first..=origin.last).next().map(|_| *origin));
            first = origin.last.saturating_add(1);
        }
        Ok(PlannedList { lines, pages, origins })
    }

    /// Counts what the installed trees refer to anew, because the list is wrong.
    async fn recount(&self, pages: &Pages) -> Result<(), IndexError> {
        tracing::error!(volume = %self.volume, "the count of live blocks was wrong; recounting");
        let mut counts = Counts::default();
        for tree in &pages.roots.root.trees {
            let mut cursor = TreeCursor::new(pages, tree, 0);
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

/// Answers blocks from the trees alone. Returns how often it had to read.
pub(super) async fn lookup_trees(
    pages: &Pages,
    open: &[(u64, u64)],
    range: BlockRange,
    out: &mut [Found],
) -> Result<u64, IndexError> {
    let (mut held, mut reads) = (Held::new(), 0);
    let mut sweep = lookup::Sweep::new(pages, open);
    while let Err(stop) = sweep.fill(range.start.0, out, &held) {
        pages.fetch(stop, sweep.end().min(LBA_MAX), &mut held).await?;
        reads += 1;
    }
    Ok(reads)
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
