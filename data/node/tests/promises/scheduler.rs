//! Background work has its turns on a device, and guests need none.

use super::*;
use futures::future::try_join_all;
use std::collections::BTreeSet;
use xsan_node::Assignment;
use xsan_types::PoolId;
use xsan_wire::node::Priority;

fn large_shard(number: u64) -> PutShard {
    let data: Vec<u8> = (0..(3 << 20) + 8192_u32).map(|at| (at / 4096) as u8).collect();
    PutShard { hash: *blake3::hash(&data).as_bytes(), data: vec![Buf::copied(&data)], ..shard(number) }
}

#[test]
fn a_storm_of_background_work_takes_two_places_on_the_disk_and_a_guest_passes_it() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let node = bench.open(&env).await;
        let PutShard { shard: id, data, .. } = large_shard(1);
        node.put_shard(large_shard(1)).await.unwrap();
        let before = bench.disk.counters();
        (1..=2).for_each(|nth| bench.disk.fault_nth(Operation::Read, nth, Fault::Stall));
        let mut reads: Vec<_> =
            (0..8).map(|_| node.read_shard_with(DEVICE, id, 0, data[0].len() as u32, Priority::Rebuild)).collect();
        while bench.disk.in_flight() < 2 {
            tokio::task::yield_now().await;
        }
        let (scrub, put) = (node.verify_shard(DEVICE, id), node.put_shard_with(large_shard(2), Priority::Rebuild));
        assert!(*node.read_shard(DEVICE, id, 8192, 4096).await.unwrap() == data[0][8192..][..4096]);
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        let now = bench.disk.counters();
        assert_eq!((now.reads - before.reads, now.writes - before.writes), (3, 0), "two slices and the guest");
        drop(reads.split_off(2));
        bench.disk.release_stalled();
        for read in reads {
            assert!(*read.await.unwrap() == *data[0]);
        }
        assert_eq!((scrub.await, put.await), (Ok(()), Ok(())));
        assert_eq!(bench.disk.counters().reads - before.reads, 1 + 3 * 12, "what is given up is not read");
    });
}

/// A map whose pool puts redundancy first, or guests.
struct PrefersRedundancy(bool);

impl Assignment for PrefersRedundancy {
    fn epoch(&self) -> Epoch {
        Epoch(0)
    }
    fn is_elsewhere(&self, _: DeviceId, _: ShardId) -> bool {
        false
    }
    fn is_given_up(&self, _: DeviceId) -> bool {
        false
    }
    fn unthrottled_pools(&self) -> BTreeSet<PoolId> {
        self.0.then_some(segment(1).pg.pool).into_iter().collect()
    }
}

#[test]
fn a_rebuild_yields_to_guests_unless_its_pool_puts_redundancy_first() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let node = bench.open(&env).await;
        let PutShard { shard: id, data, .. } = large_shard(1);
        node.put_shard(large_shard(1)).await.unwrap();
        let guest_waits = async || {
            bench.disk.fault_nth(Operation::Read, 1, Fault::Stall);
            drop(tokio::spawn(node.read_shard(DEVICE, id, 0, 4096)));
            while bench.disk.in_flight() == 0 {
                tokio::task::yield_now().await;
            }
        };
        // From now on the disk counts as slow.
        guest_waits().await;
        env.sleep(Duration::from_millis(20)).await;
        bench.disk.release_stalled();
        settle().await;

        guest_waits().await;
        // More than one burst.
        let rebuild = || {
            let reads = (0..2).map(|_| node.read_shard_with(DEVICE, id, 0, data[0].len() as u32, Priority::Rebuild));
            try_join_all(reads)
        };
        node.set_map(&(Arc::new(PrefersRedundancy(true)) as Arc<dyn Assignment>));
        rebuild().await.unwrap();
        assert!(node.throttled_pools().is_empty());
        node.set_map(&(Arc::new(PrefersRedundancy(false)) as Arc<dyn Assignment>));
        rebuild().await.unwrap();
        assert_eq!(node.throttled_pools(), BTreeSet::from([id.segment.pg.pool]));
    });
}

#[test]
fn background_puts_share_flushes_and_each_is_stable_when_it_is_answered() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let node = bench.open(&env).await;
        let before = bench.disk.counters().flushes;
        try_join_all((1..=16).map(|number| node.put_shard_with(shard(number), Priority::Rebuild))).await.unwrap();
        assert!(bench.disk.counters().flushes - before < 16);
        node.kill().await;
        bench.disk.power_off(Keep::Nothing);
        let node = bench.open(&boot(2)).await;
        for number in 1..=16 {
            assert_eq!(node.verify_shard(DEVICE, shard(number).shard).await, Ok(()));
        }
    });
}

#[test]
fn open_shards_that_grow_at_the_same_time_stay_contiguous_on_a_large_disk() {
    run(|env| async move {
        let bench = Bench::new(&env, 3 << 30).await;
        let node = bench.open(&env).await;
        let incarnation = node.devices().await.unwrap()[0].incarnation;
        for offset in (0..4 << 20).step_by(1 << 20) {
            for id in [shard(1).shard, shard(2).shard] {
                node.append_shard(DEVICE, incarnation, id, offset, vec![bytes(1, 1 << 20)], SpaceClass::Free)
                    .await
                    .unwrap();
            }
        }
        let before = bench.disk.counters().reads;
        node.read_shard(DEVICE, shard(1).shard, 0, 4 << 20).await.unwrap();
        assert_eq!(bench.disk.counters().reads - before, 1);
    });
}
