//! A full pool is a calm state: guests' writes wait for space or are refused, and everything else goes on.

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE};
use lsm_block::{AckPolicy, Health, Piece, Volume, VolumeError};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::{Buf, Env};
use xsan_types::{BLOCK_BYTES, Scheme};

const MIB: u64 = 1 << 20;

fn rig(env: &Env) -> Rig {
    Rig::new(env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated)
}

async fn write(volume: &Volume, at: u64, byte: u8) -> Result<(), VolumeError> {
    volume.write(at, Buf::copied(&vec![byte; MIB as usize]), false).await
}

async fn reads(volume: &Volume, at: u64, byte: u8) {
    let pieces = volume.read(at, MIB).await.expect("a read");
    assert!(pieces.iter().all(|piece| match piece {
        Piece::Data(data) => data.iter().all(|&found| found == byte),
        Piece::Hole(_) => byte == 0,
    }));
}

/// A volume that has filled its pool: what was written, and how much.
async fn filled(rig: &Rig) -> (Arc<Volume>, u64) {
    let volume = rig.open().await;
    rig.store.set_space_limit(3 << 20);
    let mut written = 0;
    while write(&volume, written, 7).await.is_ok() {
        written += MIB;
        assert!(written < SIZE, "the pool has no end");
    }
    assert!(written >= 2 * MIB, "only {written} bytes found room");
    (volume, written)
}

#[test]
fn what_is_overwritten_makes_room_for_what_comes() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open().await;
        rig.store.set_space_limit(6 << 20);
        for round in 0..40 {
            write(&volume, 0, round).await.unwrap_or_else(|error| panic!("round {round}: {error}"));
        }
        reads(&volume, 0, 39).await;
    });
}

#[test]
fn only_writes_are_refused_and_a_trim_lets_them_go_on() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let (volume, written) = filled(&rig).await;
        let began = env.now();
        assert!(matches!(write(&volume, written, 8).await, Err(VolumeError::NoSpace)));
        let waited = env.now().since(began);
        assert!(waited < Duration::from_secs(5), "refused after {waited:?}");
        assert!(matches!(&volume.status().health, Health::Waiting { reason, .. } if reason.contains("no space")));
        assert_eq!(volume.status().counters.set_changes, 0, "a full device is no failed member");
        reads(&volume, written - MIB, 7).await;
        volume.flush().await.expect("a flush");
        volume.checkpoint().await.expect("a checkpoint");
        volume.resize(SIZE + BLOCK_BYTES).await.expect("a larger size");
        volume.trim(0, written, false).await.expect("a trim");
        write(&volume, 0, 9).await.expect("the trim has made room");
        reads(&volume, 0, 9).await;
        assert_eq!(volume.status().health, Health::Serving);
    });
}

#[test]
fn a_write_that_waits_goes_on_when_somebody_else_makes_room() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let (volume, written) = filled(&rig).await;
        let waits = write(&volume, written, 8);
        let is_freeing_space = async {
            env.sleep(Duration::from_millis(500)).await;
            rig.store.set_space_limit(usize::MAX);
        };
        let (result, ()) = futures::join!(waits, is_freeing_space);
        result.expect("there is room");
        reads(&volume, written, 8).await;
    });
}

#[test]
fn a_write_that_waits_for_space_is_answered_though_the_metadata_is_not() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let (volume, written) = filled(&rig).await;
        let mut waits = Box::pin(write(&volume, written, 8));
        assert!(env.timeout(Duration::from_millis(500), &mut waits).await.is_none(), "it waits for room");
        // A member fails, and its successor cannot be registered.
        rig.registers.set_down(true);
        rig.store.stop(volume.status().members[0].device);
        drop(volume.trim(0, MIB, false));
        let limit = Rig::tuning().io_timeout + Duration::from_secs(5);
        let answer = env.timeout(limit, waits).await.unwrap_or_else(|| panic!("no answer after {limit:?}"));
        assert!(matches!(answer, Err(VolumeError::NoSpace)), "{answer:?}");
    });
}

#[test]
fn a_full_volume_is_handed_over_and_opens_again() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let (volume, written) = filled(&rig).await;
        let (waits, closed) = futures::join!(write(&volume, written, 8), volume.close());
        closed.expect("a clean hand-over");
        assert!(matches!(waits, Err(VolumeError::Closed)), "asked for again elsewhere, not refused: {waits:?}");
        drop(volume);
        let volume = rig.open().await;
        reads(&volume, 0, 7).await;
        reads(&volume, written - MIB, 7).await;
    });
}

#[test]
fn large_trims_give_their_room_back_soon_though_nobody_writes() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open().await;
        for at in (0..SIZE).step_by(MIB as usize) {
            write(&volume, at, 7).await.expect("a write");
        }
        volume.checkpoint().await.expect("a checkpoint");
        let before = rig.store.used();
        for _ in 0..=64 / (SIZE / MIB) {
            volume.trim(0, SIZE, false).await.expect("a trim");
        }
        env.sleep(Duration::from_secs(5)).await;
        let after = rig.store.used();
        assert!(after < before / 10, "{before} bytes before the trims, {after} after them");
    });
}

#[test]
fn a_write_that_waits_for_space_shows_before_it_is_refused() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open().await;
        rig.store.set_space_limit(0);
        let mut waits = Box::pin(write(&volume, 0, 8));
        assert!(env.timeout(Duration::from_secs(3), &mut waits).await.is_none(), "it waits for room");
        assert!(matches!(&volume.status().health, Health::Waiting { reason, .. } if reason.contains("is full")));
    });
}

#[test]
fn a_delayed_request_to_grow_never_shrinks_a_volume() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open().await;
        volume.grow(SIZE + 2 * MIB).await.expect("a larger size");
        write(&volume, SIZE + MIB, 9).await.expect("a write");
        volume.grow(SIZE + MIB).await.expect("the earlier request");
        reads(&volume, SIZE + MIB, 9).await;
    });
}
