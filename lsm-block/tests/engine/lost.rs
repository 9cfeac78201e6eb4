//! More is damaged than the pool survives: the volume says so for as long as it is true, and goes on with the rest.

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE, VOLUME};
use lsm_block::memory_store::Fault;
use lsm_block::store::GroupLoss;
use lsm_block::{AckPolicy, Tuning, Volume, VolumeError};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::{Buf, Env};
use xsan_types::{BLOCK_BYTES, DeviceId, ErrorKind, Scheme, ShardIndex};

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
        let (lost, before) = (volume.status().segments_lost as u64, rig.store.repairs());
        assert!(lost > 1, "{lost} segments are lost");
        env.sleep(MINUTE).await;
        let tries = (rig.store.repairs() - before) / lost;
        assert!((1..=3).contains(&tries), "each was tried {tries} times in a minute");

        // With so many away nothing can be filled: it is the devices' word that counts.
        rig.store.devices().into_iter().step_by(2).for_each(|device| rig.store.stop(device));
        positions.into_iter().for_each(|index| rig.store.find_position(index));
        env.sleep(MINUTE).await;
        assert_eq!(volume.status().segments_lost, 0);
        assert_eq!(volume.lost().await.expect("the index"), []);
    });
}

/// Found by simulated clusters (seed 0x164003004).
#[test]
fn a_successor_that_was_overtaken_does_not_call_lost_what_its_successor_freed() {
    in_jumping_time(async |env| {
        let block = || Buf::copied(&[2; BLOCK_BYTES as usize]);
        for stalled_call in 0.. {
            let rig = Rig::new(&env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
            let first = rig.open().await;
            first.write(0, block(), false).await.expect("a write");
            first.checkpoint().await.expect("a checkpoint");
            first.write(BLOCK_BYTES, block(), true).await.expect("a write");
            first.abandon();
            env.sleep(MINUTE).await;

            rig.store.plan(stalled_call, Fault::Stall);
            let mut slow = Box::pin(Volume::open(rig.config(Rig::tuning())));
            if env.timeout(Duration::from_secs(2), &mut slow).await.is_some() {
                // The others answered in its place, or the take-over has fewer calls.
                match rig.store.planned_faults() {
                    0 => continue,
                    _ => return assert!(stalled_call > 5, "only {stalled_call} calls"),
                }
            }
            let newer = rig.open().await;
            for at in [0, BLOCK_BYTES] {
                newer.write(at, block(), false).await.expect("a write");
            }
            newer.checkpoint().await.expect("a checkpoint");
            env.sleep(Duration::from_secs(10)).await;
            rig.store.release();
            let ended = slow.await.map(drop);
            assert!(matches!(ended, Ok(()) | Err(VolumeError::Fenced(_))), "call {stalled_call}: {ended:?}");
            newer.abandon();
        }
    });
}

#[test]
fn a_former_owner_reports_no_loss_of_what_its_successor_freed() {
    in_jumping_time(async |env| {
        let (rig, former) = full_volume(&env).await;
        // From now on it has nothing to write, and so does not notice a new owner.
        env.sleep(10 * MINUTE).await;
        let newer = rig.open().await;
        [0, 1, 2].into_iter().for_each(|index| rig.store.lose_position(ShardIndex(index)));
        env.sleep(MINUTE).await;
        assert!(newer.status().segments_lost > 0);
        assert_eq!(former.status().segments_lost, 0);
        let read = former.read(0, BLOCK_BYTES).await.map(drop);
        assert!(matches!(read, Err(VolumeError::Fenced(_))), "its guest must reconnect: {read:?}");
    });
}

#[test]
fn a_successor_calls_a_volume_lost_only_when_the_register_says_that_it_still_has_it() {
    in_jumping_time(async |env| {
        let (rig, volume) = full_volume(&env).await;
        volume.close().await.expect("a clean hand-over");
        let root = rig.registers.get(VOLUME).and_then(|register| register.checkpoint).expect("a checkpoint").segment;
        let bytes = rig.store.body(root).expect("its segment").len() as u64;
        (0..bytes).step_by(64).for_each(|offset| rig.store.damage(root, offset));
        let open = || Box::pin(async { Volume::open(rig.config(Rig::tuning())).await.map(drop) });
        assert_eq!(open().await.map_err(|error| error.kind()), Err(ErrorKind::Corrupt));

        rig.store.plan(0, Fault::Stall);
        let mut successor = open();
        assert!(env.timeout(Duration::from_secs(1), &mut successor).await.is_none());
        rig.registers.set_down(true);
        rig.store.release();
        assert!(matches!(successor.await, Err(VolumeError::TimedOut)));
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

/// What `until_rows` writes.
const ROWS_BYTES: u64 = 512 << 10;

/// A volume with rows that are not sealed, and one device more than it survives. None of these has a journal member.
async fn with_open_rows(env: &Env) -> (Rig, Arc<Volume>, Vec<DeviceId>) {
    let rig = Rig::new(env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
    let volume = rig.open_tuned(Tuning { segment_bytes: 4 << 20, ..Rig::tuning() }).await;
    rig.until_rows(&volume).await;
    let mut others = rig.store.devices();
    others.retain(|device| volume.status().members.iter().all(|member| member.device != *device));
    (rig, volume, others)
}

fn replace(rig: &Rig, devices: &[DeviceId]) {
    devices.iter().for_each(|&device| rig.store.lose(device));
    devices.iter().for_each(|&device| rig.store.start(device));
}

/// Also for the next owner, and until they are written anew.
async fn assert_rows_stay_lost(env: &Env, rig: &Rig, mut volume: Arc<Volume>) {
    for _ in 0..2 {
        env.sleep(MINUTE).await;
        assert_eq!(volume.lost().await.expect("the index"), vec![0..ROWS_BYTES]);
        assert!(volume.read(0, BLOCK_BYTES).await.is_err(), "an older block is read");
        rig.store.set_group_loss(GroupLoss::Tolerated);
        volume.abandon();
        volume = rig.open().await;
    }
    volume.write(0, Buf::copied(&vec![2; ROWS_BYTES as usize]), true).await.expect("a write");
    env.sleep(MINUTE).await;
    assert_eq!((volume.status().segments_lost, volume.status().segments_with_holes), (0, 0));
}

#[test]
fn an_owner_calls_flushed_rows_lost_that_are_nowhere() {
    in_jumping_time(async |env| {
        let (rig, volume, others) = with_open_rows(&env).await;
        volume.flush().await.expect("a flush");
        replace(&rig, &others);
        assert_rows_stay_lost(&env, &rig, volume).await;
    });
}

#[test]
fn an_owner_is_not_whole_without_unflushed_rows_and_calls_them_lost_when_their_disks_are_given_up() {
    in_jumping_time(async |env| {
        let (rig, volume, others) = with_open_rows(&env).await;
        replace(&rig, &others);
        env.sleep(MINUTE).await;
        assert_eq!((volume.status().segments_lost, volume.status().segments_with_holes), (0, 1));
        rig.store.set_group_loss(GroupLoss::MarkedLost);
        assert_rows_stay_lost(&env, &rig, volume).await;
    });
}

#[test]
fn a_successor_waits_for_rows_on_failed_disks_and_calls_them_lost_when_those_are_given_up() {
    in_jumping_time(async |env| {
        let (rig, volume, others) = with_open_rows(&env).await;
        volume.flush().await.expect("a flush");
        volume.abandon();
        replace(&rig, &others);
        rig.store.set_group_loss(GroupLoss::Failed(others[0]));
        assert!(Volume::open(rig.config(Rig::tuning())).await.is_err(), "it goes on without them");
        rig.store.set_group_loss(GroupLoss::MarkedLost);
        assert_rows_stay_lost(&env, &rig, rig.open().await).await;
    });
}

#[test]
fn rows_that_went_with_the_power_are_not_called_lost() {
    in_jumping_time(async |env| {
        let (rig, volume, others) = with_open_rows(&env).await;
        volume.flush().await.expect("a flush");
        volume.write(0, Buf::copied(&vec![2; ROWS_BYTES as usize]), false).await.expect("a write");
        others.iter().for_each(|&device| rig.store.power_loss(device));
        others.iter().for_each(|&device| rig.store.start(device));
        env.sleep(MINUTE).await;
        volume.abandon();
        let image = rig.read_all(&rig.open().await).await;
        assert!(image[..ROWS_BYTES as usize].iter().all(|byte| *byte == 1));
        assert!(rig.registers.suspicion(VOLUME).is_some(), "the journal's hosts kept running, and the guest may have");
    });
}

#[test]
fn a_successor_calls_flushed_rows_lost_whose_hosts_were_replaced() {
    in_jumping_time(async |env| {
        for all_lose_power in [false, true] {
            let (mut rig, volume, others) = with_open_rows(&env).await;
            volume.flush().await.expect("a flush");
            volume.abandon();
            if all_lose_power {
                rig.store.power_loss_everywhere();
                rig.restart_all();
            }
            replace(&rig, &others);
            assert_rows_stay_lost(&env, &rig, rig.open().await).await;
            assert_eq!(rig.registers.suspicion(VOLUME), None, "the loss is known exactly");
        }
    });
}

#[test]
fn a_power_loss_at_any_step_of_a_flush_fails_no_read_and_marks_no_volume() {
    in_jumping_time(async |env| {
        let mut outcomes = std::collections::BTreeSet::new();
        // Six positions flush, three members take the mark and flush it. Every call from the given one on is held up.
        for stalled in 0..=9 {
            let (mut rig, volume, _) = with_open_rows(&env).await;
            volume.flush().await.expect("a flush");
            volume.write(0, Buf::copied(&vec![2; ROWS_BYTES as usize]), false).await.expect("a write");
            (stalled..9).for_each(|call| rig.store.plan(call, Fault::Stall));
            let is_flushed = env.timeout(Duration::from_millis(100), volume.flush()).await.is_some();
            assert_eq!(is_flushed, stalled == 9);
            volume.abandon();
            rig.store.power_loss_everywhere();
            rig.restart_all();
            rig.store.release();
            let first = rig.read_all(&rig.open().await).await[0];
            assert!(first == 2 || (first == 1 && !is_flushed), "call {stalled}: {first}");
            assert_eq!(rig.registers.suspicion(VOLUME), None, "call {stalled}");
            outcomes.insert(first);
        }
        assert_eq!(outcomes.len(), 2);
    });
}

#[test]
fn no_take_over_commits_before_the_suspect_mark_is_stored() {
    in_jumping_time(async |env| {
        for stalled_call in 0.. {
            let (rig, volume, others) = with_open_rows(&env).await;
            volume.abandon();
            replace(&rig, &others);
            rig.store.plan(stalled_call, Fault::Stall);
            // The successor crashes at this call.
            let opened = env.timeout(Duration::from_secs(1), Volume::open(rig.config(Rig::tuning()))).await;
            let is_past_the_end = rig.store.planned_faults() > 0;
            drop(opened);
            rig.store.clear_plans();
            rig.open().await;
            assert!(rig.registers.suspicion(VOLUME).is_some(), "call {stalled_call}");
            if is_past_the_end {
                return assert!(stalled_call > 5, "only {stalled_call} calls");
            }
        }
    });
}

#[test]
fn a_volume_still_opens_after_a_crash_when_a_segment_is_lost_that_no_checkpoint_had_listed() {
    in_jumping_time(async |env| {
        let (rig, volume, others) = with_open_rows(&env).await;
        env.sleep(MINUTE).await;
        assert_eq!((volume.status().open_segments, volume.status().counters.checkpoints), (0, 0));
        replace(&rig, &others);
        assert_rows_stay_lost(&env, &rig, volume).await;
    });
}
