//! Cleaning under pressure (docs/design/space.md#pressure): several copies are in flight, and guests are paced.

use crate::clean::{BLOCKS, fill, reads, rig, thin_out, tuning, write};
use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE, VOLUME};
use futures::poll;
use lsm_block::{Piece, Snapshot, Volume};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use xsan_env::Buf;
use xsan_types::BLOCK_BYTES;

const SECOND: Duration = Duration::from_secs(1);

/// A volume whose segments are 60 % live, with gaps of ten blocks. Returns the stamp of each block.
async fn aged(rig: &Rig) -> (Arc<Volume>, Vec<u8>) {
    let volume = rig.open_tuned(tuning()).await;
    fill(&volume).await;
    for block in (0..BLOCKS).step_by(25) {
        volume.trim(block * BLOCK_BYTES, 10.min(BLOCKS - block) * BLOCK_BYTES, false).await.expect("a trim");
    }
    volume.checkpoint().await.expect("a checkpoint");
    (volume, (0..BLOCKS).map(|block| u8::from(block % 25 >= 10)).collect())
}

/// Puts the pool under pressure, and returns the copies of the first pass before they are sealed.
async fn copies_in_flight(rig: &Rig) -> Vec<oneshot::Sender<()>> {
    let mut held = rig.store.hold_copies();
    // Copies run in parallel only if the pass begins in need, or delays a write.
    rig.store.set_space_limit(rig.store.used() + rig.store.used() / 80);
    rig.store.set_pressure(true);
    rig.env.sleep(SECOND).await;
    rig.store.set_space_limit(usize::MAX);
    let copies: Vec<_> = std::iter::from_fn(|| held.try_recv().ok()).collect();
    assert!(copies.len() >= 3, "{} copies", copies.len());
    copies
}

fn release(copies: impl IntoIterator<Item = oneshot::Sender<()>>) {
    copies.into_iter().for_each(|copy| copy.send(()).expect("the copy waits"));
}

async fn assert_nothing_is_left_behind(rig: &Rig, volume: &Volume) {
    rig.env.sleep(120 * SECOND).await;
    assert_eq!(rig.store.segments(VOLUME).len(), volume.index().segments().len(), "segments that nothing lists");
}

#[test]
fn a_checkpoint_waits_for_every_copy_in_flight_and_a_failed_one_loses_nothing() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let (volume, mut stamps) = aged(&rig).await;
        let mut copies = copies_in_flight(&rig).await;
        // These blocks are newer than their copies.
        for block in (10..BLOCKS).step_by(50) {
            write(&volume, block, 2).await.expect("a write");
            stamps[block as usize] = 2;
        }
        let mut checkpoint = pin!(volume.checkpoint());
        assert!(env.timeout(SECOND, &mut checkpoint).await.is_none());
        let first = copies.remove(0);
        drop(copies.remove(0));
        release(copies.into_iter().rev());
        assert!(env.timeout(SECOND, &mut checkpoint).await.is_none(), "one copy is still in flight");
        release([first]);
        checkpoint.await.expect("a checkpoint");
        reads(&rig, &volume, &stamps).await;
        assert_nothing_is_left_behind(&rig, &volume).await;
        assert!(volume.status().stored_bytes < SIZE * 3 / 4, "later passes do the rest");
        volume.abandon();
        reads(&rig, &rig.open_tuned(tuning()).await, &stamps).await;
    });
}

#[test]
fn a_close_does_not_wait_for_copies_and_the_next_owner_deletes_them() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let (volume, stamps) = aged(&rig).await;
        let copies = copies_in_flight(&rig).await;
        env.timeout(SECOND, volume.close()).await.expect("it does not wait").expect("a hand-over");
        release(copies);
        env.sleep(SECOND).await;
        let volume = rig.open_tuned(tuning()).await;
        assert_nothing_is_left_behind(&rig, &volume).await;
        reads(&rig, &volume, &stamps).await;
    });
}

#[test]
fn a_takeover_without_space_frees_the_unregistered_copies_of_its_predecessor() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let (volume, mut stamps) = aged(&rig).await;
        let mut copies = copies_in_flight(&rig).await;
        write(&volume, 0, 2).await.expect("a write");
        stamps[0] = 2;
        // No checkpoint registers the others while one copy is in flight.
        let (_in_flight, before) = (copies.remove(0), rig.store.segments(VOLUME));
        release(copies);
        env.sleep(SECOND / 10).await;
        volume.abandon();
        let mut leftovers = rig.store.segments(VOLUME);
        leftovers.retain(|name| !before.contains(name));
        assert!(leftovers.len() >= 2);
        rig.store.set_capacity(rig.store.used());
        let volume = rig.open_tuned(tuning()).await;
        assert!(rig.store.segments(VOLUME).iter().all(|name| !leftovers.contains(name)));
        reads(&rig, &volume, &stamps).await;
    });
}

