//! What guests wait for when the journal set changes (docs/design/hosts.md#journals-leave-before-their-host).

use crate::clock::in_jumping_time;
use crate::rig::Rig;
use lsm_block::memory_store::{Fault, MemoryConfig};
use lsm_block::{AckPolicy, Tuning, Volume, WritePaths};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::{Buf, Env};
use xsan_types::Scheme;

const WRITE_BYTES: u64 = 64 << 10;

async fn write(volume: &Volume) {
    volume.write(0, Buf::copied(&vec![7; WRITE_BYTES as usize]), false).await.expect("a write");
}

/// Two replicas on three devices, and a journal of 6 MiB.
async fn with_journal(env: &Env, delays: bool) -> (Rig, Arc<Volume>) {
    let scheme = Scheme::replica(2).expect("a scheme");
    let config = MemoryConfig { scheme, devices: 3, env: delays.then(|| env.clone()), ..MemoryConfig::default() };
    with_journal_on(env, config).await
}

async fn with_journal_on(env: &Env, config: MemoryConfig) -> (Rig, Arc<Volume>) {
    let rig = Rig::on(env, config, AckPolicy::Replicated);
    let write_paths = WritePaths { rows: false, ..WritePaths::default() };
    let volume = rig.open_tuned(Tuning { write_paths, ..Tuning::default() }).await;
    for _ in 0..96 {
        write(&volume).await;
    }
    assert!(volume.unsealed_bytes() >= 96 * WRITE_BYTES);
    (rig, volume)
}

#[test]
fn an_interrupted_copy_continues_with_the_same_members() {
    in_jumping_time(async |env| {
        let mut restarts = 0;
        for call in 0..24 {
            let (rig, volume) = with_journal(&env, false).await;
            let old = volume.status().members[0];
            rig.store.stop(old.device);
            rig.store.plan(call, Fault::Refuse);
            rig.until(&volume, |status| status.counters.set_changes > 0).await;
            restarts += volume.status().members[0].set.number - old.set.number - 1;
        }
        assert!(restarts <= 4, "{restarts}: only the creation and the first append of each member may end an attempt");
    });
}

#[test]
fn a_restarted_member_is_used_again_while_the_only_other_disk_is_dead() {
    in_jumping_time(async |env| {
        let (rig, volume) = with_journal(&env, true).await;
        let members = volume.status().members;
        rig.store.fail_disk(members[0].device);
        for member in members {
            rig.store.start(member.device);
            assert!(env.timeout(Duration::from_secs(1), write(&volume)).await.is_some(), "{:?}", volume.status());
        }
    });
}

#[test]
fn a_takeover_does_not_wait_for_a_member_whose_disk_is_dead() {
    in_jumping_time(async |env| {
        let (rig, volume) = with_journal(&env, true).await;
        let dead = volume.status().members[0].device;
        let others = Vec::from_iter(rig.store.devices().into_iter().filter(|device| *device != dead));
        others.iter().for_each(|device| rig.store.stop(*device));
        assert!(env.timeout(Duration::from_secs(1), write(&volume)).await.is_none(), "only one member has it");
        volume.abandon();
        rig.store.fail_disk(dead);
        others.iter().for_each(|device| rig.store.start(*device));

        let volume = env.timeout(Duration::from_secs(3), rig.open()).await.expect("the other member is whole");
        assert_eq!(rig.read_all(&volume).await[..WRITE_BYTES as usize], [7; WRITE_BYTES as usize]);
    });
}

