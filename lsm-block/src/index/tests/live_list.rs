//! A long live list (docs/design/index.md#corrections): what checkpoints write of it, and that every reader sees its corrections.

use super::*;
use crate::index::format::{self, LIVE_HOLES, LIVE_TOUCHED, LiveRow, PageKind};
use xsan_types::{BLOCK_BYTES, crc32c};

const STEP: u64 = 32 << 10;
const SEGMENT_BLOCKS: u64 = 2;

fn policy() -> Policy {
    Policy { step_bytes: STEP, page_bytes_max: 512, garbage_bytes_free: 0, ..Policy::default() }
}

/// A volume of tiny segments, whose blocks are scattered.
struct Long {
    store: MemoryStore,
    index: Index,
    dice: Random,
    next_number: u64,
    /// The segment of each block.
    model: Vec<u64>,
    /// Names that were sealed, and not freed.
    stored: BTreeSet<u64>,
    /// The most that one checkpoint has written of the list, and in all.
    most: (u64, u64),
}

/// Without the columns that may be postponed, unless `is_exact`.
fn rows(index: &Index, is_exact: bool) -> Vec<LiveRow> {
    let segments = &index.state().segments;
    let mut rows: Vec<LiveRow> = segments.all_lines().iter().map(|line| segments.row(line)).collect();
    rows.iter_mut().filter(|_| !is_exact).for_each(|row| (row[LIVE_HOLES], row[LIVE_TOUCHED]) = (0, 0));
    rows
}

impl Long {
    fn new(lines: u64) -> Self {
        let (store, blocks) = (MemoryStore::new(MemoryConfig::default()), lines * SEGMENT_BLOCKS);
        let index = Index::new(VOLUME, Arc::new(store.clone()), Arc::default()).with_policy(policy());
        let (model, dice) = (vec![0; blocks as usize], Random::new(lines));
        let mut long = Self { store, index, dice, next_number: 1, model, stored: BTreeSet::new(), most: (0, 0) };
        long.write((0..blocks).map(|at| at * 7919 % blocks));
        long.checkpoint(Upkeep::Due);
        Self { most: (0, 0), ..long }
    }

    /// Its root has corrections of counts, and removals.
    fn corrected() -> Self {
        let mut long = Self::new(600);
        long.index.policy.garbage_bytes_free = 1 << 30;
        long.write((0..20).chain(719..729));
        long.settle(Upkeep::All);
        assert!(long.roots().root.corrections.iter().any(|one| one.column == format::LIVE_NUMBER));
        long
    }

    fn roots(&self) -> Arc<Roots> {
        Arc::clone(&self.index.state().roots)
    }

    fn open(&self, volume: VolumeId) -> Index {
        let (store, root) = (Arc::new(self.store.clone()), self.index.checkpoint().expect("a root"));
        now(Index::open(volume, store, Arc::clone(&self.index.cache), root))
            .expect("it opens")
            .with_policy(self.index.policy)
    }

    fn name(&mut self) -> SegmentName {
        self.next_number += 1;
        SegmentName { volume: self.index.volume, ..name(self.next_number - 1) }
    }

    fn seal(&mut self) -> SealedSegment {
        let name = self.name();
        self.stored.insert(name.number);
        let (footer_offset, footer_crc) = (SEGMENT_BLOCKS * BLOCK_BYTES, Crc32c(self.dice.word() as u32));
        SealedSegment { name, bytes: footer_offset + BLOCK_BYTES, footer_offset, footer_crc, holes: 0 }
    }

    fn write(&mut self, blocks: impl Iterator<Item = u64>) {
        for blocks in blocks.collect::<Vec<_>>().chunks(SEGMENT_BLOCKS as usize) {
            let sealed = self.seal();
            for (&lba, position) in blocks.iter().zip(0..) {
                self.index.apply(&[data(lba, sealed.name.number, sealed.name.number, position)]);
                self.model[lba as usize] = sealed.name.number;
            }
            self.index.list_segment(sealed, &[], Protection::Plain);
        }
    }

