//! Makes each sector of a used disk unreadable in turn, for every path that opens or scans it.

use super::bad_sectors::open_without_index;
use super::sharing::AnyMap;
use super::*;
use futures::future::try_join_all;
use std::collections::BTreeSet;
use xsan_node::metadata_copy::format::SLOT_OFFSETS;
use xsan_node::{Assignment, TestDepth, metadata_copy, survey};

const DISK_BYTES: u64 = 64 << 20;
const BLOCK: u64 = 4096;
/// The last one is also in the log.
const SHARDS: [u64; 2] = [1, 2];
const JOURNALS: [u64; 3] = [3, 4, 5];

fn journal(volume: u64) -> SegmentName {
    SegmentName { volume: VolumeId(volume), ..segment(9) }
}

/// An open device with all that a disk can hold. Each shard and journal is filled with its number.
async fn used(env: &Env, sector: u32) -> (Bench, Arc<Node>) {
    let bench = Bench { disk: MemoryDisk::new(DISK_BYTES, sector), index: KeptIndex(Arc::default()) };
    let identity = DeviceIdentity { cluster: ClusterId(1), node: NodeId(1), device: DEVICE };
    Node::format(env, &bench.disk.open(), identity).await.unwrap();
    let node = bench.open(env).await;
    node.put_shard(shard(SHARDS[0])).await.unwrap();
    node.close().await;
    let node = bench.open(env).await;
    node.put_shard(shard(SHARDS[1])).await.unwrap();
    node.set_map(&(Arc::new(AnyMap) as Arc<dyn Assignment>));
    let mut members = Vec::new();
    for volume in JOURNALS.map(VolumeId) {
        let request = CreateMember { device: DEVICE, volume, set: set(1), manifest: (0..50).map(line).collect() };
        let incarnation = node.create_member(request).await.unwrap().incarnation;
        members.push(MemberRef { device: DEVICE, volume, set: set(1), incarnation });
    }
    let append =
        |at: MemberRef| node.append(at, journal(at.volume.0), 0, bytes(at.volume.0 as u8, 8192), SpaceClass::Free);
    try_join_all(members.into_iter().map(append)).await.unwrap();
    assert!(node.counters().shared_writes > 0);
    let mut copy = node.copy_writer(DEVICE).await.unwrap();
    copy.replace([0, 1, 1], b"older").await.unwrap();
    copy.replace([0, 1, 2], b"newer").await.unwrap();
    node.advance_stamp(DEVICE).await.unwrap();
    (bench, node)
}

/// The number of the shard or journal, for each block that cannot be read.
async fn lost_blocks(node: &Node) -> Vec<u64> {
    let mut lost = Vec::new();
    for (number, offset) in SHARDS.into_iter().chain(JOURNALS).flat_map(|number| [(number, 0), (number, BLOCK)]) {
        let read = match SHARDS.contains(&number) {
            true => node.read_shard(DEVICE, shard(number).shard, offset, BLOCK as u32),
            false => node.read_replica(DEVICE, VolumeId(number), set(1), journal(number), offset, BLOCK as u32),
        };
        match read.await {
            Ok(block) => assert!(*block == *bytes(number as u8, BLOCK as usize), "wrong bytes in {number}"),
            Err(_) => lost.push(number),
        }
    }
    lost
}

