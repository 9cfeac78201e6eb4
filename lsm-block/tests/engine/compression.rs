//! Compression: data takes less space, is read as before, and the cleaner knows what is garbage.

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE};
use lsm_block::{AckPolicy, Piece, Snapshot, Tuning, Volume, VolumeConfig};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::{Buf, Env};
use xsan_types::{BLOCK_BYTES, Random, Scheme};

const BLOCK: usize = BLOCK_BYTES as usize;
const WRITE_BYTES: usize = 1 << 20;

fn rig(env: &Env) -> Rig {
    Rig::new(env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated)
}

/// A volume's worth of blocks of which the first `noisy` bytes do not shrink.
fn image(noisy: usize) -> Vec<u8> {
    let mut dice = Random::new(noisy as u64);
    (0..SIZE as usize).map(|at| if at % BLOCK < noisy { dice.word() as u8 } else { 0 }).collect()
}

/// With compression, in writes that would go by rows without it.
async fn write(rig: &Rig, volume: &Volume, image: &[u8]) {
    rig.until_rows(volume).await;
    volume.set_compression(true);
    for (offset, piece) in (0..).step_by(WRITE_BYTES).zip(image.chunks(WRITE_BYTES)) {
        volume.write(offset, rig.buffers.copy_of(piece), false).await.expect("a write");
    }
}

/// All of it is sealed and counted.
async fn filled(rig: &Rig, tuning: Tuning, image: &[u8]) -> Arc<Volume> {
    let volume = rig.open_tuned(tuning).await;
    write(rig, &volume, image).await;
    volume.count_live().await.expect("a checkpoint");
    volume
}

#[test]
fn data_that_shrinks_takes_less_room_and_status_says_how_much() {
    in_jumping_time(async |env| {
        let (rig, image) = (rig(&env), image(BLOCK / 4));
        let volume = filled(&rig, Rig::tuning(), &image).await;
        let status = volume.status();
        assert_eq!(status.live_bytes, SIZE);
        assert!(status.stored_bytes < SIZE / 3, "{} bytes are stored", status.stored_bytes);
        assert!((SIZE * 2 / 3..SIZE * 3 / 4).contains(&status.saved_bytes), "{} are saved", status.saved_bytes);
        assert!(volume.index().garbage_bytes() < SIZE / 50);
        assert!(rig.read_all(&volume).await == image);
    });
}

#[test]
fn what_is_overwritten_is_garbage_by_the_space_it_took_before_a_checkpoint_has_counted_it() {
    in_jumping_time(async |env| {
        let (rig, image) = (rig(&env), image(BLOCK / 8));
        let volume = filled(&rig, Tuning { checkpoint_bytes: u64::MAX, ..Rig::tuning() }, &image).await;
        let before = volume.status();
        for (offset, piece) in (0..).step_by(WRITE_BYTES).zip(image.chunks(WRITE_BYTES)).take(4) {
            volume.write(offset, rig.buffers.copy_of(piece), false).await.expect("a write");
        }
        let status = volume.status();
        assert!(status.counters.compressed_segments > before.counters.compressed_segments);
        assert_eq!(status.counters.checkpoints, before.counters.checkpoints);
        assert!(status.saved_bytes <= before.saved_bytes, "{} of {SIZE} are saved", status.saved_bytes);
    });
}

#[test]
fn data_that_does_not_shrink_is_written_as_without_compression() {
    in_jumping_time(async |env| {
        let (rig, image) = (rig(&env), image(BLOCK));
        let volume = filled(&rig, Rig::tuning(), &image).await;
        let status = volume.status();
        assert_eq!(status.saved_bytes, 0);
        assert!(status.counters.row_bytes >= SIZE / 2, "large writes go by rows");
        assert!(rig.read_all(&volume).await == image);
    });
}

#[test]
fn an_owner_that_compresses_nothing_reads_what_the_one_before_left_in_a_crash() {
    in_jumping_time(async |env| {
        let (rig, image) = (rig(&env), image(BLOCK / 2));
        let volume = rig.open_tuned(Tuning { checkpoint_bytes: u64::MAX, ..Rig::tuning() }).await;
        write(&rig, &volume, &image).await;
        assert!(volume.status().counters.compressed_segments > 0, "they stand in the manifest alone");
        volume.abandon();
        let volume = rig.open().await;
        assert!(volume.status().saved_bytes > 0);
        assert!(rig.read_all(&volume).await == image);
    });
}

