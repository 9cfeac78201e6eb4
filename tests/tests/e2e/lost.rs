//! Beyond what a pool survives: people are told exactly what is lost, and nothing is called lost that is only away.

use serde_json::{Value, json};
use std::process::Command;
use xsan_tests::cluster::{outcome, program};
use xsan_tests::damage::Damage;
use xsan_tests::{Hosts, Random, eventually};

const BLOCK: usize = 4096;
const BLOCKS: usize = 1024;

fn content(block: usize) -> Vec<u8> {
    format!("block {block:>9} ").repeat(BLOCK / 16).into_bytes()
}

/// Three hosts, and a volume at n2 of which all is sealed.
async fn written() -> Hosts {
    let hosts = Hosts::with_devices_of(3, "256MiB");
    hosts.ok(1, &["pool", "create", "copies", "--replicas", "3"]);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "1GiB", "--pool", "copies"]);
    let all: Vec<u8> = (0..BLOCKS).flat_map(content).collect();
    hosts.connect(1, "vm1").await.expect("served").write(0, &all, 0).await.expect("a write");
    hosts.ok(2, &["volume", "attach", "vm1"]);
    hosts.wait_until_whole(1);
    hosts
}

/// Flips bits wherever a node has one of these blocks: so many that damaged copies cannot be put together.
fn damage(hosts: &Hosts, node: usize, blocks: &[usize], random: &mut Random) {
    let path = hosts.dir(node).join("device.img");
    let contents: Vec<Vec<u8>> = blocks.iter().copied().map(content).collect();
    for (at, found) in (0..).step_by(BLOCK).zip(std::fs::read(&path).expect("the device").chunks(BLOCK)) {
        if contents.iter().any(|content| content == found) {
            // It may be a journal copy that has been freed since it was read.
            Damage::flip_pages(&path, &[at], 500, random);
        }
    }
}