#[test]
fn a_takeover_does_not_alternate_between_two_members_whose_disks_are_dead() {
    in_jumping_time(async |env| {
        let scheme = Scheme::replica(3).expect("a scheme");
        let config = MemoryConfig { scheme, devices: 5, env: Some(env.clone()), ..MemoryConfig::default() };
        let (rig, volume) = with_journal_on(&env, config).await;
        let dead = Vec::from_iter(volume.status().members[..2].iter().map(|member| member.device));
        let others = Vec::from_iter(rig.store.devices().into_iter().filter(|device| !dead.contains(device)));
        others.iter().for_each(|device| rig.store.stop(*device));
        // The two would soon form a set of their own.
        assert!(env.timeout(Duration::from_millis(20), write(&volume)).await.is_none(), "only they have it");
        volume.abandon();
        dead.iter().for_each(|device| rig.store.fail_disk(*device));
        others.iter().for_each(|device| rig.store.start(*device));

        let volume = env.timeout(Duration::from_secs(6), rig.open()).await.expect("the third member is whole");
        assert_eq!(rig.read_all(&volume).await[..WRITE_BYTES as usize], [7; WRITE_BYTES as usize]);
    });
}

#[test]
fn a_busy_journal_leaves_a_departing_host_without_a_copy() {
    in_jumping_time(async |env| {
        let (rig, volume) = with_journal(&env, true).await;
        let departing = volume.status().members[0].device;
        rig.store.set_departing(departing);
        assert!(volume.is_journal_moving());
        volume.review_set();
        let guest = async {
            while volume.is_journal_moving() {
                write(&volume).await;
            }
        };
        assert!(env.timeout(Duration::from_secs(1), guest).await.is_some(), "{:?}", volume.status());
        assert!(volume.status().members.iter().all(|member| member.device != departing));
        assert!(volume.unsealed_bytes() < 2 * WRITE_BYTES, "the new set has more than the write that was held");

        rig.store.stop(departing);
        write(&volume).await;
        assert_eq!(volume.status().counters.set_changes, 1);
    });
}

#[test]
fn guests_continue_while_the_rest_of_the_journal_cannot_be_sealed() {
    in_jumping_time(async |env| {
        let (rig, volume) = with_journal(&env, true).await;
        rig.store.set_departing(volume.status().members[0].device);
        volume.review_set();
        // One write arrives during the first seal, and its own seal finds no space.
        while rig.store.segments(crate::rig::VOLUME).is_empty() {
            write(&volume).await;
        }
        rig.store.set_capacity(0);
        for _ in 0..50 {
            assert!(env.timeout(Duration::from_secs(3), write(&volume)).await.is_some(), "writes are still held");
        }
        assert!(volume.is_journal_moving());
        rig.store.set_capacity(usize::MAX);
        rig.until(&volume, |_| !volume.is_journal_moving()).await;
    });
}

/// A member that has missed the notice of a seal still has the journal of that segment.
#[test]
fn a_takeover_does_not_store_a_sealed_segment_again() {
    in_jumping_time(async |env| {
        for stalled in 0..24 {
            let config =
                MemoryConfig { scheme: Scheme::replica(2).expect("a scheme"), devices: 3, ..MemoryConfig::default() };
            let rig = Rig::on(&env, config, AckPolicy::Replicated);
            let write_paths = WritePaths { rows: false, ..WritePaths::default() };
            let volume = rig.open_tuned(Tuning { write_paths, ..Rig::tuning() }).await;
            for number in 0..17 {
                if number == 14 {
                    rig.store.plan(stalled, Fault::Stall);
                }
                let data = Buf::copied(&vec![7; WRITE_BYTES as usize]);
                env.timeout(Duration::from_millis(10), volume.write(number * WRITE_BYTES, data, false)).await;
            }
            env.sleep(Duration::from_millis(10)).await;
            volume.abandon();
            rig.store.clear_plans();
            let status = rig.open().await.status();
            assert!((rig.store.used() as u64) < status.live_bytes * 3 / 2, "call {stalled}: {}", rig.store.used());
        }
    });
}

#[test]
fn a_takeover_fills_the_segments_that_it_seals() {
    in_jumping_time(async |env| {
        let (rig, volume) = with_journal(&env, false).await;
        volume.abandon();
        let id = rig.open().await.status().id;
        // 96 records have 6 MiB, and a segment has 1 MiB.
        let segments = rig.store.segments(id).len();
        assert!((1..12).contains(&segments), "{segments} segments");
    });
}
