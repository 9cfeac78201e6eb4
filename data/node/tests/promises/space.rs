//! Room on a device: who may take it, and how it comes back.

use super::*;

#[test]
fn a_full_device_says_so_and_seals_go_on() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let node = bench.open(&env).await;
        let at = member(&node).await.unwrap();
        let mut offset = 0;
        let full = loop {
            match node.append(at, segment(1), offset, bytes(1, 1 << 20), SpaceClass::Free).await {
                Ok(length) => offset = length,
                Err(error) => break error,
            }
        };
        assert_eq!(full, NodeError::NoSpace);
        node.put_shard(shard(5)).await.expect("the reserve is for seals");
        let read = node.read_replica(DEVICE, VOLUME, set(1), segment(1), 0, 4096).await.unwrap();
        assert!(read.iter().all(|&byte| byte == 1), "nothing is lost");
        node.sealed(at, line(1)).await.unwrap();
        node.append(at, segment(2), 0, bytes(1, 1 << 20), SpaceClass::Free).await.expect("room again");
    });
}

/// The file system below a device that is a file.
#[test]
fn a_full_file_system_fails_no_device_and_what_was_refused_can_be_repeated() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let node = bench.open(&env).await;
        let at = member(&node).await.unwrap();
        let incarnation = node.devices().await.unwrap()[0].incarnation;
        let rows = ShardId { segment: segment(3), index: Index(2) };
        let hash = *blake3::hash(&bytes(4, 65536)).as_bytes();
        node.append(at, segment(1), 0, bytes(1, 4096), SpaceClass::Free).await.unwrap();
        let full = async |call: &dyn Fn() -> NodeResult<()>| {
            let used = node.devices().await.unwrap()[0].used;
            bench.disk.fail_nth(Operation::Write, 1, ENOSPC);
            assert_eq!(call().await, Err(NodeError::NoSpace));
            let status = node.devices().await.unwrap().remove(0);
            assert!(!status.failed && status.used <= used + (1 << 20), "{status:?} after {used}");
            assert!(node.lacks_room(DEVICE), "it is told");
            call().await.expect("there is room again");
            assert!(!node.lacks_room(DEVICE));
        };
        let append = |offset| {
            let appended = node.append(at, segment(1), offset, bytes(2, 4096), SpaceClass::Free);
            Box::pin(async move { appended.await.map(|length| assert_eq!(length, offset + 4096)) }) as NodeResult<()>
        };
        full(&|| append(4096)).await;
        full(&|| node.put_shard(shard(5))).await;
        full(&|| {
            let appended = node.append_shard(DEVICE, incarnation, rows, 0, vec![bytes(4, 65536)], SpaceClass::Free);
            Box::pin(async move { appended.await.map(|_| ()) })
        })
        .await;
        full(&|| node.finish_shard(DEVICE, incarnation, rows, 65536, hash)).await;
        node.flush(flush_of(at, vec![(segment(1), 8192)])).await.unwrap();
        node.kill().await;
        bench.disk.power_off(Keep::Nothing);
        let node = bench.open(&env).await;
        for (id, length) in [(shard(5).shard, 8192), (rows, 65536)] {
            node.verify_shard(DEVICE, id).await.expect("its hash holds");
            assert_eq!(node.shard_info(DEVICE, id).await.unwrap().bytes, length);
        }
        let read = node.read_replica(DEVICE, VOLUME, set(1), segment(1), 4096, 4096).await.unwrap();
        assert!(read.iter().all(|&byte| byte == 2));
    });
}

#[test]
fn what_is_freed_is_discarded_and_nothing_else() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let node = bench.open(&env).await;
        for number in 1..6 {
            node.put_shard(shard(number)).await.unwrap();
        }
        node.delete_segments(vec![segment(2), segment(4)]).await.unwrap();
        let used = node.devices().await.unwrap()[0].used;
        while bench.disk.counters().discards < 2 {
            assert_eq!(node.devices().await.unwrap()[0].used, used, "what is being discarded is free");
            env.sleep(Duration::from_millis(200)).await;
        }
        for number in [1, 3, 5] {
            let kept = shard(number);
            node.verify_shard(DEVICE, kept.shard).await.expect("its neighbours are whole");
        }
        node.put_shard(shard(4)).await.expect("its place is free");
        node.verify_shard(DEVICE, shard(4).shard).await.unwrap();
    });
}

#[test]
fn a_loss_of_power_brings_back_nothing_that_was_discarded() {
    run(|env| async move {
        let mut bench = Bench::new(&env, 64 << 20).await;
        let node = bench.open(&boot(1)).await;
        node.put_shard(shard(1)).await.unwrap();
        // The index need not keep a removal over a loss of power.
        let before = KeptIndex(Arc::default());
        bench.index.page(None, 9).unwrap().iter().for_each(|(shard, entry)| before.put(*shard, entry).unwrap());
        node.delete_segments(vec![segment(1)]).await.unwrap();
        while bench.disk.counters().discards == 0 {
            env.sleep(Duration::from_millis(50)).await;
        }
        node.kill().await;
        bench.disk.power_off(Keep::Nothing);
        bench.index = before;
        let node = bench.open(&boot(2)).await;
        assert_eq!(node.verify_shard(DEVICE, shard(1).shard).await, Err(NodeError::NotFound));
    });
}

