//! A bad sector costs only its own data, and a device whose fault has passed opens again in the same process.

use crate::{Bench, DEVICE, EIO, VOLUME, bytes, line, member, run, segment, set, shard};
use std::sync::Arc;
use xsan_env::memory::{MemoryDisk, Operation};
use xsan_env::{BufPool, Env};
use xsan_node::format::{LOG_OFFSET, SUPERBLOCK_OFFSETS, Superblock};
use xsan_node::{DeviceHandle, MemoryIndex, Node, NodeConfig, NodeOpenError, PassingFault, TestDepth};
use xsan_types::{ClusterId, Generation, MemberState, NodeId, RegisterView};
use xsan_wire::node::{CreateMember, NodeApi, NodeError, SpaceClass};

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

pub(super) async fn open_without_index(env: &Env, disk: &MemoryDisk) -> Result<Arc<Node>, NodeOpenError> {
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

/// Rewrites the superblocks as release 0.2.0 does.
fn clear_mirror_flag(disk: &MemoryDisk) {
    let block = Superblock::decode(&disk.peek(0, 4096)).unwrap();
    SUPERBLOCK_OFFSETS.into_iter().for_each(|at| disk.poke(at, &block.encode()));
}

#[test]
fn a_disk_of_an_older_release_gets_the_mirror_and_the_signature_when_it_is_opened() {
    run(|env| async move {
        let bench = used(&env).await;
        let signature = bench.disk.peek(8192, 4096);
        clear_mirror_flag(&bench.disk);
        [8192, LOG_OFFSET + HALF / 2].into_iter().for_each(|at| bench.disk.poke(at, &[0; 4096]));
        let node = bench.open(&env).await;
        member(&node).await.unwrap();
        node.kill().await;
        assert!(signature.starts_with(b"OracleCFS") && bench.disk.peek(8192, 4096) == signature);
        bench.disk.damage(LOG_OFFSET + HALF..LOG_OFFSET + HALF + 4096);
        assert_eq!(bench.open(&env).await.devices().await.unwrap()[0].members, 1);
    });
}

#[test]
fn the_log_never_ends_at_a_place_that_no_copy_can_read() {
    run(|env| async move {
        for has_mirror in [false, true] {
            let bench = used(&env).await;
            let end = LOG_OFFSET + SECTOR;
            bench.disk.damage(end..end + 1);
            if has_mirror {
                bench.disk.damage(end + HALF / 2..end + HALF / 2 + 1)
            } else {
                clear_mirror_flag(&bench.disk)
            }
            assert!(matches!(bench.try_open(&env).await.err(), Some(NodeOpenError::Io { .. })));
        }
    });
}

/// A device whose log is one frame, of a member with so many lines in its manifest.
async fn with_manifest(env: &Env, lines: u64) -> Bench {
    let bench = Bench::new(env, 64 << 20).await;
    let node = bench.open(env).await;
    let manifest = (0..lines).map(line).collect();
    node.create_member(CreateMember { device: DEVICE, volume: VOLUME, set: set(1), manifest }).await.unwrap();
    node.kill().await;
    bench
}

#[test]
fn a_frame_survives_rot_in_one_copy_and_different_bad_sectors_in_both() {
    run(|env| async move {
        for is_rot in [false, true] {
            let (bench, frame) = (with_manifest(&env, 200).await, LOG_OFFSET + HALF);
            match is_rot {
                true => bench.disk.flip_bit(frame + 100, 0),
                false => [frame, frame + HALF / 2 + SECTOR].into_iter().for_each(|at| bench.disk.damage(at..at + 1)),
            }
            assert_eq!(bench.open(&env).await.devices().await.unwrap()[0].members, 1);
        }
    });
}

#[test]
fn a_state_that_leaves_no_space_for_the_mirror_still_fits_and_gets_it_when_it_shrinks() {
    run(|env| async move {
        let bench = with_manifest(&env, 50_000).await;
        let node = bench.open(&env).await;
        assert_eq!(node.devices().await.unwrap()[0].members, 1);
        node.restore_mirror(DEVICE).await.unwrap();
        assert!(!Superblock::has_mirror(&bench.disk.peek(0, 4096)));
        node.registered(RegisterView { volume: VOLUME, generation: Generation(2), set: None, deleted: false })
            .await
            .unwrap();
        node.restore_mirror(DEVICE).await.unwrap();
        assert!(Superblock::has_mirror(&bench.disk.peek(0, 4096)), "the state has shrunk");
    });
}

#[test]
fn a_disk_that_reads_nothing_is_unavailable_and_has_no_damage() {
    run(|env| async move {
        let (bench, shard) = (used(&env).await, shard(1).shard);
        let node = bench.open(&env).await;
        bench.disk.set_dead(Some(EIO));
        assert_eq!(node.read_shard(DEVICE, shard, 0, 4096).await.err(), Some(NodeError::Unavailable));
        assert_eq!(node.check_shard(DEVICE, shard).await, Err(NodeError::Unavailable));
        assert_eq!(node.repair_header(DEVICE, shard).await, Err(NodeError::Unavailable));
        assert_eq!(node.repair_log(DEVICE).await, Err(NodeError::Unavailable));
        bench.disk.set_dead(None);
        assert_eq!((node.counters_of(DEVICE).corrupt_found, readable_shards(&node).await), (0, SHARDS));
    });
}

#[test]
fn a_disk_whose_last_superblock_is_unreadable_is_not_new() {
    run(|env| async move {
        for [bad, wiped] in [[0, 1], [1, 0]].map(|copies| copies.map(|copy| SUPERBLOCK_OFFSETS[copy])) {
            let disk = used(&env).await.disk;
            disk.poke(wiped, &[0; 4096]);
            disk.damage(bad..bad + 1);
            assert!(Node::check_new(&disk.open()).await.is_err() && Node::read_label(&disk.open()).await.is_err());
        }
    });
}

#[test]
fn a_metadata_copy_that_was_unreadable_for_a_moment_is_not_replaced_by_an_older_one() {
    run(|env| async move {
        let bench = used(&env).await;
        let node = bench.open(&env).await;
        node.copy_writer(DEVICE).await.unwrap().replace([0, 1, 9], b"new").await.unwrap();
        bench.disk.set_dead(Some(EIO));
        let mut writer = node.copy_writer(DEVICE).await.unwrap();
        bench.disk.set_dead(None);
        writer.replace([0, 1, 2], b"old").await.unwrap();
        assert_eq!(xsan_node::metadata_copy::read(&bench.disk.open(), DEVICE).await.unwrap().unwrap().base, b"new");
    });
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
        node.append(at, segment(1), 0, bytes(1, 4096), SpaceClass::Free).await.unwrap();
        bench.disk.set_dead(Some(EIO));
        assert_eq!(node.put_shard(shard(2)).await, Err(NodeError::DeviceFailed));
        assert_eq!(node.passing_fault(DEVICE), Some(PassingFault::Disk));
        assert!(node.prepare_test(DEVICE, TestDepth::Write).await.is_err());
        bench.disk.set_dead(None);
        node.run_test(DEVICE, node.prepare_test(DEVICE, TestDepth::Opening).await.unwrap()).await.unwrap();

        node.release_device(DEVICE).await;
        bench.disk.crash_process();
        node.add_device(DeviceHandle { disk: bench.disk.open(), index: Box::new(bench.index.clone()) }).await.unwrap();
        let late = node.append(at, segment(1), 4096, bytes(2, 4096), SpaceClass::Free).await;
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
        for copy in [LOG_OFFSET + HALF, LOG_OFFSET + HALF + HALF / 2] {
            bench.disk.damage(copy..copy + SECTOR);
        }
        node.run_test(DEVICE, node.prepare_test(DEVICE, TestDepth::Write).await.unwrap()).await.unwrap();
        assert!(node.prepare_test(DEVICE, TestDepth::Opening).await.is_err());
        assert_eq!(readable_shards(&node).await, 1);
    });
}
