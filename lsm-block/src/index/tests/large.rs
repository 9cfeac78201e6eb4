//! What a read costs in a large volume: pages read from the store, and memory of the cache.
//!
//! The trees are generated directly, because writing a terabyte through checkpoints would take many minutes.

use super::*;
use crate::SegmentMemory;
use crate::index::format::{self, Child, IndexSegment, LeafRow, PageKind, PageRef, TREES_MAX, Tree, encode};
use crate::index::hash::mix;
use xsan_env::Buf;
use xsan_types::crc32c;

const MIB: usize = 1 << 20;
const TIB_BLOCKS: u64 = 1 << 28;
/// What fits 15/16 of a page when blocks are written at random.
const ROWS: u64 = 240;

/// The entry of a block in a volume of `blocks` that was overwritten at random, again and again.
fn entry(lba: u64, tree: usize, blocks: u64) -> LeafRow {
    let random = mix(lba * 16 + tree as u64);
    let sequence = (random >> 32) % (4 * blocks);
    [lba, 0, sequence / 4096, mix(random) % 4096, random & u64::from(u32::MAX), 1, sequence]
}

/// Run `tree` has one block in every `stride`. Together the runs have a quarter of the base, which is their limit.
fn stride(tree: usize) -> u64 {
    1024 >> tree
}

/// The block of a run's entry. Each run is at random places, and two seldom have the same block.
fn run_block(tree: usize, row: u64) -> u64 {
    row * stride(tree) + mix(row * 16 + tree as u64 + (1 << 60)) % stride(tree)
}

/// The newest tree that has a block.
fn tree_of(lba: u64, runs: usize) -> usize {
    (0..runs).find(|&tree| run_block(tree, lba / stride(tree)) == lba).unwrap_or(runs)
}

/// A volume with a base that has every block, and with or without the largest possible runs.
struct Large {
    store: MemoryStore,
    root: Root,
    open: Vec<u8>,
    blocks: u64,
    runs: usize,
}

impl Large {
    fn empty(blocks: u64, runs: usize) -> Self {
        Self { store: MemoryStore::new(MemoryConfig::default()), root: Root::default(), open: Vec::new(), blocks, runs }
    }

    /// Leaves of the base are stored only if they have one of the blocks that are `read`.
    fn new(blocks: u64, runs: usize, read: &BTreeSet<u64>) -> Self {
        let mut large = Self::empty(blocks, runs);
        for tree in 0..runs {
            large.add_tree(blocks / stride(tree), |row| entry(run_block(tree, row), tree, blocks), |_| true);
        }
        large.add_tree(blocks, |row| entry(row, runs, blocks), |rows| read.range(rows).next().is_some());
        large.seal();
        large
    }

    fn add_tree(&mut self, rows: u64, row: impl Fn(u64) -> LeafRow, is_stored: impl Fn(std::ops::Range<u64>) -> bool) {
        let mut pages = Vec::new();
        for first in (0..rows).step_by(ROWS as usize) {
            let range = first..rows.min(first + ROWS);
            let page = match is_stored(range.clone()) {
                true => self.add_page(0, &range.map(&row).collect::<Vec<_>>()),
                false => {
                    let (number, offset) = (first / ROWS / 4096, (first / ROWS % 4096) as u32);
                    PageRef { number, offset, bytes: 3700 + offset % 140, crc: Crc32c(mix(first) as u32) }
                }
            };
            pages.push(Child { first: row(first)[0], page, blocks: ROWS });
        }
        let mut level = 0;
        while pages.len() > 1 {
            level += 1;
            let parent = |children: &[Child]| {
                let page = self.add_page(level, &children.iter().map(Child::row).collect::<Vec<_>>());
                Child { first: children[0].first, page, blocks: children.iter().map(|child| child.blocks).sum() }
            };
            pages = pages.chunks(ROWS as usize).map(parent).collect();
        }
        let (page, first, end) = (pages[0].page, pages[0].first, self.blocks);
        self.root.trees.push(Tree { page, level, first, end, entries: rows, blocks: rows, page_bytes: 0 });
    }

    fn add_page<const N: usize>(&mut self, level: u8, rows: &[[u64; N]]) -> PageRef {
        if self.open.len() == 16 * MIB {
            self.seal();
        }
        let (number, offset) = (self.root.segments.len() as u64, (self.open.len() / 4096) as u32);
        let bytes = encode(PageKind::of_tree(level), level, Location { volume: VOLUME, number, offset }, rows);
        assert!(bytes.len() <= format::TREE_PAGE_BYTES_MAX);
        self.open.extend_from_slice(&bytes);
        self.open.extend_from_slice(&[0; 4096][bytes.len()..]);
        PageRef { number, offset, bytes: bytes.len() as u32, crc: crc32c(&bytes) }
    }

    fn seal(&mut self) {
        let (name, bytes) = (name(self.root.segments.len() as u64), self.open.len() as u64);
        now(self.store.seal(name, vec![Buf::copied(&self.open)])).expect("a seal");
        self.root.segments.push(IndexSegment { name, bytes, live: bytes, holes: 0, held: 0 });
        self.open.clear();
    }

    fn open(&self, cache: &Arc<PageCache>) -> Index {
        let index = Index::new(VOLUME, Arc::new(self.store.clone()), Arc::clone(cache));
        index.state().roots = Arc::new(Roots::new(None, self.root.clone()));
        index
    }

