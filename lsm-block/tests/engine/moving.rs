//! A volume that changes its pool (docs/design/index.md#changing-pools).

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE, VOLUME};
use lsm_block::store::SegmentStore;
use lsm_block::{AckPolicy, Volume};
use std::time::Duration;
use xsan_env::{Buf, Env};
use xsan_types::{BLOCK_BYTES, PoolId, Scheme};

fn rs42() -> Scheme {
    Scheme::rs(4, 2).expect("a scheme")
}

/// Waits until the volume says that it is in its target pool, and then looks whether that is so.
async fn settle(rig: &Rig, volume: &Volume) {
    let target_pool = rig.store.target_pool();
    volume.checkpoint().await.expect("a checkpoint");
    let settled = rig.env.timeout(Duration::from_secs(600), volume.settled(target_pool.change)).await;
    assert_eq!(settled, Some(true), "{:?}", volume.status());
    // What owners before it left behind is found when devices are asked what they hold.
    let is_left = || rig.store.segments(VOLUME).iter().any(|name| name.pg.pool != target_pool.pool);
    let is_gone = async {
        while is_left() {
            rig.env.sleep(Duration::from_secs(1)).await;
        }
    };
    assert!(rig.env.timeout(Duration::from_secs(600), is_gone).await.is_some(), "{:?}", rig.store.segments(VOLUME));
}

/// Calls that stall go on after a moment.
fn release_stalls(env: &Env, rig: &Rig) -> xsan_env::TaskHandle {
    let (pause, store) = (env.clone(), rig.store.clone());
    env.spawn("release", async move {
        loop {
            pause.sleep(Duration::from_millis(8)).await;
            store.release();
        }
    })
}

#[test]
fn a_volume_that_changes_its_pool_while_all_goes_wrong_loses_nothing_and_leaves_nothing_behind() {
    in_jumping_time(async |env| {
        for seed in 0..crate::rig::seeds(10) {
            let mut rig = Rig::new(&env, seed, rs42(), true, AckPolicy::Replicated);
            let releasing = release_stalls(&env, &rig);
            let mut volume = rig.open().await;
            for step in 0..60 {
                if rig.dice.below(6) == 0 {
                    rig.store.set_target_pool(PoolId(1 + rig.dice.below(3) as u32));
                }
                volume = rig.step(volume, step, seed).await;
            }
            rig.store.clear_plans();
            rig.start_all();
            rig.until_whole(&volume).await;
            settle(&rig, &volume).await;
            rig.check(&volume, false, &format!("seed {seed}, at home")).await;
            volume.close().await.expect("a clean hand-over");
            (releasing.abort)();
        }
    });
}

#[test]
fn what_a_snapshot_needs_keeps_a_volume_in_its_old_pool() {
    in_jumping_time(async |env| {
        let rig = Rig::new(&env, 1, rs42(), false, AckPolicy::Replicated);
        let volume = rig.open().await;
        let write = |value: u8| volume.write(0, Buf::copied(&vec![value; 64 * BLOCK_BYTES as usize]), false);
        write(1).await.expect("a write");
        let pin = volume.pin().await.expect("a snapshot");
        rig.store.set_target_pool(PoolId(2));
        write(2).await.expect("a write");
        volume.checkpoint().await.expect("a checkpoint");
        let early = env.timeout(Duration::from_secs(120), volume.settled(1)).await;
        assert_eq!(early, None, "the snapshot's data is in the old pool: {:?}", volume.status());
        assert!(volume.status().elsewhere.segments > 0 && volume.status().elsewhere.live_bytes == 0);
        volume.unpin(vec![pin.segment.number]).await.expect("the snapshot is deleted");
        settle(&rig, &volume).await;
    });
}

#[test]
fn where_room_is_short_a_volume_moves_only_to_where_it_takes_less_of_it() {
    in_jumping_time(async |env| {
        let rig = Rig::new(&env, 1, rs42(), false, AckPolicy::Replicated);
        let volume = rig.open().await;
        for offset in (0..SIZE).step_by(64 << 10) {
            volume.write(offset, Buf::copied(&vec![7; 64 << 10]), false).await.expect("a write");
        }
        volume.checkpoint().await.expect("a checkpoint");
        rig.store.set_space_limit(rig.store.used() + rig.store.used() / 100);
        assert!(rig.store.pool_space().await.shortage > 0.0, "the pool needs room");
        rig.store.set_target_pool(PoolId(2));
        settle(&rig, &volume).await;
        rig.store.set_space_limit(rig.store.used() + rig.store.used() / 100);
        rig.store.set_target_pool(PoolId(1));
        let before = volume.status().counters.checkpoints;
        let settled = env.timeout(Duration::from_secs(3600), volume.settled(rig.store.target_pool().change)).await;
        assert_eq!(settled, None, "there is no room for it");
        let checkpoints = volume.status().counters.checkpoints - before;
        assert!(checkpoints < 20, "{checkpoints} checkpoints in an hour for nothing");
        // With space it goes on by itself.
        rig.store.set_space_limit(usize::MAX);
        settle(&rig, &volume).await;
    });
}
