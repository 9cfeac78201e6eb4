//! Small writes that wait together go straight to their shards (docs/design/writes.md#rows-and-bands).

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE, VOLUME};
use futures::StreamExt;
use lsm_block::segment::{EntryKind, Footer};
use lsm_block::{AckPolicy, SegmentStore, Tuning, Volume};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::{Buf, Env};
use xsan_types::{BLOCK_BYTES, DeviceId, Scheme};

const BLOCK: usize = BLOCK_BYTES as usize;
/// They end within a row, whatever the scheme.
const WRITES: u64 = 203;

/// The journal never gets a turn.
fn tuning() -> Tuning {
    Tuning { path_trial: Duration::from_secs(3600), ..Rig::tuning() }
}

fn rig(env: &Env, scheme: Scheme) -> Rig {
    Rig::new(env, 1, scheme, true, AckPolicy::Replicated)
}

fn rs42() -> Scheme {
    Scheme::rs(4, 2).expect("a scheme")
}

fn offset_of(write: u64) -> u64 {
    write * 7 % (SIZE / BLOCK_BYTES) * BLOCK_BYTES
}

fn block_of(write: u64, round: u8) -> Vec<u8> {
    [write as u8, round].repeat(BLOCK / 2)
}

/// Writes scattered blocks, so many at a time. Answers which part of them went to row segments.
async fn scatter(volume: &Volume, depth: usize, round: u8) -> f64 {
    let before = volume.status().counters.row_bytes;
    let write = |write| volume.write(offset_of(write), Buf::copied(&block_of(write, round)), false);
    let writes = futures::stream::iter(0..WRITES).map(write).buffer_unordered(depth);
    writes.for_each(async |written| written.expect("a write")).await;
    (volume.status().counters.row_bytes - before) as f64 / (WRITES * BLOCK_BYTES) as f64
}

async fn assert_has(rig: &Rig, volume: &Arc<Volume>, round: u8, context: &str) {
    let image = rig.read_all(volume).await;
    for write in 0..WRITES {
        assert!(image[offset_of(write) as usize..][..BLOCK] == block_of(write, round), "write {write}, {context}");
    }
}

/// A volume whose newest blocks, those of round 2, lie in bands of a segment that is open.
async fn with_open_bands(rig: &Rig) -> Arc<Volume> {
    let volume = rig.open_tuned(tuning()).await;
    scatter(&volume, 32, 1).await;
    let part = scatter(&volume, 32, 2).await;
    assert!(part > 0.85, "{part} of them went as bands");
    volume
}

#[test]
fn small_writes_that_wait_together_pass_the_journal_by_and_are_found_open_and_sealed() {
    in_jumping_time(async |env| {
        for scheme in [rs42(), Scheme::rs(3, 2).expect("a scheme"), Scheme::replica(3).expect("a scheme")] {
            let rig = rig(&env, scheme);
            let volume = with_open_bands(&rig).await;
            assert_has(&rig, &volume, 2, "open").await;
            volume.close().await.expect("a clean hand-over");
            assert_has(&rig, &rig.open().await, 2, "sealed").await;
        }
    });
}

#[test]
fn writes_that_come_alone_keep_the_journal_if_they_are_small_or_a_commit_may_wait() {
    in_jumping_time(async |env| {
        let rig = rig(&env, rs42());
        let volume = with_open_bands(&rig).await;
        assert!(scatter(&volume, 1, 3).await == 0.0);
        let is_band = async |fua| {
            let before = volume.status().counters.row_bytes;
            volume.write(0, Buf::copied(&vec![1; 64 << 10]), fua).await.expect("a write");
            volume.status().counters.row_bytes > before
        };
        assert!(is_band(false).await, "the guest has not flushed for long");
        assert!(!is_band(true).await);
        assert!(!is_band(false).await, "it has just asked for FUA");
        scatter(&volume, 1, 4).await;
        volume.flush().await.expect("a flush");
        assert!(!is_band(false).await, "it has just flushed");
    });
}

#[test]
fn no_band_is_written_that_would_be_compressed() {
    in_jumping_time(async |env| {
        let rig = rig(&env, rs42());
        let volume = Volume::open(rig.config(tuning())).await.expect("the volume opens");
        rig.until_rows(&volume).await;
        volume.set_compression(true);
        assert!(scatter(&volume, 32, 2).await == 0.0);
    });
}

#[test]
fn a_successor_finds_bands_whichever_two_devices_are_offline() {
    in_jumping_time(async |env| {
        for first in 0..5 {
            let rig = rig(&env, rs42());
            with_open_bands(&rig).await.abandon();
            rig.store.devices()[first..first + 2].iter().for_each(|&device| rig.store.stop(device));
            assert_has(&rig, &rig.open().await, 2, &format!("without devices from {first} on")).await;
        }
    });
}

