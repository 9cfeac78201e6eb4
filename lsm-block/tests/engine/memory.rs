//! Many volumes share the memory of their open segments and index deltas.

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE, VOLUME};
use futures::future::join_all;
use lsm_block::index::PageCache;
use lsm_block::{AckPolicy, Health, Piece, SegmentMemory, Tuning, Volume, VolumeConfig};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::{Buf, Env};
use xsan_types::{BLOCK_BYTES, Scheme, VolumeId};

const VOLUMES: usize = 20;
/// Too few blocks for rows.
const WRITE_BYTES: u64 = 15 * BLOCK_BYTES;

async fn open(rig: &Rig, memory: &Arc<SegmentMemory>) -> Vec<Arc<Volume>> {
    let tuning = Tuning { segment_bytes: 8 << 20, io_timeout: Duration::from_secs(600), ..Rig::tuning() };
    open_many(rig, memory, VOLUMES, tuning).await
}

async fn open_many(rig: &Rig, memory: &Arc<SegmentMemory>, count: usize, tuning: Tuning) -> Vec<Arc<Volume>> {
    let opening = (0..count as u64).map(|number| {
        let id = VolumeId(VOLUME.0 + 1 + number);
        rig.registers.create(id, SIZE);
        Volume::open(VolumeConfig { id, memory: Arc::clone(memory), ..rig.config(tuning) })
    });
    join_all(opening).await.into_iter().map(|opened| opened.expect("the volume opens")).collect()
}

/// Writes each volume three times over, the last time with its own byte.
async fn fill(volumes: &[Arc<Volume>]) {
    join_all(volumes.iter().zip(1..).map(async |(volume, last): (_, u8)| {
        for byte in [100, 101, last] {
            let data = Buf::copied(&vec![byte; WRITE_BYTES as usize]);
            let writes = (0..SIZE / WRITE_BYTES).map(|at| volume.write(at * WRITE_BYTES, data.clone(), false));
            for answer in join_all(writes).await {
                answer.expect("a write");
            }
        }
    }))
    .await;
}

async fn check(volumes: &[Arc<Volume>]) {
    for (volume, byte) in volumes.iter().zip(1..) {
        let pieces = volume.read(0, SIZE / WRITE_BYTES * WRITE_BYTES).await.expect("a read");
        let right = |piece: &Piece| matches!(piece, Piece::Data(data) if data.iter().all(|&found| found == byte));
        assert!(pieces.iter().all(right), "volume {byte}");
    }
}

