//! Shard locations: in memory within a limit, and found again when the shard index is lost.

use super::*;
use xsan_node::shard_index::LocationMemory;

async fn filled(env: &Env) -> Bench {
    let bench = Bench::new(env, 64 << 20).await;
    let node = bench.open(env).await;
    for number in 1..=100 {
        node.put_shard(shard(number)).await.unwrap();
    }
    node.close().await;
    bench
}

async fn read_all(node: &Node) {
    for number in 1..=100 {
        let read = node.read_shard(DEVICE, shard(number).shard, 4096, 4096).await.unwrap();
        assert!(*read == [number as u8; 4096], "shard {number}");
    }
}

#[test]
fn a_start_loads_the_locations_that_fit_and_the_others_are_read_from_the_index() {
    run(|env| async move {
        let bench = filled(&env).await;
        for (limit, expected) in [(1 << 20, 7200..=7200), (1000, 900..=1000), (0, 0..=0)] {
            let memory = Arc::new(LocationMemory::new(limit));
            let config = NodeConfig::new(ClusterId(1), NodeId(1), BufPool::new(0, 0)).with_location_memory(&memory);
            let handle = DeviceHandle { disk: bench.disk.open(), index: Box::new(bench.index.clone()) };
            let node = Node::open(&env, config, vec![handle]).await.unwrap();
            assert!(expected.contains(&memory.bytes()), "{memory:?}");
            read_all(&node).await;
            assert!(expected.contains(&memory.bytes()), "{memory:?}");
            node.close().await;
        }
    });
}

#[test]
fn the_scan_for_a_lost_index_keeps_many_reads_in_flight() {
    run(|env| async move {
        let bench = filled(&env).await;
        // The start of the device takes fewer reads, so this one is part of the scan.
        bench.disk.fault_nth(Operation::Read, 20, Fault::Stall);
        let before = bench.disk.counters().reads;
        let handle = DeviceHandle { disk: bench.disk.open(), index: Box::new(MemoryIndex::default()) };
        let opening = Node::open(&env, NodeConfig::new(ClusterId(1), NodeId(1), BufPool::new(0, 0)), vec![handle]);
        let release = async {
            while bench.disk.counters().reads - before < 20 + 15 {
                tokio::task::yield_now().await;
            }
            bench.disk.release_stalled();
        };
        let opened = env.timeout(Duration::from_secs(60), futures::future::join(opening, release)).await;
        read_all(&opened.expect("the scan continues behind a slow read").0.unwrap()).await;
    });
}
