//! An older copy of a device is not taken for the device (docs/design/disks.md#stamps).

use crate::{Bench, bytes, flush_of, member, run, segment, shard};
use xsan_env::Env;
use xsan_env::memory::Keep;
use xsan_node::{Node, NodeOpenError};
use xsan_types::MemberState;
use xsan_wire::node::{NodeApi, SpaceClass};

const BYTES: u64 = 64 << 20;

fn copy_of(bench: &Bench) -> Vec<u8> {
    bench.disk.peek(0, BYTES as usize)
}

/// The copy is refused, however often it is tried, and the device itself is taken afterwards.
async fn assert_is_told_from_the_device(env: &Env, bench: &Bench, copy: &[u8]) {
    let device = copy_of(bench);
    bench.disk.poke(0, copy);
    for _ in 0..3 {
        assert!(matches!(bench.try_open(env).await.err(), Some(NodeOpenError::Outdated(_))));
    }
    assert!(copy_of(bench) == copy, "the refused disk was changed");
    bench.disk.poke(0, &device);
    bench.open(env).await;
}

#[test]
fn a_copy_from_before_the_last_start_is_refused() {
    run(|env| async move {
        let bench = Bench::new(&env, BYTES).await;
        bench.open(&env).await.close().await;
        let copy = copy_of(&bench);
        bench.open(&env).await.kill().await;
        assert_is_told_from_the_device(&env, &bench, &copy).await;
    });
}

#[test]
fn a_copy_from_before_the_last_shard_is_refused() {
    run(|env| async move {
        let bench = Bench::new(&env, BYTES).await;
        let node = bench.open(&env).await;
        node.put_shard(shard(1)).await.unwrap();
        let copy = copy_of(&bench);
        node.put_shard(shard(2)).await.unwrap();
        node.kill().await;
        assert_is_told_from_the_device(&env, &bench, &copy).await;
    });
}

#[test]
fn a_copy_from_before_a_clean_stop_is_refused_though_only_a_replica_has_changed() {
    run(|env| async move {
        let bench = Bench::new(&env, BYTES).await;
        let node = bench.open(&env).await;
        let at = member(&node).await.unwrap();
        let write = async |node: &Node, offset| {
            let end = node.append(at, segment(1), offset, bytes(1, 4096), SpaceClass::Free).await.unwrap();
            node.flush(flush_of(at, vec![(segment(1), end)])).await.unwrap();
        };
        write(&node, 0).await;
        let copy = copy_of(&bench);
        write(&node, 4096).await;
        node.close().await;
        assert_is_told_from_the_device(&env, &bench, &copy).await;
    });
}

#[test]
fn a_copy_from_before_a_flushed_replica_is_refused_after_a_crash() {
    run(|env| async move {
        let bench = Bench::new(&env, BYTES).await;
        let node = bench.open(&env).await;
        let at = member(&node).await.unwrap();
        let copy = copy_of(&bench);
        let end = node.append(at, segment(1), 0, bytes(1, 4096), SpaceClass::Free).await.unwrap();
        node.flush(flush_of(at, vec![(segment(1), end)])).await.unwrap();
        node.kill().await;
        assert_is_told_from_the_device(&env, &bench, &copy).await;
    });
}

#[test]
fn a_disk_that_lacks_only_an_unflushed_replica_counts_as_after_a_power_loss() {
    run(|env| async move {
        let bench = Bench::new(&env, BYTES).await;
        let node = bench.open(&env).await;
        let at = member(&node).await.unwrap();
        let copy = copy_of(&bench);
        node.append(at, segment(1), 0, bytes(1, 4096), SpaceClass::Free).await.unwrap();
        node.kill().await;
        bench.disk.poke(0, &copy);
        let closed = NodeApi::close(&*bench.open(&env).await, at.device, at.volume, at.set.generation.next()).await;
        assert_eq!(closed.unwrap()[0].state, MemberState::Flushed);
    });
}