async fn write_eight(volume: &Volume, round: u8) {
    let writes = (0..8).map(|at| volume.write(at * BLOCK_BYTES, Buf::copied(&[round; BLOCK]), false));
    futures::future::try_join_all(writes.collect::<Vec<_>>()).await.expect("writes");
}

/// A volume with one band, of round 2, and the devices without a journal member. Nothing is sealed: bands are all that a successor
/// can wait for.
async fn with_one_band(rig: &Rig) -> (Arc<Volume>, Vec<DeviceId>) {
    let volume = rig.open_tuned(Tuning { delta_bytes_max: 8 << 20, ..tuning() }).await;
    // The first ones have a row segment opened.
    write_eight(&volume, 1).await;
    rig.env.sleep(Duration::from_millis(100)).await;
    let before = volume.status().counters.row_bytes;
    write_eight(&volume, 2).await;
    assert_eq!(volume.status().counters.row_bytes - before, 8 * BLOCK_BYTES);
    let members: Vec<_> = volume.status().members.iter().map(|member| member.device).collect();
    (volume, rig.store.devices().into_iter().filter(|device| !members.contains(device)).collect())
}

#[test]
fn a_successor_waits_for_an_acknowledged_band_though_its_row_is_not_whole() {
    in_jumping_time(async |env| {
        let rig = rig(&env, rs42());
        let (volume, offline) = with_one_band(&rig).await;
        // A newer version of some of its blocks is not enough.
        volume.write(0, Buf::copied(&[2; BLOCK]), false).await.expect("a write");
        volume.abandon();
        offline.iter().for_each(|&device| rig.store.stop(device));
        let come_back = async {
            env.sleep(Duration::from_secs(5)).await;
            offline.iter().for_each(|&device| rig.store.start(device));
        };
        let (volume, ()) = futures::join!(rig.open(), come_back);
        assert!(rig.read_all(&volume).await[..8 * BLOCK] == [2; 8 * BLOCK]);
    });
}

#[test]
fn a_successor_does_not_wait_for_a_failed_band_whose_blocks_were_written_again() {
    in_jumping_time(async |env| {
        for last in [3, 0] {
            let rig = rig(&env, rs42());
            let (volume, others) = with_one_band(&rig).await;
            let before = volume.status().counters.row_bytes;
            // The band on its way fails there, and gets no record.
            let restart = async {
                while volume.status().counters.row_bytes == before {
                    tokio::task::yield_now().await;
                }
                rig.store.start(others[0]);
            };
            futures::join!(write_eight(&volume, 3), restart);
            if last == 0 {
                volume.zero(0, 8 * BLOCK_BYTES, false).await.expect("zeroes");
            }
            volume.flush().await.expect("a flush");
            volume.abandon();
            others[1..].iter().for_each(|&device| rig.store.stop(device));
            assert!(rig.read_all(&rig.open().await).await[..8 * BLOCK] == [last; 8 * BLOCK]);
        }
    });
}

#[test]
fn bands_of_a_segment_that_loses_a_device_are_sealed_elsewhere() {
    in_jumping_time(async |env| {
        let mut rig = rig(&env, rs42());
        let volume = with_open_bands(&rig).await;
        rig.store.stop(rig.store.devices()[1]);
        volume.flush().await.expect("a flush");
        volume.abandon();
        rig.store.power_loss_everywhere();
        rig.restart_all();
        assert_has(&rig, &rig.open().await, 2, "after a loss of power").await;
    });
}

#[test]
fn an_owner_that_lives_loses_no_small_write_when_all_devices_lose_power() {
    in_jumping_time(async |env| {
        let mut rig = rig(&env, rs42());
        let volume = with_open_bands(&rig).await;
        rig.store.power_loss_everywhere();
        rig.restart_all();
        volume.flush().await.expect("a flush");
        volume.abandon();
        assert_has(&rig, &rig.open().await, 2, "at the next owner").await;
    });
}

#[test]
fn a_segment_whose_last_row_was_filled_up_is_cleaned_like_any_other() {
    in_jumping_time(async |env| {
        let rig = rig(&env, rs42());
        let volume = with_open_bands(&rig).await;
        volume.checkpoint().await.expect("a checkpoint");
        let has_unused = |name| {
            let body = rig.store.body(name)?;
            let footer = Footer::decode(&body[body.len() - Footer::length_at_end(&body)?..], name).ok()?;
            Some(footer.entries.iter().any(|entry| entry.kind == EntryKind::Unused))
        };
        assert!(rig.store.segments(VOLUME).into_iter().any(|name| has_unused(name) == Some(true)));
        rig.store.set_target_pool(xsan_types::PoolId(2));
        assert_eq!(
            env.timeout(Duration::from_secs(600), volume.settled(rig.store.target_pool().change)).await,
            Some(true)
        );
        assert_has(&rig, &volume, 2, "in another pool").await;
    });
}
