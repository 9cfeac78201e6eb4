//! The index against a plain map: random writes, zeroes and copies (late and stale ones), seals that fail over, checkpoints that
//! fail at any call, are abandoned or installed, and restarts that replay the log backwards.

use super::super::format::TREE_PAGE_BYTES_MAX;
use super::*;
use std::collections::BTreeMap;

const BLOCKS: u64 = 3000;

pub(super) struct World {
    pub dice: Random,
    pub store: MemoryStore,
    policy: Policy,
    pub index: Index,
    /// What the segments hold, as their footers tell it. Freed ones are gone.
    pub log: BTreeMap<u64, Vec<Change>>,
    /// Version of every block that is not a hole.
    pub truth: BTreeMap<u64, Version>,
    /// The segments that take changes: one for everything, one for data alone, which may fail.
    open: [u64; 2],
    /// Frozen, not sealed yet.
    sealing: Vec<[u64; 2]>,
    pub next_number: u64,
    version: Version,
    /// Copies on their way: the segment they were read from, and the change.
    late: Vec<Change>,
    pub registered: Option<CheckpointRef>,
    /// The blocks at the last freeze.
    pub frozen: BTreeMap<u64, Version>,
    /// Pinned checkpoints, with the blocks that they must have.
    pub pins: BTreeMap<u64, (CheckpointRef, BTreeMap<u64, Version>)>,
    /// It went back to a pinned one: newer segments hold what does not count.
    pub went_back: bool,
}

fn version_of(change: &Change) -> Version {
    match *change {
        Change::Data { version, .. } | Change::Zero { version, .. } => version,
    }
}

/// The map that changes give, whatever their order.
fn newest<'a>(changes: impl Iterator<Item = &'a Change>) -> BTreeMap<u64, Version> {
    let mut changes: Vec<_> = changes.collect();
    changes.sort_by_key(|change| version_of(change));
    let mut map = BTreeMap::new();
    for change in changes {
        match *change {
            Change::Data { lba, version, .. } => {
                map.insert(lba.0, version);
            }
            Change::Zero { range, .. } => map.retain(|&lba, _| !range.contains(Lba(lba))),
        }
    }
    map
}

impl World {
    pub fn new(seed: u64) -> Self {
        let mut dice = Random::new(seed);
        let store = MemoryStore::new(MemoryConfig { seed, ..MemoryConfig::default() });
        // Small pages for deep trees; with and without runs; with and without space in the cache.
        let runs = dice.below(2) == 0;
        let policy = Policy {
            rewrite_bytes_free: if runs { 0 } else { 1 << 20 },
            rewrite_factor: if runs { 0 } else { 4 },
            runs_divisor: 1 + dice.below(4),
            runs_divisor_short: 1 + dice.below(8),
            garbage_bytes_free: dice.below(1 << 18),
            segments_free: 2 + dice.below(30),
            page_bytes_max: [256, 600, TREE_PAGE_BYTES_MAX][dice.below(3) as usize],
            step_bytes: [4 << 10, 32 << 10, 8 << 20][dice.below(3) as usize],
        };
        let cache = Arc::new(PageCache::new([0, 64 << 10, 4 << 20][dice.below(3) as usize]));
        let index = Index::new(VOLUME, Arc::new(store.clone()), cache).with_policy(policy);
        Self {
            dice,
            store,
            policy,
            index,
            log: BTreeMap::new(),
            truth: BTreeMap::new(),
            open: [1, 2],
            sealing: Vec::new(),
            next_number: 3,
            version: Version { generation: Generation(1), sequence: Sequence(0) },
            late: Vec::new(),
            registered: None,
            frozen: BTreeMap::new(),
            pins: BTreeMap::new(),
            went_back: false,
        }
    }

