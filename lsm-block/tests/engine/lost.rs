//! More is damaged than the pool survives: the volume says so for as long as it is true, and goes on with the rest.

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE, VOLUME};
use lsm_block::{AckPolicy, Tuning, Volume};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::{Buf, Env};
use xsan_types::{BLOCK_BYTES, Scheme, ShardIndex};

const BLOCKS: u64 = SIZE / BLOCK_BYTES;
const MINUTE: Duration = Duration::from_secs(60);

/// A full volume in many segments, written in order.
async fn full_volume(env: &Env) -> (Rig, Arc<Volume>) {
    let rig = Rig::new(env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
    let volume = rig.open_tuned(Tuning { segment_bytes: 256 << 10, ..Rig::tuning() }).await;
    for block in 0..BLOCKS {
        volume.write(block * BLOCK_BYTES, Buf::copied(&[1; BLOCK_BYTES as usize]), false).await.expect("a write");
    }
    volume.checkpoint().await.expect("a checkpoint");
    (rig, volume)
}

#[test]
fn what_is_lost_is_seldom_tried_again_and_not_called_lost_when_it_is_back() {
    in_jumping_time(async |env| {
        let (rig, volume) = full_volume(&env).await;
        let positions = [0, 1, 2].map(ShardIndex);
        positions.into_iter().for_each(|index| rig.store.lose_position(index));
        env.sleep(MINUTE).await;
        let (lost, before) = (volume.status().segments_lost as u64, rig.store.fills());
        assert!(lost > 1, "{lost} segments are lost");
        env.sleep(MINUTE).await;
        let tries = (rig.store.fills() - before) / lost;
        assert!((1..=3).contains(&tries), "each was tried {tries} times in a minute");

        // With so many away nothing can be filled: it is the devices' word that counts.
        rig.store.devices().into_iter().step_by(2).for_each(|device| rig.store.stop(device));
        positions.into_iter().for_each(|index| rig.store.find_position(index));
        env.sleep(MINUTE).await;
        assert_eq!(volume.status().segments_lost, 0);
        assert_eq!(volume.lost().await.expect("the index"), []);
    });
}

#[test]
fn a_segment_that_cannot_be_read_keeps_no_other_from_being_cleaned() {
    in_jumping_time(async |env| {
        let (rig, volume) = full_volume(&env).await;
        // The first block of the oldest segment stays alive.
        rig.store.damage(rig.store.segments(VOLUME)[0], 0);
        for block in (0..BLOCKS).filter(|block| block % 5 > 0) {
            volume.trim(block * BLOCK_BYTES, BLOCK_BYTES, false).await.expect("a trim");
        }
        volume.checkpoint().await.expect("a checkpoint");
        env.sleep(10 * MINUTE).await;
        assert!(volume.read(0, BLOCK_BYTES).await.is_err(), "it was not damaged");
        assert!((rig.store.used() as u64) < SIZE / 2, "{} bytes are used", rig.store.used());
    });
}