#[test]
fn a_disk_that_has_grown_is_used_whole() {
    run(|env| async move {
        let mut bench = Bench::new(&env, 64 << 20).await;
        let node = bench.open(&env).await;
        node.put_shard(shard(1)).await.expect("there is room");
        let before = node.devices().await.unwrap()[0].capacity;
        node.close().await;
        let (small, large) = (bench.disk, MemoryDisk::new(96 << 20, 512));
        (0..64_u64).for_each(|at| large.poke(at << 20, &small.peek(at << 20, 1 << 20)));
        bench.disk = large;
        for _ in 0..2 {
            let node = bench.open(&env).await;
            assert_eq!(node.devices().await.unwrap()[0].capacity, before + (32 << 20));
            node.verify_shard(DEVICE, shard(1).shard).await.expect("it is whole");
            node.close().await;
        }
    });
}

/// The space that is left when a device refuses new data is for what must always work.
#[test]
fn the_reserve_is_for_what_was_taken_on() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let node = bench.open(&env).await;
        let at = member(&node).await.unwrap();
        let append = |offset, space| node.append(at, segment(1), offset, bytes(1, 1 << 20), space);
        let mut offset = 0;
        while let Ok(length) = append(offset, SpaceClass::Free).await {
            offset = length;
        }
        assert!(!node.devices().await.unwrap()[0].has_space());
        // Small things still find a place beside the reserve, until that is taken as well.
        let mut number = 2;
        let refused = loop {
            match node.put_shard(PutShard { space: SpaceClass::Free, ..shard(number) }).await {
                Ok(()) => number += 1,
                Err(refused) => break refused,
            }
        };
        assert_eq!(refused, NodeError::NoSpace, "rebuilding can wait");
        node.put_shard(shard(number)).await.expect("a seal cannot");
        // Sent before the refusal came back: it waits for the one before it.
        assert_eq!(append(offset + (1 << 20), SpaceClass::Free).await, Err(NodeError::NoSpace));
        assert_eq!(append(offset + (1 << 20), SpaceClass::Reserve).await, Ok(offset));
        assert_eq!(append(offset, SpaceClass::Reserve).await, Ok(offset + (2 << 20)));
    });
}

#[test]
fn a_deleted_volume_gives_all_its_space_back_at_once() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let node = bench.open(&env).await;
        let mut answered = Answered::default();
        workload(&node, &mut answered).await.unwrap();
        let incarnation = node.devices().await.unwrap()[0].incarnation;
        let rows = ShardId { segment: segment(77), index: Index(1) };
        node.append_shard(DEVICE, incarnation, rows, 0, vec![bytes(3, 65536)], SpaceClass::Free).await.unwrap();
        assert!(node.devices().await.unwrap()[0].used > 0);
        let view = RegisterView { volume: VOLUME, generation: Generation(2), set: None, deleted: true };
        node.registered(view).await.unwrap();
        assert_eq!(node.devices().await.unwrap()[0].used, 0);
        assert_eq!(member(&node).await, Err(NodeError::Closed), "nothing of it is taken any more");
        node.kill().await;
        let node = bench.open(&env).await;
        assert_eq!(node.devices().await.unwrap()[0].used, 0, "also after a restart");
    });
}

#[test]
fn what_a_request_names_twice_is_freed_once() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let node = bench.open(&env).await;
        node.put_shard(shard(1)).await.unwrap();
        let used = node.devices().await.unwrap()[0].used;
        node.put_shard(shard(2)).await.unwrap();
        node.put_shard(shard(3)).await.unwrap();
        node.delete_segments(vec![segment(2), segment(9), segment(2)]).await.unwrap();
        node.free_misplaced(DEVICE, vec![shard(3).shard; 2], shard(3).epoch).await.unwrap();
        let left = node.devices().await.unwrap()[0];
        assert_eq!((left.used, left.shards), (used, 1));
    });
}

/// A position whose rows could not be finished is a hole, and is filled with a whole shard.
#[test]
fn an_open_shard_that_is_replaced_gives_its_space_back() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let node = bench.open(&env).await;
        let incarnation = node.devices().await.unwrap()[0].incarnation;
        node.append_shard(DEVICE, incarnation, shard(1).shard, 0, vec![bytes(3, 65536)], SpaceClass::Free)
            .await
            .unwrap();
        node.put_shard(shard(1)).await.unwrap();
        node.verify_shard(DEVICE, shard(1).shard).await.unwrap();
        node.delete_segments(vec![segment(1)]).await.unwrap();
        assert_eq!(node.devices().await.unwrap()[0].used, 0);
    });
}