    /// Forwards a few segments from all over the list.
    fn pack(&mut self) -> Vec<u64> {
        let numbers: Vec<u64> = (0..4).map(|_| self.model[self.dice.below(self.model.len() as u64) as usize]).collect();
        let sealed = self.seal();
        let (pack, map) = (sealed.name.number, MapRef { position: 8, crc: sealed.footer_crc });
        let members: Vec<_> = numbers.iter().map(|&number| Forward { number, pack, map, blocks: 2 }).collect();
        self.index.pack_sealed(sealed, &[], Protection::Plain, &members);
        numbers
    }

    fn checkpoint(&mut self, upkeep: Upkeep) {
        let name = self.name();
        self.index.freeze();
        now(self.index.build_checkpoint(name.number, upkeep, &mut || name)).expect("a checkpoint");
        self.install();
    }

    /// Also compares a new reader with the owner and the model.
    fn install(&mut self) {
        self.index.install();
        let dead = self.index.take_dead();
        dead.iter().for_each(|name| _ = self.stored.remove(&name.number));
        now(self.store.delete(dead)).expect("a delete");
        let (roots, opened) = (self.roots(), self.open(self.index.volume));
        let at = roots.at.expect("a root");
        let new = roots.root.list_pages().filter(|(page, _)| page.number == at.segment.number);
        self.most = (self.most.0.max(new.map(|(page, _)| page.footprint()).sum()), self.most.1.max(at.segment_bytes));
        assert_eq!(
            self.index.all_tree_bytes(&roots).values().sum::<u64>(),
            roots.tree_bytes(),
            "all pages are counted"
        );
        let is_exact = !self.index.is_list_behind();
        assert!(rows(&opened, is_exact) == rows(&self.index, is_exact), "the stored list differs");
        assert_eq!(opened.live_blocks(), self.index.live_blocks());

        let mut counts = vec![0; self.next_number as usize];
        self.model.iter().for_each(|&number| counts[number as usize] += 1);
        let segments = &opened.state().segments;
        for line in segments.all_lines().iter().filter(|line| !line.is_pack()) {
            let count = std::mem::take(&mut counts[line.number as usize]);
            assert!(line.live == count || line.live > count && roots.root.trees.len() > 1, "{count} blocks: {line:?}");
            assert!(segments.stored_line(line).is_some() && (line.live > 0 || line.held > 0), "{line:?}");
        }
        assert!(counts.iter().all(|count| *count == 0), "a live segment is not listed");
        let listed = segments.lines().map(|line| line.number);
        assert!(opened.volume != VOLUME || listed.eq(self.stored.iter().copied()), "what is not listed is freed");
    }

    fn settle(&mut self, upkeep: Upkeep) {
        self.checkpoint(upkeep);
        for _ in 0..500 {
            if !self.index.upkeep_is_due() {
                return;
            }
            self.checkpoint(Upkeep::Due);
        }
        panic!("the steps do not end");
    }

    fn pin(&self) -> CheckpointRef {
        let pin = self.index.checkpoint().expect("a root");
        self.index.set_pins(&[pin]);
        pin
    }
}

#[test]
fn what_a_checkpoint_writes_of_the_live_list_does_not_grow_with_the_volume() {
    for lines in [2000, 8000] {
        let mut long = Long::new(lines);
        let (list_bytes, pin) = (long.roots().live_list_bytes(), long.pin());
        for round in 0..8 {
            let packed = long.pack();
            // The two blocks of a segment are 7919 apart, so counts fall and segments die.
            long.write((0..50).map(|at| (round / 2 * 50 + at + round % 2 * 7919) % (lines * SEGMENT_BLOCKS)));
            long.checkpoint(Upkeep::All);
            assert!(packed.iter().all(|number| !long.stored.contains(number)), "a pack frees its sources at once");
            long.settle(Upkeep::All);
            long.index = long.open(VOLUME);
            long.index.set_pins(&[pin]);
        }
        long.index.note_touched(1000, 1);
        long.stored.iter().for_each(|&number| long.index.set_holes(number, vec![ShardIndex(1)]));
        let cold = long.index.locate(long.model[0]).expect("listed").stored.name;
        long.index.note_cold(cold.number);
        long.checkpoint(Upkeep::Due);
        assert!(long.index.is_list_behind() && long.index.listed_cold(cold.number) == Some(cold));
        long.settle(Upkeep::Due);
        let (list, all) = long.most;
        println!("a list of {list_bytes} bytes: at most {list} of it in one checkpoint, and {all} in all");
        assert!(list <= 3 * STEP && all <= 5 * STEP && list_bytes > 3 * STEP);
    }
}

