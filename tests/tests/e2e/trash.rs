//! Deleted volumes can be had back, with all that they held.

use xsan_tests::{Cluster, Hosts, Random, eventually, within};

const MIB: u64 = 1 << 20;
const INVALID: i32 = 2;
const NOT_FOUND: i32 = 4;
const EXISTS: i32 = 5;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_volume_comes_back_with_its_content_and_its_snapshots() {
    let mut hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "64MiB", "--quota", "32MiB"]);
    let mut random = Random::of_test();
    let mut bytes = || -> Vec<u8> { random.bytes((8 * MIB) as usize) };
    let (before, after) = (bytes(), bytes());
    let mut guest = hosts.connect(1, "vm1").await.expect("let in");
    guest.write(0, &before, 0).await.expect("a write");
    hosts.ok(2, &["snapshot", "create", "vm1", "--name", "first"]);
    guest.write(0, &after, 0).await.expect("a write");

    // Asked of another host than the one that serves it.
    let delete = ["volume", "delete", "vm1", "--yes", "--with-snapshots"];
    let refused = hosts.run(2, &delete);
    assert!(refused.code == INVALID && refused.error_code() == "in_use", "{refused:?}");
    assert_eq!(hosts.run(2, &delete[..4]).code, INVALID, "it has a snapshot");
    let deleted = hosts.ok(2, &[&delete[..], &["--force"]].concat());
    assert_eq!(deleted["kept_seconds"], 24 * 3600);
    assert!(within("a cut off client is told", guest.read(0, 4096)).await.is_err());
    for node in 1..=3 {
        assert_eq!(hosts.run(node, &["volume", "stat", "vm1"]).code, NOT_FOUND);
        for name in ["vm1", "vm1@first"] {
            assert!(hosts.connect(node, name).await.is_err(), "n{node} lets nobody open {name}");
        }
    }
    let trash = hosts.ok(3, &["volume", "trash"]);
    assert_eq!((&trash[0]["name"], &trash[0]["snapshots"]), (&"vm1".into(), &1.into()), "{trash}");
    assert!(trash[0]["stored_bytes"].as_u64() >= Some(16 * MIB), "{trash}");

    hosts.ok(1, &["volume", "create", "vm1", "--size", "64MiB"]);
    assert_eq!(hosts.run(3, &["volume", "restore", "vm1"]).code, EXISTS, "another one has its name");
    let unclear = hosts.run(3, &["volume", "delete", "vm1", "--now", "--yes"]);
    assert!(unclear.code == INVALID && unclear.stderr.contains("--as"), "which one is meant: {unclear:?}");
    hosts.ok(3, &["volume", "restore", "vm1", "--as", "old"]);
    for (name, expected) in [("old", &after), ("old@first", &before)] {
        let mut guest = hosts.connect(1, name).await.expect("it is back, at once and where it was");
        assert!(guest.read(0, 8 * MIB).await.expect("a read") == *expected, "{name} holds something else");
    }
    assert_eq!(hosts.ok(2, &["volume", "stat", "old"])["quota_bytes"], 32 * MIB);
    assert_eq!(hosts.ok(2, &["volume", "trash"]).as_array().map(Vec::len), Some(0));
    hosts.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_space_of_a_volume_in_the_trash_is_free_when_somebody_says_so() {
    let cluster = Cluster::started();
    let before = cluster.used_bytes();
    cluster.create_volume("vm1", "64MiB");
    let mut guest = cluster.guest("vm1").await;
    guest.write(0, &vec![1; 32 << 20], 0).await.expect("a write");
    cluster.ok(&["volume", "delete", "vm1", "--yes", "--force"]);
    // The simulator's `full_pool` shows that the trash keeps it while time passes.
    assert!(cluster.used_bytes() >= before + 32 * MIB, "it is all there");
    let deleted = cluster.ok(&["volume", "delete", "vm1", "--yes", "--now"]);
    assert!(deleted["kept_seconds"].is_null(), "{deleted}");
    assert!(cluster.used_bytes() <= before + MIB, "its room is free at once");
    assert_eq!(cluster.run(&["volume", "restore", "vm1"]).code, NOT_FOUND);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_parent_waits_in_the_trash_until_its_clone_needs_it_no_more() {
    let cluster = Cluster::started();
    cluster.create_volume("golden", "64MiB");
    cluster.guest("golden").await.write(0, &vec![7; 16 << 20], 0).await.expect("a write");
    cluster.ok(&["snapshot", "create", "golden", "--name", "v1"]);
    cluster.ok(&["volume", "clone", "golden@v1", "vm1"]);
    cluster.ok(&["volume", "delete", "golden", "--yes", "--with-snapshots", "--force"]);
    assert_eq!(cluster.ok(&["volume", "trash"])[0]["clones"][0], "vm1");
    let now = ["volume", "delete", "golden", "--yes", "--now"];
    let refused = cluster.run(&now);
    assert!(refused.code == INVALID && refused.stderr.contains("xsan volume flatten vm1"), "{refused:?}");
    let read = cluster.guest("vm1").await.read(0, 16 * MIB).await.expect("a read");
    assert!(read.iter().all(|byte| *byte == 7), "its clone does not notice");
    cluster.ok(&["volume", "delete", "vm1", "--yes", "--force"]);
    let refused = cluster.run(&now);
    assert!(refused.stderr.contains("xsan volume delete vm1 --now"), "that can still be had back: {refused:?}");
    cluster.ok(&["volume", "delete", "vm1", "--yes", "--now"]);
    cluster.ok(&now);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guests_get_the_space_of_what_was_deleted_first_and_no_more_than_they_need() {
    let mut cluster = Cluster::new(&["--device-size", "256MiB"]);
    cluster.start();
    let usable = cluster.ok(&["pool", "list"])[0]["usable_bytes"].as_u64().expect("it is known");
    let part = usable / 4 / (4 * MIB) * (4 * MIB);
    let fill = async |name: &str, from: u64, to: u64| {
        let mut guest = cluster.guest(name).await;
        for at in (from..to).step_by(4 << 20) {
            guest.write(at, &vec![name.len() as u8; 4 << 20], 0).await.expect("there is room");
        }
    };
    for name in ["old", "young"] {
        cluster.create_volume(name, "1GiB");
        fill(name, 0, part).await;
        cluster.ok(&["volume", "delete", name, "--yes", "--force"]);
    }
    cluster.create_volume("vm1", "1GiB");
    fill("vm1", 0, part * 3 / 2).await;
    let trash = || cluster.ok(&["volume", "trash"]);
    eventually("the oldest one makes room", || match trash() {
        trash if trash[0]["name"] == "young" => Ok(()),
        trash => Err(trash.to_string()),
    });
    // The simulator's `full_pool` shows that the younger one also stays later.
    cluster.ok(&["volume", "restore", "young"]);
    let read = cluster.guest("young").await.read(part - 4 * MIB, 4 * MIB).await.expect("a read");
    assert!(read.iter().all(|byte| *byte == 5), "it was not needed");
}