#[test]
fn a_restarted_member_knows_its_length_whatever_the_disk_holds() {
    run(|env| async move {
        let bench = Bench::new(&env, BYTES).await;
        let node = bench.open(&env).await;
        let at = member(&node).await.unwrap();
        node.append(at, segment(1), 0, bytes(1, 4096), SpaceClass::Free).await.unwrap();
        let copy = copy_of(&bench);
        node.append(at, segment(1), 4096, bytes(2, 4096), SpaceClass::Free).await.unwrap();
        node.kill().await;
        bench.disk.poke(0, &copy);
        for _ in 0..2 {
            let node = bench.open(&env).await;
            let closed = NodeApi::close(&*node, at.device, at.volume, at.set.generation.next()).await.unwrap();
            assert_eq!((closed[0].state, closed[0].replicas[0].complete), (MemberState::Whole, 8192));
            node.kill().await;
        }
    });
}

#[test]
fn a_member_whose_watermarks_are_gone_counts_as_after_a_power_loss() {
    run(|env| async move {
        let bench = Bench::new(&env, BYTES).await;
        let node = bench.open(&env).await;
        let at = member(&node).await.unwrap();
        node.kill().await;
        let words = xsan_node::ShardIndex::watermarks(&bench.index);
        (0..xsan_env::scratch::WORDS).for_each(|index| words.store(index, 0));
        for _ in 0..2 {
            let node = bench.open(&env).await;
            let closed = NodeApi::close(&*node, at.device, at.volume, at.set.generation.next()).await.unwrap();
            assert_eq!(closed[0].state, MemberState::Flushed);
            node.kill().await;
        }
    });
}

#[test]
fn a_device_that_lost_only_what_was_not_flushed_is_no_copy() {
    run(|env| async move {
        let bench = Bench::new(&env, BYTES).await;
        let node = bench.open(&env).await;
        let at = member(&node).await.unwrap();
        node.put_shard(shard(1)).await.unwrap();
        node.append(at, segment(2), 0, bytes(1, 4096), SpaceClass::Free).await.unwrap();
        node.kill().await;
        bench.disk.power_off(Keep::Nothing);
        bench.open(&env).await;
    });
}

#[test]
fn an_unverified_device_answers_no_close_and_a_new_era_makes_its_members_flushed() {
    run(|env| async move {
        let bench = Bench::new(&env, BYTES).await;
        let node = bench.open(&env).await;
        let at = member(&node).await.unwrap();
        node.kill().await;
        let close = async |node: &Node| NodeApi::close(node, at.device, at.volume, at.set.generation.next()).await;
        let node = bench.open(&env).await;
        node.set_verified(at.device, false);
        assert!(close(&node).await.is_err() && node.advance_stamp(at.device).await.is_err());
        node.set_verified(at.device, true);
        assert_eq!(close(&node).await.unwrap()[0].state, MemberState::Whole);
        node.kill().await;
        let disk = bench.disk.open();
        let label = Node::read_label(&disk).await.unwrap().unwrap();
        Node::write_stamp(&disk, label.identity, 1 << 32).await.unwrap();
        drop(disk);
        assert_eq!(close(&*bench.open(&env).await).await.unwrap()[0].state, MemberState::Flushed);
    });
}

#[test]
fn a_device_takes_no_writes_once_another_node_has_labelled_its_disk() {
    run(|env| async move {
        let bench = Bench::new(&env, BYTES).await;
        let disk = bench.disk.open();
        let label = Node::read_label(&disk).await.unwrap().unwrap();
        let (device, unlabelled) = (label.identity.device, bench.disk.peek(0, 128 << 10));
        Node::write_stamp(&disk, label.identity, 1 << 32).await.unwrap();
        drop(disk);
        let stamp = bench.disk.peek(32 << 10, 4096);
        bench.disk.poke(0, &unlabelled);
        let node = bench.open(&env).await;
        node.check_stamp(device).await;
        node.put_shard(shard(1)).await.unwrap();
        bench.disk.poke(32 << 10, &stamp);
        node.check_stamp(device).await;
        assert!(node.put_shard(shard(2)).await.is_err());
    });
}

#[test]
fn a_device_that_is_restored_while_it_is_open_fails_instead_of_being_stamped() {
    run(|env| async move {
        let bench = Bench::new(&env, BYTES).await;
        let node = bench.open(&env).await;
        let device = node.devices().await.unwrap()[0].device;
        assert_eq!(node.advance_stamp(device).await, Ok(1));
        let start = bench.disk.peek(0, 1 << 20);
        assert_eq!(node.advance_stamp(device).await, Ok(2));
        bench.disk.poke(0, &start);
        assert!(node.advance_stamp(device).await.is_err());
        assert!(node.devices().await.unwrap()[0].failed);
    });
}