    pub fn number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number - 1
    }

    /// Enters changes in the log and in the index.
    fn apply(&mut self, changes: &[Change]) {
        for change in changes {
            self.log.entry(change.number()).or_default().push(*change);
        }
        self.index.apply(changes);
    }

    fn range(&mut self) -> BlockRange {
        let most = [4, 60, BLOCKS][self.dice.below(3) as usize];
        let count = 1 + self.dice.below(most);
        BlockRange { start: Lba(self.dice.below(BLOCKS - count + 1)), count }
    }

    fn change(&mut self) {
        self.version.sequence = self.version.sequence.next();
        let (range, version) = (self.range(), self.version);
        if self.dice.below(4) == 0 {
            self.truth.retain(|&lba, _| !range.contains(Lba(lba)));
            return self.apply(&[Change::Zero { range, version, number: self.open[0] }]);
        }
        let number = self.open[self.dice.below(2) as usize];
        let first = self.log.get(&number).map_or(0, Vec::len) as u32;
        let count = range.count.min(200);
        let changes: Vec<_> = (range.start.0..range.start.0 + count)
            .zip(first..)
            .map(|(lba, position)| {
                self.truth.insert(lba, version);
                let crc = Crc32c((lba * 31 + version.sequence.0) as u32);
                Change::Data { lba: Lba(lba), version, place: Place { number, position, crc } }
            })
            .collect();
        self.apply(&changes);
    }

    /// Blocks of a listed segment are read, to be written elsewhere.
    fn begin_copies(&mut self) {
        let listed = self.listed();
        if listed.is_empty() {
            return;
        }
        let source = listed[self.dice.below(listed.len() as u64) as usize];
        let changes = self.log.get(&source).into_iter().flatten();
        self.late.extend(changes.copied().filter(|change| matches!(change, Change::Data { .. })));
    }

    /// Copies are entered, current and stale ones.
    fn end_copies(&mut self) {
        let number = self.number();
        let mut copies = Vec::new();
        for change in std::mem::take(&mut self.late) {
            let Change::Data { lba, version, place } = change else { continue };
            let place = Place { number, position: copies.len() as u32, ..place };
            copies.push(Change::Data { lba, version, place });
        }
        if !copies.is_empty() {
            self.index.list_segment(sealed(number), &[], Protection::Plain);
            self.apply(&copies);
        }
    }

    fn listed(&self) -> Vec<u64> {
        let segments = self.index.segments().into_iter().filter(|record| record.kind == SegmentKind::Data);
        segments.map(|record| record.sealed.name.number).collect()
    }

    fn rotate(&mut self) {
        self.sealing.push(self.open);
        self.open = [self.number(), self.number()];
    }

    /// Seals what is frozen. Rows that failed stand in a segment with another name (P9), their own is never listed.
    fn seal(&mut self) {
        for [journal, rows] in std::mem::take(&mut self.sealing) {
            let mut number = rows;
            if self.dice.below(3) == 0
                && let Some(changes) = self.log.remove(&rows)
            {
                number = self.number();
                let moved = changes.iter().map(|change| match *change {
                    Change::Data { lba, version, place } => {
                        Change::Data { lba, version, place: Place { number, ..place } }
                    }
                    Change::Zero { .. } => unreachable!("rows are data"),
                });
                let moved: Vec<_> = moved.collect();
                self.seal_one(number);
                self.apply(&moved);
            }
            for number in [journal, number] {
                if self.log.contains_key(&number) {
                    self.seal_one(number);
                }
            }
        }
    }

    /// Some positions may be missing.
    fn seal_one(&mut self, number: u64) {
        let missing = self.positions();
        self.index.list_segment(sealed(number), &missing, Protection::Plain);
    }

    fn positions(&mut self) -> Vec<ShardIndex> {
        (0..6).map(ShardIndex).filter(|_| self.dice.below(8) == 0).collect()
    }

    /// A listed segment, the index's own as well, is found to miss other positions than before.
    fn lose_or_fill(&mut self) {
        let listed = self.index.segments();
        if !listed.is_empty() {
            let at = self.dice.below(listed.len() as u64) as usize;
            let missing = self.positions();
            self.index.set_holes(listed[at].sealed.name.number, missing);
        }
    }

    fn some_changes(&mut self) {
        self.lose_or_fill();
        for _ in 0..self.dice.below(6) {
            self.change();
        }
    }

    /// `false`: the process ends before the register answers.
    pub fn checkpoint(&mut self) -> bool {
        let border = self.next_number;
        self.rotate();
        self.index.freeze();
        self.frozen = self.truth.clone();
        self.some_changes();
        if self.dice.below(2) == 0 {
            self.end_copies();
        }
        self.seal();
        self.some_changes();
        if self.dice.below(3) == 0 {
            self.store.plan(self.dice.below(40), crate::memory_store::Fault::Refuse);
        }
        let mut next = self.next_number;
        let mut names = || {
            next += 1;
            name(next - 1)
        };
        let upkeep = [Upkeep::Due, Upkeep::Space, Upkeep::Later, Upkeep::All][self.dice.below(4) as usize];
        let mut built = now(self.index.build_checkpoint(border, upkeep, &mut names));
        self.store.clear_plans();
        if built.is_err() && self.dice.below(2) == 0 {
            built = now(self.index.build_checkpoint(border, upkeep, &mut names));
            assert!(built.is_ok(), "{built:?}");
        }
        self.next_number = next;
        self.check();
        self.some_changes();
        self.begin_copies();
        self.end_copies();
        let Ok(built) = built else {
            self.index.abandon();
            return true;
        };
        match self.dice.below(8) {
            0 => self.index.abandon(),
            // The register knows it, and nobody was told.
            1 => {
                self.registered = Some(built);
                return false;
            }
            _ => {
                self.index.install();
                self.registered = Some(built);
                self.check_installed();
            }
        }
        true
    }

    /// Opens the registered checkpoint and replays everything from its border on, in another order.
    pub fn restart(&mut self) {
        let (store, cache) = (Arc::new(self.store.clone()), Arc::clone(&self.index.cache));
        let index = match self.registered {
            Some(root) => now(Index::open(VOLUME, store, cache, root)).expect("the checkpoint opens"),
            None => Index::new(VOLUME, store, cache),
        };
        self.index = index.with_policy(self.policy);
        self.report_pins();
        let border = self.registered.map_or(0, |root| root.border);
        // What is decided and not listed is deleted (P7).
        let listed = self.listed();
        self.log.retain(|&number, _| number >= border || listed.contains(&number));
        let mut numbers: Vec<u64> = self.log.range(border..).map(|(&number, _)| number).collect();
        if self.dice.below(2) == 0 {
            numbers.reverse();
        }
        for number in numbers {
            self.index.apply(&self.log[&number]);
            self.index.list_segment(sealed(number), &[], Protection::Plain);
        }
        self.sealing.clear();
        self.late.clear();
        self.open = [self.number(), self.number()];
        self.version = Version { generation: self.version.generation.next(), sequence: Sequence(0) };
    }

    pub fn step(&mut self) {
        match self.dice.below(20) {
            0..12 => self.change(),
            12 => self.begin_copies(),
            13 => self.end_copies(),
            14 => {
                self.rotate();
                self.seal();
            }
            15 => self.restart(),
            _ => {
                if !self.checkpoint() {
                    self.restart();
                }
            }
        }
    }

    /// Every block is what the plain map says, and lies where some segment has it.
    pub fn check(&mut self) {
        let range = if self.dice.below(4) == 0 { BlockRange { start: Lba(0), count: BLOCKS } } else { self.range() };
        let mut found = Vec::new();
        if !self.index.try_lookup(range, &mut found) {
            now(self.index.lookup(range, &mut found)).expect("a look-up");
        }
        for (lba, found) in (range.start.0..).zip(&found) {
            let version = match found {
                Found::Hole => None,
                Found::Unfetched => panic!("block {lba} is unfetched without a source"),
                Found::Data { place, version } => {
                    let change = Change::Data { lba: Lba(lba), version: *version, place: *place };
                    let there = self.log.get(&place.number).is_some_and(|changes| changes.contains(&change));
                    assert!(there, "block {lba} is not at {place:?}");
                    Some(version)
                }
            };
            assert_eq!(version, self.truth.get(&lba), "block {lba}: {:?}", self.history(lba));
        }
        let runs = now(self.index.status(range, usize::MAX)).expect("a map");
        let mut holes = runs.iter().flat_map(|run| std::iter::repeat_n(run.hole, run.blocks as usize));
        assert!(found.iter().all(|found| holes.next() == Some(*found == Found::Hole)) && holes.next().is_none());
        self.check_sums();
    }

    /// What is counted is what a look at every segment finds. Of live blocks none is forgotten.
    fn check_sums(&self) {
        let listed = self.index.segments();
        assert_eq!(self.index.stored_bytes(), listed.iter().map(|one| one.sealed.bytes).sum::<u64>());
        let (live, counted) = (self.truth.len() as u64, self.index.live_blocks());
        let is_exact = self.index.delta_bytes() == 0 && self.index.state().roots.root.trees.len() <= 1;
        assert!(
            if is_exact { live == counted } else { live <= counted },
            "{live} blocks are live, {counted} are counted"
        );
        let of = |one: &SegmentRecord| one.holes.iter().map(|&index| (one.sealed.name.pg, index)).collect::<Vec<_>>();
        assert_eq!(self.index.missing(), listed.iter().flat_map(of).collect());
        assert_eq!(self.index.hole_count(), listed.iter().filter(|one| !one.holes.is_empty()).count());
        let with_holes = listed.iter().filter(|one| !one.holes.is_empty()).map(|one| one.sealed.name.number);
        assert_eq!(
            self.index.holes().into_iter().filter_map(|holes| self.index.next_segment_with(holes, 0)).min(),
            with_holes.filter(|number| *number > 0).min()
        );
    }

    /// What the log says of a block.
    fn history(&self, lba: u64) -> Vec<&Change> {
        let is_of = |change: &&Change| match change {
            Change::Data { lba: at, .. } => at.0 == lba,
            Change::Zero { range, .. } => range.contains(Lba(lba)),
        };
        self.log.values().flatten().filter(is_of).collect()
    }

    fn check_installed(&mut self) {
        for dead in self.index.take_dead() {
            self.log.remove(&dead.number);
            now(self.store.delete(vec![dead])).expect("a delete");
        }
        // The segments that are left give the newest data of every block without any index (R4).
        let rebuilt = newest(self.log.values().flatten());
        assert!(
            self.went_back || self.truth.iter().all(|(lba, version)| rebuilt.get(lba) == Some(version)),
            "rebuilt from segments alone"
        );
        let (store, cache) = (Arc::new(self.store.clone()), Arc::new(PageCache::new(0)));
        let stored = now(Index::open(VOLUME, store, cache, self.registered.expect("registered"))).expect("it opens");
        let mut found = Vec::new();
        now(stored.lookup(BlockRange { start: Lba(0), count: BLOCKS }, &mut found)).expect("a look-up");
        let mut counts: BTreeMap<u64, u64> = BTreeMap::new();
        for found in &found {
            if let Found::Data { place, .. } = found {
                *counts.entry(place.number).or_default() += 1;
            }
        }
        let is_exact = stored.state().roots.root.trees.len() <= 1;
        for record in stored.segments().into_iter().filter(|record| record.kind == SegmentKind::Data) {
            let number = record.sealed.name.number;
            let count = counts.remove(&number).unwrap_or(0);
            let right = if is_exact { record.live == count } else { record.live >= count };
            assert!(right, "segment {number} has {count} live blocks, and {} are listed", record.live);
        }
        assert!(counts.is_empty(), "segments {counts:?} are referred to and not listed");
        self.check_trees(&stored);
        now(stored.scan(ScanTarget::Installed, || Some(()))).expect("a scan");
        let border = stored.state().roots.root.border;
        for line in stored.state().segments.all_lines().iter().filter(|line| line.number < border) {
            let is_in_line = |found: &&Found| matches!(found, Found::Data { place, .. } if place.number == line.number);
            assert_eq!(line.referenced(), found.iter().filter(is_in_line).count() as u64, "a scan counts exactly");
        }
        if self.dice.below(2) == 0 {
            now(self.index.scan(ScanTarget::Installed, || Some(()))).expect("a scan");
        }
    }

    /// The root's figures are those of its pages.
    fn check_trees(&self, stored: &Index) {
        let (roots, mut alive) = (Arc::clone(&stored.state().roots), BTreeMap::<u64, u64>::new());
        for tree in &roots.root.trees {
            let mut cursor = overlay::TreeCursor::new(&stored.pages_of(Arc::clone(&roots)), tree, 0);
            let items: Vec<_> = std::iter::from_fn(|| now(cursor.next()).expect("a page")).collect();
            assert!(
                items.is_sorted_by(|a, b| a.end <= b.start)
                    && items[0].start == tree.first
                    && items[items.len() - 1].end <= tree.end
            );
            assert_eq!(items.iter().filter(|item| item.start < BLOCKS).count() as u64, tree.entries);
            assert_eq!(items.iter().filter(|item| item.data).count() as u64, tree.blocks);
            assert_eq!(cursor.visited.len() as u64 * PAGE_ALIGN, tree.page_bytes);
            cursor.visited.iter().for_each(|page| *alive.entry(page.number).or_default() += PAGE_ALIGN);
        }
        assert!(roots.root.trees.last().is_none_or(|base| base.entries == base.blocks), "a base has only data");
        let listed = self.index.all_tree_bytes(&roots).into_iter().filter(|(_, bytes)| *bytes > 0);
        assert_eq!(alive, listed.collect());
    }
}

