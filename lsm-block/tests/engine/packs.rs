//! Snapshots cost the blocks that they need: garbage in pinned segments is reclaimed, and shared blocks stay shared
//! (docs/design/space.md#packs).

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE, VOLUME, seeds};
use crate::snapshots::bytes_of;
use futures::future::try_join_all;
use lsm_block::index::{Policy, SegmentKind};
use lsm_block::store::Cooling;
use lsm_block::volume::salvage::Salvage;
use lsm_block::{AckPolicy, Encryption, Snapshot, Tuning, Volume, VolumeConfig};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::{Buf, Env};
use xsan_types::{BLOCK_BYTES, CheckpointRef, Random, Scheme, VolumeId};

const BLOCKS: u64 = SIZE / BLOCK_BYTES;
const BLOCK: usize = BLOCK_BYTES as usize;

/// The stamp of each block. No two writes have the same, and 0 is a hole.
type Image = Vec<u32>;

/// Half of it compresses.
fn block_of(stamp: u32) -> Vec<u8> {
    let mut dice = Random::new(stamp.into());
    let noise: Vec<u8> = (0..4).flat_map(|_| dice.word().to_le_bytes()).collect();
    let mut block = vec![0; BLOCK];
    if stamp > 0 {
        static NOISE: std::sync::LazyLock<Vec<u8>> = std::sync::LazyLock::new(|| {
            let mut dice = Random::new(1);
            (0..BLOCK / 16).flat_map(|_| dice.word().to_le_bytes()).collect()
        });
        block[..BLOCK / 2].copy_from_slice(&NOISE);
        block[..noise.len()].copy_from_slice(&noise);
    }
    block
}

fn assert_holds(bytes: &[u8], image: &Image, what: &str) {
    assert_eq!(bytes.len() as u64, SIZE);
    for (at, (found, stamp)) in bytes.chunks(BLOCK).zip(image).enumerate() {
        assert!(found == block_of(*stamp), "block {at} of {what} is wrong");
    }
}

/// A volume with its snapshots, and what each must hold.
struct World {
    rig: Rig,
    tuning: Tuning,
    volume: Arc<Volume>,
    image: Image,
    stamp: u32,
    pins: Vec<(CheckpointRef, Image)>,
}

