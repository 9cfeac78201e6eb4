//! Snapshots, clones and rollbacks of a volume to which everything else happens as well: each image is an array of
//! bytes that never changes.

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SECTOR, SIZE, VOLUME};
use crate::with_stalls_released;
use lsm_block::store::Cooling;
use lsm_block::{AckPolicy, Piece, Snapshot, Volume, VolumeConfig, VolumeError};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, CheckpointRef, Scheme, VolumeId};

/// Pinned checkpoints and what they hold.
#[derive(Default)]
struct Images(BTreeMap<u64, (CheckpointRef, Vec<u8>)>);

impl Images {
    fn any(&self, rig: &mut Rig) -> Option<(CheckpointRef, Vec<u8>)> {
        let at = rig.dice.below(self.0.len().max(1) as u64) as usize;
        self.0.values().nth(at).cloned()
    }

    async fn check(&self, rig: &mut Rig, context: &str) {
        // What the segment of a root misses is known again only when devices were asked.
        rig.start_all();
        for (root, (pin, image)) in &self.0 {
            assert!(read(rig, *pin).await == *image, "snapshot {root} has changed ({context})");
        }
    }
}

pub fn bytes_of(pieces: Vec<Piece>) -> Vec<u8> {
    let mut image = Vec::new();
    for piece in pieces {
        match piece {
            Piece::Data(bytes) => image.extend_from_slice(&bytes),
            Piece::Hole(bytes) => image.resize(image.len() + bytes as usize, 0),
        }
    }
    image
}

async fn read(rig: &Rig, pin: CheckpointRef) -> Vec<u8> {
    let snapshot = Snapshot::open(rig.config(Rig::tuning()), pin, SIZE, true).await.expect("a snapshot opens");
    bytes_of(snapshot.read(0, SIZE).await.expect("a snapshot is read"))
}

/// While guests write: what was acknowledged before is in it, what came meanwhile is there or not.
async fn pin(rig: &mut Rig, volume: &Arc<Volume>, images: &mut Images) {
    let before: Vec<u32> = rig.oracle.cells.iter().map(|cell| cell.current).collect();
    let pinning = volume.pin();
    rig.change(volume, true).await;
    // A planned fault may end a checkpoint.
    let Ok(pin) = pinning.await else { return };
    let image = read(rig, pin).await;
    for (at, (before, cell)) in before.iter().zip(&rig.oracle.cells).enumerate() {
        let sector = &image[at * SECTOR as usize..(at + 1) * SECTOR as usize];
        let found = u32::from_le_bytes(sector[..4].try_into().unwrap());
        assert!([*before, cell.current].contains(&found), "sector {at} of a new snapshot holds {found}, not {before}");
    }
    images.0.insert(pin.segment.number, (pin, image));
}

async fn go_back(rig: &mut Rig, volume: Arc<Volume>, images: &Images) -> Arc<Volume> {
    let Some((to, image)) = images.any(rig) else { return volume };
    rig.start_all();
    rig.store.clear_plans();
    let mut volume = volume;
    loop {
        let kept = volume.pin().await.expect("pinned");
        let writes = rig.dice.below(4) == 0;
        if writes {
            volume.write(0, Buf::copied(&[9; 512]), false).await.expect("a write");
        }
        // Its owner hands it over, or dies.
        if rig.dice.below(2) == 0 {
            volume.close().await.expect("a clean hand-over");
        } else {
            volume.abandon();
        }
        match Volume::roll_back(rig.config(Rig::tuning()), to, SIZE, kept).await {
            Ok(()) => {
                assert!(!writes, "what was written after the last pin is lost");
                break;
            }
            Err(VolumeError::Written) => volume = rig.open().await,
            Err(error) => panic!("the volume goes back: {error}"),
        }
    }
    for (cell, sector) in rig.oracle.cells.iter_mut().zip(image.chunks(SECTOR as usize)) {
        cell.current = u32::from_le_bytes(sector[..4].try_into().unwrap());
        (cell.since_flush, cell.pending) = (vec![cell.current], Vec::new());
    }
    rig.open().await
}