#[test]
fn the_index_equals_a_plain_map() {
    let seeds = std::env::var("XSAN_TEST_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(40);
    let (mut checkpoints, mut levels, mut trees) = (0, 0, 0);
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut world = World::new(seed);
        for _ in 0..60 {
            world.step();
            world.check();
        }
        let state = world.index.state();
        checkpoints += u32::from(state.roots.at.is_some());
        levels = levels.max(state.roots.root.trees.iter().map(|tree| tree.level).max().unwrap_or(0));
        trees = trees.max(state.roots.root.trees.len());
    }
    assert!(checkpoints > 0 && levels >= 2 && trees >= 2, "{checkpoints} checkpoints, {levels} levels, {trees} trees");
}

/// An index that writes a run whatever the size.
fn index_with_runs(store: &MemoryStore) -> Index {
    let policy = Policy { rewrite_bytes_free: 0, rewrite_factor: 0, runs_divisor: 1, ..Policy::default() };
    Index::new(VOLUME, Arc::new(store.clone()), Arc::default()).with_policy(policy)
}

fn checkpoint(index: &Index, changes: &[Change], number: u64) {
    index.apply(changes);
    index.list_segment(sealed(number), &[], Protection::Plain);
    index.freeze();
    now(index.build_checkpoint(number + 1, Upkeep::Due, &mut || name(number + 1))).expect("a checkpoint");
    index.install();
}