impl World {
    /// A full volume.
    async fn new(env: &Env, seed: u64, index: Policy) -> Self {
        let rig = Rig::new(env, seed, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
        let tuning = Tuning { segment_bytes: 256 << 10, index, ..Rig::tuning() };
        let volume = Volume::open(rig.config(tuning)).await.expect("it opens");
        let mut world = Self { rig, tuning, volume, image: vec![0; BLOCKS as usize], stamp: 0, pins: Vec::new() };
        for first in (0..BLOCKS).step_by(16) {
            world.write(first..first + 16).await;
        }
        world
    }

    async fn write(&mut self, blocks: impl IntoIterator<Item = u64>) {
        let write = |block: u64| {
            self.stamp += 1;
            self.image[block as usize] = self.stamp;
            self.volume.write(block * BLOCK_BYTES, Buf::copied(&block_of(self.stamp)), false)
        };
        let writes: Vec<_> = blocks.into_iter().map(write).collect();
        try_join_all(writes).await.expect("writes succeed");
    }

    /// Of so many writes, `hot_percent` go to a sixteenth of the volume.
    async fn overwrite(&mut self, writes: u64, hot_percent: u64) {
        for _ in 0..writes / 16 {
            let dice = &mut self.rig.dice;
            let mut draw = |_| {
                let limit = if dice.below(100) < hot_percent { BLOCKS / 16 } else { BLOCKS };
                dice.below(limit)
            };
            let blocks: BTreeSet<u64> = (0..16).map(&mut draw).collect();
            self.write(blocks).await;
        }
    }

    async fn pin(&mut self) -> CheckpointRef {
        let pin = self.volume.pin().await.expect("a snapshot");
        self.pins.push((pin, self.image.clone()));
        pin
    }

    async fn unpin(&mut self, at: usize) {
        let (pin, _) = self.pins.remove(at);
        self.volume.unpin(vec![pin.segment.number]).await.expect("released");
    }

    async fn settle(&self) {
        self.rig.env.sleep(Duration::from_secs(45)).await;
        while !self.volume.status().is_settled {
            self.rig.env.sleep(Duration::from_secs(5)).await;
        }
    }

    fn needed_bytes(&self) -> u64 {
        let stamps = self.pins.iter().flat_map(|(_, image)| image).chain(&self.image);
        stamps.filter(|stamp| **stamp > 0).collect::<BTreeSet<_>>().len() as u64 * BLOCK_BYTES
    }

    async fn assert_settles_within_bound(&self) {
        self.settle().await;
        let (used, needed) = (self.rig.store.used() as u64, self.needed_bytes());
        assert!(used * 10 <= needed * 13, "{used} bytes are stored for {needed}: {:?}", self.volume.status());
    }

    async fn snapshot(&self, pin: CheckpointRef) -> Arc<Snapshot> {
        Snapshot::open(self.rig.config(self.tuning), pin, SIZE, true).await.expect("a snapshot opens")
    }

    async fn check(&self) {
        assert_holds(&self.rig.read_all(&self.volume).await, &self.image, "the volume");
        for (pin, image) in &self.pins {
            let pieces = self.snapshot(*pin).await.read(0, SIZE).await.expect("a snapshot is read");
            assert_holds(&bytes_of(pieces), image, "a snapshot");
        }
    }

    async fn open_clone(&self, id: VolumeId, pin: CheckpointRef) -> Arc<Volume> {
        self.rig.registers.create_clone(id, SIZE, pin);
        Volume::open(VolumeConfig { id, ..self.rig.config(self.tuning) }).await.expect("a clone opens")
    }

    async fn roll_back(&mut self, at: usize) {
        let kept = self.pin().await;
        self.volume.close().await.expect("a hand-over");
        let (to, image) = self.pins[at].clone();
        Volume::roll_back(self.rig.config(self.tuning), to, SIZE, kept).await.expect("a rollback");
        (self.volume, self.image) = (self.rig.open_tuned(self.tuning).await, image);
    }

    /// A snapshot of which every segment is half garbage, and which nothing has packed.
    async fn with_pinned_garbage(env: &Env) -> (Self, CheckpointRef) {
        let mut world = Self::new(env, 1, Policy::default()).await;
        for first in (0..BLOCKS).step_by(32) {
            world.write((first..first + 32).step_by(2)).await;
        }
        let pin = world.pin().await;
        (world, pin)
    }
}

#[test]
fn twenty_four_snapshots_cost_at_most_1_3_times_their_blocks() {
    // Such an index keeps runs, as that of a large volume does.
    let with_runs = Policy { rewrite_bytes_free: 8 << 10, rewrite_factor: 1, ..Policy::default() };
    for (writes, hot_percent, index) in
        [(400, 90, Policy::default()), (160, 0, Policy::default()), (400, 90, with_runs)]
    {
        in_jumping_time(async |env| {
            let mut world = World::new(&env, 1, index).await;
            for round in 0..30 {
                world.overwrite(writes, hot_percent).await;
                world.pin().await;
                if round >= 24 {
                    world.unpin(0).await;
                }
            }
            world.assert_settles_within_bound().await;
            world.check().await;
        });
    }
}

#[test]
fn the_maps_of_deleted_packs_leave_the_cache() {
    in_jumping_time(async |env| {
        let (mut world, mut cached) = (World::new(&env, 1, Policy::default()).await, Vec::new());
        for _ in 0..2 {
            for _ in 0..30 {
                world.overwrite(160, 0).await;
                let pin = world.pin().await;
                world.snapshot(pin).await.read(0, SIZE).await.expect("a snapshot is read");
                if world.pins.len() > 2 {
                    world.unpin(0).await;
                }
                world.settle().await;
            }
            cached.push(world.rig.cache.bytes());
        }
        assert!(cached[1] < cached[0] + (48 << 10) && cached[1] < 512 << 10, "{cached:?}");
    });
}

#[test]
fn the_runs_of_a_large_index_hide_little_of_what_snapshots_no_longer_need() {
    // Runs reach the base only when they are large, as in a volume of terabytes.
    let large = Policy { rewrite_bytes_free: 0, rewrite_factor: 0, ..Policy::default() };
    for (writes, hot_percent) in [(32, 90), (16, 0)] {
        in_jumping_time(async |env| {
            let mut world = World::new(&env, 1, large).await;
            for round in 0..30 {
                for _ in 0..4 {
                    world.overwrite(writes, hot_percent).await;
                    world.volume.checkpoint().await.expect("a checkpoint");
                }
                world.pin().await;
                if round >= 24 {
                    world.unpin(0).await;
                }
            }
            world.settle().await;
            // Index segments have a minimum size, which matters only in so small a volume.
            let segments = world.volume.index().segments();
            let stored: u64 =
                segments.iter().filter(|one| one.kind == SegmentKind::Data).map(|one| one.sealed.bytes).sum();
            let needed = world.needed_bytes();
            assert!(stored * 10 <= needed * 13, "{stored} bytes are stored for {needed}");
        });
    }
}

/// Only for plain data: in segments of 64 blocks, the footer and a page of tags exceed the 3% that a full pool cleans for.
#[test]
fn writes_succeed_while_needed_blocks_fill_three_quarters_of_the_pool() {
    in_jumping_time(async |env| {
        let mut world = World::new(&env, 2, Policy::default()).await;
        let space = 2 * SIZE;
        world.rig.store.set_space_limit(space as usize);
        while world.needed_bytes() < space * 3 / 4 {
            world.overwrite(1600, 98).await;
            world.pin().await;
        }
        assert!(world.volume.status().counters.write_bytes > 2 * space, "twice the pool was written");
        world.check().await;
    });
}

#[test]
fn figures_predict_what_deleting_a_snapshot_frees() {
    let is_close = |found: u64, expected: u64| found.abs_diff(expected) * 10 <= expected;
    for compresses in [false, true] {
        in_jumping_time(async |env| {
            let mut world = World::new(&env, 3, Policy::default()).await;
            world.volume.set_compression(compresses);
            for _ in 0..3 {
                world.overwrite(2 * BLOCKS, 0).await;
                world.pin().await;
            }
            world.volume.close().await.expect("a hand-over");
            world.volume = world.rig.open_tuned(world.tuning).await;
            world.settle().await;
            let (held, used) = (world.volume.held().await, world.rig.store.used() as u64);
            assert!(compresses || is_close(held.bytes, world.needed_bytes() - SIZE), "{held:?}");
            let predicted = held.alone[&world.pins[1].0.segment.number];
            // Garbage that was too sparse to clean is freed with the blocks of the snapshot.
            let garbage = world.volume.status().space.reclaimable_bytes;
            world.unpin(1).await;
            world.settle().await;
            let freed = used - garbage - world.rig.store.used() as u64;
            assert!(is_close(predicted, freed), "{predicted} bytes were predicted, and {freed} freed");
        });
    }
}

#[test]
fn a_snapshot_that_is_deleted_during_a_checkpoint_is_reclaimed_without_further_writes() {
    in_jumping_time(async |env| {
        let mut world = World::new(&env, 4, Policy::default()).await;
        let pin = world.pin().await;
        world.write(0..BLOCKS).await;
        world.settle().await;
        // The release is answered only after the checkpoint is built.
        world.rig.registers.set_down(true);
        let released = world.volume.unpin(vec![pin.segment.number]);
        env.sleep(Duration::from_secs(1)).await;
        let checkpoint = world.volume.checkpoint();
        env.sleep(Duration::from_secs(1)).await;
        world.rig.registers.set_down(false);
        released.await.and(checkpoint.await).expect("both succeed");
        world.pins.clear();
        world.assert_settles_within_bound().await;
    });
}

#[test]
fn open_snapshots_and_clones_follow_blocks_that_move_without_a_quorum_or_the_bucket() {
    in_jumping_time(async |env| {
        let (world, pin) = World::with_pinned_garbage(&env).await;
        let (snapshot, clone) = (world.snapshot(pin).await, world.open_clone(VolumeId(2), pin).await);
        let grandchild = world.open_clone(VolumeId(3), clone.pin().await.expect("a snapshot")).await;
        assert_eq!(world.volume.status().counters.packed_segments, 0, "the cleaner has not begun yet");
        world.assert_settles_within_bound().await;
        world.rig.registers.set_down(true);
        world.rig.store.set_cooling(Cooling::After(Duration::from_secs(1 << 30)));
        world.rig.store.set_bucket_offline(true);
        assert_holds(&bytes_of(snapshot.read(0, SIZE).await.expect("a read")), &world.image, "the snapshot");
        assert_holds(&world.rig.read_all(&grandchild).await, &world.image, "the clone's clone");
        world.rig.registers.set_down(false);
        world.rig.store.set_bucket_offline(false);
        let flat = world.open_clone(VolumeId(4), pin).await;
        flat.flatten().await.expect("it begins");
        world.rig.until(&flat, |status| status.is_flat).await;
        assert_holds(&world.rig.read_all(&flat).await, &world.image, "the flattened clone");
    });
}

#[test]
fn a_snapshot_is_read_from_packs_after_the_live_list_is_lost() {
    in_jumping_time(async |env| {
        let (world, pin) = World::with_pinned_garbage(&env).await;
        world.assert_settles_within_bound().await;
        world.volume.close().await.expect("a hand-over");
        let root = world.rig.registers.get(VOLUME).and_then(|register| register.checkpoint).expect("a checkpoint");
        world.rig.store.lose_segment(root.segment);
        let pieces = world.snapshot(pin).await.read(0, SIZE).await.expect("a read");
        assert_holds(&bytes_of(pieces), &world.image, "the snapshot");
    });
}

#[test]
fn a_packed_volume_is_salvaged_exactly() {
    in_jumping_time(async |env| {
        let (world, _) = World::with_pinned_garbage(&env).await;
        world.assert_settles_within_bound().await;
        world.volume.close().await.expect("a hand-over");
        let (source, id) = (world.rig.config(world.tuning), VolumeId(2));
        world.rig.registers.create(id, SIZE);
        let target = Volume::open(VolumeConfig { id, ..source.clone() }).await.expect("the target opens");
        let salvage = Salvage { source, origin: None, is_checkpointed: true, is_suspect: false, versions_max: 1 << 20 };
        let report = salvage.run(&target, &<_>::default()).await.expect("a salvage");
        assert!(report.is_exact() && report.notes.is_empty(), "{:?}", report.notes);
        assert_holds(&world.rig.read_all(&target).await, &world.image, "the copy");
    });
}

#[test]
fn the_live_list_does_not_grow_with_the_bytes_written_under_a_snapshot_schedule() {
    in_jumping_time(async |env| {
        let mut world = World::new(&env, 5, Policy::default()).await;
        let first = world.volume.index().largest_number();
        for round in 0..400 {
            // One block of each segment is never overwritten.
            world.write((0..7).chain([100 + round])).await;
            world.pin().await;
            if round >= 2 {
                world.unpin(0).await;
            }
            if round % 25 == 24 {
                world.settle().await;
            }
        }
        let index = world.volume.index();
        let lines = (first..=index.largest_number()).filter(|number| index.locate(*number).is_some()).count();
        assert!(lines < 300, "{lines} segments are listed");
        world.check().await;
    });
}

#[test]
fn the_blocks_of_a_lost_pack_are_reported_as_lost() {
    in_jumping_time(async |env| {
        let (world, _) = World::with_pinned_garbage(&env).await;
        world.assert_settles_within_bound().await;
        let segments = world.volume.index().segments();
        let pack = segments.iter().rfind(|record| record.kind == SegmentKind::Data).expect("a pack");
        world.rig.store.lose_segment(pack.sealed.name);
        let lost = world.volume.unreadable(0, SIZE).await.expect("an answer");
        assert_eq!(lost.iter().map(|range| range.end - range.start).sum::<u64>(), pack.live * BLOCK_BYTES);
    });
}

#[test]
fn random_histories_keep_every_block_that_is_needed() {
    let mut packed = 0;
    for seed in 0..seeds(4) {
        in_jumping_time(async |env| {
            let with_runs = Policy { rewrite_bytes_free: 0, rewrite_factor: 1, ..Policy::default() };
            let with_corrections = Policy { step_bytes: 16 << 10, page_bytes_max: 256, ..with_runs };
            let policy = [Policy::default(), with_runs, Policy::default(), with_corrections][seed as usize % 4];
            let mut world = World::new(&env, seed, policy).await;
            let mut clones: Vec<(Arc<Volume>, CheckpointRef, Image)> = Vec::new();
            for step in 0..80 {
                if step == 20 && seed % 3 > 0 {
                    world.rig.keys.set(Encryption::On);
                    world.volume.refresh_encryption();
                }
                let any = world.rig.dice.below(world.pins.len().max(1) as u64) as usize;
                let pin = world.pins.get(any).cloned();
                match (world.rig.dice.below(20), pin) {
                    (0..=3, _) => drop(world.pin().await),
                    (4..=6, Some((pin, _))) if clones.iter().all(|clone| clone.1 != pin) => world.unpin(any).await,
                    (7, Some(_)) => world.roll_back(any).await,
                    (8, Some((pin, image))) if clones.len() < 2 => {
                        clones.push((world.open_clone(VolumeId(2 + step), pin).await, pin, image));
                    }
                    (9, _) => {
                        // At any point of a pass.
                        for _ in 0..world.rig.dice.below(200) {
                            xsan_env::yield_now().await;
                        }
                        packed += world.volume.status().counters.packed_segments;
                        world.volume.abandon();
                        world.volume = world.rig.open_tuned(world.tuning).await;
                    }
                    (10, _) => world.volume.set_compression(step % 2 == 0),
                    (11, _) if seed % 3 == 2 => {
                        let cooling =
                            if step % 2 == 0 { Cooling::Back } else { Cooling::After(Duration::from_secs(40)) };
                        world.rig.store.set_cooling(cooling);
                    }
                    (12..=14, _) => env.sleep(Duration::from_secs(world.rig.dice.below(60))).await,
                    _ => world.overwrite(320, step % 2 * 80).await,
                }
            }
            world.settle().await;
            packed += world.volume.status().counters.packed_segments;
            world.check().await;
            for (clone, _, image) in &clones {
                assert_holds(&world.rig.read_all(clone).await, image, "a clone");
            }
        });
    }
    assert!(packed > 0, "nothing was packed");
}

#[test]
fn a_bucket_that_is_given_up_is_needed_by_no_snapshot_or_clone_and_shared_blocks_stay_shared() {
    in_jumping_time(async |env| {
        let mut world = World::new(&env, 1, Policy::default()).await;
        let (first, image) = (world.pin().await, world.image.clone());
        world.write(0..BLOCKS / 2).await;
        world.rig.store.set_cooling(Cooling::After(Duration::from_secs(40)));
        env.sleep(Duration::from_secs(300)).await;
        let cold = world.volume.status().cold;
        assert!(cold.bytes > cold.live_bytes + SIZE / 3, "only the snapshot needs a part of {cold:?}");
        // Their lists call the segments cold.
        let pin = world.pin().await;
        let (snapshot, clone) = (world.snapshot(pin).await, world.open_clone(VolumeId(77), pin).await);

        world.rig.store.set_cooling(Cooling::Back);
        env.sleep(Duration::from_secs(600)).await;
        assert_eq!((world.volume.status().cold.bytes, world.rig.store.objects().len()), (0, 0));
        world.assert_settles_within_bound().await;
        world.rig.store.hang_bucket();
        let read = env.timeout(Duration::from_secs(1), snapshot.read(0, SIZE)).await.expect("the bucket is not asked");
        assert_holds(&bytes_of(read.expect("a read")), &world.image, "an open snapshot");
        assert_holds(&world.rig.read_all(&clone).await, &world.image, "a clone");
        assert!(clone.cold_losses().is_empty(), "{:?}", clone.cold_losses());
        world.check().await;
        world.roll_back(0).await;
        assert_eq!((world.pins[0].0, world.volume.status().cold.bytes), (first, 0));
        assert_holds(&world.rig.read_all(&world.volume).await, &image, "the volume after a rollback");
    });
}
