//! Space comes back by itself: what is alive in segments that are mostly dead moves, and the rest goes.

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE};
use lsm_block::{AckPolicy, Piece, Tuning, Volume, VolumeError};
use std::time::Duration;
use xsan_env::{Buf, Env};
use xsan_types::{BLOCK_BYTES, Random, Scheme};

pub const BLOCKS: u64 = SIZE / BLOCK_BYTES;

pub fn rig(env: &Env) -> Rig {
    Rig::new(env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated)
}

/// Small segments, so that a small volume has many.
pub fn tuning() -> Tuning {
    Tuning { segment_bytes: 256 << 10, ..Rig::tuning() }
}

pub async fn write(volume: &Volume, block: u64, stamp: u8) -> Result<(), VolumeError> {
    volume.write(block * BLOCK_BYTES, Buf::copied(&vec![stamp; BLOCK_BYTES as usize]), false).await
}

pub async fn fill(volume: &Volume) -> Vec<u8> {
    for block in 0..BLOCKS {
        write(volume, block, 1).await.expect("a write");
    }
    vec![1; BLOCKS as usize]
}

/// A full volume of which every segment keeps a fifth of its blocks.
pub async fn thin_out(volume: &Volume) {
    fill(volume).await;
    for block in (0..BLOCKS).filter(|block| block % 5 > 0) {
        volume.trim(block * BLOCK_BYTES, BLOCK_BYTES, false).await.expect("a trim");
    }
    volume.checkpoint().await.expect("a checkpoint");
}

pub async fn reads(rig: &Rig, volume: &std::sync::Arc<Volume>, stamps: &[u8]) {
    let image = rig.read_all(volume).await;
    for (block, (bytes, stamp)) in image.chunks(BLOCK_BYTES as usize).zip(stamps).enumerate() {
        assert!(bytes.iter().all(|byte| byte == stamp), "block {block} is not {stamp}");
    }
}

#[test]
fn pinned_garbage_is_reported_in_a_former_pool_where_it_cannot_be_packed() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open_tuned(tuning()).await;
        fill(&volume).await;
        assert_eq!(volume.status().pinned_garbage_bytes, 0);
        volume.pin().await.expect("a snapshot");
        for block in (0..BLOCKS).step_by(2) {
            volume.trim(block * BLOCK_BYTES, BLOCK_BYTES, false).await.expect("a trim");
        }
        volume.count_live().await.expect("a checkpoint");
        let _migration = rig.store.hold_copies();
        rig.store.set_target_pool(xsan_types::PoolId(2));
        rig.until(&volume, |status| status.pinned_garbage_bytes > 0).await;
        let pinned = volume.status().pinned_garbage_bytes;
        assert!((SIZE / 2..SIZE * 6 / 10).contains(&pinned), "{pinned} of {SIZE} bytes");
    });
}

#[test]
fn a_volume_that_is_overwritten_at_random_never_fills_a_pool_that_is_a_quarter_larger() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open_tuned(tuning()).await;
        let mut stamps = fill(&volume).await;
        rig.store.set_space_limit(SIZE as usize * 5 / 4 + (2 << 20));
        let mut dice = Random::new(7);
        for written in 0..BLOCKS * 12 {
            let (block, stamp) = (dice.below(BLOCKS), 1 + dice.below(250) as u8);
            write(&volume, block, stamp).await.unwrap_or_else(|error| panic!("after {written} blocks: {error}"));
            stamps[block as usize] = stamp;
        }
        let copied = volume.status().counters.copied_blocks;
        assert!(copied > 0, "nothing was copied");
        reads(&rig, &volume, &stamps).await;
        volume.close().await.expect("a hand-over");
        drop(volume);
        reads(&rig, &rig.open_tuned(tuning()).await, &stamps).await;
    });
}

/// Its blocks get other positions when the segment is sealed, under the eyes of those who read them.
#[test]
fn what_is_written_again_and_again_is_stored_once_and_read_all_the_while() {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(3).enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let rig = rig(&xsan_env::os::OsRuntime::current());
        let volume = rig.open_tuned(Tuning { clean_after: Duration::from_secs(3600), ..tuning() }).await;
        for block in 0..8 {
            write(&volume, block, block as u8).await.expect("a write");
        }
        let read = std::sync::Arc::clone(&volume);
        let reading = tokio::spawn(async move {
            loop {
                for block in 0..8 {
                    let pieces = read.read(block * BLOCK_BYTES, BLOCK_BYTES).await.expect("a read");
                    let is_right = |piece: &Piece| matches!(piece, Piece::Data(data) if data[0] == block as u8);
                    assert!(pieces.iter().all(is_right), "block {block} holds another one");
                }
                tokio::task::yield_now().await;
            }
        });
        let mut dice = Random::new(5);
        let mut written = 8;
        while volume.status().counters.seals < 300 {
            assert!(!reading.is_finished(), "{:?}", reading.await);
            let block = dice.below(8);
            write(&volume, block, block as u8).await.expect("a write");
            written += 1;
        }
        reading.abort();
        volume.close().await.expect("a hand-over");
        let replaced = volume.status().counters.replaced_blocks;
        assert!(replaced > written * 3 / 4, "{replaced} of {written} blocks were left out");
        let stamps: Vec<u8> = (0..BLOCKS).map(|block| if block < 8 { block as u8 } else { 0 }).collect();
        reads(&rig, &rig.open_tuned(tuning()).await, &stamps).await;
    });
}

