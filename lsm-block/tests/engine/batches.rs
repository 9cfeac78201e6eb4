//! Guests with deep queues get large batches, also when memory is scarce.

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE};
use futures::future::try_join_all;
use lsm_block::{AckPolicy, SegmentMemory, Tuning, Volume, VolumeConfig};
use std::ops::Range;
use std::sync::Arc;
use xsan_env::{Buf, Env};
use xsan_types::Scheme;

const WRITE_BYTES: u64 = 64 << 10;

async fn open(env: &Env, memory: &Arc<SegmentMemory>) -> (Rig, Arc<Volume>) {
    let rig = Rig::new(env, 1, Scheme::rs(4, 2).unwrap(), true, AckPolicy::Replicated);
    let tuning = Tuning { segment_bytes: 32 << 20, checkpoint_bytes: u64::MAX, ..Tuning::default() };
    let volume =
        Volume::open(VolumeConfig { memory: Arc::clone(memory), ..rig.config(tuning) }).await.expect("a volume");
    rig.until_rows(&volume).await;
    (rig, volume)
}

/// Starts writes one by one, faster than they complete. Returns the number of batches that they take.
async fn trickle(volume: &Volume, writes: Range<u64>, byte: u8) -> u64 {
    let (before, mut running) = (volume.status().counters.batches, Vec::new());
    for write in writes {
        running.push(volume.write(write * WRITE_BYTES, Buf::copied(&vec![byte; WRITE_BYTES as usize]), false));
        for _ in 0..4 {
            xsan_env::yield_now().await;
        }
    }
    try_join_all(running).await.expect("writes");
    volume.status().counters.batches - before
}

#[test]
fn writes_wait_for_each_other_only_while_many_are_outstanding_or_the_guest_writes_back() {
    in_jumping_time(async |env| {
        let (_rig, volume) = open(&env, &Arc::default()).await;
        assert_eq!(trickle(&volume, 0..3, 1).await, 3);
        trickle(&volume, 0..32, 1).await;
        assert_eq!(trickle(&volume, 0..5, 1).await, 2, "the first write, and the others");
        for _ in 0..20 {
            trickle(&volume, 0..1, 1).await;
        }
        assert_eq!(trickle(&volume, 0..3, 1).await, 2, "no commit waits for them");
        volume.flush().await.expect("a flush");
        assert_eq!(trickle(&volume, 0..3, 1).await, 3);
    });
}

#[test]
fn scarce_memory_is_released_by_flushes_and_not_by_early_seals() {
    in_jumping_time(async |env| {
        let memory = Arc::new(SegmentMemory::new(10 << 20));
        let (rig, volume) = open(&env, &memory).await;
        for byte in 1..=3 {
            for first in (0..SIZE / WRITE_BYTES).step_by(16) {
                trickle(&volume, first..first + 16, byte).await;
            }
        }
        assert_eq!(volume.status().counters.seals, 0);
        assert!(memory.bytes() <= 10 << 20);
        // Released bands are read from the devices, also by the seal that replaces their failed segment.
        rig.store.stop(rig.store.devices()[0]);
        assert!(rig.read_all(&volume).await.iter().all(|&byte| byte == 3));
        volume.close().await.expect("a clean hand-over");
        assert!(rig.read_all(&rig.open().await).await.iter().all(|&byte| byte == 3));
    });
}
