//! An append that is answered as flushed is durable (docs/design/writes.md#commits).

use super::*;
use xsan_wire::node::AppendMode;

#[test]
fn an_append_survives_a_power_loss_exactly_if_it_is_answered_as_flushed() {
    run(|env| async move {
        for (flush, is_write_through) in [(true, false), (false, true), (false, false)] {
            let bench = Bench::new(&env, 64 << 20).await;
            let (node, mode) = (bench.open(&env).await, AppendMode { space: SpaceClass::Free, flush });
            let at = member(&node).await.unwrap();
            // The report is wrong: this disk has a cache.
            bench.disk.report_write_through(is_write_through);
            let appended = node.append_with(at, segment(1), 0, bytes(1, 4096), mode).await.unwrap();
            let rows = node.append_shard_with(DEVICE, at.incarnation, shard(2).shard, 0, vec![bytes(2, 4096)], mode);
            assert_eq!(rows.await, Ok(appended));
            assert_eq!((appended.length, appended.is_flushed), (4096, flush || is_write_through));

            bench.disk.power_off(Keep::Nothing);
            let node = bench.open(&boot(2)).await;
            let record = node.read_replica(DEVICE, VOLUME, set(1), segment(1), 0, 4096).await;
            let row = node.read_shard(DEVICE, shard(2).shard, 0, 4096).await;
            let kept = [record.is_ok_and(|it| *it == [1; 4096]), row.is_ok_and(|it| *it == [2; 4096])];
            assert_eq!(kept, [appended.is_flushed; 2]);
        }
    });
}

#[test]
fn an_append_is_refused_if_its_member_is_closed_during_the_flush() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let (node, mode) = (bench.open(&env).await, AppendMode { space: SpaceClass::Free, flush: true });
        let at = member(&node).await.unwrap();
        bench.disk.fault_nth(Operation::Flush, 1, Fault::Stall);
        let append = tokio::spawn(node.append_with(at, segment(1), 0, bytes(1, 4096), mode));
        settle().await;
        NodeApi::close(&*node, DEVICE, VOLUME, Generation(2)).await.unwrap();
        bench.disk.release_stalled();
        assert_eq!(append.await.unwrap(), Err(NodeError::Closed));
    });
}

#[test]
fn flushes_of_a_disk_without_a_cache_are_no_sign_of_life() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        bench.disk.report_write_through(true);
        let node = bench.open(&env).await;
        let (at, before) = (member(&node).await.unwrap(), node.completed_requests(DEVICE));
        node.flush(flush_of(at, Vec::new())).await.unwrap();
        assert_eq!(node.completed_requests(DEVICE), before);
    });
}