fn zeroes(start: u64, count: u64, sequence: u64, number: u64) -> Change {
    let version = Version { generation: Generation(1), sequence: Sequence(sequence) };
    Change::Zero { range: BlockRange { start: Lba(start), count }, version, number }
}

/// Found by the model: the second block of a run under a zeroed range came back when the two were merged.
#[test]
fn a_zeroed_range_hides_all_blocks_of_a_run_it_is_merged_with() {
    let mut index = index_with_runs(&MemoryStore::new(MemoryConfig::default()));
    let blocks = |from: u64, to: u64, number| -> Vec<Change> {
        (from..to).map(|lba| data(lba, number * 10_000 + lba, number, (lba - from) as u32)).collect()
    };
    checkpoint(&index, &blocks(0, 10_000, 1), 1);
    checkpoint(&index, &blocks(100, 110, 3), 3);
    assert_eq!(index.state().roots.root.trees.len(), 2, "a run above the base");
    index.policy = Policy::default();
    checkpoint(&index, &[zeroes(100, 10, 60_000, 5)], 5);
    assert_eq!(index.state().roots.root.trees.len(), 1, "all of it in the base");
    let mut found = Vec::new();
    now(index.lookup(BlockRange { start: Lba(99), count: 12 }, &mut found)).expect("a look-up");
    let holes: Vec<bool> = found.iter().map(|found| *found == Found::Hole).collect();
    assert_eq!(holes, [&[false][..], &[true; 10], &[false]].concat());
}

