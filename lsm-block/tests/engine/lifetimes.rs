//! Blocks that are overwritten often get segments of their own (docs/design/space.md#lifetimes).

use crate::clean::{fill, reads, rig, write};
use crate::clock::in_jumping_time;
use crate::rig::Rig;
use futures::future::try_join_all;
use lsm_block::{Tuning, Volume};
use std::sync::Arc;
use std::time::Duration;
use xsan_types::BLOCK_BYTES;

const PART: u64 = 24;
const ROUNDS: u64 = 20;

/// Each batch overwrites the same blocks as the last one, and as many that were written long ago. Returns how many went as hot.
async fn write_mixed(rig: &Rig, volume: &Volume, stamps: &mut [u8]) -> u64 {
    let before = volume.status().counters.hot_bytes;
    for round in 1..=ROUNDS {
        let stamp = stamps[0] + 1;
        let blocks: Vec<u64> = (0..PART).flat_map(|at| [at, round * PART + at]).collect();
        blocks.iter().for_each(|&block| stamps[block as usize] = stamp);
        try_join_all(blocks.iter().map(|&block| write(volume, block, stamp)).collect::<Vec<_>>())
            .await
            .expect("writes");
        rig.env.sleep(Duration::from_secs(1)).await;
    }
    (volume.status().counters.hot_bytes - before) / BLOCK_BYTES
}

async fn filled(rig: &Rig, has_pressure: bool) -> (Arc<Volume>, Vec<u8>) {
    let tuning = Tuning { segment_bytes: 4 << 20, path_trial: Duration::from_secs(3600), ..Rig::tuning() };
    let volume = rig.open_tuned(Tuning { checkpoint_bytes: u64::MAX, delta_bytes_max: 8 << 20, ..tuning }).await;
    let stamps = fill(&volume).await;
    volume.checkpoint().await.expect("a checkpoint");
    rig.store.set_pressure(has_pressure);
    (volume, stamps)
}

#[test]
fn hot_blocks_are_kept_apart_under_pressure_and_both_streams_survive_failures() {
    in_jumping_time(async |env| {
        for failure in 0..3 {
            let rig = rig(&env);
            let (mut volume, mut stamps) = filled(&rig, true).await;
            let hot = write_mixed(&rig, &volume, &mut stamps).await;
            assert!(((ROUNDS - 5) * PART..ROUNDS * PART).contains(&hot), "{hot} blocks");
            if failure > 0 {
                rig.store.stop(rig.store.devices()[5]);
            }
            if failure == 2 {
                write_mixed(&rig, &volume, &mut stamps).await;
            }
            volume.abandon();
            volume = rig.open().await;
            reads(&rig, &volume, &stamps).await;
        }
    });
}

#[test]
fn a_volume_has_one_stream_while_space_is_ample_or_its_allowance_is_small() {
    in_jumping_time(async |env| {
        for has_pressure in [false, true] {
            let rig = rig(&env);
            let (volume, mut stamps) = filled(&rig, has_pressure).await;
            volume.limit_unsealed(if has_pressure { 7 << 20 } else { u64::MAX });
            assert_eq!(write_mixed(&rig, &volume, &mut stamps).await, 0);
        }
    });
}
