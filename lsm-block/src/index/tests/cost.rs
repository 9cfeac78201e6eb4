//! What the index costs (docs/design/index.md#checkpoints).

use super::*;
use crate::index::format::TREES_MAX;

/// A volume's index whose checkpoints are registered at once.
struct Costs {
    store: MemoryStore,
    index: Index,
    next_number: u64,
    sequence: u64,
    root: Option<CheckpointRef>,
}

impl Costs {
    fn new() -> Self {
        let store = MemoryStore::new(MemoryConfig::default());
        let index = Index::new(VOLUME, Arc::new(store.clone()), Arc::default());
        Self { store, index, next_number: 1, sequence: 0, root: None }
    }

    /// Writes single blocks in this order, a full segment after the other.
    fn write(&mut self, blocks: impl Iterator<Item = u64>) {
        let blocks: Vec<u64> = blocks.collect();
        for blocks in blocks.chunks(16_000) {
            let number = self.next_number;
            self.next_number += 1;
            let changes = blocks.iter().zip(0..).map(|(&lba, position)| {
                self.sequence += 1;
                data(lba, self.sequence, number, position)
            });
            self.index.apply(&changes.collect::<Vec<_>>());
            self.index.list_segment(sealed(number), &[], Protection::Plain);
        }
    }

    fn zero(&mut self, range: BlockRange) {
        self.sequence += 1;
        let version = Version { generation: Generation(1), sequence: Sequence(self.sequence) };
        self.index.apply(&[Change::Zero { range, version, number: self.next_number }]);
        self.index.list_segment(sealed(self.next_number), &[], Protection::Plain);
        self.next_number += 1;
    }

    /// Bytes written by a checkpoint, and calls of the store.
    fn checkpoint(&mut self) -> (u64, u64) {
        self.checkpoint_with(Upkeep::Due)
    }

    fn checkpoint_with(&mut self, upkeep: Upkeep) -> (u64, u64) {
        let calls = self.store.calls();
        let border = self.next_number;
        self.index.freeze();
        let mut names = || {
            self.next_number += 1;
            name(self.next_number - 1)
        };
        self.root = Some(now(self.index.build_checkpoint(border, upkeep, &mut names)).expect("a checkpoint"));
        let calls = self.store.calls() - calls;
        self.index.install();
        now(self.store.delete(self.index.take_dead())).expect("a delete");
        let new = self.index.segments().into_iter().map(|record| record.sealed);
        (new.filter(|sealed| sealed.name.number >= border).map(|sealed| sealed.bytes).sum(), calls)
    }

    /// A checkpoint, and the steps that follow it.
    fn settle(&mut self) {
        self.checkpoint();
        while self.index.upkeep_is_due() {
            self.checkpoint();
        }
    }

    /// Bytes of all index segments.
    fn bytes(&self) -> u64 {
        let segments = self.index.segments().into_iter().filter(|record| record.kind == SegmentKind::Index);
        segments.map(|record| record.sealed.bytes).sum()
    }
}

/// All blocks below `count`, in an order without neighbours.
fn scattered(count: u64) -> impl Iterator<Item = u64> {
    (0..count).map(move |at| at * 1_000_003 % count)
}

const BLOCKS: u64 = 200_000;

#[test]
fn an_open_reads_the_root_and_the_live_list_and_a_look_up_one_path() {
    let mut costs = Costs::new();
    costs.write(scattered(BLOCKS));
    costs.checkpoint();
    let before = costs.store.calls();
    let opened = now(Index::open(VOLUME, Arc::new(costs.store.clone()), Arc::default(), costs.root.unwrap())).unwrap();
    assert_eq!(costs.store.calls() - before, 2);
    let memory = opened.memory();
    assert!(memory < 16 << 10, "{memory} bytes for a volume that does nothing");
    let before = costs.store.calls();
    now(opened.lookup(BlockRange { start: Lba(BLOCKS / 2), count: 1 }, &mut Vec::new())).unwrap();
    let levels = u64::from(opened.state().roots.root.trees[0].level) + 1;
    assert!(levels <= 3 && costs.store.calls() - before == levels);
}