/// What volumes hold that cannot seal anything; then they can, and all writes end well.
async fn held_in_a_stall(env: &Env, bytes_max: usize, allowance: u64) -> usize {
    let rig = Rig::new(env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
    let memory = Arc::new(SegmentMemory::new(bytes_max));
    let volumes = open(&rig, &memory).await;
    volumes.iter().for_each(|volume| volume.limit_unsealed(allowance));
    let stopped = &rig.store.devices()[..3];
    stopped.iter().for_each(|&device| rig.store.stop(device));
    let mut held = 0;
    let stall = async {
        env.sleep(Duration::from_secs(60)).await;
        held = memory.bytes();
        stopped.iter().for_each(|&device| rig.store.start(device));
    };
    futures::join!(fill(&volumes), stall);
    check(&volumes).await;
    for volume in &volumes {
        rig.until(volume, |status| status.open_segments == 0).await;
    }
    assert_eq!(memory.bytes(), 0, "everything is sealed");
    held
}

#[test]
fn volumes_that_cannot_seal_take_bounded_memory_together() {
    in_jumping_time(async |env| {
        let most = (8 << 20) + VOLUMES * (3 << 20);
        let unbounded = held_in_a_stall(&env, usize::MAX, u64::MAX).await;
        assert!(unbounded > 2 * most, "only {unbounded} bytes: this proves nothing");
        let held = held_in_a_stall(&env, 8 << 20, u64::MAX).await;
        assert!(held > 8 << 20 && held <= most, "{held} bytes");
    });
}

#[test]
fn a_volume_at_rest_that_others_leave_no_memory_has_its_deadline() {
    in_jumping_time(async |env| {
        let rig = Rig::new(&env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
        let volumes = open(&rig, &Arc::new(SegmentMemory::new(4 << 20))).await;
        let (resting, others) = volumes.split_first().expect("volumes");
        resting.write(0, Buf::copied(&[1; BLOCK_BYTES as usize]), false).await.expect("a write");
        rig.store.devices()[..3].iter().for_each(|&device| rig.store.stop(device));
        // Its segment takes no more and cannot be sealed; then the others use up the memory.
        env.sleep(Duration::from_secs(60)).await;
        let busy = async {
            let data = Buf::copied(&vec![2; WRITE_BYTES as usize]);
            let writes =
                others.iter().flat_map(|volume| (0..8).map(|at| volume.write(at * WRITE_BYTES, data.clone(), false)));
            join_all(writes).await
        };
        let asked = async {
            env.sleep(Duration::from_secs(60)).await;
            env.timeout(Duration::from_secs(1500), resting.flush()).await
        };
        let (_, answer) = futures::join!(busy, asked);
        assert!(answer.is_some(), "nobody answers");
    });
}

#[test]
fn volumes_go_on_without_any_memory_to_share() {
    in_jumping_time(async |env| {
        let rig = Rig::new(&env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
        let volumes = open(&rig, &Arc::new(SegmentMemory::new(0))).await;
        fill(&volumes).await;
        check(&volumes).await;
    });
}

/// The sizes are an eighth of the real ones: segments of 16 MiB, and the default budget of a host with 16 GiB.
#[test]
fn sixty_four_busy_volumes_keep_full_segments_within_the_default_budget() {
    in_jumping_time(async |env| {
        let seals = async |bytes_max: usize| {
            let rig = Rig::new(&env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
            let tuning = Tuning { segment_bytes: 2 << 20, ..Rig::tuning() };
            let volumes = open_many(&rig, &Arc::new(SegmentMemory::new(bytes_max)), 64, tuning).await;
            let data = Buf::copied(&vec![1; WRITE_BYTES as usize]);
            // All volumes are almost full at the same time, which is the worst case.
            for at in 0..(2 << 20) / WRITE_BYTES - 1 {
                let writes = volumes.iter().map(|volume| volume.write(at * WRITE_BYTES, data.clone(), false));
                join_all(writes).await.into_iter().for_each(|answer| answer.expect("a write"));
            }
            env.sleep(Duration::from_secs(1)).await;
            volumes.iter().map(|volume| volume.status().counters.seals).sum::<u64>()
        };
        assert_eq!((seals(160 << 20).await, seals(32 << 20).await), (0, 64));
    });
}

const DELTA_LIMIT: usize = 64 << 10;

/// Volumes that never reach their own limit for deltas.
async fn with_delta_limit(rig: &Rig) -> (Arc<SegmentMemory>, Vec<Arc<Volume>>) {
    let memory = Arc::new(SegmentMemory::default().with_delta_limit(DELTA_LIMIT));
    let tuning = Tuning { delta_bytes_max: 128 << 10, io_timeout: Duration::from_secs(600), ..Rig::tuning() };
    let volumes = open_many(rig, &memory, 4, tuning).await;
    (memory, volumes)
}

/// Zeroes every other block, which takes 48 KiB of delta and hardly any space.
async fn zero_scattered(volume: &Volume) {
    for block in (0..SIZE / BLOCK_BYTES).step_by(2) {
        volume.zero(block * BLOCK_BYTES, BLOCK_BYTES, false).await.expect("a zero");
    }
}

#[test]
fn deltas_stay_within_the_limit_of_the_host_and_writes_resume_with_the_quorum() {
    in_jumping_time(async |env| {
        let rig = Rig::new(&env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
        let (memory, volumes) = with_delta_limit(&rig).await;
        let (quiet, busy) = volumes.split_first().expect("volumes");
        rig.registers.set_down(true);
        let outage = async {
            env.sleep(Duration::from_secs(60)).await;
            assert!((DELTA_LIMIT..DELTA_LIMIT * 9 / 8).contains(&memory.delta_bytes()), "{memory:?}");
            for status in busy.iter().map(|volume| volume.status()) {
                assert!(matches!(status.health, Health::Waiting { reason, .. } if reason.contains("checkpoint")));
            }
            for block in 0..20 {
                quiet.write(block * BLOCK_BYTES, Buf::copied(&[1; 4096]), true).await.expect("it is below its share");
            }
            rig.registers.set_down(false);
        };
        futures::join!(join_all(busy.iter().map(|volume| zero_scattered(volume))), outage);
        env.sleep(Duration::from_secs(60)).await;
        assert!(memory.delta_bytes() <= DELTA_LIMIT / 4, "idle volumes keep little: {memory:?}");
        drop(volumes);
        env.sleep(Duration::from_secs(1)).await;
        assert_eq!(memory.delta_bytes(), 0);
    });
}

#[test]
fn the_limit_of_the_host_causes_checkpoints_also_in_a_full_pool() {
    in_jumping_time(async |env| {
        let rig = Rig::new(&env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
        let (memory, volumes) = with_delta_limit(&rig).await;
        rig.store.set_space_limit(0);
        join_all(volumes.iter().map(|volume| zero_scattered(volume))).await;
        assert!(memory.delta_bytes() <= DELTA_LIMIT, "{memory:?}");
        assert!(volumes.iter().all(|volume| volume.status().counters.checkpoints > 0));
    });
}

#[test]
fn a_read_of_compressed_data_costs_two_device_reads_if_leaves_do_not_fit_the_cache() {
    const BLOCKS: u64 = 8192;
    in_jumping_time(async |env| {
        let mut rig = Rig::new(&env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
        let (id, cache) = (VolumeId(VOLUME.0 + 1), Arc::new(PageCache::new(32 << 10)));
        rig.registers.create(id, BLOCKS * BLOCK_BYTES);
        let tuning = Tuning { segment_bytes: 16 << 20, checkpoint_bytes: u64::MAX, ..Tuning::default() };
        let volume = Volume::open(VolumeConfig { id, cache: Arc::clone(&cache), ..rig.config(tuning) }).await.unwrap();
        volume.set_compression(true);
        let scattered = |step: u64| (0..BLOCKS).map(move |at| at * step % BLOCKS * BLOCK_BYTES);
        let writes = scattered(1237).map(|offset| {
            let mut block = [0; BLOCK_BYTES as usize];
            block[..rig.dice.below(3000) as usize].fill_with(|| rig.dice.word() as u8);
            volume.write(offset, Buf::copied(&block), false)
        });
        join_all(writes).await.into_iter().for_each(|answer| answer.expect("a write"));
        volume.count_live().await.expect("a checkpoint");
        let mut costs = Vec::new();
        for offset in scattered(2749).take(2000) {
            let calls = rig.store.calls();
            volume.read(offset, BLOCK_BYTES).await.expect("a read");
            costs.push(rig.store.calls() - calls);
        }
        assert!(volume.status().counters.compressed_segments > 0);
        assert_eq!(costs[1000..].iter().max(), Some(&2));
    });
}

#[test]
fn volumes_that_cannot_seal_stay_within_their_allowance() {
    in_jumping_time(async |env| {
        let held = held_in_a_stall(&env, usize::MAX, 1 << 20).await;
        assert!(held <= VOLUMES * (3 << 20), "{held} bytes");
    });
}