/// Found by the model: the trees were zeroed as a whole, and a late copy of a block that had been zeroed before, outside of what
/// they spanned, counted.
#[test]
fn a_stale_copy_does_not_count_when_the_trees_are_zeroed_as_a_whole() {
    let index = index_with_runs(&MemoryStore::new(MemoryConfig::default()));
    checkpoint(&index, &[data(5, 1, 1, 0), data(900, 2, 1, 1), zeroes(900, 1, 3, 1)], 1);
    index.apply(&[zeroes(0, 10, 4, 3), data(900, 2, 4, 0)]);
    index.list_segment(sealed(4), &[], Protection::Plain);
    checkpoint(&index, &[], 3);
    let mut found = Vec::new();
    now(index.lookup(BlockRange { start: Lba(900), count: 1 }, &mut found)).expect("a look-up");
    assert_eq!(found, [Found::Hole]);
}

/// Counts too low let live segments go, or end all checkpoints.
#[test]
fn counts_that_are_wrong_are_repaired_before_anything_is_lost() {
    for wrong in [1, 0, 99, 5000, i64::MAX] {
        let index = index_with_runs(&MemoryStore::new(MemoryConfig::default()));
        let blocks: Vec<Change> = (0..100).map(|lba| data(lba, lba + 1, 1, lba as u32)).collect();
        checkpoint(&index, &blocks, 1);
        index.state().segments.set_live(&BTreeMap::from([(1, wrong)]));
        let limits = PassLimits { live_part_max: 1.0, pinned_part_max: 0.0, ..PassLimits::default() };
        assert!(
            index.victims(&BTreeSet::new(), limits, |_| true).len() <= 1 && index.live_blocks() >= wrong.unsigned_abs()
        );
        checkpoint(&index, &[data(7, 200, 3, 0)], 3);
        checkpoint(&index, &[data(8, 201, 5, 0)], 5);
        let first = index.segment(1).unwrap_or_else(|| panic!("{wrong} instead of 100: a live segment is gone"));
        assert!(first.live >= 98, "{wrong} instead of 100: {}", first.live);
    }
}