async fn check_sector(env: &Env, sector: u32, at: u64) {
    let (bench, node) = used(env, sector).await;
    let (disk, content) = (bench.disk.open(), bench.disk.peek(at, sector as usize));
    let is_filled = |number: &u64| content.iter().all(|byte| u64::from(*byte) == *number);
    let lost: Vec<u64> = SHARDS.into_iter().chain(JOURNALS).filter(is_filled).collect();
    let header = bench.index.get(shard(SHARDS[0]).shard).unwrap().unwrap().extents[0].offset;
    let holds = |offset: u64, bytes: u64| (offset..offset + bytes).contains(&at) && !is_filled(&0);
    // A write repairs the sector.
    let damage = |bench: &Bench| bench.disk.damage(at..at + 1);
    println!("sector of {sector} bytes at {at}");

    damage(&bench);
    assert_eq!(Node::read_label(&disk).await.unwrap().map(|label| label.stamp), Some(1));
    assert!(Node::check_new(&disk).await.is_err());
    let copy = metadata_copy::read(&disk, DEVICE).await.unwrap().unwrap();
    assert_eq!(copy.base, if holds(SLOT_OFFSETS[1], 2 * BLOCK) { b"older" } else { b"newer" });
    for has_index in [true, false] {
        let index = has_index.then(|| Box::new(bench.index.clone()) as Box<dyn ShardIndex>);
        let found = survey::read(env, &disk, index).await.unwrap();
        assert_eq!(found.state.members.len(), JOURNALS.len());
        assert_eq!(found.shards.len(), SHARDS.len() - usize::from(!has_index && holds(header, BLOCK)));
    }
    assert_eq!(node.advance_stamp(DEVICE).await, Ok(2));

    // The rehearsal of a reopening, and the opening.
    damage(&bench);
    bench.disk.fail_nth(Operation::Write, 1, EIO);
    assert_eq!(node.put_shard(shard(8)).await, Err(NodeError::DeviceFailed));
    node.run_test(DEVICE, node.prepare_test(DEVICE, TestDepth::Opening).await.unwrap()).await.unwrap();
    node.kill().await;
    damage(&bench);
    assert_eq!(lost_blocks(&*bench.open(env).await).await, lost);

    // The scrub, and an opening without the index.
    let (bench, node) = used(env, sector).await;
    damage(&bench);
    node.repair_log(DEVICE).await.unwrap();
    assert_eq!(node.repair_log(DEVICE).await, Ok(false));
    for number in SHARDS {
        node.repair_header(DEVICE, shard(number).shard).await.unwrap();
        assert_eq!(node.check_shard(DEVICE, shard(number).shard).await.is_err(), lost.contains(&number));
    }
    node.kill().await;
    damage(&bench);
    let lost = if holds(header, BLOCK) { vec![SHARDS[0]; 2] } else { lost };
    assert_eq!(lost_blocks(&open_without_index(env, &bench.disk).await.unwrap()).await, lost);
}

/// The blocks that hold something, and the one behind each.
async fn used_blocks(env: &Env, sector: u32) -> BTreeSet<u64> {
    let disk = used(env, sector).await.0.disk;
    let blocks = (0..DISK_BYTES).step_by(BLOCK as usize).filter(|at| disk.peek(*at, 4096) != [0; 4096]);
    blocks.flat_map(|at| [at, at + BLOCK]).filter(|at| *at < DISK_BYTES).collect()
}

#[test]
fn a_bad_sector_costs_only_its_own_data() {
    run(|env| async move {
        for at in used_blocks(&env, 512).await {
            check_sector(&env, 512, at).await;
        }
    });
}

#[test]
fn an_opening_forgets_nothing_while_the_disk_fails_some_reads_in_a_row() {
    run(|env| async move {
        for (first, count) in (1..8).flat_map(|first| [1, 4, 200].map(|count| (first, count))) {
            let (bench, node) = used(&env, 512).await;
            node.kill().await;
            (first..first + count).for_each(|nth| bench.disk.fail_nth(Operation::Read, nth, EIO));
            if let Ok(node) = bench.try_open(&env).await {
                node.kill().await;
            }
            bench.disk.heal();
            assert_eq!(lost_blocks(&*bench.open(&env).await).await, [0; 0], "{count} reads from {first}");
        }
    });
}

mod soak {
    use super::*;

    /// Of the empty space, it takes one sector in every 256 KiB.
    #[test]
    fn every_bad_sector_costs_only_its_own_data() {
        run(|env| async move {
            for sector in [512, 4096] {
                let used = used_blocks(&env, sector).await.into_iter();
                let used = used.flat_map(|at| (at..at + BLOCK).step_by(sector as usize));
                for at in used.chain((0..DISK_BYTES).step_by((256 << 10) + sector as usize)) {
                    check_sector(&env, sector, at).await;
                }
            }
        });
    }
}