#[test]
fn a_snapshot_of_compressed_data_is_read() {
    in_jumping_time(async |env| {
        let (rig, image) = (rig(&env), image(100));
        let pinned = filled(&rig, Rig::tuning(), &image).await.pin().await.expect("a snapshot");
        let snapshot = Snapshot::open(rig.config(Rig::tuning()), pinned, SIZE, true).await.expect("it opens");
        let pieces = snapshot.read(5000, 3 << 20).await.expect("a read");
        let bytes = |piece| if let Piece::Data(bytes) = piece { bytes } else { Buf::new() };
        let read: Vec<u8> = pieces.into_iter().flat_map(|piece| bytes(piece).to_vec()).collect();
        assert!(read == image[5000..][..3 << 20]);
    });
}

#[test]
fn a_block_costs_one_read_once_its_table_is_cached() {
    in_jumping_time(async |env| {
        let (rig, image) = (rig(&env), image(BLOCK / 2));
        filled(&rig, Rig::tuning(), &image).await.close().await.expect("it closes");
        let volume =
            Volume::open(VolumeConfig { cache: Arc::default(), ..rig.config(Rig::tuning()) }).await.expect("it opens");
        volume.read(0, BLOCK_BYTES).await.expect("a read");
        let before = rig.store.calls();
        volume.read(37 * BLOCK_BYTES, BLOCK_BYTES).await.expect("a read");
        assert_eq!(rig.store.calls(), before + 1);
    });
}

#[test]
fn the_cleaner_leaves_what_is_all_alive_and_keeps_compressed_what_it_copies() {
    in_jumping_time(async |env| {
        let (rig, mut image) = (rig(&env), image(BLOCK / 4));
        let tuning = Tuning { clean_gain_bytes: 64 << 10, ..Rig::tuning() };
        let volume = filled(&rig, tuning, &image).await;
        env.sleep(Duration::from_secs(300)).await;
        assert_eq!(volume.status().counters.copied_blocks, 0);
        volume.set_compression(false);
        for block in (0..image.len() / BLOCK).filter(|block| block % 2 > 0) {
            volume.trim((block * BLOCK) as u64, BLOCK_BYTES, false).await.expect("a trim");
            image[block * BLOCK..][..BLOCK].fill(0);
        }
        volume.count_live().await.expect("a checkpoint");
        env.sleep(Duration::from_secs(300)).await;
        let status = volume.status();
        assert!(status.counters.copied_blocks > 0);
        assert!(status.stored_bytes < SIZE / 5, "{} bytes are stored", status.stored_bytes);
        assert!(rig.read_all(&volume).await == image);
    });
}

#[test]
fn an_overwrite_grows_a_volume_only_if_it_compresses_worse_than_the_block_that_it_replaces() {
    in_jumping_time(async |env| {
        let (rig, mut mixed, noise) = (rig(&env), image(BLOCK / 4), Random::new(1).bytes(BLOCK));
        mixed[..BLOCK].copy_from_slice(&noise);
        let volume = filled(&rig, Rig::tuning(), &mixed).await;
        let growth =
            async |block: u64, data: &[u8]| volume.growth(block * BLOCK_BYTES, data, true).await.expect("a lookup");
        assert_eq!(growth(0, &noise).await, 0);
        assert_eq!(growth(1, &mixed[2 * BLOCK..3 * BLOCK]).await, 0);
        assert!(growth(1, &noise).await > BLOCK_BYTES / 2);
    });
}

#[test]
fn few_dead_blocks_that_take_most_of_the_space_are_reclaimed_before_they_count_as_data() {
    in_jumping_time(async |env| {
        let (rig, mut mixed, noise) = (rig(&env), image(8), Random::new(1).bytes(BLOCK));
        let large = || (0..SIZE as usize).step_by(100 * BLOCK);
        large().for_each(|at| mixed[at..][..BLOCK].copy_from_slice(&noise));
        let volume = filled(&rig, Rig::tuning(), &mixed).await;
        for at in large() {
            volume.trim(at as u64, BLOCK_BYTES, false).await.expect("a trim");
            mixed[at..][..BLOCK].fill(0);
        }
        volume.count_live().await.expect("a checkpoint");
        let (before, dead) = (volume.space_use(), large().count() as u64 * BLOCK_BYTES);
        assert!(before.uncounted_bytes > dead * 3 / 4, "{before:?}");
        rig.store.set_pressure(true);
        env.sleep(Duration::from_secs(60)).await;
        assert!(
            volume.space_use().needed_bytes < before.needed_bytes - dead / 2,
            "{before:?}, {:?}",
            volume.space_use()
        );
        assert!(rig.read_all(&volume).await == mixed);
    });
}
