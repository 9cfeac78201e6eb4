//! What nobody touches goes to the pool's bucket, and is a volume's data there as well (docs/design/object-storage.md#cold-tier).

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE};
use lsm_block::store::Cooling;
use lsm_block::{AckPolicy, Health, Tuning, Volume};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::{Buf, Env};
use xsan_types::{BLOCK_BYTES, Scheme, ShardIndex};

const AFTER: Duration = Duration::from_secs(3600);
const BLOCKS: u64 = SIZE / BLOCK_BYTES;

/// Small segments, so that a small volume has many.
fn tuning() -> Tuning {
    Tuning { segment_bytes: 256 << 10, ..Rig::tuning() }
}

/// A full volume whose pool has a bucket.
async fn full_volume(env: &Env) -> (Rig, Arc<Volume>) {
    let rig = Rig::new(env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
    rig.store.set_cooling(Cooling::After(AFTER));
    let volume = rig.open_tuned(tuning()).await;
    for block in 0..BLOCKS {
        let bytes = vec![block as u8 | 1; BLOCK_BYTES as usize];
        volume.write(block * BLOCK_BYTES, Buf::copied(&bytes), false).await.expect("a write");
    }
    (rig, volume)
}

/// A full volume, nearly all of it in the bucket, and what it holds.
async fn cold_volume(env: &Env) -> (Rig, Arc<Volume>, Vec<u8>) {
    let (rig, volume) = full_volume(env).await;
    let image = rig.read_all(&volume).await;
    assert!(rig.store.objects().is_empty(), "nothing is old yet");
    // From the first look on, which may take as long.
    env.sleep(AFTER * 3).await;
    let cold = volume.status().cold;
    assert!(cold.live_bytes >= SIZE * 9 / 10, "{cold:?} of {SIZE}");
    assert!((rig.store.used() as u64) < SIZE / 10, "{} bytes are still on devices", rig.store.used());
    (rig, volume, image)
}

#[test]
fn a_volume_of_which_nine_tenths_are_in_a_bucket_gives_every_byte_back() {
    in_jumping_time(async |env| {
        let (rig, volume, image) = cold_volume(&env).await;
        volume.close().await.expect("a hand-over");
        drop(volume);
        let volume = rig.open_tuned(tuning()).await;
        assert!(rig.read_all(&volume).await == image);
        let whole = volume.status();
        assert_eq!((whole.segments_with_holes, whole.segments_lost), (0, 0), "nothing is missing");
    });
}

/// Found by simulated clusters (seed 0x16000300f): the next owner knows only what a checkpoint says.
#[test]
fn a_segment_in_the_bucket_is_repaired_until_a_checkpoint_calls_it_cold() {
    in_jumping_time(async |env| {
        let (rig, volume) = full_volume(&env).await;
        rig.store.set_bucket_offline(true);
        env.sleep(AFTER * 3).await;
        rig.registers.set_down(true);
        rig.store.set_bucket_offline(false);
        env.sleep(AFTER).await;
        let stored = rig.store.objects();
        assert!(!stored.is_empty());

        rig.store.lose_position(ShardIndex(0));
        env.sleep(Duration::from_secs(60)).await;
        let filled = rig.store.repaired();
        assert!(stored.iter().all(|name| filled.contains(name)), "of {stored:?} only {filled:?}");

        // With too little left nothing is filled, and the volume says so.
        [1, 2, 3].into_iter().for_each(|index| rig.store.lose_position(ShardIndex(index)));
        env.sleep(Duration::from_secs(60)).await;
        let with_holes = volume.status().segments_with_holes;
        assert!(with_holes >= stored.len(), "{with_holes} of {}", stored.len());
        [1, 2, 3].into_iter().for_each(|index| rig.store.find_position(ShardIndex(index)));
        rig.registers.set_down(false);
        env.sleep(Duration::from_secs(60)).await;
        assert_eq!(volume.status().segments_with_holes, 0);
        assert!((rig.store.used() as u64) < SIZE / 10, "{} bytes are still on devices", rig.store.used());
    });
}

#[test]
fn what_is_read_again_is_on_devices_again_and_nothing_else() {
    in_jumping_time(async |env| {
        let (rig, volume, image) = cold_volume(&env).await;
        volume.read(0, BLOCK_BYTES).await.expect("a read");
        env.sleep(Duration::from_secs(60)).await;
        let (used, segment) = (rig.store.used() as u64, tuning().segment_bytes);
        assert!((segment / 2..SIZE / 4).contains(&used), "{used} bytes came back");
        let before = rig.store.objects().len();
        rig.read_all(&volume).await;
        env.sleep(Duration::from_secs(60)).await;
        assert!(volume.status().cold.live_bytes == 0 && rig.store.objects().len() < before / 4);
        assert!(rig.read_all(&volume).await == image);
    });
}

#[test]
fn reads_wait_for_a_bucket_that_is_offline_say_why_and_go_on() {
    in_jumping_time(async |env| {
        let (rig, volume, _) = cold_volume(&env).await;
        rig.store.set_bucket_offline(true);
        let mut read = volume.read(0, BLOCK_BYTES);
        assert!(env.timeout(Duration::from_secs(600), &mut read).await.is_none(), "it waits");
        let Health::Waiting { reason, .. } = volume.status().health else { panic!("{:?}", volume.status().health) };
        assert!(reason.contains("bucket"), "{reason}");
        // What is not cold is as quick as ever.
        let written = volume.write(SIZE / 2, Buf::copied(&[7; 4096]), false);
        env.timeout(Duration::from_secs(1), written).await.expect("at once").expect("a write");
        rig.store.set_bucket_offline(false);
        env.timeout(Duration::from_secs(5), read).await.expect("it goes on").expect("a read");
        assert_eq!(volume.status().health, Health::Serving);
    });
}

#[test]
fn a_bucket_that_is_given_up_is_needed_by_nobody_in_the_end() {
    in_jumping_time(async |env| {
        let (rig, volume, image) = cold_volume(&env).await;
        rig.store.set_cooling(Cooling::Back);
        env.sleep(Duration::from_secs(600)).await;
        assert_eq!(volume.status().cold, Default::default());
        assert!(rig.store.objects().is_empty(), "{:?}", rig.store.objects());
        rig.store.set_cooling(Cooling::Never);
        assert!(rig.read_all(&volume).await == image);
    });
}

#[test]
fn a_snapshot_does_not_wait_for_a_recall_that_hangs() {
    in_jumping_time(async |env| {
        let (rig, volume, _) = cold_volume(&env).await;
        rig.store.hang_bucket();
        rig.store.set_cooling(Cooling::Back);
        env.sleep(Duration::from_secs(1)).await;
        volume.write(0, Buf::copied(&[7; BLOCK_BYTES as usize]), false).await.expect("a write");
        env.timeout(Duration::from_secs(1), volume.pin()).await.expect("it does not wait").expect("a pin");
        env.timeout(Duration::from_secs(1), volume.close()).await.expect("nor does this").expect("a hand-over");
    });
}

#[test]
fn a_new_setting_for_cold_segments_raises_no_doubt_of_what_devices_hold() {
    in_jumping_time(async |env| {
        let (rig, volume, _) = cold_volume(&env).await;
        rig.store.set_cooling(Cooling::After(AFTER * 2));
        env.sleep(Duration::from_millis(1)).await;
        assert!(!volume.status().unchecked);
    });
}

#[test]
fn a_damaged_object_is_called_lost_until_the_damaged_block_is_read_and_all_others_come_back() {
    in_jumping_time(async |env| {
        let (rig, volume, _) = cold_volume(&env).await;
        let (first, block) = (rig.store.objects()[0], BLOCK_BYTES);
        rig.store.damage(first, 2 * block);
        assert!(volume.read(0, 4 * block).await.is_err());
        for good in [0, 3, 1, 4] {
            volume.read(good * block, block).await.expect("a neighbour");
        }
        assert_eq!(volume.status().segments_lost, 1);

        rig.store.set_cooling(Cooling::Back);
        env.sleep(Duration::from_secs(600)).await;
        assert_eq!((rig.store.objects(), volume.status().segments_lost), (vec![first], 1));

        // The bit is flipped back.
        rig.store.damage(first, 2 * block);
        rig.read_all(&volume).await;
        assert_eq!(volume.status().segments_lost, 0);
        env.sleep(Duration::from_secs(600)).await;
        assert_eq!(rig.store.objects(), []);
    });
}

#[test]
fn a_loss_ends_soon_after_its_bytes_are_written_anew() {
    in_jumping_time(async |env| {
        let (rig, volume, _) = cold_volume(&env).await;
        rig.store.damage(rig.store.objects()[0], 0);
        rig.store.set_cooling(Cooling::Back);
        env.sleep(Duration::from_secs(600)).await;
        let lost = volume.lost().await.expect("the index");
        assert!(!lost.is_empty());
        for range in lost {
            let bytes = vec![7; (range.end - range.start) as usize];
            volume.write(range.start, Buf::copied(&bytes), false).await.expect("a write");
        }
        env.sleep(Duration::from_secs(60)).await;
        assert_eq!(volume.status().segments_lost, 0);
    });
}

#[test]
fn a_segment_that_the_last_checkpoint_has_sealed_is_offloaded() {
    in_jumping_time(async |env| {
        let rig = Rig::new(&env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
        rig.store.set_cooling(Cooling::After(AFTER));
        let volume = rig.open_tuned(tuning()).await;
        volume.write(0, Buf::copied(&vec![1; 64 << 10]), false).await.expect("a write");
        volume.checkpoint().await.expect("a checkpoint");
        env.sleep(AFTER * 3).await;
        assert_eq!(volume.status().cold.live_bytes, 64 << 10);
    });
}