fn unreadable(hosts: &Hosts, at: usize) -> Value {
    hosts.ok(at, &["volume", "lost", "vm1", "--read"])["unreadable"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exactly_the_blocks_are_named_of_which_no_good_copy_is_left() {
    let (hosts, mut random) = (written().await, Random::of_test());
    let mut guest = hosts.connect(2, "vm1").await.expect("served");
    // Two of them lie on either side of the first MiB's end.
    let lost = [7, 255, 256];
    // The cache has this one then.
    guest.read(7 * BLOCK as u64, BLOCK as u64).await.expect("a read");
    (1..=3).for_each(|node| damage(&hosts, node, &lost, &mut random));
    (1..=2).for_each(|node| damage(&hosts, node, &[8, 900], &mut random));
    let expected = json!([{ "offset": 7 * BLOCK, "bytes": BLOCK }, { "offset": 255 * BLOCK, "bytes": 2 * BLOCK }]);
    for at in [1, 2] {
        assert_eq!(unreadable(&hosts, at), expected, "asked at n{at}");
    }
    for block in lost {
        guest.write((block * BLOCK) as u64, &content(block), 0).await.expect("a write");
    }
    assert_eq!(unreadable(&hosts, 1), json!([]));
    let all = guest.read(0, (BLOCKS * BLOCK) as u64).await.expect("a read");
    assert!(all.into_iter().eq((0..BLOCKS).flat_map(content)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_block_whose_good_copy_is_offline_is_not_called_lost() {
    let (mut hosts, mut random) = (written().await, Random::of_test());
    hosts.kill(3);
    (1..=2).for_each(|node| damage(&hosts, node, &[7], &mut random));
    let refused = hosts.run(1, &["volume", "lost", "vm1", "--read"]);
    assert!(refused.error_code() == "unavailable" && refused.stderr.contains("vm1"), "{refused:?}");
    assert!(!refused.stderr.contains("device ") || refused.stderr.contains(" of node n"), "{refused:?}");
    hosts.restart(3);
    hosts.wait_until_whole(1);
    assert_eq!(unreadable(&hosts, 1), json!([]));
}

/// Its node runs without it. A new disk takes its place.
fn give_up_disk(hosts: &Hosts, node: usize) {
    let reported = || hosts.run(node, &["node", "show", &format!("n{node}")]);
    eventually("it runs without its disk", || match reported() {
        reported
            if reported.code == 0
                && reported.json()["state"] == "up"
                && reported.json()["devices"][0]["missing"] == true =>
        {
            Ok(())
        }
        reported => Err(reported.stdout),
    });
    let (old, new) = (reported().json()["device"].as_str().expect("an id").to_owned(), hosts.dir(node).join("new.img"));
    std::fs::File::create(&new).and_then(|file| file.set_len(256 << 20)).expect("a blank file");
    hosts.ok(node, &["device", "replace", &old, &new.to_string_lossy(), "--accept-data-loss", "--no-wait"]);
}

/// Two disks of three go while rows are open (docs/design/writes.md#lost-rows).
async fn the_newest_writes_are_lost_and_never_read_as_zeroes(killed: &[usize]) {
    let mut hosts = Hosts::with_devices_of(3, "256MiB");
    hosts.ok(1, &["volume", "create", "vm1", "--size", "4MiB"]);
    let (mut guest, all) =
        (hosts.connect(1, "vm1").await.expect("served"), (0..BLOCKS).flat_map(content).collect::<Vec<_>>());
    for (offset, piece) in (0..).step_by(256 << 10).zip(all.chunks(256 << 10)) {
        guest.write(offset, piece, 0).await.expect("a write");
    }
    guest.flush().await.expect("a flush");
    killed.iter().for_each(|&node| hosts.signal(node, "STOP"));
    killed.iter().for_each(|&node| hosts.kill(node));
    (2..=3).for_each(|node| std::fs::remove_file(hosts.dir(node).join("device.img")).expect("lost"));
    killed.iter().for_each(|&node| hosts.restart(node));
    (2..=3).for_each(|node| give_up_disk(&hosts, node));
    eventually("the volume is called lost, and the disks are forgotten", || match hosts.status(1) {
        now if now["pools"][0]["away"] == json!([]) && now["volumes"][0]["redundancy"] == "lost" => Ok(()),
        now => Err(now["reasons"].to_string()),
    });
    hosts.ok(2, &["volume", "attach", "vm1"]);
    eventually("status leads with the loss", || {
        let reported =
            outcome(Command::new(program()).arg("--admin").arg(hosts.dir(1).join("admin.sock")).arg("status"));
        if reported.stdout.lines().next().is_some_and(|line| line.ends_with("DATA LOST")) {
            Ok(())
        } else {
            Err(reported.stdout)
        }
    });
    let lost = hosts.ok(1, &["volume", "lost", "vm1", "--read"]);
    assert!(lost["ranges"] != json!([]) && lost["ranges"] == lost["unreadable"], "{lost}");
    let admin = hosts.dir(1).join("admin.sock");
    let text = outcome(Command::new(program()).arg("--admin").arg(admin).args(["volume", "lost", "vm1"])).stdout;
    assert!(text.contains("rerror_policy='report'"), "{text}");
    let mut guest = hosts.connect(2, "vm1").await.expect("served");
    for block in 0..BLOCKS {
        let read = guest.read((block * BLOCK) as u64, BLOCK as u64).await;
        assert!(read.ok().is_none_or(|bytes| bytes == content(block)), "block {block} is wrong");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_take_over_after_too_many_lost_disks_tells_that_the_newest_writes_are_lost() {
    the_newest_writes_are_lost_and_never_read_as_zeroes(&[1, 2, 3]).await;
}

mod soak {
    use super::*;

    /// Short check: `an_owner_calls_flushed_rows_lost_that_are_nowhere` in `lsm-block`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_server_that_outlives_too_many_disks_tells_that_the_newest_writes_are_lost() {
        the_newest_writes_are_lost_and_never_read_as_zeroes(&[2, 3]).await;
    }
}
