//! Reclaiming makes progress in bounded steps (docs/design/space.md).

use crate::clean::{BLOCKS, fill, reads, rig, tuning, write};
use crate::clock::in_jumping_time;
use crate::rig::SIZE;
use lsm_block::Tuning;
use lsm_block::index::{Policy, SegmentKind};
use std::time::Duration;
use xsan_types::BLOCK_BYTES;

const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn a_full_pool_regains_trimmed_space_without_merging_a_large_index() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let index = Policy { step_bytes: 16 << 10, page_bytes_max: 512, ..Policy::default() };
        let volume = rig.open_tuned(Tuning { index, ..tuning() }).await;
        let mut stamps = fill(&volume).await;
        volume.checkpoint().await.expect("a checkpoint");
        env.sleep(MINUTE).await;
        rig.store.set_space_limit(0);
        for block in (0..BLOCKS).step_by(64) {
            volume.trim(block * BLOCK_BYTES, 32 * BLOCK_BYTES, false).await.expect("a trim");
            stamps[block as usize..][..32].fill(0);
        }
        assert!(volume.space_use().uncounted_bytes >= SIZE / 2);
        env.sleep(MINUTE).await;
        let data = volume.index().segments().into_iter().filter(|one| one.kind == SegmentKind::Data);
        assert_eq!(data.map(|one| one.live).sum::<u64>(), BLOCKS, "the base still has all entries");
        let status = volume.status();
        assert!(status.live_bytes == SIZE / 2 && status.stored_bytes < SIZE * 6 / 10, "{status:?}");
        volume.abandon();
        reads(&rig, &rig.open().await, &stamps).await;
    });
}

#[test]
fn a_small_idle_volume_gives_up_its_garbage_under_pressure() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open_tuned(tuning()).await;
        for block in 0..200 {
            write(&volume, block % 64, 1).await.expect("a write");
        }
        env.sleep(MINUTE).await;
        assert!(volume.status().stored_bytes > 190 * BLOCK_BYTES);
        rig.store.set_pressure(true);
        env.sleep(MINUTE).await;
        assert!(volume.status().stored_bytes < 80 * BLOCK_BYTES, "{:?}", volume.status());
    });
}

#[test]
fn lone_writes_share_a_segment_and_become_durable() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open().await;
        for block in 0..40 {
            write(&volume, block, 1).await.expect("a write");
            env.sleep(MINUTE).await;
        }
        assert_eq!(volume.status().counters.seals, 2);
        volume.abandon();
        rig.store.power_loss_everywhere();
        rig.store.devices().into_iter().for_each(|device| rig.store.start(device));
        reads(&rig, &rig.open().await, &[1; 40]).await;
    });
}

#[test]
fn a_checkpoint_follows_many_segments_however_small_they_are() {
    in_jumping_time(async |env| {
        let volume = rig(&env).open_tuned(Tuning { idle_seal_after: MINUTE / 60, ..Tuning::default() }).await;
        for _ in 0..257 {
            for _ in 0..16 {
                write(&volume, 0, 1).await.expect("a write");
            }
            env.sleep(MINUTE / 20).await;
        }
        assert!(volume.status().segments < 8, "{:?}", volume.status());
    });
}

#[test]
fn small_pinned_segments_without_garbage_are_joined() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open_tuned(Tuning::default()).await;
        for block in 0..800 {
            write(&volume, block, 1).await.expect("a write");
            if block % 80 == 79 {
                env.sleep(MINUTE).await;
            }
        }
        volume.pin().await.expect("a snapshot");
        rig.store.set_pressure(true);
        env.sleep(MINUTE).await;
        assert_eq!(volume.status().counters.packed_segments, 10);
        reads(&rig, &volume, &[1; 800]).await;
    });
}
