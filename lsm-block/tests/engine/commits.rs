//! Commits take as few calls as the design says, and survive a power loss (docs/design/writes.md#commits).

use crate::clock::in_jumping_time;
use crate::rig::Rig;
use lsm_block::memory_store::Fault;
use lsm_block::{AckPolicy, Tuning, Volume};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::{Buf, Env};
use xsan_types::Scheme;

const SMALL: usize = 4 << 10;
const LARGE: usize = 256 << 10;
const AT: u64 = 1 << 20;
/// The store counts the rows of all positions as one call.
const ROWS: u64 = 1;
const MEMBERS: u64 = 3;
const POSITIONS: u64 = 6;

/// A volume with open rows and nothing to flush. So many of its six devices have no volatile cache.
async fn open(env: &Env, write_through: usize) -> (Rig, Arc<Volume>) {
    let rig = Rig::new(env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
    rig.store.devices().into_iter().take(write_through).for_each(|device| rig.store.set_write_through(device, true));
    let volume = rig.open_tuned(Tuning::default()).await;
    rig.until_rows(&volume).await;
    volume.flush().await.expect("a flush");
    env.sleep(Duration::from_millis(100)).await;
    (rig, volume)
}

/// Returns the calls that a write and a flush take.
async fn commit(rig: &Rig, volume: &Volume, bytes: usize, byte: u8, fua: bool) -> u64 {
    let before = rig.store.calls();
    volume.write(AT, Buf::copied(&vec![byte; bytes]), fua).await.expect("a write");
    if !fua {
        volume.flush().await.expect("a flush");
    }
    rig.store.calls() - before
}

async fn after_power_loss(mut rig: Rig, volume: Arc<Volume>) -> (Rig, Arc<Volume>) {
    volume.abandon();
    rig.store.power_loss_everywhere();
    rig.restart_all();
    let volume = rig.open().await;
    (rig, volume)
}

async fn assert_durable(rig: Rig, volume: Arc<Volume>, bytes: usize, byte: u8) {
    let (rig, volume) = after_power_loss(rig, volume).await;
    assert!(rig.read_all(&volume).await[AT as usize..][..bytes] == vec![byte; bytes]);
}

#[test]
fn a_commit_needs_no_flush_call_without_caches_with_fua_or_when_it_is_expected() {
    in_jumping_time(async |env| {
        for (bytes, calls) in [(SMALL, MEMBERS), (LARGE, ROWS + MEMBERS)] {
            for (write_through, fua, earlier_commits) in [(6, false, 0), (0, true, 0), (0, false, 2)] {
                let (rig, volume) = open(&env, write_through).await;
                for _ in 0..earlier_commits {
                    assert!(commit(&rig, &volume, bytes, 7, false).await > calls);
                }
                assert_eq!(commit(&rig, &volume, bytes, 8, fua).await, calls, "{bytes}, {write_through}, {fua}");
                assert_durable(rig, volume, bytes, 8).await;
            }
        }
    });
}

#[test]
fn one_volatile_cache_is_still_flushed_and_the_mark_carries_its_own_flush() {
    in_jumping_time(async |env| {
        for (bytes, calls) in [(SMALL, 2 * MEMBERS), (LARGE, ROWS + MEMBERS + POSITIONS + MEMBERS)] {
            let (rig, volume) = open(&env, 6).await;
            rig.store.set_write_through(volume.status().members[0].device, false);
            assert_eq!(commit(&rig, &volume, bytes, 8, false).await, calls);
            assert_durable(rig, volume, bytes, 8).await;
        }
    });
}

#[test]
fn the_loss_of_rows_that_were_flushed_with_their_append_is_reported() {
    in_jumping_time(async |env| {
        let (rig, volume) = open(&env, 6).await;
        commit(&rig, &volume, LARGE, 8, false).await;
        let members: Vec<_> = volume.status().members.iter().map(|member| member.device).collect();
        rig.store.devices().into_iter().filter(|it| !members.contains(it)).for_each(|device| rig.store.lose(device));
        let (_rig, volume) = after_power_loss(rig, volume).await;
        assert!(volume.read(AT, LARGE as u64).await.is_err(), "it returns older data");
    });
}

#[test]
fn a_small_write_is_sent_while_a_large_one_is_in_flight() {
    in_jumping_time(async |env| {
        let (rig, volume) = open(&env, 0).await;
        let (before, mut writes) = (rig.store.calls(), Vec::new());
        rig.store.plan(0, Fault::Stall);
        for bytes in [LARGE, SMALL] {
            writes.push(volume.write(AT, Buf::copied(&vec![8; bytes]), false));
            env.sleep(Duration::from_millis(5)).await;
        }
        assert_eq!(rig.store.calls() - before, ROWS + MEMBERS);
    });
}

#[test]
fn a_read_after_a_pause_confirms_its_lease_while_it_reads() {
    in_jumping_time(async |env| {
        let (rig, volume) = open(&env, 0).await;
        env.sleep(Duration::from_secs(1)).await;
        (0..=MEMBERS).for_each(|call| rig.store.plan(call, Fault::Stall));
        let mut read = std::pin::pin!(volume.read(0, SMALL as u64));
        assert!(env.timeout(Duration::from_millis(5), &mut read).await.is_none());
        assert_eq!(rig.store.planned_faults(), 0, "all calls were made at once");
        let before = rig.store.calls();
        rig.store.release();
        read.await.expect("a read");
        assert_eq!(rig.store.calls(), before);
    });
}