#[test]
fn a_snapshot_that_is_taken_beside_copies_keeps_its_data() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let (volume, stamps) = aged(&rig).await;
        let copies = copies_in_flight(&rig).await;
        let mut pinning = pin!(volume.pin());
        assert!(env.timeout(SECOND, &mut pinning).await.is_none());
        release(copies.into_iter().rev());
        let pinned = pinning.await.expect("a snapshot");
        volume.trim(0, SIZE, false).await.expect("a trim");
        env.sleep(120 * SECOND).await;
        assert!(volume.status().counters.packed_segments > 0);
        let snapshot = Snapshot::open(rig.config(tuning()), pinned, SIZE, true).await.expect("the snapshot opens");
        let stamps_of = |piece: Piece| match piece {
            Piece::Data(data) => data.iter().copied().step_by(BLOCK_BYTES as usize).collect(),
            Piece::Hole(bytes) => vec![0; (bytes / BLOCK_BYTES) as usize],
        };
        let found: Vec<u8> = snapshot.read(0, SIZE).await.expect("a read").into_iter().flat_map(stamps_of).collect();
        assert_eq!(found, stamps);
    });
}

#[test]
fn pacing_is_reported_and_delays_neither_flushes_nor_the_close() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let (volume, _) = aged(&rig).await;
        let _copies = copies_in_flight(&rig).await;
        let (large_write, moment) = (|| volume.write(0, Buf::copied(&vec![2; 128 << 10]), false), SECOND / 20);
        large_write().await.expect("a write");
        let status = volume.status();
        assert!(status.is_paced && status.counters.paced_micros > 0);
        env.sleep(11 * SECOND).await;
        assert!(!volume.status().is_paced);

        large_write().await.expect("a write");
        let mut delayed = pin!(large_write());
        assert!(env.timeout(moment, &mut delayed).await.is_none());
        env.timeout(moment, volume.flush()).await.expect("it does not wait").expect("a flush");
        assert!(poll!(&mut delayed).is_pending());
        env.timeout(moment, volume.close()).await.expect("it does not wait").expect("a hand-over");
        delayed.await.expect("the write came before the close");
    });
}

#[test]
fn a_pass_writes_one_copy_at_a_time_until_it_delays_a_write() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let ((volume, _), mut held) = (aged(&rig).await, rig.store.hold_copies());
        rig.store.set_pressure(true);
        env.sleep(SECOND).await;
        assert_eq!(held.len(), 1);
        volume.write(0, Buf::copied(&vec![2; 128 << 10]), false).await.expect("a write");
        release(held.try_recv());
        env.sleep(SECOND).await;
        assert!(held.len() > 1, "{} copies", held.len());
    });
}

#[test]
fn a_throttled_copy_is_aborted_early_only_for_a_checkpoint() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let (volume, mut held) = (rig.open_tuned(tuning()).await, rig.store.hold_copies());
        thin_out(&volume).await;
        let first = held.recv().await.expect("a copy");
        env.sleep(20 * SECOND).await;
        release([first]);
        let second = held.recv().await.expect("a copy");
        assert!(volume.status().counters.copied_blocks > 0);
        env.timeout(6 * SECOND, volume.checkpoint()).await.expect("it waits briefly").expect("a checkpoint");
        assert!(second.is_closed());
    });
}

#[test]
fn damage_between_live_blocks_is_ignored_and_a_damaged_live_block_is_not_copied() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let (volume, _) = aged(&rig).await;
        let segments = volume.index().segments();
        let (first, second) = (segments[0].sealed.name, segments[1].sealed.name);
        rig.store.damage(first, 30 * BLOCK_BYTES);
        (0..12).for_each(|position| rig.store.damage(second, position * BLOCK_BYTES));
        rig.store.set_pressure(true);
        env.sleep(120 * SECOND).await;
        let left = rig.store.segments(VOLUME);
        assert!(!left.contains(&first) && left.contains(&second), "{left:?}");
    });
}