    /// Checks the look-up of a block, and returns the device reads of a guest's read: those of the index, and one for the data.
    fn read(&self, index: &Index, lba: u64) -> u64 {
        let (calls, mut found) = (self.store.calls(), Vec::new());
        now(index.lookup(BlockRange { start: Lba(lba), count: 1 }, &mut found)).expect("a look-up");
        let [_, _, number, position, crc, ..] = entry(lba, tree_of(lba, self.runs), self.blocks);
        let wanted = Place { number, position: position as u32, crc: Crc32c(crc as u32) };
        assert!(matches!(found[..], [Found::Data { place, .. }] if place == wanted), "block {lba}");
        self.store.calls() - calls + 1
    }
}

/// The cache is what the default budget of a host with 16 GiB leaves for it when all else is at its limit, per TiB.
fn two_reads_with_nine_trees(blocks: u64) {
    let (runs, mut dice) = (TREES_MAX - 1, Random::new(1));
    // One block of every leaf of the largest run, and so of all runs, and one below every inner page of the base.
    let (last, rows) = (runs - 1, blocks / stride(runs - 1));
    let of_runs = (0..rows).step_by(ROWS as usize).filter_map(|first| {
        (first..rows.min(first + ROWS)).rev().map(|row| run_block(last, row)).find(|&lba| tree_of(lba, runs) == last)
    });
    let of_base = (0..blocks).step_by((ROWS * ROWS) as usize);
    let of_base = of_base.filter_map(|first| (first..blocks).find(|&lba| tree_of(lba, runs) == runs));
    let warm_up: Vec<u64> = of_runs.chain(of_base).collect();
    let reads: Vec<u64> = (0..blocks / 1024).map(|_| dice.below(blocks)).collect();
    let large = Large::new(blocks, runs, &warm_up.iter().chain(&reads).copied().collect());
    let cache = Arc::new(PageCache::new(256 * MIB / (TIB_BLOCKS / blocks) as usize));
    let index = large.open(&cache);
    let cold: u64 = warm_up.iter().map(|&lba| large.read(&index, lba)).sum();
    let costs: Vec<u64> = reads.iter().map(|&lba| large.read(&index, lba)).collect();
    let mean = costs.iter().sum::<u64>() as f64 / costs.len() as f64;
    println!("{cold} device reads in {} to warm up, then {mean} each; {cache:?}", warm_up.len());
    assert_eq!(costs.iter().max(), Some(&2));
    assert!(mean > 1.8 && cache.bytes() <= cache.bytes_max(), "the leaves must not fit: {mean}, {cache:?}");
}

/// The cache is the same as above, per 48 GiB.
fn one_read_once_warm(blocks: u64) {
    let every_leaf: BTreeSet<u64> = (0..blocks).step_by(ROWS as usize).collect();
    let large = Large::new(blocks, 0, &every_leaf);
    let cache = Arc::new(PageCache::new(256 * MIB / ((48 << 18) / blocks) as usize));
    let (index, mut dice) = (large.open(&cache), Random::new(2));
    every_leaf.iter().for_each(|&lba| _ = large.read(&index, lba));
    assert!((0..10_000).all(|_| large.read(&index, dice.below(blocks)) == 1));
    println!("{} bytes a block; {cache:?}", cache.bytes() as f64 / blocks as f64);
}

#[test]
fn a_read_costs_two_device_reads_if_leaves_do_not_fit_the_cache() {
    two_reads_with_nine_trees(TIB_BLOCKS / 256);
}

#[test]
fn a_read_costs_one_device_read_if_they_fit() {
    one_read_once_warm(1 << 18);
}

#[test]
fn sequential_data_takes_little_more_than_its_checksums_in_the_cache() {
    let (blocks, cache) = (1 << 16, Arc::<PageCache>::default());
    let mut large = Large::empty(blocks, 0);
    // Writes of 1 MiB.
    large.add_tree(blocks, |lba| [lba, 0, lba / 4000, lba % 4000, mix(lba) >> 32, 1, lba / 256], |_| true);
    large.seal();
    now(large.open(&cache).lookup(BlockRange::between(0, blocks), &mut Vec::new())).expect("a look-up");
    let bytes = cache.bytes() as f64 / blocks as f64;
    println!("{bytes} bytes a block");
    assert!((4.0..6.0).contains(&bytes), "{bytes}");
}

#[test]
fn the_cache_shrinks_while_segments_and_deltas_need_the_memory() {
    let every_leaf: BTreeSet<u64> = (0..1 << 18).step_by(ROWS as usize).collect();
    let (large, cache) = (Large::new(1 << 18, 0, &every_leaf), Arc::new(PageCache::elastic(MIB, 10 * MIB)));
    let (index, memory) = (large.open(&cache), Arc::new(SegmentMemory::default().borrowing_from(&cache)));
    let fill = || every_leaf.iter().map(|&lba| large.read(&index, lba) - 1).sum::<u64>();
    fill();
    assert!(cache.bytes() > 2 * MIB);
    let held = memory.hold(4 * MIB, 4 * MIB);
    assert!((MIB + 1..=2 * MIB).contains(&cache.bytes()), "{cache:?}");
    let more = memory.hold(100 * MIB, 0);
    fill();
    assert!((MIB / 2..=MIB).contains(&cache.bytes()), "{cache:?}");
    drop((held, more));
    fill();
    assert_eq!(fill(), 0);
}

mod soak {
    #[test]
    fn a_read_of_a_terabyte_costs_two_device_reads() {
        super::two_reads_with_nine_trees(super::TIB_BLOCKS);
    }

    #[test]
    fn a_read_of_48_gib_costs_one_device_read() {
        super::one_read_once_warm(48 << 18);
    }
}
