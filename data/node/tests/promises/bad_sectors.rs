//! A bad sector costs only its own data, and a device whose fault has passed opens again in the same process.

use crate::{Bench, DEVICE, EIO, VOLUME, bytes, member, run, segment, shard};
use std::collections::BTreeSet;
use std::sync::Arc;
use xsan_env::memory::{MemoryDisk, Operation};
use xsan_env::{BufPool, Env};
use xsan_node::format::{LOG_OFFSET, SHARD_HEADER_BYTES, UNIT};
use xsan_node::{DeviceHandle, MemoryIndex, Node, NodeConfig, NodeOpenError, PassingFault, TestDepth};
use xsan_types::{ClusterId, Generation, MemberState, NodeId};
use xsan_wire::node::{NodeApi, NodeError, Room};

const SECTOR: u64 = 512;
const SHARDS: u64 = 3;
const HALF: u64 = 1 << 20;

/// A closed device whose shards are only in its index and their headers.
async fn used(env: &Env) -> Bench {
    let bench = Bench::new(env, 64 << 20).await;
    let node = bench.open(env).await;
    for number in 1..=SHARDS {
        node.put_shard(shard(number)).await.unwrap();
    }
    node.close().await;
    bench.open(env).await.close().await;
    bench
}

async fn open_without_index(env: &Env, disk: &MemoryDisk) -> Result<Arc<Node>, NodeOpenError> {
    let handle = DeviceHandle { disk: disk.open(), index: Box::new(MemoryIndex::default()) };
    Node::open(env, NodeConfig::new(ClusterId(1), NodeId(1), BufPool::new(0, 32 << 20)), vec![handle]).await
}

async fn readable_shards(node: &Node) -> u64 {
    let mut readable = 0;
    for number in 1..=SHARDS {
        readable += u64::from(node.check_shard(DEVICE, shard(number).shard).await.is_ok());
    }
    readable
}

/// The sectors that hold the headers and bytes of the shards.
fn sectors_of_shards(disk: &MemoryDisk) -> BTreeSet<u64> {
    let headers = (0..64 << 20).step_by(UNIT as usize).filter(|at| disk.peek(*at, 4) == b"XSHD");
    headers.flat_map(|at| (at..at + SHARD_HEADER_BYTES as u64 + 8192).step_by(SECTOR as usize)).collect()
}

/// Opens a device with one bad sector, for every `step`-th one that is used or lies beside one.
async fn sweep(env: &Env, step: usize, has_index: bool) {
    let sample = used(env).await.disk;
    let of_shards = sectors_of_shards(&sample);
    let (first, last) = (of_shards.first().unwrap(), of_shards.last().unwrap());
    let halves = [LOG_OFFSET, LOG_OFFSET + HALF];
    let log = halves.into_iter().flat_map(|at| [at..at + 8 * SECTOR, at + HALF - 2 * SECTOR..at + HALF]);
    let ranges = log.chain([0..132 << 10, *first..last + 16 * SECTOR]);
    let mut refused = Vec::new();
    for at in ranges.flat_map(|range| range.step_by(SECTOR as usize).step_by(step)) {
        let bench = used(env).await;
        bench.disk.damage(at..at + SECTOR);
        let opened = if has_index { bench.try_open(env).await } else { open_without_index(env, &bench.disk).await };
        match opened {
            Ok(node) => {
                assert!(readable_shards(&node).await >= SHARDS - u64::from(of_shards.contains(&at)), "byte {at}")
            }
            Err(_) => refused.push(at),
        }
    }
    // The frames of the log have one copy. This device has one frame, and the next would follow it.
    let is_frame = |at: &u64| (LOG_OFFSET..LOG_OFFSET + 2 * SECTOR).contains(at);
    assert!(refused.iter().all(is_frame) && !refused.is_empty(), "{refused:?}");
}

#[test]
fn a_bad_sector_outside_the_frames_of_the_log_costs_at_most_its_shard() {
    run(|env| async move {
        sweep(&env, 7, true).await;
        sweep(&env, 61, false).await;
    });
}

mod soak {
    #[test]
    fn every_bad_sector_outside_the_frames_of_the_log_costs_at_most_its_shard() {
        crate::run(|env| async move {
            super::sweep(&env, 1, true).await;
            super::sweep(&env, 1, false).await;
        });
    }
}

#[test]
fn a_scan_forgets_no_shard_after_a_read_error_that_passes() {
    run(|env| async move {
        for nth in 1..24 {
            let bench = used(&env).await;
            bench.disk.fail_nth(Operation::Read, nth, EIO);
            if let Ok(node) = open_without_index(&env, &bench.disk).await {
                assert_eq!(readable_shards(&node).await, SHARDS, "read {nth}");
            }
        }
    });
}

#[test]
fn a_reopened_disk_claims_only_what_it_had_flushed() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let node = bench.open(&env).await;
        let at = member(&node).await.unwrap();
        node.append(at, segment(1), 0, bytes(1, 4096), Room::Free).await.unwrap();
        bench.disk.set_dead(Some(EIO));
        assert_eq!(node.put_shard(shard(2)).await, Err(NodeError::DeviceFailed));
        assert_eq!(node.passing_fault(DEVICE), Some(PassingFault::Disk));
        assert!(node.prepare_test(DEVICE, TestDepth::Write).await.is_err());
        bench.disk.set_dead(None);
        node.run_test(DEVICE, node.prepare_test(DEVICE, TestDepth::Opening).await.unwrap()).await.unwrap();

        node.release_device(DEVICE).await;
        bench.disk.crash_process();
        node.add_device(DeviceHandle { disk: bench.disk.open(), index: Box::new(bench.index.clone()) }).await.unwrap();
        let late = node.append(at, segment(1), 4096, bytes(2, 4096), Room::Free).await;
        assert!(matches!(late, Err(NodeError::NotLive { .. })), "{late:?}");
        let members = NodeApi::close(&*node, DEVICE, VOLUME, Generation(2)).await.unwrap();
        assert_eq!((members[0].state, node.passing_fault(DEVICE)), (MemberState::Flushed, None));
        node.put_shard(shard(1)).await.unwrap();
    });
}

#[test]
fn a_disk_that_could_not_be_opened_again_fails_its_test_and_stays_readable() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let node = bench.open(&env).await;
        node.put_shard(shard(1)).await.unwrap();
        bench.disk.fail_nth(Operation::Write, 1, EIO);
        assert_eq!(node.put_shard(shard(2)).await, Err(NodeError::DeviceFailed));
        bench.disk.damage(LOG_OFFSET + HALF..LOG_OFFSET + HALF + SECTOR);
        node.run_test(DEVICE, node.prepare_test(DEVICE, TestDepth::Write).await.unwrap()).await.unwrap();
        assert!(node.prepare_test(DEVICE, TestDepth::Opening).await.is_err());
        assert_eq!(readable_shards(&node).await, 1);
    });
}
