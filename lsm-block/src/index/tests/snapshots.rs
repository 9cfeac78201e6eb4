//! Pinned checkpoints beside everything that happens to an index: each gives its blocks as long as it is pinned, a
//! volume can go back to it, and a clone begins with it.

use super::model::World;
use super::*;
use std::collections::BTreeMap;

const ALL: BlockRange = BlockRange { start: Lba(0), count: 3000 };

fn blocks(index: &Index) -> BTreeMap<u64, (Version, Place)> {
    let mut found = Vec::new();
    now(index.lookup(ALL, &mut found)).expect("a look-up");
    let data = |(lba, found)| match found {
        Found::Data { version, place } => Some((lba, (version, place))),
        Found::Hole | Found::Unfetched => None,
    };
    (0..).zip(found).filter_map(data).collect()
}

fn now_of<T>(result: impl Future<Output = Result<T, IndexError>>) -> T {
    now(result).expect("pages are there")
}

fn versions(index: &Index) -> BTreeMap<u64, Version> {
    blocks(index).into_iter().map(|(lba, (version, _))| (lba, version)).collect()
}

impl World {
    fn open(&self, volume: VolumeId, at: CheckpointRef) -> Index {
        now(Index::open(volume, Arc::new(self.store.clone()), Arc::default(), at)).expect("a pinned checkpoint opens")
    }

    pub fn report_pins(&self) {
        let pins: Vec<CheckpointRef> = self.pins.values().map(|(pin, _)| *pin).collect();
        self.index.set_pins(&pins);
    }

    /// The registered checkpoint is pinned before another one is built.
    fn pin(&mut self) {
        let before = self.registered;
        if self.checkpoint() && self.registered != before {
            let pin = self.registered.expect("just registered");
            self.pins.insert(pin.segment.number, (pin, self.frozen.clone()));
            self.report_pins();
        } else {
            self.restart();
        }
    }

    fn unpin(&mut self) {
        let at = self.dice.below(self.pins.len().max(1) as u64) as usize;
        if let Some(root) = self.pins.keys().nth(at).copied() {
            self.pins.remove(&root);
            self.report_pins();
        }
    }

    /// As the owner does it that takes the volume for that.
    fn go_back(&mut self) {
        let at = self.dice.below(self.pins.len().max(1) as u64) as usize;
        let Some((to, blocks)) = self.pins.values().nth(at).cloned() else { return };
        self.restart();
        let border = self.number();
        let mut next = self.next_number;
        self.index.freeze();
        let mut names = || {
            next += 1;
            name(next - 1)
        };
        let built = now(self.index.build_rollback(border, to, &mut names)).expect("a checkpoint");
        (self.next_number, self.truth, self.went_back) = (next, blocks, true);
        self.index.install();
        self.registered = Some(built);
        self.restart();
    }

    /// What differs between two snapshots is what was written to, and nothing else.
    fn check_changes(&mut self) {
        let pins: Vec<_> = self.pins.values().cloned().collect();
        if pins.len() < 2 {
            return;
        }
        let mut any = || pins[self.dice.below(pins.len() as u64) as usize].clone();
        let ((now, blocks), (before, blocks_before)) = (any(), any());
        let (now, before) = (self.open(VOLUME, now), self.open(VOLUME, before));
        let (mut at, mut runs) = (0, 0);
        while at < ALL.count {
            let found = now_of(now.changes(&before, BlockRange::between(at, ALL.count), 3));
            assert!((1..=3).contains(&found.len()));
            for run in found {
                for lba in at..at + run.blocks {
                    assert_eq!(run.is_changed, blocks.get(&lba) != blocks_before.get(&lba), "block {lba}");
                }
                (at, runs) = (at + run.blocks, runs + 1);
            }
        }
        assert!(at == ALL.count && runs > 0);
    }