/// The figures, once they are up to date.
fn figures(index: &Index) -> (SpaceUse, u64, u64) {
    now(index.add_up());
    (index.space_use(0), index.held_bytes(), index.pinned_garbage_bytes())
}

#[test]
fn the_lines_that_a_checkpoint_adds_up_do_not_grow_with_the_volume() {
    for lines in [500, 4000] {
        let mut long = Long::new(lines);
        let summed = |long: &Long| long.index.state().ledger.summed_lines;
        for round in 0..8 {
            if round == 4 {
                long.pin();
            }
            figures(&long.index);
            let before = summed(&long);
            long.pack();
            long.write((0..20).map(|at| (round / 2 * 20 + at + round % 2 * 7919) % (lines * SEGMENT_BLOCKS)));
            long.checkpoint(Upkeep::All);
            assert!(summed(&long) - before <= 2 * policy().slice_lines() as u64, "under the lock of the checkpoint");
            let (lagging, updated) = (long.index.space_use(0), figures(&long.index));
            assert!(summed(&long) - before <= 400, "{} lines in all", summed(&long) - before);
            let bounds = lagging.needed_bytes - lagging.uncounted_bytes..=lagging.needed_bytes;
            assert!(bounds.contains(&updated.0.needed_bytes), "{lagging:?} against {updated:?}");
            long.index.state().update_usage();
            assert_eq!(figures(&long.index), updated, "a pass over all lines finds the same");
        }
    }
}

#[test]
fn the_cleaner_finds_the_few_victims_of_a_long_list() {
    let mut long = Long::new(4000);
    let blocks = [17, 3001, 7000];
    let expected: BTreeSet<u64> = blocks.iter().map(|lba| long.model[*lba]).collect();
    long.write(blocks.into_iter().map(|lba| lba as u64).chain([17]));
    long.settle(Upkeep::All);
    figures(&long.index);
    let victims = long.index.victims(&BTreeSet::new(), PassLimits::default(), |_| true);
    assert!(BTreeSet::from_iter(victims).is_superset(&expected));
}

#[test]
fn released_lines_go_in_bounded_steps_and_the_sweep_ends() {
    let mut long = Long::new(1200);
    long.index.policy.garbage_bytes_free = 1 << 30;
    long.pin();
    let model = long.model.clone();
    long.write((0..2400).filter(|&lba| !model[lba as usize].is_multiple_of(40)));
    long.settle(Upkeep::All);
    let (lines, pages) = (long.stored.len(), long.roots().root.live.len());
    long.index.set_pins(&[]);
    long.checkpoint(Upkeep::Due);
    assert_eq!(long.stored.len(), lines - policy().bulk_lines());
    long.index = long.open(VOLUME);
    long.index.set_pins(&[]);
    assert!(long.index.is_list_behind(), "the next owner continues");
    long.settle(Upkeep::Due);
    assert_eq!(long.stored.len(), 1200);
    (0..pages).for_each(|_| long.checkpoint(Upkeep::Later));
    assert_eq!(long.roots().root.corrections, [], "the sweep ends");
}

#[test]
fn corrections_stay_smaller_than_the_list() {
    let mut long = Long::corrected();
    for round in 0..60 {
        long.stored.iter().step_by(20).for_each(|&number| long.index.set_holes(number, vec![ShardIndex(round % 5)]));
        long.checkpoint(Upkeep::Later);
        assert!(long.roots().root.corrections.len() < long.roots().root.live.len());
    }
}

#[test]
fn small_pages_are_joined_a_few_at_a_time() {
    let mut long = Long::new(2000);
    long.index.policy.page_bytes_max = format::TREE_PAGE_BYTES_MAX;
    let pages = long.roots().root.live.len();
    (0..pages).for_each(|_| long.checkpoint(Upkeep::Later));
    assert!(long.roots().root.live.len() < pages * 2 / 3 && long.most.0 <= policy().list_bytes());
}

