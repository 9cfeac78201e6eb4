//! A device whose disk has stalled holds up no caller, and no other device.

use super::*;
use xsan_node::Availability;

const OTHER: DeviceId = DeviceId(8);

#[test]
fn a_stalled_device_holds_up_nobody_and_its_late_write_damages_nothing() {
    run(|env| async move {
        let (bench, other) = (Bench::new(&env, 64 << 20).await, MemoryDisk::new(64 << 20, 512));
        let node = bench.open(&env).await;
        let identity = DeviceIdentity { cluster: ClusterId(1), node: NodeId(1), device: OTHER };
        Node::format(&env, &other.open(), identity).await.unwrap();
        node.add_device(DeviceHandle { disk: other.open(), index: Box::new(MemoryIndex::default()) }).await.unwrap();
        node.put_shard(PutShard { device: OTHER, ..shard(1) }).await.unwrap();

        bench.disk.fault_nth(Operation::Write, 1, Fault::Stall);
        let late = node.put_shard(shard(2));
        while node.disk_requests()[&DEVICE][1].pending == 0 {
            tokio::task::yield_now().await;
        }
        node.set_availability(DEVICE, Availability::Bypassed);
        assert_eq!(late.await, Err(NodeError::Unavailable));
        assert_eq!(node.put_shard(shard(3)).await, Err(NodeError::Unavailable));
        assert_eq!(node.advance_stamp(DEVICE).await, Err(NodeError::Unavailable));
        let served: Vec<DeviceId> = node.devices().await.unwrap().iter().map(|status| status.device).collect();
        assert_eq!((served, node.oldest_unanswered()), (vec![OTHER], None));
        node.delete_segments(vec![segment(1)]).await.unwrap();
        assert_eq!(node.shard_info(OTHER, shard(1).shard).await.err(), Some(NodeError::NotFound));

        node.set_availability(DEVICE, Availability::Online);
        let next = node.put_shard(shard(3));
        settle().await;
        bench.disk.release_stalled();
        next.await.unwrap();
        node.put_shard(shard(2)).await.unwrap();
        for number in [2, 3] {
            assert_eq!(node.verify_shard(DEVICE, shard(number).shard).await, Ok(()));
        }

        bench.disk.fault_nth(Operation::Write, 1, Fault::Stall);
        let _stuck = node.put_shard(shard(4));
        settle().await;
        node.set_availability(DEVICE, Availability::Offline);
        node.close().await;
    });
}

#[test]
fn a_reopening_counts_as_a_change_although_the_device_looks_the_same() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let node = bench.open(&env).await;
        let before = node.availability_changes();
        node.release_device(DEVICE).await;
        bench.disk.crash_process();
        node.add_device(DeviceHandle { disk: bench.disk.open(), index: Box::new(bench.index.clone()) }).await.unwrap();
        assert!(node.availability_changes() > before, "a peer may have missed it meanwhile");
    });
}