    fn check_pins(&self) {
        for (pin, expected) in self.pins.values() {
            let found = blocks(&self.open(VOLUME, *pin));
            for (lba, (version, place)) in &found {
                let change = Change::Data { lba: Lba(*lba), version: *version, place: *place };
                let there = self.log.get(&place.number).is_some_and(|changes| changes.contains(&change));
                assert!(there, "block {lba} of a snapshot is not at {place:?} any more");
            }
            let found: BTreeMap<u64, Version> = found.into_iter().map(|(lba, (version, _))| (lba, version)).collect();
            assert_eq!(found, *expected, "a snapshot has changed");
        }
    }
}

#[test]
fn snapshots_keep_their_blocks_whatever_happens_to_the_volume() {
    let seeds = std::env::var("XSAN_TEST_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(40);
    let (mut most, mut held, mut rollbacks) = (0, 0, 0);
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut world = World::new(seed);
        for _ in 0..60 {
            match world.dice.below(12) {
                0 | 1 => world.pin(),
                2 => world.unpin(),
                3 if world.dice.below(4) == 0 => world.go_back(),
                _ => world.step(),
            }
            world.check();
            world.check_pins();
            world.check_changes();
        }
        most = most.max(world.pins.len());
        held += world.index.held().bytes;
        rollbacks += u32::from(world.went_back);
        // Without pins a volume keeps nothing but what is alive.
        world.pins.clear();
        world.report_pins();
        loop {
            let before = world.registered;
            if !world.checkpoint() {
                world.restart();
            } else if world.registered != before {
                break;
            }
        }
        assert_eq!(world.index.held(), crate::index::Held::default(), "what no pin needs stays");
    }
    assert!(most > 2 && held > 0 && rollbacks > 0, "{most} pins, {held} bytes held, {rollbacks} went back");
}

#[test]
fn a_clone_reads_its_parent_and_deletes_nothing_of_it() {
    for seed in 0..20 {
        println!("seed {seed}");
        let mut world = World::new(seed);
        while world.pins.is_empty() {
            (0..20).for_each(|_| world.step());
            world.pin();
        }
        let (pin, expected) = world.pins.values().next().cloned().expect("just pinned");
        let clone = VolumeId(8);
        let mut index = world.open(clone, pin);
        assert!(versions(&index) == expected && (index.has_origins() || expected.is_empty()));
        // It writes block after block, until nothing of its parent is left.
        let mut number = index.largest_number().max(pin.segment.number);
        let mut own = expected.clone();
        let lbas: Vec<u64> = expected.keys().copied().collect();
        for (turn, lbas) in lbas.chunks(lbas.len().div_ceil(4).max(1)).enumerate() {
            let version = Version { generation: Generation(99), sequence: Sequence(turn as u64 + 1) };
            number += 1;
            let place = |position| Place { number, position, crc: Crc32c(0) };
            let data = |(position, &lba)| Change::Data { lba: Lba(lba), version, place: place(position) };
            own.extend(lbas.iter().map(|&lba| (lba, version)));
            index.apply(&(0..).zip(lbas).map(data).collect::<Vec<_>>());
            index.list_segment(
                SealedSegment { name: SegmentName { volume: clone, ..name(number) }, ..sealed(number) },
                &[],
                Protection::Plain,
            );
            index.freeze();
            let border = number + 1;
            let mut names = || {
                number += 1;
                SegmentName { volume: clone, ..name(number) }
            };
            let at = now(index.build_checkpoint(border, Upkeep::All, &mut names)).expect("a checkpoint");
            index.install();
            assert!(index.take_dead().iter().all(|name| name.volume == clone), "a clone deletes its parent's segments");
            assert_eq!(versions(&index), own);
            index = world.open(clone, at);
            assert_eq!(versions(&index), own, "opened again");
        }
        assert_eq!(versions(&world.open(VOLUME, pin)), expected, "the snapshot has changed");
        let of_parent =
            index.segments().into_iter().filter(|one| one.sealed.name.volume != clone && one.kind == SegmentKind::Data);
        assert_eq!(of_parent.count(), 0, "nothing of its parent's data is alive in it");
    }
}
