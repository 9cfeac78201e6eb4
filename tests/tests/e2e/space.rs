//! Space that a volume held is free at once when it is deleted for good; clients are protected from it.

use std::sync::{Arc, Mutex};
use xsan_gateway::nbd::proto::command;
use xsan_tests::load::write_some;
use xsan_tests::{Cluster, Ledger, Random, eventually, within};

const WRITTEN: u64 = 256 << 20;
/// What may stay: tombstones and metadata, no data.
const LEFT_OVER: u64 = 1 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_gives_space_back_at_once() {
    let cluster = Cluster::started();
    let before = cluster.used_bytes();
    cluster.create_volume("big", "1GiB");
    assert!(cluster.used_bytes() <= before + LEFT_OVER, "a volume without data takes no space");

    let mut guest = cluster.guest("big").await;
    let block = vec![0xa5; 4 << 20];
    for offset in (0..WRITTEN).step_by(block.len()) {
        within("a write", guest.write(offset, &block, 0)).await.expect("a write");
    }
    guest.flush().await.expect("a flush");
    let full = cluster.used_bytes();
    assert!(full >= before + WRITTEN * 3 / 2, "{WRITTEN} bytes at 4+2 take half as much again: {before} to {full}");
    assert!(full <= before + WRITTEN * 4, "and not much more: {before} to {full}");

    let refused = cluster.run(&["volume", "delete", "big", "--yes"]);
    assert_eq!(refused.code, 2, "a volume with a client stays: {refused:?}");
    assert!(refused.stderr.contains("--force"), "and the answer says how: {refused:?}");
    assert_eq!(guest.read(0, 4096).await.expect("it serves on"), vec![0xa5; 4096]);

    cluster.ok(&["volume", "delete", "big", "--yes", "--force", "--now"]);
    let after = cluster.used_bytes();
    assert!(after <= before + LEFT_OVER, "space is back at once: {before}, {full}, {after}");
    assert!(within("a cut off client is told", guest.read(0, 4096)).await.is_err());
    assert_eq!(cluster.run(&["volume", "stat", "big"]).code, 4);
    assert!(cluster.connect("big").await.is_err(), "the export is gone");

    cluster.create_volume("big", "1GiB");
    // This process was the client of the deleted volume.
    cluster.ok(&["volume", "unfence", "big", "--force", "--yes"]);
    let mut guest = cluster.guest("big").await;
    assert_eq!(
        guest.read(0, 1 << 20).await.expect("a read"),
        vec![0; 1 << 20],
        "nothing of the old one shines through"
    );
}

/// Full is an ordinary state: the guest is told, what was written stays, and the status says what helps.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_pool_says_so_and_goes_on_when_there_is_space() {
    let mut cluster = Cluster::new(&["--device-size", "64MiB"]);
    cluster.start();
    for name in ["vm1", "vm2"] {
        cluster.create_volume(name, "1GiB");
    }
    let mut other = cluster.guest("vm2").await;
    other.write(0, &[7; 1 << 20], 0).await.expect("there is room");
    let mut guest = cluster.guest("vm1").await;
    let mut written = 0;
    while within("a write is answered", guest.write(written, &[0xa5; 1 << 20], 0)).await.is_ok() {
        written += 1 << 20;
    }
    assert!(written > 64 << 20, "{written} bytes on six devices of 64 MiB");
    eventually("the reason is told", || {
        let health = cluster.run(&["health"]);
        let is_informed = ["POOL_FULL", "VOLUME_WAITS", "no space left", "delete volumes"]
            .iter()
            .all(|text| health.stdout.contains(text));
        if is_informed { Ok(()) } else { Err(health.stdout) }
    });
    assert_eq!(cluster.ok(&["volume", "stat", "vm2"])["condition"]["code"], "POOL_FULL", "although it has not written");
    assert_eq!(guest.read(written - 4096, 4096).await.expect("reads go on"), vec![0xa5; 4096]);
    // It could be had back, if nobody needed its space.
    cluster.ok(&["volume", "delete", "vm1", "--yes", "--force"]);
    cluster.wait_until_whole();
    within("there is room again", other.write(1 << 20, &[8; 1 << 20], 0)).await.expect("a write");
    assert_eq!(other.read(0, 4096).await.expect("a read"), vec![7; 4096]);
}

