//! Devices that do not answer for a moment and are never called down: nobody tells the owner when they are back.

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE, VOLUME};
use lsm_block::store::SegmentStore;
use lsm_block::{AckPolicy, Volume};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::{Buf, Env};
use xsan_types::{PoolId, Scheme, SegmentName};

/// A full volume that was opened just now. Calls take time.
async fn full_volume(env: &Env) -> (Rig, Arc<Volume>) {
    let rig = Rig::new(env, 1, Scheme::rs(4, 2).expect("a scheme"), true, AckPolicy::Replicated);
    let volume = rig.open().await;
    for offset in (0..SIZE).step_by(64 << 10) {
        volume.write(offset, Buf::copied(&vec![7; 64 << 10]), false).await.expect("a write");
    }
    volume.close().await.expect("a clean hand-over");
    let volume = rig.open().await;
    (rig, volume)
}

async fn be_silent(rig: &Rig, time: Duration) {
    rig.store.set_silent(true);
    rig.env.sleep(time).await;
    rig.store.set_silent(false);
}

#[test]
fn a_device_that_did_not_say_what_it_holds_is_asked_again() {
    in_jumping_time(async |env| {
        let (rig, volume) = full_volume(&env).await;
        be_silent(&rig, Rig::tuning().reconcile_after + Duration::from_secs(1)).await;
        assert!(!volume.asked_last().1.is_empty(), "they were asked in vain");
        let epoch = rig.store.map_epoch();
        rig.until(&volume, |_| volume.lacks(epoch).is_some_and(|(_, lacks)| lacks.is_empty())).await;
    });
}

#[test]
fn a_volume_counts_as_checked_though_checkpoints_follow_each_other_and_a_name_stays_undecided() {
    in_jumping_time(async |env| {
        let (rig, volume) = full_volume(&env).await;
        let (generation, number) = (volume.status().generation, 1 << 30);
        let name = SegmentName { volume: VOLUME, generation, number, pg: rig.store.choose_pg(VOLUME, number) };
        rig.store.seal(name, vec![Buf::copied(&[1; 4096])]).await.expect("a segment");
        let busy = async {
            for round in 0.. {
                if round == 20 {
                    let device = rig.store.devices()[0];
                    rig.store.stop(device);
                    rig.store.start(device);
                }
                volume.checkpoint().await.expect("a checkpoint");
                env.sleep(Rig::tuning().reconcile_after / 8).await;
                if round > 20 && !volume.status().unchecked {
                    return;
                }
            }
        };
        assert!(env.timeout(Rig::tuning().reconcile_after * 10, busy).await.is_some(), "{:?}", volume.status());
    });
}

#[test]
fn devices_that_stay_silent_are_asked_ever_more_rarely() {
    in_jumping_time(async |env| {
        let (rig, _volume) = full_volume(&env).await;
        be_silent(&rig, Duration::from_secs(3600)).await;
        let before = rig.store.calls();
        be_silent(&rig, Duration::from_secs(3600)).await;
        let rounds = (rig.store.calls() - before) / rig.store.devices().len() as u64;
        assert_eq!(rounds, 1, "in the second hour");
    });
}

#[test]
fn a_move_to_another_pool_goes_on_soon_wherever_silence_meets_it() {
    in_jumping_time(async |env| {
        for millis in (0..120).step_by(3) {
            let (rig, volume) = full_volume(&env).await;
            rig.store.set_target_pool(PoolId(2));
            env.sleep(Duration::from_millis(millis)).await;
            be_silent(&rig, Duration::from_millis(300)).await;
            let is_copied = async {
                while volume.status().elsewhere.live_bytes > 0 {
                    env.sleep(Duration::from_millis(100)).await;
                }
            };
            let copied = env.timeout(Duration::from_secs(20), is_copied).await;
            assert!(copied.is_some(), "silence after {millis} ms: {:?}", volume.status());
            let settled = env.timeout(Duration::from_secs(120), volume.settled(rig.store.target_pool().change)).await;
            assert_eq!(settled, Some(true), "silence after {millis} ms: {:?}", volume.status());
            volume.close().await.expect("a clean hand-over");
        }
    });
}