#[test]
fn comparing_snapshots_costs_what_changed() {
    const FAR: u64 = 1 << 47;
    let mut costs = Costs::new();
    // Changes become runs above the base, as they do in a large volume.
    let policy = Policy { rewrite_bytes_free: 0, ..Default::default() };
    costs.index = costs.index.with_policy(policy);
    // Unlike `checkpoint`, this deletes nothing, so earlier roots stay readable.
    let snapshot = |costs: &mut Costs| {
        let border = costs.next_number;
        costs.index.freeze();
        let mut names = || {
            costs.next_number += 1;
            name(costs.next_number - 1)
        };
        let root = now(costs.index.build_checkpoint(border, Upkeep::Later, &mut names)).unwrap();
        costs.index.install();
        now(Index::open(VOLUME, Arc::new(costs.store.clone()), Arc::default(), root)).unwrap()
    };
    costs.write((0..BLOCKS).chain([FAR]));
    let before = snapshot(&mut costs);
    costs.write([7, FAR + 1].into_iter());
    costs.zero(BlockRange::between(BLOCKS - 1, FAR - 1));
    let after = snapshot(&mut costs);
    let calls = costs.store.calls();
    let runs = now(after.changes(&before, BlockRange::between(0, 2 * FAR), 100)).unwrap();
    let (runs, calls): (Vec<u64>, _) = (runs.iter().map(|run| run.blocks).collect(), costs.store.calls() - calls);
    assert_eq!(runs, [7, 1, BLOCKS - 9, 1, FAR + 1 - BLOCKS, 1, FAR - 2]);
    assert!(calls <= 20, "{calls} pages were read for three changes");
}

#[test]
fn a_checkpoint_writes_what_changed_and_not_what_the_volume_holds() {
    let mut costs = Costs::new();
    costs.write(0..BLOCKS);
    let (all, _) = costs.checkpoint();
    assert!(all < BLOCKS * 10, "{all} bytes for blocks written in order");
    let (none, _) = costs.checkpoint();
    costs.write(std::iter::once(77));
    let (one, _) = costs.checkpoint();
    costs.write(5000..6000);
    let (neighbours, _) = costs.checkpoint();
    costs.write((0..100).map(|at| at * 1999));
    let (distant, _) = costs.checkpoint();
    println!(
        "{all} bytes for all, {none} none, {one} one, {neighbours} a thousand neighbours, {distant} a hundred distant"
    );
    assert!(none <= 2 * 4096, "{none} bytes for nothing");
    assert!(one <= 6 * 4096, "{one} bytes for one block");
    assert!(neighbours <= 1000 * 16 + 8 * 4096, "{neighbours} bytes for a thousand neighbours");
    assert!(distant <= 100 * 2 * 4096 + 8 * 4096, "{distant} bytes for a hundred blocks far from each other");
}

#[test]
fn random_writes_cost_sixteen_bytes_a_block_and_their_garbage_is_bounded() {
    let mut costs = Costs::new();
    costs.write(scattered(BLOCKS));
    let (bytes, _) = costs.checkpoint();
    println!("{} bytes a block", bytes as f64 / BLOCKS as f64);
    assert!(bytes < BLOCKS * 16, "{bytes} bytes");
    let mut dice = Random::new(1);
    let mut most = 0;
    for _ in 0..40 {
        costs.write((0..4000).map(|_| dice.below(BLOCKS)).collect::<std::collections::BTreeSet<_>>().into_iter());
        costs.checkpoint();
        most = most.max(costs.bytes());
    }
    println!("{most} bytes of index segments at most");
    // A third of garbage and 4 MiB, pages that are half empty, and the last checkpoint beside what it replaces.
    assert!(most < (bytes * 2) * 4 / 3 + (4 << 20) + bytes, "{most} bytes for {bytes}");
}

#[test]
fn a_checkpoint_that_a_guest_waits_for_costs_what_is_new_however_many_of_them_follow_each_other() {
    let mut costs = Costs::new();
    costs.write(scattered(BLOCKS));
    costs.checkpoint();
    let scattered_writes = |from: u64| (0..5000).map(move |at| (from + at * 39) % BLOCKS);
    for round in 0..20 {
        costs.write(scattered_writes(round));
        let (bytes, calls) = costs.checkpoint_with(Upkeep::Later);
        // A run, that of the time before at most, and the live list.
        let new = 5000 * 16 * (1 + round.saturating_sub(7)) + 8 * 4096;
        assert!(bytes <= new, "round {round}: {bytes} bytes for {new}");
        assert!(calls <= 2 + new / 4096, "round {round}: {calls} calls");
    }
    let trees = |costs: &Costs| costs.index.state().roots.root.trees.len();
    assert_eq!(trees(&costs), TREES_MAX);
    costs.write(scattered_writes(20));
    costs.checkpoint();
    assert_eq!(trees(&costs), 1, "what could wait is made up for");
}

#[test]
fn the_cache_keeps_no_replaced_pages() {
    let mut costs = Costs::new();
    let [first, second] = [(); 2].map(|()| {
        costs.write(scattered(BLOCKS / 10));
        costs.checkpoint();
        now(costs.index.evict_replaced());
        costs.index.cache.bytes()
    });
    assert!(first > 0 && second < first * 5 / 4, "{first}, then {second} bytes");
}