#[test]
fn a_quiet_volume_takes_little_more_than_what_is_alive_in_it() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open_tuned(tuning()).await;
        thin_out(&volume).await;
        env.sleep(Duration::from_secs(90)).await;
        let (used, alive) = (rig.store.used() as u64, SIZE / 5);
        assert!(used < alive * 3 / 2 + (1 << 20), "{used} bytes for {alive} that are alive");
        let copied = volume.status().counters.copied_blocks;
        env.sleep(Duration::from_secs(600)).await;
        assert_eq!(volume.status().counters.copied_blocks, copied, "what is tidy is left alone");
    });
}

#[test]
fn a_quiet_volume_keeps_less_than_a_tenth_of_garbage() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open_tuned(tuning()).await;
        fill(&volume).await;
        // Some segments lose much and others little.
        let is_dead = |block: u64| block % 10 < block * 5 / BLOCKS;
        for block in (0..BLOCKS).filter(|block| is_dead(*block)) {
            volume.trim(block * BLOCK_BYTES, BLOCK_BYTES, false).await.expect("a trim");
        }
        volume.checkpoint().await.expect("a checkpoint");
        env.sleep(Duration::from_secs(120)).await;
        let alive = (0..BLOCKS).filter(|block| !is_dead(*block)).count() as u64 * BLOCK_BYTES;
        let stored = volume.index().stored_bytes();
        assert!(stored < alive * 11 / 10, "{stored} bytes for {alive} that are alive");
        let copied = volume.status().counters.copied_blocks;
        assert!(copied * BLOCK_BYTES < alive * 3 / 4, "{copied} blocks were copied: what has little garbage stays");
    });
}

#[test]
fn a_guest_that_writes_little_gets_room_for_a_burst_in_a_nearly_full_pool() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open_tuned(tuning()).await;
        fill(&volume).await;
        for block in (0..BLOCKS).step_by(3) {
            volume.trim(block * BLOCK_BYTES, BLOCK_BYTES, false).await.expect("a trim");
        }
        volume.checkpoint().await.expect("a checkpoint");
        let space = rig.store.used() * 100 / 93;
        rig.store.set_space_limit(space);
        // It is never idle.
        for _ in 0..30 {
            write(&volume, 1, 2).await.expect("a write");
            env.sleep(Duration::from_secs(4)).await;
        }
        let used = rig.store.used();
        assert!(used < space * 89 / 100, "{used} bytes where there is room for {space}");
    });
}

#[test]
fn what_is_copied_while_its_owner_dies_is_neither_lost_nor_left_behind() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let mut stamps = vec![0; BLOCKS as usize];
        let mut dice = Random::new(3);
        for round in 0..30 {
            let volume = rig.open_tuned(tuning()).await;
            if round == 0 {
                stamps = fill(&volume).await;
            }
            for _ in 0..BLOCKS / 4 {
                let (block, stamp) = (dice.below(BLOCKS), 1 + dice.below(250) as u8);
                write(&volume, block, stamp).await.expect("a write");
                stamps[block as usize] = stamp;
            }
            // Into the middle of a pass, wherever that is.
            env.sleep(Duration::from_millis(39_900 + dice.below(400))).await;
            volume.abandon();
            drop(volume);
            reads(&rig, &rig.open_tuned(tuning()).await, &stamps).await;
        }
        let volume = rig.open_tuned(tuning()).await;
        env.sleep(Duration::from_secs(120)).await;
        let listed = volume.index().segments().len();
        assert_eq!(rig.store.segments(crate::rig::VOLUME).len(), listed, "segments that nothing lists");
    });
}

#[test]
fn a_copy_that_misses_positions_takes_nobodys_place() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open_tuned(tuning()).await;
        thin_out(&volume).await;
        rig.store.stop(rig.store.devices()[0]);
        env.sleep(Duration::from_secs(120)).await;
        assert_eq!(volume.status().counters.copied_blocks, 0, "there is plenty of room");
        rig.store.start(rig.store.devices()[0]);
        rig.until(&volume, |status| status.counters.copied_blocks > 0).await;
    });
}

#[test]
fn a_quiet_volume_gives_up_what_is_dead_when_its_pool_is_full() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open_tuned(tuning()).await;
        fill(&volume).await;
        // Too little of each segment for a pool with space.
        for block in (0..BLOCKS).filter(|block| block % 16 == 0) {
            volume.trim(block * BLOCK_BYTES, BLOCK_BYTES, false).await.expect("a trim");
        }
        volume.checkpoint().await.expect("a checkpoint");
        env.sleep(Duration::from_secs(300)).await;
        assert_eq!(volume.status().counters.copied_blocks, 0, "there is plenty of room");
        let space = rig.store.used() * 24 / 25;
        rig.store.set_space_limit(space);
        env.sleep(Duration::from_secs(60)).await;
        let used = rig.store.used();
        assert!(used < space, "{used} bytes where there is room for {space}");
    });
}
