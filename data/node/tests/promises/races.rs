//! Calls that overlap with the freeing of their shard, and bursts of calls.

use crate::{Bench, DEVICE, bytes, run, segment, settle, shard};
use std::time::Duration;
use xsan_env::memory::{Fault, Operation};
use xsan_types::Epoch;
use xsan_wire::node::{HoldShard, NodeApi, NodeError};

#[test]
fn a_shard_that_is_freed_while_it_is_checked_is_not_called_corrupt() {
    for is_held in [true, false] {
        run(|env| async move {
            let bench = Bench::new(&env, 64 << 20).await;
            let node = bench.open(&env).await;
            let (id, hash) = (shard(1).shard, shard(1).hash);
            node.put_shard(shard(1)).await.unwrap();
            settle().await;
            bench.disk.fault_nth(Operation::Read, 1, Fault::Stall);
            let check = if is_held {
                node.hold_shard(HoldShard { device: DEVICE, shard: id, epoch: Epoch(1), hash })
            } else {
                node.verify_shard(DEVICE, id)
            };
            while bench.disk.in_flight() == 0 {
                env.sleep(Duration::from_millis(1)).await;
            }
            node.delete_segments(vec![segment(1)]).await.unwrap();
            // The place's next user overwrites it.
            let content = bytes(1, 8192);
            let place = (0..64 << 20).step_by(4096).find(|&at| bench.disk.peek(at, 8192) == *content).unwrap();
            bench.disk.poke(place, &[9; 4096]);
            bench.disk.release_stalled();
            assert_eq!(check.await, Err(NodeError::NotFound));
            assert_eq!(node.repair_shard(DEVICE, id, 0, content).await, Err(NodeError::NotFound));
            assert_eq!(node.counters().corrupt_found, 0);
        });
    }
}

#[test]
fn a_burst_of_lookups_takes_few_threads() {
    use std::sync::atomic::{AtomicUsize, Ordering};
    static STARTED: AtomicUsize = AtomicUsize::new(0);
    let mut builder = tokio::runtime::Builder::new_current_thread();
    // Threads start slowly, as on a loaded machine.
    let runtime = builder.enable_all().on_thread_start(|| {
        STARTED.fetch_add(1, Ordering::Relaxed);
        std::thread::park_timeout(Duration::from_millis(50));
    });
    runtime.build().unwrap().block_on(async {
        let env = xsan_env::OsRuntime::current();
        let node = Bench::new(&env, 64 << 20).await.open(&env).await;
        let lookups = (0..500).map(|number| node.shard_info(DEVICE, shard(number).shard));
        assert!(futures::future::join_all(lookups).await.iter().all(Result::is_err));
    });
    let started = STARTED.load(Ordering::Relaxed);
    assert!(started <= 8 * xsan_env::blocking::THREADS_PER_QUEUE, "{started} threads");
}