#[test]
fn a_discard_of_any_size_is_one_entry_and_what_it_covers_is_not_read() {
    let mut costs = Costs::new();
    costs.write(scattered(BLOCKS));
    costs.checkpoint();
    costs.zero(BlockRange { start: Lba(0), count: 1 << 32 });
    let memory = costs.index.delta_bytes();
    assert!(memory < 1024, "{memory} bytes for 16 TiB");
    let (bytes, calls) = costs.checkpoint();
    assert_eq!(calls, 1, "one segment is sealed and nothing is read");
    assert!(bytes <= 2 * 4096, "{bytes} bytes for an empty volume");
    assert_eq!(costs.index.segment_count(), 1, "nothing is left but the root");
}

#[test]
#[allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "nothing else sees what a look at every segment costs"
)]
fn who_asks_what_is_missing_does_not_hold_up_writes_for_a_look_at_every_segment() {
    let costs = Costs::new();
    for number in 1..50_000 {
        costs.index.list_segment(sealed(number), &[ShardIndex(2)], Protection::Plain);
    }
    let time = |work: &dyn Fn()| {
        let began = std::time::Instant::now();
        work();
        began.elapsed()
    };
    // Other programs may take a turn in the middle: not every time.
    let is_cheap = || {
        let look = time(&|| drop(costs.index.segments()));
        time(&|| (0..100).for_each(|_| drop(costs.index.missing()))) < look
    };
    assert!((0..20).any(|_| is_cheap()));
}

#[test]
fn what_is_trimmed_of_a_large_volume_does_not_stay_live_under_a_run() {
    const LARGE: u64 = 5 * BLOCKS;
    let mut costs = Costs::new();
    costs.write(scattered(LARGE));
    costs.checkpoint();
    for (round, is_put_off) in [(1, false), (2, true)] {
        (0..1000).for_each(|at| costs.zero(BlockRange { start: Lba(at * 1000 + round * 100), count: 16 }));
        if is_put_off {
            costs.checkpoint_with(Upkeep::Later);
            assert!(costs.index.upkeep_is_due(), "the next owner makes up for it");
        }
        costs.settle();
        assert_eq!(costs.index.live_blocks(), LARGE - round * 16_000);
    }
}

#[test]
fn one_long_trim_does_not_stay_under_a_run_and_a_short_one_costs_no_merge() {
    const LARGE: u64 = 5 * BLOCKS;
    let mut costs = Costs::new();
    costs.write(scattered(LARGE));
    costs.checkpoint();
    for (count, is_due) in [(16, false), (LARGE / 2, true)] {
        costs.write((0..2000).map(|at| at * (LARGE / 2000)));
        costs.zero(BlockRange { start: Lba(0), count });
        costs.checkpoint_with(Upkeep::Later);
        assert_eq!(costs.index.upkeep_is_due(), is_due, "{count} blocks");
    }
    costs.settle();
    assert_eq!(costs.index.live_blocks(), LARGE / 2);
}

#[test]
fn no_checkpoint_of_a_large_index_writes_more_than_a_step_beside_its_delta() {
    const STEP: u64 = 128 << 10;
    let (mut costs, mut dice) = (Costs::new(), Random::new(3));
    costs.index = costs.index.with_policy(Policy { step_bytes: STEP, garbage_bytes_free: 0, ..Policy::default() });
    let (mut most, mut steps, mut largest) = (0, 0, 0);
    for round in 0..100 {
        match round {
            0..50 => costs.write(round * 4000..(round + 1) * 4000),
            99 => costs.zero(BlockRange::between(0, BLOCKS / 2)),
            _ => costs.write((0..4000).map(|_| dice.below(BLOCKS))),
        }
        most = most.max(costs.checkpoint().0);
        while costs.index.upkeep_is_due() {
            (most, steps, largest) = (most.max(costs.checkpoint().0), steps + 1, largest.max(costs.bytes()));
            assert!(steps < 1000, "merging does not end");
        }
    }
    assert!(most <= 3 * STEP && largest > 15 * STEP, "{most} bytes in one checkpoint, {largest} in all");
    assert!(largest < BLOCKS * 28, "{largest} bytes: a merge must not need a second index");
    assert_eq!(costs.index.live_blocks(), BLOCKS / 2);
}

#[test]
fn a_checkpoint_that_a_snapshot_waits_for_does_no_merge_step() {
    let mut costs = Costs::new();
    costs.index = costs.index.with_policy(Policy { step_bytes: 256 << 10, ..Policy::default() });
    for _ in 0..2 {
        costs.write(0..BLOCKS / 4);
        costs.checkpoint();
    }
    costs.index.hurry(true);
    assert!(costs.checkpoint().0 <= 2 * 4096);
    costs.index.hurry(false);
    assert!(costs.checkpoint().0 >= 200 << 10, "a step was due");
}