/// Makes a clone, changes it, and leaves it as it is.
async fn clone(rig: &mut Rig, images: &Images, id: VolumeId) {
    let Some((pin, mut image)) = images.any(rig) else { return };
    rig.registers.create_clone(id, SIZE, pin);
    let config = VolumeConfig { id, ..rig.config(Rig::tuning()) };
    for round in 0..3 {
        let volume = Volume::open(config.clone()).await.expect("a clone opens");
        let found = bytes_of(volume.read(0, SIZE).await.expect("a clone is read"));
        assert!(found == image, "a clone is not what it was in round {round}");
        for _ in 0..4 {
            let (at, stamp) = (rig.dice.below(SIZE / BLOCK_BYTES - 64) * BLOCK_BYTES, rig.dice.word() as u8);
            let bytes = vec![stamp; 64 * BLOCK_BYTES as usize];
            volume.write(at, Buf::copied(&bytes), false).await.expect("a write");
            image[at as usize..at as usize + bytes.len()].copy_from_slice(&bytes);
        }
        match rig.dice.below(3) {
            0 => volume.close().await.expect("a clean hand-over"),
            1 => volume.abandon(),
            _ => {
                volume.checkpoint().await.expect("a checkpoint");
                volume.abandon();
            }
        }
    }
}

#[test]
fn a_flattened_clone_reads_nothing_of_its_parent_any_more() {
    with_stalls_released(1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated, async |mut rig| {
        let parent = rig.open().await;
        for _ in 0..20 {
            rig.change(&parent, true).await;
        }
        let pin = parent.pin().await.expect("a snapshot");
        let (id, image) = (VolumeId(2), read(&rig, pin).await);
        rig.registers.create_clone(id, SIZE, pin);
        let clone = Volume::open(VolumeConfig { id, ..rig.config(Rig::tuning()) }).await.expect("a clone opens");
        assert!(!clone.status().is_flat && clone.status().borrowed_bytes > 0 && clone.status().stored_bytes == 0);
        clone.flatten().await.expect("it begins");
        rig.until(&clone, |status| status.is_flat).await;
        assert_eq!(clone.status().borrowed_bytes, 0);
        parent.unpin(vec![pin.segment.number]).await.expect("nobody needs it");
        parent.zero(0, SIZE, true).await.expect("zeroes");
        parent.checkpoint().await.expect("a checkpoint");
        clone.close().await.expect("a clean hand-over");
        let again = Volume::open(VolumeConfig { id, ..rig.config(Rig::tuning()) }).await.expect("it opens");
        assert!(bytes_of(again.read(0, SIZE).await.expect("it reads")) == image);
        assert!(again.status().is_flat);
    });
}

/// A guest that writes a number to one volume, and when that is acknowledged to the other one.
#[test]
fn volumes_that_are_snapshotted_together_are_of_one_instant() {
    // In real time, a busy machine would outlast the hold.
    in_jumping_time(async |env| {
        let rig = Rig::new(&env, 3, Scheme::rs(4, 2).unwrap(), true, AckPolicy::Replicated);
        let (store, clock) = (rig.store.clone(), env.clone());
        let _releasing = env.spawn("release stalls", async move {
            loop {
                clock.sleep(Duration::from_millis(8)).await;
                store.release();
            }
        });
        let id = VolumeId(2);
        rig.registers.create(id, SIZE);
        let first = rig.open().await;
        let second = Volume::open(VolumeConfig { id, ..rig.config(Rig::tuning()) }).await.expect("it opens");
        let number = |bytes: &[u8]| u32::from_le_bytes(bytes[..4].try_into().unwrap());
        let writing = async {
            for stamp in 1_u32.. {
                let bytes = stamp.to_le_bytes().repeat(1024 * (1 + stamp as usize % 200));
                first.write(0, Buf::copied(&bytes), false).await?;
                second.write(0, Buf::copied(&bytes), false).await?;
            }
            Ok::<(), lsm_block::VolumeError>(())
        };
        let pinning = async {
            let mut last = 0;
            for round in 0..40 {
                let mut holds = [first.hold(), second.hold()];
                for hold in &mut holds {
                    assert!(hold.held().await, "round {round}");
                }
                let [one, other] = &mut holds;
                assert!(one.cut().await && other.cut().await, "round {round}");
                holds.iter_mut().for_each(lsm_block::volume::Hold::go_on);
                let [one, other] = holds.map(|hold| hold.pinned);
                let images =
                    [read(&rig, one.await.expect("pinned")).await, read(&rig, other.await.expect("pinned")).await];
                let [before, after] = images.map(|image| number(&image));
                assert!(after <= before && before <= after + 1, "{before} was written before {after}");
                assert!(before >= last, "{before} after {last}");
                last = before;
            }
            last
        };
        tokio::select! {
            biased;
            ended = writing => panic!("a write fails: {ended:?}"),
            last = pinning => assert!(last > 40, "writes go on: {last}"),
        }
        // Nobody comes to cut it: it goes on by itself.
        let mut hold = first.hold();
        assert!(hold.held().await);
        first.write(0, Buf::copied(&[7; 4096]), false).await.expect("a write");
        assert!(!hold.cut().await && hold.pinned.await.is_err(), "it may hold what the others have not");
    });
}