#[test]
fn pins_rollbacks_and_clones_see_corrections() {
    let mut long = Long::corrected();
    let (pin, model, mut counts) = (long.pin(), long.model.clone(), std::collections::BTreeMap::new());
    long.index.add_counts(&mut counts, 1);
    let counts: Vec<_> = counts.into_iter().map(|(number, live)| (number, live.unsigned_abs())).collect();
    long.write((0..60).chain(719..779));
    long.settle(Upkeep::All);
    now(long.index.count_pins());
    assert_eq!(long.index.state().counted[&pin.segment.number].live, counts);

    long.index.set_pins(&[pin, long.index.checkpoint().expect("a root")]);
    let name = long.name();
    long.index.freeze();
    now(long.index.build_rollback(name.number, pin, &mut || name)).expect("a rollback");
    long.model = model;
    long.install();

    long.write((0..60).chain(719..779));
    long.settle(Upkeep::All);
    long.index = long.open(VolumeId(8));
    long.checkpoint(Upkeep::Due);
    assert!(long.index.has_origins() && !long.roots().root.corrections.is_empty());
    long.index.set_flattening(true);
    long.settle(Upkeep::Due);
    assert_eq!(long.index.borrowed_bytes().1, 0);
}

#[test]
fn a_clone_takes_no_number_that_its_parent_sealed_during_the_snapshot() {
    let mut long = Long::new(4);
    let root = long.name();
    long.index.freeze();
    long.write(0..2);
    now(long.index.build_checkpoint(root.number, Upkeep::Later, &mut || root)).expect("a checkpoint");
    long.index.install();
    let clone = long.open(VolumeId(8));
    assert!(!clone.origins.is_own(root.number + 1) && clone.origins.is_own(clone.largest_number() + 1));
}

#[test]
fn corrections_survive_the_emptying_and_the_loss_of_their_segment() {
    for is_lost in [false, true] {
        let mut long = Long::corrected();
        let roots = long.roots();
        let numbers: BTreeSet<u64> = roots.root.corrections.iter().map(|one| one.page.number).collect();
        for &number in &numbers {
            match is_lost {
                true => long.store.lose_segment(roots.segments[&number].name),
                false => drop(long.index.note_lost(number)),
            }
        }
        now(long.index.verify(BlockRange::between(0, 1))).expect("a scrub");
        long.checkpoint(Upkeep::Due);
        assert!(long.roots().root.list_pages().all(|(page, _)| !numbers.contains(&page.number)));
        assert_eq!(long.roots().root.corrections.is_empty(), is_lost);
    }
}

#[test]
fn forged_corrections_do_not_panic() {
    let long = Long::corrected();
    let (roots, mut refused) = (long.roots(), 0);
    for (column, value) in (0..=format::LIVE_COLUMNS).flat_map(|column| [0, 300, u64::MAX].map(|value| (column, value)))
    {
        let (segment, mut root) = (name(10_000 + long.store.calls() * 2), roots.root.clone());
        let at = Location { volume: VOLUME, number: segment.number, offset: 0 };
        let mut body = format::encode(PageKind::Correction, 0, at, &[0, 200, 300, u64::MAX].map(|it| [it, value]));
        let page = format::PageRef { number: at.number, offset: 0, bytes: body.len() as u32, crc: crc32c(&body) };
        root.corrections.push(format::CorrectionPage { page, column, first: 0, last: u64::MAX });
        root.segments.push(format::IndexSegment { name: segment, bytes: 8192, live: 8192, holes: 0, held: 0 });
        let bytes = Root { holds: true, has_ages: true, has_packs: true, ..root }.encode(Location { offset: 1, ..at });
        body.resize(8192, 0);
        body[4096..][..bytes.len()].copy_from_slice(&bytes);
        now(long.store.seal(segment, vec![xsan_env::Buf::copied(&body)])).expect("a seal");
        let (root_bytes, root_crc, border) = (bytes.len() as u32, crc32c(&bytes), roots.root.border);
        let root = CheckpointRef { segment, segment_bytes: 8192, root_offset: 4096, root_bytes, root_crc, border };
        let Ok(opened) = now(Index::open(VOLUME, Arc::new(long.store.clone()), Arc::default(), root)) else {
            refused += 1;
            continue;
        };
        opened.freeze();
        if now(opened.build_checkpoint(at.number + 1, Upkeep::Later, &mut || name(at.number + 1))).is_ok() {
            opened.install();
        }
    }
    assert_eq!(refused, 7, "an unknown column, and values out of range");
}