/// What no block points to any more is freed, segment by segment, once a checkpoint is registered: an orderly end writes one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn segments_without_live_blocks_are_freed_after_a_checkpoint() {
    let mut cluster = Cluster::started();
    let before = cluster.used_bytes();
    cluster.create_volume("vm1", "1GiB");
    let mut guest = cluster.guest("vm1").await;
    let bytes = 96 << 20;
    for offset in (0..bytes).step_by(4 << 20) {
        guest.write(offset, &[0xa5; 4 << 20], 0).await.expect("a write");
    }
    guest.flush().await.expect("a flush");
    let full = cluster.used_bytes();
    assert!(full >= before + bytes * 3 / 2, "{before} to {full}");
    // The last quarter lives on.
    guest.command(command::TRIM, 0, bytes / 4 * 3, 0).await.expect("a trim");
    guest.flush().await.expect("a flush");
    drop(guest);
    cluster.stop();
    cluster.start();
    eventually("the space of dead segments is free", || {
        let (used, most) = (cluster.used_bytes(), before + bytes * 3 / 4);
        if used <= most { Ok(()) } else { Err(format!("{used} bytes in use; {full} before, at most {most} are due")) }
    });
    let mut guest = cluster.guest("vm1").await;
    assert_eq!(guest.read(bytes / 4 * 3, 4 << 20).await.expect("a read"), vec![0xa5; 4 << 20], "live blocks stay");
    assert_eq!(guest.read(0, 4 << 20).await.expect("a read"), vec![0; 4 << 20]);
}

/// A node that was offline while a volume was deleted frees it when it returns; a start after a kill frees what was left.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_missed_a_delete_frees_it_when_it_returns() {
    let mut random = Random::of_test();
    let mut cluster = Cluster::started();
    let before = cluster.used_bytes();
    cluster.create_volume("vm1", "64MiB");
    let ledger = Arc::new(Mutex::new(Ledger::new(64 << 20)));
    write_some(cluster.dir(), "vm1", &ledger, &mut random, 2, 64 << 20).await;
    cluster.ok(&["node", "stop", "n3", "--crash"]);
    cluster.ok(&["volume", "delete", "vm1", "--yes", "--force", "--now"]);
    cluster.kill();
    cluster.start();
    cluster.ok(&["node", "start", "n3"]);
    eventually("n3 frees the deleted volume", || {
        let used = cluster.used_bytes();
        if used <= before + LEFT_OVER { Ok(()) } else { Err(format!("{used} bytes in use, {before} at first")) }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_to_the_clone_of_a_full_volume_are_not_counted_as_garbage() {
    const BYTES: u64 = 8 << 20;
    let hosts = xsan_tests::Hosts::with_devices_of(3, "256MiB");
    let fill = async |name: &str, filling: u8| {
        let mut guest = hosts.connect(1, name).await.expect("served");
        guest.write(0, &vec![filling; BYTES as usize], 0).await.expect("a write");
        guest.flush().await.expect("a flush");
    };
    hosts.ok(1, &["volume", "create", "vm1", "--size", "8MiB"]);
    fill("vm1", 1).await;
    hosts.ok(1, &["snapshot", "create", "vm1", "--name", "s1"]);
    hosts.ok(1, &["volume", "clone", "vm1@s1", "copy"]);
    fill("copy", 2).await;
    let pool = hosts.ok(1, &["pool", "stat", "default"]);
    assert!(pool["garbage_bytes"].as_u64().expect("a number") < BYTES / 4, "{pool}");
}
