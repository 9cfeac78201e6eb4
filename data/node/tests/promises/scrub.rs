//! What a device needs for its next start is repaired while the node still has it in memory.

use crate::{Bench, DEVICE, EIO, bytes, run, segment};
use xsan_env::memory::{Fault, Keep, Operation};
use xsan_node::format::{LOG_OFFSET, SUPERBLOCK_OFFSETS};
use xsan_types::{ShardId, ShardIndex};
use xsan_wire::node::{NodeApi, SpaceClass};

#[test]
fn a_device_whose_superblocks_or_log_have_rotted_opens_again_when_they_are_repaired() {
    // The first frame of either half, each 1 MiB long.
    let halves = [LOG_OFFSET, LOG_OFFSET + (1 << 20)];
    for places in [&SUPERBLOCK_OFFSETS[..], &SUPERBLOCK_OFFSETS[1..], &halves[..], &halves.map(|at| at + (512 << 10))] {
        run(|env| async move {
            let bench = Bench::new(&env, 64 << 20).await;
            let node = bench.open(&env).await;
            let incarnation = node.devices().await.unwrap()[0].incarnation;
            let shard = ShardId { segment: segment(3), index: ShardIndex(2) };
            node.append_shard(DEVICE, incarnation, shard, 0, vec![bytes(1, 65536)], SpaceClass::Free).await.unwrap();
            assert_eq!(node.repair_log(DEVICE).await, Ok(false), "nothing is damaged yet");
            places.iter().for_each(|at| bench.disk.flip_bit(at + 20, 0));
            assert_eq!(node.repair_log(DEVICE).await, Ok(true), "{places:?}");
            assert_eq!(node.repair_log(DEVICE).await, Ok(false), "{places:?}");
            node.kill().await;
            let node = bench.open(&env).await;
            assert!(node.shard_info(DEVICE, shard).await.unwrap().open, "only the log tells of it");
        });
    }
}

#[test]
fn a_torn_write_never_meets_the_only_good_superblock() {
    for (damaged, nth) in SUPERBLOCK_OFFSETS.into_iter().flat_map(|at| (1..=4).map(move |nth| (at, nth))) {
        for is_at_start in [false, true] {
            run(|env| async move {
                let bench = Bench::new(&env, 64 << 20).await;
                let node = bench.open(&env).await;
                bench.disk.flip_bit(damaged + 20, 0);
                bench.disk.fault_nth(Operation::Write, nth, Fault::Torn { kept: 512, errno: EIO });
                if is_at_start {
                    node.kill().await;
                    drop(bench.try_open(&env).await);
                } else {
                    drop(node.repair_log(DEVICE).await);
                    node.kill().await;
                }
                bench.disk.power_off(Keep::All);
                bench.disk.heal();
                let opened = bench.try_open(&env).await;
                assert!(opened.is_ok(), "copy at {damaged}, write {nth}, at the start: {is_at_start}");
            });
        }
    }
}