/// Nothing else happens to it that could bring its writer to it.
#[test]
fn a_volume_that_nobody_uses_is_snapshotted_with_others_at_once() {
    in_jumping_time(async |env| {
        let rig = Rig::new(&env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
        let volume = rig.open().await;
        volume.write(0, Buf::copied(&[7; 4096]), false).await.expect("a write");
        for _ in 0..20 {
            env.sleep(Duration::from_secs(10)).await;
            let began = env.now();
            let mut hold = volume.hold();
            assert!(hold.held().await && hold.cut().await);
            hold.go_on();
            hold.pinned.await.expect("pinned");
            let took = env.now().since(began);
            assert!(took < Duration::from_millis(500), "{took:?}");
        }
    });
}

#[test]
fn short_holds_in_a_row_are_no_stall() {
    in_jumping_time(async |env| {
        let rig = Rig::new(&env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
        let volume = rig.open().await;
        for round in 0..10 {
            let mut hold = volume.hold();
            assert!(hold.held().await);
            env.sleep(Duration::from_millis(600)).await;
            assert_eq!(volume.status().health, lsm_block::volume::Health::Serving, "round {round}");
            drop(hold);
            env.sleep(Duration::from_millis(300)).await;
        }
    });
}

#[test]
fn snapshots_never_change_and_a_volume_can_go_back_to_them() {
    let rounds = crate::rig::seeds(4);
    let (mut made, mut rollbacks, mut cold) = (0, 0, 0);
    let first = std::env::var("XSAN_TEST_FROM").ok().and_then(|seed| seed.parse().ok()).unwrap_or(0);
    for seed in first..first + rounds {
        let scheme = if seed % 3 == 0 { Scheme::replica(3) } else { Scheme::rs(4, 2) }.unwrap();
        with_stalls_released(seed, scheme, false, AckPolicy::Replicated, async |mut rig| {
            let (mut volume, mut images) = (rig.open().await, Images::default());
            for step in 0..120 {
                let context = format!("seed {seed}, step {step}");
                match rig.dice.below(20) {
                    0 | 1 => {
                        pin(&mut rig, &volume, &mut images).await;
                        made += 1;
                    }
                    2 => {
                        if let Some((pin, _)) = images.any(&mut rig)
                            && volume.unpin(vec![pin.segment.number]).await.is_ok()
                        {
                            images.0.remove(&pin.segment.number);
                        }
                    }
                    3 if rig.dice.below(3) == 0 => {
                        volume = go_back(&mut rig, volume, &images).await;
                        rig.check(&volume, false, &format!("{context}, gone back")).await;
                        rollbacks += 1;
                    }
                    // What is old goes to a bucket, at once, or comes back.
                    5 if seed % 2 == 1 => {
                        let cooling =
                            if rig.dice.below(3) == 0 { Cooling::Back } else { Cooling::After(Duration::ZERO) };
                        rig.store.set_cooling(cooling);
                    }
                    4 if rig.down.is_empty() && rig.dice.below(3) == 0 => {
                        rig.store.clear_plans();
                        clone(&mut rig, &images, VolumeId(VOLUME.0 + 1 + step)).await;
                    }
                    _ => volume = rig.step(volume, step, seed).await,
                }
                if step % 8 == 0 {
                    images.check(&mut rig, &context).await;
                }
            }
            images.check(&mut rig, &format!("seed {seed}, end")).await;
            cold += rig.store.objects().len();
        });
    }
    assert!(
        made > rounds && rollbacks > 0 && cold > 0,
        "{made} snapshots, {rollbacks} rollbacks, {cold} cold segments"
    );
}
