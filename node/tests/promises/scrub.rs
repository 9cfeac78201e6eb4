//! What a device needs for its next start is mended while the node still has it in memory.

use crate::{Bench, DEVICE, bytes, run, segment};
use xsan_node::format::{LOG_OFFSET, SUPERBLOCK_OFFSETS};
use xsan_types::{ShardId, ShardIndex};
use xsan_wire::node::{NodeApi, Room};

#[test]
fn a_device_whose_superblocks_or_log_have_rotted_opens_again_after_a_scrub() {
    // The first frame of either half, each 1 MiB long.
    let halves = [LOG_OFFSET, LOG_OFFSET + (1 << 20)];
    for places in [&SUPERBLOCK_OFFSETS[..], &SUPERBLOCK_OFFSETS[1..], &halves[..]] {
        run(|env| async move {
            let bench = Bench::new(&env, 64 << 20).await;
            let node = bench.open(&env).await;
            let incarnation = node.devices().await.unwrap()[0].incarnation;
            let shard = ShardId { segment: segment(3), index: ShardIndex(2) };
            node.append_shard(DEVICE, incarnation, shard, 0, vec![bytes(1, 65536)], Room::Free).await.unwrap();
            assert_eq!(node.mend_log(DEVICE).await, Ok(false), "nothing is damaged yet");
            places.iter().for_each(|at| bench.disk.flip_bit(at + 20, 0));
            assert_eq!(node.mend_log(DEVICE).await, Ok(true), "{places:?}");
            assert_eq!(node.mend_log(DEVICE).await, Ok(false), "{places:?}");
            node.kill().await;
            let node = bench.open(&env).await;
            assert!(node.shard_info(DEVICE, shard).await.unwrap().open, "only the log tells of it");
        });
    }
}
